//! Translates WebSocket protocols to SPDY for kubelets before Kubernetes 1.36, which only support these protocols over
//! SPDY.
//!
//! Remote commands (`v5.channel.k8s.io`) are translated message by message. Port forwarding sends SPDY frames within
//! WebSocket messages, which only need to be unwrapped.

use std::io;
use std::pin::Pin;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::Peekable;
use futures_util::{SinkExt, Stream, StreamExt};
use http::header::{
    CONNECTION, HeaderName, HeaderValue, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::go_quote;
use kontiki_api::object::Fields;
use kontiki_limits::body::Body;
use kontiki_limits::scheduler;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, split};
use tokio::sync::{Mutex, oneshot};
use tokio_tungstenite::tungstenite::{self, Message};

use super::client::{Backends, Permit};
use super::forward::{add_forwarded_for, without_hops};
use super::metrics::BACKENDS;
use super::spdy::{self, Frame, Writer};
use super::tunnel::no_upgrade;
use super::websocket::{self, Receiver, Sender, Socket};
use super::{ClientRequest, Destination, relay};

const SPDY: HeaderValue = HeaderValue::from_static("SPDY/3.1");
const PROTOCOL_VERSION: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The first version of the remote command protocol that can close individual streams.
const V5: &str = "v5.channel.k8s.io";
/// The remote command protocols offered to kubelets, which choose v4.
const OFFERED: [&str; 5] = [V5, "v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
/// The prefix of WebSocket subprotocols for port forwarding; the SPDY subprotocol follows.
const TUNNEL_PREFIX: &str = "SPDY/3.1+";
const TUNNEL_SUFFIX: &str = ".k8s.io";

/// The first byte of a message is the channel.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// Closes the channel in the second byte.
const CLOSE: u8 = 255;

/// Maximum payload of a message, in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum size of the exit status that a kubelet sends, in bytes.
const MAX_STATUS_BYTES: usize = 64 << 10;

/// The streams that a client requests.
#[derive(Debug, Clone, Copy, Default)]
pub struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// Whether a client requests the remote command protocol that older kubelets don't support.
fn is_command(headers: &HeaderMap) -> bool {
    websocket::offered(headers).is_some_and(|offered| offered.iter().any(|protocol| protocol == V5))
}

/// Whether a client requests port forwarding over a WebSocket.
fn is_tunnel(headers: &HeaderMap) -> bool {
    websocket::offered(headers).is_some_and(|offered| !tunneled(&offered).is_empty())
}

/// The SPDY subprotocols among the offered WebSocket subprotocols.
fn tunneled(offered: &[String]) -> Vec<&str> {
    let within = |protocol: &&str| protocol.ends_with(TUNNEL_SUFFIX);
    offered.iter().filter_map(|protocol| protocol.strip_prefix(TUNNEL_PREFIX)).filter(within).collect()
}

/// Replaces the headers of a WebSocket handshake by those of an upgrade to SPDY.
fn spdy_headers(mut headers: HeaderMap, protocols: &[&str]) -> HeaderMap {
    for name in [SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_EXTENSIONS] {
        headers.remove(name);
    }
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, SPDY);
    headers.remove(PROTOCOL_VERSION);
    for protocol in protocols.iter().filter_map(|protocol| HeaderValue::from_str(protocol).ok()) {
        headers.append(PROTOCOL_VERSION, protocol);
    }
    headers
}

fn speaks_spdy(response: &Response<Incoming>) -> bool {
    let upgrade = response.headers().get(UPGRADE).is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"SPDY/3.1"));
    response.status() == StatusCode::SWITCHING_PROTOCOLS && upgrade
}

impl Backends {
    /// Connects a client to its pod through the kubelet at `target`. `speaks_websockets`: the kubelet supports the
    /// WebSocket protocols of current clients.
    pub async fn stream(
        &self,
        client: ClientRequest,
        target: Destination,
        subresource: &str,
        streams: Streams,
        speaks_websockets: bool,
    ) -> Result<Response<Body>> {
        if websocket::offered(&client.headers).is_some() {
            let handled = if speaks_websockets { "proxied_to_kubelet" } else { "translated_at_apiserver" };
            BACKENDS.websocket_requests.with_label_values(&[handled, subresource]).inc();
        }
        match subresource {
            _ if speaks_websockets => self.upgrade(client, target).await,
            "portforward" if is_tunnel(&client.headers) => self.tunnel_spdy(client, target).await,
            "attach" | "exec" if is_command(&client.headers) => self.translate(client, target, streams),
            _ => self.upgrade(client, target).await,
        }
    }

    /// Unwraps the SPDY connection of port forwarding from its WebSocket.
    async fn tunnel_spdy(&self, mut client: ClientRequest, target: Destination) -> Result<Response<Body>> {
        let count = |code: u16| BACKENDS.tunneled.with_label_values(&[&code.to_string()]).inc();
        let offered = websocket::offered(&client.headers).unwrap_or_default();
        let Some(upgrade) = client.upgrade.take() else {
            return Err(ApiError::bad_request("Upgrade request required"));
        };
        let permit = self.permit(client.long_running)?;
        let mut headers = spdy_headers(client.headers.clone(), &tunneled(&offered));
        add_forwarded_for(&mut headers, client.address);
        let mut response = self.send(target.via, target.request(Method::POST, headers)?).await.map_err(|error| {
            count(500);
            no_upgrade(&error)
        })?;
        count(response.status().as_u16());
        if !speaks_spdy(&response) {
            *response.headers_mut() = without_hops(response.headers());
            return Ok(response.map(|body| relay(body, permit, false)));
        }
        let chosen = response.headers().get(PROTOCOL_VERSION).and_then(|name| name.to_str().ok()).unwrap_or_default();
        let accepted = websocket::accept(&client.headers, &format!("{TUNNEL_PREFIX}{chosen}"))?;
        let backend = hyper::upgrade::on(&mut response);
        let stopping = permit.end.clone();
        scheduler::spawn(async move {
            if let (Some(client), Ok(backend)) = tokio::join!(websocket::open(upgrade), backend) {
                tokio::select! {
                    _ = unwrap(client, TokioIo::new(backend)) => {}
                    () = stopping.cancelled() => {}
                }
            }
            drop::<Permit>(permit);
        });
        Ok(accepted)
    }

    /// Runs a remote command or attaches to a container. As upstream, the WebSocket is opened before the request to the
    /// kubelet, so the client gets the kubelet's errors on the error channel.
    fn translate(&self, mut client: ClientRequest, target: Destination, streams: Streams) -> Result<Response<Body>> {
        let Some(upgrade) = client.upgrade.take() else {
            return Err(ApiError::bad_request("Upgrade request required"));
        };
        let accepted = websocket::accept(&client.headers, V5)?;
        let permit = self.permit(client.long_running)?;
        let request = target.request(Method::POST, spdy_headers(HeaderMap::new(), &OFFERED))?;
        let clients = self.clients();
        let stopping = permit.end.clone();
        scheduler::spawn(async move {
            let Some(client) = websocket::open(upgrade).await else { return };
            let (mut to_client, from_client) = client.split();
            let mut from_client = from_client.peekable();
            // Tells the client that the connection is established.
            let first = if streams.stdout {
                STDOUT
            } else if streams.stderr {
                STDERR
            } else {
                ERROR
            };
            if to_client.send(Message::Binary(Bytes::from(vec![first]))).await.is_err() {
                return;
            }
            let url = target.url();
            let connecting = async {
                match clients.send(target.via, request).await {
                    Ok(response) => connected(response).await,
                    Err(error) => {
                        let why = format!("error sending request: Post {}: {error}", go_quote(&url));
                        Err(ApiError::internal(why))
                    }
                }
            };
            let command = async {
                let kubelet = tokio::select! {
                    kubelet = connecting => kubelet?,
                    () = left(&mut from_client) => return Ok(None),
                };
                run(&mut to_client, &mut from_client, kubelet, streams).await
            };
            let status = tokio::select! {
                status = command => status,
                () = stopping.cancelled() => Err(ApiError::internal("the server stops")),
            };
            let (code, status) = match status {
                Ok(Some(status)) => (200, status),
                // The client has disconnected.
                Ok(None) => return,
                Err(error) => (error.code, error.to_status()),
            };
            BACKENDS.translated.with_label_values(&[&code.to_string()]).inc();
            let mut message = vec![ERROR];
            message.extend(status.to_string().into_bytes());
            let _ = to_client.send(Message::Binary(message.into())).await;
            websocket::close(to_client, from_client.into_inner()).await;
            drop::<Permit>(permit);
        });
        Ok(accepted)
    }
}

/// Sends the payload of WebSocket messages to the backend, and the backend's data to the client in WebSocket messages.
async fn unwrap(client: Socket, backend: TokioIo<Upgraded>) -> io::Result<()> {
    let (mut to_client, mut from_client) = client.split();
    let (mut from_backend, mut to_backend) = split(backend);
    let up = async {
        while let Some(Ok(message)) = from_client.next().await {
            if let Message::Binary(data) = message {
                to_backend.write_all(&data).await?;
                to_backend.flush().await?;
            }
        }
        Ok(())
    };
    let down = async {
        loop {
            let mut piece = BytesMut::with_capacity(CHUNK_BYTES);
            if from_backend.read_buf(&mut piece).await? == 0 {
                return Ok(());
            }
            to_client.send(Message::Binary(piece.freeze())).await.map_err(io::Error::other)?;
        }
    };
    let ended: io::Result<()> = tokio::select! {
        ended = up => ended,
        ended = down => ended,
    };
    websocket::close(to_client, from_client).await;
    ended
}

/// Resolves when the client disconnects, unless it sends data for the kubelet first. Its pings are answered meanwhile.
async fn left(from_client: &mut Peekable<impl Stream<Item = tungstenite::Result<Message>> + Unpin>) {
    loop {
        let has_data = match Pin::new(&mut *from_client).peek().await {
            Some(Ok(message)) => message.is_binary() || message.is_text(),
            _ => return,
        };
        if has_data {
            std::future::pending::<()>().await;
        }
        from_client.next().await;
    }
}

/// Returns the SPDY connection to a kubelet, or the kubelet's error.
async fn connected(mut response: Response<Incoming>) -> Result<Upgraded> {
    if speaks_spdy(&response) {
        let upgraded = hyper::upgrade::on(&mut response).await;
        return upgraded.map_err(|error| ApiError::internal(format!("unable to upgrade connection: {error}")));
    }
    let body = http_body_util::Limited::new(response.into_body(), MAX_STATUS_BYTES).collect().await;
    let text = body.map(|body| body.to_bytes()).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    Err(ApiError::internal(format!("unable to upgrade connection: {}", text.trim())))
}

/// Copies data between a WebSocket and a SPDY connection until the command has ended. Returns the exit status from the
/// kubelet, or `None` if the client disconnected earlier.
async fn run(
    to_client: &mut Sender,
    from_client: &mut Peekable<Receiver>,
    kubelet: Upgraded,
    streams: Streams,
) -> Result<Option<Value>> {
    let wanted = [
        (ERROR, "error", true),
        (STDIN, "stdin", streams.stdin),
        (STDOUT, "stdout", streams.stdout),
        (STDERR, "stderr", streams.stderr && !streams.tty),
        (RESIZE, "resize", streams.tty),
    ];
    // The stream ID of the n-th entry is 2n + 1.
    let open: Vec<(u8, &str)> =
        wanted.iter().filter(|(.., wanted)| *wanted).map(|(channel, name, _)| (*channel, *name)).collect();
    let stream_of = |channel: u8| {
        let at = open.iter().position(|(open, _)| *open == channel)?;
        Some(2 * at as u32 + 1)
    };
    let (mut from_kubelet, to_kubelet) = split(TokioIo::new(kubelet));
    let writer = Mutex::new(Writer::new(to_kubelet));
    let lost = |error: io::Error| ApiError::internal(format!("error reading from the kubelet: {error}"));
    for (channel, name) in &open {
        let stream = stream_of(*channel).unwrap_or_default();
        writer.lock().await.open(stream, "streamtype", name).await.map_err(lost)?;
    }
    // Kubelets drop data that arrives before they have accepted the stream.
    let (taken, all_taken) = oneshot::channel::<()>();
    let up = async {
        let _ = all_taken.await;
        while let Some(Ok(message)) = from_client.next().await {
            let data = match message {
                Message::Binary(data) => data,
                Message::Text(text) => text.into(),
                // Reading on completes the closing handshake.
                _ => continue,
            };
            let (channel, data, last) = match *data {
                [CLOSE, channel] => (channel, &[][..], true),
                [channel, ref data @ ..] => (channel, data, false),
                [] => continue,
            };
            let Some(stream) = stream_of(channel).filter(|_| matches!(channel, STDIN | RESIZE)) else { continue };
            if writer.lock().await.data(stream, data, last).await.is_err() {
                // The other direction reports the error.
                std::future::pending::<()>().await;
            }
        }
    };
    let down = async {
        let mut taken = Some(taken);
        let mut replies = 0;
        let mut running: Vec<u32> = [ERROR, STDOUT, STDERR].into_iter().filter_map(stream_of).collect();
        let mut status = Vec::new();
        while !running.is_empty() {
            let ended = match spdy::read(&mut from_kubelet).await {
                Ok(Frame::Reply) => {
                    replies += 1;
                    if replies == open.len()
                        && let Some(taken) = taken.take()
                    {
                        let _ = taken.send(());
                    }
                    None
                }
                Ok(Frame::Data { stream, length, last }) => {
                    let channel = open.get(stream as usize / 2).map_or(CLOSE, |(channel, _)| *channel);
                    let mut left = length;
                    while left > 0 {
                        let piece = piece(&mut from_kubelet, channel, &mut left).await?;
                        match channel {
                            ERROR if status.len() < MAX_STATUS_BYTES => status.extend_from_slice(&piece[1..]),
                            STDOUT | STDERR => {
                                to_client.send(Message::Binary(piece)).await.map_err(io::Error::other)?
                            }
                            _ => {}
                        }
                    }
                    last.then_some(stream)
                }
                Ok(Frame::Reset { stream }) => Some(stream),
                Ok(Frame::Ping(id)) => {
                    writer.lock().await.pong(id).await?;
                    None
                }
                Ok(Frame::GoAway) => break,
                Ok(Frame::Other) => None,
                // The kubelet may disconnect after it has sent the exit status.
                Err(_) if !status.is_empty() => break,
                Err(error) => return Err(error),
            };
            running.retain(|stream| Some(*stream) != ended);
        }
        Ok(status)
    };
    tokio::select! {
        () = up => Ok(None),
        status = down => status.map(|status| Some(ended(&status))).map_err(lost),
    }
}

/// Reads the next part of a data frame and converts it to a message for the client.
async fn piece(from: &mut ReadHalf<TokioIo<Upgraded>>, channel: u8, left: &mut usize) -> io::Result<Bytes> {
    let length = (*left).min(CHUNK_BYTES);
    let mut piece = BytesMut::with_capacity(length + 1);
    piece.put_u8(channel);
    let read = from.take(length as u64).read_buf(&mut piece).await?;
    if read == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    *left -= read;
    Ok(piece.freeze())
}

/// Converts the kubelet's output on the error stream to the client's status. Since v4 of the protocol it is a Status
/// object, in earlier versions it is text.
fn ended(written: &[u8]) -> Value {
    match serde_json::from_slice::<Value>(written) {
        Ok(status) if !status.text_at(&["status"]).is_empty() => status,
        _ if written.is_empty() => json!({"metadata": {}, "status": "Success"}),
        _ => ApiError::internal(String::from_utf8_lossy(written)).to_status(),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};

    use super::*;

    #[test]
    fn only_protocols_that_older_kubelets_lack_are_translated() {
        let headers = |protocols: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
            headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
            headers
        };
        for (protocols, command, tunnel) in [
            ("v5.channel.k8s.io", true, false),
            ("v5.channel.k8s.io, v4.channel.k8s.io", true, false),
            ("v4.channel.k8s.io", false, false),
            ("SPDY/3.1+portforward.k8s.io", false, true),
            ("portforward.k8s.io", false, false),
        ] {
            let headers = headers(protocols);
            assert_eq!((is_command(&headers), is_tunnel(&headers)), (command, tunnel), "{protocols}");
        }
        assert!(!is_command(&HeaderMap::new()));
    }

    #[tokio::test]
    async fn disconnect_is_noticed_until_the_client_sends_data() {
        let ping = || Ok(Message::Ping(Bytes::new()));
        left(&mut stream::iter([ping(), ping()]).peekable()).await;
        let mut sent = stream::iter([ping(), Ok(Message::binary(vec![STDIN]))]).peekable();
        assert!(left(&mut sent).now_or_never().is_none());
        assert!(sent.next().await.unwrap().unwrap().is_binary());
    }

    #[test]
    fn exit_status_is_returned_to_the_client() {
        let failed = json!({"status": "Failure", "reason": "NonZeroExitCode", "message": "exit 3"});
        assert_eq!(ended(failed.to_string().as_bytes()), failed);
        assert_eq!(ended(b"").text_at(&["status"]), "Success");
        assert_eq!(ended(b"no").text_at(&["message"]), "Internal error occurred: no");
    }
}
