//! A replica's side of the link to a witness with the sleep option (`model::sleep`). It runs two tests:
//!
//! | test | when | what it does |
//! |---|---|---|
//! | keepalive | every 25 s, and when the mode changes | reports the mode, tests both connections, and lets the witness skip |
//! | rehearsal | hourly during sleep, and when the link changes | tests large packets, callback, fsync and speed, and wakes the witness |
//!
//! Their results are the `evidence` of whether the witness could take part in a failover. `on_request` reports it.

mod evidence;
mod on_request;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::evidence::Evidence;
use self::on_request::Contact;
use crate::consensus::route::Route;
use crate::model::identity::is_witness;
use crate::model::link::{PROBE_INTERVAL, Wait};
use crate::model::sleep::{Mode, SETTLE_TIME, WakeCause, WitnessReadiness};
use crate::model::types::NodeId;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// Clones share the state.
#[derive(Clone)]
pub(crate) struct Uplink {
    route: Route,
    evidence: Arc<Mutex<Evidence>>,
    /// What the witness said in its last answer to a keepalive.
    witness_had_sleep_option: Arc<AtomicBool>,
    /// Locked during a contact.
    last_contact: Arc<tokio::sync::Mutex<Option<Contact>>>,
}

impl Uplink {
    pub(crate) fn new(route: Route) -> Uplink {
        Uplink {
            route,
            evidence: Arc::default(),
            witness_had_sleep_option: Arc::default(),
            last_contact: Arc::default(),
        }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.keep_sending_keepalives(), self.keep_rehearsing());
    }

    /// The witness, unless it is known to be too old for keepalives and checks.
    fn witness(&self) -> Option<NodeId> {
        let peers = &self.route.peers;
        peers.ids().into_iter().find(|id| is_witness(*id) && !peers.predates_sleep(*id))
    }

    /// The witness, if it is known to understand keepalives.
    fn known_witness(&self) -> Option<NodeId> {
        let peers = &self.route.peers;
        self.witness()
            .filter(|witness| peers.local().sleep.sleeper() == Some(*witness) || peers.has_connection(*witness))
    }

    /// A new mode is reported at once, even if a keepalive with the old one is still unanswered.
    async fn keep_sending_keepalives(&self) {
        let mut modes = self.route.peers.local().sleep.subscribe();
        loop {
            let mode = *modes.borrow_and_update();
            tokio::select! {
                biased;
                _ = modes.changed() => {}
                () = self.keep_reporting(mode) => {}
            }
        }
    }

    /// Sends a keepalive now, and whenever another one is due. Never returns.
    async fn keep_reporting(&self, mode: Mode) {
        let mut is_first = true;
        loop {
            if let Some(witness) = self.known_witness()
                && (is_first || self.is_keepalive_due(witness, mode))
            {
                self.keepalive(witness, Wait::IdleReplacement).await;
            }
            is_first = false;
            self.route.peers.local().tick(PROBE_INTERVAL).await;
        }
    }

    fn is_keepalive_due(&self, witness: NodeId, mode: Mode) -> bool {
        let peers = &self.route.peers;
        let sleep_state = &peers.local().sleep;
        let evidence = self.evidence.lock();
        // A restarted witness has forgotten the mode, and may have gained or lost the option.
        let last = evidence.keepalive.as_ref().filter(|last| last.process == peers.process_of(witness));
        let Some(last) = last else { return true };
        let has_failed = last.problem.is_some();

        if !sleep_state.is_enabled() {
            // A joining replica replays memberships from before the witness joined. `upkeep::sleep` then takes the witness for
            // removed, and clears the option. Only another keepalive restores it.
            let has_forgotten_option = self.witness_had_sleep_option.load(Ordering::Relaxed);
            #[cfg(test)]
            let has_forgotten_option = has_forgotten_option && !Host::has_bug(Bug::ForgetsSleepOption);
            return has_failed || has_forgotten_option;
        }

        let is_time = evidence.is_time_for_keepalive(sleep_state.periods);
        // Test: `readiness_ends_when_the_witness_stops`.
        let has_just_disconnected = !has_failed && !peers.has_connection(witness);
        match mode {
            Mode::Asleep => is_time || has_just_disconnected,
            // Writes may be waiting, so there is no backoff.
            Mode::Awake => is_time || has_failed,
            // Each one keeps the leader awake, if there is one.
            Mode::Leaderless => true,
        }
    }

    /// Sends a keepalive, records the result, and returns whether the witness passed.
    async fn keepalive(&self, witness: NodeId, patience: Wait) -> bool {
        // Read first: the witness may restart right after its answer.
        let process = self.route.peers.process_of(witness);
        let result = self.exchange_keepalive(witness, patience).await;
        let has_passed = result.is_ok();
        self.record(|evidence| evidence.record_keepalive(process, result));
        has_passed
    }

    /// Reports the mode. If the witness has the sleep option, also tests the connection for entries and lets it skip. Returns the
    /// round trip only while the witness sleeps, because entries may delay it otherwise.
    async fn exchange_keepalive(&self, witness: NodeId, patience: Wait) -> Result<Option<Duration>, String> {
        let peers = &self.route.peers;
        let sleep_state = &peers.local().sleep;
        let control_round_trip = peers.send_keepalive(witness, patience).await?;
        self.witness_had_sleep_option.store(sleep_state.is_enabled(), Ordering::Relaxed);
        if !sleep_state.is_enabled() {
            return Ok(None);
        }

        let bulk_round_trip = peers.check_takes_entries(witness, patience).await?;
        if self.leads() && sleep_state.is_asleep() {
            self.skip(witness, patience).await?;
        }
        // The shorter one counts, because the first may wake an idle modem, and either may lose a packet.
        Ok(bulk_round_trip.map(|bulk_round_trip| bulk_round_trip.min(control_round_trip)))
    }

    /// On the leader, moves a sleeping witness's log forward, so that it rejects a replica whose disk was rolled back to
    /// before this point.
    async fn skip(&self, witness: NodeId, patience: Wait) -> Result<(), String> {
        let Route { log, peers, .. } = &self.route;
        let local = peers.local();
        let vote = log.vote().filter(|vote| vote.committed && vote.leader_id.node_id == local.hello.node);
        let Some((vote, point)) = vote.zip(local.skip_point(witness)) else {
            // A witness that can't skip needs the entries.
            local.sleep.wake(WakeCause::Operation, SETTLE_TIME);
            return Ok(());
        };
        let name = peers.name_of(witness);
        match peers.skip_in_keepalive(witness, vote, point, patience).await {
            Ok(answer) if answer == vote => Ok(()),
            Ok(_) => {
                // The witness would reject this leader's entries. Raft learns that from the next heartbeat.
                local.sleep.wake(WakeCause::Election, SETTLE_TIME);
                Err(format!("{name} has voted in a later election"))
            }
            Err(error) => Err(format!("{name} doesn't store the log position: {error}")),
        }
    }

    async fn keep_rehearsing(&self) {
        let peers = &self.route.peers;
        let sleep_state = &peers.local().sleep;
        let mut modes = sleep_state.subscribe();
        loop {
            // A witness that is awake proves itself all the time.
            drop(modes.wait_for(|mode| *mode == Mode::Asleep).await);
            peers.local().tick(PROBE_INTERVAL).await;
            let Some(witness) = sleep_state.sleeper().filter(|_| sleep_state.is_asleep()) else { continue };

            let is_due = self.evidence.lock().is_rehearsal_due(peers.process_of(witness), sleep_state.periods);
            if is_due {
                self.rehearse(witness).await;
            }
        }
    }

    async fn rehearse(&self, witness: NodeId) {
        let peers = &self.route.peers;
        // Read first: a witness that restarts halfway through needs another rehearsal.
        let process = peers.process_of(witness);
        self.evidence.lock().begin_rehearsal();
        let result = match peers.check_uplink(witness).await {
            Ok(()) => self.catch_up(witness, WakeCause::Rehearsal).await,
            failed => failed,
        };
        self.record(|evidence| evidence.record_rehearsal(process, result));
    }

    /// On the leader, keeps the witness awake until it has answered a heartbeat and has the entries that exist now. It
    /// stays awake no longer than that, because every write crosses the uplink meanwhile.
    async fn catch_up(&self, witness: NodeId, cause: WakeCause) -> Result<(), String> {
        let Route { raft, log, peers, .. } = &self.route;
        let local = peers.local();
        let heartbeat = local.measurements.floors.heartbeat;
        let began = Instant::now();
        let last = log.last();
        let has_caught_up = || {
            let matching = raft.metrics().borrow_watched().replication.as_ref().and_then(|all| *all.get(&witness)?);
            matching >= last && local.measurements.acknowledged_since(began).contains(&witness)
        };
        while self.leads() && !has_caught_up() {
            if began.elapsed() >= local.measurements.limit(witness, Wait::CatchUp) {
                return Err(format!("{} answers, but takes log entries late or not at all", peers.name_of(witness)));
            }
            local.sleep.wake(cause, 3 * heartbeat);
            sleep(heartbeat).await;
        }
        Ok(())
    }

    fn leads(&self) -> bool {
        self.route.leadership.borrow().is_leader
    }

    /// Changes the evidence, and logs a change of the readiness.
    fn record(&self, change: impl FnOnce(&mut Evidence)) {
        let problem = || self.readiness()?.problem;
        let before = problem();
        change(&mut self.evidence.lock());
        match (before, problem()) {
            (None, Some(problem)) => tracing::warn!(problem, "the witness is not ready for a failover"),
            (Some(_), None) => tracing::info!("the witness is ready for a failover again"),
            _ => {}
        }
    }

    /// What the evidence says. `None` without the sleep option, or before the first keepalive.
    pub(crate) fn readiness(&self) -> Option<WitnessReadiness> {
        let peers = &self.route.peers;
        let sleep_state = &peers.local().sleep;
        let name = peers.name_of(sleep_state.sleeper()?);
        #[cfg(test)]
        if Host::has_bug(Bug::TrustsSilentWitness) {
            return Some(WitnessReadiness { age: Duration::ZERO, problem: None });
        }
        self.evidence.lock().readiness(&name, sleep_state.periods)
    }

    pub(crate) fn keepalive_age(&self) -> Option<Duration> {
        Some(self.evidence.lock().keepalive.as_ref()?.age())
    }

    /// Answers a request to wake the witness. It comes from the witness when a replica misses its leader, or from a
    /// follower that is about to stop.
    pub(crate) async fn wake_for(&self, caller: NodeId) {
        let local = self.route.peers.local();
        let Some(witness) = local.sleep.sleeper().filter(|_| self.leads()) else { return };
        if caller == witness {
            return local.sleep.wake(WakeCause::Election, SETTLE_TIME + local.measurements.round_trip(witness));
        }
        if self.readiness().is_some_and(|readiness| readiness.problem.is_none())
            && let Err(problem) = self.catch_up(witness, WakeCause::Operation).await
        {
            tracing::warn!(problem, "a replica is stopping before the witness has caught up");
        }
        local.sleep.wake(WakeCause::Operation, SETTLE_TIME);
    }

    /// Has the leader wake the witness before this follower stops, so that no write waits for the wake.
    pub(crate) async fn prepare_to_stop(&self) {
        let peers = &self.route.peers;
        let local = peers.local();
        let leader = local.detector.leader().filter(|leader| !is_witness(*leader) && peers.is_connected(*leader));
        if let Some(leader) = leader.filter(|_| local.sleep.is_enabled() && !local.is_witness()) {
            peers.ask_to_wake(leader).await;
        }
    }
}
