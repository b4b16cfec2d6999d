//! `--runtime-config` in a cluster: what is served follows the flag, and stored objects outlive it.

use serde_json::{Value, json};

use super::machine::{Machine, machines};
use crate::support::{assert_has, wait_until};

const ON: &str = "--runtime-config coordination.k8s.io/v1beta1=true,batch/v1=false --runtime-config batch/v1/jobs";
const CANDIDATES: &str = "/apis/coordination.k8s.io/v1beta1/namespaces/default/leasecandidates";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

fn restart(machine: &mut Machine, flags: &str) {
    machine.kill();
    machine.start(flags);
}

/// Checks that requests, discovery, OpenAPI and the APIServices follow [`ON`], or else the default.
fn assert_serves(machine: &Machine, is_on: bool) {
    assert_eq!(machine.get(CANDIDATES).is_ok(), is_on);
    assert_eq!(machine.get("/apis/batch/v1/cronjobs").is_ok(), !is_on);
    machine.get("/apis/batch/v1/jobs").unwrap();
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    assert_eq!(machine.get(services).unwrap().contains("v1beta1.coordination.k8s.io"), is_on);
    wait_until("discovery", || machine.get("/apis").unwrap().contains("coordination.k8s.io/v1beta1") == is_on);
    assert_eq!(machine.get("/apis/batch/v1").unwrap().contains("cronjobs"), !is_on);
    assert_eq!(machine.get("/openapi/v3").unwrap().contains("coordination.k8s.io/v1beta1"), is_on);
    assert_eq!(machine.get("/openapi/v3/apis/batch/v1").unwrap().contains("CronJob"), !is_on);
}

/// A definition with the name of the built-in resource.
fn definition() -> Value {
    let version =
        json!({"name": "v9", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "leasecandidates", "kind": "Candidate"});
    let annotations = json!({"api-approved.kubernetes.io": "unapproved"});
    json!({
        "metadata": {"name": "leasecandidates.coordination.k8s.io", "annotations": annotations},
        "spec": {"group": "coordination.k8s.io", "scope": "Namespaced", "names": names, "versions": [version]},
    })
}

#[test]
fn versions_are_inherited_and_their_objects_outlive_a_rolling_change() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2] = machines(dir.path());
    n1.start(ON);
    let spec = json!({"leaseName": "l", "binaryVersion": "1.36.0", "strategy": "example.com/any"});
    let created = n1.post(CANDIDATES, &json!({"metadata": {"name": "a"}, "spec": spec}));
    let join = n1.invitation();
    let error = n2.refused(&format!("{join} --runtime-config="));
    let difference = "the cluster has batch/v1/cronjobs=false,coordination.k8s.io/v1beta1=true";
    assert_has(&error, &["--runtime-config", difference, "this replica has none"]);
    n2.join(&join);
    assert_serves(&n2, true);

    restart(&mut n1, "");
    n2.wait_for(&format!("{difference}; n1 has none"));
    restart(&mut n2, "--runtime-config api/beta=false");
    n2.wait_for("--runtime-config: the cluster's value changes");
    assert_serves(&n2, false);
    let error = n2.try_post(DEFINITIONS, &definition()).unwrap_err();
    assert_has(&error, &["is the name of a built-in resource that is enabled or has objects"]);

    restart(&mut n1, ON);
    let stored = n1.get(&format!("{CANDIDATES}/a")).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&stored).unwrap(), created);
}

#[test]
fn definition_keeps_its_objects_when_a_builtin_resource_of_its_name_is_switched_on() {
    const CUSTOM: &str = "/apis/coordination.k8s.io/v9/namespaces/default/leasecandidates";
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("");
    n1.post(DEFINITIONS, &definition());
    wait_until("the definition", || n1.get(CUSTOM).is_ok());
    n1.post(CUSTOM, &json!({"apiVersion": "coordination.k8s.io/v9", "kind": "Candidate", "metadata": {"name": "a"}}));
    restart(&mut n1, ON);
    n1.get(&format!("{CUSTOM}/a")).unwrap();
    n1.get(CANDIDATES).unwrap_err();
    n1.wait_for("is not served, because a CustomResourceDefinition has its name");
}

#[test]
fn definitions_with_the_names_of_gated_kinds_are_left_alone() {
    const GROUPS: &str = "/apis/scheduling.k8s.io/v9/namespaces/default/podgroups";
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("");
    let mut unserved = definition();
    unserved["spec"]["versions"][0]["served"] = false.into();
    n1.post(DEFINITIONS, &unserved);
    let groups = definition().to_string().replace("leasecandidates", "podgroups").replace("coordination", "scheduling");
    n1.post(DEFINITIONS, &serde_json::from_str(&groups).unwrap());
    wait_until("the definitions", || n1.get(GROUPS).is_ok());
    let group = json!({"apiVersion": "scheduling.k8s.io/v9", "kind": "Candidate", "metadata": {"name": "a"}});
    assert_eq!(n1.post(GROUPS, &group)["metadata"]["finalizers"], Value::Null);
    restart(&mut n1, ON);
    n1.get(CANDIDATES).unwrap_err();
}

#[test]
fn unknown_versions_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    assert_has(&n1.refused("--runtime-config apps/v7"), &["group version apps/v7 that has not been registered"]);
}
