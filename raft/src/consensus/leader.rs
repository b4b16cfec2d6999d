//! One term of a leader: it sends heartbeats, observes its followers, and gives up the leadership when `rules::judge`
//! says so.
//!
//! Durations advance by one heartbeat interval per iteration instead of following the clock. Otherwise a leader whose
//! process was suspended would blame its followers for the gap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::VoteRequest;
use tokio::time::{Instant, sleep, timeout};

use super::route::Route;
use super::rules::{Failure, Followers, Verdict, judge, locks_out_rival, stands_back, starves_rival};
use crate::model::health::Conditions;
use crate::model::identity::is_witness;
use crate::model::link::{MAX_TIMEOUT, PROBE_INTERVAL};
use crate::model::sleep::{Delays, SETTLE_TIME, WakeCause, is_late};
use crate::model::types::{LogId, Membership, NodeId, TypeConfig, Vote};
use crate::peer::health::Health;
use crate::peer::pulses::Pulses;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// How long a follower may acknowledge nothing, unless its receipts show progress. Probes find the cause much sooner, but
/// the earliest releases don't answer them.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(120);
/// A voter is reported once it has lacked an entry for this many of its timeouts, so that a hiccup raises no alarm.
const TIMEOUTS_BEFORE_REPORT: u32 = 3;
/// How long a replica must lack an entry before its leader takes the blame for lost packets. By then, the witness would have
/// reported that the replica receives no large packets from anyone.
const MIN_STARVATION_TIME: Duration = Duration::from_secs(3);

/// This replica's leadership under one vote and one membership.
pub(super) struct Term<'a> {
    pub(super) route: &'a Route,
    pub(super) vote: Vote,
    pub(super) membership: &'a Membership,
}

/// How long a follower has gone without each kind of progress.
#[derive(Default)]
struct FollowerTimers {
    /// Time since the follower answered a heartbeat or a probe.
    unanswered: Duration,
    /// Time since the follower called this leader. Calls prove that the link also works in that direction.
    uncalled: Duration,
    /// Time for which it has lacked entries and acknowledged none, excluding waits for its disk.
    unacknowledged: Duration,
    /// The index of its last acknowledged entry, as of the previous observation.
    matching: Option<u64>,
    /// The number of its calls, as of the previous observation.
    calls: Option<u64>,
    /// The entry by which replication lag is sampled. Once it is acknowledged, the leader's last entry replaces it.
    awaited_index: Option<u64>,
    /// Time for which the follower has lacked `awaited_index`.
    awaited_for: Duration,
    /// The same, including waits for its disk.
    backlog: Duration,
    /// Time since the follower answered a heartbeat, which needs its Raft core.
    unconfirmed: Duration,
}

/// What a follower has done during one heartbeat.
struct Observation {
    is_connected: bool,
    has_answered: bool,
    /// Whether the cluster is steady, so that followers rarely call.
    is_steady: bool,
    matching: Option<u64>,
    /// The leader's last entry.
    last: Option<u64>,
    is_syncing_late: bool,
    is_receiving_long_message: bool,
    calls: Option<u64>,
}

impl FollowerTimers {
    fn observe(&mut self, interval: Duration, now: Observation) {
        let advance =
            |timer: &mut Duration, has_happened| *timer = if has_happened { Duration::ZERO } else { *timer + interval };
        // The calls of a follower of an earlier release aren't counted.
        let has_called = now.is_steady || now.calls.is_none() || now.calls != self.calls;
        let has_acknowledged =
            now.matching >= now.last || now.matching != self.matching || now.is_receiving_long_message;
        advance(&mut self.unanswered, now.has_answered || now.is_receiving_long_message);
        advance(&mut self.uncalled, has_called);
        if has_acknowledged || !now.is_syncing_late {
            advance(&mut self.unacknowledged, has_acknowledged);
        }

        advance(&mut self.backlog, now.matching >= self.awaited_index);
        if now.matching >= self.awaited_index {
            self.awaited_index = now.last;
            self.awaited_for = Duration::ZERO;
        } else if now.is_connected && !now.is_syncing_late {
            self.awaited_for += interval;
        }
        self.matching = now.matching;
        self.calls = now.calls;
    }

    /// Resets the timers of a follower that is down, so that it gets the full timeouts when it returns.
    fn reset_progress_timers(&mut self) {
        self.uncalled = Duration::ZERO;
        self.unacknowledged = Duration::ZERO;
    }

    /// Test: `witness_and_replica_replace_a_leader_that_answers_and_does_not_work`.
    fn works(&self, time_limit: Duration) -> bool {
        self.uncalled < PROBE_INTERVAL + time_limit && self.unacknowledged < MAX_TRANSFER_TIME
    }
}

/// Withdraws a leader's reports about its followers when its term ends.
struct ClearStalledOnDrop<'a>(&'a Health);

impl Drop for ClearStalledOnDrop<'_> {
    fn drop(&mut self) {
        self.0.set_stalled(BTreeSet::new());
    }
}

impl Term<'_> {
    fn id(&self) -> NodeId {
        self.vote.leader_id.node_id
    }

    /// Sends heartbeats until this replica must give up the leadership, and returns the reason.
    pub(super) async fn lead(&self) -> Failure {
        let Route { raft, peers, last_transfer_term, .. } = self.route;
        let local = peers.local();
        let floors = peers.local().measurements.floors;
        assert!(self.vote.committed && self.id() == local.hello.node, "{} is not this leader's vote", self.vote);
        let others = self.membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.id());
        let mut followers: BTreeMap<_, _> = others.map(|id| (id, FollowerTimers::default())).collect();
        let mut pulses = Pulses::new(peers, &self.route.tasks);
        let mut to_probe = Vec::new();
        let mut core_hung_for = Duration::ZERO;
        let mut failing_for = Duration::ZERO;
        let mut awaiting_witness_for = Duration::ZERO;
        let _clear_stalled = ClearStalledOnDrop(&local.health);
        local.sleep.wake(WakeCause::Election, SETTLE_TIME);
        loop {
            local.detector.leads(self.id());
            let began = Instant::now();
            // A leader that can't serve stays silent, and steps down if nobody replaces it.
            let can_serve = self.route.missing().allow_leading()
                && last_transfer_term.load(Ordering::Acquire) < self.vote.leader_id.term
                && core_hung_for < local.adapt_timeout(3 * floors.election_max);
            let is_silent = !awaiting_witness_for.is_zero();
            self.route.awaits_witness.store(is_silent, Ordering::Relaxed);
            if can_serve && !is_silent {
                // A transfer is a sign of life for both sides, and probes would take a third of a slow link. On a silent
                // link they would pile up.
                let is_worth_probing = |id: &&NodeId| peers.is_connected(**id) && !peers.is_transferring(**id);
                to_probe.iter().filter(is_worth_probing).for_each(|id| self.probe(*id));
                if pulses.beat() {
                    drop(raft.trigger().heartbeat().await);
                }
            }
            let core_answers =
                async { to_probe.is_empty() || timeout(floors.heartbeat, raft.with_raft_state(|_| ())).await.is_ok() };
            let (core_answers, ()) = tokio::join!(core_answers, sleep(floors.heartbeat));
            core_hung_for = if core_answers { Duration::ZERO } else { core_hung_for + floors.heartbeat };

            let mut acknowledged = local.measurements.acknowledged_since(began);
            acknowledged.extend(pulses.unasked());
            let probed = if can_serve { local.measurements.probed_since(began) } else { BTreeSet::new() };
            for (id, follower) in &mut followers {
                follower.unconfirmed =
                    if acknowledged.contains(id) { Duration::ZERO } else { follower.unconfirmed + floors.heartbeat };
            }
            let (verdict, answering) = self.judge(&mut followers, &(&acknowledged | &probed));
            let awaits_witness = can_serve && self.awaits_witness(verdict, &answering);
            awaiting_witness_for =
                if awaits_witness { awaiting_witness_for + floors.heartbeat } else { Duration::ZERO };
            match verdict {
                Verdict::Works => failing_for = Duration::ZERO,
                Verdict::Irreplaceable => {}
                Verdict::GivesWay(failure) if awaiting_witness_for >= local.adapt_timeout(MAX_TIMEOUT) => {
                    return failure;
                }
                Verdict::GivesWay(_) if awaits_witness => {}
                // Act only on a verdict that persists, because the followers' conditions may be one probe out of date
                // (`brief_stall_of_both_followers_causes_no_election`).
                Verdict::GivesWay(failure) if failing_for >= local.adapt_timeout(floors.election_max) => {
                    return failure;
                }
                Verdict::GivesWay(_) => failing_for += floors.heartbeat,
            }
            let needs_probe = |(id, follower): &(&NodeId, &FollowerTimers)| {
                // Only a probe can fetch the condition of a replica that has stopped calling
                // (`witness_and_replica_replace_a_leader_that_answers_and_does_not_work`).
                let has_stopped_calling = !is_witness(**id) && follower.uncalled > PROBE_INTERVAL + floors.election_max;
                has_stopped_calling && local.dialer.has_called_back()
                    || verdict != Verdict::Works
                    || !acknowledged.contains(id)
                    || follower.unacknowledged > floors.heartbeat
            };
            to_probe =
                followers.iter().filter(needs_probe).map(|(id, _)| *id).filter(|id| !local.sleep.pauses(*id)).collect();
            pulses.update(can_serve && verdict == Verdict::Works, followers.keys().copied(), &to_probe);
        }
    }

    /// Whether no replica answers, and the link to the witness may only be slow. An election would need the same link,
    /// so the leader stays for a while. It falls silent meanwhile, which lets the others elect a successor if they can.
    ///
    /// Tests: `leader_stays_if_a_download_begins_as_its_follower_dies`, `follower_takes_over_from_a_leader_that_hears_nothing`.
    fn awaits_witness(&self, verdict: Verdict, answering: &BTreeSet<NodeId>) -> bool {
        matches!(verdict, Verdict::GivesWay(Failure::NoQuorumAnswers | Failure::NoQuorumWorks))
            && answering.iter().all(|id| is_witness(*id))
            && self.membership.voter_ids().any(|id| is_witness(id) && self.route.peers.has_connection(id))
    }

    /// Probes a follower in the background.
    ///
    /// openraft sends a heartbeat only after the previous one was answered. That takes long on a slow link, and waits
    /// for the follower's disk and for both cores. Probes show meanwhile that both sides are alive, and what the
    /// follower is waiting for.
    fn probe(&self, id: NodeId) {
        let peers = self.route.peers.clone();
        let in_flight = self.route.metrics.probes_in_flight.clone();
        let vote = self.vote;
        self.route.tasks.spawn(async move {
            in_flight.inc();
            peers.probe(id, Some(vote)).await;
            in_flight.dec();
        });
    }

    /// Updates the followers' timers after a heartbeat, publishes which voters are stalled, and applies the rules.
    /// `answered` contains the followers that answered during this heartbeat. Also returns those that still
    /// count as answering.
    fn judge(
        &self,
        followers: &mut BTreeMap<NodeId, FollowerTimers>,
        answered: &BTreeSet<NodeId>,
    ) -> (Verdict, BTreeSet<NodeId>) {
        let local = self.route.peers.local();
        let conditions = local.health.conditions();
        let floors = local.measurements.floors;
        let (last, progress) = {
            let metrics = self.route.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.last_log_index, metrics.replication.clone().unwrap_or_default())
        };
        let mut summary = Followers { answering: BTreeSet::new(), working: BTreeSet::new() };
        let mut stalled = BTreeSet::new();
        for (&id, follower) in &mut *followers {
            // A sleeping witness owes nothing, and gets the full timeouts when it wakes.
            if is_witness(id) && local.sleep.pauses(id) {
                *follower = FollowerTimers::default();
                continue;
            }
            let matching = progress.get(&id).copied().flatten().map(|entry| entry.index);
            let observation = Observation {
                is_connected: self.route.peers.is_connected(id),
                is_steady: local.steady.is_active(),
                has_answered: answered.contains(&id),
                matching,
                last,
                is_receiving_long_message: self.route.peers.is_transferring(id),
                is_syncing_late: conditions.is_syncing_late(id),
                calls: local.health.activity(id).map(|activity| activity.calls),
            };
            follower.observe(floors.heartbeat, observation);
            let time_limit = 2 * floors.election_max + local.measurements.link_slack(id);
            // A learner is expected to be behind.
            let is_voter = self.membership.voter_ids().any(|voter| voter == id);
            if is_voter && follower.awaited_for >= TIMEOUTS_BEFORE_REPORT * time_limit {
                stalled.insert(id);
            }
            if follower.unanswered >= time_limit {
                follower.reset_progress_timers();
                continue;
            }
            summary.answering.insert(id);
            if follower.works(time_limit) {
                summary.working.insert(id);
            }
        }
        local.health.set_stalled(stalled);
        let locks_out =
            local.dialer.has_called_back() && locks_out_rival(self.id(), &summary, &conditions, self.membership);
        let starves = followers.iter().any(|(id, follower)| {
            follower.awaited_for >= MIN_STARVATION_TIME && starves_rival(self.id(), *id, &conditions, self.membership)
        });
        if locks_out || starves {
            summary.working.retain(|id| !is_witness(*id));
        }
        if local.sleep.is_enabled() {
            let needs_witness = self.needs_witness(followers, &summary, &conditions);
            if needs_witness {
                local.sleep.wake(WakeCause::LateReplica, SETTLE_TIME);
            }
            self.record_dependence(followers, needs_witness);
        }
        #[cfg(test)]
        if Host::has_bug(Bug::LeadsWithoutQuorum) {
            return (Verdict::Works, summary.answering);
        }
        (judge(self.id(), &summary, &conditions, self.membership), summary.answering)
    }

    /// Records whether the witness stores entries in place of a replica. Wanting to wake it isn't enough: if the uplink is down,
    /// the replicas still commit without it.
    fn record_dependence(&self, followers: &BTreeMap<NodeId, FollowerTimers>, needs_witness: bool) {
        let local = self.route.peers.local();
        let voters = self.membership.voter_ids().filter_map(|id| Some((id, followers.get(&id)?.matching)));
        let (witnesses, replicas): (Vec<_>, Vec<_>) = voters.partition(|(id, _)| is_witness(*id));
        let of_witness = witnesses.first().and_then(|(_, matching)| *matching);
        let depends = needs_witness && replicas.iter().any(|(_, matching)| *matching < of_witness);
        // A new leader keeps the record until it knows better.
        if depends || replicas.iter().all(|(_, matching)| matching.is_some()) {
            local.sleep.set_depends_on_witness(depends, local.store.level());
        }
    }

    /// Whether a voting replica, which may be this one, holds up writes or reads.
    fn needs_witness(
        &self,
        followers: &BTreeMap<NodeId, FollowerTimers>,
        summary: &Followers,
        conditions: &Conditions,
    ) -> bool {
        let peers = &self.route.peers;
        let measurements = &peers.local().measurements;
        let is_patient = peers.local().sleep.is_patient();
        self.membership.voter_ids().filter(|id| !is_witness(*id)).any(|id| {
            let Some(follower) = followers.get(&id) else {
                let delays = Delays { silence: Duration::ZERO, backlog: measurements.syncs().in_flight };
                return is_late(delays, conditions.disk(id).is_some(), is_patient);
            };
            let delays = Delays {
                silence: follower.unanswered.saturating_sub(measurements.round_trip(id)),
                backlog: follower.backlog.max(follower.unconfirmed),
            };
            let works = peers.is_connected(id) && summary.working.contains(&id) && conditions.can_follow(self.id(), id);
            is_late(delays, !works, is_patient)
        })
    }

    /// Gives up the leadership without a successor.
    ///
    /// openraft has no call for this, but voting for another candidate has that effect. It is always safe, even if the
    /// candidate doesn't exist. The vote directly above this leader's is older than any real successor's, so it deposes
    /// nobody else.
    pub(super) async fn step_down(&self) {
        let own = self.vote.leader_id;
        let next = match own.node_id.checked_add(1) {
            Some(node) => Vote::new(own.term, node),
            None => Vote::new(own.term + 1, 0),
        };
        assert!(next.leader_id > own, "a leader steps down with a higher vote");
        // Later than every entry of this term, because the log may still grow.
        let last_log_id = Some(LogId { leader_id: next.leader_id, index: 0 });
        let request = VoteRequest { vote: next, last_log_id, leadership_transfer_from: Some(self.vote) };
        // An error means that Raft has stopped.
        drop(self.route.raft.vote(request).await);
    }

    /// Ends the term of a witness: it sends its entries, and transfers the leadership to the first replica that has them
    /// all, and could commit. If the transfer fails, it falls silent, and the replica wins an ordinary election.
    pub(super) async fn hand_over_from_witness(&self) {
        #[cfg(test)]
        if Host::has_bug(Bug::WitnessKeepsLeading) {
            return;
        }
        let Route { raft, peers, .. } = self.route;
        let leader = self.vote.leader_id;
        tracing::info!(
            "this witness has log entries that a replica is missing, and stays leader until they are replicated"
        );
        let catch_up = async |id: NodeId| {
            while peers.ready_to_lead(&[id]).await.get(&id) != Some(&true) {
                sleep(peers.local().measurements.floors.heartbeat).await;
            }
            // The first entry of this term is also its last.
            let has_all = move |raft: &RaftMetrics<TypeConfig>| {
                let matching = raft.replication.as_ref().and_then(|all| *all.get(&id)?);
                matching.is_some_and(|last| last.leader_id == leader)
            };
            raft.wait(None).metrics(has_all, "a replica that has caught up").await.ok()?;
            while stands_back(id, false, &peers.local().health.conditions(), self.membership) {
                sleep(peers.local().measurements.floors.heartbeat).await;
            }
            Some(id)
        };
        let mut replicas: FuturesUnordered<_> =
            self.membership.voter_ids().filter(|id| *id != self.id()).map(catch_up).collect();
        if let Some(Some(to)) = replicas.next().await {
            tracing::info!(to = peers.name_of(to), "transferring the leadership");
            drop(self.route.transfer_leader(to).await);
        }
    }
}
