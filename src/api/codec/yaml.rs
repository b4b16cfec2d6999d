//! Decodes and encodes YAML like yaml.v2, which upstream uses. It implements YAML 1.1, in which `yes` is true and `010`
//! is 8.
//!
//! `saphyr-parser` parses the syntax. This module resolves scalars, enforces limits and translates error messages.

use std::borrow::Cow;
use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};
use serde_json::{Map, Number, Value};

use super::bounds::{Extent, MAX_COPIED_BYTES, MAX_DEPTH, MAX_INDENTED_BYTES, Objects, Report, deeper, objects_in};
use super::{go, json};
use crate::field::go_quote;
use crate::time;

/// A decoded YAML document and its duplicate keys.
#[derive(Debug, PartialEq)]
pub struct Yaml {
    pub value: Value,
    /// `line 7: key "x" already set in map`.
    pub repeated: Vec<String>,
}

/// Decodes the first document. If a key is repeated, the last value wins.
pub fn from_yaml(bytes: &[u8]) -> Result<Yaml, String> {
    if let Some(problem) = unreadable(bytes) {
        return Err(format!("yaml: {problem}"));
    }
    let text = json::text_of(bytes);
    // Most clients with a YAML content type send JSON, which is also YAML.
    if let Some(value) = json::decode_unambiguous(&text) {
        return Ok(Yaml { value, repeated: Vec::new() });
    }
    let mut reader = Reader {
        text: &text,
        parser: Parser::new_from_str(&text),
        anchored: HashMap::new(),
        copied: 0,
        objects: Objects::default(),
        repeated: Report::of_findings(),
    };
    let value = reader.document()?;
    Ok(Yaml { value, repeated: reader.repeated.into_vec() })
}

/// Returns yaml.v2's error for invalid UTF-8 or control characters.
fn unreadable(bytes: &[u8]) -> Option<&'static str> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let valid = bytes.utf8_chunks().next()?.valid();
    let is_text = |c: char| {
        matches!(c, '\t' | '\n' | '\r' | '\u{85}')
            || !c.is_control() && !matches!(c, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
    };
    if !valid.chars().all(is_text) {
        return Some("control characters are not allowed");
    }
    let rest = &bytes[valid.len()..];
    let width = match rest.first()? {
        0xc0..=0xdf => 2,
        0xe0..=0xef => 3,
        0xf0..=0xf7 => 4,
        _ => return Some("invalid leading UTF-8 octet"),
    };
    match rest.get(..width) {
        None => Some("incomplete UTF-8 octet sequence"),
        Some([_, trailing @ ..]) if trailing.iter().any(|octet| octet & 0xc0 != 0x80) => {
            Some("invalid trailing UTF-8 octet")
        }
        Some([0xc0 | 0xc1, ..] | [0xe0, ..=0x9f, ..] | [0xf0, ..=0x8f, ..]) => {
            Some("invalid length of a UTF-8 sequence")
        }
        Some(_) => Some("invalid Unicode character"),
    }
}

type Read<T> = Result<T, String>;

struct Reader<'t> {
    text: &'t str,
    parser: Parser<'t, StrInput<'t>>,
    /// Copies of anchored values, by the parser's anchor ID. An entry is missing while its value is being parsed.
    anchored: HashMap<usize, (Value, Extent)>,
    /// The total size of copies by anchors and aliases, in bytes of JSON.
    copied: usize,
    objects: Objects,
    repeated: Report,
}

fn too_deep() -> String {
    format!("yaml: exceeded max depth of {MAX_DEPTH}")
}

impl<'t> Reader<'t> {
    fn next(&mut self) -> Read<(Event<'t>, Span)> {
        match self.parser.next_event() {
            Some(Ok(next)) => Ok(next),
            Some(Err(error)) => Err(self.in_go(&error)),
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    fn document(&mut self) -> Read<Value> {
        loop {
            match self.next()? {
                (Event::StreamStart | Event::DocumentStart(_), _) => {}
                (Event::StreamEnd, _) => return Ok(Value::Null),
                (event, span) => {
                    let value = self.node(event, span, 0)?;
                    // Expect the end of the document. Anything else is an error.
                    self.next()?;
                    return Ok(value);
                }
            }
        }
    }

    fn node(&mut self, event: Event<'t>, span: Span, depth: usize) -> Read<Value> {
        if let Event::Scalar(.., Some(tag)) | Event::SequenceStart(_, Some(tag)) | Event::MappingStart(_, Some(tag)) =
            &event
        {
            // The parser copies the prefix of a `%TAG` directive into each tag.
            self.charge(Extent { depth: 0, bytes: tag.handle.len() })?;
        }
        let (anchor, value) = match event {
            Event::Alias(anchor) => return self.alias(anchor, span, depth),
            Event::Scalar(text, style, anchor, tag) => (anchor, scalar(&text, style, tag.as_deref())?),
            Event::SequenceStart(anchor, _) => (anchor, self.sequence(deeper(depth).map_err(|_| too_deep())?)?),
            Event::MappingStart(anchor, _) => (anchor, self.mapping(deeper(depth).map_err(|_| too_deep())?)?),
            _ => return Err("yaml: did not find expected node content".to_owned()),
        };
        // Anchor IDs start at 1.
        if anchor != 0 {
            let extent = Extent::of(&value);
            self.charge(extent)?;
            self.count(objects_in(&value))?;
            self.anchored.insert(anchor, (value.clone(), extent));
        }
        Ok(value)
    }

    fn alias(&mut self, anchor: usize, span: Span, depth: usize) -> Read<Value> {
        let Some((_, extent)) = self.anchored.get(&anchor) else {
            let name = self.anchor_at(span.start.index());
            return Err(format!("yaml: anchor '{name}' value contains itself"));
        };
        let extent = *extent;
        if depth + extent.depth > MAX_DEPTH {
            return Err(too_deep());
        }
        self.charge(extent)?;
        let value = self.anchored.get(&anchor).map(|(value, _)| value.clone()).unwrap_or_default();
        self.count(objects_in(&value))?;
        Ok(value)
    }

    fn count(&mut self, objects: usize) -> Read<()> {
        self.objects.add(objects).map_err(|error| format!("yaml: {error}"))
    }

    fn charge(&mut self, extent: Extent) -> Read<()> {
        self.copied += extent.bytes;
        if self.copied > MAX_COPIED_BYTES {
            return Err("yaml: document contains excessive aliasing".to_owned());
        }
        Ok(())
    }

    fn sequence(&mut self, depth: usize) -> Read<Value> {
        let mut list = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(Value::Array(list)),
                (event, span) => list.push(self.node(event, span, depth)?),
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Read<Value> {
        let mut map = Map::new();
        loop {
            let (event, span) = match self.next()? {
                (Event::MappingEnd, _) => {
                    self.count(usize::from(!map.is_empty()))?;
                    return Ok(Value::Object(map));
                }
                next => next,
            };
            let merges = matches!(&event, Event::Scalar(text, ScalarStyle::Plain, _, None) if text == "<<");
            let key = self.node(event, span, depth)?;
            if key.is_object() || key.is_array() {
                let key = go::go_syntax(&key, "map[interface {}]interface {}");
                return Err(format!("yaml: invalid map key: {key}"));
            }
            let (event, span) = self.next()?;
            let value = self.node(event, span, depth)?;
            let line = span.start.line();
            if merges {
                self.merge(&mut map, value, line)?;
            } else {
                self.insert(&mut map, key, value, line)?;
            }
        }
    }

    /// Converts the key to a string, as JSON requires, and inserts the entry.
    fn insert(&mut self, map: &mut Map<String, Value>, key: Value, value: Value, line: usize) -> Read<()> {
        let (key, shown) = match key {
            Value::String(key) => (key, None),
            Value::Null => {
                let value = match value {
                    Value::Null => "<nil>".to_owned(),
                    value => go::go_syntax(&value, "map[interface {}]interface {}"),
                };
                return Err(format!("unsupported map key of type: %!s(<nil>), key: <nil>, value: {value}"));
            }
            // Upstream formats float keys in single precision.
            Value::Number(number) if number.is_f64() => {
                let key = (number.as_f64().unwrap_or_default() as f32).to_string();
                (key.clone(), Some(key))
            }
            plain => (plain.to_string(), Some(plain.to_string())),
        };
        if map.contains_key(&key) {
            self.repeated.add_once(|| {
                let shown = shown.unwrap_or_else(|| go_quote(&key));
                format!("line {line}: key {shown} already set in map")
            });
        }
        map.insert(key, value);
        Ok(())
    }

    /// Merges the value of a `<<` key: a map or a list of maps, of which earlier ones take precedence.
    fn merge(&mut self, map: &mut Map<String, Value>, from: Value, line: usize) -> Read<()> {
        let maps = match from {
            Value::Array(list) => list,
            one => vec![one],
        };
        for from in maps.into_iter().rev() {
            let Value::Object(from) = from else {
                return Err("yaml: map merge requires map or sequence of maps as the value".to_owned());
            };
            for (key, value) in from {
                self.insert(map, Value::String(key), value, line)?;
            }
        }
        Ok(())
    }

    /// Returns the name of the anchor or alias whose `&` or `*` is at the character `index`.
    fn anchor_at(&self, index: usize) -> String {
        let name = self.text.chars().skip(index + 1);
        name.take_while(|c| !c.is_whitespace() && !",[]{}".contains(*c)).collect()
    }

    /// Translates a syntax error to yaml.v2's message.
    fn in_go(&self, error: &ScanError) -> String {
        let (info, at) = (error.info(), error.marker());
        let problem = match info.split_once(", ") {
            Some((context, problem)) if context.starts_with("while ") => problem,
            _ => info,
        };
        let problem = match problem {
            "found unknown anchor" => {
                return format!("yaml: unknown anchor '{}' referenced", self.anchor_at(at.index()));
            }
            "recursion limit exceeded" => return too_deep(),
            "expected ',' or ']'" => "did not find expected ',' or ']'",
            "simple key expect ':'" | "simple key expected" => "could not find expected ':'",
            "invalid indentation" => "did not find expected key",
            _ if problem.starts_with("unexpected character") || problem.starts_with("tabs disallowed") => {
                "found character that cannot start any token"
            }
            other => other,
        };
        // yaml.v2 counts lines from 0 and omits line 0. It adds 1 for scanner errors, but not for parser errors.
        const PARSER_EXPECTATIONS: &[&str] =
            &["key", "node content", "',' or '}'", "',' or ']'", "'-' indicator", "<document start>"];
        let expected = problem.strip_prefix("did not find expected ");
        let of_parser = expected.is_some_and(|expected| PARSER_EXPECTATIONS.contains(&expected));
        match at.line().saturating_sub(1) {
            0 => format!("yaml: {problem}"),
            line => format!("yaml: line {}: {problem}", line + usize::from(!of_parser)),
        }
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Read<Value> {
    let tag = match tag {
        None if style == ScalarStyle::Plain => return resolve(text),
        Some(tag) if tag.is_yaml_core_schema() => &*tag.suffix,
        _ => "str",
    };
    match tag {
        "bool" | "int" | "float" | "null" => {
            let value = resolve(text)?;
            let found = match &value {
                Value::Null => "null",
                Value::Bool(_) => "bool",
                Value::Number(number) if number.is_f64() => "float",
                Value::Number(_) => "int",
                _ => "str",
            };
            if found == tag || (found, tag) == ("int", "float") {
                return Ok(value);
            }
            Err(format!("yaml: cannot decode !!{found} `{text}` as a !!{tag}"))
        }
        "binary" => match BASE64.decode(text) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
            Err(_) => Err("yaml: !!binary value contains invalid base64 data".to_owned()),
        },
        _ => Ok(text.into()),
    }
}

/// Resolves the type and value of a plain scalar.
fn resolve(text: &str) -> Read<Value> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => false.into(),
        ".nan" | ".NaN" | ".NAN" => return Err("json: unsupported value: NaN".to_owned()),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            return Err("json: unsupported value: +Inf".to_owned());
        }
        "-.inf" | "-.Inf" | "-.INF" => return Err("json: unsupported value: -Inf".to_owned()),
        _ => number(text).map_or_else(|| text.into(), Value::Number),
    })
}

fn number(text: &str) -> Option<Number> {
    let first = text.bytes().next().filter(|first| matches!(first, b'0'..=b'9' | b'+' | b'-' | b'.'))?;
    let plain =
        if first != b'.' && text.contains('_') { Cow::Owned(text.replace('_', "")) } else { Cow::Borrowed(text) };
    integer(&plain).or_else(|| {
        let decimal = plain.bytes().all(|b| matches!(b, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E'));
        if decimal { json::number_of(&plain) } else { None }
    })
}

/// Parses an integer with Go's prefixes: `0x`, `0o`, `0b`, and `0` for octal.
fn integer(text: &str) -> Option<Number> {
    let negative = text.starts_with('-');
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (radix, digits) = match digits.get(..2).unwrap_or_default() {
        "0x" | "0X" => (16, &digits[2..]),
        "0o" | "0O" => (8, &digits[2..]),
        "0b" | "0B" => (2, &digits[2..]),
        two if two.starts_with('0') => (8, &digits[1..]),
        _ => (10, digits),
    };
    // Rust's parser would accept a second sign.
    if !digits.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return None;
    }
    let size = u64::from_str_radix(digits, radix).ok()?;
    if negative { 0i64.checked_sub_unsigned(size).map(Number::from) } else { Some(size.into()) }
}

/// Encodes a value as YAML in block style with sorted keys.
pub fn to_yaml(value: &Value) -> Vec<u8> {
    after("", value)
}

/// Formats an item of a list that is a field of the document.
pub fn to_yaml_item(item: &Value) -> Vec<u8> {
    after("- ", item)
}

/// Formats a value after the beginning of its first line. A value that is too long with indentation is written in flow
/// style, which is JSON with more escapes.
fn after(beginning: &str, value: &Value) -> Vec<u8> {
    let mut out = beginning.to_owned();
    write(&mut out, value, beginning.len());
    if out.len() >= MAX_INDENTED_BYTES {
        out = beginning.to_owned();
        for c in value.to_string().chars() {
            match u16::try_from(c) {
                Ok(code) if !is_printable(c) => out.push_str(&format!("\\u{code:04X}")),
                _ => out.push(c),
            }
        }
    }
    out.push('\n');
    out.into_bytes()
}

/// The maximum length of a simple key, in bytes. Longer keys are written with `?`, since parsers limit their search for
/// the colon.
const MAX_SIMPLE_KEY_BYTES: usize = 128;

/// Lines break at the first space after this column.
const LINE_WIDTH: usize = 80;

fn new_line(out: &mut String, indent: usize) {
    out.push('\n');
    // Longer output is discarded.
    if out.len() < MAX_INDENTED_BYTES {
        out.extend(std::iter::repeat_n(' ', indent));
    }
}

/// Writes a value at the current position. Its further lines are indented by `indent` spaces.
fn write(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (index, (key, value)) in map.iter().enumerate() {
                if index > 0 {
                    new_line(out, indent);
                }
                let key = quoted(key);
                if key.len() > MAX_SIMPLE_KEY_BYTES {
                    out.push_str("? ");
                    out.push_str(&key);
                    new_line(out, indent);
                    out.push_str(": ");
                    write(out, value, indent + 2);
                    continue;
                }
                out.push_str(&key);
                out.push(':');
                match value {
                    Value::Object(map) if !map.is_empty() => new_line(out, indent + 2),
                    Value::Array(list) if !list.is_empty() => {
                        new_line(out, indent);
                        write(out, value, indent);
                        continue;
                    }
                    _ => out.push(' '),
                }
                write(out, value, indent + 2);
            }
        }
        Value::Array(list) if !list.is_empty() => {
            for (index, value) in list.iter().enumerate() {
                if index > 0 {
                    new_line(out, indent);
                }
                out.push_str("- ");
                write(out, value, indent + 2);
            }
        }
        Value::String(text) if indent > 0 && is_literal(text) => {
            out.push('|');
            if text.starts_with([' ', '\n']) {
                // Parsers can't tell the indentation from such a line.
                out.push('2');
            }
            let lines = text.strip_suffix('\n').unwrap_or(text);
            match text.len() - lines.len() {
                0 => out.push('-'),
                _ if lines.is_empty() || lines.ends_with('\n') => out.push('+'),
                _ => {}
            }
            for line in lines.split('\n') {
                new_line(out, if line.is_empty() { 0 } else { indent });
                out.push_str(line);
            }
        }
        Value::String(text) => fold(out, &quoted(text), indent),
        plain => out.push_str(&plain.to_string()),
    }
}

/// Writes a scalar and breaks long lines at spaces. A decoder turns such a break back into a space.
fn fold(out: &mut String, scalar: &str, indent: usize) {
    let column = out.rfind('\n').map_or(&**out, |at| &out[at + 1..]).chars().count();
    // Without indentation, a line could begin like a document.
    if indent == 0 || column + scalar.len() <= LINE_WIDTH || !scalar.contains(' ') {
        return out.push_str(scalar);
    }
    let is_escaped = scalar.starts_with('"');
    let text = if scalar.starts_with(['"', '\'']) { 1..scalar.len() - 1 } else { 0..scalar.len() };
    let (mut column, mut after_space) = (column, false);
    for (at, c) in scalar.char_indices() {
        let next = scalar[at + c.len_utf8()..].chars().next();
        let can_break = c == ' ' && !after_space && column > LINE_WIDTH && at > text.start && at + 1 < text.end;
        after_space = c == ' ';
        if can_break && (is_escaped || next != Some(' ')) {
            new_line(out, indent);
            column = indent;
            if next == Some(' ') {
                out.push('\\');
                column += 1;
            }
        } else {
            out.push(c);
            column += 1;
        }
    }
}

fn is_printable(c: char) -> bool {
    matches!(c, ' '..='~' | '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fffd}')
        && !matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}')
}

/// Whether a string can be written as a literal block scalar (`|`).
fn is_literal(text: &str) -> bool {
    text.contains('\n')
        && !text.ends_with(' ')
        && !text.contains(" \n")
        && text.chars().all(|c| c == '\n' || is_printable(c))
}

/// Formats a string on one line. Omits the quotes if it decodes to the same string without them. Uses double quotes if
/// it would have another type without them, and single quotes if it wouldn't be a scalar.
fn quoted(text: &str) -> String {
    if !text.chars().all(is_printable) || !reads_as_text(text) {
        let mut out = String::with_capacity(text.len() + 2);
        out.push('"');
        for c in text.chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                c if is_printable(c) => out.push(c),
                c => match u32::from(c) {
                    code @ ..=0xff => out.push_str(&format!("\\x{code:02X}")),
                    code @ ..=0xffff => out.push_str(&format!("\\u{code:04X}")),
                    code => out.push_str(&format!("\\U{code:08X}")),
                },
            }
        }
        out.push('"');
        return out;
    }
    let indicates = match text.as_bytes() {
        [b'-' | b'?' | b':'] | [b'-' | b'?' | b':', b' ', ..] => true,
        [first, ..] => b"#,[]{}&*!|>'\"%@`".contains(first),
        [] => true,
    };
    let apart = text.starts_with(' ') || text.ends_with([' ', ':']) || text.contains(": ") || text.contains(" #");
    if indicates || apart || text.starts_with("---") || text.starts_with("...") {
        return format!("'{}'", text.replace('\'', "''"));
    }
    text.to_owned()
}

/// Whether all YAML parsers decode a plain scalar as a string, not as a number, a time or a sexagesimal (`1:30`).
fn reads_as_text(text: &str) -> bool {
    if !matches!(resolve(text), Ok(Value::String(_))) || text == "<<" {
        return false;
    }
    !(is_sexagesimal(text) || is_time(text))
}

/// Whether YAML 1.1 reads the text as a number with the base 60, such as `1:30`.
fn is_sexagesimal(text: &str) -> bool {
    let Some((first, rest)) = text.strip_prefix(['-', '+']).unwrap_or(text).split_once(':') else { return false };
    let is_number = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || b == b'_');
    let (rest, fraction) = rest.split_once('.').unwrap_or((rest, ""));
    let is_digit = |text: &str| match text.as_bytes() {
        [one] => one.is_ascii_digit(),
        [tens, ones] => matches!(tens, b'0'..=b'5') && ones.is_ascii_digit(),
        _ => false,
    };
    first.starts_with(|c: char| c.is_ascii_digit())
        && is_number(first)
        && rest.split(':').all(is_digit)
        && is_number(fraction)
}

fn is_time(text: &str) -> bool {
    let starts = text.as_bytes().get(4) == Some(&b'-') && text.bytes().take(4).all(|b| b.is_ascii_digit());
    let with_zone = match text.contains(' ') {
        true => format!("{}Z", text.replacen(' ', "T", 1)),
        false if text.len() > DATE_BYTES => text.to_owned(),
        false => format!("{text}T00:00:00Z"),
    };
    starts && time::canonical(&with_zone).is_ok()
}

/// The length of `2006-01-02`.
const DATE_BYTES: usize = 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> Result<Value, String> {
        from_yaml(text.as_bytes()).map(|yaml| yaml.value)
    }

    #[test]
    fn yaml_is_converted_to_json() {
        let text = "a: 1\nb: [x, 'y', 1.5, null, true]\n1: {c: d}\nt: &t {e: f}\nu: *t\n";
        let expected =
            json!({"a": 1, "b": ["x", "y", 1.5, null, true], "1": {"c": "d"}, "t": {"e": "f"}, "u": {"e": "f"}});
        assert_eq!(from_yaml(text.as_bytes()), Ok(Yaml { value: expected.clone(), repeated: vec![] }));
        assert_eq!(from_yaml(&to_yaml(&expected)).map(|yaml| yaml.value), Ok(expected));
        assert_eq!(read(""), Ok(Value::Null));
        assert_eq!(read("a: 1\n---\nb: 2\n"), Ok(json!({"a": 1})));
        assert_eq!(read("- |\n  a\n  b\n- >-\n  c\n  d\n"), Ok(json!(["a\nb\n", "c d"])));
    }

    #[test]
    fn scalars_follow_yaml_1_1() {
        for (text, expected) in [
            ("yes", json!(true)),
            ("Off", json!(false)),
            ("0777", json!(511)),
            ("0x1F", json!(31)),
            ("-0b11", json!(-3)),
            ("1_000", json!(1000)),
            ("08", json!(8)),
            ("+5", json!(5)),
            (".5", json!(0.5)),
            ("1e3", json!(1000)),
            ("-9223372036854775808", json!(i64::MIN)),
            ("0xffffffffffffffff", json!(u64::MAX)),
            ("2026-01-02", json!("2026-01-02")),
            ("1:30", json!("1:30")),
            ("0x-5", json!("0x-5")),
            ("1.2.3", json!("1.2.3")),
            ("-", json!([null])),
            ("'yes'", json!("yes")),
            ("!!str 1", json!("1")),
            ("!!int '7'", json!(7)),
            ("!!binary aGk=", json!("hi")),
            ("!other 5", json!("5")),
        ] {
            assert_eq!(read(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn merge_keys_are_resolved() {
        let text = "a: &a {v: 1, w: 1}\nb: &b {v: 2, x: 2}\nc:\n  <<: [*a, *b]\n  w: 3\n";
        assert_eq!(read(text).map(|value| value["c"].clone()), Ok(json!({"v": 1, "w": 3, "x": 2})));
    }

    #[test]
    fn duplicate_keys_are_reported_with_line_numbers() {
        let text = "a:\n  x: 1\n  x: 2\nb: 3\na:\n  w: 1\n1: 2\n1: 3\n";
        let yaml = from_yaml(text.as_bytes()).expect("YAML");
        assert_eq!(yaml.value, json!({"a": {"w": 1}, "b": 3, "1": 3}));
        let line = |line: usize, key: &str| format!("line {line}: key {key} already set in map");
        assert_eq!(yaml.repeated, [line(3, "\"x\""), line(6, "\"a\""), line(8, "1")]);
    }

    #[test]
    fn errors_match_yaml_v2() {
        for (text, error) in [
            ("a: b: c", "yaml: mapping values are not allowed in this context"),
            ("{bad json", "yaml: line 1: did not find expected ',' or '}'"),
            ("a: 1\nb: c: d", "yaml: line 2: mapping values are not allowed in this context"),
            ("a: [1, 2\n", "yaml: line 1: did not find expected ',' or ']'"),
            ("a: *b", "yaml: unknown anchor 'b' referenced"),
            ("a: &b [*b]", "yaml: anchor 'b' value contains itself"),
            ("a: @b", "yaml: found character that cannot start any token"),
            (
                "a: {{ .Values.a }}",
                r#"yaml: invalid map key: map[interface {}]interface {}{".Values.a":interface {}(nil)}"#,
            ),
            ("<<: 1", "yaml: map merge requires map or sequence of maps as the value"),
            ("~: x", "unsupported map key of type: %!s(<nil>), key: <nil>, value: \"x\""),
            ("a: !!int b", "yaml: cannot decode !!str `b` as a !!int"),
            ("a: .inf", "json: unsupported value: +Inf"),
        ] {
            assert_eq!(read(text), Err(error.to_owned()), "{text}");
        }
    }

    #[test]
    fn depth_and_aliasing_are_limited() {
        let nested = |depth: usize| format!("a: {}1{}", "[".repeat(depth), "]".repeat(depth));
        assert!(read(&nested(MAX_DEPTH - 1)).is_ok());
        for text in [nested(MAX_DEPTH), nested(200_000), "- ".repeat(200_000), "? ".repeat(200_000)] {
            assert_eq!(read(&text), Err(too_deep()));
        }
        // Each anchor contains the previous one.
        let chain: String = (1..=MAX_DEPTH).map(|n| format!("- &a{n} [*a{}]\n", n - 1)).collect();
        assert_eq!(read(&format!("- &a0 1\n{chain}")), Err(too_deep()));
        let laughs: String = (1..12).map(|n| format!("- &a{n} [{}]\n", format!("*a{}, ", n - 1).repeat(10))).collect();
        let excessive = Err("yaml: document contains excessive aliasing".to_owned());
        assert_eq!(read(&format!("- &a0 lol\n{laughs}")), excessive);
        let long = format!("- &a {}\n{}", "x".repeat(100_000), "- *a\n".repeat(100));
        assert_eq!(read(&long), excessive);
    }

    #[test]
    fn text_without_indentation_is_not_folded() {
        let text = Value::from(format!("{} --- b", "a".repeat(100)));
        assert_eq!(from_yaml(&to_yaml(&text)).map(|yaml| yaml.value), Ok(text));
    }

    #[test]
    fn yaml_is_encoded_in_block_style() {
        let value = json!({
            "kind": "Pod",
            "a": {"list": [{"name": "x", "v": "1"}, "y", ["z", []]], "empty": {}, "none": []},
            "text": "a: 1\n\nb\n", "open": "a\nb", "star": "*", "no": "no", "time": "2026-01-02T03:04:05Z", "nothing": "",
        });
        let text = String::from_utf8(to_yaml(&value)).expect("UTF-8");
        let expected = "a:\n  empty: {}\n  list:\n  - name: x\n    v: \"1\"\n  - \"y\"\n  - - z\n    - []\n  none: []\n\
                        kind: Pod\n\"no\": \"no\"\nnothing: \"\"\nopen: |-\n  a\n  b\nstar: '*'\n\
                        text: |\n  a: 1\n\n  b\ntime: \"2026-01-02T03:04:05Z\"\n";
        assert_eq!(text, expected);
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let text = prop_oneof!["[a-z0-9:#' \n\t\"\\\\,{}&*!?|<>%@`.-]{0,8}", ".{0,6}", "[0-9:TZ.+-]{1,8}"];
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            text.clone().prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 24, 4, move |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                proptest::collection::btree_map(text.clone(), inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn encoded_yaml_round_trips(value in any_json()) {
            let text = to_yaml(&value);
            prop_assert_eq!(from_yaml(&text).map(|yaml| yaml.value), Ok(value), "{}", String::from_utf8_lossy(&text));
        }
    }

    #[test]
    fn copies_of_a_tag_prefix_are_limited() {
        let read =
            |count| from_yaml(format!("%TAG ! {}\n---\n[{}]", "x".repeat(100_000), "!a [],".repeat(count)).as_bytes());
        assert!(read(2).is_ok());
        assert!(read(1_000).is_err());
    }
}
