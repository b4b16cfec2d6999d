//! The work for a change is proportional to that change, whatever the number of watches and of other objects.

mod conversion;
mod history;
mod loops;
mod selectors;

use serde_json::{Value, json};

use crate::support::{Client, wait_until};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

/// A CRD whose objects can be selected by `spec.color`.
fn widget_crd(plural: &str) -> Value {
    let spec = json!({"type": "object", "properties": {"color": {"type": "string"}}});
    json!({
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": "Widget"},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "selectableFields": [{"jsonPath": ".spec.color"}],
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
            }],
        },
    })
}

fn establish(server: &Client, crd: &Value) {
    server.post(CRDS, crd).ok();
    wait_until("widgets are served", || server.get(WIDGETS).is_ok());
}

fn widget(metadata: Value, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "spec": spec})
}

fn resource_version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().unwrap()
}

/// The value of a metric that is absent until its first use.
fn count(server: &Client, series: &str) -> usize {
    server.metric(series).unwrap_or_default() as usize
}
