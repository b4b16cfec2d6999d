//! The WebSocket handshake, and the WebSockets of watches. `pump` runs the WebSockets that lead to a backend.

use std::pin::pin;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, Stream, StreamExt};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kontiki_api::error::{ApiError, Result};
use kontiki_limits::body::Body;
use kontiki_limits::scheduler;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

use super::pump::CLOSE_TIMEOUT;
use super::tunnel::is_upgrade;

pub type Socket = WebSocketStream<TokioIo<Upgraded>>;
pub type Sender = SplitSink<Socket, Message>;
pub type Receiver = SplitStream<Socket>;

const READ_BUFFER_BYTES: usize = 4 << 10;
/// Maximum size of a client's message, in bytes.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// The subprotocols that a client offers, or `None` if the request isn't a WebSocket handshake.
pub fn offered(headers: &HeaderMap) -> Option<Vec<String>> {
    let is_websocket = headers.get(UPGRADE).is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));
    (is_websocket && is_upgrade(headers)).then(|| {
        let values = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
        let names = values.flat_map(|value| value.split(',')).map(str::trim);
        names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
    })
}

/// The response that completes the WebSocket handshake (RFC 6455, section 4.2.2).
pub fn accept(headers: &HeaderMap, protocol: &str) -> Result<Response<Body>> {
    let is_version_13 = headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version == "13");
    let key = headers.get(SEC_WEBSOCKET_KEY).filter(|_| is_version_13);
    let key =
        key.ok_or_else(|| ApiError::bad_request("the WebSocket handshake has no key, or its version is not 13"))?;

    let mut response = Response::new(Body::full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    for (name, value) in
        [(SEC_WEBSOCKET_ACCEPT, &*derive_accept_key(key.as_bytes())), (SEC_WEBSOCKET_PROTOCOL, protocol)]
    {
        if let Some(value) = HeaderValue::from_str(value).ok().filter(|value| !value.is_empty()) {
            response_headers.insert(name, value);
        }
    }
    Ok(response)
}

/// Opens the server side of the WebSocket, or returns `None` if the client has disconnected.
pub async fn open(upgrade: OnUpgrade) -> Option<Socket> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_message_size(Some(MAX_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_MESSAGE_BYTES));
    Some(WebSocketStream::from_raw_socket(TokioIo::new(upgrade.await.ok()?), Role::Server, Some(config)).await)
}

/// Opens a WebSocket and sends messages to the client, until there are no more or the client closes the WebSocket. Ignores
/// all messages from the client, except the closing handshake.
pub fn serve(upgrade: OnUpgrade, messages: impl Stream<Item = Message> + Send + 'static) {
    scheduler::spawn(async move {
        let Some(socket) = open(upgrade).await else { return };
        let (mut to_client, mut from_client) = socket.split();
        let mut messages = pin!(messages.map(Ok));
        let closed = async { while let Some(Ok(_)) = from_client.next().await {} };
        tokio::select! {
            _ = to_client.send_all(&mut messages) => {}
            () = closed => {}
        }
        close(to_client, from_client).await;
    });
}

/// Sends a close frame, and waits for the client's. Shuts down our side of the connection in between, because some clients
/// read until EOF and never reply.
pub async fn close<S>(mut sender: SplitSink<WebSocketStream<S>, Message>, receiver: SplitStream<WebSocketStream<S>>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let normal = CloseFrame { code: CloseCode::Normal, reason: Utf8Bytes::default() };
    let close = async {
        sender.send(Message::Close(Some(normal))).await.ok()?;
        let mut socket = sender.reunite(receiver).ok()?;
        socket.get_mut().shutdown().await.ok()?;
        while let Some(Ok(_)) = socket.next().await {}
        Some(())
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn connection_ends_before_the_client_answers_the_closing_handshake() {
        let (mut client, server) = tokio::io::duplex(1 << 10);
        let (sender, receiver) = WebSocketStream::from_raw_socket(server, Role::Server, None).await.split();
        let closing = tokio::spawn(close(sender, receiver));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [0x88, 2, 0x03, 0xe8]);
        assert!(!closing.is_finished());
    }
}
