//! Frees in-memory state that was derived from deleted objects: metric series, OpenAPI documents, indexes and watch feeds.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_api::custom::Conversion;
use kontiki_api::object::Fields;
use kontiki_base::metrics::series::{self, CUSTOM_RESOURCES};
use kontiki_limits::compute;
use kontiki_outgoing::callouts::hosts;
use kontiki_storage::{Key, Revision, View};
use kontiki_store::decode_stored;

use super::{TICK, change_of};
use kontiki_operations::Server;
use kontiki_resources as resources;
use kontiki_resources::kinds::services::pools;
use kontiki_resources::registry::DEFINITIONS;
use kontiki_server as server;
use kontiki_server::aggregator::services::TABLE as API_SERVICES;
use kontiki_server::fairness::objects::{FLOW_SCHEMAS, PRIORITY_LEVELS};

/// Sweeps also run periodically, because a request that was in flight during a deletion may recreate state after the sweep.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

const SERVICE_CIDRS: &str = "servicecidrs.networking.k8s.io";
const WEBHOOKS: [&str; 2] = [
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
];
/// The prefix of the metrics, and the tables of the policies and of their bindings.
const POLICIES: [(&str, [&str; 2]); 2] = [
    (
        "apiserver_mutating_admission_policy_",
        [
            "mutatingadmissionpolicies.admissionregistration.k8s.io",
            "mutatingadmissionpolicybindings.admissionregistration.k8s.io",
        ],
    ),
    (
        "apiserver_validating_admission_policy_",
        [
            "validatingadmissionpolicies.admissionregistration.k8s.io",
            "validatingadmissionpolicybindings.admissionregistration.k8s.io",
        ],
    ),
];

/// Runs on every replica.
pub async fn sweep(server: Arc<Server>) {
    let store = server.context.replica.store();
    let tables = [[DEFINITIONS, API_SERVICES], [FLOW_SCHEMAS, PRIORITY_LEVELS], WEBHOOKS, POLICIES[0].1, POLICIES[1].1];
    let news: Vec<_> = tables.as_flattened().iter().chain([&SERVICE_CIDRS]).map(|table| store.news(table)).collect();
    let mut webhooks = WebhookNames::default();
    loop {
        let changed = change_of(&news);
        let task_server = server.clone();
        webhooks = compute::run(move || {
            sweep_resources(&task_server);
            let view = task_server.context.replica.store().view();
            webhooks.update(&view);
            sweep_named_series(&view, &webhooks, task_server.context.admission.manifest_names());
            sweep_host_series(&task_server);
            sweep_cidr_series(&task_server, &view);
            webhooks
        })
        .await;
        let _ = tokio::time::timeout(MAX_INTERVAL, changed).await;
        tokio::time::sleep(TICK).await;
    }
}

/// Compiles admission policies as soon as they change, so that their memory counts immediately. If that waited for the next write,
/// more policies could be accepted than fit into memory.
pub async fn compile_policies(server: Arc<Server>) {
    let store = server.context.replica.store();
    let news = Vec::from_iter(POLICIES.iter().flat_map(|(_, tables)| tables).map(|table| store.news(table)));
    loop {
        let changed = change_of(&news);
        let context = server.context.clone();
        compute::run(move || context.admission.compile_policies(&context.replica.store().view())).await;
        let _ = tokio::time::timeout(MAX_INTERVAL, changed).await;
    }
}

fn sweep_resources(server: &Server) {
    let registry = server.context.types.current();
    // Refresh the cached discovery catalog, which keeps the previous registry alive.
    drop(server.aggregator.catalog());
    server.openapi.retain(&registry);
    let tables: HashSet<&str> = registry.resources().map(|resource| &*resource.table).collect();
    server.context.indexes.retain(|table| tables.contains(table));
    server.context.feeds.drop_unused();
    let served: HashSet<[&str; 3]> =
        registry.resources().map(|resource| [&*resource.group, &*resource.version, &*resource.plural]).collect();
    let drop_handles = || {
        server::metrics::METRICS.retain(&served);
        resources::metrics::METRICS.retain(&served);
    };
    // Drop cached metric handles before and after removing series, so that a recreated CRD never counts in a removed series.
    drop_handles();
    // Skip the removal if the registry has changed meanwhile, or a new resource would lose its series. Another sweep follows.
    if Arc::ptr_eq(&registry, &server.context.types.current()) && CUSTOM_RESOURCES.retain(&served) {
        drop_handles();
    }
}

/// Removes the series of hosts that no webhook refers to.
fn sweep_host_series(server: &Server) {
    let registry = server.context.types.current();
    let definitions = registry.resources().filter_map(|resource| resource.definition());
    hosts::sweep_series(definitions.filter_map(|definition| match &definition.conversion {
        Conversion::Webhook(webhook) => webhook.at(&["clientConfig"]),
        Conversion::None => None,
    }));
}

/// Removes the series of address ranges from which Services no longer get cluster IPs.
fn sweep_cidr_series(server: &Server, view: &View) {
    // An unreadable ServiceCIDR may have any range.
    let Ok(ranges) = pools(view, &server.context.settings) else { return };
    let ranges: HashSet<String> = ranges.iter().map(ToString::to_string).collect();
    series::retain("kube_apiserver_clusterip_allocator_", ["cidr"], |[cidr]| ranges.contains(cidr));
}

/// The names of the stored admission webhooks, so that a sweep decodes only the configurations that have changed.
#[derive(Default)]
struct WebhookNames {
    revision: Revision,
    by_configuration: HashMap<Key, Vec<String>>,
}

impl WebhookNames {
    fn update(&mut self, view: &View) {
        self.by_configuration.retain(|key, _| view.kept(key.as_str()).is_some());
        for record in WEBHOOKS.iter().flat_map(|table| view.modified_since(table, self.revision)) {
            let configuration = decode_stored(&record.open()).unwrap_or_default();
            let names =
                configuration.list_at(&["webhooks"]).iter().map(|webhook| webhook.text_at(&["name"]).to_owned());
            self.by_configuration.insert(record.key().clone(), names.collect());
        }
        self.revision = view.revision();
    }
}

/// Removes the metric series of deleted APIServices, flow schemas, webhooks and policies. `manifests` names the webhooks and
/// policies that are loaded from files, whose series stay.
fn sweep_named_series(view: &View, webhooks: &WebhookNames, manifests: Vec<String>) {
    let mut kept: HashSet<String> = manifests.into_iter().collect();
    let exists = |table: &str, name: &str| view.kept(&format!("{table}/{name}")).is_some();
    series::retain("aggregator_", ["name"], |[name]| exists(API_SERVICES, name));
    // These two are in force before their objects exist.
    let is_in_force = |table, name: &str| ["exempt", "catch-all"].contains(&name) || exists(table, name);
    series::retain("apiserver_flowcontrol_", ["priority_level", "flow_schema"], |[level, schema]| {
        is_in_force(PRIORITY_LEVELS, level) && is_in_force(FLOW_SCHEMAS, schema)
    });
    for (prefix, [policies, bindings]) in POLICIES {
        // An error in a policy itself has no binding.
        series::retain(prefix, ["policy", "policy_binding"], |[policy, binding]| {
            let has = |table, name: &str| exists(table, name) || kept.contains(name);
            has(policies, policy) && (binding.is_empty() || has(bindings, binding))
        });
    }
    kept.extend(webhooks.by_configuration.values().flatten().cloned());
    let has_webhook = |[name]: [&str; 1]| kept.contains(name);
    series::retain("apiserver_admission_webhook_", ["name"], has_webhook);
    series::retain("apiserver_admission_match_condition_", ["name"], |[name]| {
        has_webhook([name]) || POLICIES.iter().any(|(_, [policies, _])| exists(policies, name))
    });
}
