//! The subset of SPDY/3.1 that a client of kubelets needs: opening streams, writing to them, and reading frames. There
//! is no flow control, because the SPDY library of kubelets has none.

use std::io;

use flate2::{Compress, Compression, FlushCompress};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const CONTROL: u8 = 0x80;
const VERSION: u8 = 3;
const SYN_STREAM: u8 = 1;
const SYN_REPLY: u8 = 2;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
/// Marks the last frame of a stream.
const FIN: u8 = 1;
/// Maximum length of a control frame, in bytes. Those of kubelets have a few dozen.
const MAX_CONTROL_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq)]
pub enum Frame {
    /// The peer has accepted a stream. It drops data that arrives earlier.
    Reply,
    /// The caller must read the `length` bytes that follow.
    Data {
        stream: u32,
        length: usize,
        last: bool,
    },
    Reset {
        stream: u32,
    },
    Ping(u32),
    GoAway,
    Other,
}

/// Reads the next frame. For data frames, only the header is read.
pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let mut head = [0; 8];
    from.read_exact(&mut head).await?;
    let [a, b, c, kind, flags, ..] = head;
    let length = u32::from_be_bytes([0, head[5], head[6], head[7]]) as usize;
    if a & CONTROL == 0 {
        return Ok(Frame::Data { stream: u32::from_be_bytes([a, b, c, kind]), length, last: flags & FIN != 0 });
    }
    if length > MAX_CONTROL_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a SPDY control frame is too long"));
    }
    let mut body = vec![0; length];
    from.read_exact(&mut body).await?;
    let id = body.first_chunk().map_or(0, |id| u32::from_be_bytes(*id));
    Ok(match kind {
        SYN_REPLY => Frame::Reply,
        RST_STREAM => Frame::Reset { stream: id },
        PING => Frame::Ping(id),
        GOAWAY => Frame::GoAway,
        _ => Frame::Other,
    })
}

pub struct Writer<W> {
    to: W,
    /// The headers of all streams share one compression context.
    compress: Compress,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    pub fn new(to: W) -> Writer<W> {
        Writer { to, compress: Compress::new(Compression::fast(), true) }
    }

    /// Opens a stream with one header. Stream IDs of clients are odd and increasing.
    pub async fn open(&mut self, stream: u32, header: &str, value: &str) -> io::Result<()> {
        let mut block = 1u32.to_be_bytes().to_vec();
        for text in [header, value] {
            block.extend((text.len() as u32).to_be_bytes());
            block.extend(text.as_bytes());
        }
        // Stream ID, associated stream ID, priority and slot.
        let mut body = stream.to_be_bytes().to_vec();
        body.extend([0; 6]);
        let before = self.compress.total_in();
        loop {
            body.reserve(block.len() + 64);
            let done = (self.compress.total_in() - before) as usize;
            self.compress.compress_vec(&block[done..], &mut body, FlushCompress::Sync)?;
            // Free space in the buffer means that the compressor has no pending output.
            if (self.compress.total_in() - before) as usize == block.len() && body.len() < body.capacity() {
                break;
            }
        }
        self.control(SYN_STREAM, &body).await
    }

    pub async fn data(&mut self, stream: u32, data: &[u8], last: bool) -> io::Result<()> {
        // The length field has 24 bits.
        let mut pieces = data.chunks(1 << 20).peekable();
        loop {
            let piece = pieces.next().unwrap_or_default();
            let end = pieces.peek().is_none();
            let flags = if last && end { u32::from(FIN) << 24 } else { 0 };
            let mut frame = Vec::with_capacity(8 + piece.len());
            frame.extend(stream.to_be_bytes());
            frame.extend((flags | piece.len() as u32).to_be_bytes());
            frame.extend(piece);
            self.to.write_all(&frame).await?;
            if end {
                return self.to.flush().await;
            }
        }
    }

    /// Replies to a ping.
    pub async fn pong(&mut self, id: u32) -> io::Result<()> {
        self.control(PING, &id.to_be_bytes()).await
    }

    async fn control(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        let mut frame = vec![CONTROL, VERSION, 0, kind];
        frame.extend((body.len() as u32).to_be_bytes());
        frame.extend(body);
        self.to.write_all(&frame).await?;
        self.to.flush().await
    }
}

#[cfg(test)]
mod tests {
    use flate2::{Decompress, FlushDecompress};

    use super::*;

    #[tokio::test]
    async fn stream_headers_share_one_compression_context() {
        let mut out = Vec::new();
        let mut writer = Writer::new(&mut out);
        for (stream, kind) in [(1, "error"), (3, "stdin"), (5, "stdout")] {
            writer.open(stream, "streamtype", kind).await.unwrap();
        }
        let (mut rest, mut decompress) = (out.as_slice(), Decompress::new(true));
        for (stream, kind) in [(1u32, "error"), (3, "stdin"), (5, "stdout")] {
            assert_eq!(&rest[..4], [0x80, 3, 0, 1]);
            let length = u32::from_be_bytes(*rest[4..].first_chunk().unwrap()) as usize;
            let (frame, next) = rest[8..].split_at(length);
            assert_eq!(&frame[..4], stream.to_be_bytes());
            let mut headers = Vec::with_capacity(100);
            decompress.decompress_vec(&frame[10..], &mut headers, FlushDecompress::Sync).unwrap();
            let expected =
                [&[0, 0, 0, 1, 0, 0, 0, 10], b"streamtype".as_slice(), &[0, 0, 0, kind.len() as u8], kind.as_bytes()];
            assert_eq!(headers, expected.concat());
            rest = next;
        }
        assert!(rest.is_empty());
    }

    #[tokio::test]
    async fn frames_round_trip() {
        let mut out = Vec::new();
        let mut writer = Writer::new(&mut out);
        writer.data(5, b"abc", true).await.unwrap();
        writer.pong(7).await.unwrap();
        let mut from = out.as_slice();
        assert_eq!(read(&mut from).await.unwrap(), Frame::Data { stream: 5, length: 3, last: true });
        from = &from[3..];
        assert_eq!(read(&mut from).await.unwrap(), Frame::Ping(7));
        assert!(read(&mut from).await.is_err());
    }
}
