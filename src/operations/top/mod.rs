//! The server side of `kontiki top`: who loads the cluster, which objects are hot, and where slow requests spend their time.
//!
//! `kontiki_limits::meter` measures each request. The `ledger` knows the running requests, and `request` counts them into `tables`
//! of a fixed size (`keys`, `sketch`). The `timeline` keeps an hour of tables. This module gathers the [`report`] of each replica.
//! What must never happen:
//!
//! - The tables grow with the number or the names of clients, objects or webhooks.
//! - A client is shown with more than it has used, or many light clients hide a heavy one.
//! - The endpoint waits for a quorum or for seats, or silently leaves out a replica.

mod fsync;
mod keys;
mod ledger;
pub mod report;
mod request;
mod sketch;
mod slow_log;
mod tables;
#[cfg(test)]
mod tests;
mod timeline;

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use kontiki_api::error::{ApiError, Result};
use kontiki_base::metrics::{counter, gauge};
use kontiki_base::request::Query;
use kontiki_limits::breakdown::Shortage;
use kontiki_raft::{MemberInfo, NoReport};
use prometheus::{IntCounter, IntGauge};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::ledger::Ledger;
use self::report::{
    ClusterActivity, DEFAULT_WINDOW, DelayedRequests, MAX_WINDOW, MissingReplica, ReplicaActivity, SECONDS,
};
pub(crate) use self::slow_log::SLOW_LOG_TARGET;
use self::timeline::PERIOD;
use crate::Server;

/// How long the endpoint waits for a replica, on a fast link.
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the status waits for a replica's delayed requests.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The endpoint takes no seats, so this limits its requests to other replicas.
const MAX_CONCURRENT_REQUESTS: usize = 4;

struct Metrics {
    memory: IntGauge,
    suppressed_lines: IntCounter,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    memory: gauge("kontiki_top_memory_bytes", "Memory of the tables behind `kontiki top`. It stays below 2 MB."),
    suppressed_lines: counter(
        "kontiki_slow_request_lines_suppressed_total",
        "Number of slow requests that were not logged because of the rate limit.",
    ),
});
kontiki_base::catalog_metrics!(METRICS);

/// What a replica keeps for `kontiki top`.
pub struct Top {
    pub(crate) ledger: Arc<Ledger>,
    permits: Semaphore,
}

impl Default for Top {
    fn default() -> Top {
        Top { ledger: Arc::default(), permits: Semaphore::new(MAX_CONCURRENT_REQUESTS) }
    }
}

/// What one replica asks another, as JSON.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Inquiry {
    Activity { seconds: u32 },
    DelayedRequests,
}

/// Offers this replica's activity to the others, and closes the periods of its timeline.
pub async fn run(server: Arc<Server>) {
    let replica = &server.context.replica;
    server.top.ledger.fsync.observe(replica);
    // Weak, because the ledger refers to the replica.
    let weak_ledger = Arc::downgrade(&server.top.ledger);
    replica.report_activity_with(Arc::new(move |inquiry| {
        let ledger = weak_ledger.upgrade();
        Box::pin(async move {
            let inquiry = serde_json::from_slice(&inquiry).ok()?;
            timeout(ACTIVITY_TIMEOUT, answer_inquiry(ledger?, inquiry)).await.ok()?
        })
    }));

    loop {
        METRICS.memory.set(server.top.ledger.allocated_bytes() as i64);
        tokio::time::sleep(PERIOD).await;
        METRICS.suppressed_lines.inc_by(server.top.ledger.log.close_period());
        let ledger = server.top.ledger.clone();
        if spawn_blocking(move || ledger.close_period(Instant::now())).await.is_err() {
            return;
        }
    }
}

/// Uses a blocking thread, because the compute pool may be what is overloaded.
async fn answer_inquiry(ledger: Arc<Ledger>, inquiry: Inquiry) -> Option<Bytes> {
    let permit = ledger.inquiry_permit.clone().acquire_owned().await.ok()?;
    let encode = move || {
        // The thread holds the permit, because a timeout doesn't stop the sweep.
        let _permit = permit;
        match inquiry {
            Inquiry::Activity { seconds } => {
                let activity = ledger.activity(Instant::now(), Duration::from_secs(seconds.into()));
                let memory_shortage =
                    Shortage::current().map(|Shortage { reading, cause, .. }| format!("{reading}. {cause}"));
                serde_json::to_vec(&ReplicaActivity { memory_shortage, ..activity })
            }
            Inquiry::DelayedRequests => serde_json::to_vec(&ledger.delayed_requests(Instant::now())),
        }
    };
    Some(spawn_blocking(encode).await.ok()?.ok()?.into())
}

/// Answers a request to [`report::PATH`].
pub(crate) async fn answer(server: &Server, query: &Query) -> Result<ClusterActivity> {
    let inquiry = Inquiry::Activity { seconds: window_seconds(query)? };
    let _permit = server.top.permits.acquire().await;

    let mut cluster = ClusterActivity {
        reported_by: server.context.replica.name().to_owned(),
        slow_threshold_seconds: request::SLOW.as_secs_f64(),
        ..ClusterActivity::default()
    };
    for ReplicaAnswer { name, result } in ask_replicas::<ReplicaActivity>(server, inquiry, ACTIVITY_TIMEOUT).await {
        match result {
            Ok(activity) => cluster.replicas.push(ReplicaActivity { name, ..activity }),
            Err(NoReport::Failed(reason)) => cluster.missing.push(MissingReplica { name, reason }),
            Err(NoReport::EarlierRelease) => {
                let reason = "it runs an older Kontiki version, which doesn't count requests by client".to_owned();
                cluster.missing.push(MissingReplica { name, reason });
            }
        }
    }
    Ok(cluster)
}

/// Sums the delayed requests of the replicas that respond. The status has findings about the others.
pub(crate) async fn delayed_requests(server: &Server) -> DelayedRequests {
    let answers = ask_replicas::<DelayedRequests>(server, Inquiry::DelayedRequests, STATUS_TIMEOUT).await;
    let mut sum = DelayedRequests::default();
    for delayed in answers.into_iter().filter_map(|answer| answer.result.ok()) {
        sum.slow = sum.slow.saturating_add(delayed.slow);
        sum.throttled = sum.throttled.saturating_add(delayed.throttled);
    }
    sum
}

fn window_seconds(query: &Query) -> Result<u32> {
    let Some(text) = query.get(SECONDS) else { return Ok(DEFAULT_WINDOW.as_secs() as u32) };
    let max = MAX_WINDOW.as_secs() as u32;
    let seconds = text.parse().ok().filter(|seconds| (1..=max).contains(seconds));
    seconds.ok_or_else(|| ApiError::bad_request(format!("{SECONDS} must be a whole number from 1 to {max}")))
}

struct ReplicaAnswer<T> {
    name: String,
    result: std::result::Result<T, NoReport>,
}

/// Asks all replicas at once, including this one. The answers are sorted by name.
async fn ask_replicas<T: DeserializeOwned>(
    server: &Server,
    inquiry: Inquiry,
    limit: Duration,
) -> Vec<ReplicaAnswer<T>> {
    let replica = &server.context.replica;
    let ask = |info: MemberInfo| async move {
        let encoded = if info.id == replica.id() {
            match timeout(limit, answer_inquiry(server.top.ledger.clone(), inquiry)).await {
                Ok(answer) => answer.ok_or_else(|| NoReport::Failed("it is stopping".into())),
                Err(_) => Err(NoReport::Failed(format!("no answer in {limit:?}"))),
            }
        } else {
            replica.activity_of(info.id, serde_json::json!(inquiry).to_string().into(), limit).await
        };
        let not_understood = |error| NoReport::Failed(format!("its report can't be parsed: {error}"));
        let result = encoded.and_then(|bytes| serde_json::from_slice(&bytes).map_err(not_understood));
        ReplicaAnswer { name: info.member.name, result }
    };

    let mut replicas = replica.members();
    replicas.retain(|info| !info.is_witness());
    replicas.sort_by(|left, right| left.member.name.cmp(&right.member.name));
    join_all(replicas.into_iter().map(ask)).await
}
