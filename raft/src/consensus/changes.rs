//! Changes of a replica's role, vote, leader and membership.

use openraft::metrics::RaftServerMetrics;

use super::machine::Raft;
use crate::model::types::TypeConfig;
use crate::runtime::watch::{Receiver, RecvError};

type Server = RaftServerMetrics<TypeConfig>;

/// Like openraft's `server_metrics`, but without the time of the last contact with the leader, which every append changes.
pub(crate) struct Changes {
    metrics: Receiver<Server>,
    seen: Server,
}

impl Changes {
    pub(crate) fn of(raft: &Raft) -> Changes {
        let metrics = raft.server_metrics();
        let seen = metrics.borrow().clone();
        Changes { metrics, seen }
    }

    pub(crate) fn current(&mut self) -> &Server {
        self.seen = self.metrics.borrow_and_update().clone();
        &self.seen
    }

    /// Waits for a difference from the last result of this or of `current`. Fails when Raft has stopped.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        let seen = &self.seen;
        let differs = |now: &Server| Server { last_leader_contact: seen.last_leader_contact, ..now.clone() } != *seen;
        drop(self.metrics.wait_for(differs).await?);
        self.current();
        Ok(())
    }
}
