//! Detects that synced writes are missing at the end of the log. A file of the write-ahead log that was deleted or
//! truncated looks to RocksDB as if these writes had never happened.
//!
//! A small file records RocksDB's sequence number after each sync. It is overwritten in the page cache, and synced only
//! when the replica stops. So a commit costs no further write to the device, and the number on the disk never exceeds
//! what is durable. It is exact after a crash of the process. After a power failure it lags by the kernel's writeback
//! delay, about 30 seconds. The number lies within one sector, so it can't be torn.
//!
//! The first release doesn't know the file. Its writes only increase the sequence number.

use std::borrow::Borrow;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use kontiki_storage::{codec, sync_dir};
use rocksdb::DB;

use super::wal::files;
use crate::model::config::StartError;

const FILE: &str = "SYNCED";
const LAST_RESORT: &str = ". If not, restore a snapshot, or continue with what is left: kontiki recover --accept-loss";

/// The open marker file.
pub(super) struct Marker(File);

impl Marker {
    /// Opens the marker of a log that has passed [`check`], or creates it.
    pub(super) fn open(dir: &Path, db: &DB) -> Result<Marker, StartError> {
        match File::options().write(true).open(dir.join(FILE)) {
            Ok(file) => Ok(Marker(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Marker::replace(dir, db),
            Err(source) => Err(StartError::Io { path: dir.join(FILE), source }),
        }
    }

    /// Durably accepts the current end of the log. All writes to `db` must be synced.
    pub(super) fn replace(dir: &Path, db: &DB) -> Result<Marker, StartError> {
        let path = dir.join(FILE);
        let fresh = dir.join(FILE).with_extension("new");
        let create = || {
            let marker = Marker(File::create(&fresh)?);
            marker.record(db)?;
            marker.sync()?;
            fs::rename(&fresh, &path)?;
            sync_dir(dir).map(|()| marker)
        };
        create().map_err(|source| StartError::Io { path, source })
    }

    /// Records the database's current sequence number. All writes to `db` must be synced.
    pub(super) fn record(&self, db: &DB) -> io::Result<()> {
        // As bytes, so that the length never changes.
        let sequence = db.latest_sequence_number().to_be_bytes();
        self.0.write_all_at(&codec::seal(FILE.as_bytes(), &sequence).map_err(io::Error::other)?, 0)
    }

    /// Writes nothing, but waits like a write while the file system is frozen.
    pub(super) fn touch(&self) -> io::Result<usize> {
        self.0.write_at(&[], 0)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

/// Whether a log was ever opened in `dir`.
pub(super) fn exists(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Fails if the files of an open log are gone, or no file can be opened.
pub(super) fn find(dir: &Path) -> io::Result<()> {
    File::open(dir.join(FILE)).map(drop)
}

/// Opens the log with `open`, which must not change it, and compares it with the marker. If synced writes are or may be
/// missing, returns an error beside the database, so that a recovery can accept the loss.
pub(super) fn check<D: Borrow<DB>>(
    dir: &Path,
    open: impl FnOnce() -> Result<D, StartError>,
) -> Result<(D, Option<StartError>), StartError> {
    // Read the marker first, because a running replica keeps advancing both numbers.
    let synced = match fs::read(dir.join(FILE)) {
        Ok(bytes) => Some(codec::unseal(FILE.as_bytes(), &bytes).map(u64::from_be_bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(source) => return Err(StartError::Io { path: dir.join(FILE), source }),
    };
    let db = open()?;
    let found = db.borrow().latest_sequence_number();
    let has_files = !files(dir).map_err(|source| StartError::Io { path: dir.to_owned(), source })?.is_empty();
    let loss = match synced {
        // A database always has such a file, except while it is created.
        _ if !has_files && (synced.is_some() || found > 0) => {
            "its *.log files are missing. They are write-ahead logs, not text logs, and contain the latest writes"
                .to_owned()
        }
        Some(Ok(synced)) if found < synced => {
            format!("it ends with write {found}, but {synced} were fsynced. One of its files was deleted or truncated")
        }
        Some(Err(error)) => format!("its file {FILE} can't be read, so the latest writes may be missing: {error}"),
        _ => return Ok((db, None)),
    };
    let detail = format!(
        "the log is corrupt: {loss}. Put the files back if you have them. Otherwise, if the other members have a \
         quorum, move the data directory aside, remove this replica from the cluster and let it rejoin{LAST_RESORT}"
    );
    Ok((db, Some(StartError::Foreign { path: dir.to_owned(), detail })))
}

/// Removes the advice that doesn't apply to a witness, which has no objects to continue with.
pub(crate) fn for_witness(mut error: StartError) -> StartError {
    if let StartError::Foreign { detail, .. } = &mut error {
        *detail = detail.replace(LAST_RESORT, "");
    }
    error
}
