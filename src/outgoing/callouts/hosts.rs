//! Counts webhook calls by host, and removes a host's series once no webhook refers to the host.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock, Weak};

use http::Uri;
use kontiki_base::metrics::{counters, series};
use parking_lot::Mutex;
use prometheus::IntCounterVec;
use serde_json::Value;

use super::{WebhookAddress, WebhookResponse, urls};

const METRIC: &str = "rest_client_requests_total";

static REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Calls of webhooks, by the status code of their last response. The code is <error> if there was none.";
    counters(METRIC, help, &["code", "method", "host"])
});
kontiki_base::catalog_metrics!(REQUESTS);

/// The URLs of all [`Webhook`](super::Webhook) values.
static URLS: Mutex<Vec<Weak<str>>> = Mutex::new(Vec::new());

/// Keeps the series of a URL's host until the URL is dropped.
pub(super) fn track(url: Arc<str>) -> Arc<str> {
    let mut tracked = URLS.lock();
    tracked.retain(|other| other.strong_count() > 0);
    tracked.push(Arc::downgrade(&url));
    url
}

/// Counts a call. `url` is the configured URL, so that redirects add no label values.
pub(super) fn count_call(url: &str, response: Option<&WebhookResponse>) {
    let code = response.map_or_else(|| "<error>".to_owned(), |response| response.status.to_string());
    REQUESTS.with_label_values(&[code.as_str(), "POST", &host_of(url)]).inc();
}

/// Removes the series of hosts without a webhook. A conversion webhook has a [`Webhook`](super::Webhook) only during a call, so
/// the caller passes the `clientConfig` of each.
pub fn sweep_series<'c>(conversion_webhooks: impl Iterator<Item = &'c Value>) {
    let addresses = conversion_webhooks.flat_map(WebhookAddress::from_client_config);
    let mut hosts: HashSet<String> = addresses.map(|address| host_of(&urls::for_client_config(&address.url))).collect();

    // The lock is held during the removal, so that a new webhook doesn't lose its first counts.
    let tracked = URLS.lock();
    hosts.extend(tracked.iter().filter_map(Weak::upgrade).map(|url| host_of(&url)));
    series::retain(METRIC, ["host"], |[host]| hosts.contains(host));
}

/// The value of the label `host`.
fn host_of(url: &str) -> String {
    let uri = url.parse::<Uri>().ok();
    let authority = uri.as_ref().and_then(Uri::authority).map_or("none", |authority| authority.as_str());
    // A kubeconfig's URL may have a password.
    authority.rsplit_once('@').map_or(authority, |(_, host)| host).to_owned()
}
