//! Whether this replica's state has diverged from its peers'. `audit` detects this, and the data directory records it.

use std::sync::Arc;

use kontiki_storage::{Revision, codec};
use serde::{Deserialize, Serialize};

use crate::log::{DIVERGENCE, Log};
use crate::model::config::StartError;
use crate::runtime::watch;

/// The difference between this replica's state and the state of most members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    pub revision: Revision,
    pub hash: u64,
    /// The hash of the other members at `revision`.
    pub expected: u64,
}

/// The recorded divergence. Clones share it.
#[derive(Clone)]
pub(crate) struct DivergenceRecord {
    log: Log,
    current: Arc<watch::Sender<Option<Divergence>>>,
}

impl DivergenceRecord {
    pub(crate) fn read(log: &Log) -> Result<DivergenceRecord, StartError> {
        let divergence = log.row(DIVERGENCE, "the recorded divergence")?.flatten();
        Ok(DivergenceRecord { log: log.clone(), current: Arc::new(watch::Sender::new(divergence)) })
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Divergence>> {
        self.current.subscribe()
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.current.borrow().is_some()
    }

    /// Publishes and records the divergence. If it can't be written, it is detected again after a restart.
    pub(crate) async fn set(&self, divergence: Option<Divergence>) {
        if *self.current.borrow() == divergence {
            return;
        }
        // Submitted before the change is published, because receivers may stop this replica.
        let writing = codec::seal(DIVERGENCE, &divergence).map(|row| self.log.put(DIVERGENCE, row));
        self.current.set(divergence);
        let written = match writing {
            Ok(writing) => writing.await,
            Err(error) => Err(std::io::Error::other(error)),
        };
        if let Err(error) = written {
            tracing::warn!(%error, "can't record that the state has diverged");
        }
    }
}
