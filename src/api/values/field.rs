//! Validation errors of single fields, with the messages of Kubernetes' `field.Error`.

use std::collections::HashSet;
use std::fmt;

use serde_json::Value;

use crate::features::Gates;
use crate::rules::diff::Change;
use crate::rules::meta::is_printable;
use crate::schema::{Node, Type};

/// The path of a field, such as `spec.containers[0].ports[1].name`. It doesn't allocate until it is printed.
#[derive(Clone, Copy)]
pub struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    segment: Segment<'a>,
}

#[derive(Clone, Copy)]
enum Segment<'a> {
    Child(&'a str),
    Index(usize),
    Key(&'a str),
}

impl<'a> Path<'a> {
    pub const fn new(name: &'a str) -> Path<'a> {
        Path { parent: None, segment: Segment::Child(name) }
    }

    pub const fn child(&'a self, name: &'a str) -> Path<'a> {
        Path { parent: Some(self), segment: Segment::Child(name) }
    }

    pub const fn index(&'a self, index: usize) -> Path<'a> {
        Path { parent: Some(self), segment: Segment::Index(index) }
    }

    pub const fn key(&'a self, key: &'a str) -> Path<'a> {
        Path { parent: Some(self), segment: Segment::Key(key) }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
        }
        match self.segment {
            // With an empty root, the object itself can be validated: its fields are printed without a leading dot.
            Segment::Child(name) => match self.parent {
                Some(p) if !p.is_empty_root() => write!(f, ".{}", abridged(name)),
                Some(_) => f.write_str(abridged(name)),
                None => f.write_str(name),
            },
            Segment::Index(index) => write!(f, "[{index}]"),
            Segment::Key(key) => write!(f, "[{}]", abridged(key)),
        }
    }
}

impl Path<'_> {
    #[doc(hidden)]
    pub fn is_empty_root(&self) -> bool {
        self.parent.is_none() && matches!(self.segment, Segment::Child(""))
    }
}

/// A printed path without the indexes of lists: `spec.containers[].image`.
pub(crate) fn without_indexes(path: &str) -> String {
    fn after_index(part: &str) -> &str {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        if rest.starts_with(']') { rest } else { part }
    }
    path.split_inclusive('[').map(after_index).collect()
}

/// The kinds of `field.ErrorType`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    NotFound,
    Required,
    Duplicate,
    Invalid,
    NotSupported,
    Forbidden,
    TooLong,
    TooMany,
    Internal,
    TypeInvalid,
}

impl ErrorKind {
    /// The `metav1.CauseType` of the error.
    pub fn reason(self) -> &'static str {
        match self {
            ErrorKind::NotFound => "FieldValueNotFound",
            ErrorKind::Required => "FieldValueRequired",
            ErrorKind::Duplicate => "FieldValueDuplicate",
            ErrorKind::Invalid => "FieldValueInvalid",
            ErrorKind::NotSupported => "FieldValueNotSupported",
            ErrorKind::Forbidden => "FieldValueForbidden",
            ErrorKind::TooLong => "FieldValueTooLong",
            ErrorKind::TooMany => "FieldValueTooMany",
            ErrorKind::Internal => "InternalError",
            ErrorKind::TypeInvalid => "FieldValueTypeInvalid",
        }
    }

    fn description(self) -> &'static str {
        match self {
            ErrorKind::NotFound => "Not found",
            ErrorKind::Required => "Required value",
            ErrorKind::Duplicate => "Duplicate value",
            ErrorKind::Invalid | ErrorKind::TypeInvalid => "Invalid value",
            ErrorKind::NotSupported => "Unsupported value",
            ErrorKind::Forbidden => "Forbidden",
            ErrorKind::TooLong => "Too long",
            ErrorKind::TooMany => "Too many",
            ErrorKind::Internal => "Internal error",
        }
    }

    fn shows_value(self) -> bool {
        !matches!(
            self,
            ErrorKind::Required | ErrorKind::Forbidden | ErrorKind::TooLong | ErrorKind::TooMany | ErrorKind::Internal
        )
    }
}

/// A validation error of one field.
#[derive(Debug, Clone, PartialEq)]
pub struct Error {
    pub kind: ErrorKind,
    pub field: String,
    /// The invalid value as the message shows it (strings quoted, objects as JSON). May be empty if the message shows
    /// no value.
    pub value: String,
    /// The path of the value, if it differs from the path of the field.
    pub value_of: Option<String>,
    /// The reason. If there is a `change`, its lines follow the first line.
    pub detail: String,
    pub change: Option<Box<Change>>,
}

impl Error {
    /// The message without the path: `Invalid value: "x": must be y`.
    pub fn body(&self) -> String {
        let mut text = String::from(self.kind.description());
        if self.kind.shows_value() && !self.value.is_empty() {
            text.push_str(": ");
            text.push_str(&self.value);
        }
        if !self.detail.is_empty() {
            text.push_str(": ");
            text.push_str(&self.detail);
        }
        text
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body())
    }
}

/// A value that can be shown in a message: strings are quoted as with Go's `%q`, everything else is encoded as JSON.
pub trait Shown {
    fn shown(&self) -> String;
}

impl Shown for str {
    fn shown(&self) -> String {
        go_quote(self)
    }
}

impl<T: Shown + ?Sized> Shown for &T {
    fn shown(&self) -> String {
        (**self).shown()
    }
}

impl Shown for String {
    fn shown(&self) -> String {
        go_quote(self)
    }
}

impl Shown for Value {
    fn shown(&self) -> String {
        match self {
            Value::String(text) => go_quote(text),
            other => other.to_string(),
        }
    }
}

impl Shown for i64 {
    fn shown(&self) -> String {
        self.to_string()
    }
}

impl Shown for usize {
    fn shown(&self) -> String {
        self.to_string()
    }
}

impl Shown for bool {
    fn shown(&self) -> String {
        self.to_string()
    }
}

/// A value or detail that is only formatted if the error is kept. Used for long texts that many errors contain.
pub struct Lazy<F>(pub F);

impl<T: Shown, F: Fn() -> T> Shown for Lazy<F> {
    fn shown(&self) -> String {
        (self.0)().shown()
    }
}

impl<F: Fn() -> String> From<Lazy<F>> for String {
    fn from(lazy: Lazy<F>) -> String {
        (lazy.0)()
    }
}

/// Text that is printed unchanged.
pub struct Raw(pub String);

impl Shown for Raw {
    fn shown(&self) -> String {
        self.0.clone()
    }
}

/// The beginning of a name or key from a client, for messages that may repeat it many times.
pub fn abridged(text: &str) -> &str {
    const MAX_BYTES: usize = 512;
    &text[..text.floor_char_boundary(MAX_BYTES)]
}

/// Go's `strconv.Quote`.
pub fn go_quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            _ if is_printable(c) => out.push(c),
            ..='\x7f' => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            '\u{80}'..='\u{ffff}' => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            _ => out.push_str(&format!("\\U{:08x}", u32::from(c))),
        }
    }
    out.push('"');
    out
}

/// The detail of an unsupported value: the list of supported ones.
pub fn supported_values(supported: &[impl AsRef<str>]) -> String {
    let quoted: Vec<String> = supported.iter().map(|value| go_quote(value.as_ref())).collect();
    if quoted.is_empty() { String::new() } else { format!("supported values: {}", quoted.join(", ")) }
}

/// Joins errors as Go's `Aggregate` does: duplicate messages are dropped, and several messages are enclosed in
/// brackets.
pub fn aggregate<T: ToString>(errors: &[T]) -> String {
    join(errors, 0)
}

/// Like [`aggregate`], and also says that `omitted` more errors were left out.
fn join<T: ToString>(errors: &[T], omitted: usize) -> String {
    let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let mut seen = HashSet::with_capacity(texts.len());
    let unique: Vec<&str> = texts.iter().map(String::as_str).filter(|text| seen.insert(*text)).collect();
    match unique[..] {
        [only] if omitted == 0 => only.to_owned(),
        _ if omitted == 0 => format!("[{}]", unique.join(", ")),
        _ => format!("[{}, and {omitted} more errors]", unique.join(", ")),
    }
}

/// Returns the value at a printed path and its schema.
fn lookup<'v, 'n>(value: &'v Value, node: Node<'n>, path: &str) -> Option<(&'v Value, Node<'n>)> {
    let mut steps = path.split(['.', '[']).map(|step| step.trim_end_matches(']')).filter(|step| !step.is_empty());
    steps.try_fold((value, node), |(value, node), step| match value {
        Value::Array(items) => Some((items.get(step.parse::<usize>().ok()?)?, node.item()?)),
        other => Some((other.get(step)?, node.field(step)?)),
    })
}

/// Copies the compact JSON that an error message shows, replacing `null` by `{}` or `[]` where the request had an empty
/// map or list. The JSON may use Go's field names.
struct EmptyRestorer<'t> {
    rest: &'t str,
    out: String,
}

impl EmptyRestorer<'_> {
    fn copy(&mut self, length: usize) {
        let (done, rest) = self.rest.split_at(length);
        self.out.push_str(done);
        self.rest = rest;
    }

    /// The length of the scalar at the current position.
    fn scalar_length(&self) -> usize {
        let bytes = self.rest.as_bytes();
        if bytes.first() != Some(&b'"') {
            return self.rest.find([',', ']', '}']).unwrap_or(self.rest.len());
        }
        let mut escaped = false;
        for (index, &byte) in bytes.iter().enumerate().skip(1) {
            if byte == b'"' && !escaped {
                return index + 1;
            }
            escaped = byte == b'\\' && !escaped;
        }
        self.rest.len()
    }

    /// Copies the next value. `sent` is the corresponding value of the request with its schema, if there is one.
    fn value(&mut self, sent: Option<(&Value, Node<'_>)>) {
        match self.rest.as_bytes().first() {
            Some(b'{') => self.members(b'}', |restorer, _| {
                let key = restorer.scalar_length();
                let name = restorer.rest[..key].trim_matches('"').to_owned();
                restorer.copy(key + 1);
                sent.and_then(|(value, node)| {
                    let Some(struct_def) = node.as_struct() else { return Some((value.get(&name)?, node.value()?)) };
                    let field =
                        struct_def.fields().iter().find(|field| field.go_name() == name || field.name == name)?;
                    Some((value.get(&*field.name)?, node.of_field(field)))
                })
            }),
            Some(b'[') => self.members(b']', |_, i| sent.and_then(|(value, node)| Some((value.get(i)?, node.item()?)))),
            _ => {
                let length = self.scalar_length();
                let empty = match sent {
                    Some((Value::Object(map), node)) if map.is_empty() && matches!(node.ty(), Type::Map(_)) => "{}",
                    Some((Value::Array(list), node)) if list.is_empty() && matches!(node.ty(), Type::List(_)) => "[]",
                    _ => return self.copy(length),
                };
                match &self.rest[..length] {
                    "null" => {
                        self.out.push_str(empty);
                        self.rest = &self.rest[length..];
                    }
                    _ => self.copy(length),
                }
            }
        }
    }

    /// Copies the members of a list or object. `member` reads the name of each member, if it has one, and finds the
    /// corresponding value in the request.
    fn members<'g>(&mut self, end: u8, member: impl Fn(&mut Self, usize) -> Option<(&'g Value, Node<'g>)>) {
        self.copy(1);
        let mut i = 0;
        while let Some(next) = self.rest.as_bytes().first() {
            match next {
                b if *b == end => return self.copy(1),
                b',' => self.copy(1),
                _ => {
                    let sent = member(self, i);
                    self.value(sent);
                    i += 1;
                }
            }
        }
    }
}

/// The errors of a validation. Errors beyond [`MAX_ERRORS`] or [`MAX_TEXT_BYTES`] are only counted, so that an object
/// with a million errors costs no more than decoding it.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Errors {
    kept: Vec<Error>,
    /// The size of the kept errors, in bytes.
    text_bytes: usize,
    omitted: usize,
    warnings: Vec<String>,
    gates: Gates,
    forbids_privileged: bool,
}

/// The maximum number of errors that are kept.
pub const MAX_ERRORS: usize = 1000;
/// The maximum total size of the kept errors, in bytes. The last error can exceed it, because a message can quote a
/// whole object.
const MAX_TEXT_BYTES: usize = 1 << 20;

impl Errors {
    /// Starts a validation under these feature gates.
    pub fn under(gates: Gates) -> Errors {
        Errors { gates, ..Errors::default() }
    }

    /// Decides whether containers may be privileged (`--allow-privileged`).
    #[must_use]
    pub fn allowing_privileged(self, allows: bool) -> Errors {
        Errors { forbids_privileged: !allows, ..self }
    }

    /// Starts another validation under the same settings.
    pub fn nested(&self) -> Errors {
        Errors { forbids_privileged: self.forbids_privileged, ..Errors::under(self.gates) }
    }

    pub fn allows_privileged(&self) -> bool {
        !self.forbids_privileged
    }

    /// The feature gates that decide what is valid.
    pub fn gates(&self) -> Gates {
        self.gates
    }

    /// Whether there are no errors. Omitted errors count, even after [`Errors::retain`] has dropped all others.
    pub fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// The number of errors, including those that weren't kept.
    pub fn count(&self) -> usize {
        self.kept.len() + self.omitted
    }

    /// Whether further errors are only counted.
    pub fn is_full(&self) -> bool {
        self.kept.len() >= MAX_ERRORS || self.text_bytes >= MAX_TEXT_BYTES
    }

    pub fn omitted(&self) -> usize {
        self.omitted
    }

    pub fn kept(&self) -> &[Error] {
        &self.kept
    }

    /// Errors that are reported as warnings, because the value was already invalid before the update.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    pub fn warn(&mut self, warning: String) {
        if self.warnings.len() < MAX_ERRORS {
            self.warnings.push(warning);
        }
    }

    pub fn clear(&mut self) {
        *self = self.nested();
    }

    /// Drops the kept errors for which `keep` returns false.
    pub fn retain(&mut self, keep: impl FnMut(&Error) -> bool) {
        self.kept.retain(keep);
    }

    /// Appends the errors of another validation.
    pub fn append(&mut self, other: Errors) {
        self.omitted += other.omitted;
        other.warnings.into_iter().for_each(|warning| self.warn(warning));
        for error in other.kept {
            self.add(|| error);
        }
    }

    fn add(&mut self, make: impl FnOnce() -> Error) {
        if self.is_full() {
            self.omitted += 1;
            return;
        }
        let error = make();
        let change = error.change.as_ref().map_or(0, |change| change.old.len() + change.new.len());
        self.text_bytes += error.field.len() + error.value.len() + error.detail.len() + change;
        self.kept.push(error);
    }

    pub fn push(&mut self, kind: ErrorKind, path: &Path<'_>, value: impl Shown, detail: impl Into<String>) {
        self.add(|| Error {
            kind,
            field: path.to_string(),
            value: value.shown(),
            value_of: None,
            detail: detail.into(),
            change: None,
        });
    }

    /// Replaces a part of the invalid values that messages show.
    pub fn reword(&mut self, from: &str, to: &str) {
        for error in self.kept.iter_mut().filter(|error| error.value.contains(from)) {
            error.value = error.value.replace(from, to);
        }
    }

    /// Shows empty maps and lists as they were in the request. Decoded objects don't distinguish them from absent
    /// fields, but messages do.
    pub fn show_as_given(&mut self, sent: &Value, node: Node<'_>) {
        for error in &mut self.kept {
            let shown = error.change.as_ref().map_or(&error.value, |change| &change.new);
            if shown != "null" && !shown.starts_with(['{', '[']) {
                continue;
            }
            let value_path = error.value_of.as_ref().unwrap_or(&error.field);
            let Some(found) = lookup(sent, node, value_path) else { continue };
            let mut restorer = EmptyRestorer { rest: shown, out: String::with_capacity(shown.len()) };
            restorer.value(Some(found));
            let restored = restorer.out;
            match &mut error.change {
                None => error.value = restored,
                Some(change) if change.new != restored => {
                    change.new = restored;
                    let reason = error.detail.find('\n').map_or(error.detail.len(), |end| end + 1);
                    error.detail.truncate(reason);
                    error.detail.push_str(&change.lines());
                }
                Some(_) => {}
            }
        }
    }

    pub fn required(&mut self, path: &Path<'_>, detail: impl Into<String>) {
        self.push(ErrorKind::Required, path, "", detail);
    }

    pub fn invalid(&mut self, path: &Path<'_>, value: impl Shown, detail: impl Into<String>) {
        self.push(ErrorKind::Invalid, path, value, detail);
    }

    /// Reports a field that is invalid because of one of its parts.
    pub fn invalid_for(&mut self, path: &Path<'_>, part: &Path<'_>, value: impl Shown, detail: impl Into<String>) {
        self.add(|| Error {
            kind: ErrorKind::Invalid,
            field: path.to_string(),
            value: value.shown(),
            value_of: Some(part.to_string()),
            detail: detail.into(),
            change: None,
        });
    }

    /// Reports an invalid value without showing it in the message.
    pub fn invalid_unshown(&mut self, path: &Path<'_>, detail: impl Into<String>) {
        self.push(ErrorKind::Invalid, path, Raw(String::new()), detail);
    }

    pub fn forbidden(&mut self, path: &Path<'_>, detail: impl Into<String>) {
        self.push(ErrorKind::Forbidden, path, "", detail);
    }

    /// Reports a forbidden change of `part`. The message ends with a diff.
    pub fn forbidden_change(&mut self, path: &Path<'_>, part: &Path<'_>, reason: &str, change: Change) {
        self.add(|| Error {
            kind: ErrorKind::Forbidden,
            field: path.to_string(),
            value: String::new(),
            value_of: Some(part.to_string()),
            detail: format!("{reason}\n{}", change.lines()),
            change: Some(Box::new(change)),
        });
    }

    pub fn duplicate(&mut self, path: &Path<'_>, value: impl Shown) {
        self.push(ErrorKind::Duplicate, path, value, "");
    }

    pub fn not_found(&mut self, path: &Path<'_>, value: impl Shown) {
        self.push(ErrorKind::NotFound, path, value, "");
    }

    /// Reports an unsupported value. `supported` is printed in the given order, so callers sort it if kube-apiserver
    /// does.
    pub fn not_supported(&mut self, path: &Path<'_>, value: impl Shown, supported: &[&str]) {
        self.push(ErrorKind::NotSupported, path, value, Lazy(|| supported_values(supported)));
    }

    pub fn too_long(&mut self, path: &Path<'_>, max: usize) {
        self.push(ErrorKind::TooLong, path, "", format!("may not be more than {}", counted(max, "byte")));
    }

    pub fn too_many(&mut self, path: &Path<'_>, actual: usize, max: usize) {
        self.push(ErrorKind::TooMany, path, "", format!("{actual}: must have at most {}", counted(max, "item")));
    }
}

/// `1 item`, `2 items`.
pub fn counted<N: fmt::Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    format!("{count} {noun}{}", if count == N::from(1) { "" } else { "s" })
}

impl fmt::Display for Errors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join(&self.kept, self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_escape_all_unprintable_characters() {
        assert_eq!(go_quote("é 日\x7f\u{85}\u{2028}\u{e0001}"), r#""é 日\x7f\u0085\u2028\U000e0001""#);
    }

    #[test]
    fn errors_beyond_the_limit_are_counted() {
        let list = Path::new("list");
        let mut errors = Errors::default();
        for i in 0..MAX_ERRORS + 500 {
            errors.required(&list.index(i), "");
        }
        assert_eq!((errors.kept().len(), errors.count()), (MAX_ERRORS, MAX_ERRORS + 500));
        let text = errors.to_string();
        assert!(text.starts_with("[list[0]: Required value, list[1]: Required value, "), "{text}");
        assert!(text.ends_with("list[999]: Required value, and 500 more errors]"), "{text}");

        errors.retain(|_| false);
        assert!(!errors.is_empty());

        let mut long = Errors::default();
        for _ in 0..3 {
            long.invalid(&list, "x".repeat(MAX_TEXT_BYTES), "");
        }
        assert_eq!((long.kept().len(), long.omitted()), (1, 2));
        assert!(long.to_string().ends_with("\", and 2 more errors]"));
    }

    #[test]
    fn repeated_messages_are_joined_once() {
        assert_eq!(aggregate(&["a", "b", "a"]), "[a, b]");
        assert_eq!(aggregate(&["a", "a"]), "a");
    }

    #[test]
    fn paths_print_like_kubernetes() {
        let spec = Path::new("spec");
        let containers = spec.child("containers");
        let first = containers.index(0);
        let key = first.child("labels");
        assert_eq!(key.key("a/b").to_string(), "spec.containers[0].labels[a/b]");
        let root = Path::new("");
        assert_eq!(root.child("data").to_string(), "data");
    }

    #[test]
    fn empty_values_are_shown_as_in_the_request() {
        let mut errors = Errors::default();
        let metadata = Path::new("metadata");
        let spec = Path::new("spec");
        for path in [metadata.child("labels"), metadata.child("annotations"), spec] {
            errors.invalid(&path, Raw("null".into()), "");
        }
        let node = crate::schema::builtin().kind("", "v1", "Pod").expect("Pod");
        errors.show_as_given(&serde_json::json!({"metadata": {"labels": {}}, "spec": {}}), node);
        let shown: Vec<&str> = errors.kept().iter().map(|error| &*error.value).collect();
        assert_eq!(shown, ["{}", "null", "null"]);
        let mut errors = Errors::default();
        let shown = r#"{"Volumes":[{"Name":"a,]\\\"","EmptyDir":null}],"NodeSelector":null,"Tolerations":null,"X":1}"#;
        errors.invalid(&spec, Raw(shown.into()), "");
        let given = serde_json::json!({"spec": {"volumes": [{"emptyDir": {}}], "nodeSelector": {}, "tolerations": []}});
        errors.show_as_given(&given, node);
        let filled = shown.replace("Selector\":null", "Selector\":{}").replace("ons\":null", "ons\":[]");
        assert_eq!(errors.kept()[0].value, filled);

        let mut errors = Errors::default();
        let change = Change { old: r#"{"Tolerations":[1]}"#.into(), new: r#"{"Tolerations":null}"#.into() };
        errors.forbidden_change(&Path::new("x"), &spec, "no", change);
        assert!(errors.kept()[0].detail.ends_with("+ \"Tolerations\": null\n }\n"), "{errors}");
        errors.show_as_given(&given, node);
        assert!(errors.kept()[0].detail.starts_with("no\n@@ "), "{errors}");
        assert!(errors.kept()[0].detail.ends_with("+ \"Tolerations\": []\n }\n"), "{errors}");
    }

    #[test]
    fn messages_match_kubernetes() {
        let mut errors = Errors::default();
        errors.not_supported(&Path::new("a"), "x", &["b", "c"]);
        errors.required(&Path::new("a"), "");
        errors.invalid(&Path::new("n"), -1i64, "must be greater than or equal to 0");
        let text: Vec<String> = errors.kept().iter().map(ToString::to_string).collect();
        assert_eq!(text[0], "a: Unsupported value: \"x\": supported values: \"b\", \"c\"");
        assert_eq!(text[1], "a: Required value");
        assert_eq!(text[2], "n: Invalid value: -1: must be greater than or equal to 0");
    }
}
