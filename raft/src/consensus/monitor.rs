//! Background tasks that watch the replica's condition: the leader, the quorum, Raft's core and the log.

use std::time::Duration;

use kontiki_storage::Store;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::machine::Raft;
use super::membership::{HANDOVER_RETRY_INTERVAL, Manager};
use super::route::Route;
use crate::model::operation::TransferError;
use crate::model::status::{Leader, Leadership};
use crate::model::types::NodeId;
use crate::runtime::watch;

/// `kontiki-chaos` finds changes of the leader by this target, in the logs of all releases.
const ROLE_TARGET: &str = "kontiki_raft::monitor";
/// How long there may be no leader before a warning is logged. An election takes less time.
const NO_LEADER_WARNING_DELAY: Duration = Duration::from_secs(1);
/// How often a follower checks that it still hears from its leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the quorum must be proved, unless links or disks are slower.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often Raft's core must answer, and how long it may take. It waits for the disk when it votes.
const CORE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a leader checks that it applies committed entries, and how long it may make no progress.
/// Checks are counted instead of time, so that a suspended process draws no wrong conclusion.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// The size of entries that others have committed while the leader's disk still has to write them. They are in memory.
const MAX_UNSYNCED_BYTES: u64 = 64 << 20;

/// Publishes and logs the current leader until Raft stops.
///
/// A follower that gets no pre-votes keeps its last vote, which names the old leader. Without a quorum, openraft would
/// report this leader forever. Therefore a leader that has been suspected for a while is considered gone.
pub(crate) async fn watch_leadership(route: Route, lead: watch::Sender<Leadership>) {
    let Route { raft, peers, metrics, tasks, .. } = route;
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
                        true => tracing::info!(target: ROLE_TARGET, term = now.term, name, "this replica leads"),
                        false => tracing::info!(target: ROLE_TARGET, term = now.term, leader = name, "following"),
                    }
                    metrics.leader_changes.inc();
                    logged = leader;
                }
                without_since = None;
            }
            None if logged.is_some() => {
                let since: Instant = *without_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= peers.local().allow(NO_LEADER_WARNING_DELAY) {
                    tracing::warn!(target: ROLE_TARGET, term = now.term, "no leader: writes and linearizable reads wait for an election");
                    logged = None;
                }
            }
            None => {}
        }
        match timeout(LEADER_CHECK_INTERVAL, changes.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => break,
            Err(_) if now.is_leader => {}
            Err(_) => silent_leader = peers.local().detector.has_given_up().then_some(vote),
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
    let (quorum, uptime) = (&route.quorum, &route.peers.local().uptime);
    let mut lost = false;
    loop {
        let until = Instant::now() + QUORUM_CHECK_INTERVAL.max(route.peers.local().measurements.slack());
        let proved = quorum.was_proved() || route.read_index(until).await.is_some();
        quorum.begin_interval();
        if proved {
            uptime.proved_quorum();
        }
        if proved && std::mem::take(&mut lost) {
            tracing::info!("a quorum of the replicas answers again");
        }
        if !proved && quorum.miss() {
            lost = true;
            uptime.lost_quorum();
            tracing::warn!("no quorum of the replicas answers: writes and linearizable reads fail");
        }
        sleep_until(until).await;
    }
}

/// Transfers the leadership if the disk of this leader hangs or is much slower than those of the others. They can commit
/// without its log, but clients wait until the leader has applied their writes.
pub(crate) async fn watch_progress(route: Route, manager: Manager, store: Store) {
    let (mut before, mut stuck) = (None, 0u32);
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
        // A disk that is always slow does not hang.
        let patience = STUCK_AFTER.max(3 * route.peers.local().measurements.sync());
        let unsynced = route.log.unsynced(committed);
        if !leads || stuck * PROGRESS_CHECK_INTERVAL < patience && unsynced <= MAX_UNSYNCED_BYTES {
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
