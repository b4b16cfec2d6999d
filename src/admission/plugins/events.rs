//! EventRateLimit: limits the rate of event writes, so a component that reports the same error continuously can't fill
//! the store.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::aggregate;
use kontiki_api::object::Fields;
use kontiki_base::config::ConfigError;
use kontiki_base::config::file::Kind;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::configuration::Configuration;
use crate::{Admission, Operation, Plugin, unchanged};

pub(super) const NAME: &str = "EventRateLimit";
const KIND: Kind = (&["eventratelimit.admission.k8s.io/v1alpha1"], "Configuration");
const DEFAULT_CACHE_SIZE: usize = 4096;

pub(super) const PLUGIN: Plugin = Plugin { handles, mutate: unchanged, validate };

/// As in kube-apiserver, writes through the `events.k8s.io` API aren't limited.
fn handles(admission: &Admission<'_>) -> bool {
    let is_core_event = admission.table() == "events" && admission.request.info.group.is_empty();
    is_core_event && admission.operation != Operation::Delete && !admission.request.is_dry_run
}

/// Admission is repeated after webhook calls and conflicts, but a request takes only one token.
fn validate(admission: &mut Admission<'_>, event: &Value) -> Result<()> {
    let take = || admission.plugins().event_limits.take(admission, event);
    Arc::unwrap_or_clone(admission.request.calls.once(Sha256::digest(NAME).into(), take))
}

/// The key of a rate limit: requests with the same key share a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
enum Scope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Limits {
    #[serde(default)]
    limits: Vec<Limit>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Limit {
    #[serde(rename = "type")]
    scope: Scope,
    /// Sustained rate, in events per second.
    #[serde(default)]
    qps: u32,
    /// Maximum number of events in a burst.
    #[serde(default)]
    burst: u32,
    /// Number of namespaces, users or sources whose token buckets are kept.
    #[serde(default)]
    cache_size: usize,
}

/// The configured limits, each with its token buckets.
#[derive(Default)]
pub struct EventLimits(Vec<(Limit, Mutex<Buckets>)>);

/// Token buckets by namespace, user or source. When `current` is full, or all buckets in `previous` have refilled, `current`
/// replaces `previous`, whose buckets are dropped. A dropped bucket is full again on its next use.
#[derive(Default)]
struct Buckets {
    current: HashMap<String, Bucket>,
    previous: HashMap<String, Bucket>,
    /// When `previous` was last replaced.
    rotated_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Bucket {
    tokens: f64,
    updated_at: Instant,
}

impl EventLimits {
    pub fn read(configuration: &Configuration) -> std::result::Result<EventLimits, ConfigError> {
        let error = |problem: &str| configuration.error(NAME, problem);
        let limits = configuration.decode::<Limits>(NAME, KIND)?.map(|found| found.limits).unwrap_or_default();
        if limits.is_empty() {
            return Err(error("limits: must not be empty"));
        }
        if limits.iter().any(|limit| limit.qps == 0 || limit.burst == 0) {
            return Err(error("limits: qps and burst must be positive"));
        }
        Ok(EventLimits(limits.into_iter().map(|limit| (limit, Mutex::default())).collect()))
    }

    /// Takes a token for the event under every limit. Fails with 429 if any bucket is empty.
    fn take(&self, admission: &Admission<'_>, event: &Value) -> Result<()> {
        let now = Instant::now();
        let mut reached = Vec::new();
        for (limit, buckets) in &self.0 {
            let key = match limit.scope {
                Scope::Server => String::new(),
                Scope::Namespace => admission.request.namespace().to_owned(),
                Scope::User => admission.request.user.name.clone(),
                Scope::SourceAndObject => source_and_object(event),
            };
            if !buckets.lock().take(&key, limit, now) {
                reached.push(format!("limit reached on type {:?} for key {key}", limit.scope));
            }
        }
        match reached.as_slice() {
            [] => Ok(()),
            reached => Err(ApiError::new(429, "TooManyRequests", format!("Too many requests: {}", aggregate(reached)))),
        }
    }
}

impl Buckets {
    /// Refills the bucket of `key` and takes a token. Returns `false` if the bucket is empty.
    fn take(&mut self, key: &str, limit: &Limit, now: Instant) -> bool {
        let capacity = f64::from(limit.burst);
        let bucket = self.current.get(key).or_else(|| self.previous.get(key)).copied();
        let mut tokens = bucket.map_or(capacity, |bucket| {
            let elapsed = now.saturating_duration_since(bucket.updated_at).as_secs_f64();
            (bucket.tokens + elapsed * f64::from(limit.qps)).min(capacity)
        });
        let taken = tokens >= 1.0;
        if taken {
            tokens -= 1.0;
        }

        let cache_size = if limit.cache_size == 0 { DEFAULT_CACHE_SIZE } else { limit.cache_size };
        let is_full = self.current.len() >= cache_size && !self.current.contains_key(key);
        let refill_seconds = capacity / f64::from(limit.qps);
        let has_previous_refilled =
            self.rotated_at.is_none_or(|at| now.saturating_duration_since(at).as_secs_f64() >= refill_seconds);
        if is_full || has_previous_refilled {
            self.rotated_at = Some(now);
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key.to_owned(), Bucket { tokens, updated_at: now });
        taken
    }
}

/// The bucket key of an event under [`Scope::SourceAndObject`].
fn source_and_object(event: &Value) -> String {
    let source = ["component", "host"].map(|field| event.text_at(&["source", field]));
    let object = ["kind", "namespace", "name", "uid", "apiVersion"];
    let object = object.map(|field| event.text_at(&["involvedObject", field]));
    [source.concat(), object.concat()].concat()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn token_bucket_refills_at_rate() {
        let limit = Limit { scope: Scope::Namespace, qps: 2, burst: 3, cache_size: 2 };
        let mut buckets = Buckets::default();
        let start = Instant::now();
        let mut take = |key: &str, seconds: f64| buckets.take(key, &limit, start + Duration::from_secs_f64(seconds));
        assert_eq!([0; 4].map(|_| take("a", 0.0)), [true, true, true, false]);
        assert_eq!([take("a", 0.4), take("a", 0.6), take("a", 0.6)], [false, true, false]);
        assert!(take("b", 0.6) && take("c", 0.6));
        // The bucket is still cached, although other keys were added.
        assert!(!take("a", 0.6));
    }

    #[test]
    fn refilled_buckets_are_dropped_and_a_busy_one_stays() {
        let limit = Limit { scope: Scope::User, qps: 1, burst: 5, cache_size: 0 };
        let mut buckets = Buckets::default();
        let start = Instant::now();
        let mut admitted = 0;
        for second in 0..=100 {
            let now = start + Duration::from_secs(second);
            assert!(buckets.take(&second.to_string(), &limit, now));
            admitted += (0..10).filter(|_| buckets.take("busy", &limit, now)).count();
            assert!(buckets.current.len() + buckets.previous.len() <= 12);
        }
        assert_eq!(admitted, 105);
    }
}
