//! A store whose objects exceed their budget: who is refused, and who is named.

use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::logged::{Logged, Replica, kontiki, run};
use crate::support::{Answer, Client, assert_has, wait_until};

/// That leaves 16 MiB for objects.
const LIMIT: [&str; 1] = ["--memory-limit=96Mi"];
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

fn path(namespace: &str, resource: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{resource}")
}

fn start() -> (TempDir, Replica, Logged, Client) {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::new(dir.path(), "n1");
    let process = replica.start(&LIMIT);
    let admin = replica.client();
    for namespace in ["ci", "shop"] {
        admin.create("/api/v1/namespaces", namespace, json!({}));
    }
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"});
    let binding = json!({"roleRef": role, "subjects": [{"kind": "Group", "name": "writers"}]});
    admin.create(&format!("{RBAC}/clusterrolebindings"), "writers", binding);
    (dir, replica, process, admin)
}

fn credentials(replica: &Replica, holder: &str) -> Client {
    let file = replica.dir.with_file_name(holder);
    let mut issue = kontiki();
    issue.arg("kubeconfig").args(holder.split(' ')).arg("--pki-dir").arg(replica.dir.join("pki"));
    run(issue.args(["--server", &replica.url(), "--file"]).arg(&file)).unwrap();
    Client::of(&file)
}

fn config_map(api: &Client, namespace: &str, bytes: usize) -> Answer {
    let object = json!({"metadata": {"generateName": "c"}, "data": {"a": "x".repeat(bytes)}});
    api.post(&path(namespace, "configmaps"), &object)
}

/// Creates config maps until one is refused for lack of memory, and returns the message.
fn fill(api: &Client, namespace: &str) -> String {
    let answer = (0..100).find_map(|_| config_map(api, namespace, 300_000).result().err()).expect("a refusal");
    assert_eq!(answer.code, 507, "{answer}");
    answer.refusal()
}

fn percent(admin: &Client) -> u64 {
    let memory = &admin.get("/kontiki/status").json()["memory"];
    100 * memory["objectsBytes"].as_u64().unwrap() / memory["budgetBytes"].as_u64().unwrap()
}

#[test]
fn culprit_is_refused_and_named_while_the_cluster_goes_on() {
    let (_dir, replica, process, admin) = start();
    let node = credentials(&replica, "node w1");
    let scheduler = credentials(&replica, "scheduler");
    let [robot, alice] = ["robot", "alice"].map(|name| credentials(&replica, &format!("user {name} --group writers")));
    node.create("/api/v1/nodes", "w1", json!({}));
    admin.create(&path("ci", "serviceaccounts"), "default", json!({}));
    admin.create(&path("ci", "pods"), "waiting", json!({"spec": {"containers": [{"name": "c", "image": "i"}]}}));
    let mut report = robot.create(&path("ci", "configmaps"), "report", json!({}));

    let culprit = r#"configmaps in the namespace ci, written by the user "robot""#;
    assert_has(&fill(&robot, "ci"), &["out of memory for objects", culprit, "`kontiki usage`"]);
    report["data"] = json!({"a": "small"});
    assert_eq!(robot.put(&path("ci", "configmaps/report"), &report).code, 507);
    assert_has(&config_map(&robot, "shop", 1).refusal(), &[culprit]);
    let lease = json!({"metadata": {"generateName": "l"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/shop/leases";
    assert_eq!(robot.post(leases, &lease).code, 507);
    config_map(&alice, "shop", 50_000).ok();
    config_map(&admin, "ci", 1).ok();
    assert!((100..103).contains(&percent(&admin)));

    let series = r#"kontiki_memory_culprit_bytes{object_namespace="ci",resource="configmaps",user="robot"}"#;
    wait_until("the metric names the culprit", || replica.metric(series).is_some());
    let named = &admin.get("/kontiki/status").json()["memory"]["culprit"];
    assert_eq!([&named["resource"], &named["namespace"], &named["user"]], ["configmaps", "ci", "robot"]);
    let usage = replica.admin(&["usage"]).unwrap();
    let first_rows: Vec<_> = usage.split("\n\n").filter_map(|table| table.lines().nth(1)?.split(' ').next()).collect();
    assert_eq!(first_rows[..3], ["configmaps", "ci", "robot"], "{usage}");
    assert_has(&usage, &[culprit]);
    assert_has(&replica.admin(&["status"]).unwrap(), &[culprit]);

    // Objects don't tell who wrote them, but where they are is enough.
    drop(process);
    let _process = replica.start(&LIMIT);
    assert_has(&config_map(&robot, "ci", 1).refusal(), &["configmaps in the namespace ci"]);

    // More runaways take what there is for ordinary writes, and no more.
    for number in 0..4 {
        let namespace = format!("runaway{number}");
        admin.create("/api/v1/namespaces", &namespace, json!({}));
        fill(&credentials(&replica, &format!("user {namespace} --group writers")), &namespace);
    }
    assert!((115..118).contains(&percent(&admin)));
    let bystander = config_map(&alice, "shop", 1);
    assert_eq!(bystander.code, 507);
    assert!(!bystander.refusal().contains("in the namespace"), "{bystander}");
    alice.post(leases, &lease).json();
    admin.create(&path("ci", "resourcequotas"), "stop", json!({"spec": {"hard": {"configmaps": "10"}}}));
    scheduler.create(&path("ci", "pods/waiting/binding"), "waiting", json!({"target": {"kind": "Node", "name": "w1"}}));
    let change = |api: &Client, path: &str, field: &str, value: Value| {
        let mut object = admin.get(path).json();
        object[field] = value;
        api.put(path, &object).json();
    };
    change(&node, "/api/v1/nodes/w1/status", "status", json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    change(&admin, "/api/v1/nodes/w1", "spec", json!({"unschedulable": true}));

    admin.delete(&path("ci", "configmaps")).ok();
    config_map(&robot, "shop", 1).ok();
    wait_until("the metric ends", || replica.metric(series).is_none());
}

#[test]
fn old_events_make_room_before_a_write_is_refused() {
    let (_dir, replica, _process, admin) = start();
    let robot = credentials(&replica, "user robot --group writers");
    let events = path("ci", "events");
    let about = json!({"kind": "Pod", "namespace": "ci", "name": "p"});
    // One and a quarter times the budget.
    for number in 0..160 {
        robot.create(
            &events,
            &format!("e{:03}", 159 - number),
            json!({"involvedObject": about, "message": "x".repeat(115_000)}),
        );
    }
    let exists = |number: usize| admin.get(&format!("{events}/e{:03}", 159 - number)).is_ok();
    assert_eq!([0, 20, 60, 159].map(exists), [false, false, true, true]);
    assert_eq!(replica.metric("kontiki_memory_refused_writes_total"), Some(0.0));

    assert_has(&fill(&robot, "shop"), &["configmaps in the namespace shop"]);
    let left = admin.get(&events).json()["items"].as_array().unwrap().len();
    assert!((1..=2).contains(&left) && exists(159), "{left}");
    assert_eq!(replica.metric("kontiki_memory_evicted_events_total"), Some((160 - left) as f64));
}

#[test]
fn similar_objects_count_half_and_cannot_be_made_unlike_in_a_full_store() {
    const BYTES: usize = 30_000;
    let (_dir, replica, process, admin) = start();
    let robot = credentials(&replica, "user robot --group writers");
    let maps = path("ci", "configmaps");
    let object =
        |number: usize, text: &str| json!({"metadata": {"name": format!("c{number:04}")}, "data": {"a": text}});
    let mut rng = StdRng::seed_from_u64(1);
    let [template, other] = [(); 2].map(|()| Alphanumeric.sample_string(&mut rng, BYTES));
    let text = |number: usize| format!("{number:04}{template}");
    let count = (0..2000).take_while(|n| robot.post(&maps, &object(*n, &text(*n))).is_ok()).count();
    // About 470 fit if they share nothing.
    assert!((850..950).contains(&count), "{count}");
    assert!(replica.metric("kontiki_store_kept_bytes").unwrap() < (count * BYTES / 20) as f64);

    let replace = |text: &str| robot.put(&format!("{maps}/c0007"), &object(7, text));
    assert_eq!([replace(&other).code, replace(&other[..BYTES / 3]).code], [507, 507]);
    replace(&text(8)).ok();
    replace(&text(7)).ok();

    drop(process);
    let _process = replica.start(&LIMIT);
    assert!((99..102).contains(&percent(&admin)));
    let list = admin.get(&maps).json();
    let listed = list["items"].as_array().unwrap().iter().map(|item| item["data"]["a"].as_str().unwrap());
    assert!(listed.eq((0..count).map(text)));
}

#[test]
fn usage_ranks_by_what_the_budgets_count() {
    let (_dir, replica, _process, admin) = start();
    admin.create(&path("shop", "secrets"), "release", json!({"stringData": {"a": "x".repeat(150_000)}}));
    for _ in 0..200 {
        config_map(&admin, "ci", 1).ok();
    }
    let first = || replica.admin(&["usage"]).unwrap().lines().nth(1).unwrap().split(' ').next().unwrap().to_owned();
    assert_eq!(first(), "configmaps");
    let usage = admin.get("/kontiki/usage").json();
    let sum: u64 = usage["resources"].as_array().unwrap().iter().map(|row| row["memoryBytes"].as_u64().unwrap()).sum();
    // The rest are the server's own records, including lifecycle markers for six namespaces and one ServiceCIDR.
    let markers = 7 * 1024;
    let rest = usage["memory"]["objectsBytes"].as_u64().unwrap() - sum;
    assert!((markers..markers + 20_000).contains(&rest), "{usage}");

    admin.delete(&path("shop", "secrets/release")).ok();
    admin.create(&path("shop", "secrets"), "release", json!({"stringData": {"a": "x".repeat(150_000)}}));
    assert_eq!(first(), "secrets", "the history has the deleted one");
}
