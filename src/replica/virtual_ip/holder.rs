//! The thread that has the address on the interface while it is told to.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::segment::{Segment, failure};
use super::{METRICS, Shared, error, netlink, packets};
use crate::server::config::ConfigError;

/// The kernel removes the address if it isn't renewed for this time, or up to a second later. So it doesn't stay on a
/// machine whose replica is killed or frozen.
pub const LIFETIME: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(600);
/// A takeover is announced again with so many renewals, which outlast the address of a killed predecessor. Linux answers a
/// tickle at most every 500 ms.
const REPETITIONS: u32 = 6;
/// Later announcements reach neighbours that were cut off during the first ones.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// The tickles are sent in bursts, between which the queues of the kernel empty.
const BURST: usize = 64;
const BURST_PAUSE: Duration = Duration::from_micros(500);
/// Whoever sends with this protocol writes the IP header, and receives nothing.
const IPPROTO_RAW: i32 = 255;

/// A connection, as the address of the server and that of the client.
pub type Connection = (SocketAddr, SocketAddr);

pub enum Order {
    /// Add the address, or announce it again, and have these connections reset.
    Hold {
        has_predecessor: bool,
        orphans: BTreeSet<Connection>,
    },
    Release,
}

/// Returns when there are no more orders, or on a failure. The address is gone then.
pub fn run(shared: &Arc<Shared>, segment: &Segment, orders: &Receiver<Order>) -> Result<(), ConfigError> {
    loop {
        let (has_predecessor, orphans) = match orders.recv_timeout(RENEWAL_INTERVAL) {
            Ok(Order::Hold { has_predecessor, orphans }) => (has_predecessor, orphans),
            Ok(Order::Release) | Err(RecvTimeoutError::Timeout) => {
                segment.refresh()?;
                continue;
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        };
        if !has_predecessor && let Some(user) = segment.find_user()? {
            return Err(segment.in_use(user));
        }
        renew(segment)?;
        shared.is_held.store(true, Ordering::Relaxed);
        METRICS.held.set(1);
        METRICS.takeovers.inc();
        let (address, interface) = (shared.address, &segment.interface.name);
        tracing::info!(%address, interface, connections_to_reset = orphans.len(), "took the virtual IP");
        let held = hold(shared, segment, orders, orphans);

        shared.clients.close();
        let removed = netlink::remove(segment.interface.index, segment.address);
        shared.is_held.store(false, Ordering::Relaxed);
        METRICS.held.set(0);
        tracing::info!(%address, "gave up the virtual IP");
        held.and(removed.map_err(|cause| failure("remove the address", "CAP_NET_ADMIN", &cause)))?;
    }
}

fn renew(segment: &Segment) -> Result<(), ConfigError> {
    let failed = |cause| failure("add the address", "CAP_NET_ADMIN", &cause);
    if !netlink::has_carrier(segment.interface.index).map_err(failed)? {
        return Err(error(format!("{} has no carrier", segment.interface.name), "check its cable"));
    }
    netlink::add(segment.interface.index, segment.address, LIFETIME).map_err(failed)
}

fn hold(
    shared: &Shared,
    segment: &Segment,
    orders: &Receiver<Order>,
    mut orphans: BTreeSet<Connection>,
) -> Result<(), ConfigError> {
    let (mut repetitions, mut announced, mut renewed) = (REPETITIONS, Instant::now(), Instant::now());
    loop {
        if repetitions > 0 || announced.elapsed() >= REMINDER_INTERVAL {
            (repetitions, announced) = (repetitions.saturating_sub(1), Instant::now());
            // First, because the answers to the tickles must arrive here.
            segment.send(&packets::announcement(segment.mac(), shared.address))?;
            tickle(shared, &orphans)?;
            if repetitions == 0 {
                orphans.clear();
            }
        }
        match orders.recv_timeout(RENEWAL_INTERVAL.saturating_sub(renewed.elapsed())) {
            Ok(Order::Hold { orphans: more, .. }) => {
                orphans.extend(more.into_iter().take(super::watch::MAX_CONNECTIONS.saturating_sub(orphans.len())));
                repetitions = REPETITIONS;
            }
            Ok(Order::Release) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if renewed.elapsed() >= RENEWAL_INTERVAL {
            renewed = Instant::now();
            if segment.refresh()? {
                repetitions = REPETITIONS;
            }
            renew(segment)?;
        }
    }
}

fn tickle(shared: &Shared, orphans: &BTreeSet<Connection>) -> Result<(), ConfigError> {
    if orphans.is_empty() {
        return Ok(());
    }
    let domain = if shared.address.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::from(IPPROTO_RAW)));
    let socket = socket.map_err(|cause| failure("reset connections", "CAP_NET_RAW", &cause))?;
    // Packets that wait for clients that are gone would fill the default buffer. The kernel may grant less.
    let _ = socket.set_send_buffer_size(4 << 20);
    for (index, (server, client)) in orphans.iter().enumerate() {
        // Such a client ran on the predecessor, which has closed its connection or has failed with it.
        let Some(packets) = packets::tickle(*server, *client).filter(|_| client.ip() != server.ip()) else { continue };
        for packet in packets {
            if let Err(error) = socket.send_to(&packet, &SocketAddr::new(client.ip(), 0).into()) {
                tracing::debug!(%client, %error, "failed to reach a client of the last holder");
            }
        }
        if index % BURST == BURST - 1 {
            std::thread::sleep(BURST_PAUSE);
        }
    }
    Ok(())
}
