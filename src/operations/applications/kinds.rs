//! The catalog of application problems. docs/reference/application-problems.md has a row for each [`Kind`].

use super::problem::Severity::{self, Critical, Note, Unknown, Warning};

/// What all problems with one cause have in common.
pub(super) struct Kind {
    pub cause: &'static str,
    /// The severity once the grace period is over.
    pub severity: Severity,
    /// The resources that the details reveal. Only users who may list them get the details.
    pub reveals: &'static [&'static str],
    /// `[one|several]` stands for the number of objects, followed by the matching text.
    pub summary: &'static str,
    /// `OBJECT` stands for the first object, and `NAME` and `NAMESPACE` for its parts.
    pub action: &'static str,
}

pub(super) const NODES: &str = "nodes";
pub(super) const PODS: &str = "pods";
pub(super) const LEASES: &str = "leases.coordination.k8s.io";
pub(super) const BUDGETS: &str = "poddisruptionbudgets.policy";
pub(super) const SERVICE_CIDRS: &str = "servicecidrs.networking.k8s.io";
pub(super) const REPLICA_SETS: &str = "replicasets.apps";
pub(super) const CSRS: &str = "certificatesigningrequests.certificates.k8s.io";

macro_rules! kinds {
    ($($name:ident: $cause:literal, $severity:ident, $reveals:expr, $summary:literal, $action:literal;)*) => {
        $(pub(super) const $name: &Kind =
            &Kind { cause: $cause, severity: $severity, reveals: &$reveals, summary: $summary, action: $action };)*
        pub(super) const ALL: &[&Kind] = &[$($name),*];
    };
}

// Problems of equal severity are printed in this order, so causes come before their consequences.
kinds! {
    UNCHECKED: "unchecked", Unknown, [], "the application checks are incomplete",
        "Run the command again, or ask another replica with --server.";
    API_DOWN: "api_down", Critical, [], "the API is unreachable or rejects writes", "Resolve the critical findings first.";
    CIDR_OVERLAP: "service_cidr_overlap", Warning, [SERVICE_CIDRS, NODES],
        "[machine has an address|machines have addresses] inside a ServiceCIDR",
        "kube-proxy drops traffic to such addresses. Run `kubectl get servicecidr`, and delete or move the range.";
    CIDR_DIFFERS: "service_cidr_differs", Warning, [SERVICE_CIDRS],
        "the default ServiceCIDR differs from --service-cluster-ip-range",
        "Services get their addresses from the ServiceCIDR. Revert the flag, or finish the move to the new range.";
    WEBHOOK_BLOCKS_PODS: "webhook_blocks_pods", Critical, [], "[failing webhook blocks|failing webhooks block] new pods",
        "Repair the webhook's server or its caBundle: see `kubectl describe OBJECT`. If its add-on is gone, delete that object.";
    WEBHOOK_BLOCKS: "webhook_blocks", Warning, [], "[failing webhook blocks|failing webhooks block] requests",
        "Repair the webhook's server or its caBundle: see `kubectl describe OBJECT`.";
    WEBHOOK_HANGS: "webhook_hangs", Warning, [], "[webhook times out and delays|webhooks time out and delay] writes",
        "Writes can time out despite failurePolicy: Ignore. Run `kontiki check` on the replica's machine, and see `kubectl describe OBJECT`.";
    NO_CONTROLLER_MANAGER: "no_controller_manager", Critical, [], "no kube-controller-manager is active",
        "Pods are not created or replaced. Run `kontiki check` on a replica's machine, or read the controller manager's log.";
    NO_SCHEDULER: "no_scheduler", Critical, [], "no kube-scheduler is active",
        "New pods stay Pending. Run `kontiki check` on a replica's machine, or read the scheduler's log.";
    NO_USABLE_NODE: "no_usable_node", Critical, [NODES], "no node accepts new pods",
        "Run `kubectl describe nodes`. Repair a node, or run `kubectl uncordon` if it is cordoned. A deleted node returns when its kubelet restarts.";
    SHARED_NAME: "node_shared_name", Warning, [NODES], "[node name is|node names are] used by more than one machine",
        "Both machines run the node's pods. Stop the kubelet on one of them, and join it under another name.";
    SHARED_ADDRESS: "node_shared_address", Warning, [NODES], "[node shares|nodes share] an address",
        "Give each kubelet its own --node-ip, or delete the outdated Node: see `kubectl get nodes -o wide`.";
    NOT_READY: "node_not_ready", Warning, [NODES], "[node is|nodes are] not Ready",
        "If NAME is running, run `kontiki check` there. Otherwise start the machine.";
    SILENT_NODE: "node_silent", Warning, [NODES], "[node is|nodes are] marked Ready without a heartbeat",
        "If NAME is running, check its clock, and run `kontiki check` there. Otherwise start the machine.";
    PRESSURE: "node_pressure", Warning, [NODES], "[node is|nodes are] under pressure or without a network",
        "Such a node accepts no new pods, and pressure evicts pods. Run `kontiki check` on NAME, or `kubectl describe node NAME`.";
    NODE_CLOCK: "node_clock", Warning, [NODES], "[node has|nodes have] a wrong clock",
        "Certificates and tokens may be rejected or renewed too late. Run `timedatectl` on NAME and on the replicas.";
    KUBELET_VERSION: "kubelet_skew", Warning, [NODES], "[kubelet is|kubelets are] outside the version skew policy",
        "Install a supported version on NAME: see docs/operations/upgrade-kubernetes.md.";
    CONTROLLER_VERSION: "controller_skew", Warning, [LEASES], "[controller is|controllers are] outside the version skew policy",
        "Install a supported version: see docs/operations/upgrade-kubernetes.md.";
    SANDBOX: "sandbox_fails", Warning, [NODES, PODS, "events"], "[node|nodes] can't create pod sandboxes",
        "The pod network or the container runtime is broken. Run `kontiki check` on NAME.";
    DNS_MISSING: "dns_missing", Critical, [], "the cluster DNS Service has been deleted",
        "To recreate it, run `kontiki join` without arguments on a replica's machine.";
    DNS_DOWN: "dns_down", Critical, ["services"], "the cluster DNS Service has no ready endpoints",
        "Run `kubectl -n kube-system get daemonsets,deployments,pods,services -o wide --show-labels`. If the pods exist, read their logs.";
    API_SERVICE: "apiservice_unavailable", Warning, [], "[APIService is|APIServices are] unavailable",
        "Repair its server: see `kubectl describe OBJECT`. If its add-on is gone, delete that object.";
    CERTIFICATE: "certificate_expiring", Warning, [], "[webhook or APIService needs|webhooks or APIServices need] a new certificate",
        "Renew the certificate, usually by upgrading the add-on that owns OBJECT.";
    RENEWAL_DUE: "certificate_renewal_due", Note, [], "[webhook or APIService depends|webhooks or APIServices depend] on a certificate renewal",
        "No action is needed if the add-on that owns OBJECT renews its certificates.";
    WEBHOOK_FAILED: "webhook_failed", Note, [], "[webhook has|webhooks have] failed",
        "See `kubectl describe OBJECT`. To test it, repeat a write with --dry-run=server.";
    NO_DNS: "no_dns", Note, [], "the cluster has no DNS Service, so pods can't resolve Service names",
        "If your applications use such names, install CoreDNS.";
    RESTRICTED: "node_restricted", Note, [NODES], "[node is|nodes are] cordoned or tainted",
        "If that is unintended, run `kubectl uncordon NAME`, or remove the taint with `kubectl taint`.";
    CSR_PENDING: "node_certificate_pending", Note, [CSRS], "[node is|nodes are] waiting for a certificate",
        "Without a serving certificate, logs, exec and metrics fail. Run `kubectl get csr`, and `kontiki check` on a replica's machine.";
    PODS_REJECTED: "pods_rejected", Note, [REPLICA_SETS], "[ReplicaSet|ReplicaSets] can't create pods",
        "Run `kubectl -n NAMESPACE describe replicaset NAME`.";
    UNSCHEDULABLE: "pods_unschedulable", Note, [PODS], "[pod|pods] can't be scheduled",
        "Run `kubectl -n NAMESPACE describe pod NAME`.";
    NOT_STARTING: "pods_not_starting", Note, [PODS, "events"], "[pod|pods] can't start",
        "Run `kubectl -n NAMESPACE describe pod NAME`.";
    CRASHING: "pods_crashing", Note, [PODS], "[pod keeps|pods keep] crashing",
        "Run `kubectl -n NAMESPACE logs NAME --all-containers`.";
    NAMESPACE_STUCK: "namespace_stuck", Note, ["namespaces"], "[namespace is|namespaces are] stuck in Terminating",
        "Run `kubectl describe namespace NAME`.";
    PARTIAL: "partial", Note, [], "some evidence is missing", "Run the command again later.";
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_kind_is_documented() {
        for kind in super::ALL {
            let row = format!("| `{}` | {} |", kind.cause, crate::status::finding::label(kind.severity));
            assert!(include_str!("../../../docs/reference/application-problems.md").contains(&row), "{row}");
        }
    }
}
