//! Snapshots for other replicas. A snapshot is a sequence of chunks that contain the same rows as the database, each
//! with its checksum. The checksum of a chunk includes its number, so missing, repeated and reordered chunks are
//! detected.
//!
//! Snapshots can be incremental. A replica reports its revision, and which parts of interrupted snapshots it has
//! ([`Basis`]). It receives the records that have changed since, and the hashes of unchanged records. Existing records
//! without a hash were deleted. This doesn't depend on how long deletions are remembered, and the hash of the state
//! verifies the result.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, Blob, CodecError};
use crate::command::LogPosition;
use crate::disk::{Disk, Row, applied_row, client_row, content_of, event_row, membership_row, outcome_row, record_row};
use crate::encryption::Encryption;
use crate::error::{Fatal, OpenError};
use crate::kept::Kept;
use crate::key::{Key, Revision};
use crate::rows::Rows;
use crate::state::State;

/// The minimum size of a chunk in bytes. With 256 KiB, encoding and decoding a chunk delayed other requests on the same
/// CPUs: the leader's p99 latency doubled, instead of 1.3 times.
const CHUNK_BYTES: usize = 64 << 10;
/// Types of rows that exist only in snapshots: the receiver's basis, and hashes of unchanged records.
pub(crate) const BASIS: &str = "basis";
pub(crate) const UNCHANGED: &str = "unchanged";
/// The type of rows with encrypted data keys. They exist only in snapshot files.
pub(crate) const KEYS: &str = "keys";
/// The maximum number of hashes in a row.
const HASHES_PER_ROW: usize = 512;

#[derive(Serialize, Deserialize)]
pub(crate) struct Chunk<'a> {
    /// Column family, key and value.
    #[serde(borrow)]
    pub(crate) rows: Vec<(&'a str, Blob<'a>, Blob<'a>)>,
    pub(crate) last: bool,
}

/// Encodes the chunk with this number, and encrypts its rows where required.
pub(crate) fn seal_chunk(
    ordinal: u64,
    mut rows: Vec<Row>,
    last: bool,
    encryption: &Encryption,
) -> Result<Vec<u8>, CodecError> {
    for Row { family, key, value } in &mut rows {
        *value = encryption.seal(content_of(family, key), key, std::mem::take(value))?;
    }
    let rows = rows.iter().map(|row| (row.family, Blob(&row.key), Blob(&row.value))).collect();
    codec::seal(&ordinal.to_be_bytes(), &Chunk { rows, last })
}

/// One row for each data key, as encrypted by its provider.
pub(crate) fn key_rows(encryption: &Encryption) -> Result<Vec<Row>, CodecError> {
    encryption.keyring().keys.iter().map(|(id, key)| Row::new(KEYS, &id.to_be_bytes(), &Blob(key.wrapped()))).collect()
}

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("chunk {chunk} of the snapshot is corrupt: {source}")]
    Chunk { chunk: u64, source: CodecError },
    #[error("chunk {chunk} of the snapshot has a row of unknown type {kind:?}")]
    Kind { chunk: u64, kind: String },
    #[error("there is data after the end of the snapshot")]
    Trailing,
    #[error("the snapshot is truncated")]
    Short,
    #[error("the snapshot omits records that this replica doesn't have")]
    Basis,
    #[error(transparent)]
    Write(#[from] Fatal),
    /// The rows are not a consistent state.
    #[error(transparent)]
    State(#[from] OpenError),
}

/// The records that a replica already has, which a snapshot can leave out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Basis {
    /// The revision of its state. 0 if there is none.
    pub revision: Revision,
    /// The oldest revision that its state retains.
    pub compacted: Revision,
    /// The received parts of interrupted snapshots: their revisions, and the last key of each part.
    pub received: Vec<(Revision, String)>,
}

impl Basis {
    /// The revision at which the replica knows the state of this key.
    fn covers(&self, key: &str) -> Revision {
        let part = self.received.iter().find(|(_, last)| key <= last.as_str());
        part.map_or(self.revision, |(revision, _)| *revision)
    }

    pub(crate) fn newest(&self) -> Revision {
        self.received.iter().map(|(revision, _)| *revision).fold(self.revision, Revision::max)
    }

    /// The newest revision whose events the replica has, if it has all events after `compacted`.
    pub(crate) fn events(&self, compacted: Revision) -> Revision {
        if self.compacted <= compacted { self.revision } else { 0 }
    }
}

/// Iterates over all records in key order, which differs from the order of table names.
pub(crate) struct RecordIter {
    /// The remaining tables in reverse order: the current one is the last.
    tables: Vec<Rows>,
    last: Option<Key>,
}

impl RecordIter {
    fn new(state: &State) -> RecordIter {
        let mut tables: Vec<Rows> = state.tables.values().map(|table| table.rows.clone()).collect();
        tables.sort_by(|one, other| other.keys().next().cmp(&one.keys().next()));
        RecordIter { tables, last: None }
    }

    /// Starts after this key.
    pub(crate) fn after(state: &State, key: &str) -> RecordIter {
        let mut walk = RecordIter::new(state);
        walk.tables.retain(|rows| rows.get_max().is_some_and(|(last, _)| last.as_str() > key));
        walk.last = Some(Key::from(key));
        walk
    }

    pub(crate) fn next(&mut self) -> Option<Kept> {
        while let Some(table) = self.tables.last() {
            let from = self.last.as_ref().map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_str()));
            if let Some((key, record)) = table.range::<_, str>((from, Bound::Unbounded)).next() {
                self.last = Some(key.clone());
                return Some(record.clone());
            }
            self.tables.pop();
        }
        None
    }
}

/// Writes a state as a snapshot. Later changes of the store don't affect it.
pub struct Export {
    state: Arc<State>,
    basis: Basis,
    /// The number of the next chunk.
    next: u64,
    stage: Stage,
    records_only: bool,
    /// Encrypts the rows of snapshot files. Other replicas receive rows in clear.
    encryption: Encryption,
    /// Hashes of unchanged records that were not written yet.
    unchanged: Vec<u8>,
    /// The number of processed records, and of all records.
    done: usize,
    records: usize,
}

/// The part of the state that is exported next, and the position in it.
enum Stage {
    Keys,
    Meta,
    Records(RecordIter),
    Events(usize),
    Clients(Bound<u64>),
    Done,
}

impl Export {
    pub(crate) fn new(state: Arc<State>) -> Export {
        Export::begin(state, Stage::Meta, false, Encryption::default())
    }

    /// Writes only records, without history, outcomes and membership.
    pub(crate) fn records(state: Arc<State>, encryption: Encryption) -> Export {
        Export::begin(state, Stage::Keys, true, encryption)
    }

    fn begin(state: Arc<State>, stage: Stage, records_only: bool, encryption: Encryption) -> Export {
        let records = state.tables.values().map(|table| table.rows.len()).sum();
        Export {
            state,
            basis: Basis::default(),
            next: 0,
            stage,
            records_only,
            encryption,
            unchanged: Vec::new(),
            done: 0,
            records,
        }
    }

    /// Makes the snapshot incremental. Call this before the first chunk.
    pub fn leave_out(mut self, basis: Basis) -> Export {
        // A replica with a newer state doesn't need this snapshot.
        self.basis = if basis.newest() <= self.state.revision { basis } else { Basis::default() };
        self
    }

    /// A snapshot of an empty state with the same position and membership.
    pub fn emptied(&self) -> Export {
        let position = self.state.position;
        let membership = self.state.membership.clone();
        Export::new(Arc::new(State { position, membership, ..State::default() }))
    }

    pub fn position(&self) -> Option<LogPosition> {
        self.state.position
    }

    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    pub fn membership(&self) -> &Bytes {
        &self.state.membership
    }

    /// The share of processed records, from 0 to 1.
    pub fn share_done(&self) -> f64 {
        self.done as f64 / self.records.max(1) as f64
    }

    /// None after the last chunk.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, CodecError> {
        let Some(rows) = self.next_rows()? else { return Ok(None) };
        let bytes = seal_chunk(self.next, rows, matches!(self.stage, Stage::Done), &self.encryption)?;
        self.next += 1;
        Ok(Some(bytes))
    }

    /// The rows of the next chunk.
    pub(crate) fn next_rows(&mut self) -> Result<Option<Vec<Row>>, CodecError> {
        if matches!(self.stage, Stage::Done) {
            return Ok(None);
        }
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES && !matches!(self.stage, Stage::Done) {
            let from = rows.len();
            self.step(&mut rows)?;
            bytes += rows[from..].iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        }
        Ok(Some(rows))
    }

    /// Adds the next row or the rows of the next client, or moves on to the next stage.
    fn step(&mut self, rows: &mut Vec<Row>) -> Result<(), CodecError> {
        match &mut self.stage {
            Stage::Keys => {
                rows.extend(key_rows(&self.encryption)?);
                self.stage = Stage::Records(RecordIter::new(&self.state));
            }
            Stage::Meta => {
                if self.basis != Basis::default() {
                    rows.push(Row::new(BASIS, &[], &self.basis)?);
                }
                rows.push(applied_row(&self.state)?);
                rows.push(membership_row(&self.state)?);
                self.stage = Stage::Records(RecordIter::new(&self.state));
            }
            Stage::Records(walk) => match walk.next() {
                Some(record) => {
                    self.done += 1;
                    let changed = record.modified() > self.basis.covers(record.key().as_str());
                    if !changed {
                        self.unchanged.extend(record.hash().to_be_bytes());
                    }
                    if changed || self.unchanged.len() >= 8 * HASHES_PER_ROW {
                        self.flush_unchanged_hashes(rows)?;
                    }
                    if changed {
                        rows.push(record_row(&record.open())?);
                    }
                }
                None => {
                    self.flush_unchanged_hashes(rows)?;
                    let next = self.state.history.first_after(self.basis.events(self.state.compacted));
                    self.stage = if self.records_only { Stage::Done } else { Stage::Events(next) };
                }
            },
            Stage::Events(index) => match self.state.history.events.get(*index) {
                Some(event) => {
                    rows.push(event_row(*index as u32, &event.open())?);
                    *index += 1;
                }
                None => self.stage = Stage::Clients(Bound::Unbounded),
            },
            Stage::Clients(from) => match self.state.dedup.clients.range((*from, Bound::Unbounded)).next() {
                Some((id, client)) => {
                    rows.push(client_row(*id, &client.head)?);
                    for (sequence, outcome) in client.outcomes.iter() {
                        rows.push(outcome_row(*id, *sequence, *outcome)?);
                    }
                    *from = Bound::Excluded(*id);
                }
                None => self.stage = Stage::Done,
            },
            Stage::Done => {}
        }
        Ok(())
    }

    fn flush_unchanged_hashes(&mut self, rows: &mut Vec<Row>) -> Result<(), CodecError> {
        if !self.unchanged.is_empty() {
            rows.push(Row::new(UNCHANGED, &[], &Blob(&self.unchanged))?);
            self.unchanged.clear();
        }
        Ok(())
    }
}

/// A complete, durable state for [`crate::Store::install`]. Dropping it removes its data.
pub struct Ready {
    pub(crate) position: LogPosition,
    pub(crate) state: State,
    pub(crate) disk: Disk,
}

impl Ready {
    pub fn position(&self) -> LogPosition {
        self.position
    }

    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    pub fn membership(&self) -> &Bytes {
        &self.state.membership
    }
}
