//! Finds nodes that renew their lease too rarely for the fast-failover profile.
//!
//! The intervals come from the store's event history, so renewals pay nothing for this check. A node's `renewTime` is compared only
//! with its own earlier values, so its clock may be wrong. `leaseDurationSeconds` is no evidence: a reconfigured kubelet doesn't update it.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_api::object::Fields;
use kontiki_api::time::parse_micro;
use kontiki_storage::{Revision, View};
use serde_json::Value;

use super::note::{Note, abbreviate};

/// The longest interval at which a node can miss one renewal within the profile's grace period of 12 s, with time to spare.
pub const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) const TABLE: &str = "leases.coordination.k8s.io";
const NODE_LEASES: &str = "leases.coordination.k8s.io/kube-node-lease/";
/// How many of a lease's newest versions are decoded.
const MAX_VERSIONS: usize = 6;

/// Checks the renewals after the revision `history_start`.
pub(super) fn note(view: &View, history_start: Revision, has_time: impl Fn() -> bool) -> Option<Note> {
    let mut versions_by_node: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for event in view.kept_events_after(TABLE, history_start)?.take_while(|_| has_time()) {
        if let Some(node) = event.key.as_str().strip_prefix(NODE_LEASES) {
            versions_by_node.entry(node).or_default().extend(event.record.as_ref());
        }
    }

    let mut slow_nodes = Vec::new();
    let mut descriptions = Vec::new();
    for (node, versions) in versions_by_node.into_iter().take_while(|_| has_time()) {
        let newest = versions.iter().rev().take(MAX_VERSIONS);
        let renew_times: Vec<f64> = newest.filter_map(|lease| renew_time(&lease.value())).collect();
        if let Some(seconds) = renewal_interval(&renew_times)
            && seconds > MAX_RENEWAL_INTERVAL.as_secs_f64()
            && view.kept(&format!("nodes/{node}")).is_some()
        {
            slow_nodes.push(node.to_owned());
            descriptions.push(format!("{node} (every {seconds:.0}s)"));
        }
    }
    if slow_nodes.is_empty() {
        return None;
    }

    let message = format!("lease renewals are too slow for fast failover on {}", abbreviate(&descriptions));
    Some(Note::new("slow_leases", message, slow_nodes).advise(
        "One late renewal can evict a healthy node's pods. Run `kontiki-fast-failover kubelet` on each node that was not switched.",
    ))
}

/// The `renewTime` of a stored lease, in Unix seconds.
fn renew_time(stored: &[u8]) -> Option<f64> {
    let lease: Value = serde_json::from_slice(stored).ok()?;
    let time = parse_micro(lease.text_at(&["spec", "renewTime"])).ok()?;
    Some(time.seconds as f64 + f64::from(time.micros) / 1e6)
}

/// The shorter of the last two intervals, so that a single outage or clock step doesn't count. `renew_times` starts with the newest.
fn renewal_interval(renew_times: &[f64]) -> Option<f64> {
    let mut intervals = renew_times.windows(2).map(|pair| pair[0] - pair[1]).filter(|seconds| *seconds > 0.0);
    Some(intervals.next()?.min(intervals.next()?))
}
