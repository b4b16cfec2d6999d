//! The fields that are dropped from a written object while their gate is off.
//!
//! Objects that already use a feature keep it: if the old object has one of the fields of a row, none of them is dropped.

use serde_json::Value;

use super::{Gate, Gates};
use crate::object::Fields;

/// Where the paths of a row start.
#[derive(Clone, Copy)]
enum Root {
    /// The spec of a pod, or of a pod template.
    PodSpec,
    /// An object of this group and kind, in its storage version.
    Object(&'static str, &'static str),
}

use Root::{Object, PodSpec};

/// A gate and its fields. The steps of a path are separated by dots. `*` stands for all items of a list, and `a|b` for
/// both fields.
type Row = (Gate, Root, &'static [&'static str]);

const ROWS: &[Row] = &[
    (Gate::ClusterTrustBundleProjection, PodSpec, &["volumes.*.projected.sources.*.clusterTrustBundle"]),
    (Gate::CoordinatedLeaderElection, Object("coordination.k8s.io", "Lease"), &["spec.strategy|preferredHolder"]),
    (Gate::GenericWorkload, PodSpec, &["schedulingGroup"]),
    (Gate::PodCertificateRequest, PodSpec, &["volumes.*.projected.sources.*.podCertificate"]),
];

impl Root {
    /// The path of the root in objects of a kind, if they have it.
    fn path(self, group: &str, kind: &str) -> Option<&'static [&'static str]> {
        match (self, group, kind) {
            (Object(own_group, own_kind), ..) => (own_group == group && own_kind == kind).then_some(&[][..]),
            (PodSpec, "", "Pod") => Some(&["spec"]),
            (PodSpec, "", "PodTemplate") => Some(&["template", "spec"]),
            (PodSpec, "", "ReplicationController")
            | (PodSpec, "apps", "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet")
            | (PodSpec, "batch", "Job") => Some(&["spec", "template", "spec"]),
            (PodSpec, "batch", "CronJob") => Some(&["spec", "jobTemplate", "spec", "template", "spec"]),
            (PodSpec, ..) => None,
        }
    }
}

/// Drops the fields of gates that are off from an object of a built-in kind, unless `old` uses them.
pub fn drop_disabled(gates: Gates, group: &str, kind: &str, object: &mut Value, old: Option<&Value>) {
    for (_, root, paths) in ROWS.iter().filter(|(gate, ..)| !gates.is_on(*gate)) {
        let Some(root) = root.path(group, kind) else { continue };
        let in_use = old.and_then(|old| old.at(root)).is_some_and(|old| paths.iter().any(|path| has(old, path)));
        if !in_use && let Some(object) = object.at_mut(root) {
            paths.iter().for_each(|path| remove(object, path));
        }
    }
}

/// Whether `value` has a field at `path`, in the notation of the table.
pub fn has(value: &Value, path: &str) -> bool {
    match path.split_once('.') {
        None => path.split('|').any(|field| value.at(&[field]).is_some()),
        Some(("*", rest)) => value.list_at(&[]).iter().any(|item| has(item, rest)),
        Some((fields, rest)) => fields.split('|').filter_map(|field| value.get(field)).any(|inner| has(inner, rest)),
    }
}

fn remove(value: &mut Value, path: &str) {
    match path.split_once('.') {
        None => path.split('|').for_each(|field| drop(value.take_at(&[field]))),
        Some(("*", rest)) => value.items_mut(&[]).for_each(|item| remove(item, rest)),
        Some((fields, rest)) => {
            for field in fields.split('|') {
                if let Some(inner) = value.get_mut(field) {
                    remove(inner, rest);
                }
            }
        }
    }
}
