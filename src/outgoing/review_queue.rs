//! Limits the concurrent reviews of one webhook, and shares them among clients.
//!
//! kube-apiserver has no such queue, so waiting in it must not pass for a failure that `failurePolicy` can ignore:
//!
//! 1. A review that has waited still gets its whole timeout. Otherwise a backlog would make every call time out.
//! 2. A review ends as [`Unanswered::TimedOut`] only if the webhook is down ([`health`]), or if the review is urgent.

mod health;

use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::metrics::{Counted, counter, gauge};
use kontiki_limits::Owner;
use kontiki_limits::queued::{Grant, QueuedCapacity};
use kontiki_limits::usage::{Allowance, Capacity};
use prometheus::{IntCounter, IntGauge};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::health::Health;

/// The maximum size of all waiting reviews. One address can queue about 9,000 TokenReviews.
const MAX_WAITING_BYTES: usize = 60 << 20;
/// The estimated memory of a waiting review besides its body.
const OVERHEAD_BYTES: usize = 4 << 10;
/// How many times its timeout a review may wait. Within two timeouts, the calls ahead of it show whether the webhook is down.
const MAX_WAITING_TIMEOUTS: u32 = 2;

static REJECTED_REVIEWS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "kontiki_webhook_reviews_rejected_total",
        "Reviews that failed without a call because the webhook's queue was full.",
    )
});
kontiki_base::catalog_metrics!(REJECTED_REVIEWS);

static WAITING_REVIEWS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("kontiki_webhook_reviews_waiting", "Number of reviews queued for a webhook."));
kontiki_base::catalog_metrics!(WAITING_REVIEWS);

/// Why the queue has given up on a review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unanswered {
    /// The review would have failed without the queue too, or is urgent.
    TimedOut,
    /// The webhook might have answered.
    Overloaded,
}

/// What the queue knows about a review.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    pub owner: Owner,
    pub bytes: usize,
    pub timeout: Duration,
    /// Whether the timeout includes the time in the queue.
    pub is_urgent: bool,
}

pub(crate) struct ReviewQueue {
    running: QueuedCapacity,
    waiting_bytes: Allowance,
    pub health: Health,
}

impl ReviewQueue {
    /// Creates a queue whose tenants leave each other headroom, so that nobody has to wait for another tenant's slow calls.
    pub fn new(max_running: usize) -> ReviewQueue {
        ReviewQueue {
            running: QueuedCapacity::new(Capacity::at_most(max_running)),
            waiting_bytes: Allowance::shared(MAX_WAITING_BYTES),
            health: Health::new(),
        }
    }

    /// Makes a review's call when it is the review's turn.
    pub async fn run<T>(&self, ticket: Ticket, call: impl Future<Output = T>) -> Result<T, Unanswered> {
        if let Some(_grant) = self.running.try_acquire(ticket.owner, 1) {
            return Ok(call.await);
        }

        let deadline = Instant::now() + ticket.timeout;
        let give_up = async {
            sleep_until(deadline).await;
            if !ticket.is_urgent {
                self.health.wait_until_down(ticket.timeout).await;
            }
        };
        let wait_and_call = async {
            let _grant = self.wait_for_turn(ticket).await.inspect_err(|_| REJECTED_REVIEWS.inc())?;
            Ok(call.await)
        };
        tokio::select! {
            biased;
            () = give_up => Err(Unanswered::TimedOut),
            result = wait_and_call => result,
        }
    }

    /// Classifies a review that got no answer within its timeout, after one of our limits had held it up.
    pub fn blame(&self, timeout: Duration) -> Unanswered {
        if self.health.is_down(timeout) { Unanswered::TimedOut } else { Unanswered::Overloaded }
    }

    /// Fails after [`MAX_WAITING_TIMEOUTS`], or at once if the owner has too many reviews waiting.
    async fn wait_for_turn(&self, ticket: Ticket) -> Result<Grant, Unanswered> {
        let _place =
            self.waiting_bytes.try_claim(ticket.owner, ticket.bytes + OVERHEAD_BYTES).ok_or(Unanswered::Overloaded)?;
        let _counted = Counted::new(WAITING_REVIEWS.clone());
        let deadline = Instant::now() + ticket.timeout * MAX_WAITING_TIMEOUTS;
        timeout_at(deadline, self.running.acquire(ticket.owner, 1)).await.map_err(|_| self.blame(ticket.timeout))
    }
}

#[cfg(test)]
mod tests;
