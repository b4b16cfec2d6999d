//! Keeps a replica that has just started from winning through a witness that may have slept.
//!
//! A drive that ignores flushes loses its last writes in a power cut. A witness that is awake has those entries, and rejects
//! the replica. One that slept doesn't. So the replica's log is *in doubt* until it has compared it with the others.
//!
//! # Invariants
//!
//! - While its log is in doubt, a replica neither counts the witness's pre-vote nor grants it one. Elections among the
//!   replicas don't wait, and favor the longer log.
//! - After `Periods::boot_wait`, it disregards replicas that don't answer. It never disregards one that does.
//! - The doubt ends once the log is as new as those of all other replicas, or as that of a replica that leads. It never
//!   returns while the process runs.
//! - A replica that depended on the witness when it stopped starts without doubt (`peer::sleep`).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::route::Route;
use crate::model::identity::is_witness;
use crate::model::link::Wait;
use crate::model::types::{LogId, NodeId, Vote};

/// Clones share the state.
#[derive(Clone)]
pub(super) struct BootCheck {
    route: Route,
    waits_until: Instant,
    /// The last entry of each replica that has answered since this one started.
    last_entries: Arc<Mutex<BTreeMap<NodeId, Option<LogId>>>>,
}

impl BootCheck {
    pub(super) fn new(route: Route) -> BootCheck {
        let waits_until = Instant::now() + route.peers.local().sleep.periods.boot_wait;
        BootCheck { route, waits_until, last_entries: Arc::default() }
    }

    pub(super) fn may_rely_on_witness(&self) -> bool {
        let peers = &self.route.peers;
        if !peers.local().sleep.is_log_in_doubt() {
            return true;
        }
        let is_no_obstacle = |id| self.has_log_of(id) || !peers.is_connected(id);
        Instant::now() >= self.waits_until && self.other_replicas().into_iter().flatten().all(is_no_obstacle)
    }

    /// Compares logs until the doubt has ended.
    pub(super) async fn run(&self) {
        let local = self.route.peers.local();
        while local.sleep.is_log_in_doubt() {
            if let Some(others) = self.other_replicas() {
                join_all(others.iter().map(|id| self.ask_for_last_entry(*id))).await;
                // The detector knows only leaders that were active since the start, unlike the stored vote.
                let leader = local.detector.leader();
                let has_log_of_leader = leader.is_some_and(|id| id == local.hello.node || self.has_log_of(id));
                if has_log_of_leader || others.iter().all(|id| self.has_log_of(*id)) {
                    return local.sleep.trust_log();
                }
            }
            sleep(local.measurements.floors.heartbeat).await;
        }
    }

    /// The other voting replicas. `None` until Raft has reported the membership.
    fn other_replicas(&self) -> Option<Vec<NodeId>> {
        let members = self.route.raft.server_metrics().borrow_watched().membership_config.clone();
        let own = self.route.peers.local().hello.node;
        let others = members.voter_ids().filter(|id| *id != own && !is_witness(*id));
        members.log_id().is_some().then(|| others.collect())
    }

    /// A pre-vote changes nothing, and every release answers it with its last entry.
    async fn ask_for_last_entry(&self, id: NodeId) {
        let Route { log, peers, .. } = &self.route;
        if self.last_entries.lock().contains_key(&id) || !peers.is_connected(id) {
            return;
        }
        let local = peers.local();
        let request = VoteRequest::new(Vote::new(0, local.hello.node), log.last());
        let limit = local.measurements.limit(id, Wait::Request);
        if let Ok(Some(answer)) = timeout(limit, peers.pre_vote(id, &request)).await {
            self.last_entries.lock().insert(id, answer.last_log_id);
        }
    }

    fn has_log_of(&self, id: NodeId) -> bool {
        let last_entry = self.last_entries.lock().get(&id).copied();
        last_entry.is_some_and(|last_entry| self.route.log.last() >= last_entry)
    }
}
