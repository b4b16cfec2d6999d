//! Measures round trips, syncs and the gaps between a leader's messages. Timeouts derive from these, so that nobody has
//! to tune them for a slow link or disk. [`Timing`] has their floors, and [`MAX_TIMEOUT`] is their ceiling.
//!
//! A timeout is its floor plus a *slack* for measured latency. `link` has the timeouts of a single link. Those for a
//! leader and a quorum are here. They follow the fastest quorum, so a slow member lengthens only the exchanges with itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::config::Timing;
use super::identity::is_witness;
use super::link::{LinkEstimate, MAX_PROMPT_ROUND_TRIP, MAX_TIMEOUT, Median, Wait};
use super::types::{LeaderId, NodeId};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// The time in which half of a long gap is forgotten.
const GAP_HALF_LIFE: Duration = Duration::from_secs(30);
/// A gap of this many timeouts is an outage. It says nothing about the gaps of a working leader.
const OUTAGE_TIMEOUTS: u32 = 3;
/// The longest timeout for a leader, however often it has stalled. Four round trips are added to it: the shortest recent
/// ones, because stalls lengthen the others.
const MAX_SILENCE: Duration = Duration::from_millis(750);
/// A sync is overdue after three syncs of the fastest quorum, within these limits.
const MIN_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SYNC_TIMEOUT: Duration = Duration::from_secs(4);

/// What a replica has measured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timings {
    /// The duration of a sync of its log. One in flight counts by its age.
    pub sync: Duration,
    /// The peers that have answered since its start.
    pub peers: BTreeMap<NodeId, PeerTiming>,
}

/// What a replica has measured of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTiming {
    pub round_trip: Duration,
    /// The duration of a sync that the peer reports. Zero for a release that reports none.
    pub sync: Duration,
    /// The silence after which the peer is suspected, if it leads.
    pub timeout: Duration,
}

/// The syncs of this replica's log, as its writer records them.
#[derive(Default)]
pub(crate) struct SyncTimer {
    finished: Median,
    in_flight_since: Option<Instant>,
}

impl SyncTimer {
    pub(crate) fn begin(&mut self) {
        let before = self.in_flight_since.replace(Instant::now());
        assert!(before.is_none(), "the log has one write in flight");
    }

    /// Records the end of a sync. One without data is unusually fast on most disks, so it counts only if it is overdue.
    pub(crate) fn end(&mut self, has_data: bool) {
        let took = self.in_flight_since.take().expect("a write ends after it has begun").elapsed();
        if has_data || took > MIN_SYNC_TIMEOUT {
            self.finished.add(took);
        }
    }

    /// Whether the disk may count as hung until further syncs with data show otherwise.
    pub(crate) fn is_suspect(&self) -> bool {
        self.finished.get().max(self.finished.newest()) > MIN_SYNC_TIMEOUT
    }
}

/// The durations of this replica's recent log syncs.
#[derive(Clone, Copy)]
pub(crate) struct Syncs {
    /// The median of the last three.
    pub(crate) usual: Duration,
    newest: Duration,
    /// The age of the sync in flight.
    pub(crate) in_flight: Duration,
}

impl Syncs {
    /// The duration by which the disk is judged.
    pub(crate) fn longest(self) -> Duration {
        // An overdue sync keeps counting until the next one ends, so that the disk doesn't look healthy in between.
        let overdue = Some(self.newest).filter(|newest| *newest > MIN_SYNC_TIMEOUT);
        self.usual.max(self.in_flight).max(overdue.unwrap_or_default())
    }

    #[cfg(test)]
    pub(crate) fn finished(self) -> Syncs {
        Syncs { in_flight: Duration::ZERO, ..self }
    }
}

/// This replica's latency measurements, and the timeouts that follow from them.
pub(crate) struct Measurements {
    /// The configured lower bounds.
    pub(crate) floors: Timing,
    own: NodeId,
    sync: Arc<Mutex<SyncTimer>>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    voters: Mutex<Vec<NodeId>>,
}

#[derive(Default)]
struct Peer {
    link: LinkEstimate,
    /// The longest recent gap between its messages as a leader, and when it ended.
    gap: Option<(Duration, Instant)>,
    /// The peer's last message as a leader.
    heard: Option<(LeaderId, Instant)>,
    /// The peer's last answer to a heartbeat.
    acknowledged: Option<Instant>,
}

impl Peer {
    /// The longest recent gap between the peer's messages, decayed by [`GAP_HALF_LIFE`].
    fn gap(&self) -> Duration {
        let faded =
            |(gap, at): (Duration, Instant)| gap.mul_f64(0.5f64.powf(at.elapsed().div_duration_f64(GAP_HALF_LIFE)));
        self.gap.map_or(Duration::ZERO, faded)
    }

    /// The silence after which this peer is suspected as a leader. A lost packet delays the following ones by a round
    /// trip, so the expected gap is at least a heartbeat plus a round trip.
    fn timeout(&self, floors: &Timing) -> Duration {
        let gap = self.gap().max(floors.heartbeat + self.link.round_trip());
        let shortest = self.link.shortest_round_trip().unwrap_or_default();
        let ceiling = MAX_SILENCE.max(2 * floors.election_max) + 4 * shortest;
        #[cfg(test)]
        let ceiling = if Host::has_bug(Bug::GetsUsedToStalls) { MAX_TIMEOUT } else { ceiling };
        (floors.election_min + gap * 3 / 2 - floors.heartbeat).min(ceiling).min(MAX_TIMEOUT)
    }
}

impl Measurements {
    /// The log's writer adds samples to `sync`.
    pub(crate) fn new(floors: Timing, own: NodeId, sync: Arc<Mutex<SyncTimer>>) -> Measurements {
        Measurements { floors, own, sync, peers: Mutex::default(), voters: Mutex::default() }
    }

    pub(crate) fn set_voters(&self, voters: impl Iterator<Item = NodeId>) {
        *self.voters.lock() = voters.collect();
    }

    pub(crate) fn syncs(&self) -> Syncs {
        let timer = self.sync.lock();
        Syncs {
            usual: timer.finished.get(),
            newest: timer.finished.newest(),
            in_flight: timer.in_flight_since.map_or(Duration::ZERO, |at| at.elapsed()),
        }
    }

    /// The value of `measure` for the slowest member of the fastest quorum that answers. `own` is this replica's value.
    /// Without such a quorum, any peer may turn out to complete one, so this is the value for the slowest of all.
    fn of_quorum(&self, own: Duration, measure: fn(&LinkEstimate) -> Duration) -> Duration {
        let voters = self.voters.lock();
        let peers = self.peers.lock();
        // A replica that has just been started or invited knows no voters yet.
        let is_voter = |id: &NodeId| voters.is_empty() || voters.contains(id);
        let links = || peers.iter().filter(|(id, _)| is_voter(id)).map(|(_, peer)| &peer.link);
        let own_if_voter = voters.contains(&self.own).then_some(own);

        let mut answering: Vec<_> = links().filter(|link| link.answers()).map(measure).chain(own_if_voter).collect();
        answering.sort_unstable();
        let of_fastest_quorum = answering.get(voters.len() / 2).copied().filter(|_| !voters.is_empty());
        #[cfg(test)]
        let of_fastest_quorum = of_fastest_quorum.filter(|_| !Host::has_bug(Bug::WaitsForTheSlowest));
        of_fastest_quorum.or_else(|| links().map(measure).chain(own_if_voter).max()).unwrap_or(own)
    }

    /// What a timeout for a quorum adds to its floor: three round trips and two syncs, of the fastest quorum with this
    /// replica.
    pub(crate) fn slack(&self) -> Duration {
        self.of_quorum(Duration::ZERO, LinkEstimate::slack).max(2 * self.syncs().usual).min(MAX_TIMEOUT)
    }

    /// The slack for an exchange that involves this peer and a quorum.
    pub(crate) fn slack_with(&self, id: NodeId) -> Duration {
        self.slack_if_answering(id).max(self.slack())
    }

    /// The slack of the link to a peer. A silent peer gets none, so that nobody who can do without it waits long.
    pub(crate) fn slack_if_answering(&self, id: NodeId) -> Duration {
        let peers = self.peers.lock();
        peers.get(&id).filter(|peer| peer.link.answers()).map_or(Duration::ZERO, |peer| peer.link.slack())
    }

    /// The slack of the link to a peer, whatever the other links do.
    pub(crate) fn link_slack(&self, id: NodeId) -> Duration {
        let slack = self.peers.lock().get(&id).map_or(Duration::ZERO, |peer| peer.link.slack());
        // A machine whose disk is slow is often slow in other ways too.
        slack.max(2 * self.syncs().usual).min(MAX_TIMEOUT)
    }

    /// A timeout of the link to a peer.
    pub(crate) fn limit(&self, id: NodeId, wait: Wait) -> Duration {
        wait.limit(match wait {
            Wait::Query => self.slack_if_answering(id),
            #[cfg(test)]
            Wait::IdleReplacement if Host::has_bug(Bug::RemembersQueuesInSleep) => self.link_slack(id),
            // The last samples before sleep may have waited in a queue (`dropped_mappings_heal_soon_after_congestion`).
            Wait::IdleReplacement => MAX_TIMEOUT.min(3 * self.shortest_round_trip(id).unwrap_or_default()),
            _ => self.link_slack(id),
        })
    }

    /// The age at which a sync of this replica is overdue. It follows the quorum, so that equally slow disks don't
    /// count as hung.
    pub(crate) fn sync_timeout(&self) -> Duration {
        (3 * self.quorum_sync()).clamp(MIN_SYNC_TIMEOUT, MAX_SYNC_TIMEOUT)
    }

    /// The duration of a sync of the fastest quorum.
    pub(crate) fn quorum_sync(&self) -> Duration {
        let sync_if_answering = |link: &LinkEstimate| if link.answers() { link.sync } else { Duration::ZERO };
        self.of_quorum(self.syncs().usual, sync_if_answering)
    }

    /// How much longer this replica takes for a sync than the fastest other one that could lead.
    pub(crate) fn sync_lag(&self) -> Duration {
        let own = self.syncs();
        let voters = self.voters.lock();
        let peers = self.peers.lock();
        let rivals = peers.iter().filter(|(id, peer)| voters.contains(id) && !is_witness(**id) && peer.link.answers());
        // A stalled sync counts double. The lag then grows faster than the time waited for it, so this replica doesn't
        // campaign in the middle of a stall.
        let own = own.usual.max(2 * own.in_flight.saturating_sub(own.usual));
        rivals.map(|(_, peer)| peer.link.sync).min().map_or(Duration::ZERO, |fastest| own.saturating_sub(fastest))
    }

    /// Leaves a peer out of all quorums until it answers again.
    pub(crate) fn mark_lost(&self, id: NodeId) {
        self.peers.lock().entry(id).and_modify(|peer| peer.link.is_lost = true);
    }

    /// Lets the measurements from before a pause, which ends at `at`, count until the next probes have had time for new ones.
    pub(crate) fn resume(&self, id: NodeId, at: Instant) {
        self.peers.lock().entry(id).and_modify(|peer| peer.link.resumed = Some(at));
    }

    /// On a witness that wakes or falls asleep, forgets the gaps and queues of earlier traffic, which would delay a
    /// failover. The expected gap allows one more heartbeat for the burst of messages that follows a wake.
    ///
    /// Test: the episode `lose_box`.
    pub(crate) fn assume_idle_links(&self) {
        for peer in self.peers.lock().values_mut() {
            peer.link.assume_idle();
            peer.gap = Some((2 * self.floors.heartbeat + peer.link.round_trip(), Instant::now()));
            peer.heard = None;
        }
    }

    /// The recent round trip to a peer that has waited least in queues.
    pub(crate) fn shortest_round_trip(&self, id: NodeId) -> Option<Duration> {
        self.peers.lock().get(&id)?.link.shortest_round_trip()
    }

    /// The last known round trip to a peer, however old.
    pub(crate) fn round_trip(&self, id: NodeId) -> Duration {
        self.peers.lock().get(&id).map_or(Duration::ZERO, |peer| peer.link.round_trip())
    }

    /// The round trip to a peer that answers, if it is too long for a prompt failover. Timeouts can't show that, because
    /// they grow with it.
    pub(crate) fn excessive_round_trip(&self, id: NodeId) -> Option<Duration> {
        #[cfg(test)]
        if Host::has_bug(Bug::AcceptsSlowUplink) {
            return None;
        }
        let round_trip = self.peers.lock().get(&id).filter(|peer| peer.link.answers())?.link.round_trip();
        (round_trip > MAX_PROMPT_ROUND_TRIP).then_some(round_trip)
    }

    /// The silence after which a leader is suspected.
    pub(crate) fn timeout(&self, leader: NodeId) -> Duration {
        self.peers.lock().get(&leader).unwrap_or(&Peer::default()).timeout(&self.floors)
    }

    /// Records an answered probe.
    pub(crate) fn probed(&self, id: NodeId, round_trip: Duration) {
        self.peers.lock().entry(id).or_default().link.add_sample(round_trip);
    }

    /// Records the sync duration that a peer reports.
    pub(crate) fn reported(&self, id: NodeId, sync: Duration) {
        self.peers.lock().entry(id).or_default().link.sync = sync.min(MAX_TIMEOUT);
    }

    /// Records an answered heartbeat.
    pub(crate) fn acknowledged(&self, id: NodeId) {
        self.peers.lock().entry(id).or_default().acknowledged = Some(Instant::now());
    }

    /// Records a message of a leader, even a former one, and the gap before it. A gap beyond the timeout was a false
    /// alarm, and roughly doubles the timeout (`stalls_that_grow_do_not_keep_a_leader`).
    pub(crate) fn heard(&self, leader: LeaderId) {
        let now = Instant::now();
        let mut peers = self.peers.lock();
        let peer = peers.entry(leader.node_id).or_default();
        let before = peer.heard.replace((leader, now)).filter(|(before, _)| *before == leader);
        let Some(gap) = before.map(|(_, at)| now - at).filter(|gap| *gap > self.floors.heartbeat) else { return };
        let timeout = peer.timeout(&self.floors);
        if gap > peer.gap() && gap < OUTAGE_TIMEOUTS * timeout {
            peer.gap = Some((gap.min(timeout), now));
        }
    }

    pub(crate) fn probed_since(&self, since: Instant) -> BTreeSet<NodeId> {
        self.select(|peer| peer.link.probed >= Some(since))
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
            round_trip: peer.link.round_trip(),
            sync: peer.link.sync,
            timeout: peer.timeout(&self.floors),
        };
        let sync = self.syncs().longest();
        let peers = self.peers.lock();
        let known = peers.iter().filter(|(_, peer)| peer.link.probed.is_some());
        Timings { sync, peers: known.map(|(id, peer)| (*id, timing(peer))).collect() }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::model::link::PROBE_INTERVAL;

    const LEADER: LeaderId = LeaderId { term: 1, node_id: 7 };

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn measurements() -> Measurements {
        let measurements = Measurements::new(Timing::default(), 1, Arc::default());
        measurements.set_voters([1, 7, 8].into_iter());
        measurements
    }

    async fn timeout_after(measurements: &Measurements, gap: u64) -> u128 {
        advance(millis(gap)).await;
        measurements.heard(LEADER);
        measurements.timeout(7).as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn false_alarms_raise_the_timeout_for_a_while_and_outages_do_not() {
        let measurements = measurements();
        for (gap, expected) in [(0, 245), (90, 245), (5_000, 245), (400, 477), (600, 750)] {
            assert_eq!(timeout_after(&measurements, gap).await, expected, "after {gap} ms");
        }
        assert_eq!(timeout_after(&measurements, 120_000).await, 245);
        for _ in 0..30 {
            timeout_after(&measurements, measurements.timeout(7).as_millis() as u64 + 1).await;
        }
        assert_eq!(measurements.timeout(7), MAX_SILENCE);
        for round_trip in [1, 700, 700, 700] {
            advance(PROBE_INTERVAL).await;
            measurements.probed(7, millis(round_trip));
        }
        assert_eq!(measurements.timeout(7), MAX_SILENCE + millis(4), "stalls don't pass for a slow link");
    }

    #[tokio::test(start_paused = true)]
    async fn slack_follows_the_fastest_quorum_that_answers() {
        let measurements = measurements();
        for (round_trip, expected) in [(1, 3), (600, 3), (600, 1_800), (1, 1_800), (1, 3)] {
            measurements.probed(7, millis(round_trip));
            assert_eq!(measurements.slack(), millis(expected));
        }
        measurements.reported(7, millis(250));
        assert_eq!(measurements.slack(), millis(503));
        measurements.probed(8, millis(1));
        measurements.reported(8, Duration::MAX);
        assert_eq!((measurements.slack(), measurements.slack_with(8)), (millis(503), MAX_TIMEOUT));
        measurements.mark_lost(7);
        assert_eq!(measurements.slack(), MAX_TIMEOUT);
        advance(millis(5_000)).await;
        measurements.probed(7, millis(1));
        assert_eq!(measurements.slack_with(8), millis(503), "only peers that answer count");

        (0..2).for_each(|_| measurements.probed(8, millis(2_000)));
        [7, 8].into_iter().for_each(|id| measurements.mark_lost(id));
        assert_eq!(measurements.slack(), millis(6_000), "the slow link may be the last path to a quorum");
    }

    #[tokio::test(start_paused = true)]
    async fn sync_in_flight_counts_by_its_age() {
        let measurements = measurements();
        for took in [4, 4, 20_000] {
            measurements.sync.lock().begin();
            advance(millis(took)).await;
            assert_eq!(measurements.report().sync, millis(took));
            measurements.sync.lock().end(true);
        }
        assert_eq!(measurements.report().sync, millis(20_000), "until the next sync has ended");
        measurements.sync.lock().begin();
        advance(millis(4)).await;
        measurements.sync.lock().end(true);
        assert_eq!((measurements.report().sync, measurements.sync_timeout()), (millis(4), MIN_SYNC_TIMEOUT));
    }
}
