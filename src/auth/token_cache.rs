//! A cache of recently verified tokens.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::authenticate::Verified;

/// The time for which a verified token is not checked again. kube-apiserver uses the same.
const LIFETIME: Duration = Duration::from_secs(10);
const MAX_ENTRIES: usize = 16_384;

type Entries = HashMap<[u8; 32], (Arc<Verified>, Instant)>;

/// Caches tokens by their digests. Entries are dropped a generation at a time, so eviction needs no search.
pub struct TokenCache(Mutex<Generations>);

struct Generations {
    began: Instant,
    current: Entries,
    previous: Entries,
}

impl TokenCache {
    pub fn new() -> TokenCache {
        let generations = Generations { began: Instant::now(), current: Entries::new(), previous: Entries::new() };
        TokenCache(Mutex::new(generations))
    }

    pub fn get(&self, token: &str, now: Instant) -> Option<Arc<Verified>> {
        let digest = Sha256::digest(token);
        let generations = self.0.lock();
        let find = |entries: &Entries| entries.get(digest.as_slice()).cloned();
        let (verified, until) = find(&generations.current).or_else(|| find(&generations.previous))?;
        (now < until).then_some(verified)
    }

    pub fn insert(&self, token: &str, verified: Arc<Verified>, now: Instant) {
        let mut generations = self.0.lock();
        if now >= generations.began + LIFETIME {
            generations.previous = std::mem::take(&mut generations.current);
            generations.began = now;
        }
        if generations.current.len() < MAX_ENTRIES {
            generations.current.insert(Sha256::digest(token).into(), (verified, now + LIFETIME));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::User;

    #[test]
    fn token_is_cached_until_its_lifetime_ends() {
        let (cache, start) = (TokenCache::new(), Instant::now());
        let verified = Arc::new(Verified::from(User::default()));
        let at = |seconds| start + Duration::from_secs(seconds);
        cache.insert("a", verified.clone(), at(9));
        cache.insert("b", verified, at(11));
        assert!(cache.get("a", at(18)).is_some());
        assert!(cache.get("a", at(19)).is_none());
        assert!(cache.get("b", at(19)).is_some());
        assert!(cache.get("c", at(11)).is_none());
    }
}
