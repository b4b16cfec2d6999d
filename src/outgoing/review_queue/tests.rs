//! Bursts and backlogs of reviews, on a simulated clock.

use std::future::{pending, ready};

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);
const TICKET: Ticket = Ticket { owner: Owner(1), bytes: 1500, timeout: TIMEOUT, is_urgent: false };
const SLOW: Duration = Duration::from_secs(9);
const HUNG: Duration = Duration::MAX;

/// Sends a review to a webhook whose latency is known when the call starts.
async fn review(queue: &ReviewQueue, ticket: Ticket, latency: impl Fn() -> Duration) -> Result<(), Unanswered> {
    let call = async {
        let latency = latency();
        sleep(latency.min(ticket.timeout)).await;
        if latency > ticket.timeout {
            queue.health.record_failure(ticket.timeout);
            return Err(Unanswered::TimedOut);
        }
        queue.health.record_answer();
        Ok(())
    };
    queue.run(ticket, call).await?
}

/// Sends about ten reviews a second for 100 s, which is ten times what the queue lets through.
async fn backlog(latency: impl Fn() -> Duration) -> Vec<Result<(), Unanswered>> {
    let queue = &ReviewQueue::new(10);
    let latency = &latency;
    let reviews = (0..1000).map(|index| async move {
        sleep(Duration::from_millis(101 * index)).await;
        review(queue, TICKET, latency).await
    });
    join_all(reviews).await
}

#[tokio::test(start_paused = true)]
async fn burst_waits_without_delaying_other_tenants() {
    let queue = ReviewQueue::new(100);
    let mut running = Box::pin(join_all((0..80).map(|_| queue.run(TICKET, pending::<()>()))));
    assert!((&mut running).now_or_never().is_none());
    let mut burst = tokio::task::unconstrained(join_all((0..5000).map(|_| queue.run(TICKET, ready(())))));
    assert!((&mut burst).now_or_never().is_none());

    let at_once = |ticket| queue.run(ticket, ready(())).now_or_never();
    assert_eq!(at_once(Ticket { owner: Owner(2), ..TICKET }), Some(Ok(())));
    assert_eq!(at_once(Ticket { owner: Owner(1).with_account("sibling"), ..TICKET }), Some(Ok(())));
    // One quick failure is no reason to skip a review that finds the queue full.
    queue.health.record_failure(TIMEOUT);
    assert_eq!(at_once(Ticket { bytes: MAX_WAITING_BYTES, ..TICKET }), Some(Err(Unanswered::Overloaded)));

    drop(running);
    assert!(burst.await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn backlog_at_a_slow_webhook_causes_no_timeout() {
    let results = backlog(|| SLOW).await;
    assert!(!results.contains(&Err(Unanswered::TimedOut)));
    assert!(results[500..].contains(&Ok(())) && results.contains(&Err(Unanswered::Overloaded)));
}

#[tokio::test(start_paused = true)]
async fn backlog_times_out_only_while_the_webhook_is_hung() {
    let began = Instant::now();
    let results = backlog(|| if began.elapsed() < 5 * TIMEOUT { HUNG } else { SLOW }).await;
    assert!(results[..300].iter().all(|result| *result == Err(Unanswered::TimedOut)), "{results:?}");
    assert!(!results[700..].contains(&Err(Unanswered::TimedOut)), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn burst_at_a_hung_webhook_takes_one_timeout() {
    let queue = ReviewQueue::new(10);
    let began = Instant::now();
    let results = join_all((0..100).map(|_| review(&queue, TICKET, || HUNG))).await;
    assert_eq!(results, [Err(Unanswered::TimedOut); 100]);
    assert_eq!(began.elapsed(), TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn calls_with_short_timeouts_do_not_prove_that_the_webhook_is_down() {
    let queue = ReviewQueue::new(10);
    let impatient = Ticket { timeout: TIMEOUT / 2, ..TICKET };
    let results = join_all((0..20).map(|index| review(&queue, if index < 19 { impatient } else { TICKET }, || SLOW)));
    assert_eq!(results.await[19], Ok(()));
}

#[tokio::test(start_paused = true)]
async fn urgent_reviews_end_within_their_timeout() {
    let queue = ReviewQueue::new(10);
    let began = Instant::now();
    let results = join_all((0..30).map(|_| review(&queue, Ticket { is_urgent: true, ..TICKET }, || SLOW))).await;
    assert_eq!((results[29], began.elapsed()), (Err(Unanswered::TimedOut), TIMEOUT));
}
