//! The data of `kontiki usage`: object counts and sizes, and recent write rates by resource, namespace and user.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};

use kontiki_storage::{KeptEvent, Key, Origin, View};

use crate::change::Place;

const MINUTE: u64 = 60_000_000;
/// Rates are averages over this many minutes, with the current one.
const WINDOW_MINUTES: u64 = 5;
/// The memory of a [`Counts`] entry without its name.
const ENTRY_BYTES: usize = 80;
/// Each [`Counts`] may take 1/N of the memory of one history query, which follows the memory limit.
const COUNTS_DIVISOR: usize = 512;
const MAX_COUNTS_BYTES: usize = 1 << 20;
/// The name for the resources, namespaces or users that don't fit.
const OTHERS: &str = "(others)";
const MAX_LARGEST_OBJECTS: usize = 20;

#[derive(Debug, Default)]
pub struct Usage {
    /// The time over which the rates are averages.
    pub minutes: f64,
    pub resources: BTreeMap<String, Row>,
    pub namespaces: BTreeMap<String, Row>,
    /// Has only rates, because the store doesn't record who owns an object.
    pub users: BTreeMap<String, Row>,
    /// The largest objects and their sizes in bytes, in descending order.
    pub largest: Vec<(Key, usize)>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct Row {
    pub objects: u64,
    pub bytes: u64,
    pub writes_per_minute: f64,
    pub bytes_per_minute: f64,
}

/// The number and size of writes by name.
#[derive(Default)]
struct Counts {
    by_name: HashMap<String, WriteCount>,
    memory_bytes: usize,
}

struct WriteCount {
    writes: u64,
    bytes: u64,
}

/// The writes of one minute.
#[derive(Default)]
struct MinuteCounts {
    by_resource: Counts,
    by_namespace: Counts,
    by_user: Counts,
}

fn count_write(counts: &mut Counts, name: &str, bytes: u64, max_memory_bytes: usize) {
    let has_room = counts.memory_bytes < max_memory_bytes;
    let name = if has_room || counts.by_name.contains_key(name) { name } else { OTHERS };
    match counts.by_name.get_mut(name) {
        Some(count) => {
            count.writes += 1;
            count.bytes += bytes;
        }
        None => {
            counts.memory_bytes += ENTRY_BYTES + name.len();
            counts.by_name.insert(name.to_owned(), WriteCount { writes: 1, bytes });
        }
    }
}

/// Adds one minute's counts to rates that are averaged over `minutes`.
fn add_rates(rows: &mut BTreeMap<String, Row>, counts: &Counts, minutes: f64) {
    // Cluster-scoped objects have no namespace.
    for (name, WriteCount { writes, bytes }) in counts.by_name.iter().filter(|(name, _)| !name.is_empty()) {
        let row = rows.entry(name.clone()).or_default();
        row.writes_per_minute += *writes as f64 / minutes;
        row.bytes_per_minute += *bytes as f64 / minutes;
    }
}

/// The writes of the last minutes.
pub(crate) struct Writes {
    started: u64,
    /// The memory limit of each [`Counts`].
    max_counts_bytes: usize,
    /// By minutes since the Unix epoch.
    minutes: BTreeMap<u64, MinuteCounts>,
}

impl Writes {
    pub(crate) fn new(started: u64, max_query_bytes: usize) -> Writes {
        let max_counts_bytes = (max_query_bytes / COUNTS_DIVISOR).min(MAX_COUNTS_BYTES);
        Writes { started, max_counts_bytes, minutes: BTreeMap::new() }
    }

    /// The start of the period over which rates are averaged, in Unix microseconds.
    fn window_start(&self, now: u64) -> u64 {
        self.started.min(now).max((now / MINUTE).saturating_sub(WINDOW_MINUTES - 1) * MINUTE)
    }

    pub(crate) fn count(&mut self, event: &KeptEvent, now: u64) {
        let place = Place::of(&event.key);
        let window_start = self.window_start(now);
        // A replica that catches up applies old writes.
        let Some(origin) = event.origin.as_ref().filter(|origin| origin.time >= window_start && place.is_object())
        else {
            return;
        };
        let bytes = event.record.as_ref().map_or(0, |record| record.length() as u64);
        let minute = self.minutes.entry(origin.time.min(now) / MINUTE).or_default();
        let (user, _impersonator) = Origin::split_users(&origin.user);
        count_write(&mut minute.by_resource, place.resource, bytes, self.max_counts_bytes);
        count_write(&mut minute.by_namespace, place.namespace, bytes, self.max_counts_bytes);
        count_write(&mut minute.by_user, user, bytes, self.max_counts_bytes);

        if self.minutes.len() as u64 > WINDOW_MINUTES {
            self.minutes.retain(|minute, _| (window_start / MINUTE..=now / MINUTE).contains(minute));
        }
    }

    pub(crate) fn rates(&self, now: u64) -> Usage {
        let window_start = self.window_start(now);
        let mut usage = Usage { minutes: (now - window_start).max(1) as f64 / MINUTE as f64, ..Usage::default() };
        for (_, minute) in self.minutes.range(window_start / MINUTE..=now / MINUTE) {
            add_rates(&mut usage.resources, &minute.by_resource, usage.minutes);
            add_rates(&mut usage.namespaces, &minute.by_namespace, usage.minutes);
            add_rates(&mut usage.users, &minute.by_user, usage.minutes);
        }
        usage
    }
}

impl Usage {
    pub(crate) fn with_sizes(mut self, view: &View) -> Usage {
        let mut largest = BinaryHeap::new();
        for record in view.scan("").filter(|record| Place::of(record.key()).is_object()) {
            let place = Place::of(record.key());
            let bytes = record.length();
            let named = [(&mut self.resources, place.resource), (&mut self.namespaces, place.namespace)];
            for (rows, name) in named.into_iter().filter(|(_, name)| !name.is_empty()) {
                let row = rows.entry(name.to_owned()).or_default();
                row.objects += 1;
                row.bytes += bytes as u64;
            }
            largest.push((Reverse(bytes), record.key()));
            if largest.len() > MAX_LARGEST_OBJECTS {
                largest.pop();
            }
        }
        self.largest =
            largest.into_sorted_vec().into_iter().map(|(Reverse(bytes), key)| (key.clone(), bytes)).collect();
        self
    }
}
