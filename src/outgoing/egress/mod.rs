//! Egress selection (KEP-1281): how connections reach other networks, directly or through proxies.
//!
//! Every connection to a webhook, kubelet, pod, service, aggregated API server or issuer of tokens begins in
//! [`Egress::dial`]. A replica has one [`Egress`], and hands it to everything that connects.
//! `configuration` reads `--egress-selector-config-file`, and `konnectivity` speaks the protocol of Konnectivity.
//! `in_process` connects the replica to its own API.

mod configuration;
pub mod in_process;
mod konnectivity;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use kontiki_api::field::go_quote;
use kontiki_base::config::ConfigError;
use kontiki_pki::proxy::http_connect;
use prometheus::{HistogramVec, IntCounterVec};
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::DuplexStream;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::released::{configure, dial, is_configured, is_proxied};
use kontiki_base::metrics::{counters, histograms};
pub use kontiki_pki::proxy::{Duplex, Stream};

/// The head start of the preferred address family in [`dial_either`].
const FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// The time after which an idle connection is probed, as in kube-apiserver. Followed logs and terminals may be silent
/// for hours. Nothing else reveals that their node is gone, and firewalls forget silent connections.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
/// Go's default. With Linux's nine probes, a connection survives a network outage of over two minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Where a server is. `EgressSelectorConfiguration` can give the first two a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Network {
    /// `controlplane`: servers that operators configure by URL, such as webhooks for authentication.
    ControlPlane,
    /// `cluster`: nodes, pods and services.
    Cluster,
    /// Everything else, which is always reached directly.
    Other,
    /// The API of this replica, as `system:apiserver`. Must only be used for requests of the server's own.
    InProcess,
}

/// A proxy that connects to the servers of a network.
enum Proxy {
    /// HTTP over TLS.
    Https {
        /// `host:port`
        authority: String,
        /// The name in the certificate of the proxy.
        name: ServerName<'static>,
        tls: TlsConnector,
    },
    /// HTTP on a Unix domain socket.
    Http(String),
    /// The gRPC protocol of Konnectivity on a Unix domain socket.
    Grpc(String),
}

impl Proxy {
    /// The `protocol` label in metrics.
    fn protocol(&self) -> &'static str {
        match self {
            Proxy::Https { .. } | Proxy::Http(_) => "http_connect",
            Proxy::Grpc(_) => "grpc",
        }
    }

    /// The `transport` label in metrics.
    fn transport(&self) -> &'static str {
        match self {
            Proxy::Https { .. } => "tcp",
            Proxy::Http(_) | Proxy::Grpc(_) => "uds",
        }
    }

    fn address(&self) -> &str {
        match self {
            Proxy::Https { authority, .. } => authority,
            Proxy::Http(socket) | Proxy::Grpc(socket) => socket,
        }
    }
}

/// Opens a replica's outgoing connections. Clones share the configuration. By default, every network is reached directly.
#[derive(Clone, Default)]
pub struct Egress(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The configured networks. Those without a proxy are reached directly, like those that aren't configured.
    networks: OnceLock<HashMap<Network, Option<Proxy>>>,
    /// Takes the connections to [`Network::InProcess`].
    own_api: OnceLock<Sender<DuplexStream>>,
    /// The Unix domain socket that takes all connections.
    socket: Option<PathBuf>,
}

/// The reason for a failed connection, worded as in Go.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ConnectError {
    pub(crate) message: String,
    /// The server was reached, but the TLS handshake failed, for example because one side rejected the other's
    /// certificate.
    pub(crate) tls: bool,
    /// The error of the operating system or of rustls, which commands print instead.
    #[source]
    pub(crate) cause: Option<io::Error>,
}

impl From<String> for ConnectError {
    fn from(message: String) -> ConnectError {
        ConnectError { message, tls: false, cause: None }
    }
}

impl ConnectError {
    fn with_cause(message: String, cause: io::Error) -> ConnectError {
        ConnectError { message, tls: false, cause: Some(cause) }
    }
}

struct Metrics {
    starts: IntCounterVec,
    durations: HistogramVec,
    failures: IntCounterVec,
}

/// By `protocol` (`http_connect` or `grpc`) and `transport` (`tcp` or `uds`). The names are those of kube-apiserver.
static PROXY_METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let labels = ["protocol", "transport"];
    Metrics {
        starts: counters(
            "apiserver_egress_dialer_dial_start_total",
            "Number of attempts to connect through a proxy.",
            &labels,
        ),
        durations: histograms(
            "apiserver_egress_dialer_dial_duration_seconds",
            "Time to connect through a proxy in seconds.",
            vec![0.005, 0.025, 0.1, 0.5, 2.5, 12.5],
            &labels,
        ),
        failures: counters(
            "apiserver_egress_dialer_dial_failure_count",
            "Number of failed attempts by stage: connect (the proxy is not reached) or proxy (it reports an error).",
            &["protocol", "transport", "stage"],
        ),
    }
});
kontiki_base::catalog_metrics!(PROXY_METRICS);

impl Egress {
    /// Returns an egress that connects to this Unix domain socket, whichever host is dialed.
    #[doc(hidden)]
    pub fn to_socket(path: &Path) -> Egress {
        Egress(Arc::new(Shared { socket: Some(path.to_owned()), ..Shared::default() }))
    }

    /// Reads `--egress-selector-config-file`. Must be called once, before anything connects.
    pub fn configure(&self, path: &Path) -> Result<(), ConfigError> {
        let networks = configuration::read(path)?;
        // Prometheus only notices the first failure if the series existed before.
        for proxy in networks.values().flatten() {
            for stage in ["connect", "proxy"] {
                PROXY_METRICS.failures.with_label_values(&[proxy.protocol(), proxy.transport(), stage]);
            }
        }
        let _ = self.0.networks.set(networks);
        Ok(())
    }

    /// Whether the configuration contains a network.
    pub fn is_configured(&self, network: Network) -> bool {
        self.0.networks.get().is_some_and(|networks| networks.contains_key(&network))
    }

    fn proxy(&self, network: Network) -> Option<&Proxy> {
        self.0.networks.get()?.get(&network)?.as_ref()
    }

    /// Whether a network is reached through a proxy, which resolves the names of servers itself.
    pub fn is_proxied(&self, network: Network) -> bool {
        self.proxy(network).is_some()
    }

    /// Connects to `host:port` within the time `limit`.
    pub async fn dial(&self, network: Network, authority: &str, limit: Duration) -> Result<Stream, ConnectError> {
        if network == Network::InProcess {
            return Ok(timeout(limit, self.connect_in_process())
                .await
                .unwrap_or_else(|_| Err("i/o timeout".into()))?);
        }
        if let Some(path) = &self.0.socket {
            let dialed = timeout(limit, UnixStream::connect(path)).await;
            return match dialed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => {
                    Err(ConnectError::with_cause(format!("dial unix {}: {}", path.display(), io_words(&error)), error))
                }
            };
        }
        match self.proxy(network) {
            Some(proxy) => Ok(dial_through(proxy, authority, limit).await?),
            None => dial_directly(authority, limit).await,
        }
    }
}

async fn dial_through(proxy: &Proxy, authority: &str, limit: Duration) -> Result<Stream, String> {
    let protocol = proxy.protocol();
    let transport = proxy.transport();
    let address = proxy.address();
    let began = Instant::now();
    // The `stage` label of a failure: "connect" until the proxy is reached, and then "proxy".
    let mut stage = "connect";
    PROXY_METRICS.starts.with_label_values(&[protocol, transport]).inc();

    let dialing = async {
        match proxy {
            Proxy::Https { authority: address, name, tls } => {
                let stream = dial_directly(address, limit).await.map_err(|error| error.message)?;
                let stream = tls.connect(name.clone(), stream).await.map_err(|error| error.to_string())?;
                stage = "proxy";
                http_connect(stream, authority, None).await
            }
            Proxy::Http(socket) => {
                let stream = UnixStream::connect(socket).await.map_err(|error| io_words(&error))?;
                stage = "proxy";
                http_connect(stream, authority, None).await
            }
            Proxy::Grpc(socket) => {
                let channel = konnectivity::connect(socket).await?;
                stage = "proxy";
                konnectivity::dial(channel, authority).await
            }
        }
    };

    let dialed = timeout(limit, dialing).await.unwrap_or_else(|_| Err("i/o timeout".into()));
    match &dialed {
        Ok(_) => {
            PROXY_METRICS.durations.with_label_values(&[protocol, transport]).observe(began.elapsed().as_secs_f64())
        }
        Err(_) => PROXY_METRICS.failures.with_label_values(&[protocol, transport, stage]).inc(),
    }
    dialed.map_err(|cause| match stage {
        "connect" => format!("dialing proxy {} failed: {cause}", go_quote(address)),
        _ => format!("proxy error from {address} while dialing {authority}: {cause}"),
    })
}

async fn dial_directly(authority: &str, limit: Duration) -> Result<Stream, ConnectError> {
    let host = authority.rsplit_once(':').map_or("", |(host, _)| host);
    let addresses = tokio::net::lookup_host(authority).await;
    let addresses: Vec<SocketAddr> = addresses
        .map_err(|cause| ConnectError::with_cause(format!("dial tcp: lookup {host}: no such host"), cause))?
        .collect();
    let is_v4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (preferred, others) = addresses.into_iter().partition(|address| address.is_ipv4() == is_v4);
    dial_either(preferred, others, limit).await
}

/// Tries the second family of addresses as well, if the first doesn't answer soon (Happy Eyeballs, as in Go).
async fn dial_either(first: Vec<SocketAddr>, second: Vec<SocketAddr>, limit: Duration) -> Result<Stream, ConnectError> {
    let mut first = pin!(dial_in_order(first, limit));
    let second = pin!(dial_in_order(second, limit.saturating_sub(FALLBACK_DELAY).max(limit / 2)));
    let raced = match timeout(FALLBACK_DELAY, &mut first).await {
        Ok(dialed) => Either::Left((dialed, second)),
        Err(_) => select(first, second).await,
    };
    match raced {
        Either::Left((Ok(stream), _)) | Either::Right((Ok(stream), _)) => Ok(stream),
        Either::Left((Err(error), second)) => second.await.map_err(|_| error),
        Either::Right((Err(_), first)) => first.await,
    }
}

/// Tries the addresses in turn, each with an equal share of the time limit. If all fail, returns the first error, as Go does.
async fn dial_in_order(addresses: Vec<SocketAddr>, limit: Duration) -> Result<Stream, ConnectError> {
    let mut first_error = None;
    let limit_per_address = limit / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
    for address in addresses {
        let error = match timeout(limit_per_address, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                set_socket_options(&stream);
                return Ok(Box::new(stream));
            }
            Ok(Err(cause)) => {
                ConnectError::with_cause(format!("dial tcp {address}: connect: {}", io_words(&cause)), cause)
            }
            Err(_) => format!("dial tcp {address}: i/o timeout").into(),
        };
        first_error.get_or_insert(error);
    }
    Err(first_error.unwrap_or_else(|| "dial tcp: no addresses".to_owned().into()))
}

/// Enables `TCP_NODELAY` and keepalive. Errors are ignored, because the connection works without either.
fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL);
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

/// The operating system's error message in Go's format: without the initial capital and the error number.
pub fn io_words(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters.next().map(|first| first.to_lowercase().chain(letters).collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn replicas_do_not_share_their_own_api() {
        let own = Egress::default();
        let other = Egress::default();
        let mut accepted = own.listen();
        let limit = Duration::from_secs(60);
        assert!(own.clone().dial(Network::InProcess, "", limit).await.is_ok() && accepted.try_recv().is_ok());
        assert!(other.dial(Network::InProcess, "", limit).await.is_err());
    }

    #[tokio::test]
    async fn idle_connections_are_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_socket_options(&stream);
        let socket = SockRef::from(&stream);
        assert_eq!((socket.keepalive().unwrap(), socket.tcp_keepalive_time().unwrap()), (true, KEEPALIVE_TIME));
    }

    #[tokio::test]
    async fn second_family_is_tried_while_the_first_drops_packets() {
        let [silent, answering] = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [first, second] = [&silent, &answering].map(|listener| vec![listener.local_addr().unwrap()]);
        // A listener whose queue is full drops further attempts.
        SockRef::from(&silent).listen(0).unwrap();
        let _queued = TcpStream::connect(first[0]).await.unwrap();
        let _stream = dial_either(first, second, Duration::from_secs(3600)).await.ok().unwrap();
        answering.set_nonblocking(true).unwrap();
        answering.accept().unwrap();
    }
}
