//! Encodes objects as JSON.

use std::io::Write;

use serde_json::{Map, Number, Value};

use super::bounds::{MAX_INDENTED_BYTES, TooDeep, deeper};
use super::json::plain_length;

/// Encodes an object as compact JSON with an empty `metadata.resourceVersion`. The returned offset is where the digits
/// of the revision are inserted. Metadata is added if the object has none.
///
/// Fails if the object exceeds the maximum depth, since it could not be decoded again.
pub fn encode_for_store(object: &Value) -> Result<(Vec<u8>, u32), TooDeep> {
    let mut out = Vec::with_capacity(2048);
    let empty = Map::new();
    let fields = object.as_object().unwrap_or(&empty);
    out.push(b'{');
    // These fields come first, as in upstream's responses.
    for name in ["kind", "apiVersion"] {
        if let Some(value) = fields.get(name) {
            write_member(&mut out, name, value, 1)?;
        }
    }
    write_key(&mut out, "metadata");
    out.push(b'{');
    write_key(&mut out, "resourceVersion");
    out.push(b'"');
    let revision_offset = out.len();
    out.push(b'"');
    for (name, value) in fields.get("metadata").and_then(Value::as_object).unwrap_or(&empty) {
        if name != "resourceVersion" {
            write_member(&mut out, name, value, 2)?;
        }
    }
    out.push(b'}');
    for (name, value) in fields {
        if !matches!(name.as_str(), "kind" | "apiVersion" | "metadata") {
            write_member(&mut out, name, value, 1)?;
        }
    }
    out.push(b'}');
    Ok((out, u32::try_from(revision_offset).unwrap_or(u32::MAX)))
}

/// Escapes `<`, `>` and `&` like Go's JSON encoder. In JSON these characters occur only in strings.
pub fn escape_html(json: String) -> String {
    if json.contains(['<', '>', '&']) {
        return json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
    }
    json
}

/// Encodes a value as compact JSON, with the numbers and escapes of Go's encoder.
///
/// Fails if the value exceeds the maximum depth.
pub fn to_go_json(value: &Value) -> Result<String, TooDeep> {
    let mut out = Vec::new();
    write(&mut out, value, 0)?;
    Ok(escape_html(String::from_utf8(out).unwrap_or_default()))
}

/// Encodes JSON with an indentation of two spaces, like Go's `json.Indent`: empty objects and lists stay on one line.
pub fn to_pretty(value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    Indent::default().push(value.to_string().as_bytes(), &mut out);
    out
}

/// Indents compact JSON incrementally, in the format of [`to_pretty`]. The output has no trailing newline.
#[derive(Default)]
pub struct Indent {
    depth: usize,
    in_string: bool,
    /// The next byte of a string is escaped.
    escaped: bool,
    /// An object or list was opened and is still empty.
    just_opened: bool,
}

impl Indent {
    pub fn push(&mut self, json: &[u8], out: &mut Vec<u8>) {
        for &byte in json {
            if self.in_string {
                out.push(byte);
                match byte {
                    _ if self.escaped => self.escaped = false,
                    b'\\' => self.escaped = true,
                    b'"' => self.in_string = false,
                    _ => {}
                }
                continue;
            }
            let is_closing = matches!(byte, b'}' | b']');
            if is_closing {
                self.depth = self.depth.saturating_sub(1);
            }
            if byte == b'\n' {
                continue;
            }
            let is_empty_so_far = std::mem::take(&mut self.just_opened);
            let starts_first_entry = is_empty_so_far && !is_closing;
            let closes_non_empty = !is_empty_so_far && is_closing;
            if starts_first_entry || closes_non_empty {
                self.new_line(out);
            }
            out.push(byte);
            match byte {
                b'{' | b'[' => {
                    self.depth += 1;
                    self.just_opened = true;
                }
                b',' => self.new_line(out),
                b':' => out.push(b' '),
                b'"' => self.in_string = true,
                _ => {}
            }
        }
    }

    fn new_line(&self, out: &mut Vec<u8>) {
        if out.len() < MAX_INDENTED_BYTES {
            out.push(b'\n');
            out.resize(out.len() + 2 * self.depth, b' ');
        }
    }
}

fn write_key(out: &mut Vec<u8>, name: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    write_string(out, name);
    out.push(b':');
}

/// Writes a member of an object at `depth`.
fn write_member(out: &mut Vec<u8>, name: &str, value: &Value, depth: usize) -> Result<(), TooDeep> {
    write_key(out, name);
    write(out, value, depth)
}

/// Writes a value that is nested in a container at `depth`.
fn write(out: &mut Vec<u8>, value: &Value, depth: usize) -> Result<(), TooDeep> {
    match value {
        Value::Null => out.extend_from_slice(b"null"),
        Value::Bool(true) => out.extend_from_slice(b"true"),
        Value::Bool(false) => out.extend_from_slice(b"false"),
        Value::Number(number) => write_number(out, number),
        Value::String(text) => write_string(out, text),
        Value::Array(items) => {
            let depth = deeper(depth)?;
            out.push(b'[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                write(out, item, depth)?;
            }
            out.push(b']');
        }
        Value::Object(members) => {
            let depth = deeper(depth)?;
            out.push(b'{');
            for (name, member) in members {
                write_member(out, name, member, depth)?;
            }
            out.push(b'}');
        }
    }
    Ok(())
}

/// Writes an exponent only below 1e-6 and from 1e21 on, like Go's encoder. Go's decoder refuses numbers with an
/// exponent in integer fields, so clients could not read the object.
fn write_number(out: &mut Vec<u8>, number: &Number) {
    // Writing to memory can't fail.
    let _ = match number.as_f64().filter(|_| number.is_f64()) {
        Some(float) if float == 0.0 || (1e-6..1e21).contains(&float.abs()) => write!(out, "{float}"),
        _ => serde_json::to_writer(out, number).map_err(std::io::Error::from),
    };
}

fn write_string(out: &mut Vec<u8>, text: &str) {
    let needs_escapes = plain_length(text.as_bytes()) < text.len();
    if needs_escapes {
        let _ = serde_json::to_writer(out, text);
        return;
    }

    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::bounds::{Extent, MAX_DEPTH};
    use super::*;

    #[test]
    fn resource_version_is_inserted_at_offset() {
        for object in [
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "resourceVersion": "7"}, "spec": {"a": "{}"}}),
            json!({"metadata": {}}),
            json!({"data": {"metadata": "x"}}),
        ] {
            let (mut bytes, at) = encode_for_store(&object).expect("a shallow object");
            bytes.splice(at as usize..at as usize, *b"123");
            let read: Value = serde_json::from_slice(&bytes).expect("JSON");
            let mut expected = object.clone();
            expected["metadata"]["resourceVersion"] = "123".into();
            assert_eq!(read, expected);
        }
    }

    #[test]
    fn numbers_are_written_like_go() {
        let (bytes, _) =
            encode_for_store(&json!({"a": [1.7e18, -2.5, 5.0, 1e-6, 1e-7, 1e21]})).expect("a shallow object");
        let text = String::from_utf8(bytes).expect("JSON");
        assert!(text.ends_with(r#""a":[1700000000000000000,-2.5,5,0.000001,1e-7,1e+21]}"#), "{text}");
    }

    #[test]
    fn incremental_indent_matches_serde_json() {
        let value = json!({"a": [], "b": {}, "c": [1, {"d": "x{,:}\\\"\n"}, [[null]]], "e": {"f": [{}], "g": true}});
        for value in [value, json!({}), json!("a"), json!([1])] {
            let mut text = value.to_string();
            text.push('\n');
            for size in [1, 7, text.len()] {
                let mut indent = Indent::default();
                let mut out = Vec::new();
                text.as_bytes().chunks(size).for_each(|piece| indent.push(piece, &mut out));
                assert_eq!(String::from_utf8(out), String::from_utf8(serde_json::to_vec_pretty(&value).unwrap()));
            }
        }
    }

    #[test]
    fn encode_rejects_objects_beyond_max_depth() {
        let nested = |levels: usize| (0..levels).fold(json!(1), |inner, _| json!([inner]));
        for (object, depth) in [
            (json!({"data": nested(MAX_DEPTH - 1)}), MAX_DEPTH),
            (json!({"metadata": {"annotations": nested(MAX_DEPTH - 2)}}), MAX_DEPTH),
            (json!({"data": nested(MAX_DEPTH)}), MAX_DEPTH + 1),
            (json!({"metadata": {"annotations": nested(MAX_DEPTH - 1)}}), MAX_DEPTH + 1),
        ] {
            assert_eq!(Extent::of(&object).depth, depth);
            let written = encode_for_store(&object).map(|(bytes, _)| serde_json::from_slice::<Value>(&bytes).is_ok());
            assert_eq!(written, if depth > MAX_DEPTH { Err(TooDeep) } else { Ok(true) });
        }
    }

    #[test]
    fn indentation_of_deep_objects_is_limited() {
        use crate::codec::{from_yaml, to_yaml};
        let value = (0..100).fold(json!([vec![0; 100_000], "\u{7f}\u{85}😀"]), |inner, _| json!({"a": inner}));
        let json = to_pretty(&value);
        let yaml = to_yaml(&value);
        assert!(json.len().max(yaml.len()) < MAX_INDENTED_BYTES + (1 << 20));
        assert!(serde_json::from_slice::<Value>(&json).unwrap() == value);
        assert!(from_yaml(&yaml).unwrap().value == value);
    }

    #[test]
    fn values_without_floats_are_written_like_serde_json() {
        for character in '\0'..='\u{100}' {
            for position in 0..18 {
                let text = format!("{}{character}{{", "a".repeat(position));
                let mut value = json!({"list": [null, true, false, i64::MIN, u64::MAX, [], {}, ""]});
                value[text.as_str()] = text.as_str().into();
                assert_eq!(to_go_json(&value), Ok(escape_html(value.to_string())));
            }
        }
    }
}
