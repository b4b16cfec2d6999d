//! What this replica has learned from its calls to webhooks and aggregated API servers: which calls keep failing, and when the
//! servers' certificates expire. The cluster status reports both. Nothing here affects a call.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kontiki_api::time::Time;
use kontiki_pki::x509::Certificate;
use kontiki_storage::{Revision, Store};
use parking_lot::Mutex;

/// The limit for failing webhooks, and separately for certificates. A new entry replaces the least recently updated one.
pub const MAX_ENTRIES: usize = 256;
/// How long a failure is remembered. Controllers retry a rejected write at least every 1,000 s.
const FAILURE_RETENTION: Duration = Duration::from_secs(20 * 60);
const MAX_MESSAGE_CHARS: usize = 400;

static CERTIFICATES: Mutex<BTreeMap<String, ServingCertificate>> = Mutex::new(BTreeMap::new());

/// The dates of the certificate that a server presented most recently, in Unix seconds.
#[derive(Debug, Clone, Copy)]
pub struct ServingCertificate {
    pub not_before: i64,
    pub not_after: i64,
    pub seen_at: i64,
}

pub(crate) fn record_certificate(host_and_port: String, der: &[u8]) {
    let Ok(Certificate { not_before, not_after, .. }) = Certificate::parse(der) else { return };
    let mut certificates = CERTIFICATES.lock();
    certificates.insert(host_and_port, ServingCertificate { not_before, not_after, seen_at: Time::now().seconds });
    evict_oldest(&mut certificates, |certificate| certificate.seen_at);
}

/// The servers' certificates, by `host:port`.
pub fn certificates() -> BTreeMap<String, ServingCertificate> {
    CERTIFICATES.lock().clone()
}

/// Consecutive failed calls to one webhook.
#[derive(Debug, Clone)]
pub struct FailureStreak {
    pub began: Instant,
    pub last_failed: Instant,
    /// The store's revision at the last failure. A later change to the webhook may have repaired it.
    pub revision: Revision,
    pub message: String,
    pub timed_out: bool,
}

/// The webhooks whose last call failed.
pub struct FailingWebhooks {
    store: Store,
    streaks: Mutex<BTreeMap<String, FailureStreak>>,
}

/// The key of an admission webhook in [`FailingWebhooks`]. `kind` is the kind of its configuration.
pub fn admission_key(kind: &str, configuration: &str, webhook: &str) -> String {
    format!("{kind}/{configuration}/{webhook}")
}

/// The key of a conversion webhook in [`FailingWebhooks`].
pub fn conversion_key(kind: &str, group: &str) -> String {
    format!("{kind}.{group}")
}

impl FailingWebhooks {
    pub(crate) fn new(store: Store) -> FailingWebhooks {
        FailingWebhooks { store, streaks: Mutex::default() }
    }

    /// Records a valid response, which may be a denial.
    pub fn record_response(&self, key: &str) {
        self.streaks.lock().remove(key);
    }

    pub fn record_failure(&self, key: &str, message: &str, timed_out: bool) {
        let now = Instant::now();
        let revision = self.store.view().revision();
        let message = message.chars().take(MAX_MESSAGE_CHARS).collect();

        let mut streaks = self.streaks.lock();
        let ongoing = streaks.get(key).filter(|streak| streak.last_failed.elapsed() < FAILURE_RETENTION);
        let began = ongoing.map_or(now, |streak| streak.began);
        streaks.insert(key.to_owned(), FailureStreak { began, last_failed: now, revision, message, timed_out });
        evict_oldest(&mut streaks, |streak| streak.last_failed);
    }

    /// The recent streaks, by key.
    pub fn streaks(&self) -> BTreeMap<String, FailureStreak> {
        let mut streaks = self.streaks.lock();
        streaks.retain(|_, streak| streak.last_failed.elapsed() < FAILURE_RETENTION);
        streaks.clone()
    }
}

/// Removes one entry if there are more than [`MAX_ENTRIES`].
fn evict_oldest<V, T: Ord>(entries: &mut BTreeMap<String, V>, updated_at: impl Fn(&V) -> T) {
    if entries.len() > MAX_ENTRIES
        && let Some(oldest) = entries.iter().min_by_key(|(_, value)| updated_at(value)).map(|(key, _)| key.clone())
    {
        entries.remove(&oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streaks_are_bounded_and_end_with_a_response() {
        let (_dir, store) = kontiki_base::fixtures::open();
        let failing = FailingWebhooks::new(store);
        for index in 0..2 * MAX_ENTRIES {
            failing.record_failure(&index.to_string(), "refused", false);
        }
        failing.record_failure("latest", &"x".repeat(10_000), false);
        assert_eq!(failing.streaks().len(), MAX_ENTRIES);
        assert_eq!(failing.streaks()["latest"].message.len(), MAX_MESSAGE_CHARS);

        failing.record_response("latest");
        assert!(!failing.streaks().contains_key("latest"));
    }
}
