//! The rows of the log's database: keys, encoding and checks.
//!
//! | key | value |
//! |---|---|
//! | `e` and an index (8 bytes, big-endian) | a log entry, encrypted if encryption at rest is on |
//! | `m/` and a name, such as `m/vote` | metadata. `fencing` and `peer` define further keys |
//!
//! Values are *sealed* (`codec::seal`): encoded with a format version and a checksum that also covers the key.

use std::path::Path;

use bytes::Bytes;
use kontiki_storage::codec::{self, CodecError};
use kontiki_storage::{Content, Encryption, LogPosition, Presence, limit_housekeeping_files};
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, Direction, IteratorMode, ReadOptions, WriteBatch, WriteOptions,
};
use serde::de::DeserializeOwned;

use super::marker::{self, Marker};
use super::wal;
use crate::model::config::StartError;
use crate::model::format::{EntryForm, VoteForm};
use crate::model::identity::{Identity, is_witness};
use crate::model::types::{Entry, LogId, Vote, log_id, position};

/// The memory budget for reading a log once, in bytes.
pub(super) const READ_ONLY_MEMORY: usize = 16 << 20;
/// RocksDB preallocates this much disk space for each new file, so a large memory budget must not raise it further.
const MAX_WRITE_BUFFER_BYTES: usize = 256 << 20;
/// RocksDB flushes a write buffer that has this many range tombstones, also while it replays the write-ahead log. If they
/// all overlap, the flush takes about 4 MiB (`tombstones`).
pub(super) const MAX_BUFFERED_TOMBSTONES: usize = 256;

/// The first byte of an entry's key.
pub(super) const ENTRY: u8 = b'e';
pub(crate) const IDENTITY: &[u8] = b"m/identity";
/// Exists once the cluster has removed this replica.
pub(crate) const REMOVED: &[u8] = b"m/removed";
/// The divergence of this replica's state, if there is one.
pub(crate) const DIVERGENCE: &[u8] = b"m/divergence";
/// The last applied membership, to find the other members if the state is damaged.
pub(crate) const MEMBERS: &[u8] = b"m/members";
pub(super) const VOTE: &[u8] = b"m/vote";
pub(super) const COMMITTED: &[u8] = b"m/committed";
pub(super) const PURGED: &[u8] = b"m/purged";
/// The prefix of all rows that are not entries.
const METADATA: &[u8] = b"m/";
/// The metadata that describes the log itself. All other metadata is valid only within one cluster.
const LOG_METADATA_KEYS: [&[u8]; 4] = [IDENTITY, VOTE, COMMITTED, PURGED];

/// A key and its row.
type Row = (Vec<u8>, Vec<u8>);

/// The log's metadata.
#[derive(Default)]
pub(crate) struct LogMetadata {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
}

/// Reads the whole log, and checks its checksums and that there are no gaps. `on_entry` gets each entry and its stored
/// size. `on_defect` returns its error to stop the scan, or `Ok` to continue.
pub(crate) fn scan(
    db: &DB,
    path: &Path,
    encryption: &Encryption,
    on_defect: &mut dyn FnMut(StartError) -> Result<(), StartError>,
    mut on_entry: impl FnMut(Entry, u64),
) -> Result<LogMetadata, StartError> {
    let corrupt = |what: &str, detail: String| StartError::Corrupt { path: path.to_owned(), what: what.into(), detail };
    let mut metadata = LogMetadata::default();
    match read_metadata::<VoteForm>(db, VOTE) {
        Ok(vote) => metadata.vote = vote.map(Vote::from),
        Err(error) => on_defect(StartError::unreadable(path, "the vote", error))?,
    }
    match read_metadata::<LogPosition>(db, COMMITTED) {
        Ok(position) => metadata.committed = position.map(log_id),
        Err(error) => on_defect(StartError::unreadable(path, "the commit index", error))?,
    }
    match read_metadata::<LogPosition>(db, PURGED) {
        Ok(position) => metadata.purged = position.map(log_id),
        Err(error) => on_defect(StartError::unreadable(path, "the log's start", error))?,
    }

    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound([ENTRY + 1]);
    options.set_readahead_size(1 << 20);
    let mut expected = metadata.purged.map_or(0, |id| id.index + 1);
    let mut previous = metadata.purged;
    for row in db.iterator_opt(IteratorMode::From(&row_key(expected), Direction::Forward), options) {
        let (key, row) = match row {
            Ok(row) => row,
            Err(error) => {
                on_defect(corrupt("the log", error.to_string()))?;
                break;
            }
        };
        let what = format!("log entry {expected}");
        let found = key.get(1..).and_then(|rest| rest.try_into().ok()).map(u64::from_be_bytes);
        if found != Some(expected) {
            on_defect(corrupt(&what, format!("it is missing, the next row is {}", key.escape_ascii())))?;
            expected = found.unwrap_or(expected);
        }
        let row = Bytes::from(row);
        match read_entry(&key, &row, encryption) {
            Ok(entry) if entry.log_id.index != expected => {
                on_defect(corrupt(&what, format!("it contains entry {}", entry.log_id)))?;
            }
            Ok(entry) if previous.is_some_and(|previous| previous.leader_id > entry.log_id.leader_id) => {
                on_defect(corrupt(&what, "its term is older than that of the entry before it".into()))?;
            }
            Ok(entry) => {
                previous = Some(entry.log_id);
                on_entry(entry, row.len() as u64);
            }
            Err(error) => on_defect(StartError::unreadable(path, what, error))?,
        }
        expected += 1;
    }

    if let (Some(vote), Some(last)) = (&metadata.vote, &previous)
        && vote.leader_id < last.leader_id
    {
        on_defect(corrupt("the vote", format!("it is older than the last entry, {last}")))?;
    }
    Ok(metadata)
}

/// Reads and decodes a metadata row. `None` if it doesn't exist.
pub(crate) fn read_metadata<T: DeserializeOwned>(db: &DB, key: &[u8]) -> Result<Option<T>, CodecError> {
    let mut options = ReadOptions::default();
    #[expect(deprecated, reason = "no range tombstone covers metadata, and indexing overlapping ones takes gigabytes")]
    options.set_ignore_range_deletions(true);
    let row = db.get_opt(key, &options).map_err(|error| CodecError::Malformed(error.to_string()))?;
    row.map(|row| unseal_metadata(key, row)).transpose()
}

/// The format byte of a witness's identity, which is otherwise encoded like a replica's. Releases without witnesses
/// therefore reject the directory, instead of starting or recovering a replica that has no objects.
const WITNESS_FORMAT: u8 = 0xed;
/// The format byte that [`WITNESS_FORMAT`] replaces.
const REPLICA_FORMAT: u8 = 1;

pub(crate) fn seal_identity(identity: &Identity) -> Result<Vec<u8>, CodecError> {
    let mut row = codec::seal(IDENTITY, identity)?;
    if let Some(format) = row.first_mut().filter(|_| is_witness(identity.node)) {
        *format = WITNESS_FORMAT;
    }
    Ok(row)
}

/// Decodes a row that is not an entry.
pub(crate) fn unseal_metadata<T: DeserializeOwned>(key: &[u8], mut row: Vec<u8>) -> Result<T, CodecError> {
    if let Some(format) = row.first_mut().filter(|format| key == IDENTITY && **format == WITNESS_FORMAT) {
        *format = REPLICA_FORMAT;
    }
    codec::unseal(key, &row)
}

/// Whether `path` contains a log. Fails if it contains only the remains of one.
pub(crate) fn exists(path: &Path) -> Result<bool, StartError> {
    let file = match Presence::of(path).map_err(|source| StartError::Io { path: path.to_owned(), source })? {
        Presence::Present => return Ok(true),
        Presence::Absent if !marker::exists(path) => return Ok(false),
        Presence::Absent => "CURRENT".to_owned(),
        Presence::Lacks(file) => file,
    };
    let detail = format!("its file {file} is missing");
    Err(StartError::Corrupt { path: path.to_owned(), what: "the log's database".into(), detail })
}

/// Opens a log without changing it. Fails if synced writes are missing.
pub(crate) fn open_read_only(path: &Path) -> Result<DB, StartError> {
    let (db, loss) = open_tolerating_loss(path)?;
    loss.map_or(Ok(db), Err)
}

/// Like [`open_read_only`], but if only the latest writes are missing, returns the log together with that error.
pub(crate) fn open_tolerating_loss(path: &Path) -> Result<(DB, Option<StartError>), StartError> {
    if !exists(path)? {
        return Err(StartError::Foreign { path: path.to_owned(), detail: "there is no log".into() });
    }
    inspect(path, &options(path, READ_ONLY_MEMORY)?)
}

/// Opens a log read-only. Also returns an error if synced writes are missing ([`marker::check`]).
fn inspect(path: &Path, options: &rocksdb::Options) -> Result<(DB, Option<StartError>), StartError> {
    marker::check(path, || DB::open_for_read_only(options, path, false).map_err(|error| database_error(path, error)))
}

/// Like [`inspect`], but fails if synced writes are missing.
pub(super) fn inspect_complete(path: &Path, options: &rocksdb::Options) -> Result<DB, StartError> {
    let (db, loss) = inspect(path, options)?;
    loss.map_or(Ok(db), Err)
}

/// Creates the log of a replica that starts with a state and no entries. Not for witnesses, which need `seal_identity`.
pub(crate) fn create(path: &Path, identity: &Identity, vote: &Vote, purged: LogPosition) -> Result<(), StartError> {
    let sealed = |key: &'static [u8], row: Result<Vec<u8>, codec::CodecError>| match row {
        Ok(row) => Ok((key, row)),
        Err(error) => Err(StartError::Database { path: path.to_owned(), detail: error.to_string() }),
    };
    let rows = [
        sealed(IDENTITY, codec::seal(IDENTITY, identity))?,
        sealed(VOTE, codec::seal(VOTE, &VoteForm::from(vote)))?,
        sealed(PURGED, codec::seal(PURGED, &purged))?,
    ];
    let mut batch = WriteBatch::default();
    rows.iter().for_each(|(key, row)| batch.put(key, row));
    write_end(&open_db(path, &options(path, READ_ONLY_MEMORY)?)?, path, batch)
}

/// Durably writes a batch, and resets the marker to it. This accepts the loss of any writes that were missing.
fn write_end(db: &DB, path: &Path, batch: WriteBatch) -> Result<(), StartError> {
    db.write_opt(batch, &write_options(true)).map_err(|error| database_error(path, error))?;
    Marker::replace(path, db).map(drop)
}

/// Rewrites the log for a new cluster of one, and appends `entries`. If the state is ahead of the log, `ahead` is the state's
/// last log id, and the log starts after it.
pub(crate) fn take_over(
    path: &Path,
    identity: &Identity,
    vote: &Vote,
    ahead: Option<LogId>,
    entries: &[Entry],
) -> Result<(), StartError> {
    let encode_error = |error: CodecError| StartError::Database { path: path.to_owned(), detail: error.to_string() };
    let mut batch = WriteBatch::default();
    batch.put(IDENTITY, codec::seal(IDENTITY, identity).map_err(encode_error)?);
    batch.put(VOTE, codec::seal(VOTE, &VoteForm::from(vote)).map_err(encode_error)?);
    if let Some(ahead) = ahead {
        batch.delete_range(&[ENTRY][..], &[ENTRY + 1][..]);
        batch.put(PURGED, codec::seal(PURGED, &position(&ahead)).map_err(encode_error)?);
    }
    // These entries are not encrypted. They hold only the new membership and a revision skip, and no object data.
    for entry in entries {
        let key = row_key(entry.log_id.index);
        batch.put(key, codec::seal(&key, &EntryForm::of(entry)).map_err(encode_error)?);
    }
    // The next start then has the new cluster's revision before it meets a replica of the old one.
    if let Some(last) = entries.last() {
        batch.put(COMMITTED, codec::seal(COMMITTED, &position(&last.log_id)).map_err(encode_error)?);
    }
    let db = open_db(path, &options(path, READ_ONLY_MEMORY)?)?;
    // What this replica knew about the old cluster doesn't hold in the new one.
    for (key, _) in with_prefix(&db, path, METADATA)? {
        if !LOG_METADATA_KEYS.contains(&key.as_slice()) {
            batch.delete(key);
        }
    }
    write_end(&db, path, batch)
}

/// All rows whose key has this prefix, in key order.
fn with_prefix(db: &DB, path: &Path, prefix: &[u8]) -> Result<Vec<Row>, StartError> {
    let mut rows = Vec::new();
    for row in db.iterator(IteratorMode::From(prefix, Direction::Forward)) {
        let (key, row) = row.map_err(|error| database_error(path, error))?;
        if !key.starts_with(prefix) {
            break;
        }
        rows.push((key.into_vec(), row.into_vec()));
    }
    Ok(rows)
}

pub(super) fn row_key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Decrypts, checks and decodes the row of an entry.
pub(crate) fn read_entry(key: &[u8], row: &Bytes, encryption: &Encryption) -> Result<Entry, CodecError> {
    let opened = encryption.open(Content::Changes, key, row)?.map(Bytes::from);
    let row = opened.as_ref().unwrap_or(row);
    codec::unseal::<EntryForm>(key, row)?.restore(row)
}

pub(super) fn write_options(sync: bool) -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(sync);
    options
}

pub(super) fn open_db(path: &Path, options: &rocksdb::Options) -> Result<DB, StartError> {
    DB::open(options, path).map_err(|error| database_error(path, error))
}

/// Maps RocksDB's corruption errors to [`StartError::Corrupt`].
fn database_error(path: &Path, error: rocksdb::Error) -> StartError {
    let path = path.to_owned();
    let detail = error.to_string();
    match error.kind() {
        rocksdb::ErrorKind::Corruption => StartError::Corrupt { path, what: "the log's database".into(), detail },
        _ => StartError::Database { path, detail },
    }
}

pub(super) fn options(path: &Path, memory_budget: usize) -> Result<rocksdb::Options, StartError> {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(memory_budget / 8));
    table.set_format_version(5);
    // The Rust bindings have no setter for this option.
    let mut options = rocksdb::Options::default()
        .get_options_from_string(format!("memtable_max_range_deletions={MAX_BUFFERED_TOMBSTONES}"))
        .map_err(|error| database_error(path, error))?;
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    options.set_wal_recovery_mode(wal::recovery_mode(path)?);
    // Detects the loss of an older file of the write-ahead log. `marker` covers the newest one.
    options.set_track_and_verify_wals_in_manifest(true);
    // One buffer to write to while the other is flushed.
    options.set_write_buffer_size((memory_budget / 16 * 7).min(MAX_WRITE_BUFFER_BYTES));
    options.set_max_write_buffer_number(2);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_max_background_jobs(2);
    options.set_max_open_files(64);
    options.set_max_file_opening_threads(1);
    limit_housekeeping_files(&mut options);
    Ok(options)
}
