//! The released `Server` and `Health`.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use kontiki_api::openapi::OpenApi;
use kontiki_audit::Audit;
use kontiki_auth::holders::Site;
use kontiki_auth::impersonate;
use kontiki_base::request::Query;
use kontiki_operations::history;
use kontiki_resources::Context;
use kontiki_server::aggregator::Aggregator;
use kontiki_server::config::Fault;
use kontiki_server::fairness::Fairness;
use kontiki_server::health::PlainResponse;
use kontiki_server::zpages::Pages;
use kontiki_server::{browsers, tls};
use kontiki_storage::{Transaction, View};
use tokio_util::sync::CancellationToken;

/// The shared state of all requests.
///
/// The fields are read when the server is first passed to a function. Requests use their own instances of the caches `openapi`
/// and `impersonation`, and of the two locks.
pub struct Server {
    /// The part of the state that requests on resources need.
    pub context: Arc<Context>,
    /// The group versions that other API servers serve.
    pub aggregator: Aggregator,
    /// The OpenAPI documents of this server's types.
    pub openapi: OpenApi,
    /// Held while documents are generated, so that other requests wait without blocking a thread.
    pub making_openapi: tokio::sync::Mutex<()>,
    /// The advertised address of this replica, `host:port`.
    pub address: String,
    /// The directory with the certificates and keys that all replicas share.
    pub shared_pki: PathBuf,
    /// Serializes the addition of replicas.
    pub joining: tokio::sync::Mutex<()>,
    /// `--allow-faults`.
    pub allowed_faults: std::collections::BTreeSet<Fault>,
    pub impersonation: impersonate::Remembered,
    pub health: Health,
    /// `/statusz` and `/flagz`.
    pub pages: Pages,
    pub audit: Audit,
    pub archive: history::Archive,
    /// The scheduler of priority and fairness.
    pub fairness: Arc<Fairness>,
    /// The share of HTTP/2 requests after which their connection is closed gracefully.
    pub goaway_chance: f64,
    pub browser_headers: browsers::BrowserHeaders,
    pub certificate: Arc<tls::Certificate>,
    /// Cancelled when the server stops: watches end, and connections accept no more requests.
    pub stopping: CancellationToken,
}

impl Server {
    /// Returns an error if the state of this replica has diverged. It must not serve objects then.
    pub fn divergence(&self) -> Option<&'static str> {
        self.internal().divergence()
    }

    /// The server that does the work. It is created on first use.
    pub(crate) fn internal(&self) -> &Arc<kontiki_operations::Server> {
        self.health.server.get_or_init(|| Arc::new(self.to_internal()))
    }

    fn to_internal(&self) -> kontiki_operations::Server {
        let gates = self.context.gates();
        let api = Arc::new(kontiki_server::Server {
            context: self.context.clone(),
            aggregator: self.aggregator.clone(),
            openapi: OpenApi::with_caches(gates, self.context.memory_limit.openapi()),
            making_openapi: Default::default(),
            address: self.address.clone(),
            impersonation: impersonate::Remembered::new(gates),
            health: self.health.lifecycle.clone(),
            streams: Default::default(),
            data_keys: None,
            pages: self.pages.clone(),
            audit: self.audit.clone(),
            fairness: self.fairness.clone(),
            goaway_chance: self.goaway_chance,
            browser_headers: self.browser_headers.clone(),
            certificate: self.certificate.clone(),
            stopping: self.stopping.clone(),
        });
        kontiki_operations::Server {
            api,
            join_url: format!("https://{}", self.address),
            shared_pki: self.shared_pki.clone(),
            joining: Default::default(),
            allowed_faults: self.allowed_faults.clone(),
            status: Default::default(),
            top: Default::default(),
            keys: Default::default(),
            archive: self.archive.clone(),
        }
    }
}

impl Site for Server {
    fn view(&self) -> View {
        self.internal().view()
    }

    fn has_quorum(&self) -> bool {
        self.internal().has_quorum()
    }

    fn now(&self) -> i64 {
        self.internal().now()
    }

    async fn commit(&self, decide: impl Fn(&View) -> Transaction + Send) -> bool {
        self.internal().commit(decide).await
    }
}

/// The lifecycle of the server, as health checks see it. Each flag is set once.
#[derive(Default)]
pub struct Health {
    lifecycle: Arc<kontiki_server::health::Health>,
    /// The result of [`Server::internal`]. It is kept here because `Server` can't gain a private field.
    server: OnceLock<Arc<kontiki_operations::Server>>,
}

impl Health {
    pub fn set_caught_up(&self) {
        self.lifecycle.set_caught_up();
    }

    pub fn set_bootstrapped(&self) {
        self.lifecycle.set_bootstrapped();
    }

    pub fn set_terminating(&self) {
        self.lifecycle.set_terminating();
    }

    /// Whether objects may be served.
    pub fn is_caught_up(&self) -> bool {
        self.lifecycle.is_caught_up()
    }

    /// Waits until objects may be served.
    pub async fn caught_up(&self) {
        self.lifecycle.caught_up().await;
    }

    /// Answers a path below `/livez`, `/readyz` or `/healthz`. Returns `None` if there is no such check. `obstacle` is
    /// the reason why the replica is not up to date, or for `/livez` and `/healthz` why the store is not running.
    pub fn answer(&self, path: &str, query: &Query, obstacle: Option<&'static str>) -> Option<PlainResponse> {
        self.lifecycle.answer(path, query, obstacle)
    }

    /// The result of each check as metrics. `live` and `ready` are the obstacles that `answer` takes.
    pub fn slis(&self, live: Option<&'static str>, ready: Option<&'static str>) -> String {
        self.lifecycle.slis(live, ready)
    }
}
