//! The balancer's metrics and health endpoints. The metrics have their own registry, so none of the server's appear.

use std::collections::{BTreeSet, VecDeque};

use kontiki_base::daemon::monitor::Monitored;
use kontiki_base::metrics::register;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};

use super::pool::Pool;

/// The number of departed addresses that keep their counters. A failed replica departs within seconds, possibly before a scrape has
/// seen its errors.
const MAX_DEPARTED: usize = 16;

pub struct Metrics {
    registry: Registry,
    /// The addresses that have left the pool and still have counters, oldest first.
    departed: Mutex<VecDeque<String>>,
    /// Open connections, by replica.
    pub connections: IntGaugeVec,
    /// 1 if the replica is ready.
    pub ready: IntGaugeVec,
    pub forwarded: IntCounterVec,
    pub connect_errors: IntCounterVec,
    /// Connections that a replica didn't answer.
    pub replayed: IntCounterVec,
    /// Connections that were closed because the replica didn't respond.
    pub cut: IntCounterVec,
    /// Bytes forwarded from clients to replicas.
    pub sent: IntCounter,
    /// Bytes forwarded from replicas to clients.
    pub received: IntCounter,
    pub limit_reached: IntCounter,
    /// Connections that were closed because no replica accepted them.
    pub refused: IntCounter,
    pub other_clusters: IntGauge,
    pub cluster_conflicts: IntCounter,
    pub cluster_changes: IntCounter,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

impl Metrics {
    pub fn new() -> Metrics {
        let registry = Registry::new();
        kontiki_base::stderr::register_metrics(&registry);
        let gauge = |name, help| register(&registry, IntGaugeVec::new(Opts::new(name, help), &["replica"]));
        let by_replica = |name, help| register(&registry, IntCounterVec::new(Opts::new(name, help), &["replica"]));
        let counter = |name, help| register(&registry, IntCounter::new(name, help));
        Metrics {
            connections: gauge("kontiki_balancer_connections", "Open connections to each replica."),
            ready: gauge(
                "kontiki_balancer_replica_ready",
                "1 if the replica passes its health check and belongs to the cluster in use.",
            ),
            forwarded: by_replica(
                "kontiki_balancer_connections_total",
                "Connections that were forwarded to each replica.",
            ),
            connect_errors: by_replica(
                "kontiki_balancer_connect_errors_total",
                "Failed attempts to connect to each replica.",
            ),
            replayed: by_replica(
                "kontiki_balancer_connections_replayed_total",
                "Connections that each replica did not answer, and that were forwarded again.",
            ),
            cut: by_replica(
                "kontiki_balancer_connections_cut_total",
                "Connections that were closed because the replica failed its health check.",
            ),
            sent: counter("kontiki_balancer_client_bytes_total", "Bytes that clients have sent."),
            received: counter("kontiki_balancer_replica_bytes_total", "Bytes that replicas have sent."),
            limit_reached: counter(
                "kontiki_balancer_connection_limit_reached_total",
                "How often new connections had to wait because of the connection limit.",
            ),
            refused: counter("kontiki_balancer_connections_refused_total", "Connections that no replica accepted."),
            other_clusters: register(
                &registry,
                IntGauge::new("kontiki_balancer_other_clusters", "Clusters that are ready, but not used."),
            ),
            cluster_conflicts: counter(
                "kontiki_balancer_cluster_conflicts_total",
                "How often different clusters were found to be ready at the same time.",
            ),
            cluster_changes: counter(
                "kontiki_balancer_cluster_changes_total",
                "How often the balancer has switched to another cluster.",
            ),
            registry,
            departed: Mutex::default(),
        }
    }

    /// Removes the gauges of a replica that has left the cluster.
    pub fn forget(&self, replica: &str) {
        // An error means that there is no such series.
        let _ = self.ready.remove_label_values(&[replica]);
        let _ = self.connections.remove_label_values(&[replica]);
    }

    /// Notes which of the `previous` addresses have left the pool, and removes the counters of all but the last [`MAX_DEPARTED`].
    pub(crate) fn note_departures<'a>(&self, previous: impl Iterator<Item = &'a String>, current: &BTreeSet<&String>) {
        let mut departed = self.departed.lock();
        departed.extend(previous.cloned());
        departed.retain(|address| !current.contains(address));

        let surplus = departed.len().saturating_sub(MAX_DEPARTED);
        for address in departed.drain(..surplus) {
            for counters in [&self.forwarded, &self.connect_errors, &self.replayed, &self.cut] {
                // An error means that there is no such series.
                let _ = counters.remove_label_values(&[&address]);
            }
        }
    }
}

impl Monitored for Pool {
    fn metrics(&self) -> anyhow::Result<String> {
        Ok(TextEncoder::new().encode_to_string(&self.metrics.registry.gather())?)
    }

    fn check_live(&self) -> Result<(), &'static str> {
        Ok(())
    }

    fn check_ready(&self) -> Result<(), &'static str> {
        self.is_ready().then_some(()).ok_or("no replica is ready")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_and_recently_departed_addresses_have_counters() {
        let metrics = Metrics::new();
        let returned = "returned".to_owned();
        metrics.cut.with_label_values(&[&returned]).inc();
        metrics.note_departures([&returned].into_iter(), &BTreeSet::new());
        for number in 0..100 {
            let address = format!("gone-{number}");
            metrics.cut.with_label_values(&[&address]).inc();
            metrics.note_departures([&returned, &address].into_iter(), &BTreeSet::from([&returned]));
        }

        let text = TextEncoder::new().encode_to_string(&metrics.registry.gather()).unwrap();
        assert_eq!(text.matches("gone-").count(), MAX_DEPARTED);
        assert!(text.contains("gone-99") && text.contains("returned"), "{text}");
    }
}
