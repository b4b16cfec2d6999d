//! The events that a watch has missed before its feed was created.
//!
//! When a replica fails, its kubelets resume their watches elsewhere, each up to a minute behind. If each read all events of the
//! table since then, the work would grow with the square of the nodes. So whoever reads a block of revisions leaves an index of
//! it, in which the others look up their object or their value of a field.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use kontiki_storage::{Compacted, Cursor, Event, Revision};
use parking_lot::Mutex;

use super::{Scope, Table};
use crate::resources::metrics::METRICS;
use crate::resources::selection::field_values;

/// Every watch reads the events of the newest block itself, because that is not complete.
pub(super) const BLOCK_REVISIONS: Revision = 2048;

/// The index of a selectable field, or None for the key.
type Attribute = Option<usize>;

/// The blocks of one table, by their last revision. They have two entries at most for each retained event and attribute.
#[derive(Default)]
pub(super) struct Blocks {
    all: Mutex<HashMap<(Attribute, Revision), Arc<Block>>>,
    hasher: RandomState,
}

struct Block {
    /// It has all events of the block from this revision on.
    first: Revision,
    /// Sorted by the hash of a value that the event's object had before or after it, then by revision.
    entries: Vec<(u64, Arc<Event>)>,
}

impl Drop for Block {
    fn drop(&mut self) {
        METRICS.backlog_entries.sub(self.entries.len() as i64);
    }
}

impl Blocks {
    /// Drops the blocks that have an event up to this revision.
    pub(super) fn trim(&self, revision: Revision) {
        self.all.lock().retain(|_, block| block.first > revision);
    }

    fn add(&self, attribute: Attribute, end: Revision, mut entries: Vec<(u64, Arc<Event>)>) {
        let Some(first) = entries.first().map(|(_, event)| event.revision) else { return };
        entries.sort_by_key(|(hash, _)| *hash);
        METRICS.backlog_entries.add(entries.len() as i64);
        let (block, mut all) = (Block { first, entries }, self.all.lock());
        if all.get(&(attribute, end)).is_none_or(|known| known.first > first) {
            all.insert((attribute, end), Arc::new(block));
        }
    }

    /// The events from `first` to `end` that may have the value. None unless a block has them all.
    fn find(&self, attribute: Attribute, value: &str, first: Revision, end: Revision) -> Option<VecDeque<Arc<Event>>> {
        let block = self.all.lock().get(&(attribute, end)).filter(|block| block.first <= first)?.clone();
        let wanted = self.hasher.hash_one(value);
        let start = block.entries.partition_point(|(hash, event)| (*hash, event.revision) < (wanted, first));
        Some(
            block.entries[start..]
                .iter()
                .take_while(|(hash, _)| *hash == wanted)
                .map(|(_, event)| event.clone())
                .collect(),
        )
    }
}

pub(super) struct Backlog {
    cursor: Cursor,
    /// The feed has the events after this revision.
    last: Revision,
    /// The events of the scope in the block before the cursor.
    found: VecDeque<Arc<Event>>,
    /// The entries for the block that is being read, which ends with the revision `block_end`.
    entries: Vec<(u64, Arc<Event>)>,
    block_end: Revision,
}

impl Backlog {
    pub(super) fn new(cursor: Cursor, last: Revision) -> Backlog {
        Backlog { cursor, last, found: VecDeque::new(), entries: Vec::new(), block_end: 0 }
    }

    /// Returns the next event, which may lie outside the scope. A block is built one event at a time, so that the caller can yield.
    pub(super) fn try_next(&mut self, table: &Table, scope: &Scope) -> Result<Option<Arc<Event>>, Compacted> {
        let (attribute, value) = match scope {
            Scope::Field { index, value } => (Some(*index), value),
            Scope::Keys(key) if !key.ends_with('/') => (None, key),
            Scope::Keys(_) => return self.read(),
        };
        loop {
            if let Some(event) = self.found.pop_front() {
                return Ok(Some(event));
            }
            let event = self.read()?;
            if event.as_ref().is_none_or(|event| event.revision > self.block_end) {
                table.blocks.add(attribute, self.block_end, std::mem::take(&mut self.entries));
            }
            let Some(event) = event else { return Ok(None) };
            self.block_end = event.revision | (BLOCK_REVISIONS - 1);
            if self.block_end > self.last {
                return Ok(Some(event));
            }
            if self.entries.is_empty()
                && let Some(found) = table.blocks.find(attribute, value, event.revision, self.block_end)
            {
                (self.found, self.cursor) = (found, table.store.subscribe(&table.name, self.block_end)?);
                continue;
            }
            let hash = |record| {
                let field = |index: usize| field_values(record, table.selectable).get(index).map_or("", String::as_str);
                table.blocks.hasher.hash_one(attribute.map_or(event.key.as_str(), field))
            };
            let [before, after] = [&event.previous, &event.record].map(|record| record.as_deref().map(hash));
            let hashes = before.filter(|before| Some(*before) != after).into_iter().chain(after);
            self.entries.extend(hashes.map(|hash| (hash, event.clone())));
            return Ok(Some(event));
        }
    }

    fn read(&mut self) -> Result<Option<Arc<Event>>, Compacted> {
        Ok(self.cursor.try_next()?.filter(|event| event.revision <= self.last))
    }
}
