//! A response cache for authentication and authorization webhooks, which also merges identical concurrent calls. A shared call is
//! canceled when its last request leaves, so any limit on requests also limits the calls.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared, ready};
use kontiki_api::cache::{Cache, HeapSize, budgets};
use kontiki_limits::scheduler;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The hash of a review request.
pub type Key = [u8; 32];
/// An answer, or `None` if the call has panicked or was cancelled.
type Call<A> = BoxFuture<'static, Option<A>>;

pub struct Answers<A: Clone>(Arc<State<A>>);

struct State<A: Clone> {
    finished: Cache<Key, A>,
    /// Calls without an answer. They are never evicted: the limit on concurrent calls applies to them.
    running: Mutex<HashMap<Key, WeakShared<Call<A>>>>,
}

impl<A: Clone + Send + Sync + 'static> Default for Answers<A> {
    fn default() -> Answers<A> {
        Answers(Arc::new(State { finished: Cache::within(budgets::WEBHOOK_ANSWERS), running: Mutex::default() }))
    }
}

impl<A: Clone + HeapSize + Send + Sync + 'static> Answers<A> {
    /// Returns the cached answer, if any.
    pub fn cached(&self, key: &Key) -> Option<A> {
        self.0.finished.get_at(key, Instant::now().into_std())
    }

    /// Returns the cached answer, or that of a call. `ask` also returns how long to cache the answer.
    pub fn get<F>(&self, key: Key, ask: impl FnOnce() -> F) -> Shared<Call<A>>
    where
        F: Future<Output = (A, Duration)> + Send + 'static,
    {
        // A call moves to the cache under this lock, so it is found in one of the two.
        let mut running = self.0.running.lock();
        if let Some(answer) = self.cached(&key) {
            return ready(Some(answer)).boxed().shared();
        }
        if let Some(call) = running.get(&key).and_then(WeakShared::upgrade).filter(|call| call.peek().is_none()) {
            return call;
        }
        // Sweeping out abandoned calls every time would be quadratic when thousands of clients reconnect.
        if running.len().is_power_of_two() {
            running.retain(|_, call| call.upgrade().is_some());
        }

        let call = ask();
        let state = self.0.clone();
        let call_and_cache = async move {
            let (answer, lifetime) = call.await;
            let mut running = state.running.lock();
            running.remove(&key);
            if !lifetime.is_zero() {
                state.finished.put_until(key, answer.clone(), Instant::now().into_std() + lifetime);
            }
            answer
        };
        // The call runs in its own task, because the first request may be slow or may leave. It is charged to that request's client.
        let (mut sender, receiver) = oneshot::channel();
        scheduler::spawn(async move {
            tokio::select! {
                answer = call_and_cache => drop(sender.send(answer)),
                () = sender.closed() => {}
            }
        });
        let answer = receiver.map(Result::ok).boxed().shared();
        running.extend(answer.downgrade().map(|call| (key, call)));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn identical_questions_are_asked_once_until_the_answer_expires() {
        const LIFETIME: Duration = Duration::from_secs(10);
        let answers = Answers::default();
        let calls = Arc::new(AtomicU32::new(0));
        let ask = |key: u8, lifetime| {
            let calls = calls.clone();
            answers.get([key; 32], || async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                (calls.fetch_add(1, Ordering::Relaxed) + 1, lifetime)
            })
        };
        assert_eq!(join_all((0..3).map(|_| ask(1, LIFETIME))).await, [Some(1); 3]);
        assert_eq!((answers.cached(&[1; 32]), ask(1, LIFETIME).await), (Some(1), Some(1)));
        tokio::time::advance(LIFETIME).await;
        assert_eq!((answers.cached(&[1; 32]), ask(1, LIFETIME).await), (None, Some(2)));
        // An answer without a lifetime is only for those who already wait for it.
        assert_eq!(join_all((0..3).map(|_| ask(2, Duration::ZERO))).await, [Some(3); 3]);
        assert_eq!((answers.cached(&[2; 32]), ask(2, Duration::ZERO).await), (None, Some(4)));
    }

    #[tokio::test(start_paused = true)]
    async fn call_ends_with_the_last_who_waits_for_it() {
        let answers = Answers::<u8>::default();
        let open = Arc::new(());
        let ask = |key: u8| {
            let open = open.clone();
            answers.get([key; 32], || std::future::pending().inspect(move |_| drop(open)))
        };
        let count = async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Arc::strong_count(&open) - 1
        };
        let first = ask(0);
        let second = ask(0);
        drop(first);
        assert_eq!(count().await, 1);
        drop(second);
        (1..100).for_each(|key| drop(ask(key)));
        assert_eq!((count().await, answers.0.running.lock().len()), (0, 1));
    }

    #[tokio::test]
    async fn question_is_asked_again_after_a_panic() {
        async fn panic() -> (u8, Duration) {
            panic!("planted")
        }
        let answers = Answers::default();
        assert_eq!(answers.get([0; 32], panic).await, None);
        assert_eq!(answers.get([0; 32], || async { (1, Duration::ZERO) }).await, Some(1));
    }
}
