//! Tries the address as a client would, and reports the outcome.
//!
//! A replica connects to each one that it hears: to the holder at the virtual IP, and to the others at their own address,
//! so that a closed port shows before it matters. The holder asks the segment whether another machine has the address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use pnet_datalink::MacAddr;
use tokio::net::TcpStream;
use tokio::sync::watch::Sender;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::segment::Segment;
use super::{METRICS, Shared, packets};
use crate::server::Server;
use crate::server::virtual_ip::{CAUSES, Report, State};

/// The interval between connections, and their timeout.
const INTERVAL: Duration = Duration::from_secs(1);
/// So many failures in a row count. A takeover or a planned stop causes fewer, and the address of a killed holder expires
/// within so many searches.
const STRIKES: u32 = 3;
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// How long a heartbeat or a failure is reported. It spans the pause after a failure, so that the report stays the same.
const MEMORY: Duration = Duration::from_secs(3);

fn count(strikes: u32, has_failed: bool) -> u32 {
    if has_failed { STRIKES.min(strikes + 1) } else { 0 }
}

pub async fn connect(shared: Arc<Shared>, server: Arc<Server>, reports: Sender<Option<Report>>) {
    let port = shared.port;
    let fails =
        |ip: IpAddr| async move { !matches!(timeout(INTERVAL, TcpStream::connect((ip, port))).await, Ok(Ok(_))) };
    let (mut at_address, mut at_peers) = (0, BTreeMap::<u64, u32>::new());
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        {
            let mut seen = shared.seen.lock();
            seen.peers.retain(|_, peer| peer.heard.elapsed() < MEMORY);
            seen.misses = at_peers.iter().filter(|(_, strikes)| **strikes == STRIKES).map(|(id, _)| *id).collect();
            let report = Some(Report {
                member: server.context.replica.id(),
                address: SocketAddr::new(shared.address, port),
                holds: shared.is_held.load(Ordering::Relaxed),
                cannot_connect: at_address == STRIKES,
                hears: seen.peers.keys().copied().collect(),
                misses: seen.misses.clone(),
                failure: seen.failure.clone().filter(|(_, at)| at.elapsed() < MEMORY).map(|(text, _)| text),
                rival: seen.rival.clone(),
            });
            reports.send_if_modified(|last| std::mem::replace(last, report.clone()) != report);
        }
        let problems = State::of(&server.context.replica, &[]).map(|state| state.problems).unwrap_or_default();
        for cause in CAUSES {
            METRICS.problems.with_label_values(&[cause]).set(problems.iter().any(|one| one.cause == cause).into());
        }

        ticks.tick().await;
        let mut peers = shared.seen.lock().peers.clone();
        peers.retain(|_, peer| peer.heard.elapsed() < INTERVAL);
        let holds = shared.is_held.load(Ordering::Relaxed);
        let (address_fails, peers_fail) = tokio::join!(
            async { !holds && fails(shared.address).await },
            join_all(peers.values().map(|peer| async { !peer.holds && fails(peer.own).await })),
        );
        if !holds {
            at_address = count(at_address, address_fails);
        }
        let outcomes =
            peers.iter().zip(peers_fail).map(|((id, peer), fails)| (*id, fails || peer.holds && address_fails));
        at_peers = outcomes.map(|(id, fails)| (id, count(at_peers.get(&id).copied().unwrap_or(0), fails))).collect();
    }
}

pub async fn find_rivals(shared: Arc<Shared>) {
    let mut strikes = 0;
    loop {
        sleep(SEARCH_INTERVAL).await;
        let own = shared.clone();
        let rival = tokio::task::spawn_blocking(move || find_rival(&own)).await.ok().flatten();
        strikes = count(strikes, rival.is_some());
        let rival = rival.filter(|_| strikes == STRIKES).map(|mac| MacAddr::from(mac).to_string());
        if std::mem::replace(&mut shared.seen.lock().rival, rival.clone()).is_none()
            && let Some(machine) = rival
        {
            METRICS.conflicts.inc();
            tracing::error!(address = %shared.address, machine, "another machine answers for the virtual IP");
        }
    }
}

/// The holder's own thread reports a failure of the interface.
fn find_rival(shared: &Shared) -> Option<packets::Mac> {
    let holds = || shared.is_held.load(Ordering::Relaxed).then_some(());
    holds()?;
    let segment = Segment::open(shared.address).ok()?;
    let rival = segment.find_user().ok()??;
    holds()?;
    // Neighbours may have believed the other machine.
    segment.send(&packets::announcement(segment.mac(), shared.address)).ok()?;
    Some(rival)
}
