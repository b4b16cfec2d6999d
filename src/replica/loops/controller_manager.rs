//! Tells a new user that the cluster has no kube-controller-manager. Without it, requests succeed and nothing happens.

use std::sync::Arc;
use std::time::Duration;

use kontiki_store::internal;
use serde_json::json;

use kontiki_operations::Server;

/// The time that a controller manager has to appear after the replica has become ready.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// Logs at most one message.
pub async fn warn_if_absent(server: Arc<Server>) {
    tokio::time::sleep(GRACE_PERIOD).await;
    let registry = server.context.registry();
    let view = server.context.replica.store().view();
    // A controller manager without leader election has no lease, but it creates the default service account right away.
    let traces = [
        ("coordination.k8s.io/v1", "Lease", "kube-system", "kube-controller-manager"),
        ("v1", "ServiceAccount", "default", "default"),
    ];
    let has_appeared = traces.into_iter().any(|(version, kind, namespace, name)| {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": namespace, "name": name}});
        matches!(internal::find(&registry, &view, &object), Ok(Some(_)))
    });
    if !has_appeared {
        tracing::warn!(
            "no kube-controller-manager has been detected. Kontiki is only the API server and its storage: without \
             controllers, a Deployment gets no pods, pods are rejected because their service account is missing, and \
             deleted namespaces stay in Terminating. `kontiki kubeconfig --help` shows how to issue credentials for \
             the controller manager and the scheduler"
        );
    }
}
