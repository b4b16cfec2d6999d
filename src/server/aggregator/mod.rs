//! The aggregation layer: APIService objects name other API servers that serve group versions.
//!
//! Every replica keeps an index of these objects (`services`), which determines the server for a path. Requests for other
//! servers are forwarded on behalf of their user (`proxy`). Every replica also fetches the discovery documents of these
//! servers (`reports`) and merges them into its own (`catalog`), and does the same with their schemas (`openapi`). The leader
//! checks whether the servers are available (`availability`).

pub mod availability;
mod openapi;
mod proxy;
mod reports;
mod schedule;
pub mod services;

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use kontiki_api::discovery::catalog::{Announcement, Catalog};
use kontiki_pki::Pair;
use kontiki_store::informer::Informer;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use kontiki_resources::Context;
use reports::Reports;

pub use reports::follow;
pub use schedule::Schedule;
use services::{ApiService, Services};

/// Routes requests to aggregated API servers, and merges their discovery documents with ours. Clones share their state.
#[derive(Clone)]
pub struct Aggregator {
    context: Arc<Context>,
    services: Arc<Informer<Services>>,
    reports: Arc<RwLock<Reports>>,
    /// The front proxy client certificate, which makes aggregated API servers trust our user headers.
    identity: Arc<ArcSwap<Pair>>,
    catalog: Arc<ArcSwapOption<CachedCatalog>>,
}

/// The latest catalog, with the generations of the [`Services`] and [`Reports`] that it was built from.
struct CachedCatalog {
    services_generation: u64,
    reports_generation: u64,
    catalog: Arc<Catalog>,
}

impl Aggregator {
    pub fn new(context: Arc<Context>, identity: Pair, stopping: &CancellationToken) -> Aggregator {
        let services = Informer::start(context.replica.store(), stopping);
        let reports = Arc::<RwLock<Reports>>::default();
        let shared_reports = reports.clone();
        context.admission.set_aggregated_discovery(Box::new(move |name| shared_reports.read().discovery(name)));
        Aggregator {
            context,
            services,
            reports,
            identity: Arc::new(ArcSwap::from_pointee(identity)),
            catalog: Arc::default(),
        }
    }

    /// Replaces the client certificate for new connections. Returns whether it has changed.
    pub fn renew(&self, identity: Pair) -> bool {
        let changed = **self.identity.load() != identity;
        if changed {
            self.identity.store(Arc::new(identity));
        }
        changed
    }

    /// Applies all APIService changes up to a revision that the store has reached.
    pub(crate) fn catch_up_to(&self, revision: kontiki_storage::Revision) {
        self.services.catch_up_to(revision);
    }

    /// Returns the aggregated APIService that serves a path, or `None` if the path is served locally.
    pub fn route(&self, path: &str) -> Option<Arc<ApiService>> {
        let service = self.services.read().route(path).cloned()?;
        self.converted_openapi(path).is_none().then_some(service)
    }

    /// Returns all stored APIServices by name, and the generation of the index.
    pub fn services(&self) -> (HashMap<String, Arc<ApiService>>, u64) {
        self.services.catch_up();
        let services = self.services.read();
        (services.by_name.clone(), services.generation)
    }

    /// Returns the discovery catalog of local and aggregated APIs. Rebuilds it if any input has changed.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.services.catch_up();
        let registry = self.context.registry();
        let services = self.services.read();
        let reports = self.reports.read();
        let is_current = |cached: &&Arc<CachedCatalog>| {
            Arc::ptr_eq(cached.catalog.registry(), &registry)
                && cached.services_generation == services.generation
                && cached.reports_generation == reports.generation
        };
        if let Some(cached) = self.catalog.load().as_ref().filter(is_current) {
            return cached.catalog.clone();
        }

        let announcements = services.by_name.values().map(|service| Announcement {
            group: service.group.clone(),
            version: service.version.clone(),
            group_priority: service.group_priority,
            version_priority: service.version_priority,
            remote: service.remote.as_ref().map(|_| reports.discovery(&service.name)),
        });
        let catalog = Arc::new(Catalog::new(registry.clone(), announcements.collect()));
        let cached = CachedCatalog {
            services_generation: services.generation,
            reports_generation: reports.generation,
            catalog: catalog.clone(),
        };
        self.catalog.store(Some(Arc::new(cached)));
        catalog
    }
}
