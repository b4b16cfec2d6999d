//! The cache of encoded objects. The cache owns the entries and decides how long they live. Each record's [`Slot`] has
//! weak references to its own entries, so a lookup needs no global lock.
//!
//! The cache is a process-wide static, like the memory limit that determines its size. The released functions of
//! `versions` have no parameter through which a cache could be passed.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Instant;

use bytes::Bytes;
use kontiki_api::cache::{self, Managed, SWEEP_INTERVAL, Size, allocation_bytes, budgets};
use kontiki_api::discovery::Resource;
use kontiki_api::release::Release;
use kontiki_api::table::Row;
use kontiki_limits::{MemoryLimit, compute};
use parking_lot::Mutex;
use rand::Rng;

use super::has_converter;
use crate::metrics::METRICS;

/// Overhead of a cache entry, in bytes.
const ENTRY_BYTES: usize = 160;
/// With each new entry, this many random ones are evicted if their objects are gone.
const SWEPT_ENTRIES: usize = 3;

/// The kind of representation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// JSON that differs from the stored bytes, for example in its version.
    Json,
    /// The whole object in protobuf.
    Message,
    /// `PartialObjectMetadata` in protobuf.
    MetadataMessage,
    /// A table row.
    Row,
    /// The values of a custom resource's selectable fields.
    Fields,
}

impl Form {
    /// How many [`SWEEP_INTERVAL`]s an unused entry survives. Protobuf messages go first: they are cheap to encode,
    /// several times as large as the compact stored object, and rarely reused, because informers list once and all
    /// watches get an event at the same time.
    fn idle_intervals(self) -> u8 {
        match self {
            Form::Message | Form::MetadataMessage => 1,
            Form::Json | Form::Row | Form::Fields => 18,
        }
    }
}

pub(super) enum Content {
    Bytes(Bytes),
    Row(Row),
    Fields(Vec<String>),
}

/// A cached representation of an object for a resource. Each version of a CRD and each Kubernetes version has its own
/// resources, so old entries are no longer used after a change.
pub struct Derived {
    resource: Arc<Resource>,
    form: Form,
    content: Content,
    size: usize,
    /// The number of [`SWEEP_INTERVAL`]s since the entry was created or renewed by [`Slot::find`].
    idle: AtomicU8,
}

impl Derived {
    fn new(resource: &Arc<Resource>, form: Form, content: Content, size: usize) -> Arc<Derived> {
        Arc::new(Derived { resource: resource.clone(), form, content, size, idle: AtomicU8::new(0) })
    }

    /// The JSON or protobuf encoding. Empty for other forms.
    pub fn bytes(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        match &self.content {
            Content::Bytes(bytes) => bytes,
            _ => &NONE,
        }
    }

    pub(crate) fn row(&self) -> Option<&Row> {
        match &self.content {
            Content::Row(row) => Some(row),
            _ => None,
        }
    }

    /// The values of the selectable fields. Empty for other forms.
    pub fn fields(&self) -> &[String] {
        match &self.content {
            Content::Fields(fields) => fields,
            _ => &[],
        }
    }
}

/// The length of a protobuf message, and the Kubernetes version whose schema has encoded it. They share 32 bits, because
/// every record has two of these.
#[derive(Default)]
pub(super) struct MessageLength(AtomicU32);

impl MessageLength {
    /// Returns the length in this Kubernetes version, or 0 if it is unknown.
    pub fn get(&self, release: Release) -> usize {
        let packed = self.0.load(Relaxed) as usize;
        if packed % Release::ALL.len() == release.index() { packed / Release::ALL.len() } else { 0 }
    }

    pub fn set(&self, release: Release, length: usize) {
        let packed = length * Release::ALL.len() + release.index();
        self.0.store(u32::try_from(packed).unwrap_or(0), Relaxed);
    }
}

/// The cached representations of one object.
#[derive(Default)]
pub struct Slot {
    entries: Mutex<Vec<Weak<Derived>>>,
    whole_message_length: MessageLength,
    metadata_message_length: MessageLength,
}

impl Slot {
    /// The length of the object's protobuf message in this form. It survives the eviction of the message.
    pub(super) fn message_length(&self, form: Form) -> &MessageLength {
        if form == Form::MetadataMessage { &self.metadata_message_length } else { &self.whole_message_length }
    }

    pub(super) fn find(&self, resource: &Arc<Resource>, form: Form) -> Option<Arc<Derived>> {
        let entries = self.entries.lock();
        let mut alive = entries.iter().filter_map(Weak::upgrade);
        let found = alive.find(|entry| entry.form == form && Arc::ptr_eq(&entry.resource, resource))?;
        // We can't see a webhook's upgrade, so its results expire however often they are used.
        if !has_converter(resource) {
            found.idle.store(0, Relaxed);
        }
        Some(found)
    }

    fn add(&self, derived: &Arc<Derived>) {
        let mut entries = self.entries.lock();
        entries.retain(|entry| entry.strong_count() > 0);
        entries.reserve_exact(1);
        entries.push(Arc::downgrade(derived));
    }
}

static CACHE: LazyLock<Arc<SharedCache>> = LazyLock::new(|| {
    let shared = Arc::new(SharedCache(Mutex::new(Cache::new(MemoryLimit::NONE.encoded_objects()))));
    cache::register(budgets::ENCODED_OBJECTS, &shared);
    shared
});

/// Sets the size of the cache in bytes.
pub fn limit_cache(bytes: usize) {
    CACHE.0.lock().max_bytes = bytes;
}

/// Frees the expired entries of this cache and of all other caches in the process. Never returns.
pub async fn evict_idle() {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        compute::run(|| cache::sweep(Instant::now())).await;
    }
}

struct SharedCache(Mutex<Cache>);

impl SharedCache {
    /// Removes the entries that `take` chooses, and frees them after the lock is released.
    fn evict(&self, take: impl FnOnce(&mut Cache) -> Vec<Arc<Derived>>) {
        let mut cache = self.0.lock();
        let evicted = take(&mut cache);
        METRICS.derived_bytes.set(cache.bytes as i64);
        drop(cache);
        drop(evicted);
    }
}

impl Managed for SharedCache {
    fn size(&self) -> Size {
        let cache = self.0.lock();
        let fill_ratio = cache.bytes as f64 / cache.max_bytes.max(1) as f64;
        Size { entries: cache.entries.len(), bytes: cache.bytes as u64, fill_ratio }
    }

    fn sweep(&self, _now: Instant) {
        self.evict(Cache::take_idle);
    }

    fn shed(&self, _reserve_bytes: u64, _now: Instant) {
        self.evict(Cache::take_all);
    }
}

/// Owns the entries that the slots refer to.
struct Cache {
    entries: Vec<Arc<Derived>>,
    bytes: usize,
    max_bytes: usize,
}

impl Cache {
    fn new(max_bytes: usize) -> Cache {
        Cache { entries: Vec::new(), bytes: 0, max_bytes }
    }

    /// Ages all entries by one interval. Removes and returns those that have expired or whose objects are gone.
    fn take_idle(&mut self) -> Vec<Arc<Derived>> {
        let is_idle = |entry: &mut Arc<Derived>| {
            let idle_intervals = entry.idle.fetch_add(1, Relaxed);
            idle_intervals >= entry.form.idle_intervals() || Arc::weak_count(entry) == 0
        };
        let idle: Vec<_> = self.entries.extract_if(.., is_idle).collect();
        self.bytes -= idle.iter().map(|entry| entry.size).sum::<usize>();
        self.entries.shrink_to(2 * self.entries.len());
        idle
    }

    fn take_all(&mut self) -> Vec<Arc<Derived>> {
        self.bytes = 0;
        std::mem::take(&mut self.entries)
    }

    /// Adds an entry, and evicts random ones to make room.
    ///
    /// If the oldest entries were evicted, reading a table larger than the cache would always
    /// evict the entries needed next.
    fn add(&mut self, derived: Arc<Derived>) {
        let mut rng = rand::rng();
        for _ in 0..SWEPT_ENTRIES.min(self.entries.len()) {
            let index = rng.random_range(0..self.entries.len());
            // Only the slot of its object has a weak reference.
            if Arc::weak_count(&self.entries[index]) == 0 {
                self.bytes -= self.entries.swap_remove(index).size;
            }
        }

        self.bytes += derived.size;
        self.entries.push(derived);
        while self.bytes > self.max_bytes && !self.entries.is_empty() {
            let evicted = self.entries.swap_remove(rng.random_range(0..self.entries.len()));
            self.bytes -= evicted.size;
        }
    }
}

/// Adds a representation to the cache, if its object has a slot.
pub(super) fn insert(resource: &Arc<Resource>, slot: Option<&Slot>, form: Form, content: Content) -> Arc<Derived> {
    let size = match &content {
        Content::Bytes(bytes) => allocation_bytes(bytes.len()),
        Content::Row(row) => row.size(),
        Content::Fields(fields) => fields.iter().map(|field| field.len() + size_of::<String>()).sum(),
    };
    let derived = Derived::new(resource, form, content, size + ENTRY_BYTES);
    if let Some(slot) = slot {
        slot.add(&derived);
        let mut cache = CACHE.0.lock();
        cache.add(derived.clone());
        METRICS.derived_bytes.set(cache.bytes as i64);
    }
    derived
}

/// Whether an entry of this many bytes fits without evicting another.
pub(super) fn has_room(length: usize) -> bool {
    let cache = CACHE.0.lock();
    cache.bytes + allocation_bytes(length) + ENTRY_BYTES <= cache.max_bytes
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki_api::custom::Definition;
    use kontiki_api::discovery::custom_resources;
    use serde_json::json;

    use super::*;
    use crate::versions::tests::pods;

    /// Adds an entry of 300 bytes, unless the slot has one. Returns whether it had.
    fn hits(cache: &mut Cache, slot: &Slot, resource: &Arc<Resource>) -> bool {
        let is_hit = slot.find(resource, Form::Message).is_some();
        if !is_hit {
            let content = Content::Bytes(Bytes::new());
            let derived = Derived::new(resource, Form::Message, content, 300);
            slot.add(&derived);
            cache.add(derived);
        }
        is_hit
    }

    #[test]
    fn entries_of_dropped_objects_leave_the_cache() {
        let pods = pods();
        let mut cache = Cache::new(usize::MAX);
        assert!((0..100).all(|_| !hits(&mut cache, &Slot::default(), &pods)));
        assert_eq!(cache.bytes, 300);
        assert_eq!((cache.take_idle().len(), cache.bytes), (1, 0));
    }

    #[test]
    fn entries_that_are_not_used_for_an_interval_leave_the_cache() {
        let pods = pods();
        let mut cache = Cache::new(usize::MAX);
        let [used, idle] = [(); 2].map(|()| Slot::default());
        assert!(!hits(&mut cache, &used, &pods) && !hits(&mut cache, &idle, &pods));
        assert!(cache.take_idle().is_empty());
        assert!(hits(&mut cache, &used, &pods));
        assert_eq!((cache.take_idle().len(), cache.bytes), (1, 300));
        assert!(hits(&mut cache, &used, &pods) && !hits(&mut cache, &idle, &pods));
    }

    #[test]
    fn converted_objects_stay_for_minutes() {
        let mut cache = Cache::new(usize::MAX);
        let slot = Slot::default();
        let derived = Derived::new(&pods(), Form::Json, Content::Bytes(Bytes::new()), 300);
        slot.add(&derived);
        cache.add(derived);
        let intervals = (0..100).find(|_| !cache.take_idle().is_empty()).unwrap();
        assert_eq!(SWEEP_INTERVAL * intervals, Duration::from_secs(180));
    }

    #[test]
    fn results_of_webhooks_expire_although_they_are_used() {
        let resources = custom_resources(&Arc::new(Definition::compile(&json!({"spec": {
            "group": "g.io", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true}],
            "conversion": {"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"]}},
        }}))));
        let mut cache = Cache::new(usize::MAX);
        let slot = Slot::default();
        for is_hit in [false, true, false] {
            assert_eq!(hits(&mut cache, &slot, &resources[0]), is_hit);
            cache.take_idle();
        }
    }

    #[test]
    fn cache_size_is_limited() {
        let pods = pods();
        let slot = Slot::default();
        let mut cache = Cache::new(1000);
        for _ in 0..50 {
            let content = Content::Bytes(Bytes::new());
            let derived = Derived::new(&pods, Form::Json, content, 300);
            slot.add(&derived);
            cache.add(derived);
            assert!(cache.bytes <= 1000 && cache.bytes == cache.entries.len() * 300);
        }
        // Evicted entries also disappear from the slot.
        assert!(slot.entries.lock().len() <= 4);
    }
}
