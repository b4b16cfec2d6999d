//! One verification round: reconcile, test restore, scrub, clean up.
//!
//! The steps work on a copy of the [`Ledger`]. The snapshot job keeps running meanwhile, so the copy is merged into the stored
//! ledger at the end.

use std::rc::Rc;

use kontiki_storage::Revision;

use super::cleanup::CleanupState;
use super::downloads::Downloads;
use super::pending_pin;
use super::test_restore::Verdict;
use crate::catalog::Catalog;
use crate::credentials::decryption;
use crate::ledger::{Damage, Ledger, LedgerEntry, RetentionPlan};
use crate::records::{Base, Position, Verification};
use crate::restore::Restore;
use crate::sender::claim::update;
use crate::sender::location::BackupLocation;
use crate::sender::{Backup, error_summary};
use crate::state::Keep;
use crate::{Bug, Retention};

/// The most entries in [`Verification::damage`].
const MAX_REPORTED_DAMAGE: usize = 3;

/// The state that the steps of a round share.
pub(super) struct Round<'b> {
    pub(super) backup: &'b Backup,
    pub(super) location: BackupLocation,
    /// Read before the files were listed, so `catalog` must contain all the changes that this record claims.
    pub(super) position: Position,
    /// The last snapshot, also read before the files were listed.
    pub(super) base: Base,
    pub(super) catalog: Rc<Catalog>,
    /// The working copy of the ledger.
    pub(super) ledger: Ledger,
    /// A member that runs an earlier Kontiki release takes snapshots too, and deletes them by its own rule.
    pub(super) has_legacy_writer: bool,
    pub(super) downloads: &'b Downloads,
}

/// Runs a round and returns its findings, or `None` if the verdict is [`Verdict::Inconclusive`]. The caller fills in the fields
/// that say what was verified and when.
pub(super) fn verify_and_prune(
    backup: &Backup,
    cleanup: &mut CleanupState,
    downloads: &Downloads,
) -> anyhow::Result<Option<Verification>> {
    let site = &*backup.site;
    let repository = &backup.repository;
    let retention = backup.settings.retention;

    let (location, _) = backup.prepare_write()?;
    let view = site.fresh_view()?;
    let ledger_at_start = location.try_ledger(&view)?;
    let mut round = Round::begin(backup, location.clone(), &view, downloads)?;
    let pending_pin = pending_pin(&view, &ledger_at_start);
    drop(view);

    let catalog = &Rc::clone(&round.catalog);
    // A backup without a key doesn't contain the encryption configuration, so reading it takes this replica's providers.
    let own_providers = site.encryption().keyring().unwrap.clone().filter(|_| repository.keys.is_empty());
    let mut has_unreadable_providers = false;
    let encryption = &decryption(repository, &catalog.listing, own_providers, |_| has_unreadable_providers = true)?;
    if has_unreadable_providers {
        backup.invalidate_sent_providers();
    }
    let restore = Restore { repository, catalog, encryption, keep: Keep::Few, observer: downloads };

    if Bug::DeletesUnverified.is_planted() {
        round.clean_up(cleanup, &round.ledger.plan(retention, &[], Revision::MAX))?;
    }
    let test_restore = round.test_restore(&restore)?;

    // A pending pin counts before its file exists. The pins of the previous round count too, in case a listing is incomplete.
    let current_pins = Vec::from_iter(catalog.listing.pins().into_iter().chain(pending_pin));
    let previous_pins = std::mem::replace(&mut round.ledger.pins, current_pins.clone());
    let pins = [previous_pins, current_pins].concat();

    let plan = round.ledger.plan(retention, &pins, test_restore.verified_revision);
    round.scrub(&restore, &plan)?;

    // Plan again, because other snapshots must stay if the scrub has found corrupt ones.
    let plan = round.ledger.plan(retention, &pins, test_restore.verified_revision);
    round.clean_up(cleanup, &plan)?;

    let hidden = round.count_hidden_snapshots(&mut cleanup.count_schedule);
    let findings = Verification { hidden, ..round.scrub_findings(&plan) };
    update(site, &location.ledger, |stored: &mut Ledger| {
        merge_ledger(stored, &ledger_at_start, &round.ledger, retention)
    })?;
    match test_restore.verdict {
        Verdict::Restorable { gaps } => Ok(Some(Verification { gaps, ..findings })),
        Verdict::Inconclusive => Ok(None),
        // The earlier release may have deleted the files that the test restore was reading.
        Verdict::Unrestorable(error) if round.has_legacy_writer => Err(error),
        Verdict::Unrestorable(error) => Ok(Some(Verification { problem: Some(error_summary(&error)), ..findings })),
    }
}

/// Replaces the `stored` ledger with the round's `working_copy`, but keeps what other jobs have changed since the round started.
fn merge_ledger(stored: &mut Ledger, at_start: &Ledger, working_copy: &Ledger, retention: Retention) {
    let has_changed = |entry: &&LedgerEntry| at_start.get(&entry.name) != Some(entry);
    let changed_entries: Vec<_> = stored.snapshots.iter().filter(has_changed).cloned().collect();
    let adopts_upto =
        if stored.adopts_upto == at_start.adopts_upto { working_copy.adopts_upto } else { stored.adopts_upto };
    let continuous_after = stored.continuous_after.max(working_copy.continuous_after);
    let foreign = stored.foreign.take();

    *stored = Ledger { adopts_upto, continuous_after, foreign, retention, ..working_copy.clone() };
    for entry in changed_entries {
        stored.insert(entry);
    }
}

impl Round<'_> {
    /// Records an attempt to read a snapshot. `failure` is `None` if the snapshot is healthy.
    pub(super) fn record_read(&mut self, snapshot: &str, failure: Option<String>) {
        let now = self.ledger.now();
        if let Some(entry) = self.ledger.get_mut(snapshot) {
            let since = entry.damage.as_ref().map_or(now, |damage| damage.since);
            entry.read = Some(now);
            entry.damage = failure.map(|reason| Damage { since, reason });
        }
    }

    /// The revision up to which changes were sent to this location, or 0 if they go elsewhere.
    pub(super) fn changes_sent_upto(&self) -> Revision {
        if self.position.location == self.location.id { self.position.revision } else { 0 }
    }

    /// Computes [`Verification::damage`] and [`Verification::read`] for the retained snapshots.
    fn scrub_findings(&self, plan: &RetentionPlan) -> Verification {
        let retained: Vec<_> =
            self.ledger.finished().filter(|entry| plan.keeps(entry.revision) && !self.is_long_gone(entry)).collect();
        let mut damage = Vec::new();
        for entry in &retained {
            damage.extend(entry.damage.as_ref().map(|damage| damage.reason.clone()));
            damage.extend(entry.damaged_segment.clone());
        }

        let continuous_from = plan.from.max(self.ledger.continuous_after).max(self.catalog.listing.complete_after);
        if let Some(first) = retained.iter().find(|entry| entry.revision >= continuous_from) {
            let reached = self.catalog.listing.reach(first.revision);
            if !self.has_legacy_writer && reached < self.changes_sent_upto() {
                damage.push(format!("changes after revision {reached} are missing"));
            }
        }
        damage.truncate(MAX_REPORTED_DAMAGE);

        let healthy = retained.iter().filter(|entry| entry.read.is_some() && entry.damage.is_none()).count();
        Verification { damage, read: (healthy, retained.len()), ..Verification::default() }
    }
}
