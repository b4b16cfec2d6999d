//! HTTP client with a connection pool. Its error messages are worded like those of Go's HTTP client, which kubectl's users
//! search for.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::PROXY_AUTHORIZATION;
use http::{Request, Uri};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::rt::{Executor, ReadBufCursor};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_api::time::Time;
use kontiki_limits::scheduler;
use kontiki_storage::Store;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{AlertDescription, CertificateError, ClientConfig};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::egress::{Network, Stream, dial, io_words};
use super::services::resolve;
use crate::credentials::proxy::{Origin, Proxy};

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of bytes that are buffered ahead of the reader.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The body of a request: streamed from the client, or created by this server.
pub type Outgoing = Either<Incoming, Full<Bytes>>;
/// Pools connections by scheme, host and port.
pub type PooledClient = Client<Connector, Outgoing>;

/// `network` decides whether connections lead through a proxy. `timeout` applies to the connection and the TLS handshake
/// separately. Up to `idle` idle connections are kept per host. With `services`, service names (`NAME.NAMESPACE.svc`) are
/// resolved from that store. `executor` runs the connections.
pub fn pooled(
    executor: impl Executor<Pin<Box<dyn Future<Output = ()> + Send>>> + Clone + Send + Sync + 'static,
    network: Network,
    tls: ClientConfig,
    timeout: Duration,
    idle: usize,
    services: Option<Store>,
) -> PooledClient {
    Route { services, ..Route::to(network) }.pooled(executor, tls, timeout, idle)
}

/// How connections reach servers.
#[derive(Clone)]
pub struct Route {
    pub network: Network,
    /// Resolves the names of services.
    pub services: Option<Store>,
    /// Replaces the proxy of the environment.
    pub proxy: Option<Proxy>,
    /// Replaces the host as the name that certificates must have.
    pub server_name: Option<String>,
}

impl Route {
    pub fn to(network: Network) -> Route {
        Route { network, services: None, proxy: None, server_name: None }
    }

    /// See [`pooled`].
    pub fn pooled(
        self,
        executor: impl Executor<Pin<Box<dyn Future<Output = ()> + Send>>> + Clone + Send + Sync + 'static,
        tls: ClientConfig,
        timeout: Duration,
        idle: usize,
    ) -> PooledClient {
        Client::builder(executor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(idle)
            .http1_max_buf_size(READ_BUFFER_BYTES)
            .build(Connector { route: self, tls: Arc::new(tls).into(), timeout })
    }

    /// Adds the credentials for a proxy that forwards this request.
    pub fn authorize<B>(&self, request: &mut Request<B>) {
        let server = Origin::of(request.uri());
        let proxy = self.proxy(server).ok().flatten().filter(|proxy| proxy.forwards(server));
        if let Some(value) = proxy.and_then(Proxy::authorization) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
    }

    /// The store, and the name and namespace of the service that a host names.
    fn service<'h>(&self, host: &'h str) -> Option<(&Store, (&'h str, &'h str))> {
        self.services.as_ref().zip(host.strip_suffix(".svc")?.split_once('.'))
    }

    /// Services are reached without a proxy, which could not resolve their names.
    fn proxy(&self, server: Origin<'_>) -> Result<Option<&Proxy>, String> {
        match self.network == Network::InProcess || self.service(server.host).is_some() {
            true => Ok(None),
            false => Proxy::select(self.proxy.as_ref(), server),
        }
    }

    /// The `host:port` to connect to. The name of a service is resolved to one of its endpoints.
    fn endpoint(&self, server: Origin<'_>) -> Result<String, String> {
        match self.service(server.host) {
            _ if self.network == Network::InProcess => Ok(server.host.to_owned()),
            Some((store, (name, namespace))) => {
                resolve(&store.view(), namespace, name, server.port).map_err(|e| e.message)
            }
            None => Ok(server.authority()),
        }
    }
}

/// Opens connections for the pool.
#[derive(Clone)]
pub struct Connector {
    route: Route,
    tls: TlsConnector,
    timeout: Duration,
}

impl Connector {
    async fn connect(&self, uri: &Uri) -> Result<BackendStream, ConnectError> {
        let server = Origin::of(uri);
        let proxy = self.route.proxy(server).map_err(ConnectError::dial)?;
        let stream = self.dial(server, proxy).await.map_err(ConnectError::dial)?;
        if !server.is_secure || self.route.network == Network::InProcess {
            let is_forwarded = proxy.is_some_and(|proxy| proxy.forwards(server));
            return Ok(BackendStream { io: TokioIo::new(stream), is_forwarded });
        }
        let host = self.route.server_name.as_deref().unwrap_or(server.host);
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| ConnectError::dial(format!("tls: {host} is not a valid server name")))?;
        match timeout(self.timeout, self.tls.connect(name, stream)).await {
            Ok(Ok(stream)) => Ok(BackendStream { io: TokioIo::new(Box::new(stream)), is_forwarded: false }),
            Ok(Err(error)) => Err(ConnectError { message: tls_words(&error), tls: true }),
            Err(_) => Err(ConnectError::dial("net/http: TLS handshake timeout".into())),
        }
    }

    async fn dial(&self, server: Origin<'_>, proxy: Option<&Proxy>) -> Result<Stream, String> {
        let Some(proxy) = proxy else {
            return dial(self.route.network, &self.route.endpoint(server)?, self.timeout).await;
        };
        let stream = dial(self.route.network, &proxy.authority(), self.timeout).await;
        let opening = proxy.open(stream.map_err(|why| format!("proxyconnect tcp: {why}"))?, &self.tls, server);
        timeout(self.timeout, opening).await.unwrap_or_else(|_| Err("proxyconnect tcp: i/o timeout".into()))
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = BackendStream;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<BackendStream, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(&uri).await })
    }
}

/// A connection to a backend, with or without TLS.
pub struct BackendStream {
    io: TokioIo<Stream>,
    /// It ends at a proxy, which needs whole URLs.
    is_forwarded: bool,
}

impl Connection for BackendStream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl hyper::rt::Read for BackendStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        // hyper skips any number of informational responses.
        ready!(scheduler::poll_proceed(cx));
        match ready!(Pin::new(&mut self.io).poll_read(cx, buffer)) {
            // Many servers close TLS without `close_notify`. As in Go, that ends a response without a length. hyper notices
            // if any other is cut off.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

impl hyper::rt::Write for BackendStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// The reason for a failed connection.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ConnectError {
    message: String,
    /// The backend was reached, but the TLS handshake failed, for example because one side rejected the other's
    /// certificate.
    tls: bool,
}

impl ConnectError {
    fn dial(message: String) -> ConnectError {
        ConnectError { message, tls: false }
    }
}

/// The reason for a missing response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct SendError {
    /// The connection could not be established, so the request was not sent.
    pub connecting: bool,
    pub tls: bool,
    /// The backend closed the connection without a response.
    pub closed: bool,
    message: String,
}

impl From<&hyper_util::client::legacy::Error> for SendError {
    fn from(error: &hyper_util::client::legacy::Error) -> SendError {
        let mut sent =
            SendError { connecting: error.is_connect(), tls: false, closed: false, message: error.to_string() };
        let mut cause: Option<&(dyn Error + 'static)> = error.source();
        while let Some(error) = cause {
            sent.message = error.to_string();
            if let Some(error) = error.downcast_ref::<ConnectError>() {
                sent.tls = error.tls;
                break;
            }
            if let Some(error) = error.downcast_ref::<io::Error>() {
                sent.closed = error.kind() == io::ErrorKind::UnexpectedEof;
                sent.message = if sent.closed { "EOF".into() } else { format!("read: {}", io_words(error)) };
                break;
            }
            if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_incomplete_message) {
                (sent.closed, sent.message) = (true, "EOF".into());
                break;
            }
            cause = error.source();
        }
        sent
    }
}

fn certificate_words(error: &CertificateError) -> String {
    let date = |time: &UnixTime| Time::from_unix(i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
    match error {
        CertificateError::NotValidForNameContext { expected, presented } => {
            let (host, is_address) = (expected.to_str(), matches!(expected, ServerName::IpAddress(_)));
            let (before, after) = if is_address { ("IpAddress(", ")") } else { ("DnsName(\"", "\")") };
            let names = presented.iter().filter_map(|name| name.strip_prefix(before)?.strip_suffix(after));
            let names = names.collect::<Vec<_>>().join(", ");
            match (names.is_empty(), is_address) {
                (true, true) => {
                    format!("cannot validate certificate for {host} because it doesn't contain any IP SANs")
                }
                (true, false) => format!("certificate is not valid for any names, but wanted to match {host}"),
                (false, _) => format!("certificate is valid for {names}, not {host}"),
            }
        }
        CertificateError::ExpiredContext { time, not_after } => {
            let (now, end) = (date(time), date(not_after));
            format!("certificate has expired or is not yet valid: current time {now} is after {end}")
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            let (now, begin) = (date(time), date(not_before));
            format!("certificate has expired or is not yet valid: current time {now} is before {begin}")
        }
        CertificateError::Other(why) => why.to_string(),
        error => error.to_string(),
    }
}

fn tls_words(error: &io::Error) -> String {
    let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return if error.kind() == io::ErrorKind::UnexpectedEof { "EOF".into() } else { io_words(error) };
    };
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "tls: failed to verify certificate: x509: certificate signed by unknown authority".into()
        }
        rustls::Error::InvalidCertificate(error) => {
            format!("tls: failed to verify certificate: x509: {}", certificate_words(error))
        }
        rustls::Error::InvalidMessage(_) => "tls: first record does not look like a TLS handshake".into(),
        rustls::Error::PeerIncompatible(_)
        | rustls::Error::AlertReceived(
            AlertDescription::HandshakeFailure
            | AlertDescription::ProtocolVersion
            | AlertDescription::InsufficientSecurity,
        ) => format!(
            "tls: {error} (versions before TLS 1.2, and cipher suites with CBC, RC4, 3DES or without ECDHE, are refused on \
             purpose)"
        ),
        error => format!("tls: {error}"),
    }
}
