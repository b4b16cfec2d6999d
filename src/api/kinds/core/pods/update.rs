//! Validation of pods and pod updates. Most fields of the pod spec are immutable.

use std::collections::HashSet;

use serde_json::Value;

use super::containers::check_image_padding;
use super::scheduling::REQUIRED;
use super::security::{APP_ARMOR, check_security_annotations};
use super::spec::{RATCHETED_FIELDS, check_spec};
use super::{ValidationOptions, fails};
use crate::core::pod_parts;
use crate::{copy_field, go_struct, quantity, texts_of};
use kontiki_values::features::Gate;
use kontiki_values::field::{Errors, Path, Raw};
use kontiki_values::object::Fields;
use kontiki_values::rules::new_faults;

pub const MIRROR: &str = "kubernetes.io/config.mirror";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const SPEC: Path<'static> = Path::new("spec");
const METADATA: Path<'static> = Path::new("metadata");

fn annotations(pod: &Value) -> &Value {
    pod.at(&["metadata", "annotations"]).unwrap_or(&Value::Null)
}

/// The deletion cost of a pod, by which controllers choose the pods to delete. Fails if the annotation is not a 32-bit
/// integer without plus sign or leading zeros.
pub fn deletion_cost(pod: &Value) -> Result<i32, ()> {
    let Some(text) = annotations(pod).get(DELETION_COST).and_then(Value::as_str) else { return Ok(0) };
    let is_canonical = text == "0" || text.starts_with(['-', '1', '2', '3', '4', '5', '6', '7', '8', '9']);
    text.parse().ok().filter(|_| is_canonical).ok_or(())
}

/// Validates the pod-specific annotations of a pod or template.
pub fn check_pod_annotations(pod: &Value, path: &Path<'_>, options: &ValidationOptions, errors: &mut Errors) {
    let annotations = annotations(pod);
    let spec = pod.at(&["spec"]).unwrap_or(&Value::Null);
    if let Some(mirror) = annotations.get(MIRROR).filter(|_| spec.text_at(&["nodeName"]).is_empty()) {
        errors.invalid(&path.key(MIRROR), mirror, "must set spec.nodeName if mirror pod annotation is set");
    }
    if !options.allow_invalid_annotated_tolerations {
        check_annotated_tolerations(pod, path, errors);
    }
    if deletion_cost(pod).is_err() && !options.allow_invalid_deletion_cost && options.gates.is_on(Gate::PodDeletionCost)
    {
        errors.invalid(&path.key(DELETION_COST), &annotations[DELETION_COST], "must be a 32bit integer");
    }
    check_security_annotations(annotations, spec, path, errors);
}

fn check_annotated_tolerations(pod: &Value, path: &Path<'_>, errors: &mut Errors) {
    match crate::decode_annotated_field(annotations(pod).text_at(&[TOLERATIONS]), ("PodSpec", "tolerations")) {
        Ok(list) => pod_parts::tolerations(errors, &path.child(TOLERATIONS), &list),
        Err(why) => errors.invalid(path, TOLERATIONS, why),
    }
}

pub fn has_invalid_annotated_tolerations(pod: &Value) -> bool {
    fails(|errors| check_annotated_tolerations(pod, &METADATA, errors))
}

/// Validates a pod, except for the metadata that all kinds have in common.
pub fn check_pod(pod: &Value, old: Option<&Value>, options: &ValidationOptions, errors: &mut Errors) {
    let spec = pod.at(&["spec"]).unwrap_or(&Value::Null);
    check_pod_annotations(pod, &METADATA.child("annotations"), options, errors);
    new_faults(errors, spec, old.map(|old| &old["spec"]), RATCHETED_FIELDS, |spec, errors| {
        check_spec(spec, Some(pod.text_at(&["metadata", "name"])), &SPEC, options, errors);
    });
    check_token_projections(spec, errors);

    for list in ["containers", "initContainers"] {
        let path = SPEC.child(list);
        for (i, container) in spec.list_at(&[list]).iter().enumerate() {
            check_image_padding(container, &path.index(i), errors);
        }
    }
}

/// Rejects projected service account tokens in a pod without a service account.
fn check_token_projections(spec: &Value, errors: &mut Errors) {
    if spec.text_at(&["serviceAccountName"]).is_empty() {
        let volumes = SPEC.child("volumes");
        for (i, volume) in spec.list_at(&["volumes"]).iter().enumerate() {
            let volume_path = volumes.index(i);
            let projected_path = volume_path.child("projected");
            let sources = projected_path.child("sources");
            for (j, source) in volume.list_at(&["projected", "sources"]).iter().enumerate() {
                if source.at(&["serviceAccountToken"]).is_some() {
                    let source_path = sources.index(j);
                    let detail = "must not be specified when serviceAccountName is not set";
                    errors.forbidden(&source_path.child("serviceAccountToken"), detail);
                }
            }
        }
    }
}

/// Rejects changes of immutable annotations.
pub fn check_annotation_change(pod: &Value, old: &Value, options: &ValidationOptions, errors: &mut Errors) {
    let path = METADATA.child("annotations");
    let new = annotations(pod);
    let old_annotations = annotations(old);
    let mut forbid_if_immutable = |key: &str, verb: &str| {
        if key.starts_with(APP_ARMOR) {
            errors.forbidden(&path.key(key), format!("may not {verb} AppArmor annotations"));
        }
        if key == MIRROR {
            errors.forbidden(&path.key(key), format!("may not {verb} mirror pod annotation"));
        }
    };
    for (key, value) in old_annotations.as_object().into_iter().flatten() {
        if new.get(key) != Some(value) {
            forbid_if_immutable(key, "remove or update");
        }
    }

    for (key, _) in new.as_object().into_iter().flatten() {
        if old_annotations.get(key).is_none() {
            forbid_if_immutable(key, "add");
        }
    }
    check_pod_annotations(pod, &path, options, errors);
}

/// The mutable fields of a pod spec, as listed in the error message.
const MAY_CHANGE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
                          `spec.tolerations` (only additions to existing tolerations),\
                          `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub fn check_update(pod: &Value, old: &Value, errors: &mut Errors) {
    // `true`: this is a pod, not a template.
    let options = ValidationOptions::of(Some(old), true, errors.gates());
    check_pod(pod, Some(old), &options, errors);
    check_annotation_change(pod, old, &options, errors);
    let spec = &pod["spec"];
    let old_spec = &old["spec"];
    for list in ["containers", "initContainers"] {
        if !check_container_change(spec, old_spec, list, errors) {
            return;
        }
    }
    if !check_deadline(spec, old_spec, errors) {
        return;
    }
    check_added_tolerations(spec, old_spec, &options, errors);
    check_removed_gates(spec, old_spec, errors);
    if spec == old_spec {
        return;
    }

    // Restore the mutable fields, then compare the rest.
    let mut reverted = spec.clone();
    for list in ["containers", "initContainers"] {
        for (container, old_container) in reverted.items_mut(&[list]).zip(old_spec.list_at(&[list])) {
            copy_field(container, old_container, "image");
        }
    }

    for field in ["activeDeadlineSeconds", "schedulingGates", "tolerations"] {
        copy_field(&mut reverted, old_spec, field);
    }
    let grace = "terminationGracePeriodSeconds";
    if old_spec.int_at(&[grace]).is_some_and(|seconds| seconds < 0) && spec.int_at(&[grace]) == Some(1) {
        copy_field(&mut reverted, old_spec, grace);
    }
    if !old_spec.list_at(&["schedulingGates"]).is_empty() {
        check_gated(&mut reverted, old_spec, errors);
    }
    // Compares the whole spec, ignoring how quantities are formatted.
    if quantity::differ("core/v1.PodSpec", &reverted, old_spec) {
        let reason = format!("pod updates may not change fields other than {MAY_CHANGE}");
        let change = go_struct::change(Some(old_spec), Some(&reverted), "core/v1.PodSpec");
        errors.forbidden_change(&SPEC, &SPEC, &reason, change);
    }
}

/// Validates images and rejects added or removed containers. Returns false if the containers can't be compared further.
fn check_container_change(spec: &Value, old_spec: &Value, list: &str, errors: &mut Errors) -> bool {
    let path = SPEC.child(list);
    let containers = spec.list_at(&[list]);
    if containers.len() != old_spec.list_at(&[list]).len() {
        errors.forbidden(&path, "pod updates may not add or remove containers");
        return false;
    }
    for (i, container) in containers.iter().enumerate() {
        if container.text_at(&["image"]).is_empty() {
            let container_path = path.index(i);
            errors.required(&container_path.child("image"), "");
        }
        check_image_padding(container, &path.index(i), errors);
    }
    true
}

/// Validates that `activeDeadlineSeconds` only decreases. Returns `false` if validation must stop here, as upstream's does.
fn check_deadline(spec: &Value, old_spec: &Value, errors: &mut Errors) -> bool {
    let path = SPEC.child("activeDeadlineSeconds");
    let deadline = |spec: &Value| spec.int_at(&["activeDeadlineSeconds"]);
    match (deadline(spec), deadline(old_spec)) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            errors.invalid(&path, new, "must be between 0 and 2147483647, inclusive");
            false
        }
        (Some(new), Some(old)) if old < new => {
            errors.invalid(&path, new, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            errors.invalid(&path, Raw("null".to_owned()), detail);
            true
        }
        _ => true,
    }
}

fn check_added_tolerations(spec: &Value, old_spec: &Value, options: &ValidationOptions, errors: &mut Errors) {
    let path = SPEC.child("tolerations");
    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        toleration.take_at(&["tolerationSeconds"]);
        toleration
    };
    let tolerations = spec.list_at(&["tolerations"]);
    let kept: HashSet<Value> = tolerations.iter().map(without_seconds).collect();
    if old_spec.list_at(&["tolerations"]).iter().any(|old| !kept.contains(&without_seconds(old))) {
        errors.forbidden(&path, "existing toleration can not be modified except its tolerationSeconds");
    } else {
        pod_parts::tolerations_with(errors, &path, tolerations, options.gates);
    }
}

fn check_removed_gates(spec: &Value, old_spec: &Value, errors: &mut Errors) {
    let path = SPEC.child("schedulingGates");
    let known = texts_of(old_spec.list_at(&["schedulingGates"]), "name");
    for (i, gate) in spec.list_at(&["schedulingGates"]).iter().enumerate() {
        let name = gate.text_at(&["name"]);
        if !known.contains(name) {
            let gate_path = path.index(i);
            let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            errors.forbidden(&gate_path.child("name"), detail);
        }
    }
}

/// Validates the node selector and required node affinity of a pod with scheduling gates. Updates can only make them
/// stricter. Also restores both fields in `reverted`, so that they don't count as forbidden changes.
fn check_gated(reverted: &mut Value, old_spec: &Value, errors: &mut Errors) {
    let selector = reverted.at(&["nodeSelector"]);
    let old = old_spec.map_at(&["nodeSelector"]);
    let kept = |(key, value): (&String, &Value)| selector.and_then(|selector| selector.get(key)) == Some(value);
    if !old.into_iter().flatten().all(kept) {
        let shown = Raw(selector.map_or("null".to_owned(), Value::to_string));
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.invalid(&SPEC.child("nodeSelector"), shown, detail);
    }
    copy_field(reverted, old_spec, "nodeSelector");
    let affinity = ["affinity", "nodeAffinity"];
    if reverted.at(&affinity) == old_spec.at(&affinity) {
        return;
    }
    check_narrowed_affinity(reverted, old_spec, errors);
    match old_spec.at(&affinity) {
        Some(old) => reverted.set(&affinity, old.clone()),
        None => {
            reverted.take_at(&affinity);
            if reverted.map_at(&["affinity"]).is_some_and(|map| map.is_empty()) && old_spec.at(&["affinity"]).is_none()
            {
                reverted.take_at(&["affinity"]);
            }
        }
    }
}

fn check_narrowed_affinity(spec: &Value, old_spec: &Value, errors: &mut Errors) {
    let terms = ["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"];
    let new = spec.list_at(&terms);
    let old = old_spec.list_at(&terms);
    let affinity = SPEC.child("affinity");
    let node = affinity.child("nodeAffinity");
    let required = node.child(REQUIRED);
    let path = required.child("nodeSelectorTerms");
    if !old.is_empty() && old.len() != new.len() {
        let shown = go_struct::list(spec.at(&terms), "core/v1.NodeSelectorTerm");
        errors.invalid(&path, shown, "no additions/deletions to non-empty NodeSelectorTerms list are allowed");
        return;
    }

    for (i, (new, old)) in new.iter().zip(old).enumerate() {
        let lists = ["matchExpressions", "matchFields"];
        let only_added = |list: &&str| {
            let new = new.list_at(&[list]);
            let old = old.list_at(&[list]);
            new.get(..old.len()).is_some_and(|start| start == old)
        };
        let was_empty = lists.iter().all(|list| old.list_at(&[list]).is_empty());
        let fills_empty_term = was_empty && new != old;
        if fills_empty_term || !lists.iter().all(only_added) {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.invalid(&path.index(i), go_struct::by_value(Some(new), "core/v1.NodeSelectorTerm"), detail);
        }
    }
}
