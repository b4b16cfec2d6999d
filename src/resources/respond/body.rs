//! Lists that are encoded and compressed as they are sent.
//!
//! A failure after the response has begun aborts the stream, so that no client takes a part of the list for all of it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::try_unfold;
use futures_util::{Stream, TryStreamExt};
use http_body::{Frame, SizeHint};
use http_body_util::StreamBody;
use kontiki_api::codec::json::decode_raw;
use kontiki_api::codec::{Indent, to_yaml, to_yaml_item};
use kontiki_api::error::{ApiError, Result};
use kontiki_limits::body::{Body, BoxError};
use kontiki_limits::compute;
use serde_json::{Map, Value};

use super::gzip::Encoder;
use crate::versions::Derived;

/// Target size of a list chunk, in bytes.
pub(super) const CHUNK: usize = 128 << 10;
/// Target size of a chunk that is sent uncompressed. Together with the item that crosses this size and with the HTTP/2 and
/// TLS framing, such a chunk usually fits into two 64 KiB socket writes.
const PLAIN_CHUNK: usize = 120 << 10;

/// Appends the next item of a list. Returns false after the last one.
type WriteNextItem = Box<dyn FnMut(&mut Vec<u8>) -> Result<bool> + Send>;

/// A list that is encoded as the client reads it.
pub struct List {
    /// Encoded bytes that are not sent yet.
    buffered: Vec<u8>,
    next: WriteNextItem,
    /// The bytes that follow the last item.
    tail: &'static [u8],
    /// Whether all items and the tail have been encoded.
    ended: bool,
    /// The number of bytes left to send. It is set only if the items are cheap enough to encode on connection threads.
    remaining_bytes: Option<usize>,
    /// Keeps converted objects in the cache until the list has been sent.
    pinned: Vec<Arc<Derived>>,
}

impl List {
    /// Creates a list that consists of `head`, the items that `next` appends, and `tail`.
    pub(super) fn new(
        head: Vec<u8>,
        next: impl FnMut(&mut Vec<u8>) -> Result<bool> + Send + 'static,
        tail: &'static [u8],
    ) -> List {
        List { buffered: head, next: Box::new(next), tail, ended: false, remaining_bytes: None, pinned: Vec::new() }
    }

    pub(super) fn with_length(self, length: usize) -> List {
        List { remaining_bytes: Some(length), ..self }
    }

    pub(super) fn pinning(self, pinned: Vec<Arc<Derived>>) -> List {
        List { pinned, ..self }
    }

    /// Converts the list to indented JSON.
    pub(super) fn indented(self) -> List {
        let List { buffered, mut next, tail, pinned, .. } = self;
        let mut indent = Indent::default();
        let mut head = Vec::new();
        indent.push(&buffered, &mut head);
        let mut compact = Vec::new();
        let next = move |out: &mut Vec<u8>| {
            compact.clear();
            let more = next(&mut compact)?;
            if !more {
                compact.extend_from_slice(tail);
            }
            indent.push(&compact, out);
            Ok(more)
        };
        List::new(head, next, b"").pinning(pinned)
    }

    /// Converts the list to YAML, whose fields are sorted. Only one item at a time is decoded, because decoded objects
    /// take many times the memory.
    pub(super) fn into_yaml(self) -> serde_json::Result<List> {
        let List { buffered, mut next, tail, pinned, .. } = self;
        // The head and the tail together are the JSON of an empty list.
        let mut fields: Map<String, Value> = serde_json::from_slice(&[&buffered[..], tail].concat())?;
        let field = |(name, value)| to_yaml(&Value::Object(Map::from_iter([(name, value)])));
        // Tables have rows.
        let name = if fields.contains_key("rows") { "rows" } else { "items" };
        let empty_list = fields.remove(name).map(|empty_list| field((name.to_owned(), empty_list))).unwrap_or_default();
        let (before, after): (Vec<_>, Vec<_>) = fields.into_iter().partition(|(other, _)| other.as_str() < name);
        let [before, after] = [before, after].map(|fields| fields.into_iter().flat_map(field).collect::<Vec<u8>>());

        let mut item = Vec::new();
        let mut is_first = true;
        let next = move |out: &mut Vec<u8>| {
            item.clear();
            if !next(&mut item)? {
                out.extend_from_slice(if is_first { &empty_list[..] } else { b"" });
                out.extend_from_slice(&after);
                return Ok(false);
            }
            if is_first {
                is_first = false;
                out.extend_from_slice(format!("{name}:\n").as_bytes());
            }
            let item = decode_raw(item.strip_prefix(b",").unwrap_or(&item));
            let item = item.map_err(|error| ApiError::internal(error.to_string()))?;
            out.extend_from_slice(&to_yaml_item(&item));
            Ok(true)
        };
        Ok(List::new(before, next, b"").pinning(pinned))
    }

    /// Whether the list is longer than a chunk. Encodes the first chunk if the length is unknown.
    pub(super) fn is_long(&mut self) -> Result<bool> {
        if let Some(remaining_bytes) = self.remaining_bytes {
            return Ok(remaining_bytes >= CHUNK);
        }
        self.buffered = self.chunk(CHUNK)?.unwrap_or_default();
        Ok(!self.ended)
    }

    /// Encodes the whole list.
    pub(super) fn whole(mut self) -> Result<Vec<u8>> {
        let mut whole = self.chunk(CHUNK)?.unwrap_or_default();
        whole.reserve_exact(self.remaining_bytes.unwrap_or_default());
        while let Some(chunk) = self.chunk(CHUNK)? {
            whole.extend_from_slice(&chunk);
        }
        // Only the length counts as memory of the client.
        whole.shrink_to_fit();
        Ok(whole)
    }

    /// Streams the list. Unless its length is set, the chunks are encoded on the compute pool.
    pub(super) fn into_body(self) -> Body {
        if self.remaining_bytes.is_some() {
            return Body::List(Box::pin(self));
        }
        abortable(try_unfold(self, |mut list| {
            compute::run(move || Ok(list.chunk(PLAIN_CHUNK)?.map(|chunk| (chunk, list))))
        }))
    }

    /// Streams the list in gzip, from the compute pool.
    pub(super) fn compressed(self) -> Body {
        abortable(try_unfold(Some((self, Encoder::new())), |state| async {
            let Some((mut list, mut encoder)) = state else { return Ok(None) };
            let compress_next = move || match list.chunk(CHUNK)? {
                Some(chunk) => encoder.write(&chunk).map(|()| (encoder.take_output(), Some((list, encoder)))),
                None => Ok((encoder.finish(), None)),
            };
            compute::run(compress_next).await.map(Some)
        }))
    }

    /// Encodes items until a chunk has at least `target_bytes`. Returns `None` after the last chunk.
    fn chunk(&mut self, target_bytes: usize) -> Result<Option<Vec<u8>>> {
        if self.ended && self.buffered.is_empty() {
            return Ok(None);
        }
        let mut chunk = std::mem::take(&mut self.buffered);
        if chunk.len() < target_bytes && !self.ended {
            // Leave room for the item that crosses the target size.
            let capacity = self.remaining_bytes.unwrap_or(usize::MAX).min(target_bytes + target_bytes / 2);
            chunk.reserve_exact(capacity.saturating_sub(chunk.len()));
        }
        while chunk.len() < target_bytes && !self.ended {
            if !(self.next)(&mut chunk)? {
                chunk.extend_from_slice(self.tail);
                self.ended = true;
            }
        }
        self.remaining_bytes = self.remaining_bytes.map(|remaining_bytes| remaining_bytes.saturating_sub(chunk.len()));
        Ok(Some(chunk).filter(|chunk| !chunk.is_empty()))
    }
}

impl http_body::Body for List {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, BoxError>>> {
        let chunk = self.get_mut().chunk(PLAIN_CHUNK).map_err(log_abort)?;
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining_bytes
            .map_or_else(SizeHint::default, |remaining_bytes| SizeHint::with_exact(remaining_bytes as u64))
    }
}

/// A streamed body whose first error resets the HTTP/2 stream, or closes the HTTP/1 connection before the last chunk.
pub fn abortable(chunks: impl Stream<Item = Result<Vec<u8>>> + Send + 'static) -> Body {
    // Clients with the crate h2 end a connection after a hundred empty frames.
    let chunks = chunks.try_filter(|chunk| std::future::ready(!chunk.is_empty()));
    let frames = chunks.map_ok(|chunk| Frame::data(Bytes::from(chunk))).map_err(log_abort);
    Body::List(Box::pin(StreamBody::new(frames)))
}

fn log_abort(error: ApiError) -> BoxError {
    tracing::error!(%error, "aborted a response that had already begun");
    error.to_string().into()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use serde_json::json;

    use super::*;

    fn list(items: Vec<Value>) -> List {
        let mut items = items.into_iter().enumerate();
        let next = move |out: &mut Vec<u8>| {
            let Some((at, item)) = items.next() else { return Ok(false) };
            out.extend_from_slice(if at > 0 { "," } else { "" }.as_bytes());
            out.extend_from_slice(item.to_string().as_bytes());
            Ok(true)
        };
        List::new(br#"{"kind":"AList","apiVersion":"v1","metadata":{"a":"1"},"items":["#.to_vec(), next, b"]}\n")
    }

    #[test]
    fn list_that_ends_with_a_full_chunk_has_no_empty_one() {
        let mut items = 0..2;
        let next = move |out: &mut Vec<u8>| Ok(items.next().map(|_| out.resize(CHUNK, b' ')).is_some());
        let mut list = List::new(Vec::new(), next, b"");
        assert_eq!(
            Vec::from_iter(std::iter::from_fn(|| list.chunk(CHUNK).unwrap()).map(|chunk| chunk.len())),
            [CHUNK; 2]
        );
    }

    #[test]
    fn buffers_neither_grow_nor_keep_unused_room() {
        let items = |count| list(vec![json!("x".repeat(3_000)); count]);
        assert_eq!(items(100).chunk(CHUNK).unwrap().unwrap().capacity(), CHUNK + CHUNK / 2);
        let whole = items(1).whole().unwrap();
        assert_eq!(whole.capacity(), whole.len());
    }

    #[tokio::test]
    async fn list_that_fails_midway_is_aborted_in_every_form() {
        let failing = || {
            let List { buffered, mut next, tail, .. } = list(vec![json!({"a": "x".repeat(CHUNK)})]);
            let fail_at_end =
                move |out: &mut Vec<u8>| if next(out)? { Ok(true) } else { Err(ApiError::internal("planted")) };
            List::new(buffered, fail_at_end, tail)
        };
        for mut body in [
            failing().into_body(),
            failing().with_length(2 * CHUNK).into_body(),
            failing().compressed(),
            failing().indented().into_body(),
            failing().into_yaml().unwrap().into_body(),
        ] {
            assert!(body.frame().await.unwrap().is_ok());
            assert!(body.frame().await.unwrap().is_err());
        }
        assert!(failing().whole().is_err());
    }

    #[test]
    fn lists_in_yaml_are_like_whole_documents() {
        let object = json!({"metadata": {"name": "a"}, "data": {"n": 1e-49, "x": "1\n2\n", "y": [], "z": [[1], {"b": {"c": 2}}]}});
        for items in [vec![], vec![object.clone()], vec![object.clone(), json!({}), object]] {
            let whole = decode_raw(&list(items.clone()).whole().unwrap()).unwrap();
            let yaml = list(items).into_yaml().unwrap().whole().unwrap();
            assert_eq!(String::from_utf8(yaml).unwrap(), String::from_utf8(to_yaml(&whole)).unwrap());
        }
    }
}
