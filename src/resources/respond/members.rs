//! A watch in gzip. Each chunk is a complete member, so an idle watch holds no compressor, and can end after any chunk.
//!
//! The data of a member is followed by an empty block, as a flush writes it. Without that, Go's reader would keep the data
//! until the next member arrives.

use std::sync::Arc;

use bytes::Bytes;
use flate2::Crc;
use futures_util::{Stream, StreamExt};
use kontiki_limits::body::WATCH_CHUNK;
use kontiki_limits::compute;
use kontiki_limits::connections::Connection;
use kontiki_limits::memory::Kind;

use super::gzip::{self, HEADER};

/// Shorter chunks are mostly single events, for which each of their watches would have to set up a compressor.
const MIN_COMPRESSED_BYTES: u16 = 16 << 10;
/// An empty block, and an empty last one.
const END: [u8; 10] = [0, 0, 0, 0xff, 0xff, 1, 0, 0, 0xff, 0xff];

pub(super) fn of(
    chunks: impl Stream<Item = Bytes> + Send,
    connection: Arc<Connection>,
) -> impl Stream<Item = Bytes> + Send {
    chunks.then(move |chunk| {
        let connection = connection.clone();
        async move {
            match u16::try_from(chunk.len()) {
                Ok(length) if length < MIN_COMPRESSED_BYTES => stored(&chunk, length).into(),
                // Boxed, because every idle watch would have room for this large future.
                _ => Box::pin(compress(chunk, connection)).await,
            }
        }
    })
}

async fn compress(chunk: Bytes, connection: Arc<Connection>) -> Bytes {
    // One large event wakes all watches before the first has its copy.
    let _reserved = connection.charge(Kind::Request, chunk.len());
    let member = Bytes::from(compute::run(move || compressed(&chunk)).await);
    match member.len() {
        // These are counted when they are sent.
        ..=WATCH_CHUNK => member,
        length => connection.charge(Kind::Response, length).guard(member),
    }
}

fn compressed(chunk: &[u8]) -> Vec<u8> {
    let uncompressed = |_| chunk.chunks(u16::MAX.into()).flat_map(|part| stored(part, part.len() as u16)).collect();
    gzip::compress(chunk).unwrap_or_else(uncompressed)
}

/// A member whose block is not compressed.
fn stored(chunk: &[u8], length: u16) -> Vec<u8> {
    let mut crc = Crc::new();
    crc.update(chunk);
    let (lengths, sums) = ([length, !length].map(u16::to_le_bytes), [crc.sum(), crc.amount()].map(u32::to_le_bytes));
    [&HEADER[..], &[0], lengths.as_flattened(), chunk, &END, sums.as_flattened()].concat()
}

#[cfg(test)]
mod tests {
    use flate2::read::MultiGzDecoder;

    use super::*;

    #[test]
    fn members_are_flushed_and_form_one_stream() {
        let long = "event\n".repeat(10_000);
        let members = [stored(b"first\n", 6), compressed(long.as_bytes()), stored(b"last\n", 5)];
        for member in &members {
            // Before the last block and the sums.
            assert!(member[..member.len() - 10].windows(4).any(|bytes| bytes == [0, 0, 0xff, 0xff]));
        }
        let text = std::io::read_to_string(MultiGzDecoder::new(&members.concat()[..])).unwrap();
        assert!(text == format!("first\n{long}last\n") && members[1].len() < 2000);
    }
}
