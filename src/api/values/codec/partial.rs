//! Decodes some parts of a stored object, and skips the rest.

use std::borrow::Cow;

use memchr::memmem;
use serde_json::{Map, Value};

use super::json::{Parser, Result, Step};

/// Returns the labels of an object. Reads no further than their end.
///
/// # Errors
/// The text up to there is not valid JSON, or a label is not a string.
pub fn labels(json: &str) -> Result<Vec<(Cow<'_, str>, Cow<'_, str>)>> {
    let mut parser = Parser::new(json, json.as_bytes());
    let mut labels = Vec::new();
    if enter(&mut parser, "metadata")? && enter(&mut parser, "labels")? && parser.peek() == b'{' {
        while let Step::Item(key) = parser.key(labels.is_empty())? {
            if parser.peek() != b'"' {
                return parser.no_value();
            }
            labels.push((key, parser.string()?));
        }
    }
    Ok(labels)
}

/// Returns the string at a path of members, if there is one. Reads no further than its end.
///
/// # Errors
/// The text up to there is not valid JSON.
#[doc(hidden)]
pub fn string_at<'t>(json: &'t str, path: &[&str]) -> Result<Option<Cow<'t, str>>> {
    let mut parser = Parser::new(json, json.as_bytes());
    for name in path {
        if !enter(&mut parser, name)? {
            return Ok(None);
        }
    }
    (parser.peek() == b'"').then(|| parser.string()).transpose()
}

/// Empties `metadata.managedFields`, which often takes half of the time to decode an object.
#[doc(hidden)]
pub fn without_managed_fields(json: &[u8]) -> Cow<'_, [u8]> {
    let cut = || {
        let mut parser = Parser::new(std::str::from_utf8(json).ok()?, json);
        if !enter(&mut parser, "metadata").ok()? {
            return None;
        }
        if !enter(&mut parser, "managedFields").ok()? {
            return None;
        }
        let before = &json[..parser.position()];
        parser.skip(0).ok()?;
        Some([before, b"[]", parser.rest()].concat())
    };
    cut().map_or(json.into(), Cow::Owned)
}

/// Whether stored JSON may have a member with this name at any depth. This is much faster than parsing. The name must
/// need no escapes.
#[doc(hidden)]
pub fn may_have_member(json: &[u8], name: &str) -> bool {
    memmem::find_iter(json, name).any(|at| json[..at].ends_with(b"\"") && json[at + name.len()..].starts_with(b"\""))
}

/// Enters the object at the parser's position, and stops before the value of its member `name`. Returns false if
/// there is no such member, or no object.
fn enter(parser: &mut Parser<'_>, name: &str) -> Result<bool> {
    if parser.peek() != b'{' {
        return Ok(false);
    }
    let mut first = true;
    while let Step::Item(key) = parser.key(std::mem::take(&mut first))? {
        if key == name {
            return Ok(true);
        }
        parser.skip(0)?;
    }
    Ok(false)
}

/// Decodes the `wanted` members of an object, keeping only scalars and the scalar members of nested objects.
///
/// # Errors
/// The text is not a JSON object.
pub fn shallow(json: &str, wanted: impl Fn(&str) -> bool) -> Result<Value> {
    let mut parser = Parser::new(json, json.as_bytes());
    if parser.peek() != b'{' {
        return parser.no_value();
    }
    members(&mut parser, |parser, name| match parser.peek() {
        _ if !wanted(name) => parser.skip(0).map(|_| None),
        b'{' => members(parser, |parser, _| scalar(parser)).map(Some),
        _ => scalar(parser),
    })
}

/// Decodes an object, with the members for which `value` returns one.
fn members<'t>(
    parser: &mut Parser<'t>,
    value: impl Fn(&mut Parser<'t>, &str) -> Result<Option<Value>>,
) -> Result<Value> {
    let mut map = Map::new();
    let mut first = true;
    while let Step::Item(name) = parser.key(std::mem::take(&mut first))? {
        if let Some(value) = value(parser, &name)? {
            map.insert(name.into_owned(), value);
        }
    }
    Ok(Value::Object(map))
}

/// Decodes a scalar. Skips a list or object, and returns `None`.
fn scalar(parser: &mut Parser<'_>) -> Result<Option<Value>> {
    match parser.peek() {
        b'{' | b'[' => parser.skip(0).map(|_| None),
        _ => parser.untyped(0).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_labels_of_the_object_are_read() {
        let found = |json| labels(json).map(|labels| format!("{labels:?}")).ok();
        let object = r#"{"a":{"labels":{"x":"y"}},"metadata":{"name":"labels","labels":{"k\u0031":"v","e":""},"#;
        assert_eq!(found(object).unwrap(), r#"[("k1", "v"), ("e", "")]"#);
        for none in ["{}", "[]", "", r#"{"metadata":{},"labels":{"x":"y"}}"#, r#"{"metadata":{"labels":null}}"#] {
            assert_eq!(found(none).unwrap(), "[]", "{none}");
        }
        assert_eq!([r#"{"metadata":{"labels":{"a":1}}}"#, r#"{"metadata":{"na"#].map(found), [None, None]);
    }

    #[test]
    fn string_is_found_only_at_its_path() {
        let found = |json| string_at(json, &["spec", "node"]).map(|found| found.map(Cow::into_owned)).ok();
        let object = r#"{"metadata":{"spec":{"node":"a"}},"spec":{"selector":{"node":"b"},"node":"\u0063","#;
        assert_eq!(found(object), Some(Some("c".to_owned())));
        for none in ["{}", "", r#"{"node":"a","spec":{"selector":{"node":"b"}}}"#, r#"{"spec":{"node":1}}"#] {
            assert_eq!(found(none), Some(None), "{none}");
        }
        assert_eq!(found(r#"{"metadata":{"na"#), None);
    }

    #[test]
    fn only_whole_names_may_be_members() {
        assert!(may_have_member(br#"{"f:node":{},"spec":{"node" : "a"}}"#, "node"));
        assert!(!may_have_member(br#"{"f:node":{},"nodes":"spec.node"}"#, "node"));
    }

    #[test]
    fn shallow_objects_have_scalars_on_two_levels() {
        let object =
            json!({"data": {"a": "b"}, "type": "t", "spec": {"list": [1], "map": {"a": 1}, "n": 2, "on": true}});
        let read = shallow(&object.to_string(), |name| name != "data");
        assert_eq!(read, Ok(json!({"type": "t", "spec": {"n": 2, "on": true}})));
        assert!(shallow("[]", |_| true).is_err() && shallow(r#"{"spec":{"#, |_| true).is_err());
    }
}
