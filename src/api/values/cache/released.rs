//! For programs of earlier releases: caches whose limit has a unit of the caller's choice. They never expire or shed entries.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

use std::collections::BTreeMap;
use std::hash::Hash;

use super::budgets::Budget;
use super::table::{Expiry, Table};
use super::{Cache, Size, sizes};

impl<K: Eq + Hash + Send + Sync + 'static, V: Clone + Send + Sync + 'static> Cache<K, V> {
    /// `name` is the label in the metrics. `limit` is a number of entries, or has the unit of [`Cache::insert_sized`].
    pub fn new(name: &'static str, limit: usize) -> Cache<K, V> {
        let cache = Cache::with_limit(Budget::share(name, 1, 0, 0).with_reserve(u64::MAX), limit);
        *cache.0.table.write() = Table::without_overhead(limit as u64);
        cache
    }

    /// Adds or replaces an entry of size 1.
    pub fn insert(&self, key: K, value: V) {
        self.insert_sized(key, value, 1);
    }

    /// Adds or replaces an entry. One that takes more than 97% of the limit is not kept.
    pub fn insert_sized(&self, key: K, value: V, size: usize) {
        // An entry of size 0 would never be evicted.
        self.0.table.write().insert(key, value, size.max(1) as u64, Expiry::Never);
    }
}

/// How full the caches of one name are.
#[derive(Debug, Default, PartialEq)]
pub struct Usage {
    /// The total number of entries in these caches.
    pub entries: usize,
    /// The size of the fullest cache, divided by its limit.
    pub fill_ratio: f64,
}

/// The usage of all caches that exist, by name.
pub fn usage() -> BTreeMap<&'static str, Usage> {
    sizes().into_iter().map(|(name, Size { entries, fill_ratio, .. })| (name, Usage { entries, fill_ratio })).collect()
}
