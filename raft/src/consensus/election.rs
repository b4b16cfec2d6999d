//! Decides when an election begins and when a leader gives up. openraft's timers are off, because their length is fixed
//! when Raft starts.
//!
//! A replica that suspects its leader (`detector`) asks the voters for a pre-vote, which changes nothing. A voter agrees
//! if it has the same suspicion and no newer log. Once a quorum agrees, the replica campaigns. So a replica with a bad
//! link disturbs nobody, and one with the newest log of a majority wins at the first attempt.
//!
//! A leader that no quorum answers steps down. Otherwise the followers that it still reaches would never agree to an
//! election, although they may be part of a majority without it.
//!
//! A witness counts only the agreement of replicas with an older log. Any other one can win by itself. Once it leads, the
//! witness sends its entries, and transfers the leadership to the first replica that has them all.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{RaftMetrics, ServerState};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::route::Route;
use crate::fencing::divergence::DivergenceRecord;
use crate::model::identity::is_witness;
use crate::model::timing::{MAX_TIMEOUT, Measurements};
use crate::model::types::{LeaderId, Membership, NodeId, TypeConfig, Vote, is_quorum};
use crate::peer::detector::{Ballot, Cause, Detector};
use crate::runtime::watch;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// A handle; clones refer to the same replica.
#[derive(Clone)]
pub(crate) struct Elections {
    route: Route,
    divergence: DivergenceRecord,
    /// The only voter waits until then. It may be an old image or a restored backup, and the living cluster calls it
    /// before.
    listens_until: Instant,
    /// Counts the requests for pre-votes whose senders will agree instead of campaigning: those with an older log than
    /// this replica's, and a witness with the same.
    invitations: Arc<watch::Sender<u64>>,
}

impl Elections {
    pub(crate) fn new(route: Route, divergence: DivergenceRecord, listens_until: Instant) -> Elections {
        Elections { route, divergence, listens_until, invitations: Arc::new(watch::Sender::new(0)) }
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

    /// How long a leader may be without answers of a quorum, and how long the agreement to an election is valid.
    fn quorum_timeout(&self) -> Duration {
        3 * self.measurements().floors.election_max + self.measurements().slack()
    }

    fn may_lead(&self) -> bool {
        self.route.missing().allow_leading() && !self.divergence.has_diverged()
    }

    /// Runs until Raft stops. Errors of Raft below mean just that, and are ignored.
    pub(crate) async fn run(self) {
        let mut changes = self.route.raft.server_metrics();
        self.detector().expect_winner(Duration::ZERO);
        loop {
            let (state, vote, membership) = {
                let server = changes.borrow_and_update();
                (server.state, server.vote, server.membership_config.membership().clone())
            };
            if state != ServerState::Leader && self.detector().leader() == Some(self.id()) {
                self.detector().expect_winner(Duration::ZERO);
            }
            let is_only_voter = membership.voter_ids().eq([self.id()]);
            let act = async {
                match state {
                    ServerState::Leader if membership.nodes().count() == 1 => self.detector().leads(self.id()),
                    ServerState::Leader if is_witness(self.id()) => {
                        tokio::join!(self.lead(vote, &membership), self.hand_over(vote, &membership));
                    }
                    ServerState::Leader => self.lead(vote, &membership).await,
                    ServerState::Candidate if is_only_voter => {}
                    _ if is_only_voter => self.elect_itself().await,
                    _ => drop(tokio::join!(self.follow(&membership), self.redial())),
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

    async fn elect_itself(&self) {
        sleep_until(self.listens_until).await;
        while !self.may_lead() {
            sleep(self.measurements().floors.heartbeat).await;
        }
        drop(self.route.raft.trigger().elect(false).await);
    }

    /// Finds out at once why a connection to the leader has ended.
    async fn redial(&self) {
        let mut closings = self.detector().closings();
        while closings.changed().await.is_ok() {
            if let Some(leader) = self.detector().leader() {
                self.route.peers.connect(leader).await;
            }
        }
    }

    async fn follow(&self, membership: &Membership) {
        let Route { raft, peers, metrics, .. } = &self.route;
        loop {
            let (cause, leader) = match self.detector().suspicion().await {
                Cause::Refused(leader) => ("refused", Some(leader)),
                Cause::Silent(leader) => ("silent", Some(leader)),
                Cause::NoWinner => ("no_winner", None),
            };
            metrics.suspicions.with_label_values(&[cause]).inc();
            if let Some(leader) = leader {
                tracing::info!(leader = peers.name_of(leader), cause, "suspecting the leader");
            }
            let ballot = tokio::select! {
                biased;
                () = self.detector().trust() => continue,
                ballot = self.canvass(membership) => ballot,
            };
            metrics.elections.inc();
            self.detector().expect_winner(Duration::ZERO);
            drop(raft.trigger().elect(false).await);
            // Snapshots reach the core through another queue, so the ballot lasts until the core has the vote.
            drop(raft.with_raft_state(|_| ()).await);
            drop(ballot);
        }
    }

    /// Waits until this replica may start an election.
    async fn canvass(&self, membership: &Membership) -> Ballot<'_> {
        let Route { raft, log, .. } = &self.route;
        loop {
            sleep_until(self.detector().promised_until()).await;
            // A voter whose removal is not committed may have the newest log.
            let is_voter = membership.voter_ids().any(|id| id == self.id())
                || raft.metrics().borrow_watched().committed_membership_config.voter_ids().any(|id| id == self.id());
            if is_voter && self.may_lead() {
                let term = log.vote().map_or(0, |vote| vote.leader_id.term);
                let request = VoteRequest::new(Vote::new(term + 1, self.id()), log.last());
                if timeout(self.quorum_timeout(), self.poll(&request, membership)).await.is_err() {
                    continue;
                }
                // Raft's core chooses the term, so the ballot keeps every leader out.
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

    /// Waits until a quorum agrees. Each voter is asked by itself, so that a silent one delays nothing.
    async fn poll(&self, request: &VoteRequest<TypeConfig>, membership: &Membership) {
        #[cfg(test)]
        if Host::has_bug(Bug::CampaignsAlone) {
            return;
        }
        let counts = |answer: VoteResponse<TypeConfig>| {
            let is_needed = !is_witness(self.id()) || answer.last_log_id < request.last_log_id;
            #[cfg(test)]
            let is_needed = (is_needed || Host::has_bug(Bug::WitnessAlwaysCampaigns))
                && !(is_witness(self.id()) && Host::has_bug(Bug::WitnessNeverCampaigns))
                && !self.ignores_its_log();
            is_needed && agrees(request, &answer)
        };
        let persuade = async |id| {
            let mut invitations = self.invitations.subscribe();
            while !self.route.peers.pre_vote(id, request).await.is_some_and(counts) {
                drop(timeout(self.measurements().floors.heartbeat, invitations.changed()).await);
            }
            id
        };
        let mut asked: FuturesUnordered<_> =
            membership.voter_ids().filter(|id| *id != self.id()).map(persuade).collect();
        let mut agreed = BTreeSet::new();
        while !self.is_quorum(membership, &agreed) {
            match asked.next().await {
                Some(id) => agreed.insert(id),
                None => pending().await,
            };
        }
    }

    /// Whether these peers and this replica are a quorum.
    fn is_quorum(&self, membership: &Membership, peers: &BTreeSet<NodeId>) -> bool {
        is_quorum(membership, |id| id == self.id() || peers.contains(&id))
    }

    /// Answers without Raft's core, which may be waiting for the disk.
    pub(crate) fn pre_vote(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        let (vote, last) = (self.route.log.vote().unwrap_or(Vote::new(0, 0)), self.route.log.last());
        #[cfg(test)]
        let last = last.filter(|_| !self.ignores_its_log());
        if request.last_log_id < last || request.last_log_id == last && is_witness(request.vote.leader_id.node_id) {
            self.invitations.send_if_modified(|count| {
                *count += 1;
                true
            });
        }
        VoteResponse { vote, vote_granted: request.last_log_id >= last && self.detector().agrees(), last_log_id: last }
    }

    pub(crate) async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let (ballot, began) = (self.detector().ballot(request.vote.leader_id), Instant::now());
        // The flag skips openraft's lease and nothing else. Without a ballot that lease, which outlasts every promise,
        // refuses the vote. A leader that transfers its leadership has given up its own lease.
        request.leadership_transfer |= ballot.is_some();
        #[cfg(test)]
        if self.ignores_its_log() {
            request.last_log_id = request.last_log_id.max(self.route.log.last());
        }
        let answer = self.route.raft.vote(request).await?;
        if answer.vote_granted {
            self.detector().expect_winner(began.elapsed());
        }
        Ok(answer)
    }

    #[cfg(test)]
    fn ignores_its_log(&self) -> bool {
        is_witness(self.id()) && Host::has_bug(Bug::WitnessVotesForOlderLogs)
    }

    /// Ends the term of a witness. If the transfer fails, it falls silent, and the replica wins an ordinary election.
    async fn hand_over(&self, vote: Vote, membership: &Membership) {
        #[cfg(test)]
        if Host::has_bug(Bug::WitnessKeepsLeading) {
            return;
        }
        let Route { raft, peers, .. } = &self.route;
        tracing::info!("this witness has entries that a replica lacks, and leads until it has sent them");
        let catch_up = async |id: NodeId| {
            while peers.ready_to_lead(&[id]).await.get(&id) != Some(&true) {
                sleep(self.measurements().floors.heartbeat).await;
            }
            // The first entry of this term is also its last.
            let has_all = move |raft: &RaftMetrics<TypeConfig>| {
                let matching = raft.replication.as_ref().and_then(|all| *all.get(&id)?);
                matching.is_some_and(|last| last.leader_id == vote.leader_id)
            };
            raft.wait(None).metrics(has_all, "a replica that has caught up").await.ok().map(|_| id)
        };
        let mut replicas: FuturesUnordered<_> =
            membership.voter_ids().filter(|id| *id != self.id()).map(catch_up).collect();
        if let Some(Some(to)) = replicas.next().await {
            tracing::info!(to = peers.name_of(to), "transferring the leadership");
            drop(self.route.transfer_leader(to).await);
        }
    }

    /// Sends heartbeats until this leader steps down.
    async fn lead(&self, vote: Vote, membership: &Membership) {
        let (Route { raft, peers, tasks, transferred, .. }, measurements) = (&self.route, self.measurements());
        let interval = measurements.floors.heartbeat;
        let (mut unanswered, mut unacknowledged) = (Lapse::new(), Lapse::new());
        let (mut late, mut hung) = (Vec::new(), Lapse::new());
        while unanswered.lasted < self.quorum_timeout() && unacknowledged.lasted < MAX_TIMEOUT {
            self.detector().leads(self.id());
            let began = Instant::now();
            // A leader that can't serve stays silent, and steps down if nobody replaces it.
            let serves = self.route.missing().allow_leading()
                && transferred.load(Ordering::Acquire) < vote.leader_id.term
                && hung.lasted < self.quorum_timeout();
            if serves {
                // openraft sends a heartbeat only after the answer to the last one. That takes long on a slow link, and
                // waits for the follower's disk and for both cores. Probes show meanwhile that both sides are alive.
                for &id in &late {
                    let (peers, in_flight) = (peers.clone(), self.route.metrics.probes_in_flight.clone());
                    tasks.spawn(async move {
                        in_flight.inc();
                        peers.probe(id, Some(vote)).await;
                        in_flight.dec();
                    });
                }
                drop(raft.trigger().heartbeat().await);
            }
            let core_answers =
                async { late.is_empty() || timeout(interval, raft.with_raft_state(|_| ())).await.is_ok() };
            hung.advance(interval, tokio::join!(core_answers, sleep(interval)).0);
            let prompt = measurements.acknowledged_since(began);
            late =
                membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.id() && !prompt.contains(id)).collect();
            let mut answered = measurements.acknowledged_since(unanswered.since);
            if serves {
                answered.append(&mut measurements.probed_since(unanswered.since));
            }
            unanswered.advance(interval, self.is_quorum(membership, &answered));
            let acknowledged = measurements.acknowledged_since(unacknowledged.since);
            unacknowledged.advance(interval, self.is_quorum(membership, &acknowledged));
            #[cfg(test)]
            if Host::has_bug(Bug::LeadsWithoutQuorum) {
                (unanswered, unacknowledged) = (Lapse::new(), Lapse::new());
            }
        }
        self.step_down(vote).await;
    }

    /// openraft has no call for this. A vote for another candidate does it, and is always safe, also if that candidate
    /// doesn't exist. The one that directly follows this leader is older than any real successor, and so deposes nobody.
    async fn step_down(&self, own: Vote) {
        tracing::warn!(term = own.leader_id.term, "no quorum of the replicas answers this leader: stepping down");
        self.route.metrics.step_downs.inc();
        let next = match own.leader_id.node_id.checked_add(1) {
            Some(node) => Vote::new(own.leader_id.term, node),
            None => Vote::new(own.leader_id.term + 1, 0),
        };
        loop {
            let request = VoteRequest { vote: next, last_log_id: self.route.log.last(), leadership_transfer: true };
            // It is refused if the log has grown meanwhile.
            if !self.route.raft.vote(request).await.is_ok_and(|answer| answer.vote == own) {
                return;
            }
        }
    }
}

/// Earlier releases refuse a pre-vote with a lower vote than their own. Only a real election tells the candidate their
/// term. It can't win that one, nor depose a leader that they follow.
fn agrees(request: &VoteRequest<TypeConfig>, answer: &VoteResponse<TypeConfig>) -> bool {
    answer.vote_granted || answer.vote.leader_id > request.vote.leader_id && answer.last_log_id <= request.last_log_id
}

/// How long something has not happened. Intervals are counted, so that a stalled process draws no wrong conclusion.
struct Lapse {
    since: Instant,
    lasted: Duration,
}

impl Lapse {
    fn new() -> Lapse {
        Lapse { since: Instant::now(), lasted: Duration::ZERO }
    }

    fn advance(&mut self, interval: Duration, has_happened: bool) {
        match has_happened {
            true => *self = Lapse::new(),
            false => self.lasted += interval,
        }
    }
}
