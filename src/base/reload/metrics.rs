//! Metrics of configuration files that are reloaded while the server runs.

use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use prometheus::{GaugeVec, IntCounterVec, IntGaugeVec, Opts};

use crate::metrics::{add, counters, digest, gauges, identity, series};

struct Reloads {
    kind: &'static str,
    total: IntCounterVec,
    /// With fractions of a second, so that it shows whether a success or a failure came last.
    last: GaugeVec,
    /// Has the hash of the file as a label.
    info: IntGaugeVec,
}

/// The kind of all plugins that load manifests. The name of the plugin stands for it in calls, and is a label.
const MANIFESTS: &str = "admission manifest";
const MANIFESTS_INFO: &str = "apiserver_manifest_admission_config_controller_last_config_info";

/// The kinds of configurations and their metrics.
const NAMES: [(&str, [&str; 3]); 4] = [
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
    (
        MANIFESTS,
        [
            "apiserver_manifest_admission_config_controller_automatic_reloads_total",
            "apiserver_manifest_admission_config_controller_automatic_reload_last_timestamp_seconds",
            MANIFESTS_INFO,
        ],
    ),
];

static RELOADS: LazyLock<[Reloads; NAMES.len()]> = LazyLock::new(|| {
    NAMES.map(|(kind, [total, last, info])| {
        let labels = |others| labels((kind == MANIFESTS).then_some("plugin"), others);
        let by_status = labels(["status", "apiserver_id_hash"]);
        Reloads {
            kind,
            total: counters(total, &format!("Reloads of the {kind} configuration, by status."), &by_status),
            last: add(GaugeVec::new(
                Opts::new(last, format!("Time of the last reload of the {kind} configuration, by status.")),
                &by_status,
            )),
            info: gauges(
                info,
                &format!("1 for the hash of the {kind} configuration in force."),
                &labels(["apiserver_id_hash", "hash"]),
            ),
        }
    })
});
crate::catalog_metrics!(RELOADS);

fn labels<'l>(plugin: Option<&'l str>, others: [&'l str; 2]) -> Vec<&'l str> {
    plugin.into_iter().chain(others).collect()
}

/// Returns the metrics of a kind, and the kind itself if it is an admission plugin.
fn find(kind: &str) -> Option<(&'static Reloads, Option<&str>)> {
    let plugin = Some(kind).filter(|kind| kind.ends_with("AdmissionPolicy") || kind.ends_with("AdmissionWebhook"));
    let kind = if plugin.is_some() { MANIFESTS } else { kind };
    Some((RELOADS.iter().find(|reloads| reloads.kind == kind)?, plugin))
}

/// Counts a reload of the `kind` configuration. `status`: `success` or `failure`.
pub fn reloaded(kind: &str, status: &str) {
    if let Some((reloads, plugin)) = find(kind) {
        let labels = labels(plugin, [status, identity()]);
        reloads.total.with_label_values(&labels).inc();
        reloads.last.with_label_values(&labels).set(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64());
    }
}

/// Records the content of the `kind` configuration that is in force.
pub fn in_force(kind: &str, content: &[u8]) {
    if let Some((reloads, plugin)) = find(kind) {
        match plugin {
            Some(own) => series::retain(MANIFESTS_INFO, ["plugin"], |[plugin]| plugin != own),
            None => reloads.info.reset(),
        }
        reloads.info.with_label_values(&labels(plugin, [identity(), &digest(content)])).set(1);
    }
}
