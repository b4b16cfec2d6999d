//! Bounds the responses that wait in the kernel and in TLS, after their charge in `memory` has ended.
//!
//! Each connection may queue an equal share of *unsent* bytes. Bytes in flight aren't limited, because a long-distance link needs
//! them for its throughput. If memory is short all the same, stalled connections are closed before other clients' writes fail.

use std::collections::HashMap;

use super::{Candidate, Connection, Connections, Entry, MAX_MISSED_CHECKS, State, choose_to_close};
use crate::sizing::CONNECTION_BYTES;
use crate::sockets;

/// The shares of unsent bytes add up to 1/N of the memory limit, unless they have their minimum size.
const UNSENT_DIVISOR: u64 = 64;
const MIN_UNSENT_BYTES: u64 = 8 << 10;
const MAX_UNSENT_BYTES: u64 = 128 << 10;

impl Connection {
    /// The unsent bytes that the kernel may queue for this connection. A power of two, so that it rarely changes.
    #[doc(hidden)]
    pub fn max_unsent_bytes(&self) -> usize {
        let shared = &self.shared;
        let open = shared.max_sockets - shared.sockets.available_permits();
        let share = shared.memory_limit.0 / UNSENT_DIVISOR / open.max(1) as u64;
        1 << share.clamp(MIN_UNSENT_BYTES, MAX_UNSENT_BYTES).ilog2()
    }
}

impl Connections {
    /// Closes stalled connections to free about `excess_bytes`: of the clients that have the most, and the longest stalled first.
    ///
    /// A slow client looks stalled for seconds at a time. So stalled connections together keep half of the memory for clients,
    /// and a few of them are never closed for a shortage with another cause.
    #[doc(hidden)]
    pub fn shed_stalled(&self, excess_bytes: u64) {
        let mut open = self.0.open.lock();
        let is_stalled = |entry: &&Entry| entry.monitor.stalled_seconds() >= u64::from(MAX_MISSED_CHECKS);
        let stalled: Vec<&Entry> = open.by_id.values().filter(is_stalled).collect();
        let socket_share = sockets::buffer_bytes() / stalled.len().max(1) as u64;
        let (closing, stalled): (Vec<&Entry>, Vec<&Entry>) =
            stalled.into_iter().partition(|entry| entry.state == State::Closing);

        let closing_bytes: u64 = closing.iter().map(|entry| entry.held_bytes(socket_share)).sum();
        let held: HashMap<u64, u64> =
            stalled.iter().map(|entry| (entry.connection.id, entry.held_bytes(socket_share))).collect();
        let sheddable_bytes = held.values().sum::<u64>().saturating_sub(self.0.memory_limit.clients() as u64 / 2);
        let needed_bytes = excess_bytes.saturating_sub(closing_bytes).min(sheddable_bytes);
        if needed_bytes == 0 {
            return;
        }

        let now = self.0.uptime_millis();
        let candidates = stalled.iter().map(|entry| Candidate {
            id: entry.connection.id,
            owner: entry.connection.owner().0,
            is_busy: true,
            last_used_millis: now.saturating_sub(1000 * entry.monitor.stalled_seconds()),
        });
        let mut bytes = 0;
        for id in choose_to_close(candidates.collect(), held.len()) {
            open.close(id, "unread");
            bytes += held[&id];
            if bytes >= needed_bytes {
                break;
            }
        }
        tracing::warn!(bytes, "near the memory limit: closed connections whose clients don't read responses");
    }
}

impl Entry {
    /// The estimated memory that closing a stalled connection frees. Socket buffers are known only as an average.
    fn held_bytes(&self, socket_share: u64) -> u64 {
        let connection = &self.connection;
        CONNECTION_BYTES + connection.memory.unread() as u64 + socket_share.min(connection.traffic.backlog_bytes())
    }
}
