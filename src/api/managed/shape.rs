//! Determines the granularity of ownership for a value: atomic, or by field or element.

use serde_json::Value;

use super::set::{self, field};
use kontiki_values::schema::{ListType, Node, Type, Unknown};

/// A node of a schema, or a value without a schema.
#[derive(Clone, Copy)]
pub enum Shape<'s> {
    Typed(Node<'s>),
    Untyped,
}

/// How a value is merged and owned. Scalars and atomic values are replaced and owned as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Scalar,
    AtomicList,
    AtomicMap,
    /// An associative list, whose elements are identified by their keys or values.
    List,
    /// A map or struct whose members are owned separately.
    Map,
}

impl<'s> Shape<'s> {
    /// Returns the form of a value. If the schema doesn't define it, it depends on the value.
    pub fn form(self, value: Option<&Value>) -> Form {
        let Shape::Typed(node) = self else { return deduced_form(value) };
        match node.ty() {
            Type::Struct(_) if node.def().untyped => deduced_form(value),
            Type::Struct(_) | Type::Map(_) if node.atomic() => Form::AtomicMap,
            Type::Struct(_) | Type::Map(_) => Form::Map,
            Type::List(_) if node.list_type() == ListType::Atomic => Form::AtomicList,
            Type::List(_) => Form::List,
            // Upstream's schema declares it as atomic, with unspecified content.
            Type::RawExtension => match value {
                Some(Value::Array(_)) => Form::AtomicList,
                None | Some(Value::Null | Value::Object(_)) => Form::AtomicMap,
                Some(_) => Form::Scalar,
            },
            Type::FieldsV1 | Type::Json => deduced_form(value),
            Type::SchemaOrBool(_) | Type::SchemaOrArray(_) | Type::SchemaOrStrings(_) => deduced_form(value),
            _ => Form::Scalar,
        }
    }

    /// Returns the shape of a map member, and whether the schema declares it.
    pub fn member(self, name: &str) -> (Shape<'s>, bool) {
        let Shape::Typed(node) = self else { return (Shape::Untyped, false) };
        match node.ty() {
            Type::Struct(id) => {
                let entry = node.struct_at(id);
                match (entry.field(name), entry.unknown) {
                    (Some(field), _) => (Shape::Typed(node.of_field(field)), true),
                    (None, Unknown::As(ty)) => (Shape::Typed(node.at(ty)), false),
                    _ => (Shape::Untyped, false),
                }
            }
            // Only the fields of a struct count as declared.
            Type::Map(value) => (Shape::Typed(node.at(value)), false),
            _ => (Shape::Untyped, false),
        }
    }

    /// Returns the shape of a map member, declared or not.
    pub fn member_shape(self, name: &str) -> Shape<'s> {
        let (shape, _is_declared) = self.member(name);
        shape
    }

    /// Returns the shape of a list's elements.
    pub fn item(self) -> Shape<'s> {
        match self {
            Shape::Typed(node) => node.item().map_or(Shape::Untyped, Shape::Typed),
            Shape::Untyped => Shape::Untyped,
        }
    }

    /// Returns the shape below a path element.
    pub fn at(self, element: &str) -> Shape<'s> {
        element.strip_prefix("f:").map_or_else(|| self.item(), |name| self.member_shape(name))
    }

    /// Whether the owners of a part of this list or map own all of it. Upstream exempts free-form objects.
    pub fn is_atomic(self) -> bool {
        let Shape::Typed(node) = self else { return false };
        let is_free_form =
            node.as_struct().is_some_and(|entry| entry.fields().is_empty() && entry.unknown == Unknown::Keep);
        !is_free_form && matches!(self.form(None), Form::AtomicList | Form::AtomicMap)
    }

    /// Whether null is stored, rather than treated as an absent value.
    pub fn is_nullable(self) -> bool {
        match self {
            Shape::Typed(node) => node.def().nullable,
            Shape::Untyped => true,
        }
    }

    /// Checks that an applied item of an associative list has a valid key.
    pub fn check_key(self, item: &Value) -> Result<(), String> {
        let Shape::Typed(node) = self else { return Ok(()) };
        if node.list_type() == ListType::Set {
            return match (item, self.item().form(Some(item))) {
                (Value::Object(_), Form::AtomicMap) | (Value::Array(_), Form::AtomicList) => Ok(()),
                (Value::Object(_), _) => Err("associative list without keys has an element that's a map type".into()),
                (Value::Array(_), _) => Err("not supported: associative list with lists as elements".into()),
                (Value::Null, _) => Err("associative list without keys has an element that's an explicit null".into()),
                _ => Ok(()),
            };
        }
        if !item.is_object() {
            let what = if item.is_null() { "a null element" } else { "non-map elements" };
            return Err(format!("associative list with keys may not have {what}"));
        }
        if node.keys().all(|(key, default)| item.get(key).or(default).is_none()) {
            let names: Vec<String> = node.keys().map(|(key, _)| format!("\"{key}\"")).collect();
            return Err(format!(
                "associative list with keys has an element that omits all key fields [{}] (and doesn't have default \
                 values for any key fields)",
                names.join(" ")
            ));
        }
        Ok(())
    }

    /// Returns the path element of an item in an associative list. An item without keys is identified by its value, as
    /// in a set. It may have been written with another schema.
    pub fn element(self, item: &Value) -> String {
        let by_keys = match (self, item) {
            (Shape::Typed(node), Value::Object(map)) => {
                let keys = node.keys().filter_map(|(key, default)| Some((key, map.get(key).or(default)?)));
                if node.def().keys.is_sorted() {
                    key_element(keys)
                } else {
                    let mut keys: Vec<(&str, &Value)> = keys.collect();
                    keys.sort_unstable_by_key(|(key, _)| *key);
                    key_element(keys)
                }
            }
            _ => None,
        };
        by_keys.unwrap_or_else(|| format!("v:{}", set::json(item)))
    }

    /// Whether two elements have the same keys, or are equal in a set. Doesn't format path elements.
    pub fn same_identity(self, a: &Value, b: &Value) -> bool {
        let Shape::Typed(node) = self else { return false };
        match node.list_type() {
            ListType::Map if a.is_object() && b.is_object() => node.keys().all(|(key, default)| {
                let key_of_a = a.get(key).or(default);
                let key_of_b = b.get(key).or(default);
                key_of_a.is_some() && key_of_a == key_of_b
            }),
            _ => a == b,
        }
    }
}

/// Returns the path element for a list item's keys, which are sorted by name. Returns `None` if there are no keys.
fn key_element<'k>(keys: impl IntoIterator<Item = (&'k str, &'k Value)>) -> Option<String> {
    const TYPICAL_BYTES: usize = 48;
    let mut element = String::with_capacity(TYPICAL_BYTES);
    for (key, value) in keys {
        let opening = if element.is_empty() { "k:{\"" } else { ",\"" };
        element.push_str(opening);
        element.push_str(key);
        element.push_str("\":");
        set::write_json(&mut element, value);
    }
    (!element.is_empty()).then(|| element + "}")
}

/// Returns the form of a value that has no schema.
fn deduced_form(value: Option<&Value>) -> Form {
    match value {
        Some(Value::Array(_)) => Form::AtomicList,
        None | Some(Value::Null | Value::Object(_)) => Form::Map,
        Some(_) => Form::Scalar,
    }
}

/// Converts a path of field names to path elements.
pub fn path(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| field(name)).collect()
}
