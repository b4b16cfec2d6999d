//! Documents that are put together from compressed pieces while a client reads them.
//!
//! Separately compressed deflate blocks can be concatenated into one gzip member, and their checksums can be combined.
//! So a client that accepts gzip gets the cached bytes without recompression.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};

use crate::cache::{HeapSize, allocation_bytes};

/// The maximum uncompressed size of a block, which is all that a response without gzip buffers at a time.
const BLOCK_BYTES: usize = 128 << 10;
/// RFC 1952: deflate, without a name or a time, from an unknown system.
const GZIP_HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// RFC 1951: an empty block that is marked as the last one.
const LAST_BLOCK: &[u8] = &[3, 0];

#[derive(Debug)]
struct Block {
    /// Deflate data that ends on a byte boundary and has no final block, so that more data can follow.
    deflated: Bytes,
    /// The checksum and length of the uncompressed data.
    crc: Crc,
}

impl Block {
    fn compress(bytes: &[u8]) -> Block {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        let mut crc = Crc::new();
        // Writing into memory can't fail.
        let _ = encoder.write_all(bytes).and_then(|()| encoder.flush());
        crc.update(bytes);
        Block { deflated: Bytes::copy_from_slice(encoder.get_ref()), crc }
    }

    /// Decompresses the block.
    fn plain(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.crc.amount() as usize);
        let _ = DeflateDecoder::new(Read::chain(&self.deflated[..], LAST_BLOCK)).read_to_end(&mut out);
        out.into()
    }
}

/// A compressed part of a document. Clones share its bytes.
#[derive(Debug, Clone)]
pub(super) struct Piece(Vec<Arc<Block>>);

impl Piece {
    pub(super) fn compress(bytes: &[u8]) -> Piece {
        Piece(bytes.chunks(BLOCK_BYTES).map(Block::compress).map(Arc::new).collect())
    }
}

impl HeapSize for Piece {
    fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }
}

impl HeapSize for Block {
    fn heap_bytes(&self) -> usize {
        allocation_bytes(self.deflated.len())
    }
}

/// The bytes of a document. Each call of `next` may block while a piece is generated.
pub type Chunks = Box<dyn Iterator<Item = Bytes> + Send>;

/// A document whose pieces are generated or fetched from the cache as it is read.
pub struct Stream {
    /// The content hash, used as `hash=` in the URLs of the index and, in quotes, as the ETag.
    pub hash: String,
    blocks: Box<dyn Iterator<Item = Arc<Block>> + Send>,
}

impl Stream {
    pub(super) fn new(hash: String, pieces: impl Iterator<Item = Piece> + Send + 'static) -> Stream {
        Stream { hash, blocks: Box::new(pieces.flat_map(|piece| piece.0).fuse()) }
    }

    /// Returns the uncompressed document.
    pub fn plain(self) -> Chunks {
        Box::new(self.blocks.map(|block| block.plain()))
    }

    /// Returns the document as gzip: a header, the blocks, and a trailer with the checksum and length.
    pub fn gzip(self) -> Chunks {
        let mut blocks = self.blocks;
        // `None` once the trailer has been sent.
        let mut crc = Some(Crc::new());
        let rest = std::iter::from_fn(move || match blocks.next() {
            Some(block) => {
                crc.as_mut()?.combine(&block.crc);
                Some(block.deflated.clone())
            }
            None => {
                let crc = crc.take()?;
                Some([LAST_BLOCK, &crc.sum().to_le_bytes(), &crc.amount().to_le_bytes()].concat().into())
            }
        });
        Box::new(std::iter::once(Bytes::from_static(GZIP_HEADER)).chain(rest))
    }
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn pieces_form_one_gzip_member() {
        let long: String = (0..100_000_u64).map(|number| (number * number).to_string()).collect();
        let texts = ["{", "", &long, "}"];
        let stream = || Stream::new(String::new(), texts.map(|text| Piece::compress(text.as_bytes())).into_iter());
        // This decoder checks the sum and the length, and stops after the first member.
        let unzipped = std::io::read_to_string(GzDecoder::new(&stream().gzip().flatten().collect::<Vec<u8>>()[..]));
        assert!(unzipped.expect("gzip") == texts.concat());
        assert!(stream().plain().flatten().eq(texts.concat().into_bytes()));
        assert_eq!(stream().plain().map(|chunk| chunk.len()).max(), Some(BLOCK_BYTES));
    }
}
