//! The objects of the load scenarios.

use serde_json::{Map, Value, json};

pub fn config_map(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name},
        "data": {"settings": "x".repeat(1024)},
    })
}

/// A pod of about 4 KB.
pub fn pod(name: &str) -> Value {
    let env: Vec<Value> = (0..24)
        .map(|i| json!({"name": format!("SETTING_{i}"), "value": format!("value-{i}-of-a-setting-that-is-not-short")}))
        .collect();
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "load", "tier": "backend", "pod": name}},
        "spec": {
            "automountServiceAccountToken": false,
            "containers": [{
                "name": "main",
                "image": "registry.example/app:1.2.3",
                "env": env,
                "ports": [{"containerPort": 8080, "name": "http"}],
                "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
                "readinessProbe": {"httpGet": {"path": "/ready", "port": "http"}},
            }],
        },
    })
}

/// The path of the CustomResourceDefinitions.
pub const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub fn definition_path(n: usize) -> String {
    format!("{DEFINITIONS}/widgets.widgets{n}.example.com")
}

pub fn lease(name: &str, turn: usize) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": name},
        "spec": {"holderIdentity": "load", "leaseDurationSeconds": 40, "leaseTransitions": turn},
    })
}

/// An object of [`definition`] `n`, with 16 fields of different types.
pub fn widget(n: usize, name: &str) -> Value {
    let group = |i: usize| {
        json!({"field0": format!("name-{i}"), "field2": true, "field3": ["one", "two", "three"], "field4": {"tier": "front"},
            "field5": {"name": "settings", "namespace": "default"}, "field6": "another-name", "field9": ["a", "b"],
            "field11": {"name": "credentials"}})
    };
    let groups: Map<String, Value> = (0..2).map(|i| (format!("group{i}"), group(i))).collect();
    json!({"apiVersion": format!("widgets{n}.example.com/v1"), "kind": "Widget", "metadata": {"name": name}, "spec": groups})
}

/// A definition of widgets in a group of their own, with a schema of 45 KB as operators have them: nested objects,
/// patterns, descriptions and a rule.
pub fn definition(n: usize) -> Value {
    let describe = |what: &str, i: usize| {
        format!("{what} {i} of definition {n}. Controllers read it before they create the workload, see the guide.")
    };
    let field = |i: usize| match i % 6 {
        0 => json!({"type": "string", "description": describe("Name", i), "maxLength": 63, "pattern": "^[a-z0-9-]+$"}),
        1 => json!({"type": "integer", "description": describe("Count", i), "format": "int32", "minimum": 0}),
        2 => json!({"type": "boolean", "description": describe("Switch", i)}),
        3 => json!({"type": "array", "description": describe("List", i), "maxItems": 64,
            "items": {"type": "string", "maxLength": 63}}),
        4 => json!({"type": "object", "description": describe("Map", i), "additionalProperties": {"type": "string"}}),
        _ => json!({"type": "object", "description": describe("Reference", i), "required": ["name"],
            "properties": {"name": {"type": "string"}, "namespace": {"type": "string"}}}),
    };
    let group = |i: usize| {
        let fields: Map<String, Value> = (0..24).map(|i| (format!("field{i}"), field(i))).collect();
        json!({"type": "object", "description": describe("Group", i), "properties": fields})
    };
    let mut groups: Map<String, Value> = (0..12).map(|i| (format!("group{i}"), group(i))).collect();
    groups.insert("replicas".into(), json!({"type": "integer", "minimum": 0, "maximum": 100, "default": 1}));
    let rule = json!([{"rule": "!has(self.replicas) || self.replicas != 13", "message": "13 is not supported"}]);
    let spec = json!({"type": "object", "properties": groups, "x-kubernetes-validations": rule});
    let status = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let schema = json!({"type": "object", "properties": {"spec": spec, "status": status}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("widgets.widgets{n}.example.com"), "labels": {"kontiki-load": "true"}},
        "spec": {
            "group": format!("widgets{n}.example.com"),
            "scope": "Namespaced",
            "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": schema}}],
        },
    })
}
