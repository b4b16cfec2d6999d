//! Changes the membership and the leadership. Voters are added and removed one at a time, with one log entry each, so
//! that every majority before a change overlaps with every majority after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _, RaftMetrics, ServerState};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::route::{Route, pause};
use super::rules::stands_back;
use crate::model::identity::{is_witness, joined_id, witness_id};
use crate::model::operation::{ManageError, MemberInfo, Operation, Refusal, Step, TransferError};
use crate::model::sleep::{SETTLE_TIME, WakeCause};
use crate::model::types::{Batch, Member, Membership, NodeId, Payload, StoredMembership, TypeConfig};
use crate::peer::Peers;

/// A member is considered reachable if it is connected, and has answered the leader within this time.
const REACHABLE_WITHIN: Duration = Duration::from_millis(1500);
/// How often the conditions for an operation are checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often [`Manager::prove_quorum`] checks the voters' progress.
const PROOF_INTERVAL: Duration = Duration::from_millis(5);
/// A learner that lacks more entries is not promoted, because commits would wait for it.
const MAX_LAG_ENTRIES: u64 = 1000;
/// How long the addition of a member waits for a flush of the state.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// A transfer to a named member is given up after this many changes of the leader. Each failed one costs an election.
const MAX_TRANSFERS: usize = 3;
/// How long a leader waits for another replica to take over.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Executes membership changes and leadership transfers. Clones share the state.
#[derive(Clone)]
pub(crate) struct Manager(Arc<Shared>);

struct Shared {
    route: Route,
    /// Operations are executed one at a time.
    turn: Mutex<()>,
}

impl Manager {
    pub(crate) fn new(route: Route) -> Manager {
        Manager(Arc::new(Shared { route, turn: Mutex::default() }))
    }

    /// Sends the operation to the current leader until it is done or refused.
    pub(crate) async fn execute(&self, operation: &Operation, until: Instant) -> Result<(), ManageError> {
        let route = &self.0.route;
        let mut unclear_attempts = 0;
        let mut leadership = route.leadership.clone();
        loop {
            let step =
                route.at_leader(&mut leadership, until, || Step::Unclear, |leader| self.ask(leader, operation)).await;
            match step.unwrap_or(Step::Again) {
                Step::Done => return Ok(()),
                // An earlier attempt has removed it.
                Step::Refused(Refusal::NotFound(_))
                    if unclear_attempts > 0 && matches!(operation, Operation::Remove { .. }) =>
                {
                    return Ok(());
                }
                // The former leader was lost during the transfer, so another one leads.
                Step::Unclear if matches!(operation, Operation::Lead { name: None }) => return Ok(()),
                Step::Refused(refusal) => return Err(ManageError::Refused(refusal)),
                Step::Again => {}
                Step::Unclear
                    if matches!(operation, Operation::Lead { .. }) && unclear_attempts + 1 >= MAX_TRANSFERS =>
                {
                    return Err(ManageError::Refused(Refusal::NotTakenOver));
                }
                Step::Unclear => unclear_attempts += 1,
            }
            if !pause(&mut leadership, until).await {
                return Err(if unclear_attempts > 0 { ManageError::Unclear } else { ManageError::NotDone });
            }
        }
    }

    /// Makes one attempt at the leader. `leader` is `None` if this replica leads.
    async fn ask(&self, leader: Option<NodeId>, operation: &Operation) -> Step {
        match leader {
            // A separate task, because the caller stops waiting when the leader changes.
            None => {
                let this = self.clone();
                let operation = operation.clone();
                let work = async move {
                    let step = this.0.route.tasks.watch(this.execute_as_leader(&operation)).await;
                    step.unwrap_or(Step::Unclear)
                };
                tokio::spawn(work).await.unwrap_or(Step::Unclear)
            }
            Some(leader) => self.0.route.peers.manage(leader, operation).await,
        }
    }

    /// Executes the operation if this replica is the leader.
    pub(crate) async fn execute_as_leader(&self, operation: &Operation) -> Step {
        let _turn = self.0.turn.lock().await;
        let reachable_by = Instant::now() + self.reachable_within() + self.wake_time();
        loop {
            match self.attempt(operation).await {
                // A new leader has not heard from all members yet, and a new learner may be about to catch up.
                Step::Refused(Refusal::Quorum { .. } | Refusal::Unreachable(_) | Refusal::Behind { .. })
                    if Instant::now() < reachable_by =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                step => return step,
            }
        }
    }

    fn wake_witness(&self) {
        self.0.route.peers.local().sleep.wake(WakeCause::Operation, SETTLE_TIME + self.wake_time());
    }

    /// How long a sleeping witness may take to wake and catch up.
    fn wake_time(&self) -> Duration {
        let local = self.0.route.peers.local();
        local.sleep.sleeper().map_or(Duration::ZERO, |witness| 4 * local.measurements.round_trip(witness))
    }

    fn reachable_within(&self) -> Duration {
        self.0.route.peers.local().adapt_timeout(REACHABLE_WITHIN)
    }

    /// Validates the operation against the current membership, and carries it out once.
    async fn attempt(&self, operation: &Operation) -> Step {
        let raft = &self.0.route.raft;
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader
            || is_witness(metrics.id)
            || !self.0.route.missing().allow_leading()
            || metrics.membership_config.log_id() != metrics.committed_membership_config.log_id()
        {
            return Step::Again;
        }
        // Only a witness that is awake counts as reachable, and takes part in `prove_quorum`.
        self.wake_witness();
        let cluster = ClusterView {
            metrics: &metrics,
            nodes: metrics.membership_config.nodes().collect(),
            peers: &self.0.route.peers,
        };
        // Otherwise the witness could skip past the learner between `decide` and the new membership.
        let _promotion = match operation {
            Operation::Promote { name } => {
                cluster.member_named(name).map(|(id, _)| cluster.peers.local().skips.begin_promotion(*id))
            }
            _ => None,
        };
        let change = match cluster.decide(operation) {
            Ok(change) => change,
            Err(refusal) => return Step::Refused(refusal),
        };
        let step = match change {
            Change::None => return Step::Done,
            Change::HandOver { to, then } => {
                return match self.hand_over(to).await {
                    Ok(()) => then,
                    Err(TransferError::NotLeader) => Step::Again,
                    Err(TransferError::NoTarget) => Step::Refused(match to {
                        Some(to) => Refusal::NotReady(self.0.route.peers.name_of(to)),
                        None => Refusal::NoTarget,
                    }),
                    Err(TransferError::Timeout) => Step::Refused(Refusal::NotTakenOver),
                };
            }
            Change::Address(id, member) => {
                let change = ChangeMembers::SetNodes(BTreeMap::from([(id, member)]));
                let unchanged =
                    Precondition::LastMembershipLogId { last_membership_log_id: *metrics.membership_config.log_id() };
                step_from_result(raft.change_membership_if(change, true, [unchanged]).await.map(drop))
            }
            Change::To(membership) => {
                if !membership.voter_ids().eq(metrics.membership_config.voter_ids())
                    && let Err(step) = self.prove_quorum(&membership).await
                {
                    return step;
                }
                if matches!(operation, Operation::Add { .. }) {
                    self.purge_log_start().await;
                }
                let unchanged =
                    Precondition::LastMembershipLogId { last_membership_log_id: *metrics.membership_config.log_id() };
                step_from_result(raft.append_membership(membership, Payload::Blank, [unchanged]).await.map(drop))
            }
        };
        if let Step::Done = step {
            tracing::info!(member = operation.member_name(), ?operation, "changed the membership");
            if let Operation::Remove { name } = operation
                && let Some((id, member)) = cluster.member_named(name)
            {
                let peers = self.0.route.peers.clone();
                let id = *id;
                let member = (*member).clone();
                self.0.route.tasks.spawn(async move { peers.dismiss(id, &member).await });
            }
        }
        step
    }

    /// Writes an empty entry, and waits until a quorum of the future voters has synced it. A fault may be too recent to
    /// show in health reports, and a change that the new voters can't commit would halt the cluster.
    async fn prove_quorum(&self, future: &Membership) -> Result<(), Step> {
        let Route { raft, log, peers, .. } = &self.0.route;
        let own = peers.local().hello.node;
        let entry = log.last().map_or(0, |last| last.index + 1);
        let within = future.voter_ids().map(|id| peers.local().adapt_timeout_for(id, REACHABLE_WITHIN)).max();
        let deadline = Instant::now() + within.unwrap_or(REACHABLE_WITHIN);
        let empty = Batch::new(Vec::new(), None).map_err(|_| Step::Again)?;
        // The write fails if this replica has only just lost or won the leadership. Otherwise the voters' progress
        // decides.
        if let Ok(Err(_)) = timeout_at(deadline, raft.client_write(empty)).await {
            return Err(Step::Again);
        }
        loop {
            let progress = raft.metrics().borrow_watched().replication.clone().unwrap_or_default();
            let durable = |id| if id == own { log.durable() } else { Some((*progress.get(&id)?)?.index) };
            let synced: Vec<_> = future.voter_ids().filter(|id| durable(*id) >= Some(entry)).collect();
            let voters = future.voter_ids().count();
            if synced.len() > voters / 2 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let reachable = synced.into_iter().map(|id| peers.name_of(id)).collect();
                return Err(Step::Refused(Refusal::Quorum { voters, quorum: voters / 2 + 1, reachable }));
            }
            tokio::time::sleep(PROOF_INTERVAL).await;
        }
    }

    /// Purges the start of the log if the history was compacted, so that a new member begins with a snapshot. A young
    /// cluster's log is still complete. Replaying it would rebuild all that history, which may not fit into the
    /// member's memory.
    async fn purge_log_start(&self) {
        let Route { raft, log, peers, .. } = &self.0.route;
        if log.purged().is_some() || peers.local().store.compacted_revision() == 0 {
            return;
        }
        // If this fails, the member gets the log. The change of the membership reports a Raft that has stopped.
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        // Raft also counts snapshots that were only sent to a peer, so only the checkpoint proves that the state is
        // durable.
        log.wait_for_checkpoint(Some(0)).await;
        if log.checkpoint() >= Some(1)
            && raft.wait(Some(FLUSH_TIMEOUT)).metrics(|metrics| metrics.snapshot.is_some(), "flush").await.is_ok()
        {
            let _ = raft.trigger().purge_log(1).await;
        }
    }

    /// Transfers the leadership to `to`, or else to the healthy voter with the longest log, and waits until it has
    /// taken over. The target must answer, and have a healthy disk and a correct state. Nothing is transferred unless
    /// the target can win an election, because the leader rejects proposals during a transfer.
    pub(crate) async fn hand_over(&self, to: Option<NodeId>) -> Result<(), TransferError> {
        let route = &self.0.route;
        let raft = route.raft.metrics().borrow_watched().clone();
        if raft.state != ServerState::Leader {
            return Err(TransferError::NotLeader);
        }
        let voters: Vec<_> = raft.membership_config.voter_ids().filter(|id| *id != raft.id).collect();
        self.wake_witness();
        // Together with this replica, they must be a quorum. The witness is asked only if it is needed for that, so that
        // a dead uplink delays nothing.
        let needed = voters.len().div_ceil(2);
        let (witness, replicas): (Vec<_>, Vec<_>) = voters.into_iter().partition(|id| is_witness(*id));
        let mut answers = route.peers.ready_to_lead(&replicas).await;
        if answers.len() < needed {
            answers.extend(route.peers.ready_to_lead(&witness).await);
        }
        if answers.len() < needed {
            return Err(TransferError::NoTarget);
        }
        let ready = answers.into_iter().filter(|(id, ready)| *ready && to.is_none_or(|to| to == *id)).map(|(id, _)| id);
        let ready: Vec<_> = ready.filter(|id| !is_witness(*id)).collect();
        let reachable_by = Instant::now() + self.reachable_within();
        let to = loop {
            let raft = route.raft.metrics().borrow_watched().clone();
            if raft.state != ServerState::Leader {
                return Err(TransferError::NotLeader);
            }
            let cluster = ClusterView { metrics: &raft, nodes: BTreeMap::new(), peers: &route.peers };
            let last = raft.last_log_index.unwrap_or(0);
            // A replica that lags can't lead before it has caught up.
            let is_caught_up =
                |id: &&NodeId| last.saturating_sub(cluster.matching(**id).unwrap_or(0)) <= MAX_LAG_ENTRIES;
            let conditions = route.peers.local().health.conditions();
            let members = raft.membership_config.membership();
            let rank = |id: &&NodeId| (!stands_back(**id, false, &conditions, members), cluster.matching(**id));
            match ready.iter().filter(is_caught_up).max_by_key(rank) {
                Some(to) => break *to,
                // A new leader doesn't know the progress of the others yet.
                None if !ready.is_empty() && Instant::now() < reachable_by => tokio::time::sleep(RETRY_INTERVAL).await,
                None => return Err(TransferError::NoTarget),
            }
        };
        assert!(to != raft.id && !is_witness(to), "only another replica takes over");
        let mut leadership = route.leadership.clone();
        tracing::info!(to = route.peers.name_of(to), "transferring the leadership");
        route.transfer_leader(to).await.map_err(|_| TransferError::NotLeader)?;
        let taken = leadership.wait_for(|now| !now.is_leader && now.leader.is_some());
        match timeout(route.peers.local().adapt_timeout_for(to, HANDOVER_TIMEOUT), taken).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(TransferError::Timeout),
        }
    }
}

/// Translates openraft's result of a membership change.
fn step_from_result(result: Result<(), RaftError<TypeConfig, ClientWriteError<TypeConfig>>>) -> Step {
    match result {
        Ok(()) => Step::Done,
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::EmptyMembership(_)
            | ChangeMembershipError::LearnerNotFound(_)
            | ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::NodeMetadataChanged(_)),
        ))) => {
            tracing::error!(%error, "Raft rejected a membership change");
            Step::Again
        }
        // Another replica leads or changes the membership, or this leader has not committed an entry yet.
        Err(RaftError::APIError(_)) => Step::Again,
        Err(RaftError::Fatal(_)) => Step::Unclear,
    }
}

/// What the leader must do to carry out an operation.
enum Change {
    /// The operation is already in effect.
    None,
    /// Replace the membership.
    To(Membership),
    /// Update one member's address.
    Address(NodeId, Member),
    /// The leadership must be transferred first. `then` is the result afterwards.
    HandOver { to: Option<NodeId>, then: Step },
}

/// The leader's view of the cluster.
struct ClusterView<'a> {
    metrics: &'a RaftMetrics<TypeConfig>,
    nodes: BTreeMap<&'a NodeId, &'a Member>,
    peers: &'a Peers,
}

impl ClusterView<'_> {
    /// Validates the operation, and returns the change that it needs. Changes nothing.
    fn decide(&self, operation: &Operation) -> Result<Change, Refusal> {
        let voters: BTreeSet<NodeId> = self.metrics.membership_config.voter_ids().collect();
        match operation {
            Operation::Add { name, address, incarnation } => self.add(joined_id, name, address, *incarnation),
            Operation::AddWitness { name, address, incarnation } => self.add(witness_id, name, address, *incarnation),
            Operation::Promote { name } => {
                let (id, _) = self.member_named(name).ok_or_else(|| Refusal::NotFound(name.clone()))?;
                if voters.contains(id) {
                    return Ok(Change::None);
                }
                if !self.healthy(&BTreeSet::from([*id, self.metrics.id])).contains(id) {
                    return Err(Refusal::Unreachable(name.clone()));
                }
                self.check_has_entry(*id, self.metrics.last_log_index.unwrap_or(0).saturating_sub(MAX_LAG_ENTRIES))?;
                // A witness can catch up only a replica that can decrypt its entries. The key is in the log before the
                // membership entry that added the witness. A new witness needs that entry too, because it can't skip its
                // backlog while the voters change.
                let key_index = self.metrics.membership_config.log_id().map_or(0, |id| id.index);
                if is_witness(*id) {
                    voters.iter().chain([id]).try_for_each(|member| self.check_has_entry(*member, key_index))?;
                } else if voters.iter().copied().any(is_witness) {
                    self.check_has_entry(*id, key_index)?;
                }
                // Nor can a witness hand over the entries that it has skipped.
                if let Some(skipped) = self.peers.local().skipped_at_most().filter(|_| !is_witness(*id)) {
                    self.check_has_entry(*id, skipped)?;
                }
                let voters = voters.into_iter().chain([*id]).collect();
                self.check_quorum(&voters)?;
                self.change(voters, self.all().collect())
            }
            Operation::Remove { name } => {
                let (id, _) = self.member_named(name).ok_or_else(|| Refusal::NotFound(name.clone()))?;
                let remaining_voters: BTreeSet<_> = voters.iter().copied().filter(|voter| voter != id).collect();
                if remaining_voters.is_empty() {
                    return Err(Refusal::LastVoter(name.clone()));
                }
                if remaining_voters.iter().copied().all(is_witness) {
                    return Err(Refusal::LastReplica(name.clone()));
                }
                if voters.contains(id) {
                    self.check_quorum(&remaining_voters)?;
                }
                if *id == self.metrics.id {
                    return Ok(Change::HandOver { to: None, then: Step::Again });
                }
                self.change(remaining_voters, self.all().filter(|(node, _)| node != id).collect())
            }
            Operation::Move { id, address } => {
                let member = self.nodes.get(id).ok_or_else(|| Refusal::NotFound(id.to_string()))?;
                if member.address == *address {
                    return Ok(Change::None);
                }
                // The address isn't checked for uniqueness, because two members may be swapping theirs.
                Ok(Change::Address(*id, Member { address: address.clone(), ..(*member).clone() }))
            }
            Operation::Lead { name: None } => Ok(Change::HandOver { to: None, then: Step::Done }),
            Operation::Lead { name: Some(name) } => {
                let (id, _) = self.member_named(name).ok_or_else(|| Refusal::NotFound(name.clone()))?;
                if *id == self.metrics.id {
                    return Ok(Change::None);
                }
                if is_witness(*id) {
                    return Err(Refusal::Witness(name.clone()));
                }
                if !voters.contains(id) {
                    return Err(Refusal::Learner(name.clone()));
                }
                if !self.reaches(*id) {
                    return Err(Refusal::Unreachable(name.clone()));
                }
                if !self.healthy(&BTreeSet::from([*id, self.metrics.id])).contains(id) {
                    return Err(Refusal::NotReady(name.clone()));
                }
                Ok(Change::HandOver { to: Some(*id), then: Step::Done })
            }
        }
    }

    /// Decides on adding a learner. `id_of` derives its id from the name and the incarnation.
    fn add(
        &self,
        id_of: fn(&str, u64) -> NodeId,
        name: &str,
        address: &str,
        incarnation: u64,
    ) -> Result<Change, Refusal> {
        let voters: BTreeSet<NodeId> = self.metrics.membership_config.voter_ids().collect();
        let id = id_of(name, incarnation);
        let learner = Member { name: name.to_owned(), address: address.to_owned() };
        match self.nodes.get(&id) {
            Some(member) if **member == learner || voters.contains(&id) => return Ok(Change::None),
            Some(_) => return check_address_is_free(self.all(), id, address).map(|()| Change::Address(id, learner)),
            None => {}
        }
        // Replace learners left by an earlier join: this data directory under another name, or an unreachable learner
        // with this name.
        let is_left_over = |(node, member): &(NodeId, Member)| {
            let is_same_directory = *node == id_of(&member.name, incarnation);
            !voters.contains(node) && (is_same_directory || (member.name == name && !self.reaches(*node)))
        };
        let others: Vec<_> = self.all().filter(|other| !is_left_over(other)).collect();
        if others.iter().any(|(_, member)| member.name == name) {
            return Err(Refusal::NameTaken(name.to_owned()));
        }
        if let Some((_, witness)) = others.iter().find(|(other, _)| is_witness(*other) && is_witness(id)) {
            return Err(Refusal::SecondWitness(witness.name.clone()));
        }
        check_address_is_free(others.iter().cloned(), id, address)?;
        self.change(voters, others.into_iter().chain([(id, learner)]).collect())
    }

    fn change(&self, voters: BTreeSet<NodeId>, nodes: BTreeMap<NodeId, Member>) -> Result<Change, Refusal> {
        let before: BTreeSet<NodeId> = self.metrics.membership_config.voter_ids().collect();
        assert!(before.symmetric_difference(&voters).count() <= 1, "voters change one at a time");
        assert!(voters.contains(&self.metrics.id), "a leader hands over before it is removed");
        // Every voter is also a node, so this can't fail.
        Membership::new(vec![voters], nodes).map(Change::To).map_err(|error| Refusal::NotFound(error.to_string()))
    }

    fn all(&self) -> impl Iterator<Item = (NodeId, Member)> {
        self.nodes.iter().map(|(id, member)| (**id, (*member).clone()))
    }

    fn member_named(&self, name: &str) -> Option<(&NodeId, &Member)> {
        self.nodes.iter().find(|(_, member)| member.name == name).map(|(id, member)| (*id, *member))
    }

    /// Fails unless the member has the entries up to `index`.
    fn check_has_entry(&self, id: NodeId, index: u64) -> Result<(), Refusal> {
        let has = self.matching(id).unwrap_or(0);
        let last = self.metrics.last_log_index.unwrap_or(0);
        if has >= index || id == self.metrics.id {
            return Ok(());
        }
        Err(Refusal::Behind { name: self.peers.name_of(id), entries: last.saturating_sub(has) })
    }

    /// Fails unless a majority of `voters` is healthy.
    fn check_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), Refusal> {
        let quorum = voters.len() / 2 + 1;
        let healthy = self.healthy(voters);
        if healthy.len() >= quorum {
            return Ok(());
        }
        let name = |id: &NodeId| self.nodes.get(id).map_or(id.to_string(), |member| member.name.clone());
        Err(Refusal::Quorum { voters: voters.len(), quorum, reachable: healthy.iter().map(name).collect() })
    }

    /// The subset of `members` that is reachable, and has no disk fault and no link fault within the group.
    fn healthy(&self, members: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let faults = self.peers.local().health.conditions().faults(members, Some(self.metrics.id));
        let is_healthy = |id: &NodeId| self.reaches(*id) && faults.iter().all(|(member, _)| member != id);
        members.iter().copied().filter(is_healthy).collect()
    }

    fn reaches(&self, id: NodeId) -> bool {
        let answered = self.metrics.heartbeat.as_ref().and_then(|all| all.get(&id).copied().flatten());
        let is_recent =
            answered.is_some_and(|at| at.elapsed() < self.peers.local().adapt_timeout_for(id, REACHABLE_WITHIN));
        // A slow disk lengthens that timeout, whereas a closed connection shows at once that a member is gone.
        id == self.metrics.id || (is_recent && self.peers.is_connected(id))
    }

    /// The last entry that a member is known to have.
    fn matching(&self, id: NodeId) -> Option<u64> {
        self.metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten()).map(|id| id.index)
    }
}

fn check_address_is_free(
    mut members: impl Iterator<Item = (NodeId, Member)>,
    id: NodeId,
    address: &str,
) -> Result<(), Refusal> {
    match members.find(|(node, member)| *node != id && member.address == address) {
        Some((_, Member { name, address })) => Err(Refusal::AddressTaken { name, address }),
        None => Ok(()),
    }
}

/// The voters, without the witness.
pub(crate) fn voting_replicas(membership: &StoredMembership) -> Vec<NodeId> {
    membership.voter_ids().filter(|id| !is_witness(*id)).collect()
}

/// All members, sorted by name.
pub(crate) fn list(membership: &StoredMembership, leader: Option<NodeId>) -> Vec<MemberInfo> {
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let mut all: Vec<_> = membership
        .nodes()
        .map(|(id, member)| MemberInfo {
            id: *id,
            member: member.clone(),
            voter: voters.contains(id),
            leader: leader == Some(*id),
        })
        .collect();
    all.sort_by(|a, b| a.member.name.cmp(&b.member.name));
    all
}
