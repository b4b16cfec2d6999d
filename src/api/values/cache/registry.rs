//! The list of this process's caches, through which the memory governor, the sweep and the metrics reach all of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::budgets::Budget;

/// The time between two calls of [`sweep`].
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

pub(super) static CACHES: Registry = Registry::new();

/// What the registry needs from a cache. Implement it only for a cache that can't be a map.
pub trait Managed: Send + Sync {
    fn size(&self) -> Size;

    /// Frees the entries that have expired.
    fn sweep(&self, now: Instant);

    /// Frees everything but unexpired entries of up to `reserve_bytes`.
    fn shed(&self, reserve_bytes: u64, now: Instant);

    /// Applies this cache's part of its budget. A cache whose creator sets the limit ignores it.
    fn follow_budget(&self, _limit_bytes: u64) {}
}

/// The size of a cache, or of all caches of one name.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Size {
    pub entries: usize,
    /// The estimated memory of the keys, the values and the table.
    pub bytes: u64,
    /// How much of its limit the fullest cache uses. Near 1, it evicts entries.
    pub fill_ratio: f64,
}

pub(super) struct Registry {
    memory_limit_bytes: AtomicU64,
    registrations: Mutex<Vec<Registration>>,
}

#[derive(Clone)]
struct Registration {
    budget: Budget,
    cache: Weak<dyn Managed>,
}

/// A live cache with its part of a budget.
struct Member {
    budget: Budget,
    cache: Arc<dyn Managed>,
    limit_bytes: u64,
}

impl Registry {
    pub(super) const fn new() -> Registry {
        Registry { memory_limit_bytes: AtomicU64::new(u64::MAX), registrations: Mutex::new(Vec::new()) }
    }

    pub(super) fn add(&self, budget: Budget, cache: &Arc<impl Managed + 'static>) {
        let cache = Arc::downgrade(cache);
        self.registrations.lock().push(Registration { budget, cache });

        // The caller may hold the lock of a cache with another name.
        for member in self.members().iter().filter(|member| member.budget.name == budget.name) {
            member.cache.follow_budget(member.limit_bytes);
        }
    }

    /// Returns the live caches. They are used without the registry's lock, because freeing one cache's values can reach another.
    fn members(&self) -> Vec<Member> {
        let mut registrations = self.registrations.lock();
        registrations.retain(|registration| registration.cache.strong_count() > 0);

        let member = |Registration { budget, cache }: &Registration| {
            let sharers = registrations.iter().filter(|other| other.budget == *budget).count() as u64;
            Some(Member {
                budget: *budget,
                cache: cache.upgrade()?,
                limit_bytes: budget.bytes(self.memory_limit_bytes.load(Relaxed)) as u64 / sharers,
            })
        };
        registrations.iter().filter_map(member).collect()
    }

    pub(super) fn set_memory_limit(&self, bytes: u64) {
        self.memory_limit_bytes.store(bytes, Relaxed);
        self.members().iter().for_each(|member| member.cache.follow_budget(member.limit_bytes));
    }

    pub(super) fn sweep(&self, now: Instant) {
        for member in self.members() {
            member.cache.sweep(now);
            // A cache that shared the budget may be gone.
            member.cache.follow_budget(member.limit_bytes);
        }
    }

    /// Returns each cache with its part of a reserve. An empty cache, such as that of a restart check, takes no part.
    fn reserves(&self) -> impl Iterator<Item = (Arc<dyn Managed>, u64)> {
        let members = self.members();
        let in_use = members.iter().filter(|member| member.cache.size().entries > 0);
        let budgets_in_use = Vec::from_iter(in_use.map(|member| member.budget));

        members.into_iter().map(move |member| {
            let sharers = budgets_in_use.iter().filter(|budget| **budget == member.budget).count() as u64;
            (member.cache, member.budget.reserve_bytes / sharers.max(1))
        })
    }

    pub(super) fn shed(&self, now: Instant) {
        self.reserves().for_each(|(cache, reserve_bytes)| cache.shed(reserve_bytes, now));
    }

    pub(super) fn sheddable_bytes(&self) -> u64 {
        self.reserves().map(|(cache, reserve_bytes)| cache.size().bytes.saturating_sub(reserve_bytes)).sum()
    }

    pub(super) fn sizes(&self) -> BTreeMap<&'static str, Size> {
        let mut sizes = BTreeMap::<_, Size>::new();
        for member in self.members() {
            let size = member.cache.size();
            let total = sizes.entry(member.budget.name).or_default();
            total.entries += size.entries;
            total.bytes += size.bytes;
            total.fill_ratio = total.fill_ratio.max(size.fill_ratio);
        }
        sizes
    }
}

/// Manages a cache that has a type of its own, until the cache is dropped.
pub fn register(budget: Budget, cache: &Arc<impl Managed + 'static>) {
    CACHES.add(budget, cache);
}

/// Resizes all current and future caches for this memory limit. Until then, every budget has its largest size.
pub fn set_memory_limit(bytes: u64) {
    CACHES.set_memory_limit(bytes);
}

/// Frees the expired entries of all caches. Call it every [`SWEEP_INTERVAL`].
pub fn sweep(now: Instant) {
    CACHES.sweep(now);
}

/// Shrinks all caches to their reserves.
pub fn shed(now: Instant) {
    CACHES.shed(now);
}

/// The memory that [`shed`] would free.
pub fn sheddable_bytes() -> u64 {
    CACHES.sheddable_bytes()
}

/// The sizes of all caches that exist, by name.
pub fn sizes() -> BTreeMap<&'static str, Size> {
    CACHES.sizes()
}

/// The estimated memory of all caches.
pub fn total_bytes() -> u64 {
    sizes().values().map(|size| size.bytes).sum()
}
