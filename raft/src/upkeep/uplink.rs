//! Sends a replica's keepalives to a sleeping witness, rehearses its wake, and knows from both whether the witness could
//! take part in a failover (`model::sleep`). On request, it also tests the link to a witness that never sleeps.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::consensus::route::Route;
use crate::model::identity::is_witness;
use crate::model::sleep::{Mode, SETTLE_TIME, WakeCause, WitnessReadiness};
use crate::model::types::NodeId;
use crate::peer::health::Lane;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// How often a replica looks for a reason to send a keepalive early. Also the first retry delay.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How late the answer to a keepalive may be before the connections are replaced, which costs about 15 kB.
const IDLE_PATIENCE: Duration = Duration::from_secs(2);
/// The same for the keepalive that wakes the witness, because writes may be waiting.
const WAKE_PATIENCE: Duration = Duration::from_millis(150);
/// How long a ready witness may take to catch up, on a fast link.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a contact may take while an operator waits for it, on a fast link.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another replica may take to report what it knows.
const REPORT_TIMEOUT: Duration = Duration::from_millis(800);
/// How often a retry delay doubles.
const MAX_DOUBLINGS: u32 = 5;

/// A replica's view of its link to the witness. Clones share the state.
#[derive(Clone)]
pub(crate) struct Uplink {
    route: Route,
    findings: Arc<Mutex<Findings>>,
    /// When the last contact on request began. Callers that waited for the lock meanwhile share its result.
    last_contact: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

#[derive(Default)]
struct Findings {
    keepalive: Option<Finding>,
    /// Whether the last answer to a keepalive announced the sleep option.
    has_sleep_option: bool,
    /// Kept apart, because a keepalive can't refute a failed rehearsal.
    rehearsal: Option<Finding>,
    /// What the last contact with a witness without the sleep option found.
    fault_while_awake: Option<String>,
}

/// The result of the last keepalive or rehearsal.
struct Finding {
    at: Instant,
    /// The process of the witness.
    process: Option<u64>,
    problem: Option<String>,
    /// The number of consecutive failures.
    failures: u32,
}

impl Finding {
    fn record(slot: &mut Option<Finding>, process: Option<u64>, result: Result<(), String>) {
        let earlier_failures = slot.as_ref().map_or(0, |last| last.failures);
        let failures = if result.is_ok() { 0 } else { earlier_failures.saturating_add(1) };
        *slot = Some(Finding { at: Instant::now(), process, problem: result.err(), failures });
    }

    /// The time until the next attempt: `interval` after a success, and otherwise a backoff from `first_retry` up to it.
    fn pause(&self, first_retry: Duration, interval: Duration) -> Duration {
        let backoff = |doublings: u32| interval.min(first_retry * (1 << doublings.min(MAX_DOUBLINGS)));
        self.failures.checked_sub(1).map_or(interval, backoff)
    }
}

impl Uplink {
    pub(crate) fn new(route: Route) -> Uplink {
        Uplink { route, findings: Arc::default(), last_contact: Arc::default() }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.keep_alive(), self.keep_rehearsing());
    }

    /// Sends a keepalive whenever the mode changes or one is due.
    async fn keep_alive(&self) {
        let mut modes = self.route.peers.local().sleep.subscribe();
        let mut previous = Mode::Awake;
        loop {
            let mode = *modes.borrow_and_update();
            let is_waking = previous == Mode::Asleep && mode != Mode::Asleep;
            previous = mode;
            // Probes replace the connections of a witness that is awake. They can tell a dead link from a busy one.
            let patience = (mode == Mode::Asleep).then_some(IDLE_PATIENCE);
            let report = async {
                if let Some(witness) = self.witness() {
                    self.keepalive(witness, if is_waking { Some(WAKE_PATIENCE) } else { patience }).await;
                }
                loop {
                    self.route.peers.local().tick(POLL_INTERVAL).await;
                    if let Some(witness) = self.witness().filter(|witness| self.is_keepalive_due(*witness, mode)) {
                        self.keepalive(witness, patience).await;
                    }
                }
            };
            tokio::select! {
                biased;
                _ = modes.changed() => {}
                () = report => {}
            }
        }
    }

    /// The witness, if it is known to understand keepalives.
    fn witness(&self) -> Option<NodeId> {
        let peers = &self.route.peers;
        let witness = peers.ids().into_iter().find(|id| is_witness(*id))?;
        let is_known = peers.local().sleep.sleeper() == Some(witness) || peers.is_connected(witness);
        (is_known && !peers.predates_sleep(witness)).then_some(witness)
    }

    fn is_keepalive_due(&self, witness: NodeId, mode: Mode) -> bool {
        let peers = &self.route.peers;
        let gate = &peers.local().sleep;
        let findings = self.findings.lock();
        // A restarted witness has forgotten the mode, and may have gained or lost the option.
        let last = findings.keepalive.as_ref().filter(|last| last.process == peers.process_of(witness));
        let Some(last) = last else { return true };
        let has_failed = last.problem.is_some();
        let is_time = last.at.elapsed() >= last.pause(POLL_INTERVAL, gate.periods.keepalive);
        // The gate forgets the option while this replica replays a membership from before the witness joined.
        let has_forgotten_option = findings.has_sleep_option;
        #[cfg(test)]
        let has_forgotten_option = has_forgotten_option && !Host::has_bug(Bug::ForgetsSleepOption);
        match mode {
            _ if !gate.is_enabled() => has_failed || has_forgotten_option,
            Mode::Asleep => is_time || (!has_failed && !peers.is_connected(witness)),
            Mode::Awake => is_time || has_failed,
            // Each one keeps the leader awake, if there is one.
            Mode::Leaderless => true,
        }
    }

    /// Sends a keepalive, and returns whether the witness passed it. The leader also moves a sleeping witness's log
    /// forward, so that it rejects a replica whose disk was rolled back to before this point.
    async fn keepalive(&self, witness: NodeId, patience: Option<Duration>) -> bool {
        let peers = &self.route.peers;
        // Read first: the witness may restart right after its answer.
        let process = peers.process_of(witness);
        let exchange = async {
            let has_sleep_option = peers.send_keepalive(witness, patience).await?;
            self.findings.lock().has_sleep_option = has_sleep_option;
            if peers.local().sleep.is_enabled() {
                peers.check_takes_entries(witness, patience).await?;
            }
            if self.leads() && peers.local().sleep.is_asleep() {
                self.skip(witness).await?;
            }
            Ok(())
        };
        let result: Result<(), String> = exchange.await;
        let has_passed = result.is_ok();
        self.update(|findings| Finding::record(&mut findings.keepalive, process, result));
        has_passed
    }

    async fn skip(&self, witness: NodeId) -> Result<(), String> {
        let Route { log, peers, .. } = &self.route;
        let local = peers.local();
        let vote = log.vote().filter(|vote| vote.committed && vote.leader_id.node_id == local.hello.node);
        let Some((vote, point)) = vote.zip(local.skip_point(witness)) else {
            // A witness that can't skip needs the entries.
            local.sleep.wake(WakeCause::Operation, SETTLE_TIME);
            return Ok(());
        };
        let name = peers.name_of(witness);
        match peers.skip(witness, vote, point, Lane::Control).await {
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
        let gate = &self.route.peers.local().sleep;
        let mut modes = gate.subscribe();
        loop {
            // A witness that is awake proves itself all the time.
            drop(modes.wait_for(|mode| *mode == Mode::Asleep).await);
            self.route.peers.local().tick(POLL_INTERVAL).await;
            if let Some(witness) = gate.sleeper().filter(|id| gate.is_asleep() && self.is_rehearsal_due(*id)) {
                self.rehearse(witness).await;
            }
        }
    }

    fn is_rehearsal_due(&self, witness: NodeId) -> bool {
        let peers = &self.route.peers;
        let periods = peers.local().sleep.periods;
        let findings = self.findings.lock();
        let answers = findings.keepalive.as_ref().is_some_and(|last| last.problem.is_none());
        let last = findings.rehearsal.as_ref().filter(|last| last.process == peers.process_of(witness));
        answers && last.is_none_or(|last| last.at.elapsed() >= last.pause(periods.keepalive, periods.rehearsal))
    }

    async fn rehearse(&self, witness: NodeId) {
        let peers = &self.route.peers;
        // Read first: a witness that restarts halfway through needs another rehearsal.
        let process = peers.process_of(witness);
        let result = match peers.check_uplink(witness).await {
            Ok(()) => self.catch_up(witness, WakeCause::Rehearsal).await,
            failed => failed,
        };
        self.update(|findings| Finding::record(&mut findings.rehearsal, process, result));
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
            if began.elapsed() >= CATCH_UP_TIMEOUT + 2 * local.measurements.slack_with(witness) {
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

    /// Changes the findings, and logs a change of the readiness.
    fn update(&self, change: impl FnOnce(&mut Findings)) {
        let problem = || self.readiness()?.problem;
        let before = problem();
        change(&mut self.findings.lock());
        match (before, problem()) {
            (None, Some(problem)) => tracing::warn!(problem, "the witness is not ready for a failover"),
            (Some(_), None) => tracing::info!("the witness is ready for a failover again"),
            _ => {}
        }
    }

    /// The result of the last keepalive and rehearsal. `None` without the sleep option, or before the first keepalive.
    pub(crate) fn readiness(&self) -> Option<WitnessReadiness> {
        self.route.peers.local().sleep.sleeper()?;
        #[cfg(test)]
        if Host::has_bug(Bug::TrustsSilentWitness) {
            return Some(WitnessReadiness { age: Duration::ZERO, problem: None });
        }
        let findings = self.findings.lock();
        let keepalive = findings.keepalive.as_ref()?;
        let problem = keepalive.problem.clone().or_else(|| findings.rehearsal.as_ref()?.problem.clone());
        Some(WitnessReadiness { age: keepalive.at.elapsed(), problem })
    }

    /// [`Uplink::readiness`], after a new keepalive and rehearsal if `contact` is set. A witness without the sleep option
    /// has a readiness only if the contact finds a new fault.
    pub(crate) async fn check(&self, contact: bool) -> Option<WitnessReadiness> {
        let peers = &self.route.peers;
        let Some(witness) = peers.local().sleep.sleeper() else {
            let problem = self.find_new_fault(self.witness().filter(|_| contact)?).await?;
            return Some(WitnessReadiness { age: Duration::ZERO, problem: Some(problem) });
        };
        let rehearse = self.share_contact(async {
            peers.retry(witness);
            if self.keepalive(witness, peers.local().sleep.is_asleep().then_some(POLL_INTERVAL)).await {
                self.rehearse(witness).await;
            }
        });
        if contact && timeout(self.contact_timeout(witness), rehearse).await.is_err() {
            let result = Err(self.too_late(witness));
            self.update(|findings| Finding::record(&mut findings.keepalive, peers.process_of(witness), result));
        }
        self.readiness()
    }

    /// Tests a witness without the sleep option, unless its fault is known. On a slow link, probes need several seconds
    /// to find one.
    async fn find_new_fault(&self, witness: NodeId) -> Option<String> {
        #[cfg(test)]
        if Host::has_bug(Bug::LeavesAwakeWitnessToProbes) {
            return None;
        }
        let peers = &self.route.peers;
        let name = peers.name_of(witness);
        let is_link_faulty = peers.local().health.own_condition().links.contains_key(&witness);
        if is_link_faulty || self.route.problems().iter().any(|problem| problem.member == name) {
            return None;
        }

        let test = self.share_contact(async {
            let result = peers.check_uplink(witness).await;
            self.findings.lock().fault_while_awake = result.err();
        });
        match timeout(CONTACT_TIMEOUT, test).await {
            Ok(()) => self.findings.lock().fault_while_awake.clone(),
            Err(_) => Some(self.too_late(witness)),
        }
    }

    /// Runs `contact`, unless another one begins and ends while this caller waits for its turn.
    async fn share_contact(&self, contact: impl Future<Output = ()>) {
        let asked = Instant::now();
        let mut last_contact = self.last_contact.lock().await;
        if last_contact.is_none_or(|began| began < asked) {
            let began = Instant::now();
            contact.await;
            *last_contact = Some(began);
        }
    }

    fn too_late(&self, witness: NodeId) -> String {
        format!("{} doesn't answer in time", self.route.peers.name_of(witness))
    }

    fn contact_timeout(&self, witness: NodeId) -> Duration {
        CONTACT_TIMEOUT + 8 * self.route.peers.local().measurements.round_trip(witness)
    }

    /// [`Uplink::check`] on every replica that answers, by name.
    pub(crate) async fn check_all(&self, contact: bool) -> Vec<(String, WitnessReadiness)> {
        let peers = &self.route.peers;
        let witness = peers.local().sleep.sleeper().or_else(|| self.witness().filter(|_| contact));
        let Some(witness) = witness.filter(|_| !peers.local().is_witness()) else {
            return Vec::new();
        };
        let within = REPORT_TIMEOUT + if contact { self.contact_timeout(witness) } else { Duration::ZERO };
        let (own, others) = tokio::join!(self.check(contact), peers.witness_readiness(contact, within));
        own.map(|own| (peers.local().hello.name.clone(), own)).into_iter().chain(others).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_back_off_up_to_the_interval_and_a_success_resets_them() {
        let mut slot = None;
        let pauses = [false, false, false, false, false, false, false, true, false].map(|has_passed| {
            Finding::record(&mut slot, None, if has_passed { Ok(()) } else { Err("silent".into()) });
            slot.as_ref().unwrap().pause(POLL_INTERVAL, Duration::from_secs(25)).as_secs()
        });
        assert_eq!(pauses, [1, 2, 4, 8, 16, 25, 25, 25, 1]);
    }
}
