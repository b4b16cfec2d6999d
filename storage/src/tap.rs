//! Passes every event of a store to one consumer. A cursor can't do that: a replica that catches up applies hours of
//! events together with their compactions. The store never waits for the consumer, and drops what doesn't fit.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::event::Event;
use crate::key::Revision;

/// The consumer is woken when this share of the queue is used.
const WAKING_SHARE: usize = 16;

/// All events between two revisions. Events are missing if one doesn't begin where the last one has ended.
#[derive(Debug)]
pub struct Applied {
    pub after: Revision,
    pub upto: Revision,
    pub events: Vec<Arc<Event>>,
}

/// A handle; clones share the queue.
#[derive(Debug, Clone)]
pub struct Tap(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    max_bytes: usize,
    queue: Mutex<Queue>,
    filling: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    applied: Vec<Applied>,
    bytes: usize,
    skipped: Revision,
}

impl Tap {
    pub fn new(max_bytes: usize) -> Tap {
        Tap(Arc::new(Shared { max_bytes, queue: Mutex::default(), filling: Notify::new() }))
    }

    /// Says that the consumer has the events up to a revision.
    pub fn skip_upto(&self, revision: Revision) {
        self.0.queue.lock().skipped = revision;
    }

    pub fn take(&self) -> Vec<Applied> {
        let mut queue = self.0.queue.lock();
        queue.bytes = 0;
        std::mem::take(&mut queue.applied)
    }

    /// The size of the waiting events.
    pub fn bytes(&self) -> usize {
        self.0.queue.lock().bytes
    }

    /// Waits until many events are waiting. The consumer takes a few at its own pace, which saves a wake-up for each.
    pub async fn filling(&self) {
        self.0.filling.notified().await;
    }

    /// `are_new` is false for the events of a state that was read from disk, which take no further memory.
    pub(crate) fn push<'a>(
        &self,
        after: Revision,
        upto: Revision,
        events: impl Iterator<Item = &'a Arc<Event>>,
        are_new: bool,
    ) {
        let queue = &mut *self.0.queue.lock();
        if upto <= queue.skipped.max(after) || queue.bytes >= self.0.max_bytes {
            return;
        }
        let mut last =
            queue.applied.pop_if(|last| last.upto == after).unwrap_or(Applied { after, upto, events: Vec::new() });
        for event in events.filter(|event| event.revision > queue.skipped) {
            let bytes = event.weight() + event.record.as_ref().map_or(0, |record| record.weight());
            queue.bytes += if are_new { bytes as usize } else { 0 };
            last.events.push(event.clone());
        }
        queue.applied.push(Applied { upto, ..last });
        if queue.bytes >= self.0.max_bytes / WAKING_SHARE {
            self.0.filling.notify_one();
        }
    }
}
