//! Fetches the changes from the backup that a query needs and the archive no longer has.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use kontiki_backup::location::cipher::Key;
use kontiki_backup::repository::{Repository, SegmentName};
use kontiki_history::{Backfill, Reader};
use kontiki_storage::{Encryption, Revision};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// One command asks many queries, and the next command is often about the same period.
const CACHE_LIFETIME: Duration = Duration::from_secs(600);
/// A query holds one of few permits, so it doesn't wait for the download of another.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// A backfill takes this share of the free space at most.
const DISK_SHARE: u64 = 4;

/// How far back a query reaches.
#[derive(Clone, Copy)]
pub(super) enum Since {
    Time(u64),
    Revision(Revision),
}

pub struct Backup {
    pub repository: Repository,
    /// The encryption keys that have replaced the repository's since the replica started.
    pub later_keys: Mutex<Vec<Key>>,
    directory: PathBuf,
    encryption: Encryption,
    /// Locked during a download, which continues when its client has given up.
    fetched: Arc<Mutex<Option<Fetched>>>,
}

/// The cached result of the last download.
struct Fetched {
    backfill: Backfill,
    first: SegmentName,
    /// The backup has nothing before it.
    is_whole_backup: bool,
    expiry: AbortHandle,
}

impl Since {
    /// Whether a history that begins at this time and revision reaches back far enough.
    fn is_covered_from(self, time: u64, revision: Revision) -> bool {
        match self {
            Since::Time(wanted) => wanted >= time,
            Since::Revision(wanted) => wanted >= revision,
        }
    }
}

impl Backup {
    pub fn new(repository: Repository, directory: PathBuf, encryption: Encryption) -> Backup {
        Backup { repository, later_keys: Mutex::default(), directory, encryption, fetched: Arc::default() }
    }

    /// Lets the reader reach back to a moment, or as far as the backup has all changes.
    pub(super) fn extend(&self, reader: &mut Reader, since: Since) -> anyhow::Result<()> {
        if since.is_covered_from(reader.begins, reader.after()) {
            return Ok(());
        }
        let mut fetched =
            self.fetched.try_lock_for(LOCK_TIMEOUT).context("another download is in progress; try again")?;
        let is_sufficient =
            |cached: &&Fetched| cached.is_whole_backup || since.is_covered_from(cached.first.ends, cached.first.upto);
        if let Some(cached) = fetched.as_ref().filter(is_sufficient)
            && reader.extend(&cached.backfill)?
        {
            return Ok(());
        }

        if let Some(outdated) = fetched.take() {
            outdated.expiry.abort();
        }
        let Some((backfill, first, is_whole_backup)) = self.fetch(reader.after(), since)? else { return Ok(()) };
        reader.extend(&backfill)?;
        let slot = self.fetched.clone();
        let expiry = tokio::spawn(async move {
            tokio::time::sleep(CACHE_LIFETIME).await;
            // Whoever has the lock is about to replace it, or done in a moment.
            tokio::task::spawn_blocking(move || drop(slot.lock().take()));
        });
        *fetched = Some(Fetched { backfill, first, is_whole_backup, expiry: expiry.abort_handle() });
        Ok(())
    }

    /// Goes back from a revision. Also returns the segment at whose end the backfill begins, and whether that is the oldest.
    fn fetch(&self, upto: Revision, since: Since) -> anyhow::Result<Option<(Backfill, SegmentName, bool)>> {
        let mut segments = self.repository.list(0)?.segments;
        segments.truncate(segments.partition_point(|segment| segment.upto < upto) + 1);
        let mut needed = Vec::new();
        let mut next = upto;
        while let Some(segment) = segments.pop_if(|segment| segment.upto >= next) {
            next = next.min(segment.after);
            needed.push(segment);
            if since.is_covered_from(segment.ends, segment.upto) {
                break;
            }
        }

        // A name doesn't say when its segment begins, so the oldest one only marks the beginning.
        let Some(first) = needed.pop() else { return Ok(None) };
        let mut backfill = Backfill::new(&self.directory, first.upto, first.ends, self.encryption.clone())?;
        let disk = rustix::fs::statvfs(&self.directory)?;
        let max_bytes = disk.f_bavail.saturating_mul(disk.f_frsize) / DISK_SHARE;
        // The data keys of other replicas must not become this one's.
        let encryption = self.encryption.frozen();
        let mut repository = self.repository.clone();
        repository.keys.extend(self.later_keys.lock().clone());
        for name in needed.into_iter().rev() {
            backfill.append(repository.segment(name, &encryption)?)?;
            ensure!(
                backfill.bytes() <= max_bytes,
                "that time range needs more than a quarter of this replica's free disk space"
            );
        }
        Ok(Some((backfill, first, !since.is_covered_from(first.ends, first.upto))))
    }
}
