//! Collects this member's part of a support bundle. See `kontiki_operations::diagnostics`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use kontiki_operations::diagnostics::redact::{self, Redactor};
use kontiki_operations::diagnostics::{CertificateDates, Diagnostics, recent_log, redactor_for};
use kontiki_raft::Replica;
use kontiki_server::config::Config;
use kontiki_server::log_level;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::evidence::Evidence;
use super::expiry;

/// Further requests are rejected, because each one holds all metrics in memory.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// How long certificate dates are reused. A request waits half as long for the files.
const CERTIFICATES_MAX_AGE: Duration = Duration::from_secs(10);
/// The metrics may take this fraction of the memory limit, and at most [`MAX_METRICS_BYTES`].
const METRICS_MEMORY_DIVISOR: u64 = 64;
const MAX_METRICS_BYTES: u64 = 16 << 20;

pub(crate) struct DiagnosticsCollector {
    /// The configuration in effect, with the settings inherited from the cluster.
    config: Config,
    certificates: Evidence<Vec<CertificateDates>>,
    requests: Arc<Semaphore>,
}

impl DiagnosticsCollector {
    pub(crate) fn new(config: &Config) -> Arc<DiagnosticsCollector> {
        let requests = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
        Arc::new(DiagnosticsCollector { config: config.clone(), certificates: Evidence::default(), requests })
    }

    /// Returns the [`Diagnostics`] as JSON. `metrics` renders the member's metrics, in chunks of whole lines.
    pub(crate) async fn collect<Chunks: IntoIterator<Item = String>>(
        self: Arc<Self>,
        replica: &Replica,
        metrics: impl FnOnce() -> anyhow::Result<Chunks> + Send + 'static,
    ) -> anyhow::Result<Bytes> {
        let permit = self.requests.clone().try_acquire_owned().ok().context("too many support bundles at once")?;
        let collector = self.clone();
        let certificates =
            self.certificates.get(CERTIFICATES_MAX_AGE, async move || expiry::dates(&collector.config)).await;

        let redactor = redactor_for(replica);
        let encode = move || {
            let _permit = permit;
            let diagnostics = Diagnostics {
                settings: self.settings(),
                metrics: self.redact_metrics(metrics()?, &redactor),
                certificates: certificates.map(|(_, dates)| dates),
                log: recent_log::render(&redactor),
            };
            Ok(serde_json::to_vec(&diagnostics)?.into())
        };
        spawn_blocking(encode).await?
    }

    fn settings(&self) -> BTreeMap<String, String> {
        // Most defaults don't apply to a witness.
        let applies = |flag: &String| self.config.witness.is_none() || self.config.told.contains(flag);
        let flags = self.config.flags.iter().filter(|(flag, _)| applies(flag));
        let mut settings: BTreeMap<_, _> =
            flags.map(|(flag, value)| (flag.clone(), redact::setting(flag, value))).collect();
        if let Some(level) = log_level::requested() {
            settings.insert("v".to_owned(), level.to_string());
        }
        settings
    }

    /// Redacts the metrics, up to their size limit. Histogram buckets are most of the text, and may use only the first half.
    fn redact_metrics(&self, chunks: impl IntoIterator<Item = String>, redactor: &Redactor) -> String {
        let limit = MAX_METRICS_BYTES.min(self.config.memory_limit.0 / METRICS_MEMORY_DIVISOR) as usize;
        let mut text = String::new();
        let mut omitted = 0;
        for chunk in chunks {
            for line in chunk.lines() {
                let is_bucket = line.contains("_bucket{");
                if text.len() < if is_bucket { limit / 2 } else { limit } {
                    text += &redactor.metrics(line);
                } else {
                    omitted += 1;
                }
            }
        }
        if omitted > 0 {
            text += &format!("# {omitted} lines were left out to save memory, histogram buckets first\n");
        }
        text
    }
}
