//! Keeps a restored copy or a clone from the address of its original. It has the same CA, so clients would notice nothing.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::election::{Election, Opinion};
use super::packets::Mac;

/// The [`Record`] in the data directory.
pub const FILE: &str = "virtual-ip.json";
/// A restore continues at the time in microseconds, or a billion revisions later. Closer revisions don't tell who came first.
const RESTORE_GAP: u64 = 1_000_000;
/// Stands for the revision of an earlier release: above all that were counted, and below all that a clock has given.
const UNKNOWN_REVISION: u64 = 1 << 40;

/// What a replica says about its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Standing {
    pub cluster: u64,
    /// `None` from an earlier release.
    pub revision: Option<u64>,
    /// For how long it has seen a quorum without interruption.
    pub quorum_for: Option<Duration>,
}

/// What outlasts a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// A restore or a recovery begins another cluster, and so another record.
    pub cluster: u64,
    /// The original, if this replica is a copy.
    pub original: Option<Mac>,
    /// The interface for which the rest is true. A clone has another one.
    pub interface: Mac,
    /// The data has been behind another one.
    pub has_moved: bool,
    pub has_held: bool,
    /// Its cluster has held the address while its original was there and didn't, as when a lost site returns.
    pub has_succeeded: bool,
    pub has_run: Duration,
    /// When the replica has stopped while it had the address.
    pub left_at: Option<SystemTime>,
}

impl Record {
    pub fn on(self, interface: Mac) -> Record {
        let (Record { cluster, original, .. }, has_moved) = (self, self.interface != Mac::default());
        if self.interface == interface {
            self
        } else {
            Record { cluster, original, interface, has_moved, ..Record::default() }
        }
    }

    /// Returns whether this replica is a copy of one with the same key: a member of another cluster, or one with its own id.
    pub fn meet(&mut self, (own, election): (Standing, &Election), (other, opinion): (Standing, &Opinion)) -> bool {
        let Some(quorum_for) = other.quorum_for else { return false };
        let (revision, own_revision) = (other.revision.unwrap_or(UNKNOWN_REVISION), own.revision.unwrap_or_default());
        let is_theirs = opinion.claim.epoch.is_some() || opinion.sees.is_some();
        self.has_succeeded |= !is_theirs && !election.is_vacant();
        // However long it has run on another network, the clients of this one use the other cluster.
        let has_come_late = is_theirs && election.is_vacant() && election.has_listened() && !self.has_succeeded;
        let was_there_before = quorum_for > self.has_run || has_come_late;
        if other.cluster == self.cluster || revision.abs_diff(own_revision) < RESTORE_GAP {
            // An original that returns to its machine may find a clone that has run for longer.
            return was_there_before && (election.holds() || self.has_moved || !self.has_held);
        }
        revision < own_revision && (was_there_before || !self.has_held)
    }
}
