//! The history reserve: compacted events that a replica keeps in the histories of their tables.
//!
//! Compaction drops the oldest events of all tables alike, so one busy table could shorten everybody's history to seconds.
//! The reserve keeps compacted events until they are too old. When it is full, the table that uses most of it gives way.
//!
//! The reserve is local to a replica. It is in no snapshot, row or fingerprint, and a restart empties it.

use std::sync::Arc;

use super::State;
use crate::key::{Key, Revision};

/// The limits of the history reserve. The default keeps nothing.
#[derive(Debug, Clone, Copy)]
pub struct ReserveLimits {
    /// The oldest revision that stays readable after a compaction.
    pub oldest_revision: Revision,
    /// The total size of the events, counted as in the history.
    pub bytes: u64,
}

impl Default for ReserveLimits {
    fn default() -> ReserveLimits {
        ReserveLimits { oldest_revision: Revision::MAX, bytes: 0 }
    }
}

impl State {
    /// Drops compacted events from the tables' histories until the rest is within the limits.
    pub(crate) fn fit_reserve(&mut self, limits: ReserveLimits) {
        let expired = limits.oldest_revision.min(self.compacted);
        for table in self.reserve.clone().keys() {
            self.evict_reserved(table, expired, u64::MAX);
        }

        let mut excess = self.reserve.values().sum::<u64>().saturating_sub(limits.bytes);
        let mut tables: Vec<Key> = self.reserve.keys().cloned().collect();
        tables.sort_by_cached_key(|table| self.reserve.get(table).copied());
        while excess > 0
            && let Some(largest) = tables.pop()
        {
            excess = excess.saturating_sub(self.evict_reserved(&largest, self.compacted, excess));
        }
    }

    /// Drops a table's oldest events until `wanted_bytes` are freed, but none after `last`. Returns the freed bytes.
    fn evict_reserved(&mut self, name: &Key, last: Revision, wanted_bytes: u64) -> u64 {
        let Some(table) = self.tables.get(name) else { return 0 };
        let mut freed = 0;
        let mut trimmed = None;
        for event in table.history.events.iter().take_while(|event| event.revision <= last) {
            // The events of one revision go together.
            if freed >= wanted_bytes && trimmed != Some(event.revision) {
                break;
            }
            freed += event.weight();
            self.history_memory_bytes -= event.memory_bytes();
            trimmed = Some(event.revision);
        }
        let Some(trimmed) = trimmed else { return 0 };

        Arc::make_mut(&mut self.table_mut(name.as_str()).history).trim(trimmed);
        if let Some(reserved) = self.reserve.remove(name).filter(|reserved| *reserved > freed) {
            self.reserve.insert(name.clone(), reserved - freed);
        }
        freed
    }
}
