//! Summarizes Nodes, so that a joining machine can detect a conflict before it has credentials.

use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_api::time::{self, Time};
use kontiki_base::setup::NodeSummary;
use kontiki_storage::{Kept, View};
use kontiki_store::decode_stored;
use serde_json::Value;

const DEFAULT_LEASE_SECONDS: i64 = 40;

/// An undecodable Node keeps its name and counts as alive, so that it blocks only its own replacement.
pub(super) fn all(view: &View) -> Vec<NodeSummary> {
    let summaries = view.scan("nodes/").map(|kept| {
        decode_stored(&kept.open()).and_then(|node| summarize(view, &node)).unwrap_or_else(|_| {
            let name = kept.key().as_str().trim_start_matches("nodes/").to_owned();
            NodeSummary { name, is_alive: true, ..NodeSummary::default() }
        })
    });
    summaries.collect()
}

pub(super) fn named(view: &View, name: &str) -> Result<Option<NodeSummary>> {
    view.get(&format!("nodes/{name}")).map(|node| summarize(view, &decode_stored(node)?)).transpose()
}

fn summarize(view: &View, node: &Value) -> Result<NodeSummary> {
    let name = node.text_at(&["metadata", "name"]);
    let internal = node.list_at(&["status", "addresses"]).iter().filter(|address| address["type"] == "InternalIP");
    let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    let lease = view.kept(&format!("leases.coordination.k8s.io/kube-node-lease/{name}"));
    Ok(NodeSummary {
        name: name.to_owned(),
        addresses: internal.filter_map(|address| address.text_at(&["address"]).parse().ok()).collect(),
        is_ready: node.list_at(&["status", "conditions"]).iter().any(is_ready),
        is_alive: lease
            .map(|lease| decode_stored(&lease.open()))
            .transpose()?
            .is_some_and(|lease| is_unexpired(&lease)),
        lease_revision: lease.map_or(0, Kept::modified),
    })
}

fn is_unexpired(lease: &Value) -> bool {
    let duration = lease.int_at(&["spec", "leaseDurationSeconds"]).unwrap_or(DEFAULT_LEASE_SECONDS);
    let renewed = time::parse(lease.text_at(&["spec", "renewTime"]));
    renewed.is_ok_and(|renewed| Time::now().seconds < renewed.seconds.saturating_add(duration))
}
