//! Both ends of the requests that concern a sleeping witness (`model::sleep`).

use std::time::Duration;

use futures_util::future::join_all;
use kontiki_storage::{LogPosition, level};
use openraft::raft::VoteRequest;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::health::Lane;
use super::message::{CHECK, KEEPALIVE, LAST_ENTRY, Probe, READINESS, Report, WAKE, WHO};
use super::peers::{Peer, Peers};
use super::probes::PADDING_BYTES;
use super::sleep::Keepalive;
use super::transport::PeerError;
use crate::model::health::Fault;
use crate::model::link::{GIVE_UP_TIME, MAX_TIMEOUT, STEP, Wait};
use crate::model::sleep::{BOOT_CHECK_LEVEL, Mode, WitnessReadiness};
use crate::model::types::{LogId, NodeId, Vote, log_id, position};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// A failover takes about four times as long as a transfer of this many bytes and its answer.
const SPEED_TEST_BYTES: usize = SPEED_TEST_PACKETS as usize * PADDING_BYTES;
const SPEED_TEST_PACKETS: u32 = 3;
const MAX_SPEED_TEST_TIME: Duration = Duration::from_millis(1200);
/// The fastest transfer counts, because one may lose a packet, or share the link with the other replica's test.
const SPEED_TEST_TRANSFERS: u32 = 3;

/// The witness's health, or `None` if it doesn't have the sleep option.
type KeepaliveAnswer = Option<(Probe, Report)>;

/// `None` if the replica doesn't answer the witness.
type LastEntryAnswer = Option<Option<LogPosition>>;

/// The answer to [`CHECK`]. The request is only padding.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckAnswer {
    can_call_back: bool,
    can_fsync: bool,
    padding: Vec<u8>,
}

impl Peers {
    /// The peer's process, once it has been met.
    pub(crate) fn process_of(&self, id: NodeId) -> Option<u64> {
        self.local().book.seat(id)?.process
    }

    /// Whether the peer runs a release without these requests.
    pub(crate) fn predates_sleep(&self, id: NodeId) -> bool {
        self.level_of(id).is_some_and(|known| known < level::SKIPS)
    }

    /// Tells the witness this replica's mode, and returns the round trip. Updates whether it has the sleep option.
    pub(crate) async fn send_keepalive(&self, id: NodeId, patience: Wait) -> Result<Duration, String> {
        let local = self.local();
        let peer = self.get(id).ok_or("the witness is not a member")?;
        let ask = || async {
            let keepalive = local.sleep.next_keepalive(local.process, local.measurements.shortest_round_trip(id));
            // During a failover, even a very late answer is needed as a sample of the round trip.
            let within = if local.sleep.pauses(id) { peer.control.limit(Wait::Keepalive) } else { MAX_TIMEOUT };
            peer.control.request::<_, KeepaliveAnswer>(KEEPALIVE, &keepalive, within).await
        };
        let (answer, round_trip) = self.time_answer(&peer, Lane::Control, patience, ask).await.map_err(|error| {
            // No probes count the silence during sleep.
            if local.sleep.pauses(id) {
                local.health.waited(id, Lane::Control, GIVE_UP_TIME);
            }
            format!("{} doesn't answer: {error}", self.name_of(id))
        })?;

        local.measurements.probed(id, round_trip);
        local.health.answered(id, Lane::Control);
        local.sleep.set_sleeper(answer.is_some().then_some(id));
        if let Some((probe, report)) = answer {
            local.note_probe(id, probe);
            local.health.note_report(id, report);
        }
        Ok(round_trip)
    }

    /// Fails if the witness has reported a disk fault, or if the connection for entries doesn't work. While the witness
    /// sleeps, returns the round trip on that connection.
    pub(crate) async fn check_takes_entries(&self, id: NodeId, patience: Wait) -> Result<Option<Duration>, String> {
        let conditions = self.local().health.conditions();
        if let Some(fault) = conditions.disk(id) {
            return Err(conditions.describe(id, Fault::Disk(fault), |id| self.name_of(id)).text);
        }

        let peer = self.get(id).ok_or("the witness is not a member")?;
        let ask = || peer.bulk.call(WHO, Vec::new(), Instant::now() + peer.bulk.limit(Wait::Keepalive));
        // While the witness is awake, probes test this lane, and entries may be queued on it.
        let round_trip = if self.local().sleep.pauses(id) {
            self.time_answer(&peer, Lane::Bulk, patience, ask).await.map(|(_, round_trip)| Some(round_trip))
        } else {
            peer.bulk.connection().await.map(|_| None)
        };
        round_trip.map_err(|error| format!("can't connect to {}: {error}", self.name_of(id)))
    }

    /// [`Peers::skip`] as the last step of a keepalive.
    pub(crate) async fn skip_in_keepalive(
        &self,
        id: NodeId,
        vote: Vote,
        point: LogId,
        patience: Wait,
    ) -> Result<Vote, PeerError> {
        let peer = self.get(id).ok_or_else(|| PeerError::Unreachable("it is no longer known".into()))?;
        let ask = || self.skip(id, vote, point, Lane::Control);
        #[cfg(test)]
        if Host::has_bug(Bug::SkipsOnSilentConnection) {
            return ask().await;
        }
        self.time_answer(&peer, Lane::Control, patience, ask).await.map(|(answer, _)| answer)
    }

    /// Sends a request, and returns the answer with its round trip. If the connection is replaced, the request is repeated.
    async fn time_answer<A, F: Future<Output = Result<A, PeerError>>>(
        &self,
        peer: &Peer,
        lane: Lane,
        patience: Wait,
        ask: impl Fn() -> F,
    ) -> Result<(A, Duration), PeerError> {
        let link = peer.link(lane);
        let ask_once = || async {
            link.open().await;
            let began = Instant::now();
            Ok((ask().await?, began.elapsed()))
        };
        // While the witness is awake, probes replace silent connections.
        let first = if self.local().sleep.pauses(link.id) {
            self.replacing_if_silent(link.id, lane, patience, ask_once()).await
        } else {
            ask_once().await
        };
        if let Err(PeerError::Lost(_)) = first { ask_once().await } else { first }
    }

    /// Tests that full-size packets get through in both directions, that the witness can call this replica and fsync
    /// its log, and that the link is fast enough.
    pub(crate) async fn check_uplink(&self, id: NodeId) -> Result<(), String> {
        let peer = self.get(id).ok_or("the witness is not a member")?;
        let name = self.name_of(id);
        let padding = vec![0u8; PADDING_BYTES];
        match peer.bulk.request(CHECK, &padding, peer.bulk.limit(Wait::Request)).await {
            Ok(CheckAnswer { can_call_back: false, .. }) => {
                Err(format!("{name} can't call {}", self.local().hello.name))
            }
            Ok(CheckAnswer { can_fsync: false, .. }) => Err(format!("the disk of {name} hangs or is too slow")),
            Ok(_) => self.test_speed(id, &peer).await,
            Err(error) => Err(format!(
                "{name} doesn't answer a large message ({error}): check that it runs, and the uplink's MTU"
            )),
        }
    }

    /// Fails if the link is too slow for a prompt failover. Keepalives are too small to notice a throttled link.
    async fn test_speed(&self, id: NodeId, peer: &Peer) -> Result<(), String> {
        #[cfg(test)]
        if Host::has_bug(Bug::AcceptsSlowUplink) {
            return Ok(());
        }
        let arrives = async |bytes, limit| {
            let began = Instant::now();
            self.probe_bulk(&peer.bulk, bytes).await && began.elapsed() <= limit
        };

        // On a narrow link, a probe that waits behind the whole transfer looks like a lost packet. At a constant rate,
        // the transfer would pass too if one packet needs only its share of the time.
        let is_probed = !self.local().sleep.pauses(id);
        #[cfg(test)]
        let is_probed = is_probed && !Host::has_bug(Bug::AlwaysSendsLongSpeedTest);
        if is_probed && arrives(PADDING_BYTES, MAX_SPEED_TEST_TIME / SPEED_TEST_PACKETS).await {
            return Ok(());
        }

        for _ in 0..SPEED_TEST_TRANSFERS {
            if arrives(SPEED_TEST_BYTES, MAX_SPEED_TEST_TIME).await {
                return Ok(());
            }
        }
        let name = self.name_of(id);
        Err(format!("the link to {name} is too slow: {SPEED_TEST_BYTES} bytes take more than {MAX_SPEED_TEST_TIME:?}"))
    }

    /// The last entry of a connected member, if it answers. A pre-vote changes nothing, and every release answers it.
    pub(crate) async fn last_entry_of(&self, id: NodeId) -> Option<Option<LogId>> {
        let local = self.local();
        if !self.is_connected(id) {
            return None;
        }
        let request = VoteRequest::new(Vote::new(0, local.hello.node), local.log.last());
        let answer = timeout(local.measurements.limit(id, Wait::Request), self.pre_vote(id, &request)).await;
        Some(answer.ok()??.last_log_id)
    }

    /// [`Peers::last_entry_of`] a replica, as the witness finds it.
    pub(crate) async fn last_entry_through_witness(&self, id: NodeId) -> Option<Option<LogId>> {
        let witness = self.local().sleep.sleeper()?;
        let can_relay = self.is_connected(witness) && self.level_of(witness) >= Some(BOOT_CHECK_LEVEL);
        let peer = self.get(witness).filter(|_| can_relay)?;
        let answer: LastEntryAnswer = peer.control.request(LAST_ENTRY, &id, GIVE_UP_TIME).await.ok()?;
        Some(answer?.map(log_id))
    }

    /// On the witness, answers [`Peers::last_entry_through_witness`]. A replica that has just asked the same is running, but the
    /// witness may need several more round trips to connect to it (`box_with_an_outdated_record_yields_to_a_longer_log`).
    pub(crate) async fn answer_last_entry(&self, caller: NodeId, id: NodeId) -> LastEntryAnswer {
        let local = self.local();
        local.sleep.note_boot(caller);
        let waits_until = local.sleep.connects_until(id);
        #[cfg(test)]
        let waits_until = waits_until.filter(|_| !Host::has_bug(Bug::OverlooksConnectingReplica));
        loop {
            let answer = self.last_entry_of(id).await;
            if answer.is_some() || waits_until.is_none_or(|until| Instant::now() >= until) {
                return Some(answer?.as_ref().map(position));
            }
            sleep(STEP).await;
        }
    }

    /// Asks a replica to wake the witness. Without an answer, the usual timeouts apply.
    pub(crate) async fn ask_to_wake(&self, id: NodeId) {
        if let Some(peer) = self.get(id).filter(|_| !self.predates_sleep(id)) {
            drop(peer.control.request::<_, ()>(WAKE, &(), peer.control.limit(Wait::Request)).await);
        }
    }

    /// What the other replicas that answer know of the witness, by name. With `contact`, they rehearse first,
    /// which may take `contact_time`.
    pub(crate) async fn witness_readiness(
        &self,
        contact: bool,
        contact_time: Duration,
    ) -> Vec<(String, WitnessReadiness)> {
        let ask = |id| async move {
            let peer = self.get(id).filter(|_| self.is_connected(id) && !self.predates_sleep(id))?;
            let within = contact_time + peer.control.limit(Wait::Query);
            let readiness: Option<WitnessReadiness> = peer.control.request(READINESS, &contact, within).await.ok()?;
            // An earlier release reports the age of its keepalive, and leaves it to the caller to judge.
            let reports_keepalive_age = self.level_of(id) < Some(BOOT_CHECK_LEVEL);
            let lifetime = self.local().sleep.periods.keepalive_lifetime;
            let is_outdated =
                |it: &WitnessReadiness| reports_keepalive_age && it.problem.is_none() && it.age > lifetime;
            Some((self.name_of(id), readiness.filter(|readiness| !is_outdated(readiness))?))
        };
        join_all(self.replicas().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// On the witness, answers a keepalive.
    pub(crate) fn answer_keepalive(&self, replica: NodeId, keepalive: Keepalive) -> KeepaliveAnswer {
        let local = self.local();
        local.sleep.sleeper()?;
        local.health.called(replica);
        if let Some(round_trip) = keepalive.round_trip.filter(|_| keepalive.mode == Mode::Asleep) {
            local.measurements.probed(replica, round_trip.min(MAX_TIMEOUT));
        }
        local.sleep.note_keepalive(replica, keepalive);
        self.follow_keepalives();
        if local.sleep.is_asleep() {
            local.health.answered(replica, Lane::Control);
        }
        Some((local.probe(None), local.health.report(replica)))
    }

    /// On the witness, falls asleep or wakes as the keepalives demand. Returns when the next one expires.
    pub(crate) fn follow_keepalives(&self) -> Option<Instant> {
        let local = self.local();
        local.sleep.follow_keepalives(|mode| {
            local.measurements.assume_idle_links();
            local.detector.restart();
            local.metrics.witness_asleep.set((mode == Mode::Asleep).into());
        })
    }

    /// On the witness, answers a check.
    pub(crate) async fn answer_check(&self, replica: NodeId) -> CheckAnswer {
        let (can_call_back, can_fsync) = tokio::join!(self.test_callback(replica), self.test_fsync());
        CheckAnswer { can_call_back, can_fsync, padding: vec![0; PADDING_BYTES] }
    }

    /// On the witness, probes a replica, and replaces the connection to it if it doesn't answer.
    async fn test_callback(&self, replica: NodeId) -> bool {
        let Some(peer) = self.get(replica) else { return false };
        let probe = || async {
            if self.probe(replica, None).await { Ok(()) } else { Err(PeerError::Lost("no answer".into())) }
        };
        let answer = self.time_answer(&peer, Lane::Control, Wait::Replacement, probe);
        matches!(timeout(peer.control.limit(Wait::Callback), answer).await, Ok(Ok(_)))
    }

    /// Whether the log is fsynced in time. Catching up doesn't show that, because the witness may skip all entries.
    async fn test_fsync(&self) -> bool {
        #[cfg(test)]
        if Host::has_bug(Bug::ChecksWithoutFsync) {
            return true;
        }
        let local = self.local();
        matches!(timeout(local.measurements.sync_timeout(), local.retention.sync()).await, Ok(Ok(())))
    }
}
