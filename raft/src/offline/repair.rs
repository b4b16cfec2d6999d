//! Repairs a corrupt or missing state when a replica starts. Its log and vote are intact, so it remains a member, and
//! other replicas have what it lacks.
//!
//! The state of another replica fits if it contains every entry that was purged from the log. Otherwise this replica
//! could lead with a complete log, but without the data. Until a peer has such a state, this replica doesn't take part.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use kontiki_storage::Store;
use openraft::storage::RaftLogStorage;
use tokio::time::{Instant, sleep};

use crate::log::{Log, MEMBERS};
use crate::model::config::StartError;
use crate::model::format::decode_membership;
use crate::model::link::Wait;
use crate::model::types::{LogId, NodeId, StoredMembership, Vote};
use crate::peer::Peers;
use crate::peer::health::Lane;
use crate::peer::receive::{Failure, receive};
use crate::runtime::host;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// How long to wait before all peers are asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between messages that no peer has the state.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The last applied membership, from its copy in the log database.
fn members(log: &Log) -> Result<StoredMembership, StartError> {
    const WHAT: &str = "the recorded members";
    let encoded: Bytes = log.row(MEMBERS, WHAT)?.unwrap_or_default();
    decode_membership(&encoded).map_err(|error| StartError::unreadable(log.path(), WHAT, error))
}

/// Fills an empty or outdated `store` from a peer, or leaves that to the replay of a complete log. Returns `damage` as
/// the error if neither is possible.
pub(crate) async fn repair(damage: StartError, log: &Log, store: &Store, peers: &Peers) -> Result<(), StartError> {
    if let Some(purged) = log.purged() {
        let members = members(log)?;
        peers.update(members.nodes());
        if peers.replicas().is_empty() {
            return Err(damage);
        }
        tracing::error!(error = %damage, "the state is corrupt; fetching it from another replica");
        #[cfg(test)]
        if Host::has_bug(Bug::SkipsRepair) {
            return Ok(());
        }
        fetch(purged, store, peers).await?;
    } else {
        tracing::error!(error = %damage, "the state is corrupt; replaying the log, which is complete");
    }

    let adopted = store.clone();
    let revision = store.applied_revision();
    let adopted = host::blocking(move || adopted.adopt()).await.map_err(|error| StartError::Thread(error.into()))?;
    adopted.map_err(|error| StartError::Raft(error.to_string()))?;
    tracing::info!(revision, "the corrupt state was replaced");
    Ok(())
}

/// Installs the state of the first peer that has applied the entry `purged`.
async fn fetch(purged: u64, store: &Store, peers: &Peers) -> Result<(), StartError> {
    let mut staged = store.stage();
    let mut logged: Option<Instant> = None;
    loop {
        let mut errors = Vec::new();
        for id in peers.replicas() {
            let error = match unless_dead(peers, id, peers.fetch_state(id, &staged.basis(), purged)).await {
                Err(error) => error.to_string(),
                Ok(mut frames) => match unless_dead(peers, id, receive(staged, &mut frames, || true)).await {
                    Ok(ready) if ready.position().index >= purged => {
                        // Meet again, because the terms from an earlier meeting may end before this state.
                        peers.meet(id, true).await;
                        peers.local().terms.inherit(id, ready.position());
                        let store = store.clone();
                        let installed = host::blocking(move || store.install(ready)).await;
                        let installed = installed.map_err(|error| StartError::Thread(error.into()))?;
                        return installed.map_err(|error| StartError::Raft(error.to_string()));
                    }
                    Ok(_) => {
                        staged = store.stage();
                        "its state is too old".into()
                    }
                    Err(Failure::Interrupted(rest, error)) => {
                        staged = *rest;
                        error.to_string()
                    }
                    Err(Failure::Unusable(error)) => {
                        staged = store.stage();
                        error.to_string()
                    }
                    Err(Failure::NoSpace) => return Err(StartError::Thread(io::ErrorKind::StorageFull.into())),
                    Err(Failure::Stopped(error)) => return Err(StartError::Thread(error.into())),
                },
            };
            errors.push(format!("{}: {error}", peers.name_of(id)));
        }
        // The replicas that this one remembers may have been replaced.
        peers.discover().await;
        peers.local().check_exclusion().await?;
        if logged.is_none_or(|at| at.elapsed() >= WAITING_LOG_INTERVAL) {
            tracing::warn!(
                errors = errors.join("; "),
                "no other replica provides the state; retrying. If all members have moved or were replaced, give this \
                 replica the address of a current one with --peer-hint"
            );
            logged = Some(Instant::now());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Awaits a step of a transfer, which fails if its connection is replaced. No probes do that during a repair.
async fn unless_dead<T>(peers: &Peers, id: NodeId, step: impl Future<Output = T>) -> T {
    peers.replacing_if_silent(id, Lane::Bulk, Wait::Replication, step).await
}

/// Makes the log continue after the state. After a repair, the log may end before the state, or have other entries in
/// its place. These were never committed, because the state contains only committed entries.
pub(crate) async fn align(log: &mut Log, applied: LogId) -> io::Result<()> {
    let own = log.read(applied.index, applied.index + 1, usize::MAX)?.first().map(|entry| entry.log_id);
    if log.purged() >= Some(applied.index) || own == Some(applied) {
        return Ok(());
    }
    // The vote must not be older than the last entry, so vote as if that entry's leader had sent it.
    if log.vote().is_none_or(|vote| vote.leader_id < applied.leader_id) {
        log.save_vote(&Vote { leader_id: applied.leader_id, committed: true }).await?;
    }
    log.truncate_after(Some(applied)).await?;
    log.checkpointed(applied.index);
    log.purge(applied).await
}
