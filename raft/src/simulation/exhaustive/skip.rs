//! Skipping: the witness can always catch up every voting replica, whenever the leader dies.
//!
//! The model uses the real `peer::skip::skip_index`. Replica 0 leads, replica 1 follows, and replica 2 is a learner that
//! may be promoted. Each log is a prefix of the leader's, so it is just a length; `leadership` covers conflicting logs.
//! The uplink carries one entry at a time, and delays or loses a skip. Sleep is the absence of these steps.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use kontiki_storage::level;
use stateright::{Checker, Model, Property};

use super::{assert_violates, explore, log_ending_at};
use crate::consensus::rules;
use crate::model::identity::witness_id;
use crate::model::types::NodeId;
use crate::peer::skip::{SkipFacts, skip_index};

const MAX_ENTRIES: u64 = 3;
const REPLICAS: [usize; 3] = [0, 1, 2];
const LEARNER: usize = 2;

const COMMITTED: &str = "the witness skips only committed entries";
const COMPLETE: &str = "the witness has purged nothing that a voting replica lacks after a power cut";
const COMPATIBLE: &str = "an earlier release is sent no skip";
const FENCED: &str = "the witness forms no quorum with a disk image from before its last skip";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    OneEntryTooFar,
    /// A leader's entries can be committed before it has fsynced them.
    TrustsOwnDisk,
    SkipsUncommittedEntries,
    SkipsWhileVotersChange,
    PromotesLaggingLearner,
    /// The learner doesn't limit skips between its approval and the new membership.
    SkipsDuringPromotion,
    IgnoresFeatureLevel,
    /// A witness that has the skip point already purges nothing. After a sleep, it would hand over an incomplete log.
    KeepsSkippedEntries,
    /// A witness campaigns with the vote of a replica that it can't catch up.
    LeadsStrandedReplica,
}

struct Skipping(Option<Flaw>);

#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
struct State {
    last: u64,
    committed: u64,
    fsynced: [u64; 3],
    /// What the leader knows of `fsynced`.
    acknowledged: [u64; 3],
    /// Whether the leader has decided to promote the learner. It appends the new membership later.
    is_learner_approved: bool,
    /// The index of the joint configuration that promotes the learner, and that of the final one. They are equal if the
    /// voters change in one step, as `consensus::membership` does it.
    joint_at: Option<u64>,
    promoted_at: Option<u64>,
    is_upgraded: bool,
    /// The highest skip point that was sent, the one in transit, and the last one that arrived.
    requested: u64,
    in_transit: Option<u64>,
    skipped: u64,
    witness_purged: u64,
    witness_last: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Write,
    ApproveLearner,
    ChangeVoters { is_joint: bool },
    Fsync(usize),
    Acknowledge(usize),
    AppendToWitness,
    Commit,
    SendSkip,
    DeliverSkip,
    Upgrade,
}

impl State {
    fn has_quorum_for(&self, index: u64) -> bool {
        let copies =
            |replicas: &[u64]| replicas.iter().chain([&self.witness_last]).filter(|last| **last >= index).count();
        let old_agree = self.promoted_at.is_some() || copies(&self.acknowledged[..LEARNER]) >= 2;
        let new_agree = self.joint_at.is_none() || copies(&self.acknowledged) >= 3;
        old_agree && new_agree
    }
}

impl Skipping {
    fn has(&self, flaw: Flaw) -> bool {
        self.0 == Some(flaw)
    }

    /// Whether the witness and a replica whose log ends at `image` elect either of them.
    fn elects_with(&self, state: &State, image: u64) -> bool {
        static WITNESS: LazyLock<NodeId> = LazyLock::new(|| witness_id("w", 0));
        let [image, purged, last] = [image, state.witness_purged, state.witness_last].map(log_ending_at);
        let can_catch_up = rules::can_catch_up(*WITNESS, purged, image) || self.has(Flaw::LeadsStrandedReplica);
        rules::agrees(image, last, true, false) || rules::counts_agreement(*WITNESS, last, image) && can_catch_up
    }

    fn skip_point(&self, state: &State) -> Option<u64> {
        let applied = |index: Option<u64>| index.filter(|index| *index <= state.committed);
        let is_promoted = applied(state.promoted_at).is_some();
        let is_promoting =
            state.is_learner_approved && state.joint_at.is_none() && !self.has(Flaw::SkipsDuringPromotion);
        let mut known = state.acknowledged.map(|index| index + u64::from(self.has(Flaw::OneEntryTooFar)));
        if self.has(Flaw::TrustsOwnDisk) {
            known[0] = state.last;
        }
        skip_index(&SkipFacts {
            level: if state.is_upgraded || self.has(Flaw::IgnoresFeatureLevel) {
                level::SKIPS
            } else {
                level::SKIPS - 1
            },
            applied: if self.has(Flaw::SkipsUncommittedEntries) { state.last } else { state.committed },
            membership_index: applied(state.promoted_at).or(applied(state.joint_at)).unwrap_or(0),
            replicas: if is_promoted || is_promoting { BTreeSet::from([0, 1, 2]) } else { BTreeSet::from([0, 1]) },
            are_voters_changing: state.joint_at.is_some() && !is_promoted && !self.has(Flaw::SkipsWhileVotersChange),
            fsynced: (0..).zip(known).collect(),
        })
    }
}

impl Model for Skipping {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.last < MAX_ENTRIES {
            actions.extend([
                Action::Write,
                Action::ApproveLearner,
                Action::ChangeVoters { is_joint: true },
                Action::ChangeVoters { is_joint: false },
            ]);
        }
        actions.extend(REPLICAS.into_iter().flat_map(|at| [Action::Fsync(at), Action::Acknowledge(at)]));
        actions.extend([
            Action::AppendToWitness,
            Action::Commit,
            Action::SendSkip,
            Action::DeliverSkip,
            Action::Upgrade,
        ]);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Write => state.last += 1,
            Action::ApproveLearner => {
                state.is_learner_approved |=
                    state.acknowledged[LEARNER] >= state.requested || self.has(Flaw::PromotesLaggingLearner);
            }
            Action::ChangeVoters { is_joint } => {
                state.last += 1;
                match (state.joint_at, state.promoted_at) {
                    (None, _) if state.is_learner_approved => {
                        state.joint_at = Some(state.last);
                        state.promoted_at = state.joint_at.filter(|_| !is_joint);
                    }
                    (Some(joint), None) if joint <= state.committed => state.promoted_at = Some(state.last),
                    _ => return None,
                }
            }
            // The next fsync waits for the acknowledgment, which keeps the model small.
            Action::Fsync(at) => state.fsynced[at] = state.last.min(state.acknowledged[at] + 1),
            Action::Acknowledge(at) => state.acknowledged[at] = state.fsynced[at],
            Action::AppendToWitness => state.witness_last = state.last.min(state.witness_last + 1),
            Action::Commit => state.committed += u64::from(state.has_quorum_for(state.committed + 1)),
            Action::SendSkip => {
                let point = self.skip_point(before).filter(|point| *point > 0)?;
                state.requested = state.requested.max(point);
                state.in_transit = Some(point);
            }
            Action::DeliverSkip => {
                state.skipped = state.in_transit.take()?;
                if state.skipped > state.witness_last || !self.has(Flaw::KeepsSkippedEntries) {
                    state.witness_purged = state.witness_purged.max(state.skipped);
                }
                state.witness_last = state.witness_last.max(state.skipped);
            }
            Action::Upgrade => state.is_upgraded = true,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Skipping>> {
        vec![
            Property::always(COMMITTED, |_, state: &State| state.skipped <= state.committed),
            Property::always(COMPLETE, |_, state: &State| {
                let voters = if state.joint_at.is_some() { &state.fsynced[..] } else { &state.fsynced[..LEARNER] };
                voters.iter().all(|fsynced| *fsynced >= state.witness_purged)
            }),
            Property::always(COMPATIBLE, |_, state: &State| state.is_upgraded || state.in_transit.is_none()),
            Property::always(FENCED, |model: &Skipping, state: &State| {
                (0..state.skipped).all(|image| !model.elects_with(state, image))
            }),
            Property::always("what all replicas have needn't cross the uplink", |model: &Skipping, state: &State| {
                let is_settled =
                    state.committed == state.last && state.joint_at.is_some() == state.promoted_at.is_some();
                let is_replicated = state.acknowledged == [state.last; 3];
                !(state.is_upgraded && is_settled && is_replicated) || model.skip_point(state) == Some(state.last)
            }),
            Property::sometimes("the witness skips a promotion", |_, state: &State| {
                state.promoted_at.is_some() && state.in_transit >= state.promoted_at && state.witness_last == 0
            }),
        ]
    }
}

#[test]
fn skips_strand_no_replica() {
    explore(Skipping(None)).assert_properties();
}

#[test]
fn planted_flaws_break_skipping() {
    for (flaw, property) in [
        (Flaw::OneEntryTooFar, COMPLETE),
        (Flaw::TrustsOwnDisk, COMPLETE),
        (Flaw::SkipsUncommittedEntries, COMMITTED),
        (Flaw::SkipsWhileVotersChange, COMPLETE),
        (Flaw::PromotesLaggingLearner, COMPLETE),
        (Flaw::SkipsDuringPromotion, COMPLETE),
        (Flaw::IgnoresFeatureLevel, COMPATIBLE),
        (Flaw::KeepsSkippedEntries, FENCED),
        (Flaw::LeadsStrandedReplica, FENCED),
    ] {
        assert_violates(Skipping(Some(flaw)), property, flaw);
    }
}
