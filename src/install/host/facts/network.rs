//! A machine's IPv4 addresses, routes and listening ports, as `ip` and `ss` print them.

use std::cmp::Reverse;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use ipnet::Ipv4Net;
use kontiki_api::object::Fields;
use serde_json::Value;

use crate::node::ROUTE_PROTOCOL;

/// Shorter prefixes are pieces of a default route, such as the two halves that a VPN adds.
const MIN_NETWORK_PREFIX_LENGTH: u8 = 8;

#[derive(Debug, Clone, Default)]
pub struct Network {
    pub addresses: Vec<LocalAddress>,
    /// From all routing tables, because VPNs use their own.
    pub routes: Vec<Route>,
    pub name_servers: Vec<Ipv4Addr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAddress {
    pub interface: String,
    pub ip: Ipv4Addr,
    pub network: Ipv4Net,
    /// Whether the address expires, like a DHCP lease.
    pub is_dynamic: bool,
    pub is_ethernet: bool,
    /// Whether the interface is up and has a carrier.
    pub is_connected: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Route {
    pub destination: Ipv4Net,
    /// `None` for a route that discards packets.
    pub interface: Option<String>,
    pub gateway: Option<Ipv4Addr>,
    pub source: Option<Ipv4Addr>,
    pub metric: i64,
    pub is_in_other_table: bool,
    /// Whether our pod network added the route.
    pub is_ours: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// `None` for all addresses.
    pub address: Option<IpAddr>,
    pub port: u16,
    /// The kernel keeps only the first 15 bytes of the name.
    pub process: Option<String>,
}

impl Network {
    pub fn address(&self, ip: Ipv4Addr) -> Option<&LocalAddress> {
        self.addresses.iter().find(|address| address.ip == ip)
    }

    /// The most specific route that leads to `ip`.
    pub fn route_to(&self, ip: Ipv4Addr) -> Option<&Route> {
        let routes = self.routes.iter().filter(|route| route.interface.is_some() && route.destination.contains(&ip));
        routes.min_by_key(|route| (Reverse(route.destination.prefix_len()), route.is_in_other_table, route.metric))
    }

    /// The default routes, best first.
    pub fn default_routes(&self) -> Vec<&Route> {
        let mut routes: Vec<&Route> = self.routes.iter().filter(|route| route.destination.prefix_len() == 0).collect();
        routes.sort_by_key(|route| (route.is_in_other_table, route.metric));
        routes
    }
}

impl Route {
    pub fn is_catch_all(&self) -> bool {
        self.destination.prefix_len() < MIN_NETWORK_PREFIX_LENGTH
    }
}

impl fmt::Display for LocalAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{} on {}", self.ip, self.network.prefix_len(), self.interface)
    }
}

pub fn overlaps(left: Ipv4Net, right: Ipv4Net) -> bool {
    left.contains(&right) || right.contains(&left)
}

/// Parses a CIDR or a single address.
pub fn parse_network(text: &str) -> Option<Ipv4Net> {
    text.parse().ok().or_else(|| text.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))
}

/// Parses `ip -json -details -4 address`. Leaves out loopback addresses.
pub fn parse_addresses(json: &str) -> Result<Vec<LocalAddress>> {
    let links: Vec<Value> = serde_json::from_str(json)?;
    let addresses = links
        .iter()
        .flat_map(|link| link.list_at(&["addr_info"]).iter().filter_map(move |entry| parse_address(link, entry)));
    Ok(addresses.filter(|address| !address.ip.is_loopback()).collect())
}

fn parse_address(link: &Value, entry: &Value) -> Option<LocalAddress> {
    let ip = entry.text_at(&["local"]).parse().ok()?;
    let prefix_length = entry.int_at(&["prefixlen"])?.try_into().ok()?;
    Some(LocalAddress {
        interface: link.text_at(&["ifname"]).into(),
        ip,
        network: Ipv4Net::new(ip, prefix_length).ok()?.trunc(),
        is_dynamic: entry["dynamic"] == true,
        is_ethernet: link["link_type"] == "ether",
        is_connected: link.list_at(&["flags"]).iter().any(|flag| flag == "LOWER_UP"),
    })
}

/// Parses `ip -json -4 route show table all`.
pub fn parse_routes(json: &str) -> Result<Vec<Route>> {
    let routes: Vec<Value> = serde_json::from_str(json)?;
    Ok(routes.iter().filter_map(parse_route).collect())
}

fn parse_route(route: &Value) -> Option<Route> {
    if matches!(route.text_at(&["type"]), "local" | "broadcast" | "multicast" | "throw") {
        return None;
    }

    let hop = route.list_at(&["nexthops"]).first().unwrap_or(route);
    Some(Route {
        destination: match route.text_at(&["dst"]) {
            "default" => Ipv4Net::default(),
            network => parse_network(network)?,
        },
        interface: hop["dev"].as_str().map(str::to_owned),
        gateway: hop.text_at(&["gateway"]).parse().ok(),
        source: route.text_at(&["prefsrc"]).parse().ok(),
        metric: route.int_at(&["metric"]).unwrap_or(0),
        is_in_other_table: !matches!(route.text_at(&["table"]), "" | "main"),
        is_ours: route["protocol"] == ROUTE_PROTOCOL,
    })
}

/// Parses `ss -Hltnp`.
pub fn parse_listeners(text: &str) -> Vec<Listener> {
    text.lines().filter_map(parse_listener).collect()
}

fn parse_listener(line: &str) -> Option<Listener> {
    let (host, port) = line.split_whitespace().nth(3)?.rsplit_once(':')?;
    // A socket that is bound to an interface has the suffix `%name`.
    let address = host.split('%').next()?.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    Some(Listener {
        address: address.filter(|address| !address.is_unspecified()).map(|address| address.to_canonical()),
        port: port.parse().ok()?,
        process: line.split('"').nth(1).map(str::to_owned),
    })
}

/// The values of all lines in a `resolv.conf` that begin with `keyword`.
pub fn resolver_values<'a>(resolv_conf: &'a str, keyword: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = resolv_conf.lines().filter_map(|line| line.split(['#', ';']).next()).map(str::split_whitespace);
    lines.filter_map(move |mut words| (words.next() == Some(keyword)).then_some(words)).flatten()
}

pub fn parse_name_servers(resolv_conf: &str) -> Vec<Ipv4Addr> {
    resolver_values(resolv_conf, "nameserver").filter_map(|address| address.parse().ok()).collect()
}
