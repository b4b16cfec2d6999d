//! The members whose removal this replica has applied. Only these are told that they were removed. A membership alone
//! can't tell them from members that joined after it.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_storage::codec;
use parking_lot::Mutex;

use crate::config::StartError;
use crate::log::Log;
use crate::types::{NodeId, StoredMembership};

const ROW: &[u8] = b"m/former";
/// Earlier ones are forgotten. They are still refused, but are not told why.
const MAX_FORMER_MEMBERS: usize = 256;

/// A handle; clones share the list.
#[derive(Clone)]
pub(crate) struct Former {
    log: Log,
    /// Ids and names, the latest last.
    all: Arc<Mutex<Vec<(NodeId, String)>>>,
}

impl Former {
    pub(crate) fn read(log: &Log) -> Result<Former, StartError> {
        let all = log.row(ROW, "the list of former members")?.unwrap_or_default();
        Ok(Former { log: log.clone(), all: Arc::new(Mutex::new(all)) })
    }

    pub(crate) fn ids(&self) -> BTreeSet<NodeId> {
        self.all.lock().iter().map(|(id, _)| *id).collect()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.all.lock().iter().any(|(id, _)| *id == node)
    }

    pub(crate) fn had_name(&self, name: &str) -> bool {
        self.all.lock().iter().any(|(_, former)| former == name)
    }

    /// Call before `after` replaces `before` in the state.
    pub(crate) fn note(&self, before: &StoredMembership, after: &StoredMembership) {
        let mut all = self.all.lock();
        let earlier = all.clone();
        all.retain(|(id, _)| before.get_node(id).is_none() && after.get_node(id).is_none());
        let removed = before.nodes().filter(|(id, _)| after.get_node(id).is_none());
        all.extend(removed.map(|(id, member)| (*id, member.name.clone())));
        let surplus = all.len().saturating_sub(MAX_FORMER_MEMBERS);
        all.drain(..surplus);
        if *all == earlier {
            return;
        }
        match codec::seal(ROW, &*all) {
            // Nobody waits for the result. A failure to write also fails the next entry.
            Ok(row) => drop(self.log.put(ROW, row)),
            Err(error) => tracing::warn!(%error, "can't store the list of former members"),
        }
    }
}
