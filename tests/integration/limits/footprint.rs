//! The memory that a replica really has, whatever fills it.

use std::fs;

use serde_json::json;

use super::contents::{DEFINITIONS, LABEL, Sort, custom_object, definition};
use super::memory::{LEASES, LIMIT_BYTES, directory, status};
use crate::support::logged::{Logged, Replica};
use crate::support::{Answer, Client, assert_has, eventually, wait_until};

/// A line of the process's status, such as `RssAnon`, in KiB.
fn kibibytes(process: &Logged, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a running process");
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Creates an object of a definition as soon as that is established, which compiles its schema.
fn use_definition(server: &Client, number: u64) -> Answer {
    let (path, object) = custom_object(number);
    eventually(|| Some(server.post(&path, &object)).filter(|answer| answer.code != 404).ok_or(&path))
}

fn delete_all(server: &Client) {
    for collection in Sort::ALL.map(Sort::collection) {
        let selected = format!("{collection}?labelSelector={LABEL}");
        server.delete(&selected).ok();
        wait_until(&selected, || server.get(&format!("{selected}&limit=1")).json()["items"] == json!([]));
    }
}

#[test]
fn replica_near_its_limit_says_so_and_lets_the_operator_delete() {
    let dir = directory();
    let replica = Replica::new(dir.path(), "n1");
    let (mut process, server) = (replica.start(&["--memory-limit=96M"]), replica.client());
    let mut lease = server.create(LEASES, "a", json!({}));
    // The objects stay within their budget. The index of their rules is in none.
    let roles = Sort::Roles.collection();
    for number in (0..).take_while(|_| kibibytes(&process, "RssAnon") < 75 << 10) {
        server.post(roles, &Sort::Roles.object(1, number)).ok();
    }
    process.wait_for(&["WARN", "near the memory limit"]);
    wait_until("the finding", || replica.admin(&["status"]).unwrap().contains("Warning: n1 uses"));
    assert_has(&replica.admin(&["status"]).unwrap(), &["Memory in use: n1 "]);
    let used = status(&replica)["replicas"][0]["memoryUsedBytes"].as_u64().unwrap();
    assert!(
        used >= LIMIT_BYTES * 60 / 100 && (used >> 10).abs_diff(kibibytes(&process, "RssAnon")) < 16 << 10,
        "{used}"
    );
    assert_eq!(server.metric("kontiki_memory_level"), Some(1.0));
    assert_has(&server.get("/openapi/v3").refusal(), &["out of memory", "to generate this document"]);

    for path in ["/livez", "/readyz", "/apis", roles, "/kontiki/usage", "/kontiki/snapshot"] {
        assert!(server.get(path).is_ok(), "{path}");
    }
    lease["spec"]["holderIdentity"] = "a controller".into();
    server.put(&format!("{LEASES}/a"), &lease).ok();

    delete_all(&server);
    wait_until("memory is ample", || server.metric("kontiki_memory_level") == Some(0.0));
    server.post(roles, &Sort::Roles.object(1, 0)).ok();
    server.get("/openapi/v3").ok();
}

#[test]
fn series_and_documents_go_with_their_objects() {
    const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
    const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
    let dir = directory();
    let replica = Replica::new(dir.path(), "n1");
    let (_process, server) = (replica.start(&[]), replica.client());
    let rule = json!({"apiGroups": ["g0.example.com"], "apiVersions": ["v1"], "operations": ["*"], "resources": ["*"]});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]});
    server.create(POLICIES, "doomed", json!({"spec": spec}));
    server.create(BINDINGS, "doomed", json!({"spec": {"policyName": "doomed", "validationActions": ["Warn"]}}));
    let install = |number| {
        server.post(DEFINITIONS, &definition(number, json!({"type": "object"}))).ok();
        use_definition(&server, number).ok();
        let path = custom_object(number).0;
        server.get(&path).ok();
        assert!(server.watch(&format!("{path}?watch=true")).sees("a"));
    };
    [1, 2].into_iter().for_each(install);
    for path in ["/openapi/v2", "/openapi/v3/apis/g0.example.com/v1"] {
        assert_has(&server.get(path).ok(), &["com.example.g0.v1.T1", "com.example.g0.v1.T2"]);
    }
    let count = |part: &str| server.get("/metrics").ok().matches(part).count();
    let cached = || ["v2", "v3"].map(|it| server.metric(&format!("kontiki_cache_entries{{cache=\"openapi_{it}\"}}")));
    assert!(count("t1s") > 100 && count("doomed") > 0 && cached() == [Some(4.0); 2]);

    for path in [format!("{DEFINITIONS}/t1s.g0.example.com"), format!("{POLICIES}/doomed")] {
        server.delete(&path).ok();
    }
    wait_until("the series and documents are gone", || {
        count("t1s") + count("doomed") == 0 && cached() == [Some(2.0); 2]
    });
    assert!(count("t2s") > 100);

    // A new definition of that name counts from 0.
    install(1);
    let lists = "apiserver_storage_list_total{group=\"g0.example.com\",resource=\"t1s\"}";
    assert_eq!(server.metric(lists), server.metric(&lists.replace("t1s", "t2s")));
    assert!(count("t1s") > 100);
}
