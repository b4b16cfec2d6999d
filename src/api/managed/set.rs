//! Sets of field paths in their `fieldsV1` encoding: a tree of path elements (`f:spec`, `k:{"name":"a"}`, `v:"x"`). A
//! leaf is a member of the set. A node with children is a member if it contains `.`.
//!
//! For example, `{"f:spec": {"f:ports": {".": {}, "v:80": {}}}}` has the members `.spec.ports` and `.spec.ports[=80]`,
//! but not `.spec`. The prefix `f:` is for a field name; `k:`, `v:` and `i:` select a list item by key, value or index.
//!
//! Set operations work directly on this encoding, because most writes change few of an object's paths.

use serde_json::{Map, Value};

use kontiki_values::codec::escape_html;

/// A node of the tree: the root of a set or any descendant.
pub type Set = Map<String, Value>;

/// Marks a node with children as a member.
const SELF: &str = ".";

/// Returns the path element of a field.
pub fn field(name: &str) -> String {
    let mut element = String::with_capacity(name.len() + 2);
    element.push_str("f:");
    element.push_str(name);
    element
}

/// Whether the path to this node is itself in the set, rather than only a prefix of members.
pub fn is_member(node: &Set) -> bool {
    node.is_empty() || node.contains_key(SELF)
}

/// Returns the children of a node with their path elements.
pub fn children(node: &Set) -> impl Iterator<Item = (&String, &Set)> {
    node.iter()
        .filter(|(element, _)| *element != SELF)
        .filter_map(|(element, child)| Some((element, child.as_object()?)))
}

pub fn child<'s>(node: &'s Set, element: &str) -> Option<&'s Set> {
    node.get(element)?.as_object()
}

/// Makes a node a member. A leaf already is one.
pub fn mark(node: &mut Set) {
    if !node.is_empty() {
        node.insert(SELF.to_owned(), Value::Object(Set::new()));
    }
}

/// Adds the members of `other` to a set.
pub fn add_all(target: &mut Set, other: Set) {
    for (element, child) in other {
        if let Value::Object(child) = child {
            add_child(target, element, child);
        }
    }
}

/// Adds the members of `child` below the path element `element`.
fn add_child(node: &mut Set, element: String, child: Set) {
    let Some(Value::Object(target)) = node.get_mut(&element) else {
        node.insert(element, Value::Object(child));
        return;
    };
    let member = is_member(target) || is_member(&child);
    target.remove(SELF);
    for (element, grandchild) in child {
        if let Value::Object(grandchild) = grandchild
            && element != SELF
        {
            add_child(target, element, grandchild);
        }
    }
    if member {
        mark(target);
    }
}

/// Removes the members of `other` from a set. Descendants of a removed member are kept.
///
/// The cost is linear in the size of the smaller set, since each write is subtracted from the entries of all managers.
pub fn subtract(target: &mut Set, other: &Set) {
    if target.len() < other.len() {
        target.retain(|element, node| {
            element == SELF || child(other, element).is_none_or(|other| subtract_below(node, other))
        });
        return;
    }
    for (element, other) in children(other) {
        let Some(node) = target.get_mut(element) else { continue };
        let has_members_left = subtract_below(node, other);
        if !has_members_left {
            target.remove(element);
        }
    }
}

/// Subtracts `other` from a node and its descendants. Returns whether any member is left.
fn subtract_below(node: &mut Value, other: &Set) -> bool {
    let Value::Object(node) = node else { return true };
    let member = is_member(node) && !is_member(other);
    node.remove(SELF);
    subtract(node, other);
    if member {
        mark(node);
    }
    member || !node.is_empty()
}

/// Returns the members that are in both sets.
pub fn intersection(target: &Set, other: &Set) -> Set {
    let both = children(target).filter_map(|(element, target)| {
        let other = child(other, element)?;
        let mut node = intersection(target, other);
        let member = is_member(target) && is_member(other);
        if member {
            mark(&mut node);
        }
        (member || !node.is_empty()).then(|| (element.clone(), Value::Object(node)))
    });
    both.collect()
}

/// Removes the field at a path and all its descendants.
pub fn remove_below(set: &mut Set, path: &[&str]) {
    let [name, rest @ ..] = path else { return };
    let element = field(name);
    if rest.is_empty() {
        set.remove(&element);
    } else if let Some(Value::Object(node)) = set.get_mut(&element) {
        let member = is_member(node);
        remove_below(node, rest);
        if node.is_empty() && !member {
            set.remove(&element);
        }
    }
}

/// Whether the path is a member of the set.
pub fn has(set: &Set, path: &[&str]) -> bool {
    let mut node = set;
    for element in path {
        match child(node, element) {
            Some(next) => node = next,
            None => return false,
        }
    }
    is_member(node)
}

/// Decodes a set from a client. Returns None if it is invalid.
pub fn read(value: &Value) -> Option<Set> {
    let Value::Object(map) = value else { return value.is_null().then(Set::new) };
    let mut node = Set::new();
    for (element, below) in map {
        if element == SELF {
            continue;
        }
        let element = read_element(element)?;
        let below_object = if below.is_null() { &Value::Object(Set::new()) } else { below };
        add_child(&mut node, element, read(below_object)?);
    }
    if map.contains_key(SELF) {
        mark(&mut node);
    }
    Some(node)
}

/// Converts a path element to its canonical encoding. Returns `None` if it is malformed.
fn read_element(text: &str) -> Option<String> {
    let (kind, content) = text.split_at_checked(2)?;
    match kind {
        "f:" => Some(text.to_owned()),
        "i:" => content.parse::<i64>().ok().map(|index| format!("i:{index}")),
        "v:" => serde_json::from_str::<Value>(content).ok().map(|value| format!("v:{}", json(&value))),
        "k:" => {
            serde_json::from_str::<Map<String, Value>>(content).ok().map(|keys| format!("k:{}", json(&keys.into())))
        }
        _ => None,
    }
}

/// Encodes JSON like Go, with HTML characters escaped.
pub fn json(value: &Value) -> String {
    let mut out = String::new();
    write_json(&mut out, value);
    out
}

/// Appends the result of [`json`] to `out`.
pub fn write_json(out: &mut String, value: &Value) {
    let is_plain = |byte: u8| byte >= b' ' && !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&');
    match value {
        // Fast path for strings that need no escaping.
        Value::String(text) if text.bytes().all(is_plain) => {
            out.push('"');
            out.push_str(text);
            out.push('"');
        }
        other => out.push_str(&escape_html(other.to_string())),
    }
}

/// A node of a set under construction. `None` means that it has no members, since an empty map encodes a member.
#[derive(Debug, Default)]
pub struct Branch(Option<Set>);

impl From<Set> for Branch {
    fn from(node: Set) -> Branch {
        Branch(Some(node))
    }
}

impl Branch {
    /// Makes this node a member.
    pub fn mark(&mut self) {
        mark(self.0.get_or_insert_default());
    }

    /// Adds a child. The node must not contain `element` yet.
    pub fn attach(&mut self, element: String, child: Branch) {
        let Some(child) = child.0 else { return };
        let member = self.0.as_ref().is_some_and(is_member);
        let node = self.0.get_or_insert_default();
        node.insert(element, Value::Object(child));
        if member {
            mark(node);
        }
    }

    /// Whether neither this node nor any descendant is a member.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the node as a set.
    pub fn into_set(self) -> Set {
        self.0.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    type Paths = BTreeSet<Vec<String>>;

    fn set(value: Value) -> Set {
        read(&value).expect("a set")
    }

    /// Returns the paths of all members.
    fn paths(node: &Set) -> Paths {
        let mut all = Paths::new();
        for (element, node) in children(node) {
            if is_member(node) {
                all.insert(vec![element.clone()]);
            }
            let below = paths(node).into_iter();
            all.extend(below.map(|path| [element.clone()].into_iter().chain(path).collect()));
        }
        all
    }

    fn of_paths(paths: &Paths) -> Set {
        let mut root = Set::new();
        for path in paths {
            let node = path
                .iter()
                .rev()
                .fold(Set::new(), |below, element| Set::from_iter([(element.clone(), Value::Object(below))]));
            unite_below(&mut root, node);
        }
        root
    }

    /// Adds the members of `theirs` to a node that is not a member itself.
    fn unite_below(ours: &mut Set, theirs: Set) {
        for (element, below) in theirs {
            let Value::Object(below) = below else { continue };
            match ours.get_mut(&element) {
                Some(Value::Object(there)) if below.is_empty() => mark(there),
                Some(Value::Object(there)) => {
                    let member = is_member(there);
                    there.remove(SELF);
                    unite_below(there, below);
                    if member {
                        mark(there);
                    }
                }
                _ => drop(ours.insert(element, Value::Object(below))),
            }
        }
    }

    fn some_paths() -> impl Strategy<Value = Paths> {
        proptest::collection::btree_set(proptest::collection::vec("f:[abc]", 1..4), 0..8)
    }

    proptest! {
        #[test]
        fn set_operations_match_btree_set(a in some_paths(), b in some_paths()) {
            let (ours, theirs) = (of_paths(&a), of_paths(&b));
            prop_assert_eq!(paths(&ours), a.clone());
            prop_assert_eq!(set(ours.clone().into()), ours.clone());
            let mut union = ours.clone();
            add_all(&mut union, theirs.clone());
            prop_assert_eq!(union, of_paths(&a.union(&b).cloned().collect()));
            let mut rest = ours.clone();
            subtract(&mut rest, &theirs);
            prop_assert_eq!(rest, of_paths(&a.difference(&b).cloned().collect()));
            prop_assert_eq!(intersection(&ours, &theirs), of_paths(&a.intersection(&b).cloned().collect()));
        }
    }

    #[test]
    fn remove_below_removes_descendants() {
        let all = set(json!({"f:spec": {".": {}, "f:containers": {"k:{\"name\":\"a\"}": {".": {}, "f:image": {},
            "f:resources": {"f:limits": {}}}}, "f:nodeName": {}}, "f:status": {"f:phase": {}}}));
        let mut rest = all;
        remove_below(&mut rest, &["status"]);
        remove_below(&mut rest, &["spec", "containers"]);
        assert_eq!(rest, set(json!({"f:spec": {".": {}, "f:nodeName": {}}})));
    }

    #[test]
    fn client_sets_are_canonicalized() {
        let sent = json!({"k:{\"b\": 1, \"a\": \"<\"}": {".": {}}, "v:\"x\"": null});
        assert_eq!(Value::Object(set(sent)), json!({"k:{\"a\":\"\\u003c\",\"b\":1}": {}, "v:\"x\"": {}}));
        for bad in [json!({"x:y": {}}), json!({"f": {}}), json!({"f:a": 1}), json!({"k:[]": {}}), json!([])] {
            assert_eq!(read(&bad), None, "{bad}");
        }
    }
}
