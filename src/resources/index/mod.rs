//! Indexes for lists that select a value of a label or of a field, such as `app=web` or `spec.nodeName=n1`.
//!
//! Writes don't maintain them. The first list that needs an index builds it, and each later one applies the events since.
//! An index only proposes keys. The list reads them from its own view and compares them with its whole selection, so
//! superfluous keys do no harm. An older view also gets the keys that have changed since.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kontiki_api::cache::{self, Managed, Size, budgets};
use kontiki_api::discovery::{Name, Resource};
use kontiki_limits::sizing::INDEX_ENTRY_BYTES;
use kontiki_storage::{Kept, Key, Revision, Store, View};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::metrics::METRICS;
use super::selection::{Attribute, Selection};

/// The maximum number of indexes. Field indexes may exceed it: there are few, and lists by arbitrary labels must not
/// deprive kubelets of the `spec.nodeName` index.
const MAX_INDEXES: usize = 256;
/// How long a list blocks while another list builds the index. After that, it scans.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(5);
/// Indexes that no list has used for this time are dropped. Their events have left the history by then.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Smaller collections are scanned.
const MIN_OBJECTS: usize = 256;
/// An index is used if it proposes at most 1/N of the collection, because a lookup costs more than a step of a scan.
const SELECTIVITY_DIVISOR: usize = 4;
/// A list of less than 1/N of a table doesn't build an index of that table.
const BUILD_DIVISOR: usize = 16;
/// An index is used if it proposes at most this many pages, because each page collects all keys that follow.
const MAX_PAGES: usize = 8;
/// The number of a selection's requirements whose indexes are tried.
const MAX_ATTEMPTS: usize = 3;

/// The indexes of all tables.
pub struct Indexes {
    store: Store,
    cached: Arc<CachedIndexes>,
}

/// The indexes that lists have built.
struct CachedIndexes {
    indexes: Mutex<HashMap<(Name, Attribute), Slot>>,
    /// The total number of entries in all indexes.
    entries: Arc<AtomicUsize>,
    max_entries: usize,
}

impl CachedIndexes {
    fn retain(&self, keep: impl Fn(&str, &Slot) -> bool) {
        // Freeing an index takes milliseconds, so the lock is released first.
        let dropped: Vec<_> = self.indexes.lock().extract_if(|(table, _), slot| !keep(table, slot)).collect();
        drop(dropped);
    }
}

impl Managed for CachedIndexes {
    fn size(&self) -> Size {
        let entries = self.entries.load(Relaxed);
        let fill_ratio = entries as f64 / self.max_entries.max(1) as f64;
        Size { entries, bytes: (entries * INDEX_ENTRY_BYTES) as u64, fill_ratio }
    }

    fn sweep(&self, now: std::time::Instant) {
        self.retain(|_, slot| now < slot.last_used.into_std() + IDLE_TIMEOUT);
    }

    fn shed(&self, _reserve_bytes: u64, _now: std::time::Instant) {
        self.retain(|_, _| false);
    }
}

/// An index, and when a list last used it.
struct Slot {
    index: Arc<Mutex<Index>>,
    last_used: Instant,
}

/// The objects of a table that have an attribute.
struct Index {
    /// The revision of the entries. `None` if the index has to be built.
    revision: Option<Revision>,
    /// The hash of the value, and the key of the object.
    entries: BTreeSet<(u64, Key)>,
    hasher: RandomState,
    /// The total number of entries in all indexes.
    total: Arc<AtomicUsize>,
    /// This index's share of `total`.
    counted: usize,
}

/// The objects that a list reads.
pub struct Range<'r> {
    pub view: &'r View,
    pub prefix: &'r str,
    /// The first key, if it is not the first with the prefix.
    pub start: Option<&'r str>,
    /// The size of a page, or 0.
    pub limit: usize,
}

impl Indexes {
    /// `max_entries` limits all indexes together. Lists that would exceed a limit scan.
    pub fn new(store: Store, max_entries: usize) -> Indexes {
        let cached = Arc::new(CachedIndexes { indexes: Mutex::default(), entries: Arc::default(), max_entries });
        cache::register(budgets::LIST_INDEXES, &cached);
        Indexes { store, cached }
    }

    /// Returns sorted keys of the range, among which are those of all selected objects. Returns `None` if the range has to
    /// be scanned. May take as long as a scan of the table.
    pub fn candidates(&self, resource: &Resource, selection: &Selection, range: &Range<'_>) -> Option<Vec<Key>> {
        let mut equalities = selection.equalities().take(MAX_ATTEMPTS).peekable();
        equalities.peek()?;
        let objects = range.view.count(range.prefix);
        if objects < MIN_OBJECTS {
            return None;
        }
        let max_keys = match range.limit {
            0 => objects / SELECTIVITY_DIVISOR,
            limit => limit.saturating_mul(MAX_PAGES).min(objects / SELECTIVITY_DIVISOR),
        };
        let table = &resource.table;
        let may_build = objects >= range.view.count(&format!("{table}/")) / BUILD_DIVISOR;

        equalities.find_map(|(attribute, values)| {
            if values.len() > max_keys {
                return None;
            }
            let index = self.index(table, &attribute, may_build)?;
            let mut index = index.try_lock_for(MAX_LOCK_WAIT)?;

            // Taken under the lock, so it is not older than the index.
            let latest = self.store.view();
            let changed =
                latest.kept_events_after(table, range.view.revision()).filter(|events| events.len() <= max_keys)?;
            let is_up_to_date = index.catch_up(resource, &attribute, &latest, objects);
            if !is_up_to_date {
                let other_entries = self.cached.entries.load(Relaxed) - index.counted;
                if !may_build || other_entries + latest.count(&format!("{table}/")) > self.cached.max_entries {
                    return None;
                }
                index.build(resource, &attribute, &latest);
            }
            if self.cached.entries.load(Relaxed) > self.cached.max_entries {
                index.clear();
                return None;
            }

            let first = Key::from(range.start.unwrap_or_default().max(range.prefix));
            let found = || values.iter().flat_map(|value| index.keys(value, &first, range.prefix));
            if found().nth(max_keys).is_some() {
                return None;
            }

            // An object that has changed since the list's view may have matched back then.
            let changed = changed.map(|event| &event.key);
            let changed = changed.filter(|key| **key >= first && key.as_str().starts_with(range.prefix));
            let mut keys: Vec<Key> = found().cloned().collect();
            keys.extend(changed.cloned());
            drop(index);
            keys.sort();
            keys.dedup();
            Some(keys)
        })
    }

    /// Drops the indexes of the tables for which `keep` returns false.
    #[doc(hidden)]
    pub fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.cached.retain(|table, _| keep(table));
    }

    /// Returns an index, which may not be built yet. Indexes in use are never evicted, so that lists by ever new labels
    /// can't make other lists build theirs again and again.
    fn index(&self, table: &Name, attribute: &Attribute, may_add: bool) -> Option<Arc<Mutex<Index>>> {
        let mut indexes = self.cached.indexes.lock();
        let now = Instant::now();
        let name = (table.clone(), attribute.clone());
        let has_room = indexes.len() < MAX_INDEXES || matches!(attribute, Attribute::Field(..));
        if may_add && has_room && !indexes.contains_key(&name) {
            let entries = BTreeSet::new();
            let hasher = RandomState::new();
            let total = self.cached.entries.clone();
            let index = Index { revision: None, entries, hasher, total, counted: 0 };
            indexes.insert(name.clone(), Slot { index: Arc::new(Mutex::new(index)), last_used: now });
        }
        indexes.get_mut(&name).map(|slot| {
            slot.last_used = now;
            slot.index.clone()
        })
    }
}

impl Index {
    fn entry(&self, resource: &Resource, attribute: &Attribute, record: &Kept) -> Option<(u64, Key)> {
        Some((self.hasher.hash_one(attribute.value_in(resource, record)?), record.key().clone()))
    }

    /// Applies the events up to `latest`. Returns false if they are gone, or more than `max_events`.
    fn catch_up(&mut self, resource: &Resource, attribute: &Attribute, latest: &View, max_events: usize) -> bool {
        let events = self.revision.and_then(|revision| latest.kept_events_after(&resource.table, revision));
        if events.is_none() {
            // Its entries would keep other indexes from being built.
            self.clear();
        }
        let Some(events) = events.filter(|events| events.len() <= max_events) else { return false };
        for event in events {
            let entry = |record: &Option<Kept>| self.entry(resource, attribute, record.as_ref()?);
            let before = entry(&event.previous);
            let after = entry(&event.record);
            if before != after {
                if let Some(before) = before {
                    self.entries.remove(&before);
                }
                self.entries.extend(after);
            }
        }
        self.revision = Some(latest.revision());
        self.update_total();
        true
    }

    fn build(&mut self, resource: &Resource, attribute: &Attribute, latest: &View) {
        self.clear();
        let records = latest.scan(&format!("{}/", resource.table));
        self.entries = records.filter_map(|record| self.entry(resource, attribute, record)).collect();
        self.revision = Some(latest.revision());
        self.update_total();
    }

    fn clear(&mut self) {
        self.revision = None;
        self.entries.clear();
        self.update_total();
    }

    /// Updates `total` and its metric after `entries` has changed.
    fn update_total(&mut self) {
        let current = self.entries.len();
        let before = self.counted;
        self.total.fetch_add(current, Relaxed);
        self.total.fetch_sub(before, Relaxed);
        METRICS.index_entries.add(current as i64 - before as i64);
        self.counted = current;
    }

    /// The keys with a prefix of the objects that may have this value, from `first` on.
    fn keys<'i>(&'i self, value: &str, first: &Key, prefix: &'i str) -> impl Iterator<Item = &'i Key> + use<'i> {
        let wanted = self.hasher.hash_one(value);
        let entries = self.entries.range((wanted, first.clone())..);
        entries.take_while(move |(hash, key)| *hash == wanted && key.as_str().starts_with(prefix)).map(|(_, key)| key)
    }
}

impl Drop for Index {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests;
