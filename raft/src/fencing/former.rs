//! The members whose removal this replica has applied, or has heard of from another replica. Only these are told that
//! they were removed. A membership alone can't tell them from members that joined after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::model::config::StartError;
use crate::model::types::{NodeId, StoredMembership};

const ROW: &[u8] = b"m/former";
/// How many removed members are remembered. Older ones are still rejected, but are not told why.
const MAX_FORMER_MEMBERS: usize = 256;

/// The list of removed members, stored in the log database. Clones share it.
#[derive(Clone)]
pub(crate) struct FormerMembers {
    log: Log,
    /// In the order of their removal.
    members: Arc<Mutex<Vec<RemovedMember>>>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RemovedMember {
    id: NodeId,
    /// Empty if another replica has reported the removal.
    name: String,
    /// False for a reported removal too. It may have happened on the other side of a fork, and must not decide one.
    was_voter: bool,
}

impl FormerMembers {
    pub(crate) fn read(log: &Log) -> Result<FormerMembers, StartError> {
        let members = log.row(ROW, "the list of former members")?.unwrap_or_default();
        Ok(FormerMembers { log: log.clone(), members: Arc::new(Mutex::new(members)) })
    }

    /// The ids, and whether this replica has applied the removal of each as a voter.
    pub(crate) fn ids(&self) -> BTreeMap<NodeId, bool> {
        self.members.lock().iter().map(|removed| (removed.id, removed.was_voter)).collect()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.members.lock().iter().any(|removed| removed.id == node)
    }

    pub(crate) fn had_name(&self, name: &str) -> bool {
        self.members.lock().iter().any(|removed| removed.name == name)
    }

    /// Records the members that a membership change removes. Call this before `after` replaces `before` in the state.
    pub(crate) fn note(&self, before: &StoredMembership, after: &StoredMembership) {
        self.change(|members| {
            members.retain(|removed| before.get_node(&removed.id).is_none() && after.get_node(&removed.id).is_none());
            for (&id, member) in before.nodes().filter(|(id, _)| after.get_node(id).is_none()) {
                let was_voter = before.voter_ids().any(|voter| voter == id);
                members.push(RemovedMember { id, name: member.name.clone(), was_voter });
            }
            members.drain(..members.len().saturating_sub(MAX_FORMER_MEMBERS));
        });
    }

    /// Adds the removals that another replica reports, because a snapshot has no record of them.
    pub(crate) fn learn(&self, reported: impl IntoIterator<Item = NodeId>) {
        self.change(|members| {
            // Their age is unknown, so they count as the oldest and displace no other.
            for id in reported {
                if members.len() < MAX_FORMER_MEMBERS && members.iter().all(|removed| removed.id != id) {
                    members.insert(0, RemovedMember { id, name: String::new(), was_voter: false });
                }
            }
        });
    }

    /// Forgets the removal of a member that has rejoined in an entry that this replica has yet to apply.
    pub(crate) fn forget(&self, node: NodeId) {
        if self.contains(node) {
            self.change(|members| members.retain(|removed| removed.id != node));
        }
    }

    /// Edits the list, and stores it if it has changed.
    fn change(&self, change: impl FnOnce(&mut Vec<RemovedMember>)) {
        let mut members = self.members.lock();
        let earlier = members.clone();
        change(&mut members);
        if *members != earlier {
            self.log.put_in_background(ROW, &*members);
        }
    }
}
