//! The three requests to the kernel that the address needs (`rtnetlink(7)`).

use std::io::{self, Read};
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{
    DefaultMessage, DefaultNla, Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkHeader,
    NetlinkMessage, NetlinkPayload,
};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use super::packets::{from_octets, octets};

/// The index of `lo`.
pub const LOOPBACK: u32 = 1;
const AF_NETLINK: i32 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_GETROUTE: u16 = 26;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const IFA_FLAGS: u16 = 8;
const IFA_F_NOPREFIXROUTE: u32 = 0x200;
const RT_SCOPE_HOST: u8 = 254;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const ANSWER_BYTES: usize = 32 << 10;

/// Adds the address to `lo`, or renews it. The kernel removes it after `lifetime`.
///
/// On the Ethernet interface it could be the first address, which the kubelet takes for the node's own. Nor must it be the
/// source of the machine's connections: in IPv6 it is deprecated, and in IPv4 it has the scope of the host, without which
/// it would be the source on interfaces that have no address, such as those of Calico's pods.
pub fn add(address: IpAddr, lifetime: Duration) -> io::Result<()> {
    let valid = lifetime.as_secs() as u32;
    let preferred = if address.is_ipv4() { valid } else { 0 };
    let times = DefaultNla::new(IFA_CACHEINFO, [preferred, valid, 0, 0].map(u32::to_ne_bytes).concat());
    let flags = DefaultNla::new(IFA_FLAGS, IFA_F_NOPREFIXROUTE.to_ne_bytes().to_vec());
    let mut body = describe(LOOPBACK, address)?;
    [times, flags].emit(&mut body).map_err(io::Error::other)?;
    ask(RTM_NEWADDR, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, body).map(drop)
}

/// Succeeds if the interface doesn't have the address.
pub fn remove(interface: u32, address: IpAddr) -> io::Result<()> {
    match ask(RTM_DELADDR, NLM_F_ACK, describe(interface, address)?) {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::ADDRNOTAVAIL | Errno::NODEV)) => Ok(()),
        answer => answer.map(drop),
    }
}

/// The interface and the router for packets to an address, if there is a route.
pub fn route(to: IpAddr) -> Option<(u32, Option<IpAddr>)> {
    // `struct rtmsg` has 12 bytes, and each attribute begins with its length and its type.
    let mut body = [&family_and_bits(to)[..], &[0; 10]].concat();
    [DefaultNla::new(RTA_DST, octets(to))].emit(&mut body).ok()?;
    let answer = ask(RTM_GETROUTE, 0, body).ok()?;
    let (mut rest, mut interface, mut router) = (answer.get(12..)?, None, None);
    while let Some(&[a, b, c, d]) = rest.first_chunk() {
        let length = usize::from(u16::from_ne_bytes([a, b]));
        match (u16::from_ne_bytes([c, d]), rest.get(4..length)?) {
            (RTA_OIF, value) => interface = value.try_into().ok().map(u32::from_ne_bytes),
            (RTA_GATEWAY, value) => router = from_octets(value),
            _ => {}
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some((interface?, router))
}

fn family_and_bits(address: IpAddr) -> [u8; 2] {
    if address.is_ipv4() { [i32::from(Domain::IPV4) as u8, 32] } else { [i32::from(Domain::IPV6) as u8, 128] }
}

/// `struct ifaddrmsg` and the address.
fn describe(interface: u32, address: IpAddr) -> io::Result<Vec<u8>> {
    let mut body = [&family_and_bits(address)[..], &[0, RT_SCOPE_HOST], &interface.to_ne_bytes()].concat();
    [DefaultNla::new(IFA_LOCAL, octets(address))].emit(&mut body).map_err(io::Error::other)?;
    Ok(body)
}

/// Returns the body of the answer.
fn ask(kind: u16, flags: u16, body: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut bytes = Vec::new();
    let request = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(DefaultMessage::new(kind, body)));
    request.emit(&mut bytes).map_err(io::Error::other)?;
    let mut socket = Socket::new(AF_NETLINK.into(), Type::RAW, None)?;
    // The kernel has answered when this call returns.
    socket.send(&bytes)?;
    bytes.resize(ANSWER_BYTES, 0);
    let length = socket.read(&mut bytes)?;
    match NetlinkMessage::<DefaultMessage>::deserialize(&bytes[..length]).map_err(io::Error::other)?.payload {
        NetlinkPayload::InnerMessage(answer) => Ok(answer.payload().into()),
        NetlinkPayload::Error(error) if !error.is_ack() => Err(error.to_io()),
        _ => Ok(Vec::new()),
    }
}
