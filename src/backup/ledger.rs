//! The snapshots that a cluster has written to one location, and which of them stay. The ledger is the proof of ownership, and has
//! the only clock that retention uses: the seconds for which the cluster has run.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::Revision;
use serde::{Deserialize, Serialize};

use crate::repository::{PieceName, parse_snapshot};
use crate::{Bug, SECOND};

const HOUR: i64 = 3600;
/// Each file that stays is read again after at most this many intervals. A snapshot that is gone is reported for as long.
pub(crate) const SCRUB_INTERVALS: i64 = 24;
/// Of snapshots that have expired and can't be deleted, and of uploads without a known outcome.
const MAX_EXPIRED: usize = 100;
const MAX_UNFINISHED: usize = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// Seconds.
    pub interval: u32,
    /// This many snapshots stay with all changes, and more if the oldest is not of that many intervals ago, counting the current one.
    pub keep: u16,
    /// The first snapshot stays of this many hours, days and weeks.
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
    /// Pieces that end later are this cluster's.
    pub(crate) owns_after: Revision,
    /// An earlier release has written snapshots up to this revision, which are not yet entered.
    pub(crate) adopts_upto: Option<Revision>,
    /// Expired snapshots up to this revision may have left the ledger, although they still exist.
    pub(crate) forgotten_upto: Revision,
    /// The changes have been sent without a gap since this revision.
    pub(crate) continuous_after: Revision,
    /// The last switch of the release that has got its pin.
    pub(crate) pinned_switch: Revision,
    /// Those of the last listing. A pin counts until two listings lack it.
    pub(crate) pins: Vec<Revision>,
    /// A snapshot that was ahead of this cluster when it was found. Nothing is written while it exists.
    pub(crate) foreign: Option<String>,
    /// For a command that prunes from elsewhere.
    pub(crate) retention: Retention,
    /// Sorted by revision.
    pub(crate) snapshots: Vec<Taken>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Taken {
    pub(crate) name: String,
    pub(crate) revision: Revision,
    /// Seconds of running time, from any origin. The difference between two may be too small, but never too large.
    pub(crate) running: i64,
    /// It is entered before its upload, and finished after it.
    pub(crate) is_finished: bool,
    /// The fingerprint of its key.
    pub(crate) key: String,
    /// When it was last read back, in running time.
    pub(crate) read: Option<i64>,
    /// The pieces after it have been read back up to this revision.
    pub(crate) pieces_read: Revision,
    /// Since when it has been missing or unreadable, and why.
    pub(crate) damage: Option<(i64, String)>,
    /// Why a piece after it was unreadable.
    pub(crate) damaged_piece: Option<String>,
}

/// What stays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Everything from this revision on.
    pub(crate) from: Revision,
    /// These earlier snapshots.
    snapshots: BTreeSet<Revision>,
    /// The pieces from a snapshot to its pin.
    pinned: Vec<(Revision, Revision)>,
}

impl Plan {
    pub(crate) fn keeps(&self, snapshot: Revision) -> bool {
        snapshot >= self.from || self.snapshots.contains(&snapshot)
    }

    pub(crate) fn keeps_piece(&self, piece: PieceName) -> bool {
        piece.upto > self.from || self.pinned.iter().any(|(base, pin)| piece.upto > *base && piece.after <= *pin)
    }

    /// Adds what the retention keeps of these snapshots.
    fn add(&mut self, all: &[&Taken], retention: Retention, pins: &[Revision]) {
        let Some(newest) = all.last() else { return self.from = 0 };
        let span = i64::from(retention.keep.saturating_sub(1)) * i64::from(retention.interval);
        let by_age = all.iter().rposition(|taken| newest.running - taken.running >= span).unwrap_or(0);
        let by_count = all.len().saturating_sub(retention.keep.max(1).into());
        let first = if Bug::CountsSnapshots.is_planted() { by_count } else { by_age.min(by_count) };
        self.from = self.from.min(all[first].revision);
        for (seconds, count) in [(HOUR, retention.hourly), (24 * HOUR, retention.daily), (168 * HOUR, retention.weekly)]
        {
            let firsts = all.iter().rev().map(|taken| (taken.running.div_euclid(seconds), taken.revision));
            self.snapshots.extend(BTreeMap::from_iter(firsts).into_values().rev().take(count.into()));
        }
        self.pin(&Vec::from_iter(all.iter().map(|taken| taken.revision)), pins);
    }

    /// Adds the last of these snapshots before each pin, and the pieces from there.
    pub(crate) fn pin(&mut self, snapshots: &[Revision], pins: &[Revision]) {
        for pin in pins {
            if let Some(base) = snapshots.iter().rfind(|revision| *revision <= pin) {
                self.snapshots.insert(*base);
                self.pinned.push((*base, *pin));
            }
        }
    }
}

impl Taken {
    pub(crate) fn time(&self) -> u64 {
        parse_snapshot(&self.name).map_or(0, |(_, time)| time)
    }
}

impl Ledger {
    pub(crate) fn finished(&self) -> impl DoubleEndedIterator<Item = &Taken> {
        self.snapshots.iter().filter(|taken| taken.is_finished)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Taken> {
        self.snapshots.iter().find(|taken| taken.name == name)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Taken> {
        self.snapshots.iter_mut().find(|taken| taken.name == name)
    }

    /// The running time of the newest snapshot.
    pub(crate) fn now(&self) -> i64 {
        self.finished().next_back().map_or(0, |last| last.running)
    }

    pub(crate) fn enter(&mut self, taken: Taken) {
        self.snapshots.retain(|other| other.name != taken.name);
        self.snapshots.insert(self.snapshots.partition_point(|other| other.revision <= taken.revision), taken);
        // The file of one that is dropped here may still appear. It then stays.
        let mut surplus = (self.snapshots.len() - self.finished().count()).saturating_sub(MAX_UNFINISHED);
        self.snapshots.retain(|it| it.is_finished || surplus.checked_sub(1).map(|left| surplus = left).is_none());
    }

    /// Enters a snapshot whose running time is unknown. It counts as far from its neighbour as their labels are, but as one interval
    /// at most. Call it for the newest first.
    pub(crate) fn adopt(&mut self, mut taken: Taken, interval: u32) {
        let between = |earlier: &Taken, later: &Taken| {
            (later.time().saturating_sub(earlier.time()) / SECOND).min(interval.into()) as i64
        };
        let before = self.finished().rfind(|other| other.revision <= taken.revision);
        let after = self.finished().find(|other| other.revision > taken.revision);
        taken.running = match (before, after) {
            (Some(before), _) => {
                (before.running + between(before, &taken)).min(after.map_or(i64::MAX, |it| it.running))
            }
            (None, Some(after)) => after.running - between(&taken, after),
            (None, None) => 0,
        };
        self.enter(taken);
    }

    /// Nothing from the `verified` revision on expires. A damaged snapshot stands in for nothing. It may only seem damaged, as when
    /// its key is disabled, so it stays for as long as a sound one would.
    pub(crate) fn plan(&self, retention: Retention, pins: &[Revision], verified: Revision) -> Plan {
        let mut plan = Plan { from: verified, ..Plan::default() };
        plan.add(&Vec::from_iter(self.finished()), retention, pins);
        plan.add(&Vec::from_iter(self.finished().filter(|taken| taken.damage.is_none())), retention, pins);
        plan
    }

    /// Limits the number of entries that have expired.
    pub(crate) fn forget(&mut self, plan: &Plan) {
        let expired = self.snapshots.iter().filter(|taken| !plan.keeps(taken.revision));
        if let Some(last) = expired.rev().nth(MAX_EXPIRED).map(|taken| taken.revision) {
            self.snapshots.retain(|taken| taken.revision > last || plan.keeps(taken.revision));
            self.forgotten_upto = self.forgotten_upto.max(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One snapshot at each of these hours of running time. Its revision is ten times the hour.
    fn ledger(hours: impl IntoIterator<Item = i64>) -> Ledger {
        let taken = |hour: i64| Taken {
            name: hour.to_string(),
            revision: 10 * hour as u64,
            running: hour * HOUR,
            is_finished: true,
            ..Taken::default()
        };
        Ledger { snapshots: hours.into_iter().map(taken).collect(), ..Ledger::default() }
    }

    fn kept(ledger: &Ledger, retention: Retention, pins: &[Revision]) -> Vec<i64> {
        let plan = ledger.plan(Retention { interval: 3600, ..retention }, pins, Revision::MAX);
        ledger.snapshots.iter().filter(|taken| plan.keeps(taken.revision)).map(|taken| taken.running / HOUR).collect()
    }

    #[test]
    fn thinning_keeps_the_first_of_each_period_and_what_is_pinned() {
        let retention = Retention { keep: 2, hourly: 4, daily: 3, weekly: 2, interval: 0 };
        assert_eq!(kept(&ledger(1..=400), retention, &[55]), [5, 168, 336, 360, 384, 397, 398, 399, 400]);
    }

    #[test]
    fn damaged_snapshot_stays_but_stands_for_nothing() {
        let mut ledger = ledger(1..=50);
        ledger.get_mut("24").unwrap().damage = Some((24 * HOUR, String::new()));
        ledger.get_mut("49").unwrap().damage = Some((50 * HOUR, String::new()));
        assert_eq!(kept(&ledger, Retention { keep: 2, daily: 2, ..Retention::default() }, &[]), [24, 25, 48, 49, 50]);
    }

    #[test]
    fn entries_that_nobody_can_delete_are_limited() {
        let mut ledger = ledger(1..=400);
        ledger.forget(&ledger.plan(Retention { keep: 2, interval: 3600, ..Retention::default() }, &[55], 4000));
        assert_eq!((ledger.snapshots.len(), ledger.forgotten_upto), (MAX_EXPIRED + 3, 2980));
        (0..20).for_each(|n| ledger.enter(Taken { name: format!("u{n}"), revision: 5000 + n, ..Taken::default() }));
        assert_eq!(ledger.snapshots.len(), MAX_EXPIRED + 3 + MAX_UNFINISHED);
    }
}
