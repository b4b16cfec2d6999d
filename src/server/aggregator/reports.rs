//! Polls and caches the discovery and OpenAPI documents of aggregated API servers. Each replica does this itself.
//!
//! A *report* is what we know about one APIService from these documents. [`follow`] keeps the reports current.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use http::StatusCode;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use kontiki_api::discovery::catalog::{Remote, read_aggregated, read_resource_list};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep_until};

use super::openapi::OpenApiDocuments;
use super::proxy::BufferedResponse;
use super::services::{ApiService, TABLE};
use super::{Aggregator, Schedule};
use crate::Server;

/// How often a healthy server is polled.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Retry delay after the first failure. Doubles with each consecutive failure.
const FIRST_RETRY: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(5);
const AGGREGATED_DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The cached documents of one group version.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Report {
    discovery: Remote,
    pub(super) openapi: OpenApiDocuments,
}

/// All reports, by APIService name.
#[derive(Debug, Default)]
pub(super) struct Reports {
    pub(super) reports: HashMap<String, Report>,
    /// Increases with every change.
    pub(super) generation: u64,
}

impl Reports {
    /// Returns the resources of an APIService, which are empty until they have been fetched.
    pub(super) fn discovery(&self, name: &str) -> Remote {
        self.reports.get(name).map(|report| report.discovery.clone()).unwrap_or_default()
    }

    /// Removes the reports of APIServices that aren't in `current`.
    fn retain(&mut self, current: &HashMap<String, u64>) {
        let before = self.reports.len();
        self.reports.retain(|name, _| current.contains_key(name));
        if self.reports.len() < before {
            self.generation += 1;
        }
    }

    /// Updates or creates a report, and increments the generation if that changed anything.
    pub(super) fn update(&mut self, name: &str, update: impl FnOnce(&mut Report)) {
        let cached = self.reports.get(name);
        let mut report = cached.cloned().unwrap_or_default();
        update(&mut report);
        if cached != Some(&report) {
            self.generation += 1;
            self.reports.insert(name.to_owned(), report);
        }
    }
}

impl Aggregator {
    /// Fetches a server's discovery document, and updates its report. Returns whether that succeeded.
    async fn refresh_discovery(&self, service: &ApiService) -> bool {
        let resources = self.discover(service).await;
        if let Err(error) = &resources {
            tracing::debug!(
                api_service = service.name,
                error,
                "failed to read the discovery document of an aggregated API server"
            );
        }
        let is_current = resources.is_ok();
        let discovery = Remote { resources: Arc::new(resources.unwrap_or_default()), is_current };
        self.reports.write().update(&service.name, |report| report.discovery = discovery);
        is_current
    }

    /// Fetches the resources of a group version: from aggregated discovery, or else from the legacy endpoint.
    async fn discover(&self, service: &ApiService) -> Result<Vec<Value>, String> {
        let accept = |media| [(ACCEPT, HeaderValue::from_static(media))].into_iter().collect();
        let response = self.read(service, "/apis", accept(AGGREGATED_DISCOVERY), TIMEOUT).await?;
        if response.code == StatusCode::SERVICE_UNAVAILABLE {
            return Err("the server is unavailable".into());
        }
        if response.code == StatusCode::OK && is_aggregated(&response) {
            return Ok(read_aggregated(&response.json()?, &service.group, &service.version).unwrap_or_default());
        }

        let path = service.path();
        let response = self.read(service, &path, accept("application/json"), TIMEOUT).await?;
        match response.code {
            StatusCode::OK => read_resource_list(&response.json()?),
            code => Err(format!("{path} returned {code}")),
        }
    }
}

/// Whether a response has the format of aggregated discovery.
fn is_aggregated(response: &BufferedResponse) -> bool {
    let content_type =
        response.headers.get(CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok()).unwrap_or_default();
    let has = |parameter: &str| content_type.split(';').any(|part| part.trim() == parameter);
    has("as=APIGroupDiscoveryList") && has("v=v2") && has("g=apidiscovery.k8s.io")
}

/// Refreshes each report periodically, and whenever its APIService changes. Never returns.
pub async fn follow(server: Arc<Server>) {
    // Separate schedules keep a slow OpenAPI download from delaying discovery.
    tokio::join!(poll(&server, DocumentKind::Discovery), poll(&server, DocumentKind::OpenApi));
}

#[derive(Clone, Copy)]
enum DocumentKind {
    Discovery,
    OpenApi,
}

async fn poll(server: &Arc<Server>, kind: DocumentKind) {
    let news = server.context.replica.store().news(TABLE);
    let mut schedule = Schedule::new(FIRST_RETRY, REFRESH_INTERVAL);
    let mut running: JoinSet<(bool, String)> = JoinSet::new();
    loop {
        // Created before the index is read, so that no change is missed in between.
        let changed = news.next();
        server.aggregator.services.catch_up();
        let services = server.aggregator.services.read().remote_by_name();
        let input_hashes =
            services.values().filter_map(|service| Some((service.name.clone(), input_hash(service)?))).collect();
        server.aggregator.reports.write().retain(&input_hashes);

        for name in schedule.begin(&input_hashes, Instant::now()) {
            let Some(service) = services.get(&name).cloned() else { continue };
            let server = server.clone();
            let refresh = async move {
                match kind {
                    DocumentKind::Discovery => server.aggregator.refresh_discovery(&service).await,
                    DocumentKind::OpenApi => server.aggregator.refresh_openapi(&service).await,
                }
            };
            running.spawn(async move { (Schedule::attempt(refresh).await, name) });
        }

        let next = schedule.next().unwrap_or_else(|| Instant::now() + REFRESH_INTERVAL);
        tokio::select! {
            () = changed => {}
            () = sleep_until(next) => {}
            Some(Ok((succeeded, name))) = running.join_next() => schedule.done(&name, succeeded, Instant::now()),
        }
    }
}

/// Hashes the spec and the availability, so that a change of either triggers a refresh. `None`: the APIService is local.
fn input_hash(service: &ApiService) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    (service.spec, service.remote.as_ref()?.is_available).hash(&mut hasher);
    Some(hasher.finish())
}
