//! What admission policies see of a request that uses another version than their rules name.

use serde_json::json;

use crate::support::{Cluster, eventually};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";

#[test]
fn validations_see_the_matched_resource_and_match_conditions_the_requested_one() {
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(0);
    let versions = ["v1", "v2"].map(|name| {
        json!({
            "name": name, "served": true, "storage": name == "v1",
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}},
        })
    });
    let names = json!({"plural": "pools", "kind": "Pool"});
    let crd = json!({"spec": {"group": "example.com", "scope": "Cluster", "names": names, "versions": versions}});
    client.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "pools.example.com", crd);
    let pool =
        json!({"apiVersion": "example.com/v1", "kind": "Pool", "metadata": {"name": "a"}, "spec": {"replicas": 1}});
    eventually(|| client.post("/apis/example.com/v1/pools", &pool).result());

    let rule =
        json!({"apiGroups": ["example.com"], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["*/*"]});
    let policy = json!({"spec": {
        "matchConstraints": {"matchPolicy": "Equivalent", "resourceRules": [rule]},
        "matchConditions": [{"name": "versions", "expression": "request.resource.version == 'v2' && request.kind.version == 'v1'"}],
        "validations": [{
            "expression": "false",
            "messageExpression": "'matched ' + request.resource.version + ', requested ' + request.requestResource.version",
        }],
    }});
    client.create(&format!("{ADMISSION}/validatingadmissionpolicies"), "deny", policy);
    let binding = json!({"spec": {"policyName": "deny", "validationActions": ["Deny"]}});
    client.create(&format!("{ADMISSION}/validatingadmissionpolicybindings"), "deny", binding);

    for subresource in ["", "/status", "/scale"] {
        let path = format!("/apis/example.com/v2/pools/a{subresource}?dryRun=All");
        eventually(|| {
            let text = client.patch(&path, &json!({"spec": {"replicas": 2}})).text();
            if text.contains("matched v1, requested v2") { Ok(()) } else { Err(format!("{path}: {text}")) }
        });
    }
}
