//! The functions of the first release that take no [`Egress`]. They share one for the whole process.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

use std::path::Path;
use std::pin::Pin;
use std::sync::LazyLock;
use std::time::Duration;

use hyper::rt::Executor;
use kontiki_base::config::ConfigError;
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_storage::Store;
use rustls::ClientConfig;
use tokio::io::DuplexStream;
use tokio::sync::mpsc::Receiver;

use crate::callouts::{CallError, Callouts, Webhook};
use crate::client::{PooledClient, Route};
use crate::egress::{Egress, Network, Stream};

pub static EGRESS: LazyLock<Egress> = LazyLock::new(Egress::default);

pub fn configure(path: &Path) -> Result<(), ConfigError> {
    EGRESS.configure(path)
}

/// That of the process, if a program has configured it. Its replica must not bypass the proxies.
pub fn configured() -> Option<Egress> {
    let networks = [Network::ControlPlane, Network::Cluster];
    networks.into_iter().any(is_configured).then(|| EGRESS.clone())
}

pub fn is_configured(network: Network) -> bool {
    EGRESS.is_configured(network)
}

pub fn is_proxied(network: Network) -> bool {
    EGRESS.is_proxied(network)
}

pub async fn dial(network: Network, authority: &str, limit: Duration) -> Result<Stream, String> {
    EGRESS.dial(network, authority, limit).await.map_err(|error| error.message)
}

pub fn listen() -> Receiver<DuplexStream> {
    EGRESS.listen()
}

pub fn pooled(
    executor: impl Executor<Pin<Box<dyn Future<Output = ()> + Send>>> + Clone + Send + Sync + 'static,
    network: Network,
    tls: ClientConfig,
    timeout: Duration,
    idle: usize,
    services: Option<Store>,
) -> PooledClient {
    Route { services, ..Route::to(&EGRESS, network) }.pooled(executor, tls, timeout, idle)
}

#[doc(hidden)]
impl Callouts {
    pub fn new(store: Store) -> Callouts {
        Callouts::through(&EGRESS, store)
    }
}

#[doc(hidden)]
impl Webhook {
    pub fn of_kubeconfig(kubeconfig: &Kubeconfig) -> Result<Webhook, CallError> {
        Webhook::through(&EGRESS, kubeconfig)
    }
}
