//! The three requests to the kernel that the address needs (`rtnetlink(7)`).

use std::io::{self, Read};
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_core::{
    DefaultMessage, DefaultNla, Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkHeader,
    NetlinkMessage, NetlinkPayload,
};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use super::packets::octets;

const AF_NETLINK: i32 = 16;
const RTM_GETLINK: u16 = 18;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
/// Duplicate address detection would delay the address by a second, and find it at a predecessor that was killed.
const IFA_F_NODAD: u8 = 2;
const IFF_LOWER_UP: u32 = 1 << 16;
const ANSWER_BYTES: usize = 32 << 10;

/// Adds the address to an interface, or renews it. The kernel removes it after `lifetime`.
///
/// The machine must not use it as the source of its own connections. In IPv4, it is in no subnet. In IPv6, it is
/// deprecated.
pub fn add(interface: u32, address: IpNet, lifetime: Duration) -> io::Result<()> {
    let valid = lifetime.as_secs() as u32;
    let preferred = if address.addr().is_ipv4() { valid } else { 0 };
    let times = DefaultNla::new(IFA_CACHEINFO, [preferred, valid, 0, 0].map(u32::to_ne_bytes).concat());
    let mut body = describe(interface, address)?;
    [times].emit(&mut body).map_err(io::Error::other)?;
    ask(RTM_NEWADDR, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, body).map(drop)
}

/// Succeeds if the interface doesn't have the address.
pub fn remove(interface: u32, address: IpNet) -> io::Result<()> {
    match ask(RTM_DELADDR, NLM_F_ACK, describe(interface, address)?) {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::ADDRNOTAVAIL | Errno::NODEV)) => Ok(()),
        answer => answer.map(drop),
    }
}

pub fn has_carrier(interface: u32) -> io::Result<bool> {
    // `struct ifinfomsg` has four words. The second is the index, and the third has the flags.
    let link = ask(RTM_GETLINK, 0, [0, interface, 0, 0].map(u32::to_ne_bytes).concat())?;
    let flags = link.as_chunks::<4>().0.get(2).ok_or(io::ErrorKind::InvalidData)?;
    Ok(u32::from_ne_bytes(*flags) & IFF_LOWER_UP != 0)
}

/// `struct ifaddrmsg` and the address, without a prefix. In IPv6, the kernel would add a route for one that expires. In IPv4,
/// the address could become the primary one of the subnet, whose removal takes the machine's own address with it.
fn describe(interface: u32, address: IpNet) -> io::Result<Vec<u8>> {
    let (family, prefix, flags) = match address {
        IpNet::V4(address) => (Domain::IPV4, address.max_prefix_len(), 0),
        IpNet::V6(address) => (Domain::IPV6, address.max_prefix_len(), IFA_F_NODAD),
    };
    let mut body = [[i32::from(family) as u8, prefix, flags, 0], interface.to_ne_bytes()].concat();
    let attributes = [IFA_LOCAL, IFA_ADDRESS].map(|kind| DefaultNla::new(kind, octets(address.addr())));
    attributes.emit(&mut body).map_err(io::Error::other)?;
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
