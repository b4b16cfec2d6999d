//! Compares the documents with those that kube-apiserver publishes.
//!
//! Descriptions aren't compared, because many differ. Explicit values that equal the implicit ones are also ignored:
//! lists without a type are atomic, maps are granular, and zero values are the default. `x-kubernetes-unions` is
//! ignored because no table has it.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_test_support::files::release;

use super::*;
use crate::discovery::BUILTIN;

fn text_of(stream: Stream) -> String {
    String::from_utf8(stream.plain().flatten().collect()).expect("text")
}

fn json_of(stream: Stream) -> Value {
    serde_json::from_str(&text_of(stream)).expect("JSON")
}

fn recorded(file: &str) -> Value {
    serde_json::from_str(&std::fs::read_to_string(release(file)).expect("readable")).expect("JSON")
}

/// Removes everything that isn't compared, and sorts sets.
fn plain(mut value: Value) -> Value {
    match &mut value {
        Value::Object(map) => {
            for word in ["description", "x-kubernetes-unions", "summary"] {
                if map.get(word).is_some_and(|said| said.is_string() || said.is_array()) {
                    map.remove(word);
                }
            }
            let is = |field: &str, texts: &[Value]| texts.contains(map.get(field).unwrap_or(&Value::Null));
            let atomic = is("x-kubernetes-list-type", &["atomic".into()]);
            // A reference can be to an atomic type.
            let refers = map.contains_key("$ref") || map.contains_key("allOf");
            let granular = !refers && is("x-kubernetes-map-type", &["granular".into()]);
            let zero = is("default", &[json!({}), "".into(), 0.into(), false.into()]);
            for (said, word) in
                [(atomic, "x-kubernetes-list-type"), (granular, "x-kubernetes-map-type"), (zero, "default")]
            {
                if said {
                    map.remove(word);
                }
            }
            for inner in map.values_mut() {
                *inner = plain(inner.take());
            }
            // This reference was only wrapped because of its description, which has been removed.
            if map.len() == 1
                && let Some([one]) = map.get("allOf").and_then(Value::as_array).map(Vec::as_slice)
            {
                return one.clone();
            }
        }
        Value::Array(list) => {
            for inner in list.iter_mut() {
                *inner = plain(inner.take());
            }
            list.sort_by_key(Value::to_string);
        }
        _ => {}
    }
    value
}

/// Lists the differences between two values.
fn differences(path: &str, ours: &Value, theirs: &Value, out: &mut Vec<String>) {
    match (ours, theirs) {
        (Value::Object(a), Value::Object(b)) => {
            let names: BTreeSet<_> = a.keys().chain(b.keys()).collect();
            for name in names {
                let a = a.get(name).unwrap_or(&Value::Null);
                let b = b.get(name).unwrap_or(&Value::Null);
                differences(&format!("{path} {name}"), a, b, out);
            }
        }
        _ if ours != theirs => out.push(format!("{path}: {ours:.300} instead of {theirs:.300}")),
        _ => {}
    }
}

fn compare(what: &str, ours: Value, theirs: Value) {
    let mut found = Vec::new();
    differences(what, &plain(ours), &plain(theirs), &mut found);
    // The keys of these two maps are enum values. The table only has enums of fields and list elements.
    found.retain(|line| !line.contains("llocatedResourceStatuses"));
    // Version 2 lists the options of every group, including versions that are no longer served.
    let optional = |line: &str, kind: &str| {
        line.starts_with(&format!("v2 definitions io.k8s.apimachinery.pkg.apis.meta.v1.{kind} x-"))
    };
    found.retain(|line| !optional(line, "DeleteOptions") && !optional(line, "WatchEvent"));
    assert!(found.is_empty(), "{} differences:\n{}", found.len(), found[..found.len().min(40)].join("\n"));
}

#[test]
#[ignore = "needs KUBERNETES_FILES"]
fn version_3_matches_that_of_kubernetes() {
    let index = recorded("openapi-v3/_index.json");
    let openapi = OpenApi::default();
    let paths = |index: &Value| -> BTreeSet<String> { index.as_object().expect("paths").keys().cloned().collect() };
    let ours = Value::from(openapi.index(&BUILTIN));
    assert_eq!(paths(&ours), paths(&index["paths"]));
    for path in paths(&index["paths"]) {
        let document = openapi.stream_v3(&BUILTIN, &path).expect("a document");
        let url = ours[&path]["serverRelativeURL"].as_str().expect("a URL");
        assert_eq!(url, format!("/openapi/v3/{path}?hash={}", document.hash));
        let theirs = recorded(&format!("openapi-v3/{}.json", path.replace('/', "_")));
        compare(&path, json_of(document), theirs);
    }
}

#[test]
#[ignore = "needs KUBERNETES_FILES"]
fn version_2_matches_that_of_kubernetes() {
    let mut theirs = recorded("openapi-v2.json");
    let openapi = OpenApi::default();
    let ours: Value = json_of(openapi.stream_v2(&Arc::new(Registry::builtin()), Vec::new(), Encoding::Json));
    // The document of kube-apiserver lists common parameters once.
    let shared = take(&mut theirs, "parameters");
    let resolve = |parameters: &mut Value| {
        for parameter in parameters.as_array_mut().into_iter().flatten() {
            if let Some(name) = parameter["$ref"].as_str().and_then(|name| name.strip_prefix("#/parameters/")) {
                *parameter = shared[name].clone();
            }
        }
    };
    if let Some(paths) = theirs["paths"].as_object_mut() {
        for item in paths.values_mut() {
            for (method, operation) in item.as_object_mut().into_iter().flatten() {
                resolve(if method == "parameters" { operation } else { &mut operation["parameters"] });
                if operation["parameters"].is_null() && method != "parameters" {
                    take(operation, "parameters");
                }
            }
        }
    }
    compare("v2", ours, theirs);
}

fn take(value: &mut Value, field: &str) -> BTreeMap<String, Value> {
    match value.as_object_mut().and_then(|map| map.remove(field)) {
        Some(Value::Object(map)) => map.into_iter().collect(),
        _ => BTreeMap::new(),
    }
}

#[test]
fn all_types_and_fields_have_descriptions() {
    let openapi = OpenApi::default();
    let document: Value = json_of(openapi.stream_v3(&BUILTIN, "apis/apps/v1").expect("apps/v1"));
    let deployment = &document["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"];
    assert_eq!(deployment["description"], "Deployment enables declarative updates for Pods and ReplicaSets.");
    assert_eq!(
        deployment["properties"]["spec"]["description"],
        "Specification of the desired behavior of the Deployment."
    );
    let mut bare = Vec::new();
    for (name, schema) in document["components"]["schemas"].as_object().expect("schemas") {
        for (field, property) in schema["properties"].as_object().into_iter().flatten() {
            if property["description"].is_null() && !name.ends_with(".WatchEvent") {
                bare.push(format!("{name}.{field}"));
            }
        }
    }
    assert!(bare.is_empty(), "{bare:?}");
}

#[test]
fn names_for_client_generators_have_no_hyphens() {
    let group = paths::group_path("cert-manager.io", Value::Null);
    assert_eq!(group["get"]["operationId"], "getCertManagerIoAPIGroup");
    assert_eq!(group["get"]["tags"], json!(["certManagerIo"]));
}

#[test]
fn cached_documents_are_small() {
    let openapi = OpenApi::default();
    let kept: usize = openapi.builtin_v3(&BUILTIN).values().map(|(_, piece)| piece.heap_bytes()).sum();
    assert!(kept < 1_000_000, "{kept} bytes");
}

#[test]
fn custom_resource_documents_change_with_their_definitions() {
    let registry = |description: &str| {
        let properties = json!({"size": {"type": "integer", "description": description}});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"scale": {}}});
        let names = json!({"plural": "buckets", "singular": "bucket", "kind": "Bucket", "listKind": "BucketList"});
        let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]});
        let definition = Arc::new(crate::custom::Definition::compile(&json!({ "spec": spec })));
        Arc::new(Registry::with_custom(&crate::discovery::custom_resources(&definition)))
    };
    let openapi = OpenApi::default();
    let path = "apis/example.com/v1";
    let first = registry("In litres.");
    let second = registry("In gallons.");
    let document = openapi.stream_v3(&first, path).expect("a document");
    let hash = document.hash.clone();
    let text = json_of(document);
    let schemas = &text["components"]["schemas"];
    assert_eq!(schemas["com.example.v1.Bucket"]["properties"]["size"]["description"], "In litres.");
    let item = &text["paths"]["/apis/example.com/v1/namespaces/{namespace}/buckets/{name}"];
    assert_eq!(item["patch"]["operationId"], "patchExampleComV1NamespacedBucket");
    // Clients would send patch types that aren't supported.
    assert!(item["patch"]["requestBody"]["content"]["application/strategic-merge-patch+json"].is_null());
    // All references must resolve.
    let text = text.to_string();
    for name in text.split("#/components/schemas/").skip(1).filter_map(|rest| rest.split('"').next()) {
        assert!(!schemas[name].is_null(), "{name}");
    }
    let gzip = || openapi.stream_v3(&first, path).expect("a document").gzip().collect::<Vec<_>>().concat();
    assert_eq!(gzip(), gzip());
    let changed = openapi.stream_v3(&second, path).expect("a document");
    assert_ne!(hash, changed.hash);
    assert!(openapi.index(&second)[path]["serverRelativeURL"].as_str().is_some_and(|url| url.ends_with(&changed.hash)));
    let whole = json_of(openapi.stream_v2(&second, Vec::new(), Encoding::Json));
    assert_eq!(whole["definitions"]["com.example.v1.Bucket"]["properties"]["size"]["description"], "In gallons.");
    assert!(openapi.stream_v3(&BUILTIN, path).is_none());
}

#[test]
fn version_2_includes_group_versions_of_other_servers() {
    let document = json!({
        "parameters": {"name": {"name": "name", "in": "path"}},
        "paths": {
            "/apis/metrics.k8s.io/v1beta1/nodes": {
                "get": {"responses": {"200": {"schema": {"$ref": "#/definitions/NodeMetricsList"}}}},
                "parameters": [{"$ref": "#/parameters/name"}],
            },
            "/apis/apps/v1/deployments": {"get": {"description": "not its own"}},
        },
        "definitions": {
            "NodeMetricsList": {"items": {"$ref": "#/definitions/NodeMetrics"}},
            "NodeMetrics": {"type": "object"},
            "Unused": {"type": "object"},
        },
    });
    let part = Arc::new(Part::read(document, "metrics.k8s.io", "v1beta1"));
    let openapi = OpenApi::default();
    let registry = Arc::new(Registry::builtin());
    let whole: Value = json_of(openapi.stream_v2(&registry, vec![part], Encoding::Json));
    let path = &whole["paths"]["/apis/metrics.k8s.io/v1beta1/nodes"];
    assert_eq!(path["parameters"], json!([{"name": "name", "in": "path"}]));
    assert_eq!(whole["definitions"]["NodeMetrics"], json!({"type": "object"}));
    assert!(whole["definitions"]["Unused"].is_null());
    assert_ne!(whole["paths"]["/apis/apps/v1/deployments"]["get"]["description"], "not its own");
}

fn definitions(group: &str, kinds: &[&str]) -> Vec<Arc<Resource>> {
    let resources = |kind: &&str| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "description": "custom"}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
        let names = json!({"plural": kind.to_lowercase() + "s", "kind": kind, "listKind": format!("{kind}List")});
        let spec = json!({"group": group, "scope": "Cluster", "names": names, "versions": [version]});
        crate::discovery::custom_resources(&Arc::new(crate::custom::Definition::compile(&json!({ "spec": spec }))))
    };
    kinds.iter().flat_map(resources).collect()
}

#[test]
fn pieces_are_generated_as_they_are_read_and_go_with_their_definition() {
    let openapi = OpenApi::default();
    let resources = definitions("example.com", &["Axe", "Bolt"]);
    let registry = Arc::new(Registry::with_custom(&resources));
    let streams = [
        openapi.stream_v2(&registry, Vec::new(), Encoding::Json),
        openapi.stream_v3(&registry, "apis/example.com/v1").expect("a document"),
    ];
    let cached = || [openapi.v2.cache.size(), openapi.v3.cache.size()];
    assert_eq!(cached(), [0, 0]);
    for (stream, schemas) in streams.into_iter().zip(["/definitions", "/components/schemas"]) {
        let document: Value = serde_json::from_slice(&stream.plain().collect::<Vec<_>>().concat()).expect("JSON");
        for (kind, plural) in [("Axe", "axes"), ("Bolt", "bolts")] {
            assert!(document["paths"][format!("/apis/example.com/v1/{plural}")].is_object());
            assert!(document.pointer(&format!("{schemas}/com.example.v1.{kind}")).is_some());
        }
    }
    let both = cached();
    openapi.retain(&Registry::with_custom(&resources[..1]));
    assert!(cached().iter().zip(both).all(|(one, both)| (1..both).contains(one)));
    openapi.retain(&BUILTIN);
    assert_eq!(cached(), [0, 0]);
}

#[test]
fn version_2_has_each_name_once_and_a_hash_for_each_content() {
    let resources = [definitions("core.api.k8s.io", &["Pod"]), definitions("example.com", &["Axe"])].concat();
    let openapi = OpenApi::default();
    let registry = Arc::new(Registry::with_custom(&resources));
    let names = ["io.k8s.api.core.v1.Pod", "com.example.v1.Axe", "Own"];
    let other = json!({
        "paths": {"/apis/example.com/v1/axes": {"parameters": names.map(|name| json!({"$ref": format!("#/definitions/{name}")}))}},
        "definitions": names.map(|name| (name.to_owned(), json!({"description": "other"}))).into_iter().collect::<Map<_, _>>(),
    });
    let part = Arc::new(Part::read(other, "example.com", "v1"));
    let document = openapi.stream_v2(&registry, vec![part.clone(), part], Encoding::Json);
    let with_parts = document.hash.clone();
    let text = text_of(document);
    for name in names.iter().chain(&["/apis/example.com/v1/axes"]) {
        assert_eq!(text.matches(&format!("\"{name}\":")).count(), 1, "{name}");
    }
    let whole: Value = serde_json::from_str(&text).expect("JSON");
    let [pod, axe, own] = names.map(|name| whole["definitions"][name]["description"].as_str().expect("a description"));
    assert!(pod.starts_with("Pod is ") && (axe, own) == ("custom", "other"), "{pod}, {axe}, {own}");

    let hash = |registry: &Arc<Registry>, encoding| openapi.stream_v2(registry, Vec::new(), encoding).hash;
    let hashes = BTreeSet::from([
        with_parts,
        hash(&registry, Encoding::Json),
        hash(&registry, Encoding::Protobuf),
        hash(&Arc::new(Registry::builtin()), Encoding::Json),
    ]);
    assert_eq!(hashes.len(), 4);
}

#[test]
fn aggregated_servers_keep_their_own_definitions_of_one_name() {
    let mut merged = v2::Collector::default();
    for (path, item_type) in [("/a", "string"), ("/b", "integer"), ("/c", "integer")] {
        let document = json!({
            "paths": {path: {"get": {"responses": {"200": {"$ref": "#/responses/ok"}}}}},
            "responses": {"ok": {"schema": {"$ref": "#/definitions/v1.Item"}}},
            "definitions": {"v1.Item": {"type": item_type}},
        });
        merged.merge(v2::Collector::from_aggregated_server(document, path));
    }
    assert_eq!(Vec::from_iter(merged.definitions.keys()), ["v1.Item", "v1.Item_v2"]);
    assert_eq!(merged.definitions["v1.Item_v2"], r#"{"type":"integer"}"#);
    assert_eq!(["/a", "/b", "/c"].map(|path| merged.paths[path].contains("Item_v2")), [false, true, true]);
}
