//! Protects members from memory use that the object budget doesn't count.
//!
//! A member is *exhausted* when its measured memory use is close to its limit. All members hold the same objects, so every
//! replica then restricts writes that add data. The member announces this in the record `_exhausted/<member ID>`, which it deletes
//! when it recovers. The record of an unreachable member is ignored, because that member may never return.
//!
//! A member that is down or far behind can't measure anything. So members with more memory also estimate whether the smallest
//! member could still compile all roles and policies.

use kontiki_api::error::{ApiError, Result};
use kontiki_base::records::internal::decode;
use kontiki_base::user::User;
use kontiki_limits::MemoryLimit;
use kontiki_limits::breakdown::{Breakdown, Part, Shortage};
use kontiki_limits::footprint::{Level, METRICS};
use kontiki_storage::{Transaction, View, Write, level};
use tokio::time::Instant;

use super::ledger::Blame;
use super::reserve::{Writer, ceiling};
use super::{Quota, SmallestMember, bookkeeping, estimate_memory, insufficient_storage, mebibytes};
use crate::Proposer;

/// The table of exhaustion records. Each value is a JSON string that describes the member's memory use.
#[doc(hidden)]
pub const EXHAUSTED: &str = "_exhausted";

/// The API groups whose objects every replica indexes or compiles.
const COMPILED_GROUPS: [&str; 3] =
    [".rbac.authorization.k8s.io", ".admissionregistration.k8s.io", ".flowcontrol.apiserver.k8s.io"];
/// Typical roles and policies take up to this many times their stored size once compiled.
const COMPILED_SIZE_FACTOR: u64 = 14;

/// While a member is exhausted, the history budget is derived from 1/N of the memory limit.
const EXHAUSTED_HISTORY_DIVISOR: u64 = 4;

fn is_compiled(table: &str) -> bool {
    COMPILED_GROUPS.iter().any(|group| table.ends_with(group))
}

/// The stored size of all roles and policies.
fn bytes_to_compile(view: &View) -> u64 {
    view.tables().filter(|table| is_compiled(table)).map(|table| view.size_of(table).1).sum()
}

fn exhaustion_key(member_id: u64) -> String {
    format!("{EXHAUSTED}/{member_id}")
}

impl Quota {
    /// Rejects further roles and policies if a smaller member couldn't compile them. Their compiled form has a budget of its
    /// own, as large as the object budget.
    pub(super) fn check_compiled(&self, user: &User, view: &View, transaction: &Transaction) -> Result<()> {
        let ceiling_of = |write: &Write| {
            let old = view.get(write.key().as_str()).map(|record| &**record);
            ceiling(write, old, false, Writer::of(user), Blame::default())
        };
        let compiled = transaction.writes.iter().filter(|write| is_compiled(write.key().table()));
        let Some(ceiling) = compiled.map(ceiling_of).min() else { return Ok(()) };
        if view.level() < level::KEYS {
            return Ok(());
        }

        let SmallestMember { name: member, limit } = self.smallest.read().clone();
        let bytes = bytes_to_compile(view);
        let has_smaller_peer = limit.0 < self.footprint.reading().limit_bytes;
        if !has_smaller_peer {
            return Ok(());
        }
        let percent_of_budget = 100 * COMPILED_SIZE_FACTOR * bytes / limit.objects();
        if percent_of_budget < ceiling {
            return Ok(());
        }

        let size = mebibytes(bytes);
        let limit = mebibytes(limit.0);
        let message = format!(
            "out of memory for roles and policies: they total {size:.1} MiB, and can take {COMPILED_SIZE_FACTOR} times \
             that on replica {member} with its memory limit of {limit:.0} MiB. Delete some, or restart {member} with a \
             higher memory limit"
        );
        Err(insufficient_storage(message))
    }

    /// Assigns the memory of objects and internal records. Unlike the budget, this credits all savings from sharing.
    #[doc(hidden)]
    pub fn assign_records(&self, view: &View, breakdown: &mut Breakdown) {
        for table in view.tables() {
            let part = if bookkeeping::has_table(table) { Part::InternalRecords } else { Part::Objects };
            let (records, _) = view.size_of(table);
            breakdown.assign(part, estimate_memory(records, view.kept_bytes_of(table)));
        }
    }

    /// Assigns an upper estimate for the compiled form of roles and policies.
    #[doc(hidden)]
    pub fn assign_compiled(&self, view: &View, breakdown: &mut Breakdown) {
        breakdown.assign(Part::Objects, COMPILED_SIZE_FACTOR * bytes_to_compile(view));
    }

    /// The error for a request that would get this replica OOM-killed. `what` names the thing that doesn't fit.
    #[doc(hidden)]
    pub fn no_room(&self, what: &str) -> ApiError {
        let name = self.replica.name();
        let cause = Shortage::current().map(|shortage| format!(". {}", shortage.cause)).unwrap_or_default();
        ApiError::too_many_requests(format!("out of memory: replica {name} has no room for {what}{cause}"))
    }

    /// The memory limit from which the history budget is derived. It is lower while a member is exhausted, because deleted
    /// objects stay in the history, and deleting them would otherwise free nothing.
    pub(super) fn limit_for_history(&self) -> MemoryLimit {
        MemoryLimit(self.limit().0 / if self.exhaustion().is_some() { EXHAUSTED_HISTORY_DIVISOR } else { 1 })
    }

    /// Describes this replica's memory use, with the cause and the advice, if the replica is exhausted.
    fn own_exhaustion(&self) -> Option<String> {
        let reading = self.footprint.reading();
        (reading.level == Level::Exhausted).then(|| format!("{} {}", self.replica.name(), Shortage::explain(reading)))
    }

    /// Describes the memory use of an exhausted member. `None` if there is none, or until the upgrade to [`level::KEYS`].
    pub(super) fn exhaustion(&self) -> Option<String> {
        let description = self.own_exhaustion().or_else(|| self.exhausted_peer.read().clone());
        description.filter(|_| self.replica.store().level() >= level::KEYS)
    }

    /// Reads the peers' exhaustion records, writes or deletes this replica's record, and deletes those of removed members.
    /// Returns whether this replica is exhausted or any record existed.
    #[doc(hidden)]
    pub async fn share_exhaustion(&self, proposer: &Proposer, deadline: Instant) -> Result<bool> {
        let replica = &self.replica;
        let view = self.replica.store().view();
        let own_exhaustion = self.own_exhaustion();
        let (record_count, _) = view.size_of(EXHAUSTED);
        if own_exhaustion.is_none() && record_count == 0 {
            *self.exhausted_peer.write() = None;
            return Ok(false);
        }

        let members = replica.members();
        let problems = replica.problems();
        let is_reachable =
            |name: &str| !problems.iter().any(|problem| problem.member == name && problem.cause == "unreachable");
        let mut peers = members.iter().filter(|info| info.id != replica.id() && is_reachable(&info.member.name));
        let peer_record = peers.find_map(|info| view.get(&exhaustion_key(info.id)));
        // A peer with an unreadable record still counts as exhausted.
        *self.exhausted_peer.write() = peer_record.map(|record| decode(record).unwrap_or_default());

        let own_key = exhaustion_key(replica.id());
        let is_current = |key: &str| {
            if key == own_key {
                own_exhaustion.is_some()
            } else {
                members.iter().any(|info| key == exhaustion_key(info.id))
            }
        };
        let outdated =
            view.scan(&format!("{EXHAUSTED}/")).map(|record| record.key()).filter(|key| !is_current(key.as_str()));
        let mut writes = Vec::from_iter(outdated.map(|key| Write::Delete { key: key.clone() }));
        if let Some(description) = &own_exhaustion
            && members.len() > 1
            && view.kept(&own_key).is_none()
        {
            let value = serde_json::to_vec(description).map_err(ApiError::internal)?.into();
            writes.push(Write::Put { key: own_key.into(), value, revision_at: None, expires_at: None });
        }
        drop(view);

        if !writes.is_empty() && replica.store().level() >= level::KEYS {
            proposer.propose(Transaction { conditions: Vec::new(), writes }, deadline).await?;
        }
        Ok(true)
    }
}

/// Counts a write that is rejected because of exhaustion, and returns its error. Clients retry a 429 by themselves, which is
/// enough if only a burst has taken the memory.
pub(super) fn refusal(exhaustion: &str) -> ApiError {
    METRICS.count("refused_write");
    ApiError::too_many_requests(format!("out of memory: replica {exhaustion}. Run `kontiki status` for details"))
}
