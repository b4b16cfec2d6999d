//! The leader's automatic steps in a key rotation (`kontiki_pki::rotation::machine` decides): advancing phases, replacing lost keys,
//! updating witnesses, and removing the members that an emergency hasn't *confirmed*, which means kept.
//!
//! Each step depends only on the store, so a new leader continues where the last one stopped.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use kontiki_auth::revocations::is_key_revoked;
use kontiki_pki::inventory::{Kind, first_id};
use kontiki_pki::rotation::machine::automatic::{self, Adoption};
use kontiki_pki::rotation::{Member, Rotation, Slot};
use kontiki_raft::Operation;
use kontiki_storage::{Outcome, Revision, Transaction, View};
use tokio::time::Instant;

use super::cleanup::Cleanup;
use super::witness;
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_operations::keys::{self, revocations, rotation};

/// New keys that no replica has saved for this long were lost with the process that made them.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// The user name recorded in the revocations that the leader writes.
const SERVER: &str = "system:apiserver";

#[derive(Default)]
pub(super) struct Leader {
    /// Since when no reachable replica has had the new key of a slot in the `Trust` phase.
    missing_since: Option<Instant>,
    cleanup: Cleanup,
    witness: witness::Updater,
    /// The revision up to which CertificateSigningRequests have no keys left to admit.
    examined_requests: Revision,
    last_error: String,
}

impl Leader {
    /// Takes the next step. `followed` is the rotation serial that this replica has applied. Returns whether more work is pending.
    pub(super) async fn step(&mut self, server: &Arc<Server>, followed: u64) -> bool {
        if !server.context.replica.is_leader() {
            *self = Leader::default();
            return false;
        }
        self.lead(server, followed).await.unwrap_or_else(|error| {
            let error = format!("{error:#}");
            if self.last_error != error {
                tracing::warn!(error, "failed to advance the key rotation");
                self.last_error = error;
            }
            false
        })
    }

    async fn lead(&mut self, server: &Arc<Server>, followed: u64) -> anyhow::Result<bool> {
        let replica = &server.context.replica;
        let view = server.context.replica.store().view();
        let members = keys::members(replica, &view);
        let Some(current) = keys::try_current(server, &view)? else { return adopt(server, &view, &members).await };
        // A replica that an emergency has cut off must not act, even if it still leads.
        if !members.iter().any(|member| member.id == replica.id() && current.is_confirmed(member)) {
            return Ok(false);
        }
        let admission = revocations::admit_requested(&view, self.examined_requests);
        if admission.writes.is_empty() {
            self.examined_requests = view.revision();
        }
        commit(server, admission).await?;
        // No legitimate client can authenticate while the CA is stolen, so any new tokens and signing requests are the thief's.
        if current.pending().any(|(kind, slot)| kind == Kind::Ca && slot.is_stolen) {
            let writes = rotation::ways_back(&view);
            if !writes.is_empty() {
                return commit(server, Transaction { conditions: vec![], writes }).await.map(|()| true);
            }
        }
        let is_published = server.keys.has_waited(current.slots.get(&Kind::Tokens));
        let next = match self.lost(server, &current, &members) {
            lost if lost.is_empty() => current.advanced(&members, is_published),
            lost => Some(replace_lost(server, &current, lost, &members).await?),
        };
        if let Some(next) = next {
            return commit(server, rotation::write(&view, &next, SERVER)).await.map(|()| true);
        }
        // Contact witnesses only after applying the rotation, so that the connection is verified with the current trust.
        let is_applied = followed >= current.serial;
        if members.iter().any(|member| member.is_witness && !member.is_reachable) {
            // Retry as soon as it returns.
            self.witness = witness::Updater::default();
        }
        let mut outcome = Ok(());
        for member in members
            .iter()
            .filter(|member| member.is_witness && member.is_reachable && current.is_confirmed(member) && is_applied)
        {
            outcome = self
                .witness
                .update(server, &current, member)
                .await
                .with_context(|| format!("the witness {}", member.name));
        }
        for Member { name, .. } in members.iter().filter(|member| !current.is_confirmed(member)) {
            let removal =
                replica.manage(Operation::Remove { name: name.clone() }, store_deadline(&server.context.replica)).await;
            outcome = outcome.and(removal.with_context(|| format!("failed to remove {name}")));
        }
        let is_cleaning =
            self.cleanup.step(server, &members).await.context("failed to delete obsolete internal records")?;
        outcome.map(|()| current.is_emergency() || is_cleaning)
    }

    /// The new keys that no reachable replica has had for [`LOST_AFTER`].
    fn lost(&mut self, server: &Server, current: &Rotation, members: &[Member]) -> Vec<Kind> {
        // A key in this replica's memory isn't lost. If it can't be saved, neither could a replacement.
        let is_here = |slot: &Slot| first_id(&slot.new).is_some_and(|id| server.keys.unsaved.lock().contains_key(&id));
        let unheld = automatic::unheld_slots(current, members).into_iter();
        let lost = Vec::from_iter(unheld.filter(|(_, slot)| !is_here(slot)).map(|(kind, _)| kind));
        if lost.is_empty() {
            self.missing_since = None;
            return lost;
        }
        if self.missing_since.get_or_insert_with(Instant::now).elapsed() < LOST_AFTER {
            return Vec::new();
        }
        self.missing_since = None;
        lost
    }
}

/// Commits a transaction if it has writes. Ignores a conflict, because the conflicting change triggers another step.
pub(super) async fn commit(server: &Server, transaction: Transaction) -> anyhow::Result<()> {
    if !transaction.writes.is_empty()
        && let Outcome::Committed { revision } =
            server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?
    {
        server.context.replica.store().wait_for(revision).await;
    }
    Ok(())
}

/// Generates replacements for lost keys. That is safe, because nothing is signed with a key in the `Trust` phase.
async fn replace_lost(
    server: &Arc<Server>,
    current: &Rotation,
    lost: Vec<Kind>,
    members: &[Member],
) -> anyhow::Result<Rotation> {
    let mut next = current.next();
    for kind in lost {
        tracing::warn!(key = kind.name(), "no reachable replica has the new key: generating another key");
        let is_stolen = current.slots[&kind].is_stolen;
        next.abort(kind, None);
        for successor in rotation::generate(server, &next, vec![kind], is_stolen).await? {
            next.begin(successor, is_stolen, members);
        }
    }
    Ok(next)
}

/// Rebuilds the rotation record from this replica's files, after a restore or a recovery. Keys in the files that the store lists as
/// revoked are replaced immediately, because they would lock out everyone.
async fn adopt(server: &Arc<Server>, view: &View, members: &[Member]) -> anyhow::Result<bool> {
    let in_use = server.keys.in_use.load_full();
    let cluster = server.context.replica.cluster();
    let is_revoked = |text: &str| first_id(text).is_some_and(|id| is_key_revoked(view, &id));
    let Adoption { mut next, revoked } =
        automatic::adopt(&in_use.keyring.rotation, cluster, &in_use.signers, is_revoked);
    if !revoked.is_empty() {
        tracing::error!(keys = ?revoked, "the key files contain keys that the cluster has retired: replacing them");
        for successor in rotation::generate(server, &next, revoked, true).await? {
            next.begin(successor, true, members);
        }
    }
    commit(server, rotation::write_adopted(view, &next, SERVER)).await.map(|()| true)
}
