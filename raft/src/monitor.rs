//! Background tasks that watch the replica's condition: the leader, the quorum, Raft's core and the log.

use std::time::Duration;

use kontiki_storage::Store;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::config::Timing;
use crate::machine::Raft;
use crate::membership::{HANDOVER_RETRY_INTERVAL, Manager};
use crate::operation::TransferError;
use crate::route::Route;
use crate::standing::Standing;
use crate::status::{Leader, Leadership};
use crate::types::NodeId;
use crate::watch;

/// How long there may be no leader before a warning is logged. An election takes less time.
const NO_LEADER_WARNING_DELAY: Duration = Duration::from_secs(1);
/// How often a follower checks that it still hears from its leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the quorum must be proved.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often Raft's core must answer, and how long it may take. It waits for the disk when it votes.
const CORE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a leader checks that it applies committed entries, and after how many checks without progress it is stuck.
/// Checks are counted instead of time, so that a suspended process draws no wrong conclusion.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const STUCK_AFTER: u32 = 2;
/// The size of entries that others have committed while the leader's disk still has to write them. They are in memory.
const MAX_UNSYNCED_BYTES: u64 = 64 << 20;

/// Publishes and logs the current leader until Raft stops.
///
/// A follower that gets no pre-votes keeps its last vote, which names the old leader. Without a quorum, openraft would
/// report this leader forever. Therefore a leader that was silent for two election timeouts is considered gone.
pub(crate) async fn watch_leadership(route: Route, lead: watch::Sender<Leadership>, election_timeout: Duration) {
    let Route { raft, peers, metrics, tasks, .. } = route;
    let (start, silence) = (Instant::now(), 2 * election_timeout);
    let mut changes = raft.server_metrics();
    let mut silent_leader = None;
    let mut logged: Option<(String, u64)> = None;
    let mut without_since = None;
    loop {
        let (now, vote) = {
            let server = changes.borrow_watched();
            peers.update(server.membership_config.nodes());
            let name = |id: NodeId| match server.membership_config.get_node(&id) {
                Some(member) => member.name.clone(),
                None => peers.name_of(id),
            };
            let leader = server.current_leader.filter(|_| silent_leader != Some(server.vote));
            let is_leader = server.state == ServerState::Leader && leader.as_ref() == Some(&server.id);
            let leader = leader.map(|id| Leader { id, name: name(id) });
            (Leadership { leader, is_leader, term: server.vote.leader_id.term }, server.vote)
        };
        lead.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
        match now.leader {
            Some(leader) => {
                let leader = Some((leader.name, now.term));
                if leader != logged {
                    let name = leader.as_ref().map(|(name, _)| name);
                    match now.is_leader {
                        true => tracing::info!(term = now.term, name, "this replica leads"),
                        false => tracing::info!(term = now.term, leader = name, "following"),
                    }
                    metrics.leader_changes.inc();
                    logged = leader;
                }
                without_since = None;
            }
            None if logged.is_some() => {
                let since: Instant = *without_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= NO_LEADER_WARNING_DELAY {
                    tracing::warn!(term = now.term, "no leader: writes and linearizable reads wait for an election");
                    logged = None;
                }
            }
            None => {}
        }
        match timeout(LEADER_CHECK_INTERVAL, changes.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => break,
            Err(_) if now.is_leader => {}
            Err(_) => {
                let heard = raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await;
                // An error means that Raft has stopped, which ends the next wait.
                let Ok((current, heard)) = heard else { continue };
                let silent_for = heard.map_or(Duration::MAX, |heard| heard.elapsed()).min(start.elapsed());
                silent_leader = (current == vote && silent_for >= silence).then_some(vote);
            }
        }
    }
    lead.set(Leadership::default());
    let state = raft.metrics().borrow_watched().running_state.clone();
    if let Err(error) = state
        && !matches!(error, openraft::errors::Fatal::Stopped)
    {
        tasks.fail(error.to_string());
    }
}

/// Replaces openraft's ticks, which would wake the process 66 times a second. A leader needs them only to send
/// heartbeats, which this task does. Other replicas need them only to start an election after their leader was silent.
///
/// Also decides whether this replica may start an election. The only voter waits until `listens_until`. It may be an old
/// image or a restored backup, and the living cluster calls it before then.
pub(crate) async fn keep_time(route: Route, standing: Standing, timing: Timing, listens_until: Instant) {
    let raft = &route.raft;
    // An election begins after the leader's lease and an election timeout.
    let patience = timing.election_max + timing.election_min - timing.heartbeat;
    let mut changes = raft.server_metrics();
    loop {
        let (leads, members, voters) = {
            let server = changes.borrow_and_update();
            let membership = &server.membership_config;
            (server.state == ServerState::Leader, membership.nodes().count(), membership.voter_ids().count())
        };
        let listens = voters == 1 && Instant::now() < listens_until;
        let is_whole = route.horizon().is_reached();
        raft.runtime_config().elect(is_whole && !listens && !standing.has_diverged());
        // Errors mean that Raft has stopped, which ends the wait below.
        let pause = if leads {
            raft.runtime_config().tick(false);
            if is_whole {
                drop(raft.trigger().heartbeat().await);
            }
            if members == 1 { Duration::MAX } else { timing.heartbeat }
        } else {
            let heard = raft.with_raft_state(|state| state.vote_last_modified().filter(|_| state.vote_ref().committed));
            let heard = heard.await.ok().flatten();
            let left = heard.map(|heard| patience.saturating_sub(heard.elapsed())).filter(|left| !left.is_zero());
            raft.runtime_config().tick(left.is_none());
            left.unwrap_or(timing.heartbeat)
        };
        if let Ok(Err(_)) = timeout(pause, changes.changed()).await {
            return;
        }
    }
}

pub(crate) async fn stop(raft: &Raft) {
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "Raft did not stop cleanly");
    }
}

/// Stops the replica when its log can't be written. Raft notices only when it writes the next time. This may never
/// happen if no peer accepts this replica.
pub(crate) async fn watch_log(route: Route) {
    let failure = route.log.failure().wait_for(Option::is_some).await.map(|reason| reason.clone());
    if let Ok(Some(reason)) = failure {
        route.tasks.fail(format!("the log can't be written: {reason}"));
        stop(&route.raft).await;
    }
}

/// Proves every second that a quorum answers, unless a read has done so. Logs when the quorum is lost or returns.
pub(crate) async fn watch_quorum(route: Route) {
    let (quorum, tenure) = (&route.quorum, &route.peers.local().tenure);
    let mut lost = false;
    loop {
        let until = Instant::now() + QUORUM_CHECK_INTERVAL;
        let proved = quorum.was_proved() || route.read_index(until).await.is_some();
        quorum.begin_interval();
        if proved {
            tenure.proved_quorum();
        }
        if proved && std::mem::take(&mut lost) {
            tracing::info!("a quorum of the replicas answers again");
        }
        if !proved && quorum.miss() {
            lost = true;
            tenure.lost_quorum();
            tracing::warn!("no quorum of the replicas answers: writes and linearizable reads fail");
        }
        sleep_until(until).await;
    }
}

/// Transfers the leadership if the disk of this leader hangs or is much slower than those of the others. They can commit
/// without its log, but clients wait until the leader has applied their writes.
pub(crate) async fn watch_progress(route: Route, manager: Manager, store: Store) {
    let (mut before, mut stuck) = (None, 0);
    loop {
        sleep(PROGRESS_CHECK_INTERVAL).await;
        let (leads, committed) = {
            let raft = route.raft.metrics();
            let raft = raft.borrow_watched();
            (raft.state == ServerState::Leader, raft.local_committed.map(|id| id.index))
        };
        let applied = store.applied().map(|position| position.index);
        stuck = if leads && committed > applied && applied == before { stuck + 1 } else { 0 };
        before = applied;
        let unsynced = route.log.unsynced(committed);
        if !leads || stuck < STUCK_AFTER && unsynced <= MAX_UNSYNCED_BYTES {
            continue;
        }
        tracing::warn!(
            committed,
            applied,
            unsynced_bytes = unsynced,
            "the disk of this leader hangs or is too slow: transferring the leadership"
        );
        match manager.hand_over(None).await {
            Ok(()) | Err(TransferError::NotLeader) => {}
            Err(error) => tracing::warn!(%error, "can't transfer the leadership"),
        }
        sleep(HANDOVER_RETRY_INTERVAL).await;
    }
}

/// Checks that Raft's core answers. The replica fails if it hangs.
pub(crate) async fn check_core(route: Route) {
    loop {
        // An error means that the core has ended, which `watch_leadership` reports.
        let answered = timeout(CORE_CHECK_INTERVAL, route.raft.with_raft_state(|_| ())).await.is_ok();
        route.tasks.core_checked(answered, CORE_CHECK_INTERVAL);
        sleep(CORE_CHECK_INTERVAL).await;
    }
}
