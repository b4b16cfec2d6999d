//! Checks that the pod and Service ranges hide nothing that a machine needs to reach.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::host::facts::network::overlaps;
use crate::host::problem::short_list;
use crate::host::{Check, Facts, Intent, Network, Problem};

pub struct UsedNetwork {
    pub network: Ipv4Net,
    kind: Usage,
    description: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Usage {
    /// A machine that the cluster depends on.
    Host,
    NameServer,
    Subnet,
    Route,
}

impl UsedNetwork {
    fn host(ip: Ipv4Addr, description: String) -> UsedNetwork {
        UsedNetwork { network: ip.into(), kind: Usage::Host, description }
    }
}

/// The networks that a machine uses, apart from our pod network.
pub fn used_networks(network: &Network) -> Vec<UsedNetwork> {
    // Each pod's interface has a host address and a host route. kube-proxy's IPVS mode assigns the Service addresses.
    let belongs_to_cluster = |interface: &str, network: Ipv4Net| {
        network.prefix_len() == 32 && (interface.starts_with("veth") || interface == "kube-ipvs0")
    };
    let mut used = Vec::new();

    for address in network.addresses.iter().filter(|address| !belongs_to_cluster(&address.interface, address.network)) {
        used.push(UsedNetwork { network: address.network, kind: Usage::Subnet, description: address.to_string() });
    }
    for route in network.routes.iter().filter(|route| !route.is_ours) {
        let destination = route.destination;
        let is_subnet = network.addresses.iter().any(|address| address.network == destination);
        if route.is_catch_all() {
            used.extend(route.gateway.map(|ip| UsedNetwork::host(ip, format!("the router {ip}"))));
        } else if !is_subnet && !belongs_to_cluster(route.interface.as_deref().unwrap_or_default(), destination) {
            used.push(UsedNetwork {
                network: destination,
                kind: Usage::Route,
                description: format!("the route to {destination}"),
            });
        }
    }
    for &ip in &network.name_servers {
        used.push(UsedNetwork {
            network: ip.into(),
            kind: Usage::NameServer,
            description: format!("the name server {ip}"),
        });
    }
    used
}

pub fn conflicts(facts: &Facts, intent: &Intent) -> Vec<Problem> {
    let Some(ranges) = intent.ranges else { return Vec::new() };

    let own = intent.address.map(|ip| UsedNetwork::host(ip, format!("this machine's address {ip}")));
    let peers = intent.peers.iter().filter_map(|peer| Some(UsedNetwork::host(peer.address?, peer.to_string())));
    let machines: Vec<UsedNetwork> = own.into_iter().chain(peers).collect();

    let mut local = used_networks(&facts.network);
    if intent.resumed {
        local.retain(|used| match used.kind {
            // Some operators make the host use the cluster's DNS.
            Usage::NameServer => !ranges.services.contains(&used.network),
            // A CNI add-on has interfaces and routes in the pod range.
            Usage::Subnet | Usage::Route => intent.pod_network || !ranges.pods.contains(&used.network),
            Usage::Host => true,
        });
    }

    // A range hides local networks only on a machine that has routes or rules for it.
    let used = |is_routed: bool| local.iter().filter(move |_| is_routed).chain(&machines);
    let pods = conflict("pod", "--pod-range", ranges.pods, used(intent.node || intent.has_pod_routes()));
    let services = conflict("Service", "--service-range", ranges.services, used(intent.node));
    pods.into_iter().chain(services).collect()
}

fn conflict<'a>(
    name: &str,
    flag: &str,
    range: Ipv4Net,
    used: impl Iterator<Item = &'a UsedNetwork>,
) -> Option<Problem> {
    let hidden: Vec<&UsedNetwork> = used.filter(|used| overlaps(range, used.network)).collect();
    if hidden.is_empty() {
        return None;
    }

    // A summary route, such as a VPN's 10.0.0.0/8, doesn't show that anything uses our part of it.
    let may_be_unused = hidden.iter().all(|used| used.kind == Usage::Route && used.network.contains(&range));
    let descriptions: Vec<String> = hidden.iter().map(|used| used.description.clone()).collect();
    let message = format!(
        "the {name} range {range} overlaps {}. Nodes can't reach other hosts in that range",
        short_list(&descriptions)
    );
    let fix = format!(
        "for a new cluster, pass another {flag} to `kontiki init`. \
         An existing cluster keeps its ranges, so renumber or remove the other network"
    );
    Some(Problem::error(Check::Ranges, message, fix).warning_if(may_be_unused))
}
