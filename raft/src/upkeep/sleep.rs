//! Background tasks that apply the rules of `model::sleep`: they close and open the gate in `peer::sleep`.

use std::time::Duration;

use kontiki_storage::level;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep_until};

use crate::consensus::route::Route;
use crate::model::identity::is_witness;
use crate::model::sleep::{Mode, Situation, WakeCause, permits_sleep, replica_mode};
use crate::peer::Peers;

/// How often a sleeping replica looks for changes that prompt nothing, such as a follower's new membership.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Chooses a replica's mode.
pub(crate) async fn choose_modes(route: Route) {
    let local = route.peers.local();
    let mut prompts = local.sleep.prompts();
    let mut suspicions = local.detector.suspicions();
    loop {
        let need = local.sleep.need();
        let situation = situation(&route, need);
        let mode = situation.as_ref().map_or(Mode::Awake, replica_mode);
        // A former leader may still have the record.
        if mode == Mode::Asleep {
            local.sleep.set_depends_on_witness(false, local.store.level());
        }
        let was_asleep = local.sleep.set_mode(mode) == Mode::Asleep;
        route.metrics.witness_asleep.set((mode == Mode::Asleep).into());
        match (was_asleep, mode) {
            (false, Mode::Asleep) => tracing::debug!("letting the witness sleep"),
            (true, Mode::Awake) => resume(&route, need.unwrap_or(WakeCause::Operation)).await,
            (true, Mode::Leaderless) => resume(&route, WakeCause::Election).await,
            _ => {}
        }

        let pause = if mode == Mode::Asleep { REVIEW_INTERVAL } else { local.measurements.floors.heartbeat };
        tokio::select! {
            biased;
            _ = prompts.changed() => {}
            _ = suspicions.changed() => {}
            () = local.tick(pause), if situation.is_some() => {}
        }
    }
}

/// `None` unless the witness has the sleep option.
fn situation(route: &Route, need: Option<WakeCause>) -> Option<Situation> {
    let local = route.peers.local();
    let witness = local.sleep.sleeper()?;
    let members = route.raft.server_metrics().borrow_watched().membership_config.clone();
    let is_removed = members.log_id().is_some() && members.get_node(&witness).is_none();
    if is_removed || route.peers.predates_sleep(witness) {
        local.sleep.set_sleeper(None);
        return None;
    }
    let suspects = *local.detector.suspicions().borrow();
    Some(Situation {
        is_permitted: local.store.level() >= level::SKIPS && permits_sleep(members.membership()),
        has_leader: !suspects && local.detector.leader().is_some_and(|leader| !is_witness(leader)),
        is_needed: need.is_some(),
    })
}

/// Records a wake, and ends the backoffs that have grown during sleep.
async fn resume(route: &Route, cause: WakeCause) {
    route.metrics.witness_wakes.with_label_values(&[cause.label()]).inc();
    if cause != WakeCause::Rehearsal {
        tracing::info!(cause = cause.label(), "waking the witness");
    }
    if let Some(witness) = route.peers.local().sleep.sleeper() {
        route.peers.retry(witness);
        // An error means that Raft has stopped.
        drop(route.raft.trigger().reset_backoff([witness]).await);
    }
}

/// On the witness, reconsiders its mode whenever a keepalive expires.
pub(crate) async fn expire_keepalives(peers: Peers) {
    let lifetime = peers.local().sleep.periods.keepalive_lifetime;
    loop {
        sleep_until(peers.follow_keepalives().unwrap_or_else(|| Instant::now() + lifetime)).await;
    }
}
