//! Both ends of the requests that concern a sleeping witness (`model::sleep`).

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use kontiki_storage::level;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::health::Lane;
use super::message::{CHECK, KEEPALIVE, Probe, READINESS, Report, WAKE, WHO};
use super::peers::{Peer, Peers};
use super::sleep::Keepalive;
use super::transport::PeerError;
use crate::model::health::{DiskFault, Fault, LinkFault};
use crate::model::sleep::{Mode, WitnessReadiness};
use crate::model::timing::MAX_TIMEOUT;
use crate::model::types::NodeId;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// How long a keepalive or a check may take, on a fast link. A mobile modem may first have to leave its idle state.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the witness waits for a replica's answer during a check before it replaces its connections.
const CALLBACK_PATIENCE: Duration = Duration::from_secs(1);
/// Fills a whole Ethernet packet. Keepalives are small, and would hide a wrong MTU.
const PADDING_BYTES: usize = 1500;
/// A failover takes about four times as long as a transfer of this many bytes and its answer.
const SPEED_TEST_BYTES: usize = SPEED_TEST_PACKETS as usize * PADDING_BYTES;
const SPEED_TEST_PACKETS: u32 = 3;
const MAX_SPEED_TEST_TIME: Duration = Duration::from_millis(1200);
/// The fastest transfer counts, because one may lose a packet, or share the link with the other replica's test.
const SPEED_TEST_TRANSFERS: u32 = 3;

/// The witness's health, or `None` if it doesn't have the sleep option.
type KeepaliveAnswer = Option<(Probe, Report)>;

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

    /// Tells the witness this replica's mode, and returns whether it has the sleep option. Both connections are replaced
    /// if the answer is late by `patience`.
    pub(crate) async fn send_keepalive(&self, id: NodeId, patience: Option<Duration>) -> Result<bool, String> {
        let local = self.local();
        let peer = self.get(id).ok_or("the witness is not a member")?;
        let round_trip = local.measurements.round_trip(id);
        let ask = || async {
            peer.control.open().await;
            let began = Instant::now();
            let keepalive = local.sleep.next_keepalive(local.process, local.measurements.shortest_round_trip(id));
            let answer: KeepaliveAnswer =
                peer.control.request(KEEPALIVE, &keepalive, ANSWER_TIMEOUT + 2 * round_trip).await?;
            local.measurements.probed(id, began.elapsed());
            Ok::<_, PeerError>(answer)
        };
        let answer = match patience {
            Some(patience) => ask_or_reconnect(&peer, Lane::Control, patience + 2 * round_trip, ask).await,
            None => ask().await,
        };
        let answer = answer.map_err(|error| {
            // No probes count the silence during sleep.
            if local.sleep.pauses(id) {
                local.health.waited(id, Lane::Control, MAX_TIMEOUT);
            }
            format!("{} doesn't answer: {error}", self.name_of(id))
        })?;

        local.health.answered(id, Lane::Control);
        let has_option = answer.is_some();
        local.sleep.set_sleeper(has_option.then_some(id));
        if let Some((probe, report)) = answer {
            local.note_probe(id, probe);
            local.health.note_report(id, report);
        }
        Ok(has_option)
    }

    /// Fails if the witness has reported a disk fault, or if the connection for entries doesn't work.
    pub(crate) async fn check_takes_entries(&self, id: NodeId, patience: Option<Duration>) -> Result<(), String> {
        let conditions = self.local().health.conditions();
        let describe = |fault: DiskFault| conditions.describe(id, Fault::Disk(fault), |id| self.name_of(id)).text;
        conditions.disk(id).map(describe).map_or(Ok(()), Err)?;

        let peer = self.get(id).ok_or("the witness is not a member")?;
        let round_trip = self.local().measurements.round_trip(id);
        let ask = || peer.bulk.call(WHO, Vec::new(), Instant::now() + ANSWER_TIMEOUT + 6 * round_trip);
        // While the witness is awake, probes test this lane, and entries may be queued on it.
        let result = match patience.filter(|_| self.local().sleep.pauses(id)) {
            Some(patience) => ask_or_reconnect(&peer, Lane::Bulk, patience + 2 * round_trip, ask).await.map(drop),
            None => peer.bulk.connection().await.map(drop),
        };
        result.map_err(|error| format!("can't connect to {}: {error}", self.name_of(id)))
    }

    /// Tests that full-size packets get through in both directions, that the witness can call this replica and fsync
    /// its log, and that the link is fast enough.
    pub(crate) async fn check_uplink(&self, id: NodeId) -> Result<(), String> {
        let peer = self.get(id).ok_or("the witness is not a member")?;
        let name = self.name_of(id);
        let padding = vec![0u8; PADDING_BYTES];
        match peer.bulk.request(CHECK, &padding, peer.bulk.adapt_timeout(ANSWER_TIMEOUT)).await {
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

    /// Asks a replica to wake the witness. Without an answer, the usual timeouts apply.
    pub(crate) async fn ask_to_wake(&self, id: NodeId) {
        if let Some(peer) = self.get(id).filter(|_| !self.predates_sleep(id)) {
            drop(peer.control.request::<_, ()>(WAKE, &(), peer.control.adapt_timeout(ANSWER_TIMEOUT)).await);
        }
    }

    /// What the other replicas that answer know of the witness, by name. With `contact`, they rehearse first.
    pub(crate) async fn witness_readiness(&self, contact: bool, within: Duration) -> Vec<(String, WitnessReadiness)> {
        let ask = |id| async move {
            let answers = self.local().health.own_condition().links.get(&id) != Some(&LinkFault::Unreachable);
            let peer = self.get(id).filter(|peer| answers && peer.control.is_open() && !self.predates_sleep(id))?;
            let within = peer.control.adapt_timeout(within);
            let readiness: Option<WitnessReadiness> = peer.control.request(READINESS, &contact, within).await.ok()?;
            Some((self.name_of(id), readiness?))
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

    /// On the witness, probes a replica, and replaces the connections to it if it doesn't answer.
    pub(crate) async fn test_callback(&self, replica: NodeId) -> bool {
        let Some(peer) = self.get(replica) else { return false };
        let probe = || async {
            peer.control.open().await;
            if self.probe(replica, None).await { Ok(()) } else { Err(PeerError::Timeout) }
        };
        let patience = CALLBACK_PATIENCE + 2 * self.local().measurements.round_trip(replica);
        let answer = ask_or_reconnect(&peer, Lane::Control, patience, probe);
        matches!(timeout(patience + ANSWER_TIMEOUT / 2, answer).await, Ok(Ok(())))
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

/// Sends a request over an idle connection, and repeats it over a new one if it has no answer after `patience`. A NAT
/// drops its mappings without telling either end.
async fn ask_or_reconnect<A, F>(
    peer: &Peer,
    lane: Lane,
    patience: Duration,
    ask: impl Fn() -> F,
) -> Result<A, PeerError>
where
    F: Future<Output = Result<A, PeerError>>,
{
    let link = peer.link(lane);
    // Whatever has cut the control lane has probably cut the bulk lane too.
    let replace_bulk = async { lane == Lane::Control && peer.replace(Lane::Bulk).await };
    if link.is_open() {
        let mut first = pin!(ask());
        match timeout(patience, &mut first).await {
            Ok(Err(PeerError::Lost(_))) => drop(tokio::join!(link.open(), replace_bulk)),
            Ok(answer) => return answer,
            Err(_) => tokio::select! {
                biased;
                Ok(answer) = first => return Ok(answer),
                _ = async { tokio::join!(peer.replace(lane), replace_bulk) } => {}
            },
        }
    }
    ask().await
}
