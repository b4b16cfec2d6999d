//! Linearizable reads by ReadIndex. Readers share a round, which starts after they arrived, and confirms the leader and
//! its commit index.
//!
//! - A replica that is the only member needs a single round. Afterwards its state contains every acknowledged write,
//!   until it votes or adds a member (`Log::alone`).
//! - A follower sends its own vote with the question. If the follower and the leader are a quorum, as in a cluster of
//!   three, this proves the leadership, and the leader asks nobody else (`Route::vouched`).
//! - With `--leader-lease-reads`, the leader relies on its lease (`Reads::Lease`).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kontiki_storage::{Revision, Store, View};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::route::Route;
use crate::model::types::{NodeId, Vote};
use crate::runtime::metrics::Metrics;
use crate::runtime::watch;

/// The maximum number of waiting readers.
const MAX_WAITING_READERS: usize = 65_536;
/// How long a round usually takes. Readers start their own timer only afterwards, because a timer costs as much as the
/// rest of a read. A deadline may be exceeded by this much.
const EXPECTED_ROUND_TIME: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    #[error("no leader confirmed the read in time")]
    Timeout,
    #[error("no quorum of the replicas answers")]
    NoQuorum,
    #[error("too many reads are waiting")]
    Overloaded,
    #[error("the replica has stopped")]
    Stopped,
}

#[derive(Clone)]
pub(crate) struct Barrier(Arc<Shared>);

struct Shared {
    route: Route,
    store: Store,
    applied: watch::Receiver<Option<u64>>,
    metrics: Metrics,
    readers: Mutex<Readers>,
}

#[derive(Default)]
struct Readers {
    /// The round that new readers join.
    next: watch::Sender<Round>,
    /// The latest deadline of its readers.
    until: Option<Instant>,
    running: bool,
}

#[derive(Default)]
struct Round {
    /// This round or the one before takes longer than expected.
    late: bool,
    confirmed: Option<(u64, View)>,
}

impl Barrier {
    pub(crate) fn new(route: Route, store: Store, applied: watch::Receiver<Option<u64>>, metrics: Metrics) -> Barrier {
        Barrier(Arc::new(Shared { route, store, applied, metrics, readers: Mutex::default() }))
    }

    /// A view that contains every write acknowledged before the call, and its log index.
    pub(crate) async fn wait(&self, deadline: Instant) -> Result<(u64, View), BarrierError> {
        if let Some(index) = self.0.route.log.alone().filter(|index| *self.0.applied.borrow() >= Some(*index))
            && self.0.route.missing().allow_leading()
        {
            return Ok((index, self.0.store.view()));
        }
        self.0.metrics.read_barriers.inc();
        let (mut round, start) = {
            let mut readers = self.0.readers.lock();
            if readers.next.receivers() >= MAX_WAITING_READERS {
                return Err(BarrierError::Overloaded);
            }
            readers.until = readers.until.max(Some(deadline));
            (readers.next.subscribe(), !std::mem::replace(&mut readers.running, true))
        };
        if start {
            self.0.route.tasks.spawn(self.0.clone().rounds());
        }
        let early = round.wait_for(|round| round.late || round.confirmed.is_some()).await;
        let mut confirmed = early.map(|round| round.confirmed.clone());
        if let Ok(None) = confirmed {
            let later = timeout_at(deadline, round.wait_for(|round| round.confirmed.is_some())).await;
            confirmed = later.map_err(|_| BarrierError::Timeout)?.map(|round| round.confirmed.clone());
        }
        match confirmed {
            Ok(Some(confirmed)) => Ok(confirmed),
            // A round lasts until the latest deadline of its readers.
            _ if Instant::now() < deadline => Err(BarrierError::Stopped),
            _ => Err(BarrierError::Timeout),
        }
    }

    /// Answers a follower's read with the index to wait for. `vouches` is the follower with its vote.
    pub(crate) async fn confirm(&self, vouches: Option<(NodeId, Vote)>, deadline: Instant) -> Option<u64> {
        if let Some((voter, vote)) = vouches
            && let Some(index) = self.0.route.vouched(voter, vote).await
        {
            return Some(index);
        }
        self.wait(deadline).await.ok().map(|(index, _)| index)
    }

    /// Waits until the local state has reached the revision.
    pub(crate) async fn reach(&self, revision: Revision) {
        let mut applied = self.0.applied.clone();
        // An error means that the replica has stopped.
        drop(applied.wait_for(|_| self.0.store.applied_revision() >= revision).await);
    }

    /// The number of readers that wait for the next round, without those of the current one.
    pub(crate) fn waiting(&self) -> usize {
        self.0.readers.lock().next.receivers()
    }
}

impl Shared {
    /// Runs rounds while there are readers.
    async fn rounds(self: Arc<Shared>) {
        // Dropped last, so that a reader that sees its end can start a new round.
        let mut round;
        let cut_off = CutOff(&self);
        loop {
            // Readers of the previous round often return at the same time. This lets all of them join.
            tokio::task::yield_now().await;
            let until = {
                let mut readers = self.readers.lock();
                let until = readers.until.take().filter(|_| readers.next.receivers() > 0);
                readers.running = until.is_some();
                let Some(until) = until else { return std::mem::forget(cut_off) };
                round = std::mem::take(&mut readers.next);
                until
            };
            let mut confirmed = pin!(self.confirmed(until));
            let confirmed = match timeout(EXPECTED_ROUND_TIME, &mut confirmed).await {
                Ok(confirmed) => confirmed,
                Err(_) => {
                    round.be_late();
                    self.readers.lock().next.be_late();
                    confirmed.await
                }
            };
            if confirmed.is_some() {
                round.send_if_modified(|round| {
                    round.confirmed = confirmed;
                    true
                });
            }
        }
    }

    /// None if the time is over or the replica has stopped.
    async fn confirmed(&self, until: Instant) -> Option<(u64, View)> {
        let index = self.route.read_index(until).await?;
        let mut applied = self.applied.clone();
        let shown = timeout_at(until, applied.wait_for(|applied| *applied >= Some(index))).await;
        shown.is_ok_and(|shown| shown.is_ok()).then(|| (index, self.store.view()))
    }
}

/// Resets the readers if the rounds end early, by a panic or with the runtime.
struct CutOff<'a>(&'a Shared);

impl Drop for CutOff<'_> {
    fn drop(&mut self) {
        // Dropping the sender notifies waiting readers. The next reader starts a new round.
        *self.0.readers.lock() = Readers::default();
    }
}

impl watch::Sender<Round> {
    fn be_late(&self) {
        self.send_if_modified(|round| !std::mem::replace(&mut round.late, true));
    }
}
