//! Finds StatefulSet pods on unreachable nodes, and nodes with the `out-of-service` taint.
//!
//! A StatefulSet replaces a pod only after its kubelet has confirmed the deletion. The taint waives that confirmation. Only an
//! operator may apply it, because the cluster can't tell a machine that is off from one that is cut off and still writes.

use std::collections::BTreeMap;

use kontiki_api::object::Fields;
use serde_json::Value;

use super::note::{MAX_SHOWN, Note, abbreviate};
use super::pod::Pod;

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The nodes that are unreachable or out of service, by name.
pub(super) struct LostNodes(BTreeMap<String, LostNode>);

#[derive(Default)]
struct LostNode {
    is_unreachable: bool,
    /// The effect of the node's `out-of-service` taint, if it has one.
    taint_effect: Option<String>,
    stuck_pods: Vec<String>,
    /// The stuck pods that the taint would not evict.
    tolerating_pods: Vec<String>,
}

impl LostNodes {
    pub fn among(nodes: impl Iterator<Item = Value>) -> LostNodes {
        let mut lost = BTreeMap::new();
        for node in nodes {
            // `False` comes from a running kubelet, which still confirms deletions.
            let is_ready_unknown = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "Unknown";
            let is_unreachable = node.list_at(&["status", "conditions"]).iter().any(is_ready_unknown);
            let taint = node.list_at(&["spec", "taints"]).iter().find(|taint| taint["key"] == OUT_OF_SERVICE);
            let taint_effect = taint.map(|taint| taint.text_at(&["effect"]).to_owned());
            if is_unreachable || taint_effect.is_some() {
                let name = node.text_at(&["metadata", "name"]).to_owned();
                lost.insert(name, LostNode { is_unreachable, taint_effect, ..LostNode::default() });
            }
        }
        LostNodes(lost)
    }

    pub fn check(&mut self, pod: &Pod) {
        let Some(node) = self.0.get_mut(&pod.spec.node_name).filter(|node| node.is_unreachable) else { return };
        if !pod.is_controlled_by("StatefulSet") || pod.is_finished() {
            return;
        }

        node.stuck_pods.push(pod.full_name());
        if !pod.is_terminating() && pod.spec.tolerations.iter().any(|toleration| toleration.covers(OUT_OF_SERVICE)) {
            node.tolerating_pods.push(pod.full_name());
        }
    }

    /// One note for each of the most urgent nodes, and one that names the rest.
    pub fn into_notes(self) -> Vec<Note> {
        let mut nodes: Vec<_> = self.0.into_iter().collect();
        nodes.retain(|(_, node)| !node.stuck_pods.is_empty() || node.taint_effect.is_some());
        nodes.sort_by_key(|(_, node)| (node.taint_effect.is_some(), node.is_unreachable));

        let mut nodes = nodes.into_iter();
        let mut notes: Vec<Note> = nodes.by_ref().take(MAX_SHOWN).map(|(name, node)| node.into_note(&name)).collect();
        let rest: Vec<String> = nodes.map(|(name, _)| name).collect();
        if !rest.is_empty() {
            let message =
                format!("more nodes have stuck StatefulSet pods or are out of service: {}", abbreviate(&rest));
            notes.push(Note::new("more_nodes", message, rest));
        }
        notes
    }
}

impl LostNode {
    fn into_note(self, name: &str) -> Note {
        let effect = self.taint_effect.as_deref().unwrap_or("NoExecute");
        let add_taint = format!("kubectl taint nodes {name} {OUT_OF_SERVICE}=nodeshutdown:{effect}");
        let remove_taint = format!("{add_taint}-");

        if !self.is_unreachable {
            let message = format!("node {name} is back, but its out-of-service taint still keeps pods away");
            return Note::new("still_tainted", message, vec![name.to_owned()])
                .advise_command("Remove the taint:", remove_taint);
        }

        let note = if self.stuck_pods.is_empty() {
            Note::new("out_of_service", format!("node {name} is marked out of service"), vec![name.to_owned()])
        } else {
            self.into_stuck_pods_note(name, add_taint)
        };
        note.advise_command("When the pods have moved and the machine is repaired, remove the taint:", remove_taint)
    }

    fn into_stuck_pods_note(self, name: &str, add_taint: String) -> Note {
        let message =
            format!("StatefulSet pods are stuck on the unreachable node {name}: {}", abbreviate(&self.stuck_pods));
        let note = Note::new("stuck_pods", message, self.stuck_pods);
        let note = match self.taint_effect {
            Some(_) => note.advise(
                "The node is marked out of service. If the pods stay for a minute, check their finalizers and the controller manager.",
            ),
            None => note.advise_command(
                "Run this only once the machine is confirmed off. Otherwise a pod may run twice and corrupt its data:",
                add_taint,
            ),
        };
        if self.tolerating_pods.is_empty() {
            return note;
        }
        note.advise(&format!("Also delete the pods that tolerate the taint: {}.", abbreviate(&self.tolerating_pods)))
    }
}
