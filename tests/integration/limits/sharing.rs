//! Legitimate load that must not run into the limits that protect a replica.

use std::io::{Read, Write};

use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::support::{Client, Cluster, eventually, wait_until};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const CLUSTER_ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";

fn binding(account: &str, role: &str) -> Value {
    json!({
        "metadata": {"generateName": "binding-"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": account}],
        "roleRef": {"kind": "ClusterRole", "name": role},
    })
}

/// Creates a service account with a role in the default namespace, and returns its token.
fn account_token(admin: &Client, name: &str, role: &str) -> String {
    admin.create(ACCOUNTS, name, json!({}));
    admin.post(BINDINGS, &binding(name, role)).ok();
    let request = admin.post(&format!("{ACCOUNTS}/{name}/token"), &json!({"spec": {}})).json();
    request["status"]["token"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_requests_of_one_service_account_leave_seats_to_its_namespace() {
    let cluster = Cluster::start(1, &["--max-requests-inflight=40", "--max-mutating-requests-inflight=20"]);
    let admin = cluster.client(0);
    let agent = admin.with_token(&account_token(&admin, "agent", "cluster-admin"));
    let operator = admin.with_token(&account_token(&admin, "operator", "cluster-admin"));

    // The webhook accepts no connection, so calls stay open.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let webhook = json!({
        "name": "hung.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
        "clientConfig": {"url": format!("https://{}/", listener.local_addr().unwrap())},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]}],
    });
    let configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    admin.create(configurations, "hung", json!({"webhooks": [webhook]}));

    let create = |agent: Client| async move {
        let secret = json!({"metadata": {"generateName": "secret-"}});
        agent.exchange("POST", "/api/v1/namespaces/default/secrets", &secret).await
    };
    let mut hung: JoinSet<_> = (0..100).map(|_| create(agent.clone())).collect();
    let queued = r#"apiserver_flowcontrol_current_inqueue_requests{flow_schema="service-accounts",priority_level="workload-low"}"#;
    wait_until("queued requests", || admin.metric(queued) > Some(50.0));

    operator.create(LEASES, "operator", json!({}));
    assert!(hung.try_join_next().is_none(), "the operator has waited for the agent's requests");
}

#[test]
fn runaway_watches_of_one_service_account_leave_watches_to_its_namespace() {
    let cluster = Cluster::start(1, &["--memory-limit=256Mi"]);
    let admin = cluster.client(0);
    let agent = admin.with_token(&account_token(&admin, "agent", "cluster-admin"));
    let operator = admin.with_token(&account_token(&admin, "operator", "cluster-admin"));

    // A long selector counts as many watches.
    let path = format!("{LEASES}?watch=1&fieldSelector=metadata.name!%3D{}", "x".repeat(12_000));
    let _open: Vec<_> = std::iter::from_fn(|| agent.try_watch(&path).ok()).take(100).collect();
    assert_eq!(agent.try_watch(&path).err(), Some(429));
    assert_eq!(operator.try_watch(&path).err(), None);
}

#[test]
fn reconnect_storm_from_one_address_loses_no_connection() {
    // This replica has 1,024 connection slots.
    let cluster = Cluster::start(1, &["--memory-limit=256Mi"]);
    let admin = cluster.client(0);

    // No client authenticates before all have connected.
    let connect = |_| {
        let mut stream = admin.http1();
        stream.sock.set_nodelay(true).unwrap();
        stream.conn.complete_io(&mut stream.sock).unwrap();
        stream
    };
    let mut streams: Vec<_> = (0..500).map(connect).collect();
    for stream in &mut streams {
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
    assert_eq!(admin.metric(r#"kontiki_connections_ended_total{reason="places"}"#).unwrap_or_default(), 0.0);
}

#[test]
fn holder_of_a_role_for_thousands_of_kinds_can_grant_it_and_no_more() {
    let cluster = Cluster::start(1, &[]);
    let admin = cluster.client(0);
    let create_role = |name: &str, verb: &str, kinds: usize| {
        let rule = |n| json!({"apiGroups": ["example.com"], "resources": [format!("kind{n}")], "verbs": [verb]});
        let mut rules: Vec<Value> = (0..kinds).map(rule).collect();
        rules.push(json!({"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["rolebindings"], "verbs": [verb]}));
        admin.create(CLUSTER_ROLES, name, json!({"rules": rules}));
    };
    create_role("owner", "*", 3000);
    create_role("reader", "get", 3000);
    create_role("wider", "get", 3001);
    let owner = admin.with_token(&account_token(&admin, "owner", "owner"));
    eventually(|| owner.get(BINDINGS).result());

    owner.post(BINDINGS, &binding("colleague", "owner")).ok();
    owner.post(BINDINGS, &binding("colleague", "reader")).ok();
    let message = owner.post(BINDINGS, &binding("colleague", "wider")).refusal();
    assert!(message.ends_with(r#"Resources:["kind3000"], Verbs:["get"]}"#), "{message}");
}
