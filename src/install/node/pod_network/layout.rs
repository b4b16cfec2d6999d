//! The routes, rules and CNI configuration that follow from a node's address.

use std::collections::HashSet;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use ipnet::Ipv4Net;
use serde::Deserialize;
use serde_json::json;

use super::{CNI_VERSION, NETWORK_NAME, POD_ADDRESSES_DIR};
use crate::node::address::NodeAddress;

/// Identifies our routes in `ip route`.
pub const ROUTE_PROTOCOL: &str = "244";
pub const TABLE: &str = "kontiki-pods";

#[derive(PartialEq)]
pub struct Layout {
    /// The /16 of all pods.
    range: Ipv4Net,
    pub node: NodeAddress,
}

/// An entry of `ip -json route`. Without a gateway, the destination is unreachable.
#[derive(PartialEq, Eq, Hash, Deserialize)]
pub struct Route {
    dst: String,
    gateway: Option<Ipv4Addr>,
    pub dev: Option<String>,
}

impl Layout {
    pub fn new(range: Ipv4Net, node: NodeAddress) -> Result<Layout> {
        ensure!(!range.contains(&node.ip), "{} is inside the pod network: set another POD_PREFIX", node.ip);
        Ok(Layout { range, node })
    }

    pub fn local_subnet(&self) -> String {
        self.subnet(self.node.ip.octets()[3])
    }

    fn subnet(&self, host: u8) -> String {
        let [first, second, ..] = self.range.network().octets();
        format!("{first}.{second}.{host}.0/24")
    }

    pub fn missing_routes(&self, present: &[Route]) -> Vec<Route> {
        let present: HashSet<_> = present.iter().collect();
        (1..=254).map(|host| self.route(host)).filter(|route| !present.contains(route)).collect()
    }

    /// The local subnet is unreachable, because each local pod has a more specific route.
    fn route(&self, host: u8) -> Route {
        let [a, b, c, own_host] = self.node.ip.octets();
        let is_remote = host != own_host;
        Route {
            dst: self.subnet(host),
            gateway: is_remote.then_some(Ipv4Addr::new(a, b, c, host)),
            dev: is_remote.then(|| self.node.interface.clone()),
        }
    }

    /// One `nft` transaction. Machines outside the cluster have no routes to pods, so they see the node's address.
    pub fn masquerading(&self) -> String {
        format!(
            "add table ip {TABLE}; flush table ip {TABLE}; \
             add chain ip {TABLE} postrouting {{ type nat hook postrouting priority srcnat; }}; \
             add rule ip {TABLE} postrouting ip saddr {} ip daddr != {} masquerade",
            self.local_subnet(),
            self.range
        )
    }

    /// Unlike a bridge, ptp routes all traffic, so Services work without br_netfilter.
    pub fn cni_config(&self, host_ports: bool) -> String {
        let mut plugins = vec![json!({
            "type": "ptp",
            "mtu": self.node.mtu,
            "ipam": {
                "type": "host-local",
                "dataDir": POD_ADDRESSES_DIR,
                "subnet": self.local_subnet(),
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        })];
        if host_ports {
            plugins.push(json!({"type": "portmap", "capabilities": {"portMappings": true}}));
        }
        format!("{:#}\n", json!({"cniVersion": CNI_VERSION, "name": NETWORK_NAME, "plugins": plugins}))
    }
}

impl Route {
    /// The line for `ip -batch` that adds this route.
    pub fn command(&self) -> String {
        let route = match (self.gateway, &self.dev) {
            (Some(gateway), Some(interface)) => format!("{} via {gateway} dev {interface} onlink", self.dst),
            _ => format!("unreachable {}", self.dst),
        };
        format!("route replace {route} proto {ROUTE_PROTOCOL}\n")
    }
}
