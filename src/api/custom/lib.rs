//! Custom resources, compiled from their CustomResourceDefinitions.
//!
//! A [`Definition`] is compiled each time the stored CustomResourceDefinition changes. Requests work with one of its
//! [`Version`]s, which decodes, defaults, prunes and validates objects, renders table rows and publishes OpenAPI
//! schemas. It also implements the [rules of a kind](kontiki_values::rules::Kind). Schemas are kept compressed and are
//! compiled on first use, so that a cluster with a thousand unused CRDs needs little memory.
//!
//! Behavior and error messages are those of apiextensions-apiserver 1.36.
//!
//! This crate is internal and promises nothing. Programs use `kontiki-api`.

mod coerce;
mod columns;
pub mod conversion;
pub mod defaults;
mod embedded;
#[doc(hidden)]
pub mod field_path;
#[doc(hidden)]
pub mod json_path;
mod kind;
mod lazy_schema;
mod openapi;
#[cfg(test)]
mod property_tests;
mod request;
mod rules;
mod schema;
mod settled;
mod shape;
mod unique;
mod validate;

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering as Atomic};

use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use columns::Column;
use embedded::Malformed;
use kontiki_values::cache::HeapSize;
use kontiki_values::codec::bounds::Report;
use kontiki_values::object::Fields;
use kontiki_values::openapi::PRESERVE;
use kontiki_values::schema::{Node, Schema, TypeId};
use lazy_schema::LazySchema;

/// The accepted names of a CRD.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Names {
    pub plural: String,
    pub singular: String,
    pub kind: String,
    pub list_kind: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
}

impl Names {
    /// Reads `status.acceptedNames`, or `spec.names` as long as no kind has been accepted.
    fn from_crd(crd: &Value) -> Names {
        let accepted = crd.at(&["status", "acceptedNames"]).filter(|names| !names.text_at(&["kind"]).is_empty());
        let names = accepted.or_else(|| crd.at(&["spec", "names"])).unwrap_or(&Value::Null);
        let text = |field: &str| names.text_at(&[field]).to_owned();
        let texts = |field: &str| names.list_at(&[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        Names {
            plural: text("plural"),
            singular: text("singular"),
            kind: text("kind"),
            list_kind: text("listKind"),
            short_names: texts("shortNames"),
            categories: texts("categories"),
        }
    }
}

/// How objects are converted between versions.
#[derive(Debug, Clone, PartialEq)]
pub enum Conversion {
    /// Only `apiVersion` changes.
    None,
    /// `spec.conversion.webhook`.
    Webhook(Value),
}

/// A compiled CustomResourceDefinition (CRD).
#[derive(Debug)]
pub struct Definition {
    pub group: String,
    pub names: Names,
    pub namespaced: bool,
    /// All versions, in the CRD's order. Objects and field managers may still use a version that is no longer served.
    pub versions: Vec<Arc<Version>>,
    pub conversion: Conversion,
}

impl Definition {
    /// Compiles a CustomResourceDefinition. The object must be valid.
    pub fn compile(object: &Value) -> Definition {
        let group = object.text_at(&["spec", "group"]);
        let names = Names::from_crd(object);
        let namespaced = object.text_at(&["spec", "scope"]) == "Namespaced";
        let keeps_unknown = object.bool_at(&["spec", "preserveUnknownFields"]) == Some(true);
        let declared_versions = object.list_at(&["spec", "versions"]);

        // Versions often share a schema, which is then compiled once.
        let mut schemas: HashMap<[u8; 32], Arc<LazySchema>> = HashMap::new();
        let newest = newest(declared_versions);
        let mut versions = Vec::with_capacity(declared_versions.len());
        for version in declared_versions {
            let is_set = |field: &str| version.bool_at(&[field]) == Some(true);
            let schema = version.at(&["schema", "openAPIV3Schema"]).unwrap_or(&Value::Null);
            let text =
                if keeps_unknown { with_unknown_fields_preserved(schema).to_string() } else { schema.to_string() };
            let digest = Sha256::digest(&text).into();
            let compiled = schemas.entry(digest).or_insert_with(|| Arc::new(LazySchema::new(&text, digest))).clone();
            let deprecation = is_set("deprecated").then(|| deprecation(group, &names.kind, version, newest));
            versions.push(Arc::new(Version {
                number: NEXT_VERSION_NUMBER.fetch_add(1, Atomic::Relaxed),
                group: group.to_owned(),
                name: version.text_at(&["name"]).to_owned(),
                kind: names.kind.clone(),
                list_kind: names.list_kind.clone(),
                plural: names.plural.clone(),
                namespaced,
                served: is_set("served"),
                stored: is_set("storage"),
                has_status: version.at(&["subresources", "status"]).is_some(),
                scale: version.at(&["subresources", "scale"]).map(Scale::of),
                selectable: version.list_at(&["selectableFields"]).iter().map(Selected::of).collect(),
                columns: columns::read(version),
                deprecation,
                compiled,
            }));
        }

        let webhook = object.at(&["spec", "conversion", "webhook"]);
        let conversion = webhook.filter(|_| object.text_at(&["spec", "conversion", "strategy"]) == "Webhook");
        let conversion = conversion.cloned().map_or(Conversion::None, Conversion::Webhook);
        Definition { group: group.to_owned(), names, namespaced, versions, conversion }
    }

    /// The version with this name, such as `v1`.
    pub fn version(&self, name: &str) -> Option<&Arc<Version>> {
        self.versions.iter().find(|version| version.name == name)
    }

    /// The version with this `apiVersion`.
    pub fn api_version(&self, api_version: &str) -> Option<&Arc<Version>> {
        self.version(api_version.strip_prefix(&self.group)?.strip_prefix('/')?)
    }

    /// Updates a stored object to the current schema of the version in which it was written.
    pub fn refresh(&self, object: &mut Value) {
        if let Some(written) = self.api_version(object.text_at(&["apiVersion"])) {
            written.refresh(object);
        }
    }

    /// The storage version.
    pub fn stored(&self) -> Option<&Arc<Version>> {
        self.versions.iter().find(|version| version.stored)
    }
}

/// Returns a schema that keeps unknown fields at every level, for CRDs that predate pruning.
fn with_unknown_fields_preserved(schema: &Value) -> Value {
    let mut out = Map::new();
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let value = match keyword.as_str() {
            "additionalProperties" if *value == true => continue,
            "additionalProperties" | "items" if value.is_object() => with_unknown_fields_preserved(value),
            "properties" => {
                let fields = value.as_object().into_iter().flatten();
                fields.map(|(name, field)| (name.clone(), with_unknown_fields_preserved(field))).collect()
            }
            _ => value.clone(),
        };
        out.insert(keyword.clone(), value);
    }
    out.insert(PRESERVE.to_owned(), true.into());
    Value::Object(out)
}

/// The newest version that is served and isn't deprecated.
fn newest(versions: &[Value]) -> Option<&str> {
    versions
        .iter()
        .filter(|version| version.bool_at(&["served"]) == Some(true) && version.bool_at(&["deprecated"]) != Some(true))
        .map(|version| version.text_at(&["name"]))
        .max_by(|a, b| compare_versions(a, b))
}

/// The deprecation warning for clients of a deprecated version.
fn deprecation(group: &str, kind: &str, version: &Value, newest: Option<&str>) -> String {
    if let Some(warning) = version.at(&["deprecationWarning"]).and_then(Value::as_str) {
        return warning.to_owned();
    }
    let name = version.text_at(&["name"]);
    let newer = newest.filter(|newest| compare_versions(name, newest).is_lt());
    let newer = newer.map(|newer| format!("; use {group}/{newer} {kind}")).unwrap_or_default();
    format!("{group}/{name} {kind} is deprecated{newer}")
}

/// Orders API versions by stability, then by number: `v2` > `v1` > `v2beta1` > any other name. Among other names, the
/// first in the alphabet is the greatest.
pub fn compare_versions(a: &str, b: &str) -> Ordering {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Stability {
        Alpha,
        Beta,
        Stable,
    }

    /// Returns the sort key: stability, major and minor number. `v2beta1` has the major number 2.
    fn parse(name: &str) -> Option<(Stability, u64, u64)> {
        let rest = name.strip_prefix('v')?;
        let number = |text: &str| text.parse::<u64>().ok().filter(|_| !text.starts_with(['0', '+']));
        for (stability, word) in [(Stability::Alpha, "alpha"), (Stability::Beta, "beta")] {
            if let Some((major, minor)) = rest.split_once(word) {
                return Some((stability, number(major)?, number(minor)?));
            }
        }
        Some((Stability::Stable, number(rest)?, 0))
    }

    match (parse(a), parse(b)) {
        (None, None) => b.cmp(a),
        (a, b) => a.cmp(&b),
    }
}

/// The field paths of the scale subresource, as field names from the outermost to the innermost.
#[derive(Debug, Clone, PartialEq)]
pub struct Scale {
    pub spec_replicas: Vec<String>,
    pub status_replicas: Vec<String>,
    pub selector: Option<Vec<String>>,
}

/// Splits a path such as `.spec.replicas` into field names.
fn steps(path: &str) -> Vec<String> {
    path.strip_prefix('.').unwrap_or(path).split('.').map(str::to_owned).collect()
}

impl Scale {
    fn of(scale: &Value) -> Scale {
        let path = |field: &str| steps(scale.text_at(&[field]));
        Scale {
            spec_replicas: path("specReplicasPath"),
            status_replicas: path("statusReplicasPath"),
            selector: scale.at(&["labelSelectorPath"]).map(|_| path("labelSelectorPath")),
        }
    }
}

/// A selectable field, which field selectors can refer to.
#[derive(Debug, Clone, PartialEq)]
pub struct Selected {
    /// The field's name in selectors, such as `spec.color`.
    pub name: String,
    steps: Vec<String>,
}

impl Selected {
    fn of(field: &Value) -> Selected {
        let path = field.text_at(&["jsonPath"]);
        Selected { name: path.strip_prefix('.').unwrap_or(path).to_owned(), steps: steps(path) }
    }

    /// Returns the field's value as selectors compare it. The value of an absent field is empty.
    pub fn value(&self, object: &Value) -> String {
        match self.steps.iter().try_fold(object, |value, step| value.get(step)) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(other) => kontiki_values::codec::go::go(other),
        }
    }
}

/// The next [`Version::number`] to assign.
static NEXT_VERSION_NUMBER: AtomicU64 = AtomicU64::new(1);

/// One version of a CRD, with everything needed to serve requests for its objects.
#[derive(Debug)]
pub struct Version {
    /// An ID for cache keys. It is unique in this process, and changes whenever the CRD is compiled again.
    pub number: u64,
    pub group: String,
    /// The version's name, such as `v1`.
    pub name: String,
    pub kind: String,
    pub list_kind: String,
    pub plural: String,
    pub namespaced: bool,
    pub served: bool,
    /// Whether this is the storage version.
    pub stored: bool,
    /// Whether the status subresource is enabled.
    pub has_status: bool,
    pub scale: Option<Scale>,
    pub selectable: Vec<Selected>,
    columns: Vec<Column>,
    deprecation: Option<String>,
    compiled: Arc<LazySchema>,
}

impl Version {
    /// Returns the `apiVersion` of this version's objects, such as `example.com/v1`.
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.name)
    }

    /// The deprecation warning for clients, if the version is deprecated.
    pub fn deprecation(&self) -> Option<&str> {
        self.deprecation.as_deref()
    }

    /// Returns the schema that field management uses, and keeps it in memory for as long as this version exists. This
    /// schema doesn't decide what is stored; [`Version::canonicalize`] does.
    pub fn node(&self) -> Node<'_> {
        self.compiled.pinned_schema.get_or_init(|| self.schema()).node()
    }

    /// Returns the same schema as [`Version::node`], but lets the cache free it after the request.
    #[doc(hidden)]
    pub fn schema(&self) -> Arc<FieldSchema> {
        self.compiled.field_schema()
    }

    /// Updates an object that was read from the store to the current schema: prunes unknown fields and applies
    /// defaults.
    pub fn refresh(&self, object: &mut Value) {
        let shape = &*self.compiled.shape();
        coerce::prune(shape, object, &mut Report::of_at_most(0));
        coerce::prune_nulls(shape, object);
        coerce::default(shape, object);
        embedded::coerce_quietly(shape, object, Malformed::Drop);
    }

    /// Whether [`Version::refresh`] and encoding would leave stored JSON as it is, and the object was written in this
    /// version.
    pub fn is_settled(&self, json: &[u8]) -> bool {
        let head = ["{\"kind\":\"", &self.kind, "\",\"apiVersion\":\"", &self.group, "/", &self.name, "\","];
        let rest = head.into_iter().try_fold(json, |json, part| json.strip_prefix(part.as_bytes()));
        rest.is_some() && settled::is_settled(&self.compiled.shape(), json)
    }

    /// Converts an object from another version, for CRDs with the conversion strategy `None`.
    pub fn convert(&self, object: &mut Value) {
        object.set(&["apiVersion"], self.api_version());
        coerce::prune_nulls(&self.compiled.shape(), object);
        self.canonicalize(object);
    }
}

/// The schema of a custom resource for field management, and the ID of its root type.
#[doc(hidden)]
#[derive(Debug)]
pub struct FieldSchema((Schema, TypeId));

impl FieldSchema {
    pub fn node(&self) -> Node<'_> {
        let (schema, root) = &self.0;
        schema.node(*root)
    }
}

impl HeapSize for FieldSchema {
    fn heap_bytes(&self) -> usize {
        let (schema, _) = &self.0;
        schema.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dropped_schema_and_rules_are_freed_and_compiled_again() {
        let schema = json!({"type": "object", "properties": {"a": {"type": "string", "default": "x"}}});
        let version = json!({"name": "v1", "served": true, "schema": {"openAPIV3Schema": schema}});
        let definition = Definition::compile(&json!({"spec": {"group": "g.io", "versions": [version]}}));
        let version = &definition.versions[0];
        let shape = Arc::downgrade(&version.compiled.shape());
        let rules = Arc::downgrade(&version.compiled.rules());
        let schema = Arc::downgrade(&version.schema());
        let counts = || [shape.strong_count(), schema.strong_count(), rules.strong_count()];
        assert_eq!(counts(), [1; 3]);
        version.compiled.evict();
        assert_eq!(counts(), [0; 3]);
        let mut object = json!({"unknown": 1});
        version.refresh(&mut object);
        assert_eq!(object, json!({"a": "x"}));

        let shape = Arc::downgrade(&version.compiled.shape());
        drop(definition);
        assert_eq!(shape.strong_count(), 0);
    }

    #[test]
    fn old_definitions_preserve_unknown_fields() {
        let schema = json!({"properties": {"spec": {"type": "object", "properties": {"a": {"type": "string"}}}}});
        let definition =
            Definition::compile(&json!({"spec": {"group": "g.io", "preserveUnknownFields": true, "versions": [
                {"name": "v1", "served": true, "schema": {"openAPIV3Schema": schema}},
                {"name": "v2", "served": true},
            ]}}));
        let object = json!({"kind": "A", "other": [{"b": 1}], "spec": {"a": "x", "c": {"d": 1}}});
        for version in &definition.versions {
            let mut read = object.clone();
            version.refresh(&mut read);
            assert_eq!(read, object, "{}", version.name);
        }
    }
}
