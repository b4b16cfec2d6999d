//! The Node authorizer: kubelets may do what running their pods requires, and read only objects that these pods refer
//! to.
//!
//! Some permissions can't be decided by the path of a request alone, for example the name of a node that is created.
//! The authorizer grants these, and the admission plugin NodeRestriction limits them.

mod graph;
mod pods;

use std::sync::Arc;

use kontiki_api::features::{Gate, Gates};
use kontiki_api::field::go_quote;
use kontiki_storage::Store;
use kontiki_store::informer::Informer;
use tokio_util::sync::CancellationToken;

use super::User;
use super::authorize::{Attributes, ResourceOrPath};
use super::rbac::Rule;
use graph::Graph;

pub const NODES: &str = "system:nodes";
pub use kontiki_base::user::NODE_PREFIX as USER_PREFIX;
const LEASES: &str = "kube-node-lease";

/// Returns the node name of a kubelet's user. `None`: the user is not a kubelet. Empty: a kubelet without a node name.
pub fn node_of(user: &User) -> Option<&str> {
    user.name.strip_prefix(USER_PREFIX).filter(|_| user.in_group(NODES))
}

pub struct NodeAuthorizer {
    graph: Arc<Informer<Graph>>,
    store: Store,
    policy: Box<dyn Fn() -> Policy + Send + Sync>,
}

/// The feature gates, and the permissions of the cluster role `system:node`, which all nodes have.
type Policy = (Gates, Arc<[Rule]>);

/// A request of a node for a resource.
struct Request<'a> {
    node: &'a str,
    attributes: &'a Attributes<'a>,
    verb: &'a str,
    group: &'a str,
    resource: &'a str,
    subresource: &'a str,
    namespace: &'a str,
    name: &'a str,
}

/// The error is the reason in upstream's words. It may be empty.
type Verdict = Result<(), String>;

fn refuse(reason: impl Into<String>) -> Verdict {
    Err(reason.into())
}

impl NodeAuthorizer {
    /// Starts the authorizer, which follows pods and the objects they refer to until `stopping` is cancelled. `rules`
    /// are those of the cluster role `system:node`.
    pub fn follow(store: &Store, stopping: &CancellationToken, rules: Vec<Rule>) -> Arc<NodeAuthorizer> {
        NodeAuthorizer::follow_with(store, stopping, rules, Gates::default())
    }

    /// Like [`NodeAuthorizer::follow`], with these feature gates.
    pub fn follow_with(
        store: &Store,
        stopping: &CancellationToken,
        rules: Vec<Rule>,
        gates: Gates,
    ) -> Arc<NodeAuthorizer> {
        let rules: Arc<[Rule]> = rules.into();
        NodeAuthorizer::follow_policy(store, stopping, move || (gates, rules.clone()))
    }

    /// Like [`NodeAuthorizer::follow_with`], for gates and rules that change with the release.
    #[doc(hidden)]
    pub fn follow_policy(
        store: &Store,
        stopping: &CancellationToken,
        policy: impl Fn() -> Policy + Send + Sync + 'static,
    ) -> Arc<NodeAuthorizer> {
        Arc::new(NodeAuthorizer {
            graph: Informer::start(store, stopping),
            store: store.clone(),
            policy: Box::new(policy),
        })
    }

    fn is_on(&self, gate: Gate) -> bool {
        let (gates, _) = (self.policy)();
        gates.is_on(gate)
    }

    /// Applies all events that the store has published before the call.
    pub fn catch_up(&self) {
        self.graph.catch_up();
    }

    /// Refuses users that are not nodes without a reason, since this authorizer has no opinion on them.
    pub fn allows(&self, attributes: &Attributes<'_>) -> Verdict {
        let Some(node) = node_of(attributes.user) else { return refuse("") };
        if node.is_empty() {
            return refuse(format!("unknown node for user {}", go_quote(&attributes.user.name)));
        }
        if let ResourceOrPath::Resource { group, resource, subresource, namespace, name } = attributes.what {
            let verb = attributes.verb;
            let request = Request { node, attributes, verb, group, resource, subresource, namespace, name };
            let verdict = match (group, resource) {
                ("", "secrets" | "configmaps") => self.read_object(&request),
                ("", "persistentvolumeclaims") if subresource == "status" => self.update_status(&request),
                ("", "persistentvolumeclaims" | "persistentvolumes")
                | ("resource.k8s.io", "resourceclaims")
                | ("storage.k8s.io", "volumeattachments") => self.get_object(&request),
                ("", "serviceaccounts") => self.use_account(&request),
                ("", "nodes") => request.node_object(),
                ("", "pods") => self.pod(&request),
                ("coordination.k8s.io", "leases") => request.lease(),
                ("storage.k8s.io", "csinodes") => request.csi_node(),
                ("resource.k8s.io", "resourceslices") => self.slice(&request),
                ("certificates.k8s.io", "podcertificaterequests") if self.is_on(Gate::PodCertificateRequest) => {
                    self.certificate_request(&request)
                }
                _ => self.like_all_nodes(attributes),
            };
            return verdict;
        }
        self.like_all_nodes(attributes)
    }

    fn like_all_nodes(&self, attributes: &Attributes<'_>) -> Verdict {
        let (_, rules) = (self.policy)();
        if rules.iter().any(|rule| rule.allows(attributes)) { Ok(()) } else { refuse("") }
    }

    /// Whether a pod of the node refers to the object.
    fn related(&self, request: &Request<'_>) -> Verdict {
        let Request { node, group, resource, namespace, name, .. } = request;
        if name.is_empty() {
            return refuse("No Object name found");
        }
        let dot = if group.is_empty() { "" } else { "." };
        let key = match *namespace {
            "" => format!("{resource}{dot}{group}/{name}"),
            namespace => format!("{resource}{dot}{group}/{namespace}/{name}"),
        };
        // Locked first, so that the view is at least as new.
        let graph = self.graph.read();
        match graph.relates(node, &key, &self.store.view()) {
            true => Ok(()),
            false => refuse(format!("no relationship found between node '{node}' and this object")),
        }
    }

    fn read_object(&self, request: &Request<'_>) -> Verdict {
        if !matches!(request.verb, "get" | "list" | "watch") {
            return refuse("can only read resources of this type");
        }
        if !request.subresource.is_empty() {
            return refuse("cannot read subresource");
        }
        if request.namespace.is_empty() {
            return refuse("can only read namespaced object of this type");
        }
        self.related(request)
    }

    fn get_object(&self, request: &Request<'_>) -> Verdict {
        if request.verb != "get" {
            return refuse("can only get individual resources of this type");
        }
        if !request.subresource.is_empty() {
            return refuse("cannot get subresource");
        }
        self.related(request)
    }

    fn update_status(&self, request: &Request<'_>) -> Verdict {
        match request.verb {
            "update" | "patch" => self.related(request),
            _ => refuse("can only get/update/patch this type"),
        }
    }

    /// Kubelets read service accounts for credential providers, and create tokens for pods.
    fn use_account(&self, request: &Request<'_>) -> Verdict {
        if request.verb == "get" && request.subresource.is_empty() {
            let readers = [Gate::KubeletServiceAccountTokenForCredentialProviders, Gate::PodCertificateRequest];
            if !readers.iter().any(|gate| self.is_on(*gate)) {
                return refuse("not allowed to get service accounts");
            }
            return self.read_object(request);
        }
        if request.verb != "create" || request.name.is_empty() {
            return refuse("can only create tokens for individual service accounts");
        }
        if request.subresource != "token" {
            return refuse("can only create token subresource of serviceaccount");
        }
        self.related(request)
    }

    fn pod(&self, request: &Request<'_>) -> Verdict {
        match (request.subresource, request.verb) {
            ("", "get") => self.related(request),
            ("", "list" | "watch") if request.selects("spec.nodeName") => Ok(()),
            ("", "list" | "watch") if !request.name.is_empty() => self.related(request),
            ("", "list" | "watch") => refuse("can only list/watch pods with spec.nodeName field selector"),
            // Kubelets create and delete mirror pods.
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
            _ => refuse(""),
        }
    }

    /// Admission checks that a new request is for a pod of the node.
    fn certificate_request(&self, request: &Request<'_>) -> Verdict {
        if !request.subresource.is_empty() {
            return refuse("nodes may not access the status subresource of PodCertificateRequests");
        }
        match request.verb {
            "create" => Ok(()),
            "get" => self.related(request),
            "list" | "watch" if request.selects("spec.nodeName") => Ok(()),
            "list" | "watch" => refuse("can only list/watch podcertificaterequests with nodeName field selector"),
            verb => refuse(format!("nodes may not {verb} podcertificaterequests")),
        }
    }

    fn slice(&self, request: &Request<'_>) -> Verdict {
        if !request.subresource.is_empty() {
            return refuse("cannot authorize ResourceSlice subresources");
        }
        match request.verb {
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => self.related(request),
            "watch" | "list" | "deletecollection" if request.selects("spec.nodeName") => Ok(()),
            "watch" | "list" | "deletecollection" => {
                refuse("can only list/watch/deletecollection resourceslices with nodeName field selector")
            }
            _ => refuse(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, \
                 delete, deletecollection",
            ),
        }
    }
}

impl Request<'_> {
    /// Whether the field selector limits the request to objects whose `field` has the node's name.
    fn selects(&self, field: &str) -> bool {
        let selected = &self.attributes.selectors.fields.0;
        selected.iter().any(|wanted| wanted.equal && wanted.field == field && wanted.value == self.node)
    }

    fn node_object(&self) -> Verdict {
        let Request { node, name, .. } = self;
        match (self.subresource, self.verb) {
            ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
            // A kubelet may read its Node object by name before it exists.
            ("", "get" | "list" | "watch") if name == node => Ok(()),
            ("", "get" | "list" | "watch") if name.is_empty() => {
                refuse(format!("node '{node}' cannot read all nodes, only its own Node object"))
            }
            ("", "get" | "list" | "watch") => {
                refuse(format!("node '{node}' cannot read '{name}', only its own Node object"))
            }
            _ => refuse(""),
        }
    }

    fn lease(&self) -> Verdict {
        if !self.is_single_object_verb() {
            return refuse("can only get, create, update, patch, or delete a node lease");
        }
        if self.namespace != LEASES {
            return refuse(format!("can only access leases in the \"{LEASES}\" system namespace"));
        }
        self.require_node_name("can only access node lease with the same name as the requesting node")
    }

    fn csi_node(&self) -> Verdict {
        match self.subresource {
            "" if !self.is_single_object_verb() => refuse("can only get, create, update, patch, or delete a CSINode"),
            "" => self.require_node_name("can only access CSINode with the same name as the requesting node"),
            "status" => refuse("CSINode status access requires CSIVolumeHealth feature"),
            _ => refuse("cannot authorize CSINode subresources"),
        }
    }

    fn is_single_object_verb(&self) -> bool {
        matches!(self.verb, "get" | "create" | "update" | "patch" | "delete")
    }

    /// The object must have the name of the node. Admission checks the names of new objects, which are in the body.
    fn require_node_name(&self, reason: &str) -> Verdict {
        if self.verb == "create" || self.name == self.node { Ok(()) } else { refuse(reason) }
    }
}
