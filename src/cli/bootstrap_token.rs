//! Bootstrap tokens, with which a kubelet gets a node's certificate and nothing else.

use std::time::Duration;

use anyhow::ensure;
use http::{Method, StatusCode};
use kontiki_api::time::Time;
use kontiki_outgoing::credentials::client::Failed;
use kontiki_outgoing::credentials::kubeconfig::Kubeconfig;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};

use crate::console::block_on;
use crate::console::kubeconfig::ask;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const GROUP: &str = "system:bootstrappers:kontiki:nodes";
/// The controller manager approves a request if its sender has one of the last two roles.
const BINDINGS: [(&str, &str, &str); 3] = [
    ("kontiki:node-bootstrapper", "system:node-bootstrapper", GROUP),
    ("kontiki:approve-new-nodes", "system:certificates.k8s.io:certificatesigningrequests:nodeclient", GROUP),
    (
        "kontiki:approve-renewals",
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        "system:nodes",
    ),
];

/// Stores a new token, and the bindings by which nodes get and renew their certificates.
pub(super) fn create(admin: &Kubeconfig, lifetime: Duration) -> anyhow::Result<String> {
    let send =
        |method, path: &str, body: Value| block_on(ask(admin, method, path, body.to_string().into(), REQUEST_TIMEOUT));
    let [id, secret] = [6, 16].map(|length| Alphanumeric.sample_string(&mut rand::rng(), length).to_lowercase());
    let (name, token) = (format!("bootstrap-token-{id}"), format!("{id}.{secret}"));
    let expires = Time::from_unix(Time::now().seconds.saturating_add_unsigned(lifetime.as_secs()));
    let data = json!({
        "token-id": id, "token-secret": secret, "expiration": expires.to_string(),
        "usage-bootstrap-authentication": "true", "auth-extra-groups": GROUP,
    });
    send(
        Method::POST,
        SECRETS,
        json!({"metadata": {"name": name}, "type": "bootstrap.kubernetes.io/token", "stringData": data}),
    )?;

    let review = send(Method::POST, "/apis/authentication.k8s.io/v1/tokenreviews", json!({"spec": {"token": token}}))?;
    let is_accepted = review["status"]["authenticated"] == true;
    if !is_accepted {
        send(Method::DELETE, &format!("{SECRETS}/{name}"), json!({}))?;
    }
    ensure!(is_accepted, "the cluster refuses the token: start all replicas with --enable-bootstrap-token-auth");

    for (name, role, group) in BINDINGS {
        let (role, subject) = (json!({"kind": "ClusterRole", "name": role}), json!({"kind": "Group", "name": group}));
        let binding = json!({"metadata": {"name": name}, "roleRef": role, "subjects": [subject]});
        match send(Method::POST, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding) {
            Err(error) if error.downcast_ref().is_some_and(|failed: &Failed| failed.code == StatusCode::CONFLICT) => {}
            created => drop(created?),
        }
    }
    Ok(token)
}
