//! Tells a saturated link from a dead replica.
//!
//! Health checks share the link with the forwarded connections. A download over a slow link fills the link's queue, and the
//! checks time out although the replica is fine. Closing the connections would only restart the download.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Data that is this recent has arrived while the failed check was waiting, since every timeout of a check is longer.
const RECENT: Duration = Duration::from_millis(500);
/// On a saturated link, a lost segment holds up all data behind it for several long round trips.
const MAX_GAP: Duration = Duration::from_secs(30);

/// The evidence that the link to a replica is saturated.
#[derive(Default)]
pub struct Congestion(Mutex<Evidence>);

#[derive(Default)]
struct Evidence {
    last_arrival: Option<Instant>,
    last_explained_timeout: Option<Instant>,
}

impl Congestion {
    /// Records that a forwarded connection has received data from the replica.
    pub fn record_arrival(&self) {
        self.0.lock().last_arrival = Some(Instant::now());
    }

    /// Decides whether a health check that has just timed out was only stuck behind other data.
    pub fn explains_timeout(&self) -> bool {
        let mut evidence = self.0.lock();
        let is_within = |time: Option<Instant>, limit| time.is_some_and(|time| time.elapsed() < limit);
        let allowed_gap = if is_within(evidence.last_explained_timeout, MAX_GAP) { MAX_GAP } else { RECENT };
        let is_explained = is_within(evidence.last_arrival, allowed_gap);
        evidence.last_explained_timeout = is_explained.then(Instant::now);
        is_explained
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_data_during_a_failed_check_delays_the_failover() {
        let congestion = Congestion::default();
        congestion.record_arrival();
        sleep(Duration::from_millis(700)).await;
        assert!(!congestion.explains_timeout());

        congestion.record_arrival();
        for _ in 0..30 {
            assert!(congestion.explains_timeout());
            sleep(Duration::from_secs(1)).await;
        }
        assert!(!congestion.explains_timeout());
    }
}
