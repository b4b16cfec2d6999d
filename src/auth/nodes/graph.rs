//! The graph behind the Node authorizer: from nodes to their pods, and from pods to the objects they refer to.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use kontiki_api::codec::partial::{may_have_member, without_managed_fields};
use kontiki_api::kinds::core::pods::admission::is_mirror;
use kontiki_api::kinds::core::pods::references;
use kontiki_api::object::Fields;
use kontiki_storage::{Key, Record};
use kontiki_store::informer::Index;
use serde::Deserialize;
use serde_json::Value;

const PODS: &str = "pods";
const VOLUMES: &str = "persistentvolumes";
const ATTACHMENTS: &str = "volumeattachments.storage.k8s.io";
const SLICES: &str = "resourceslices.resource.k8s.io";
const CERTIFICATE_REQUESTS: &str = "podcertificaterequests.certificates.k8s.io";

type NodeName = Arc<str>;

/// Objects are identified by their keys in the store, such as `secrets/default/a`.
#[derive(Default)]
pub struct Graph {
    /// The pods that are bound to a node.
    pods: HashMap<Key, Pod>,
    /// For each referenced object, the nodes that need it.
    users: HashMap<Key, Users>,
    volumes: HashMap<Key, Volume>,
    /// For each secret, the persistent volumes that need it for mounting.
    volumes_by_secret: HashMap<Key, BTreeSet<Key>>,
    /// For each volume attachment, resource slice and pod's certificate request, the node that it names.
    assigned: HashMap<Key, NodeName>,
}

struct Pod {
    node: NodeName,
    /// A hash of the fields that contain references; see [`fingerprint`].
    fingerprint: u64,
    references: Vec<Key>,
}

struct Volume {
    claim: Key,
    secrets: Vec<Key>,
}

/// The nodes whose pods refer to an object, sorted by name, with the number of these pods.
#[derive(Default)]
struct Users(Vec<(NodeName, u32)>);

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

impl Graph {
    /// Whether the node needs the object with this key.
    pub fn relates(&self, node: &str, key: &str) -> bool {
        let table = key.split('/').next().unwrap_or_default();
        let uses = |key: &str| self.users.get(key).is_some_and(|users| users.find(node).is_ok());
        let mounts = |volume: &str| self.volumes.get(volume).is_some_and(|volume| uses(volume.claim.as_str()));
        match table {
            PODS => self.pods.get(key).is_some_and(|pod| &*pod.node == node),
            VOLUMES => mounts(key),
            ATTACHMENTS | SLICES | CERTIFICATE_REQUESTS => self.assigned.get(key).is_some_and(|name| &**name == node),
            _ => {
                let volumes = self.volumes_by_secret.get(key).into_iter().flatten();
                uses(key) || volumes.into_iter().any(|volume| mounts(volume.as_str()))
            }
        }
    }

    fn put_pod(&mut self, record: &Record) {
        let known = self.pods.get(&record.key).map(|pod| pod.fingerprint);
        let fingerprint = match fingerprint(&record.value) {
            Ok(fingerprint) if fingerprint == known => return,
            Ok(fingerprint) => fingerprint,
            Err(error) => {
                tracing::error!(key = %record.key, %error, "failed to decode pod");
                None
            }
        };
        self.remove_pod(&record.key);
        let Some(fingerprint) = fingerprint else { return };
        let Some(pod) = read(record) else { return };
        let node: NodeName = pod.text_at(&["spec", "nodeName"]).into();
        let mut references = references_of(&pod);
        for key in &mut references {
            // Many pods refer to the same objects, so they share the keys.
            if let Some((known, _)) = self.users.get_key_value(key.as_str()) {
                *key = known.clone();
            }
            self.users.entry(key.clone()).or_default().add(&node);
        }
        self.pods.insert(record.key.clone(), Pod { node, fingerprint, references });
    }

    fn remove_pod(&mut self, key: &Key) {
        let Some(pod) = self.pods.remove(key) else { return };
        for key in &pod.references {
            if let Some(users) = self.users.get_mut(key) {
                users.remove(&pod.node);
                if users.0.is_empty() {
                    self.users.remove(key);
                }
            }
        }
    }

    fn put_volume(&mut self, record: &Record) {
        self.remove_volume(&record.key);
        let Some(volume) = read(record) else { return };
        let claim = |field| volume.text_at(&["spec", "claimRef", field]);
        if claim("name").is_empty() {
            return;
        }
        let secrets = references::volume_secrets(&volume);
        let secrets: Vec<Key> = secrets.into_iter().map(|(namespace, name)| key("secrets", namespace, name)).collect();
        for secret in &secrets {
            self.volumes_by_secret.entry(secret.clone()).or_default().insert(record.key.clone());
        }
        let claim = key("persistentvolumeclaims", claim("namespace"), claim("name"));
        self.volumes.insert(record.key.clone(), Volume { claim, secrets });
    }

    fn remove_volume(&mut self, key: &Key) {
        let Some(volume) = self.volumes.remove(key) else { return };
        for secret in &volume.secrets {
            if let Some(volumes) = self.volumes_by_secret.get_mut(secret) {
                volumes.remove(key);
                if volumes.is_empty() {
                    self.volumes_by_secret.remove(secret);
                }
            }
        }
    }
}

impl Index for Graph {
    const TABLES: &'static [&'static str] = &[PODS, VOLUMES, ATTACHMENTS, SLICES, CERTIFICATE_REQUESTS];

    fn put(&mut self, table: &str, record: &Record) {
        match table {
            PODS => self.put_pod(record),
            VOLUMES => self.put_volume(record),
            _ => {
                let object = read(record).unwrap_or_default();
                match object.text_at(&["spec", "nodeName"]) {
                    "" => drop(self.assigned.remove(&record.key)),
                    node => drop(self.assigned.insert(record.key.clone(), node.into())),
                }
            }
        }
    }

    fn remove(&mut self, table: &str, key: &Key) {
        match table {
            PODS => self.remove_pod(key),
            VOLUMES => self.remove_volume(key),
            _ => drop(self.assigned.remove(key)),
        }
    }

    fn clear(&mut self, table: &str) {
        match table {
            PODS => {
                self.pods.clear();
                self.users.clear();
            }
            VOLUMES => {
                self.volumes.clear();
                self.volumes_by_secret.clear();
            }
            _ => self.assigned.retain(|key, _| key.table() != table),
        }
    }
}

fn read(record: &Record) -> Option<Value> {
    let read = serde_json::from_slice(&without_managed_fields(&record.value));
    read.inspect_err(|error| tracing::error!(key = %record.key, %error, "failed to decode object")).ok()
}

fn key(table: &str, namespace: &str, name: &str) -> Key {
    format!("{table}/{namespace}/{name}").into()
}

/// Hashes the fields of a pod that decide what its node may read. Returns `None` if the pod isn't bound. References of
/// a bound pod only change with ephemeral containers and generated claims, so most updates need no further work.
fn fingerprint(pod: &[u8]) -> Result<Option<u64>, serde_json::Error> {
    #[derive(Deserialize)]
    struct Pod {
        metadata: Metadata,
        spec: Spec,
        #[serde(default)]
        status: Status,
    }
    #[derive(Deserialize)]
    struct Metadata {
        uid: Option<Value>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Spec {
        node_name: Option<Value>,
        ephemeral_containers: Option<Value>,
    }
    #[derive(Deserialize, Default)]
    #[serde(rename_all = "camelCase")]
    struct Status {
        resource_claim_statuses: Option<Value>,
        extended_resource_claim_status: Option<Value>,
    }

    // Every replica sees every new pod, and most are created unbound.
    if !may_have_member(pod, "nodeName") {
        return Ok(None);
    }
    let Pod { metadata, spec, status } = serde_json::from_slice(pod)?;
    let Some(node) = spec.node_name.filter(|name| name != "") else { return Ok(None) };
    let mut hasher = DefaultHasher::new();
    let Status { resource_claim_statuses: claims, extended_resource_claim_status: extended } = status;
    [metadata.uid, Some(node), spec.ephemeral_containers, claims, extended].hash(&mut hasher);
    Ok(Some(hasher.finish()))
}

/// The keys of all objects that a pod lets its node read, without duplicates.
fn references_of(pod: &Value) -> Vec<Key> {
    // Nodes create mirror pods themselves. Admission refuses mirror pods with references; this is a second line of
    // defence.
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kontiki_storage::{Command, LogPosition, Options, Proposal, Store, Transaction, Write};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use kontiki_store::informer::Informer;

    struct Cluster {
        store: Store,
        written: u64,
        _dir: tempfile::TempDir,
    }

    impl Cluster {
        fn new() -> Cluster {
            let dir = tempfile::tempdir().unwrap();
            Cluster { store: Store::open(dir.path(), Options::default()).unwrap(), written: 0, _dir: dir }
        }

        fn write(&mut self, write: Write) {
            self.written += 1;
            let position = LogPosition { index: self.written, ..LogPosition::default() };
            let command = Command::Transact(Transaction { conditions: Vec::new(), writes: vec![write] });
            self.store.apply(position, [&Proposal { client: 0, sequence: 0, acknowledged: 0, command }]).unwrap();
        }

        fn put(&mut self, key: &str, value: Value) {
            let value = Bytes::from(value.to_string());
            self.write(Write::Put { key: key.into(), value, revision_at: None, expires_at: None });
        }

        fn delete(&mut self, key: &str) {
            self.write(Write::Delete { key: key.into() });
        }
    }

    fn pod(name: &str, node: &str, volume: Value) -> Value {
        json!({
            "metadata": {"name": name, "namespace": "x", "uid": format!("uid-of-{name}")},
            "spec": {"nodeName": node, "serviceAccountName": "default", "volumes": [volume]},
        })
    }

    #[tokio::test]
    async fn nodes_may_read_objects_that_their_pods_reference() {
        let mut cluster = Cluster::new();
        let secret = || json!({"name": "v", "secret": {"secretName": "s"}});
        cluster.put("pods/x/early", pod("early", "a", secret()));
        let stopping = CancellationToken::new();
        let informer = Informer::<Graph>::start(&cluster.store, &stopping);
        let related = |node: &str, key: &str| {
            informer.catch_up();
            informer.read().relates(node, key)
        };
        assert!(
            related("a", "pods/x/early") && related("a", "secrets/x/s") && related("a", "serviceaccounts/x/default")
        );
        assert!(!related("b", "pods/x/early") && !related("b", "secrets/x/s") && !related("a", "secrets/y/s"));

        // A reference remains until the last pod that has it is deleted.
        cluster.put("pods/x/late", pod("late", "a", secret()));
        cluster.delete("pods/x/early");
        assert!(related("a", "secrets/x/s") && !related("a", "pods/x/early"));
        cluster.delete("pods/x/late");
        assert!(!related("a", "secrets/x/s"));
        assert!(informer.read().users.is_empty());
        stopping.cancel();
    }

    #[tokio::test]
    async fn volumes_are_reachable_through_claims() {
        let mut cluster = Cluster::new();
        let informer = Informer::<Graph>::start(&cluster.store, &CancellationToken::new());
        let related = |node: &str, key: &str| {
            informer.catch_up();
            informer.read().relates(node, key)
        };
        let csi = json!({"nodePublishSecretRef": {"namespace": "y", "name": "key"}});
        let volume = json!({"spec": {"claimRef": {"namespace": "x", "name": "c"}, "csi": csi}});
        cluster.put("persistentvolumes/v", volume);
        assert!(!related("a", "persistentvolumes/v") && !related("a", "secrets/y/key"));
        cluster.put("pods/x/p", pod("p", "a", json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}})));
        assert!(related("a", "persistentvolumes/v") && related("a", "secrets/y/key"));
        assert!(!related("b", "persistentvolumes/v") && !related("b", "secrets/y/key"));
        cluster.delete("persistentvolumes/v");
        assert!(!related("a", "secrets/y/key"));
        cluster.put("volumeattachments.storage.k8s.io/t", json!({"spec": {"nodeName": "a"}}));
        assert!(
            related("a", "volumeattachments.storage.k8s.io/t") && !related("b", "volumeattachments.storage.k8s.io/t")
        );
    }

    #[tokio::test]
    async fn updates_of_bound_pods_add_references() {
        let mut cluster = Cluster::new();
        let informer = Informer::<Graph>::start(&cluster.store, &CancellationToken::new());
        let related = |key: &str| {
            informer.catch_up();
            informer.read().relates("a", key)
        };
        let mut unbound = pod("p", "", json!({}));
        cluster.put("pods/x/p", unbound.clone());
        assert!(!related("pods/x/p"));
        unbound["spec"]["nodeName"] = json!("a");
        let mut bound = unbound;
        cluster.put("pods/x/p", bound.clone());
        assert!(related("pods/x/p") && !related("secrets/x/debug"));
        bound["spec"]["ephemeralContainers"] = json!([{"envFrom": [{"secretRef": {"name": "debug"}}]}]);
        cluster.put("pods/x/p", bound.clone());
        assert!(related("secrets/x/debug"));
        bound["spec"]["resourceClaims"] = json!([{"name": "r", "resourceClaimTemplateName": "t"}]);
        bound["status"] = json!({"resourceClaimStatuses": [{"name": "r", "resourceClaimName": "made"}]});
        cluster.put("pods/x/p", bound);
        assert!(related("resourceclaims.resource.k8s.io/x/made"));
    }

    #[tokio::test]
    async fn mirror_pods_grant_no_access_to_objects() {
        let mut cluster = Cluster::new();
        let informer = Informer::<Graph>::start(&cluster.store, &CancellationToken::new());
        let mut mirror = pod("p", "a", json!({"name": "v", "secret": {"secretName": "s"}}));
        mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});
        cluster.put("pods/x/p", mirror);
        informer.catch_up();
        assert!(informer.read().relates("a", "pods/x/p") && !informer.read().relates("a", "secrets/x/s"));
    }
}
