//! Sends the present clients of a replica away, while it continues to serve those that arrive later. `server::isolation`
//! decides when.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The time between the announcement that a connection closes and the end of its watches. A client that has not read the
/// announcement would start them again on the same connection.
const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(500);

pub struct Dismissal {
    connections: Generations,
    watches: Generations,
    reads: Notify,
}

/// A token that is replaced when it is cancelled. The end of `parent` cancels all, also future ones.
struct Generations {
    parent: CancellationToken,
    current: Mutex<CancellationToken>,
}

impl Generations {
    fn new(parent: &CancellationToken) -> Generations {
        Generations { parent: parent.clone(), current: Mutex::new(parent.child_token()) }
    }

    fn end(&self) {
        let ended = std::mem::replace(&mut *self.current.lock(), self.parent.child_token());
        ended.cancel();
    }
}

impl Dismissal {
    /// All connections end with `stopping`, and all watches with `serving`.
    pub fn new(stopping: &CancellationToken, serving: &CancellationToken) -> Dismissal {
        Dismissal { connections: Generations::new(stopping), watches: Generations::new(serving), reads: Notify::new() }
    }

    /// The token of a new connection, which accepts no more requests once it is cancelled. Cancelling it affects no other
    /// connection.
    pub fn of_connection(&self) -> CancellationToken {
        self.connections.current.lock().child_token()
    }

    /// The token that ends a new watch.
    pub fn of_watch(&self) -> CancellationToken {
        self.watches.current.lock().clone()
    }

    /// Resolves when a request should stop waiting for a read barrier.
    pub async fn of_read(&self) {
        self.reads.notified().await;
    }

    /// Closes connections gracefully, then ends watches and waiting reads. Writes continue, because their clients can't
    /// know whether to repeat them.
    pub async fn dismiss(&self) {
        self.connections.end();
        tokio::time::sleep(ANNOUNCEMENT_TIME).await;
        self.watches.end();
        self.reads.notify_waiters();
    }
}
