//! Guards pass the frames of a remote command through, and add a failure status if the exit status is missing.

use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, OpCode};

use super::ERROR;
use super::status::failure_status;
use crate::frames;
use crate::pump::{End, Outcome, Output, Protocol};
use crate::spdy::{self, Kind};

/// client-go opens the error stream first, in every protocol version.
const ERROR_STREAM: u32 = 1;

/// Guards a command whose client and kubelet both speak SPDY.
#[derive(Default)]
pub struct SpdyGuard {
    backend: spdy::Decoder,
    /// The exit status has begun to arrive. That is enough, because clients reject incomplete JSON.
    has_status: bool,
}

impl Protocol for SpdyGuard {
    fn client_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        output.to_backend.extend_from_slice(data);
        Ok(())
    }

    fn backend_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        self.backend.push(data);
        while let Some(frame) = self.backend.next_frame().map_err(End::BackendFailed)? {
            let ends_error_stream = match frame.kind() {
                Kind::Data { stream: ERROR_STREAM, last } => {
                    self.has_status |= !frame.payload.is_empty();
                    last
                }
                Kind::Reset { stream: ERROR_STREAM } | Kind::GoAway => true,
                _ => false,
            };
            if ends_error_stream && !self.has_status {
                return Err(End::BackendClosed);
            }
            frame.write(&mut output.to_client);
        }
        Ok(())
    }

    fn finish(&mut self, end: &End, output: &mut Output) -> Outcome {
        if self.has_status {
            return Outcome::Complete;
        }
        spdy::write_data(&mut output.to_client, ERROR_STREAM, &failure_status(end), true);
        Outcome::FailureReported
    }
}

/// Guards a command whose client and kubelet both speak WebSocket.
#[derive(Default)]
pub struct WebSocketGuard {
    client: frames::Decoder,
    backend: frames::Decoder,
    /// The client has part of a message, so no other message can be inserted.
    is_in_message: bool,
    /// The channel of the backend's current message.
    channel: Option<u8>,
    /// The status has arrived, or the client has closed the WebSocket, which is how v4 clients end their input.
    may_end: bool,
}

impl WebSocketGuard {
    /// Tracks the backend's current message, and notices the exit status.
    fn observe_data(&mut self, piece: &frames::Piece) {
        let mut content = &piece.payload[..];
        if self.channel.is_none() {
            self.channel = content.split_off_first().copied();
        }
        self.may_end |= self.channel == Some(ERROR) && !content.is_empty();

        self.is_in_message = !piece.ends_message();
        if !self.is_in_message {
            self.channel = None;
        }
    }
}

impl Protocol for WebSocketGuard {
    fn client_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        output.to_backend.extend_from_slice(data);
        self.client.push(data);
        while let Some(piece) = self.client.next_piece().map_err(End::InvalidInput)? {
            self.may_end |= piece.frame.header.opcode == frames::CLOSE;
        }
        Ok(())
    }

    fn backend_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End> {
        self.backend.push(data);
        while let Some(piece) = self.backend.next_piece().map_err(End::BackendFailed)? {
            match piece.frame.header.opcode {
                OpCode::Data(_) => self.observe_data(&piece),
                frames::CLOSE if !self.may_end => return Err(End::BackendClosed),
                OpCode::Control(_) => {}
            }
            piece.write(&mut output.to_client);
        }
        Ok(())
    }

    fn finish(&mut self, end: &End, output: &mut Output) -> Outcome {
        if self.is_in_message {
            return Outcome::Abort;
        }
        if self.may_end {
            return Outcome::Complete;
        }
        frames::write(&mut output.to_client, frames::BINARY, &[&[ERROR], &failure_status(end)]);
        // With any other code, kubectl would print the code instead of the status.
        frames::write_close(&mut output.to_client, CloseCode::Normal);
        Outcome::FailureReported
    }
}
