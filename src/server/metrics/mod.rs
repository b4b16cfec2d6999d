//! Metrics. Names, labels and buckets are those of kube-apiserver where the meaning is the same, so that existing
//! dashboards and alerts work.
//!
//! Events are counted as they happen (`requests` for metrics that every request updates). Values that can be derived
//! from the state, such as object counts and sizes, are computed at scrape time (`server::state_metrics`).

mod reloads;
mod requests;

use std::fmt::{self, Write};
use std::net::IpAddr;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use ipnet::IpNet;
use kontiki_api::discovery::Resource;
use kontiki_storage::Key;
use prometheus::core::Collector;
use prometheus::{
    Encoder, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    TextEncoder,
};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

pub use reloads::{in_force, reloaded};
pub use requests::{Labels, Sending, scope, verb};

use requests::Cache;

/// The metrics of this process.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub struct Metrics {
    /// Other modules register their metrics here.
    pub registry: Registry,
    identity: OnceLock<String>,
    requests: requests::Requests,
    pub long_running: IntGaugeVec,
    terminations: IntCounterVec,
    aborts: IntCounterVec,
    deprecated: IntGaugeVec,
    pub authentication: Attempts,
    pub authorization: Attempts,
    users: Users,
    /// In the order of [`TokenUse`].
    token_uses: [IntCounter; 6],
    /// The remaining lifetime of client certificates.
    pub certificates: Histogram,
    pub handshake_errors: IntCounter,
    pub long_request_lines: IntCounter,
    undecodable: IntCounterVec,
    own_certificates: IntGaugeVec,
    pub connections: IntGauge,
    /// The memory of the cache of encoded objects.
    pub derived_bytes: IntGauge,
    /// By reason.
    pub connections_ended: IntCounterVec,
    /// By kind: request or response.
    pub client_bytes: IntGaugeVec,
    pub paused_watches: IntGauge,
    pub tokens_waiting: IntGauge,
    /// By limit.
    pub too_large: IntCounterVec,
    pub panics: IntCounter,
    pub waiting_for_start: IntGauge,
    lists: [IntCounterVec; 4],
    listed: Cache<[IntCounter; 4]>,
    watch_lists: HistogramVec,
    watch_events: IntCounterVec,
    watch_event_sizes: HistogramVec,
    terminated_watches: IntCounterVec,
    addresses: IntCounterVec,
    ports: IntCounterVec,
}

/// Counters and durations of attempts by result.
pub struct Attempts(Vec<(&'static str, IntCounter, Histogram)>);

impl Attempts {
    fn of(counters: &IntCounterVec, durations: &HistogramVec, results: &[&'static str]) -> Attempts {
        let both = |result| (result, counters.with_label_values(&[result]), durations.with_label_values(&[result]));
        Attempts(results.iter().copied().map(both).collect())
    }

    pub fn count(&self, result: &str, took: Duration) {
        if let Some((_, counter, durations)) = self.0.iter().find(|(known, ..)| *known == result) {
            counter.inc();
            durations.observe(took.as_secs_f64());
        }
    }
}

/// User names with a label of their own, as in kube-apiserver. All others share one.
const KNOWN_USERS: [&str; 5] =
    ["admin", "client", "kube_proxy", "kubelet", "system:serviceaccount:kube-system:default"];

/// How a service account token was used.
#[derive(Clone, Copy)]
pub enum TokenUse {
    /// A token from a Secret: any, one created by a controller, one created by a user, one marked as invalid.
    Legacy,
    LegacyAuto,
    LegacyManual,
    LegacyInvalid,
    /// A pod's token that should have been renewed, or one that is current.
    Stale,
    Valid,
}

struct Users {
    known: [IntCounter; KNOWN_USERS.len()],
    email: IntCounter,
    other: IntCounter,
}

/// Counts the events that watches of a resource send.
pub struct Watched {
    events: IntCounter,
    sizes: Histogram,
}

impl Watched {
    pub fn event(&self, size: usize) {
        self.events.inc();
        self.sizes.observe(size as f64);
    }
}

/// Increments a gauge, and decrements it on drop.
pub struct Counted(IntGauge);

impl Counted {
    pub fn new(gauge: IntGauge) -> Counted {
        gauge.inc();
        Counted(gauge)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Labels for the target of a request, in alphabetical order.
const WHERE: [&str; 7] = ["component", "group", "resource", "scope", "subresource", "verb", "version"];

const HOUR: f64 = 3600.0;
const DAY: f64 = 24.0 * HOUR;

/// Registers a metric of another module.
///
/// # Panics
/// If a name or label is invalid or duplicate. Tests create all metrics.
pub fn add<C: Collector + Clone + 'static>(made: prometheus::Result<C>) -> C {
    register(&METRICS.registry, made)
}

/// The same for another registry.
pub fn register<C: Collector + Clone + 'static>(registry: &Registry, made: prometheus::Result<C>) -> C {
    let collector = made.expect("a well-formed metric");
    registry.register(Box::new(collector.clone())).expect("a metric of its own");
    collector
}

impl Metrics {
    fn new() -> Metrics {
        let registry = Registry::new();
        let counter =
            |name, help, labels: &[&str]| register(&registry, IntCounterVec::new(Opts::new(name, help), labels));
        let gauge = |name, help, labels: &[&str]| register(&registry, IntGaugeVec::new(Opts::new(name, help), labels));
        let histogram = |name, help, buckets: Vec<f64>, labels: &[&str]| {
            register(&registry, HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets), labels))
        };
        let powers = |first: f64, factor: f64, count: i32| (0..count).map(|n| first * factor.powi(n)).collect();
        let latencies = || {
            vec![
                0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
                20.0, 30.0, 45.0, 60.0,
            ]
        };
        let dry = [WHERE.as_slice(), &["dry_run"]].concat();
        let list = |name, help| counter(name, help, &["group", "resource"]);
        let users = counter(
            "authenticated_user_requests",
            "Number of authenticated requests by user name. Most users share the label other.",
            &["username"],
        );
        let user = |name| users.with_label_values(&[name]);
        Metrics {
            identity: OnceLock::new(),
            requests: requests::Requests::new(
                counter(
                    "apiserver_request_total",
                    "Number of requests by verb, dry run, resource and status code.",
                    &[dry.as_slice(), &["code"]].concat(),
                ),
                histogram(
                    "apiserver_request_duration_seconds",
                    "Request latency in seconds by verb, dry run and resource.",
                    latencies(),
                    &dry,
                ),
                histogram(
                    "apiserver_request_sli_duration_seconds",
                    "Request latency in seconds without the time in webhooks and queues, by verb and resource.",
                    latencies()[2..].to_vec(),
                    &WHERE,
                ),
                histogram(
                    "apiserver_response_sizes",
                    "Size of responses to read requests in bytes by resource.",
                    powers(1000.0, 10.0, 7),
                    &WHERE,
                ),
            ),
            long_running: gauge(
                "apiserver_longrunning_requests",
                "Number of active long-running requests by verb and resource.",
                &WHERE,
            ),
            terminations: counter(
                "apiserver_request_terminations_total",
                "Number of requests that were rejected because of overload, or timed out.",
                &[WHERE.as_slice(), &["code"]].concat(),
            ),
            aborts: counter(
                "apiserver_request_aborts_total",
                "Number of requests that ended without a response, for instance because the client disconnected.",
                &WHERE[1..],
            ),
            deprecated: gauge(
                "apiserver_requested_deprecated_apis",
                "1 for deprecated APIs that were used, with the release that removes them.",
                &["group", "version", "resource", "subresource", "removed_release"],
            ),
            authentication: Attempts::of(
                &counter("authentication_attempts", "Number of authentication attempts by result.", &["result"]),
                &histogram(
                    "authentication_duration_seconds",
                    "Authentication latency in seconds by result.",
                    powers(0.001, 2.0, 15),
                    &["result"],
                ),
                // A failure has no credentials, while anonymous access is disabled. Invalid credentials are errors.
                &["success", "failure", "error"],
            ),
            authorization: Attempts::of(
                &counter(
                    "authorization_attempts_total",
                    "Number of authorization attempts by result: allowed, denied, no-opinion or error.",
                    &["result"],
                ),
                &histogram(
                    "authorization_duration_seconds",
                    "Authorization latency in seconds by result.",
                    powers(0.001, 2.0, 15),
                    &["result"],
                ),
                &["allowed", "denied", "no-opinion", "error"],
            ),
            token_uses: [
                ("serviceaccount_legacy_tokens_total", "Number of uses of service account tokens from Secrets."),
                (
                    "serviceaccount_legacy_auto_token_uses_total",
                    "Number of uses of automatically generated service account tokens from Secrets.",
                ),
                (
                    "serviceaccount_legacy_manual_token_uses_total",
                    "Number of uses of manually created service account tokens from Secrets.",
                ),
                (
                    "serviceaccount_invalid_legacy_auto_token_uses_total",
                    "Number of uses of service account tokens from Secrets that are marked as invalid.",
                ),
                ("serviceaccount_stale_tokens_total", "Number of uses of pods' tokens that should have been renewed."),
                ("serviceaccount_valid_tokens_total", "Number of uses of current pods' tokens."),
            ]
            .map(|(name, help)| register(&registry, IntCounter::new(name, help))),
            users: Users { known: KNOWN_USERS.map(user), email: user("email_id"), other: user("other") },
            certificates: register(
                &registry,
                Histogram::with_opts(
                    HistogramOpts::new(
                        "apiserver_client_certificate_expiration_seconds",
                        "Remaining lifetime of the client certificates of authenticated requests in seconds.",
                    )
                    .buckets(vec![
                        0.0,
                        0.5 * HOUR,
                        HOUR,
                        2.0 * HOUR,
                        6.0 * HOUR,
                        12.0 * HOUR,
                        DAY,
                        2.0 * DAY,
                        4.0 * DAY,
                        7.0 * DAY,
                        30.0 * DAY,
                        90.0 * DAY,
                        180.0 * DAY,
                        360.0 * DAY,
                    ]),
                ),
            ),
            undecodable: counter(
                "apiserver_storage_decode_errors_total",
                "Number of failures to decode a stored object.",
                &["group", "resource"],
            ),
            long_request_lines: register(
                &registry,
                IntCounter::new(
                    "kontiki_long_request_lines_exceeded_total",
                    "Number of request lines of HTTP/1 that exceeded the limit on the length or on the number of long ones.",
                ),
            ),
            handshake_errors: register(
                &registry,
                IntCounter::new("apiserver_tls_handshake_errors_total", "Number of failed TLS handshakes."),
            ),
            own_certificates: gauge(
                "kontiki_certificate_expiration_timestamp_seconds",
                "Time at which a certificate of this replica expires, in seconds since 1970.",
                &["certificate"],
            ),
            connections: register(
                &registry,
                IntGauge::new(
                    "kontiki_connections",
                    "Number of client connections, including those in the TLS handshake.",
                ),
            ),
            derived_bytes: register(
                &registry,
                IntGauge::new(
                    "kontiki_encoded_objects_bytes",
                    "Size of the cache of objects encoded as protobuf, as table rows or in other versions.",
                ),
            ),
            connections_ended: counter(
                "kontiki_connections_ended_total",
                "Number of client connections that the server closed, by reason: places (too many connections) or \
                 unread (memory was short, and the client did not read its responses).",
                &["reason"],
            ),
            client_bytes: gauge(
                "kontiki_client_bytes",
                "Memory for request bodies and unread responses of clients in bytes.",
                &["kind"],
            ),
            paused_watches: register(
                &registry,
                IntGauge::new(
                    "kontiki_watches_paused",
                    "Number of watches that pause because their client has too many unread responses.",
                ),
            ),
            tokens_waiting: register(
                &registry,
                IntGauge::new(
                    "kontiki_tokens_waiting_for_keys",
                    "Number of tokens that wait for new keys of their issuer.",
                ),
            ),
            too_large: counter(
                "kontiki_objects_too_large_total",
                "Number of times that an object was found too large, by limit: stored (its size in the store) or \
                 limit_ranges (its size for the LimitRanges of its namespace).",
                &["limit"],
            ),
            panics: register(
                &registry,
                IntCounter::new("kontiki_request_panics_total", "Number of requests that failed because of a panic."),
            ),
            waiting_for_start: register(
                &registry,
                IntGauge::new(
                    "kontiki_requests_waiting_for_start",
                    "Number of requests that wait until this replica has caught up after its start.",
                ),
            ),
            lists: [
                list("apiserver_storage_list_total", "Number of lists."),
                list("apiserver_storage_list_fetched_objects_total", "Number of objects that lists read."),
                list("apiserver_storage_list_evaluated_objects_total", "Number of objects that lists evaluated."),
                list("apiserver_storage_list_returned_objects_total", "Number of objects that lists returned."),
            ],
            listed: Cache::default(),
            watch_lists: histogram(
                "apiserver_watch_list_duration_seconds",
                "Time until a watch has sent its initial events in seconds.",
                vec![0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 2.0, 4.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0],
                &["group", "version", "resource", "scope"],
            ),
            watch_events: counter(
                "apiserver_watch_events_total",
                "Number of sent watch events.",
                &["group", "version", "resource"],
            ),
            watch_event_sizes: histogram(
                "apiserver_watch_events_sizes",
                "Size of sent watch events in bytes.",
                powers(1024.0, 2.0, 8),
                &["group", "version", "resource"],
            ),
            terminated_watches: counter(
                "apiserver_terminated_watchers_total",
                "Number of watches that were ended because their clients were too far behind.",
                &["group", "resource"],
            ),
            addresses: counter(
                "kube_apiserver_clusterip_allocator_allocation_total",
                "Number of allocated cluster IPs by range and by scope: static if the client chose the address.",
                &["cidr", "scope"],
            ),
            ports: counter(
                "kube_apiserver_nodeport_allocator_allocation_total",
                "Number of allocated node ports by scope: static if the client chose the port.",
                &["scope"],
            ),
            registry,
        }
    }

    /// Sets the name of this API server. Some metrics have its hash as the label `apiserver_id_hash`.
    pub fn identify(&self, name: &str) {
        let _ = self.identity.set(digest(name));
    }

    /// The value of the label `apiserver_id_hash`.
    pub fn identity(&self) -> &str {
        self.identity.get().map_or("", String::as_str)
    }

    /// Counts an answered request. `elsewhere` is the part of its time in webhooks and queues. The result must be kept
    /// until the response has been sent.
    pub fn request(&self, labels: &Labels<'_>, code: u16, started: Instant, elsewhere: Duration) -> Sending {
        self.requests.count(labels, code, started, elsewhere)
    }

    /// Counts a request that was rejected because of overload, or timed out.
    pub fn terminated(&self, labels: &Labels<'_>, code: u16) {
        let [component, group, resource, scope, subresource, verb, version] = labels.place;
        let code = code.to_string();
        let values = [component, group, resource, scope, subresource, verb, version, &code];
        self.terminations.with_label_values(&values).inc();
    }

    /// Counts a request that ended without a response.
    pub fn aborted(&self, labels: &Labels<'_>) {
        self.aborts.with_label_values(&labels.place[1..]).inc();
    }

    pub fn token_used(&self, how: TokenUse) {
        self.token_uses[how as usize].inc();
    }

    /// Counts an authenticated request.
    pub fn user(&self, name: &str) {
        let counter = match KNOWN_USERS.iter().position(|known| *known == name) {
            Some(known) => &self.users.known[known],
            None if name.contains('@') => &self.users.email,
            None => &self.users.other,
        };
        counter.inc();
    }

    /// Records the use of a deprecated API. No release removes any of them yet.
    pub fn deprecated(&self, resource: &Resource, subresource: &str) {
        let labels = [&*resource.group, &*resource.version, &*resource.plural, subresource, resource.removed_release()];
        self.deprecated.with_label_values(&labels).set(1);
    }

    /// Counts a list that read `read` objects and returned `returned` of them.
    pub fn listed(&self, resource: &Resource, read: usize, returned: usize) {
        let labels: [&str; 2] = [&resource.group, &resource.plural];
        let counters = self.listed.get(&labels, || self.lists.each_ref().map(|list| list.with_label_values(&labels)));
        let [lists, fetched, evaluated, answered] = &**counters;
        lists.inc();
        fetched.inc_by(read as u64);
        evaluated.inc_by(read as u64);
        answered.inc_by(returned as u64);
    }

    /// Counts a stored object that can't be decoded.
    pub fn undecodable(&self, key: &Key) {
        // Tables have names like `deployments.apps`.
        let table = key.as_str().split('/').next().unwrap_or_default();
        let (resource, group) = table.split_once('.').unwrap_or((table, ""));
        self.undecodable.with_label_values(&[group, resource]).inc();
    }

    /// Records the time until a watch has sent its initial events.
    pub fn watch_listed(&self, resource: &Resource, scope: &str, took: Duration) {
        let labels = [&*resource.group, &*resource.version, &*resource.plural, scope];
        self.watch_lists.with_label_values(&labels).observe(took.as_secs_f64());
    }

    /// Returns the counters for a watch.
    pub fn watched(&self, resource: &Resource) -> Watched {
        let labels: [&str; 3] = [&resource.group, &resource.version, &resource.plural];
        Watched {
            events: self.watch_events.with_label_values(&labels),
            sizes: self.watch_event_sizes.with_label_values(&labels),
        }
    }

    /// Counts a watch that was ended because its client was too far behind.
    pub fn watch_terminated(&self, resource: &Resource) {
        self.terminated_watches.with_label_values(&[&*resource.group, &*resource.plural]).inc();
    }

    /// Records when a certificate of this replica expires.
    pub fn certificate_expires(&self, name: &str, seconds: i64) {
        self.own_certificates.with_label_values(&[name]).set(seconds);
    }

    /// Counts an allocated cluster IP.
    pub fn address_allocated(&self, address: IpAddr, ranges: &[IpNet], chosen: bool) {
        if let Some(range) = ranges.iter().find(|range| range.contains(&address)) {
            self.addresses.with_label_values(&[&*range.to_string(), chooser(chosen)]).inc();
        }
    }

    /// Counts an allocated node port.
    pub fn port_allocated(&self, chosen: bool) {
        self.ports.with_label_values(&[chooser(chosen)]).inc();
    }

    /// All registered metrics in the text format.
    pub fn render(&self) -> String {
        let mut out = Vec::new();
        // Writing to memory can't fail, and every family has a name.
        let _ = TextEncoder::new().encode(&self.registry.gather(), &mut out);
        String::from_utf8(out).unwrap_or_default()
    }
}

/// The hash by which labels identify long or secret values.
pub fn digest(value: impl AsRef<[u8]>) -> String {
    Sha256::digest(value).iter().fold("sha256:".to_owned(), |text, byte| text + &format!("{byte:02x}"))
}

pub fn family(text: &mut String, name: &str, kind: &str, help: &str) -> fmt::Result {
    writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}")
}

/// The `scope` label of allocations.
fn chooser(chosen: bool) -> &'static str {
    if chosen { "static" } else { "dynamic" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Query, RequestInfo};

    #[test]
    fn requests_are_counted_by_their_labels() {
        let path = "/apis/tests/v1/namespaces/x/things";
        for (verb, method, query, code) in [
            ("POST", http::Method::POST, None, 201),
            ("POST", http::Method::POST, None, 201),
            ("POST", http::Method::POST, Some("dryRun=All"), 418),
            ("LIST", http::Method::GET, None, 200),
        ] {
            let query = Query::read(query);
            let info = RequestInfo::read(&method, path, &query);
            let started = Instant::now() - Duration::from_secs(3);
            let labels = Labels::of(&info, verb, &query, true);
            let mut sending = METRICS.request(&labels, code, started, Duration::from_secs(2));
            sending.add(1500);
            sending.add(500);
        }
        let text = METRICS.render();
        let place = |dry_run: &str, scope: &str, verb: &str| {
            format!(
                "component=\"apiserver\",{dry_run}group=\"tests\",resource=\"things\",scope=\"{scope}\",\
                 subresource=\"\",verb=\"{verb}\",version=\"v1\"}}"
            )
        };
        let (real, dry) = ("dry_run=\"\",", "dry_run=\"All\",");
        for line in [
            format!("apiserver_request_total{{code=\"201\",{} 2", place(real, "resource", "POST")),
            format!("apiserver_request_total{{code=\"418\",{} 1", place(dry, "resource", "POST")),
            format!("apiserver_request_duration_seconds_count{{{} 2", place(real, "resource", "POST")),
            format!("apiserver_request_duration_seconds_sum{{{} 6", place(real, "resource", "POST")),
            format!("apiserver_request_duration_seconds_count{{{} 1", place(dry, "resource", "POST")),
            // Without dry runs.
            format!("apiserver_request_sli_duration_seconds_count{{{} 2", place("", "resource", "POST")),
            format!("apiserver_request_sli_duration_seconds_sum{{{} 2", place("", "resource", "POST")),
            format!("apiserver_response_sizes_sum{{{} 2000", place("", "namespace", "LIST")),
        ] {
            assert!(text.contains(&line), "{line}\n{text}");
        }
        assert!(!text.contains(&format!("apiserver_response_sizes_sum{{{}", place("", "resource", "POST"))));
    }
}
