//! Maintains APIService objects: creates and deletes those of custom resource definitions, and sets the condition
//! `Available` of those that other API servers serve.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use futures_util::future::join_all;
use kontiki_api::discovery::Registry;
use kontiki_api::discovery::catalog::service_name;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_api::time;
use kontiki_base::metrics::counters;
use kontiki_storage::{Kept, Outcome, Revision, Transaction, View};
use kontiki_store::{decode_stored, internal};
use prometheus::IntCounterVec;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep, sleep_until};

use super::{TICK, change_of};
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_resources::registry::DEFINITIONS;
use kontiki_resources::selection::label_of;
use kontiki_server::aggregator::Schedule;
use kontiki_server::aggregator::availability::{self, Condition};
use kontiki_server::aggregator::services::{AUTOMANAGED, ApiService, Remote, TABLE};

/// The tables on which API services and their availability depend.
const INPUTS: [&str; 4] = [TABLE, DEFINITIONS, SERVICES, SLICES];
const SERVICES: &str = "services";
const SLICES: &str = "endpointslices.discovery.k8s.io";
/// The interval at which available servers are checked, and the delay after the first failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const FIRST_RETRY: Duration = Duration::from_millis(250);
/// Changes within this time are processed together.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The priorities of custom resources in discovery.
const GROUP_PRIORITY: i32 = 1000;
const VERSION_PRIORITY: i32 = 100;

static UNAVAILABLE: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Number of times that an APIService became unavailable, by name and reason.";
    counters("aggregator_unavailable_apiservice_total", help, &["name", "reason"])
});
kontiki_base::catalog_metrics!(UNAVAILABLE);

/// Runs on every replica, but acts only on the leader.
pub async fn keep(server: Arc<Server>) {
    let tables = INPUTS.map(|table| server.context.replica.store().news(table));
    let mut change = change_of(&tables);
    let mut schedule = Schedule::new(FIRST_RETRY, CHECK_INTERVAL);
    let mut checks: JoinSet<(String, bool)> = JoinSet::new();
    // The registry and APIService generation at the last successful `register`.
    let mut registered: Option<(Arc<Registry>, u64)> = None;
    let mut observed = ObservedServices::default();
    loop {
        // A replica can become the leader without a new revision.
        let latest = Instant::now() + TICK;
        tokio::select! {
            _ = change => {}
            () = sleep_until(schedule.next().map_or(latest, |next| next.min(latest))) => {}
            Some(Ok((name, succeeded))) = checks.join_next() => schedule.done(&name, succeeded, Instant::now()),
        }
        sleep(BATCH_INTERVAL).await;
        change = change_of(&tables);
        if !server.context.replica.is_leader() || !server.context.replica.has_quorum() {
            schedule = Schedule::new(FIRST_RETRY, CHECK_INTERVAL);
            checks = JoinSet::new();
            registered = None;
            observed = ObservedServices::default();
            continue;
        }
        let registry = server.context.types.current();
        let view = server.context.replica.store().view();
        // A view is visible just before its events, from which the aggregator builds its index.
        server.context.replica.store().wait_for(view.revision()).await;
        observed.update(&server, &view);
        let services = &observed.by_name;
        let generation = observed.generation;
        let is_registered = registered
            .as_ref()
            .is_some_and(|(known, known_generation)| Arc::ptr_eq(known, &registry) && *known_generation == generation);
        if !is_registered {
            match register(&server, &registry, &view, services).await {
                Ok(()) => registered = Some((registry, generation)),
                Err(error) => tracing::debug!(%error, "failed to register the API services of custom resources"),
            }
        }
        for name in schedule.begin(&observed.inputs, Instant::now()) {
            let Some(service) = services.get(&name).cloned() else { continue };
            let checked = check(server.clone(), view.clone(), service);
            checks.spawn(async move { (name, Schedule::attempt(checked).await) });
        }
    }
}

/// The APIServices at one revision. Changes to unrelated Services and EndpointSlices leave them as they are, and so cause
/// no availability check.
#[derive(Default)]
struct ObservedServices {
    revision: Option<Revision>,
    by_name: HashMap<String, Arc<ApiService>>,
    /// The generation of the aggregator's index.
    generation: u64,
    /// The [`availability::inputs`] of each APIService that another server serves.
    inputs: HashMap<String, u64>,
}

impl ObservedServices {
    fn update(&mut self, server: &Server, view: &View) {
        let since = self.revision.replace(view.revision());
        if since.is_none_or(|since| view.changed(TABLE) > since) {
            let (current, generation) = server.aggregator.services();
            let previous = std::mem::replace(&mut self.by_name, current);
            self.generation = generation;
            let inputs = self.by_name.iter().filter_map(|(name, service)| {
                let has_same_spec = previous.get(name).is_some_and(|previous| previous.spec == service.spec);
                let known = self.inputs.get(name).copied().filter(|_| has_same_spec);
                let inputs = known.or_else(|| availability::inputs(view, service))?;
                Some((name.clone(), inputs))
            });
            self.inputs = inputs.collect();
        }

        let Some(since) = since else { return };
        for (name, inputs) in &mut self.inputs {
            if let Some(service) = self.by_name.get(name)
                && service.remote.as_ref().is_some_and(|remote| has_backend_changed(view, remote, since))
            {
                *inputs = availability::inputs(view, service).unwrap_or_default();
            }
        }
    }
}

/// Whether a server's Service or one of its EndpointSlices may have changed after a revision.
fn has_backend_changed(view: &View, remote: &Remote, since: Revision) -> bool {
    let service_key = format!("{SERVICES}/{}/{}", remote.namespace, remote.service);
    let slice_prefix = format!("{SLICES}/{}/", remote.namespace);
    let is_backend = |record: &Kept| {
        let key = record.key().as_str();
        key == service_key
            || key.starts_with(&slice_prefix)
                && label_of(record, "kubernetes.io/service-name") == Some(remote.service.as_str())
    };
    [SERVICES, SLICES].into_iter().any(|table| {
        let events = view.kept_events_after(table, since);
        events.is_none_or(|events| events.flat_map(|event| event.previous.iter().chain(&event.record)).any(is_backend))
    })
}

/// Creates, updates and deletes the API services of custom resources.
async fn register(
    server: &Server,
    registry: &Registry,
    view: &View,
    services: &HashMap<String, Arc<ApiService>>,
) -> Result<()> {
    let mut transactions = Vec::new();
    let mut wanted = HashSet::new();
    let versions =
        registry.groups().iter().flat_map(|group| group.versions.iter().map(move |version| (group, version)));
    for (group, version) in versions.filter(|(_, version)| !version.is_builtin()) {
        let name = service_name(&group.name, &version.name);
        let spec = json!({
            "group": group.name,
            "version": version.name,
            "groupPriorityMinimum": GROUP_PRIORITY,
            "versionPriority": VERSION_PRIORITY,
        });
        match services.get(&name) {
            None => transactions.push(internal::create(registry, local(&name, spec), internal::MANAGER)?),
            // Users can change the API services that they have made themselves.
            Some(service) if !service.managed.is_empty() && !has_defaults(service) => {
                if let Some(record) = view.get(&format!("{TABLE}/{name}")) {
                    transactions.push(internal::update(registry, record, |object| object.set(&["spec"], spec))?);
                }
            }
            Some(_) => {}
        }
        wanted.insert(name);
    }
    for service in services.values().filter(|service| service.managed == "true" && !wanted.contains(&service.name)) {
        let record = view.get(&format!("{TABLE}/{}", service.name));
        if let Some(record) = record.filter(|_| !is_defined(view, service)) {
            transactions.push(internal::delete(record));
        }
    }
    let deadline = store_deadline(&server.context.replica);
    let propose = |transaction: Transaction| server.context.proposer.propose(transaction, deadline);
    for outcome in join_all(transactions.into_iter().map(propose)).await {
        // After a conflict, the next round continues with the new state.
        outcome?;
    }
    Ok(())
}

fn has_defaults(service: &ApiService) -> bool {
    let priorities = (service.group_priority, service.version_priority);
    service.remote.is_none() && priorities == (GROUP_PRIORITY, VERSION_PRIORITY)
}

fn local(name: &str, spec: Value) -> Value {
    json!({
        "kind": "APIService",
        "apiVersion": "apiregistration.k8s.io/v1",
        "metadata": {"name": name, "labels": {AUTOMANAGED: "true"}},
        "spec": spec,
        "status": {"conditions": [{
            "type": "Available",
            "status": "True",
            "lastTransitionTime": time::now(),
            "reason": "Local",
            "message": "Local APIServices are always available",
        }]},
    })
}

/// Whether a definition serves the group version, even if its names are not accepted or it is not established yet.
fn is_defined(view: &View, service: &ApiService) -> bool {
    let suffix = format!(".{}", service.group);
    let definitions = view.scan("customresourcedefinitions.apiextensions.k8s.io/");
    let mut definitions = definitions.filter(|record| record.key().as_str().ends_with(&suffix));
    definitions.any(|record| {
        let Ok(definition) = decode_stored(&record.open()) else { return true };
        let versions = definition.list_at(&["spec", "versions"]);
        let is_served = |version: &Value| version.text_at(&["name"]) == service.version && version["served"] == true;
        definition.text_at(&["spec", "group"]) == service.group && versions.iter().any(is_served)
    })
}

/// Checks a server and writes the condition. Returns whether the next check can wait for the interval.
async fn check(server: Arc<Server>, view: View, service: Arc<ApiService>) -> bool {
    let condition = server.aggregator.check(&view, &service).await;
    let written = write(&server, &service, &condition).await;
    if let Err(error) = &written {
        tracing::debug!(api_service = service.name, %error, "failed to update the status of an API service");
    }
    written.is_ok() && !condition.is_unanswered()
}

async fn write(server: &Server, service: &ApiService, condition: &Condition) -> Result<()> {
    let view = server.context.replica.store().view();
    let Some(record) = view.get(&format!("{TABLE}/{}", service.name)) else { return Ok(()) };
    let object = decode_stored(record)?;
    let known = object.list_at(&["status", "conditions"]).iter().find(|known| known.text_at(&["type"]) == "Available");
    let has_value = |field: &str, value: &str| known.is_some_and(|known| known.text_at(&[field]) == value);
    if has_value("status", condition.status)
        && has_value("reason", condition.reason)
        && has_value("message", &condition.message)
    {
        return Ok(());
    }
    let since =
        known.filter(|_| has_value("status", condition.status)).map(|known| known["lastTransitionTime"].clone());
    let changed = json!({
        "type": "Available",
        "status": condition.status,
        "lastTransitionTime": since.unwrap_or_else(|| time::now().into()),
        "reason": condition.reason,
        "message": condition.message,
    });
    let transaction = internal::update_status(&server.context.registry(), record, |object| {
        let mut conditions = object.list_at(&["status", "conditions"]).to_vec();
        match conditions.iter_mut().find(|known| known.text_at(&["type"]) == "Available") {
            Some(known) => *known = changed,
            None => conditions.push(changed),
        }
        object.set(&["status", "conditions"], conditions);
    })?;
    let outcome = server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
    if !matches!(outcome, Outcome::Committed { .. }) {
        return Err(ApiError::internal("the APIService was modified concurrently"));
    }
    if has_value("status", "True") && condition.status != "True" {
        UNAVAILABLE.with_label_values(&[service.name.as_str(), condition.reason]).inc();
    }
    if !has_value("status", condition.status) {
        let Condition { status, reason, message } = condition;
        tracing::info!(
            api_service = service.name,
            available = status,
            reason,
            cause = kontiki_outgoing::causes::recognize(message),
            detail = message,
            "the availability of an API service has changed"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_base::fixtures;

    use super::*;

    #[test]
    fn only_its_own_service_and_slices_change_a_backend() {
        let (_dir, store) = fixtures::open();
        fixtures::put(&store, [SERVICES, SLICES].map(|table| (format!("{table}/default/kubernetes"), "{}")));
        let remote = Remote {
            namespace: "system".into(),
            service: "metrics".into(),
            port: 443,
            authorities: String::new(),
            insecure: false,
            is_available: true,
        };
        let changes_backend = |table: &str, name: &str, service: &str| {
            let before = store.applied_revision();
            let object = json!({"metadata": {"labels": {"kubernetes.io/service-name": service}}});
            fixtures::put(&store, [(format!("{table}/{name}"), object.to_string())]);
            has_backend_changed(&store.view(), &remote, before)
        };

        assert!(changes_backend(SERVICES, "system/metrics", ""));
        assert!(!changes_backend(SERVICES, "system/dns", ""));
        assert!(!changes_backend(SLICES, "other/a", "metrics"));
        assert!(!changes_backend(SLICES, "system/a", "dns"));
        assert!(changes_backend(SLICES, "system/a", "metrics"));
        assert!(changes_backend(SLICES, "system/a", "dns"), "the slice has left the Service");
    }
}
