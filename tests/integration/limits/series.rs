//! Metric series go with the webhook, address range or member that they name.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::contents::DEFINITIONS;
use crate::api::webhooks::{definition, respond};
use crate::support::https::Server;
use crate::support::{Client, Cluster, eventually, wait_until};

const WEBHOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const CIDRS: &str = "/apis/networking.k8s.io/v1/servicecidrs";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SERVICES: &str = "/api/v1/namespaces/default/services";

fn has_label(server: &Client, label: &str, value: &str) -> bool {
    server.get("/metrics").ok().contains(&format!("{label}=\"{value}\""))
}

#[tokio::test(flavor = "multi_thread")]
async fn host_has_series_while_an_admission_or_conversion_webhook_refers_to_it() {
    let deleted = Server::start(respond).await;
    let admitting = Server::start(respond).await;
    let converting = Server::start(respond).await;
    let work = move || {
        let cluster = Cluster::start(1, &[]);
        let server = cluster.admin();
        let has_series = |webhook: &Arc<Server>| has_label(&server, "host", webhook.url().split('/').nth(2).unwrap());
        for (name, webhook) in [("deleted", &deleted), ("admitting", &admitting), ("converting", &converting)] {
            let hook = json!({
                "name": "check.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore",
                "clientConfig": {"url": webhook.url(), "caBundle": STANDARD.encode(&webhook.authority)},
                "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
            });
            server.create(WEBHOOKS, name, json!({"webhooks": [hook]}));
        }
        server.post(DEFINITIONS, &definition(&converting)).ok();
        server.create(CONFIG_MAPS, "first", json!({"data": {"wanted": "x"}}));
        assert_eq!([&deleted, &admitting, &converting].map(has_series), [true; 3]);

        server.delete(&format!("{WEBHOOKS}/converting")).ok();
        server.delete(&format!("{WEBHOOKS}/deleted")).ok();
        // The next write drops the compiled webhooks. This one also starts a sweep.
        server.create(WEBHOOKS, "empty", json!({}));
        wait_until("the deleted webhook's host has no series", || !has_series(&deleted));
        assert_eq!([&admitting, &converting].map(has_series), [true; 2]);
    };
    tokio::task::spawn_blocking(work).await.unwrap();
}

#[test]
fn deleted_service_cidr_has_no_series() {
    let cluster = Cluster::start(1, &[]);
    let server = cluster.admin();
    for (name, network) in [("deleted", "10.77.0"), ("kept", "10.78.0")] {
        server.create(CIDRS, name, json!({"spec": {"cidrs": [format!("{network}.0/24")]}}));
        server.create(SERVICES, name, json!({"spec": {"clusterIP": format!("{network}.5"), "ports": [{"port": 80}]}}));
    }
    let is_counted = |cidr| has_label(&server, "allocation_total{cidr", cidr);
    assert!(is_counted("10.77.0.0/24"));

    server.delete(&format!("{SERVICES}/deleted")).ok();
    server.delete(&format!("{CIDRS}/deleted")).ok();
    wait_until("the deleted range has no series", || !is_counted("10.77.0.0/24"));
    assert!(is_counted("10.78.0.0/24"));
}

#[test]
fn names_in_rejected_requests_add_no_series() {
    let cluster = Cluster::start(1, &[]);
    let server = cluster.admin();
    let paths = [
        "/bogus",
        "/healthz/bogus",
        "/apis/bogus/v1/pods",
        "/apis/apps/bogus/deployments",
        "/api/v1/bogus",
        "/api/v1/nodes/a/bogus",
        "/api/v1/namespaces/bogus/pods/bogus/log",
    ];
    for client in [&server, &server.with_token("bogus"), &server.with_header("impersonate-user", "bogus")] {
        for path in paths {
            assert!(!client.get(path).is_ok(), "{path}");
        }
    }
    let scrape = server.get("/metrics").ok();
    assert_eq!(scrape.lines().find(|line| line.contains("bogus")), None);
}

#[test]
fn removed_member_has_no_series() {
    let mut cluster = Cluster::start(3, &[]);
    let server = cluster.client(0);
    let connected = |peer: &str| server.metric(&format!("kontiki_raft_peer_connected{{peer=\"{peer}\"}}"));
    wait_until("n3 is connected", || connected("n3") == Some(1.0));
    cluster.kill(2);
    wait_until("n3 is disconnected", || connected("n3") == Some(0.0));

    // n3 may have been the leader.
    eventually(|| server.get(CONFIG_MAPS).result());
    let output = cluster.kontiki(0, &["member", "remove", "n3"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    wait_until("only n2 has series", || !has_label(&server, "peer", "n3") && connected("n2") == Some(1.0));
}
