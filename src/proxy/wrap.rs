//! A backend's byte stream within WebSocket messages: pod logs, and the SPDY connection of port forwarding.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::frames::{self, BINARY, ClientReader, TEXT};
use super::pump::{End, Outcome, Output, Protocol};

/// The size of kube-apiserver's log messages. Clients may reject much larger ones.
const MAX_LOG_MESSAGE_BYTES: usize = 2048;

/// What the WebSocket carries. Only port forwarding passes client data to the backend.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Logs,
    Base64Logs,
    PortForward,
}

/// The [`Protocol`] that wraps the backend's bytes in WebSocket messages, and unwraps the client's.
pub struct WebSocketWrapper {
    content: Content,
    client: ClientReader,
}

impl WebSocketWrapper {
    pub fn new(content: Content) -> WebSocketWrapper {
        WebSocketWrapper { content, client: ClientReader::default() }
    }

    fn write_message(&self, data: &[u8], output: &mut Output) {
        match self.content {
            Content::Base64Logs => frames::write(&mut output.to_client, TEXT, &[STANDARD.encode(data).as_bytes()]),
            Content::Logs | Content::PortForward => frames::write(&mut output.to_client, BINARY, &[data]),
        }
    }
}

impl Protocol for WebSocketWrapper {
    fn start(&mut self, output: &mut Output) -> Result<(), End> {
        // An empty message tells the client that the connection is established, even if there are no logs yet.
        if self.content != Content::PortForward {
            self.write_message(&[], output);
        }
        Ok(())
    }

    fn client_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        self.client.push(data);
        while let Some(piece) = self.client.next_data(&mut output.to_client)? {
            if self.content == Content::PortForward {
                output.to_backend.extend_from_slice(&piece.payload);
            }
        }
        Ok(())
    }

    fn backend_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        let max_bytes = if self.content == Content::PortForward { usize::MAX } else { MAX_LOG_MESSAGE_BYTES };
        for message in data.chunks(max_bytes) {
            self.write_message(message, output);
        }
        Ok(())
    }

    fn finish(&mut self, end: &End, output: &mut Output) -> Outcome {
        // Port forwarding has no regular end other than the client leaving.
        let is_complete = matches!(end, End::BackendClosed) && self.content != Content::PortForward;
        if is_complete {
            frames::write_close(&mut output.to_client, CloseCode::Normal);
            Outcome::Complete
        } else {
            frames::write_close(&mut output.to_client, CloseCode::Error);
            Outcome::FailureReported
        }
    }
}
