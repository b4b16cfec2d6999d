//! Sends proposals and reads to the current leader, which is this replica or a peer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, RaftError};
use openraft::{LinearizerOption, RaftMetrics, ReadPolicy, ServerState};
use tokio::time::{Instant, sleep_until};

use super::deferral::Deferral;
use super::machine::Raft;
use super::quorum::Quorum;
use crate::fencing::missing::MissingEntries;
use crate::log::Log;
use crate::model::format::VoteForm;
use crate::model::health::Problem;
use crate::model::identity::is_witness;
use crate::model::link::MAX_TIMEOUT;
use crate::model::status::Leadership;
use crate::model::types::{Batch, NodeId, TypeConfig, Vote, is_quorum};
use crate::peer::Peers;
use crate::peer::message::ProposeAnswer;
use crate::runtime::metrics::Metrics;
use crate::runtime::task_group::TaskGroup;
use crate::runtime::tasks::Tasks;
use crate::runtime::watch;

/// How long to wait before the same leader is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The cause of the problem that [`Route::slow_link`] reports.
pub(crate) const SLOW_LINK: &str = "slow_link";

/// The result of all attempts to propose a batch.
pub(crate) struct Delivery {
    pub(crate) answer: ProposeAnswer,
    /// The number of earlier attempts that may have appended the batch.
    pub(crate) unclear: usize,
}

/// The way to the current leader, and the handles that all parts of `consensus` share.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) raft: Raft,
    pub(crate) task_group: TaskGroup,
    pub(crate) log: Log,
    pub(crate) peers: Peers,
    pub(crate) leadership: watch::Receiver<Leadership>,
    /// How long a leader relies on its last heartbeats for reads. None if it always asks a quorum.
    pub(crate) lease: Option<Duration>,
    /// The last term in which this replica was leader and started a leadership transfer.
    pub(crate) last_transfer_term: Arc<AtomicU64>,
    /// Whether this leader sends no heartbeats, not even for reads (`Term::awaits_witness`).
    pub(crate) awaits_witness: Arc<AtomicBool>,
    pub(crate) quorum: Quorum,
    pub(crate) deferral: Deferral,
    pub(crate) tasks: Tasks,
    pub(crate) metrics: Metrics,
}

impl Route {
    pub(crate) fn missing(&self) -> &MissingEntries {
        &self.peers.local().missing
    }

    /// Why members are not healthy, as far as this replica knows.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let members =
            self.raft.server_metrics().borrow_watched().membership_config.nodes().map(|(id, _)| *id).collect();
        let conditions = self.peers.local().health.conditions();
        let leader = self.peers.local().detector.leader();
        let faults = conditions.faults(&members, leader);

        // Keepalives may wait for an idle modem, so rehearsals judge the link of a sleeping witness.
        let is_awake_witness = |id: &NodeId| is_witness(*id) && !self.peers.local().sleep.pauses(*id);
        let has_no_fault = |id: &NodeId| faults.iter().all(|(faulty, _)| faulty != id);
        let slow =
            members.into_iter().filter(is_awake_witness).filter(has_no_fault).filter_map(|id| self.slow_link(id));
        let describe = |&(id, fault): &_| conditions.describe(id, fault, |id| self.peers.name_of(id));
        faults.iter().map(describe).chain(slow).collect()
    }

    /// The problem of a witness whose link is too slow for a prompt failover. It is not part of this replica's
    /// condition, because it must not affect who leads.
    fn slow_link(&self, witness: NodeId) -> Option<Problem> {
        let local = self.peers.local();
        let seconds = local.measurements.excessive_round_trip(witness)?.as_secs_f64();
        let member = self.peers.name_of(witness);
        let text =
            format!("the link from {} to {member} is too slow: a round trip takes {seconds:.2} s", local.hello.name);
        Some(Problem { member, cause: SLOW_LINK, text, is_of_disk: false })
    }

    /// Proposes the batch until a leader answers or the time is over. The first attempt may be held for `delay`.
    pub(crate) async fn deliver(&self, batch: &Batch, mut delay: Duration, until: Instant) -> Delivery {
        let mut unclear = 0;
        let mut leadership = self.leadership.clone();
        loop {
            let delay = std::mem::take(&mut delay);
            let propose = |leader| self.propose(leader, batch, delay);
            let answer = self.at_leader(&mut leadership, until, || ProposeAnswer::Unclear, propose).await;
            match answer.unwrap_or(ProposeAnswer::NotTaken) {
                ProposeAnswer::NotTaken => {}
                ProposeAnswer::Unclear => unclear += 1,
                answer => return Delivery { answer, unclear },
            }
            if !pause(&mut leadership, until).await {
                return Delivery {
                    answer: if unclear > 0 { ProposeAnswer::Unclear } else { ProposeAnswer::NotTaken },
                    unclear,
                };
            }
            self.metrics.proposal_retries.inc();
        }
    }

    /// Asks for the index that a read must wait for until a leader answers. None if the time is over.
    pub(crate) async fn read_index(&self, until: Instant) -> Option<u64> {
        let mut leadership = self.leadership.clone();
        loop {
            let min_index = self.missing().least_read_index();
            let index = self.at_leader(&mut leadership, until, || None, |leader| self.confirm(leader)).await;
            if let Some(index) = index.flatten().filter(|index| *index >= min_index) {
                self.quorum.prove();
                return Some(index);
            }
            if !pause(&mut leadership, until).await {
                return None;
            }
        }
    }

    /// Sends a request to the current leader, and marks the leadership as seen. `ask` gets the leader's id, or `None`
    /// if this replica leads.
    ///
    /// Returns `lost()` if the leader changes or the deadline passes first. Returns `None` without asking if there is
    /// no leader, or if the witness leads.
    pub(crate) async fn at_leader<T, F: Future<Output = T>>(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        until: Instant,
        lost: impl Fn() -> T,
        ask: impl FnOnce(Option<NodeId>) -> F,
    ) -> Option<T> {
        let now = leadership.borrow_and_update().clone();
        let mut leadership = leadership.clone();
        let id = now.leader.as_ref().map(|leader| leader.id).filter(|id| !is_witness(*id))?;
        let leader = (!now.is_leader).then_some(id);
        let ended = async {
            // An error means that the replica has stopped.
            drop(leadership.wait_for(|current| *current != now).await);
        };
        tokio::select! {
            biased;
            answer = ask(leader) => Some(answer),
            () = ended => Some(lost()),
            () = sleep_until(until) => Some(lost()),
        }
    }

    /// Makes one attempt to propose the batch. `leader` is `None` if this replica leads. Large futures are boxed,
    /// because they would otherwise be moved with every enclosing future.
    async fn propose(&self, leader: Option<NodeId>, batch: &Batch, delay: Duration) -> ProposeAnswer {
        match leader {
            None => {
                let append = |batch| self.task_group.with(Box::pin(propose_here(&self.raft, &self.peers, batch)));
                self.deferral.propose(batch.clone(), delay, append).await
            }
            Some(leader) => Box::pin(self.peers.propose(leader, batch, delay)).await,
        }
    }

    /// Lets `to` start an election immediately, regardless of leases. This leader can't rely on its lease for the rest
    /// of the term.
    pub(crate) async fn transfer_leader(&self, to: NodeId) -> Result<(), Fatal<TypeConfig>> {
        let term = self.raft.metrics().borrow_watched().current_term;
        self.last_transfer_term.fetch_max(term, Ordering::AcqRel);
        self.raft.trigger().transfer_leader(to).await
    }

    /// The index that a read at `voter` must wait for, if this replica is the leader and the two are a quorum. `vote`
    /// is the voter's vote after the read arrived. If it is still for this leader, no other leader was elected before,
    /// so every acknowledged write is committed here. The request serves as the answer to a heartbeat (Raft
    /// dissertation, section 6.4, step 2).
    pub(crate) async fn read_index_from_vote(&self, voter: NodeId, vote: Vote) -> Option<u64> {
        if !self.missing().allow_leading() {
            return None;
        }
        let index = self.raft.with_raft_state(move |state| {
            let own_vote = state.vote_ref();
            let membership = state.membership_state.effective().membership();
            let quorum = is_quorum(membership, |id| id == own_vote.leader_id.node_id || id == voter);
            let committed = state.local_committed()?;
            let leads =
                state.server_state == ServerState::Leader && own_vote.committed && own_vote.leader_id == vote.leader_id;
            // Entries of earlier terms are committed by the leader's first own entry.
            (quorum && leads && committed.leader_id == own_vote.leader_id).then_some(committed.index)
        });
        self.task_group.with(Box::pin(index)).await.ok()?
    }

    /// Makes one attempt to get a read index. `leader` is `None` if this replica leads.
    async fn confirm(&self, leader: Option<NodeId>) -> Option<u64> {
        match leader {
            None if !self.missing().allow_leading() => None,
            None => {
                if let Some(index) = self.log.sole_member_index() {
                    return Some(index);
                }
                self.metrics.read_rounds.inc();
                if self.raft.server_metrics().borrow_watched().membership_config.nodes().count() == 1 {
                    return read_index_as_sole_member(&self.raft, &self.log).await;
                }
                Box::pin(self.confirm_by_quorum()).await
            }
            Some(leader) => {
                let vote = self.log.vote()?;
                Box::pin(self.peers.read_index(leader, VoteForm::from(&vote))).await
            }
        }
    }

    /// Gets a read index as the leader, from the lease or from a round of heartbeats. openraft determines the index and
    /// sends the heartbeats, and `peer::confirmations` checks the answers independently.
    async fn confirm_by_quorum(&self) -> Option<u64> {
        let confirmations = &self.peers.local().confirmations;
        let members = || self.raft.server_metrics().borrow_watched().membership_config.clone();
        let ask = async |option: LinearizerOption| {
            Some(*self.raft.get_read_linearizer(option).await.ok()?.read_log_id().log_id())
        };
        let term = self.leadership.borrow().term;
        if let Some(lease) = self.lease.filter(|_| term > self.last_transfer_term.load(Ordering::Acquire))
            && let Some(read) = ask(LinearizerOption::new(Some(lease), false).with_wait_timeout(Duration::ZERO)).await
            && confirmations.has_lease(read.leader_id, lease, members().membership())
        {
            assert!(lease < self.peers.local().measurements.floors.election_max, "a lease ends before its promise");
            return Some(read.index);
        }
        if self.awaits_witness.load(Ordering::Relaxed) {
            return None;
        }
        let round = confirmations.begin_round();
        let read = ask(ReadPolicy::ReadIndex.into()).await?;
        // A member that is removed meanwhile never answers.
        let mut metrics = self.raft.server_metrics();
        loop {
            let members = members();
            tokio::select! {
                biased;
                () = confirmations.wait_for(read.leader_id, round, members.membership()) => return Some(read.index),
                changed = metrics.changed() => changed.ok()?,
            }
        }
    }
}

/// The index that a read must wait for, if this replica is the leader and the only member. The log remembers this for
/// as long as it is true. All acknowledged writes are committed here, and new ones become visible here first.
async fn read_index_as_sole_member(raft: &Raft, log: &Log) -> Option<u64> {
    let log = log.clone();
    let index = raft.with_raft_state(move |state| {
        let own_vote = state.vote_ref();
        let leads = state.server_state == ServerState::Leader && own_vote.committed;
        let mut nodes = state.membership_state.effective().membership().nodes().map(|(id, _)| *id);
        let is_sole_member = nodes.next() == Some(own_vote.leader_id.node_id) && nodes.next().is_none();
        let committed =
            state.local_committed().filter(|id| leads && is_sole_member && id.leader_id == own_vote.leader_id)?;
        log.set_sole_member_index(committed.index);
        Some(committed.index)
    });
    index.await.ok()?
}

/// Waits for the retry interval or a change of the leadership. Returns false if the time is over or the replica has
/// stopped.
pub(crate) async fn pause(leadership: &mut watch::Receiver<Leadership>, until: Instant) -> bool {
    let end = until.min(Instant::now() + RETRY_INTERVAL);
    tokio::select! {
        biased;
        changed = leadership.changed() => changed.is_ok(),
        () = sleep_until(end) => end < until,
    }
}

/// Whether a quorum without this replica can write, so that proposals should wait for its leader.
fn is_about_to_give_way(raft: &Raft, peers: &Peers) -> bool {
    let members = raft.server_metrics().borrow_watched().membership_config.clone();
    let conditions = peers.local().health.conditions();
    let is_available = |id| peers.is_connected(id) && peers.has_space(id);
    peers.replicas().into_iter().any(|id| conditions.can_lead(id, members.membership(), is_available))
}

/// Proposes to the local Raft.
pub(crate) async fn propose_here(raft: &Raft, peers: &Peers, batch: Batch) -> ProposeAnswer {
    if !peers.local().missing.allow_leading() {
        return ProposeAnswer::NotTaken;
    }
    if peers.local().health.lacks_space() {
        return if is_about_to_give_way(raft, peers) { ProposeAnswer::NotTaken } else { ProposeAnswer::NoSpace };
    }
    let start = Instant::now();
    let trace = batch.trace();
    let mut written = raft.client_write(batch.clone()).await;
    if let Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal))) = &written
        && refusal.reason == ForwardReason::LeaseExpired
    {
        // A new leader accepts writes once a quorum has answered it. A retry would cost a pause and a round trip.
        let is_decided = |raft: &RaftMetrics<TypeConfig>| raft.last_quorum_acked.is_some() || !raft.state.is_leader();
        drop(Box::pin(raft.wait(Some(MAX_TIMEOUT)).metrics(is_decided, "the first answers of a quorum")).await);
        written = Box::pin(raft.client_write(batch)).await;
    }
    if let Some(trace) = trace {
        trace.step("commit", start.into_std(), None);
    }
    match written {
        Ok(response) => {
            peers.record_write(start.elapsed());
            ProposeAnswer::Outcomes(response.data)
        }
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => ProposeAnswer::NotTaken,
        Err(_) => ProposeAnswer::Unclear,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Retries without a pause would fill the log of a leader whose answers are lost.
    #[tokio::test]
    async fn retry_pause_ends_early_only_for_a_new_leader() {
        let (sender, receiver) = watch::channel(Leadership::default());
        let mut leadership = receiver.clone();
        sender.set(Leadership { term: 1, ..Leadership::default() });
        drop(leadership.borrow_and_update());
        let start = Instant::now();
        let until = Instant::now() + Duration::from_secs(1);
        assert!(pause(&mut leadership, until).await);
        assert!(start.elapsed() >= RETRY_INTERVAL);
        sender.set(Leadership { term: 2, ..Leadership::default() });
        assert!(matches!(pause(&mut leadership, until).now_or_never(), Some(true)));
        drop(sender);
        assert!(!pause(&mut leadership, until).await);
    }
}
