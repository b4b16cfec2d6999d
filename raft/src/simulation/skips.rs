//! Checks what a witness skips and purges against the replicas' disks, without trusting any member's bookkeeping.
//!
//! A skip is rare, so every point that a replica is *willing* to skip to is checked too.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::{LogPosition, level};

use crate::model::format::decode_membership;
use crate::model::identity::is_witness;
use crate::model::types::{Entry, Membership, NodeId, Payload};
use crate::replica::Replica;

#[derive(Default)]
pub(super) struct SkipOracle {
    /// The highest index that each member has ever fsynced.
    fsynced: BTreeMap<NodeId, Option<u64>>,
    /// The highest index that any member has applied.
    committed: Option<u64>,
    /// The committed memberships by index.
    memberships: BTreeMap<u64, Membership>,
    level: u32,
    /// The indexes of the requested skips.
    requested: BTreeSet<u64>,
    /// The number of all requests.
    pub(super) requests: u64,
    /// The number of requests that have moved a witness beyond the end of its log.
    pub(super) skips: u64,
}

impl SkipOracle {
    /// Call after each step of a member.
    pub(super) fn observe(&mut self, member: &Replica) {
        let fsynced = self.fsynced.entry(member.id()).or_default();
        let purged = member.log().purged();
        let has_jumped = member.is_witness() && purged > *fsynced;
        self.skips += u64::from(has_jumped && purged.is_some_and(|index| self.requested.contains(&index)));
        *fsynced = member.log().durable().max(*fsynced);

        let applied = member.store().applied().map(|position| position.index);
        if applied > self.committed {
            self.committed = applied;
            self.note_membership(member);
        }
        if self.level < level::SKIPS {
            self.level = self.level.max(member.store().level());
        }
    }

    fn note_membership(&mut self, member: &Replica) {
        let stored = decode_membership(&member.store().membership()).expect("a valid membership");
        if let Some(id) = stored.log_id() {
            self.memberships.entry(id.index).or_insert_with(|| stored.membership().clone());
        }
    }

    pub(super) fn witness(&self) -> Option<NodeId> {
        self.memberships.values().next_back()?.nodes().map(|(id, _)| *id).find(|id| is_witness(*id))
    }

    pub(super) fn check_request(&mut self, point: LogPosition) -> Result<(), String> {
        self.requests += 1;
        self.requested.insert(point.index);
        self.check_point(point.index)
    }

    /// Checks the point that a replica would skip to now.
    pub(super) fn check_offer(&self, replica: &Replica, index: u64) -> Result<(), String> {
        self.check_point(index)?;
        let log = replica.log();
        let uncommitted = self.committed.zip(log.durable()).filter(|(committed, durable)| committed < durable);
        let Some((committed, durable)) = uncommitted.filter(|_| replica.is_leader()) else { return Ok(()) };
        let voters = self.membership_at(committed).map(Membership::get_joint_config);
        let entries = log.read(committed + 1, durable + 1, usize::MAX).map_err(|error| error.to_string())?;
        let changes_voters = |entry: &Entry| matches!(&entry.payload, Payload::Membership(new) if Some(new.get_joint_config()) != voters);
        if entries.iter().any(changes_voters) {
            Err(format!("entry {index} may be skipped while the voters change"))
        } else {
            Ok(())
        }
    }

    fn check_point(&self, index: u64) -> Result<(), String> {
        let Some(membership) = self.membership_at(index).filter(|_| Some(index) <= self.committed) else {
            return Err(format!("entry {index} may be skipped before it is committed"));
        };
        if self.level < level::SKIPS {
            return Err(format!("entry {index} may be skipped at feature level {}", self.level));
        }
        self.check_on_disks(index, membership).map_err(|error| format!("entry {index} may be skipped, but {error}"))
    }

    /// Every replica that votes with a witness has all skipped entries, even if it was promoted after the skip.
    pub(super) fn check_voters(&self) -> Result<(), String> {
        let Some((skipped, membership)) = self.requested.last().zip(self.memberships.values().next_back()) else {
            return Ok(());
        };
        if !membership.voter_ids().any(is_witness) {
            return Ok(());
        }
        self.check_on_disks(*skipped, membership).map_err(|error| format!("entry {skipped} was skipped, but {error}"))
    }

    /// Within its budget, a voting witness keeps every entry that a replica lacks.
    pub(super) fn check_retention(&self, witness: &Replica) -> Result<(), String> {
        let Some((purged, (since, membership))) = witness.log().purged().zip(self.memberships.last_key_value()) else {
            return Ok(());
        };
        if purged < *since || membership.voter_ids().all(|id| id != witness.id()) {
            return Ok(());
        }
        self.check_on_disks(purged, membership)
            .map_err(|error| format!("the witness has purged entry {purged}, but {error}"))
    }

    fn membership_at(&self, index: u64) -> Option<&Membership> {
        self.memberships.range(..=index).next_back().map(|(_, membership)| membership)
    }

    fn check_on_disks(&self, index: u64, membership: &Membership) -> Result<(), String> {
        for id in membership.voter_ids().filter(|id| !is_witness(*id)) {
            let fsynced = self.fsynced.get(&id).copied().flatten();
            if fsynced < Some(index) {
                return Err(format!("a replica has fsynced only {fsynced:?}"));
            }
        }
        Ok(())
    }
}
