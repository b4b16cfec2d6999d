//! Events, their retained history, and cursors.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use imbl::Vector;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::command::Origin;
use crate::kept::Kept;
use crate::key::{Key, Revision};
use crate::record::{Derived, Record};

/// The number of events that a cursor fetches at once. An idle cursor retains no other events in memory.
const FETCH_EVENTS: usize = 32;
/// The assumed size of an event in bytes, without its superseded record.
const EVENT_BYTES: u64 = 256;
/// The size of the events that are held open, unless the newest alone is larger.
const RECENT_BYTES: u64 = 2 << 20;

/// A change of one key.
#[derive(Debug)]
pub struct Event {
    pub revision: Revision,
    pub key: Key,
    /// None if the key was deleted.
    pub record: Option<Arc<Record>>,
    /// None if the key was created.
    pub previous: Option<Arc<Record>>,
    kept: Arc<KeptEvent>,
}

impl Event {
    /// Shared by the events of one transaction. It is not stored, so events from the disk or a snapshot have none.
    pub fn origin(&self) -> Option<&Arc<Origin>> {
        self.kept.origin.as_ref()
    }

    /// A value that is derived once from this event and cached with it, such as its encoding.
    ///
    /// # Panics
    ///
    /// If two different types are derived from one event.
    pub fn derived<T: Send + Sync + 'static>(&self, make: impl FnOnce(&Event) -> T) -> &T {
        self.kept.derived.get(|| make(self))
    }
}

/// An [`Event`] as the history stores it, with records that may be delta-compressed.
#[derive(Debug)]
pub struct KeptEvent {
    pub revision: Revision,
    pub key: Key,
    pub record: Option<Kept>,
    pub previous: Option<Kept>,
    pub origin: Option<Arc<Origin>>,
    /// The memory that only the history needs for `previous`. It differs between replicas.
    superseded_bytes: u64,
    derived: Derived,
    opened: Mutex<Weak<Event>>,
}

impl KeptEvent {
    pub(crate) fn new(
        revision: Revision,
        key: Key,
        record: Option<Kept>,
        previous: Option<Kept>,
        origin: Option<Arc<Origin>>,
        superseded_bytes: u64,
    ) -> Arc<KeptEvent> {
        Arc::new(KeptEvent {
            revision,
            key,
            record,
            previous,
            origin,
            superseded_bytes,
            derived: Derived::default(),
            opened: Mutex::default(),
        })
    }

    /// Decompresses the event. Concurrent readers share the result.
    pub fn open(self: &Arc<Self>) -> Arc<Event> {
        let mut opened = self.opened.lock();
        opened.upgrade().unwrap_or_else(|| {
            let [record, previous] = [&self.record, &self.previous].map(|kept| kept.as_ref().map(Kept::open));
            let event = Arc::new(Event {
                revision: self.revision,
                key: self.key.clone(),
                record,
                previous,
                kept: self.clone(),
            });
            *opened = Arc::downgrade(&event);
            event
        })
    }

    /// The size of the decompressed event, with the old and the new value.
    pub(crate) fn opened_weight(&self) -> u64 {
        self.weight() + self.record.as_ref().map_or(0, Kept::weight)
    }

    /// The memory that this replica frees when it drops the event.
    pub(crate) fn memory_bytes(&self) -> u64 {
        EVENT_BYTES + self.superseded_bytes
    }

    /// The size that counts for the history's bound. It must be the same on all replicas and after a restart.
    pub(crate) fn weight(&self) -> u64 {
        EVENT_BYTES + self.previous.as_ref().map_or(0, |record| record.weight())
    }
}

/// Keeps the newest events decompressed. Otherwise each of a thousand watches would decompress them again.
#[derive(Default)]
pub(crate) struct Recent {
    events: VecDeque<Arc<Event>>,
    pub(crate) bytes: u64,
}

impl Recent {
    pub(crate) fn add(&mut self, event: &Arc<KeptEvent>) {
        self.bytes += event.opened_weight();
        while self.bytes > RECENT_BYTES
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.kept.opened_weight();
        }
        self.events.push_back(event.open());
    }
}

/// The requested revision is no longer retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("revision {requested} has been compacted; the oldest retained is {compacted}")]
pub struct Compacted {
    pub requested: Revision,
    pub compacted: Revision,
}

/// The retained events of a table, or of all tables, ordered by revision.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventLog {
    pub(crate) events: Vector<Arc<KeptEvent>>,
    /// The revision of the newest event that was trimmed.
    pub(crate) trimmed: Revision,
}

impl EventLog {
    /// An empty log whose events up to and including `trimmed` are gone.
    pub(crate) fn missing_before(trimmed: Revision) -> EventLog {
        EventLog { events: Vector::new(), trimmed }
    }

    /// The index of the first event after `revision`. Searches from the end, because most callers need recent events.
    pub(crate) fn first_after(&self, revision: Revision) -> usize {
        let after = |index: usize| self.events.get(index).is_some_and(|event| event.revision > revision);
        let len = self.events.len();
        let mut step = 1;
        let mut high = len;
        while step <= len && after(len - step) {
            high = len - step;
            step *= 2;
        }
        let mut low = len.saturating_sub(step);
        while low < high {
            let middle = low + (high - low) / 2;
            if after(middle) { high = middle } else { low = middle + 1 }
        }
        high
    }

    /// The revision of the newest event, even if it was trimmed.
    pub(crate) fn last(&self) -> Revision {
        self.events.last().map_or(self.trimmed, |event| event.revision)
    }

    /// Drops all events up to and including `revision`.
    pub(crate) fn trim(&mut self, revision: Revision) {
        let keep = self.first_after(revision);
        if let Some(newest) = keep.checked_sub(1).and_then(|index| self.events.get(index)) {
            self.trimmed = newest.revision;
            self.events = self.events.skip(keep);
        }
    }
}

/// Publishes the history of a table to its cursors.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    history: ArcSwap<EventLog>,
    notify: Notify,
}

impl Feed {
    pub(crate) fn new(history: Arc<EventLog>) -> Feed {
        Feed { history: ArcSwap::new(history), notify: Notify::new() }
    }

    pub(crate) fn publish(&self, history: Arc<EventLog>) {
        let previous = self.history.swap(history.clone());
        // A compaction publishes all tables, and must not wake the readers of those that it left alone.
        if previous.last() != history.last() || previous.trimmed != history.trimmed {
            self.notify.notify_waiters();
        }
    }
}

/// Notifies about new events of a table.
#[derive(Debug)]
pub struct News(Arc<Feed>);

impl News {
    pub(crate) fn new(feed: Arc<Feed>) -> News {
        News(feed)
    }

    /// Resolves when events are published after this call, even if it is polled later.
    pub fn next(&self) -> Notified<'_> {
        self.0.notify.notified()
    }
}

/// A position in the events of a table or of all tables. Reading takes no lock.
#[derive(Debug)]
pub struct Cursor {
    feed: Arc<Feed>,
    /// Fetched events. They always consist of whole revisions.
    fetched: VecDeque<Arc<KeptEvent>>,
    fetched_to: Revision,
    position: Revision,
}

impl Cursor {
    pub(crate) fn new(feed: Arc<Feed>, after: Revision) -> Cursor {
        Cursor { feed, fetched: VecDeque::new(), fetched_to: after, position: after }
    }

    /// The revision of the last returned event, or the initial revision.
    pub fn position(&self) -> Revision {
        self.position
    }

    /// Returns the next event if there is one. Fails if an event was compacted before it was read.
    pub fn try_next(&mut self) -> Result<Option<Arc<Event>>, Compacted> {
        Ok(self.try_next_kept()?.map(|event| event.open()))
    }

    #[doc(hidden)]
    pub fn try_next_kept(&mut self) -> Result<Option<Arc<KeptEvent>>, Compacted> {
        if self.fetched.is_empty() {
            self.fetch()?;
        }
        let event = self.fetched.pop_front();
        if let Some(event) = &event {
            self.position = event.revision;
        }
        Ok(event)
    }

    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> Result<Arc<Event>, Compacted> {
        loop {
            if let Some(event) = self.try_next()? {
                return Ok(event);
            }
            let feed = self.feed.clone();
            let mut news = std::pin::pin!(feed.notify.notified());
            news.as_mut().enable();
            if let Some(event) = self.try_next()? {
                return Ok(event);
            }
            news.await;
        }
    }

    fn fetch(&mut self) -> Result<(), Compacted> {
        let history = self.feed.history.load();
        if self.fetched_to < history.trimmed {
            return Err(Compacted { requested: self.fetched_to, compacted: history.trimmed });
        }
        if history.last() <= self.fetched_to {
            return Ok(());
        }
        for index in history.first_after(self.fetched_to).. {
            match history.events.get(index) {
                Some(event) if self.fetched.len() < FETCH_EVENTS || event.revision == self.fetched_to => {
                    self.fetched_to = event.revision;
                    self.fetched.push_back(event.clone());
                }
                _ => break,
            }
        }
        Ok(())
    }
}
