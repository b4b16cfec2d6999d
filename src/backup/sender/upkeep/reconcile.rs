//! The first step of a verification round: lists the location, and updates the round's copy of the [`Ledger`] to match.
//!
//! Earlier Kontiki releases keep no ledger. Their snapshots are *adopted* here: added to the ledger, so that they can expire.

use std::rc::Rc;

use kontiki_storage::{Revision, View};

use super::downloads::Downloads;
use super::round::Round;
use crate::Bug;
use crate::catalog::Catalog;
use crate::ledger::{Damage, Ledger, LedgerEntry, SCRUB_INTERVALS};
use crate::records::{Base, Position, Record};
use crate::repository::{SegmentName, SnapshotFile};
use crate::sender::Backup;
use crate::sender::location::{BackupLocation, MAX_UNKNOWN_SNAPSHOTS};

impl<'b> Round<'b> {
    /// Starts a round. Fails if a record that deletions depend on is unreadable.
    pub(super) fn begin(
        backup: &'b Backup,
        location: BackupLocation,
        view: &View,
        downloads: &'b Downloads,
    ) -> anyhow::Result<Round<'b>> {
        let repository = &backup.repository;
        let mut ledger = location.try_ledger(view)?;
        let base = Base::try_of(view)?;
        // A test restore proves nothing unless the revision that it must reach is known.
        Position::try_of(view)?;
        let position = backup.position(view);

        backup.note_earlier_release(&mut ledger, &location, &base);
        let adopts_upto = ledger.adopts_upto.take();
        let has_legacy_writer = adopts_upto.is_some();

        let mut files = repository.snapshots()?;
        downloads.count_listing(files.len());
        files.reverse();
        if !has_legacy_writer {
            files = limit_unknown_files(files, &ledger);
        }
        let known_revision = |file: &SnapshotFile| {
            ledger.get(&file.entry.name).filter(|entry| entry.is_finished).map(|entry| entry.revision)
        };
        let previous_plan = ledger.previous_plan(backup.settings.retention);
        let is_overdue =
            |segment: SegmentName| segment.upto > ledger.owns_after && !previous_plan.keeps_segment(segment);
        let catalog = Catalog::read_bounded(repository, files, known_revision, is_overdue)?;
        downloads.count_listing(catalog.listing.scanned_files());
        // Only snapshots that the ledger doesn't vouch for can be `unreadable`, and these must not fail the test restore.
        let catalog = Rc::new(Catalog { unreadable: Vec::new(), ..catalog });

        let mut round = Round { backup, location, position, base, catalog, ledger, has_legacy_writer, downloads };
        round.record_listed_snapshots(adopts_upto);
        round.record_missing_snapshots();
        Ok(round)
    }

    /// Settles the uploads whose outcome was unknown, and adopts unknown snapshots up to a revision.
    fn record_listed_snapshots(&mut self, adopts_upto: Option<Revision>) {
        let ledger = &mut self.ledger;
        for snapshot in self.catalog.snapshots.iter().rev() {
            let revision = snapshot.revision;
            let listed = LedgerEntry {
                name: snapshot.file.entry.name.clone(),
                revision,
                is_finished: true,
                key: self.backup.repository.fingerprint(),
                ..LedgerEntry::default()
            };
            match ledger.get_mut(&listed.name) {
                // The upload succeeded, even if its response was lost.
                Some(entry) if entry.revision == revision => entry.is_finished = true,
                // The name belongs to a different file than the one that the ledger describes.
                Some(_) => ledger.snapshots.retain(|entry| entry.name != listed.name),
                None => {
                    let is_legacy = adopts_upto.is_some_and(|upto| revision <= upto);
                    let is_renamed = listed.time() != snapshot.file.time;
                    if is_legacy && !is_renamed {
                        ledger.continuous_after = ledger.continuous_after.max(revision);
                        ledger.adopt(listed, self.backup.settings.retention.interval);
                    }
                }
            }
        }
    }

    /// Whether a snapshot has been reported as missing for long enough.
    pub(super) fn is_long_gone(&self, entry: &LedgerEntry) -> bool {
        let reporting_period = SCRUB_INTERVALS * i64::from(self.backup.settings.retention.interval);
        self.catalog.snapshot(&entry.name).is_none()
            && entry.damage.as_ref().is_some_and(|damage| self.ledger.now() - damage.since > reporting_period)
    }

    /// Marks snapshots whose file is gone as damaged, or drops them if an earlier release may have deleted them on purpose.
    ///
    /// A missing snapshot stays in the ledger until it expires. It may be behind a thief's delete marker, and only its entry tells
    /// `kontiki backup prune` that the retention needs it.
    fn record_missing_snapshots(&mut self) {
        let now = self.ledger.now();
        let is_missing = |entry: &LedgerEntry| entry.is_finished && self.catalog.snapshot(&entry.name).is_none();
        if self.has_legacy_writer || Bug::ForgetsMissingSnapshots.is_planted() {
            self.ledger.snapshots.retain(|entry| !is_missing(entry));
        }
        for entry in self.ledger.snapshots.iter_mut().filter(|entry| is_missing(entry)) {
            let reason = format!("{} is missing", self.backup.repository.url(&entry.name));
            entry.damage.get_or_insert(Damage { since: now, reason });
        }
    }
}

/// Keeps the files that the ledger knows, and up to [`MAX_UNKNOWN_SNAPSHOTS`] others that are newer than the ledger's oldest snapshot.
/// Each unknown file costs a request for its header.
fn limit_unknown_files(newest_first: Vec<SnapshotFile>, ledger: &Ledger) -> Vec<SnapshotFile> {
    let oldest_time = ledger.finished().map(LedgerEntry::time).min();
    let mut unknown = 0;
    let mut selected = Vec::new();
    for file in newest_first {
        if ledger.get(&file.entry.name).is_some() {
            selected.push(file);
        } else if unknown < MAX_UNKNOWN_SNAPSHOTS && oldest_time.is_none_or(|oldest| file.time > oldest) {
            unknown += 1;
            selected.push(file);
        }
    }
    selected
}
