//! The message that each replica broadcasts on the segment: its [`Claim`], and from the holder a part of its clients.
//!
//! A frame has the length of the message, the message in protobuf, and an HMAC. The key is derived from a secret of the
//! cluster, so that no other machine counts as a replica.

use std::net::{IpAddr, SocketAddr};

use aws_lc_rs::hmac;
use prost::Message;

use super::election::{Claim, Rank};

/// The clients in one heartbeat. With IPv6 addresses, it then has about 1,200 bytes.
pub const MAX_CLIENTS: usize = 52;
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
    pub cluster: u64,
    /// The virtual IP, and the port of the sender's API.
    pub address: SocketAddr,
    pub claim: Claim,
    /// The address of the sender's machine on the segment.
    pub own: IpAddr,
    /// The replicas to which the sender can't connect.
    pub misses: Vec<u64>,
    /// Counts the times that the sender has listed all of its clients.
    pub round: u64,
    pub clients: Vec<SocketAddr>,
}

#[derive(Debug, PartialEq)]
pub enum Heard {
    Authentic(Heartbeat),
    /// It looks like a heartbeat, but has another key.
    Foreign,
    Other,
}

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
}

fn pack(address: &SocketAddr) -> Vec<u8> {
    [super::packets::octets(address.ip()), address.port().to_be_bytes().into()].concat()
}

fn unpack(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = bytes.split_last_chunk::<2>()?;
    Some(SocketAddr::new(unpack_ip(ip)?, u16::from_be_bytes(*port)))
}

fn unpack_ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn seal(message: &[u8], key: &Key) -> Vec<u8> {
    [MAGIC, &(message.len() as u16).to_be_bytes(), message, hmac::sign(&key.0, message).as_ref()].concat()
}

impl Heartbeat {
    pub fn encode(&self, key: &Key) -> Vec<u8> {
        let Claim { rank, epoch, id } = self.claim;
        let (address, clients) = (pack(&self.address), self.clients.iter().map(pack).collect());
        let (cluster, round, own, misses) =
            (self.cluster, self.round, super::packets::octets(self.own), self.misses.clone());
        let wire = Wire { cluster, address, id, rank: rank as u32, epoch, round, clients, own, misses };
        seal(&wire.encode_to_vec(), key)
    }

    /// Nothing is decoded before it is authenticated. Ethernet may have padded the frame.
    pub fn decode(bytes: &[u8], key: &Key) -> Heard {
        let parts = || {
            let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<2>()?;
            let (message, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
            Some((message, rest.get(..TAG_BYTES)?))
        };
        let Some((message, tag)) = parts() else { return Heard::Other };
        if hmac::verify(&key.0, message, tag).is_err() {
            return Heard::Foreign;
        }
        let read = || {
            let Wire { cluster, address, id, rank, epoch, round, clients, own, misses } = Wire::decode(message).ok()?;
            let claim = Claim { rank: *RANKS.get(rank as usize)?, epoch, id };
            let clients = clients.iter().filter_map(|client| unpack(client)).collect();
            Some(Heartbeat {
                cluster,
                address: unpack(&address)?,
                claim,
                own: unpack_ip(&own)?,
                misses,
                round,
                clients,
            })
        };
        read().map_or(Heard::Other, Heard::Authentic)
    }
}

/// For fuzzers: reads the input as each kind of frame that arrives from the segment, and as an authentic message.
pub fn fuzz(input: &[u8]) {
    let key = Key::new("");
    for address in [IpAddr::from([192, 0, 2, 100]), IpAddr::from([1; 16])] {
        super::packets::owner(input, address);
    }
    Heartbeat::decode(input, &key);
    if let Heard::Authentic(heard) = Heartbeat::decode(&seal(&input[..input.len().min(4096)], &key), &key) {
        assert_eq!(Heartbeat::decode(&heard.encode(&key), &key), Heard::Authentic(heard));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn heartbeats() -> impl Strategy<Value = Heartbeat> {
        let address = || any::<(IpAddr, u16)>().prop_map(SocketAddr::from);
        let clients = prop::collection::vec(address(), 0..=MAX_CLIENTS);
        let misses = prop::collection::vec(any::<u64>(), 0..=MAX_MISSES);
        (any::<(u64, u64, u64, Option<u64>, IpAddr)>(), 0..RANKS.len(), address(), misses, clients).prop_map(
            |((cluster, id, round, epoch, own), rank, address, misses, clients)| Heartbeat {
                own,
                misses,
                cluster,
                address,
                claim: Claim { rank: RANKS[rank], epoch, id },
                round,
                clients,
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_an_unchanged_heartbeat_with_the_key_is_authentic(sent in heartbeats(), at: prop::sample::Index) {
            let key = Key::new("a\nb\n");
            let mut bytes = sent.encode(&Key::new("a\r\nb"));
            // The smallest MTU of IPv6.
            prop_assert!(bytes.len() <= 1280);
            prop_assert_eq!(Heartbeat::decode(&[&bytes[..], &[0; 9]].concat(), &key), Heard::Authentic(sent));
            prop_assert_eq!(Heartbeat::decode(&bytes, &Key::new("c")), Heard::Foreign);
            let at = at.index(bytes.len());
            prop_assert_eq!(Heartbeat::decode(&bytes[..at], &key), Heard::Other);
            bytes[at] ^= 1;
            prop_assert!(!matches!(Heartbeat::decode(&bytes, &key), Heard::Authentic(_)));
        }

        #[test]
        fn damaged_message_with_the_key_is_refused_or_settles(
            sent in heartbeats(),
            changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..4),
        ) {
            let frame = sent.encode(&Key::new(""));
            let mut message = frame[MAGIC.len() + 2..frame.len() - TAG_BYTES].to_vec();
            for (at, byte) in changes {
                *at.get_mut(&mut message) = byte;
            }
            fuzz(&message);
        }
    }
}
