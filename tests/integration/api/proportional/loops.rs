//! Background loops look only at what has changed.

use std::thread;

use serde_json::{Value, json};

use super::{CRDS, WIDGETS, count, establish, widget, widget_crd};
use crate::support::single::serve;
use crate::support::wait_until;

#[test]
fn terminating_crd_does_not_reread_its_objects_for_each_removed_finalizer() {
    const OBJECTS: usize = 60;
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    establish(&server, &widget_crd("widgets"));
    for number in 0..OBJECTS {
        server.create(WIDGETS, &format!("w{number}"), widget(json!({"finalizers": ["example.com/hold"]}), json!({})));
    }

    let crd = format!("{CRDS}/widgets.example.com");
    server.delete(&crd).ok();
    for number in 0..OBJECTS {
        let path = format!("{WIDGETS}/w{number}");
        wait_until("the widget is terminating", || {
            server.get(&path).json()["metadata"]["deletionTimestamp"].is_string()
        });
        server.patch(&path, &json!({"metadata": {"finalizers": null}})).ok();
    }
    wait_until("the CRD is gone", || server.get(&crd).code == 404);

    // Once before it is marked as deleted, and at most once afterwards.
    let examined = count(&server, "kontiki_crd_cleanup_examined_objects_total");
    assert!((OBJECTS..=2 * OBJECTS).contains(&examined), "{examined}");
}

#[test]
fn of_concurrent_crds_for_one_kind_exactly_one_is_established_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let crds = ["as", "bs", "cs", "ds"].map(widget_crd);
    thread::scope(|scope| {
        for crd in &crds {
            scope.spawn(|| server.post(CRDS, crd).ok());
        }
    });

    let list = || server.get(CRDS).json()["items"].as_array().unwrap().clone();
    let has_kind = |crd: &Value| crd["status"]["acceptedNames"]["kind"] == "Widget";
    for remaining in (1..=crds.len()).rev() {
        wait_until("all CRDs have a status, and one has the kind", || {
            let crds = list();
            crds.len() == remaining
                && crds.iter().all(|crd| crd["status"]["conditions"].is_array())
                && crds.iter().any(has_kind)
        });
        let settled = list();
        assert_eq!(list(), settled, "a conflict is written only once");
        let owners: Vec<_> = settled.into_iter().filter(has_kind).collect();
        assert_eq!(owners.len(), 1);
        server.delete(&format!("{CRDS}/{}", owners[0]["metadata"]["name"].as_str().unwrap())).ok();
    }
}

#[test]
fn unchanged_flow_schema_follows_its_priority_level() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let schemas = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    let levels = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
    let wait_for = |reason: &str| {
        wait_until(reason, || {
            server.get(&format!("{schemas}/a")).json()["status"]["conditions"][0]["reason"] == reason
        });
    };

    server.create(schemas, "a", json!({"spec": {"priorityLevelConfiguration": {"name": "late"}}}));
    wait_for("NotFound");
    server.create(
        levels,
        "late",
        json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}}),
    );
    wait_for("Found");
    server.delete(&format!("{levels}/late")).ok();
    wait_for("NotFound");
}
