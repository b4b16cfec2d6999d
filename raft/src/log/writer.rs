//! Writes the log on a dedicated thread. Everything that is waiting is written as one batch with one sync.
//!
//! An idle log is synced without data, so that a disk that hangs is noticed before a write needs it.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

#[cfg(test)]
use futures_util::FutureExt;
use kontiki_raft_types::trace::Trace;
use kontiki_storage::{Content, Encryption, codec};
use openraft::storage::IOFlushed;
use parking_lot::{Condvar, Mutex};
use rocksdb::{DB, Direction, IteratorMode, ReadOptions, WriteBatch};
use tokio::sync::oneshot;

use super::marker::Marker;
use super::preallocate::Preallocator;
use super::rows::{COMMITTED, ENTRY, IDENTITY, PURGED, row_key, write_options};
use crate::model::format::EntryForm;
use crate::model::timing::SyncTimer;
use crate::model::types::{Entry, LogId, TypeConfig, position, trace_of};
use crate::runtime::metrics::Metrics;
use crate::runtime::tasks::panic_message;
use crate::runtime::watch;
#[cfg(test)]
use crate::simulation::{self, Bug};

/// A change to the log's database. Jobs take effect in the order of their submission.
pub(super) enum Job {
    Append {
        entries: Vec<Entry>,
        done: Done,
    },
    Put {
        key: Vec<u8>,
        row: Vec<u8>,
        done: Done,
    },
    /// Deletes the entries from the index `next` on.
    Truncate {
        next: u64,
        done: Done,
    },
    /// Deletes the entries before the index `next`. `row` is the new value of [`PURGED`].
    Purge {
        next: u64,
        row: Vec<u8>,
    },
    /// Re-encrypts up to [`RESEAL_BYTES`] of entries with the current key, starting at the index `from`.
    Reseal {
        from: u64,
        done: oneshot::Sender<io::Result<ResealProgress>>,
    },
}

pub(super) struct ResealProgress {
    /// The number of entries that were rewritten.
    pub(super) written: u64,
    /// The index at which to continue. `None` at the end of the log.
    pub(super) next: Option<u64>,
}

/// Who is notified when a job is durable or has failed: openraft, or a task of ours.
pub(super) enum Done {
    Flushed(IOFlushed<TypeConfig>),
    Reply(oneshot::Sender<io::Result<()>>),
}

impl Done {
    pub(super) fn reply() -> (Done, oneshot::Receiver<io::Result<()>>) {
        let (reply, wait) = oneshot::channel();
        (Done::Reply(reply), wait)
    }

    fn complete(self, result: io::Result<()>) {
        match self {
            Done::Flushed(callback) => callback.io_completed(result),
            // An error means that nobody waits for the result.
            Done::Reply(reply) => drop(reply.send(result)),
        }
    }
}

pub(super) fn stopped() -> io::Error {
    io::Error::other("the log has been closed")
}

/// The handle to the writer thread. Dropping it finishes the pending jobs.
pub(super) struct Writer {
    shared: Arc<Shared>,
    progress: Arc<Progress>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: Vec<Job>,
    stop: bool,
}

/// State that other threads read.
struct Progress {
    committed: Mutex<Option<LogId>>,
    /// One more than the index of the last synced entry.
    durable: AtomicU64,
    /// The reason why writing has stopped.
    failure: watch::Sender<Option<String>>,
    syncs: Arc<Mutex<SyncTimer>>,
}

/// Writes that take longer are logged, because every proposal waits for them.
const SLOW_WRITE: Duration = Duration::from_millis(100);
/// The minimum interval between such log messages.
const SLOW_WRITE_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The time without jobs after which the disk is checked.
const IDLE_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`IDLE_SYNC_INTERVAL`] after an overdue sync, to notice soon when the disk has recovered.
const SUSPECT_SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// How much [`Job::Reseal`] reads at once.
const RESEAL_BYTES: usize = 1 << 20;

impl Writer {
    pub(super) fn start(
        db: Arc<DB>,
        dir: &Path,
        marker: Marker,
        encryption: Encryption,
        committed: Option<LogId>,
        metrics: Metrics,
    ) -> io::Result<Writer> {
        let progress = Arc::new(Progress {
            committed: Mutex::new(committed),
            durable: AtomicU64::new(0),
            failure: watch::Sender::new(None),
            syncs: Arc::default(),
        });
        let mut worker = Worker {
            db,
            encryption,
            preallocator: Preallocator::new(dir.to_owned()),
            marker,
            marker_fails: false,
            progress: progress.clone(),
            metrics,
            saved_committed: committed,
            next_to_purge: 0,
            failed: None,
            logged_at: None,
        };
        let shared = Arc::new(Shared::default());
        let thread_shared = shared.clone();
        let thread_progress = progress.clone();
        #[cfg(test)]
        if let Some(host) = simulation::Host::current() {
            tokio::spawn(async move {
                let ended = AssertUnwindSafe(worker.run_on(&thread_shared, host)).catch_unwind().await;
                ended.unwrap_or_else(|panic| thread_shared.fail_after_panic(&thread_progress, &*panic));
            });
            return Ok(Writer { shared, progress, thread: Mutex::default() });
        }
        let thread = std::thread::Builder::new().name("raft-log".into()).spawn(move || {
            let ended = catch_unwind(AssertUnwindSafe(|| worker.run(&thread_shared)));
            ended.unwrap_or_else(|panic| thread_shared.fail_after_panic(&thread_progress, &*panic));
        })?;
        Ok(Writer { shared, progress, thread: Mutex::new(Some(thread)) })
    }

    /// Queues a job for the log's thread.
    pub(super) fn submit(&self, job: Job) {
        let mut queue = self.shared.queue.lock();
        if !queue.stop {
            queue.jobs.push(job);
            self.shared.wake.notify_one();
        }
    }

    pub(super) fn set_committed(&self, committed: Option<LogId>) {
        *self.progress.committed.lock() = committed;
    }

    pub(super) fn committed(&self) -> Option<LogId> {
        *self.progress.committed.lock()
    }

    pub(super) fn durable(&self) -> Option<u64> {
        self.progress.durable.load(Ordering::Acquire).checked_sub(1)
    }

    pub(super) fn failure(&self) -> watch::Receiver<Option<String>> {
        self.progress.failure.subscribe()
    }

    pub(super) fn syncs(&self) -> Arc<Mutex<SyncTimer>> {
        self.progress.syncs.clone()
    }

    pub(super) fn waiting(&self) -> usize {
        self.shared.queue.lock().jobs.len()
    }

    pub(super) fn stop(&self) {
        self.shared.queue.lock().stop = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.lock().take() {
            // A panic has already been reported.
            let _ = thread.join();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The state that only the writer thread uses.
struct Worker {
    db: Arc<DB>,
    encryption: Encryption,
    preallocator: Preallocator,
    marker: Marker,
    /// Whether the last write to the marker has failed.
    marker_fails: bool,
    progress: Arc<Progress>,
    metrics: Metrics,
    /// The commit index that was last written.
    saved_committed: Option<LogId>,
    /// The index at which the last purge of this process ended. The next purge starts there, so that their range
    /// tombstones don't overlap (`tombstones`).
    next_to_purge: u64,
    /// The first failure. The effect of a failed sync is unknown, so nothing is written after it.
    failed: Option<(io::ErrorKind, String)>,
    /// The time of the last message about a slow write.
    logged_at: Option<Instant>,
}

/// Jobs that are written with one sync.
struct Round {
    batch: WriteBatch,
    waiting: Vec<Done>,
    /// The value of [`Progress::durable`] once this round is written.
    durable: u64,
    entries: usize,
    has_identity: bool,
    /// These read the database, so they wait until the round is written.
    reseals: Vec<Job>,
    traces: Vec<Trace>,
    result: io::Result<()>,
}

impl Shared {
    /// Waits up to `limit` for jobs. Returns no jobs after a timeout, and `None` if the writer must stop.
    fn wait(&self, limit: Duration) -> Option<Vec<Job>> {
        let mut queue = self.queue.lock();
        self.wake.wait_while_for(&mut queue, |queue| queue.jobs.is_empty() && !queue.stop, limit);
        let jobs = std::mem::take(&mut queue.jobs);
        if jobs.is_empty() && queue.stop { None } else { Some(jobs) }
    }

    /// After a panic, stops writing and fails all pending jobs.
    fn fail_after_panic(&self, progress: &Progress, panic: &(dyn Any + Send)) {
        let waiting = {
            let mut queue = self.queue.lock();
            queue.stop = true;
            std::mem::take(&mut queue.jobs)
        };
        progress.failure.set(Some(format!("its writer has panicked: {}", panic_message(panic))));
        drop(waiting);
    }
}

impl Worker {
    fn run(&mut self, shared: &Shared) {
        while let Some(jobs) = shared.wait(self.idle_interval()) {
            if jobs.is_empty() {
                self.sync_idle();
                continue;
            }
            let mut round = self.build_round(jobs);
            let began = Instant::now();
            round.result = round.result.and_then(|()| self.write(std::mem::take(&mut round.batch), true));
            if round.has_identity {
                // Without its identity, a replica that has lost its write-ahead log could not be recovered.
                round.result = round.result.and_then(|()| self.db.flush().map_err(io::Error::other));
                self.preallocator.restart();
            }
            round.traces.iter().for_each(|trace| trace.step("sync log", began, None));
            self.finish_round(round);
        }
        let mut batch = WriteBatch::default();
        // Save the commit index before stopping. A failure only costs the next start some work.
        let _ = self.add_committed(&mut batch).and_then(|()| self.write(batch, true)).and_then(|()| self.marker.sync());
    }

    fn is_suspect(&self) -> bool {
        self.progress.syncs.lock().is_suspect()
    }

    fn idle_interval(&self) -> Duration {
        if self.is_suspect() { SUSPECT_SYNC_INTERVAL } else { IDLE_SYNC_INTERVAL }
    }

    /// Checks an idle disk by flushing its cache, which causes no flash wear. After an overdue sync it writes a record
    /// instead, because only a real write shows that the disk has recovered.
    fn sync_idle(&mut self) {
        let result = if self.is_suspect() {
            self.write(WriteBatch::default(), true)
        } else {
            self.progress.syncs.lock().begin();
            // Only its duration matters.
            let _ = self.marker.touch();
            let result = self.check().and_then(|()| self.db.flush_wal(true).map_err(io::Error::other));
            self.progress.syncs.lock().end(false);
            result
        };
        if let Err(error) = result {
            self.fail(&error);
        }
    }

    /// Encodes the jobs into one write batch.
    fn build_round(&mut self, jobs: Vec<Job>) -> Round {
        let mut batch = WriteBatch::default();
        let mut waiting = Vec::with_capacity(jobs.len());
        let mut durable = self.progress.durable.load(Ordering::Acquire);
        let mut entries = 0;
        let mut has_identity = false;
        let mut reseals = Vec::new();
        let mut traces = Vec::new();
        let mut result = self.check();
        for job in jobs {
            let (added, done) = match job {
                Job::Append { entries: new, done } => {
                    entries += new.len();
                    traces.extend(new.iter().filter_map(trace_of));
                    durable = new.last().map_or(durable, |entry| entry.log_id.index + 1);
                    (new.iter().try_for_each(|entry| self.put_entry(&mut batch, entry)), Some(done))
                }
                Job::Put { key, row, done } => {
                    has_identity |= key == IDENTITY;
                    batch.put(key, row);
                    (Ok(()), Some(done))
                }
                Job::Truncate { next, done } => {
                    batch.delete_range(&row_key(next)[..], &[ENTRY + 1][..]);
                    durable = durable.min(next);
                    (Ok(()), Some(done))
                }
                Job::Purge { next, row } => {
                    if next > self.next_to_purge {
                        batch.delete_range(&row_key(self.next_to_purge)[..], &row_key(next)[..]);
                    }
                    self.next_to_purge = next;
                    batch.put(PURGED, row);
                    (Ok(()), None)
                }
                Job::Reseal { .. } => {
                    reseals.push(job);
                    continue;
                }
            };
            result = result.and(added);
            waiting.extend(done);
        }
        result = result.and_then(|()| self.add_committed(&mut batch));
        Round { batch, waiting, durable, entries, has_identity, reseals, traces, result }
    }

    /// Publishes the result of a written round, answers its jobs, and runs its reseal jobs.
    fn finish_round(&mut self, round: Round) {
        match &round.result {
            Ok(()) => {
                assert!(self.failed.is_none(), "nothing is acknowledged after a failed write");
                self.progress.durable.store(round.durable, Ordering::Release);
                self.metrics.append_entries.observe(round.entries as f64);
            }
            Err(error) => self.fail(error),
        }
        for done in round.waiting {
            done.complete(match &round.result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
        for job in round.reseals {
            if let Job::Reseal { from, done } = job {
                // An error means that nobody waits for the result.
                drop(done.send(self.reseal(from)));
            }
        }
    }

    /// Stops writing. Only the first failure counts.
    fn fail(&mut self, error: &io::Error) {
        if self.failed.is_none() {
            tracing::error!(%error, "can't write the log: stopping this replica");
            self.failed = Some((error.kind(), error.to_string()));
            self.progress.failure.set(Some(error.to_string()));
        }
    }

    fn put_entry(&self, batch: &mut WriteBatch, entry: &Entry) -> io::Result<()> {
        let key = row_key(entry.log_id.index);
        let row = codec::seal(&key, &EntryForm::of(entry));
        let row = row.and_then(|row| self.encryption.seal(Content::Changes, &key, row)).map_err(io::Error::other)?;
        batch.put(key, row);
        Ok(())
    }

    fn reseal(&mut self, from: u64) -> io::Result<ResealProgress> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound([ENTRY + 1]);
        let mut batch = WriteBatch::default();
        let mut read = 0;
        let mut written = 0;
        let mut next = None;
        for row in self.db.iterator_opt(IteratorMode::From(&row_key(from), Direction::Forward), options) {
            let (key, row) = row.map_err(io::Error::other)?;
            if read >= RESEAL_BYTES {
                next = key.last_chunk().map(|index| u64::from_be_bytes(*index));
                break;
            }
            read += row.len();
            if self.encryption.is_current(Content::Changes, &row) {
                continue;
            }
            let opened = self.encryption.open(Content::Changes, &key, &row).map_err(io::Error::other)?;
            let row = opened.unwrap_or_else(|| row.into_vec());
            batch.put(&key, self.encryption.seal(Content::Changes, &key, row).map_err(io::Error::other)?);
            written += 1;
        }
        self.write(batch, true).inspect_err(|error| self.fail(error))?;
        Ok(ResealProgress { written, next })
    }

    /// Fails if any earlier write has failed.
    fn check(&self) -> io::Result<()> {
        match &self.failed {
            None => Ok(()),
            Some((kind, text)) => Err(io::Error::new(*kind, text.clone())),
        }
    }

    /// Adds the commit index to the batch if it has changed.
    fn add_committed(&mut self, batch: &mut WriteBatch) -> io::Result<()> {
        let committed = *self.progress.committed.lock();
        if let Some(id) = committed.filter(|_| committed != self.saved_committed) {
            batch.put(COMMITTED, codec::seal(COMMITTED, &position(&id)).map_err(io::Error::other)?);
            self.saved_committed = committed;
        }
        Ok(())
    }

    /// Advances the marker. A failure loses no write, so the replica continues, and the marker keeps an earlier number.
    fn mark_synced(&mut self) {
        let result = self.marker.record(&self.db);
        let failed_before = std::mem::replace(&mut self.marker_fails, result.is_err());
        if !failed_before && let Err(error) = result {
            tracing::warn!(%error, "can't record the log's fsync position: truncated log files may go undetected");
        }
    }

    /// Writes a batch, and measures how long that takes. `sync` is false only on the simulated disk, which syncs
    /// separately.
    fn write(&mut self, batch: WriteBatch, sync: bool) -> io::Result<()> {
        self.check()?;
        self.metrics.append_bytes.inc_by(batch.size_in_bytes() as u64);
        let start = Instant::now();
        if sync {
            self.progress.syncs.lock().begin();
        }
        self.preallocator.reserve(batch.size_in_bytes());
        let written = self.db.write_opt(batch, &write_options(sync));
        if sync && written.is_ok() {
            self.mark_synced();
        }
        if sync {
            self.progress.syncs.lock().end(true);
        }
        written.map_err(|error| {
            let text = error.into_string();
            let full = text.to_ascii_lowercase().contains("no space");
            io::Error::new(if full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, text)
        })?;
        if sync {
            let took = start.elapsed();
            self.metrics.append_seconds.observe(took.as_secs_f64());
            if took > SLOW_WRITE && self.logged_at.is_none_or(|logged_at| logged_at.elapsed() > SLOW_WRITE_LOG_INTERVAL)
            {
                self.logged_at = Some(Instant::now());
                tracing::warn!(
                    milliseconds = took.as_millis() as u64,
                    "slow write to the log: the disk is slow or busy"
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
impl Worker {
    async fn wait_for(&self, disk: &simulation::Disk, has_data: bool) {
        self.progress.syncs.lock().begin();
        disk.syncing().await;
        self.progress.syncs.lock().end(has_data);
    }

    /// The writer on a simulated disk, as a task. The replica can crash between the write and the sync.
    async fn run_on(&mut self, shared: &Shared, host: Arc<simulation::Host>) {
        let disk = &host.disk;
        let mut idle = Duration::ZERO;
        loop {
            simulation::Host::about_to_run("the log's writer");
            let (jobs, stop) = {
                let mut queue = shared.queue.lock();
                (std::mem::take(&mut queue.jobs), queue.stop)
            };
            if jobs.is_empty() && stop {
                return;
            }
            if jobs.is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
                idle += Duration::from_millis(1);
                if idle >= self.idle_interval() {
                    idle = Duration::ZERO;
                    self.wait_for(disk, self.is_suspect()).await;
                }
                continue;
            }
            idle = Duration::ZERO;
            let skips_sync = match host.bug {
                Some(Bug::AcknowledgesBeforeSync) => true,
                Some(Bug::VotesBeforeSync) => {
                    jobs.iter().all(|job| matches!(job, Job::Put { key, .. } if key == super::rows::VOTE))
                }
                _ => false,
            };
            let mut round = self.build_round(jobs);
            round.result = round.result.and_then(|()| disk.check());
            round.result = round.result.and_then(|()| self.write(std::mem::take(&mut round.batch), false));
            // A failure counts at once: the disk may work again a moment later.
            if !skips_sync && round.result.is_ok() {
                self.wait_for(disk, true).await;
                let sync = || self.db.flush_wal(true).map_err(io::Error::other);
                round.result = round.result.and_then(|()| disk.check()).and_then(|()| sync());
                if round.result.is_ok() {
                    disk.synced();
                    self.mark_synced();
                }
            }
            let has_reseals = !round.reseals.is_empty();
            self.finish_round(round);
            if has_reseals {
                disk.synced();
            }
        }
    }
}
