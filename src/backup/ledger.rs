//! The ledger lists the snapshots that a cluster has written to one location, and decides which of them are retained.
//!
//! It is the proof of ownership: the cluster deletes no other snapshots. (`kontiki backup prune` also counts those up to
//! [`Ledger::forgotten_upto`] as its own.) Retention is measured in *running time*, the seconds for which the cluster has run, so
//! neither a wrong clock nor a long shutdown expires anything. A *pin* is a revision that must
//! stay restorable. The ledger is stored as JSON, so its field names are fixed.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::Revision;
use serde::{Deserialize, Serialize};

use crate::repository::{SegmentName, parse_snapshot};
use crate::{Bug, SECOND};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const WEEK: i64 = 7 * DAY;
/// Each retained file is read again after at most this many snapshot intervals. A missing snapshot is reported for as long.
pub(crate) const SCRUB_INTERVALS: i64 = 24;
/// The most entries for snapshots that have expired but can't be deleted.
const MAX_EXPIRED: usize = 100;
/// The most entries for uploads whose outcome is unknown.
const MAX_UNFINISHED: usize = 8;

/// How often snapshots are taken, and how many are retained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// The seconds between two snapshots.
    pub interval: u32,
    /// The number of recent snapshots to retain with all their changes. More are retained if these span less than `keep - 1` intervals.
    pub keep: u16,
    /// The number of hours whose first snapshot is retained. `daily` and `weekly` do the same for days and weeks.
    pub hourly: u16,
    pub daily: u16,
    pub weekly: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Ledger {
    pub(crate) cluster: u64,
    /// Set once the location is known to have no files of an earlier cluster with this id.
    pub(crate) is_own: bool,
    /// Change segments that end after this revision belong to this cluster.
    pub(crate) owns_after: Revision,
    /// Snapshots up to this revision belong to this cluster but have yet to be added, as when an earlier Kontiki release wrote them.
    pub(crate) adopts_upto: Option<Revision>,
    /// Expired snapshots up to this revision may have left the ledger, although they still exist.
    pub(crate) forgotten_upto: Revision,
    /// The changes have been sent without a gap since this revision.
    pub(crate) continuous_after: Revision,
    /// The revision of the last Kubernetes upgrade or rollback for which a pin was created.
    pub(crate) pinned_switch: Revision,
    /// The pins in the last listing. A pin counts until two consecutive listings lack it.
    pub(crate) pins: Vec<Revision>,
    /// A snapshot that was ahead of this cluster when it was found. Nothing is written while it exists.
    pub(crate) foreign: Option<String>,
    /// The cluster's retention flags, for `kontiki backup prune` on another machine.
    pub(crate) retention: Retention,
    /// Sorted by revision.
    pub(crate) snapshots: Vec<LedgerEntry>,
}

/// A snapshot that the cluster has uploaded, or has started to upload.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LedgerEntry {
    pub(crate) name: String,
    pub(crate) revision: Revision,
    /// The running time at which the snapshot was taken. Differences may understate the elapsed time, but never overstate it.
    pub(crate) running: i64,
    /// The upload is known to have succeeded. An entry is added before its upload starts.
    pub(crate) is_finished: bool,
    /// The fingerprint of the backup key that encrypts the file.
    pub(crate) key: String,
    /// The running time at which the snapshot was last read back. `None` if it never was.
    pub(crate) read: Option<i64>,
    /// The change segments after the snapshot have been read back up to this revision.
    #[serde(rename = "piecesRead")]
    pub(crate) segments_read: Revision,
    /// Set while the snapshot is missing or unreadable.
    pub(crate) damage: Option<Damage>,
    /// Why a change segment after the snapshot was unreadable.
    #[serde(rename = "damagedPiece")]
    pub(crate) damaged_segment: Option<String>,
}

/// Why a snapshot is unusable. Stored as the array `[since, reason]`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(from = "(i64, String)", into = "(i64, String)")]
pub(crate) struct Damage {
    /// The running time at which the problem was first noticed.
    pub(crate) since: i64,
    pub(crate) reason: String,
}

impl From<(i64, String)> for Damage {
    fn from((since, reason): (i64, String)) -> Damage {
        Damage { since, reason }
    }
}

impl From<Damage> for (i64, String) {
    fn from(damage: Damage) -> (i64, String) {
        (damage.since, damage.reason)
    }
}

/// The files to retain. All others have expired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RetentionPlan {
    /// Everything from this revision on is retained.
    pub(crate) from: Revision,
    /// The revisions of earlier snapshots that are retained too.
    snapshots: BTreeSet<Revision>,
    /// The ranges of earlier changes that are retained too.
    pinned: Vec<PinnedRange>,
}

/// The changes that lead from a snapshot to a pin.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PinnedRange {
    snapshot: Revision,
    pin: Revision,
}

impl RetentionPlan {
    pub(crate) fn keeps(&self, snapshot: Revision) -> bool {
        snapshot >= self.from || self.snapshots.contains(&snapshot)
    }

    pub(crate) fn keeps_segment(&self, segment: SegmentName) -> bool {
        segment.upto > self.from
            || self.pinned.iter().any(|range| segment.upto > range.snapshot && segment.after <= range.pin)
    }

    /// Extends the plan by what `retention` and `pins` keep of `snapshots`, which are sorted by revision.
    fn add(&mut self, snapshots: &[&LedgerEntry], retention: Retention, pins: &[Revision]) {
        let Some(newest) = snapshots.last() else {
            self.from = 0;
            return;
        };

        let span = i64::from(retention.keep.saturating_sub(1)) * i64::from(retention.interval);
        let by_age = snapshots.iter().rposition(|entry| newest.running - entry.running >= span).unwrap_or(0);
        let by_count = snapshots.len().saturating_sub(retention.keep.max(1).into());
        let first = if Bug::CountsSnapshots.is_planted() { by_count } else { by_age.min(by_count) };
        self.from = self.from.min(snapshots[first].revision);

        for (seconds, count) in [(HOUR, retention.hourly), (DAY, retention.daily), (WEEK, retention.weekly)] {
            let mut first_of_period = BTreeMap::new();
            for entry in snapshots {
                first_of_period.entry(entry.running.div_euclid(seconds)).or_insert(entry.revision);
            }
            self.snapshots.extend(first_of_period.into_values().rev().take(count.into()));
        }
        self.pin(&Vec::from_iter(snapshots.iter().map(|entry| entry.revision)), pins);
    }

    /// Retains the last of `snapshots` at or before each pin, and the change segments from there to the pin.
    pub(crate) fn pin(&mut self, snapshots: &[Revision], pins: &[Revision]) {
        for pin in pins {
            if let Some(base) = snapshots.iter().rfind(|revision| *revision <= pin) {
                self.snapshots.insert(*base);
                self.pinned.push(PinnedRange { snapshot: *base, pin: *pin });
            }
        }
    }
}

impl LedgerEntry {
    /// The timestamp in the file's name, in Unix microseconds. 0 if the name is malformed.
    pub(crate) fn time(&self) -> u64 {
        parse_snapshot(&self.name).map_or(0, |(_, time)| time)
    }
}

impl Ledger {
    pub(crate) fn finished(&self) -> impl DoubleEndedIterator<Item = &LedgerEntry> {
        self.snapshots.iter().filter(|entry| entry.is_finished)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&LedgerEntry> {
        self.snapshots.iter().find(|entry| entry.name == name)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut LedgerEntry> {
        self.snapshots.iter_mut().find(|entry| entry.name == name)
    }

    /// The running time of the newest snapshot.
    pub(crate) fn now(&self) -> i64 {
        self.finished().next_back().map_or(0, |last| last.running)
    }

    /// Adds an entry, or replaces the entry with the same name.
    pub(crate) fn insert(&mut self, entry: LedgerEntry) {
        self.snapshots.retain(|other| other.name != entry.name);
        self.snapshots.insert(self.snapshots.partition_point(|other| other.revision <= entry.revision), entry);

        // Drop the oldest unfinished entries. If the file of such an entry appears after all, it is treated as somebody else's.
        let unfinished = self.snapshots.len() - self.finished().count();
        for _ in MAX_UNFINISHED..unfinished {
            if let Some(oldest) = self.snapshots.iter().position(|entry| !entry.is_finished) {
                self.snapshots.remove(oldest);
            }
        }
    }

    /// Adds a snapshot whose running time is unknown. The distance to its neighbor is estimated from their timestamps, and capped at
    /// one interval. Adopt the newest snapshot first.
    pub(crate) fn adopt(&mut self, mut entry: LedgerEntry, interval: u32) {
        let seconds_between = |earlier: &LedgerEntry, later: &LedgerEntry| {
            (later.time().saturating_sub(earlier.time()) / SECOND).min(interval.into()) as i64
        };
        let before = self.finished().rfind(|other| other.revision <= entry.revision);
        let after = self.finished().find(|other| other.revision > entry.revision);
        entry.running = match (before, after) {
            (Some(before), _) => {
                (before.running + seconds_between(before, &entry)).min(after.map_or(i64::MAX, |after| after.running))
            }
            (None, Some(after)) => after.running - seconds_between(&entry, after),
            (None, None) => 0,
        };
        self.insert(entry);
    }

    /// Decides what to retain. Nothing from the `verified` revision on expires.
    ///
    /// The retention is applied twice, with and without the damaged snapshots. They must not displace healthy snapshots, but they may
    /// only seem damaged, as when their key is disabled, so they don't expire early either.
    pub(crate) fn plan(&self, retention: Retention, pins: &[Revision], verified: Revision) -> RetentionPlan {
        let mut plan = RetentionPlan { from: verified, ..RetentionPlan::default() };
        plan.add(&Vec::from_iter(self.finished()), retention, pins);
        plan.add(&Vec::from_iter(self.finished().filter(|entry| entry.damage.is_none())), retention, pins);

        assert!(plan.keeps(verified), "the verified snapshot never expires");
        assert!(
            self.finished().next_back().is_none_or(|newest| plan.keeps(newest.revision)) || !self.is_sorted(),
            "the newest snapshot never expires"
        );
        plan
    }

    /// The plan as it was when the newest verified snapshot was the last one. A cleanup has already had the chance to delete what
    /// this plan doesn't keep.
    pub(crate) fn previous_plan(&self, retention: Retention) -> RetentionPlan {
        let verified = self.finished().rfind(|entry| entry.read.is_some() && entry.damage.is_none());
        let verified = verified.map_or(0, |entry| entry.revision);
        let mut earlier = self.clone();
        earlier.snapshots.retain(|entry| entry.revision <= verified);
        earlier.plan(retention, &self.pins, verified)
    }

    fn is_sorted(&self) -> bool {
        self.snapshots.is_sorted_by_key(|entry| entry.revision)
    }

    /// Drops all but the newest [`MAX_EXPIRED`] expired entries, so that the ledger stays small if files can't be deleted.
    pub(crate) fn forget(&mut self, plan: &RetentionPlan) {
        let expired = self.snapshots.iter().filter(|entry| !plan.keeps(entry.revision));
        if let Some(last) = expired.rev().nth(MAX_EXPIRED).map(|entry| entry.revision) {
            self.snapshots.retain(|entry| entry.revision > last || plan.keeps(entry.revision));
            self.forgotten_upto = self.forgotten_upto.max(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One snapshot at each of these hours of running time. Its revision is ten times the hour.
    fn ledger(hours: impl IntoIterator<Item = i64>) -> Ledger {
        let entry = |hour: i64| LedgerEntry {
            name: hour.to_string(),
            revision: 10 * hour as u64,
            running: hour * HOUR,
            is_finished: true,
            ..LedgerEntry::default()
        };
        Ledger { snapshots: hours.into_iter().map(entry).collect(), ..Ledger::default() }
    }

    fn kept(ledger: &Ledger, retention: Retention, pins: &[Revision]) -> Vec<i64> {
        let plan = ledger.plan(Retention { interval: 3600, ..retention }, pins, Revision::MAX);
        ledger.snapshots.iter().filter(|entry| plan.keeps(entry.revision)).map(|entry| entry.running / HOUR).collect()
    }

    #[test]
    fn thinning_keeps_the_first_of_each_period_and_what_is_pinned() {
        let retention = Retention { keep: 2, hourly: 4, daily: 3, weekly: 2, interval: 0 };
        assert_eq!(kept(&ledger(1..=400), retention, &[55]), [5, 168, 336, 360, 384, 397, 398, 399, 400]);
    }

    #[test]
    fn damaged_snapshot_stays_but_stands_for_nothing() {
        let mut ledger = ledger(1..=50);
        ledger.get_mut("24").unwrap().damage = Some(Damage { since: 24 * HOUR, reason: String::new() });
        ledger.get_mut("49").unwrap().damage = Some(Damage { since: 50 * HOUR, reason: String::new() });
        assert_eq!(kept(&ledger, Retention { keep: 2, daily: 2, ..Retention::default() }, &[]), [24, 25, 48, 49, 50]);
    }

    #[test]
    fn entries_that_nobody_can_delete_are_limited() {
        let mut ledger = ledger(1..=400);
        ledger.forget(&ledger.plan(Retention { keep: 2, interval: 3600, ..Retention::default() }, &[55], 4000));
        assert_eq!((ledger.snapshots.len(), ledger.forgotten_upto), (MAX_EXPIRED + 3, 2980));
        (0..20).for_each(|n| {
            ledger.insert(LedgerEntry { name: format!("u{n}"), revision: 5000 + n, ..LedgerEntry::default() })
        });
        assert_eq!(ledger.snapshots.len(), MAX_EXPIRED + 3 + MAX_UNFINISHED);
    }
}
