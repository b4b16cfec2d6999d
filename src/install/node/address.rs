//! The node's address as it is now. The kubelet, kube-proxy and the pod network all use this one rule.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::machine::{Machine, Program};
use crate::record::Record;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    pub ip: Ipv4Addr,
    pub interface: String,
    pub mtu: u32,
}

/// How far a node may move from its preferred address.
#[derive(Clone, Copy, PartialEq)]
pub enum Reach {
    /// Within its /24. With an address from another range, it would take over another node's pod subnet.
    Segment,
    Anywhere,
}

impl Reach {
    fn allows(self, old: Ipv4Addr, new: Ipv4Addr) -> bool {
        self == Reach::Anywhere || old.octets()[..3] == new.octets()[..3]
    }
}

/// An entry of `ip -json address`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Link {
    ifname: String,
    mtu: u32,
    addr_info: Vec<LinkAddress>,
}

#[derive(Deserialize)]
struct LinkAddress {
    local: Ipv4Addr,
    prefixlen: u8,
    scope: String,
}

/// The recorded address or, if the machine no longer has it, the address that replaced it on the same interface.
pub fn current_address(machine: &dyn Machine, record: &Record) -> Result<Ipv4Addr> {
    let reach = if record.settings.pod_network { Reach::Segment } else { Reach::Anywhere };
    Ok(find(machine, &record.interface, Some(record.address), reach)?.ip)
}

pub fn find(machine: &dyn Machine, interface: &str, preferred: Option<Ipv4Addr>, reach: Reach) -> Result<NodeAddress> {
    let links = list_with_ip(machine, &["address", "show"])?;
    choose(&links, interface, preferred, reach).with_context(|| match preferred {
        Some(ip) if reach == Reach::Segment => format!("{interface} has neither {ip} nor another address in that /24"),
        _ => format!("{interface} has no IPv4 address"),
    })
}

/// Decodes the IPv4 entries that `ip` lists.
pub fn list_with_ip<T: DeserializeOwned>(machine: &dyn Machine, arguments: &[&str]) -> Result<Vec<T>> {
    let program = Program::new("ip", ["-json", "-4"].iter().chain(arguments).copied());
    serde_json::from_str(&machine.output(&program)?)
        .with_context(|| format!("failed to decode the output of `{program}`"))
}

fn choose(links: &[Link], interface: &str, preferred: Option<Ipv4Addr>, reach: Reach) -> Option<NodeAddress> {
    let all = links.iter().flat_map(|link| link.addr_info.iter().map(move |address| (link, address)));
    let mut on_interface = all.clone().filter(|(link, _)| link.ifname == interface);
    let can_stand_in = |address: &LinkAddress| {
        // A /32 is usually a floating address, such as keepalived's.
        let can_replace = |old: Ipv4Addr| address.prefixlen < 32 && reach.allows(old, address.local);
        address.scope == "global" && preferred.is_none_or(can_replace)
    };

    // The address is elsewhere if the interface was renamed, or added to a bridge.
    let unchanged = on_interface.clone().chain(all).find(|(_, address)| Some(address.local) == preferred);
    let (link, address) = unchanged.or_else(|| on_interface.find(|(_, address)| can_stand_in(address)))?;
    Some(NodeAddress { ip: address.local, interface: link.ifname.clone(), mtu: link.mtu })
}

/// What `ip -json address` prints for these interfaces and addresses.
#[cfg(test)]
pub fn example_output(addresses: &[(&str, &str)]) -> String {
    let links = addresses.iter().map(
        |(name, ip)| serde_json::json!({"ifname": name, "mtu": 1400, "addr_info": [{"local": ip, "prefixlen": 24, "scope": "global"}]}),
    );
    links.collect::<serde_json::Value>().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(addresses: &[(&str, &str)]) -> Option<String> {
        let links: Vec<Link> = serde_json::from_str(&example_output(addresses)).unwrap();
        choose(&links, "eth1", "192.168.10.4".parse().ok(), Reach::Segment)
            .map(|address| format!("{} {}", address.interface, address.ip))
    }

    #[test]
    fn the_address_changes_only_when_the_recorded_one_is_gone() {
        assert_eq!(chosen(&[("eth1", "192.168.10.44"), ("eth1", "192.168.10.4")]).unwrap(), "eth1 192.168.10.4");
        assert_eq!(chosen(&[("eth1", "10.0.2.15"), ("br0", "192.168.10.4")]).unwrap(), "br0 192.168.10.4");
        assert_eq!(chosen(&[("eth1", "172.16.0.1"), ("eth1", "192.168.10.44")]).unwrap(), "eth1 192.168.10.44");
    }

    #[test]
    fn no_address_of_another_interface_or_segment_stands_in() {
        assert_eq!(chosen(&[("lo", "192.168.10.100"), ("eth0", "10.0.2.15"), ("eth1", "192.168.11.2")]), None);
    }
}
