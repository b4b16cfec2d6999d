//! Metrics of the archive.

use std::sync::LazyLock;

use kontiki_base::metrics::{counter, counters, gauge};
use prometheus::{IntCounter, IntCounterVec, IntGauge};

pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);
kontiki_base::catalog_metrics!(METRICS);

pub(crate) struct Metrics {
    pub(crate) changes: IntCounter,
    pub(crate) bytes: IntGauge,
    pub(crate) begins: IntGauge,
    pub(crate) waiting_bytes: IntGauge,
    /// By reason.
    pub(crate) resets: IntCounterVec,
}

impl Metrics {
    fn new() -> Metrics {
        Metrics {
            changes: counter("kontiki_archive_changes_total", "Number of changes that were archived."),
            bytes: gauge("kontiki_archive_bytes", "Size of the archive of changes on disk."),
            begins: gauge(
                "kontiki_archive_begin_timestamp_seconds",
                "Time from which on the archive of changes is complete. 0 if it has not begun.",
            ),
            waiting_bytes: gauge(
                "kontiki_archive_waiting_bytes",
                "Size of the last events that waited to be archived.",
            ),
            resets: counters(
                "kontiki_archive_resets_total",
                "Number of times that the archive of changes began anew, by reason: gap, space, error, clock or cluster.",
                &["reason"],
            ),
        }
    }
}
