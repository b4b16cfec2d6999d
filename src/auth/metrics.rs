//! Metrics of client certificates and bearer tokens: the cache, external issuers, and the external signer of service account tokens.

use std::sync::LazyLock;
use std::time::Duration;

use kontiki_api::time::Time;
use kontiki_base::metrics::{add, counter, counters, digest, gauge, gauges, histograms, identity, series};
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

const HOUR: f64 = 3600.0;
const DAY: f64 = 24.0 * HOUR;
/// The prefix of the metrics with the label `jwt_issuer_hash`.
const ISSUER_METRICS: &str = "apiserver_authentication_jwt_authenticator_";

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

pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);
kontiki_base::catalog_metrics!(METRICS);

pub struct Metrics {
    /// In the order of [`TokenUse`].
    token_uses: [IntCounter; 6],
    /// The remaining lifetime of client certificates.
    pub certificates: Histogram,
    pub tokens_waiting: IntGauge,
    pub denials_waiting: IntGauge,
    pub(crate) decisions: IntCounterVec,
    pub(crate) holders: IntGauge,
    pub(crate) unstored_holders: IntGauge,
    pub(crate) unsaved_holders: IntCounter,
}

impl Metrics {
    fn new() -> Metrics {
        Metrics {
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
                ("serviceaccount_stale_tokens_total", "Number of uses of stale projected service account tokens."),
                ("serviceaccount_valid_tokens_total", "Number of uses of valid projected service account tokens."),
            ]
            .map(|(name, help)| counter(name, help)),
            certificates: add(Histogram::with_opts(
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
            )),
            decisions: counters(
                "apiserver_authorization_decisions_total",
                "Number of decisions by the authorizer that made them: allowed or denied.",
                &["type", "name", "decision"],
            ),
            holders: gauge(
                "kontiki_credential_holders",
                "Number of certificate and token users that the replica tracks in memory.",
            ),
            unstored_holders: gauge(
                "kontiki_credential_holders_unstored",
                "Number of credential usage records buffered on the replica's disk until there is a quorum.",
            ),
            unsaved_holders: counter(
                "kontiki_credential_holder_write_failures_total",
                "Number of times that a credential's use could not be recorded in time, either in the store or on \
                 disk.",
            ),
            denials_waiting: gauge("kontiki_denials_waiting", "Number of denials that wait for a read barrier."),
            tokens_waiting: gauge(
                "kontiki_tokens_waiting_for_keys",
                "Number of tokens waiting for their issuer's keys to be refreshed.",
            ),
        }
    }

    pub fn token_used(&self, how: TokenUse) {
        self.token_uses[how as usize].inc();
    }
}

pub static TOKENS: LazyLock<Tokens> = LazyLock::new(Tokens::new);
kontiki_base::catalog_metrics!(TOKENS);

pub struct Tokens {
    cache_requests: IntCounterVec,
    latencies: HistogramVec,
    fetches: IntGaugeVec,
    key_sets: IntGaugeVec,
    signer_calls: HistogramVec,
    signer_fetches: IntCounterVec,
    signer_fetched: IntGaugeVec,
    signer_data: IntGaugeVec,
    signatures: IntCounterVec,
}

impl Tokens {
    fn new() -> Tokens {
        let histogram = |name, help, longest: usize, labels: &[&str]| {
            let buckets = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
            histograms(name, help, buckets[..longest].to_vec(), labels)
        };
        Tokens {
            cache_requests: counters(
                "authentication_token_cache_request_total",
                "Number of bearer tokens by whether they were in the cache: hit or miss.",
                &["status"],
            ),
            latencies: histogram(
                "apiserver_authentication_jwt_authenticator_latency_seconds",
                "Time to authenticate a token of an external issuer that is not in the cache, in seconds.",
                12,
                &["result", "jwt_issuer_hash"],
            ),
            fetches: gauges(
                "apiserver_authentication_jwt_authenticator_jwks_fetch_last_timestamp_seconds",
                "Time of the last fetch of an issuer's keys by result, in Unix seconds.",
                &["result", "jwt_issuer_hash", "apiserver_id_hash"],
            ),
            key_sets: gauges(
                "apiserver_authentication_jwt_authenticator_jwks_fetch_last_key_set_info",
                "1 for the last key set of each issuer, with its hash.",
                &["jwt_issuer_hash", "apiserver_id_hash", "hash"],
            ),
            signer_calls: histogram(
                "apiserver_externaljwt_request_duration_seconds",
                "Latency of calls to the external signer in seconds.",
                14,
                &["method", "code"],
            ),
            signer_fetches: counters(
                "apiserver_externaljwt_fetch_keys_request_total",
                "Number of attempts to fetch the keys of the external signer.",
                &["code"],
            ),
            signer_fetched: gauges(
                "apiserver_externaljwt_fetch_keys_success_timestamp",
                "Time at which the keys of the external signer were fetched last, in Unix seconds.",
                &[],
            ),
            signer_data: gauges(
                "apiserver_externaljwt_fetch_keys_data_timestamp",
                "Time that the external signer gives for its keys, in Unix seconds.",
                &[],
            ),
            signatures: counters(
                "apiserver_externaljwt_sign_request_total",
                "Number of attempts to sign a token with the external signer.",
                &["code"],
            ),
        }
    }

    /// Counts a bearer token.
    pub fn looked_up(&self, cached: bool) {
        self.cache_requests.with_label_values(&[if cached { "hit" } else { "miss" }]).inc();
    }

    /// Records the authentication of a token of this issuer.
    pub fn authenticated(&self, issuer: &str, succeeded: bool, took: Duration) {
        let labels = [result(succeeded), &digest(issuer)];
        self.latencies.with_label_values(&labels).observe(took.as_secs_f64());
    }

    /// Records a fetch of an issuer's keys. `key_set` is the document, if the fetch succeeded.
    pub fn keys_fetched(&self, issuer: &str, key_set: Option<&[u8]>) {
        let issuer = digest(issuer);
        let server = identity();
        self.fetches.with_label_values(&[result(key_set.is_some()), &issuer, server]).set(Time::now().seconds);
        if let Some(hash) = key_set.map(digest) {
            series::retain(ISSUER_METRICS, ["jwt_issuer_hash", "hash"], |[owner, keys]| {
                owner != issuer || keys == hash
            });
            self.key_sets.with_label_values(&[issuer.as_str(), server, &hash]).set(1);
        }
    }

    /// Removes the series of an issuer that is no longer configured.
    pub fn issuer_removed(&self, issuer: &str) {
        let issuer = digest(issuer);
        series::retain(ISSUER_METRICS, ["jwt_issuer_hash"], |[owner]| owner != issuer);
    }

    /// Records a call to the external signer. `code` is the gRPC status, for example `OK`.
    pub fn signer_called(&self, method: &str, code: &str, took: Duration) {
        self.signer_calls.with_label_values(&[method, code]).observe(took.as_secs_f64());
    }

    /// Records a fetch of the external signer's keys. `data` is the time that the signer gives for them.
    pub fn signer_keys_fetched(&self, code: &str, data: Option<i64>) {
        self.signer_fetches.with_label_values(&[code]).inc();
        if let Some(data) = data {
            self.signer_fetched.with_label_values::<&str>(&[]).set(Time::now().seconds);
            self.signer_data.with_label_values::<&str>(&[]).set(data);
        }
    }

    pub fn signed(&self, code: &str) {
        self.signatures.with_label_values(&[code]).inc();
    }
}

fn result(succeeded: bool) -> &'static str {
    if succeeded { "success" } else { "failure" }
}
