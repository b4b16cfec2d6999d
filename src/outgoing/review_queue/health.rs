//! Tells a webhook that is down from one that is only busy.
//!
//! The absence of answers proves nothing, because clients can cancel calls or give them short timeouts. A webhook is
//! *down* for a review if, within the review's timeout, no call was answered and a call with at least that timeout failed.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The recent results of one webhook's calls.
pub(crate) struct Health(watch::Sender<Results>);

#[derive(Default)]
struct Results {
    answered_at: Option<Instant>,
    latest_failure: Option<FailedCall>,
    /// The recent failure that had the longest timeout.
    longest_failure: Option<FailedCall>,
}

#[derive(Clone, Copy)]
struct FailedCall {
    ended_at: Instant,
    timeout: Duration,
}

impl Results {
    fn is_down(&self, timeout: Duration) -> bool {
        let has_answered = self.answered_at.is_some_and(|time| time.elapsed() < timeout);
        let mut failures = self.latest_failure.into_iter().chain(self.longest_failure);
        let has_failed = failures.any(|call| call.timeout >= timeout && call.ended_at.elapsed() < timeout);
        has_failed && !has_answered
    }
}

impl Health {
    pub fn new() -> Health {
        Health(watch::Sender::new(Results::default()))
    }

    pub fn record_answer(&self) {
        // Nobody waits for an answer, so nobody is woken.
        self.0.send_if_modified(|results| {
            results.answered_at = Some(Instant::now());
            false
        });
    }

    pub fn record_failure(&self, timeout: Duration) {
        self.0.send_modify(|results| {
            results.latest_failure = Some(FailedCall { ended_at: Instant::now(), timeout });
            let is_superseded = |call: FailedCall| call.timeout <= timeout || call.ended_at.elapsed() >= call.timeout;
            if results.longest_failure.is_none_or(is_superseded) {
                results.longest_failure = results.latest_failure;
            }
        });
    }

    pub fn is_down(&self, timeout: Duration) -> bool {
        self.0.borrow().is_down(timeout)
    }

    pub async fn wait_until_down(&self, timeout: Duration) {
        // This can't fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|results| results.is_down(timeout)).await;
    }
}
