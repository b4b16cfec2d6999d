//! Metrics of configuration files that are reloaded while the server runs.

use std::sync::LazyLock;

use kontiki_api::time::Time;
use prometheus::{IntCounterVec, IntGaugeVec};

use crate::metrics::{counters, digest, gauges, identity};

struct Reloads {
    kind: &'static str,
    total: IntCounterVec,
    last: IntGaugeVec,
    /// Has the hash of the file as a label.
    info: IntGaugeVec,
}

/// The kinds of configurations and their metrics.
const NAMES: [(&str, [&str; 3]); 3] = [
    (
        "authentication",
        [
            "apiserver_authentication_config_controller_automatic_reloads_total",
            "apiserver_authentication_config_controller_automatic_reload_last_timestamp_seconds",
            "apiserver_authentication_config_controller_last_config_info",
        ],
    ),
    (
        "authorization",
        [
            "apiserver_authorization_config_controller_automatic_reloads_total",
            "apiserver_authorization_config_controller_automatic_reload_last_timestamp_seconds",
            "apiserver_authorization_config_controller_last_config_info",
        ],
    ),
    (
        "encryption",
        [
            "apiserver_encryption_config_controller_automatic_reloads_total",
            "apiserver_encryption_config_controller_automatic_reload_last_timestamp_seconds",
            "apiserver_encryption_config_controller_last_config_info",
        ],
    ),
];

static RELOADS: LazyLock<[Reloads; NAMES.len()]> = LazyLock::new(|| {
    NAMES.map(|(kind, [total, last, info])| Reloads {
        kind,
        total: counters(
            total,
            &format!("Reloads of the {kind} configuration, by status."),
            &["status", "apiserver_id_hash"],
        ),
        last: gauges(
            last,
            &format!("Time of the last reload of the {kind} configuration, by status."),
            &["status", "apiserver_id_hash"],
        ),
        info: gauges(
            info,
            &format!("1 for the hash of the {kind} configuration in force."),
            &["apiserver_id_hash", "hash"],
        ),
    })
});
crate::catalog_metrics!(RELOADS);

/// Counts a reload of the `kind` configuration. `status`: `success` or `failure`.
pub fn reloaded(kind: &str, status: &str) {
    if let Some(reloads) = RELOADS.iter().find(|reloads| reloads.kind == kind) {
        let labels = [status, identity()];
        reloads.total.with_label_values(&labels).inc();
        reloads.last.with_label_values(&labels).set(Time::now().seconds);
    }
}

/// Records the content of the `kind` configuration that is in force.
pub fn in_force(kind: &str, content: &[u8]) {
    if let Some(reloads) = RELOADS.iter().find(|reloads| reloads.kind == kind) {
        reloads.info.reset();
        reloads.info.with_label_values(&[identity(), &digest(content)]).set(1);
    }
}
