//! An incremental JSON parser with the error messages of Go's `encoding/json`.

use std::borrow::Cow;
use std::collections::HashSet;

use serde_json::{Map, Number, Value};

use super::bounds::{Objects, Report, TooDeep, TooManyObjects, deeper};

/// A JSON syntax error, with Go's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Syntax(pub String);

impl From<TooDeep> for Syntax {
    fn from(error: TooDeep) -> Syntax {
        Syntax(error.to_string())
    }
}

impl From<TooManyObjects> for Syntax {
    fn from(error: TooManyObjects) -> Syntax {
        Syntax(error.to_string())
    }
}

pub type Result<T> = std::result::Result<T, Syntax>;

/// Decodes any JSON value. If a key is repeated, the last value wins.
pub fn decode_untyped(bytes: &[u8]) -> Result<Value> {
    decode_within(bytes, 0, false)
}

/// Like [`decode_untyped`], for JSON that upstream keeps as text: integers from 2^63 to 2^64 don't become floats.
#[doc(hidden)]
pub fn decode_raw(bytes: &[u8]) -> Result<Value> {
    decode_within(bytes, 0, true)
}

/// Decodes JSON that will be nested in a container at `depth`.
pub(super) fn decode_within(bytes: &[u8], depth: usize, is_raw: bool) -> Result<Value> {
    let text = text_of(bytes);
    let mut parser = Parser { is_raw, ..Parser::new(&text, bytes) };
    let value = parser.untyped(depth)?;
    parser.end()?;
    Ok(value)
}

/// Decodes JSON that means the same as YAML. Returns None if the text is anything else, has duplicate keys, or has
/// numbers so large that YAML may read them as integers.
pub(super) fn decode_as_yaml(text: &str) -> Option<Value> {
    let mut parser = Parser::new(text, text.as_bytes());
    let value = parser.untyped(0).ok()?;
    parser.end().ok()?;
    (!parser.has_duplicate_key && !parser.has_large_float).then_some(value)
}

/// Decodes any JSON value and reports `duplicate field "…"` for each duplicate key.
pub fn decode_untyped_strict(bytes: &[u8]) -> Result<(Value, Vec<String>)> {
    decode_strict(bytes, false)
}

/// Like [`decode_untyped_strict`], but reads numbers as [`decode_raw`] does.
#[doc(hidden)]
pub fn decode_raw_strict(bytes: &[u8]) -> Result<(Value, Vec<String>)> {
    decode_strict(bytes, true)
}

fn decode_strict(bytes: &[u8], is_raw: bool) -> Result<(Value, Vec<String>)> {
    let text = text_of(bytes);
    let mut parser = Parser { is_raw, ..Parser::new(&text, bytes) };
    let value = parser.untyped(0)?;
    parser.end()?;
    let mut findings = Report::of_findings();
    if parser.has_duplicate_key {
        Parser::new(&text, bytes).report_duplicates(&mut String::new(), &mut findings)?;
    }
    Ok((value, findings.into_vec()))
}

/// Returns Go's name for the JSON type of a value.
pub fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Replaces each byte that is not valid UTF-8 by U+FFFD, like Go.
pub(super) fn text_of(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text.into()
}

/// Returns the number of bytes before the next quote, backslash or control character. Scans eight bytes at a time.
#[inline(always)]
pub(super) fn plain_length(bytes: &[u8]) -> usize {
    const ONE_PER_BYTE: u64 = 0x0101_0101_0101_0101;
    // Sets the highest bit of each byte that is less than `limit`. Bytes after the first match may be false positives.
    let less = |word: u64, limit: u8| word.wrapping_sub(ONE_PER_BYTE * u64::from(limit)) & !word & (ONE_PER_BYTE << 7);
    let (words, rest) = bytes.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let equal = |byte: u8| less(word ^ (ONE_PER_BYTE * u64::from(byte)), 1);
        let found = less(word, 32) | equal(b'"') | equal(b'\\');
        if found != 0 {
            return index * 8 + found.trailing_zeros() as usize / 8;
        }
    }
    let ends = |byte: &u8| matches!(byte, 0..=31 | b'"' | b'\\');
    rest.iter().position(ends).map_or(bytes.len(), |position| words.len() * 8 + position)
}

/// A pull parser: callers peek at the next byte and call the method for that kind of value. A `depth` argument is the
/// number of enclosing containers.
///
/// Most tokens are so short that a call takes as long as reading them, so the methods for keys and strings are inlined.
pub(super) struct Parser<'t> {
    text: &'t str,
    bytes: &'t [u8],
    /// The original bytes from the client, which [`text_of`] converted to `text`.
    original: &'t [u8],
    position: usize,
    /// An object has a duplicate key.
    has_duplicate_key: bool,
    /// A number was decoded as a float although it has no fraction.
    has_large_float: bool,
    /// Numbers are read as by [`decode_raw`].
    is_raw: bool,
    pub(super) objects: Objects,
}

/// The next entry of an object or a list, or its end.
pub(super) enum Step<T> {
    Item(T),
    End,
}

impl<'t> Parser<'t> {
    pub(super) fn new(text: &'t str, original: &'t [u8]) -> Self {
        Parser {
            text,
            bytes: text.as_bytes(),
            original,
            position: 0,
            has_duplicate_key: false,
            has_large_float: false,
            is_raw: false,
            objects: Objects::default(),
        }
    }

    /// Returns the original byte at the current position.
    fn original_byte(&self) -> Option<u8> {
        let mut rest = self.position;
        for chunk in self.original.utf8_chunks() {
            let valid = chunk.valid().as_bytes();
            let invalid = chunk.invalid();
            if let Some(byte) = valid.get(rest) {
                return Some(*byte);
            }
            rest -= valid.len();
            let width = char::REPLACEMENT_CHARACTER.len_utf8();
            if let Some(byte) = invalid.get(rest / width) {
                return Some(*byte);
            }
            rest -= invalid.len() * width;
        }
        None
    }

    /// Skips whitespace and returns the next byte without consuming it, or 0 at the end.
    #[inline(always)]
    pub(super) fn peek(&mut self) -> u8 {
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.bytes.get(self.position) {
            self.position += 1;
        }
        self.bytes.get(self.position).copied().unwrap_or(0)
    }

    #[cold]
    fn unexpected<T>(&self, context: &str) -> Result<T> {
        if self.position >= self.bytes.len() {
            return Err(Syntax("unexpected end of JSON input".into()));
        }
        // Go reports bytes, not characters.
        let byte = self.original_byte().unwrap_or_default();
        let shown = match byte {
            b'\'' => "\\'".to_owned(),
            b'"' => "\"".to_owned(),
            b'\\' => "\\\\".to_owned(),
            b'\n' => "\\n".to_owned(),
            b'\r' => "\\r".to_owned(),
            b'\t' => "\\t".to_owned(),
            7 => "\\a".to_owned(),
            8 => "\\b".to_owned(),
            11 => "\\v".to_owned(),
            12 => "\\f".to_owned(),
            32..=126 => char::from(byte).to_string(),
            0..=31 | 127 => format!("\\x{byte:02x}"),
            // The rest of Latin-1 that isn't printable: control characters, no-break space and soft hyphen.
            128..=160 | 173 => format!("\\u{byte:04x}"),
            _ => char::from(byte).to_string(),
        };
        Err(Syntax(format!("invalid character '{shown}' {context}")))
    }

    pub(super) fn position(&self) -> usize {
        self.position
    }

    pub(super) fn rest(&self) -> &'t [u8] {
        &self.bytes[self.position..]
    }

    /// Skips a value that is known to have this length.
    pub(super) fn advance(&mut self, length: usize) {
        self.position += length;
    }

    /// Checks that only whitespace follows.
    pub(super) fn end(&mut self) -> Result<()> {
        self.peek();
        if self.position == self.bytes.len() { Ok(()) } else { self.unexpected("after top-level value") }
    }

    /// Parses the next key and its colon. With `first`, consumes the `{`; otherwise the position is after a value.
    #[inline]
    pub(super) fn key(&mut self, first: bool) -> Result<Step<Cow<'t, str>>> {
        self.next_key(first, true)
    }

    #[inline(always)]
    fn next_key(&mut self, first: bool, decode_escapes: bool) -> Result<Step<Cow<'t, str>>> {
        if first {
            self.position += 1;
            if self.peek() == b'}' {
                self.position += 1;
                return Ok(Step::End);
            }
        } else {
            match self.peek() {
                b',' => self.position += 1,
                b'}' => {
                    self.position += 1;
                    return Ok(Step::End);
                }
                _ => return self.unexpected("after object key:value pair"),
            }
            self.peek();
        }
        if self.bytes.get(self.position) != Some(&b'"') {
            return self.unexpected("looking for beginning of object key string");
        }
        let key = self.text(decode_escapes)?;
        if self.peek() != b':' {
            return self.unexpected("after object key");
        }
        self.position += 1;
        Ok(Step::Item(key))
    }

    /// Advances to the next element of a list. With `first`, consumes the `[`; otherwise the position is after a value.
    pub(super) fn element(&mut self, first: bool) -> Result<Step<()>> {
        if first {
            self.position += 1;
            if self.peek() == b']' {
                self.position += 1;
                return Ok(Step::End);
            }
            return Ok(Step::Item(()));
        }
        match self.peek() {
            b',' => {
                self.position += 1;
                Ok(Step::Item(()))
            }
            b']' => {
                self.position += 1;
                Ok(Step::End)
            }
            _ => self.unexpected("after array element"),
        }
    }

    /// Parses a string. The next byte must be the opening quote.
    pub(super) fn string(&mut self) -> Result<Cow<'t, str>> {
        self.text(true)
    }

    /// Parses a string. Without `decode_escapes`, escapes are validated but not decoded.
    #[inline(always)]
    fn text(&mut self, decode_escapes: bool) -> Result<Cow<'t, str>> {
        self.position += 1;
        let start = self.position;
        self.position += plain_length(&self.bytes[start..]);
        match self.bytes.get(self.position) {
            Some(b'"') => {
                let plain = &self.text[start..self.position];
                self.position += 1;
                Ok(Cow::Borrowed(plain))
            }
            Some(b'\\') => self.escaped(start, decode_escapes).map(Cow::Owned),
            _ => self.unexpected("in string literal"),
        }
    }

    /// Parses the rest of a string from its first escape on.
    #[inline(never)]
    fn escaped(&mut self, start: usize, decode_escapes: bool) -> Result<String> {
        let mut out = if decode_escapes { self.text[start..self.position].to_owned() } else { String::new() };
        loop {
            let plain = self.position;
            self.position += plain_length(&self.bytes[plain..]);
            if decode_escapes {
                out.push_str(&self.text[plain..self.position]);
            }
            match self.bytes.get(self.position) {
                Some(b'"') => {
                    self.position += 1;
                    return Ok(out);
                }
                Some(b'\\') => self.position += 1,
                _ => return self.unexpected("in string literal"),
            }
            let c = match self.bytes.get(self.position) {
                Some(b'b') => '\u{8}',
                Some(b'f') => '\u{c}',
                Some(b'n') => '\n',
                Some(b'r') => '\r',
                Some(b't') => '\t',
                Some(&plain @ (b'"' | b'\\' | b'/')) => char::from(plain),
                Some(b'u') => {
                    self.position += 1;
                    let c = self.unicode()?;
                    if decode_escapes {
                        out.push(c);
                    }
                    continue;
                }
                _ => return self.unexpected("in string escape code"),
            };
            if decode_escapes {
                out.push(c);
            }
            self.position += 1;
        }
    }

    fn hex(&mut self) -> Result<u32> {
        let mut code = 0;
        for _ in 0..4 {
            let Some(digit) = self.bytes.get(self.position).and_then(|b| char::from(*b).to_digit(16)) else {
                return self.unexpected("in \\u hexadecimal character escape");
            };
            code = code * 16 + digit;
            self.position += 1;
        }
        Ok(code)
    }

    /// Parses the hexadecimal digits after `\u`. A lone surrogate becomes U+FFFD.
    fn unicode(&mut self) -> Result<char> {
        let code = self.hex()?;
        if (0xd800..0xdc00).contains(&code) && self.bytes[self.position..].starts_with(b"\\u") {
            let after_high_surrogate = self.position;
            self.position += 2;
            let low = self.hex()?;
            if (0xdc00..0xe000).contains(&low) {
                let pair = 0x10000 + ((code - 0xd800) << 10) + (low - 0xdc00);
                return Ok(char::from_u32(pair).unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            self.position = after_high_surrogate;
        }
        Ok(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER))
    }

    fn digits(&mut self, context: &str) -> Result<()> {
        let start = self.position;
        while self.bytes.get(self.position).is_some_and(u8::is_ascii_digit) {
            self.position += 1;
        }
        if self.position == start { self.unexpected(context) } else { Ok(()) }
    }

    /// Parses a number and returns its text. The next byte must be a digit or a minus sign.
    pub(super) fn number(&mut self) -> Result<&'t str> {
        let start = self.position;
        if self.bytes.get(self.position) == Some(&b'-') {
            self.position += 1;
        }
        if self.bytes.get(self.position) == Some(&b'0') {
            self.position += 1;
        } else {
            self.digits("in numeric literal")?;
        }
        if self.bytes.get(self.position) == Some(&b'.') {
            self.position += 1;
            self.digits("after decimal point in numeric literal")?;
        }
        if let Some(b'e' | b'E') = self.bytes.get(self.position) {
            self.position += 1;
            if let Some(b'+' | b'-') = self.bytes.get(self.position) {
                self.position += 1;
            }
            self.digits("in exponent of numeric literal")?;
        }
        Ok(&self.text[start..self.position])
    }

    /// Parses the literal `true`, `false` or `null`.
    pub(super) fn literal(&mut self, word: &'static str) -> Result<()> {
        for expected in word.bytes() {
            if self.bytes.get(self.position) != Some(&expected) {
                return self.unexpected(&format!("in literal {word} (expecting '{}')", char::from(expected)));
            }
            self.position += 1;
        }
        Ok(())
    }

    /// Fails with the error for a byte that can't start the expected value.
    pub(super) fn no_value<T>(&self) -> Result<T> {
        self.unexpected("looking for beginning of value")
    }

    /// Skips a value of any type and returns its text.
    pub(super) fn skip(&mut self, depth: usize) -> Result<&'t str> {
        let first = self.peek();
        let start = self.position;
        match first {
            b'{' => {
                let depth = deeper(depth)?;
                let mut first = true;
                while let Step::Item(_) = self.next_key(first, false)? {
                    self.skip(depth)?;
                    first = false;
                }
            }
            b'[' => {
                let depth = deeper(depth)?;
                let mut first = true;
                while let Step::Item(()) = self.element(first)? {
                    self.skip(depth)?;
                    first = false;
                }
            }
            b'"' => drop(self.text(false)?),
            b'-' | b'0'..=b'9' => drop(self.number()?),
            b't' => self.literal("true")?,
            b'f' => self.literal("false")?,
            b'n' => self.literal("null")?,
            _ => return self.no_value(),
        }
        Ok(&self.text[start..self.position])
    }

    /// Parses a value like [`decode_raw`].
    pub(super) fn raw(&mut self, depth: usize) -> Result<Value> {
        self.is_raw = true;
        let value = self.untyped(depth);
        self.is_raw = false;
        value
    }

    /// Parses a value of any type.
    pub(super) fn untyped(&mut self, depth: usize) -> Result<Value> {
        Ok(match self.peek() {
            b'{' => {
                let depth = deeper(depth)?;
                let mut map = Map::new();
                let mut first = true;
                while let Step::Item(key) = self.key(first)? {
                    let value = self.untyped(depth)?;
                    self.has_duplicate_key |= map.insert(key.into_owned(), value).is_some();
                    first = false;
                }
                self.objects.add(usize::from(!map.is_empty()))?;
                Value::Object(map)
            }
            b'[' => {
                let depth = deeper(depth)?;
                let mut list = Vec::new();
                while let Step::Item(()) = self.element(list.is_empty())? {
                    list.push(self.untyped(depth)?);
                }
                Value::Array(list)
            }
            b'"' => Value::String(self.string()?.into_owned()),
            b'-' | b'0'..=b'9' => {
                let number = self.number()?;
                let unsigned = self.is_raw.then(|| number.parse::<u64>().ok()).flatten();
                match unsigned.map(Number::from).or_else(|| number_of(number)) {
                    Some(number) => {
                        self.has_large_float |= number.is_f64() && number.as_f64().is_some_and(|f| f.fract() == 0.0);
                        Value::Number(number)
                    }
                    None => {
                        return Err(Syntax(format!(
                            "json: cannot unmarshal number {number} into Go value of type float64"
                        )));
                    }
                }
            }
            b't' => {
                self.literal("true")?;
                Value::Bool(true)
            }
            b'f' => {
                self.literal("false")?;
                Value::Bool(false)
            }
            b'n' => {
                self.literal("null")?;
                Value::Null
            }
            _ => return self.no_value(),
        })
    }
}

impl Parser<'_> {
    /// Skips the value at `path` and reports duplicate keys in its objects. The value must be valid JSON within the
    /// maximum depth.
    fn report_duplicates(&mut self, path: &mut String, findings: &mut Report) -> Result<()> {
        let end = path.len();
        match self.peek() {
            b'{' => {
                let mut seen = HashSet::new();
                let mut first = true;
                while let Step::Item(key) = self.key(first)? {
                    first = false;
                    if end > 0 {
                        path.push('.');
                    }
                    path.push_str(&key);
                    if !seen.insert(key) {
                        findings.add_once(|| format!("duplicate field \"{path}\""));
                    }
                    self.report_duplicates(path, findings)?;
                    path.truncate(end);
                }
            }
            b'[' => {
                let mut index = 0;
                while let Step::Item(()) = self.element(index == 0)? {
                    path.push_str(&format!("[{index}]"));
                    self.report_duplicates(path, findings)?;
                    path.truncate(end);
                    index += 1;
                }
            }
            _ => drop(self.skip(0)?),
        }
        Ok(())
    }
}

/// Converts a number, to an integer if possible. Returns None if it exceeds the range of a float64.
pub(super) fn number_of(text: &str) -> Option<Number> {
    if let Ok(integer) = text.parse::<i64>() {
        return Some(integer.into());
    }
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())?;
    // Go prints a float64 without a fraction as an integer.
    if float.fract() == 0.0 && float.abs() < 1e15 { Some((float as i64).into()) } else { Number::from_f64(float) }
}

/// Converts integers from 2^63 on to floats, as this decoder and Go's do. The decoders for YAML and for stored objects
/// keep them as integers, which would look like a change.
#[doc(hidden)]
pub fn float_large_integers(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_u64() && !number.is_i64() => *value = number.as_f64().into(),
        Value::Array(list) => list.iter_mut().for_each(float_large_integers),
        Value::Object(map) => map.values_mut().for_each(float_large_integers),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn plain_length_matches_bytewise_scan(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            for start in 0..bytes.len() {
                let rest = &bytes[start..];
                let end = rest.iter().position(|byte| *byte < 32 || matches!(byte, b'"' | b'\\'));
                prop_assert_eq!(plain_length(rest), end.unwrap_or(rest.len()));
            }
        }
    }

    #[test]
    fn syntax_errors_match_go() {
        for (text, error) in [
            ("", "unexpected end of JSON input"),
            ("{", "unexpected end of JSON input"),
            ("{bad", "invalid character 'b' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 2}", "invalid character '2' after object key:value pair"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("[1 2]", "invalid character '2' after array element"),
            ("not json", "invalid character 'o' in literal null (expecting 'u')"),
            ("{} x", "invalid character 'x' after top-level value"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            ("\"\\u12g4\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("\"a\nb\"", "invalid character '\\n' in string literal"),
            ("-x", "invalid character 'x' in numeric literal"),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("1ex", "invalid character 'x' in exponent of numeric literal"),
            ("\"a\"\"", "invalid character '\"' after top-level value"),
            ("'a'", "invalid character '\\'' looking for beginning of value"),
        ] {
            assert_eq!(decode_untyped(text.as_bytes()), Err(Syntax(error.to_owned())), "{text}");
        }
        assert_eq!(decode_untyped("[".repeat(100_000).as_bytes()), Err(Syntax("exceeded max depth".into())));
    }

    #[test]
    fn duplicate_keys_are_reported() {
        let text = br#"{"a": 1, "b": [{"c": 1, "d": {}, "c": 2, "c": 3}], "a": {"e": 1}}"#;
        let (value, findings) = decode_untyped_strict(text).expect("JSON");
        assert_eq!(value, serde_json::json!({"a": {"e": 1}, "b": [{"c": 3, "d": {}}]}));
        assert_eq!(findings, ["duplicate field \"b[0].c\"", "duplicate field \"a\""]);
    }

    proptest! {
        #[test]
        fn decoding_matches_serde_json(text in "[\\[\\]{}\":,0-9a-fnrtu.e\\\\ -]{0,24}") {
            let ours = decode_untyped(text.as_bytes());
            // serde_json rejects lone surrogates, which Go replaces.
            if let Ok(theirs) = serde_json::from_str::<Value>(&text) {
                let whole = |value: Value| decode_untyped(value.to_string().as_bytes());
                prop_assert_eq!(ours, whole(theirs));
            } else if !text.contains("\\u") {
                prop_assert!(ours.is_err());
            }
        }
    }
}
