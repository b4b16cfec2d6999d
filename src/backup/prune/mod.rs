//! Selects and deletes expired backup files. The cluster prunes after each verification. `kontiki backup prune` does so from another
//! machine, and also deletes *hidden* files: those that a versioned bucket keeps behind a delete marker.
//!
//! `inventory` reads the location, `expiry` decides without I/O, and `deletion` carries the decision out. Invariants:
//!
//! 1. Only this cluster's snapshots, change segments and probes are deleted.
//! 2. The verified snapshot and everything newer stay.
//! 3. What the retention or a pin needs stays, hidden or not. A hidden pin counts: a delete marker proves nothing, because a thief
//!    can add one.
//! 4. The command keeps every restore point since the *cutoff* (`--older-than`), and every file that was hidden after it.
//! 5. A snapshot that couldn't be deleted keeps its change segments.
//! 6. An interrupted prune neither reveals a hidden file, nor leaves an overwrite in the place of an original.
//! 7. Replicas delete no versions, and nothing bypasses Object Lock. The bucket client ensures both.

mod deletion;
mod expiry;
mod inventory;

use std::time::Duration;

use kontiki_locations::versions::HiddenFile;
use kontiki_storage::{Encryption, Revision};
use serde::Serialize;

use self::inventory::Inventory;
pub use self::inventory::hidden_pins;
use crate::catalog::Catalog;
use crate::ledger::{Ledger, RetentionPlan};
use crate::repository::{Repository, SegmentName};
use crate::restore::Restored;

/// What a file that can expire contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Snapshot(Revision),
    Segment(SegmentName),
    /// A file that a replica wrote to test its access, or delete markers with nothing behind them.
    Leftover,
}

/// A file to delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiredFile {
    pub path: String,
    pub kind: FileKind,
    pub bytes: u64,
    /// The versions to delete. `None` for a visible file.
    pub hidden: Option<HiddenFile>,
}

/// Why a hidden file stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum KeepReason {
    /// The retention or a pin needs the file, or it is of a kind that never expires.
    Needed,
    /// The file is a pin.
    Pin,
    /// The file was hidden after the cutoff, or a restore point after the cutoff needs it.
    Recent,
    /// The file is unreadable, a renamed copy, or possibly that of an earlier cluster with the same id.
    UnknownOwner,
}

/// A hidden file that stays.
#[derive(Debug)]
pub struct KeptFile {
    pub path: String,
    pub bytes: u64,
    pub reason: KeepReason,
}

/// The decision of a prune.
#[derive(Debug, Default)]
pub struct Expired {
    pub files: Vec<ExpiredFile>,
    pub kept_hidden: Vec<KeptFile>,
    /// The bucket's reply, if it has rejected a request to list versions.
    pub versions_error: Option<String>,
    /// The revisions of all snapshots, expired or not.
    snapshot_revisions: Vec<Revision>,
    /// Rejected deletions don't end the prune, because Object Lock applies to single files.
    continues_after_rejections: bool,
    /// Expired change segments up to this revision may exist without being in `files`.
    complete_after: Revision,
}

/// The inputs of `kontiki backup prune`.
pub struct PruneCommand<'a> {
    pub repository: &'a Repository,
    pub catalog: &'a Catalog,
    pub encryption: &'a Encryption,
    /// The latest state. Restoring it has verified its snapshot.
    pub latest: &'a Restored,
    /// This machine's clock, in Unix microseconds.
    pub now: u64,
    pub older_than: Duration,
}

impl PruneCommand<'_> {
    /// Finds the files that have expired according to the ledger in the latest state. Deletes nothing.
    pub fn expired(&self) -> anyhow::Result<Expired> {
        Ok(expiry::for_command(&Inventory::read(self)?))
    }
}

impl Expired {
    /// The visible files that neither `plan` nor a pin keeps. The pins are listed again, because one may have been added during a
    /// long verification. They are matched with the snapshots that exist, regardless of the ledger.
    pub(crate) fn for_replica(
        repository: &Repository,
        catalog: &Catalog,
        ledger: &Ledger,
        mut plan: RetentionPlan,
    ) -> anyhow::Result<Expired> {
        let directory = repository.directory();
        if expiry::visible_files(&directory, catalog, ledger, &plan, u64::MAX).is_empty() {
            return Ok(Expired::default());
        }

        let snapshot_revisions = Vec::from_iter(catalog.snapshots.iter().map(|snapshot| snapshot.revision));
        plan.pin(&snapshot_revisions, &[catalog.listing.pins(), repository.list(Revision::MAX)?.pins()].concat());
        let files = expiry::visible_files(&directory, catalog, ledger, &plan, u64::MAX);
        Ok(Expired { files, snapshot_revisions, complete_after: catalog.listing.complete_after, ..Expired::default() })
    }

    pub(crate) fn snapshots(&self) -> impl Iterator<Item = &ExpiredFile> {
        self.files.iter().filter(|file| file.is_snapshot())
    }
}

impl ExpiredFile {
    pub fn is_snapshot(&self) -> bool {
        matches!(self.kind, FileKind::Snapshot(_))
    }
}
