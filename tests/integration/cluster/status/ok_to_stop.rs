//! `kontiki ok-to-stop` with real replicas. The simulation in `kontiki-operations` covers the combinations.

use serde_json::{Value, json};

use super::applications::{NODES, WITHOUT_CONTROLLERS, elector, lead, ready};
use crate::support::logged::run;
use crate::support::{Cluster, assert_has, eventually};

const PODS: &str = "/api/v1/namespaces/default/pods";
const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

/// Waits until exactly these checks fail.
#[track_caller]
fn expect(cluster: &Cluster, machine: &str, expected: &[&str]) {
    eventually(|| {
        let output = cluster.kontiki(0, &["ok-to-stop", machine, "-o", "json"]).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
        let failed = report["checks"].as_array().unwrap().iter().filter(|check| check["result"] != "safe");
        let failed: Vec<String> =
            failed.map(|check| format!("{} {}", check["name"], check["result"]).replace('"', "")).collect();
        assert_eq!(output.status.code(), Some(i32::from(!failed.is_empty())));
        if failed == expected { Ok(()) } else { Err(format!("{report:#}")) }
    });
}

#[test]
fn machine_may_stop_unless_that_makes_things_worse() {
    let mut cluster = Cluster::start(3, &[WITHOUT_CONTROLLERS]);
    let admin = cluster.client(0);
    let text = eventually(|| run(&mut cluster.kontiki(0, &["ok-to-stop", "n1"])));
    assert_has(&text, &["It is safe to stop n1", "reserves nothing", "whether the pods fit"]);
    assert_has(&run(&mut cluster.kontiki(0, &["ok-to-stop", "n1&x"])).unwrap_err(), &["no member or node is named"]);
    // All three replicas run on this host.
    assert_has(&run(&mut cluster.kontiki(0, &["ok-to-stop"])).unwrap_err(), &["not safe", "quorum"]);

    for (node, status) in [("n1", "True"), ("n2", "False"), ("n3", "False")] {
        admin.create(NODES, node, ready(status));
    }
    lead(&admin, "kube-scheduler");
    admin.create(PODS, "db", json!({"spec": {"nodeName": "n1", "containers": [{"name": "db", "image": "db"}]}}));
    admin.patch(&format!("{PODS}/db/status"), &ready("True")).ok();
    admin.create(BUDGETS, "db", json!({"spec": {"selector": {}, "maxUnavailable": 1}}));
    expect(&cluster, "n1", &["kube-scheduler unsafe", "nodes unsafe", "disruption-budgets unknown"]);
    expect(&cluster, "n2", &[]);

    admin.create(NODES, "worker", ready("True"));
    let (standby, lease) = elector(&cluster.client(1), "kube-scheduler", "v0.0.0");
    standby.get(&lease).ok();
    admin.patch(&format!("{BUDGETS}/db"), &json!({"spec": {"maxUnavailable": null, "minAvailable": 1}})).ok();
    expect(&cluster, "n1", &["disruption-budgets unsafe"]);
    admin.delete(&format!("{PODS}/db")).ok();
    expect(&cluster, "n1", &[]);

    cluster.kill(2);
    expect(&cluster, "n2", &["quorum unsafe"]);
    expect(&cluster, "n3", &[]);
    expect(&cluster, "worker", &[]);

    cluster.kill(1);
    assert_has(&run(&mut cluster.kontiki(0, &["ok-to-stop", "worker"])).unwrap_err(), &["can't tell"]);
    super::status_with(&cluster, |status| status["applications"]["answer"] == "unknown");
}
