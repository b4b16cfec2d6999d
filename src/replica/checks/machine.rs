//! The names and addresses of this machine. They come from `/proc`, because the service's sandbox forbids netlink sockets.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};

use kontiki_operations::status::off_site::Host;
use kontiki_server::config::{Config, hostname};

/// The most interface addresses of each IP family in a report. With IPVS, a machine has the address of every Service.
const MAX_ADDRESSES: usize = 512;

/// The names and addresses at which this machine may be reached. Blocks on DNS if the peer address is a name.
pub(super) fn this_machine(config: &Config) -> Host {
    let mut machine = Host::default();
    machine.add_authority(config.cluster.peer_address.as_deref().unwrap_or_default());
    resolve(&mut machine);

    machine.names.extend(hostname());
    machine.addresses.insert(config.advertise.ip());
    machine.addresses.extend(&config.virtual_ips);
    for family in [ipv4_addresses(), ipv6_addresses()].into_iter().flatten() {
        machine.addresses.extend(family.into_iter().take(MAX_ADDRESSES));
    }
    machine
}

/// Adds the addresses of the host's names. A name that can't be resolved adds none.
pub(super) fn resolve(host: &mut Host) {
    let found = host.names.iter().filter_map(|name| (name.as_str(), 0).to_socket_addrs().ok()).flatten();
    host.addresses.extend(found.map(|address| address.ip().to_canonical()));
}

/// Whether this machine has an address. `None` if the kernel's tables can't be read.
pub(super) fn is_local_address(address: &IpAddr) -> Option<bool> {
    let family = if address.is_ipv4() { ipv4_addresses() } else { ipv6_addresses() };
    Some(family?.contains(address))
}

fn ipv4_addresses() -> Option<BTreeSet<IpAddr>> {
    // Each address is a leaf line such as `|-- 10.0.0.5`, followed by its routes. A local address has `/32 host LOCAL`.
    let routes = fs::read_to_string("/proc/self/net/fib_trie").ok()?;
    let local = routes.split("-- ").filter(|leaf| leaf.contains("/32 host LOCAL"));
    Some(local.filter_map(|leaf| leaf.lines().next()?.parse().ok()).collect())
}

fn ipv6_addresses() -> Option<BTreeSet<IpAddr>> {
    let table = fs::read_to_string("/proc/self/net/if_inet6").ok()?;
    let numbers = table.lines().filter_map(|line| u128::from_str_radix(line.split(' ').next()?, 16).ok());
    Some(numbers.map(|bits| Ipv6Addr::from_bits(bits).into()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_has_loopback_and_no_address_for_documentation() {
        assert_eq!(
            [[127, 0, 0, 1], [198, 51, 100, 77]].map(|address| is_local_address(&address.into())),
            [Some(true), Some(false)]
        );
    }
}
