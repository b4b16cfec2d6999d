//! Decompresses the responses to callouts, as Go's HTTP client does.

use std::io::{self, Read};

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::HeaderMap;
use http::header::CONTENT_ENCODING;

pub(super) fn is_compressed(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_ENCODING).is_some_and(|coding| coding.as_bytes().eq_ignore_ascii_case(b"gzip"))
}

/// Decompresses a body. Returns `None` if the result is longer than `max_bytes`.
pub(super) fn decompress(body: &[u8], max_bytes: usize) -> io::Result<Option<Bytes>> {
    let mut plain = Vec::new();
    if !body.is_empty() {
        MultiGzDecoder::new(body).take((max_bytes as u64).saturating_add(1)).read_to_end(&mut plain)?;
    }
    Ok((plain.len() <= max_bytes).then(|| Bytes::from(plain)))
}
