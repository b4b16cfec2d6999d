//! Shares the Raft log among clients. Entries are replicated and applied in order, so writes and linearizable reads wait for
//! the bytes before them. Each owner has a window: the bytes that it may have proposed without an outcome.

use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::metrics::{Counted, add};
use kontiki_storage::{Transaction, Write};
use prometheus::IntGauge;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use crate::scheduler::{ByOwner, Owner};

/// Enough for 250 pods. A larger transaction takes the whole window.
const WINDOW_BYTES: usize = 1 << 20;
/// The limit for the transactions of one owner that wait for the window.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// A transaction that took longer has waited for something other than its size, such as an election.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Each permit is a byte.
struct Window {
    free: Semaphore,
    waiting: Semaphore,
}

static WINDOWS: LazyLock<ByOwner<Window>> = LazyLock::new(|| {
    ByOwner::new(|| Window { free: Semaphore::new(WINDOW_BYTES), waiting: Semaphore::new(MAX_WAITING_BYTES) })
});

static WAITING: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Number of writes that wait for earlier writes of the same user, because these are large.";
    add(IntGauge::new("kontiki_writes_waiting", help))
});

/// The part of a window that a transaction takes. It is released after a drop and a pause.
pub struct Taken {
    bytes: Option<SemaphorePermit<'static>>,
    since: Instant,
    /// The longest one until there is an outcome, because a proposal continues when its request is cancelled.
    pause: Duration,
}

/// Waits until the transaction fits into the window of its owner. Returns `None` if too many bytes are waiting.
pub async fn take(owner: Owner, transaction: &Transaction) -> Option<Taken> {
    let bytes = transaction.writes.iter().map(|write| match write {
        Write::Put { key, value, .. } => key.as_str().len() + value.len(),
        Write::Delete { key } => key.as_str().len(),
    });
    let (window, bytes) = (WINDOWS.of(owner), bytes.sum::<usize>());
    let _waiting = window.waiting.try_acquire_many(bytes.min(MAX_WAITING_BYTES) as u32).ok()?;
    let _counted = Counted::new(WAITING.clone());
    let bytes = window.free.acquire_many(bytes.min(WINDOW_BYTES) as u32).await.ok();
    Some(Taken { bytes, since: Instant::now(), pause: MAX_PAUSE })
}

impl Taken {
    /// Call this with the outcome. The replicas still have to write the transaction to their databases, which takes about as
    /// long again. A whole window stays taken for this time.
    pub fn finish(mut self) {
        let is_whole = self.bytes.as_ref().is_some_and(|bytes| bytes.num_permits() == WINDOW_BYTES);
        self.pause = if is_whole { self.since.elapsed().min(MAX_PAUSE) } else { Duration::ZERO };
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        if !self.pause.is_zero()
            && let Ok(runtime) = Handle::try_current()
        {
            let (bytes, pause) = (self.bytes.take(), self.pause);
            runtime.spawn(async move {
                sleep(pause).await;
                drop(bytes);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn put(bytes: usize) -> Transaction {
        let put = Write::Put { key: "a/b".into(), value: vec![0; bytes].into(), revision_at: None, expires_at: None };
        Transaction { conditions: Vec::new(), writes: vec![put] }
    }

    #[tokio::test]
    async fn full_window_delays_only_its_owner() {
        let (greedy, modest, third) = (Owner(1), Owner(2), put(WINDOW_BYTES / 3));
        let held = [take(greedy, &third).await, take(greedy, &third).await];
        assert!(take(greedy, &third).now_or_never().is_none());
        assert!(take(modest, &third).now_or_never().is_some());
        held.into_iter().flatten().for_each(Taken::finish);
        assert!(take(greedy, &third).now_or_never().is_some());
    }

    #[tokio::test]
    async fn waiting_bytes_are_limited() {
        let (owner, half) = (Owner(3), put(MAX_WAITING_BYTES / 2));
        let _running = take(owner, &half).await;
        let mut waiting = Box::pin(take(owner, &half));
        assert!((&mut waiting).now_or_never().is_none());
        assert!(take(owner, &half).now_or_never().is_some_and(|taken| taken.is_none()));
    }

    #[tokio::test(start_paused = true)]
    async fn large_or_cancelled_transaction_is_followed_by_a_pause() {
        let short = MAX_PAUSE / 5;
        for (took, has_outcome, pause) in
            [(short, true, short), (10 * MAX_PAUSE, true, MAX_PAUSE), (short, false, MAX_PAUSE)]
        {
            let taken = take(Owner(4), &put(2 * WINDOW_BYTES)).await;
            sleep(took).await;
            taken.filter(|_| has_outcome).into_iter().for_each(Taken::finish);
            let ended = Instant::now();
            take(Owner(4), &put(1)).await.unwrap().finish();
            assert_eq!(ended.elapsed(), pause);
        }
    }
}
