//! Opens a log that is full of overlapping range tombstones, within the memory limit.
//!
//! RocksDB records the deletion of a range as a *range tombstone*. Before it reads or flushes a write buffer, it splits
//! the buffer's tombstones wherever one of them ends. N nested tombstones thus become N²/2 fragments. Up to version 0.4.0,
//! every purge deleted from index 0, so the write-ahead log of such a version may hold tens of thousands.
//!
//! A writable database replays that log in small parts ([`MAX_BUFFERED_TOMBSTONES`]). A read-only one can't flush, and
//! needs gigabytes for its first read.

use std::path::Path;
use std::{fs, io};

use super::rows::{ENTRY, MAX_BUFFERED_TOMBSTONES, inspect_complete, open_db};
use super::wal;
use crate::model::config::StartError;

/// The start of a purge from index 0 in a write batch: RocksDB's tag for a range deletion, and keys with their lengths.
const PURGE_FROM_ZERO: [u8; 13] = [0x0f, 9, ENTRY, 0, 0, 0, 0, 0, 0, 0, 0, 9, ENTRY];

/// Flushes the write-ahead log to table files if it has too many overlapping tombstones to be read. This is RocksDB's
/// ordinary recovery, so it changes no row and can be interrupted.
pub(super) fn flush_overlapping(path: &Path, options: &rocksdb::Options) -> Result<(), StartError> {
    let tombstones = count_overlapping(path).map_err(|source| StartError::Io { path: path.to_owned(), source })?;
    if tombstones <= MAX_BUFFERED_TOMBSTONES {
        return Ok(());
    }

    // A log with missing files must stay untouched, so that the operator can put them back. This check reads no row.
    drop(inspect_complete(path, options)?);
    tracing::info!(tombstones, "flushing the range tombstones that an earlier version left in the log");
    open_db(path, options).map(drop)
}

/// Estimates the number of purges from index 0 in the write-ahead log. A wrong match only causes an early flush.
pub(super) fn count_overlapping(path: &Path) -> io::Result<usize> {
    let count = |file: Vec<u8>| file.windows(PURGE_FROM_ZERO.len()).filter(|bytes| *bytes == PURGE_FROM_ZERO).count();
    wal::files(path)?.into_iter().map(|file| fs::read(file).map(count)).sum()
}
