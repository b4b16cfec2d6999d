//! `kontiki kubeconfig bootstrap`: creates a bootstrap token, with which a kubelet can get its node certificate and nothing else.

use std::time::Duration;

use anyhow::ensure;
use http::{Method, StatusCode};
use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use kontiki_pki::kubeconfig::Kubeconfig;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};

use kontiki_console::block_on;
use kontiki_console::connection::{Cluster, Request, status_code};
use kontiki_operations::join_tokens::bootstrap::{self, BINDINGS};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const ROLE_BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const TOKEN_REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const TOKEN_REJECTED: &str = "rejects the token: start all replicas with --enable-bootstrap-token-auth";
/// A bootstrap token has the form `ID.SECRET`.
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

fn send(cluster: &Cluster, request: &Request) -> anyhow::Result<Value> {
    block_on(cluster.json(request))
}

fn has_code(error: &anyhow::Error, code: StatusCode) -> bool {
    status_code(error) == Some(code)
}

/// Stores a new token, and the bindings by which nodes get and renew their certificates. `deliver` gets a kubeconfig for `server`
/// with the token, which is deleted again after any failure.
pub(super) fn create(
    admin: &Cluster,
    server: String,
    lifetime: Duration,
    deliver: impl FnOnce(&Kubeconfig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let random_text = |length| Alphanumeric.sample_string(&mut rand::rng(), length).to_lowercase();
    let id = random_text(ID_LENGTH);
    let secret = random_text(SECRET_LENGTH);
    let name = format!("bootstrap-token-{id}");
    let token = format!("{id}.{secret}");
    let expires = Time::from_unix(Time::now().seconds.saturating_add_unsigned(lifetime.as_secs()));
    let object = bootstrap::secret(&token, &expires);
    let check = format!("kubectl get secret -n kube-system {name}");
    send(admin, &Request::write(Method::POST, SECRETS, &check).body(object.to_string()))?;

    let kubeconfig = Kubeconfig { server, client: None, token: Some(token), ..admin.kubeconfig() };
    let outcome = authorize(admin, &kubeconfig).and_then(|()| deliver(&kubeconfig));
    if outcome.is_err()
        && let Err(error) = send(admin, &Request::write(Method::DELETE, format!("{SECRETS}/{name}"), check))
    {
        eprintln!("warning: the Secret {name} in kube-system stays until it expires: {error:#}");
    }
    outcome
}

/// Creates the bindings, and checks that the token will work.
fn authorize(admin: &Cluster, worker: &Kubeconfig) -> anyhow::Result<()> {
    let review = json!({"spec": {"token": worker.token}});
    let review = send(admin, &Request::read(Method::POST, TOKEN_REVIEWS).body(review.to_string()))?;
    ensure!(review["status"]["authenticated"] == true, "the cluster {TOKEN_REJECTED}");

    for (name, role, group) in BINDINGS {
        let binding = bootstrap::binding(name, role, group);
        let create = Request::write(Method::POST, ROLE_BINDINGS, format!("kubectl get clusterrolebinding {name}"));
        let stored = match send(admin, &create.body(binding.to_string())) {
            Err(error) if has_code(&error, StatusCode::CONFLICT) => {
                send(admin, &Request::get(format!("{ROLE_BINDINGS}/{name}")))?
            }
            created => created?,
        };
        let has_group =
            stored.list_at(&["subjects"]).iter().any(|subject| subject["kind"] == "Group" && subject["name"] == group);
        ensure!(
            has_group && stored["roleRef"]["name"] == role,
            "the ClusterRoleBinding {name} doesn't grant {role} to the group {group}: delete it, and rerun this \
             command"
        );
    }

    if let Err(error) = send(&Cluster::single_server(worker.clone()), &Request::get("/api").timeout(PROBE_TIMEOUT)) {
        ensure!(!has_code(&error, StatusCode::UNAUTHORIZED), "{} {TOKEN_REJECTED}", worker.server);
        // Only a warning, because a machine behind a load balancer often can't reach that load balancer.
        eprintln!("warning: from this machine, the token doesn't work at {}: {error:#}", worker.server);
    }
    Ok(())
}
