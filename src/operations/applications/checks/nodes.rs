//! Checks the nodes' conditions, identities, versions and heartbeats.

use std::net::IpAddr;

use kontiki_storage::Revision;

use super::control_plane::skew_violation;
use super::{GRACE_SECONDS, MAINTENANCE_SECONDS, Run, STARTUP_SECONDS};
use crate::applications::kinds::*;
use crate::applications::nodes::{Admits, Node};
use crate::applications::objects::{Lease, decode};
use crate::release::preflight::KUBELET_SKEW;

pub(super) fn check(run: &mut Run<'_>) {
    let allocates_pod_ranges = run.nodes.values().any(|node| node.has_pod_range);
    for (name, node) in run.nodes {
        if let Some(cause) = &node.not_ready {
            let lacks_pod_range = allocates_pod_ranges && !node.has_pod_range;
            let with_hint =
                lacks_pod_range.then(|| format!("{cause} (the node has no podCIDR: is the pod range used up?)"));
            let symptom = NOT_READY.at(name, with_hint.as_ref().unwrap_or(cause));
            run.problems.add(symptom.since(node.ready_changed, grace(node, node.ready_changed)));
        }
        if let Some(fault) = &node.pressure {
            run.problems.add(PRESSURE.at(name, &fault.message).since(fault.since, grace(node, fault.since)));
        }
        if let Some(addresses) = node.rival_addresses(run.facts.now) {
            let [first, second] =
                addresses.map(|address| address.map_or("an unknown address".to_owned(), |ip| ip.to_string()));
            let message = format!("the kubelets at {first} and {second} keep overwriting each other's status");
            run.problems.add(SHARED_NAME.at(name, &message));
        }
        if let Some(message) = skew_violation(node.kubelet_minor, run.facts.api_minor, KUBELET_SKEW) {
            run.problems.add(KUBELET_VERSION.at(name, &message));
        }
    }
    // Raft notices a dead machine before its heartbeat is late.
    for member in run.facts.members.iter().filter(|member| member.is_down) {
        if run.nodes.get(&member.name).is_some_and(Node::is_ready) {
            run.problems.add(PARTIAL.at(&member.name, "the member is unreachable, so its machine may be down"));
        }
    }
    check_addresses(run);
    check_schedulability(run);
}

/// The grace period of a node's condition that began at `since`.
pub(super) fn grace(node: &Node, since: i64) -> i64 {
    if node.is_cordoned {
        MAINTENANCE_SECONDS
    } else if (since - node.created).abs() < GRACE_SECONDS {
        STARTUP_SECONDS
    } else {
        GRACE_SECONDS
    }
}

struct AddressUse<'a> {
    address: IpAddr,
    /// `None` for the virtual IP.
    node: Option<&'a str>,
    since: i64,
}

fn check_addresses(run: &mut Run<'_>) {
    // A dead machine's address may have been reassigned.
    let live_nodes = run.nodes.iter().filter(|(_, node)| !node.is_unreachable);
    let mut uses = Vec::from_iter(run.facts.virtual_ips.iter().map(|address| AddressUse {
        address: *address,
        node: None,
        since: 0,
    }));
    for (name, node) in live_nodes {
        uses.extend(node.addresses.iter().map(|address| AddressUse {
            address: *address,
            node: Some(name.as_str()),
            since: node.ready_changed,
        }));
    }
    uses.sort_by_key(|usage| usage.address);

    for shared in uses.chunk_by(|left, right| left.address == right.address).filter(|uses| uses.len() > 1) {
        let remark = if shared[0].node.is_none() { ", which is the virtual IP" } else { "" };
        let message = format!("the InternalIP is {}{remark}", shared[0].address);
        // A machine that rejoins under a new name overlaps with its old Node for a minute.
        let since = shared.iter().map(|usage| usage.since).max().unwrap_or(0);
        for name in shared.iter().filter_map(|usage| usage.node) {
            run.problems.add(SHARED_ADDRESS.at(name, &message).since(since, GRACE_SECONDS));
        }
    }
}

/// Reports if no node accepts pods. Otherwise notes the restrictions that an operator may have forgotten.
fn check_schedulability(run: &mut Run<'_>) {
    let open_nodes = run.nodes.values().filter(|node| node.is_ready() && !node.is_cordoned);
    let best = open_nodes.map(Node::admits).max().unwrap_or(Admits::Nothing);
    let restriction = |node: &Node| match &node.taint {
        _ if node.is_cordoned => Some("cordoned".to_owned()),
        // Dedicated nodes are normal as long as others take ordinary pods.
        Some(key) if node.admits() == Admits::Nothing || best != Admits::Everything => {
            Some(format!("tainted with {key}"))
        }
        _ => None,
    };
    let fault_since = |node: &Node| {
        if node.is_ready() { node.pressure.as_ref().map(|fault| fault.since) } else { Some(node.ready_changed) }
    };

    if best != Admits::Nothing {
        for (name, node) in run.nodes.iter().filter(|(_, node)| fault_since(node).is_none()) {
            if let Some(restriction) = restriction(node) {
                run.problems.add(RESTRICTED.at(name, &restriction));
            }
        }
        return;
    }

    let last_fault = run.nodes.values().map(|node| fault_since(node).unwrap_or(run.facts.now)).max();
    let since = run.first_seen(NO_USABLE_NODE.cause, last_fault);
    let grace = run.cluster_grace();
    if run.nodes.is_empty() {
        run.problems.add(NO_USABLE_NODE.at("", "all nodes have been deleted").since(since, grace));
    }
    for (name, node) in run.nodes {
        let restriction = if fault_since(node).is_none() { restriction(node) } else { None };
        let fault = if node.is_ready() { "under pressure or without a network" } else { "not Ready" };
        run.problems.add(NO_USABLE_NODE.at(name, restriction.as_deref().unwrap_or(fault)).since(since, grace));
    }
}

/// Compares the leases of Ready nodes with our clock. Without a controller manager, a dead node stays Ready forever.
pub(super) fn check_heartbeats(run: &mut Run<'_>, recent_revision: Revision) {
    let prefix = format!("{LEASES}/kube-node-lease/");
    for record in run.facts.view.scan(&prefix) {
        let name = &record.key().as_str()[prefix.len()..];
        let Some(node) = run.nodes.get(name).filter(|node| node.is_ready()) else { continue };
        let Some(Lease { spec }) = decode(record) else { continue };
        let Some(renewed) = spec.renew_time.0 else { continue };

        let age = run.facts.now - renewed;
        let was_just_renewed = record.modified() > recent_revision;
        if age < -GRACE_SECONDS || (was_just_renewed && age > GRACE_SECONDS) {
            let direction = if age < 0 { "ahead of" } else { "behind" };
            let message = format!("about {} minutes {direction} this replica's clock", (age.abs() + 30) / 60);
            run.problems.add(NODE_CLOCK.at(name, &message));
        } else if age > spec.max_heartbeat_age() {
            let since = renewed + spec.max_heartbeat_age();
            let symptom = SILENT_NODE.at(name, "the kubelet has stopped renewing its lease, or its clock is behind");
            run.problems.add(symptom.since(since, grace(node, since)));
        }
    }
}
