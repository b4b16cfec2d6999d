//! Tracks the owner of each field in `metadata.managedFields`.
//!
//! Every write compares the new object with the existing one. Its field manager becomes the owner of changed and added
//! fields. All other managers lose these fields and the removed ones. The result depends only on the two objects, the
//! schema and the time.
//!
//! A *field manager* is the name under which a client writes. An *entry* is an item of `managedFields`, with the fields
//! that one manager owns. The *live* object is the stored one, before the write. Upstream's counterparts are
//! apimachinery's `managedfields` package and structured-merge-diff.
//!
//! This crate is internal and promises nothing. Programs use `kontiki-api`.

mod apply;
mod compare;
#[doc(hidden)]
pub mod entries;
mod merge;
mod overlay;
pub mod reset;
pub mod scale;
mod set;
mod shape;
mod typed;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::LazyLock;

use serde_json::{Value, json};

pub use self::apply::{apply, merged};
pub use self::overlay::overlay;
pub use self::reset::Reset;

use self::compare::{Comparison, compare};
use self::entries::{Id, Operation};
use self::set::Set;
use kontiki_values::codec::canonical::zero;
use kontiki_values::field::go_quote;
use kontiki_values::object::Fields;
use kontiki_values::schema::Node;

/// Access to the API versions of a kind. Each entry contains field paths of the version that was written.
pub trait Versions {
    /// Returns the schema of a kind in a version, or None if the version doesn't exist.
    fn node(&self, api_version: &str, kind: &str) -> Option<Node<'_>>;

    /// Converts an object to another version of its kind. The object contains its `apiVersion` and `kind`.
    fn convert<'o>(&self, object: &'o Value, api_version: &str) -> Option<Cow<'o, Value>>;
}

/// A write request and its field manager.
#[derive(Clone, Copy)]
pub struct Write<'w> {
    pub versions: &'w dyn Versions,
    /// The API version of the request: `apps/v1`.
    pub api_version: &'w str,
    /// The subresource, or empty for the main resource.
    pub subresource: &'w str,
    pub manager: &'w str,
    /// The fields that this write can't change, and that its manager therefore doesn't acquire.
    pub reset: Reset,
    /// The timestamp for changed entries.
    pub now: &'w str,
}

impl Write<'_> {
    /// Returns the identity of the entry that records this write.
    fn id(&self, operation: Operation) -> Id<'_> {
        let manager = if self.manager.is_empty() { "unknown" } else { self.manager };
        let api_version = if operation == Operation::Apply { "" } else { self.api_version };
        Id { manager, operation, api_version, subresource: self.subresource }
    }
}

/// Validates the managed fields of an object after admission has changed them. Returns the first error.
pub fn problem(object: &Value) -> Option<String> {
    let problem = |(index, entry): (usize, &Value)| {
        let text = |name: &str| entry.text_at(&[name]);
        if !matches!(text("operation"), "Apply" | "Update") {
            return Some("operation must be `Apply` or `Update`".to_owned());
        }
        if text("apiVersion").is_empty() {
            return Some("apiVersion must not be empty".to_owned());
        }
        match text("fieldsType") {
            "FieldsV1" => match set::read(entry.get("fieldsV1").unwrap_or(&Value::Null)) {
                Some(_) => None,
                None => Some(format!("error decoding versioned set in managed fields entry {index}")),
            },
            "" => Some(format!("missing fieldsType in managed fields entry {index}")),
            other => Some(format!("invalid fieldsType {} in managed fields entry {index}", go_quote(other))),
        }
    };
    entries::of(object).iter().enumerate().find_map(problem)
}

/// Updates the managed fields of a created, updated or patched object. `object` is in the stored version, with
/// defaults, before admission and before its kind resets fields. `live` is the existing object, or None on create.
pub fn update(write: Write<'_>, live: Option<&Value>, object: &mut Value) {
    let sent = entries::take(object);
    let mut managed = entries::distinct(initial_entries(write, sent, live));
    // An existing object without managed fields is not tracked until the first apply.
    if managed.is_empty() && live.is_some() {
        return;
    }
    // If the objects can't be converted, the object is stored without managed fields.
    if track(write, live, object, &mut managed).is_some() {
        entries::put(object, managed);
    }
}

/// Restores the times of the entries if nothing else has changed, so that repeating a write changes nothing. Both
/// objects are canonical.
pub fn keep_times(old: &Value, object: &mut Value) {
    let before = entries::of(old);
    let after = entries::of(object);
    // Entries are in the order of their times, so a new time can move one.
    let same_entries = || {
        let [before, after] = [before, after].map(|all| {
            let mut all: Vec<&Value> = all.iter().collect();
            all.sort_by_key(|entry| entries::id(entry));
            all
        });
        before.into_iter().zip(after).all(|(a, b)| equal_except(&["time"], Some(a), Some(b)))
    };
    let only_times_differ = before.len() == after.len()
        && before.iter().zip(after).any(|(a, b)| a.get("time") != b.get("time"))
        && equal_except(&["metadata"], Some(old), Some(object))
        && equal_except(&["managedFields", "resourceVersion"], old.get("metadata"), object.get("metadata"))
        && same_entries();
    if only_times_differ {
        object.set(&["metadata", "managedFields"], before.to_vec());
    }
}

/// Whether two objects differ at most in their managed fields.
pub fn same_content(a: &Value, b: &Value) -> bool {
    equal_except(&["metadata"], Some(a), Some(b))
        && equal_except(&["managedFields"], a.get("metadata"), b.get("metadata"))
}

/// Whether two maps are equal, except for some keys.
fn equal_except(keys: &[&str], a: Option<&Value>, b: Option<&Value>) -> bool {
    let [a, b] = [a, b].map(|value| {
        let fields = value.and_then(Value::as_object).into_iter().flatten();
        fields.filter(|(key, _)| !keys.contains(&key.as_str())).collect::<Vec<_>>()
    });
    a == b
}

/// Returns a copy of the entries of an existing object.
fn entries_of(live: &Value) -> Vec<Value> {
    entries::distinct(entries::of(live).to_vec())
}

/// Returns the entries before the write: the client's if it sent valid ones, otherwise those of the existing object.
fn initial_entries(write: Write<'_>, sent: Option<Value>, live: Option<&Value>) -> Vec<Value> {
    let live_entries = live.map(entries::of).unwrap_or_default();
    match sent {
        // Most clients send back the entries that they read, which need no validation.
        Some(Value::Array(sent)) if sent == live_entries && !sent.is_empty() => sent,
        Some(sent) if write.subresource.is_empty() => {
            if entries::is_reset(&sent) {
                return Vec::new();
            }
            entries::read(&sent).filter(|read| !read.is_empty()).unwrap_or_else(|| live_entries.to_vec())
        }
        _ => live_entries.to_vec(),
    }
}

/// Fields that are never tracked.
static STRIPPED: LazyLock<Set> = LazyLock::new(|| {
    let all = json!({"f:apiVersion": {}, "f:kind": {}, "f:metadata": {".": {}, "f:name": {}, "f:namespace": {},
        "f:creationTimestamp": {}, "f:selfLink": {}, "f:uid": {}, "f:clusterName": {}, "f:generation": {},
        "f:managedFields": {}, "f:resourceVersion": {}}});
    set::read(&all).unwrap_or_default()
});

/// Moves changed and added fields to the entry of the write's manager. Returns None if the objects can't be converted.
fn track(write: Write<'_>, live: Option<&Value>, object: &Value, managed: &mut Vec<Value>) -> Option<()> {
    reconcile_with_crd(write, object.text_at(&["kind"]), managed);
    let changes = changes(write, live, object, managed)?;
    changes.revoke_ownership(managed);

    let mut acquired = changes.in_request_version.modified;
    set::add_all(&mut acquired, changes.in_request_version.added);
    set::subtract(&mut acquired, &STRIPPED);
    if !acquired.is_empty() {
        let id = write.id(Operation::Update);
        match managed.iter_mut().find(|entry| entries::id(entry) == id) {
            Some(entry) => {
                set::add_all(entries::fields_mut(entry), acquired);
                entry.set(&["time"], write.now);
            }
            None => managed.push(entries::new(id, write.api_version, Some(write.now), acquired)),
        }
    }
    entries::cap(managed);
    Some(())
}

/// Whether a CRD defines the kind in this version, served or not.
fn is_crd_version(write: Write<'_>, api_version: &str, kind: &str) -> bool {
    write.versions.node(api_version, kind).is_some_and(|node| node.def().embedded_resource)
}

/// Adapts the entries of a custom resource to a CRD that has since made lists or maps atomic. The schemas of built-in
/// kinds rarely change, so their entries are only updated where a write changes something.
fn reconcile_with_crd(write: Write<'_>, kind: &str, managed: &mut [Value]) {
    if !is_crd_version(write, write.api_version, kind) {
        return;
    }
    for entry in managed {
        if let Some(node) = write.versions.node(entry.text_at(&["apiVersion"]), kind) {
            typed::collapse_all_atomic(node, entries::fields_mut(entry));
        }
    }
}

/// The changes of a write, in the API version of the request and those of the entries.
struct Changes<'w> {
    api_version: &'w str,
    in_request_version: Comparison,
    /// Changes by version. None for a version that no longer exists.
    in_other_versions: HashMap<String, Option<Comparison>>,
}

/// Compares the objects in all versions of the entries. Entries that were written before a changed list or map became
/// atomic then contain it as a whole. Returns None if the objects can't be converted to the version of the request.
fn changes<'w>(write: Write<'w>, live: Option<&Value>, new: &Value, managed: &mut [Value]) -> Option<Changes<'w>> {
    // Objects are converted to other versions by way of the request's version, and lose the same details as the
    // request.
    let in_version = |object, version: &str| {
        let as_requested = write.versions.convert(object, write.api_version)?;
        if version == write.api_version {
            Some(as_requested)
        } else {
            write.versions.convert(&as_requested, version).map(|other| Cow::Owned(other.into_owned()))
        }
    };
    let compare_in = |version: &str| {
        let node = write.versions.node(version, new.text_at(&["kind"]))?;
        let new = in_version(new, version)?;
        let old = match live {
            Some(live) => in_version(live, version)?,
            None => Cow::Owned(zero(node)),
        };
        let mut changes = compare(node, &old, &new);
        for fields in [&mut changes.added, &mut changes.removed, &mut changes.modified] {
            reset::filter(write.reset, fields);
        }
        Some(changes)
    };

    let api_version = write.api_version;
    let in_request_version = compare_in(api_version)?;
    let mut in_other_versions: HashMap<String, Option<Comparison>> = HashMap::new();
    for version in managed.iter().map(|entry| entry.text_at(&["apiVersion"])) {
        if version != api_version && !in_other_versions.contains_key(version) {
            // If a CRD still has the version, only its webhook has failed, and the entries keep their fields.
            let unchanged = || is_crd_version(write, version, new.text_at(&["kind"])).then(Comparison::default);
            in_other_versions.insert(version.to_owned(), compare_in(version).or_else(unchanged));
        }
    }
    let changes = Changes { api_version, in_request_version, in_other_versions };

    for entry in managed {
        let node = write.versions.node(entry.text_at(&["apiVersion"]), new.text_at(&["kind"]));
        let Some((node, Comparison { added, removed, modified })) = node.zip(changes.for_entry(entry)) else {
            continue;
        };
        for changed in [added, removed, modified] {
            typed::collapse_atomic(node, entries::fields_mut(entry), changed);
        }
    }
    Some(changes)
}

impl Changes<'_> {
    /// Returns the changes in the version of an entry, or `None` if that version no longer exists.
    fn for_entry(&self, entry: &Value) -> Option<&Comparison> {
        let version = entry.text_at(&["apiVersion"]);
        if version == self.api_version {
            return Some(&self.in_request_version);
        }
        self.in_other_versions.get(version)?.as_ref()
    }

    /// Removes changed, added and removed fields from the entries. Drops entries whose version no longer exists.
    fn revoke_ownership(&self, managed: &mut Vec<Value>) {
        managed.retain_mut(|entry| {
            let Some(changes) = self.for_entry(entry) else { return false };
            let fields = entries::fields_mut(entry);
            for lost in [&changes.modified, &changes.added, &changes.removed] {
                set::subtract(fields, lost);
            }
            !fields.is_empty()
        });
    }
}
