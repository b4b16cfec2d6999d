//! A summary of each Node. Only the Nodes that have changed since the last update are decoded.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use kontiki_api::release::minor_of;
use kontiki_storage::{Kept, Revision, View};
use serde::Deserialize;

use super::kinds::NODES;
use super::objects::{Condition, Timestamp, decode, name_of};
use super::problem::truncate;

/// How many of a Node's new versions an update decodes. A single one could miss that two kubelets take turns.
const MAX_VERSIONS: usize = 6;
const MAX_ADDRESSES: usize = 8;
/// Kubelets that share a name overwrite each other's status every 10 s. Slower changes are reconfigurations.
const ALTERNATION_SECONDS: i64 = 120;
/// The conditions that keep pods off a Ready node, and what they mean.
const PRESSURES: [(&str, &str); 4] = [
    ("DiskPressure", "low on disk space or inodes"),
    ("MemoryPressure", "low on memory"),
    ("PIDPressure", "low on process IDs"),
    ("NetworkUnavailable", "the pod network is not set up"),
];

/// Which new pods a node's taints admit, from fewest to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Admits {
    /// Kubernetes has tainted the node as unfit.
    Nothing,
    ToleratingPods,
    Everything,
}

/// An unhealthy condition.
pub(super) struct Fault {
    pub message: String,
    pub since: i64,
}

pub(super) struct Node {
    pub created: i64,
    /// The last transition of the Ready condition.
    pub ready_changed: i64,
    /// Why the node is not Ready.
    pub not_ready: Option<String>,
    /// Whether the kubelet has stopped reporting, so that the rest of the status is outdated.
    pub is_unreachable: bool,
    pub pressure: Option<Fault>,
    pub is_cordoned: bool,
    /// The key of the most restrictive taint, apart from the cordon.
    pub taint: Option<String>,
    pub has_pod_range: bool,
    pub kubelet_minor: Option<u32>,
    /// The `InternalIP` addresses. Nodes behind NAT may share an external address.
    pub addresses: Vec<IpAddr>,
    machine: Machine,
    predecessor: Option<Predecessor>,
}

/// The machine that wrote a Node's status.
#[derive(Clone, Copy, PartialEq)]
struct Machine {
    /// A hash of the machine ID, the system UUID and the boot ID.
    ids: u64,
    address: Option<IpAddr>,
}

/// The machine that wrote the status before the current one did.
#[derive(Clone, Copy)]
struct Predecessor {
    machine: Machine,
    replaced_at: i64,
    /// How often the machine has changed in quick succession.
    changes: u32,
}

fn is_system_taint(key: &str) -> bool {
    key.starts_with("node.kubernetes.io/") || key.starts_with("node.cloudprovider.kubernetes.io/")
}

impl Node {
    pub fn is_ready(&self) -> bool {
        self.not_ready.is_none()
    }

    /// Which pods the node admits if it is Ready and not cordoned.
    pub fn admits(&self) -> Admits {
        match &self.taint {
            _ if self.pressure.is_some() => Admits::Nothing,
            Some(key) if is_system_taint(key) => Admits::Nothing,
            Some(_) => Admits::ToleratingPods,
            None => Admits::Everything,
        }
    }

    /// If several machines keep overwriting this Node's status, the addresses of the last two.
    pub fn rival_addresses(&self, now: i64) -> Option<[Option<IpAddr>; 2]> {
        // A reboot is one change, and a reverted edit is two.
        let rival =
            self.predecessor.filter(|rival| rival.changes >= 3 && now - rival.replaced_at < ALTERNATION_SECONDS)?;
        let mut addresses = [rival.machine.address, self.machine.address];
        addresses.sort();
        Some(addresses)
    }

    /// Carries over the history of the Node's previous version.
    fn succeed(&mut self, previous: &Node, now: i64) {
        self.predecessor = previous.predecessor.filter(|earlier| now - earlier.replaced_at < ALTERNATION_SECONDS);
        if self.machine != previous.machine {
            // Repeated reboots keep the address, and never return to an earlier boot ID.
            let has_moved = self.machine.address != previous.machine.address;
            let streak = self.predecessor.filter(|earlier| has_moved || earlier.machine == self.machine);
            let changes = streak.map_or(1, |earlier| earlier.changes.saturating_add(1));
            self.predecessor = Some(Predecessor { machine: previous.machine, replaced_at: now, changes });
        }
    }

    fn summarize(StoredNode { metadata, spec, status }: StoredNode) -> Node {
        let created = metadata.creation_timestamp.0.unwrap_or(0);
        let condition = |kind: &str| status.conditions.iter().find(|condition| condition.kind == kind);
        let changed = |condition: &Condition| condition.last_transition_time.0.unwrap_or(created);

        let ready = condition("Ready");
        let not_ready = match ready {
            None => Some("the kubelet has never reported".to_owned()),
            Some(ready) if ready.status == "True" => None,
            Some(ready) if ready.message.is_empty() => {
                Some(format!("the Ready condition is {}", truncate(&ready.status)))
            }
            Some(ready) => Some(truncate(&ready.message).to_owned()),
        };
        let pressures = PRESSURES.iter().filter_map(|(kind, meaning)| {
            let since = changed(condition(kind).filter(|condition| condition.status == "True")?);
            Some(Fault { message: format!("{meaning} ({kind})"), since })
        });

        let is_restrictive =
            |taint: &Taint| taint.effect != "PreferNoSchedule" && taint.key != "node.kubernetes.io/unschedulable";
        let taints = spec.taints.into_iter().filter(is_restrictive).map(|taint| taint.key);
        let internal = status.addresses.iter().filter(|address| address.kind == "InternalIP");
        let mut addresses: Vec<IpAddr> =
            internal.filter_map(|address| address.address.parse().ok()).take(MAX_ADDRESSES).collect();
        addresses.sort();
        addresses.dedup();

        let info = &status.node_info;
        let ids = BuildHasherDefault::<DefaultHasher>::default().hash_one([
            &info.machine_id,
            &info.system_uuid,
            &info.boot_id,
        ]);
        Node {
            created,
            ready_changed: ready.map_or(created, changed),
            not_ready,
            is_unreachable: ready.is_some_and(|ready| ready.status == "Unknown"),
            pressure: pressures.min_by_key(|fault| fault.since),
            is_cordoned: spec.unschedulable,
            taint: taints.max_by_key(|key| is_system_taint(key)),
            has_pod_range: !spec.pod_cidr.is_empty(),
            kubelet_minor: minor_of(&info.kubelet_version),
            machine: Machine { ids, address: addresses.first().copied() },
            addresses,
            predecessor: None,
        }
    }
}

#[derive(Default)]
pub(super) struct NodeIndex {
    revision: Revision,
    pub by_name: BTreeMap<String, Node>,
}

impl NodeIndex {
    /// `view` must not be older than that of the last update.
    pub fn update(&mut self, view: &View, now: i64) {
        let mut changed: BTreeMap<&str, Vec<&Kept>> = BTreeMap::new();
        match view.kept_events_after(NODES, self.revision).filter(|_| self.revision > 0) {
            Some(events) => {
                for record in events.filter_map(|event| event.record.as_ref()) {
                    changed.entry(name_of(record)).or_default().push(record);
                }
            }
            None => {
                let records = view.scan("nodes/").filter(|record| record.modified() > self.revision);
                changed.extend(records.map(|record| (name_of(record), vec![record])));
            }
        }

        for (name, versions) in changed {
            for record in &versions[versions.len().saturating_sub(MAX_VERSIONS)..] {
                let mut node = decode(record).map(Node::summarize).unwrap_or_else(|| Node {
                    not_ready: Some("the stored Node can't be decoded".to_owned()),
                    ..Node::summarize(StoredNode::default())
                });
                if let Some(previous) = self.by_name.get(name) {
                    node.succeed(previous, now);
                }
                self.by_name.insert(name.to_owned(), node);
            }
        }

        if self.by_name.len() != view.count("nodes/") {
            self.by_name.retain(|name, _| view.kept(&format!("nodes/{name}")).is_some());
        }
        self.revision = view.revision();
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredNode {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    creation_timestamp: Timestamp,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    unschedulable: bool,
    taints: Vec<Taint>,
    #[serde(rename = "podCIDR")]
    pod_cidr: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
    effect: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    conditions: Vec<Condition>,
    addresses: Vec<Address>,
    node_info: NodeInfo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeInfo {
    #[serde(rename = "machineID")]
    machine_id: String,
    #[serde(rename = "systemUUID")]
    system_uuid: String,
    #[serde(rename = "bootID")]
    boot_id: String,
    kubelet_version: String,
}
