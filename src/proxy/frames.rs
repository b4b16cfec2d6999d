//! WebSocket frames (RFC 6455, section 5), decoded in pieces of limited size.
//!
//! tungstenite only returns whole messages. The Python client sends a whole file as one message, which must not be buffered.

use std::io::{self, Cursor};

use bytes::{Buf, BufMut, BytesMut};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use super::pump::{End, MAX_BACKLOG_BYTES};

/// Longer frames are returned in pieces. A multiple of 4, so that each piece starts at the first byte of the mask.
const MAX_PIECE_BYTES: u64 = 64 << 10;
const MAX_CONTROL_BYTES: u64 = 125;

pub const BINARY: OpCode = OpCode::Data(Data::Binary);
pub const TEXT: OpCode = OpCode::Data(Data::Text);
pub const CLOSE: OpCode = OpCode::Control(Control::Close);

/// A frame, or part of a long frame.
pub struct Piece {
    pub frame: Frame,
    /// Still masked, if the frame has a mask.
    pub payload: BytesMut,
}

/// The frame that a [`Piece`] belongs to, and the position of the piece.
#[derive(Clone)]
pub struct Frame {
    pub header: FrameHeader,
    pub length: u64,
    /// The number of payload bytes in earlier pieces.
    pub offset: u64,
}

impl Piece {
    pub fn ends_message(&self) -> bool {
        self.frame.header.is_final && self.frame.offset + self.payload.len() as u64 == self.frame.length
    }

    /// Writes the piece as it was received.
    pub fn write(&self, output: &mut BytesMut) {
        if self.frame.offset == 0 {
            write_header(output, &self.frame.header, self.frame.length);
        }
        output.extend_from_slice(&self.payload);
    }
}

/// Splits a byte stream into [`Piece`]s.
#[derive(Default)]
pub struct Decoder {
    buffer: BytesMut,
    /// The frame whose payload comes next.
    frame: Option<Frame>,
}

impl Decoder {
    pub fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// Returns `None` if the next piece is incomplete.
    pub fn next_piece(&mut self) -> io::Result<Option<Piece>> {
        if self.buffer.is_empty() {
            // Frees the memory while the stream is idle.
            self.buffer = BytesMut::new();
        }
        if self.frame.is_none() {
            self.frame = self.read_header()?;
        }
        let Some(frame) = &mut self.frame else { return Ok(None) };
        let length = (frame.length - frame.offset).min(MAX_PIECE_BYTES);
        if self.buffer.len() < length as usize {
            return Ok(None);
        }

        let piece = Piece { frame: frame.clone(), payload: self.buffer.split_to(length as usize) };
        frame.offset += length;
        if frame.offset == frame.length {
            self.frame = None;
        }
        Ok(Some(piece))
    }

    fn read_header(&mut self) -> io::Result<Option<Frame>> {
        let mut cursor = Cursor::new(&self.buffer[..]);
        let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let header_length = cursor.position() as usize;
        self.buffer.advance(header_length);

        let is_control = matches!(header.opcode, OpCode::Control(_));
        if is_control && (length > MAX_CONTROL_BYTES || !header.is_final) {
            return Err(io::Error::other("a control frame is too long or fragmented"));
        }
        Ok(Some(Frame { header, length, offset: 0 }))
    }
}

/// The receiving side of a WebSocket server. Validates and unmasks a client's frames, and answers its control frames.
#[derive(Default)]
pub struct ClientReader {
    decoder: Decoder,
    is_in_message: bool,
}

impl ClientReader {
    pub fn push(&mut self, data: &[u8]) {
        self.decoder.push(data);
    }

    /// Returns the next piece of a text or binary message, or `None` if more input is needed. Replies go to `to_client`.
    pub fn next_data(&mut self, to_client: &mut BytesMut) -> Result<Option<Piece>, End> {
        let invalid = |problem: &str| End::InvalidInput(io::Error::other(problem));
        while let Some(mut piece) = self.decoder.next_piece().map_err(End::InvalidInput)? {
            let header = &mut piece.frame.header;
            if header.rsv1 || header.rsv2 || header.rsv3 {
                return Err(invalid("a reserved bit is set"));
            }
            let mask = header.mask.take().ok_or_else(|| invalid("the mask is missing"))?;
            unmask(&mut piece.payload, mask);

            match piece.frame.header.opcode {
                OpCode::Data(kind) => {
                    let continues_message = kind == Data::Continue || piece.frame.offset > 0;
                    if continues_message != self.is_in_message {
                        return Err(invalid("fragments are out of order"));
                    }
                    self.is_in_message = !piece.ends_message();
                    return Ok(Some(piece));
                }
                OpCode::Control(Control::Close) => {
                    write_close(to_client, CloseCode::Normal);
                    return Err(End::ClientLeft);
                }
                OpCode::Control(Control::Ping) if to_client.len() < MAX_BACKLOG_BYTES => {
                    write(to_client, OpCode::Control(Control::Pong), &[&piece.payload]);
                }
                OpCode::Control(_) => {}
            }
        }
        Ok(None)
    }
}

fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = payload.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask) {
        *byte ^= key;
    }
}

/// Writes a server's frame whose payload is the concatenation of `parts`.
pub fn write(output: &mut BytesMut, opcode: OpCode, parts: &[&[u8]]) {
    let length = parts.iter().map(|part| part.len() as u64).sum();
    write_header(output, &FrameHeader { opcode, ..FrameHeader::default() }, length);
    for part in parts {
        output.extend_from_slice(part);
    }
}

pub fn write_close(output: &mut BytesMut, code: CloseCode) {
    write(output, CLOSE, &[&u16::from(code).to_be_bytes()]);
}

pub fn write_header(output: &mut BytesMut, header: &FrameHeader, length: u64) {
    header.format(length, &mut output.writer()).expect("writing to memory can't fail");
}
