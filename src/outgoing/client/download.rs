//! Downloads: requests without a body whose response a client may read slowly or not at all, such as pod logs.
//!
//! Konnectivity carries all connections to an agent in one stream, so a connection that isn't read blocks the others. With
//! HTTP/2, the connection is always read, and flow control holds the server back. Each download has its own connection, so
//! it never waits for the window or the stream limit of another download.
//!
//! This module uses h2 directly. A kubelet sends a frame for each log line, and h2 needs about 256 bytes for each unread
//! frame. hyper can't take frames from h2 without opening the window.

use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::stream;
use h2::{Ping, PingPong, RecvStream};
use http::header::{HOST, HeaderValue};
use http::uri::Authority;
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::Connection;
use hyper_util::rt::TokioIo;
use kontiki_limits::body::{Body, BoxError};
use kontiki_limits::scheduler;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tower_service::Service;

use super::{BackendStream, ConnectError, Connector, MAX_HEADER_BYTES, MAX_HEADERS, Route, SendError, headers};
use crate::egress::Duplex;

/// The flow control window, which is the most that is buffered for a paused reader.
const WINDOW_BYTES: u32 = 256 << 10;
const MAX_CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of bytes that h2 decodes before its frames are collected.
const READ_BYTES: usize = 8 << 10;
/// Memory that h2 may use for small frames before it ends the connection. Enough for several reads of one-byte frames.
const SMALL_FRAME_BUDGET_BYTES: usize = 1 << 20;
/// Together, these notice a dead server within 45 seconds, as kube-apiserver does. TCP keepalive ends at a proxy.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_secs(30);

/// The next frame of a body. The end is an explicit `None`, so that a closed channel can't pass for a complete body.
type NextFrame = Result<Option<Frame<Bytes>>, BoxError>;

#[derive(Debug, thiserror::Error)]
#[error("the download failed")]
enum DownloadError {
    Connect(#[from] ConnectError),
    Http1(#[from] hyper::Error),
    Http2(#[source] h2::Error),
    Io(#[from] io::Error),
}

impl From<h2::Error> for DownloadError {
    fn from(error: h2::Error) -> DownloadError {
        match error.get_io().map(io::Error::kind) {
            // h2 reports a closed connection as a broken pipe, and Go as EOF.
            Some(io::ErrorKind::BrokenPipe) => DownloadError::Io(io::ErrorKind::UnexpectedEof.into()),
            _ => DownloadError::Http2(error),
        }
    }
}

/// A client for downloads from HTTPS servers. It falls back to HTTP/1.1.
pub struct Downloader {
    connector: Connector,
}

impl Downloader {
    pub fn new(route: Route, mut tls: ClientConfig, connect_timeout: Duration) -> Downloader {
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Downloader { connector: Connector::new(route, tls, connect_timeout) }
    }

    /// Creates a downloader with the settings of [`Connector::for_webhooks`], except that all servers are offered HTTP/2.
    pub(crate) fn from_webhook_connector(connector: Connector) -> Downloader {
        Downloader { connector: Connector { tls: connector.local_tls.clone(), ..connector } }
    }

    /// Sends a request on a new connection, which closes when the response body is dropped.
    pub async fn send(&self, request: Request<()>) -> Result<Response<Body>, SendError> {
        let response = self.connect_and_send(request).await;
        response.map_err(|error| SendError::new(&error, matches!(error, DownloadError::Connect(_))))
    }

    async fn connect_and_send(&self, request: Request<()>) -> Result<Response<Body>, DownloadError> {
        let stream = self.connector.clone().call(request.uri().clone()).await?;
        if stream.connected().is_negotiated_h2() {
            send_http2(TokioIo::new(stream), request).await
        } else {
            send_http1(stream, request).await
        }
    }
}

/// Converts the body of any other response to the type that downloads have.
pub fn remote_body(body: Incoming) -> Body {
    Body::Remote(Box::pin(body.map_err(BoxError::from)))
}

async fn send_http1(stream: BackendStream, mut request: Request<()>) -> Result<Response<Body>, DownloadError> {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    if let Some(host) = uri.authority.and_then(|authority| HeaderValue::from_str(authority.as_str()).ok()) {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    *request.uri_mut() = uri.path_and_query.map(Uri::from).unwrap_or_default();
    let mut request = request.map(|()| Empty::<Bytes>::new());
    headers::normalize(&mut request);

    let mut builder = hyper::client::conn::http1::Builder::new();
    builder
        .title_case_headers(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEADER_BYTES as usize);
    let (mut sender, connection) = builder.handshake(stream).await?;
    scheduler::spawn(connection);
    let response = sender.send_request(request).await?;
    Ok(response.map(remote_body))
}

/// Sends a request, and spawns a task that drives the connection and feeds the response body.
async fn send_http2(stream: impl Duplex + 'static, mut request: Request<()>) -> Result<Response<Body>, DownloadError> {
    headers::default_user_agent(request.headers_mut(), "Go-http-client/2.0");
    // In HTTP/2, the authority replaces the Host header.
    if let Some(host) = request.headers_mut().remove(HOST) {
        let mut uri = request.uri().clone().into_parts();
        uri.authority = Authority::try_from(host.as_bytes()).ok().or(uri.authority);
        *request.uri_mut() = Uri::from_parts(uri).map_err(io::Error::other)?;
    }

    let (reader, writer) = tokio::io::split(stream);
    let has_received = Arc::new(AtomicBool::new(false));
    let reader = PacedReader { reader, must_yield: false, has_received: has_received.clone() };
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .data_frame_budget(SMALL_FRAME_BUDGET_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .enable_push(false);
    let (sender, mut connection) = builder.handshake::<_, Bytes>(tokio::io::join(reader, writer)).await?;
    let (response, _) = sender.ready().await?.send_request(request, true)?;
    let pings = connection.ping_pong().expect("a new connection has a ping handle");

    let (head_sender, head) = oneshot::channel();
    let (frame_sender, frames) = mpsc::channel(1);
    scheduler::spawn(async move {
        let receive = async {
            match response.await.map(Response::into_parts) {
                Ok((head, body)) => {
                    let _ = head_sender.send(Ok(head));
                    receive_body(body, &frame_sender).await;
                }
                Err(error) => drop(head_sender.send(Err(error))),
            }
        };
        let drive = async {
            tokio::select! {
                _ = connection => {}
                () = until_unresponsive(pings, &has_received) => {}
            }
            // The connection is dropped now, which fails an incomplete response after its last data.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = frame_sender.closed() => {}
            () = receive => {}
            () = drive => {}
        }
    });

    let head = head.await.map_err(io::Error::other)??;
    let frames = stream::try_unfold(frames, |mut frames| async move {
        let frame = frames.recv().await.ok_or("the download was canceled")??;
        Ok::<_, BoxError>(frame.map(|frame| (frame, frames)))
    });
    Ok(Response::from_parts(head, Body::Remote(Box::pin(StreamBody::new(frames)))))
}

/// Collects data as it arrives, and opens the window as the reader takes the data.
async fn receive_body(mut body: RecvStream, frames: &mpsc::Sender<NextFrame>) {
    let mut unread = BytesMut::new();
    let trailers = loop {
        tokio::select! {
            biased;
            data = body.data() => match data {
                Some(Ok(data)) => unread.extend_from_slice(&data),
                Some(Err(error)) => break Err(error),
                None => break body.trailers().await,
            },
            Ok(slot) = frames.reserve(), if !unread.is_empty() => {
                let chunk = take_chunk(&mut unread);
                // If the stream has failed, the next read reports it.
                let _ = body.flow_control().release_capacity(chunk.len());
                slot.send(Ok(Some(Frame::data(chunk))));
            }
        }
    };

    // Sending only fails if the reader has left.
    while !unread.is_empty() {
        let _ = frames.send(Ok(Some(Frame::data(take_chunk(&mut unread))))).await;
    }
    let end = match trailers {
        Ok(Some(trailers)) => {
            let _ = frames.send(Ok(Some(Frame::trailers(trailers)))).await;
            Ok(None)
        }
        Ok(None) => Ok(None),
        Err(error) => Err(error.into()),
    };
    let _ = frames.send(end).await;
}

/// Copies the next chunk, so that neither the chunk nor an idle download keeps a large buffer alive.
fn take_chunk(unread: &mut BytesMut) -> Bytes {
    let chunk = Bytes::copy_from_slice(&unread[..unread.len().min(MAX_CHUNK_BYTES)]);
    unread.advance(chunk.len());
    if unread.is_empty() {
        *unread = BytesMut::new();
    }
    chunk
}

/// Resolves when the server neither answers a ping nor sends anything else. On a slow link, the answer queues behind data.
async fn until_unresponsive(mut pings: PingPong, has_received: &AtomicBool) {
    loop {
        sleep(PING_INTERVAL).await;
        has_received.store(false, Ordering::Relaxed);
        let mut pong = pin!(pings.ping(Ping::opaque()));
        while timeout(PING_TIMEOUT, &mut pong).await.is_err() {
            if !has_received.swap(false, Ordering::Relaxed) {
                return;
            }
        }
    }
}

/// A reader that yields after each read of at most [`READ_BYTES`], so that frames don't pile up within h2.
struct PacedReader<R> {
    reader: R,
    must_yield: bool,
    /// Set by each read, and cleared by [`until_unresponsive`].
    has_received: Arc<AtomicBool>,
}

impl<R: AsyncRead + Unpin> AsyncRead for PacedReader<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut limited = ReadBuf::uninit(&mut space[..buffer.remaining().min(READ_BYTES)]);
        ready!(Pin::new(&mut self.reader).poll_read(cx, &mut limited))?;
        buffer.put_slice(limited.filled());
        self.must_yield = true;
        self.has_received.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use h2::{Reason, SendStream};
    use tokio::task::JoinHandle;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    struct Download {
        body: Body,
        server_body: SendStream<Bytes>,
        server: JoinHandle<()>,
    }

    /// Starts a download from a server that hangs after `lifetime`.
    async fn start(lifetime: Duration) -> Download {
        let (near, far) = tokio::io::duplex(1 << 20);
        let response = tokio::spawn(send_http2(near, Request::get("https://node/logs").body(()).unwrap()));
        let mut connection = h2::server::handshake(far).await.unwrap();
        let (_, mut respond) = connection.accept().await.unwrap().unwrap();
        let server_body = respond.send_response(Response::new(()), false).unwrap();
        let server = tokio::spawn(async move {
            if timeout(lifetime, connection.accept()).await.is_err() {
                std::future::pending::<()>().await;
            }
        });
        Download { body: response.await.unwrap().unwrap().into_body(), server_body, server }
    }

    #[tokio::test(start_paused = true)]
    async fn paused_download_of_tiny_frames_survives() {
        let mut download = start(2 * HOUR).await;
        for _ in 0..20_000 {
            download.server_body.send_data(Bytes::from_static(b"\n"), false).unwrap();
        }
        download.server_body.send_data(vec![0; 1_000_000].into(), true).unwrap();
        sleep(HOUR).await;
        assert_eq!(download.body.collect().await.unwrap().to_bytes().len(), 1_020_000);
    }

    #[tokio::test(start_paused = true)]
    async fn reset_is_an_error_whatever_its_code() {
        for reason in [Reason::NO_ERROR, Reason::CANCEL, Reason::INTERNAL_ERROR] {
            let mut download = start(HOUR).await;
            download.server_body.send_reset(reason);
            assert!(download.body.collect().await.is_err(), "{reason}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_server_is_an_error() {
        let download = start(Duration::from_secs(100)).await;
        assert!(timeout(HOUR, download.body.collect()).await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_closes_when_the_reader_leaves() {
        let download = start(HOUR).await;
        drop(download.body);
        timeout(HOUR, download.server).await.unwrap().unwrap();
    }
}
