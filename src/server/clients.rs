//! The connections that clients have to the virtual IP. Its holder tells them to the other replicas, one of which has them
//! reset if the holder fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use kontiki_limits::connections::Connection;
use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::net::TcpStream;

pub struct Clients {
    address: IpAddr,
    state: Mutex<State>,
}

/// A client, and a number that tells its connection from an earlier one with the same port.
type Key = (SocketAddr, u64);

/// Has an entry for each connection, so the limit on connections bounds it.
#[derive(Default)]
struct State {
    open: BTreeMap<Key, Open>,
    /// Those that have not been listed yet.
    new: BTreeSet<Key>,
    accepted: u64,
    /// Where the listing of all continues, and how often it has reached the end.
    cursor: Option<Key>,
    round: u64,
}

struct Open {
    connection: Weak<Connection>,
    /// Present if the client has the virtual IP too. No packet reaches it once the address has moved.
    socket: Option<Socket>,
}

/// Keeps a connection in the list.
pub struct Entry(Arc<Clients>, Key);

impl Drop for Entry {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.open.remove(&self.1);
        state.new.remove(&self.1);
    }
}

impl Clients {
    pub fn new(address: IpAddr) -> Clients {
        Clients { address, state: Mutex::default() }
    }

    /// `None` if the connection is to another address.
    pub fn enter(self: &Arc<Self>, stream: &TcpStream, client: SocketAddr, own: &Arc<Connection>) -> Option<Entry> {
        stream.local_addr().ok().filter(|local| local.ip().to_canonical() == self.address)?;
        let socket = (client.ip() == self.address).then(|| SockRef::from(stream).try_clone().ok()).flatten();
        let mut state = self.state.lock();
        state.accepted += 1;
        let key = (client, state.accepted);
        state.open.insert(key, Open { connection: Arc::downgrade(own), socket });
        state.new.insert(key);
        Some(Entry(self.clone(), key))
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().open.is_empty()
    }

    /// Whether no connection can be expected to end by itself.
    pub fn has_only_streams(&self) -> bool {
        self.connections().iter().all(|connection| connection.has_had_stream())
    }

    fn connections(&self) -> Vec<Arc<Connection>> {
        self.state.lock().open.values().filter_map(|open| open.connection.upgrade()).collect()
    }

    /// The next part of an endless listing, and the number of its round. New connections come first.
    pub fn next(&self, limit: usize) -> (u64, Vec<SocketAddr>) {
        let state = &mut *self.state.lock();
        let mut part: Vec<Key> = std::iter::from_fn(|| state.new.pop_first()).take(limit * 3 / 4).collect();
        let rest = state.open.range((state.cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        part.extend(rest.map(|(key, _)| *key).take(limit - part.len()));
        state.cursor = part.last().copied().filter(|_| part.len() == limit);
        state.round += u64::from(state.cursor.is_none());
        (state.round, part.into_iter().map(|(client, _)| client).collect())
    }

    /// Ends all connections, because the address is about to leave this machine.
    pub fn close(&self) {
        self.connections().iter().for_each(|connection| connection.leave.cancel());
        for open in self.state.lock().open.values() {
            // It fails if the client has gone.
            let _ = open.socket.as_ref().map(|socket| socket.shutdown(Shutdown::Both));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_round_lists_all_connections() {
        let clients = Clients::new(IpAddr::from([192, 0, 2, 100]));
        for port in 0..100 {
            let open = Open { connection: Weak::new(), socket: None };
            clients.state.lock().open.insert((SocketAddr::from(([192, 0, 2, 1], port)), 0), open);
        }
        let sizes = |(round, part): (u64, Vec<SocketAddr>)| (round, part[0].port(), part.len());
        assert_eq!([(); 4].map(|()| sizes(clients.next(40))), [(0, 0, 40), (0, 40, 40), (1, 80, 20), (1, 0, 40)]);
    }
}
