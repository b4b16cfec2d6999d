//! The network interface in whose subnet the address lies, and who else is on its Ethernet segment.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::net::IpAddr;
use std::os::fd::IntoRawFd;
use std::time::{Duration, Instant};

use etherparse::EtherType;
use ipnet::IpNet;
use parking_lot::Mutex;
use pnet_datalink::{ChannelType, MacAddr, NetworkInterface};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use super::election::{INTERVAL, SILENCE};
use super::heartbeat::{Heard, Heartbeat, Key};
use super::packets::{self, HEARTBEATS, Mac};
use super::{error, holder, netlink};
use crate::server::config::ConfigError;

const FRAME_BYTES: usize = 2048;
const MSG_DONTWAIT: i32 = 0x40;
const PERMISSIONS: &str = "give the process CAP_NET_ADMIN, CAP_NET_RAW, and sockets of AF_NETLINK and AF_PACKET: \
                           docs/virtual-ip.md has the settings for systemd and kubeadm";
/// The machines that a check remembers.
const MAX_SENDERS: usize = 256;

pub struct Segment {
    pub interface: NetworkInterface,
    /// The virtual IP, with the prefix of its subnet.
    pub address: IpNet,
    /// The MAC address of the interface, and the address of this machine in that subnet.
    own: Mutex<(Mac, IpAddr)>,
    /// Receives heartbeats, and sends any frame.
    socket: Socket,
}

/// Explains the failure of a system call.
pub fn failure(action: &str, capability: &str, cause: &io::Error) -> ConfigError {
    match Errno::from_io_error(cause) {
        Some(Errno::PERM | Errno::ACCESS) => error(format!("can't {action} without {capability}"), PERMISSIONS),
        Some(Errno::AFNOSUPPORT) => error(format!("can't {action}: {cause}"), PERMISSIONS),
        _ => error(format!("can't {action}: {cause}"), "check the network interface"),
    }
}

fn no_packets(cause: io::Error) -> ConfigError {
    failure("send and receive Ethernet frames", "CAP_NET_RAW", &cause)
}

/// A socket for the frames of one protocol.
fn packet_socket(interface: &NetworkInterface, protocol: EtherType) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
    // The channel only binds the socket. It closes its copy.
    let config = pnet_datalink::Config {
        channel_type: ChannelType::Layer3(protocol.0),
        promiscuous: false,
        socket_fd: Some(socket.try_clone()?.into_raw_fd()),
        ..Default::default()
    };
    pnet_datalink::channel(interface, config)?;
    socket.set_nonblocking(false)?;
    Ok(socket)
}

/// `None` if no frame arrives until the deadline.
fn receive<'b>(mut socket: &Socket, buffer: &'b mut [u8], deadline: Instant) -> io::Result<Option<&'b [u8]>> {
    // A timeout of 0 is none.
    socket.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))))?;
    match socket.read(buffer) {
        Ok(length) => Ok(Some(&buffer[..length])),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        Err(error) => Err(error),
    }
}

/// An Ethernet interface, and one of its addresses.
type Subnet<'a> = (&'a NetworkInterface, MacAddr, IpNet);

fn subnets(interfaces: &[NetworkInterface]) -> Vec<Subnet<'_>> {
    let ethernets = interfaces.iter().filter(|interface| !interface.is_loopback() && !interface.is_point_to_point());
    ethernets
        .filter_map(|interface| Some((interface, interface.mac.filter(|mac| !mac.is_zero())?)))
        .flat_map(|(interface, mac)| interface.ips.iter().map(move |own| (interface, mac, own)))
        .filter_map(|(interface, mac, own)| Some((interface, mac, IpNet::new(own.ip(), own.prefix()).ok()?)))
        .collect()
}

fn fitting<'a>(subnets: &[Subnet<'a>], address: IpAddr) -> Option<Subnet<'a>> {
    let fitting = subnets.iter().filter(|(.., own)| own.contains(&address) && own.addr() != address);
    fitting.max_by_key(|(.., own)| own.prefix_len()).copied()
}

impl Segment {
    pub fn open(address: IpAddr) -> Result<Segment, ConfigError> {
        // Without permissions, the list of interfaces would just be empty.
        Socket::new(Domain::PACKET, Type::RAW, None).map_err(no_packets)?;
        netlink::has_carrier(1).map_err(|cause| failure("list the network interfaces", "AF_NETLINK", &cause))?;
        let interfaces = pnet_datalink::interfaces();
        let subnets = subnets(&interfaces);
        let Some((interface, mac, own)) = fitting(&subnets, address) else {
            if subnets.iter().any(|(.., own)| own.addr() == address) {
                return Err(error(
                    format!("{address} is in use by this machine"),
                    "choose a free address of its subnet",
                ));
            }
            let known =
                subnets.iter().filter(|(.., own)| !matches!(own.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local()));
            let known: Vec<String> =
                known.take(8).map(|(interface, _, own)| format!("{own} on {}", interface.name)).collect();
            let known = if known.is_empty() { "none".into() } else { known.join(", ") };
            let problem = format!("{address} is in no subnet of this machine's Ethernet interfaces ({known})");
            return Err(error(problem, "choose a free address of the subnet that the replicas share"));
        };
        if address == own.network() || address.is_ipv4() && address == own.broadcast() {
            return Err(error(
                format!("{address} stands for the whole subnet {}", own.trunc()),
                "choose an address within it",
            ));
        }
        Ok(Segment {
            socket: packet_socket(interface, HEARTBEATS).map_err(no_packets)?,
            interface: interface.clone(),
            address: IpNet::new_assert(address, own.prefix_len()),
            own: Mutex::new((mac.octets(), own.addr())),
        })
    }

    pub fn mac(&self) -> Mac {
        self.own.lock().0
    }

    pub fn own(&self) -> IpAddr {
        self.own.lock().1
    }

    /// Returns whether the addresses of the interface have changed. Fails if the subnet has moved, for example to a bridge.
    pub fn refresh(&self) -> Result<bool, ConfigError> {
        let interfaces = pnet_datalink::interfaces();
        // A DHCP client may remove the machine's address for a moment.
        let Some((interface, mac, own)) = fitting(&subnets(&interfaces), self.address.addr()) else { return Ok(false) };
        if interface.index != self.interface.index {
            let problem = format!("its subnet has moved from {} to {}", self.interface.name, interface.name);
            return Err(error(problem, "nothing is needed, the replica follows it"));
        }
        let own = (mac.octets(), own.addr());
        Ok(std::mem::replace(&mut *self.own.lock(), own) != own)
    }

    /// A frame may be lost, as it may on the wire.
    pub fn send(&self, frame: &[u8]) -> Result<(), ConfigError> {
        match self.socket.send_with_flags(frame, MSG_DONTWAIT) {
            Err(cause) if !matches!(Errno::from_io_error(&cause), Some(Errno::AGAIN | Errno::NOBUFS)) => {
                Err(no_packets(cause))
            }
            _ => Ok(()),
        }
    }

    /// The next frame with the type of heartbeats, and its sender.
    pub fn receive(&self, key: &Key, deadline: Instant) -> Result<Option<(Mac, Heard)>, ConfigError> {
        let mut buffer = [0; FRAME_BYTES];
        let frame = receive(&self.socket, &mut buffer, deadline).map_err(no_packets)?;
        Ok(frame.and_then(packets::open).map(|(sender, payload)| (sender, Heartbeat::decode(payload, key))))
    }

    /// Asks the segment whether another machine has the address.
    pub fn find_user(&self) -> Result<Option<Mac>, ConfigError> {
        let (address, mut buffer) = (self.address.addr(), [0; FRAME_BYTES]);
        let protocol = if address.is_ipv4() { EtherType::ARP } else { EtherType::IPV6 };
        let answers = packet_socket(&self.interface, protocol).map_err(no_packets)?;
        if address.is_ipv6() {
            answers.attach_filter(&packets::only_icmpv6()).map_err(no_packets)?;
        }
        // Linux answers on each interface for the addresses of all.
        let own: Vec<Mac> = pnet_datalink::interfaces().iter().filter_map(|one| Some(one.mac?.octets())).collect();
        for _ in 0..3 {
            self.send(&packets::probe(self.mac(), self.own(), address))?;
            let end = Instant::now() + INTERVAL;
            while Instant::now() < end {
                let frame = receive(&answers, &mut buffer, end).map_err(no_packets)?;
                if let Some(user) =
                    frame.and_then(|frame| packets::owner(frame, address)).filter(|user| !own.contains(user))
                {
                    return Ok(Some(user));
                }
            }
        }
        Ok(None)
    }

    pub fn in_use(&self, user: Mac) -> ConfigError {
        let (address, user, name) = (self.address.addr(), MacAddr::from(user), &self.interface.name);
        let problem = format!("{address} is in use by {user} on {name}, which is no replica of this cluster");
        error(
            problem,
            "choose a free address, or stop what has it, such as keepalived or another cluster. A reinstalled member needs --join",
        )
    }

    /// Fails if this process can't add the address, or if anything but a replica with this key has it.
    pub fn check(&self, key: &Key, has_data: bool) -> Result<(), ConfigError> {
        // No interface has this index. The kernel checks the permission first.
        netlink::remove(i32::MAX as u32, self.address)
            .map_err(|cause| failure("add an address", "CAP_NET_ADMIN", &cause))?;
        // The address stays for a moment on this or another machine whose replica was killed.
        let end = Instant::now() + 2 * holder::LIFETIME;
        let mut senders = BTreeSet::new();
        loop {
            let is_here =
                |interface: &NetworkInterface| interface.ips.iter().any(|own| own.ip() == self.address.addr());
            let here = pnet_datalink::interfaces().into_iter().find(is_here);
            let user = self.find_user()?;
            if here.is_none() && user.is_none() {
                return Ok(());
            }
            let listened = Instant::now() + SILENCE;
            while Instant::now() < listened {
                match self.receive(key, listened)? {
                    // The cluster has the address, so this replica does no harm by running.
                    Some((_, Heard::Authentic(heard)))
                        if heard.address.ip() == self.address.addr()
                            && heard.claim.epoch.is_some()
                            && here.is_none() =>
                    {
                        return Ok(());
                    }
                    Some((sender, Heard::Foreign)) if senders.len() < MAX_SENDERS => senders.extend([sender]),
                    _ => {}
                }
            }
            match (here, user) {
                _ if Instant::now() < end => {}
                (Some(interface), _) => {
                    let problem = format!("{} is in use by this machine, on {}", self.address.addr(), interface.name);
                    return Err(error(problem, "choose a free address, or stop what has added it"));
                }
                // It may be a replica of this cluster while the shared key is being replaced, and need this one for a quorum.
                (None, Some(user)) if has_data && senders.contains(&user) => return Ok(()),
                (None, user) => return user.map_or(Ok(()), |user| Err(self.in_use(user))),
            }
        }
    }
}
