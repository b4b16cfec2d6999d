//! The cache that all parts of the server use. These invariants hold for every [`Cache`] of a replica:
//!
//! 1. Its keys, values and table fit its *budget*, a share of the memory limit (`budgets`).
//! 2. It never returns an entry at or after the entry's deadline.
//! 3. The periodic *sweep* frees entries that are past their deadline, or that have no deadline and are no longer used.
//! 4. When memory is short, it *sheds* everything but its *reserve*, which is zero unless other servers supply the values.
//!
//! Eviction resists scans: entries that are used once don't displace those that are used repeatedly. Keys are hashed
//! with SipHash, because clients choose many of them.

#[doc(hidden)]
pub mod budgets;
mod heap_size;
mod registry;
mod released;
mod table;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::RwLock;
use quick_cache::Equivalent;

use self::budgets::Budget;
#[doc(hidden)]
pub use self::heap_size::{HeapSize, allocation_bytes};
use self::registry::{CACHES, Registry};
#[doc(hidden)]
pub use self::registry::{
    Managed, SWEEP_INTERVAL, Size, register, set_memory_limit, shed, sheddable_bytes, sizes, sweep, total_bytes,
};
#[allow(deprecated)]
pub use self::released::{Usage, usage};
use self::table::{Expiry, Table};

/// A map that evicts entries when their sizes add up to its limit.
pub struct Cache<K, V>(Arc<Shared<K, V>>);

/// The state of a [`Cache`], to which the registry also refers.
struct Shared<K, V> {
    table: RwLock<Table<K, V>>,
    /// Whether the cache's creator chose the limit. Otherwise the registry sets it.
    has_fixed_limit: bool,
}

impl<K: Eq + Hash + Send + Sync + 'static, V: Clone + Send + Sync + 'static> Cache<K, V> {
    /// Creates a cache whose limit follows the memory limit. Caches with the same budget divide it equally.
    #[doc(hidden)]
    pub fn within(budget: Budget) -> Cache<K, V> {
        Cache::in_registry(&CACHES, budget, None)
    }

    /// Creates a cache for a released function whose caller chooses the limit.
    #[doc(hidden)]
    pub fn with_limit(budget: Budget, bytes: usize) -> Cache<K, V> {
        Cache::in_registry(&CACHES, budget, Some(bytes as u64))
    }

    fn in_registry(registry: &Registry, budget: Budget, fixed_limit: Option<u64>) -> Cache<K, V> {
        let table = Table::new(fixed_limit.unwrap_or_default(), budget.fits_any_entry);
        let shared = Arc::new(Shared { table: RwLock::new(table), has_fixed_limit: fixed_limit.is_some() });
        registry.add(budget, &shared);
        Cache(shared)
    }

    pub fn get<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q) -> Option<V> {
        self.0.table.read().get(key, Instant::now).cloned()
    }

    /// Like [`Cache::get`], but with the caller's clock.
    #[doc(hidden)]
    pub fn get_at<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q, now: Instant) -> Option<V> {
        self.0.table.read().get(key, || now).cloned()
    }

    /// Removes an entry, and returns what [`Cache::get`] would have returned.
    #[doc(hidden)]
    pub fn take<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q) -> Option<V> {
        let mut table = self.0.table.write();
        let value = table.get(key, Instant::now).cloned();
        table.remove(key);
        value
    }

    pub fn retain(&self, keep: impl Fn(&K) -> bool) {
        self.0.table.write().retain(keep);
    }

    /// The sum of the sizes of the entries.
    pub fn size(&self) -> u64 {
        self.0.table.read().size().bytes
    }
}

impl<K: Eq + Hash + HeapSize, V: HeapSize> Cache<K, V> {
    /// Adds or replaces an entry that stays valid. It expires when it is no longer used.
    #[doc(hidden)]
    pub fn put(&self, key: K, value: V) {
        self.add(key, value, Expiry::when_idle());
    }

    /// Adds or replaces an entry that is valid before `deadline`.
    #[doc(hidden)]
    pub fn put_until(&self, key: K, value: V, deadline: Instant) {
        self.add(key, value, Expiry::At(deadline));
    }

    fn add(&self, key: K, value: V, expiry: Expiry) {
        let heap_bytes = key.heap_bytes() + value.heap_bytes();
        self.0.table.write().insert(key, value, heap_bytes as u64, expiry);
    }
}

impl<K, V> fmt::Debug for Cache<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").finish_non_exhaustive()
    }
}

impl<K: Eq + Hash + Send + Sync, V: Send + Sync> Managed for Shared<K, V> {
    fn size(&self) -> Size {
        self.table.read().size()
    }

    fn sweep(&self, now: Instant) {
        self.table.write().sweep(now);
    }

    fn shed(&self, reserve_bytes: u64, now: Instant) {
        self.table.write().shed(reserve_bytes, now);
    }

    fn follow_budget(&self, limit_bytes: u64) {
        if !self.has_fixed_limit {
            self.table.write().set_limit(limit_bytes);
        }
    }
}
