//! External calls that a decision depends on: authorization, admission and conversion webhooks.
//!
//! A decision is a synchronous function. [`decide`] runs it, makes the calls whose answers it lacked, without occupying
//! the compute pool, and runs it again. A function that can't go on without an answer returns [`Undecided::Asks`]
//! ([`Calls::ask`]). An authorizer, whose callers expect a verdict, denies provisionally instead ([`Calls::defer`]), and
//! whatever the function then returns is discarded.
//!
//! Answers are kept for the duration of the request by the content of the call, so that a retry after a conflict doesn't
//! repeat the call.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use kontiki_api::codec::bounds::TooDeep;
use kontiki_api::error::{ApiError, Result};
use kontiki_base::request::TIMED_OUT;
use kontiki_base::traces::Trace;
use kontiki_limits::compute;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Maximum rounds of calls for one decision. Calls that depend on each other take a round each: a mutating webhook that
/// is reinvoked and needs conversions takes eight, and each parameter of a policy can take one. A decision that needs
/// more is assumed to be in an endless loop.
pub const MAX_ROUNDS: usize = 10_000;

/// Hash of everything that a call sends, including its receiver.
pub type Key = [u8; 32];

/// A call's result. [`Calls::answer`] downcasts it to the type that its [`Question`] produced.
type Reply = Arc<dyn Any + Send + Sync>;

/// Why a function returned no result.
#[derive(Debug)]
pub enum Undecided {
    /// The decision is final: the request is rejected.
    Refused(ApiError),
    /// The result depends on the responses to these calls.
    Asks(Vec<Question>),
}

impl Undecided {
    /// Returns the error, for functions that never make external calls.
    pub fn into_error(self) -> ApiError {
        match self {
            Undecided::Refused(error) => error,
            Undecided::Asks(_) => {
                ApiError::internal("this operation needs a webhook response, but can't call webhooks")
            }
        }
    }
}

/// Result of a function that may need external calls.
pub type Decided<T> = std::result::Result<T, Undecided>;

impl From<TooDeep> for Undecided {
    fn from(error: TooDeep) -> Undecided {
        Undecided::Refused(error.into())
    }
}

impl From<ApiError> for Undecided {
    fn from(error: ApiError) -> Undecided {
        Undecided::Refused(error)
    }
}

/// An external call that has not been made yet.
pub struct Question {
    key: Key,
    call: BoxFuture<'static, (Key, Reply)>,
}

impl std::fmt::Debug for Question {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Question").field(&self.key).finish()
    }
}

impl Question {
    pub fn new<T: Send + Sync + 'static>(key: Key, call: impl Future<Output = T> + Send + 'static) -> Question {
        Question { key, call: call.map(move |answer| (key, Arc::new(answer) as Reply)).boxed() }
    }
}

/// The external calls of a request. Clones share them.
#[derive(Default, Clone)]
pub struct Calls {
    state: Arc<Mutex<State>>,
    trace: Option<Trace>,
    credential: Option<Arc<dyn Revocable>>,
}

/// The credential of a request. It can be revoked at any time, so each attempt at a decision checks it again.
#[doc(hidden)]
pub trait Revocable: Send + Sync {
    fn is_revoked(&self, view: &kontiki_storage::View) -> bool;
}

/// Whether the configuration with which the server has authorized and routed a request is known to be up to date. See
/// `kontiki_resources::consistency`.
#[doc(hidden)]
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// The configuration is this replica's own, and may lag. `rules_revision` is the revision of its newest marker.
    Provisional { rules_revision: kontiki_storage::Revision },
    /// A read barrier has brought in newer configuration, so the request must start over.
    Outdated,
    /// The configuration and the replica's state include every write that was acknowledged before the request arrived.
    Confirmed,
    /// The request won't start over, for example because it may have written something. Its handler takes the barriers that it needs.
    #[default]
    Untracked,
}

#[derive(Default)]
struct State {
    freshness: Freshness,
    crosses_namespaces: bool,
    answers: HashMap<Key, Reply>,
    deferred: Vec<Question>,
    waited: Duration,
}

impl AsRef<Calls> for Calls {
    fn as_ref(&self) -> &Calls {
        self
    }
}

impl Calls {
    /// Creates an empty set of calls, whose spans are children of `trace`.
    pub fn new(trace: Option<Trace>) -> Calls {
        Calls { trace, ..Calls::default() }
    }

    #[doc(hidden)]
    pub fn with_credential(self, credential: Arc<dyn Revocable>) -> Calls {
        Calls { credential: Some(credential), ..self }
    }

    /// Returns calls for another object of the same request, with the same credential and trace but no answers.
    #[doc(hidden)]
    pub fn anew(&self) -> Calls {
        Calls { state: Arc::default(), ..self.clone() }
    }

    /// Fails if the request's credential is revoked in this state.
    #[doc(hidden)]
    pub fn check_credential(&self, view: &kontiki_storage::View) -> Result<()> {
        if self.credential.as_ref().is_some_and(|credential| credential.is_revoked(view)) {
            Err(ApiError::unauthorized())
        } else {
            Ok(())
        }
    }

    #[doc(hidden)]
    pub fn freshness(&self) -> Freshness {
        self.state.lock().freshness
    }

    #[doc(hidden)]
    pub fn set_freshness(&self, freshness: Freshness) {
        self.state.lock().freshness = freshness;
    }

    /// Whether the request has checked a permission in a namespace other than its own.
    #[doc(hidden)]
    pub fn crosses_namespaces(&self) -> bool {
        self.state.lock().crosses_namespaces
    }

    #[doc(hidden)]
    pub fn set_crosses_namespaces(&self) {
        self.state.lock().crosses_namespaces = true;
    }

    pub fn trace(&self) -> Option<Trace> {
        self.trace
    }

    /// The time spent on the calls of [`Calls::ask`]. Like kube-apiserver, latency metrics exclude admission webhooks,
    /// but not authorizers.
    pub fn waited(&self) -> Duration {
        self.state.lock().waited
    }

    /// Returns the answer to a call that has been made.
    pub fn answer<T: Send + Sync + 'static>(&self, key: &Key) -> Option<Arc<T>> {
        self.state.lock().answers.get(key)?.clone().downcast().ok()
    }

    /// Returns the answers to these calls, in the same order, or requests the missing ones.
    pub fn ask<T: Send + Sync + 'static>(&self, mut questions: Vec<Question>) -> Decided<Vec<Arc<T>>> {
        if let Some(answers) = questions.iter().map(|question| self.answer(&question.key)).collect() {
            return Ok(answers);
        }
        let state = self.state.lock();
        questions.retain(|question| !state.answers.contains_key(&question.key));
        Err(Undecided::Asks(questions))
    }

    /// Runs a local step with side effects only once, and returns the same result whenever the decision is repeated.
    #[doc(hidden)]
    pub fn once<T: Send + Sync + 'static>(&self, key: Key, step: impl FnOnce() -> T) -> Arc<T> {
        self.answer(&key).unwrap_or_else(|| {
            let result = Arc::new(step());
            self.state.lock().answers.insert(key, result.clone());
            result
        })
    }

    /// Requests a call without ending the decision, which becomes provisional.
    pub fn defer(&self, question: Question) {
        let deferred = &mut self.state.lock().deferred;
        if !deferred.iter().any(|other| other.key == question.key) {
            deferred.push(question);
        }
    }

    /// Whether the answers to deferred calls are missing, so that the decision is provisional.
    pub fn are_missing(&self) -> bool {
        !self.state.lock().deferred.is_empty()
    }

    /// Makes the deferred calls. Returns false if there were none: the decision is final.
    pub async fn fetch(&self) -> bool {
        let deferred = std::mem::take(&mut self.state.lock().deferred);
        if deferred.is_empty() {
            return false;
        }
        self.run_all(deferred).await;
        true
    }

    /// Makes calls concurrently.
    async fn run_all(&self, questions: Vec<Question>) {
        let answers = compute::wait(join_all(questions.into_iter().map(|question| question.call))).await;
        self.state.lock().answers.extend(answers);
    }

    /// Makes the calls of [`Undecided::Asks`], and stores their answers. Fails at the deadline. Without a deadline, the time
    /// is not added to [`Calls::waited`].
    pub async fn make_until(&self, questions: Vec<Question>, deadline: Option<Instant>) -> Result<()> {
        let began = Instant::now();
        let running = self.run_all(questions);
        let Some(deadline) = deadline else {
            running.await;
            return Ok(());
        };
        let outcome = timeout_at(deadline, running).await;
        self.state.lock().waited += began.elapsed();
        outcome.map_err(|_| ApiError::timeout(TIMED_OUT))
    }

    /// [`decide`] for a function that only defers calls.
    pub async fn decide<T>(&self, mut decision: impl FnMut() -> T) -> Result<T> {
        decide(&mut &*self, None, |_| Ok(decision())).await
    }

    /// The first release's form of [`Calls::decide`]. In place of an error, it returns the provisional outcome.
    #[doc(hidden)]
    pub async fn settle<T>(&self, mut decide: impl FnMut() -> T) -> T {
        self.decide(&mut decide).await.unwrap_or_else(|_| decide())
    }
}

/// Repeats a decision until it has all answers that it needs.
///
/// # Errors
/// The decision is a refusal, the deadline passes, or [`MAX_ROUNDS`] don't suffice.
pub async fn decide<R: AsRef<Calls>, T>(
    request: &mut R,
    deadline: Option<Instant>,
    mut decision: impl FnMut(&mut R) -> Decided<T>,
) -> Result<T> {
    for _ in 0..MAX_ROUNDS {
        let outcome = decision(request);
        let calls: &Calls = (*request).as_ref();
        // A provisional outcome is discarded with the calls that it asks for, because it may have chosen the wrong webhooks.
        let was_provisional = calls.fetch().await;
        if was_provisional {
            continue;
        }
        match outcome {
            Ok(outcome) => return Ok(outcome),
            Err(Undecided::Refused(error)) => return Err(error),
            Err(Undecided::Asks(questions)) => calls.make_until(questions, deadline).await?,
        }
    }
    Err(ApiError::internal(format!("the request needs more than {MAX_ROUNDS} consecutive calls to webhooks")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(number: usize) -> Question {
        let mut key = Key::default();
        key[..8].copy_from_slice(&(number as u64).to_be_bytes());
        Question::new(key, async move { number + 1 })
    }

    #[tokio::test]
    async fn each_call_of_a_chain_is_made_once() {
        let mut rounds = 0;
        let chain = |calls: &mut Calls| {
            rounds += 1;
            (0..200).try_fold(0, |number, _| Ok(*calls.ask::<usize>(vec![question(number)])?[0]))
        };
        assert_eq!(decide(&mut Calls::default(), None, chain).await.unwrap(), 200);
        assert_eq!(rounds, 201);
    }

    #[tokio::test]
    async fn calls_of_a_provisional_decision_are_not_made() {
        let mut calls = Calls::default();
        let decision = |calls: &mut Calls| match calls.answer::<usize>(&question(1).key) {
            Some(answer) => Ok(*answer),
            None => {
                calls.defer(question(1));
                Err(Undecided::Asks(vec![question(7)]))
            }
        };
        assert_eq!(decide(&mut calls, None, decision).await.unwrap(), 2);
        assert_eq!(calls.answer::<usize>(&question(7).key), None);
    }

    #[tokio::test]
    async fn decision_that_always_asks_something_new_fails() {
        let calls = Calls::default();
        let mut numbers = 0..;
        let error = calls.decide(|| calls.defer(question(numbers.next().unwrap()))).await.unwrap_err();
        assert!(error.message.ends_with("more than 10000 consecutive calls to webhooks"), "{}", error.message);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_end_at_the_deadline() {
        let mut calls = Calls::default();
        let timeout = Duration::from_secs(3);
        let silent = |calls: &mut Calls| calls.ask::<()>(vec![Question::new([0; 32], std::future::pending::<()>())]);
        let error = decide(&mut calls, Some(Instant::now() + timeout), silent).await.unwrap_err();
        assert_eq!((error.code, calls.waited()), (504, timeout));
    }
}
