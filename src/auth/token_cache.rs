//! A cache of recently verified tokens.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki_api::cache::{Cache, HeapSize, budgets};
use sha2::{Digest, Sha256};

use super::authenticate::AuditAnnotations;
use super::revocations::{Credential, Proof, TokenSource};

/// The time for which a verified token is not checked again. kube-apiserver uses the same.
const LIFETIME: Duration = Duration::from_secs(10);

/// A verified token, with the warnings and audit annotations of every request that uses it.
pub struct CachedToken {
    pub credential: Arc<Credential>,
    pub warnings: Vec<String>,
    pub annotations: AuditAnnotations,
}

/// Caches tokens by their digests.
pub struct TokenCache(Cache<[u8; 32], Arc<CachedToken>>);

impl TokenCache {
    pub fn new() -> TokenCache {
        TokenCache(Cache::within(budgets::TOKENS))
    }

    pub fn get(&self, token: &str, now: Instant) -> Option<Arc<CachedToken>> {
        self.0.get_at(&digest(token), now)
    }

    /// Forgets all tokens, such as after the signing keys have changed.
    pub fn clear(&self) {
        self.0.retain(|_| false);
    }

    pub fn insert(&self, token: &str, verified: Arc<CachedToken>, now: Instant) {
        self.0.put_until(digest(token), verified, now + LIFETIME);
    }
}

impl HeapSize for CachedToken {
    fn heap_bytes(&self) -> usize {
        let list_bytes = self.annotations.capacity() * size_of::<(&str, String)>();
        let value_bytes: usize = self.annotations.iter().map(|(_, value)| value.heap_bytes()).sum();
        self.credential.heap_bytes() + self.warnings.heap_bytes() + list_bytes + value_bytes
    }
}

impl HeapSize for Credential {
    fn heap_bytes(&self) -> usize {
        let proof_bytes = match &self.proof {
            Proof::None => 0,
            Proof::Certificate { chain, .. } => chain.iter().map(|certificate| certificate.len()).sum(),
            Proof::Token(token, TokenSource::Signed(key)) => token.heap_bytes() + key.heap_bytes(),
            Proof::Token(token, _) => token.heap_bytes(),
        };
        self.user.heap_bytes() + self.keys.heap_bytes() + proof_bytes
    }
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_cached_until_its_lifetime_ends() {
        let cache = TokenCache::new();
        let start = Instant::now();
        let credential = Credential::new(Arc::default(), Proof::None, Vec::new());
        let verified = Arc::new(CachedToken { credential, warnings: Vec::new(), annotations: Vec::new() });
        let at = |seconds| start + Duration::from_secs(seconds);
        cache.insert("a", verified.clone(), at(9));
        cache.insert("b", verified, at(11));
        assert!(cache.get("a", at(18)).is_some());
        assert!(cache.get("a", at(19)).is_none());
        assert!(cache.get("b", at(19)).is_some());
        assert!(cache.get("c", at(11)).is_none());
    }
}
