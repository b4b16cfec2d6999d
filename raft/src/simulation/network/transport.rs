//! How simulated members open connections: by dialing, or by a callback if NAT is in the way.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kontiki_raft_types::member::PeerTls;
use tokio::runtime::Handle;
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::time::timeout;

use super::{Filter, Message, Network, connection};
use crate::model::link::DIAL_TIMEOUT;
use crate::peer::transport::{Dialed, Handler, OnClose, Ticket, Transport};
use crate::runtime::metrics::Metrics;

/// What a TLS handshake sends in each direction. Only an uplink is slow enough for that to matter.
const HANDSHAKE_BYTES: usize = 1200;
/// How often an unanswered attempt to connect is repeated.
const SYN_INTERVAL: Duration = Duration::from_secs(1);

/// Receives the machine that presents a ticket, and its generation.
pub(super) type AwaitedCallback = oneshot::Sender<(usize, u64)>;

/// The transport of one member.
pub(super) struct SimulatedTransport {
    pub(super) network: Network,
    pub(super) at: usize,
}

impl SimulatedTransport {
    /// Opens a TCP connection, and returns the machine at the address with its generation.
    async fn dial(&self, address: &str) -> Result<(usize, u64), String> {
        let dial = async {
            let mut attempts = FuturesUnordered::new();
            loop {
                attempts.push(self.send_syn(address));
                if let Ok(Some(result)) = timeout(SYN_INTERVAL, attempts.next()).await {
                    return result;
                }
            }
        };
        timeout(DIAL_TIMEOUT, dial).await.map_err(|_| format!("timed out connecting to {address}"))?
    }

    /// Never returns if a packet is lost.
    async fn send_syn(&self, address: &str) -> Result<(usize, u64), String> {
        let from = self.at;
        let (to, is_dropped) = {
            let state = self.network.0.lock();
            let to = state.addresses.iter().position(|other| other == address).ok_or("there is no such address")?;
            // A site needs port forwarding for as long as either end runs an earlier release.
            let is_forwarded = [from, to].iter().any(|at| state.endpoints[*at].is_earlier_release);
            let meets_nat = state.has_nat && state.subjects[from].is_witness && !is_forwarded;
            if state.rejected[from][to] && !meets_nat {
                return Err(format!("a firewall refuses {address}"));
            }
            (to, meets_nat || state.filters.contains(&(from, to, Filter::NewConnections)))
        };
        if is_dropped {
            return pending().await;
        }
        let Ok(generation) = self.round_trip(to, 0).await else { return pending().await };
        Ok((to, generation.ok_or_else(|| format!("{address} refuses"))?))
    }

    async fn handshake(&self, to: usize) -> Result<(), String> {
        let crosses_uplink = self.network.0.lock().bottleneck(self.at, to).is_some();
        if crosses_uplink {
            self.round_trip(to, HANDSHAKE_BYTES).await.ok().flatten().ok_or("the handshake has failed")?;
        }
        Ok(())
    }

    /// Exchanges a message of this size with a machine, and returns its generation if it listens. Fails if
    /// the message is lost.
    async fn round_trip(&self, to: usize, bytes: usize) -> Result<Option<u64>, RecvError> {
        let from = self.at;
        let network = self.network.clone();
        let (reply, answer) = oneshot::channel();
        let action = Box::new(move || {
            let generation = network.generation(to);
            let listens = network.listener(to, generation).is_some();
            let action = Box::new(move || {
                // An error means that the caller has given up.
                let _ = reply.send(listens.then_some(generation));
            });
            let accept = Message { from: to, to: from, what: "accept", content: listens.into(), stream: None, action };
            network.0.lock().send(accept, None, bytes);
        });
        self.network.0.lock().send(
            Message { from, to, what: "connect", content: 0, stream: None, action },
            None,
            bytes,
        );
        answer.await
    }
}

impl Transport for SimulatedTransport {
    fn connect<'a>(&'a self, address: &'a str, ended: OnClose) -> BoxFuture<'a, Result<Dialed, String>> {
        async move {
            let (to, generation) = self.dial(address).await?;
            self.handshake(to).await?;
            Ok(connection::open(&self.network, self.at, (to, generation), address, ended))
        }
        .boxed()
    }

    fn call_back<'a>(&'a self, address: &'a str, ticket: Ticket) -> BoxFuture<'a, Result<(), String>> {
        async move {
            let (witness, _) = self.dial(address).await?;
            let network = self.network.clone();
            let replica = (self.at, network.generation(self.at));
            self.network.send(self.at, witness, "ticket", 0, move || {
                let awaited = network.0.lock().awaited_callbacks.remove(&(witness, ticket));
                // An error means that the witness has given up.
                let _ = awaited.map(|awaited| awaited.send(replica));
            });
            Ok(())
        }
        .boxed()
    }

    fn await_callback<'a>(
        &'a self,
        ticket: Ticket,
        address: &'a str,
        _tls: Option<&'a PeerTls>,
        ended: OnClose,
    ) -> BoxFuture<'a, Result<Dialed, String>> {
        let (awaited, presented) = oneshot::channel();
        self.network.0.lock().awaited_callbacks.insert((self.at, ticket), awaited);
        async move {
            let (to, generation) = presented.await.map_err(|_| "the ticket was issued twice")?;
            self.handshake(to).await?;
            self.network.0.lock().callbacks += 1;
            Ok(connection::open(&self.network, self.at, (to, generation), address, ended))
        }
        .boxed()
    }

    fn isolate(&self, _until: tokio::time::Instant) {
        unreachable!("the simulator cuts links itself");
    }

    fn serve(&self, handler: Arc<dyn Handler>, _metrics: &Metrics) -> BoxFuture<'static, ()> {
        self.network.0.lock().endpoints[self.at].listens = Some((handler, Handle::current()));
        pending().boxed()
    }
}
