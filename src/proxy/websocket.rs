//! The WebSocket handshake, and the WebSockets of watches. `pump` runs the WebSockets that lead to a backend.

use std::convert::Infallible;
use std::io::{self, Cursor};
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{Extensions, HeaderMap, HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kontiki_api::error::{ApiError, Result};
use kontiki_limits::body::Body;
use kontiki_limits::rope::Rope;
use kontiki_limits::scheduler;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::frames::{self, BINARY, ClientReader, TEXT};
use super::pump::{self, CLOSE_TIMEOUT, End};
#[allow(deprecated)]
pub use super::released::websocket::{Receiver, Sender, Socket, close, open, serve};
use super::tunnel::is_upgrade;

/// The client of a watch sends only control frames.
const READ_BUFFER_BYTES: usize = 256;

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

/// Returns response extensions that make hyper write `Sec-WebSocket-Accept` instead of `Sec-Websocket-Accept`. Simple clients
/// compare the name with the spelling of RFC 6455.
#[doc(hidden)]
pub async fn header_spelling() -> Extensions {
    static SPELLING: OnceCell<Option<Extensions>> = OnceCell::const_new();
    SPELLING.get_or_init(record_header_spelling).await.clone().unwrap_or_default()
}

/// hyper's type for header spellings is private. The only way to get one is to let hyper parse a message.
async fn record_header_spelling() -> Option<Extensions> {
    const MESSAGE: &[u8] = b"GET / HTTP/1.0\r\n\
        Sec-WebSocket-Accept:\r\nSec-WebSocket-Protocol:\r\nSec-WebSocket-Extensions:\r\n\r\n";

    let recorded = Arc::new(OnceLock::new());
    let recorder = recorded.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        recorder.get_or_init(|| request.into_parts().0.extensions);
        std::future::ready(Ok::<_, Infallible>(Response::new(String::new())))
    });
    let io = TokioIo::new(tokio::io::join(Cursor::new(MESSAGE.to_vec()), tokio::io::sink()));
    let connection = http1::Builder::new().preserve_header_case(true).half_close(true).serve_connection(io, service);
    connection.await.ok()?;
    recorded.get().cloned()
}

/// Sends each message in one frame, until there are no more or the client closes the WebSocket. Ignores the client's messages.
///
/// kube-apiserver never fragments a message, and the Java client fabric8 stalls on a fragment.
#[doc(hidden)]
pub fn send_messages(upgrade: OnUpgrade, is_text: bool, messages: impl Stream<Item = Rope> + Send + 'static) {
    let header = FrameHeader { opcode: if is_text { TEXT } else { BINARY }, ..FrameHeader::default() };
    let messages = messages.boxed();
    scheduler::spawn(async move {
        let Ok(mut client) = upgrade.await.map(TokioIo::new) else { return };
        if let Ok(close_frame) = send_until_closed(&mut client, header, messages).await {
            // Boxed, because every idle watch would have room for this future.
            let _ = Box::pin(timeout(CLOSE_TIMEOUT, pump::close(client, close_frame))).await;
        }
    });
}

/// Sends the messages and answers pings. Returns the last bytes for the client, which end with a close frame.
async fn send_until_closed(
    client: &mut TokioIo<Upgraded>,
    header: FrameHeader,
    mut messages: BoxStream<'static, Rope>,
) -> io::Result<BytesMut> {
    let mut reader = ClientReader::default();
    let mut input = [0; READ_BUFFER_BYTES];
    loop {
        let mut output = BytesMut::new();
        let mut payload = Rope::default();
        tokio::select! {
            message = messages.next() => {
                let Some(message) = message else {
                    frames::write_close(&mut output, CloseCode::Normal);
                    return Ok(output);
                };
                frames::write_header(&mut output, &header, message.remaining() as u64);
                payload = message;
            }
            read = client.read(&mut input) => {
                if answer_input(&mut reader, &input[..read.unwrap_or(0)], &mut output).is_break() {
                    return Ok(output);
                }
            }
        }
        client.write_all_buf(&mut Buf::chain(output, payload)).await?;
        client.flush().await?;
    }
}

/// Answers the client's control frames. Breaks after writing a close frame. Empty `input` is the end of the connection.
fn answer_input(reader: &mut ClientReader, input: &[u8], output: &mut BytesMut) -> ControlFlow<()> {
    reader.push(input);
    let code = loop {
        match reader.next_data(output) {
            Ok(Some(_ignored)) => {}
            Ok(None) if input.is_empty() => break CloseCode::Normal,
            Ok(None) => return ControlFlow::Continue(()),
            Err(End::ClientLeft) => return ControlFlow::Break(()),
            Err(_) => break CloseCode::Protocol,
        }
    };
    frames::write_close(output, code);
    ControlFlow::Break(())
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::protocol::Role;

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
