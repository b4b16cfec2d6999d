//! Bootstrap objects, which exist in every cluster: namespaces, roles and bindings, flow control, priority classes, API
//! services and the default service range. Every replica creates missing objects when it starts, and updates those of
//! older releases (`reconcile`).

mod gated;
mod objects;
mod reconcile;

use futures_util::future::join_all;
use kontiki_api::discovery::Registry;
use kontiki_api::error::Result;
use kontiki_api::features::Gates;
use kontiki_api::object::Fields;
use kontiki_api::time;
use kontiki_auth::Authenticator;
use kontiki_auth::certificates::{Authorities, to_pem};
use kontiki_auth::rbac::{Role, Rule};
use kontiki_auth::revocations::is_key_revoked;
use kontiki_pki::inventory::first_id;
use kontiki_storage::{Condition, Outcome, Record, Transaction, View};
use kontiki_store::decode_stored;
use kontiki_store::internal;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant};

use kontiki_operations::Server;
use kontiki_server::config::FrontProxy;
use kontiki_server::config::Settings;
use reconcile::Verdict;

const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The objects to check.
#[derive(Clone, Copy, PartialEq)]
pub enum Scope {
    /// All objects, when a replica starts.
    All,
    /// Objects that are restored when somebody deletes them, while the cluster runs.
    Kept,
}

impl Scope {
    fn includes(self, object: &Value) -> bool {
        let kept = ["Namespace", "FlowSchema", "PriorityLevelConfiguration", "ConfigMap", "ServiceCIDR"];
        self == Scope::All || kept.contains(&object.text_at(&["kind"]))
    }
}

/// Creates missing objects, updates outdated ones, and deletes those of older releases.
pub async fn ensure(server: &Server, scope: Scope) -> Result<()> {
    let deadline = Instant::now() + WRITE_TIMEOUT;
    let registry = server.context.registry();
    let view = kontiki_store::fresh_view(&server.context.replica, deadline).await?;
    let wanted = wanted(server);
    let mut transactions = Vec::new();
    for object in wanted.iter().filter(|object| scope.includes(object)) {
        transactions.extend(match internal::find(&registry, &view, object)? {
            None => Some(internal::create(&registry, to_create(&view, object)?, manager(object))?),
            Some(record) => revise(&registry, record, object)?,
        });
    }
    for table in reconcile::TABLES_TO_CLEAN {
        for record in view.prefix(&format!("{table}/")) {
            let existing = decode_stored(record)?;
            let is_wanted = wanted.iter().any(|object| is_same(object, &existing));
            if scope.includes(&existing) && !is_wanted && reconcile::is_abandoned(&existing) {
                transactions.push(internal::delete(record));
            }
        }
    }
    // Every transaction has its own revision, but they are proposed together.
    let propose = |transaction: Transaction| server.context.proposer.propose(transaction, deadline);
    let mut written = 0;
    for outcome in join_all(transactions.into_iter().map(propose)).await {
        // In a conflict, another replica has already written the object.
        written += usize::from(matches!(outcome?, Outcome::Committed { .. }));
    }
    if written > 0 {
        tracing::info!(objects = written, "created or updated bootstrap objects");
    }
    Ok(())
}

/// The object that replaces a missing one. `system:public-info-viewer` was split off `system:discovery`, and follows it: a
/// cluster that has closed discovery to anonymous clients must not open `/version` to them.
fn to_create(view: &View, wanted: &Value) -> Result<Value> {
    let is_split = wanted["kind"] == "ClusterRoleBinding" && wanted["metadata"]["name"] == "system:public-info-viewer";
    match view.get("clusterrolebindings.rbac.authorization.k8s.io/system:discovery").filter(|_| is_split) {
        Some(source) => Ok(reconcile::split_off(&decode_stored(source)?, wanted)),
        None => Ok(wanted.clone()),
    }
}

fn is_same(object: &Value, other: &Value) -> bool {
    object["kind"] == other["kind"] && object["metadata"]["name"] == other["metadata"]["name"]
}

/// Returns the transaction that updates an existing object, if a change is needed.
fn revise(registry: &Registry, record: &Record, wanted: &Value) -> Result<Option<Transaction>> {
    let mut stored = wanted.clone();
    internal::complete(registry, &mut stored)?;
    Ok(match reconcile::compare(&decode_stored(record)?, &stored) {
        Verdict::Keep => None,
        Verdict::Revise(revised) => {
            Some(internal::update_as(manager(wanted), registry, record, |object| *object = revised)?)
        }
        Verdict::Replace => {
            let creation = internal::create(registry, wanted.clone(), manager(wanted))?;
            Some(Transaction { conditions: vec![Condition::At(record.key.clone(), record.modified)], ..creation })
        }
    })
}

fn manager(object: &Value) -> &'static str {
    match object.text_at(&["kind"]) {
        "FlowSchema" | "PriorityLevelConfiguration" => "api-priority-and-fairness-config-producer-v1",
        _ => internal::MANAGER,
    }
}

/// The objects of a new cluster.
fn wanted(server: &Server) -> Vec<Value> {
    let now = time::now();
    let mut wanted: Vec<Value> =
        ["kube-system", "kube-public", "kube-node-lease", "default"].into_iter().map(namespace).collect();
    wanted.extend(gated::read(server.context.gates()));
    // The API in which these objects are needs none of them.
    let groups = server.context.types.builtin().groups().iter().filter(|group| group.name != "apiregistration.k8s.io");
    wanted.extend(groups.flat_map(|group| {
        group.versions.iter().map(|version| api_service(&group.name, group.priority, &version.name, version.priority))
    }));
    wanted.push(service_range(&server.context.settings));
    wanted.push(token_tracking());
    wanted.push(authentication(&server.context.authenticator, &server.context.replica.store().view()));
    for object in &mut wanted {
        for condition in object.items_mut(&["status", "conditions"]) {
            condition.set(&["lastTransitionTime"], now.clone());
        }
    }
    wanted
}

/// The rules of a cluster role in a new cluster.
pub fn rules_of(cluster_role: &str) -> Vec<Rule> {
    rules_with(cluster_role, Gates::default())
}

/// Like [`rules_of`], with these feature gates.
pub fn rules_with(cluster_role: &str, gates: Gates) -> Vec<Rule> {
    let is_wanted =
        |object: &&Value| object["kind"] == "ClusterRole" && object.text_at(&["metadata", "name"]) == cluster_role;
    let role = gated::read(gates).iter().find(is_wanted).map(Role::deserialize);
    role.and_then(std::result::Result::ok).map(|role| role.rules).unwrap_or_default()
}

/// The flow schemas and priority levels of a new cluster.
pub fn flow_control() -> Vec<Value> {
    let mut objects = objects::read(kontiki_api::release::Release::DEFAULT);
    objects.retain(|object| object.text_at(&["apiVersion"]).starts_with("flowcontrol.apiserver.k8s.io/"));
    objects
}

fn namespace(name: &str) -> Value {
    json!({
        "kind": "Namespace",
        "apiVersion": "v1",
        "metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}},
    })
}

fn api_service(group: &str, group_priority: i32, version: &str, priority: i32) -> Value {
    let mut object = json!({
        "kind": "APIService",
        "apiVersion": "apiregistration.k8s.io/v1",
        "metadata": {
            "name": format!("{version}.{group}"),
            "labels": {"kube-aggregator.kubernetes.io/automanaged": "onstart"},
        },
        "spec": {"version": version, "groupPriorityMinimum": group_priority, "versionPriority": priority},
        "status": {"conditions": [{
            "type": "Available",
            "status": "True",
            "reason": "Local",
            "message": "Local APIServices are always available",
        }]},
    });
    if !group.is_empty() {
        object.set(&["spec", "group"], group);
    }
    object
}

fn service_range(settings: &Settings) -> Value {
    let ranges: Vec<String> = settings.service_ranges.iter().map(|range| range.trunc().to_string()).collect();
    json!({
        "kind": "ServiceCIDR",
        "apiVersion": "networking.k8s.io/v1",
        "metadata": {"name": "kubernetes"},
        "spec": {"cidrs": ranges},
        "status": {"conditions": [{
            "type": "Ready",
            "status": "True",
            "reason": "",
            "message": "Kubernetes default Service CIDR is ready",
        }]},
    })
}

/// Records since when the use of legacy service account tokens is tracked.
fn token_tracking() -> Value {
    let mut today = time::now();
    today.truncate("2006-01-02".len());
    json!({
        "kind": "ConfigMap",
        "apiVersion": "v1",
        "metadata": {"name": "kube-apiserver-legacy-service-account-token-tracking", "namespace": "kube-system"},
        "data": {"since": today},
    })
}

/// The ConfigMap from which aggregated API servers learn how to authenticate clients and this server.
fn authentication(authenticator: &Authenticator, view: &View) -> Value {
    let trust = authenticator.trust();
    let is_trusted = |text: &String| first_id(text).is_none_or(|id| !is_key_revoked(view, &id));
    let bundle = |authorities: &Authorities| {
        authorities.certificates().iter().map(to_pem).filter(is_trusted).collect::<String>()
    };
    let FrontProxy { allowed_names, username_headers, uid_headers, group_headers, extra_header_prefixes, .. } =
        authenticator.front_proxy();
    let mut data = json!({
        "client-ca-file": bundle(&trust.clients),
        "requestheader-client-ca-file": bundle(&trust.front_proxies),
        "requestheader-allowed-names": json!(allowed_names).to_string(),
        "requestheader-username-headers": json!(username_headers).to_string(),
        "requestheader-group-headers": json!(group_headers).to_string(),
        "requestheader-extra-headers-prefix": json!(extra_header_prefixes).to_string(),
    });
    if !uid_headers.is_empty() {
        data.set(&["requestheader-uid-headers"], json!(uid_headers).to_string());
    }
    json!({
        "kind": "ConfigMap",
        "apiVersion": "v1",
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
        "data": data,
    })
}
