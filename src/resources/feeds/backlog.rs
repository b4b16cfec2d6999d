//! The events that a watch has missed before its feed was created.
//!
//! When a replica fails, its kubelets resume their watches elsewhere, each up to a minute behind. If each read all events of the
//! table since then, the work would grow with the square of the nodes. So whoever reads a block of revisions leaves an index of
//! it, in which the others look up their object or their value of a field.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use kontiki_storage::{Compacted, Cursor, KeptEvent, Revision};
use parking_lot::Mutex;

use super::{Scope, Table};
use crate::resources::metrics::METRICS;
use crate::resources::selection::fields_of;

/// A block is indexed without a pause. Every watch reads the newest one itself, because that is not complete.
pub(super) const BLOCK_REVISIONS: Revision = 1024;

/// The index of a selectable field, or None for the key.
type Attribute = Option<usize>;

/// The blocks of one table, by their last revision. They have two entries at most for each retained event and attribute.
#[derive(Default)]
pub(super) struct Blocks {
    all: Mutex<HashMap<(Attribute, Revision), Arc<Block>>>,
    hasher: RandomState,
}

impl Blocks {
    /// Drops the blocks that have an event up to this revision.
    pub(super) fn trim(&self, revision: Revision) {
        self.all.lock().retain(|_, block| block.first > revision);
    }
}

struct Block {
    /// It has all events of the block from this revision on.
    first: Revision,
    /// Sorted by the hash of a value that the event's object had before or after it, then by revision.
    entries: Vec<(u64, Arc<KeptEvent>)>,
}

impl Block {
    fn read(table: &Table, attribute: Attribute, first: Revision, end: Revision) -> Result<Block, Compacted> {
        let (mut cursor, mut entries) = (table.store.subscribe(&table.name, first - 1)?, Vec::new());
        while let Some(event) = cursor.try_next_kept()?.filter(|event| event.revision <= end) {
            let hash = |record| {
                let field = |index: usize| fields_of(record, table.selectable).get(index).map_or("", String::as_str);
                table.blocks.hasher.hash_one(attribute.map_or(event.key.as_str(), field))
            };
            let [before, after] = [&event.previous, &event.record].map(|record| record.as_ref().map(hash));
            let hashes = before.filter(|before| Some(*before) != after).into_iter().chain(after);
            entries.extend(hashes.map(|hash| (hash, event.clone())));
        }
        entries.sort_by_key(|(hash, _)| *hash);
        METRICS.backlog_entries.add(entries.len() as i64);
        Ok(Block { first, entries })
    }

    /// The events with this hash of the first revision from `from` on that has any.
    fn next(&self, wanted: u64, from: Revision) -> VecDeque<Arc<KeptEvent>> {
        let order = |(hash, event): &(u64, Arc<KeptEvent>)| (*hash, event.revision);
        let rest = &self.entries[self.entries.partition_point(|entry| order(entry) < (wanted, from))..];
        rest.iter()
            .take_while(|entry| order(entry) == (wanted, rest[0].1.revision))
            .map(|(_, event)| event.clone())
            .collect()
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        METRICS.backlog_entries.sub(self.entries.len() as i64);
    }
}

pub(super) struct Backlog {
    cursor: Cursor,
    /// The feed has the events after this revision.
    last: Revision,
    /// The events of the scope at the cursor's revision. More would outlive their compaction if the client stopped reading.
    found: VecDeque<Arc<KeptEvent>>,
    /// The number of entries that it has added to blocks.
    pub(super) indexed: usize,
}

impl Backlog {
    pub(super) fn new(cursor: Cursor, last: Revision) -> Backlog {
        Backlog { cursor, last, found: VecDeque::new(), indexed: 0 }
    }

    /// Returns the next event, which may lie outside the scope. It indexes one block at most, so that the caller can yield.
    pub(super) fn try_next(&mut self, table: &Table, scope: &Scope) -> Result<Option<Arc<KeptEvent>>, Compacted> {
        while self.found.is_empty() {
            let Some(event) = self.cursor.try_next_kept()?.filter(|event| event.revision <= self.last) else {
                return Ok(None);
            };
            let (first, end) = (event.revision, event.revision | (BLOCK_REVISIONS - 1));
            let (attribute, value) = match scope {
                Scope::Field { index, value } if end <= self.last => (Some(*index), value),
                Scope::Keys(key) if end <= self.last && !key.ends_with('/') => (None, key),
                _ => return Ok(Some(event)),
            };
            let known = table.blocks.all.lock().get(&(attribute, end)).filter(|block| block.first <= first).cloned();
            let is_new = known.is_none();
            let block = known.map_or_else(|| Block::read(table, attribute, first, end).map(Arc::new), Ok)?;
            self.found = block.next(table.blocks.hasher.hash_one(value.as_str()), first);
            self.cursor = table.store.subscribe(&table.name, self.found.front().map_or(end, |found| found.revision))?;
            if is_new {
                self.indexed += block.entries.len();
                table.blocks.all.lock().insert((attribute, end), block);
                return Ok(self.found.pop_front().or(Some(event)));
            }
        }
        Ok(self.found.pop_front())
    }
}
