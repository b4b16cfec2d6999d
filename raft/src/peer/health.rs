//! Collects the evidence for this replica's [`Condition`] (the faults of its disk and links), and keeps the conditions
//! that peers report in their probes. `consensus::rules` decides on these.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::message::Report;
use crate::model::health::{Condition, Conditions, DiskFault, LinkFault};
use crate::model::identity::is_witness;
use crate::model::link::{RETRANSMISSION_TIME, STEP, Wait};
use crate::model::timing::Measurements;
use crate::model::types::NodeId;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// A link is unstable after this many failures, each within [`RELAPSE_TIME`] of the one before, and stays so for that time.
/// With heavy loss, it would otherwise look healthy half of the time. The two lanes of one outage may end separately.
const UNSTABLE_AFTER: u32 = 3;
const RELAPSE_TIME: Duration = Duration::from_secs(10);

/// A link is also unstable if this many of the last [`LOSS_WINDOW`] probes were delayed by a retransmission, compared
/// with the two probes before. A packet loss of 20% in each direction gives about 9, and one of 2% fewer than 2. A
/// link that has merely become slow gives one.
const LOSSY_AFTER: u32 = 6;
const LOSS_WINDOW: u32 = 48;
/// A link stops counting as lossy after this many consecutive probes without such a delay.
const RECOVERED_AFTER: u32 = 15;

/// One of the two connections to a peer. Short messages don't wait behind long ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Short, urgent messages, such as heartbeats and votes.
    Control,
    /// Messages that can be large, such as log entries and snapshots.
    Bulk,
}

/// What this replica knows about its own health and that of its peers.
pub(crate) struct Health {
    own: NodeId,
    measurements: Arc<Measurements>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// What `upkeep::space` has found.
    directory: Option<DiskFault>,
    /// What `monitor::watch_disk` has found.
    backlog: Option<DiskFault>,
    /// On a leader, the voters that are behind.
    stalled: BTreeSet<NodeId>,
    /// On a follower, the leader that has not confirmed the last read in time.
    late_leader: Option<NodeId>,
    peers: BTreeMap<NodeId, PeerHealth>,
}

#[derive(Default)]
struct PeerHealth {
    /// The peer's last reported condition, and when it arrived.
    condition: Option<(Condition, Instant)>,
    /// Until when the steady state vouches for that condition.
    unchanged_until: Option<Instant>,
    /// For how long the probe on each lane is unanswered. Time in which this process was stalled doesn't count.
    unanswered: [Duration; 2],
    /// Whether the peer runs an earlier release, which sends no reports.
    is_earlier_release: bool,
    /// The number of probes that the peer has sent on the control lane.
    calls: u64,
    /// When the last of those arrived.
    last_call: Option<Instant>,
    /// Whether the link sleeps.
    is_paused: bool,
    /// Bytes received from the peer on its bulk lane.
    received: Arc<AtomicU64>,
    /// Bytes that the peer reports to have received on this replica's bulk lane.
    delivered: u64,
    /// The random id of the peer's process.
    process: u64,
    failures: Failures,
}

/// The recent faults of the link to one process.
#[derive(Default)]
struct Failures {
    is_failing: bool,
    last: Option<Instant>,
    count: u32,
    /// One bit for each probe, the newest lowest. It is set if the probe has waited for a retransmission.
    delayed: u64,
    /// How long the last two probes took.
    last_probes: Option<[Duration; 2]>,
}

impl Failures {
    /// On a narrow link, every other probe may queue behind the padded ones, so the slower of two is the reference.
    ///
    /// Test: `narrow_link_is_not_called_unstable`.
    fn probed(&mut self, took: Duration) {
        let [older, newer] = self.last_probes.unwrap_or([took; 2]);
        self.last_probes = Some([newer, took]);
        let usual = older.max(newer);
        #[cfg(test)]
        let usual = if Host::has_bug(Bug::TakesQueueingForLoss) { newer } else { usual };
        let is_delayed = took >= usual * 3 / 2 + RETRANSMISSION_TIME;
        self.delayed = (self.delayed << 1 | u64::from(is_delayed)) & ((1 << LOSS_WINDOW) - 1);
    }

    fn is_lossy(&self) -> bool {
        self.delayed.count_ones() >= LOSSY_AFTER && self.delayed.trailing_zeros() < RECOVERED_AFTER
    }

    /// Notes whether the link fails at the moment, and returns whether it is unstable.
    fn note(&mut self, is_failing: bool) -> bool {
        if self.last.is_none_or(|at| at.elapsed() >= RELAPSE_TIME) {
            self.count = 0;
        }
        if is_failing {
            self.count = self.count.saturating_add(u32::from(!self.is_failing));
            self.last = Some(Instant::now());
        }
        self.is_failing = is_failing;
        self.count >= UNSTABLE_AFTER || self.is_lossy()
    }
}

/// Counters that rise while a peer works with this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Activity {
    pub(crate) calls: u64,
    pub(crate) delivered: u64,
}

impl Health {
    pub(super) fn new(own: NodeId, measurements: Arc<Measurements>) -> Health {
        Health { own, measurements, state: Mutex::default() }
    }

    fn with_peer<T>(&self, id: NodeId, change: impl FnOnce(&mut PeerHealth) -> T) -> T {
        change(self.state.lock().peers.entry(id).or_default())
    }

    pub(crate) fn set_directory(&self, fault: Option<DiskFault>) {
        self.state.lock().directory = fault;
    }

    /// Whether this replica has nowhere to keep new entries.
    pub(crate) fn lacks_space(&self) -> bool {
        matches!(self.state.lock().directory, Some(DiskFault::Full | DiskFault::Gone))
    }

    pub(crate) fn set_backlog(&self, backlog: Option<DiskFault>) {
        self.state.lock().backlog = backlog;
    }

    pub(crate) fn set_stalled(&self, stalled: BTreeSet<NodeId>) {
        self.state.lock().stalled = stalled;
    }

    pub(crate) fn set_late_leader(&self, leader: Option<NodeId>) {
        self.state.lock().late_leader = leader;
    }

    /// Adds to the time for which a probe is unanswered.
    pub(super) fn waited(&self, id: NodeId, lane: Lane, time: Duration) {
        self.with_peer(id, |peer| peer.unanswered[lane as usize] += time);
    }

    pub(super) fn is_unreachable(&self, id: NodeId) -> bool {
        self.state.lock().peers.get(&id).is_some_and(|peer| self.is_overdue(id, peer, Lane::Control))
    }

    /// Whether the lane's probe has been unanswered for so long that the link counts as faulty.
    fn is_overdue(&self, id: NodeId, peer: &PeerHealth, lane: Lane) -> bool {
        let wait = if lane == Lane::Control { Wait::ControlSilence } else { Wait::BulkSilence };
        let unanswered = peer.unanswered[lane as usize];
        // The limit is rounded to whole steps.
        !unanswered.is_zero() && unanswered + STEP / 2 >= self.measurements.limit(id, wait)
    }

    pub(super) fn answered(&self, id: NodeId, lane: Lane) {
        self.with_peer(id, |peer| peer.unanswered[lane as usize] = Duration::ZERO);
    }

    /// Notes how long a regular probe on the control lane has taken.
    pub(super) fn probed(&self, id: NodeId, took: Duration) {
        self.with_peer(id, |peer| peer.failures.probed(took));
    }

    /// Notes a new connection on the control lane. The peer may have been upgraded.
    pub(super) fn connected(&self, id: NodeId) {
        self.answered(id, Lane::Control);
        self.with_peer(id, |peer| peer.is_earlier_release = false);
    }

    pub(super) fn set_earlier_release(&self, id: NodeId) {
        self.with_peer(id, |peer| {
            peer.is_earlier_release = true;
            peer.condition = None;
            peer.unanswered = Default::default();
        });
    }

    pub(super) fn is_earlier_release(&self, id: NodeId) -> bool {
        self.with_peer(id, |peer| peer.is_earlier_release)
    }

    /// The peer's counters. `None` for an earlier release, which doesn't report them.
    pub(crate) fn activity(&self, id: NodeId) -> Option<Activity> {
        self.with_peer(id, |peer| {
            (!peer.is_earlier_release).then_some(Activity { calls: peer.calls, delivered: peer.delivered })
        })
    }

    pub(crate) fn called(&self, id: NodeId) {
        self.with_peer(id, |peer| {
            peer.calls += 1;
            peer.last_call = Some(Instant::now());
        });
    }

    /// The time since the peer's last probe or keepalive.
    pub(crate) fn last_call(&self, id: NodeId) -> Option<Duration> {
        Some(self.state.lock().peers.get(&id)?.last_call?.elapsed())
    }

    /// Notes that a link falls asleep or wakes. Faults that only probes could end are forgotten.
    pub(crate) fn set_paused(&self, id: NodeId, is_paused: bool) {
        self.state.lock().peers.entry(id).and_modify(|peer| {
            peer.is_paused = is_paused;
            peer.unanswered[Lane::Bulk as usize] = Duration::ZERO;
            peer.failures = Failures::default();
        });
    }

    /// The counter for the bytes that arrive on a peer's bulk lane.
    pub(crate) fn received(&self, id: NodeId) -> Arc<AtomicU64> {
        self.with_peer(id, |peer| peer.received.clone())
    }

    pub(crate) fn report(&self, to: NodeId) -> Report {
        Report { condition: self.own_condition(), received: self.received(to).load(Ordering::Relaxed), padding: None }
    }

    /// Keeps the peer's last report and measurements valid during a pause in the probes that ends at `until`.
    pub(super) fn presume_unchanged(&self, id: NodeId, until: Instant) {
        self.state.lock().peers.entry(id).and_modify(|peer| peer.unchanged_until = Some(until));
        self.measurements.resume(id, until);
    }

    /// Stores a report from a peer.
    pub(crate) fn note_report(&self, id: NodeId, Report { condition, received, .. }: Report) {
        let condition = Some((condition, Instant::now()));
        self.with_peer(id, |peer| {
            peer.condition = condition;
            peer.delivered = received;
            peer.is_earlier_release = false;
        });
    }

    /// Records the peer's process id. After a restart the link's failures are forgotten, because the restart explains
    /// them.
    pub(super) fn note_process(&self, id: NodeId, process: u64) {
        self.with_peer(id, |peer| {
            if std::mem::replace(&mut peer.process, process) != process {
                peer.failures = Failures::default();
            }
        });
    }

    /// Forgets former members.
    pub(super) fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.state.lock().peers.retain(|id, _| is_member(id));
    }

    /// Whether the sync in flight is overdue, so that a vote would wait for it.
    pub(crate) fn is_blocked(&self) -> bool {
        self.measurements.syncs().in_flight > self.measurements.sync_timeout()
    }

    /// Computes this replica's condition. Also updates each link's history of failures.
    pub(crate) fn own_condition(&self) -> Condition {
        let measurements = &self.measurements;
        let syncs = self.measurements.syncs();
        #[cfg(test)]
        let syncs = if Host::has_bug(Bug::CountsOnlyFinishedSyncs) { syncs.finished() } else { syncs };
        let is_hung = syncs.longest() > measurements.sync_timeout();
        let state = &mut *self.state.lock();
        let link_fault = |(id, peer): (&NodeId, &mut PeerHealth)| {
            let fault = match [Lane::Control, Lane::Bulk].map(|lane| self.is_overdue(*id, peer, lane)) {
                [true, _] => Some(LinkFault::Unreachable),
                [false, true] => Some(LinkFault::LosesLarge),
                _ => state.stalled.contains(id).then_some(LinkFault::TakesNoEntries),
            };
            let is_unstable = peer.failures.note(fault.is_some() || state.late_leader == Some(*id));
            Some((*id, fault.or(is_unstable.then_some(LinkFault::Unstable))?))
        };
        Condition {
            disk: state.directory.or(is_hung.then_some(DiskFault::Hung)).or(state.backlog),
            sync: syncs.longest(),
            is_syncing_late: syncs.in_flight > 2 * syncs.usual + measurements.floors.heartbeat,
            links: state.peers.iter_mut().filter_map(link_fault).collect(),
        }
    }

    /// The conditions of this replica and of the peers that have reported recently.
    pub(crate) fn conditions(&self) -> Conditions {
        let own = self.own_condition();
        let recent = |(id, peer): (&NodeId, &PeerHealth)| {
            let (condition, at) = peer.condition.as_ref()?;
            // A sleeping witness observes no links. Its disk's condition counts until a keepalive fails.
            if peer.is_paused && is_witness(*id) {
                let answers = !self.is_overdue(*id, peer, Lane::Control);
                return answers
                    .then(|| (*id, Condition { disk: condition.disk, sync: condition.sync, ..Condition::default() }));
            }
            let at = peer.unchanged_until.map_or(*at, |until| until.max(*at));
            (at.elapsed() < self.measurements.limit(*id, Wait::Condition)).then(|| (*id, condition.clone()))
        };
        Conditions(self.state.lock().peers.iter().filter_map(recent).chain([(self.own, own)]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn link_that_fails_three_times_stays_unstable_for_a_while() {
        let mut failures = Failures::default();
        for (seconds, is_failing, is_unstable) in [
            (0, true, false),
            (1, true, false),
            (1, false, false),
            (5, true, false),
            (1, false, false),
            (8, true, true),
            (9, false, true),
            (1, false, false),
            (1, true, false),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(failures.note(is_failing), is_unstable);
        }
    }
}
