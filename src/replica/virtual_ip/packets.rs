//! The packets that concern the address, in IPv4 and IPv6.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, EtherType, Ethernet2Header, Icmpv6Type, NetSlice, PacketBuilder, SlicedPacket,
    TransportSlice,
};
use socket2::SockFilter;

pub type Mac = [u8; 6];

/// The EtherType that IEEE 802 leaves to local protocols.
pub const HEARTBEATS: EtherType = EtherType(0x88b5);
const BROADCAST: Mac = [0xff; 6];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Neighbour discovery accepts no other hop limit.
const HOPS: u8 = 255;
// Instructions of classic BPF.
const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

pub fn from_octets(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

pub fn broadcast(source: Mac, payload: &[u8]) -> Vec<u8> {
    [&Ethernet2Header { source, destination: BROADCAST, ether_type: HEARTBEATS }.to_bytes(), payload].concat()
}

/// The sender of a frame, the bytes that may be a heartbeat, and whether these are in a [`probe`].
pub fn open(frame: &[u8]) -> Option<(Mac, &[u8], bool)> {
    let (header, payload) = Ethernet2Header::from_slice(frame).ok()?;
    let start = match header.ether_type {
        EtherType::ARP => 28,
        // The headers of IPv6 and ICMPv6, the target, an option, and the head of the next.
        EtherType::IPV6 => 40 + 8 + 16 + 8 + 2,
        _ => 0,
    };
    Some((header.source, payload.get(start..)?, start > 0))
}

/// The group that gets the questions for an address.
pub fn solicited(address: Ipv6Addr) -> Ipv6Addr {
    let [.., high, low] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low)
}

/// Tells all neighbours that the address is at `mac` now (RFC 5227 2.3, RFC 4861 7.2.6).
pub fn announcement(mac: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp(ArpOperation::REQUEST, (mac, address.octets()), (BROADCAST, address.octets())),
        IpAddr::V6(address) => advertisement(mac, address, None),
    }
}

/// The answer to a frame that asks for the address (RFC 826, RFC 4861 7.2.4). For one on `lo`, the kernel answers only
/// in IPv4, and only without `arp_ignore`.
pub fn answer(frame: &[u8], mac: Mac, address: IpAddr) -> Option<Vec<u8>> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    match (address, packet.net?, packet.transport) {
        (IpAddr::V4(address), NetSlice::Arp(asked), _) => {
            let to = (asked.sender_hw_addr().try_into().ok()?, asked.sender_protocol_addr().try_into().ok()?);
            let is_asked =
                asked.operation() == ArpOperation::REQUEST && asked.target_protocol_addr() == address.octets();
            (is_asked && to.1 != address.octets()).then(|| arp(ArpOperation::REPLY, (mac, address.octets()), to))
        }
        (IpAddr::V6(address), NetSlice::Ipv6(ip), Some(TransportSlice::Icmpv6(icmp))) => {
            let is_asked =
                icmp.icmp_type() == Icmpv6Type::NeighborSolicitation && icmp.payload().starts_with(&address.octets());
            // A machine that is about to add the address asks without one (RFC 4862 5.4.2).
            let to = Some((*frame.get(6..)?.first_chunk()?, ip.header().source_addr()))
                .filter(|(_, ip)| !ip.is_unspecified());
            (is_asked && ip.header().hop_limit() == HOPS).then(|| advertisement(mac, address, to))
        }
        _ => None,
    }
}

/// Asks who has the address, and changes nobody's entry for it. Receivers skip the heartbeat: it is padding in ARP, and an
/// experimental option in NDP (RFC 4727), where all nodes get it.
///
/// An IPv4 probe with a heartbeat has no sender (RFC 5227 2.1.1). In IPv6, that would make a machine that is just adding the
/// address give it up.
pub fn probe(mac: Mac, own: IpAddr, address: IpAddr, heartbeat: &[u8]) -> Vec<u8> {
    match (own, address) {
        (IpAddr::V4(own), IpAddr::V4(address)) => {
            let own = if heartbeat.is_empty() { own.octets() } else { [0; 4] };
            [&arp(ArpOperation::REQUEST, (mac, own), (BROADCAST, address.octets())), heartbeat].concat()
        }
        (IpAddr::V6(own), IpAddr::V6(address)) => {
            // The option "source link-layer address". Lengths count 8 bytes.
            let (mut body, mut group) = ([&address.octets()[..], &[1, 1], &mac].concat(), solicited(address));
            if !heartbeat.is_empty() {
                body.extend([&[253, (heartbeat.len() + 2).div_ceil(8) as u8], heartbeat].concat());
                body.resize(body.len().next_multiple_of(8), 0);
                group = ALL_NODES;
            }
            icmpv6((mac, own), multicast(group), Icmpv6Type::NeighborSolicitation, &body)
        }
        _ => Vec::new(),
    }
}

/// The sender of a frame that says that it has the address.
pub fn owner(frame: &[u8], address: IpAddr) -> Option<Mac> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let claimed = match (&packet.net, &packet.transport) {
        (Some(NetSlice::Arp(arp)), _) => arp.sender_protocol_addr(),
        (_, Some(TransportSlice::Icmpv6(icmp))) if matches!(icmp.icmp_type(), Icmpv6Type::NeighborAdvertisement(_)) => {
            icmp.payload().get(..16)?
        }
        _ => return None,
    };
    Some(Ethernet2Header::from_slice(frame).ok()?.0.source).filter(|_| claimed == octets(address))
}

fn arp(
    operation: ArpOperation,
    (sender_mac, sender_ipv4): (Mac, [u8; 4]),
    (to, target_ipv4): (Mac, [u8; 4]),
) -> Vec<u8> {
    let target_mac = if to == BROADCAST { [0; 6] } else { to };
    let packet = ArpEthIpv4Packet { operation, sender_mac, sender_ipv4, target_mac, target_ipv4 };
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(sender_mac, to).arp(packet.into()).write_to_vec(&mut frame).expect("a short packet");
    frame
}

fn advertisement(mac: Mac, address: Ipv6Addr, to: Option<(Mac, Ipv6Addr)>) -> Vec<u8> {
    let header = NeighborAdvertisementHeader { router: false, solicited: to.is_some(), r#override: true };
    // The option "target link-layer address", of 8 bytes.
    let body = [&address.octets()[..], &[2, 1], &mac].concat();
    icmpv6((mac, address), to.unwrap_or(multicast(ALL_NODES)), Icmpv6Type::NeighborAdvertisement(header), &body)
}

fn multicast(group: Ipv6Addr) -> (Mac, Ipv6Addr) {
    let [.., a, b, c, d] = group.octets();
    ([0x33, 0x33, a, b, c, d], group)
}

fn icmpv6(from: (Mac, Ipv6Addr), to: (Mac, Ipv6Addr), kind: Icmpv6Type, body: &[u8]) -> Vec<u8> {
    let headers = PacketBuilder::ethernet2(from.0, to.0).ipv6(from.1.octets(), to.1.octets(), HOPS);
    let mut frame = Vec::new();
    headers.icmpv6(kind).write_to_vec(&mut frame, body).expect("a short packet");
    frame
}

/// Two IP packets that make a client acknowledge its connection to `server`. The kernel of a new holder doesn't know that
/// connection, and answers with a reset that has the right sequence number.
///
/// The first is a SYN, after which a stateful firewall on this machine expects the client's answer. Its checksum is wrong,
/// so that it has no other effect.
///
/// The second is a SYN-ACK, which a client answers whatever its numbers are (RFC 5961, 4.2). Linux's connection tracking lets that
/// pass, too. It may find a plain ACK with wrong numbers invalid, and would then not translate it for a pod.
pub fn tickle(server: SocketAddr, client: SocketAddr) -> Option<[Vec<u8>; 2]> {
    let syn = || {
        let headers = match (server.ip(), client.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), HOPS),
            (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), HOPS),
            _ => return None,
        };
        Some(headers.tcp(server.port(), client.port(), 0, 1024).syn())
    };
    let (mut first, mut second) = (Vec::new(), Vec::new());
    syn()?.write_to_vec(&mut first, &[]).ok()?;
    // The checksum is followed only by the urgent pointer.
    *first.iter_mut().nth_back(2)? ^= 1;
    syn()?.ack(0).write_to_vec(&mut second, &[]).ok()?;
    Some([first, second])
}

/// A filter for a socket of IPv6 frames, which keeps the traffic of the API out of it.
pub fn only_icmpv6() -> [SockFilter; 4] {
    const NEXT_HEADER: u32 = 20;
    const ICMPV6: u32 = 58;
    [
        SockFilter::new(LOAD_BYTE, 0, 0, NEXT_HEADER),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, ICMPV6),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

/// A filter for a listening socket that drops attempts to connect to these addresses.
pub fn without_connection_attempts(addresses: impl Iterator<Item = IpAddr>) -> Vec<SockFilter> {
    addresses.flat_map(drop_attempts).chain([SockFilter::new(RETURN, 0, 0, u32::MAX)]).collect()
}

/// It sees a packet from its TCP header on.
fn drop_attempts(address: IpAddr) -> Vec<SockFilter> {
    /// `SKF_NET_OFF`
    const IP_HEADER: u32 = -0x10_0000_i32 as u32;
    let (version, destination) = if address.is_ipv4() { (0x40, 16) } else { (0x60, 24) };
    // As load, offset, mask and value: SYN without ACK, the version of IP, and the words of the destination.
    let mut tests = vec![(LOAD_BYTE, 13, 0x12, 0x02), (LOAD_BYTE, IP_HEADER, 0xf0, version)];
    for (word, offset) in octets(address).as_chunks::<4>().0.iter().zip((destination..).step_by(4)) {
        tests.push((LOAD_WORD, IP_HEADER + offset, u32::MAX, u32::from_be_bytes(*word)));
    }
    let mut program = Vec::new();
    for (index, (load, offset, mask, value)) in tests.iter().copied().enumerate() {
        let to_end = 3 * (tests.len() - 1 - index) as u8 + 1;
        program.push(SockFilter::new(load, 0, 0, offset));
        program.push(SockFilter::new(AND, 0, 0, mask));
        program.push(SockFilter::new(JUMP_IF_EQUAL, 0, to_end, value));
    }
    program.push(SockFilter::new(RETURN, 0, 0, 0));
    program
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_announcement_or_answer_names_an_owner() {
        for addresses in [["192.0.2.1", "192.0.2.100"], ["2001:db8::1", "2001:db8::100"]] {
            let ([own, address], mac) = (addresses.map(|text| text.parse().unwrap()), [2; 6]);
            let frame = announcement(mac, address);
            assert_eq!([address, own].map(|address| owner(&frame, address)), [Some(mac), None]);
            assert!((0..frame.len()).all(|length| owner(&frame[..length], address).is_none()));
            let asked = probe(mac, own, address, b"heartbeat");
            assert!(open(&asked).is_some_and(|(_, payload, is_probe)| is_probe && payload.starts_with(b"heartbeat")));
            assert_eq!(
                [owner(&asked, address), owner(&answer(&asked, [4; 6], address).unwrap(), address)],
                [None, Some([4; 6])]
            );
            assert_eq!([answer(&asked, mac, own), answer(&frame, mac, address)], [None, None]);
        }
    }
}
