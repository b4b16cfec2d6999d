//! Chooses the base of a record, and counts the memory that the records of a table take together.
//!
//! A version is most like the one before it. Otherwise it is like its neighbours: records from one template have keys with one
//! prefix.

use std::cmp::Reverse;
use std::sync::Arc;

use imbl::OrdMap;

use crate::difference::common;
use crate::encryption::Encryption;
use crate::kept::Kept;
use crate::key::{Key, Revision};
use crate::record::Record;

/// Shorter values, such as events, stay whole. Each replica would search for a base, to save little beside what any record takes.
const MIN_VALUE_BYTES: usize = 2 << 10;
/// Longer values are compared only with their own earlier versions, which bounds the work for a write.
const MAX_SHARED_BYTES: usize = 32 << 10;
/// The number of bases that are tried on either side of a key.
const NEIGHBOURS: usize = 2;
/// A value that shrinks by 1/N gives up a base that no other record uses, so that the memory is freed.
const SHRINKING_DIVISOR: usize = 8;

/// Whether the records of a table stay whole, so that no size or time shows how alike two of them are. These are secrets, the
/// server's own records, which contain keys, and whatever is encrypted on disk.
pub(crate) fn is_confidential(table: &str, encryption: &Encryption) -> bool {
    table == "secrets" || table.starts_with('_') || encryption.encrypts(table)
}

/// The bases of a table's current records. Clones take constant time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bases {
    /// Each with the number of records that use it.
    all: OrdMap<(Key, Revision), (Arc<Record>, u64)>,
    /// The keys and differences of all records, and each base once.
    pub(crate) bytes: u64,
}

fn id(base: &Record) -> (Key, Revision) {
    (base.key.clone(), base.modified)
}

impl Bases {
    /// The record as a difference, if there is a base for it. `relative` is the version before or after it.
    pub(crate) fn pack(&self, record: &Record, relative: Option<&Kept>) -> Option<Kept> {
        let length = record.value.len();
        if length < MIN_VALUE_BYTES {
            return None;
        }
        let own = relative.map(|relative| relative.base().0);
        let is_useful =
            |base: &&Arc<Record>| base.value.len() <= length + length / SHRINKING_DIVISOR || self.is_shared(base);
        own.filter(is_useful).and_then(|base| Kept::packed(record, base)).or_else(|| {
            let mut others = self.near(record).into_iter().filter(|base| own.is_none_or(|own| !Arc::ptr_eq(own, base)));
            others.find_map(|base| Kept::packed(record, base))
        })
    }

    /// The bases beside a record in its group, the most similar key first.
    fn near(&self, record: &Record) -> Vec<&Arc<Record>> {
        if record.value.len() > MAX_SHARED_BYTES {
            return Vec::new();
        }
        let key = record.key.as_str();
        let group = key.rfind('/').map_or(key, |at| &key[..=at]);
        let before = self.all.range(..id(record)).rev().take(NEIGHBOURS);
        let both = before.chain(self.all.range(id(record)..).take(NEIGHBOURS)).map(|(_, (base, _))| base);
        let mut near: Vec<_> = both.filter(|base| base.key.as_str().starts_with(group)).collect();
        near.sort_by_key(|base| Reverse(common(base.key.as_str().as_bytes(), key.as_bytes())));
        near
    }

    pub(crate) fn is_shared(&self, base: &Record) -> bool {
        self.all.get(&id(base)).is_some_and(|(_, users)| *users > 1)
    }

    /// Counts `new` in place of `old`.
    pub(crate) fn replace(&mut self, old: Option<&Kept>, new: Option<&Kept>) {
        let own = |kept: &Kept| (kept.key().as_str().len() + kept.base().1) as u64;
        self.bytes = self.bytes + new.map_or(0, own) - old.map_or(0, own);
        let [old, new] = [old, new].map(|kept| kept.map(|kept| kept.base().0));
        if old.map(Arc::as_ptr) != new.map(Arc::as_ptr) {
            old.inspect(|base| self.release(base));
            new.inspect(|base| self.retain(base));
        }
    }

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
                Some((_, users @ 2..)) => return *users -= 1,
                _ => self.all.remove(&id(base)),
            };
        }
        self.bytes -= base.value.len() as u64;
    }
}
