//! Finds pods that got their toleration for unreachable nodes under the previous profile. Admission adds the default when a pod is
//! created, so a change of the default doesn't reach existing pods.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kontiki_api::object::Fields;
use kontiki_storage::View;
use serde::Deserialize;
use serde_json::Value;

use super::note::{MAX_SHOWN, Note, abbreviate};
use super::pod::{Metadata, OwnerReference, Pod, PodSpec};
use super::{DEFAULT_TOLERATION_SECONDS, FAST_TOLERATION_SECONDS};

const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const NOT_READY: &str = "node.kubernetes.io/not-ready";

/// Collects the pods with an old toleration during a scan.
pub(super) struct OldTolerations<'a> {
    view: &'a View,
    /// The toleration that new pods get.
    current_seconds: i64,
    /// The controllers that were looked up, by storage key, so that each is decoded once.
    controllers: HashMap<String, Option<Controller>>,
    by_seconds: BTreeMap<i64, AffectedPods>,
}

#[derive(Default)]
struct AffectedPods {
    names: Vec<String>,
    restart_commands: BTreeSet<String>,
    /// Whether some pods have no restart command.
    needs_manual_restart: bool,
}

/// What the built-in controller of a pod says about it.
struct Controller {
    /// Whether the pod template has its own toleration, so that the default doesn't apply.
    sets_toleration: bool,
    restart_command: Option<String>,
}

impl<'a> OldTolerations<'a> {
    pub fn new(view: &'a View, current_seconds: i64) -> Self {
        OldTolerations { view, current_seconds, controllers: HashMap::new(), by_seconds: BTreeMap::new() }
    }

    pub fn check(&mut self, pod: &Pod) {
        let stays_on_its_node = pod.is_mirror() || pod.is_controlled_by("DaemonSet");
        if stays_on_its_node || pod.is_finished() || pod.is_terminating() {
            return;
        }
        let Some(seconds) = profile_toleration(pod).filter(|seconds| *seconds != self.current_seconds) else { return };

        let key = pod.metadata.controller().and_then(|owner| storage_key(&pod.metadata.namespace, owner));
        let controller = match key {
            Some(key) => {
                self.controllers.entry(key).or_insert_with_key(|key| Controller::read(self.view, key)).as_ref()
            }
            None => None,
        };
        let is_deliberate = controller.map_or_else(|| looks_deliberate(pod), |controller| controller.sets_toleration);
        if is_deliberate {
            return;
        }

        let affected = self.by_seconds.entry(seconds).or_default();
        affected.names.push(pod.full_name());
        let command = controller.and_then(|controller| controller.restart_command.clone());
        affected.needs_manual_restart |= command.is_none();
        affected.restart_commands.extend(command);
    }

    pub fn into_notes(self) -> Vec<Note> {
        self.by_seconds.into_iter().map(|(seconds, pods)| pods.into_note(seconds, self.current_seconds)).collect()
    }
}

impl AffectedPods {
    fn into_note(self, old_seconds: i64, current_seconds: i64) -> Note {
        let subject = if self.names.len() == 1 { "1 pod".to_owned() } else { format!("{} pods", self.names.len()) };
        let message = format!(
            "{subject} with the previous toleration would leave an unreachable node after {old_seconds}s \
             instead of {current_seconds}s: {}",
            abbreviate(&self.names)
        );
        let mut note = Note::new("old_toleration", message, self.names);

        let workloads = self.restart_commands.len();
        for command in self.restart_commands.into_iter().take(MAX_SHOWN) {
            note = note.advise_command("Recreate the pods when convenient:", command);
        }
        if workloads > MAX_SHOWN {
            note = note.advise(&format!("The status then shows the next of the {workloads} workloads."));
        }
        if self.needs_manual_restart {
            note = note.advise("Recreate pods without rolling updates yourself, or edit their tolerationSeconds.");
        }
        note
    }
}

impl Controller {
    fn read(view: &View, key: &str) -> Option<Controller> {
        let object: Value = serde_json::from_slice(&view.kept(key)?.value()).ok()?;
        let template = PodSpec::deserialize(object.at(&["spec", "template", "spec"])?).ok()?;
        Some(Controller {
            sets_toleration: template.tolerations.iter().any(|toleration| toleration.covers(UNREACHABLE)),
            restart_command: restart_command(view, &object),
        })
    }
}

/// The command that replaces a controller's pods by a rolling update, if it has those.
fn restart_command(view: &View, controller: &Value) -> Option<String> {
    let metadata = Metadata::deserialize(controller.at(&["metadata"])?).ok()?;
    let is_rolling_stateful_set = controller.text_at(&["spec", "updateStrategy", "type"]) == "RollingUpdate";
    let workload = if is_rolling_stateful_set {
        format!("statefulset/{}", controller.text_at(&["metadata", "name"]))
    } else {
        let owner = metadata.controller().filter(|owner| owner.kind == "Deployment")?;
        // An owner reference can hold any text. Only the name of an existing object is safe to paste into a shell.
        view.kept(&storage_key(&metadata.namespace, owner)?)?;
        format!("deployment/{}", owner.name)
    };
    Some(format!("kubectl rollout restart -n {} {workload}", metadata.namespace))
}

/// The key of an owner, if it is of a built-in kind with a pod template.
fn storage_key(namespace: &str, owner: &OwnerReference) -> Option<String> {
    let table = match (owner.api_version.as_str(), owner.kind.as_str()) {
        ("apps/v1", "Deployment") => "deployments.apps",
        ("apps/v1", "ReplicaSet") => "replicasets.apps",
        ("apps/v1", "StatefulSet") => "statefulsets.apps",
        ("batch/v1", "Job") => "jobs.batch",
        ("v1", "ReplicationController") => "replicationcontrollers",
        _ => return None,
    };
    Some(format!("{table}/{namespace}/{}", owner.name))
}

/// The seconds of the pod's toleration for unreachable nodes, if admission could have added it under one of the two profiles.
fn profile_toleration(pod: &Pod) -> Option<i64> {
    let mut matching = pod.spec.tolerations.iter().filter(|toleration| toleration.covers(UNREACHABLE));
    let seconds = matching.next().filter(|toleration| toleration.key == UNREACHABLE)?.toleration_seconds?;
    let is_profile_value = [FAST_TOLERATION_SECONDS, DEFAULT_TOLERATION_SECONDS].contains(&seconds);
    (is_profile_value && matching.next().is_none()).then_some(seconds)
}

/// Judges a pod without a known template. Admission appends its pair of tolerations after those that the client has sent.
fn looks_deliberate(pod: &Pod) -> bool {
    let mut later_pairs = pod.spec.tolerations.windows(2).skip(1);
    let has_appended_pair = later_pairs.any(|pair| pair[0].key == NOT_READY && pair[1].key == UNREACHABLE);
    pod.has_managed_tolerations() && !has_appended_pair
}
