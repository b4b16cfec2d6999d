//! Metrics that every request updates. Series are looked up by their labels without locks or allocations.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use hashbrown::{DefaultHashBuilder, HashTable};
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec};
use tokio::time::Instant;

use crate::request::{Query, RequestInfo, Verb};

/// The common labels of all request metrics.
#[derive(Clone, Copy)]
pub struct Labels<'a> {
    /// In the order of [`super::WHERE`].
    pub place: [&'a str; 7],
    pub dry_run: &'a str,
}

impl<'a> Labels<'a> {
    /// `known` is false for paths that don't exist. Their labels are omitted to limit the number of series.
    pub fn of(info: &'a RequestInfo, verb: &'a str, query: &Query, known: bool) -> Labels<'a> {
        let place = match (info.is_resource && known, known) {
            (true, _) => {
                ["apiserver", &*info.group, &info.resource, scope(info), &info.subresource, verb, &info.version]
            }
            (false, true) => ["", "", "", "", info.path.trim_end_matches('/'), verb, ""],
            (false, false) => ["", "", "", "", "", verb, ""],
        };
        let dry_run = if query.get("dryRun").is_some_and(|dry| dry == "All") { "All" } else { "" };
        Labels { place, dry_run }
    }
}

/// The `scope` label: a single object, a namespace or the cluster.
pub fn scope(info: &RequestInfo) -> &'static str {
    match (&*info.name, &*info.namespace, info.verb) {
        ("", _, Verb::Create) => "resource",
        ("", "", _) => "cluster",
        ("", ..) => "namespace",
        _ => "resource",
    }
}

/// The `verb` label, which is usually the HTTP method.
pub fn verb(info: &RequestInfo, headers: &HeaderMap) -> &'static str {
    let connects = || matches!(&*info.subresource, "attach" | "exec" | "log" | "portforward" | "proxy");
    let applies = || headers.get(CONTENT_TYPE).is_some_and(|value| value == "application/apply-patch+yaml");
    match info.verb {
        Verb::Watch => "WATCH",
        _ if info.is_resource && connects() => "CONNECT",
        Verb::Get => "GET",
        Verb::List => "LIST",
        Verb::Create => "POST",
        Verb::Update => "PUT",
        Verb::Patch if applies() => "APPLY",
        Verb::Patch => "PATCH",
        Verb::Delete | Verb::DeleteCollection => "DELETE",
        Verb::Other => match &*info.verb_name {
            "get" | "head" => "GET",
            "post" => "POST",
            "put" => "PUT",
            "patch" => "PATCH",
            "delete" => "DELETE",
            _ => "other",
        },
    }
}

/// Metrics of answered requests.
pub(super) struct Requests {
    counters: IntCounterVec,
    durations: HistogramVec,
    sli_durations: HistogramVec,
    sizes: HistogramVec,
    series: Cache<Series>,
}

/// The metrics of requests with the same labels.
struct Series {
    durations: Histogram,
    /// `None` for dry runs.
    sli_durations: Option<Histogram>,
    /// Only for reads.
    sizes: Option<Histogram>,
    /// One counter for each of [`CODES`].
    counters: [OnceLock<IntCounter>; CODES.len()],
}

/// Frequent status codes. Others need a slower lookup.
const CODES: [u16; 20] =
    [200, 201, 404, 409, 403, 204, 202, 304, 301, 400, 401, 405, 406, 410, 413, 415, 422, 429, 500, 503];

impl Requests {
    pub(super) fn new(
        counters: IntCounterVec,
        durations: HistogramVec,
        sli_durations: HistogramVec,
        sizes: HistogramVec,
    ) -> Requests {
        Requests { counters, durations, sli_durations, sizes, series: Cache::default() }
    }

    pub(super) fn count(&self, labels: &Labels<'_>, code: u16, started: Instant, elsewhere: Duration) -> Sending {
        let [component, group, resource, scope, subresource, verb, version] = labels.place;
        let dry = [component, group, resource, scope, subresource, verb, version, labels.dry_run];
        let series = self.series.get(&dry, || Series {
            durations: self.durations.with_label_values(&dry),
            sli_durations: labels.dry_run.is_empty().then(|| self.sli_durations.with_label_values(&labels.place)),
            sizes: matches!(verb, "GET" | "LIST").then(|| self.sizes.with_label_values(&labels.place)),
            counters: Default::default(),
        });
        let counter = || {
            let mut digits = itoa::Buffer::new();
            let [component, group, resource, scope, subresource, verb, version, dry_run] = dry;
            let code = digits.format(code);
            let coded = [component, group, resource, scope, subresource, verb, version, dry_run, code];
            self.counters.with_label_values(&coded)
        };
        match CODES.iter().position(|known| *known == code) {
            Some(at) => series.counters[at].get_or_init(counter).inc(),
            None => counter().inc(),
        }
        Sending { series, started, elsewhere, bytes: 0 }
    }
}

/// A response that is being sent. Its duration and size are recorded on drop, because a large list is encoded while the
/// client reads it.
pub struct Sending {
    series: Arc<Entry<Series>>,
    started: Instant,
    /// The part of the time in webhooks and queues.
    elsewhere: Duration,
    bytes: usize,
}

impl Sending {
    /// Adds a part of the body.
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        let took = self.started.elapsed();
        self.series.durations.observe(took.as_secs_f64());
        if let Some(durations) = &self.series.sli_durations {
            durations.observe(took.saturating_sub(self.elsewhere).as_secs_f64());
        }
        if let Some(sizes) = &self.series.sizes {
            sizes.observe(self.bytes as f64);
        }
    }
}

/// A map from labels to values that is read without locks or copies. Inserts are rare, and their number is bounded.
pub(super) struct Cache<T> {
    entries: ArcSwap<HashTable<Arc<Entry<T>>>>,
    hasher: DefaultHashBuilder,
}

pub(super) struct Entry<T> {
    labels: Box<[Box<str>]>,
    value: T,
}

impl<T> std::ops::Deref for Entry<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Default for Cache<T> {
    fn default() -> Cache<T> {
        Cache { entries: ArcSwap::from_pointee(HashTable::new()), hasher: DefaultHashBuilder::default() }
    }
}

impl<T> Cache<T> {
    pub(super) fn get(&self, labels: &[&str], make: impl FnOnce() -> T) -> Arc<Entry<T>> {
        let hash = self.hash(labels.iter().copied());
        let same = |entry: &Arc<Entry<T>>| entry.labels.iter().map(|label| &**label).eq(labels.iter().copied());
        if let Some(entry) = self.entries.load().find(hash, same) {
            return entry.clone();
        }
        let labels = labels.iter().map(|label| Box::from(*label)).collect();
        let entry = Arc::new(Entry { labels, value: make() });
        self.entries.rcu(|entries| {
            let mut entries = HashTable::clone(entries);
            // A concurrent insert has created another handle of the same metric. Both are equivalent.
            if entries.find(hash, same).is_none() {
                let hash_of = |entry: &Arc<Entry<T>>| self.hash(entry.labels.iter().map(|label| &**label));
                entries.insert_unique(hash, entry.clone(), hash_of);
            }
            entries
        });
        entry
    }

    fn hash<'l>(&self, labels: impl Iterator<Item = &'l str>) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        labels.for_each(|label| label.hash(&mut hasher));
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_looked_up_by_all_labels() {
        let cache: Cache<u32> = Cache::default();
        for round in 0..2 {
            for n in 0..100 {
                let text = (n / 10).to_string();
                let entry = cache.get(&[&text, &(n % 10).to_string()], || if round == 0 { n } else { 1000 });
                assert_eq!(**entry, n);
            }
        }
        assert_eq!(cache.entries.load().len(), 100);
    }

    #[test]
    fn verb_label_depends_on_method_and_headers() {
        let verb_of = |method: http::Method, uri: &str, content_type: &'static str| {
            let (path, query) = uri.split_once('?').map_or((uri, None), |(path, query)| (path, Some(query)));
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, http::HeaderValue::from_static(content_type))]);
            verb(&RequestInfo::read(&method, path, &Query::read(query)), &headers)
        };
        let pod = "/api/v1/namespaces/x/pods/p";
        assert_eq!(verb_of(http::Method::PATCH, pod, "application/apply-patch+yaml"), "APPLY");
        assert_eq!(verb_of(http::Method::PATCH, pod, "application/merge-patch+json"), "PATCH");
        assert_eq!(verb_of(http::Method::GET, &format!("{pod}/exec"), ""), "CONNECT");
        assert_eq!(verb_of(http::Method::POST, "/api/v1/nodes/n/proxy/x", ""), "CONNECT");
        assert_eq!(verb_of(http::Method::GET, &format!("{pod}/log"), ""), "CONNECT");
        assert_eq!(verb_of(http::Method::GET, "/api/v1/pods?watch=1", ""), "WATCH");
        assert_eq!(verb_of(http::Method::DELETE, "/api/v1/namespaces/x/pods", ""), "DELETE");
        assert_eq!(verb_of(http::Method::HEAD, "/livez", ""), "GET");
        assert_eq!(verb_of(http::Method::OPTIONS, "/livez", ""), "other");
    }
}
