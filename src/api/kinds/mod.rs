//! Rules of the built-in kinds that the schema table can't express: defaults, immutable fields and validation.
//!
//! Each kind is a struct that implements [`Kind`]. Each API group's module lists its kinds in a `KINDS` slice, and
//! [`find`] looks them up. A kind returns its [`Facts`], and overrides only the methods that differ. Objects have already
//! been decoded against the schema table: types are correct, unknown fields are removed, and fields that Go would omit
//! (`omitempty` at the zero value, `null`) are absent.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::LazyLock;

use serde_json::Value;

use crate::features::Gates;
use crate::field::Errors;
use crate::managed::reset::{self, Reset};
use crate::object::Fields;

pub mod admissionregistration;
pub mod apiextensions;
pub mod apiregistration;
pub mod apiserverinternal;
pub mod apps;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
mod conversion;
pub mod coordination;
pub mod core;
mod default_gates;
pub mod diff;
pub mod flowcontrol;
pub mod go_regex;
pub mod go_struct;
#[cfg(test)]
mod golden_tests;
#[cfg(test)]
pub mod growth_tests;
pub mod lease_candidates;
pub mod meta;
pub mod names;
pub mod networking;
pub mod pod_groups;
pub mod policy;
pub mod quantity;
pub mod rbac;
pub mod resource;
pub mod scheduling;
pub mod selector;
pub mod storage;
pub mod storagemigration;

/// The required format of `metadata.name`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameForm {
    /// RFC 1123 subdomain, at most 253 characters.
    Subdomain,
    /// RFC 1123 label, at most 63 characters.
    Label,
    /// RFC 1035 label, at most 63 characters (services).
    Label1035,
    /// Any valid path segment (RBAC).
    PathSegment,
    /// The kind validates the name itself in `validate`.
    Own,
}

/// A subresource with its own rules, which accepts and returns the whole object.
pub struct PartialUpdate {
    pub name: &'static str,
    /// Restores the fields that an update can't change.
    pub prepare: fn(&mut Value, &Value),
    pub validate: fn(&Value, &Value, &mut Errors),
    /// See [`Facts::reset`].
    pub reset: Reset,
}

/// The user who creates an object.
pub struct Requester<'a> {
    pub name: &'a str,
    pub uid: &'a str,
    pub groups: &'a [String],
    pub extra: &'a BTreeMap<String, Vec<String>>,
}

/// What is the same for all objects of a kind.
pub struct Facts<'a> {
    /// API group, empty for core.
    pub group: &'a str,
    pub kind: &'a str,
    pub name_form: NameForm,
    /// Whether the kind has a status subresource, so that writes to the main resource ignore `status`.
    pub has_status: bool,
    /// Whether `metadata.generation` starts at 1 and is incremented when [`Kind::generation_moves`] returns true.
    pub counts_generation: bool,
    /// Whether PUT creates an object that doesn't exist.
    pub create_on_update: bool,
    /// Whether PUT without a resourceVersion overwrites the current object.
    pub unconditional_update: bool,
    /// Whether deletion orphans dependents if the client doesn't set `propagationPolicy`.
    pub orphans_by_default: bool,
    /// Whether the server appends a random suffix to `generateName`. Otherwise the prefix is used as the name.
    pub generates_names: bool,
    /// Whether upstream's stored objects have details that responses don't show: see [`crate::codec::verbatim`].
    pub keeps_texts: bool,
    /// Which of upstream's repeated metadata checks apply to this kind.
    pub meta_looks: meta::MetaPasses,
    /// The fields that a write to the main resource resets. Field managers don't become their owners.
    pub reset: Reset,
    /// The fields that a write to the status subresource resets.
    pub reset_by_status: Reset,
}

impl<'a> Facts<'a> {
    /// Returns the facts of most kinds.
    pub fn new(group: &'a str, kind: &'a str) -> Facts<'a> {
        Facts {
            group,
            kind,
            name_form: NameForm::Subdomain,
            has_status: true,
            counts_generation: false,
            create_on_update: false,
            unconditional_update: true,
            orphans_by_default: false,
            generates_names: true,
            keeps_texts: false,
            meta_looks: meta::MetaPasses::ALL,
            reset: reset::STATUS,
            reset_by_status: reset::SPEC,
        }
    }
}

/// The rules of one kind. The methods are listed in the order of a write.
///
/// A server calls the methods that end in `_with`, which know its [feature gates](crate::features).
pub trait Kind: Send + Sync {
    fn facts(&self) -> Facts<'_>;

    /// Sets defaults. The object is in the version of the request, given by its `apiVersion`.
    fn default(&self, _object: &mut Value) {}

    fn default_with(&self, object: &mut Value, _gates: Gates) {
        self.default(object);
    }

    /// Converts an object from another served version to the storage version (in place, `apiVersion` included).
    fn to_storage(&self, object: &mut Value) {
        conversion::to_storage(object);
    }

    /// Converts an object from the storage version to `version` (in place, `apiVersion` included).
    #[allow(clippy::wrong_self_convention, reason = "it converts the object, not the kind")]
    fn from_storage(&self, object: &mut Value, version: &str) {
        conversion::from_storage(object, version);
    }

    /// Returns why an object from a client can't be converted to upstream's internal version, if it can't.
    fn conversion_error(&self, _object: &Value) -> Option<String> {
        None
    }

    /// Annotations that represent fields of upstream's internal version. Metadata that is shown alone omits them.
    fn field_annotations(&self) -> &'static [&'static str] {
        &[]
    }

    /// Resets fields that clients can't set when they create an object, such as status and counters. Runs before
    /// validation. The caller sets `metadata.generation` if [`Facts::counts_generation`] is set.
    fn prepare_create(&self, object: &mut Value) {
        if self.facts().has_status {
            reset_status(object);
        }
    }

    fn prepare_create_with(&self, object: &mut Value, _gates: Gates) {
        self.prepare_create(object);
    }

    /// Records the authenticated user in a new object.
    fn set_requester(&self, _object: &mut Value, _requester: &Requester<'_>) {}

    /// Restores fields that an update of the main resource can't change (by default, status). Runs before validation.
    fn prepare_update(&self, object: &mut Value, old: &Value) {
        if self.facts().has_status {
            copy_field(object, old, "status");
        }
    }

    fn prepare_update_with(&self, object: &mut Value, old: &Value, _gates: Gates) {
        self.prepare_update(object, old);
    }

    /// Restores fields that an update of the status subresource can't change. By default, only status may change.
    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        copy_field(object, old, "spec");
    }

    /// The subresources besides `status` and `scale` that update the object.
    fn partial_updates(&self) -> &'static [PartialUpdate] {
        &[]
    }

    /// Prepares an update of one of these subresources.
    fn prepare_partial_update_with(&self, part: &PartialUpdate, object: &mut Value, old: &Value, _gates: Gates) {
        (part.prepare)(object, old);
    }

    /// The format of the names of new objects.
    fn name_form_with(&self, _gates: Gates) -> NameForm {
        self.facts().name_form
    }

    /// Validates a whole object. The general rules for `metadata` have already been checked.
    fn validate(&self, _object: &Value, _errors: &mut Errors) {}

    /// Validates an update. Call `self.validate` where kube-apiserver also validates the new object.
    fn validate_update(&self, object: &Value, _old: &Value, errors: &mut Errors) {
        self.validate(object, errors);
    }

    fn validate_status_update(&self, _object: &Value, _old: &Value, _errors: &mut Errors) {}

    /// Returns warnings for the client (`Warning: 299 - "…"` headers). They don't affect the outcome.
    fn warnings(&self, _object: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }

    fn warnings_with(&self, object: &Value, old: Option<&Value>, _gates: Gates) -> Vec<String> {
        self.warnings(object, old)
    }

    /// Whether an update increments the generation. By default, any change outside metadata and status does.
    fn generation_moves(&self, object: &Value, old: &Value) -> bool {
        let differs = |a: &Value, b: &Value| {
            a.as_object().into_iter().flatten().any(|(key, value)| {
                !matches!(key.as_str(), "metadata" | "status" | "apiVersion" | "kind") && b.get(key) != Some(value)
            })
        };
        differs(object, old) || differs(old, object)
    }

    /// The warning for clients that delete an object and don't set `propagationPolicy`.
    fn propagation_warning(&self) -> Option<&'static str> {
        None
    }

    /// Returns the reason why the object with this name can't be deleted.
    fn undeletable(&self, _name: &str) -> Option<&'static str> {
        None
    }

    /// Returns the grace period in seconds, given the requested one. `None` deletes the object immediately. With
    /// `Some(0)`, the object is first marked for deletion.
    fn grace(&self, _object: &Value, _asked: Option<i64>) -> Option<i64> {
        None
    }

    /// Fields that field selectors support in addition to `metadata.name` and `metadata.namespace`.
    fn selectable(&self) -> &'static [Selectable] {
        &[]
    }

    /// The deprecation warning that each response about this kind carries.
    fn deprecated(&self) -> Option<&str> {
        None
    }
}

/// The rules of kinds that are never stored, such as reviews: all defaults.
pub struct Plain;

pub static PLAIN: Plain = Plain;

impl Kind for Plain {
    fn facts(&self) -> Facts<'_> {
        Facts::new("", "")
    }
}

/// A field that field selectors support, and the function that reads it.
pub type Selectable = (&'static str, fn(&Value) -> String);

/// Returns the values of a text field in a list of objects.
pub fn texts_of<'v>(items: &'v [Value], field: &str) -> HashSet<&'v str> {
    items.iter().map(|item| item.text_at(&[field])).collect()
}

/// Drops the fields of feature gates that are off, unless `old` uses them. Runs before the kind prepares the object.
pub fn drop_disabled(rules: &dyn Kind, gates: Gates, object: &mut Value, old: Option<&Value>) {
    let Facts { group, kind, .. } = rules.facts();
    crate::features::fields::drop_disabled(gates, group, kind, object, old);
}

/// Adds a finalizer that the server itself handles.
fn add_finalizer(object: &mut Value, name: &str) {
    let metadata = object.make_map(&["metadata"]);
    if let Value::Array(finalizers) = metadata.entry("finalizers").or_insert_with(|| Value::Array(Vec::new()))
        && !finalizers.iter().any(|finalizer| finalizer == name)
    {
        finalizers.push(name.into());
    }
}

/// StorageObjectInUseProtection: adds a finalizer to new objects of these kinds. It is removed when nothing uses them.
pub fn protect_in_use(object: &mut Value) {
    let finalizer = match object.text_at(&["kind"]) {
        "PersistentVolume" => "kubernetes.io/pv-protection",
        "PersistentVolumeClaim" => "kubernetes.io/pvc-protection",
        "VolumeAttributesClass" => "kubernetes.io/vac-protection",
        _ => return,
    };
    add_finalizer(object, finalizer);
}

/// Resets `status` for a new object: empty if the schema always prints it (canonicalisation adds it), otherwise absent.
pub fn reset_status(object: &mut Value) {
    object.take_at(&["status"]);
}

/// Copies `field` from `old` to `object`, or removes it if `old` doesn't have it.
pub fn copy_field(object: &mut Value, old: &Value, field: &str) {
    // Most status updates leave the spec as it is, and comparing is several times cheaper than copying.
    if object.get(field) != old.get(field) {
        object.put(&[field], old.get(field).cloned());
    }
}

/// Restores the spec from `old`, and the metadata that upstream's `ResetObjectMetaForStatus` restores.
fn keep_all_but_status(object: &mut Value, old: &Value) {
    copy_field(object, old, "spec");
    for field in ["deletionTimestamp", "generation", "labels", "annotations", "finalizers", "ownerReferences"] {
        object.put(&["metadata", field], old.at(&["metadata", field]).cloned());
    }
}

/// Restores the metadata from `old`, except for managed fields, which record the change.
pub fn keep_metadata(object: &mut Value, old: &Value) {
    let managers = object.take_at(&["metadata", "managedFields"]);
    copy_field(object, old, "metadata");
    object.put(&["metadata", "managedFields"], managers);
}

static TABLE: LazyLock<HashMap<(&'static str, &'static str), &'static dyn Kind>> = LazyLock::new(|| {
    let groups: &[&[&'static dyn Kind]] = &[
        admissionregistration::policies::KINDS,
        admissionregistration::webhooks::KINDS,
        apiextensions::definitions::KINDS,
        apiregistration::KINDS,
        apiserverinternal::KINDS,
        apps::deployments::KINDS,
        apps::sets::KINDS,
        autoscaling::KINDS,
        autoscaling::scale::KINDS,
        batch::KINDS,
        certificates::KINDS,
        coordination::KINDS,
        core::config::KINDS,
        core::endpoints::KINDS,
        core::events::KINDS,
        core::node::KINDS,
        core::persistent::KINDS,
        core::pods::KINDS,
        core::quota::KINDS,
        core::service::KINDS,
        flowcontrol::KINDS,
        lease_candidates::KINDS,
        networking::KINDS,
        pod_groups::KINDS,
        policy::KINDS,
        rbac::KINDS,
        resource::claims::KINDS,
        resource::pool_status::KINDS,
        resource::slices::KINDS,
        resource::taint_rules::KINDS,
        scheduling::KINDS,
        storage::KINDS,
        storagemigration::KINDS,
    ];
    groups.iter().flat_map(|kinds| kinds.iter()).map(|kind| ((kind.facts().group, kind.facts().kind), *kind)).collect()
});

/// Returns the rules of a built-in kind.
pub fn find(group: &str, kind: &str) -> Option<&'static dyn Kind> {
    TABLE.get(&(group, kind)).copied()
}
