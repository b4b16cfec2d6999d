//! Keeps a replica that has just started from winning through a witness that may have slept.
//!
//! A drive that ignores flushes loses its last writes in a power cut. A witness that is awake has those entries, and rejects
//! the replica. One that slept doesn't. So the replica's log is *in doubt* until it has compared it with the others.
//!
//! # Invariants
//!
//! - While its log is in doubt, a replica helps no log to win through the witness that may be older than another replica's.
//!   Elections among the replicas don't wait, and favor the longer log.
//! - After `Sleep::boot_wait`, of which the last quarter must pass with a connection to the witness, it asks once more and
//!   then disregards replicas that don't answer. It never disregards one that does, whether directly or through the witness.
//! - The doubt ends once the log is as new as those of all other replicas, or as that of a replica that leads. It never
//!   returns while the process runs.
//! - A replica that was committing with the witness when it stopped has no wait, but still asks once. Its drive may have
//!   lost the withdrawal of that record (`box_with_an_outdated_record_yields_to_a_longer_log`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::route::Route;
use crate::model::identity::is_witness;
use crate::model::link::{GIVE_UP_TIME, PROBE_INTERVAL};
use crate::model::types::{LogId, NodeId};

/// Clones share the state.
#[derive(Clone)]
pub(super) struct BootCheck {
    route: Route,
    has_waited: Arc<AtomicBool>,
    answers: Arc<Mutex<BTreeMap<NodeId, Answers>>>,
}

/// What another replica has answered since this one started.
#[derive(Clone, Copy)]
struct Answers {
    /// Its last entry in the first answer. This replica's drive can't have lost any later one.
    last_entry: Option<LogId>,
    latest_at: Instant,
}

impl BootCheck {
    pub(super) fn new(route: Route) -> BootCheck {
        BootCheck { route, has_waited: Arc::default(), answers: Arc::default() }
    }

    /// Whether this replica and the witness may elect a candidate whose log ends with `last_entry`.
    pub(super) fn permits(&self, last_entry: Option<LogId>) -> bool {
        if !self.route.peers.local().sleep.is_log_in_doubt() {
            return true;
        }
        let has_waited = self.has_waited.load(Ordering::Relaxed);
        let is_no_obstacle = |id| match self.answers.lock().get(&id) {
            Some(answers) if last_entry >= answers.last_entry => true,
            Some(answers) => has_waited && answers.latest_at.elapsed() > GIVE_UP_TIME,
            None => has_waited,
        };
        self.other_replicas().is_some_and(|others| others.into_iter().all(is_no_obstacle))
    }

    /// Compares logs until the doubt has ended.
    pub(super) async fn run(&self) {
        tokio::select! {
            biased;
            () = self.compare_logs() => {}
            never = self.keep_asking_witness() => match never {},
        }
    }

    async fn compare_logs(&self) {
        let peers = &self.route.peers;
        let local = peers.local();
        while local.sleep.is_log_in_doubt() {
            if let Some(others) = self.other_replicas() {
                join_all(others.iter().map(async |id| self.note(*id, peers.last_entry_of(*id).await))).await;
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

    /// The switch between the replicas may not survive the power cut, while both reach the witness.
    async fn keep_asking_witness(&self) -> Infallible {
        let peers = &self.route.peers;
        let local = peers.local();
        let wait = local.sleep.boot_wait();
        let mut waits_until = Instant::now() + wait;
        loop {
            let witness = local.sleep.sleeper();
            // When the uplink returns, the other replica needs time to reach the witness too.
            if witness.is_some_and(|id| !peers.has_connection(id)) {
                self.has_waited.store(false, Ordering::Relaxed);
                waits_until = waits_until.max(Instant::now() + wait / 4);
            }
            let can_ask = witness.is_none_or(|id| peers.is_connected(id));
            let Some(others) = self.other_replicas().filter(|_| can_ask) else {
                sleep(local.measurements.floors.heartbeat).await;
                continue;
            };
            let is_wait_over = Instant::now() >= waits_until;
            join_all(others.iter().map(async |id| self.note(*id, peers.last_entry_through_witness(*id).await))).await;
            self.has_waited.store(is_wait_over, Ordering::Relaxed);
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// The other voting replicas. `None` until Raft has reported the membership.
    fn other_replicas(&self) -> Option<Vec<NodeId>> {
        let members = self.route.raft.server_metrics().borrow_watched().membership_config.clone();
        let own = self.route.peers.local().hello.node;
        let others = members.voter_ids().filter(|id| *id != own && !is_witness(*id));
        members.log_id().is_some().then(|| others.collect())
    }

    fn note(&self, id: NodeId, answer: Option<Option<LogId>>) {
        let Some(last_entry) = answer else { return };
        let latest_at = Instant::now();
        self.answers.lock().entry(id).or_insert(Answers { last_entry, latest_at }).latest_at = latest_at;
    }

    fn has_log_of(&self, id: NodeId) -> bool {
        let answers = self.answers.lock().get(&id).copied();
        answers.is_some_and(|answers| self.route.log.last() >= answers.last_entry)
    }
}
