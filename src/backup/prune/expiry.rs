//! Decides which files have expired. Does no I/O. The numbers refer to the invariants in [`super`].

use std::collections::BTreeSet;

use kontiki_storage::Revision;

use super::inventory::{HiddenContent, IdentifiedFile, Inventory};
use super::{Expired, ExpiredFile, FileKind, KeepReason, KeptFile};
use crate::Bug;
use crate::catalog::Catalog;
use crate::ledger::{Damage, Ledger, RetentionPlan};

/// A snapshot or a pin, and when the location received it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DatedRevision {
    pub(super) revision: Revision,
    pub(super) received: u64,
}

/// The visible files that `plan` doesn't keep, that the ledger shows to be the cluster's own, and that were received by `cutoff`.
/// `directory` is that of the change segments.
pub(super) fn visible_files(
    directory: &str,
    catalog: &Catalog,
    ledger: &Ledger,
    plan: &RetentionPlan,
    cutoff: u64,
) -> Vec<ExpiredFile> {
    let mut expired = Vec::new();
    let mut consider = |path: String, bytes: u64, received: u64, kind: FileKind| {
        if !is_kept(plan, kind) && received <= cutoff {
            expired.push(ExpiredFile { path, kind, bytes, hidden: None });
        }
    };

    for snapshot in &catalog.snapshots {
        let file = &snapshot.file.entry;
        let is_own = ledger.get(&file.name).is_some_and(|entry| entry.is_finished);
        if is_own || Bug::DeletesForeignSnapshots.is_planted() {
            consider(file.name.clone(), file.bytes, file.received, FileKind::Snapshot(snapshot.revision));
        }
    }
    for file in catalog.listing.segment_files.iter().filter(|file| file.name.upto > ledger.owns_after) {
        consider(format!("{directory}/{}", file.name), file.bytes, file.received, FileKind::Segment(file.name));
    }
    expired
}

/// Decides what `kontiki backup prune` deletes.
///
/// An attacker who controls the cluster can forge the ledger, but not the location's dates. So the cutoff applies on top of the ledger.
pub(super) fn for_command(inventory: &Inventory) -> Expired {
    let Inventory { catalog, ledger, cutoff, .. } = inventory;
    let visible = Vec::from_iter(
        catalog
            .snapshots
            .iter()
            .map(|snapshot| DatedRevision { revision: snapshot.revision, received: snapshot.file.entry.received }),
    );
    let mut stored = visible.clone();
    stored.extend(inventory.hidden.iter().filter_map(IdentifiedFile::as_snapshot));
    stored.sort_unstable();

    let needed = needed_files(inventory, &ledger_of(inventory, &inventory.hidden), &visible, &stored);
    let needed_or_recent = with_recent_restore_points(&needed, &stored, *cutoff);
    let mut files = Vec::new();
    let mut kept_hidden = Vec::new();
    for hidden in &inventory.hidden {
        let path = hidden.file.path.clone();
        let bytes = hidden.file.bytes();
        match judge_hidden(hidden, &needed, &needed_or_recent, *cutoff) {
            Ok(kind) => files.push(ExpiredFile { path, kind, bytes, hidden: Some(hidden.file.clone()) }),
            Err(reason) => kept_hidden.push(KeptFile { path, bytes, reason }),
        }
    }

    // A restore can't start from a hidden snapshot, so only a visible one lets visible files expire.
    let needed_visible = needed_files(inventory, &ledger_of(inventory, &[]), &visible, &stored);
    let visible_plan = with_recent_restore_points(&needed_visible, &visible, *cutoff);
    files.extend(visible_files(&inventory.directory, catalog, ledger, &visible_plan, *cutoff));
    for probe in inventory.probes.iter().filter(|probe| probe.received <= *cutoff) {
        files.push(ExpiredFile {
            path: probe.name.clone(),
            kind: FileKind::Leftover,
            bytes: probe.bytes,
            hidden: None,
        });
    }
    // Deleting a visible file removes all versions of its path, and a thief may have put it on top of a hidden file.
    let kept_paths = BTreeSet::from_iter(kept_hidden.iter().map(|kept| &kept.path));
    files.retain(|file| file.hidden.is_some() || !kept_paths.contains(&file.path));

    files.iter().for_each(|file| assert_invariants(inventory, file));
    Expired {
        files,
        kept_hidden,
        versions_error: inventory.versions_error.clone(),
        snapshot_revisions: stored.iter().map(|snapshot| snapshot.revision).collect(),
        continues_after_rejections: true,
        complete_after: catalog.listing.complete_after,
    }
}

/// The ledger, with each snapshot marked as damaged that is neither visible nor among `hidden`, so that older ones stay in its place.
///
/// The ledger in the backup may predate the cluster's last deletion. If that snapshot counted as lost, no hidden file since the
/// previous retained snapshot would ever expire.
fn ledger_of(inventory: &Inventory, hidden: &[IdentifiedFile]) -> Ledger {
    let visible = inventory.catalog.snapshots.iter().map(|snapshot| (&snapshot.file.entry.name, snapshot.revision));
    let hidden = hidden.iter().filter_map(|hidden| Some((&hidden.file.path, hidden.as_snapshot()?.revision)));
    let existing = BTreeSet::from_iter(visible.chain(hidden));

    let mut ledger = inventory.ledger.clone();
    let now = ledger.now();
    for entry in ledger.snapshots.iter_mut().filter(|entry| !existing.contains(&(&entry.name, entry.revision))) {
        entry.damage.get_or_insert(Damage { since: now, reason: String::new() });
    }
    ledger
}

/// What the retention and the pins need (2, 3). `stored` has the `visible` and the hidden snapshots. Both are sorted.
fn needed_files(
    inventory: &Inventory,
    ledger: &Ledger,
    visible: &[DatedRevision],
    stored: &[DatedRevision],
) -> RetentionPlan {
    let pins = Vec::from_iter(inventory.pins.iter().map(|pin| pin.revision));
    let mut plan = ledger.plan(ledger.retention, &pins, inventory.verified);
    let received_by = |snapshots: &[DatedRevision], time: u64| {
        Vec::from_iter(snapshots.iter().filter(|snapshot| snapshot.received <= time).map(|snapshot| snapshot.revision))
    };
    plan.pin(&received_by(visible, u64::MAX), &pins);
    plan.pin(&received_by(stored, u64::MAX), &pins);

    let has_unidentified_file = inventory.hidden.iter().any(|hidden| hidden.content == HiddenContent::UnknownOwner);
    for pin in &inventory.pins {
        // A snapshot that arrived after the pin may be forged, so it doesn't displace the one that was pinned.
        let mut bases = received_by(stored, pin.received);
        if has_unidentified_file {
            // That file may be the pin's snapshot, at any revision.
            bases.insert(0, 0);
        }
        plan.pin(&bases, &[pin.revision]);
    }
    plan
}

/// Extends a plan by everything from the last of `snapshots` that was received by the cutoff (4).
fn with_recent_restore_points(plan: &RetentionPlan, snapshots: &[DatedRevision], cutoff: u64) -> RetentionPlan {
    let last_old = snapshots.iter().rfind(|snapshot| snapshot.received <= cutoff);
    let mut plan = plan.clone();
    plan.from = plan.from.min(last_old.map_or(0, |snapshot| snapshot.revision));
    plan
}

/// Returns a hidden file's kind if it has expired, and otherwise why it stays.
fn judge_hidden(
    hidden: &IdentifiedFile,
    needed: &RetentionPlan,
    needed_or_recent: &RetentionPlan,
    cutoff: u64,
) -> Result<FileKind, KeepReason> {
    let kind = match hidden.content {
        HiddenContent::Expirable(kind) => kind,
        HiddenContent::Pin(_) => return Err(KeepReason::Pin),
        HiddenContent::Permanent => return Err(KeepReason::Needed),
        HiddenContent::UnknownOwner => return Err(KeepReason::UnknownOwner),
    };
    if is_kept(needed, kind) {
        return Err(KeepReason::Needed);
    }
    if is_kept(needed_or_recent, kind) || hidden.file.hidden_at() > cutoff {
        return Err(KeepReason::Recent);
    }
    Ok(kind)
}

fn is_kept(plan: &RetentionPlan, kind: FileKind) -> bool {
    match kind {
        FileKind::Snapshot(revision) => plan.keeps(revision),
        FileKind::Segment(name) => plan.keeps_segment(name),
        FileKind::Leftover => false,
    }
}

/// Checks invariants 2 and 4 without the plans. These deletions are permanent, so a bug must stop the command.
fn assert_invariants(inventory: &Inventory, file: &ExpiredFile) {
    let is_superseded = match file.kind {
        FileKind::Snapshot(revision) => revision < inventory.verified,
        FileKind::Segment(name) => name.upto <= inventory.verified,
        FileKind::Leftover => true,
    };
    assert!(is_superseded, "{} is not older than the verified snapshot", file.path);

    let mut markers = file.hidden.iter().flat_map(|hidden| &hidden.markers);
    assert!(markers.all(|marker| marker.created <= inventory.cutoff), "{} was hidden after the cutoff", file.path);
}
