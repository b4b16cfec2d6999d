//! Compares the committed histories of two replicas of one cluster.
//!
//! In Raft, one is always a prefix of the other. That ends when a voter forgets what it has acknowledged, because its
//! disk was replaced with an older image. A quorum can then commit other entries in the place of committed ones: a fork.
//! openraft does not notice, and would overwrite the committed entries of either side. So replicas compare their
//! histories before they exchange any message of Raft, and act only on what the comparison proves.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::codec::CodecError;
use kontiki_storage::{LogPosition, Store};
use serde::{Deserialize, Serialize};

use super::former::FormerMembers;
use super::terms::{Opening, Term, Terms};
use crate::model::format::decode_membership;
use crate::model::types::{LogId, NodeId, log_id, position};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// A summary of what a replica has applied. All of it is committed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistorySummary {
    /// The last applied entry.
    pub(crate) applied: Option<LogPosition>,
    /// The most recent terms, oldest first.
    pub(crate) terms: Vec<Term>,
    /// The last entry with a membership.
    pub(crate) membership: Option<LogPosition>,
    pub(crate) members: BTreeSet<NodeId>,
    pub(crate) voters: BTreeSet<NodeId>,
    /// The members whose removal this replica knows of, and whether it has applied that removal of a voter itself.
    pub(crate) former: BTreeMap<NodeId, bool>,
    /// Whether the replica is in contact with a quorum, which therefore continues this history.
    pub(crate) has_quorum: bool,
}

impl HistorySummary {
    pub(crate) fn of(
        store: &Store,
        terms: &Terms,
        former: &FormerMembers,
        has_quorum: bool,
    ) -> Result<HistorySummary, CodecError> {
        // Read `applied` first, so that no membership or term up to it is missed.
        let applied = store.applied().map(log_id);
        let stored = decode_membership(&store.membership())?;
        Ok(HistorySummary {
            applied: applied.max(*stored.log_id()).as_ref().map(position),
            membership: stored.log_id().as_ref().map(position),
            members: stored.nodes().map(|(id, _)| *id).collect(),
            voters: stored.voter_ids().collect(),
            terms: terms.with(<[Term]>::to_vec),
            former: former.ids(),
            has_quorum,
        })
    }

    /// Whether this history proves that `node`, whose own history is `own`, was removed. The node's absence alone
    /// proves nothing, because this history may be from before the node joined.
    pub(crate) fn removes(&self, node: NodeId, own: &HistorySummary) -> bool {
        let is_absent = self.membership.is_some() && !self.members.contains(&node);
        #[cfg(test)]
        if Host::has_bug(Bug::BelievesAnyRemoval) {
            return is_absent && own.members.contains(&node);
        }
        is_absent && self.former.contains_key(&node) && index(self.membership) >= index(own.membership)
    }

    /// Whether this history has a membership that `other` has not reached.
    pub(crate) fn has_newer_membership(&self, other: &HistorySummary) -> bool {
        index(self.membership) > index(other.applied)
    }

    /// Whether neither history is a prefix of the other. Both sides come to the same result.
    pub(crate) fn forks_from(&self, other: &HistorySummary) -> bool {
        #[cfg(test)]
        if Host::has_bug(Bug::IgnoresForks) {
            return false;
        }
        let disputes = |one: &HistorySummary, another: &HistorySummary| {
            one.disputes_entries(another) || one.disputes_openings(another) || one.disputes_membership(another)
        };
        disputes(self, other) || disputes(other, self)
    }

    /// Whether `other` names an entry that can't be in the same log as this history.
    fn disputes_entries(&self, other: &HistorySummary) -> bool {
        let mut entries = other.terms.iter().map(|term| term.first).chain(other.applied).chain(other.membership);
        entries.any(|entry| contradicts(self.applied, &self.terms, log_id(entry)))
    }

    /// Whether one term has begun with two different batches.
    fn disputes_openings(&self, other: &HistorySummary) -> bool {
        let differ = |one: &Term, another: &Term| {
            log_id(one.first).leader_id == log_id(another.first).leader_id
                && matches!((one.opening, another.opening), (Opening::Batch { .. }, Opening::Batch { .. }))
                && one.opening != another.opening
        };
        self.terms.iter().any(|one| other.terms.iter().any(|another| differ(one, another)))
    }

    /// Whether the two memberships can't belong to one history, for example because this one passed the index of
    /// `other`'s membership without applying it. This reveals a fork even after the terms are forgotten.
    fn disputes_membership(&self, other: &HistorySummary) -> bool {
        match index(self.membership).cmp(&index(other.membership)) {
            std::cmp::Ordering::Less => index(self.applied) >= index(other.membership),
            std::cmp::Ordering::Equal => {
                (self.membership, &self.members, &self.voters) != (other.membership, &other.members, &other.voters)
            }
            // A voter never becomes a learner.
            std::cmp::Ordering::Greater => self.members.difference(&self.voters).any(|id| other.voters.contains(id)),
        }
    }

    /// After a fork, whether `other` must stop. Never true for both.
    ///
    /// With different voters, each side may have a quorum, and the one that has missed a change of the voters gives way,
    /// however much it has written since. With the same voters, the side with the quorum continues. While neither has
    /// one, neither serves, and a later meeting decides.
    pub(crate) fn prevails_over(&self, other: &HistorySummary) -> bool {
        if self.voters == other.voters {
            return self.has_quorum && (!other.has_quorum || self.applied.map(log_id) > other.applied.map(log_id));
        }
        // Compared in order: a side that has removed one of the other's voters wins, then the one with more voters.
        let rank = |one: &HistorySummary, another: &HistorySummary| {
            let has_removed_one = another.voters.iter().any(|voter| one.former.get(voter) == Some(&true));
            (has_removed_one, one.voters.len(), index(one.membership), one.applied.map(log_id))
        };
        rank(self, other) > rank(other, self)
    }
}

fn index(entry: Option<LogPosition>) -> Option<u64> {
    entry.map(|entry| entry.index)
}

/// Whether the entry `other` can't be in the same log as a history that ends at `applied` and whose last terms are
/// `terms`.
pub(crate) fn contradicts(applied: Option<LogPosition>, terms: &[Term], other: LogId) -> bool {
    #[cfg(test)]
    if Host::has_bug(Bug::IgnoresForks) {
        return false;
    }
    let Some(applied) = applied.map(log_id) else { return false };
    // Within a log, the ids of leaders never decrease.
    if other.index > applied.index {
        return other.leader_id < applied.leader_id;
    }
    match terms.iter().rfind(|term| term.first.index <= other.index) {
        Some(term) => other.leader_id != log_id(term.first).leader_id,
        None => other.leader_id > terms.first().map_or(applied, |term| log_id(term.first)).leader_id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `applied` and `membership` are a term and an index.
    fn history(applied: (u64, u64), membership: (u64, u64), voters: &[NodeId], learners: &[NodeId]) -> HistorySummary {
        let at = |(term, index)| Some(LogPosition { index, term, node: 1 });
        HistorySummary {
            applied: at(applied),
            membership: at(membership),
            members: voters.iter().chain(learners).copied().collect(),
            voters: voters.iter().copied().collect(),
            ..HistorySummary::default()
        }
    }

    #[test]
    fn removal_needs_a_newer_membership_that_has_dropped_the_member() {
        let own = history((2, 50), (2, 20), &[1, 2, 3], &[]);
        let removed = |history| HistorySummary { former: BTreeMap::from([(3, true)]), ..history };
        assert!(removed(history((2, 70), (2, 60), &[1, 2], &[])).removes(3, &own));
        assert!(removed(history((2, 70), (2, 60), &[1, 2], &[])).removes(3, &HistorySummary::default()));
        assert!(!removed(history((2, 70), (2, 10), &[1, 2], &[])).removes(3, &own));
        // An image from before the join, also if it has changed its address long afterwards.
        assert!(!history((2, 10), (0, 0), &[1], &[]).removes(3, &own));
        assert!(!history((9, 9000), (9, 8000), &[1], &[]).removes(3, &own));
    }

    #[test]
    fn memberships_show_a_fork_without_any_entry() {
        let grown = history((2, 50), (2, 20), &[1, 2, 3], &[]);
        let disputed = |other: &HistorySummary| grown.forks_from(other) && other.forks_from(&grown);
        assert!(!disputed(&HistorySummary::default()));
        assert!(!disputed(&history((2, 19), (2, 15), &[1, 2], &[3])));
        assert!(!disputed(&history((3, 90), (3, 80), &[1, 2], &[4])));
        assert!(disputed(&history((2, 20), (0, 0), &[1], &[])));
        assert!(disputed(&history((2, 30), (2, 20), &[1], &[])));
        assert!(disputed(&history((2, 60), (2, 40), &[1], &[])));
        assert!(disputed(&history((9, 9000), (9, 8000), &[1], &[2])));
    }

    #[test]
    fn terms_show_a_fork_after_the_log_was_purged() {
        // Each term is its number, its first index, and the checksum of its first batch.
        let with = |applied, terms: &[(u64, u64, Option<u32>)]| {
            let term = |&(term, index, checksum): &(u64, u64, Option<u32>)| Term {
                first: LogPosition { index, term, node: 1 },
                opening: checksum.map_or(Opening::Unknown, |checksum| Opening::Batch { index: index + 1, checksum }),
            };
            HistorySummary { terms: terms.iter().map(term).collect(), ..history(applied, (0, 0), &[1, 2, 3], &[]) }
        };
        let own = with((5, 900), &[(2, 10, Some(7)), (5, 100, Some(8))]);
        for (other, forks) in [
            (with((2, 99), &[(2, 10, Some(7))]), false),
            (with((1, 9), &[(1, 1, Some(6))]), false),
            (with((6, 2000), &[(5, 500, None), (6, 901, Some(9))]), false),
            (with((2, 100), &[(2, 10, Some(7))]), true),
            (with((3, 60), &[(2, 10, Some(7)), (3, 50, Some(9))]), true),
            (with((6, 2000), &[(5, 500, None), (6, 900, Some(9))]), true),
            (with((5, 300), &[(2, 10, Some(7)), (5, 100, Some(9))]), true),
        ] {
            assert_eq!((own.forks_from(&other), other.forks_from(&own)), (forks, forks), "{other:?}");
        }
    }

    #[test]
    fn at_most_one_side_of_a_fork_prevails() {
        let three = history((3, 12), (0, 0), &[1, 2, 3], &[]);
        let shrunk = HistorySummary { former: BTreeMap::from([(3, true)]), ..history((2, 9), (2, 8), &[1, 2], &[]) };
        for (winner, loser) in [
            (
                &three,
                &HistorySummary { former: BTreeMap::from([(2, false)]), ..history((9, 9000), (9, 8000), &[1], &[]) },
            ),
            (&three, &history((9, 9000), (9, 8000), &[1], &[2])),
            (&shrunk, &three),
            (&HistorySummary { has_quorum: true, ..three.clone() }, &history((4, 160), (0, 0), &[1, 2, 3], &[])),
        ] {
            assert!(winner.prevails_over(loser) && !loser.prevails_over(winner), "{winner:?} {loser:?}");
        }
        let holder = history((4, 160), (0, 0), &[1, 2, 3], &[]);
        assert!(!holder.prevails_over(&three) && !three.prevails_over(&holder));
    }
}
