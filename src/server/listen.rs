//! The listener: accepts TCP connections, runs the TLS handshake and serves HTTP.
//!
//! The entry points return boxed futures, because the body of an `async fn` is compiled in the crate that polls it. The whole
//! request path would otherwise be compiled in `kontiki-replica`, which the dev profile doesn't optimize.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, HeaderValue};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_auth::Peer;
pub use kontiki_base::daemon::listen::{bind, bind_dual_stack};
use kontiki_limits::connections::{Connection, Connections, Slot};
use kontiki_limits::liveness::MAX_PAUSE_SECONDS;
use kontiki_limits::scheduler;
use kontiki_limits::woken::WhenWoken;
use kontiki_proxy::websocket;
use kontiki_virtual_ip::clients::{CHECK_BYTES, CHECK_NAME, Clients, Entry};
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::chunks::WholeEvents;
use super::coalesce::{Coalesced, SMALL_BUFFER_BYTES};
use super::goaway::ConfirmedGoaway;
use super::handle::handle_tracked;
use super::health;
use super::large_headers::{self, HeaderBlocks};
use super::outgoing::{Outgoing, Tracked};
use super::socket::Socket;
use super::target::{HYPER_HEAD_BYTES, HYPER_HEADERS, Targets, Tickets};
use crate::metrics::METRICS;
use crate::operations::Handlers;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// An idle connection is closed after this time, as by kube-apiserver.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// An HTTP/2 client gets a ping after this time without a request.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// hyper's own timeout ignores the data ahead of the ping, so it is set beyond all timeouts of `limits::liveness`.
const PING_TIMEOUT: Duration = Duration::from_secs(2 * MAX_PAUSE_SECONDS);
/// How long a connection that the connection limits have evicted (`Connection::leave`) may take to close gracefully.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that clients have to send a request that they may have begun before the shutdown: the first one on a
/// connection, or any one in HTTP/1, which can't announce the end of a connection otherwise.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// HTTP/2 flow control windows: unread bytes of a request, and of all requests of a connection.
const STREAM_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 2 << 20;
/// Buffered bytes of a response that the client has not taken yet.
const SEND_BUFFER: usize = 64 << 10;
const TLS_RECORD_BYTES: usize = 16 << 10;
/// Maximum number of connections of this process to itself.
const MAX_OWN_CONNECTIONS: usize = 1000;

/// Accepts connections until the server stops. Connections that are queued at that point are accepted too, since their
/// clients consider them established. They need free sockets, and [`Connections::closed`] takes all of these: call it only
/// after this function has returned.
///
/// Connections to a virtual IP are recorded in `clients`.
#[inline(never)]
pub fn serve(
    handlers: Handlers,
    listener: TcpListener,
    tls: Arc<ArcSwap<ServerConfig>>,
    max_streams: u32,
    connections: Connections,
    clients: Vec<Arc<Clients>>,
) -> BoxFuture<'static, ()> {
    Box::pin(accept_clients(handlers, listener, tls, max_streams, connections, clients))
}

async fn accept_clients(
    handlers: Handlers,
    listener: TcpListener,
    tls: Arc<ArcSwap<ServerConfig>>,
    max_streams: u32,
    connections: Connections,
    clients: Vec<Arc<Clients>>,
) {
    LazyLock::force(&large_headers::REJECTED);
    kontiki_base::tasks::spawn(
        "closes unread connections",
        &handlers.server.stopping,
        connections.clone().end_unread(),
    );
    let guard = crate::memory::guard_sockets(handlers.server.clone(), connections.clone());
    kontiki_base::tasks::spawn("measures socket buffers", &handlers.server.stopping, guard);
    let start_connection = |stream: TcpStream, address: SocketAddr, socket| {
        let local = stream.local_addr().ok().map(|local| local.ip());
        let is_local = local == Some(address.ip());
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let slot = connections.enter(socket, address.ip(), is_local);
        let handlers = handlers.clone();
        let tls = TlsAcceptor::from(handlers.server.certificate.config_at(local, tls.load_full()));
        let entry = Clients::enter_any(&clients, &stream, address, &slot.connection);
        slot.connection.clone().spawn(connection(handlers, tls, stream, entry, address, max_streams, slot));
    };
    loop {
        let next = async { Some((connections.socket().await?, listener.accept().await)) };
        let Some(Some((socket, accepted))) = handlers.server.stopping.run_until_cancelled(next).await else { break };
        match accepted {
            Ok((stream, address)) => start_connection(stream, address, socket),
            Err(error) => {
                // The process is probably out of file descriptors, so an immediate retry would fail again.
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    // The runtime may not have seen the latest connections yet, so accept from the kernel until the queue is empty.
    let Ok(listener) = listener.into_std() else { return };
    let next = || connections.try_socket().and_then(|socket| Some((socket, listener.accept().ok()?)));
    let queued: Vec<_> = std::iter::from_fn(next).collect();
    // At once, because the kernel resets a connection that arrives between the last accept and the close.
    drop(listener);
    for (socket, (stream, address)) in queued {
        if let Ok(stream) = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)) {
            start_connection(stream, address, socket);
        }
    }
}

/// Serves connections of this process to itself, also while it stops: requests in progress may depend on them.
#[inline(never)]
pub fn serve_in_process(
    handlers: Handlers,
    streams: Receiver<DuplexStream>,
    connections: Connections,
) -> BoxFuture<'static, ()> {
    Box::pin(accept_in_process(handlers, streams, connections))
}

async fn accept_in_process(handlers: Handlers, mut streams: Receiver<DuplexStream>, connections: Connections) {
    let permits = Arc::new(Semaphore::new(MAX_OWN_CONNECTIONS));
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    while let Some(stream) = streams.recv().await {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let slot = connections.enter(permit, address.ip(), false);
        let peer = Arc::new(handlers.server.context.authenticator.in_process_peer(address));
        let connection = slot.connection.clone();
        connection.leave_listener();
        connection.spawn(serve_http1(
            handlers.clone(),
            peer,
            stream,
            slot,
            GracefulClose::new(handlers.server.stopping.clone()),
        ));
    }
}

/// Runs the TLS handshake and serves the connection. `entry` is its registration with a virtual IP, if it arrived through one.
async fn connection(
    handlers: Handlers,
    tls: TlsAcceptor,
    stream: TcpStream,
    entry: Option<Entry>,
    address: SocketAddr,
    max_streams: u32,
    slot: Slot,
) {
    let graceful_close = GracefulClose::new(handlers.server.context.dismissal.of_connection());
    // Replicas probe the virtual IP with *checks*. A silent connection to it may be a check, so it isn't a handshake error.
    let mut is_client = entry.is_none();
    // The phases are boxed, so that a connection has the memory of only one of them.
    let accepted = tokio::select! {
        accepted = Box::pin(timeout(HANDSHAKE_TIMEOUT, accept(tls, stream, entry, &slot.connection, &mut is_client))) => accepted,
        () = slot.connection.leave.cancelled() => return,
    };
    let error = match accepted {
        Ok(Ok(None)) => return,
        Ok(Ok(Some(mut stream))) => {
            let tls_buffer_bytes = limit_tls_buffer(&mut stream, &slot.connection);
            let session = stream.get_ref().1;
            let peer = Arc::new(handlers.server.context.authenticator.peer(address, session.peer_certificates()));
            let served = match session.alpn_protocol() {
                Some(b"h2") => {
                    let stream = Coalesced::new(stream, tls_buffer_bytes);
                    Box::pin(serve_http2(handlers, peer, stream, slot, max_streams, graceful_close)).await
                }
                _ => Box::pin(serve_http1(handlers, peer, stream, slot, graceful_close)).await,
            };
            if let Err(error) = served {
                tracing::debug!(%address, %error, "a connection has failed");
            }
            return;
        }
        _ if !is_client => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".into(),
    };
    METRICS.handshake_errors.inc();
    tracing::debug!(%address, error, "a TLS handshake has failed");
}

type Tls = Box<TlsStream<Socket>>;

/// Waits for the first bytes before allocating TLS buffers. `None` for a check by another replica with a virtual IP.
async fn accept(
    tls: TlsAcceptor,
    stream: TcpStream,
    entry: Option<Entry>,
    client: &Arc<Connection>,
    is_client: &mut bool,
) -> io::Result<Option<Tls>> {
    match &entry {
        None => stream.readable().await?,
        Some(entry) if !is_check(&stream).await? => entry.list().await,
        Some(_) => {
            drop(entry);
            // The other replica reports a failure.
            let _ = timeout(HANDSHAKE_TIMEOUT / 4, Box::pin(answer_check(tls, stream))).await;
            return Ok(None);
        }
    }
    *is_client = true;
    Ok(Some(Box::new(tls.accept(Socket::listed(stream, client.clone(), entry)).await?)))
}

/// Limits the TLS send buffer, which a stalled client keeps full. Returns the limit in bytes.
fn limit_tls_buffer(stream: &mut TlsStream<Socket>, client: &Connection) -> usize {
    let (_, session) = stream.get_mut();
    let min_bytes = if session.alpn_protocol() == Some(b"h2") { SMALL_BUFFER_BYTES } else { TLS_RECORD_BYTES };
    let limit = client.max_unsent_bytes().clamp(min_bytes, SEND_BUFFER);
    session.set_buffer_limit(Some(limit));
    limit
}

/// Whether a connection is a virtual IP check: its ClientHello names [`CHECK_NAME`], or it sends nothing, as earlier releases do.
async fn is_check(stream: &TcpStream) -> io::Result<bool> {
    let mut hello = [0; 512];
    let length = stream.peek(&mut hello).await?;
    Ok(length == 0 || hello[..length].windows(CHECK_NAME.len()).any(|name| name == CHECK_NAME.as_bytes()))
}

async fn answer_check(tls: TlsAcceptor, stream: TcpStream) -> io::Result<()> {
    let mut stream = tls.accept(stream).await?;
    stream.read_exact(&mut [0; CHECK_BYTES]).await?;
    stream.write_all(&[b'-'; CHECK_BYTES]).await?;
    stream.shutdown().await
}

/// Runs the requests of an HTTP/2 connection as its tasks.
#[derive(Clone)]
struct RequestExecutor(Arc<Connection>);

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for RequestExecutor {
    #[allow(clippy::redundant_async_block, reason = "drops the request where panics are caught")]
    fn execute(&self, request: F) {
        // Boxed, because the block would have room for two copies, for as long as a watch lasts.
        let request = Box::pin(request);
        self.0.spawn(async move { request.await });
    }
}

async fn serve_http2(
    handlers: Handlers,
    peer: Arc<Peer>,
    stream: Coalesced<Tls>,
    slot: Slot,
    max_streams: u32,
    graceful_close: GracefulClose,
) -> hyper::Result<()> {
    let mut builder = http2::Builder::new(RequestExecutor(slot.connection.clone()));
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(max_streams)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(SEND_BUFFER)
        .max_header_list_size(slot.connection.header_budget().max_bytes as u32)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let client = &slot.connection;
    let io = TokioIo::new(
        ConfirmedGoaway::reporting_pings(stream.clone(), client.traffic().clone())
            .limiting(HeaderBlocks::new(client.header_budget().clone())),
    );
    let handler = service(handlers.clone(), peer, client.clone());
    let handler = service_fn(|request| {
        // As in kube-apiserver, any request counts. Those in progress continue, including watches.
        if handlers.server.goaway_chance > 0.0 && rand::random_bool(handlers.server.goaway_chance) {
            graceful_close.token.cancel();
        }
        handler(request)
    });
    let mut connection = std::pin::pin!(builder.serve_connection(io, handler));
    let must_close = WhenWoken::new(async {
        tokio::select! {
            () = graceful_close.is_due() => {}
            () = client.is_unused(IDLE_TIMEOUT) => {}
            () = client.leave.cancelled() => {}
        }
    });
    tokio::select! {
        biased;
        result = connection.as_mut() => return result,
        // As after a failed read, the client is gone.
        _ = stream.send() => return Ok(()),
        () = must_close => {}
    }
    connection.as_mut().graceful_shutdown();
    let has_left = async {
        client.leave.cancelled().await;
        tokio::time::sleep(LEAVING_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        result = connection.as_mut() => result?,
        _ = stream.send() => return Ok(()),
        () = has_left => return Ok(()),
    }
    Box::pin(handlers.server.stopping.run_until_cancelled(linger(stream.clone(), client))).await;
    Ok(())
}

/// Keeps the socket open until the client closes it, or has had the time to read the last response. The kernel would answer a
/// window update to a closed socket with a reset, and discard the data that it has not sent yet.
async fn linger(mut stream: Coalesced<Tls>, client: &Connection) {
    let mut discarded = tokio::io::sink();
    let closed = timeout(client.traffic().backlog(), tokio::io::copy(&mut stream, &mut discarded));
    client.leave.run_until_cancelled(closed).await;
}

/// Resolves when an HTTP/1 connection has had no request for [`IDLE_TIMEOUT`], and its last response has had the time to arrive.
async fn until_idle(client: &Connection) {
    loop {
        client.is_unused(IDLE_TIMEOUT).await;
        let backlog = client.traffic().backlog();
        if backlog.is_zero() {
            return;
        }
        tokio::time::sleep(backlog).await;
    }
}

async fn serve_http1(
    handlers: Handlers,
    peer: Arc<Peer>,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    slot: Slot,
    graceful_close: GracefulClose,
) -> hyper::Result<()> {
    let mut builder = http1::Builder::new();
    // This timeout would begin while the end of the previous response is still buffered. `until_idle` replaces it.
    builder.header_read_timeout(None);
    // Scripts search responses for headers as Go spells them, such as `Audit-Id`.
    builder.max_buf_size(HYPER_HEAD_BYTES).max_headers(HYPER_HEADERS).title_case_headers(true);
    let client = slot.connection.clone();
    let handler = service(handlers, peer, client.clone());
    let tickets = Tickets::default();
    let closing_handler = service_fn(|mut request| {
        tickets.redeem(&mut request);
        let token = graceful_close.token.clone();
        let client = client.clone();
        let tickets = tickets.clone();
        let responding = handler(request);
        async move {
            let mut response = responding.await?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                client.stays_in_use();
                tickets.keep_until_closed(response.body_mut().header_claim.take());
                let spelling = Box::pin(websocket::header_spelling()).await;
                response.extensions_mut().extend(spelling);
            } else if token.is_cancelled() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, std::convert::Infallible>(WholeEvents::wrap(response))
        }
    });
    let io = TokioIo::new(Targets::of_client(SlottedStream::new(stream, slot), tickets.clone(), &client));
    let mut connection = std::pin::pin!(builder.serve_connection(io, closing_handler).with_upgrades());
    let mut idle = WhenWoken::new(until_idle(&client));
    tokio::select! {
        () = &mut idle => return Ok(()),
        result = connection.as_mut() => return result,
        () = graceful_close.is_due() => {}
    }
    tokio::select! {
        result = connection.as_mut() => return result,
        () = tokio::time::sleep(LAST_REQUEST_TIMEOUT) => connection.as_mut().graceful_shutdown(),
    }
    tokio::select! {
        result = connection => result,
        () = idle => Ok(()),
    }
}

/// The graceful end of a connection: at the shutdown, on an isolated replica, or by `--goaway-chance`.
struct GracefulClose {
    token: CancellationToken,
    /// A new connection gets the time to send its first request.
    not_before: Instant,
}

impl GracefulClose {
    fn new(token: CancellationToken) -> GracefulClose {
        GracefulClose { token, not_before: Instant::now() + LAST_REQUEST_TIMEOUT }
    }

    /// Resolves when the client should be told that the connection closes.
    async fn is_due(&self) {
        self.token.cancelled().await;
        tokio::time::sleep_until(self.not_before).await;
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Tracked>, std::convert::Infallible>> + Send>>;

fn service(
    handlers: Handlers,
    peer: Arc<Peer>,
    client: Arc<Connection>,
) -> impl Fn(Request<Incoming>) -> ResponseFuture {
    move |mut request| {
        let header_claim = large_headers::admit(client.header_budget(), &mut request);
        let handlers = handlers.clone();
        let peer = peer.clone();
        let in_flight = client.begin(health::is_check(request.uri().path()));
        Box::pin(async move {
            in_flight.connection().follow().await;
            let (response, sending, tracker) = handle_tracked(handlers, peer, in_flight.connection(), request).await;
            Ok(response.map(|body| Tracked { body: Outgoing::new(body, in_flight, sending), tracker, header_claim }))
        })
    }
}

/// A stream together with its connection slot. After an upgrade, the tunnel holds both.
struct SlottedStream<S> {
    stream: S,
    leave: Pin<Box<WaitForCancellationFutureOwned>>,
    _slot: Slot,
}

impl<S> SlottedStream<S> {
    fn new(stream: S, slot: Slot) -> SlottedStream<S> {
        let leave = Box::pin(slot.connection.leave.clone().cancelled_owned());
        SlottedStream { stream, leave, _slot: slot }
    }

    /// Pending reads and writes end when the connection is told to close.
    fn abort_if_evicted<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match polled {
            Poll::Pending if self.leave.as_mut().poll(cx).is_ready() => {
                Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
            }
            polled => polled,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SlottedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // One read from the socket may contain thousands of WebSocket pings, each of which is answered.
        ready!(scheduler::poll_proceed(cx));
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.abort_if_evicted(cx, polled)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SlottedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.abort_if_evicted(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.abort_if_evicted(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.abort_if_evicted(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.abort_if_evicted(cx, polled)
    }
}
