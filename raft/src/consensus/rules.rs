//! Who leads, and who may campaign. These functions only decide, so that a model checker can drive them
//! (`simulation::exhaustive`).
//!
//! The goal is that the cluster commits whenever some majority can write to its disks and reach each other, whatever
//! the other members do. Two rules achieve this:
//!
//! - A leader stays while its disk works and a quorum works with it. Otherwise it *gives way* (steps down or transfers
//!   the leadership), unless no quorum without it could do better.
//! - A member that is unlikely to commit *stands back*: it lets the others campaign first. It still campaigns after a
//!   while, because it may have the only log that can win.

use std::collections::BTreeSet;

use crate::model::health::{Conditions, LinkFault};
use crate::model::identity::is_witness;
use crate::model::types::{LogId, Membership, NodeId, is_quorum};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// What a leader knows of its followers.
pub(crate) struct Followers {
    /// The followers that answer heartbeats or probes.
    pub(crate) answering: BTreeSet<NodeId>,
    /// The answering followers that also call the leader and accept its entries.
    pub(crate) working: BTreeSet<NodeId>,
}

/// Whether a leader should stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Works,
    /// The leader doesn't work, but an election would not help, as when all disks hang.
    Irreplaceable,
    GivesWay(Failure),
}

/// Why a leader gives way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No quorum answers. The leader must step down: the followers that it still reaches would never agree to an
    /// election, although they may be part of a majority without it.
    NoQuorumAnswers,
    /// A quorum answers, but too few followers can call the leader and store its entries.
    NoQuorumWorks,
    /// The leader's own disk hangs, is too slow or is full.
    Disk,
}

/// Decides whether the leader stays or gives way.
pub(crate) fn judge(leader: NodeId, followers: &Followers, conditions: &Conditions, members: &Membership) -> Verdict {
    let works = |id| followers.working.contains(&id) && conditions.can_follow(leader, id);
    #[cfg(test)]
    let works = |id| works(id) || Host::has_bug(Bug::TakesAnswersForWork) && followers.answering.contains(&id);
    let failure = if !is_quorum(members, |id| id == leader || followers.answering.contains(&id)) {
        return Verdict::GivesWay(Failure::NoQuorumAnswers);
    } else if !is_quorum(members, |id| id == leader || works(id)) {
        Failure::NoQuorumWorks
    } else if conditions.disk(leader).is_some() {
        Failure::Disk
    } else {
        return Verdict::Works;
    };
    // Any two quorums share a member. So if there is a healthy quorum without the leader, one of its members answers.
    let is_available = |id| id != leader && !conditions.is_syncing_late(id);
    let has_rival = followers.answering.iter().any(|id| conditions.can_lead(*id, members, is_available));
    #[cfg(test)]
    let has_rival = has_rival || Host::has_bug(Bug::GivesWayToNobody);
    if has_rival { Verdict::GivesWay(failure) } else { Verdict::Irreplaceable }
}

/// Whether a replica answers the leader but can't call it, and could lead without it. If the witness can't dial the leader
/// either, the leader probably accepts no connections, not even those of clients. Callbacks must not hide that.
///
/// Test: `leader_that_only_callbacks_reach_gives_way`.
pub(crate) fn locks_out_rival(
    leader: NodeId,
    followers: &Followers,
    conditions: &Conditions,
    members: &Membership,
) -> bool {
    followers.answering.difference(&followers.working).filter(|id| !is_witness(**id)).any(|&id| {
        conditions.link(id, leader) == Some(LinkFault::Unreachable)
            && conditions.can_lead(id, members, |peer| peer != leader)
            && members.voter_ids().any(|voter| voter == id)
    })
}

/// Whether the large packets of `id` don't reach a replica that could lead without it, and whose own do arrive. The witness
/// gets only small TCP segments, so it must not hide that fault: clients probably lose those packets too.
///
/// Test: `leader_whose_large_packets_reach_only_the_witness_gives_way`.
pub(crate) fn starves_rival(id: NodeId, rival: NodeId, conditions: &Conditions, members: &Membership) -> bool {
    #[cfg(test)]
    if Host::has_bug(Bug::WitnessHidesWrongMtu) {
        return false;
    }
    let is_voting_replica = !is_witness(rival) && members.voter_ids().any(|voter| voter == rival);
    let is_one_way = conditions.link(id, rival) == Some(LinkFault::LosesLarge) && conditions.link(rival, id).is_none();
    is_one_way
        && is_voting_replica
        && members.voter_ids().any(is_witness)
        && conditions.can_lead(rival, members, |peer| peer != id)
}

/// Whether a leader that works should still transfer the leadership: all its links are unstable, and the other voters are a
/// quorum without any fault. Its successor has only one such link, and so stays.
///
/// Test: `member_that_loses_packets_is_named_and_does_not_lead`.
pub(crate) fn has_worst_links(leader: NodeId, conditions: &Conditions, members: &Membership) -> bool {
    let others: BTreeSet<NodeId> = members.voter_ids().filter(|id| *id != leader).collect();
    others.iter().all(|id| conditions.0.contains_key(id) && conditions.is_unstable(leader, *id))
        && is_quorum(members, |id| id != leader)
        && conditions.faults(&others, None).is_empty()
}

/// Whether a member lets the others campaign first, and is passed over for a transfer. `has_failed` is set if it has
/// recently given way although a quorum answered, perhaps because of a fault that only real entries reveal.
pub(crate) fn stands_back(id: NodeId, has_failed: bool, conditions: &Conditions, members: &Membership) -> bool {
    #[cfg(test)]
    if Host::has_bug(Bug::NeverStandsBack) {
        return false;
    }
    has_failed
        || !conditions.can_lead(id, members, |_| true)
        || members.voter_ids().any(|rival| starves_rival(id, rival, conditions, members))
}

/// Whether a voter agrees to the election of a candidate. One whose disk is blocked could not vote. Its agreement would
/// let a candidate that can't win campaign again and again, in the way of one that can.
///
/// Test: the flaw `BlockedAgrees` in `simulation::exhaustive`.
pub(crate) fn agrees(candidate_log: Option<LogId>, own_log: Option<LogId>, suspects: bool, is_blocked: bool) -> bool {
    suspects && !is_blocked && candidate_log >= own_log
}

/// Whether a candidate counts the agreement of a voter. A witness counts only replicas with an older log, because any
/// other one can win by itself.
pub(crate) fn counts_agreement(candidate: NodeId, candidate_log: Option<LogId>, voter_log: Option<LogId>) -> bool {
    #[cfg(test)]
    if Host::has_bug(Bug::WitnessAlwaysCampaigns) || Host::has_bug(Bug::WitnessNeverCampaigns) {
        return !is_witness(candidate) || Host::has_bug(Bug::WitnessAlwaysCampaigns);
    }
    !is_witness(candidate) || voter_log < candidate_log
}

/// Whether a candidate could bring a voter's log up to date. It campaigns only if that holds for a voter that agrees.
///
/// A witness has no snapshot for a replica whose log ends before the `purged` entry. That replica's disk may also have
/// been rolled back. With its vote, the witness would overwrite the entries that the replicas committed while it slept.
pub(crate) fn can_catch_up(candidate: NodeId, purged: Option<LogId>, voter_log: Option<LogId>) -> bool {
    #[cfg(test)]
    if Host::has_bug(Bug::WitnessLeadsStrandedReplica) || Host::has_bug(Bug::WitnessSendsSnapshots) {
        return true;
    }
    !is_witness(candidate) || voter_log >= purged
}
