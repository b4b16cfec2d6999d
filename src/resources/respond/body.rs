//! Lists that are encoded and compressed as they are sent.

use std::io::Write;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body::{Frame, SizeHint};
use kontiki_api::codec::json::decode_raw;
use kontiki_api::codec::{Indent, to_yaml, to_yaml_item};
use kontiki_limits::body::{Body, BoxError};
use kontiki_limits::compute;
use serde_json::{Map, Value};

use crate::resources::versions::Derived;

/// Target size of a list chunk, in bytes.
const CHUNK: usize = 128 << 10;

/// Appends the next item of a list. Returns false after the last one.
type Next = Box<dyn FnMut(&mut Vec<u8>) -> bool + Send>;

/// A list that is encoded as the client reads it.
pub struct List {
    /// Encoded bytes that are not sent yet.
    ready: Vec<u8>,
    next: Next,
    tail: &'static [u8],
    ended: bool,
    /// Remaining bytes, if known. The items are then cheap enough for connection threads.
    left: Option<usize>,
    /// Keeps converted objects in the cache until the list has been sent.
    kept: Vec<Arc<Derived>>,
}

impl List {
    pub(super) fn new(
        head: Vec<u8>,
        next: impl FnMut(&mut Vec<u8>) -> bool + Send + 'static,
        tail: &'static [u8],
    ) -> List {
        List { ready: head, next: Box::new(next), tail, ended: false, left: None, kept: Vec::new() }
    }

    pub(super) fn of_length(self, length: usize) -> List {
        List { left: Some(length), ..self }
    }

    pub(super) fn keeping(self, kept: Vec<Arc<Derived>>) -> List {
        List { kept, ..self }
    }

    /// Converts the list to indented JSON.
    pub(super) fn indented(self) -> List {
        let List { ready, mut next, tail, kept, .. } = self;
        let mut indent = Indent::default();
        let mut head = Vec::new();
        indent.push(&ready, &mut head);
        let mut compact = Vec::new();
        let next = move |out: &mut Vec<u8>| {
            compact.clear();
            let more = next(&mut compact);
            if !more {
                compact.extend_from_slice(tail);
            }
            indent.push(&compact, out);
            more
        };
        List::new(head, next, b"").keeping(kept)
    }

    /// Converts the list to YAML, whose fields are sorted. Only one item at a time is decoded, because decoded objects
    /// take many times the memory.
    pub(super) fn in_yaml(self) -> serde_json::Result<List> {
        let List { ready, mut next, tail, kept, .. } = self;
        let mut fields: Map<String, Value> = serde_json::from_slice(&[&ready[..], tail].concat())?;
        let field = |(name, value)| to_yaml(&Value::Object(Map::from_iter([(name, value)])));
        // Tables have rows.
        let name = if fields.contains_key("rows") { "rows" } else { "items" };
        let none = fields.remove(name).map(|none| field((name.to_owned(), none))).unwrap_or_default();
        let (before, after): (Vec<_>, Vec<_>) = fields.into_iter().partition(|(other, _)| other.as_str() < name);
        let [before, after] = [before, after].map(|fields| fields.into_iter().flat_map(field).collect::<Vec<u8>>());
        let (mut item, mut is_first) = (Vec::new(), true);
        let next = move |out: &mut Vec<u8>| {
            item.clear();
            if !next(&mut item) {
                out.extend_from_slice(if is_first { &none[..] } else { b"" });
                out.extend_from_slice(&after);
                return false;
            }
            if std::mem::take(&mut is_first) {
                out.extend_from_slice(format!("{name}:\n").as_bytes());
            }
            let item = decode_raw(item.strip_prefix(b",").unwrap_or(&item)).unwrap_or_default();
            out.extend_from_slice(&to_yaml_item(&item));
            true
        };
        Ok(List::new(before, next, b"").keeping(kept))
    }

    /// Whether the list is longer than a chunk. Encodes the first chunk if the length is unknown.
    pub(super) fn is_long(&mut self) -> bool {
        match self.left {
            Some(left) => left >= CHUNK,
            None => {
                self.ready = self.chunk().unwrap_or_default();
                !self.ended
            }
        }
    }

    /// Encodes the whole list.
    pub(super) fn whole(mut self) -> Vec<u8> {
        let mut whole = Vec::with_capacity(self.left.unwrap_or_default());
        while let Some(chunk) = self.chunk() {
            whole.extend_from_slice(&chunk);
        }
        whole
    }

    pub(super) fn into_body(self) -> Body {
        if self.left.is_some() {
            return Body::List(Box::pin(self));
        }
        Body::stream(futures_util::stream::unfold(self, |mut list| async {
            let (chunk, list) = compute::run(move || (list.chunk(), list)).await;
            Some((chunk?.into(), list))
        }))
    }

    pub(super) fn compressed(self) -> Body {
        let encoder = GzEncoder::new(Vec::with_capacity(CHUNK / 4), Compression::fast());
        Body::stream(futures_util::stream::unfold(Some((self, encoder)), |state| async {
            let (list, encoder) = state?;
            Some(compute::run(move || compress(list, encoder)).await)
        }))
    }

    fn chunk(&mut self) -> Option<Vec<u8>> {
        if self.ended && self.ready.is_empty() {
            return None;
        }
        let mut chunk = std::mem::take(&mut self.ready);
        if chunk.len() < CHUNK && !self.ended {
            chunk.reserve(self.left.unwrap_or(CHUNK).min(CHUNK + (CHUNK >> 1)).saturating_sub(chunk.len()));
        }
        while chunk.len() < CHUNK && !self.ended {
            if !(self.next)(&mut chunk) {
                chunk.extend_from_slice(self.tail);
                self.ended = true;
            }
        }
        self.left = self.left.map(|left| left.saturating_sub(chunk.len()));
        Some(chunk).filter(|chunk| !chunk.is_empty())
    }
}

impl http_body::Body for List {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(self.get_mut().chunk().map(|chunk| Ok(Frame::data(chunk.into()))))
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, |left| SizeHint::with_exact(left as u64))
    }
}

type Encoder = GzEncoder<Vec<u8>>;

/// Compresses the next part of the list. Returns no state after the last part.
fn compress(mut list: List, mut encoder: Encoder) -> (Bytes, Option<(List, Encoder)>) {
    while let Some(chunk) = list.chunk() {
        // Writing into memory can't fail.
        let _ = encoder.write_all(&chunk);
        let ready = encoder.get_mut();
        if !ready.is_empty() {
            return (std::mem::take(ready).into(), Some((list, encoder)));
        }
    }
    (encoder.finish().unwrap_or_default().into(), None)
}

pub(super) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    // Writing into memory can't fail.
    let _ = encoder.write_all(bytes);
    encoder.finish().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list(items: Vec<Value>) -> List {
        let mut items = items.into_iter().enumerate();
        let next = move |out: &mut Vec<u8>| {
            let Some((at, item)) = items.next() else { return false };
            out.extend_from_slice(if at > 0 { "," } else { "" }.as_bytes());
            out.extend_from_slice(item.to_string().as_bytes());
            true
        };
        List::new(br#"{"kind":"AList","apiVersion":"v1","metadata":{"a":"1"},"items":["#.to_vec(), next, b"]}\n")
    }

    #[test]
    fn list_that_ends_with_a_full_chunk_has_no_empty_one() {
        let mut items = 0..2;
        let next = move |out: &mut Vec<u8>| items.next().map(|_| out.resize(CHUNK, b' ')).is_some();
        let mut list = List::new(Vec::new(), next, b"");
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| list.chunk()).map(|chunk| chunk.len())), [CHUNK; 2]);
    }

    #[test]
    fn lists_in_yaml_are_like_whole_documents() {
        let object = json!({"metadata": {"name": "a"}, "data": {"n": 1e-49, "x": "1\n2\n", "y": [], "z": [[1], {"b": {"c": 2}}]}});
        for items in [vec![], vec![object.clone()], vec![object.clone(), json!({}), object]] {
            let whole = decode_raw(&list(items.clone()).whole()).unwrap();
            let yaml = list(items).in_yaml().unwrap().whole();
            assert_eq!(String::from_utf8(yaml).unwrap(), String::from_utf8(to_yaml(&whole)).unwrap());
        }
    }
}
