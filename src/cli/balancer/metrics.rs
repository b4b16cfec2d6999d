//! The metrics of the balancer, and the HTTP server for them.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_base::metrics::register;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::pool::Pool;

/// The maximum number of concurrent connections for metrics.
const MAX_SCRAPERS: usize = 16;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Metrics {
    registry: Registry,
    /// Open connections, by replica.
    pub connections: IntGaugeVec,
    /// 1 if the replica is ready.
    pub ready: IntGaugeVec,
    pub forwarded: IntCounterVec,
    pub connect_errors: IntCounterVec,
    /// Connections that were closed because the replica didn't respond.
    pub cut: IntCounterVec,
    /// Bytes from clients and from replicas.
    pub sent: IntCounter,
    pub received: IntCounter,
    pub limit_reached: IntCounter,
    /// Connections that were closed because no replica accepted them.
    pub refused: IntCounter,
    pub other_clusters: IntGauge,
    pub cluster_conflicts: IntCounter,
    pub cluster_changes: IntCounter,
}

impl Metrics {
    pub fn new() -> Metrics {
        let registry = Registry::new();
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
            cut: by_replica(
                "kontiki_balancer_connections_cut_total",
                "Connections that were closed because the replica failed its health check.",
            ),
            sent: counter("kontiki_balancer_client_bytes_total", "Bytes that clients have sent."),
            received: counter("kontiki_balancer_replica_bytes_total", "Bytes that replicas have sent."),
            limit_reached: counter(
                "kontiki_balancer_connection_limit_reached_total",
                "How often new connections had to wait because of the limit of connections.",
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
        }
    }

    /// Removes the series of a replica that has left the cluster.
    pub fn forget(&self, replica: &str) {
        // An error means that there is no such series.
        let _ = self.ready.remove_label_values(&[replica]);
        let _ = self.connections.remove_label_values(&[replica]);
    }
}

/// Serves `/metrics`, `/livez`, and `/readyz`, which succeeds if a replica is ready.
pub async fn serve(listener: TcpListener, pool: Arc<Pool>) {
    let slots = Arc::new(Semaphore::new(MAX_SCRAPERS));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(_) => {
                tokio::time::sleep(super::ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        let pool = pool.clone();
        tokio::spawn(async move {
            let answer = service_fn(|request| std::future::ready(Ok::<_, Infallible>(answer(&pool, &request))));
            let mut builder = http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
            // An error concerns only this client.
            let _ = builder.serve_connection(TokioIo::new(stream), answer).await;
            drop(slot);
        });
    }
}

fn answer(pool: &Pool, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let (code, text) = match request.uri().path() {
        "/metrics" => match TextEncoder::new().encode_to_string(&pool.metrics.registry.gather()) {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        },
        "/livez" => (StatusCode::OK, "ok".into()),
        "/readyz" if pool.is_ready() => (StatusCode::OK, "ok".into()),
        "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "no replica is ready\n".into()),
        _ => (StatusCode::NOT_FOUND, "404 page not found\n".into()),
    };
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = code;
    response
}
