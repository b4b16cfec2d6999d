//! `kontiki status --check-node-leases`: whether all kubelets renew their leases often enough to turn on fast failover.
//!
//! Unlike the status note, this check vouches for the nodes, so past renewals are not enough. It observes new ones, and times them
//! with this machine's monotonic clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kontiki_api::object::Fields;
use kontiki_console::connection::{Cluster, Request};
use kontiki_operations::status::workloads::{MAX_RENEWAL_INTERVAL, abbreviate};
use serde_json::Value;

const NODES: &str = "/api/v1/nodes";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// Longer than a kubelet's default renewal interval of 10 s.
const OBSERVATION_TIME: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The renewals of one node's lease that were seen so far.
struct Renewals {
    /// The last `renewTime`, which is only tested for equality. `None` without a lease.
    renew_time: Option<String>,
    changed_at: Instant,
    has_changed: bool,
    /// Includes the time spent waiting for responses, so that a gap in the observation can't hide a slow node.
    longest_silence: Duration,
}

impl Renewals {
    fn new(renew_time: Option<String>, now: Instant) -> Renewals {
        Renewals { renew_time, changed_at: now, has_changed: false, longest_silence: Duration::ZERO }
    }

    fn observe(&mut self, renew_time: Option<String>, now: Instant) {
        self.longest_silence = self.longest_silence.max(now - self.changed_at);
        if renew_time.is_some() && renew_time != self.renew_time {
            self.renew_time = renew_time;
            self.changed_at = now;
            self.has_changed = true;
        }
    }

    fn problem(&self) -> Option<String> {
        if !self.has_changed {
            return Some("no renewal".to_owned());
        }
        let is_slow = self.longest_silence > MAX_RENEWAL_INTERVAL + POLL_INTERVAL;
        is_slow.then(|| format!("silent for {:.0}s", self.longest_silence.as_secs_f64()))
    }
}

pub async fn check(cluster: &Cluster) -> anyhow::Result<()> {
    let nodes = list(cluster, NODES).await.context("can't list the nodes")?;
    let names: Vec<String> = nodes.list_at(&["items"]).iter().map(name_of).collect();
    if names.is_empty() {
        println!("The cluster has no nodes.");
        return Ok(());
    }

    eprintln!("Observing the node leases for {OBSERVATION_TIME:?}...");
    let mut initial = renew_times(cluster).await?;
    let start = Instant::now();
    let mut observed: BTreeMap<_, _> =
        names.iter().map(|name| (name, Renewals::new(initial.remove(name), start))).collect();
    while start.elapsed() < OBSERVATION_TIME {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut current = renew_times(cluster).await?;
        let now = Instant::now();
        for (name, renewals) in &mut observed {
            renewals.observe(current.remove(*name), now);
        }
    }

    let slow: Vec<String> =
        observed.iter().filter_map(|(name, renewals)| Some(format!("{name} ({})", renewals.problem()?))).collect();
    ensure!(
        slow.is_empty(),
        "fast failover needs a lease renewal at least every {MAX_RENEWAL_INTERVAL:?}, but these nodes are too slow: {}. \
         Run `kontiki-fast-failover kubelet` on them. If a node is down, start it or delete its Node object",
        abbreviate(&slow)
    );
    println!("Every node renews its lease often enough for fast failover ({} checked).", names.len());
    Ok(())
}

/// The `renewTime` of each node lease, by name.
async fn renew_times(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, String>> {
    let leases = list(cluster, LEASES).await.context("can't list the node leases")?;
    let entry = |lease: &Value| (name_of(lease), lease.text_at(&["spec", "renewTime"]).to_owned());
    Ok(leases.list_at(&["items"]).iter().map(entry).collect())
}

async fn list(cluster: &Cluster, path: &str) -> anyhow::Result<Value> {
    cluster.json(&Request::get(path).timeout(REQUEST_TIMEOUT)).await
}

fn name_of(object: &Value) -> String {
    object.text_at(&["metadata", "name"]).to_owned()
}
