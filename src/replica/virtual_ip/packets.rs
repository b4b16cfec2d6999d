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

pub fn broadcast(source: Mac, payload: &[u8]) -> Vec<u8> {
    [&Ethernet2Header { source, destination: BROADCAST, ether_type: HEARTBEATS }.to_bytes(), payload].concat()
}

/// The sender and the payload of a frame.
pub fn open(frame: &[u8]) -> Option<(Mac, &[u8])> {
    Ethernet2Header::from_slice(frame).ok().map(|(header, payload)| (header.source, payload))
}

/// Tells all neighbours that the address is at `mac` now (RFC 5227, RFC 4861 7.2.6).
pub fn announcement(mac: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp(mac, address.octets(), address.octets()),
        IpAddr::V6(address) => {
            let header = NeighborAdvertisementHeader { router: false, solicited: false, r#override: true };
            // The option "target link-layer address", of 8 bytes.
            let body = [&address.octets()[..], &[2, 1], &mac].concat();
            let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
            icmpv6(mac, address, all_nodes, Icmpv6Type::NeighborAdvertisement(header), &body)
        }
    }
}

/// Asks who has the address, on behalf of `own`. It changes nobody's entry for the address. In IPv6, a question without a
/// sender would make a machine that is just adding the address give it up.
pub fn probe(mac: Mac, own: IpAddr, address: IpAddr) -> Vec<u8> {
    match (own, address) {
        (IpAddr::V6(own), IpAddr::V6(address)) => {
            let [.., high, low] = address.segments();
            let solicited = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low);
            // The option "source link-layer address".
            icmpv6(
                mac,
                own,
                solicited,
                Icmpv6Type::NeighborSolicitation,
                &[&address.octets()[..], &[1, 1], &mac].concat(),
            )
        }
        (_, IpAddr::V4(address)) => arp(mac, [0; 4], address.octets()),
        (IpAddr::V4(_), IpAddr::V6(_)) => Vec::new(),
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
    open(frame).filter(|_| claimed == octets(address)).map(|(sender, _)| sender)
}

fn arp(mac: Mac, sender_ipv4: [u8; 4], target_ipv4: [u8; 4]) -> Vec<u8> {
    let operation = ArpOperation::REQUEST;
    let packet = ArpEthIpv4Packet { operation, sender_mac: mac, sender_ipv4, target_mac: [0; 6], target_ipv4 };
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(mac, BROADCAST).arp(packet.into()).write_to_vec(&mut frame).expect("a short packet");
    frame
}

fn icmpv6(mac: Mac, from: Ipv6Addr, group: Ipv6Addr, kind: Icmpv6Type, body: &[u8]) -> Vec<u8> {
    let [.., a, b, c, d] = group.octets();
    let headers = PacketBuilder::ethernet2(mac, [0x33, 0x33, a, b, c, d]).ipv6(from.octets(), group.octets(), HOPS);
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

/// A filter for a listening socket that drops attempts to connect to `address`. It sees a packet from its TCP header on.
pub fn without_connection_attempts(address: IpAddr) -> Vec<SockFilter> {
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
        let to_accept = 3 * (tests.len() - 1 - index) as u8 + 1;
        program.push(SockFilter::new(load, 0, 0, offset));
        program.push(SockFilter::new(AND, 0, 0, mask));
        program.push(SockFilter::new(JUMP_IF_EQUAL, 0, to_accept, value));
    }
    program.extend([SockFilter::new(RETURN, 0, 0, 0), SockFilter::new(RETURN, 0, 0, u32::MAX)]);
    program
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_announcement_names_an_owner() {
        for addresses in [["192.0.2.1", "192.0.2.100"], ["2001:db8::1", "2001:db8::100"]] {
            let ([own, address], mac) = (addresses.map(|text| text.parse().unwrap()), [2; 6]);
            let frame = announcement(mac, address);
            assert_eq!([address, own].map(|address| owner(&frame, address)), [Some(mac), None]);
            assert!((0..frame.len()).all(|length| owner(&frame[..length], address).is_none()));
            assert_eq!(owner(&probe(mac, own, address), address), None);
        }
    }
}
