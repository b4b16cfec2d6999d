//! The replicated state as an immutable value, and the deterministic function that applies commands to it.

mod reserve;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

pub use self::reserve::ReserveLimits;
use crate::bases::{Bases, is_confidential};
use crate::command::{Command, Condition, LogPosition, Origin, Outcome, Proposal, Transaction, Update, Write};
use crate::dedup::{Dedup, DedupChanges};
use crate::delta;
use crate::encryption::Encryption;
use crate::event::{EventLog, KeptEvent};
use crate::kept::Kept;
use crate::key::{Key, Revision, table_of};
use crate::level;
use crate::record::Record;
use crate::rows::Rows;

/// The number of empty tables that are remembered. Each deleted CRD leaves one behind.
pub(crate) const MAX_EMPTY_TABLES: usize = 512;

/// The maximum history, in addition to explicit compaction. All replicas must use the same values, because they
/// determine which revisions are retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryBound {
    pub events: usize,
    /// The size of superseded records and their events.
    pub bytes: u64,
}

impl Default for HistoryBound {
    fn default() -> HistoryBound {
        HistoryBound { events: 500_000, bytes: 256 << 20 }
    }
}

/// The records and the retained events of one resource.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    pub(crate) rows: Rows,
    pub(crate) bases: Bases,
    pub(crate) bytes: u64,
    pub(crate) history: Arc<EventLog>,
}

/// Clones take constant time and share their data. Views are therefore cheap, and a failed apply is reverted by
/// dropping the clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) position: Option<LogPosition>,
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// The sum of the hashes of all records.
    pub(crate) hash: u64,
    /// The number of all records, and the size of their keys and values.
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// Says which tables are confidential.
    pub(crate) encryption: Encryption,
    pub(crate) tables: OrdMap<Key, Arc<Table>>,
    /// The events of all tables.
    pub(crate) history: Arc<EventLog>,
    pub(crate) history_bytes: u64,
    /// The memory of the events in the tables' histories, including the reserve. It differs between replicas.
    pub(crate) history_memory_bytes: u64,
    /// The size of the compacted events that each table's history still has. It differs between replicas.
    pub(crate) reserve: OrdMap<Key, u64>,
    /// The keys that expire, ordered by their expiration time in Unix seconds.
    pub(crate) expiry: OrdSet<(u64, Key)>,
    pub(crate) dedup: Dedup,
    /// The encoded membership of the Raft cluster.
    pub(crate) membership: Bytes,
    /// Tables that are not in `tables` may have had events up to this revision.
    pub(crate) gap: Revision,
}

/// Values that are equal on all replicas at the same revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Fingerprint {
    /// The hash of all records.
    pub hash: u64,
    /// The oldest revision that was retained at this revision. None if the state was read from disk or from a snapshot
    /// since, which only contain the current value.
    pub compacted: Option<Revision>,
}

/// The changes of one apply.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) events: Vec<Arc<KeptEvent>>,
    /// One for each new revision, in order.
    pub(crate) fingerprints: Vec<Fingerprint>,
    pub(crate) dedup: DedupChanges,
    /// The trimmed history, to be freed by a thread that nobody waits for.
    pub(crate) trimmed: Option<Arc<EventLog>>,
    pub(crate) membership: bool,
    /// The origin of the proposal that is being applied.
    pub(crate) origin: Option<Arc<Origin>>,
    /// What the compactions of this apply may leave in the reserve.
    pub(crate) reserve_limits: ReserveLimits,
}

impl State {
    pub(crate) fn empty(encryption: &Encryption) -> State {
        State { encryption: encryption.clone(), ..State::default() }
    }

    pub(crate) fn apply<'a>(
        &mut self,
        position: LogPosition,
        proposals: impl IntoIterator<Item = &'a Proposal>,
        bound: HistoryBound,
        changes: &mut Changes,
    ) -> Vec<Outcome> {
        self.position = Some(position);
        let apply_one = |proposal| {
            let outcome = self.propose(proposal, changes);
            // After each proposal, because replicas apply different numbers of proposals at once.
            if self.history.events.len() > bound.events || self.history_bytes > bound.bytes {
                self.shrink(bound, changes);
            }
            outcome
        };
        proposals.into_iter().map(apply_one).collect()
    }

    fn propose(&mut self, proposal: &Proposal, changes: &mut Changes) -> Outcome {
        if let Some(outcome) = self.dedup.known(proposal, &mut changes.dedup) {
            return outcome;
        }
        changes.origin = proposal.command.origin().cloned().map(Arc::new);
        let outcome = match &proposal.command {
            Command::Transact(transaction) | Command::TransactFrom(_, transaction) => {
                self.transact(transaction, changes)
            }
            Command::Compact { before } => {
                self.compact((*before).min(self.revision), changes);
                Outcome::Compacted { revision: self.compacted }
            }
            Command::Skip { revisions } => {
                self.skip(*revisions, changes);
                Outcome::Compacted { revision: self.compacted }
            }
            Command::Raise { level } => self.raise(*level, changes),
            Command::Update(update) | Command::UpdateFrom(_, update) => self.update(update, changes),
        };
        self.dedup.remember(proposal, outcome, &mut changes.dedup);
        outcome
    }

    fn transact(&mut self, transaction: &Transaction, changes: &mut Changes) -> Outcome {
        if let Some(conflict) = self.conflict(&transaction.conditions) {
            return conflict;
        }
        match &transaction.writes[..] {
            [] => {}
            [write] => self.write_next_revision([write], changes),
            writes => {
                for same_revision in self.arrange(writes).chunk_by(|a, b| a.0 == b.0) {
                    self.write_next_revision(same_revision.iter().map(|(_, write)| *write), changes);
                }
            }
        }
        Outcome::Committed { revision: self.revision }
    }

    fn update(&mut self, update: &Update, changes: &mut Changes) -> Outcome {
        if let Some(conflict) = self.conflict(&update.conditions) {
            return conflict;
        }
        let Some(write) = delta::decode(update, |key| self.get(key)) else {
            return Outcome::Conflict { condition: update.base, current: None };
        };
        self.write_next_revision([&write], changes);
        Outcome::Committed { revision: self.revision }
    }

    /// The outcome for the first condition that fails.
    fn conflict(&self, conditions: &[Condition]) -> Option<Outcome> {
        let mut checked = (0..).zip(conditions).map(|(index, condition)| (index, self.check(condition).err()));
        checked.find_map(|(condition, failed)| Some(Outcome::Conflict { condition, current: failed? }))
    }

    /// The writes of a transaction in the order of their revisions, each with its distance to the last revision. Leaves
    /// out those that a later write to the same key replaces.
    fn arrange<'a>(&self, writes: &'a [Write]) -> Vec<(u64, &'a Write)> {
        let is_distinct = self.level() >= level::DISTINCT_REVISIONS;
        let mut keys = HashSet::with_capacity(writes.len());
        let mut later_events: HashMap<&str, u64> = HashMap::new();
        let mut arranged = Vec::with_capacity(writes.len());
        for write in writes.iter().rev().filter(|write| keys.insert(write.key())) {
            let has_event = || matches!(write, Write::Put { .. }) || self.get(write.key().as_str()).is_some();
            let mut distance = 0;
            if is_distinct && has_event() {
                let later = later_events.entry(write.key().table()).or_default();
                distance = *later;
                *later += 1;
            }
            arranged.push((distance, write));
        }
        arranged.reverse();
        arranged.sort_by_key(|(distance, _)| Reverse(*distance));
        arranged
    }

    /// Applies writes at the next revision.
    fn write_next_revision<'a>(&mut self, writes: impl IntoIterator<Item = &'a Write>, changes: &mut Changes) {
        self.revision += 1;
        writes.into_iter().for_each(|write| self.write(write, changes));
        changes.fingerprints.push(Fingerprint { hash: self.hash, compacted: Some(self.compacted) });
    }

    pub(crate) fn level(&self) -> u32 {
        level::of(self.get(level::KEY))
    }

    fn raise(&mut self, level: u32, changes: &mut Changes) -> Outcome {
        if level > self.level() {
            let key = level::KEY.into();
            let value = level.to_string().into();
            self.write_next_revision([&Write::Put { key, value, revision_at: None, expires_at: None }], changes);
        }
        Outcome::Committed { revision: self.revision }
    }

    /// Fails if the condition doesn't hold, with the revision of the conflicting record if there is one.
    fn check(&self, condition: &Condition) -> Result<(), Option<Revision>> {
        let modified = |key: &Key| self.get(key.as_str()).map(Kept::modified);
        let (holds, current) = match condition {
            Condition::Absent(key) => {
                let current = modified(key);
                (current.is_none(), current)
            }
            Condition::At(key, revision) => {
                let current = modified(key);
                (current == Some(*revision), current)
            }
            Condition::Exists(key) => {
                let current = modified(key);
                (current.is_some(), current)
            }
            Condition::EmptyPrefix(prefix) => {
                let current = self.first_of(prefix);
                (current.is_none(), current)
            }
        };
        if holds { Ok(()) } else { Err(current) }
    }

    fn write(&mut self, write: &Write, changes: &mut Changes) {
        let key = write.key();
        let previous = self.get(key.as_str()).cloned();
        let record = match write {
            Write::Put { value, revision_at, expires_at, .. } => {
                let created = previous.as_ref().map_or(self.revision, Kept::created);
                let key = previous.as_ref().map_or(key, Kept::key).clone();
                let record = Record::write(key, value, *revision_at, *expires_at, created, self.revision);
                Some(self.keep(record, previous.as_ref()))
            }
            Write::Delete { .. } if previous.is_none() => return,
            Write::Delete { .. } => None,
        };
        let key = record.as_ref().or(previous.as_ref()).map_or(key, Kept::key).clone();
        self.set_record(key.clone(), record.clone());
        let superseded_bytes = self.superseded_bytes(previous.as_ref(), record.as_ref());
        let event = KeptEvent::new(self.revision, key, record, previous, changes.origin.clone(), superseded_bytes);
        self.append_event(event.clone());
        changes.events.push(event);
    }

    /// Compresses a record for memory if possible. `adjacent_version` is the same key's previous or next version.
    pub(crate) fn keep(&self, record: Record, adjacent_version: Option<&Kept>) -> Kept {
        let name = record.key.table();
        let table = self.tables.get(name).filter(|_| !is_confidential(name, &self.encryption));
        table.and_then(|table| table.bases.pack(&record, adjacent_version)).unwrap_or_else(|| Arc::new(record).into())
    }

    /// See [`Bases::superseded_bytes`]. Call it once `previous` is no longer a current record.
    pub(crate) fn superseded_bytes(&self, previous: Option<&Kept>, successor: Option<&Kept>) -> u64 {
        let Some(previous) = previous else { return 0 };
        let table = self.tables.get(previous.key().table());
        table.map_or(previous.weight(), |table| table.bases.superseded_bytes(previous, successor))
    }

    /// Inserts or removes a record and updates everything derived from the records.
    pub(crate) fn set_record(&mut self, key: Key, record: Option<Kept>) {
        if let Some(record) = &record {
            self.hash = self.hash.wrapping_add(record.hash());
            if let Some(at) = record.expires_at() {
                self.expiry.insert((at, key.clone()));
            }
        }
        let added = record.as_ref().map_or(0, |record| record.weight());
        self.records += u64::from(record.is_some());
        self.bytes += added;
        let table = self.table_mut(key.table());
        let previous = match &record {
            Some(record) => table.rows.insert(key.clone(), record.clone()),
            None => table.rows.remove(key.as_str()),
        };
        table.bytes = table.bytes + added - previous.as_ref().map_or(0, Kept::weight);
        table.bases.replace(previous.as_ref(), record.as_ref());
        if let Some(previous) = previous {
            self.records -= 1;
            self.bytes -= previous.weight();
            self.hash = self.hash.wrapping_sub(previous.hash());
            let now = record.as_ref().and_then(Kept::expires_at);
            if let Some(at) = previous.expires_at().filter(|at| now != Some(*at)) {
                self.expiry.remove(&(at, key));
            }
        }
    }

    /// Appends an event to the history of its table and of the whole state.
    pub(crate) fn append_event(&mut self, event: Arc<KeptEvent>) {
        self.history_bytes += event.weight();
        self.history_memory_bytes += event.memory_bytes();
        let table = self.table_mut(event.key.table());
        Arc::make_mut(&mut table.history).events.push_back(event.clone());
        Arc::make_mut(&mut self.history).events.push_back(event);
    }

    pub(crate) fn table_mut(&mut self, name: &str) -> &mut Table {
        let gap = self.gap;
        if !self.tables.contains_key(name) {
            let history = Arc::new(EventLog::missing_before(gap));
            self.tables.insert(Key::from(name), Arc::new(Table { history, ..Table::default() }));
        }
        match self.tables.get_mut(name) {
            Some(table) => Arc::make_mut(table),
            None => unreachable!("the table was inserted above"),
        }
    }

    pub(crate) fn compact(&mut self, revision: Revision, changes: &mut Changes) {
        if revision <= self.compacted {
            return;
        }
        self.compacted = revision;
        let before = self.history.clone();
        Arc::make_mut(&mut self.history).trim(revision);
        let gone = before.events.len() - self.history.events.len();
        let mut bytes_by_table: HashMap<&str, u64> = HashMap::new();
        for event in before.events.iter().take(gone) {
            *bytes_by_table.entry(event.key.table()).or_default() += event.weight();
        }
        for (table, bytes) in bytes_by_table {
            self.history_bytes -= bytes;
            *self.reserve.entry(table.into()).or_default() += bytes;
        }
        self.fit_reserve(changes.reserve_limits);
        self.drop_empty_tables();
        changes.trimmed.get_or_insert(before);
    }

    /// Forgets the empty tables if there are too many. They only record which of their events were compacted. `gap` then does that for
    /// all of them together, so some watches may have to list again.
    fn drop_empty_tables(&mut self) {
        let empty = || self.tables.iter().filter(|(_, table)| table.rows.is_empty() && table.history.events.is_empty());
        if self.tables.len() > MAX_EMPTY_TABLES && empty().nth(MAX_EMPTY_TABLES).is_some() {
            for (name, trimmed) in Vec::from_iter(empty().map(|(name, table)| (name.clone(), table.history.trimmed))) {
                self.tables.remove(&name);
                self.gap = self.gap.max(trimmed);
            }
        }
    }

    /// Applies [`Command::Skip`].
    fn skip(&mut self, revisions: Revision, changes: &mut Changes) {
        self.revision = self.revision.saturating_add(revisions);
        self.compact(self.revision, changes);
        self.fit_reserve(ReserveLimits::default());
        // Tables without events too, so that nobody continues from a skipped revision.
        self.gap = self.revision;
        Arc::make_mut(&mut self.history).trimmed = self.revision;
        let tables: Vec<_> = self.tables.keys().cloned().collect();
        for table in tables {
            Arc::make_mut(&mut self.table_mut(table.as_str()).history).trimmed = self.revision;
        }
    }

    /// Trims the history a little below its bound, so that this is rarely necessary and always fast.
    fn shrink(&mut self, bound: HistoryBound, changes: &mut Changes) {
        let events = bound.events - bound.events / 128;
        let bytes = bound.bytes - bound.bytes / 128;
        self.compact(self.compaction_to(HistoryBound { events, bytes }), changes);
    }

    /// The oldest revision after which the history is within a bound.
    pub(crate) fn compaction_to(&self, HistoryBound { events, bytes }: HistoryBound) -> Revision {
        let mut left = self.history.events.len();
        let mut weight = self.history_bytes;
        let mut revision = self.compacted;
        for event in self.history.events.iter() {
            if left <= events && weight <= bytes && event.revision > revision {
                break;
            }
            left -= 1;
            weight -= event.weight();
            revision = event.revision;
        }
        revision
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Kept> {
        self.tables.get(table_of(key))?.rows.get(key)
    }

    /// The revision of the first record with this prefix.
    fn first_of(&self, prefix: &str) -> Option<Revision> {
        let first = |rows: &Rows| {
            let (key, record) = rows.range::<_, str>((Bound::Included(prefix), Bound::Unbounded)).next()?;
            key.as_str().starts_with(prefix).then_some(record.modified())
        };
        if prefix.contains('/') {
            first(&self.tables.get(table_of(prefix))?.rows)
        } else {
            self.tables.values().find_map(|table| first(&table.rows))
        }
    }
}
