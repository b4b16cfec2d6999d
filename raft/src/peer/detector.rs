//! The failure detector: whether this replica suspects that there is no leader. A suspicion alone changes nothing. An
//! election begins only when a quorum shares it (`election`).
//!
//! A leader is suspected when its connection was closed and its address refuses a new one, or after a silence that is
//! long for this leader (`timing`). Any message of the leader ends the suspicion.
//!
//! # Safety
//!
//! Raft's safety does not depend on when elections begin. It needs the checks of the vote and of the log, which openraft
//! makes for every candidate. The detector replaces only openraft's third check, the lease of a follower, whose length
//! is fixed.
//!
//! One thing does depend on that lease: a leader that serves reads from it. The detector therefore keeps it as a `promise`,
//! whatever it suspects. Every leader gets this promise until its process has said that it needs none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::promise::Promise;
use crate::model::link::MAX_TIMEOUT;
use crate::model::timing::Measurements;
use crate::model::types::{LeaderId, NodeId};
use crate::runtime::watch;

/// The second half of a timeout is slept in this many steps. If this process is suspended, only one step elapses, and
/// the leader's messages get time to arrive (`own_stall_is_no_silence_of_the_leader`).
const COUNTED_STEPS: u32 = 4;
/// How often the time for an election doubles while elections fail. This covers the delays that no measurement shows.
const MAX_DOUBLINGS: u32 = 4;

pub(crate) struct Detector {
    measurements: Arc<Measurements>,
    /// Whether this replica would serve reads from a lease.
    pub(crate) uses_lease: bool,
    state: Mutex<State>,
    /// Whether this replica suspects that there is no leader. Changed only while `state` is locked.
    suspects: watch::Sender<bool>,
    /// Counts the closed connections to leaders.
    closed: watch::Sender<u64>,
    postponed: Notify,
}

struct State {
    awaited: Awaited,
    /// When the leader was last heard, or when the election began.
    since: Instant,
    promise: Promise,
    /// The processes of peers that need no promise.
    leaseless: BTreeMap<NodeId, u64>,
    /// When the leader's address has refused a connection.
    refused: Option<(NodeId, Instant)>,
}

/// Whom this replica expects to hear from.
#[derive(Clone, Copy)]
enum Awaited {
    Leader(NodeId),
    /// The winner of an election. `failed` counts the failed elections before it, and `voting` is how long this replica
    /// took to vote.
    Winner {
        failed: u32,
        voting: Duration,
    },
}

/// Why a replica suspects that there is no leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The connection to the leader closed, and a new one failed.
    Refused(NodeId),
    /// The leader has sent nothing within its timeout.
    Silent(NodeId),
    /// An election has produced no leader in time.
    NoWinner,
}

/// The permission to vote for a candidate. Drop it once Raft's core has the vote.
pub(crate) struct Ballot<'a> {
    detector: &'a Detector,
    candidate: LeaderId,
}

impl Detector {
    pub(crate) fn new(measurements: Arc<Measurements>, uses_lease: bool) -> Detector {
        let now = Instant::now();
        let state = State {
            awaited: Awaited::Winner { failed: 0, voting: Duration::ZERO },
            since: now,
            promise: Promise::new(now),
            leaseless: BTreeMap::new(),
            refused: None,
        };
        let suspects = watch::Sender::new(false);
        let closed = watch::Sender::new(0);
        Detector { measurements, uses_lease, state: Mutex::new(state), suspects, closed, postponed: Notify::new() }
    }

    /// Notes whether a process of a peer serves reads from a lease when it leads.
    pub(crate) fn note_lease_use(&self, id: NodeId, process: u64, uses_lease: bool) {
        let leaseless = &mut self.state.lock().leaseless;
        if uses_lease {
            leaseless.remove(&id)
        } else {
            leaseless.insert(id, process)
        };
    }

    /// Notes a message of the current leader or a later one. Returns false if the message must be refused.
    pub(crate) fn heard(&self, leader: LeaderId, process: Option<u64>) -> bool {
        let id = leader.node_id;
        let floors = &self.measurements.floors;
        let mut state = self.state.lock();
        let now = Instant::now();
        let needs_promise = self.uses_lease || process.is_none() || state.leaseless.get(&id) != process.as_ref();
        if !state.promise.admit(leader, needs_promise.then_some(now + floors.election_max)) {
            return false;
        }
        // The last messages of a process may be read after its end was noticed
        // (`last_messages_of_a_dead_leader_do_not_end_the_suspicion`).
        if !state.refused.is_some_and(|(refuses, at)| refuses == id && now < at + floors.heartbeat) {
            self.start_awaiting(&mut state, Awaited::Leader(id));
        }
        true
    }

    /// Moves the timer after [`Detector::heard`]. Otherwise it wakes the process only to find that the leader was heard. For
    /// frequent messages such as appends, that wake-up is cheaper.
    pub(super) fn postpone_timer(&self) {
        self.postponed.notify_waiters();
    }

    /// Notes that this replica leads.
    pub(crate) fn leads(&self, own: NodeId) {
        self.start_awaiting(&mut self.state.lock(), Awaited::Leader(own));
    }

    /// Restarts the timeout for an election that a leader has announced, or in which this replica has voted. `voting`
    /// is how long the vote took.
    pub(crate) fn expect_winner(&self, voting: Duration) {
        let mut state = self.state.lock();
        let failed = match state.awaited {
            // Votes for rivals in quick succession are one election.
            Awaited::Winner { failed, .. } => (failed + u32::from(*self.suspects.borrow())).min(MAX_DOUBLINGS),
            Awaited::Leader(_) => 0,
        };
        self.start_awaiting(&mut state, Awaited::Winner { failed, voting });
    }

    /// Drops any suspicion and restarts the timeout, because the leader had no reason to send anything.
    pub(super) fn restart(&self) {
        let mut state = self.state.lock();
        let awaited = match state.awaited {
            Awaited::Winner { .. } => Awaited::Winner { failed: 0, voting: Duration::ZERO },
            leader => leader,
        };
        self.start_awaiting(&mut state, awaited);
    }

    /// Whether this replica suspects that there is no leader.
    pub(crate) fn suspicions(&self) -> watch::Receiver<bool> {
        self.suspects.subscribe()
    }

    fn start_awaiting(&self, state: &mut State, awaited: Awaited) {
        state.awaited = awaited;
        state.since = Instant::now();
        state.refused = None;
        self.set_suspects(false);
    }

    fn set_suspects(&self, suspects: bool) {
        self.suspects.send_if_modified(|before| std::mem::replace(before, suspects) != suspects);
    }

    /// Notes that a connection to a peer has ended.
    pub(crate) fn closed(&self, id: NodeId) {
        if self.leader() == Some(id) {
            self.closed.send_if_modified(|count| {
                *count += 1;
                true
            });
        }
    }

    /// Changes when a connection to the leader has ended.
    pub(crate) fn closings(&self) -> watch::Receiver<u64> {
        self.closed.subscribe()
    }

    /// Notes that the first attempt to replace a closed connection has failed.
    pub(crate) fn refused(&self, id: NodeId) {
        let mut state = self.state.lock();
        if matches!(state.awaited, Awaited::Leader(leader) if leader == id) {
            state.refused = Some((id, Instant::now()));
            self.set_suspects(true);
        }
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        match self.state.lock().awaited {
            Awaited::Leader(id) => Some(id),
            Awaited::Winner { .. } => None,
        }
    }

    /// The last sign of a leader or an election, and how long this replica waits for the next one.
    fn election_timeout(&self) -> (Instant, Duration) {
        let state = self.state.lock();
        let election_timeout = match state.awaited {
            Awaited::Leader(id) => self.measurements.timeout(id),
            // The winner syncs once more before it sends anything (`election_ends_if_disks_become_slow_at_the_same_moment`).
            Awaited::Winner { failed, voting } => {
                let usual = self.measurements.floors.election_max + self.measurements.slack() + 2 * voting;
                (usual * (1 << failed)).min(MAX_TIMEOUT)
            }
        };
        (state.since, election_timeout)
    }

    /// Waits until this replica suspects that there is no leader.
    pub(crate) async fn wait_for_suspicion(&self) -> Cause {
        let mut suspects = self.suspects.subscribe();
        tokio::select! {
            biased;
            () = async { drop(suspects.wait_for(|suspects| *suspects).await) } => {}
            () = self.wait_for_silence() => {}
        }
        let state = self.state.lock();
        match state.awaited {
            Awaited::Leader(id) if state.refused.is_some() => Cause::Refused(id),
            Awaited::Leader(id) => Cause::Silent(id),
            Awaited::Winner { .. } => Cause::NoWinner,
        }
    }

    /// Raises the suspicion and returns once a whole timeout has passed without a sign of a leader.
    async fn wait_for_silence(&self) {
        'silence: loop {
            let (since, election_timeout) = self.election_timeout();
            let now = Instant::now();
            if now < since + election_timeout / 2 {
                // The next leader may have a shorter timeout.
                let until = (since + election_timeout / 2).min(now + self.measurements.floors.election_min);
                drop(timeout_at(until, self.postponed.notified()).await);
                continue;
            }
            for _ in 0..COUNTED_STEPS {
                sleep(election_timeout / 2 / COUNTED_STEPS).await;
                if self.state.lock().since != since {
                    continue 'silence;
                }
            }
            let state = self.state.lock();
            if state.since == since {
                self.set_suspects(true);
                return;
            }
        }
    }

    /// Waits until this replica has no suspicion.
    pub(crate) async fn wait_for_trust(&self) {
        // The sender lives as long as `self`.
        drop(self.suspects.subscribe().wait_for(|suspects| !*suspects).await);
    }

    /// Whether a suspicion has lasted so long that no election seems to follow.
    pub(crate) fn has_given_up(&self) -> bool {
        let (since, election_timeout) = self.election_timeout();
        *self.suspects.borrow() && since.elapsed() >= election_timeout + self.measurements.floors.election_max
    }

    /// The time before which this replica has promised the leader not to vote.
    pub(crate) fn promised_until(&self) -> Instant {
        self.state.lock().promise.until()
    }

    /// Whether this replica agrees to an election.
    pub(crate) fn agrees(&self) -> bool {
        let state = self.state.lock();
        *self.suspects.borrow() && state.promise.is_free(Instant::now())
    }

    /// Gets permission to vote for the candidate. `None` if this replica has promised not to vote.
    pub(crate) fn ballot(&self, candidate: LeaderId) -> Option<Ballot<'_>> {
        let may_vote = self.state.lock().promise.open_ballot(candidate, Instant::now());
        may_vote.then(|| Ballot { detector: self, candidate })
    }
}

impl Drop for Ballot<'_> {
    fn drop(&mut self) {
        self.detector.state.lock().promise.close_ballot(self.candidate);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;
    use tokio::time::advance;

    use super::*;
    use crate::model::config::Timing;

    const LEADER: LeaderId = LeaderId { term: 1, node_id: 7 };
    const CANDIDATE: LeaderId = LeaderId { term: 2, node_id: 3 };

    fn detector(uses_lease: bool) -> Detector {
        Detector::new(Arc::new(Measurements::new(Timing::default(), 1, Arc::default())), uses_lease)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_process_that_has_declined_gets_no_promise() {
        for (own_lease, declared, process, promised) in [
            (false, Some(false), Some(1), false),
            (false, Some(true), Some(1), true),
            (true, Some(false), Some(1), true),
            (false, Some(false), Some(2), true),
            (false, Some(false), None, true),
            (false, None, Some(1), true),
            (false, None, None, true),
        ] {
            let detector = detector(own_lease);
            declared.into_iter().for_each(|uses_lease| detector.note_lease_use(7, 1, uses_lease));
            assert!(detector.heard(LEADER, process));
            detector.refused(7);
            assert_eq!(detector.wait_for_suspicion().await, Cause::Refused(7));
            assert_eq!((detector.agrees(), detector.ballot(CANDIDATE).is_some()), (!promised, !promised));
            advance(Timing::default().election_max).await;
            assert!(detector.agrees());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn last_messages_of_a_dead_leader_do_not_end_the_suspicion() {
        let detector = detector(false);
        detector.heard(LEADER, Some(1));
        detector.refused(7);
        detector.heard(LEADER, Some(1));
        assert!(*detector.suspicions().borrow());
        advance(Timing::default().heartbeat).await;
        detector.heard(LEADER, Some(1));
        assert!(!*detector.suspicions().borrow());
    }

    #[tokio::test(start_paused = true)]
    async fn ballot_keeps_earlier_leaders_out() {
        let detector = detector(true);
        let ballot = detector.ballot(CANDIDATE).unwrap();
        assert!(!detector.heard(LEADER, Some(1)));
        drop(ballot);
        assert!(detector.heard(LEADER, Some(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn own_stall_is_no_silence_of_the_leader() {
        let detector = detector(false);
        detector.heard(LEADER, Some(1));
        let mut suspicion = pin!(detector.wait_for_suspicion());
        assert!(poll!(&mut suspicion).is_pending());
        advance(Duration::from_secs(60)).await;
        let continued = Instant::now();
        assert_eq!(suspicion.await, Cause::Silent(7));
        assert!(continued.elapsed() > Timing::default().heartbeat);
    }
}
