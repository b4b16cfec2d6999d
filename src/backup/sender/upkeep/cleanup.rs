//! The last step of a verification round: deletes expired files and the remains of abandoned uploads.
//!
//! [`RetentionPlan`] and [`Expired`] decide which files go. A failed deletion doesn't fail the round, because the cluster may deliberately
//! lack the permission to delete.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::LazyLock;

use anyhow::ensure;
use kontiki_base::metrics::gauge;
use prometheus::IntGauge;

use super::hidden::CountSchedule;
use super::round::Round;
use crate::ledger::RetentionPlan;
use crate::prune::Expired;
use crate::repository::{SegmentName, has_kind, is_file_error, parse_snapshot};

static EXPIRED: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Number of expired snapshots that this replica's last cleanup could not delete. Capped at about 100.";
    gauge("kontiki_backup_expired_snapshots", help)
});
kontiki_base::catalog_metrics!(EXPIRED);

/// What the cleanup remembers between rounds.
#[derive(Default)]
pub(super) struct CleanupState {
    /// This process has looked for abandoned uploads at least once.
    has_swept: bool,
    /// This process has logged that it lacks the permission to delete.
    has_logged_denial: bool,
    pub(super) count_schedule: CountSchedule,
}

impl CleanupState {
    fn log_failed_deletion(&mut self, error: &anyhow::Error) {
        let is_denied = has_kind(error, ErrorKind::PermissionDenied);
        let error = format!("{error:#}");
        if !is_denied {
            tracing::warn!(error, "failed to delete old snapshots");
        } else if !self.has_logged_denial {
            tracing::info!(error, "expired files stay until `kontiki backup prune` deletes them");
            self.has_logged_denial = true;
        }
    }
}

impl Round<'_> {
    /// Deletes the cluster's files that `plan` doesn't keep, and removes them from the ledger.
    pub(super) fn clean_up(&mut self, state: &mut CleanupState, plan: &RetentionPlan) -> anyhow::Result<()> {
        let repository = &self.backup.repository;
        let expired = Expired::for_replica(repository, &self.catalog, &self.ledger, plan.clone())?;
        ensure!(self.backup.confirm_location()? == self.location, "{} was unmounted or replaced", repository.files);

        let mut deleted = BTreeSet::new();
        let outcome = expired.delete(repository, |file| {
            if file.is_snapshot() {
                deleted.insert(file.path.clone());
            }
        });
        EXPIRED.set(expired.snapshots().filter(|file| !deleted.contains(&file.path)).count() as i64);
        if let Err(error) = outcome {
            state.log_failed_deletion(&error);
        }

        let has_abandoned_upload = self.ledger.snapshots.iter().any(|entry| self.is_abandoned(&entry.name));
        if !state.has_swept || has_abandoned_upload {
            state.has_swept = true;
            let outcome = self.sweep_abandoned_uploads();
            if let Err(error) = outcome
                && !is_file_error(&error)
            {
                tracing::info!(error = format!("{error:#}"), "failed to remove abandoned uploads");
            }
        }

        let still_exists = |name: &str| !deleted.contains(name) && self.catalog.snapshot(name).is_some();
        self.ledger.snapshots.retain(|entry| plan.keeps(entry.revision) || still_exists(&entry.name));
        self.ledger.forget(plan);
        Ok(())
    }

    /// Whether a snapshot's upload is unfinished although a later upload has finished.
    fn is_abandoned(&self, name: &str) -> bool {
        let newest_finished = self.ledger.finished().next_back().map_or(0, |entry| entry.revision);
        self.ledger.get(name).is_some_and(|entry| !entry.is_finished && entry.revision < newest_finished)
    }

    /// Removes the partial uploads of snapshots and change segments that later files have superseded.
    fn sweep_abandoned_uploads(&self) -> anyhow::Result<()> {
        let repository = &self.backup.repository;
        // The uploads of an earlier release aren't in the ledger, so only their names tell their age.
        let is_old_legacy_snapshot = |name: &str| {
            self.has_legacy_writer
                && parse_snapshot(name)
                    .is_some_and(|(cluster, time)| cluster == repository.cluster && time < self.base.time)
        };
        repository.files.sweep("", &|name| self.is_abandoned(name) || is_old_legacy_snapshot(name))?;

        let is_old_segment =
            |name: &str| SegmentName::parse(name).is_some_and(|segment| segment.upto < self.position.revision);
        repository.files.sweep(&repository.directory(), &is_old_segment)?;
        Ok(())
    }
}
