//! HTTP/2 over mutual TLS: connections to peers and the listener for theirs.
//!
//! A callback (`callback`) differs from other connections only in who opens its socket. The replica passes that socket
//! through its listener's code, so that every check and limit applies to it.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_raft_types::member::PeerTls;
use kontiki_raft_types::trace::Trace;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::coalesce::Coalesced;
use super::connector::Connector;
use super::gate::{CallerCell, Gate, Isolation};
use super::group::Group;
use super::message::KEYS;
use super::slots::{Slot, Slots};
use super::tickets::{self, Tickets};
use super::transport::{
    Body, Caller, Connection, Dialed, HANDSHAKE_FAILED, Handler, OnClose, PeerError, Subject, Ticket, Transport,
};
use super::{tcp, tls};
use crate::model::config::{Config, StartError};
use crate::model::link::GIVE_UP_TIME;
use crate::runtime::metrics::Metrics;

/// How many callbacks may wait for the listener's loop. Further ones fail, and are counted as failed.
const CALLBACK_BACKLOG: usize = 8;
/// Continues the trace of a proposal at the leader. Earlier releases ignore it.
const TRACE_HEADER: &str = "traceparent";
/// The HTTP/2 flow control window of a stream. A connection gets twice as much.
const WINDOW_BYTES: u32 = 4 << 20;
const MAX_FRAME_BYTES: u32 = 256 << 10;

/// The current certificates and the TLS configurations made from them.
struct Credentials {
    tls: PeerTls,
    configs: tls::TlsConfigs,
}

/// The peer of an open connection.
struct VerifiedPeer {
    chain: Vec<CertificateDer<'static>>,
    /// The generation of this replica's certificates when the handshake began.
    generation: u64,
    credentials: watch::Receiver<Credentials>,
}

impl VerifiedPeer {
    fn is_trusted_by(&self, current: &Credentials) -> bool {
        current.tls.generation() == self.generation || current.configs.accepts(&self.chain)
    }

    /// Runs a connection until it ends, or a rotation ends the trust in its peer.
    async fn run_while_trusted(&self, connection: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let mut credentials = self.credentials.clone();
        let is_distrusted = async move { credentials.wait_for(|current| !self.is_trusted_by(current)).await.is_ok() };
        tokio::select! {
            biased;
            ended = connection => ended,
            true = is_distrusted => Err("the peer's certificate is no longer trusted".into()),
        }
    }
}

/// The sources of the sockets that this member serves.
struct Listener {
    port: TcpListener,
    callbacks: tokio::sync::Mutex<mpsc::Receiver<Inbound>>,
}

struct Inbound {
    socket: TcpStream,
    from: SocketAddr,
    /// Whether this replica has opened the socket for its witness.
    is_callback: bool,
}

impl Listener {
    async fn next(&self) -> io::Result<Inbound> {
        let mut callbacks = self.callbacks.lock().await;
        tokio::select! {
            biased;
            Some(callback) = callbacks.recv() => Ok(callback),
            accepted = self.port.accept() => accepted.map(|(socket, from)| Inbound { socket, from, is_callback: false }),
        }
    }
}

/// What the connections of a listener share.
struct Server {
    credentials: watch::Receiver<Credentials>,
    handler: Arc<dyn Handler>,
    isolation: Isolation,
    /// Set on a witness.
    tickets: Option<Tickets>,
    turns: HandshakeTurns,
    metrics: Metrics,
}

/// The production [`Transport`].
pub(crate) struct Http {
    own: Subject,
    /// None for a cluster of one.
    credentials: Option<watch::Sender<Credentials>>,
    listener: Mutex<Option<Arc<Listener>>>,
    callbacks: mpsc::Sender<Inbound>,
    tickets: Tickets,
    connector: Connector,
    /// The runtime of the replica. It drives all connections, whichever task has opened them.
    runtime: Handle,
    isolation: Isolation,
}

impl Http {
    /// Binds the peer address. Connections are accepted once [`Transport::serve`] runs.
    pub(crate) async fn listen(config: &Config) -> Result<Http, StartError> {
        let own = Subject { name: config.name.clone(), is_witness: config.is_witness };
        let credentials = match &config.tls {
            Some(tls) => {
                let configs = tls::TlsConfigs::new(tls, &own)?;
                Some(watch::Sender::new(Credentials { tls: tls.clone(), configs }))
            }
            None => None,
        };
        let (callbacks, opened) = mpsc::channel(CALLBACK_BACKLOG);
        let listener = match config.peer_listen {
            Some(address) => {
                let port = tcp::bind(address, &own).await.map_err(|source| StartError::Listen { address, source })?;
                Some(Arc::new(Listener { port, callbacks: opened.into() }))
            }
            None => None,
        };
        Ok(Http {
            own,
            credentials,
            listener: Mutex::new(listener),
            callbacks,
            tickets: Tickets::default(),
            connector: Connector::default(),
            runtime: Handle::current(),
            isolation: Isolation::default(),
        })
    }

    /// Lets the runtime of the replica drive the connection.
    fn on_runtime<'a, T: 'a>(&'a self, dial: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
        let mut dial = dial.boxed();
        Box::pin(std::future::poll_fn(move |context| {
            let _runtime = self.runtime.enter();
            dial.poll_unpin(context)
        }))
    }

    fn serve_from(
        &self,
        listener: Option<Arc<Listener>>,
        handler: Arc<dyn Handler>,
        metrics: &Metrics,
    ) -> BoxFuture<'static, ()> {
        let (Some(listener), Some(credentials)) = (listener, &self.credentials) else {
            return std::future::pending().boxed();
        };
        let server = Server {
            credentials: credentials.subscribe(),
            handler,
            isolation: self.isolation.clone(),
            tickets: self.own.is_witness.then(|| self.tickets.clone()),
            turns: HandshakeTurns::default(),
            metrics: metrics.clone(),
        };
        accept(listener, Arc::new(server)).boxed()
    }

    /// Opens a connection over `socket`. `tls_override` replaces the current certificates, and `ended` is called when the
    /// connection closes.
    async fn dial(
        &self,
        socket: impl Future<Output = Result<TcpStream, String>>,
        address: &str,
        tls_override: Option<&PeerTls>,
        ended: OnClose,
    ) -> Result<Dialed, String> {
        let Some(credentials) = &self.credentials else {
            return Err("this replica has no peer certificate".into());
        };
        let with_address = |error: io::Error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_) | rustls::Error::Other(_)) => {
                format!("{address}: {HANDSHAKE_FAILED}: {error}")
            }
            _ => format!("{address}: {error}"),
        };
        let socket = socket.await?;
        socket.set_nodelay(true).map_err(with_address)?;
        let socket = Gate::new(socket, self.isolation.clone());
        let received = socket.received();
        let name = tls::server_name().map_err(|error| error.to_string())?;
        let generation = credentials.borrow().tls.generation();
        let client = match tls_override {
            Some(tls) => tls::TlsConfigs::new(tls, &self.own).map_err(|error| error.to_string())?.client,
            None => credentials.borrow().configs.client.clone(),
        };
        let stream = TlsConnector::from(client).connect(name, socket).await.map_err(with_address)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let certificate = chain.first().ok_or_else(|| format!("{address} has no certificate"))?;
        let subject = tls::subject(certificate).map_err(|error| format!("{address}: {error}"))?;
        let peer = VerifiedPeer { chain, generation, credentials: credentials.subscribe() };
        tcp::keep_alive(stream.get_ref().0.socket(), &subject).map_err(with_address)?;

        let group = Group::new();
        let stream = Coalesced::new(stream);
        let (sender, connection) = hyper::client::conn::http2::Builder::new(group.clone())
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            // Longer than the interval of a sleeping witness's keepalives, so that its metered link carries no pings.
            .keep_alive_interval(GIVE_UP_TIME)
            .keep_alive_timeout(GIVE_UP_TIME)
            .handshake(TokioIo::new(stream.clone()))
            .await
            .map_err(|error| format!("{address}: {error}"))?;
        let task =
            tokio::spawn(async move { ended(peer.run_while_trusted(group.run(connection, stream)).await.err()) })
                .abort_handle();
        Ok(Dialed { address: address.to_owned(), subject, connection: Arc::new(Outgoing { sender, task, received }) })
    }
}

impl Transport for Http {
    fn connect<'a>(&'a self, address: &'a str, ended: OnClose) -> BoxFuture<'a, Result<Dialed, String>> {
        self.on_runtime(self.dial(self.connector.connect(address), address, None, ended))
    }

    fn connect_with<'a>(&'a self, address: &'a str, tls: Option<&'a PeerTls>) -> BoxFuture<'a, Result<Dialed, String>> {
        self.on_runtime(self.dial(self.connector.connect(address), address, tls, Box::new(drop)))
    }

    fn call_back<'a>(&'a self, address: &'a str, ticket: Ticket) -> BoxFuture<'a, Result<(), String>> {
        self.on_runtime(async move {
            let permit = self.callbacks.try_reserve().map_err(|_| "this replica isn't accepting connections")?;
            let mut socket = self.connector.connect(address).await?;
            tickets::present(&mut socket, ticket).await.map_err(|error| error.to_string())?;
            let from = socket.peer_addr().map_err(|error| error.to_string())?;
            permit.send(Inbound { socket, from, is_callback: true });
            Ok(())
        })
    }

    fn await_callback<'a>(
        &'a self,
        ticket: Ticket,
        address: &'a str,
        tls: Option<&'a PeerTls>,
        ended: OnClose,
    ) -> BoxFuture<'a, Result<Dialed, String>> {
        let socket = self.tickets.issue(ticket).map(|socket| socket.map_err(|error| error.to_string()));
        self.on_runtime(self.dial(socket, address, tls, ended))
    }

    fn renew(&self, tls: &PeerTls) -> Result<bool, StartError> {
        let Some(current) = &self.credentials else { return Ok(false) };
        if current.borrow().tls == *tls {
            return Ok(false);
        }
        current.send_replace(Credentials { tls: tls.clone(), configs: tls::TlsConfigs::new(tls, &self.own)? });
        Ok(true)
    }

    fn isolate(&self, until: Instant) {
        self.isolation.extend(until);
    }

    fn serve(&self, handler: Arc<dyn Handler>, metrics: &Metrics) -> BoxFuture<'static, ()> {
        self.serve_from(self.listener.lock().take(), handler, metrics)
    }

    fn serve_while_starting(&self, handler: Arc<dyn Handler>, metrics: &Metrics) -> BoxFuture<'static, ()> {
        self.serve_from(self.listener.lock().clone(), handler, metrics)
    }
}

struct Outgoing {
    sender: SendRequest<Body>,
    task: AbortHandle,
    received: Arc<AtomicU64>,
}

impl Connection for Outgoing {
    fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    fn abort(&self) {
        self.task.abort();
    }

    fn send(
        &self,
        path: &'static str,
        trace: Option<Trace>,
        body: Body,
    ) -> BoxFuture<'_, Result<Response<Body>, PeerError>> {
        let mut sender = self.sender.clone();
        let unreachable = |error: &dyn ToString| PeerError::Unreachable(error.to_string());
        async move {
            sender.ready().await.map_err(|error| unreachable(&error))?;
            let mut request = Request::post(path);
            if let Some(trace) = trace {
                request = request.header(TRACE_HEADER, trace.to_string());
            }
            let request = request.body(body).map_err(|error| unreachable(&error))?;
            match sender.try_send_request(request).await {
                Ok(response) => Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync())),
                // hyper returns the request only if it was never sent.
                Err(error) if error.message().is_some() => Err(unreachable(error.error())),
                Err(error) => Err(PeerError::Lost(error.into_error().to_string())),
            }
        }
        .boxed()
    }
}

/// Accepts connections from peers, and serves each in a task of its own.
async fn accept(listener: Arc<Listener>, server: Arc<Server>) {
    let slots = Slots::new(server.metrics.peer_connections_dropped.clone());
    let mut connections = JoinSet::new();
    loop {
        match listener.next().await {
            Ok(inbound) => {
                let from = inbound.from;
                let slot = slots.enter(from.ip());
                let id = slot.id();
                let server = server.clone();
                let task = connections.spawn(async move {
                    if let Err(error) = serve_connection(inbound, &server, &slot).await {
                        tracing::debug!(%from, error, "a peer connection has ended");
                    }
                });
                slots.set_task(id, task);
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a peer connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Lets one TLS handshake compute at a time. Anybody can start handshakes, and they share their threads with heartbeats.
#[derive(Default)]
struct HandshakeTurns(tokio::sync::Mutex<()>);

impl HandshakeTurns {
    /// Waits for a turn before each poll of the handshake, so that a slow client holds none.
    async fn run<F: Future>(&self, handshake: F) -> F::Output {
        let mut handshake = pin!(handshake);
        loop {
            let turn = self.0.lock().await;
            tokio::task::yield_now().await;
            if let Poll::Ready(done) = futures_util::poll!(&mut handshake) {
                return done;
            }
            drop(turn);
            // The handshake has registered this task's waker, so this sleeps until its socket is ready.
            futures_util::pending!();
        }
    }
}

async fn serve_connection(inbound: Inbound, server: &Server, slot: &Slot) -> Result<(), String> {
    let deadline = Instant::now() + GIVE_UP_TIME;
    let Inbound { mut socket, is_callback, .. } = inbound;
    if let Some(tickets) = &server.tickets {
        let left = timeout_at(deadline, tickets.divert(socket)).await.map_err(|error| error.to_string())?;
        let Some(left) = left.map_err(|error| error.to_string())? else { return Ok(()) };
        socket = left;
    }

    socket.set_nodelay(true).map_err(|error| error.to_string())?;
    let caller_cell = CallerCell::default();
    let exhausted = server.metrics.peer_rations_exhausted.clone();
    let socket = Gate::rationed(socket, server.isolation.clone(), caller_cell.clone(), exhausted);
    let credentials = server.credentials.clone();
    let generation = credentials.borrow().tls.generation();
    let tls = TlsAcceptor::from(credentials.borrow().configs.server.clone());
    let stream = timeout_at(deadline, server.turns.run(tls.accept(socket))).await;
    let stream = stream.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let subject = tls::subject(chain.first().ok_or("there is no certificate")?).map_err(|error| error.to_string())?;
    // A callback bypasses the site's firewall, so it must not admit anybody else, such as a removed replica.
    if is_callback && !subject.is_witness {
        return Err(format!("a callback is only for a witness, but the certificate is for {subject}"));
    }
    tcp::keep_alive(stream.get_ref().0.socket(), &subject).map_err(|error| error.to_string())?;
    let peer = Arc::new(VerifiedPeer { chain, generation, credentials });
    let guarded = peer.clone();
    let caller = caller_cell.get_or_init(|| Arc::new(Caller::new(subject))).clone();
    slot.authenticated(&caller);

    let handler = server.handler.clone();
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let handler = handler.clone();
        let caller = caller.clone();
        // The connection closes only shortly after a rotation ends the trust. No keys may be handed out meanwhile.
        let is_refused = request.uri().path() == KEYS && !peer.is_trusted_by(&peer.credentials.borrow());
        async move {
            if is_refused {
                return Err("the caller is no longer trusted");
            }
            let (head, body) = request.into_parts();
            let body = body.map_err(io::Error::other).boxed_unsync();
            let trace = head.headers.get(TRACE_HEADER).and_then(|header| Trace::parse(header.to_str().ok()?));
            Ok(handler.handle(&caller, head.uri.path(), trace.map(|(trace, _)| trace), body).await)
        }
    });
    let group = Group::new();
    let stream = Coalesced::new(stream);
    let connection = hyper::server::conn::http2::Builder::new(group.clone())
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .max_frame_size(MAX_FRAME_BYTES)
        .max_concurrent_streams(1024)
        // A leader cancels heartbeats that took too long. This must not count as a rapid reset attack.
        .max_pending_accept_reset_streams(1024)
        .serve_connection(TokioIo::new(stream.clone()), service);
    guarded.run_while_trusted(group.run(connection, stream)).await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_handshakes() {
        let turns = Arc::new(HandshakeTurns::default());
        let done = Arc::new(AtomicUsize::new(0));
        let mut handshakes = JoinSet::new();
        let silent = turns.clone();
        handshakes.spawn(async move { silent.run(std::future::pending()).await });
        for _ in 0..20 {
            let turns = turns.clone();
            let done = done.clone();
            handshakes.spawn(async move { turns.run(async { done.fetch_add(1, Relaxed) }).await });
        }
        let heartbeat = tokio::spawn(async move { done.load(Relaxed) });
        assert!(heartbeat.await.unwrap() <= 1);
        for _ in 0..20 {
            handshakes.join_next().await.unwrap().unwrap();
        }
    }
}
