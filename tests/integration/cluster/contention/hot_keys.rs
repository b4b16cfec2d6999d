//! Many writes to one quota, object, disruption budget or allocator.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use super::*;

const HOT: &str = "/api/v1/namespaces/default/configmaps/hot";

fn add_key(key: impl ToString) -> Value {
    json!({"data": {key.to_string(): "x"}})
}

#[test]
fn creates_under_a_quota_are_batched_and_counted_exactly() {
    const WRITES: usize = 240;
    const LIMIT: usize = 200;
    let (cluster, clients) = launch(Cluster::new(3, &[]).proxied());
    let quota = limit_config_maps(&clients[0], "default", LIMIT);
    cluster.network().delay(Duration::from_millis(40));

    let answers = at_once(&clients, WRITES, |client, number| client.post(CONFIG_MAPS, &named(&format!("c{number}"))));

    assert_eq!([count_code(&answers, 201), count_code(&answers, 403)], [LIMIT, WRITES - LIMIT]);
    assert_eq!(clients[0].get(&quota).json()["status"]["used"]["configmaps"], LIMIT.to_string());
    let metadata = |object: &Value| object["metadata"].to_string();
    let returned: BTreeSet<_> =
        answers.iter().filter(|answer| answer.is_ok()).map(|answer| metadata(&answer.json())).collect();
    let stored: BTreeSet<_> =
        clients[0].get(CONFIG_MAPS).json()["items"].as_array().unwrap().iter().map(metadata).collect();
    assert_eq!(returned, stored, "each response has its object's own resourceVersion");
    assert!(total(&clients, PLANS) <= 3 * WRITES, "{} plans", total(&clients, PLANS));
    assert!(total(&clients, PROPOSALS) <= WRITES / 2, "{} proposals", total(&clients, PROPOSALS));
}

#[tokio::test(flavor = "multi_thread")]
async fn patches_of_one_object_cost_linear_work() {
    const WRITES: usize = 120;
    let (_cluster, clients) = launch(Cluster::new(3, &[]));
    clients[0].create(CONFIG_MAPS, "hot", json!({}));
    let webhook = observe_admission(&clients[0], "UPDATE", &["configmaps"], |_| {}).await;

    let answers = at_once(&clients, WRITES, |client, number| client.patch(HOT, &add_key(number)));

    assert_eq!(count_code(&answers, 200), WRITES);
    let object = clients[0].get(HOT).json();
    assert_eq!(object["data"].as_object().unwrap().len(), WRITES);
    assert!(total(&clients, PLANS) <= 3 * WRITES, "{} plans", total(&clients, PLANS));
    assert!(total(&clients, PROPOSALS) <= 2 * WRITES, "{} proposals", total(&clients, PROPOSALS));
    assert!(webhook.requests() <= 3 * WRITES, "{} webhook calls", webhook.requests());

    let update = |number: usize| json!({"metadata": object["metadata"], "data": {"winner": number.to_string()}});
    let answers = at_once(&clients, 30, |client, number| client.put(HOT, &update(number)));
    assert_eq!([count_code(&answers, 200), count_code(&answers, 409)], [1, 29]);
}

#[test]
fn evictions_and_node_port_allocations_cost_linear_work() {
    const WRITES: usize = 60;
    const PODS: &str = "/api/v1/namespaces/default/pods";
    const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let flags = ["--service-node-port-range=30000-30059", "--disable-admission-plugins=ServiceAccount"];
    let (_cluster, clients) = launch(Cluster::new(3, &flags));

    let service = json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let ports = at_once(&clients, WRITES, |client, number| {
        let created = client.create("/api/v1/namespaces/default/services", &format!("s{number}"), service.clone());
        created["spec"]["ports"][0]["nodePort"].as_u64().unwrap()
    });
    assert_eq!(BTreeSet::from_iter(ports).len(), WRITES);
    assert!(total(&clients, PLANS) <= 4 * WRITES, "{} plans", total(&clients, PLANS));

    at_once(&clients, WRITES, |client, number| {
        let spec = json!({"nodeName": "node", "containers": [{"name": "main", "image": "app"}]});
        client.create(PODS, &format!("p{number}"), json!({"spec": spec}));
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        client.patch(&format!("{PODS}/p{number}/status"), &json!({"status": status})).ok();
    });
    clients[0].create(BUDGETS, "all", json!({"spec": {"selector": {}, "minAvailable": 20}}));
    let status = json!({"observedGeneration": 1, "disruptionsAllowed": 40, "currentHealthy": 60, "desiredHealthy": 20});
    clients[0].patch(&format!("{BUDGETS}/all/status"), &json!({"status": status})).ok();

    let before = total(&clients, PLANS);
    let answers = at_once(&clients, WRITES, |client, number| {
        client.post(&format!("{PODS}/p{number}/eviction"), &named(&format!("p{number}")))
    });
    assert_eq!([count_code(&answers, 201), count_code(&answers, 429)], [40, 20]);
    let plans = total(&clients, PLANS) - before;
    assert!(plans <= 4 * WRITES, "{plans} plans");
}

#[test]
fn distant_follower_gets_its_turn_against_a_busy_leader() {
    let (cluster, clients) = launch(Cluster::new(3, &[]).proxied());
    clients[0].create(CONFIG_MAPS, "hot", json!({}));
    cluster.network().delay(Duration::from_millis(40));
    let leader = cluster.leader();
    let follower = &clients[(leader + 1) % 3];

    under_load(
        |number| drop(clients[leader].patch(HOT, &label(number)).ok()),
        || (0..5).for_each(|number| drop(follower.patch(HOT, &add_key(number)).ok())),
    );

    let plans = follower.metric(PLANS).unwrap();
    assert!(plans <= 5.0 * 8.0, "{plans} plans");
}

/// The second nested write queues behind the request whose webhook waits for it.
#[tokio::test(flavor = "multi_thread")]
async fn webhook_that_writes_the_same_object_does_not_block_the_queue() {
    let (_cluster, clients) = launch(Cluster::new(1, &[]));
    let client = clients[0].clone();
    client.create(CONFIG_MAPS, "hot", json!({}));
    let calls = AtomicUsize::new(0);
    observe_admission(&clients[0], "UPDATE", &["configmaps"], move |request| {
        if request["object"]["data"]["outer"].is_string()
            && let call @ 0..2 = calls.fetch_add(1, Ordering::Relaxed)
        {
            client.patch(HOT, &add_key(call)).ok();
        }
    })
    .await;

    let patched = clients[0].patch(HOT, &add_key("outer")).json();

    assert_eq!(patched["data"], json!({"0": "x", "1": "x", "outer": "x"}));
}
