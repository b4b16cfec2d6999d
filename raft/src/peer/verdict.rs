//! What a peer's introduction proves. These pure functions decide when a replica rejects a peer or stops itself, and
//! `meeting` acts on their verdicts.
//!
//! - Of two replicas that meet, at most one stops because of a fork, a duplicate or another cluster.
//! - If a replica knows that its cluster has a witness, no witness's history affects it beyond its next restart.
//! - A removed member's evidence doesn't count, with the exceptions in [`Knowledge::trusts_evidence`].

use std::cmp::Ordering;
use std::time::Duration;

use kontiki_storage::LogPosition;

use super::message::Introduction;
use crate::fencing::history::HistorySummary;
use crate::fencing::uptime::Claim;
use crate::model::identity::is_witness;
use crate::model::types::NodeId;

/// What this member knows about itself and one peer when they meet.
pub(super) struct Knowledge {
    pub(super) cluster: u64,
    pub(super) node: NodeId,
    pub(super) process: u64,
    pub(super) uptime: Duration,
    pub(super) history: HistorySummary,
    pub(super) claim: Claim,
    pub(super) book_has_witness: bool,
    pub(super) book_has_peer_id: bool,
    pub(super) book_has_peer_name: bool,
    /// Whether a removed member had the peer's name.
    pub(super) peer_name_was_removed: bool,
}

/// Who the peer is. `must_stop` refers to this member.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum IdentityVerdict {
    OtherCluster {
        must_stop: bool,
    },
    /// This very process, or a copy of this member.
    SameMember {
        must_stop: bool,
    },
    OtherMember,
}

/// What the history of another member proves.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HistoryVerdict {
    Forked { must_stop: bool },
    Compatible(Findings),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    pub(super) self_was_removed: bool,
    pub(super) peer_was_removed: bool,
    pub(super) required: Option<RequiredEntry>,
}

/// A committed entry that this member must have before it leads or serves.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RequiredEntry {
    pub(super) position: LogPosition,
    /// Whether the requirement outlasts a restart.
    pub(super) is_durable: bool,
}

impl Knowledge {
    pub(super) fn judge_identity(&self, peer: &Introduction) -> IdentityVerdict {
        if peer.hello.cluster != self.cluster {
            IdentityVerdict::OtherCluster { must_stop: self.yields_to_cluster_of(peer) }
        } else if peer.hello.node == self.node {
            IdentityVerdict::SameMember { must_stop: self.yields_to_copy(peer) }
        } else {
            IdentityVerdict::OtherMember
        }
    }

    pub(super) fn judge_history(&self, peer: &Introduction) -> HistoryVerdict {
        let node = peer.hello.node;
        let own = &self.history;
        let theirs = &peer.history;
        // A stolen witness keeps its certificate. After its removal, it must not stop a replica under a new id.
        if is_witness(node) && self.peer_name_was_removed && !self.book_has_peer_id {
            return HistoryVerdict::Compatible(Findings { peer_was_removed: true, ..Findings::default() });
        }

        // A recovery gives the id of an initial member to a replica that may have been removed under it before.
        let has_returned = theirs.has_newer_membership(own) && theirs.members.contains(&node);
        let peer_was_removed = own.former.contains_key(&node) && !has_returned;
        if !self.trusts_evidence() {
            return HistoryVerdict::Compatible(Findings { peer_was_removed, ..Findings::default() });
        }

        let can_fence = !self.is_untrusted_witness(node);
        // First, because a removal on the wrong side of a fork doesn't count.
        if own.forks_from(theirs) {
            return HistoryVerdict::Forked { must_stop: can_fence && theirs.prevails_over(own) };
        }
        HistoryVerdict::Compatible(Findings {
            self_was_removed: can_fence && theirs.removes(self.node, own),
            peer_was_removed,
            required: self.required_entry(theirs, can_fence),
        })
    }

    /// The removals that this member adopts from an accepted peer. It skips its own members: it has yet to apply their
    /// removal, or they have returned since.
    pub(super) fn credible_removals(&self, peer: &Introduction) -> Vec<NodeId> {
        if is_witness(peer.hello.node) || !self.trusts_evidence() {
            return Vec::new();
        }
        let is_member = |id: &NodeId| *id == self.node || self.history.members.contains(id);
        peer.history.former.keys().copied().filter(|id| !is_member(id)).collect()
    }

    /// The younger of two processes stops. The peer's uptime is outdated by the network delay, so two processes that
    /// started together would each consider itself the older one. The lower process ID therefore gets 1 % more uptime.
    fn yields_to_copy(&self, peer: &Introduction) -> bool {
        let with_bonus = |uptime: Duration| uptime.saturating_add(uptime / 100);
        match self.process.cmp(&peer.process) {
            Ordering::Less => with_bonus(self.uptime) < peer.uptime,
            Ordering::Equal => false,
            Ordering::Greater => self.uptime < with_bonus(peer.uptime),
        }
    }

    fn yields_to_cluster_of(&self, peer: &Introduction) -> bool {
        // The revision of a replica that still catches up says nothing about its cluster.
        let has_state = self.history.members.contains(&self.node);
        // Nor does a witness's revision. The replicas of both clusters decide among themselves.
        let are_replicas = !is_witness(self.node) && !is_witness(peer.hello.node);
        has_state && are_replicas && self.trusts_evidence() && peer.claim.prevails_over(&self.claim)
    }

    /// Whether the peer's evidence counts.
    ///
    /// A removed member's evidence doesn't, because that member still has its certificate and could claim anything
    /// under a new id. There are two exceptions: the name has rejoined, or this replica knows fewer than three voters.
    /// This replica may then be an old image that would hear the truth from nobody else.
    fn trusts_evidence(&self) -> bool {
        !self.peer_name_was_removed || self.book_has_peer_name || self.history.voters.len() < 3
    }

    /// Whether the peer is a witness whose history must have no effect that outlasts a restart, because a witness may
    /// have been stolen. A replica that knows of a witness doesn't need its evidence: the witness rejects a replica
    /// that should stop, and a quorum without the witness contains another replica to tell it.
    fn is_untrusted_witness(&self, peer: NodeId) -> bool {
        let members = &self.history.members;
        // A replica that repairs its state has the members only in its book.
        let knows_a_witness = members.iter().copied().any(is_witness) || (members.is_empty() && self.book_has_witness);
        is_witness(peer) && !is_witness(self.node) && knows_a_witness
    }

    fn required_entry(&self, theirs: &HistorySummary, can_fence: bool) -> Option<RequiredEntry> {
        let own = &self.history;
        // A history that never had this replica says nothing about what it must have.
        let position = theirs.applied.filter(|_| theirs.members.contains(&self.node))?;
        // With an outdated membership or as the only voter, this replica could win an election without the entry.
        let could_lead_without = theirs.has_newer_membership(own) || own.voters.len() == 1;
        let is_durable = can_fence && could_lead_without && own.applied.is_some();
        (can_fence || !own.has_quorum).then_some(RequiredEntry { position, is_durable })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::message::Hello;

    const OWN: NodeId = 1;
    const PEER: NodeId = 2;
    const WITNESS: NodeId = 1 << 32;

    /// One difference from a meeting of two healthy replicas that have a witness.
    type Change = fn(&mut Knowledge, &mut Introduction);

    const FROM_WITNESS: Change = |_, peer| peer.hello.node = WITNESS;
    const ON_WITNESS: Change = |own, _| own.node = WITNESS;
    const NO_QUORUM: Change = |own, _| own.history.has_quorum = false;
    const TWO_VOTERS: Change = |own, _| own.history.voters = [OWN, WITNESS].into();
    const NO_STATE: Change = |own, _| own.history = HistorySummary::default();
    const REMOVED_NAME: Change = |own, _| {
        own.peer_name_was_removed = true;
        own.book_has_peer_name = false;
        own.book_has_peer_id = false;
    };

    fn at(index: u64) -> LogPosition {
        LogPosition { index, term: 1, node: PEER }
    }

    fn meeting(changes: &[Change]) -> (Knowledge, Introduction) {
        let history = HistorySummary {
            applied: Some(at(10)),
            membership: Some(at(5)),
            members: [OWN, PEER, WITNESS].into(),
            voters: [OWN, PEER, WITNESS].into(),
            has_quorum: true,
            ..HistorySummary::default()
        };
        let claim = Claim { revision: 10, quorum_for: None, alone_for: None };
        let uptime = Duration::from_secs(60);
        let mut peer = Introduction {
            hello: Hello {
                cluster: 1,
                node: PEER,
                name: "peer".into(),
                incarnation: 1,
                level: 1,
                announced: Default::default(),
            },
            process: 2,
            uptime,
            history: HistorySummary { applied: Some(at(20)), ..history.clone() },
            claim,
            addresses: Vec::new(),
        };
        let mut own = Knowledge {
            cluster: 1,
            node: OWN,
            process: 1,
            uptime,
            history,
            claim,
            book_has_witness: true,
            book_has_peer_id: true,
            book_has_peer_name: true,
            peer_name_was_removed: false,
        };
        changes.iter().for_each(|change| change(&mut own, &mut peer));
        (own, peer)
    }

    #[test]
    fn identity_verdicts() {
        use IdentityVerdict::{OtherCluster, OtherMember, SameMember};
        let stranger: Change = |_, peer| peer.hello.cluster = 2;
        let ahead: Change = |_, peer| peer.claim.revision += 1;
        let rejoined: Change = |own, _| own.book_has_peer_name = true;
        let copy: Change = |_, peer| peer.hello.node = OWN;
        let older: Change = |_, peer| peer.uptime *= 2;
        let same_process: Change = |own, peer| peer.process = own.process;
        let delayed: Change = |_, peer| peer.uptime -= Duration::from_millis(100);
        let lower_process: Change = |own, peer| peer.process = own.process - 1;
        let table: &[(&[Change], IdentityVerdict)] = &[
            (&[ahead, older], OtherMember),
            (&[stranger], OtherCluster { must_stop: false }),
            (&[stranger, copy, older], OtherCluster { must_stop: false }),
            (&[stranger, ahead], OtherCluster { must_stop: true }),
            (&[stranger, ahead, FROM_WITNESS], OtherCluster { must_stop: false }),
            (&[stranger, ahead, ON_WITNESS], OtherCluster { must_stop: false }),
            (&[stranger, ahead, NO_STATE], OtherCluster { must_stop: false }),
            (&[stranger, ahead, REMOVED_NAME], OtherCluster { must_stop: false }),
            (&[stranger, ahead, REMOVED_NAME, rejoined], OtherCluster { must_stop: true }),
            (&[stranger, ahead, REMOVED_NAME, TWO_VOTERS], OtherCluster { must_stop: true }),
            (&[copy], SameMember { must_stop: false }),
            (&[copy, delayed], SameMember { must_stop: false }),
            (&[copy, delayed, lower_process], SameMember { must_stop: true }),
            (&[copy, older], SameMember { must_stop: true }),
            (&[copy, older, same_process], SameMember { must_stop: false }),
        ];
        for (row, (changes, expected)) in table.iter().enumerate() {
            let (own, peer) = meeting(changes);
            assert_eq!(own.judge_identity(&peer), *expected, "row {row}");
        }
    }

    #[test]
    fn removals_of_strangers_are_adopted_from_trusted_replicas() {
        let reports: Change = |_, peer| peer.history.former = [(OWN, true), (WITNESS, true), (7, true)].into();
        let table: &[(&[Change], &[NodeId])] = &[
            (&[reports], &[7]),
            (&[reports, NO_STATE], &[7, WITNESS]),
            (&[reports, FROM_WITNESS], &[]),
            (&[reports, REMOVED_NAME], &[]),
        ];
        for (row, (changes, expected)) in table.iter().enumerate() {
            let (own, peer) = meeting(changes);
            assert_eq!(own.credible_removals(&peer), *expected, "row {row}");
        }
    }

    #[test]
    fn history_verdicts() {
        use HistoryVerdict::{Compatible, Forked};
        let fork: Change = |_, peer| peer.history.membership = Some(at(7));
        let minority: Change = |_, peer| peer.history.has_quorum = false;
        let newer_members: Change = |_, peer| peer.history.membership = Some(at(15));
        let removal: Change = |_, peer| {
            peer.history.members.remove(&OWN);
            peer.history.voters.remove(&OWN);
            peer.history.former.insert(OWN, true);
        };
        let removed_id: Change = |own, _| own.history.former = [(PEER, true)].into();
        let before_witness: Change = |own, _| {
            own.history.members.remove(&WITNESS);
            own.history.voters.remove(&WITNESS);
        };
        let nothing = Findings::default;
        let requires =
            |is_durable| Findings { required: Some(RequiredEntry { position: at(20), is_durable }), ..nothing() };
        let stops = || Compatible(Findings { self_was_removed: true, ..nothing() });
        let rejects = || Compatible(Findings { peer_was_removed: true, ..nothing() });
        let table: &[(&[Change], HistoryVerdict)] = &[
            (&[], Compatible(requires(false))),
            (&[FROM_WITNESS], Compatible(nothing())),
            (&[newer_members], Compatible(requires(true))),
            (&[newer_members, NO_STATE], Compatible(requires(false))),
            (&[newer_members, FROM_WITNESS, NO_QUORUM], Compatible(requires(false))),
            (&[fork], Forked { must_stop: true }),
            (&[fork, ON_WITNESS], Forked { must_stop: true }),
            (&[fork, minority], Forked { must_stop: false }),
            (&[fork, FROM_WITNESS], Forked { must_stop: false }),
            (&[fork, REMOVED_NAME], Compatible(nothing())),
            (&[newer_members, removal], stops()),
            (&[newer_members, removal, REMOVED_NAME], Compatible(nothing())),
            (&[newer_members, removal, FROM_WITNESS], Compatible(nothing())),
            (&[newer_members, removal, FROM_WITNESS, NO_STATE], Compatible(nothing())),
            (&[newer_members, removal, FROM_WITNESS, before_witness], stops()),
            (&[newer_members, removal, FROM_WITNESS, before_witness, REMOVED_NAME], rejects()),
            (&[removed_id, REMOVED_NAME], rejects()),
            (&[removed_id, REMOVED_NAME, newer_members], Compatible(nothing())),
        ];
        for (row, (changes, expected)) in table.iter().enumerate() {
            let (own, peer) = meeting(changes);
            assert_eq!(own.judge_history(&peer), *expected, "row {row}");
        }
    }
}
