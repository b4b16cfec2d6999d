//! The entries of one cache. `quick_cache` chooses what to evict. This module adds expiry, and accounts for the table itself.
//!
//! `quick_cache` keeps each entry in a *slot* of a vector, and so it does with *ghosts*: the hashes of recently evicted keys.
//! It never shrinks that vector or its index. Entries and ghosts are therefore charged for their slots, and the table is rebuilt
//! when it is larger than these charges.

use std::hash::{Hash, RandomState};
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::{Duration, Instant};

use quick_cache::unsync::{self, DefaultLifecycle};
use quick_cache::{Equivalent, OptionsBuilder, Weighter};

use super::registry::{SWEEP_INTERVAL, Size};

/// An entry without a deadline expires when it hasn't been used for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_IDLE_SWEEPS: u8 = (IDLE_TIMEOUT.as_secs() / SWEEP_INTERVAL.as_secs()) as u8;
/// Ghosts get up to 1/N of the limit.
const GHOST_DIVISOR: u64 = 16;
const MAX_GHOSTS: u64 = 8192;
/// What `quick_cache` adds to each slot: links, counters, and a place in the index.
const SLOT_OVERHEAD_BYTES: usize = 32;

/// When an entry leaves the cache, unless it is evicted earlier.
pub(super) enum Expiry {
    At(Instant),
    /// After [`IDLE_TIMEOUT`]. Counting the sweeps since the last use saves reading the clock for each lookup.
    WhenIdle {
        sweeps: AtomicU8,
    },
    Never,
}

impl Expiry {
    pub(super) fn when_idle() -> Expiry {
        Expiry::WhenIdle { sweeps: AtomicU8::new(0) }
    }

    fn has_passed(&self, now: impl FnOnce() -> Instant) -> bool {
        matches!(self, Expiry::At(deadline) if now() >= *deadline)
    }
}

struct Entry<V> {
    value: V,
    /// The heap memory of the key and the value, plus the charge for the slot.
    weight: u64,
    expiry: Expiry,
}

struct StoredWeight;

impl<K, V> Weighter<K, Entry<V>> for StoredWeight {
    fn weight(&self, _: &K, entry: &Entry<V>) -> u64 {
        entry.weight
    }
}

type Entries<K, V> = unsync::Cache<K, Entry<V>, StoredWeight, RandomState>;

/// How a limit is divided between entries and ghosts.
#[derive(Clone, Copy, PartialEq)]
struct Capacity {
    weight: u64,
    ghosts: u64,
}

impl Capacity {
    fn within(limit: u64, slot_charge: u64) -> Capacity {
        let ghosts = (limit / GHOST_DIVISOR).checked_div(slot_charge).unwrap_or(limit / 2).min(MAX_GHOSTS);
        Capacity { weight: limit - ghosts * slot_charge, ghosts }
    }

    fn empty_entries<K: Eq + Hash, V>(self) -> Entries<K, V> {
        let options = OptionsBuilder::new()
            .shards(1)
            .weight_capacity(self.weight)
            .estimated_items_capacity(self.ghosts as usize)
            .ghost_allocation(1.0)
            .build()
            .expect("both capacities are set");
        Entries::with_options(options, StoredWeight, RandomState::new(), DefaultLifecycle::default())
    }
}

pub(super) struct Table<K, V> {
    entries: Entries<K, V>,
    capacity: Capacity,
    limit: u64,
    /// Whether the capacity grows for an entry that exceeds the limit.
    fits_any_entry: bool,
    /// The bytes charged for each entry and ghost. 0 if the limit isn't in bytes.
    slot_charge: u64,
}

impl<K: Eq + Hash, V> Table<K, V> {
    pub(super) fn new(limit_bytes: u64, fits_any_entry: bool) -> Table<K, V> {
        // A vector can have twice the room that it uses. The third part lets many entries leave before a rebuild is due.
        let slot_charge = 3 * (size_of::<(K, Entry<V>)>() + SLOT_OVERHEAD_BYTES) as u64;
        let capacity = Capacity::within(limit_bytes, slot_charge);
        Table { entries: capacity.empty_entries(), capacity, limit: limit_bytes, fits_any_entry, slot_charge }
    }

    /// Creates a table that counts only the sizes passed to [`Table::insert`].
    pub(super) fn without_overhead(limit: u64) -> Table<K, V> {
        let capacity = Capacity::within(limit, 0);
        Table { entries: capacity.empty_entries(), capacity, limit, fits_any_entry: false, slot_charge: 0 }
    }

    pub(super) fn get<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q, now: impl FnOnce() -> Instant) -> Option<&V> {
        let entry = self.entries.get(key).filter(|entry| !entry.expiry.has_passed(now))?;
        // An unconditional store would move the cache line between the cores.
        if let Expiry::WhenIdle { sweeps } = &entry.expiry
            && sweeps.load(Relaxed) > 0
        {
            sweeps.store(0, Relaxed);
        }
        Some(&entry.value)
    }

    /// Adds or replaces an entry. If the entry is too large to be kept, the key's previous entry is still removed.
    pub(super) fn insert(&mut self, key: K, value: V, size: u64, expiry: Expiry) {
        let weight = size + self.slot_charge;
        let needed = self.capacity_for(weight);
        if needed.weight > self.capacity.weight {
            self.rebuild(needed);
        }

        self.entries.insert(key, Entry { value, weight, expiry });
        self.compact();
    }

    pub(super) fn remove<Q: Hash + Equivalent<K> + ?Sized>(&mut self, key: &Q) {
        self.entries.remove(key);
        self.compact();
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        self.entries.retain(|key, _| keep(key));
        self.compact();
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        self.entries.retain(|_, entry| match &entry.expiry {
            Expiry::WhenIdle { sweeps } => sweeps.fetch_add(1, Relaxed) < MAX_IDLE_SWEEPS,
            expiry => !expiry.has_passed(|| now),
        });
        // An entry that raised the capacity may be gone.
        self.apply_limit();
        self.compact();
    }

    /// Shrinks the table to `reserve`. The next insertion restores the capacity.
    pub(super) fn shed(&mut self, reserve: u64, now: Instant) {
        self.entries.retain(|_, entry| !entry.expiry.has_passed(|| now));
        self.compact();
        if self.size().bytes > reserve {
            self.rebuild(Capacity { weight: reserve.min(self.capacity.weight), ghosts: 0 });
        }
    }

    pub(super) fn set_limit(&mut self, limit: u64) {
        if limit != self.limit {
            self.limit = limit;
            self.apply_limit();
        }
    }

    pub(super) fn size(&self) -> Size {
        let entries = self.entries.len();
        let weight = self.entries.weight();
        let max_weight = self.capacity_for(0).weight.max(self.capacity.weight).max(1);
        Size {
            entries,
            bytes: weight - entries as u64 * self.slot_charge + self.table_bytes(),
            fill_ratio: weight as f64 / max_weight as f64,
        }
    }

    /// The capacity while the heaviest entry has this weight.
    fn capacity_for(&self, heaviest: u64) -> Capacity {
        let capacity = Capacity::within(self.limit, self.slot_charge);
        // `quick_cache` rejects entries above 97% of its capacity.
        let min_weight = if self.fits_any_entry { heaviest + heaviest / 8 } else { 0 };
        Capacity { weight: capacity.weight.max(min_weight), ..capacity }
    }

    fn apply_limit(&mut self) {
        let heaviest = self.entries.iter().map(|(_, entry)| entry.weight).max();
        let capacity = self.capacity_for(heaviest.unwrap_or_default());
        if capacity != self.capacity {
            self.rebuild(capacity);
        }
    }

    /// An upper bound for the memory of the slots and the index. `quick_cache` reports its vector's length, not its room.
    fn table_bytes(&self) -> u64 {
        let used = self.entries.memory_used();
        if self.slot_charge == 0 { 0 } else { (2 * used.entries + used.map) as u64 }
    }

    /// Frees the slots that nothing is charged for.
    fn compact(&mut self) {
        let charged_slots = if self.entries.is_empty() { 0 } else { self.entries.len() as u64 + self.capacity.ghosts };
        if self.table_bytes() > charged_slots * self.slot_charge {
            self.rebuild(self.capacity);
        }
    }

    /// Moves the entries to a new table. Those that don't fit are evicted first, while it is still known which are in use.
    fn rebuild(&mut self, capacity: Capacity) {
        let mut previous = std::mem::replace(&mut self.entries, capacity.empty_entries());
        self.capacity = capacity;

        previous.set_capacity(capacity.weight);
        for (key, entry) in previous.drain() {
            self.entries.insert(key, entry);
        }
    }
}
