//! The Pod kind: defaults, validation and updates of spec and status.

use serde_json::{Value, json};

use super::defaults::default_pod;
use super::resources::{default_pod_level_resources, default_resources, qos_class_with};
use super::scheduling::{check_label_key_count, merge_label_keys};
use super::security::{APP_ARMOR, app_armor_field, check_profile_annotations};
use super::subresources::{self, grace_period};
use super::template::{PodTemplate, drop_stop_signals};
use super::update::{check_pod, check_update};
use super::warnings::{app_armor_warning, warnings};
use super::{ValidationOptions, status};
use crate::default_gates::prepare_with_default_gates;
use crate::{Facts, Kind, PartialUpdate, Selectable, copy_field, names, quantity};
use kontiki_values::codec::excerpt::Unread;
use kontiki_values::features::{Gate, Gates};
use kontiki_values::field::{Errors, Path};
use kontiki_values::object::Fields;
use kontiki_values::rules::reset;
use kontiki_values::time;

pub static KINDS: &[&dyn Kind] = &[&Pod, &PodTemplate];

pub struct Pod;

fn default_after_admission(pod: &mut Value, gates: Gates) {
    if let Some(spec) = pod.at_mut(&["spec"]).filter(|_| gates.is_on(Gate::PodLevelResourcesFixDefaulting)) {
        default_pod_level_resources(spec, true);
    }
}

/// Keeps the old pod-level resources if an update omits them, as clients that don't know the field do.
fn keep_resources(pod: &mut Value, old: &Value, gates: Gates) {
    let path = ["spec", "resources"];
    if gates.is_on(Gate::PodLevelResourcesFixDefaulting) && pod.at(&path).is_none() {
        pod.put(&path, old.at(&path).cloned());
    }
}

impl Kind for Pod {
    fn facts(&self) -> Facts<'_> {
        Facts {
            counts_generation: true,
            reset_by_status: &[&["spec"], &["metadata", "deletionTimestamp"], &["metadata", "ownerReferences"]],
            ..Facts::new("", "Pod")
        }
    }

    /// Upstream defines reset fields for these subresources, but doesn't use them.
    fn partial_updates(&self) -> &'static [PartialUpdate] {
        &[
            PartialUpdate {
                name: "ephemeralcontainers",
                prepare: subresources::prepare_ephemeral_update,
                validate: subresources::validate_ephemeral_update,
                reset: reset::NOTHING,
            },
            PartialUpdate {
                name: "resize",
                prepare: subresources::prepare_resize,
                validate: subresources::validate_resize,
                reset: reset::NOTHING,
            },
        ]
    }

    fn default(&self, object: &mut Value) {
        default_pod(object);
    }

    /// Pod-level resources get no defaults from the containers while `PodLevelResources` is off. With
    /// `PodLevelResourcesFixDefaulting`, they get them after admission, which may add containers.
    fn default_with(&self, object: &mut Value, gates: Gates) {
        let path = ["spec", "resources"];
        let defaults_before_admission =
            gates.is_on(Gate::PodLevelResources) && !gates.is_on(Gate::PodLevelResourcesFixDefaulting);
        let deferred_resources = if defaults_before_admission { None } else { object.take_at(&path) };
        default_pod(object);
        if let Some(resources) = deferred_resources {
            object.set(&path, resources);
            default_resources(&mut object["spec"]);
        }
    }

    prepare_with_default_gates!();

    fn prepare_create_with(&self, object: &mut Value, gates: Gates) {
        default_after_admission(object, gates);
        let class = qos_class_with(&object["spec"], gates);
        object.set(&["status"], json!({ "phase": "Pending", "qosClass": class }));
        drop_stop_signals(object, None);
        if !object.list_at(&["spec", "schedulingGates"]).is_empty() {
            let condition = json!({
                "type": "PodScheduled",
                "status": "False",
                "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
                "lastTransitionTime": time::now(),
            });
            object.set(&["status", "conditions"], json!([condition]));
        }
        merge_label_keys(object, gates);
        adopt_app_armor_annotations(object);
    }

    fn prepare_update_with(&self, object: &mut Value, old: &Value, gates: Gates) {
        copy_field(object, old, "status");
        keep_resources(object, old, gates);
        drop_stop_signals(object, Some(old));
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        status::prepare(object, old);
        status::keep_claims(object, old);
    }

    fn unread_by_status(&self) -> Option<Unread> {
        Some(Unread::Fields(&[
            "affinity",
            "args",
            "command",
            "env",
            "envFrom",
            "livenessProbe",
            "ports",
            "readinessProbe",
            "startupProbe",
            "tolerations",
            "topologySpreadConstraints",
            "volumeMounts",
            "volumes",
        ]))
    }

    fn prepare_partial_update_with(&self, part: &PartialUpdate, object: &mut Value, old: &Value, gates: Gates) {
        if !gates.is_on(Gate::InPlacePodLevelResourcesVerticalScaling) {
            object.put(&["spec", "resources"], old.at(&["spec", "resources"]).cloned());
        }
        (part.prepare)(object, old);
        if part.name == "resize" {
            keep_resources(object, old, gates);
            default_after_admission(object, gates);
        }
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        check_pod(object, None, &ValidationOptions::of(None, true, errors.gates()), errors);
        let spec_path = Path::new("spec");
        let spec = object.at(&["spec"]).unwrap_or(&Value::Null);
        check_label_key_count(spec, &spec_path, errors);
        if !spec.list_at(&["ephemeralContainers"]).is_empty() {
            errors.forbidden(&spec_path.child("ephemeralContainers"), "cannot be set on create");
        }
        if !spec.text_at(&["nodeName"]).is_empty() && !spec.list_at(&["schedulingGates"]).is_empty() {
            let detail = "cannot be set until all schedulingGates have been cleared";
            errors.forbidden(&spec_path.child("nodeName"), detail);
        }
        // Updates can change neither the claims nor the annotation.
        for _ in spec.list_at(&["resourceClaims"]).iter().filter(|_| super::admission::is_mirror(object)) {
            errors.forbidden(&Path::new("[]"), "static pods do not support resource claims");
        }
        let annotations = object.at(&["metadata", "annotations"]).unwrap_or(&Value::Null);
        check_profile_annotations(annotations, spec, &spec_path, errors);
    }

    fn validate_update(&self, object: &Value, old: &Value, errors: &mut Errors) {
        check_update(object, old, errors);
    }

    fn validate_status_update(&self, object: &Value, old: &Value, errors: &mut Errors) {
        status::check_update(object, old, errors);
    }

    /// Updates return no warnings, because they are frequent and rarely made by people.
    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        if old.is_some() {
            return Vec::new();
        }
        let mut found = Vec::new();
        let name_errors = names::dns_label(object.text_at(&["metadata", "name"]));
        if !name_errors.is_empty() {
            found.push(format!(
                "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS \
                 label is recommended: [{}]",
                name_errors.join(" ")
            ));
        }
        found.extend(app_armor_annotation_warnings(object));
        found.extend(warnings(object, ""));
        found
    }

    fn generation_moves(&self, object: &Value, old: &Value) -> bool {
        quantity::differ("core/v1.PodSpec", &object["spec"], &old["spec"])
    }

    fn grace(&self, object: &Value, requested_seconds: Option<i64>) -> Option<i64> {
        Some(grace_period(object, requested_seconds))
    }

    fn selectable(&self) -> &'static [Selectable] {
        &[
            ("spec.nodeName", |pod| pod.text_at(&["spec", "nodeName"]).to_owned()),
            // Alias of `spec.nodeName` for old clients.
            ("spec.host", |pod| pod.text_at(&["spec", "nodeName"]).to_owned()),
            ("spec.restartPolicy", |pod| pod.text_at(&["spec", "restartPolicy"]).to_owned()),
            ("spec.schedulerName", |pod| pod.text_at(&["spec", "schedulerName"]).to_owned()),
            ("spec.serviceAccountName", |pod| pod.text_at(&["spec", "serviceAccountName"]).to_owned()),
            ("spec.hostNetwork", |pod| pod.bool_at(&["spec", "hostNetwork"]).unwrap_or_default().to_string()),
            ("status.phase", |pod| pod.text_at(&["status", "phase"]).to_owned()),
            ("status.podIP", |pod| pod.text_at(&["status", "podIP"]).to_owned()),
            // Upstream accepts this field selector, but its value is always empty.
            ("status.podIPs", |_| String::new()),
            ("status.nominatedNodeName", |pod| pod.text_at(&["status", "nominatedNodeName"]).to_owned()),
        ]
    }
}

fn annotated_profile(pod: &Value, container: &Value) -> Option<Value> {
    let annotations = pod.at(&["metadata", "annotations"])?;
    let key = format!("{APP_ARMOR}{}", container.text_at(&["name"]));
    annotations.get(key.as_str()).and_then(Value::as_str).and_then(app_armor_field)
}

/// Copies AppArmor profiles from annotations to the containers' `appArmorProfile`, unless it is set or the pod has the
/// same profile.
fn adopt_app_armor_annotations(pod: &mut Value) {
    if pod.text_at(&["spec", "os", "name"]) == "windows" {
        return;
    }
    let profile_path = ["securityContext", "appArmorProfile"];
    let pod_profile = pod.at(&["spec", "securityContext", "appArmorProfile"]).cloned();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        let containers = pod.list_at(&["spec", list]);
        let adopted: Vec<Option<Value>> = containers
            .iter()
            .map(|container| {
                let profile = annotated_profile(pod, container).filter(|_| container.at(&profile_path).is_none());
                profile.filter(|profile| Some(profile) != pod_profile.as_ref())
            })
            .collect();
        for (container, profile) in pod.items_mut(&["spec", list]).zip(adopted) {
            if let Some(profile) = profile {
                container.set(&profile_path, profile);
            }
        }
    }
}

/// Warns about AppArmor annotations that were copied to the field, and about invalid ones.
fn app_armor_annotation_warnings(pod: &Value) -> Vec<String> {
    if pod.text_at(&["spec", "os", "name"]) == "windows" {
        return Vec::new();
    }
    let spec = pod.at(&["spec"]).unwrap_or(&Value::Null);
    let mut found = Vec::new();
    for (_, _, container) in super::security::containers(spec) {
        let name = container.text_at(&["name"]);
        let annotated = pod.at(&["metadata", "annotations", &format!("{APP_ARMOR}{name}")]).is_some();
        let profile = annotated_profile(pod, container);
        let container_profile = container.at(&["securityContext", "appArmorProfile"]);
        let is_invalid = profile.is_none() && container_profile.is_none();
        let was_copied = profile.is_some() && profile.as_ref() == container_profile;
        if annotated && (is_invalid || was_copied) {
            found.push(app_armor_warning(name));
        }
    }
    found
}
