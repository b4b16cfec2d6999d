//! The connections that a machine's firewall must allow.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::rules::Packet;
use crate::host::{Facts, Intent, LocalAddress, PeerKind};
use crate::ports::{API_PORT, KUBELET_PORT, PEER_PORT};

/// A typical name of the host's end of a pod's link.
const POD_INTERFACE: &str = "veth5f3a9c1e";
/// Enough for all members. In a large cluster, a sample of the nodes keeps the check fast.
const MAX_SOURCES: usize = 16;

pub struct Flow {
    pub purpose: String,
    pub packet: Packet,
    pub exception: Exception,
    /// False if only machines that haven't joined yet would need the flow.
    pub is_needed_now: bool,
}

/// What to allow in the firewall.
#[derive(Clone, Copy)]
pub enum Exception {
    Port { source: Ipv4Net, port: u16 },
    Forwarding { pods: Ipv4Net },
}

pub fn needed(facts: &Facts, intent: &Intent) -> Vec<Flow> {
    let Some(local) = intent.address.and_then(|ip| facts.network.address(ip)) else { return Vec::new() };
    let addresses = |kind| intent.others(kind).map(|(_, ip)| ip).take(MAX_SOURCES).collect::<Vec<_>>();
    let members = addresses(PeerKind::Member);
    let nodes = addresses(PeerKind::Node);
    // A member outside the subnet may be a witness, which needs only the Raft port.
    let neighbors: Vec<Ipv4Addr> = members.iter().copied().filter(|ip| local.network.contains(ip)).collect();

    let mut flows = Vec::new();
    if intent.member {
        flows.extend(from_machines(facts, local, &members, PEER_PORT, "Raft"));
    }
    if intent.controllers {
        flows.extend(from_machines(facts, local, &[&nodes[..], &neighbors[..]].concat(), API_PORT, "API"));
    }
    if intent.node {
        let callers = if neighbors.is_empty() { &members } else { &neighbors };
        flows.extend(from_machines(facts, local, callers, KUBELET_PORT, "kubelet"));
    }
    // A CNI add-on has its own interfaces, and usually its own firewall rules.
    if let Some(ranges) = intent.ranges.filter(|_| intent.runs_pod_network()) {
        flows.extend(between_pods(local, ranges.pods, !nodes.is_empty()));
        flows.extend(intent.controllers.then(|| from_pods_to_api(local, ranges.pods)));
    }
    flows
}

/// Connections from `sources`, or if there are none yet, from anywhere in the subnet.
fn from_machines(facts: &Facts, local: &LocalAddress, sources: &[Ipv4Addr], port: u16, service: &str) -> Vec<Flow> {
    let flow = |source: Ipv4Net| {
        let is_neighbor = local.network.contains(&source);
        let route = facts.network.route_to(source.addr()).filter(|_| !is_neighbor);
        let in_interface = route.and_then(|route| route.interface.as_ref()).unwrap_or(&local.interface).clone();
        Flow {
            purpose: format!("connections to port {port} ({service})"),
            packet: Packet {
                source,
                destination: local.ip.into(),
                port: Some(port),
                in_interface,
                out_interface: None,
                is_redirected: false,
            },
            exception: Exception::Port { source: if is_neighbor { local.network } else { source }, port },
            is_needed_now: !sources.is_empty(),
        }
    };
    if sources.is_empty() { vec![flow(local.network)] } else { sources.iter().map(|ip| flow((*ip).into())).collect() }
}

fn between_pods(local: &LocalAddress, pods: Ipv4Net, has_other_nodes: bool) -> [Flow; 3] {
    let flow = |from: &str, to: &str, is_needed_now| Flow {
        purpose: "forwarded pod traffic".into(),
        packet: Packet {
            source: pods,
            destination: pods,
            port: None,
            in_interface: from.into(),
            out_interface: Some(to.into()),
            is_redirected: false,
        },
        exception: Exception::Forwarding { pods },
        is_needed_now,
    };
    [
        flow(POD_INTERFACE, POD_INTERFACE, true),
        flow(POD_INTERFACE, &local.interface, has_other_nodes),
        flow(&local.interface, POD_INTERFACE, has_other_nodes),
    ]
}

/// Pods on other nodes are masqueraded, but local pods keep their addresses.
fn from_pods_to_api(local: &LocalAddress, pods: Ipv4Net) -> Flow {
    Flow {
        purpose: "connections from pods to the API".into(),
        packet: Packet {
            source: pods,
            destination: local.ip.into(),
            port: Some(API_PORT),
            in_interface: POD_INTERFACE.into(),
            out_interface: None,
            is_redirected: true,
        },
        exception: Exception::Port { source: pods, port: API_PORT },
        is_needed_now: true,
    }
}
