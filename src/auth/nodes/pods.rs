//! The pods of each node, and the objects that they refer to.
//!
//! A kubelet talks to one replica, and rarely asks for such an object. So a pod is decoded only when its node next asks, and not
//! at each change or at startup. What must never happen: a node gets an answer from an outdated version of one of its pods.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kontiki_api::codec::partial::{may_have_member, string_at};
use kontiki_api::kinds::core::pods::admission::is_mirror;
use kontiki_api::kinds::core::pods::references;
use kontiki_api::object::Fields;
use kontiki_storage::{Key, Record, View};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use super::graph::read;

pub(super) type NodeName = Arc<str>;

/// The pods that are bound to a node.
#[derive(Default)]
pub(super) struct Pods {
    nodes: HashMap<Key, NodeName>,
    references: Mutex<References>,
}

/// Each bound pod is either in `unread` or in `of_pod`.
#[derive(Default)]
pub(super) struct References {
    /// By node, the pods whose current version hasn't been decoded.
    unread: HashMap<NodeName, HashSet<Key>>,
    of_pod: HashMap<Key, Vec<Key>>,
    /// For each referenced object, the nodes that need it.
    users: HashMap<Key, Users>,
}

/// The nodes whose pods refer to an object, sorted by name, with the number of these pods.
#[derive(Default)]
struct Users(Vec<(NodeName, u32)>);

impl Pods {
    pub(super) fn put(&mut self, record: &Record) {
        self.remove(&record.key);
        let Some(node) = node_of(record) else { return };
        let unread = &mut self.references.get_mut().unread;
        // The pods of a node share its name.
        let node = unread.get_key_value(&*node).map_or(node, |(known, _)| known.clone());
        unread.entry(node.clone()).or_default().insert(record.key.clone());
        self.nodes.insert(record.key.clone(), node);
    }

    pub(super) fn remove(&mut self, pod: &Key) {
        if let Some(node) = self.nodes.remove(pod) {
            self.references.get_mut().remove(&node, pod);
        }
    }

    pub(super) fn is_bound_to(&self, node: &str, pod: &str) -> bool {
        self.nodes.get(pod).is_some_and(|bound| &**bound == node)
    }

    /// Decodes the node's unread pods. `view` must be at least as new as the last change. If a pod is newer in the view, a
    /// later [`Pods::put`] or [`Pods::remove`] discards what was read.
    pub(super) fn references_of(&self, node: &str, view: &View) -> MutexGuard<'_, References> {
        let mut references = self.references.lock();
        if let Some((node, unread)) = references.unread.remove_entry(node) {
            for key in unread {
                let pod = view.kept(key.as_str()).and_then(|pod| read(&pod.open()));
                let pod = pod.filter(|pod| pod.text_at(&["spec", "nodeName"]) == &*node);
                references.add(&node, key, pod.as_ref().map(references_in).unwrap_or_default());
            }
        }
        references
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let References { unread, of_pod, users } = &*self.references.lock();
        self.nodes.is_empty() && unread.is_empty() && of_pod.is_empty() && users.is_empty()
    }
}

impl References {
    /// Whether a decoded pod of the node refers to the object with this key.
    pub(super) fn has(&self, node: &str, object: &str) -> bool {
        self.users.get(object).is_some_and(|users| users.find(node).is_ok())
    }

    fn add(&mut self, node: &NodeName, pod: Key, mut objects: Vec<Key>) {
        for object in &mut objects {
            // Many pods refer to the same objects, so they share the keys.
            if let Some((known, _)) = self.users.get_key_value(object.as_str()) {
                *object = known.clone();
            }
            self.users.entry(object.clone()).or_default().add(node);
        }
        self.of_pod.insert(pod, objects);
    }

    fn remove(&mut self, node: &str, pod: &Key) {
        if let Some(unread) = self.unread.get_mut(node) {
            unread.remove(pod);
            if unread.is_empty() {
                self.unread.remove(node);
            }
        }
        for object in self.of_pod.remove(pod).unwrap_or_default() {
            if let Some(users) = self.users.get_mut(&object) {
                users.remove(node);
                if users.0.is_empty() {
                    self.users.remove(&object);
                }
            }
        }
    }
}

impl Users {
    fn find(&self, node: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(name, _)| (**name).cmp(node))
    }

    fn add(&mut self, node: &NodeName) {
        match self.find(node) {
            Ok(at) => self.0[at].1 += 1,
            Err(at) => self.0.insert(at, (node.clone(), 1)),
        }
    }

    fn remove(&mut self, node: &str) {
        if let Ok(at) = self.find(node) {
            self.0[at].1 -= 1;
            if self.0[at].1 == 0 {
                self.0.remove(at);
            }
        }
    }
}

/// The node that a pod is bound to.
fn node_of(pod: &Record) -> Option<NodeName> {
    // Every replica sees every new pod, and most are created unbound.
    if !may_have_member(&pod.value, "nodeName") {
        return None;
    }
    let found = std::str::from_utf8(&pod.value).ok().and_then(|json| string_at(json, &["spec", "nodeName"]).ok());
    if found.is_none() {
        tracing::error!(key = %pod.key, "failed to decode pod");
    }
    found.flatten().filter(|node| !node.is_empty()).map(|node| node.as_ref().into())
}

/// The keys of all objects that a pod lets its node read, without duplicates.
fn references_in(pod: &Value) -> Vec<Key> {
    // Nodes create mirror pods themselves. Admission refuses mirror pods with references; this is a second line of
    // defense.
    if is_mirror(pod) {
        return Vec::new();
    }
    let namespace = pod.text_at(&["metadata", "namespace"]);
    let mut keys = Vec::new();
    let mut add = |table: &str, name: &str| keys.push(format!("{table}/{namespace}/{name}"));
    let account = pod.text_at(&["spec", "serviceAccountName"]);
    if !account.is_empty() {
        add("serviceaccounts", account);
    }
    references::secrets(pod).iter().for_each(|name| add("secrets", name));
    references::config_maps(pod).iter().for_each(|name| add("configmaps", name));
    references::volume_claims(pod).iter().for_each(|name| add("persistentvolumeclaims", name));
    references::resource_claims(pod).iter().for_each(|name| add("resourceclaims.resource.k8s.io", name));
    keys.sort_unstable();
    keys.dedup();
    keys.into_iter().map(Key::from).collect()
}
