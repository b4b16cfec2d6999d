//! The certificates of members, and the names in them.

use std::fmt;

pub const MEMBER_ORGANIZATION: &str = "kontiki:members";
pub const WITNESS_ORGANIZATION: &str = "kontiki:witnesses";
/// All members share this DNS name, because their addresses may change. The common name identifies the member.
pub const MEMBER_DNS_NAME: &str = "member.kontiki";
pub const COMMON_NAME_PREFIX: &str = "kontiki:member:";
pub const WITNESS_NAME_PREFIX: &str = "kontiki:witness:";

/// The common name in the certificate of a member.
pub fn member_common_name(name: &str) -> String {
    format!("{COMMON_NAME_PREFIX}{name}")
}

/// The common name in the certificate of a witness.
pub fn witness_common_name(name: &str) -> String {
    format!("{WITNESS_NAME_PREFIX}{name}")
}

/// The certificates that a replica uses for connections to its peers.
#[derive(Clone, PartialEq, Eq)]
pub struct PeerTls {
    /// The member's certificate followed by intermediate certificates, as PEM; or one certificate as DER.
    pub chain: Vec<u8>,
    /// The private key, as PEM or DER.
    pub key: Vec<u8>,
    /// The cluster's CA certificate, or several during a rotation, as PEM; or one certificate as DER.
    pub ca: Vec<u8>,
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("certificates of a member")
    }
}
