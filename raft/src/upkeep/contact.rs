//! Background tasks that keep a replica in touch with its cluster: they meet and probe the other members, look for those that have
//! moved, record this replica's address, and stop the replica if it is excluded.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use crate::consensus::changes::ServerChanges;
use crate::consensus::machine::Raft;
use crate::consensus::membership::Manager;
use crate::consensus::monitor::stop;
use crate::consensus::route::Route;
use crate::model::identity::is_witness;
use crate::model::operation::{Operation, Step};
use crate::model::types::NodeId;
use crate::peer::Peers;
use crate::peer::steady::CheckInterval;

/// How often members that don't answer are looked for, and all are met while there is no leader.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// How often members that answer are met.
const MEETING_INTERVAL: CheckInterval = CheckInterval { min: Duration::from_secs(5), max: Duration::from_secs(60) };
/// How often advice is repeated while there is no quorum.
const ADVICE_INTERVAL: Duration = Duration::from_secs(60);
/// How often a changed address is announced until the membership has it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The first pause of the backoff up to [`ANNOUNCE_INTERVAL`]. It is short, because a new leader only rejects
/// membership changes until it has committed its first entry.
const FIRST_ANNOUNCE_INTERVAL: Duration = Duration::from_millis(20);

/// A job of [`keep_in_touch`]. Each runs at most once at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Contact {
    /// Hold a meeting with this member.
    Member(NodeId),
    /// Probe this member until it is removed.
    Probed(NodeId),
    /// Look for a member at this address.
    Address(String),
}

/// Meets and probes the members, and looks for missing ones. The jobs run concurrently, because one over a slow link or
/// to a silent machine takes seconds.
pub(crate) async fn keep_in_touch(route: Route) {
    let Route { peers, leadership, quorum, .. } = route;
    let mut last_meeting = None;
    let mut next_advice = Instant::now();
    let mut visits = FuturesUnordered::new();
    let mut in_progress = BTreeSet::new();
    loop {
        let is_due =
            last_meeting.is_none_or(|last| Instant::now() >= peers.local().steady.next_check(last, MEETING_INTERVAL));
        if is_due {
            last_meeting = Some(Instant::now());
        }
        let has_leader = leadership.borrow().leader.is_some();
        let is_missing = |id| !peers.is_connected(id) && (is_due || !peers.local().sleep.pauses(id));
        // A cluster of one may have been restored, and looks for a living one at its hints.
        let should_search =
            !has_leader || peers.ids().into_iter().any(is_missing) || (is_due && peers.ids().is_empty());
        let addresses = should_search.then(|| peers.other_addresses()).into_iter().flatten().map(Contact::Address);
        for target in peers.ids().into_iter().flat_map(|id| [Contact::Member(id), Contact::Probed(id)]).chain(addresses)
        {
            if in_progress.insert(target.clone()) {
                visits.push(visit(peers.clone(), target, is_due || !has_leader));
            }
        }

        let mut tick = pin!(peers.local().tick_unless_steady(SEARCH_INTERVAL));
        loop {
            tokio::select! {
                biased;
                Some(target) = visits.next() => in_progress.remove(&target),
                () = &mut tick => break,
            };
        }

        if !quorum.is_lost() {
            next_advice = Instant::now();
        } else if Instant::now() >= next_advice {
            next_advice = Instant::now() + ADVICE_INTERVAL;
            advise(&peers, leadership.borrow().leader.is_some());
        }
    }
}

/// Runs one job and returns it. `again` repeats the meeting with a member that is already connected.
async fn visit(peers: Peers, target: Contact, again: bool) -> Contact {
    let local = peers.local();
    match &target {
        // Keepalives reconnect a replica. A witness that has lost a connection looks at who has taken the replica's place.
        Contact::Member(id) if local.sleep.pauses(*id) && (!local.is_witness() || peers.is_connected(*id)) => {}
        Contact::Member(id) => peers.meet(*id, again).await,
        Contact::Probed(id) => probe_while_awake(&peers, *id).await,
        Contact::Address(address) => drop(peers.search(address).await),
    }
    target
}

/// Probes a member until it is removed, except while the link to it sleeps.
async fn probe_while_awake(peers: &Peers, id: NodeId) {
    let local = peers.local();
    loop {
        tokio::select! {
            biased;
            () = local.sleep.until_paused(id) => {}
            () = peers.keep_probing(id) => return,
        }
        local.health.set_paused(id, true);
        local.sleep.until_resumed(id).await;
        local.health.set_paused(id, false);
        local.measurements.resume(id, Instant::now());
    }
}

/// Says why there is no quorum, if the operator can do something about it.
fn advise(peers: &Peers, has_leader: bool) {
    let missing = peers.missing();
    // A witness lacks entries by design.
    if !peers.local().is_witness() && !has_leader {
        explain_wait(peers);
    }
    if !missing.is_empty() && peers.local().is_witness() {
        tracing::warn!(
            members = missing.join(", "),
            address = peers.local().hello.announced.address,
            "waiting for these replicas to connect to this witness, which can't dial them. Check that they run and can \
             reach this address. If this witness has moved, give them its address with --peer-hint"
        );
    } else if !missing.is_empty() {
        tracing::warn!(
            members = missing.join(", "),
            "these members don't answer. If they have moved, start them with their new --peer-address, and give this \
             replica the address of any of them with --peer-hint"
        );
    }
}

/// Says why a replica doesn't campaign.
fn explain_wait(peers: &Peers) {
    let local = peers.local();
    let has_witness = peers.ids().into_iter().any(|id| is_witness(id) && peers.is_connected(id));
    let witness_can_help = has_witness && !local.retention.stranded().contains(&local.hello.node);
    let replica_can_help = peers.replicas().into_iter().any(|id| peers.is_connected(id));
    // After a boot, connections to members that run can take several seconds.
    let has_had_time = local.uptime.elapsed() >= ADVICE_INTERVAL;
    let is_on_its_own = has_had_time && !peers.missing().is_empty() && !witness_can_help && !replica_can_help;
    if witness_can_help && local.sleep.is_log_in_doubt() {
        tracing::warn!(
            seconds = local.sleep.boot_wait().saturating_sub(local.uptime.elapsed()).as_secs(),
            "waiting to compare logs with the other replica, because the witness may have slept through the last writes. \
             If that replica doesn't answer in time, this one continues with the witness. If it answers but can't lead, \
             repair it. Stopping it gives up the writes that only it has"
        );
    } else if is_on_its_own && let Some(lacking) = local.missing.newest_missing() {
        tracing::error!(
            peer = lacking.peer,
            index = lacking.entry.index,
            "a peer has committed entries that this replica lacks, so this replica serves no requests until a leader \
             has sent them. Start the other members. If they are lost, run `kontiki recover` on the replica with the \
             newest log"
        );
    }
}

/// Stops the replica when a meeting shows that it must not take part any more.
pub(crate) async fn watch_for_exclusion(route: Route) {
    let Route { raft, log, peers, tasks, .. } = route;
    let why = peers.excluded().wait_for(Option::is_some).await.map(|why| why.clone());
    let Ok(Some(why)) = why else { return };
    let hello = &peers.local().hello;
    why.record(&log, &hello.name, hello.node).await;
    tasks.fail(why.reason(&hello.name, hello.node));
    stop(&raft).await;
}

/// Keeps this replica's peer address in the membership, where restarted members look for it first.
pub(crate) async fn announce_address(raft: Raft, manager: Manager, peers: Peers, address: String) {
    let mut changes = ServerChanges::of(&raft);
    let mut was_refused = false;
    let mut retry = FIRST_ANNOUNCE_INTERVAL;
    loop {
        let known = {
            let server = changes.current();
            server.membership_config.get_node(&server.id).map(|member| (server.id, member.address.clone()))
        };
        let mut pause = Duration::MAX;
        if let Some((id, known)) = known.filter(|(_, known)| *known != address) {
            pause = retry;
            retry = ANNOUNCE_INTERVAL.min(2 * retry);
            let operation = Operation::Move { id, address: address.clone() };
            // An earlier release can't reach this replica, which then doesn't know the leader. All peers are asked.
            let step = match manager.execute_as_leader(&operation).await {
                Step::Again => peers.manage_anywhere(&operation).await,
                step => step,
            };
            match step {
                Step::Done => tracing::info!(from = known, to = address, "changed this replica's peer address"),
                Step::Refused(refusal) if !was_refused => {
                    was_refused = true;
                    tracing::warn!(%refusal, address, "can't change this replica's peer address; retrying");
                }
                Step::Refused(_) | Step::Again | Step::Unclear => {}
            }
        }
        match timeout(pause, changes.changed()).await {
            Ok(Ok(())) => retry = FIRST_ANNOUNCE_INTERVAL,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}
