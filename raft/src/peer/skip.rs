//! Lets a lagging witness *skip* the log entries that all replicas have. It needs entries only to hand them to a replica
//! that lacks them. To Raft, a skip is a snapshot: the *skip point* becomes the end of the witness's purged log.
//!
//! These invariants hold:
//!
//! - The skip point is committed, and every voting replica has fsynced it (`fsynced`). So a witness that leads right
//!   after a skip can still catch up each of them, even one that doesn't know yet that the point is committed.
//! - Nothing is skipped while the voters change. A learner is promoted only once it has what the witness has skipped, and
//!   limits the skip point from that check on.
//! - The witness gets the membership and the terms that it would have after applying the entries, so it detects the same
//!   forks and removals.
//! - Nothing answers for the witness. Appends that a skip covers are sent without their entries (`appends`), so each
//!   acknowledgment that counts for a commit, a read or a lease comes from the witness.
//! - The witness never hands over entries up to a skip point that it has confirmed. A replica that lacks them was rolled
//!   back, and may have lost later writes too, which the witness hasn't seen.

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_storage::{LogPosition, level};
use serde::{Deserialize, Serialize};

use super::fsynced::FsyncedIndexes;
use super::health::Lane;
use super::local::Local;
use super::message::SKIP;
use super::peers::Peers;
use super::skipped::index_after;
use super::transport::PeerError;
use crate::fencing::terms::Term;
use crate::log::entry_size;
use crate::model::format::{VoteForm, decode_membership};
use crate::model::identity::is_witness;
use crate::model::link::Wait;
use crate::model::types::{LogId, NodeId, Vote, log_id, position};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// A backlog within both limits is sent, which is about as fast as a skip's round trip and flush.
const MAX_BACKLOG_BYTES: usize = 4 << 10;
const MAX_BACKLOG_ENTRIES: u64 = 64;
/// How many terms a skip carries, unless the witness asks for all of them.
const RECENT_TERMS: usize = 2;

/// The request for [`SKIP`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SkipCall {
    pub(crate) vote: VoteForm,
    pub(crate) point: LogPosition,
    /// The encoded membership at the skip point.
    pub(crate) membership: Bytes,
    /// The last terms up to the skip point, oldest first.
    pub(crate) terms: Vec<Term>,
    pub(crate) has_earlier_terms: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SkipAnswer {
    /// The witness's vote. If it is the caller's, the witness has durably reached the skip point.
    Vote(VoteForm),
    /// The terms would leave a gap in the witness's history.
    NeedsEarlierTerms,
}

/// What a replica knows when it chooses a skip point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SkipFacts {
    /// The cluster's feature level.
    pub(crate) level: u32,
    /// The last applied entry.
    pub(crate) applied: u64,
    /// The index of the last applied membership.
    pub(crate) membership_index: u64,
    /// The voting replicas of that membership, and one that is being promoted. In a joint configuration, the old ones.
    pub(crate) replicas: BTreeSet<NodeId>,
    /// Whether that membership is joint, or the log has a later one with other voters.
    pub(crate) are_voters_changing: bool,
    pub(crate) fsynced: FsyncedIndexes,
}

/// The index of the last entry that a witness may skip.
pub(crate) fn skip_index(facts: &SkipFacts) -> Option<u64> {
    if facts.level < level::SKIPS || facts.are_voters_changing {
        return None;
    }
    let on_all_replicas = facts.replicas.iter().map(|id| facts.fsynced.get(id).copied()).min().flatten()?;
    // The membership at an earlier index isn't known.
    Some(on_all_replicas.min(facts.applied)).filter(|index| *index >= facts.membership_index)
}

impl Local {
    /// Whether this is a replica whose cluster has a witness that can skip.
    pub(super) fn has_skipping_witness(&self) -> bool {
        self.skips.has_witness() && !self.is_witness() && self.skip_level() >= level::SKIPS
    }

    fn skip_level(&self) -> u32 {
        #[cfg(test)]
        if Host::has_bug(Bug::SkipsBelowFeatureLevel) {
            return level::SKIPS;
        }
        self.store.level()
    }

    /// The last entry that the member may skip now. `None` unless it is the witness.
    pub(crate) fn skip_point(&self, id: NodeId) -> Option<LogId> {
        if !is_witness(id) || self.is_witness() {
            return None;
        }
        // Read first, so that no membership up to it is missed.
        let applied = self.store.applied()?.index;
        let membership = decode_membership(&self.store.membership()).ok()?;
        membership.get_node(&id)?;
        let voters = membership.membership().get_joint_config();
        let newest = self.skips.membership();
        let current_and_future_voters = voters.first()?.iter().copied().chain(self.skips.promoting());
        let facts = SkipFacts {
            level: self.skip_level(),
            applied,
            membership_index: membership.log_id().as_ref()?.index,
            replicas: current_and_future_voters.filter(|id| !is_witness(*id)).collect(),
            are_voters_changing: voters.len() > 1 || newest.membership().get_joint_config() != voters,
            fsynced: self.fsynced.indexes(),
        };
        #[cfg(test)]
        let facts = with_planted_bugs(facts);
        let index = skip_index(&facts)?;
        // The entry may be purged, but its term is known.
        let term = self.terms.with(|terms| terms.iter().rfind(|term| term.first.index <= index).copied())?;
        Some(log_id(LogPosition { index, ..term.first }))
    }

    /// The last entry that the member has skipped or may skip, and that the log therefore needn't retain for it.
    pub(crate) fn last_unneeded_by(&self, id: NodeId) -> Option<LogId> {
        self.skip_point(id).max(self.skips.confirmed(id))
    }

    /// On the leader, an index beyond which the witness has skipped nothing. `None` if there is no witness that skips.
    pub(crate) fn skipped_at_most(&self) -> Option<u64> {
        let requested = self.skips.requested()?;
        // Earlier leaders can have skipped only entries before this term.
        let last = self.log.last()?;
        let term = self.terms.with(|terms| terms.last().map(|term| log_id(term.first)));
        let term_start = term.filter(|first| first.leader_id == last.leader_id).unwrap_or(last);
        self.has_skipping_witness().then_some(requested.max(term_start.index))
    }

    /// Whether the entries from index `next` up to `point` are too much to send to the witness.
    pub(super) fn is_worth_skipping(&self, witness: NodeId, next: u64, point: LogId) -> bool {
        let next = next.max(index_after(self.skips.confirmed(witness)));
        let count = (point.index + 1).saturating_sub(next);
        if count > MAX_BACKLOG_ENTRIES {
            return true;
        }
        // If the log can't be read, Raft fails with that error.
        let entries = self.log.read(next, point.index + 1, MAX_BACKLOG_BYTES).unwrap_or_default();
        (entries.len() as u64) < count || entries.iter().map(entry_size).sum::<usize>() > MAX_BACKLOG_BYTES
    }

    /// Notes that a member lacks an entry. If its disk was rolled back, what it has confirmed no longer counts.
    pub(super) fn note_conflict(&self, id: NodeId, missing: LogId) {
        self.fsynced.note_missing(id, missing.index);
        self.skips.with(id, |witness| witness.confirmed.take_if(|confirmed| confirmed.index >= missing.index));
    }

    fn skip_call(&self, vote: Vote, point: LogId, max_terms: usize) -> Result<SkipCall, PeerError> {
        let membership = self.store.membership();
        let is_membership_at_point = decode_membership(&membership).is_ok_and(|stored| *stored.log_id() <= Some(point));
        if !is_membership_at_point || point.leader_id > vote.leader_id {
            return Err(PeerError::Unreachable("the membership or the leader has changed".into()));
        }
        let mut earlier = self.terms.with(<[Term]>::to_vec);
        earlier.retain(|term| term.first.index <= point.index);
        let terms = earlier.split_off(earlier.len().saturating_sub(max_terms));
        let has_earlier_terms = !earlier.is_empty();
        Ok(SkipCall { vote: (&vote).into(), point: position(&point), membership, terms, has_earlier_terms })
    }
}

impl Peers {
    /// Lets the witness skip to a `point` from [`Local::skip_point`]. `vote` is this leader's. Returns the same vote if
    /// the witness has durably reached the point, and otherwise its higher one.
    pub(crate) async fn skip(&self, id: NodeId, vote: Vote, point: LogId, lane: Lane) -> Result<Vote, PeerError> {
        let local = self.local();
        let peer = self.get(id).ok_or_else(|| PeerError::Unreachable("it is no longer known".into()))?;
        let link = peer.link(lane);
        local.skips.with(id, |witness| witness.requested = witness.requested.max(point.index));
        for max_terms in [RECENT_TERMS, usize::MAX] {
            let call = local.skip_call(vote, point, max_terms)?;
            let answer = link.request(SKIP, &call, link.limit(Wait::Replication)).await;
            peer.note_space(&answer);
            let SkipAnswer::Vote(answered) = answer? else { continue };
            let answered = Vote::from(answered);
            if answered == vote {
                local.skips.with(id, |witness| witness.confirmed = witness.confirmed.max(Some(point)));
                return Ok(vote);
            }
            if answered.leader_id > vote.leader_id {
                return local.validate_vote(id, answered);
            }
        }
        Err(PeerError::Lost("the response doesn't match the skip request".into()))
    }

    /// Skips if the member is a witness with a backlog after `previous`. Returns the same as [`Peers::skip`].
    pub(super) async fn skip_backlog(
        &self,
        id: NodeId,
        vote: Vote,
        previous: Option<LogId>,
    ) -> Result<Vote, PeerError> {
        let local = self.local();
        let next_at_vote = local.skips.with(id, |witness| witness.next_at_vote.take()).flatten();
        let next = index_after(previous).min(next_at_vote.unwrap_or(u64::MAX));
        match local.skip_point(id).filter(|point| local.is_worth_skipping(id, next, *point)) {
            Some(point) => self.skip(id, vote, point, Lane::Bulk).await,
            None => Ok(vote),
        }
    }
}

#[cfg(test)]
fn with_planted_bugs(mut facts: SkipFacts) -> SkipFacts {
    if Host::has_bug(Bug::SkipsOneEntryTooFar) {
        facts.fsynced.values_mut().for_each(|index| *index += 1);
    }
    if Host::has_bug(Bug::SkipsWhatAReplicaLacks) {
        facts.fsynced = facts.replicas.iter().map(|id| (*id, facts.applied)).collect();
    }
    if Host::has_bug(Bug::NeverSkips) {
        facts.fsynced.clear();
    }
    facts.are_voters_changing &= !Host::has_bug(Bug::SkipsInJointConfiguration);
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_committed_entries_on_all_voting_replicas_are_skipped() {
        let facts = || SkipFacts {
            level: level::SKIPS,
            applied: 50,
            membership_index: 10,
            replicas: [1, 2].into(),
            are_voters_changing: false,
            // Replica 3 is a learner.
            fsynced: [(1, 60), (2, 40), (3, 20)].into(),
        };
        for (facts, expected) in [
            (facts(), Some(40)),
            (SkipFacts { applied: 30, ..facts() }, Some(30)),
            (SkipFacts { replicas: [1, 2, 3].into(), ..facts() }, Some(20)),
            (SkipFacts { replicas: [1, 2, 4].into(), ..facts() }, None),
            (SkipFacts { membership_index: 40, ..facts() }, Some(40)),
            (SkipFacts { membership_index: 41, ..facts() }, None),
            (SkipFacts { are_voters_changing: true, ..facts() }, None),
            (SkipFacts { level: level::SKIPS - 1, ..facts() }, None),
        ] {
            assert_eq!(skip_index(&facts), expected, "{facts:?}");
        }
    }
}
