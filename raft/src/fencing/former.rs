//! The members whose removal this replica has applied. Only these are told that they were removed. A membership alone
//! can't tell them from members that joined after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::model::config::StartError;
use crate::model::types::{NodeId, StoredMembership};

const ROW: &[u8] = b"m/former";
/// Earlier ones are forgotten. They are still refused, but are not told why.
const MAX_FORMER_MEMBERS: usize = 256;

/// A handle; clones share the list.
#[derive(Clone)]
pub(crate) struct Former {
    log: Log,
    /// The latest last.
    all: Arc<Mutex<Vec<Removed>>>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Removed {
    id: NodeId,
    name: String,
    was_voter: bool,
}

impl Former {
    pub(crate) fn read(log: &Log) -> Result<Former, StartError> {
        let all = log.row(ROW, "the list of former members")?.unwrap_or_default();
        Ok(Former { log: log.clone(), all: Arc::new(Mutex::new(all)) })
    }

    /// The ids, and whether each was a voter.
    pub(crate) fn ids(&self) -> BTreeMap<NodeId, bool> {
        self.all.lock().iter().map(|removed| (removed.id, removed.was_voter)).collect()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.all.lock().iter().any(|removed| removed.id == node)
    }

    pub(crate) fn had_name(&self, name: &str) -> bool {
        self.all.lock().iter().any(|removed| removed.name == name)
    }

    /// Call before `after` replaces `before` in the state.
    pub(crate) fn note(&self, before: &StoredMembership, after: &StoredMembership) {
        self.change(|all| {
            all.retain(|removed| before.get_node(&removed.id).is_none() && after.get_node(&removed.id).is_none());
            for (&id, member) in before.nodes().filter(|(id, _)| after.get_node(id).is_none()) {
                let was_voter = before.voter_ids().any(|voter| voter == id);
                all.push(Removed { id, name: member.name.clone(), was_voter });
            }
            all.drain(..all.len().saturating_sub(MAX_FORMER_MEMBERS));
        });
    }

    /// The member has returned, in an entry that this replica has yet to apply.
    pub(crate) fn forget(&self, node: NodeId) {
        if self.contains(node) {
            self.change(|all| all.retain(|removed| removed.id != node));
        }
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Removed>)) {
        let mut all = self.all.lock();
        let earlier = all.clone();
        change(&mut all);
        if *all != earlier {
            self.log.note(ROW, &*all);
        }
    }
}
