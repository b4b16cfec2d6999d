//! Property tests for custom resources: decoding is idempotent, and CPU time grows linearly with the input.

use std::sync::{Arc, LazyLock};

use kontiki_test_support::growth::excess;
use proptest::prelude::*;
use serde_json::{Map, json};

use super::*;
use kontiki_values::codec::{Media, Validation, encode_for_store};
use kontiki_values::field::Errors;
use kontiki_values::openapi::Form;
use kontiki_values::rules::Kind;

/// A schema that uses every feature in few fields.
fn schema() -> Value {
    let pair = json!({"type": "object", "required": ["name"], "properties": {
        "name": {"type": "string", "maxLength": 20},
        "kind": {"type": "string", "default": "a", "enum": ["a", "b"]},
        "list": {"type": "array", "maxItems": 9000, "items": {"type": "string", "maxLength": 20}},
    }});
    let spec = json!({"type": "object", "default": {"map": {}}, "properties": {
        "name": {"type": "string", "pattern": "^[a-z0-9]+$"},
        "kind": {"type": "string", "nullable": true, "default": "x"},
        "list": {"type": "array", "items": pair, "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name", "kind"]},
        "set": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
        "map": {"type": "object", "default": {"a": {"name": "b"}}, "additionalProperties": pair},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"spec": pair}},
        "either": {"x-kubernetes-int-or-string": true},
        "count": {"type": "integer", "minimum": 0, "default": 1},
        "metadata": {"type": "object", "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true},
    }, "x-kubernetes-validations": [{"rule": "!has(self.count) || self.count != 7"}]});
    let status = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({"type": "object", "properties": {"spec": spec, "status": status}})
}

fn version_of(schema: &Value) -> Arc<Version> {
    let definition = Definition::compile(&json!({"spec": {
        "group": "g.io", "scope": "Namespaced", "names": {"kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema}}],
    }}));
    definition.version("v1").expect("v1").clone()
}

static VERSION: LazyLock<Arc<Version>> = LazyLock::new(|| version_of(&schema()));

/// Generates values. Most of their field names are specified by the schema.
fn value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (-1..9_i64).prop_map(Value::from),
        "[a-c]{0,2}".prop_map(Value::from),
    ];
    let name = prop::sample::select(vec![
        "name",
        "kind",
        "list",
        "set",
        "map",
        "free",
        "either",
        "count",
        "metadata",
        "spec",
        "status",
        "apiVersion",
        "labels",
        "other",
    ]);
    leaf.prop_recursive(6, 60, 5, move |inner| {
        let member = (name.clone(), inner.clone()).prop_map(|(name, value)| (name.to_owned(), value));
        prop_oneof![
            1 => prop::collection::vec(inner, 0..4).prop_map(Value::from),
            3 => prop::collection::vec(member, 0..5).prop_map(|members| members.into_iter().collect::<Map<_, _>>().into()),
        ]
    })
}

fn object(spec: Value, status: Value) -> Value {
    json!({"apiVersion": "g.io/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec, "status": status})
}

proptest! {
    #[test]
    fn pruning_and_defaulting_are_idempotent(spec in value(), status in value()) {
        let mut object = object(spec, status);
        if VERSION.conform(&mut object).is_ok() {
            let conforming = object.clone();
            prop_assert_eq!(VERSION.conform(&mut object), Ok(Vec::new()));
            prop_assert_eq!(&object, &conforming);
            VERSION.default(&mut object);
            let complete = object.clone();
            prop_assert_eq!(VERSION.conform(&mut object), Ok(Vec::new()), "defaults are known fields");
            VERSION.default(&mut object);
            prop_assert_eq!(&object, &complete);
            VERSION.refresh(&mut object);
            prop_assert_eq!(&object, &complete, "as it is read from the store");
            let (stored, _) = encode_for_store(&object).expect("a shallow object");
            prop_assert!(VERSION.is_settled(&stored));
        }
    }

    #[test]
    fn settled_objects_are_unchanged_when_read_from_the_store(spec in value(), status in value()) {
        let mut object = object(spec, status);
        let (stored, _) = encode_for_store(&object).expect("a shallow object");
        let before = object.clone();
        VERSION.refresh(&mut object);
        prop_assert_eq!(VERSION.is_settled(&stored), object == before);
    }

    #[test]
    fn valid_objects_are_unchanged_when_decoded_again(spec in value(), status in value()) {
        let body = object(spec, status).to_string();
        if let Ok((mut object, _)) = VERSION.decode(Media::Json, body.as_bytes(), Validation::Warn) {
            VERSION.default(&mut object);
            VERSION.canonicalize(&mut object);
            let mut errors = Errors::default();
            VERSION.validate(&object, &mut errors);
            if errors.is_empty() {
                let body = object.to_string();
                let again = VERSION.decode(Media::Json, body.as_bytes(), Validation::Strict);
                prop_assert_eq!(again.map_err(|error| error.message), Ok((object.clone(), Vec::new())));
                let mut errors = Errors::default();
                VERSION.validate_update(&object, &object, &mut errors);
                prop_assert!(errors.is_empty());
            }
        }
    }
}

#[test]
fn cpu_time_is_linear_in_object_size() {
    let kind = |i: usize| ["a", "b", "c"][i % 3];
    let element = |i: usize| json!({"name": format!("a{}", i % 1000), "kind": kind(i), "other": i});
    for field in ["list", "set", "map", "free", "metadata", "other"] {
        let input = |length: usize| {
            let value: Value = match field {
                "list" => (0..length).map(element).collect(),
                "set" => (0..length).map(|i| element(i)["name"].take()).collect(),
                _ => Value::Object((0..length).map(|i| (format!("k{i}"), element(i))).collect()),
            };
            object(json!({ field: value }), Value::Null).to_string()
        };
        let work = |body: &String| {
            let Ok((mut object, _)) = VERSION.decode(Media::Json, body.as_bytes(), Validation::Warn) else { return };
            VERSION.default(&mut object);
            VERSION.canonicalize(&mut object);
            let mut errors = Errors::default();
            VERSION.validate(&object, &mut errors);
            VERSION.validate_update(&object, &object, &mut errors);
            let mut changed = object.clone();
            changed["spec"]["count"] = json!(2);
            VERSION.validate_update(&changed, &object, &mut errors);
        };
        assert_eq!(excess(input, work), None, "{field}");
    }
}

#[test]
fn cpu_time_is_linear_in_definition_size() {
    let versions = |length: usize| -> Value {
        let versions = (0..length).map(|i| {
            let schema = json!({"type": "object", "description": format!("{}{i}", "x".repeat(100))});
            json!({"name": format!("v{i}"), "served": true, "storage": i == 0, "deprecated": i % 2 == 0,
                "schema": {"openAPIV3Schema": schema}})
        });
        json!({"spec": {"group": "g.io", "names": {"kind": "Widget"}, "versions": versions.collect::<Vec<_>>()}})
    };
    assert_eq!(excess(versions, |object| drop(Definition::compile(object))), None, "versions");
    let properties = |length: usize| -> Value {
        let names = |i: usize| format!("field{i}");
        let fields = (0..length).map(|i| (names(i), json!({"type": "string", "default": "a"}))).collect::<Map<_, _>>();
        json!({"type": "object", "properties": {"spec": {
            "type": "object", "default": {}, "properties": fields, "required": (0..length).map(names).collect::<Vec<_>>()}}})
    };
    let work = |schema: &Value| {
        let version = version_of(schema);
        let mut object = object(json!({}), Value::Null);
        version.default(&mut object);
        version.canonicalize(&mut object);
        version.validate(&object, &mut Errors::default());
        version.openapi(Form::V3);
    };
    assert_eq!(excess(properties, work), None, "properties");
}
