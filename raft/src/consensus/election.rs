//! Decides when an election begins. openraft's timers are off, because their length is fixed when Raft starts.
//!
//! A replica that suspects its leader (`detector`) asks the voters for a pre-vote, which changes nothing. A voter agrees
//! if it has the same suspicion and no newer log. Once a quorum agrees, the replica campaigns. So a replica with a bad
//! link disturbs nobody, and one with the newest log of a majority wins at the first attempt.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::boot_check::BootCheck;
use super::changes::ServerChanges;
use super::leader::Term;
use super::membership::Manager;
use super::route::Route;
use super::rules::{self, Failure};
use crate::fencing::divergence::DivergenceRecord;
use crate::model::identity::is_witness;
use crate::model::link::PROBE_INTERVAL;
use crate::model::sleep::shares_suspicion;
use crate::model::timing::Measurements;
use crate::model::types::{LeaderId, LogId, Membership, NodeId, TypeConfig, Vote, is_quorum};
use crate::peer::detector::{Ballot, Cause, Detector};
use crate::runtime::watch;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// For how long a replica lets others campaign first after it has failed as a leader
/// (`leader_that_has_given_way_does_not_win_again`).
const FAILURE_MEMORY: Duration = Duration::from_secs(60);
/// A leader with unstable links hands over after this many consecutive checks. By then, packet loss that affects the
/// whole network has shown on the other members' links too.
const CHECKS_OF_UNSTABLE_LINKS: u32 = 5;

/// Campaigns, leads and answers vote requests for this replica. Clones share the state.
#[derive(Clone)]
pub(crate) struct Elections {
    route: Route,
    manager: Manager,
    divergence: DivergenceRecord,
    boot_check: BootCheck,
    /// A sole voter doesn't elect itself before this time. It may be an old disk image or a restored backup, and the
    /// live cluster needs time to connect and fence it.
    listens_until: Instant,
    /// Counts pre-vote requests from members that would vote for this replica: those with an older log, and a witness
    /// with an equal one. Each such request makes this replica retry its own pre-votes at once
    /// (`witness_that_notices_a_crash_late_delays_the_election_only_as_long`).
    invitations: Arc<watch::Sender<u64>>,
    /// When this replica last stepped down with [`Failure::NoQuorumWorks`].
    last_failure: Arc<Mutex<Option<Instant>>>,
}

/// The role to act in. openraft reports a new role at once, but a new vote only when it is durable. Until then, a
/// winner counts as a candidate.
fn role(state: ServerState, vote: &Vote, own: NodeId) -> ServerState {
    let has_won = vote.committed && vote.leader_id.node_id == own;
    if state == ServerState::Leader && !has_won { ServerState::Candidate } else { state }
}

impl Elections {
    pub(crate) fn new(
        route: Route,
        manager: Manager,
        divergence: DivergenceRecord,
        listens_until: Instant,
    ) -> Elections {
        let invitations = Arc::new(watch::Sender::new(0));
        let last_failure = Arc::default();
        let boot_check = BootCheck::new(route.clone());
        Elections { route, manager, divergence, boot_check, listens_until, invitations, last_failure }
    }

    fn id(&self) -> NodeId {
        self.route.peers.local().hello.node
    }

    fn detector(&self) -> &Detector {
        &self.route.peers.local().detector
    }

    fn measurements(&self) -> &Measurements {
        &self.route.peers.local().measurements
    }

    /// How long the agreement to an election is valid, and how long others get to win one.
    fn quorum_timeout(&self, slack: Duration) -> Duration {
        3 * self.measurements().floors.election_max + slack
    }

    fn may_lead(&self) -> bool {
        self.route.missing().allow_leading() && !self.divergence.has_diverged()
    }

    /// Runs until Raft stops. Calls to Raft fail only after that, so this module ignores their errors.
    pub(crate) async fn run(self) {
        tokio::select! {
            biased;
            () = self.act_in_each_role() => {}
            () = self.boot_check.run().then(|()| pending()) => {}
        }
    }

    /// Acts in the current role, and starts over whenever the role, vote or membership changes.
    async fn act_in_each_role(&self) {
        let mut changes = ServerChanges::of(&self.route.raft);
        self.detector().expect_winner(Duration::ZERO);
        loop {
            let (state, vote, membership) = {
                let server = changes.current();
                (
                    role(server.state, &server.vote, self.id()),
                    server.vote,
                    server.membership_config.membership().clone(),
                )
            };
            if state != ServerState::Leader && self.detector().leader() == Some(self.id()) {
                self.detector().expect_winner(Duration::ZERO);
            }
            let is_only_voter = membership.voter_ids().eq([self.id()]);
            let term = Term { route: &self.route, vote, membership: &membership };
            let act = async {
                match state {
                    ServerState::Leader if membership.nodes().count() == 1 => self.detector().leads(self.id()),
                    ServerState::Leader if is_witness(self.id()) => {
                        tokio::join!(self.lead(&term), term.hand_over_from_witness());
                    }
                    ServerState::Leader => tokio::select! {
                        biased;
                        () = self.lead(&term) => {}
                        () = self.leave_unstable_links(&membership) => {}
                    },
                    ServerState::Candidate if is_only_voter => {}
                    _ if is_only_voter => self.elect_itself().await,
                    _ => self.follow_while_awake(&membership).await,
                }
                pending::<()>().await;
            };
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = act => {}
            }
        }
    }

    /// Leads until the rules demand another leader, and then transfers the leadership or steps down.
    async fn lead(&self, term: &Term<'_>) {
        let failure = term.lead().await;
        let message = match failure {
            Failure::NoQuorumAnswers => "this leader can't reach a quorum: stepping down",
            Failure::NoQuorumWorks => {
                "too few replicas can connect to this leader and accept its entries: stepping down"
            }
            Failure::Disk => "this leader's disk is hung, too slow or full: transferring the leadership",
        };
        let problems: Vec<_> = self.route.problems().into_iter().map(|problem| problem.text).collect();
        tracing::warn!(term = term.vote.leader_id.term, problems = problems.join("; "), "{message}");
        if failure == Failure::NoQuorumWorks {
            *self.last_failure.lock() = Some(Instant::now());
        }
        // A transfer saves the followers their timeout, but needs a follower that can get all entries.
        if failure != Failure::Disk || self.manager.hand_over(None).await.is_err() {
            self.route.metrics.step_downs.inc();
            term.step_down().await;
        }
    }

    /// Transfers the leadership when only this leader's links are unstable. Never returns: if no successor takes over,
    /// the leader stays.
    async fn leave_unstable_links(&self, membership: &Membership) {
        let mut checks = 0;
        loop {
            self.route.peers.local().steady.until_ended().await;
            sleep(PROBE_INTERVAL).await;
            let conditions = self.route.peers.local().health.conditions();
            checks = if rules::has_worst_links(self.id(), &conditions, membership) { checks + 1 } else { 0 };
            if checks == CHECKS_OF_UNSTABLE_LINKS {
                checks = 0;
                tracing::warn!("only this leader's network links are unstable: transferring the leadership");
                if let Err(error) = self.manager.hand_over(None).await {
                    tracing::warn!(%error, "failed to transfer the leadership");
                }
            }
        }
    }

    /// Starts the election of a sole voter, as soon as it may lead.
    async fn elect_itself(&self) {
        sleep_until(self.listens_until).await;
        while !self.may_lead() {
            sleep(self.measurements().floors.heartbeat).await;
        }
        drop(self.route.raft.trigger().elect(false).await);
    }

    /// Watches the leader, unless this member is a sleeping witness. Never returns.
    async fn follow_while_awake(&self, membership: &Membership) {
        let gate = &self.route.peers.local().sleep;
        loop {
            gate.until_resumed(self.id()).await;
            tokio::select! {
                biased;
                () = gate.until_paused(self.id()) => {}
                _ = async { tokio::join!(self.follow(membership), self.redial()) } => {}
            }
        }
    }

    /// Reconnects whenever a connection to the leader closes. A refused connection shows at once that its process is
    /// gone.
    async fn redial(&self) {
        let mut closings = self.detector().closings();
        while closings.changed().await.is_ok() {
            if let Some(leader) = self.detector().leader() {
                self.route.peers.connect(leader).await;
            }
        }
    }

    /// Starts an election whenever this replica suspects the leader and a quorum agrees. Never returns.
    async fn follow(&self, membership: &Membership) {
        let Route { raft, peers, metrics, .. } = &self.route;
        loop {
            let (cause, leader) = match self.detector().wait_for_suspicion().await {
                Cause::Refused(leader) => ("refused", Some(leader)),
                Cause::Silent(leader) => ("silent", Some(leader)),
                Cause::NoWinner => ("no_winner", None),
            };
            metrics.suspicions.with_label_values(&[cause]).inc();
            if let Some(leader) = leader {
                tracing::info!(leader = peers.name_of(leader), cause, "suspecting the leader");
                self.measurements().mark_lost(leader);
            }
            let ballot = tokio::select! {
                biased;
                () = self.detector().wait_for_trust() => continue,
                ballot = self.win_pre_vote(membership) => ballot,
            };
            assert!(!self.detector().agrees(), "a candidate's ballot keeps it from agreeing to a rival");
            metrics.elections.inc();
            self.detector().expect_winner(Duration::ZERO);
            drop(raft.trigger().elect(false).await);
            // Snapshots reach the core through another queue, so the ballot lasts until the core has the vote.
            drop(raft.with_raft_state(|_| ()).await);
            drop(ballot);
        }
    }

    /// Repeats pre-votes until a quorum agrees. The returned ballot keeps this replica from acknowledging any leader
    /// while it starts the election.
    async fn win_pre_vote(&self, membership: &Membership) -> Ballot<'_> {
        let raft = &self.route.raft;
        let began = Instant::now();
        loop {
            sleep_until(self.detector().promised_until()).await;
            // A voter whose removal is not committed may have the newest log.
            let is_voter = membership.voter_ids().any(|id| id == self.id())
                || raft.metrics().borrow_watched().committed_membership_config.voter_ids().any(|id| id == self.id());
            if is_voter && self.may_lead() && began.elapsed() >= self.campaign_delay(membership) {
                if !self.collect_pre_votes(membership).await {
                    continue;
                }
                self.wait_for_late_votes().await;
                // Raft's core has yet to choose the term, so the ballot names the highest possible candidate.
                if self.detector().agrees()
                    && self.may_lead()
                    && let Some(ballot) = self.detector().ballot(LeaderId { term: u64::MAX, node_id: NodeId::MAX })
                {
                    return ballot;
                }
            }
            sleep(self.measurements().floors.heartbeat).await;
        }
    }

    /// Gives a candidate's current election a moment to succeed. A link that has stalled delivers the votes together with
    /// the agreement to the next election (`candidate_counts_a_vote_that_arrives_together_with_an_agreement`).
    async fn wait_for_late_votes(&self) {
        let is_candidate = self.route.raft.server_metrics().borrow_watched().state == ServerState::Candidate;
        #[cfg(test)]
        let is_candidate = is_candidate && !Host::has_bug(Bug::DiscardsLateVotes);
        if is_candidate {
            // A vote needs a sync, and an agreement doesn't.
            sleep(self.measurements().floors.heartbeat + 2 * self.measurements().quorum_sync()).await;
        }
    }

    /// How long this replica lets the others campaign first. A replica with a slower disk would otherwise ask for votes
    /// after another has won, and depose it (`slow_follower_neither_deposes_a_leader_nor_lengthens_timeouts`).
    fn campaign_delay(&self, membership: &Membership) -> Duration {
        let has_failed = self.last_failure.lock().is_some_and(|at| at.elapsed() < FAILURE_MEMORY);
        let conditions = self.route.peers.local().health.conditions();
        let stands_back = rules::stands_back(self.id(), has_failed, &conditions, membership);
        let lag = self.measurements().sync_lag().saturating_sub(self.measurements().floors.heartbeat);
        #[cfg(test)]
        let lag = if Host::has_bug(Bug::NeverStandsBack) { Duration::ZERO } else { lag };
        // A slow link to the witness must not delay the only replica that is left.
        let rivals = self.route.peers.replicas().into_iter();
        let slack = rivals.map(|id| self.measurements().slack_if_answering(id)).max().unwrap_or_default();
        lag + if stands_back { self.quorum_timeout(slack.min(self.measurements().slack())) } else { Duration::ZERO }
    }

    /// Requests pre-votes until a quorum agrees, and returns false if the first agreement expires before that. Voters are
    /// asked concurrently, so that a silent one delays nothing.
    async fn collect_pre_votes(&self, membership: &Membership) -> bool {
        #[cfg(test)]
        if Host::has_bug(Bug::CampaignsAlone) {
            return true;
        }
        let others = membership.voter_ids().filter(|id| *id != self.id());
        let mut asked: FuturesUnordered<_> = others.map(|id| self.ask_until_agreed(id)).collect();
        let mut agreed = BTreeSet::new();
        let mut expires = None;
        // A sole voter needs no follower.
        let mut has_follower = asked.is_empty();
        while !(has_follower && self.is_quorum(membership, &agreed)) {
            let agreement = async {
                match asked.next().await {
                    Some(agreement) => agreement,
                    None => pending().await,
                }
            };
            let agreement = match expires {
                Some(expires) => timeout_at(expires, agreement).await.ok(),
                None => Some(agreement.await),
            };
            let Some((id, log)) = agreement else { return false };

            expires.get_or_insert_with(|| Instant::now() + self.quorum_timeout(self.measurements().slack()));
            agreed.insert(id);
            has_follower |= rules::can_catch_up(self.id(), self.route.log.last_purged(), log);
        }
        true
    }

    /// Returns the voter with its last entry. A late request is repeated but not abandoned, because the link may have
    /// become slow since it was last measured.
    async fn ask_until_agreed(&self, id: NodeId) -> (NodeId, Option<LogId>) {
        let mut invitations = self.invitations.subscribe();
        let mut requests = FuturesUnordered::new();
        #[cfg(test)]
        let first_last_entry = self.route.log.last();
        loop {
            // The last entries of the old leader may reach the log after the suspicion has begun.
            let last_entry = self.route.log.last();
            #[cfg(test)]
            let last_entry = if Host::has_bug(Bug::RepeatsOutdatedPreVote) { first_last_entry } else { last_entry };
            requests.push(self.ask_for_agreement(id, last_entry));
            let Ok(agreement) = timeout(PROBE_INTERVAL, requests.next()).await else { continue };
            if let Some(answer) = agreement.flatten() {
                return (id, answer.last_log_id);
            }
            drop(timeout(self.measurements().floors.heartbeat, invitations.changed()).await);
        }
    }

    /// Requests one pre-vote, and returns the answer if it counts as agreement.
    async fn ask_for_agreement(&self, id: NodeId, last_entry: Option<LogId>) -> Option<VoteResponse<TypeConfig>> {
        let Route { log, peers, .. } = &self.route;
        if !self.may_ally_with(id, last_entry) {
            return None;
        }
        let term = log.vote().map_or(0, |vote| vote.leader_id.term);
        let request = VoteRequest::new(Vote::new(term + 1, self.id()), last_entry);
        let answer = peers.pre_vote(id, &request).await?;

        let is_needed = rules::counts_agreement(self.id(), last_entry, answer.last_log_id);
        #[cfg(test)]
        let is_needed = is_needed && !self.ignores_its_log();
        (is_needed && agrees(&request, &answer) && self.may_ally_with(id, last_entry)).then_some(answer)
    }

    /// Whether this member may join the other in electing a candidate whose log ends with `last_entry`.
    fn may_ally_with(&self, id: NodeId, last_entry: Option<LogId>) -> bool {
        !is_witness(id) || self.boot_check.permits(last_entry)
    }

    /// Whether these peers and this replica are a quorum.
    fn is_quorum(&self, membership: &Membership, peers: &BTreeSet<NodeId>) -> bool {
        is_quorum(membership, |id| id == self.id() || peers.contains(&id))
    }

    /// Answers a pre-vote request. This bypasses Raft's core, which may be waiting for the disk.
    pub(crate) fn pre_vote(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        let vote = self.route.log.vote().unwrap_or(Vote::new(0, 0));
        let last = self.route.log.last();
        #[cfg(test)]
        let last = last.filter(|_| !self.ignores_its_log());
        let sender_is_witness = is_witness(request.vote.leader_id.node_id);
        let is_better_candidate = request.last_log_id < last || (request.last_log_id == last && sender_is_witness);
        if is_better_candidate {
            self.invitations.send_if_modified(|count| {
                *count += 1;
                true
            });
        }
        let is_blocked = self.route.peers.local().health.is_blocked();
        let is_sleeping_witness = self.route.peers.local().sleep.pauses(self.id());
        let suspects = shares_suspicion(self.detector().agrees(), is_sleeping_witness);
        let vote_granted = rules::agrees(request.last_log_id, last, suspects, is_blocked)
            && self.may_ally_with(request.vote.leader_id.node_id, request.last_log_id);
        VoteResponse { vote, vote_granted, last_log_id: last }
    }

    /// Answers a vote request. The failure detector decides whether the leader's lease has expired, and openraft the
    /// rest.
    pub(crate) async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let ballot = self.detector().ballot(request.vote.leader_id);
        let began = Instant::now();
        // openraft rejects votes during its own leader lease, which outlasts every promise of the detector. Marking the
        // request as a transfer from this voter's current vote skips that lease check and nothing else. That is safe
        // with a ballot, and in a real transfer, where the leader has given up its lease. So has a leader that
        // campaigns again, but openraft handles that case itself.
        if ballot.is_some() || request.leadership_transfer_from.is_some() {
            request.leadership_transfer_from = self.route.log.vote();
        }
        #[cfg(test)]
        if self.ignores_its_log() {
            request.last_log_id = request.last_log_id.max(self.route.log.last());
        }
        let candidate = request.vote.leader_id;
        let offered = request.last_log_id;
        let answer = self.route.raft.vote(request).await?;
        if answer.vote_granted {
            assert_eq!(answer.vote.leader_id, candidate, "a granted vote names its candidate");
            assert!(offered >= answer.last_log_id, "no candidate with an older log gets a vote");
            self.detector().expect_winner(began.elapsed());
        }
        Ok(answer)
    }

    /// Whether the simulation has planted the bug that makes a witness vote for older logs.
    #[cfg(test)]
    fn ignores_its_log(&self) -> bool {
        is_witness(self.id()) && Host::has_bug(Bug::WitnessVotesForOlderLogs)
    }
}

/// Whether the answer to a pre-vote counts as agreement.
///
/// Earlier releases reject a pre-vote that is lower than their own vote. Such a rejection counts too, because only a
/// real election tells the candidate their term. The candidate can't win that election, nor depose a leader that they
/// follow.
fn agrees(request: &VoteRequest<TypeConfig>, answer: &VoteResponse<TypeConfig>) -> bool {
    let rejected_only_for_term =
        answer.vote.leader_id > request.vote.leader_id && answer.last_log_id <= request.last_log_id;
    answer.vote_granted || rejected_only_for_term
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn winner_leads_once_its_vote_is_durable() {
        let votes = [Vote::new(2, 7), Vote::new_committed(1, 8), Vote::new_committed(2, 7)];
        let roles = votes.map(|vote| role(ServerState::Leader, &vote, 7));
        assert_eq!(roles, [ServerState::Candidate, ServerState::Candidate, ServerState::Leader]);
        assert_eq!(role(ServerState::Follower, &votes[1], 7), ServerState::Follower);
    }
}
