//! Shares the Raft log among clients. Entries are replicated and applied in order, so writes and linearizable reads wait for
//! the bytes before them. Each owner has a window: the bytes that it may have proposed without an outcome.

use std::time::Duration;

use kontiki_base::metrics::Counted;
use kontiki_storage::{Transaction, Write};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::budget::{Budget, Permit};
use crate::metrics::METRICS;
use crate::owner::Owner;
use crate::sizing::MemoryLimit;
use crate::usage::Allowance;

/// Enough for 250 pods. A larger transaction takes the whole window.
const WINDOW_BYTES: usize = 1 << 20;
/// A transaction that took longer has waited for something other than its size, such as an election.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The windows of all owners, in bytes.
pub struct Windows {
    proposed: Budget,
    waiting: Allowance,
}

/// The part of a window that a transaction takes. It is released after a drop and a pause.
pub struct Reservation {
    bytes: Option<Permit>,
    since: Instant,
    /// The longest one until there is an outcome, because a proposal continues when its request is cancelled.
    pause: Duration,
}

impl Default for Windows {
    fn default() -> Windows {
        Windows::within(MemoryLimit::NONE)
    }
}

impl Windows {
    pub fn within(memory: MemoryLimit) -> Windows {
        Windows { proposed: Budget::per_owner(WINDOW_BYTES), waiting: Allowance::per_tenant(memory.waiting_writes()) }
    }

    /// Waits until the transaction fits into the window of its owner. Returns `None` if too many bytes are waiting.
    pub async fn reserve(&self, owner: Owner, transaction: &Transaction) -> Option<Reservation> {
        let sizes = transaction.writes.iter().map(|write| match write {
            Write::Put { key, value, .. } => key.as_str().len() + value.len(),
            Write::Delete { key } => key.as_str().len(),
        });
        let bytes: usize = sizes.sum();
        let _waiting = self.waiting.try_claim(owner, bytes)?;
        let _counted = Counted::new(METRICS.writes_waiting.clone());
        let bytes = Some(self.proposed.acquire(owner, bytes).await);
        Some(Reservation { bytes, since: Instant::now(), pause: MAX_PAUSE })
    }
}

impl Reservation {
    /// Call this with the outcome. The replicas still have to write the transaction to their databases, which takes about as
    /// long again. A whole window stays taken for this time.
    pub fn finish(mut self) {
        let is_whole = self.bytes.as_ref().is_some_and(|bytes| bytes.amount() == WINDOW_BYTES);
        self.pause = if is_whole { self.since.elapsed().min(MAX_PAUSE) } else { Duration::ZERO };
    }
}

impl Drop for Reservation {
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
        let windows = Windows::default();
        let (greedy, modest, third) = (Owner(1), Owner(2), put(WINDOW_BYTES / 3));
        let held = [windows.reserve(greedy, &third).await, windows.reserve(greedy, &third).await];
        assert!(windows.reserve(greedy, &third).now_or_never().is_none());
        assert!(windows.reserve(modest, &third).now_or_never().is_some());
        held.into_iter().flatten().for_each(Reservation::finish);
        assert!(windows.reserve(greedy, &third).now_or_never().is_some());
    }

    #[tokio::test]
    async fn waiting_bytes_are_limited() {
        let windows = Windows::default();
        let (owner, half) = (Owner(3), put(MemoryLimit::NONE.waiting_writes() / 2));
        let _running = windows.reserve(owner, &half).await;
        let mut waiting = Box::pin(windows.reserve(owner, &half));
        assert!((&mut waiting).now_or_never().is_none());
        assert!(windows.reserve(owner, &half).now_or_never().is_some_and(|taken| taken.is_none()));
        // Another service account of the namespace still gets in line.
        assert!(windows.reserve(owner.with_account("sibling"), &half).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn large_or_cancelled_transaction_is_followed_by_a_pause() {
        let windows = Windows::default();
        let short = MAX_PAUSE / 5;
        for (took, has_outcome, pause) in
            [(short, true, short), (10 * MAX_PAUSE, true, MAX_PAUSE), (short, false, MAX_PAUSE)]
        {
            let taken = windows.reserve(Owner(4), &put(2 * WINDOW_BYTES)).await;
            sleep(took).await;
            taken.filter(|_| has_outcome).into_iter().for_each(Reservation::finish);
            let ended = Instant::now();
            windows.reserve(Owner(4), &put(1)).await.unwrap().finish();
            assert_eq!(ended.elapsed(), pause);
        }
    }
}
