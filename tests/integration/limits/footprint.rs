//! The memory that a replica really has, whatever fills it.

use std::fs;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_chaos::shim::Shim;
use serde_json::json;

use super::contents::{BINDINGS, DEFINITIONS, LABEL, POLICIES, Sort, binding, custom_object, definition};
use super::memory::{LEASES, LIMIT_BYTES, directory, status};
use crate::api::webhooks as conversion;
use crate::support::logged::{Logged, Replica};
use crate::support::{Answer, Client, assert_has, eventually, https, wait_until};

const CLIENTS: usize = 6;

pub fn at_once<T: Send>(work: impl Fn() -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| [(); CLIENTS].map(|()| scope.spawn(&work)).map(|it| it.join().unwrap()).into())
}

/// A line of the process's status, such as `RssAnon`, in KiB.
pub fn kibibytes(process: &Logged, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a running process");
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Creates an object of a definition as soon as that is established, which compiles its schema.
fn use_definition(server: &Client, number: u64) -> Answer {
    let (path, object) = custom_object(number);
    eventually(|| Some(server.post(&path, &object)).filter(|answer| answer.code != 404).ok_or(&path))
}

/// Creates objects of these sorts in turn, until each writer is refused. Returns the number of attempts.
pub fn fill(server: &Client, sorts: &[Sort], seed: u64) -> u64 {
    let next = AtomicU64::new(0);
    let create = || {
        let number = next.fetch_add(1, Relaxed);
        let sort = sorts[number as usize % sorts.len()];
        let created = server.post(sort.collection(), &sort.object(seed, number)).result()?;
        match sort.collection() {
            DEFINITIONS => use_definition(server, number).result().and_then(|_| {
                server.patch(&format!("{}/a", custom_object(number).0), &json!({"spec": {"name": "b"}})).result()
            }),
            POLICIES => server.post(BINDINGS, &binding(number)).result(),
            _ => Ok(created),
        }
    };
    for refusal in at_once(|| std::iter::repeat_with(&create).find_map(Result::err).unwrap()) {
        assert!(matches!(refusal.code, 429 | 507) && refusal.refusal().starts_with("out of memory"), "{refusal}");
    }
    next.into_inner()
}

pub fn delete_all(server: &Client) {
    for collection in Sort::ALL.map(Sort::collection).into_iter().chain([BINDINGS]) {
        let selected = format!("{collection}?labelSelector={LABEL}");
        server.delete(&selected).ok();
        wait_until(&selected, || server.get(&format!("{selected}&limit=1")).json()["items"] == json!([]));
    }
}

/// The objects stay within their budget. The index of their rules is in none.
fn fill_with_roles(server: &Client, code: u16) -> String {
    let roles = Sort::Roles.collection();
    let mut role = Sort::Roles.object(1, 0);
    role["metadata"] = json!({"generateName": "o", "labels": {LABEL: "yes"}});
    let answer = std::iter::repeat_with(|| server.post(roles, &role).result()).find_map(Result::err).unwrap();
    assert_eq!(answer.code, code, "{answer}");
    answer.refusal()
}

#[test]
fn replica_at_its_limit_refuses_growth_and_lets_the_operator_delete() {
    let dir = directory();
    let replica = Replica::new(dir.path(), "n1");
    let mut process = replica.start(&["--memory-limit=96M"]);
    let server = replica.client();
    let mut lease = server.create(LEASES, "a", json!({}));
    assert_has(
        &fill_with_roles(&server, 429),
        &["out of memory: replica n1 uses", "largest part is objects", "Delete objects"],
    );
    process.wait_for(&["ERROR", "at the memory limit"]);
    let shown = || replica.admin(&["status", "-o", "json"]).unwrap_or_else(|error| error);
    // A flush of the database may make room.
    wait_until("the finding and the level", || {
        fill_with_roles(&server, 429);
        shown().contains("at_limit") && server.metric("kontiki_memory_level") == Some(2.0)
    });
    let used = server.metric("kontiki_memory_used_bytes").unwrap() as u64;
    assert!(
        used >= LIMIT_BYTES * 60 / 100 && (used >> 10).abs_diff(kibibytes(&process, "RssAnon")) < 16 << 10,
        "{used}"
    );
    assert_has(
        &replica.admin(&["status"]).unwrap_or_else(|error| error),
        &["Memory in use: n1 ", "  n1: objects ", ", unexplained "],
    );
    assert_has(&replica.admin(&["top"]).unwrap(), &["Low memory: n1 uses", "largest part is objects"]);
    let member = &status(&replica)["replicas"][0];
    let parts = member["memoryPartBytes"].as_object().unwrap().values();
    assert_eq!(parts.map(|bytes| bytes.as_u64()).sum::<Option<u64>>(), member["memoryUsedBytes"].as_u64());
    assert!(server.metric("kontiki_memory_allocated_bytes") > Some(used as f64 / 3.0));
    assert!(status(&replica)["replicas"][0]["memoryUsedBytes"].as_u64() >= Some(LIMIT_BYTES * 60 / 100));

    let roles = Sort::Roles.collection();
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
fn replica_at_its_limit_keeps_a_quarter_of_the_history() {
    let dir = directory();
    let replica = Replica::new(dir.path(), "n1");
    let _process = replica.start(&["--memory-limit=96M"]);
    let server = replica.client();
    let path = Sort::LargeSecrets.collection();
    let mut version = 0;
    server.post(path, &Sort::LargeSecrets.object(0, 0)).ok();
    // The largest size of the history once it has had time to fill, as a part of its budget.
    let mut history = || {
        let after_update = |_| {
            version += 1;
            server.put(&format!("{path}/o0"), &Sort::LargeSecrets.object(version, 0)).ok();
            server.metric("kontiki_store_history_bytes").unwrap() / (LIMIT_BYTES / 16) as f64
        };
        (0..20).map(after_update).skip(12).fold(0.0, f64::max)
    };
    assert!(history() > 0.75);
    wait_until("a shorter history", || {
        fill_with_roles(&server, 429);
        history() < 0.4
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn long_list_that_a_webhook_converts_is_refused_at_the_limit_but_not_its_pages() {
    let webhook = https::Server::start(conversion::respond).await;
    let test = move || {
        let dir = directory();
        let replica = Replica::new(dir.path(), "n1");
        let _process = replica.start(&["--memory-limit=96M"]);
        let server = replica.client();
        server.post(DEFINITIONS, &conversion::definition(&webhook)).ok();
        let [stored, converted] = ["v1", "v2"].map(|it| format!("/apis/example.com/{it}/namespaces/default/widgets"));
        for number in 0..40 {
            let name = json!({"name": format!("w{number}")});
            let spec = json!({"paint": format!("{number:03}").repeat(90_000)});
            let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": name, "spec": spec});
            eventually(|| server.post(&stored, &widget).result());
        }
        wait_until("the refusal", || {
            fill_with_roles(&server, 429);
            let answer = server.get(&converted);
            answer.code == 429 && answer.refusal().contains("no room for so many converted objects")
        });
        server.get(&format!("{converted}?limit=5")).ok();
        server.get(&stored).ok();
    };
    tokio::task::spawn_blocking(test).await.unwrap();
}

#[test]
fn no_replica_fills_a_smaller_one() {
    let dir = directory();
    let [n1, n2, small] = ["n1", "n2", "small"].map(|name| Replica::new(dir.path(), name));
    let _n1 = n1.start(&["--memory-limit=4Gi"]);
    let server = n1.client();
    let _n2 = n2.join(&n1, &["--memory-limit=4Gi"]);
    let process = small.join(&n1, &["--memory-limit=96M"]);
    server.create("/api/v1/namespaces/default/serviceaccounts", "default", json!({}));
    wait_until("the refusal of the larger one", || {
        fill_with_roles(&small.client(), 429);
        let answer =
            server.post(&format!("{}?dryRun=All", Sort::LargeSecrets.collection()), &Sort::LargeSecrets.object(1, 0));
        answer.code == 429 && answer.refusal().starts_with("out of memory: replica small uses")
    });
    drop(process);
    eventually(|| server.post(Sort::LargeSecrets.collection(), &Sort::LargeSecrets.object(1, 0)).result());

    // It can't measure what it misses.
    delete_all(&server);
    assert_has(&fill_with_roles(&server, 507), &["out of memory for roles and policies", "on replica small"]);
    assert_eq!(server.post(Sort::Policies.collection(), &Sort::Policies.object(1, 0)).code, 507);
    let small_role = json!({"metadata": {"generateName": "o"}, "rules": [{"nonResourceURLs": ["/".repeat(7000)], "verbs": ["get"]}]});
    let mut essential = (0..100).map(|_| server.post(Sort::Roles.collection(), &small_role).code);
    assert!(essential.position(|code| code == 507).is_some_and(|accepted| accepted > 0));
    server.post(Sort::Pods.collection(), &Sort::Pods.object(1, 0)).ok();
    let _process = small.start(&["--memory-limit=96M"]);
    small.client().get(&format!("{}/o0", Sort::Pods.collection())).ok();
    wait_until("memory is ample", || small.client().metric("kontiki_memory_level") == Some(0.0));
}

#[test]
fn follower_with_a_hung_disk_takes_no_more_entries_than_fit() {
    let dir = directory();
    let shim = Shim::build(dir.path()).unwrap();
    let ([n1, n2, mut small], faults) =
        (["n1", "n2", "small"].map(|name| Replica::new(dir.path(), name)), shim.faults("small").unwrap());
    small.environment =
        shim.environment(&faults).into_iter().map(|(name, value)| (&*name.leak(), value.into())).collect();
    let _n1 = n1.start(&[]);
    let server = n1.client();
    let _n2 = n2.join(&n1, &[]);
    let process = small.join(&n1, &["--memory-limit=96M"]);
    let revision = |replica: &Replica| replica.client().metric("kontiki_store_revision").unwrap();
    let path = Sort::LargeSecrets.collection();
    let before = revision(&n1);
    faults.stall_syncs(true).unwrap();
    // 60 MB, in fewer appends than one stream may have.
    for number in 0..50 {
        let mut secret = Sort::LargeSecrets.object(1, number);
        secret["metadata"]["name"] = "o".into();
        secret["data"]["a"] = secret["data"]["a"].as_str().unwrap().repeat(3).into();
        if number == 0 { server.post(path, &secret) } else { server.put(&format!("{path}/o"), &secret) }.ok();
    }
    assert!(revision(&small) < before + 25.0 && kibibytes(&process, "RssAnon") << 10 < LIMIT_BYTES);
    faults.stall_syncs(false).unwrap();
    wait_until("it catches up", || {
        assert!(kibibytes(&process, "RssAnon") << 10 < LIMIT_BYTES);
        revision(&small) >= before + 50.0
    });
}

#[test]
fn watches_end_at_the_limit_except_for_administrators() {
    let dir = directory();
    let replica = Replica::new(dir.path(), "n1");
    let _process = replica.start(&["--memory-limit=96M"]);
    let server = replica.client();
    let everybody = json!({"kind": "Group", "name": "system:authenticated"});
    let role = json!({"kind": "ClusterRole", "name": "cluster-admin"});
    server.create(
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        "all",
        json!({"subjects": [everybody], "roleRef": role}),
    );
    fill_with_roles(&server, 429);
    let path = |more: &str| format!("{LEASES}?watch=1&fieldSelector=metadata.name%3Da{more}");
    // Each stays within the limits of one user.
    let connect = |user: usize| server.at(replica.port).with_header("impersonate-user", &format!("u{user}"));
    let mut open = Vec::new();
    let refusal = loop {
        let client = connect(open.len());
        match (0..100).map(|_| client.try_watch(&path(""))).collect::<Result<Vec<_>, _>>() {
            Ok(watches) => open.push((client, watches)),
            Err(refusal) => break refusal,
        }
    };
    assert_eq!(
        (refusal, server.metric("kontiki_memory_measures_total{measure=\"refused_request\"}")),
        (429, Some(1.0))
    );
    assert!(server.get(&path("&timeoutSeconds=1")).is_ok());
    drop(open);
    eventually(|| connect(0).get(&path("&timeoutSeconds=1")).result());
}

#[test]
fn series_and_documents_go_with_their_objects() {
    const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    let dir = directory();
    let replica = Replica::new(dir.path(), "n1");
    let _process = replica.start(&[]);
    let server = replica.client();
    let rule = json!({"apiGroups": ["g0.example.com"], "apiVersions": ["v1"], "operations": ["*"], "resources": ["*"]});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]});
    server.create(POLICIES, "doomed", json!({"spec": spec}));
    server.create(BINDINGS, "doomed", json!({"spec": {"policyName": "doomed", "validationActions": ["Warn"]}}));
    let everybody = json!({"kind": "Group", "group": {"name": "*"}});
    let path = json!({"verbs": ["*"], "nonResourceURLs": ["/version"]});
    let rules = json!([{"subjects": [everybody], "nonResourceRules": [path]}]);
    let spec = json!({"priorityLevelConfiguration": {"name": "catch-all"}, "matchingPrecedence": 2, "rules": rules});
    server.create(SCHEMAS, "doomed", json!({"spec": spec}));
    wait_until("the series of the flow schema", || {
        server.anonymous().get("/version").ok();
        server.get("/metrics").ok().contains("dispatched_requests_total{flow_schema=\"doomed\"")
    });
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

    for path in [format!("{DEFINITIONS}/t1s.g0.example.com"), format!("{POLICIES}/doomed"), format!("{SCHEMAS}/doomed")]
    {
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
