//! A conversion webhook is upgraded or fails, while the read rules of its CRD stay the same.

use serde_json::json;

use super::informer::TABLE;
use super::{Behavior, CRD, Webhook, apply, establish, lamps, resource_version, spec_fields, versions};
use crate::support::single::serve;

#[test]
fn gets_and_writes_use_an_upgraded_webhook_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let webhook = Webhook::start(Behavior::Lossy);
    establish(&server, webhook.conversion(1));
    let spec = json!({"mode": "dim", "bulbs": 3});
    apply(&server, "v1", "a", json!({"spec": spec})).ok();
    let lamp = format!("{}/a", lamps("v2"));
    let lost_lamps = format!("{}?fieldSelector=spec.mode%3Dlost", lamps("v2"));
    let tables = server.with_header("accept", TABLE);
    // Fills the caches.
    assert_eq!(tables.get(&lost_lamps).json()["rows"][0]["cells"], json!(["a", "lost"]));

    webhook.switch_to(Behavior::Faithful);

    let object = server.get(&lamp).json();
    assert_eq!(object["spec"], spec);
    assert_eq!(tables.get(&lamp).json()["rows"][0]["cells"], json!(["a", "dim"]));
    assert_eq!(server.get(&format!("{lamp}/scale")).json()["spec"]["replicas"], 3);
    assert_eq!(server.put(&lamp, &object).json(), object, "an update that changes nothing");
    assert_eq!(server.delete(&lost_lamps).json()["items"], json!([]));
    assert_eq!(server.get(&format!("{}/a", lamps("v1"))).json()["spec"], spec);
    assert_eq!(server.delete(&lamps("v2")).json()["items"][0]["spec"], spec);
}

#[test]
fn watch_removes_objects_that_were_selected_before_an_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let (running, server) = serve(dir.path(), &[]);
    let webhook = Webhook::start(Behavior::Lossy);
    establish(&server, webhook.conversion(1));
    for name in ["deleted", "updated"] {
        apply(&server, "v1", name, json!({"spec": {"mode": "dim"}})).ok();
    }
    let watches = ["%3Dlost", "!%3Ddim"].map(|requirement| {
        let path = format!("{}?fieldSelector=spec.mode{requirement}", lamps("v2"));
        let list = server.get(&path).json();
        assert_eq!(list["items"].as_array().unwrap().len(), 2);
        format!("{path}&watch=1&resourceVersion={}", resource_version(&list))
    });

    webhook.switch_to(Behavior::Faithful);
    // A new `caBundle` discards the cached conversions, as their expiry would.
    server.patch(CRD, &json!({"spec": {"conversion": webhook.conversion(2)}})).ok();
    apply(&server, "v1", "never-selected", json!({"spec": {"mode": "dim"}})).ok();
    for name in ["never-selected", "deleted"] {
        server.delete(&format!("{}/{name}", lamps("v1"))).ok();
    }
    server.patch(&format!("{}/updated", lamps("v1")), &json!({"spec": {"note": "new"}})).ok();

    for path in &watches {
        let mut watch = server.watch(path);
        for name in ["deleted", "updated"] {
            let event = watch.next().unwrap();
            assert_eq!(event["type"], "DELETED", "{event}");
            assert_eq!(event["object"]["metadata"]["name"], name);
        }
    }

    running.stop();
    let (_running, server) = serve(dir.path(), &[]);
    assert_eq!(server.watch(&watches[0]).next().unwrap()["object"]["code"], 410);
}

#[test]
fn field_managers_of_all_versions_survive_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let webhook = Webhook::start(Behavior::Faithful);
    establish(&server, webhook.conversion(1));
    apply(&server, "v2", "a", json!({"spec": {"mode": "dim"}})).ok();
    let applied = apply(&server, "v3", "a", json!({"spec": {"note": "new"}})).json();
    let applied_entries = applied["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(applied_entries.len(), 2);
    let lamp = format!("{}/a", lamps("v1"));
    let mut versions = versions(&spec_fields());
    versions[2]["served"] = false.into();
    server.patch(CRD, &json!({"spec": {"versions": versions}})).ok();

    webhook.switch_to(Behavior::Unavailable);
    let mut object = server.patch(&lamp, &json!({"spec": {"bulbs": 1}})).json();
    object["spec"]["bulbs"] = 2.into();
    server.put(&lamp, &object).ok();
    server.patch(&format!("{lamp}/scale"), &json!({"spec": {"replicas": 3}})).ok();
    assert_eq!(apply(&server, "v1", "a", json!({"spec": {"bulbs": 4}})).code, 500, "conflicts can't be detected");
    let stored = server.get(&lamp).json();
    for entry in applied_entries {
        assert!(stored["metadata"]["managedFields"].as_array().unwrap().contains(entry), "{entry} in {stored}");
    }

    webhook.switch_to(Behavior::Faithful);
    assert_eq!(apply(&server, "v2", "a", json!({"spec": {}})).json()["spec"], json!({"note": "new", "bulbs": 3}));

    versions[2]["name"] = "v4".into();
    server.patch(CRD, &json!({"spec": {"versions": versions}})).ok();
    let patched = server.patch(&lamp, &json!({"spec": {"bulbs": 5}})).ok();
    assert!(!patched.contains("tool-v3"), "the manager of a removed version stays: {patched}");
}
