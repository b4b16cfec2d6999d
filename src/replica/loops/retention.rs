//! Limits the age of the event history. The leader compacts the replicated history, and every replica limits its own
//! reserve of compacted events.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};

use kontiki_base::metrics::gauge;
use kontiki_storage::{ReserveLimits, Revision};
use kontiki_store::quota;
use prometheus::IntGauge;
use tokio::time::{Duration, Instant, sleep};

use kontiki_operations::Server;

/// Watches and lists can use revisions up to this age, unless the history exceeds its size limit.
const HISTORY_RETENTION: Duration = Duration::from_secs(300);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

/// A replica with less memory needs all of it for other budgets, and keeps no reserve.
const MIN_MEMORY_FOR_RESERVE_BYTES: u64 = 256 << 20;
/// The reserve gets 1/N of the memory limit.
const RESERVE_DIVISOR: u64 = 128;
const MAX_RESERVE_BYTES: u64 = 16 << 20;

static RESERVE_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "kontiki_store_history_reserve_bytes",
        "Size of the compacted events that this replica keeps for less busy resources. Updated every 30 seconds.",
    )
});
kontiki_base::catalog_metrics!(RESERVE_BYTES);

/// Runs on every replica.
pub async fn enforce(server: Arc<Server>) {
    let context = &server.context;
    let replica = &context.replica;
    let store = replica.store();
    let budget = match context.memory_limit.0 {
        ..MIN_MEMORY_FOR_RESERVE_BYTES => 0,
        limit => (limit / RESERVE_DIVISOR).min(MAX_RESERVE_BYTES),
    };

    let mut samples = RevisionSamples::default();
    loop {
        let now = Instant::now();
        // Continue tokens of unchanged resources expire at this age too. A Kubernetes conformance test waits for that.
        let oldest_revision = samples.record(now, store.applied_revision());
        let bytes = if context.quota.footprint().is_short() { 0 } else { budget };
        store.limit_reserve(ReserveLimits { oldest_revision, bytes });

        if replica.is_leader()
            && replica.has_quorum()
            && let Err(error) = quota::compact(replica, oldest_revision, now + SAMPLE_INTERVAL / 2).await
        {
            tracing::debug!(%error, "failed to compact the history");
        }
        RESERVE_BYTES.set(store.reserve_bytes() as i64);
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// The applied revision over time. Events have no timestamps of their own.
#[derive(Default)]
struct RevisionSamples {
    recent: VecDeque<Sample>,
    oldest_retained: Revision,
}

struct Sample {
    taken: Instant,
    revision: Revision,
}

impl RevisionSamples {
    /// Adds a sample, and returns the oldest revision that has to stay readable.
    fn record(&mut self, now: Instant, revision: Revision) -> Revision {
        self.recent.push_back(Sample { taken: now, revision });
        while let Some(sample) = self.recent.front().filter(|sample| now - sample.taken >= HISTORY_RETENTION) {
            self.oldest_retained = sample.revision;
            self.recent.pop_front();
        }
        self.oldest_retained
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_expire_after_five_minutes() {
        let start = Instant::now();
        let mut samples = RevisionSamples::default();
        let record = |seconds| samples.record(start + Duration::from_secs(seconds), 1000 + seconds);
        assert_eq!([0, 30, 299, 300, 310, 900].map(record), [0, 0, 0, 1000, 1000, 1310]);
    }
}
