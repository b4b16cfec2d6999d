//! How the certificates of a member follow the rotation of their CA.

use std::path::Path;

use rcgen::KeyPair;

use super::{Authority, Error, Pair, fail, read, write};
use crate::inventory::first_id;
use crate::pem;
use crate::x509::Certificate;

/// The key that a member will show to peers under the next CA. Its first line names that CA.
pub(super) const NEXT_PEER_KEY: &str = "peer-next.key";

fn heading(authority: &str) -> String {
    format!("# For the CA {}\n", first_id(authority).unwrap_or_default())
}

/// Whether the first CA of a bundle has signed the first certificate of a chain.
fn has_signed(authority: &str, certificate: &str) -> bool {
    let parse = |text: &str| Certificate::parse(pem::chain(text).first()?).ok();
    parse(authority).zip(parse(certificate)).is_some_and(|(authority, own)| own.is_signed_by(&authority))
}

/// Creates the key with which the member in `dir` will move to this peer CA, and returns its public part. `None` if it has moved.
///
/// A member reports the key before it uses it, so that an emergency pins it.
pub fn prepare_peer_key(dir: &Path, authority: &str) -> Result<Option<String>, Error> {
    if read(&dir.join("peer.crt")).is_ok_and(|own| has_signed(authority, &own)) {
        return Ok(None);
    }
    let (path, heading) = (dir.join(NEXT_PEER_KEY), heading(authority));
    if !read(&path).is_ok_and(|key| key.starts_with(&heading)) {
        write(&path, &(heading + &KeyPair::generate().map_err(|e| fail(&path, e))?.serialize_pem()), 0o600)?;
    }
    Ok(Some(pem::private_key(&read(&path)?).map_err(|e| fail(&path, e))?.public_key_pem()))
}

impl Authority {
    /// Those in its file, without the others that a rotation trusts.
    #[doc(hidden)]
    pub fn own_certificates(&self) -> String {
        format!("{}\n", &self.certificate[..self.own_bytes])
    }

    /// For [`kontiki_raft_types::member::PeerTls::ca`].
    #[doc(hidden)]
    pub fn peer_trust(&self) -> &str {
        self.peer_trust.as_ref().unwrap_or(&self.certificate)
    }

    /// Whether the file of a flag has this CA or one before it, or a certificate of one of them.
    #[doc(hidden)]
    pub fn governs(&self, text: &str) -> bool {
        let mut all = self.slot.iter().flat_map(|slot| slot.all()).chain([self.certificate.as_str()]);
        all.any(|own| first_id(own) == first_id(text) || has_signed(own, text))
    }

    /// The certificates that lead from this CA to earlier ones.
    pub(super) fn chain(&self) -> String {
        self.slot.iter().flat_map(|slot| slot.chain_of(&self.certificate)).collect()
    }

    pub(super) fn with_chain(&self, pair: Pair) -> Pair {
        match self.chain() {
            chain if chain.is_empty() => pair,
            chain => Pair { certificate: format!("{}\n{chain}", pair.certificate.trim_end()), ..pair },
        }
    }

    /// The key for a new certificate for peers. A renewal keeps the key, because others may have pinned it.
    pub(super) fn peer_key(&self, dir: &Path) -> Option<KeyPair> {
        let file = |name| read(&dir.join(name)).ok();
        let kept = file("peer.crt").filter(|own| has_signed(&self.certificate, own)).and_then(|_| file("peer.key"));
        let next = || file(NEXT_PEER_KEY).filter(|key| key.starts_with(&heading(&self.certificate)));
        pem::private_key(&kept.or_else(next)?).ok()
    }

    /// What to show instead of a certificate that a flag names. If this CA has replaced its issuer, that is the replica's `own`.
    #[doc(hidden)]
    pub fn follow(&self, given: Pair, own: Option<&Pair>) -> Pair {
        if has_signed(&self.certificate, &given.certificate) {
            return self.with_chain(given);
        }
        let is_replaced = self.slot.iter().flat_map(|slot| slot.all()).any(|it| has_signed(it, &given.certificate));
        own.filter(|_| is_replaced).cloned().unwrap_or(given)
    }

    /// Whether a bundle that a flag names has this CA or one before it, and so must trust what this one trusts.
    #[doc(hidden)]
    pub fn succeeds(&self, bundle: &str) -> bool {
        let ids: Vec<_> = crate::inventory::key_ids(bundle).collect();
        self.slot.iter().flat_map(|slot| slot.all()).filter_map(first_id).any(|id| ids.contains(&id))
    }
}
