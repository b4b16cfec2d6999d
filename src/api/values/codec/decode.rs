//! Decodes JSON into a canonical object in one pass, driven by the schema. Errors, unknown fields and duplicate fields
//! are reported like in kube-apiserver.

use std::borrow::Cow;
use std::collections::HashSet;

use serde_json::{Map, Value};

use super::base64;
use super::bounds::{Report, deeper, objects_in};
use super::canonical::{complete, says_nothing, zero, zero_element};
use super::json::{self, Parser, Step, Syntax};
use crate::schema::{Field, Node, Struct, StructId, Type, Unknown};
use crate::{quantity, time};

#[derive(Debug, PartialEq)]
pub struct Decoded {
    pub value: Value,
    /// `unknown field "…"` and `duplicate field "…"`, in the order of the text.
    pub findings: Vec<String>,
}

/// Decoding errors, with the messages of Go's decoder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// A value doesn't match the type of its field. Only the first such error is reported.
    #[error("{0}")]
    Value(String),
}

impl From<Syntax> for Error {
    fn from(syntax: Syntax) -> Error {
        Error::Syntax(syntax.0)
    }
}

/// Decodes an object. Unknown fields are dropped and reported. A null field is treated as absent.
pub fn decode(node: Node<'_>, bytes: &[u8]) -> Result<Decoded, Error> {
    decode_with(node, bytes, FieldNames::Exact)
}

/// Decodes like Go's `encoding/json`, which kube-apiserver uses for JSON in annotations: the case of field names is ignored.
#[doc(hidden)]
pub fn decode_ignoring_case(node: Node<'_>, bytes: &[u8]) -> Result<Value, Error> {
    let mut value = decode_with(node, bytes, FieldNames::AnyCase)?.value;
    // A repeated field may have left a zero value.
    super::canonicalize(node, &mut value);
    Ok(value)
}

/// How JSON keys are matched to the fields of a struct.
#[derive(Clone, Copy, PartialEq)]
enum FieldNames {
    Exact,
    AnyCase,
}

/// Whether `encoding/json` matches a key to the field `name`. It also folds the Kelvin sign and the long s.
#[doc(hidden)]
pub fn matches_ignoring_case(key: &str, name: &str) -> bool {
    let fold = |letter: char| match letter {
        '\u{212a}' => 'k',
        '\u{17f}' => 's',
        letter => letter.to_ascii_lowercase(),
    };
    key.chars().map(fold).eq(name.chars().map(fold))
}

fn decode_with(node: Node<'_>, bytes: &[u8], field_names: FieldNames) -> Result<Decoded, Error> {
    let text = json::text_of(bytes);
    let mut decoder = Decoder {
        parser: Parser::new(&text, bytes),
        field_names,
        findings: Report::of_findings(),
        error: None,
        custom_decoder_target: None,
    };
    let value = decoder.value(node, &Path { parent: None, step: Segment::Root }, 0)?;
    decoder.parser.end()?;
    match decoder.error {
        Some(error) => Err(Error::Value(error)),
        None => Ok(Decoded { value: value.unwrap_or_else(|| zero(node)), findings: decoder.findings.into_vec() }),
    }
}

/// The path to a value, as a linked list on the stack. It allocates only when it is formatted.
struct Path<'p> {
    parent: Option<&'p Path<'p>>,
    step: Segment<'p>,
}

enum Segment<'p> {
    Root,
    /// A field and the struct that contains it.
    Field(&'p Field, &'p Struct),
    Key(&'p str),
    Index(usize),
}

impl<'p> Path<'p> {
    fn child<'q>(&'q self, step: Segment<'q>) -> Path<'q>
    where
        'p: 'q,
    {
        Path { parent: Some(self), step }
    }

    fn segments_to_root(&self) -> impl Iterator<Item = &Segment<'_>> {
        let mut next = Some(self);
        std::iter::from_fn(move || {
            let path = next?;
            next = path.parent;
            Some(&path.step)
        })
    }

    /// Formats the path as in strict decoding errors: `spec.containers[0].image`.
    fn json_path(&self) -> String {
        let steps: Vec<&Segment<'_>> = self.segments_to_root().collect();
        let mut out = String::new();
        for step in steps.iter().rev() {
            match step {
                Segment::Root => {}
                Segment::Field(Field { name, .. }, _) => push_dotted(&mut out, name),
                Segment::Key(name) => push_dotted(&mut out, name),
                Segment::Index(index) => out.push_str(&format!("[{index}]")),
            }
        }
        out
    }

    /// `Go struct field PodSpec.spec.containers`, or `Go value` if there is no enclosing struct.
    fn go_target(&self) -> String {
        let mut names: Vec<&str> = Vec::new();
        let mut owner = "";
        for step in self.segments_to_root() {
            if let Segment::Field(field, struct_def) = step {
                if names.is_empty() {
                    owner = &struct_def.name;
                }
                names.push(&field.name);
                // Go also names the embedded structs that contain the field.
                if !field.within.is_empty() {
                    names.push(&field.within);
                }
            }
        }
        if names.is_empty() {
            return "Go value".into();
        }
        names.reverse();
        format!("Go struct field {owner}.{}", names.join("."))
    }
}

fn push_dotted(out: &mut String, name: &str) {
    if !out.is_empty() {
        out.push('.');
    }
    out.push_str(name);
}

/// The indexes of the struct fields seen so far. It allocates only for structs with more than 128 fields.
#[derive(Default)]
struct SeenFields {
    low_bits: u128,
    high_indexes: HashSet<usize>,
}

impl SeenFields {
    /// Returns whether the field was not seen before.
    fn insert(&mut self, index: usize) -> bool {
        if index < 128 {
            let bit = 1 << index;
            let new = self.low_bits & bit == 0;
            self.low_bits |= bit;
            new
        } else {
            self.high_indexes.insert(index)
        }
    }
}

struct Decoder<'t> {
    parser: Parser<'t>,
    field_names: FieldNames,
    findings: Report,
    /// The first invalid value. Decoding continues after it, because a later syntax error takes precedence.
    error: Option<String>,
    /// The path of the outermost type with a custom decoder. Go's error messages don't contain paths within it.
    custom_decoder_target: Option<String>,
}

type ValueResult = Result<Option<Value>, Syntax>;

impl<'t> Decoder<'t> {
    /// Records an unknown or duplicate field.
    fn record_finding(&mut self, what: &str, path: &Path<'_>, name: &str) {
        self.findings.add_once(|| {
            let mut at = path.json_path();
            if !at.is_empty() {
                at.push('.');
            }
            format!("{what} field \"{at}{name}\"")
        });
    }

    fn record_error(&mut self, error: impl FnOnce() -> String) {
        if self.error.is_none() {
            self.error = Some(error());
        }
    }

    /// Reports that the next value doesn't have the expected type.
    fn record_mismatch(&mut self, what: &str, ty: &str, path: &Path<'_>) {
        if self.error.is_none() {
            let target = self.custom_decoder_target.clone().unwrap_or_else(|| path.go_target());
            self.error = Some(format!("json: cannot unmarshal {what} into {target} of type {ty}"));
        }
    }

    /// Skips the next value and reports a type mismatch.
    fn skip_mismatched(&mut self, ty: &str, path: &Path<'_>, depth: usize) -> ValueResult {
        let what = match self.parser.peek() {
            b'{' => "object",
            b'[' => "array",
            b'"' => "string",
            b't' | b'f' => "bool",
            _ => "number",
        };
        self.parser.skip(depth)?;
        self.record_mismatch(what, ty, path);
        Ok(None)
    }

    /// Decodes the next value. Returns None for null and for a value that was reported as an error.
    fn value(&mut self, node: Node<'_>, path: &Path<'_>, depth: usize) -> ValueResult {
        let next = self.parser.peek();
        if next == b'n' {
            self.parser.literal("null")?;
            return Ok(node.def().nullable.then_some(Value::Null));
        }
        let go_type = &*node.def().go;
        match (node.ty(), next) {
            (Type::Struct(id), b'{') => self.structure(node, node.struct_at(id), path, depth).map(Some),
            (Type::List(item), b'[') => self.list(node.at(item), path, depth).map(Some),
            (Type::Map(value), b'{') => self.map(node.at(value), path, depth).map(Some),
            (Type::String, b'"') => Ok(Some(Value::String(self.parser.string()?.into_owned()))),
            (Type::Bool, b't') => self.parser.literal("true").map(|()| Some(Value::Bool(true))),
            (Type::Bool, b'f') => self.parser.literal("false").map(|()| Some(Value::Bool(false))),
            (Type::Int32 | Type::Int64, b'-' | b'0'..=b'9') => {
                let text = self.parser.number()?;
                let number = text.parse::<i64>().ok();
                let fits = number.filter(|n| node.ty() == Type::Int64 || i32::try_from(*n).is_ok());
                if fits.is_none() {
                    self.record_mismatch(&format!("number {text}"), go_type, path);
                }
                Ok(fits.map(Value::from))
            }
            (Type::Float, b'-' | b'0'..=b'9') => {
                let text = self.parser.number()?;
                let number = json::number_of(text);
                if number.is_none() {
                    self.record_mismatch(&format!("number {text}"), go_type, path);
                }
                Ok(number.map(Value::Number))
            }
            (Type::Bytes, b'"') => {
                let text = self.parser.string()?;
                Ok(self.string_or_error(base64::canonical(&text).map(Cow::into_owned)))
            }
            (Type::Bytes, b'[') => self.byte_list(path, depth),
            (Type::Quantity, _) => self.quantity(depth),
            (Type::IntOrString, b'"') => Ok(Some(Value::String(self.parser.string()?.into_owned()))),
            (Type::IntOrString, b'-' | b'0'..=b'9') => {
                let text = self.parser.number()?;
                let number = text.parse::<i32>().ok();
                if number.is_none() {
                    self.record_mismatch(&format!("number {text}"), "int32", path);
                }
                Ok(number.map(Value::from))
            }
            (Type::IntOrString, _) => self.skip_mismatched("int32", path, depth),
            (Type::Time | Type::MicroTime | Type::Duration, b'"') => {
                let text = self.parser.string()?;
                let result = match node.ty() {
                    Type::Time => time::canonical(&text).map(Cow::into_owned),
                    Type::MicroTime => time::canonical_micro(&text).map(Cow::into_owned),
                    _ => time::parse_duration(&text).map(time::print_duration),
                };
                // Go encodes the zero time as null.
                Ok(self.string_or_error(result).filter(|time| !time.as_str().is_some_and(time::is_zero)))
            }
            (Type::Time | Type::MicroTime | Type::Duration, _) => self.skip_mismatched("string", path, depth),
            (Type::RawExtension, _) => self.parser.raw(depth).map(Some),
            (Type::FieldsV1 | Type::Json, _) => self.parser.untyped(depth).map(Some),
            (Type::SchemaOrBool(id) | Type::SchemaOrArray(id) | Type::SchemaOrStrings(id), _) => {
                self.schema_union(id, node, path, depth)
            }
            (_, b'{' | b'[' | b'"' | b't' | b'f' | b'-' | b'0'..=b'9') => self.skip_mismatched(go_type, path, depth),
            _ => self.parser.no_value(),
        }
    }

    /// Takes the result of parsing a quantity, time or byte string: returns its canonical text, or records the error.
    fn string_or_error(&mut self, result: Result<String, String>) -> Option<Value> {
        match result {
            Ok(text) => Some(Value::String(text)),
            Err(error) => {
                self.record_error(|| error);
                None
            }
        }
    }

    fn structure(
        &mut self,
        node: Node<'_>,
        struct_def: &Struct,
        path: &Path<'_>,
        depth: usize,
    ) -> Result<Value, Syntax> {
        let depth = deeper(depth)?;
        let mut map = Map::new();
        let mut seen = SeenFields::default();
        let mut first = true;
        while let Step::Item(mut key) = self.parser.key(first)? {
            first = false;
            if self.field_names == FieldNames::AnyCase
                && let Some(field) = struct_def.fields().iter().find(|field| matches_ignoring_case(&key, &field.name))
            {
                key = field.name.clone();
            }
            let Some(index) = struct_def.index_of(&key) else {
                self.unknown(node, struct_def, &key, &mut map, path, depth)?;
                continue;
            };
            let field = &struct_def.fields()[index];
            let is_duplicate = !seen.insert(index);
            if is_duplicate {
                self.record_finding("duplicate", path, &key);
            }
            let inner = node.of_field(field);
            let value = self.value(inner, &path.child(Segment::Field(field, struct_def)), depth)?;
            match value {
                Some(value) if is_duplicate => match (map.get_mut(&*key), value) {
                    // Go decodes the second value into the first, so objects are merged.
                    (Some(Value::Object(old)), Value::Object(new)) => old.extend(new),
                    (_, value) => drop(map.insert(key.into_owned(), value)),
                },
                Some(value) if !says_nothing(field, inner, &value) => drop(map.insert(key.into_owned(), value)),
                // In Go, null resets what can be nil, and times. It leaves other values as they are.
                None if is_duplicate && (field.pointer || zero(inner).is_null()) => drop(map.remove(&*key)),
                _ => {}
            }
        }

        let added_objects = complete(node, struct_def, &mut map);
        self.parser.objects.add(added_objects + usize::from(!map.is_empty()))?;
        Ok(Value::Object(map))
    }

    fn unknown(
        &mut self,
        node: Node<'_>,
        struct_def: &Struct,
        key: &str,
        map: &mut Map<String, Value>,
        path: &Path<'_>,
        depth: usize,
    ) -> Result<(), Syntax> {
        match struct_def.unknown {
            Unknown::Drop => {
                self.record_finding("unknown", path, key);
                self.parser.skip(depth)?;
            }
            Unknown::Keep => {
                let value = self.parser.untyped(depth)?;
                if map.insert(key.to_owned(), value).is_some() {
                    self.record_finding("duplicate", path, key);
                }
            }
            Unknown::As(ty) => {
                let inner = node.at(ty);
                let value = self.value(inner, &path.child(Segment::Key(key)), depth)?;
                if map.insert(key.to_owned(), value.unwrap_or_else(|| zero(inner))).is_some() {
                    self.record_finding("duplicate", path, key);
                }
            }
        }
        Ok(())
    }

    fn list(&mut self, item: Node<'_>, path: &Path<'_>, depth: usize) -> Result<Value, Syntax> {
        let depth = deeper(depth)?;
        let mut list = Vec::new();
        while let Step::Item(()) = self.parser.element(list.is_empty())? {
            let value = self.value(item, &path.child(Segment::Index(list.len())), depth)?;
            list.push(match value {
                Some(value) => value,
                None => self.zero(item)?,
            });
        }
        Ok(Value::Array(list))
    }

    fn map(&mut self, item: Node<'_>, path: &Path<'_>, depth: usize) -> Result<Value, Syntax> {
        let depth = deeper(depth)?;
        let mut map = Map::new();
        let mut first = true;
        while let Step::Item(key) = self.parser.key(first)? {
            first = false;
            let value = match self.value(item, &path.child(Segment::Key(&key)), depth)? {
                Some(value) => value,
                None => self.zero(item)?,
            };
            if map.contains_key(&*key) {
                self.record_finding("duplicate", path, &key);
            }
            map.insert(key.into_owned(), value);
        }
        self.parser.objects.add(usize::from(!map.is_empty()))?;
        Ok(Value::Object(map))
    }

    /// The value of an element that is null.
    fn zero(&mut self, item: Node<'_>) -> Result<Value, Syntax> {
        let value = zero_element(item);
        self.parser.objects.add(objects_in(&value))?;
        Ok(value)
    }

    fn quantity(&mut self, depth: usize) -> ValueResult {
        let result = if self.parser.peek() == b'"' {
            let text = self.parser.string()?;
            quantity::canonical(text.trim()).map(Cow::into_owned)
        } else {
            quantity::canonical(self.parser.skip(depth)?).map(Cow::into_owned)
        };
        Ok(self.string_or_error(result.map_err(|error| error.to_string())))
    }

    /// Decodes a list of numbers from 0 to 255 as bytes, like Go.
    fn byte_list(&mut self, path: &Path<'_>, depth: usize) -> ValueResult {
        let mut bytes = Vec::new();
        let mut first = true;
        while let Step::Item(()) = self.parser.element(first)? {
            first = false;
            match self.parser.peek() {
                b'-' | b'0'..=b'9' => {
                    let text = self.parser.number()?;
                    match text.parse::<u8>() {
                        Ok(byte) => bytes.push(byte),
                        Err(_) => self.record_mismatch(&format!("number {text}"), "uint8", path),
                    }
                }
                b'n' => bytes.push(self.parser.literal("null").map(|()| 0)?),
                _ => drop(self.skip_mismatched("uint8", path, depth)?),
            }
        }
        Ok(Some(Value::String(base64::encode(&bytes))))
    }

    /// Decodes a JSON schema or its alternative: a bool, or a list of schemas or strings. Upstream has custom decoders
    /// for these types, which don't report unknown or duplicate fields.
    fn schema_union(&mut self, id: StructId, node: Node<'_>, path: &Path<'_>, depth: usize) -> ValueResult {
        let findings = self.findings.len();
        let outermost = self.custom_decoder_target.is_none();
        if outermost {
            self.custom_decoder_target = Some(path.go_target());
        }
        let result = self.schema_or_alternative(id, node, path, depth);
        if outermost {
            self.custom_decoder_target = None;
        }
        self.findings.truncate(findings);
        result
    }

    fn schema_or_alternative(&mut self, id: StructId, node: Node<'_>, path: &Path<'_>, depth: usize) -> ValueResult {
        let alternative_is_bool = matches!(node.ty(), Type::SchemaOrBool(_));
        let struct_def = node.struct_at(id);
        match self.parser.peek() {
            b'{' => self.structure(node, struct_def, path, depth).map(Some),
            b't' if alternative_is_bool => self.parser.literal("true").map(|()| Some(Value::Bool(true))),
            b'f' if alternative_is_bool => self.parser.literal("false").map(|()| Some(Value::Bool(false))),
            b'[' if !alternative_is_bool => {
                let depth = deeper(depth)?;
                let mut list = Vec::new();
                while let Step::Item(()) = self.parser.element(list.is_empty())? {
                    let value = match (node.ty(), self.parser.peek()) {
                        (Type::SchemaOrArray(_), b'{') => self.structure(node, struct_def, path, depth)?,
                        (Type::SchemaOrArray(_), _) => {
                            self.skip_mismatched("v1.JSONSchemaProps", path, depth)?.unwrap_or_default()
                        }
                        (_, b'"') => Value::String(self.parser.string()?.into_owned()),
                        _ => self.skip_mismatched("string", path, depth)?.unwrap_or_default(),
                    };
                    list.push(value);
                }
                Ok(Some(Value::Array(list)))
            }
            _ => {
                self.parser.skip(depth)?;
                if alternative_is_bool {
                    self.record_error(|| "boolean or JSON schema expected".to_owned());
                }
                Ok(None)
            }
        }
    }
}
