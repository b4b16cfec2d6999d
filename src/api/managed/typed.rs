//! Validates applied configurations, and extracts and removes the field sets of objects.
//!
//! Upstream's counterpart is the `typed` package of structured-merge-diff. See [`super::set`] for field sets and path
//! elements. Each function whose name ends in `_at` is the recursive part of a public function.

use serde_json::Value;

use super::set::{self, Branch, Set, children, field, is_member};
use super::shape::{Form, Shape};
use kontiki_values::codec::bounds::Report;
use kontiki_values::codec::go::{self, go, go_type};
use kontiki_values::field::go_quote;
use kontiki_values::schema::{Node, Type};

/// Validates an applied configuration against the schema, with upstream's error messages.
pub fn check(node: Node<'_>, value: &Value) -> Result<(), String> {
    let mut errors = Report::of_at_most(MAX_ERRORS);
    check_at(Shape::Typed(node), value, &mut String::new(), &mut errors);
    let more = errors.omitted();
    match errors.texts() {
        [] => Ok(()),
        [error] if more == 0 => Err(error.clone()),
        messages if more == 0 => Err(format!("errors:\n  {}", messages.join("\n  "))),
        messages => Err(format!("errors:\n  {}\n  and {more} more errors", messages.join("\n  "))),
    }
}

/// The maximum number of reported errors.
const MAX_ERRORS: usize = 1000;

fn check_at(shape: Shape<'_>, value: &Value, path: &mut String, errors: &mut Report) {
    let Shape::Typed(node) = shape else { return };
    let path_len = path.len();
    match (node.ty(), value) {
        (_, Value::Null) => {}
        (_, other) if node.def().untyped && !other.is_object() => {}
        (Type::Struct(_) | Type::Map(_), Value::Object(map)) => {
            for (name, value) in map {
                let (inner, declared) = shape.member(name);
                path.push_str(&format!(".{name}"));
                if !declared && matches!(inner, Shape::Untyped) && !keeps_unknown(node) {
                    add_error(errors, path, || "field not declared in schema".into());
                    path.truncate(path_len);
                    return;
                }
                check_at(inner, value, path, errors);
                path.truncate(path_len);
            }
        }
        (Type::List(_), Value::Array(list)) => {
            let mut seen = std::collections::HashSet::new();
            for (index, value) in list.iter().enumerate() {
                let element = if shape.form(None) == Form::List {
                    if let Err(why) = shape.check_key(value) {
                        return add_error(errors, path, || format!("element {index}: {why}"));
                    }
                    display_element(&shape.element(value))
                } else {
                    format!("[{index}]")
                };
                let is_duplicate = !seen.insert(element.clone());
                if is_duplicate {
                    add_error(errors, path, || format!("duplicate entries for key {element}"));
                }
                path.push_str(&element);
                check_at(shape.item(), value, path, errors);
                path.truncate(path_len);
            }
        }
        (Type::Struct(_) | Type::Map(_), other) => {
            add_error(errors, path, || format!("expected map, got &{{{}}}", go(other)))
        }
        (Type::List(_), other) => add_error(errors, path, || format!("expected list, got &{{{}}}", go(other))),
        (Type::String | Type::Bytes | Type::Duration, value) if !value.is_string() => {
            add_error(errors, path, || {
                format!("expected string, got &value.valueUnstructured{{Value:{}}}", go::go_syntax(value, go::MAP))
            });
        }
        (Type::Int32 | Type::Int64 | Type::Float, value) if !value.is_number() => {
            add_error(errors, path, || format!("expected numeric (int or float), got {}", go_type(value)));
        }
        (Type::Bool, value) if !value.is_boolean() => {
            add_error(errors, path, || format!("expected boolean, got &{{{}}}", go(value)));
        }
        (Type::Quantity | Type::IntOrString | Type::Time | Type::MicroTime, Value::Array(_) | Value::Object(_)) => {
            add_error(errors, path, || format!("expected any scalar, got &{{{}}}", go(value)));
        }
        _ => {}
    }
}

fn add_error(errors: &mut Report, path: &str, message: impl FnOnce() -> String) {
    errors.add(|| if path.is_empty() { message() } else { format!("{path}: {}", message()) });
}

fn keeps_unknown(node: Node<'_>) -> bool {
    node.as_struct().is_some_and(|entry| entry.unknown == kontiki_values::schema::Unknown::Keep)
}

/// Formats a path element for error messages: `.name`, `[name="a"]`, `[="a"]`.
pub fn display_element(element: &str) -> String {
    let value = |value: &Value| match value {
        Value::String(text) => go_quote(text),
        Value::Null => "null".into(),
        other => go(other),
    };
    let (kind, content) = element.split_at_checked(2).unwrap_or(("", element));
    match kind {
        "f:" => format!(".{content}"),
        "i:" => format!("[{content}]"),
        "v:" => format!("[={}]", value(&serde_json::from_str(content).unwrap_or_default())),
        _ => {
            let keys: serde_json::Map<String, Value> = serde_json::from_str(content).unwrap_or_default();
            let keys: Vec<String> = keys.iter().map(|(name, key)| format!("{name}={}", value(key))).collect();
            format!("[{}]", keys.join(","))
        }
    }
}

/// Returns the set of all fields of an object.
pub fn fields(node: Node<'_>, value: &Value) -> Set {
    fields_at(Shape::Typed(node), value).into_set()
}

fn fields_at(shape: Shape<'_>, value: &Value) -> Branch {
    let mut out = Branch::default();
    match shape.form(Some(value)) {
        Form::Scalar | Form::AtomicList | Form::AtomicMap => out.mark(),
        Form::Map => {
            for (name, value) in value.as_object().into_iter().flatten() {
                let (inner, declared) = shape.member(name);
                let mut below = fields_at(inner, value);
                let empty = value.is_null() || value.as_object().is_some_and(|map| map.is_empty());
                if empty || !declared {
                    below.mark();
                }
                out.attach(field(name), below);
            }
        }
        Form::List => {
            let list = value.as_array().map(Vec::as_slice).unwrap_or_default();
            let mut named: Vec<_> = list.iter().map(|value| (shape.element(value), value)).collect();
            named.sort_by(|(a, _), (b, _)| a.cmp(b));
            for duplicates in named.chunk_by(|(a, _), (b, _)| a == b) {
                // Duplicate elements are owned as a whole.
                let mut below = match duplicates {
                    [(_, value)] => fields_at(shape.item(), value),
                    _ => Branch::default(),
                };
                below.mark();
                if let Some((element, _)) = duplicates.first() {
                    out.attach(element.clone(), below);
                }
            }
        }
    }
    out
}

/// Returns the set plus every declared field that has a descendant in it, like upstream's
/// `EnsureNamedFieldsAreMembers`.
pub fn with_parent_fields(node: Node<'_>, set: &Set) -> Set {
    with_parent_fields_at(Shape::Typed(node), set)
}

fn with_parent_fields_at(shape: Shape<'_>, node: &Set) -> Set {
    let mut out = Set::new();
    for (element, below) in children(node) {
        let (inner, declared) = match element.strip_prefix("f:") {
            Some(name) => shape.member(name),
            None => (shape.item(), false),
        };
        let mut named = with_parent_fields_at(inner, below);
        if is_member(below) || declared {
            set::mark(&mut named);
        }
        out.insert(element.clone(), Value::Object(named));
    }
    out
}

/// Replaces ownership of parts of an atomic list or map by ownership of the whole. Such parts date from before the
/// schema made the value atomic. Only looks at the paths in `changed`.
pub fn collapse_atomic(node: Node<'_>, owned: &mut Set, changed: &Set) {
    collapse_at(Shape::Typed(node), owned, changed);
}

/// Like [`collapse_atomic`], for all of `owned`.
pub fn collapse_all_atomic(node: Node<'_>, owned: &mut Set) {
    collapse_all_at(Shape::Typed(node), owned);
}

fn collapse_all_at(shape: Shape<'_>, owned: &mut Set) {
    for (element, owned) in owned {
        let Some(owned) = owned.as_object_mut().filter(|owned| !owned.is_empty()) else { continue };
        let inner = shape.at(element);
        // A node without children is a member, so clearing it means owning the whole value.
        if inner.is_atomic() { owned.clear() } else { collapse_all_at(inner, owned) }
    }
}

/// Iterates over the smaller of the two sets, for the same reason as [`set::subtract`].
fn collapse_at(shape: Shape<'_>, owned: &mut Set, changed: &Set) {
    let collapse = |element: &str, owned: &mut Value, changed: &Set| {
        let Some(owned) = owned.as_object_mut().filter(|owned| !owned.is_empty()) else { return };
        let inner = shape.at(element);
        if inner.is_atomic() { owned.clear() } else { collapse_at(inner, owned, changed) }
    };
    if owned.len() < changed.len() {
        for (element, owned) in owned.iter_mut() {
            if let Some(changed) = set::child(changed, element) {
                collapse(element, owned, changed);
            }
        }
        return;
    }
    for (element, changed) in children(changed) {
        if let Some(owned) = owned.get_mut(element) {
            collapse(element, owned, changed);
        }
    }
}

/// Removes fields from an object. Maps and lists that become empty stay, because they have another owner. A nullable map
/// becomes null instead, which is valid even if the map has required fields.
pub fn remove(node: Node<'_>, value: &mut Value, fields: &Set) {
    remove_at(Shape::Typed(node), value, fields);
}

fn remove_at(shape: Shape<'_>, value: &mut Value, fields: &Set) {
    // Returns whether to keep the field or element.
    let keep = |inner: Shape<'_>, element: &str, value: &mut Value| match set::child(fields, element) {
        Some(below) if is_member(below) => false,
        Some(below) => {
            remove_at(inner, value, below);
            true
        }
        None => true,
    };
    match (shape.form(Some(value)), &mut *value) {
        (Form::Map, Value::Object(map)) if !map.is_empty() => {
            map.retain(|name, value| keep(shape.member_shape(name), &field(name), value));
            if map.is_empty() && matches!(shape, Shape::Typed(node) if node.def().nullable) {
                *value = Value::Null;
            }
        }
        (Form::List, Value::Array(list)) => list.retain_mut(|value| keep(shape.item(), &shape.element(value), value)),
        (Form::AtomicMap, Value::Object(map)) => map.clear(),
        (Form::AtomicList, Value::Array(list)) => list.clear(),
        _ => {}
    }
}
