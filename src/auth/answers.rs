//! Cached answers of webhooks. Requests that ask the same question at the same time wait for one call.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use kontiki_api::cache::Cache;
use parking_lot::Mutex;
use tokio::time::Instant;

const MAX_ENTRIES: usize = 16_384;

/// The hash of a question.
pub type Key = [u8; 32];
/// An answer, or `None` if the call has panicked or was cancelled.
type Asking<A> = Shared<BoxFuture<'static, Option<A>>>;

pub struct Answers<A: Clone>(Arc<State<A>>);

struct State<A: Clone> {
    /// Finished calls, and when their answers expire.
    finished: Cache<Key, (Asking<A>, Instant)>,
    /// Calls without an answer. They are never evicted: the limit on concurrent calls applies to them.
    running: Mutex<HashMap<Key, Asking<A>>>,
}

impl<A: Clone + Send + Sync + 'static> Default for Answers<A> {
    fn default() -> Answers<A> {
        Answers(Arc::new(State { finished: Cache::new("webhook_answers", MAX_ENTRIES), running: Mutex::default() }))
    }
}

impl<A: Clone + Send + Sync + 'static> Answers<A> {
    /// Returns the cached answer, if any.
    pub fn cached(&self, key: &Key) -> Option<A> {
        self.finished(key)?.peek()?.clone()
    }

    fn finished(&self, key: &Key) -> Option<Asking<A>> {
        self.0.finished.get(key).filter(|(_, until)| Instant::now() < *until).map(|(answer, _)| answer)
    }

    /// Returns the cached answer, or that of a call. `ask` also returns how long to cache the answer.
    pub fn get<F>(&self, key: Key, ask: impl FnOnce() -> F) -> Asking<A>
    where
        F: Future<Output = (A, Duration)> + Send + 'static,
    {
        // A call moves to the cache under this lock, so it is found in one of the two.
        let mut running = self.0.running.lock();
        let has_not_failed = |call: &&Asking<A>| !matches!(call.peek(), Some(None));
        if let Some(answer) = self.finished(&key).or_else(|| running.get(&key).filter(has_not_failed).cloned()) {
            return answer;
        }
        let (call, state) = (ask(), self.0.clone());
        // Independent of the request, because others may wait for the answer.
        let call = tokio::spawn(async move {
            let (answer, lifetime) = call.await;
            let mut running = state.running.lock();
            if let Some(call) = running.remove(&key).filter(|_| !lifetime.is_zero()) {
                state.finished.insert(key, (call, Instant::now() + lifetime));
            }
            answer
        });
        let answer = call.map(Result::ok).boxed().shared();
        running.insert(key, answer.clone());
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
        let (answers, calls) = (Answers::default(), Arc::new(AtomicU32::new(0)));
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
