//! Metrics of connections and their memory.

use std::sync::LazyLock;

use kontiki_base::metrics::{counters, gauge, gauges};
use prometheus::{IntCounterVec, IntGauge, IntGaugeVec};

pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub struct Metrics {
    pub connections: IntGauge,
    /// By reason.
    pub connections_ended: IntCounterVec,
    /// By kind: request or response.
    pub client_bytes: IntGaugeVec,
}

impl Metrics {
    fn new() -> Metrics {
        Metrics {
            connections: gauge(
                "kontiki_connections",
                "Number of client connections, including those in the TLS handshake.",
            ),
            connections_ended: counters(
                "kontiki_connections_ended_total",
                "Number of client connections that the server closed, by reason: places (too many connections) or \
                 unread (memory was short, and the client did not read its responses).",
                &["reason"],
            ),
            client_bytes: gauges(
                "kontiki_client_bytes",
                "Memory for request bodies and unread responses of clients in bytes.",
                &["kind"],
            ),
        }
    }
}
