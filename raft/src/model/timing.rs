//! Measures round trips, syncs and the gaps between a leader's messages. Timeouts derive from these, so that nobody has
//! to tune them for a slow link or disk. [`Timing`] has their floors, and [`MAX_TIMEOUT`] is their ceiling.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::config::Timing;
use super::types::{LeaderId, NodeId};

/// The longest time that a replica waits for a leader or for an election.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the round trip to each member is measured.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The time in which half of a long gap is forgotten.
const GAP_HALF_LIFE: Duration = Duration::from_secs(30);
/// A gap of this many timeouts is an outage. It says nothing about the gaps of a working leader.
const OUTAGE_TIMEOUTS: u32 = 3;

/// What a replica has measured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timings {
    /// The duration of a sync of its log.
    pub sync: Duration,
    /// The peers that have answered since its start.
    pub peers: BTreeMap<NodeId, PeerTiming>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTiming {
    pub round_trip: Duration,
    /// The duration of a sync that the peer reports. Zero for a release that reports none.
    pub sync: Duration,
    /// The silence after which the peer is suspected, if it leads.
    pub timeout: Duration,
}

/// The median of the last three samples. It ignores a single outlier, and follows a change with the second sample.
#[derive(Default)]
pub(crate) struct Median(Option<[Duration; 3]>);

impl Median {
    pub(crate) fn add(&mut self, sample: Duration) {
        let [_, older, newer] = self.0.unwrap_or([sample; 3]);
        self.0 = Some([older, newer, sample]);
    }

    fn get(&self) -> Duration {
        let mut samples = self.0.unwrap_or_default();
        samples.sort_unstable();
        samples[1]
    }
}

pub(crate) struct Measurements {
    pub(crate) floors: Timing,
    sync: Arc<Mutex<Median>>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
}

#[derive(Default)]
struct Peer {
    round_trip: Median,
    sync: Duration,
    /// The longest recent gap between its messages as a leader, and when it ended.
    gap: Option<(Duration, Instant)>,
    /// Its last message as a leader.
    heard: Option<(LeaderId, Instant)>,
    /// Its last answer to a probe, which needs neither its disk nor Raft's core.
    probed: Option<Instant>,
    /// Its last answer to a heartbeat.
    acknowledged: Option<Instant>,
}

impl Peer {
    fn answers(&self) -> bool {
        self.probed.is_some_and(|at| at.elapsed() < 2 * PROBE_INTERVAL + 3 * self.round_trip.get())
    }

    fn gap(&self) -> Duration {
        let faded =
            |(gap, at): (Duration, Instant)| gap.mul_f64(0.5f64.powf(at.elapsed().div_duration_f64(GAP_HALF_LIFE)));
        self.gap.map_or(Duration::ZERO, faded)
    }

    /// A lost packet delays the following ones by a round trip, so that is the least gap to expect.
    fn timeout(&self, floors: &Timing) -> Duration {
        let gap = self.gap().max(floors.heartbeat + self.round_trip.get());
        (floors.election_min + gap * 3 / 2 - floors.heartbeat).min(MAX_TIMEOUT)
    }
}

impl Measurements {
    /// The log's writer adds samples to `sync`.
    pub(crate) fn new(floors: Timing, sync: Arc<Mutex<Median>>) -> Measurements {
        Measurements { floors, sync, peers: Mutex::default() }
    }

    pub(crate) fn sync(&self) -> Duration {
        self.sync.lock().get()
    }

    /// What every timeout of an exchange with peers adds to its floor: three round trips and two syncs of the slowest.
    /// Peers that have ceased to answer don't count. A disk may have been very slow before its machine died.
    pub(crate) fn slack(&self) -> Duration {
        let slowest = |(round_trip, sync): (Duration, Duration), peer: &Peer| {
            (round_trip.max(peer.round_trip.get()), sync.max(peer.sync))
        };
        let own = (Duration::ZERO, self.sync());
        let (round_trip, sync) = self.peers.lock().values().filter(|peer| peer.answers()).fold(own, slowest);
        (3 * round_trip + 2 * sync).min(MAX_TIMEOUT)
    }

    /// The silence after which a leader is suspected.
    pub(crate) fn timeout(&self, leader: NodeId) -> Duration {
        self.peers.lock().get(&leader).unwrap_or(&Peer::default()).timeout(&self.floors)
    }

    pub(crate) fn probed(&self, id: NodeId, round_trip: Duration) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(id).or_default();
        peer.round_trip.add(round_trip);
        peer.probed = Some(Instant::now());
    }

    pub(crate) fn reported(&self, id: NodeId, sync: Duration) {
        self.peers.lock().entry(id).or_default().sync = sync.min(MAX_TIMEOUT);
    }

    pub(crate) fn acknowledged(&self, id: NodeId) {
        self.peers.lock().entry(id).or_default().acknowledged = Some(Instant::now());
    }

    /// Notes a message of a leader, also of a former one. A gap beyond the timeout was a false alarm. It about doubles
    /// the timeout.
    pub(crate) fn heard(&self, leader: LeaderId) {
        let (now, mut peers) = (Instant::now(), self.peers.lock());
        let peer = peers.entry(leader.node_id).or_default();
        let before = peer.heard.replace((leader, now)).filter(|(before, _)| *before == leader);
        let Some(gap) = before.map(|(_, at)| now - at).filter(|gap| *gap > self.floors.heartbeat) else { return };
        let timeout = peer.timeout(&self.floors);
        if gap > peer.gap() && gap < OUTAGE_TIMEOUTS * timeout {
            peer.gap = Some((gap.min(timeout), now));
        }
    }

    pub(crate) fn probed_since(&self, since: Instant) -> BTreeSet<NodeId> {
        self.select(|peer| peer.probed >= Some(since))
    }

    pub(crate) fn acknowledged_since(&self, since: Instant) -> BTreeSet<NodeId> {
        self.select(|peer| peer.acknowledged >= Some(since))
    }

    fn select(&self, wanted: impl Fn(&Peer) -> bool) -> BTreeSet<NodeId> {
        self.peers.lock().iter().filter(|(_, peer)| wanted(peer)).map(|(id, _)| *id).collect()
    }

    /// Forgets former members.
    pub(crate) fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.peers.lock().retain(|id, _| is_member(id));
    }

    pub(crate) fn report(&self) -> Timings {
        let timing = |peer: &Peer| PeerTiming {
            round_trip: peer.round_trip.get(),
            sync: peer.sync,
            timeout: peer.timeout(&self.floors),
        };
        let (sync, peers) = (self.sync(), self.peers.lock());
        let known = peers.iter().filter(|(_, peer)| peer.probed.is_some());
        Timings { sync, peers: known.map(|(id, peer)| (*id, timing(peer))).collect() }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LEADER: LeaderId = LeaderId { term: 1, node_id: 7 };

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn measurements() -> Measurements {
        Measurements::new(Timing::default(), Arc::default())
    }

    async fn timeout_after(measurements: &Measurements, gap: u64) -> u128 {
        advance(millis(gap)).await;
        measurements.heard(LEADER);
        measurements.timeout(7).as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn false_alarms_raise_the_timeout_for_a_while_and_outages_do_not() {
        let measurements = measurements();
        for (gap, expected) in [(0, 245), (90, 245), (5_000, 245), (400, 477), (600, 818)] {
            assert_eq!(timeout_after(&measurements, gap).await, expected, "after {gap} ms");
        }
        assert_eq!(timeout_after(&measurements, 120_000).await, 245);
        for _ in 0..30 {
            timeout_after(&measurements, measurements.timeout(7).as_millis() as u64 + 1).await;
        }
        assert_eq!(measurements.timeout(7), MAX_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn slack_follows_the_second_slow_sample_up_to_the_ceiling() {
        let measurements = measurements();
        for (round_trip, expected) in [(1, 3), (600, 3), (600, 1_800), (1, 1_800), (1, 3)] {
            measurements.probed(7, millis(round_trip));
            assert_eq!(measurements.slack(), millis(expected));
        }
        measurements.reported(7, millis(250));
        assert_eq!(measurements.slack(), millis(503));
        measurements.probed(8, millis(1));
        measurements.reported(8, Duration::MAX);
        assert_eq!(measurements.slack(), MAX_TIMEOUT);
        advance(millis(5_000)).await;
        measurements.probed(7, millis(1));
        assert_eq!(measurements.slack(), millis(503), "only peers that answer count");
    }
}
