//! Compares two states of an object and returns the differences as field sets (see [`super::set`]).
//!
//! Upstream's counterpart is `TypedValue.Compare` in structured-merge-diff.

use serde_json::{Map, Value};

use super::set::{self, Branch, Set};
use super::shape::{Form, Shape};
use kontiki_values::schema::Node;

/// The differences between an old and a new object.
#[derive(Debug, Default)]
pub struct Comparison {
    pub added: Set,
    pub removed: Set,
    /// Fields that are in both objects with different values.
    pub modified: Set,
}

/// Compares two objects.
pub fn compare(node: Node<'_>, old: &Value, new: &Value) -> Comparison {
    let Changes { added, removed, modified } = walk(Shape::Typed(node), Some(old), Some(new));
    Comparison { added: added.into_set(), removed: removed.into_set(), modified: modified.into_set() }
}

/// The changes of a value and its descendants.
#[derive(Default)]
struct Changes {
    added: Branch,
    removed: Branch,
    modified: Branch,
}

impl Changes {
    /// Adds the changes of a child. `element` builds its path element, and is only called if the child has changed.
    fn attach(&mut self, element: impl FnOnce() -> String, below: Changes) {
        let Changes { added, removed, modified } = below;
        match (added.is_empty(), removed.is_empty(), modified.is_empty()) {
            (true, true, true) => {}
            // Usually only one of the sets is non-empty.
            (false, true, true) => self.added.attach(element(), added),
            (true, false, true) => self.removed.attach(element(), removed),
            (true, true, false) => self.modified.attach(element(), modified),
            _ => {
                let element = element();
                self.added.attach(element.clone(), added);
                self.removed.attach(element.clone(), removed);
                self.modified.attach(element, modified);
            }
        }
    }
}

/// Returns the differences between two values. `None` means that the value is absent on that side.
fn walk(shape: Shape<'_>, old: Option<&Value>, new: Option<&Value>) -> Changes {
    let mut changes = Changes::default();
    match (old, new) {
        (None, None) => {}
        (None, Some(new)) => changes.added = all_fields(shape, new).into(),
        (Some(old), None) => changes.removed = all_fields(shape, old).into(),
        (Some(old), Some(new)) => {
            let before = shape.form(Some(old));
            let after = shape.form(Some(new));
            // If the form has changed, say from a map to a list, compare in both forms to visit the children of both values.
            if before != after {
                compare_as(before, shape, old, new, &mut changes);
            }
            compare_as(after, shape, old, new, &mut changes);
        }
    }
    changes
}

/// Returns the node whose members are a value and all its descendants.
fn all_fields(shape: Shape<'_>, value: &Value) -> Set {
    let mut node = Set::new();
    match value {
        Value::Object(members) if shape.form(Some(value)) == Form::Map => {
            for (name, member) in members {
                // Scalars are leaves in every schema, which saves the lookup.
                let is_container = member.is_object() || member.is_array();
                let below = if is_container { all_fields(shape.member_shape(name), member) } else { Set::new() };
                node.insert(set::field(name), Value::Object(below));
            }
        }
        Value::Array(items) if shape.form(Some(value)) == Form::List => {
            for item in items {
                // Duplicate elements are owned as a whole.
                node.entry(shape.element(item))
                    .and_modify(|duplicate| *duplicate = Value::Object(Set::new()))
                    .or_insert_with(|| Value::Object(all_fields(shape.item(), item)));
            }
        }
        _ => {}
    }
    set::mark(&mut node);
    node
}

/// Compares two values as the given form. Values without children in that form are compared as a whole.
fn compare_as(form: Form, shape: Shape<'_>, old: &Value, new: &Value, out: &mut Changes) {
    let has_members = |value: &Value| value.as_object().is_some_and(|map| !map.is_empty());
    match form {
        Form::List if !elements(old).is_empty() || !elements(new).is_empty() => {
            compare_lists(shape, elements(old), elements(new), out);
        }
        Form::Map if has_members(old) || has_members(new) => compare_maps(shape, old.as_object(), new.as_object(), out),
        _ if old != new => out.modified.mark(),
        _ => {}
    }
}

fn elements(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn compare_maps(
    shape: Shape<'_>,
    old: Option<&Map<String, Value>>,
    new: Option<&Map<String, Value>>,
    out: &mut Changes,
) {
    let mut member = |name: &str, old: Option<&Value>, new: Option<&Value>| {
        // Fast path: most members are unchanged.
        if let (Some(old), Some(new)) = (old, new)
            && !old.is_object()
            && old == new
        {
            return;
        }
        out.attach(|| set::field(name), walk(shape.member_shape(name), old, new));
    };

    // Both maps are sorted by name.
    let mut old = old.into_iter().flatten().peekable();
    let mut new = new.into_iter().flatten().peekable();
    loop {
        let order = match (old.peek(), new.peek()) {
            (None, None) => return,
            (Some(_), None) => std::cmp::Ordering::Less,
            (None, Some(_)) => std::cmp::Ordering::Greater,
            (Some((old_name, _)), Some((new_name, _))) => old_name.cmp(new_name),
        };
        let old_member = if order.is_le() { old.next() } else { None };
        let new_member = if order.is_ge() { new.next() } else { None };
        if let Some((name, _)) = old_member.or(new_member) {
            member(name, old_member.map(|(_, value)| value), new_member.map(|(_, value)| value));
        }
    }
}

/// Compares two associative lists. Items are matched by their path element, so reordering is not a change.
fn compare_lists(shape: Shape<'_>, old: &[Value], new: &[Value], out: &mut Changes) {
    if old == new {
        return;
    }
    let item = shape.item();
    let compare_item = |element: String, old: Option<&Value>, new: Option<&Value>, out: &mut Changes| {
        out.attach(|| element, walk(item, old, new));
    };

    // If all elements are unique and in the same positions, path elements are only computed for changed ones.
    let paired = old.len() == new.len() && old.iter().zip(new).all(|(old, new)| shape.same_identity(old, new));
    if paired && !may_have_duplicates(shape, old) {
        for (old, new) in old.iter().zip(new).filter(|(old, new)| old != new) {
            compare_item(shape.element(old), Some(old), Some(new), out);
        }
        return;
    }

    // Walk both lists in the order of their path elements. Several items can have the same path element.
    let old = sorted_by_element(shape, old);
    let new = sorted_by_element(shape, new);
    let mut old = &old[..];
    let mut new = &new[..];
    while let Some((element, _)) = old.first().into_iter().chain(new.first()).min_by_key(|(element, _)| element) {
        let old_items = take_leading(&mut old, element);
        let new_items = take_leading(&mut new, element);
        let element = element.clone();
        match (old_items, new_items) {
            ([] | [_], [] | [_]) => {
                compare_item(
                    element,
                    old_items.first().map(|(_, value)| *value),
                    new_items.first().map(|(_, value)| *value),
                    out,
                );
            }
            // Duplicate elements are owned as a whole.
            ([_, _, ..], [_, _, ..]) => {
                if old_items != new_items {
                    out.modified.attach(element, member_leaf());
                }
            }
            ([_, _, ..], new_items) => {
                if let Some((_, new)) = new_items.first() {
                    compare_item(element.clone(), None, Some(new), out);
                }
                out.removed.attach(element, member_leaf());
            }
            (old_items, _) => {
                if let Some((_, old)) = old_items.first() {
                    compare_item(element.clone(), Some(old), None, out);
                }
                out.added.attach(element, member_leaf());
            }
        }
    }
}

/// Returns the elements with their path elements, sorted by path element.
fn sorted_by_element<'v>(shape: Shape<'_>, list: &'v [Value]) -> Vec<(String, &'v Value)> {
    let mut named: Vec<_> = list.iter().map(|value| (shape.element(value), value)).collect();
    named.sort_by(|(a, _), (b, _)| a.cmp(b));
    named
}

/// Splits off the leading elements that have the given path element.
fn take_leading<'l, 'v>(list: &mut &'l [(String, &'v Value)], element: &str) -> &'l [(String, &'v Value)] {
    let (leading, rest) = list.split_at(list.iter().take_while(|(name, _)| name == element).count());
    *list = rest;
    leading
}

/// Returns a node that is a member of its set and has no children.
fn member_leaf() -> Branch {
    let mut branch = Branch::default();
    branch.mark();
    branch
}

/// Whether a list may have duplicate elements. The check is quadratic, so that long lists are assumed to have some.
fn may_have_duplicates(shape: Shape<'_>, list: &[Value]) -> bool {
    const MAX_CHECKED_ELEMENTS: usize = 32;
    let repeats_earlier = |index: usize| list[..index].iter().any(|other| shape.same_identity(other, &list[index]));
    list.len() > MAX_CHECKED_ELEMENTS || (1..list.len()).any(repeats_earlier)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn added_and_removed_values_include_their_descendants() {
        let node = kontiki_values::schema::builtin().type_named("core/v1", "Container").expect("a built-in type");
        let container = json!({"args": ["a"], "env": [{"name": "a"}, {"name": "b"}, {"name": "a"}], "resources": {}});
        let env = json!({".": {}, r#"k:{"name":"a"}"#: {}, r#"k:{"name":"b"}"#: {".": {}, "f:name": {}}});
        let expected = json!({"f:args": {}, "f:env": env, "f:resources": {}});
        assert_eq!(Value::Object(compare(node, &json!({}), &container).added), expected);
        assert_eq!(Value::Object(compare(node, &container, &json!({})).removed), expected);
    }
}
