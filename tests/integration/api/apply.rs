//! Server-side apply in cases that the transcripts don't have.

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::single::serve;

#[test]
fn nullable_map_with_a_required_field_can_be_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let (_replica, client) = serve(dir.path(), &[]);
    let timer = json!({
        "type": "object", "nullable": true, "required": ["hour"], "properties": {"hour": {"type": "integer"}},
    });
    let schema = json!({"type": "object", "properties": {"timer": timer}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let names = json!({"plural": "lamps", "kind": "Lamp"});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": names, "versions": [version]});
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    client.create(crds, "lamps.example.com", json!({"spec": spec}));
    eventually(|| client.get("/apis/example.com/v1/lamps").result());

    let applier = client.with_header("content-type", "application/apply-patch+yaml");
    let apply = |timer: &Value| {
        let lamp = json!({"apiVersion": "example.com/v1", "kind": "Lamp", "metadata": {"name": "a"}, "timer": timer});
        applier.patch("/apis/example.com/v1/lamps/a?fieldManager=test", &lamp).json()
    };
    for cleared in [Value::Null, json!({})] {
        assert_eq!(apply(&json!({"hour": 7}))["timer"]["hour"], 7);
        assert_eq!(apply(&cleared).get("timer"), Some(&Value::Null), "{cleared}");
    }
}
