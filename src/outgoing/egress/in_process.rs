//! Connections of this process to its own API. They are pipes in its memory: nobody else can open or read one, so they
//! need neither TLS nor credentials.

use std::sync::OnceLock;

use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::Stream;

/// Maximum number of connections that wait to be served.
const MAX_WAITING: usize = 64;
const BUFFER_BYTES: usize = 64 << 10;

static SERVER: OnceLock<Sender<DuplexStream>> = OnceLock::new();

/// Returns the connections to serve, instead of a listener.
pub fn listen() -> Receiver<DuplexStream> {
    let (sender, receiver) = channel(MAX_WAITING);
    // A process has one server.
    let _ = SERVER.set(sender);
    receiver
}

pub(super) async fn connect() -> Result<Stream, String> {
    let refused = || "connect: connection refused".to_owned();
    let (own, other) = duplex(BUFFER_BYTES);
    SERVER.get().ok_or_else(refused)?.send(other).await.map_err(|_| refused())?;
    Ok(Box::new(own))
}
