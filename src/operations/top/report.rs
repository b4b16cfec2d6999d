//! The JSON of `/kontiki/top`. Replicas also send it to each other, so readers ignore unknown fields and default missing ones.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The endpoint of `kontiki top`. It needs `get` on the resource `top` of the API group `kontiki`.
pub const PATH: &str = "/kontiki/top";
/// The query parameter that says how many seconds to look back.
pub const SECONDS: &str = "seconds";
pub const DEFAULT_WINDOW: Duration = Duration::from_secs(60);
pub const MAX_WINDOW: Duration = Duration::from_secs(3600);

/// The user of requests whose credentials were rejected, or are still being checked.
pub const UNAUTHENTICATED: &str = "(unauthenticated)";
/// The user agent of a row that sums several lightly used user agents of one user.
pub const VARIOUS_AGENTS: &str = "(various)";

/// The recent requests of all replicas. Witnesses serve no requests, and are in neither list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterActivity {
    pub reported_by: String,
    /// The duration from which a request counts as slow.
    pub slow_threshold_seconds: f64,
    pub replicas: Vec<ReplicaActivity>,
    pub missing: Vec<MissingReplica>,
}

/// A replica whose requests are unknown.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MissingReplica {
    pub name: String,
    pub reason: String,
}

/// The recent requests of one replica. The totals are exact. The lists have only the heaviest rows, whose counts are lower bounds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReplicaActivity {
    pub name: String,
    /// The time that the counts cover: somewhat more than was asked for, or less after a restart.
    pub seconds: f64,
    pub totals: Usage,
    /// Sorted by CPU time.
    pub clients: Vec<ClientActivity>,
    /// Sorted by the sum of writes and conflicts.
    pub objects: Vec<HotObject>,
    /// Sorted by time.
    pub slow_steps: Vec<SlowStep>,
    /// While the replica is short of memory, the text that follows its name to say so, with the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_shortage: Option<String>,
}

/// Who sent a request. Long names have `…` in place of their middle.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Client {
    pub user: String,
    pub user_agent: String,
    /// The authenticated user, if `user` is impersonated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impersonated_by: Option<String>,
    /// The IP address of an anonymous or unauthenticated client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// What requests have used, including those that are still running.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Usage {
    pub cpu_seconds: f64,
    pub requests: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The watches that are open now.
    pub watches: u64,
    /// The other requests that are running now.
    pub running: u64,
    /// Responses with status 429.
    pub throttled: u64,
    /// Responses with status 401 or 403.
    pub denied: u64,
    /// Responses with a 5xx status.
    pub failed: u64,
    pub slow: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClientActivity {
    #[serde(flatten)]
    pub client: Client,
    #[serde(flatten)]
    pub usage: Usage,
    /// The verb of the requests that took most of the client's CPU time.
    pub verb: String,
    /// The resource of those requests, as in `deployments.apps/status`, or their path.
    pub resource: String,
}

/// An object that is often updated, patched or deleted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HotObject {
    pub resource: String,
    pub namespace: String,
    pub name: String,
    /// Successful writes.
    pub writes: u64,
    /// Writes that were rejected with status 409.
    pub conflicts: u64,
    /// Up to three clients, the most active first.
    pub writers: Vec<Writer>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Writer {
    #[serde(flatten)]
    pub client: Client,
    pub writes: u64,
    pub conflicts: u64,
}

/// A step in which slow requests have spent time. The steps of a request don't overlap.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SlowStep {
    /// For example `queue` or `admission-webhook`.
    pub step: String,
    /// The name of the webhook, or for `fsync` the member whose disk the quorum waits for. Otherwise empty.
    pub name: String,
    /// The sum over all slow requests.
    pub seconds: f64,
    /// The number of slow requests that have spent time in this step.
    pub requests: u64,
    /// The number of slow requests that are in this step now.
    pub waiting: u64,
    /// The client that has spent the most time in this step, with its verb and resource.
    pub client: Client,
    pub verb: String,
    pub resource: String,
}

/// The field `requests` of the status: the requests of the last minute that clients had to wait for, on all reachable replicas.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DelayedRequests {
    /// Requests that were slow enough for the slow-request log.
    pub slow: u64,
    /// Responses with status 429.
    pub throttled: u64,
}

impl DelayedRequests {
    /// A healthy cluster has a delayed request now and then, for example during an election.
    const MIN_FOR_HINT: u64 = 3;

    /// The sentence with which `kontiki status` points to `kontiki top`, if there is a reason to.
    pub fn hint(self) -> Option<String> {
        let DelayedRequests { slow, throttled } = self;
        (slow.saturating_add(throttled) >= Self::MIN_FOR_HINT).then(|| {
            format!("Requests in the last minute: {slow} slow, {throttled} throttled. `kontiki top` shows why.")
        })
    }
}
