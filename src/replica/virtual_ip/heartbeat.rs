//! The message that each replica broadcasts on the segment: its [`Opinion`], and from the holder a part of its clients.
//!
//! A frame has the length of the message, the message in protobuf, and an HMAC. The key is derived from a secret of the
//! cluster, so that no other machine counts as a replica.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use aws_lc_rs::hmac;
use prost::Message;

use super::copies::Standing;
use super::election::{Claim, Opinion, Rank};
use super::packets::{self, from_octets, octets};

/// The clients in one heartbeat. With IPv6 addresses, it then has about 1,200 bytes.
pub const MAX_CLIENTS: usize = 48;
pub const MAX_MISSES: usize = 8;
/// Tells heartbeats from other uses of the EtherType.
const MAGIC: &[u8] = b"kontiki";
const TAG_BYTES: usize = 32;
const RANKS: [Rank; 5] = [Rank::Out, Rank::Starting, Rank::Stale, Rank::Blocked, Rank::Ready];

pub struct Key(hmac::Key);

impl Key {
    pub fn new(secret: &str) -> Key {
        // Copies of a PEM file may differ in their line ends.
        let secret: String = secret.split_whitespace().collect();
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), b"kontiki virtual IP");
        Key(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Heartbeat {
    pub standing: Standing,
    /// A random number, which tells a clone from an echo.
    pub process: u64,
    /// The virtual IP, and the port of the sender's API.
    pub address: SocketAddr,
    pub opinion: Opinion,
    /// The address of the sender's machine on the segment.
    pub own: IpAddr,
    /// The sender asks the holder for a heartbeat.
    pub calls: bool,
    /// Counts the times that the sender has listed all of its clients.
    pub round: u64,
    pub clients: Vec<SocketAddr>,
}

/// The release 97697ffe knows the first nine fields.
#[derive(Message)]
struct Wire {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(bytes = "vec", tag = "2")]
    address: Vec<u8>,
    #[prost(fixed64, tag = "3")]
    id: u64,
    #[prost(uint32, tag = "4")]
    rank: u32,
    #[prost(uint64, optional, tag = "5")]
    epoch: Option<u64>,
    #[prost(uint64, tag = "6")]
    round: u64,
    #[prost(bytes = "vec", repeated, tag = "7")]
    clients: Vec<Vec<u8>>,
    #[prost(bytes = "vec", tag = "8")]
    own: Vec<u8>,
    #[prost(fixed64, repeated, tag = "9")]
    misses: Vec<u64>,
    /// The rank, the epoch and the id of a holder.
    #[prost(uint64, repeated, tag = "10")]
    sees: Vec<u64>,
    #[prost(bool, tag = "11")]
    has_router: bool,
    #[prost(bool, tag = "12")]
    calls: bool,
    #[prost(fixed64, tag = "13")]
    process: u64,
    #[prost(uint64, optional, tag = "14")]
    revision: Option<u64>,
    #[prost(uint64, optional, tag = "15")]
    quorum_millis: Option<u64>,
}

fn pack(address: &SocketAddr) -> Vec<u8> {
    [octets(address.ip()), address.port().to_be_bytes().into()].concat()
}

fn unpack(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = bytes.split_last_chunk::<2>()?;
    Some(SocketAddr::new(from_octets(ip)?, u16::from_be_bytes(*port)))
}

fn seal(message: &[u8], key: &Key) -> Vec<u8> {
    [MAGIC, &(message.len() as u16).to_be_bytes(), message, hmac::sign(&key.0, message).as_ref()].concat()
}

impl Heartbeat {
    pub fn encode(&self, key: &Key) -> Vec<u8> {
        let Opinion { claim, sees, has_router, misses } = self.opinion.clone();
        let wire = Wire {
            cluster: self.standing.cluster,
            address: pack(&self.address),
            id: claim.id,
            rank: claim.rank as u32,
            epoch: claim.epoch,
            round: self.round,
            clients: self.clients.iter().map(pack).collect(),
            own: octets(self.own),
            misses,
            sees: sees.iter().flat_map(|sees| [sees.rank as u64, sees.epoch.unwrap_or(0), sees.id]).collect(),
            has_router,
            calls: self.calls,
            process: self.process,
            revision: self.standing.revision,
            quorum_millis: self.standing.quorum_for.map(|time| time.as_millis() as u64),
        };
        seal(&wire.encode_to_vec(), key)
    }

    /// Nothing is decoded before it is authenticated. Ethernet may have padded the frame.
    pub fn decode(bytes: &[u8], key: &Key) -> Option<Heartbeat> {
        let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<2>()?;
        let (message, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        hmac::verify(&key.0, message, rest.get(..TAG_BYTES)?).ok()?;
        let wire = Wire::decode(message).ok()?;
        let read = |rank: u64, epoch, id| Some(Claim { rank: *RANKS.get(rank as usize)?, epoch, id });
        let claim = read(wire.rank.into(), wire.epoch, wire.id)?;
        let sees = wire.sees.first_chunk().and_then(|&[rank, epoch, id]| read(rank, Some(epoch), id));
        // An earlier release has a quorum if it is ready.
        let implied = (wire.revision.is_none() && claim.rank >= Rank::Blocked && claim.epoch.is_some()).then_some(0);
        let quorum_for = wire.quorum_millis.or(implied).map(Duration::from_millis);
        Some(Heartbeat {
            standing: Standing { cluster: wire.cluster, revision: wire.revision, quorum_for },
            process: wire.process,
            address: unpack(&wire.address)?,
            opinion: Opinion { claim, sees, has_router: wire.has_router, misses: wire.misses },
            own: from_octets(&wire.own)?,
            calls: wire.calls,
            round: wire.round,
            clients: wire.clients.iter().filter_map(|client| unpack(client)).collect(),
        })
    }
}

/// For fuzzers: reads the input as each kind of frame that arrives from the segment, and as an authentic message.
pub fn fuzz(input: &[u8]) {
    let key = Key::new("");
    for address in [IpAddr::from([192, 0, 2, 100]), IpAddr::from([1; 16])] {
        packets::owner(input, address);
        packets::answer(input, [2; 6], address);
    }
    Heartbeat::decode(packets::open(input).map_or(input, |(_, payload, _)| payload), &key);
    if let Some(heard) = Heartbeat::decode(&seal(&input[..input.len().min(4096)], &key), &key) {
        assert_eq!(Heartbeat::decode(&heard.encode(&key), &key), Some(heard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_heartbeat_with_the_key_is_authentic() {
        let (key, address) = (Key::new("a\nb\n"), SocketAddr::from(([u16::MAX; 8], 6443)));
        let claim = Claim { rank: Rank::Ready, epoch: Some(u64::MAX), id: u64::MAX };
        let sent = Heartbeat {
            standing: Standing {
                cluster: 1,
                revision: Some(u64::MAX),
                quorum_for: Some(Duration::from_millis(u64::MAX)),
            },
            process: 2,
            address,
            opinion: Opinion { claim, sees: Some(claim), has_router: true, misses: vec![3; MAX_MISSES] },
            own: address.ip(),
            calls: true,
            round: u64::MAX,
            clients: vec![address; MAX_CLIENTS],
        };
        let bytes = sent.encode(&Key::new("a\r\nb"));
        // The smallest MTU of IPv6.
        assert!(bytes.len() <= 1280);
        assert_eq!(Heartbeat::decode(&[&bytes[..], &[0; 9]].concat(), &key), Some(sent));
        assert_eq!(Heartbeat::decode(&bytes, &Key::new("c")), None);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!([Heartbeat::decode(&bytes[..at], &key), Heartbeat::decode(&damaged, &key)], [None, None]);
            fuzz(&damaged[MAGIC.len() + 2..bytes.len() - TAG_BYTES]);
        }
    }
}
