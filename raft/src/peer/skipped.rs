//! How far the witness has skipped, as far as this replica knows. `skip` has the rules and the messages.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::model::identity::is_witness;
use crate::model::types::{LogId, NodeId, StoredMembership};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// A replica's record of the witness's skips.
#[derive(Default)]
pub(crate) struct Skips(Mutex<SkipState>);

#[derive(Default)]
struct SkipState {
    /// The last membership in the log, which may be uncommitted.
    membership: Arc<StoredMembership>,
    witness: Option<WitnessProgress>,
    /// The learner that this leader is promoting.
    promoting: Option<NodeId>,
}

/// Makes a learner limit the skip point as a voting replica does, until this guard is dropped.
pub(crate) struct PromotionGuard<'a>(&'a Skips);

impl Drop for PromotionGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().promoting = None;
    }
}

#[derive(Default)]
pub(super) struct WitnessProgress {
    id: NodeId,
    /// The highest skip point that was sent.
    pub(super) requested: u64,
    /// The highest skip point that the witness has confirmed.
    pub(super) confirmed: Option<LogId>,
    /// The index after the witness's last entry when it voted. Saves a new leader the search for it.
    pub(super) next_at_vote: Option<u64>,
}

impl Skips {
    pub(crate) fn set_membership(&self, membership: &Arc<StoredMembership>) {
        let witness = membership.nodes().map(|(id, _)| *id).find(|id| is_witness(*id));
        let mut state = self.0.lock();
        state.membership = membership.clone();
        if witness != state.witness.as_ref().map(|witness| witness.id) {
            state.witness = witness.map(|id| WitnessProgress { id, ..WitnessProgress::default() });
        }
    }

    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        self.0.lock().membership.clone()
    }

    pub(crate) fn begin_promotion(&self, learner: NodeId) -> PromotionGuard<'_> {
        self.0.lock().promoting = Some(learner);
        PromotionGuard(self)
    }

    pub(super) fn promoting(&self) -> Option<NodeId> {
        #[cfg(test)]
        if Host::has_bug(Bug::SkipsDuringPromotion) {
            return None;
        }
        self.0.lock().promoting
    }

    pub(super) fn has_witness(&self) -> bool {
        self.0.lock().witness.is_some()
    }

    /// The highest skip point that was sent. `None` if there is no witness.
    pub(super) fn requested(&self) -> Option<u64> {
        self.0.lock().witness.as_ref().map(|witness| witness.requested)
    }

    /// Calls `access` if `id` is the witness.
    pub(super) fn with<T>(&self, id: NodeId, access: impl FnOnce(&mut WitnessProgress) -> T) -> Option<T> {
        self.0.lock().witness.as_mut().filter(|witness| witness.id == id).map(access)
    }

    /// The highest skip point that the member has confirmed.
    pub(crate) fn confirmed(&self, id: NodeId) -> Option<LogId> {
        self.with(id, |witness| witness.confirmed)?
    }

    /// Notes the last entry of a member that was asked for its vote.
    pub(super) fn note_vote(&self, id: NodeId, last: Option<LogId>) {
        self.with(id, |witness| witness.next_at_vote = Some(index_after(last)));
    }
}

pub(super) fn index_after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}
