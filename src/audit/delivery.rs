//! The queue between requests and a receiver of audit events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use super::file::LogFile;
use super::metrics::AUDITED;
use super::webhook::Receiver;
use crate::config::{AuditDelivery, AuditMode};

/// Maximum number of events that are written at once, if the mode doesn't limit it.
const MAX_WRITTEN_EVENTS: usize = 1000;
/// Maximum number of batches that are sent to a webhook at the same time.
const MAX_CONCURRENT_BATCHES: usize = 16;

/// An event on its way to a receiver.
pub struct Entry {
    pub text: Bytes,
    /// Told whether the event was written.
    written: Option<oneshot::Sender<bool>>,
    _room: OwnedSemaphorePermit,
}

/// The sending end of the queue.
#[derive(Clone)]
pub struct Queue {
    plugin: &'static str,
    mode: AuditMode,
    entries: mpsc::Sender<Entry>,
    room: Arc<Semaphore>,
    max_bytes: usize,
    runtime: Handle,
}

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The event is in the queue. Its order is then certain.
    Queued,
    Written,
}

impl Queue {
    /// Returns a queue and its receiving end. `max_bytes` limits the size of all events in it.
    pub fn new(plugin: &'static str, delivery: &AuditDelivery, max_bytes: usize) -> (Queue, mpsc::Receiver<Entry>) {
        let (entries, receiver) = mpsc::channel(delivery.buffer_events.max(1));
        let room = Arc::new(Semaphore::new(max_bytes));
        (Queue { plugin, mode: delivery.mode, entries, room, max_bytes, runtime: Handle::current() }, receiver)
    }

    fn bytes(&self, text: &Bytes) -> u32 {
        text.len().min(self.max_bytes) as u32
    }

    /// Sends an event. Returns false if the mode requires that the request fails, because the event is lost.
    pub async fn send(&self, text: Bytes, wait: Wait) -> bool {
        let is_strict = self.mode == AuditMode::BlockingStrict;
        if self.mode == AuditMode::Batch {
            self.send_unattended(text);
            return true;
        }
        let (written, outcome) = match wait == Wait::Written || is_strict {
            true => Some(oneshot::channel()).unzip(),
            false => (None, None),
        };
        let Ok(room) = self.room.clone().acquire_many_owned(self.bytes(&text)).await else { return !is_strict };
        if self.entries.send(Entry { text, written, _room: room }).await.is_err() {
            AUDITED.lost(self.plugin, 1);
            return !is_strict;
        }
        match outcome {
            Some(outcome) => outcome.await.unwrap_or(false) || !is_strict,
            None => true,
        }
    }

    /// Sends an event that no request waits for, such as the last one of a watch. If the queue is full, the event is lost
    /// in batch mode, and waits in the others.
    pub fn send_unattended(&self, text: Bytes) {
        let Err(text) = self.try_send(text) else { return };
        if self.mode == AuditMode::Batch {
            return AUDITED.lost("buffered", 1);
        }
        let queue = self.clone();
        self.runtime.spawn(async move { queue.send(text, Wait::Queued).await });
    }

    /// Returns the event if the queue is full.
    fn try_send(&self, text: Bytes) -> Result<(), Bytes> {
        match self.room.clone().try_acquire_many_owned(self.bytes(&text)) {
            Ok(room) => {
                let sent = self.entries.try_send(Entry { text, written: None, _room: room });
                sent.map_err(|error| error.into_inner().text)
            }
            Err(_) => Err(text),
        }
    }
}

/// The place that events are written to.
pub enum Backend {
    Log(Box<LogFile>),
    Webhook(Box<Receiver>),
}

/// Delivers events until `stopping` is cancelled and the queue is empty.
pub async fn deliver(
    mut entries: mpsc::Receiver<Entry>,
    delivery: AuditDelivery,
    mut target: Backend,
    stopping: CancellationToken,
) {
    let is_batch = delivery.mode == AuditMode::Batch;
    let (full, most) = match &target {
        // A larger batch costs the file nothing.
        Backend::Log(_) if is_batch => (delivery.max_batch_events, delivery.max_batch_events.max(MAX_WRITTEN_EVENTS)),
        Backend::Webhook(_) if is_batch => (delivery.max_batch_events, delivery.max_batch_events),
        _ => (1, MAX_WRITTEN_EVENTS),
    };
    let mut throttle = delivery.throttle.filter(|_| is_batch).map(|(rate, burst)| Throttle::new(rate, burst));
    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_BATCHES));
    let mut was_lost = false;
    loop {
        let mut batch = Vec::new();
        if receive(&mut entries, &mut batch, most, &stopping).await == 0 {
            break;
        }
        let deadline = Instant::now() + delivery.max_batch_wait;
        while batch.len() < full {
            let room = most - batch.len();
            match timeout_at(deadline, receive(&mut entries, &mut batch, room, &stopping)).await {
                Ok(0) | Err(_) => break,
                Ok(_) => {}
            }
        }
        if let Some(throttle) = &mut throttle {
            throttle.admit().await;
        }
        match &mut target {
            Backend::Log(file) => {
                let texts: Vec<&[u8]> = batch.iter().map(|entry| &*entry.text).collect();
                let outcome = file.write(&texts);
                let count = outcome.as_ref().map_or_else(|(count, _)| *count, |()| batch.len());
                if let Err((_, error)) = &outcome {
                    AUDITED.lost("log", batch.len() - count);
                    if !was_lost {
                        tracing::error!(%error, "audit events are lost: the audit log can't be written");
                    }
                } else if was_lost {
                    tracing::info!("the audit log can be written again");
                }
                was_lost = outcome.is_err();
                settle(batch, count);
            }
            Backend::Webhook(receiver) => {
                let Ok(slot) = slots.clone().acquire_owned().await else { break };
                let receiver = receiver.clone();
                tokio::spawn(async move {
                    let count = receiver.send(&batch).await;
                    settle(batch, count);
                    drop(slot);
                });
            }
        }
    }
    // Until the last batches have been sent.
    let _ = slots.acquire_many(MAX_CONCURRENT_BATCHES as u32).await;
}

/// Tells the waiting requests that the first `count` events were written.
fn settle(batch: Vec<Entry>, count: usize) {
    for (index, entry) in batch.into_iter().enumerate() {
        if let Some(written) = entry.written {
            // The client may have disconnected.
            let _ = written.send(index < count);
        }
    }
}

/// Receives at least one event. Returns 0 if there will be no more.
async fn receive(
    entries: &mut mpsc::Receiver<Entry>,
    batch: &mut Vec<Entry>,
    most: usize,
    stopping: &CancellationToken,
) -> usize {
    if !entries.is_closed() {
        tokio::select! {
            biased;
            count = entries.recv_many(batch, most) => return count,
            () = stopping.cancelled() => {}
        }
        entries.close();
    }
    entries.recv_many(batch, most).await
}

/// Limits the rate of batches. After a pause, `burst` batches are admitted at once.
struct Throttle {
    interval: Duration,
    burst: u32,
    /// The time at which the next batch is due at the average rate.
    due: Instant,
}

impl Throttle {
    fn new(rate: f32, burst: u32) -> Throttle {
        Throttle { interval: Duration::from_secs_f32(1.0 / rate.max(0.001)), burst, due: Instant::now() }
    }

    async fn admit(&mut self) {
        self.due = self.due.max(Instant::now());
        let ahead = self.interval * self.burst.saturating_sub(1);
        sleep_until(self.due.checked_sub(ahead).unwrap_or(self.due)).await;
        self.due += self.interval;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config::{AuditFormat, AuditLog};

    pub(crate) fn delivery(mode: AuditMode, buffer_events: usize) -> AuditDelivery {
        let max_batch_wait = Duration::ZERO;
        AuditDelivery { mode, buffer_events, max_batch_events: 1, max_batch_wait, throttle: None, truncation: None }
    }

    fn log(path: &std::path::Path, delivery: &AuditDelivery) -> LogFile {
        let (path, delivery) = (path.to_owned(), delivery.clone());
        let format = AuditFormat::Json;
        let limits = AuditLog {
            path,
            format,
            chain: false,
            max_bytes: 0,
            max_backups: 0,
            max_age: None,
            compress: false,
            delivery,
        };
        LogFile::open(&limits).unwrap()
    }

    #[tokio::test]
    async fn queued_events_are_written_before_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let delivery = delivery(AuditMode::Blocking, 10);
        let (queue, entries) = Queue::new("log", &delivery, crate::DEFAULT_QUEUE_BYTES);
        for event in ["a", "b"] {
            assert!(queue.send(event.into(), Wait::Queued).await);
        }
        let stopping = CancellationToken::new();
        stopping.cancel();
        deliver(entries, delivery.clone(), Backend::Log(log(&path, &delivery).into()), stopping).await;
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "a\nb\n");
        // The queue is closed.
        assert!(queue.send("c".into(), Wait::Written).await);
    }

    #[tokio::test]
    async fn only_strict_mode_fails_if_events_are_lost() {
        for (mode, succeeds) in
            [(AuditMode::Batch, true), (AuditMode::Blocking, true), (AuditMode::BlockingStrict, false)]
        {
            let delivery = delivery(mode, 1);
            let (queue, entries) = Queue::new("log", &delivery, crate::DEFAULT_QUEUE_BYTES);
            // Writing to this device fails as if the disk were full.
            let full = log(std::path::Path::new("/dev/full"), &delivery);
            let stopping = CancellationToken::new();
            let worker = tokio::spawn(deliver(entries, delivery, Backend::Log(full.into()), stopping.clone()));
            assert_eq!(queue.send("a".into(), Wait::Written).await, succeeds, "{mode:?}");
            stopping.cancel();
            worker.await.unwrap();
        }
    }

    #[tokio::test]
    async fn full_queue_loses_events_in_batch_mode() {
        let (queue, mut entries) = Queue::new("log", &delivery(AuditMode::Batch, 2), crate::DEFAULT_QUEUE_BYTES);
        for event in ["a", "b", "c"] {
            assert!(queue.send(event.into(), Wait::Written).await);
        }
        let mut batch = Vec::new();
        receive(&mut entries, &mut batch, 10, &CancellationToken::new()).await;
        assert_eq!(batch.iter().map(|entry| &*entry.text).collect::<Vec<_>>(), [b"a", b"b"]);
    }

    #[tokio::test]
    async fn full_queue_delays_events_in_blocking_mode() {
        let (queue, mut entries) = Queue::new("log", &delivery(AuditMode::Blocking, 1), crate::DEFAULT_QUEUE_BYTES);
        ["a", "b", "c"].into_iter().for_each(|event| queue.send_unattended(event.into()));
        for expected in ["a", "b", "c"] {
            let received = tokio::time::timeout(Duration::from_secs(10), entries.recv()).await;
            assert_eq!(received.unwrap().unwrap().text, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_admits_a_burst_and_then_the_average_rate() {
        let begun = Instant::now();
        let mut throttle = Throttle::new(8.0, 3);
        let mut admitted = Vec::new();
        for _ in 0..5 {
            throttle.admit().await;
            // Timers are rounded up to milliseconds.
            admitted.push(begun.elapsed().as_millis() / 10);
        }
        assert_eq!(admitted, [0, 0, 0, 12, 25]);
    }
}
