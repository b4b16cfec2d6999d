//! WebSockets that tungstenite runs. The server doesn't use them, because tungstenite copies each frame.

use std::pin::pin;

use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, Stream, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kontiki_limits::scheduler;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

use crate::pump::CLOSE_TIMEOUT;

pub type Socket = WebSocketStream<TokioIo<Upgraded>>;
pub type Sender = SplitSink<Socket, Message>;
pub type Receiver = SplitStream<Socket>;

const READ_BUFFER_BYTES: usize = 4 << 10;
/// Maximum size of a client's message, in bytes.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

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
