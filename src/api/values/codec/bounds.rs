//! Limits on the work and memory that one request body can cause. They are the same for all formats.

use memchr::{memchr_iter, memmem};
use serde_json::Value;

use super::{Media, protobuf};
use crate::error::ApiError;

/// The maximum nesting depth of objects and lists in anything that is decoded, patched, compared, encoded or stored.
///
/// Many JSON decoders, including serde_json, stop at 128 levels. They decode objects within lists, tables and watch
/// events, which add up to four levels. kube-apiserver's limit is 10,000.
pub const MAX_DEPTH: usize = 120;

/// The maximum total size, in bytes of JSON, of copies within one body: by a JSON patch or by YAML aliases.
/// kube-apiserver has the same limit for JSON patches (`JSONPatchMaxCopyBytes`).
pub const MAX_COPIED_BYTES: usize = 3 << 20;

/// The size of an encoded object up to which it is indented. Indentation can multiply the size by [`MAX_DEPTH`].
pub const MAX_INDENTED_BYTES: usize = 8 << 20;

/// The maximum number of non-empty objects in one body. The body size alone doesn't bound memory: decoding `{}` may fill
/// in fields, so three bytes of a list can take [`OBJECT_BYTES`].
pub const MAX_OBJECTS: usize = 100_000;

/// The memory that a decoded object takes besides its strings: one B-tree node for its fields.
const OBJECT_BYTES: usize = 640;

/// The maximum ratio of decoded size to body size. Protobuf needs only two bytes for an empty object.
pub const MAX_EXPANSION: usize = OBJECT_BYTES / 2;

/// A body exceeds [`MAX_OBJECTS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("exceeded max number of objects ({MAX_OBJECTS})")]
pub struct TooManyObjects;

/// Counts the non-empty objects of a body against [`MAX_OBJECTS`] while it is decoded. Empty maps allocate nothing.
#[derive(Debug, Default)]
pub struct Objects(usize);

impl Objects {
    pub fn add(&mut self, count: usize) -> Result<(), TooManyObjects> {
        self.0 += count;
        if self.0 <= MAX_OBJECTS { Ok(()) } else { Err(TooManyObjects) }
    }
}

/// The number of objects in a value, itself included, without empty ones.
pub fn objects_in(value: &Value) -> usize {
    match value {
        Value::Object(map) if !map.is_empty() => 1 + map.values().map(objects_in).sum::<usize>(),
        Value::Array(list) => list.iter().map(objects_in).sum(),
        _ => 0,
    }
}

/// Estimates the memory that a body takes when it is decoded, in bytes. The estimate is rarely too low.
pub fn decoded_size(media: Media, body: &[u8]) -> usize {
    let count = |markers: &[u8]| markers.iter().map(|mark| memchr_iter(*mark, body).count()).sum::<usize>();
    let objects = match media {
        // A null in a list of objects is decoded as an object.
        Media::Json => count(b"{") + memmem::find_iter(body, b"null").count(),
        Media::Yaml => count(b"{:-,"),
        Media::Protobuf => protobuf::count_messages(body),
    };
    // A new list has room for four values.
    let values = count(b",") + 4 * count(b"[");
    body.len() + objects.min(MAX_OBJECTS) * OBJECT_BYTES + values * size_of::<Value>()
}

/// A value exceeds [`MAX_DEPTH`]. The message is that of Go's JSON decoder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("exceeded max depth")]
pub struct TooDeep;

impl From<TooDeep> for ApiError {
    fn from(error: TooDeep) -> ApiError {
        ApiError::bad_request(format!(
            "{error}: an object may nest {MAX_DEPTH} levels deep, its managedFields included"
        ))
    }
}

/// Whether a decoder's message reports [`TooDeep`] or [`TooManyObjects`], so that kube-apiserver may accept the input.
#[doc(hidden)]
pub fn reports_limit(message: &str) -> bool {
    message.ends_with(&TooDeep.to_string()) || message.ends_with(&TooManyObjects.to_string())
}

/// Returns the depth of the children of a container at `depth`.
pub fn deeper(depth: usize) -> Result<usize, TooDeep> {
    if depth < MAX_DEPTH { Ok(depth + 1) } else { Err(TooDeep) }
}

/// The size of a copy of a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extent {
    /// The nesting depth of objects and lists; 0 for a scalar.
    pub depth: usize,
    /// The length as compact JSON, escaped like in Go.
    pub bytes: usize,
}

impl Extent {
    pub fn of(value: &Value) -> Extent {
        let container = |bytes: usize, count: usize, depth: usize| Extent {
            depth: depth + 1,
            // Brackets and commas.
            bytes: bytes + 2 + count.saturating_sub(1),
        };
        match value {
            Value::Null => Extent { depth: 0, bytes: 4 },
            Value::Bool(flag) => Extent { depth: 0, bytes: if *flag { 4 } else { 5 } },
            Value::Number(number) => Extent { depth: 0, bytes: number.to_string().len() },
            Value::String(text) => Extent { depth: 0, bytes: quoted_len(text) },
            Value::Array(list) => {
                let mut depth = 0;
                let mut bytes = 0;
                for value in list {
                    let inner = Extent::of(value);
                    depth = depth.max(inner.depth);
                    bytes += inner.bytes;
                }
                container(bytes, list.len(), depth)
            }
            Value::Object(map) => {
                let mut depth = 0;
                let mut bytes = 0;
                for (key, value) in map {
                    let inner = Extent::of(value);
                    depth = depth.max(inner.depth);
                    bytes += quoted_len(key) + 1 + inner.bytes;
                }
                container(bytes, map.len(), depth)
            }
        }
    }
}

/// The length of a string as Go writes it to JSON, HTML escaped.
fn quoted_len(text: &str) -> usize {
    let escaped = |byte: u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        b'<' | b'>' | b'&' | 0..=31 => 6,
        _ => 1,
    };
    2 + text.bytes().map(escaped).sum::<usize>()
}

/// A bounded list of messages about a body, such as unknown fields or errors. Counts the messages that it omits.
#[derive(Debug)]
pub struct Report {
    messages: Vec<String>,
    /// The total length of all messages that were formatted, in bytes.
    bytes: usize,
    omitted: usize,
    max_messages: usize,
}

/// The maximum size of a report. The last message may exceed it: a field path can be as long as the body.
const MAX_REPORT_BYTES: usize = 1 << 20;

impl Report {
    /// Creates a report that keeps at most `max_messages` messages.
    pub fn of_at_most(max_messages: usize) -> Report {
        Report { messages: Vec::new(), bytes: 0, omitted: 0, max_messages }
    }

    /// Creates a report for a decoder's unknown and duplicate fields, with the same limit as upstream.
    pub fn of_findings() -> Report {
        Report::of_at_most(100)
    }

    /// Adds a message. `make` is not called once the report is full.
    pub fn add(&mut self, make: impl FnOnce() -> String) {
        if let Some(text) = self.make(make) {
            self.messages.push(text);
        }
    }

    /// Adds a message unless the report already contains it.
    pub fn add_once(&mut self, make: impl FnOnce() -> String) {
        if let Some(text) = self.make(make).filter(|text| !self.messages.contains(text)) {
            self.messages.push(text);
        }
    }

    /// Formats a message and counts its size, or counts it as omitted and returns `None` if the report is full.
    fn make(&mut self, make: impl FnOnce() -> String) -> Option<String> {
        if self.messages.len() >= self.max_messages || self.bytes >= MAX_REPORT_BYTES {
            self.omitted += 1;
            return None;
        }
        let text = make();
        self.bytes += text.len();
        Some(text)
    }

    /// The number of messages kept.
    pub fn len(&self) -> usize {
        self.messages.len()
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub fn texts(&self) -> &[String] {
        &self.messages
    }

    /// The number of messages omitted because the report was full.
    pub fn omitted(&self) -> usize {
        self.omitted
    }

    /// Keeps only the first `len` messages.
    pub fn truncate(&mut self, len: usize) {
        self.messages.truncate(len);
    }

    pub fn into_vec(self) -> Vec<String> {
        self.messages
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::codec::{ExpectedKind, Validation, decode_body};

    #[test]
    fn extent_matches_encoded_json() {
        for value in [
            json!(null),
            json!([]),
            json!({}),
            json!({"a": [1, -2.5, true, false, null], "b\n\"\\": {"c": {"d": "<&>\u{1}é"}}}),
        ] {
            let text = crate::codec::escape_html(value.to_string());
            assert_eq!(Extent::of(&value).bytes, text.len(), "{text}");
        }
        assert_eq!(Extent::of(&json!({"a": [[], {}], "b": 1})).depth, 3);
        assert_eq!(Extent::of(&json!("a")).depth, 0);
    }

    #[test]
    fn objects_are_counted_in_all_formats() {
        let target = ExpectedKind { group: "", version: "v1", kind: "Pod" };
        let node = crate::schema::builtin().kind("", "v1", "Pod").expect("Pod");
        let pod = |count: usize| json!({"spec": {"containers": vec![json!({}); count]}});
        let decode = |media, body: &[u8]| decode_body(target, media, body, Validation::Ignore).map_err(|e| e.message);
        let protobuf = |count| protobuf::to_body(node, &pod(count));
        let yaml = |count| format!("spec: {{containers: [{}]}}", "~,".repeat(count));
        for count in [1000, MAX_OBJECTS] {
            let bodies = [
                (Media::Json, pod(count).to_string().into_bytes()),
                (Media::Json, format!(r#"{{"spec":{{"containers":[{}{{}}]}}}}"#, "null,".repeat(count)).into_bytes()),
                (Media::Yaml, yaml(count).into_bytes()),
                (Media::Protobuf, protobuf(count)),
            ];
            for (media, body) in bodies {
                assert!(decoded_size(media, &body) >= count * OBJECT_BYTES, "{media:?}");
                match decode(media, &body) {
                    Ok((pod, _)) => assert!(count < MAX_OBJECTS && objects_in(&pod) > count, "{media:?}"),
                    Err(error) => assert!(count == MAX_OBJECTS && error.contains("max number of objects"), "{error}"),
                }
            }
        }
    }

    /// Encodes a field of a protobuf message.
    fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        protobuf::write_bytes(&mut out, number, content);
        out
    }

    #[test]
    fn nested_protobuf_bodies_are_decoded_in_linear_time() {
        let nested = |size: usize| {
            (0..size / 40).fold(field(99, &vec![0; 768 * size]), |message, _| {
                let envelope = protobuf::envelope("apps/v1", "ControllerRevision", message.len());
                field(2, &field(1, &[envelope, message].concat()))
            })
        };
        let node = crate::schema::builtin().kind("apps", "v1", "ControllerRevision").expect("a kind");
        assert_eq!(
            kontiki_test_support::growth::excess(nested, |message| assert!(protobuf::decode(node, message).is_ok())),
            None
        );
    }

    #[test]
    fn everything_that_takes_memory_is_counted_in_protobuf() {
        let many = MAX_OBJECTS + 1;
        let capacities: Vec<u8> = (0..many).flat_map(|i| field(3, &field(1, i.to_string().as_bytes()))).collect();
        let mut accepted = Vec::new();
        for (what, version, name, message) in [
            ("packed numbers", "core/v1", "PodSecurityContext", field(4, &vec![1; many])),
            ("entries with an empty field", "meta/v1", "ObjectMeta", field(17, &field(1, b"")).repeat(many)),
            ("map entries without a value", "resource/v1", "Device", capacities),
            ("maps", "rbac/v1", "AggregationRule", field(1, &field(1, b"")).repeat(many / 2 + 1)),
        ] {
            let node = crate::schema::builtin().type_named(version, name).expect(name);
            if protobuf::decode(node, &message).err() != Some(TooManyObjects.into()) {
                accepted.push(what);
            }
        }
        assert_eq!(accepted, [""; 0]);
    }

    #[test]
    fn reports_are_bounded_in_number_and_length() {
        let mut report = Report::of_at_most(10);
        (0..30).for_each(|n| report.add_once(|| (n / 2).to_string()));
        assert_eq!((report.len(), report.omitted()), (10, 11));
        let mut report = Report::of_at_most(1000);
        (0..5).for_each(|_| report.add(|| "x".repeat(MAX_REPORT_BYTES / 2)));
        assert_eq!((report.len(), report.omitted()), (2, 3));
    }
}
