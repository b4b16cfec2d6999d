//! Writes whose admission configuration changes while they run. A webhook makes each change, so that no timing is involved.

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use super::*;
use crate::support::{assert_has, eventually};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const STALE_READS: &str = r#"kontiki_write_retries_total{reason="stale_read"}"#;

fn define_widgets(client: &Client) -> String {
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "widgets", "kind": "Widget"});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]});
    client.create(CRDS, "widgets.example.com", json!({"metadata": {"finalizers": ["example.com/keep"]}, "spec": spec}));
    eventually(|| client.get(WIDGETS).result());
    format!("{CRDS}/widgets.example.com")
}

fn widget() -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "widget"}})
}

#[tokio::test(flavor = "multi_thread")]
async fn configuration_changes_cause_at_most_one_retry() {
    let (_cluster, clients) = launch(Cluster::new(1, &[]));
    let client = clients[0].clone();
    let crd = define_widgets(&client);
    let calls = AtomicUsize::new(0);
    let webhook = observe_admission(&clients[0], "CREATE", &["widgets"], move |_| {
        let call = calls.fetch_add(1, Ordering::Relaxed);
        client.patch(&format!("{WEBHOOKS}/observer"), &label(call)).ok();
        client.patch(&format!("{NAMESPACES}/default"), &label(call)).ok();
        client.patch(&crd, &json!({"spec": {"names": {"categories": [format!("c{call}")]}}})).ok();
    })
    .await;

    clients[0].post(WIDGETS, &widget()).ok();

    assert!(webhook.requests() <= 2, "{} webhook calls", webhook.requests());
    assert!(total(&clients, STALE_READS) <= 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_created_in_a_container_that_starts_terminating() {
    const RANGES: &str = "/apis/networking.k8s.io/v1/servicecidrs";
    let (_cluster, clients) = launch(Cluster::new(1, &[]));
    let admin = &clients[0];
    let crd = define_widgets(admin);
    admin.create(NAMESPACES, "doomed", json!({}));
    admin.create(
        RANGES,
        "doomed",
        json!({"metadata": {"finalizers": ["example.com/keep"]}, "spec": {"cidrs": ["10.200.0.0/24"]}}),
    );
    // Under a quota, creates start with a confirmed view, which has the fewest conditions.
    limit_config_maps(admin, "default", 10);
    limit_config_maps(admin, "doomed", 10);

    let client = admin.clone();
    observe_admission(admin, "CREATE", &["widgets", "configmaps", "services"], move |request| {
        let container = match request["resource"]["resource"].as_str().unwrap() {
            "widgets" => crd.clone(),
            "configmaps" => format!("{NAMESPACES}/doomed"),
            _ => format!("{RANGES}/doomed"),
        };
        client.delete(&container).ok();
    })
    .await;

    assert_has(&admin.post(WIDGETS, &widget()).refusal(), &["custom resource definition is terminating"]);
    assert_has(
        &admin.post(&format!("{NAMESPACES}/doomed/configmaps"), &named("late")).refusal(),
        &["being terminated"],
    );
    let service = json!({"metadata": {"name": "late"}, "spec": {"clusterIP": "10.200.0.9", "ports": [{"port": 80}]}});
    assert_has(&admin.post(&format!("{NAMESPACES}/default/services"), &service).refusal(), &["failed to allocate IP"]);
}

#[test]
fn distant_follower_writes_while_controllers_fight() {
    const WRITES: usize = 8;
    let (cluster, clients) = launch(Cluster::new(3, &[]).proxied());
    clients[0].create(WEBHOOKS, "mesh", json!({}));
    cluster.network().delay(Duration::from_millis(40));
    let leader = cluster.leader();
    let follower = &clients[(leader + 1) % 3];
    let contested = [format!("{WEBHOOKS}/mesh"), format!("{NAMESPACES}/default")];

    under_load(
        |number| drop(clients[leader].patch(&contested[number % 2], &label(number)).ok()),
        || (0..WRITES).for_each(|number| drop(follower.create(CONFIG_MAPS, &format!("c{number}"), json!({})))),
    );

    assert!(total(std::slice::from_ref(follower), STALE_READS) <= WRITES);
}
