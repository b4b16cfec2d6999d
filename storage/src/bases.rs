//! Chooses a record's *base*: the whole record against which it is delta-compressed in memory (see `kept`). Also counts the memory
//! that a table takes as a result.
//!
//! The best base is usually that of the key's previous version. The next best are those of neighboring keys, because objects from one
//! template, such as a Deployment's pods, share a name prefix.

use std::cmp::Reverse;
use std::sync::Arc;

use imbl::OrdMap;

use crate::difference::common;
use crate::encryption::Encryption;
use crate::kept::Kept;
use crate::key::{Key, Revision};
use crate::record::Record;

/// Shorter values, such as Events, are not compressed. The saving would be small compared with a record's fixed overhead.
const MIN_VALUE_BYTES: usize = 2 << 10;
/// Longer values are compared only with their own earlier versions, which bounds the work for a write.
const MAX_SHARED_BYTES: usize = 32 << 10;
/// The number of bases that are tried on either side of a key.
const NEIGHBORS: usize = 2;
/// A value that shrinks by 1/N gives up a base that no other record uses, so that the memory is freed.
const SHRINKING_DIVISOR: usize = 8;

/// Whether a table is exempt from compression, so that memory use and timing don't reveal how similar two records are. That applies
/// to Secrets, internal records and whatever is encrypted at rest.
pub(crate) fn is_confidential(table: &str, encryption: &Encryption) -> bool {
    table == "secrets" || table.starts_with('_') || encryption.encrypts(table)
}

/// The bases of a table's current records. Clones take constant time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bases {
    /// Each base by its key and revision, with the number of records that use it.
    all: OrdMap<(Key, Revision), (Arc<Record>, u64)>,
    /// The table's memory: the keys and deltas of all records, plus each base once.
    pub(crate) bytes: u64,
}

fn id(base: &Record) -> (Key, Revision) {
    (base.key.clone(), base.modified)
}

impl Bases {
    /// Compresses a record, if there is a suitable base. `adjacent_version` is the same key's previous or next version.
    pub(crate) fn pack(&self, record: &Record, adjacent_version: Option<&Kept>) -> Option<Kept> {
        let length = record.value.len();
        if length < MIN_VALUE_BYTES {
            return None;
        }
        let inherited = adjacent_version.map(|adjacent_version| adjacent_version.base().0);
        let is_useful =
            |base: &&Arc<Record>| base.value.len() <= length + length / SHRINKING_DIVISOR || self.is_shared(base);
        inherited.filter(is_useful).and_then(|base| Kept::packed(record, base)).or_else(|| {
            let mut others = self
                .neighbors(record)
                .into_iter()
                .filter(|base| inherited.is_none_or(|inherited| !Arc::ptr_eq(inherited, base)));
            others.find_map(|base| Kept::packed(record, base))
        })
    }

    /// The bases next to a record's key in the same namespace, the most similar key first.
    fn neighbors(&self, record: &Record) -> Vec<&Arc<Record>> {
        if record.value.len() > MAX_SHARED_BYTES {
            return Vec::new();
        }
        let key = record.key.as_str();
        // The key without the object's name: the prefix that all objects of this resource and namespace share.
        let group = key.rfind('/').map_or(key, |at| &key[..=at]);
        let before = self.all.range(..id(record)).rev().take(NEIGHBORS);
        let around = before.chain(self.all.range(id(record)..).take(NEIGHBORS)).map(|(_, (base, _))| base);
        let mut neighbors: Vec<_> = around.filter(|base| base.key.as_str().starts_with(group)).collect();
        neighbors.sort_by_key(|base| Reverse(common(base.key.as_str().as_bytes(), key.as_bytes())));
        neighbors
    }

    /// Whether more than one record uses this base.
    pub(crate) fn is_shared(&self, base: &Record) -> bool {
        self.all.get(&id(base)).is_some_and(|(_, users)| *users > 1)
    }

    /// The memory that a superseded version keeps in use: its delta, and its base if no later version or current record needs it.
    pub(crate) fn superseded_bytes(&self, previous: &Kept, successor: Option<&Kept>) -> u64 {
        let (base, delta_bytes) = previous.base();
        let is_inherited = successor.is_some_and(|successor| Arc::ptr_eq(successor.base().0, base));
        let is_needed = is_inherited || (base.value.len() >= MIN_VALUE_BYTES && self.all.contains_key(&id(base)));
        let base_bytes = if is_needed { 0 } else { base.value.len() };
        (size_of::<Record>() + delta_bytes + base_bytes) as u64
    }

    /// Updates the reference counts and the size when a record is created, replaced or deleted.
    pub(crate) fn replace(&mut self, old: Option<&Kept>, new: Option<&Kept>) {
        // The key and the delta. `base()` returns the base record and the delta's size.
        let unshared_bytes = |kept: &Kept| (kept.key().as_str().len() + kept.base().1) as u64;
        self.bytes = self.bytes + new.map_or(0, unshared_bytes) - old.map_or(0, unshared_bytes);
        let [old, new] = [old, new].map(|kept| kept.map(|kept| kept.base().0));
        if old.map(Arc::as_ptr) != new.map(Arc::as_ptr) {
            if let Some(base) = old {
                self.release(base);
            }
            if let Some(base) = new {
                self.retain(base);
            }
        }
    }

    /// Adds a user to a base. Short values are never shared, so only their size is counted.
    fn retain(&mut self, base: &Arc<Record>) {
        if base.value.len() >= MIN_VALUE_BYTES {
            let (_, users) = self.all.entry(id(base)).or_insert_with(|| (base.clone(), 0));
            *users += 1;
            if *users > 1 {
                return;
            }
        }
        self.bytes += base.value.len() as u64;
    }

    fn release(&mut self, base: &Record) {
        if base.value.len() >= MIN_VALUE_BYTES {
            match self.all.get_mut(&id(base)) {
                Some((_, users @ 2..)) => {
                    *users -= 1;
                    return;
                }
                _ => self.all.remove(&id(base)),
            };
        }
        self.bytes -= base.value.len() as u64;
    }
}
