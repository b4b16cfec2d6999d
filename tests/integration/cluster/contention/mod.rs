//! Concurrent writes to one key, and writes during admission changes. The tests count work instead of measuring time.

mod admission;
mod failover;
mod hot_keys;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::support::https::Server;
use crate::support::{Answer, Client, Cluster, wait_until};

const NAMESPACES: &str = "/api/v1/namespaces";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WEBHOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const PLANS: &str = "kontiki_write_plans_total";
const PROPOSALS: &str = "kontiki_write_proposals_total";

/// Starts a cluster, and returns it with a client for each replica.
fn launch(cluster: Cluster) -> (Cluster, Vec<Client>) {
    let cluster = cluster.launch();
    let clients: Vec<Client> = cluster.all().map(|index| cluster.client(index)).collect();
    let has_level = |client: &Client| client.metric("kontiki_raft_feature_level") == Some(kontiki_raft::LEVEL.into());
    wait_until("the feature level", || clients.iter().all(has_level));
    (cluster, clients)
}

/// The sum of a counter over replicas.
fn total(clients: &[Client], counter: &str) -> usize {
    clients.iter().filter_map(|client| client.metric(counter)).sum::<f64>() as usize
}

/// Sends `count` requests at once, spread over the clients.
fn at_once<T: Send>(clients: &[Client], count: usize, send: impl Fn(&Client, usize) -> T + Sync) -> Vec<T> {
    let start = std::sync::Barrier::new(count);
    let send = &|number: usize| {
        start.wait();
        send(&clients[number % clients.len()], number)
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|number| scope.spawn(move || send(number))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// Runs `test` while four threads repeat `load`, each time with a new number.
fn under_load(load: impl Fn(usize) + Sync, test: impl FnOnce() + Send) {
    const THREADS: usize = 4;
    let is_done = AtomicBool::new(false);
    let repeat =
        &|first: usize| (first..).step_by(THREADS).take_while(|_| !is_done.load(Ordering::Relaxed)).for_each(&load);
    thread::scope(|scope| {
        for first in 0..THREADS {
            scope.spawn(move || repeat(first));
        }
        let result = scope.spawn(test).join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

fn count_code(answers: &[Answer], code: u16) -> usize {
    answers.iter().filter(|answer| answer.code == code).count()
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn label(value: impl ToString) -> Value {
    json!({"metadata": {"labels": {"changed": value.to_string()}}})
}

/// Limits the ConfigMaps of a namespace, and does the quota controller's part. Returns the quota's path.
fn limit_config_maps(client: &Client, namespace: &str, limit: usize) -> String {
    let quotas = format!("{NAMESPACES}/{namespace}/resourcequotas");
    let hard = json!({"configmaps": limit.to_string()});
    client.create(&quotas, "team", json!({"spec": {"hard": hard}}));
    client
        .patch(&format!("{quotas}/team/status"), &json!({"status": {"hard": hard, "used": {"configmaps": "0"}}}))
        .ok();
    format!("{quotas}/team")
}

/// Registers the webhook `observer`, which passes each admission request to `observe` and then allows it.
async fn observe_admission(
    client: &Client,
    operation: &str,
    resources: &[&str],
    observe: impl Fn(&Value) + Send + Sync + 'static,
) -> Arc<Server> {
    let server = Server::start(move |review| {
        let request = &review.body()["request"];
        tokio::task::block_in_place(|| observe(request));
        let response = json!({"uid": request["uid"], "allowed": true});
        Some(json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response}).to_string())
    })
    .await;
    let webhook = json!({
        "name": "observer.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
        "clientConfig": {"url": server.url(), "caBundle": STANDARD.encode(&server.authority)},
        "rules": [{"operations": [operation], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}],
    });
    client.create(WEBHOOKS, "observer", json!({"webhooks": [webhook]}));
    server
}
