//! Opens TCP connections to peer addresses, which may be DNS names.
//!
//! A failover must not wait for a name server, which may have run on the machine that failed, or for an address family
//! that the uplink drops. A stale address is harmless, because TLS and the meeting identify the peer.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::model::link::DIAL_TIMEOUT;

/// When another socket joins those that have no answer yet. TCP's own retries become too rare to notice a peer's return.
const REDIAL_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for a name server before its last answer is used, and for one IP address before the next is tried.
const FALLBACK_DELAY: Duration = Duration::from_millis(200);
const MAX_NAMES: usize = 256;

#[derive(Default)]
pub(super) struct Connector {
    last_answers: Arc<Mutex<HashMap<String, Vec<SocketAddr>>>>,
}

impl Connector {
    pub(super) async fn connect(&self, address: &str) -> Result<TcpStream, String> {
        let connect = async {
            let mut attempts = FuturesUnordered::new();
            loop {
                attempts.push(self.connect_once(address));
                if let Ok(Some(socket)) = timeout(REDIAL_DELAY, attempts.next()).await {
                    return socket;
                }
            }
        };
        let socket = timeout(DIAL_TIMEOUT, connect).await;
        socket.map_err(|_| format!("timed out connecting to {address}"))?.map_err(|error| format!("{address}: {error}"))
    }

    async fn connect_once(&self, address: &str) -> io::Result<TcpStream> {
        if let Ok(literal) = address.parse::<SocketAddr>() {
            return TcpStream::connect(literal).await;
        }
        let name = address.to_owned();
        let found = self.resolve(address, async move { Ok(lookup_host(name).await?.collect()) }).await?;
        first_success(Vec::from_iter(found.into_iter().map(TcpStream::connect))).await
    }

    /// The result of `lookup`, or the last answer if that fails or is late. A late answer serves the next attempt.
    async fn resolve(
        &self,
        name: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let last = self.last_answers.lock().get(name).cloned();
        let answers = self.last_answers.clone();
        let name = name.to_owned();
        let fresh = tokio::spawn(async move {
            let found = lookup.await?;
            let mut answers = answers.lock();
            if answers.len() >= MAX_NAMES {
                answers.clear();
            }
            answers.insert(name, found.clone());
            Ok(found)
        });

        let Some(last) = last else { return fresh.await? };
        match timeout(FALLBACK_DELAY, fresh).await {
            Ok(Ok(Ok(found))) => Ok(found),
            _ => Ok(last),
        }
    }
}

/// Starts each attempt when an earlier one has failed or is late.
async fn first_success<T>(attempts: Vec<impl Future<Output = io::Result<T>>>) -> io::Result<T> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut last_error = io::Error::other("the name has no IP address");
    loop {
        running.extend(waiting.next());
        match timeout(FALLBACK_DELAY, running.next()).await {
            Ok(Some(Ok(socket))) => return Ok(socket),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Yields an address with this port after a delay, or fails if the port is 0.
    async fn answer(seconds: u64, port: u16) -> io::Result<Vec<SocketAddr>> {
        sleep(Duration::from_secs(seconds)).await;
        if port == 0 { Err(io::Error::other("failed")) } else { Ok(vec![([127, 0, 0, 1], port).into()]) }
    }

    #[tokio::test(start_paused = true)]
    async fn last_answer_stands_in_for_a_slow_or_failed_name_server() {
        let connector = Connector::default();
        assert!(connector.resolve("witness", answer(0, 0)).await.is_err());
        for (seconds, port, expected) in [(1, 1, 1), (0, 2, 2), (0, 0, 2), (5, 3, 2), (5, 4, 3)] {
            assert_eq!(connector.resolve("witness", answer(seconds, port)).await.unwrap()[0].port(), expected);
            sleep(Duration::from_secs(10)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_does_not_block_the_others() {
        let began = Instant::now();
        assert_eq!(first_success(vec![answer(60, 1), answer(0, 0), answer(0, 3)]).await.unwrap()[0].port(), 3);
        assert_eq!(began.elapsed(), FALLBACK_DELAY);
        assert!(first_success(vec![answer(1, 0), answer(0, 0)]).await.is_err());
    }
}
