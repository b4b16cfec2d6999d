//! Proposals without a [`Proposer`]. They share one set of windows.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

use std::sync::{Arc, LazyLock};

use kontiki_api::error::Result;
use kontiki_base::traces::Trace;
use kontiki_limits::Owner;
use kontiki_limits::window::Windows;
use kontiki_raft::Replica;
use kontiki_storage::{Outcome, Transaction};
use tokio::time::Instant;

pub use kontiki_store::*;

pub async fn propose(replica: &Replica, transaction: Transaction, deadline: Instant) -> Result<Outcome> {
    propose_for(Owner::SERVER, replica, transaction, deadline, None).await
}

pub async fn propose_for(
    owner: Owner,
    replica: &Replica,
    transaction: Transaction,
    deadline: Instant,
    trace: Option<Trace>,
) -> Result<Outcome> {
    static WINDOWS: LazyLock<Arc<Windows>> = LazyLock::new(Arc::default);
    Proposer::new(replica.clone(), WINDOWS.clone()).propose_for(owner, transaction, deadline, trace).await
}
