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
use tokio::sync::Notify;

/// The server name with which replicas try each other. Such a connection is no client's, and is neither counted nor audited.
pub const CHECK_NAME: &str = "check.kontiki.invalid";
/// Its request and its answer have this size at least. Each fills a frame, which finds a wrong MTU in either direction.
pub const CHECK_BYTES: usize = 1500;

pub struct Clients {
    address: IpAddr,
    state: Mutex<State>,
    has_new: Notify,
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
    is_listed: bool,
    /// Present if the client has the virtual IP too. No packet reaches it once the address has moved.
    socket: Option<Socket>,
}

/// A connection to a replica with a virtual IP. It has a key if it leads to that address.
pub struct Entry(Arc<Clients>, Option<Key>);

impl Entry {
    /// For a client that has sent something.
    pub fn list(&self) {
        let Some(key) = self.1 else { return };
        let mut state = self.0.state.lock();
        state.open.entry(key).and_modify(|open| open.is_listed = true);
        state.new.insert(key);
        self.0.has_new.notify_one();
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let Some(key) = self.1 else { return };
        let mut state = self.0.state.lock();
        state.open.remove(&key);
        state.new.remove(&key);
    }
}

impl Clients {
    pub fn new(address: IpAddr) -> Clients {
        Clients { address, state: Mutex::default(), has_new: Notify::new() }
    }

    /// Enters a connection for the one among these addresses to which it leads. `None` if there are none.
    pub fn enter_any(
        all: &[Arc<Clients>],
        stream: &TcpStream,
        client: SocketAddr,
        own: &Arc<Connection>,
    ) -> Option<Entry> {
        let (first, local) = (all.first()?, stream.local_addr().ok().map(|local| local.ip().to_canonical()));
        let entered = all.iter().find(|one| Some(one.address) == local).map(|one| one.enter(stream, client, own));
        Some(entered.unwrap_or_else(|| Entry(first.clone(), None)))
    }

    fn enter(self: &Arc<Self>, stream: &TcpStream, client: SocketAddr, own: &Arc<Connection>) -> Entry {
        let socket = (client.ip() == self.address).then(|| SockRef::from(stream).try_clone().ok()).flatten();
        let mut state = self.state.lock();
        state.accepted += 1;
        let key = (client, state.accepted);
        state.open.insert(key, Open { connection: Arc::downgrade(own), is_listed: false, socket });
        Entry(self.clone(), Some(key))
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().open.is_empty()
    }

    fn connections(&self) -> Vec<Arc<Connection>> {
        self.state.lock().open.values().filter_map(|open| open.connection.upgrade()).collect()
    }

    /// Those of other machines.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.state.lock().open.keys().map(|(client, _)| client.ip()).filter(|ip| *ip != self.address).collect()
    }

    /// Waits for a connection that has not been listed yet.
    pub async fn wait_for_new(&self) {
        while self.state.lock().new.is_empty() {
            self.has_new.notified().await;
        }
    }

    /// The next part of an endless listing, or of those that have not been listed yet, and the number of the round.
    pub fn next(&self, limit: usize, only_new: bool) -> (u64, Vec<SocketAddr>) {
        let state = &mut *self.state.lock();
        if only_new {
            let new = std::iter::from_fn(|| state.new.pop_first()).take(limit).map(|(client, _)| client).collect();
            return (state.round, new);
        }
        let rest = state.open.range((state.cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let part: Vec<Key> = rest.filter(|(_, open)| open.is_listed).map(|(key, _)| *key).take(limit).collect();
        state.cursor = part.last().copied().filter(|_| part.len() == limit);
        state.round += u64::from(state.cursor.is_none());
        (state.round, part.into_iter().map(|(client, _)| client).collect())
    }

    /// Ends all connections, because the address is about to leave this machine. Returns their clients.
    pub fn close(&self) -> Vec<SocketAddr> {
        let clients = self.state.lock().open.keys().map(|(client, _)| *client).collect();
        self.connections().iter().for_each(|connection| connection.leave.cancel());
        for open in self.state.lock().open.values() {
            // It fails if the client has gone.
            let _ = open.socket.as_ref().map(|socket| socket.shutdown(Shutdown::Both));
        }
        clients
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_round_lists_all_connections() {
        let clients = Clients::new(IpAddr::from([192, 0, 2, 100]));
        for port in 0..100 {
            let open = Open { connection: Weak::new(), is_listed: true, socket: None };
            clients.state.lock().open.insert((SocketAddr::from(([192, 0, 2, 1], port)), 0), open);
        }
        let sizes = |(round, part): (u64, Vec<SocketAddr>)| (round, part[0].port(), part.len());
        assert_eq!(
            [(); 4].map(|()| sizes(clients.next(40, false))),
            [(0, 0, 40), (0, 40, 40), (1, 80, 20), (1, 0, 40)]
        );
    }
}
