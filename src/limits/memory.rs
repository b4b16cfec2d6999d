//! The memory that is held for clients: request bodies and unread responses.
//!
//! A client may hold as much as is free for others. Bytes are charged when they are allocated already, so a charge never
//! fails. Callers ask for room before they produce more.
//!
//! A service account's *load* is what it holds, plus half of what the other accounts of its namespace hold. So one account can't
//! lock out its siblings, and no number of accounts gets more than two thirds of the memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::backoff::Backoff;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Notify;

use crate::eviction::{Denial, Pressure};
use crate::liveness::CHECK_INTERVAL;
use crate::metrics::METRICS;
use crate::owner::{ByOwner, Owner};

/// The number of byte counters of owners.
const BUCKETS: usize = 4096;
/// The time between two looks of a connection that waits for room.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(1), Duration::from_secs(1));

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Request,
    Response,
}

/// The memory of all clients.
pub(crate) struct Memory {
    /// In bytes. A single client gets half of it. Above that half, memory is short: an owner may be out of room.
    limit: usize,
    used: AtomicUsize,
    by_tenant: ByOwner<AtomicUsize>,
    by_account: ByOwner<AtomicUsize>,
    /// See [`Pressure::denials`]. Emptied at every check of the connections.
    denials: Mutex<HashMap<Owner, Denial>>,
    freed: Notify,
    /// Indexed by [`Kind`].
    gauges: [IntGauge; 2],
}

/// The memory of one connection.
pub(crate) struct Account {
    memory: Arc<Memory>,
    /// Response bytes that the client has not read yet, and all that it has read.
    unread: AtomicUsize,
    read: AtomicUsize,
    /// Requests that wait for memory queue here, so that freed memory wakes only the first.
    waiting: tokio::sync::Mutex<()>,
}

/// Bytes that count as memory of a client until this is dropped.
pub struct Charge {
    account: Arc<Account>,
    kind: Kind,
    owner: Owner,
    bytes: usize,
}

impl Memory {
    pub fn new(limit: usize) -> Memory {
        Memory {
            limit,
            used: AtomicUsize::new(0),
            by_tenant: ByOwner::with_buckets(BUCKETS, AtomicUsize::default),
            by_account: ByOwner::with_buckets(BUCKETS, AtomicUsize::default),
            denials: Mutex::default(),
            freed: Notify::new(),
            gauges: ["request", "response"].map(|kind| METRICS.client_bytes.with_label_values(&[kind])),
        }
    }

    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub fn of_tenant(&self, owner: Owner) -> usize {
        self.by_tenant.of(owner).load(Relaxed)
    }

    pub fn of_account(&self, owner: Owner) -> usize {
        // The counter may be shared with an account of another tenant.
        self.account_counter(owner).load(Relaxed).min(self.of_tenant(owner))
    }

    fn account_counter(&self, owner: Owner) -> &AtomicUsize {
        // The low half of an owner selects the bucket, and the high half identifies the account.
        self.by_account.of(Owner(owner.0 ^ (owner.0 >> u32::BITS)))
    }

    /// Whether the owner may hold more. Remembers a denial, which may evict larger consumers.
    fn has_room(&self, owner: Owner) -> bool {
        let load = self.of_account(owner).midpoint(self.of_tenant(owner));
        if load <= self.limit.saturating_sub(self.used()) {
            return true;
        }

        let mut denials = self.denials.lock();
        if denials.get(&owner.tenant()).is_none_or(|earlier| load < earlier.load) {
            denials.insert(owner.tenant(), Denial { owner, load });
        }
        false
    }

    /// Returns the current use, and the denials since the last call.
    pub fn take_pressure(&self) -> Pressure {
        Pressure { limit: self.limit, used: self.used(), denials: std::mem::take(&mut *self.denials.lock()) }
    }
}

impl Account {
    pub fn new(memory: Arc<Memory>) -> Account {
        Account { memory, unread: AtomicUsize::new(0), read: AtomicUsize::new(0), waiting: Default::default() }
    }

    pub fn unread(&self) -> usize {
        self.unread.load(Relaxed)
    }

    pub fn read(&self) -> usize {
        self.read.load(Relaxed)
    }

    pub fn has_room(&self, owner: Owner) -> bool {
        self.memory.has_room(owner)
    }

    /// Waits for room. The owner of a connection can change meanwhile.
    pub async fn room(&self, owner: impl Fn() -> Owner) {
        if self.has_room(owner()) {
            return;
        }
        let _first = self.waiting.lock().await;
        let mut earlier = 0;
        loop {
            let freed = self.memory.freed.notified();
            if self.has_room(owner()) {
                return;
            }
            // Asking again renews the denial.
            let _ = tokio::time::timeout(CHECK_INTERVAL, freed).await;
            // Every response frees memory, and thousands of connections may wait.
            if !self.has_room(owner()) {
                tokio::time::sleep(BACKOFF.pause(earlier)).await;
                earlier += 1;
            }
        }
    }

    pub fn charge(self: &Arc<Self>, owner: Owner, kind: Kind, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), kind, owner, bytes: 0 };
        charge.add(bytes);
        charge
    }
}

impl Charge {
    pub fn add(&mut self, more: usize) {
        let Account { memory, unread, .. } = &*self.account;
        memory.used.fetch_add(more, Relaxed);
        memory.by_tenant.of(self.owner).fetch_add(more, Relaxed);
        memory.account_counter(self.owner).fetch_add(more, Relaxed);
        memory.gauges[self.kind as usize].add(more as i64);
        if self.kind == Kind::Response {
            unread.fetch_add(more, Relaxed);
        }
        self.bytes += more;
    }

    /// Returns `bytes` as a value that counts until its last reference is dropped.
    pub fn guard(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Charged { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Account { memory, unread, read, .. } = &*self.account;
        if self.kind == Kind::Response {
            unread.fetch_sub(self.bytes, Relaxed);
            read.fetch_add(self.bytes, Relaxed);
        }
        let was_short = memory.used.fetch_sub(self.bytes, Relaxed) > memory.limit / 2;
        memory.by_tenant.of(self.owner).fetch_sub(self.bytes, Relaxed);
        memory.account_counter(self.owner).fetch_sub(self.bytes, Relaxed);
        memory.gauges[self.kind as usize].sub(self.bytes as i64);
        if was_short {
            memory.freed.notify_waiters();
        }
    }
}

struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_memory_is_limited_to_the_free_half() {
        let (greedy, other, memory) = (Owner(1), Owner(2), Arc::new(Memory::new(1000)));
        let account = Arc::new(Account::new(memory.clone()));
        let half = account.charge(greedy, Kind::Response, 500);
        assert!(account.has_room(greedy));
        let more = account.charge(greedy, Kind::Request, 1);
        assert!(!account.has_room(greedy) && account.has_room(other));
        let sibling = Owner(greedy.0 | (8 << u32::BITS));
        assert!(account.has_room(sibling));
        let waits = tokio::spawn(async move { account.room(|| greedy).await });
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        drop(half.guard(Bytes::from_static(b"read")));
        waits.await.unwrap();
        drop(more);
        assert_eq!(memory.used(), 0);
    }
}
