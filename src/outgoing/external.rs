//! External calls that a write depends on: admission and conversion webhooks.
//!
//! A synchronous function plans a write from a view, and may run several times until the write is committed. To request
//! external calls, it returns [`Undecided::Asks`]. [`super::commit::carry_out`] makes the calls, without occupying the
//! compute pool, and runs the function again. Responses are cached for the duration of the request by the content of
//! the call, so that a retry after a conflict doesn't repeat the call.

use std::any::Any;
use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use kontiki_api::codec::bounds::TooDeep;
use kontiki_api::error::{ApiError, Result};
use kontiki_limits::compute;
use kontiki_store::TIMED_OUT;
use tokio::time::{Instant, timeout_at};

use super::Request;

/// Hash of everything that a call sends, including its receiver.
pub type Key = [u8; 32];

type Reply = Arc<dyn Any + Send + Sync>;

/// Why a function returned no result.
#[derive(Debug)]
pub enum Undecided {
    Refused(ApiError),
    /// The result depends on the responses to these calls.
    Asks(Vec<Question>),
}

impl Undecided {
    /// Returns the error, for functions that never make external calls.
    pub fn into_error(self) -> ApiError {
        match self {
            Undecided::Refused(error) => error,
            Undecided::Asks(_) => ApiError::internal("the decision depends on an answer that nobody asks for"),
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

/// An external call.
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

/// Cached responses to the external calls of a request.
#[derive(Default)]
pub struct Answers {
    replies: HashMap<Key, Reply>,
    /// The time that the request has waited for them.
    pub waited: Duration,
}

/// Maximum rounds of external calls. A function that needs more depends on something that changes every time.
pub const MAX_ROUNDS: usize = 1000;

impl Answers {
    /// Makes all calls concurrently.
    pub async fn fetch(&mut self, questions: Vec<Question>, deadline: Instant) -> Result<()> {
        let calls: Vec<_> = questions.into_iter().map(|question| question.call).collect();
        let began = Instant::now();
        let answered = timeout_at(deadline, compute::wait(join_all(calls))).await;
        self.waited += began.elapsed();
        self.replies.extend(answered.map_err(|_| ApiError::timeout(TIMED_OUT))?);
        Ok(())
    }
}

impl Request {
    /// Runs a function that writes nothing, and makes the external calls that it requests.
    pub async fn settle<T>(&mut self, mut decide: impl FnMut(&mut Request) -> Decided<T>) -> Result<T> {
        let remarks = self.remarks();
        for _ in 0..MAX_ROUNDS {
            let outcome = decide(self);
            if self.opinions.fetch().await {
                self.forget_since(remarks);
                continue;
            }
            match outcome {
                Ok(outcome) => return Ok(outcome),
                Err(Undecided::Refused(error)) => return Err(error),
                Err(Undecided::Asks(questions)) => self.answers.fetch(questions, self.deadline).await?,
            }
            self.forget_since(remarks);
        }
        Err(ApiError::internal("the request asks for answers without end"))
    }

    /// Returns the cached responses to these calls, in the same order. Requests the missing ones, if any.
    pub fn ask<T: Send + Sync + 'static>(&self, questions: Vec<Question>) -> Decided<Vec<Arc<T>>> {
        let known = |question: &Question| self.answers.replies.get(&question.key)?.clone().downcast().ok();
        if let Some(answers) = questions.iter().map(known).collect() {
            return Ok(answers);
        }
        Err(Undecided::Asks(
            questions.into_iter().filter(|question| !self.answers.replies.contains_key(&question.key)).collect(),
        ))
    }
}
