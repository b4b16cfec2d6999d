//! Egress selection (KEP-1281): how connections reach other networks, directly or through proxies.
//!
//! Every connection to a webhook, kubelet, pod, service, aggregated API server or issuer of tokens begins in [`dial`].
//! `configuration` reads `--egress-selector-config-file`, and `konnectivity` speaks the protocol of Konnectivity.
//! `in_process` connects this process to its own API.

mod configuration;
pub mod in_process;
mod konnectivity;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use kontiki_api::field::go_quote;
use kontiki_base::config::ConfigError;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts};
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::credentials::proxy::http_connect;

pub use crate::credentials::proxy::{Duplex, Stream};
use kontiki_base::metrics::add;

/// The time after which an idle connection is probed, as in kube-apiserver. Followed logs and terminals may be silent
/// for hours. Nothing else tells that their node is gone, and firewalls forget silent connections.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Where a server is. `EgressSelectorConfiguration` can give the first two a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Network {
    /// `controlplane`: servers that operators configure by URL, such as webhooks for authentication.
    ControlPlane,
    /// `cluster`: nodes, pods and services.
    Cluster,
    /// Everything else, which is always reached directly.
    Other,
    /// The API of this process, as `system:apiserver`. Must only be used for requests of the server's own.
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
    /// The protocol and the transport, as metrics name them, and the address.
    fn labels(&self) -> [&str; 3] {
        match self {
            Proxy::Https { authority, .. } => ["http_connect", "tcp", authority],
            Proxy::Http(socket) => ["http_connect", "uds", socket],
            Proxy::Grpc(socket) => ["grpc", "uds", socket],
        }
    }
}

/// The configured networks. Those without a proxy are reached directly, like those that aren't configured.
static NETWORKS: OnceLock<HashMap<Network, Option<Proxy>>> = OnceLock::new();

struct Metrics {
    starts: IntCounterVec,
    durations: HistogramVec,
    failures: IntCounterVec,
}

/// By `protocol` (`http_connect` or `grpc`) and `transport` (`tcp` or `uds`). The names are those of kube-apiserver.
static PROXIED: LazyLock<Metrics> = LazyLock::new(|| {
    let name = |name| format!("apiserver_egress_dialer_dial_{name}");
    let (labels, buckets) = (["protocol", "transport"], vec![0.005, 0.025, 0.1, 0.5, 2.5, 12.5]);
    let durations = HistogramOpts::new(name("duration_seconds"), "Time to connect through a proxy in seconds.");
    Metrics {
        starts: add(IntCounterVec::new(
            Opts::new(name("start_total"), "Number of attempts to connect through a proxy."),
            &labels,
        )),
        durations: add(HistogramVec::new(durations.buckets(buckets), &labels)),
        failures: add(IntCounterVec::new(
            Opts::new(
                name("failure_count"),
                "Number of failed attempts by stage: connect (the proxy is not reached) or proxy (it reports an error).",
            ),
            &["protocol", "transport", "stage"],
        )),
    }
});

/// Reads `--egress-selector-config-file`. Must be called before anything connects.
pub fn configure(path: &Path) -> Result<(), ConfigError> {
    let networks = configuration::read(path)?;
    // Prometheus only notices the first failure if the series existed before.
    for proxy in networks.values().flatten() {
        let [protocol, transport, _] = proxy.labels();
        for stage in ["connect", "proxy"] {
            PROXIED.failures.with_label_values(&[protocol, transport, stage]);
        }
    }
    // A process has one configuration.
    let _ = NETWORKS.set(networks);
    Ok(())
}

/// Whether the configuration contains a network.
pub fn is_configured(network: Network) -> bool {
    NETWORKS.get().is_some_and(|networks| networks.contains_key(&network))
}

fn proxy(network: Network) -> Option<&'static Proxy> {
    NETWORKS.get()?.get(&network)?.as_ref()
}

/// Whether a network is reached through a proxy, which resolves the names of servers itself.
pub fn is_proxied(network: Network) -> bool {
    proxy(network).is_some()
}

/// Connects to `host:port` within the time `limit`. Errors are worded like those of Go.
pub async fn dial(network: Network, authority: &str, limit: Duration) -> Result<Stream, String> {
    if network == Network::InProcess {
        return timeout(limit, in_process::connect()).await.unwrap_or_else(|_| Err("i/o timeout".into()));
    }
    let Some(proxy) = proxy(network) else { return dial_directly(authority, limit).await };
    let [protocol, transport, address] = proxy.labels();
    let (began, mut stage) = (Instant::now(), "connect");
    PROXIED.starts.with_label_values(&[protocol, transport]).inc();
    let dialing = async {
        match proxy {
            Proxy::Https { authority: address, name, tls } => {
                let stream = tls.connect(name.clone(), dial_directly(address, limit).await?).await;
                let stream = stream.map_err(|error| error.to_string())?;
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
        Ok(_) => PROXIED.durations.with_label_values(&[protocol, transport]).observe(began.elapsed().as_secs_f64()),
        Err(_) => PROXIED.failures.with_label_values(&[protocol, transport, stage]).inc(),
    }
    dialed.map_err(|why| match stage {
        "connect" => format!("dialing proxy {} failed: {why}", go_quote(address)),
        _ => format!("proxy error from {address} while dialing {authority}: {why}"),
    })
}

/// Tries the addresses of a host in order. If all fail, the first error is returned, as in Go.
async fn dial_directly(authority: &str, limit: Duration) -> Result<Stream, String> {
    let host = authority.rsplit_once(':').map_or("", |(host, _)| host);
    let addresses = tokio::net::lookup_host(authority).await;
    let addresses: Vec<SocketAddr> = addresses.map_err(|_| format!("dial tcp: lookup {host}: no such host"))?.collect();
    let mut first = None;
    let each = limit / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
    for address in addresses {
        let why = match timeout(each, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                prepare(&stream);
                return Ok(Box::new(stream));
            }
            Ok(Err(error)) => format!("connect: {}", io_words(&error)),
            Err(_) => "i/o timeout".into(),
        };
        first.get_or_insert_with(|| format!("dial tcp {address}: {why}"));
    }
    Err(first.unwrap_or_else(|| "dial tcp: no addresses".into()))
}

/// Sets the socket options. A connection works without them, too.
fn prepare(stream: &TcpStream) {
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
    async fn idle_connections_are_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        prepare(&stream);
        let socket = SockRef::from(&stream);
        assert_eq!((socket.keepalive().unwrap(), socket.tcp_keepalive_time().unwrap()), (true, KEEPALIVE_TIME));
    }
}
