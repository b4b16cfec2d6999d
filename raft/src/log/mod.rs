//! The Raft log, the vote and the replica's identity in RocksDB. One thread (`writer`) syncs all pending writes
//! together. Recent entries are cached in memory, so that applying and replicating them needs no reads.
//!
//! A *row* is a key and value in that database (`rows`). *Purging* drops old entries that the state no longer needs;
//! *truncating* drops uncommitted entries from the end. `wal`, `marker` and `preallocate` deal with the files of
//! RocksDB's own write-ahead log, and `tombstones` with the cost of deleting ranges.

#[cfg(test)]
mod aging_tests;
mod marker;
mod preallocate;
mod rows;
mod tombstones;
mod wal;
mod writer;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use kontiki_storage::codec;
use kontiki_storage::{DatabaseStats, Encryption, LiveFiles, Meter, rewrite_files};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::{Mutex, RwLock};
use rocksdb::{DB, DEFAULT_COLUMN_FAMILY_NAME};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, oneshot};

use self::marker::Marker;
pub(crate) use self::marker::for_witness;
pub(crate) use self::rows::{
    DIVERGENCE, IDENTITY, LogMetadata, MEMBERS, REMOVED, create, exists, open_read_only, open_tolerating_loss,
    read_entry, read_metadata, scan, seal_identity, take_over, unseal_metadata,
};
use self::rows::{PURGED, VOTE, inspect_complete, open_db, options, row_key};
#[cfg(test)]
pub(crate) use self::wal::{BLOCK, SECTOR};
pub(crate) use self::wal::{HEADER, files, valid_length};
use self::writer::{Done, Job, Writer};
use crate::model::config::StartError;
use crate::model::format::VoteForm;
use crate::model::timing::SyncTimer;
use crate::model::types::{Entry, LogId, Payload, TypeConfig, Vote, position};
use crate::runtime::metrics::Metrics;
use crate::runtime::{host, watch};

/// The size of cached entries, unless half of the log's memory budget is less. Entries that are not durable yet are cached
/// in addition. Small in tests, so that they read from the disk too.
const CACHE_BYTES: usize = if cfg!(test) { 8 << 10 } else { 4 << 20 };
/// The entries that wait for the disk may take this many times the log's memory budget: 13 to 80 MiB by default.
const BACKLOG_BUDGETS: usize = 5;
/// Smaller appends never make a follower pause ([`Log::pause_after`]).
const MIN_PACED_BYTES: usize = 64 << 10;
/// A member whose backlog limit is at least this large never pauses.
const UNPACED_BACKLOG_BYTES: usize = 32 << 20;
/// The pause after appends that add up to a member's backlog limit.
const PAUSE_PER_BACKLOG: Duration = Duration::from_secs(2);
/// The estimated size of an entry in addition to its batch.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// The estimated memory of a cached entry's structures and allocations. For a Lease renewal, they far exceed the data.
const CACHED_ENTRY_OVERHEAD_BYTES: usize = 1 << 10;
/// The estimated size of a blank entry or a membership entry.
const OTHER_ENTRY_BYTES: usize = 256;
/// The size of one read for replication, beyond its first entry.
pub(crate) const READ_BYTES: usize = 1 << 20;
/// The resolution at which the log's size is known.
const MARK_INTERVAL_BYTES: u64 = if cfg!(test) { 4 << 10 } else { 256 << 10 };
/// Entries are purged in steps of 1/N of the retained number, because each purge costs an fsync and a range tombstone.
const PURGE_STEP_DIVISOR: u64 = 16;
/// How long to wait for a flush of the state before the log is checked again.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

/// The Raft log of a replica. Clones share it.
#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

struct Shared {
    path: PathBuf,
    db: Arc<DB>,
    encryption: Encryption,
    meter: Meter,
    max_backlog_bytes: usize,
    recent: RwLock<Recent>,
    vote: Mutex<Option<Vote>>,
    sizes: Mutex<Sizes>,
    /// Notified for every mark in `sizes`.
    grown: Notify,
    /// The index up to which the state is durable.
    checkpoint: watch::Sender<Option<u64>>,
    /// [`Log::sole_member_index`] plus one, or 0 for `None`.
    sole_member_index: AtomicU64,
    writer: Writer,
}

/// The bounds of the log and its recent entries.
#[derive(Default)]
struct Recent {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The size above which durable entries are evicted.
    max_bytes: usize,
    last: Option<LogId>,
    purged: Option<LogId>,
    /// The index of the last durable entry.
    durable: Option<u64>,
    /// Incremented when entries are truncated or purged.
    generation: u64,
}

/// A sparse index of the log's cumulative size, for estimating the size of any range of entries.
#[derive(Default)]
struct Sizes {
    /// About one per [`MARK_INTERVAL_BYTES`], in log order.
    marks: VecDeque<SizeMark>,
    /// The cumulative size at the end of the log. Purges don't reduce it.
    total: u64,
}

struct SizeMark {
    index: u64,
    /// The cumulative size of the entries before `index`.
    offset: u64,
}

/// The size of a range of entries.
pub(crate) struct Extent {
    /// Accurate to about [`MARK_INTERVAL_BYTES`].
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
}

impl Log {
    /// Reads and checks the whole log.
    pub(crate) fn open(
        path: &Path,
        memory_budget: usize,
        encryption: Encryption,
        metrics: Metrics,
    ) -> Result<Log, StartError> {
        let mut options = options(path, memory_budget)?;
        let meter = Meter::of(&mut options);
        let mut recent = Recent { max_bytes: CACHE_BYTES.min(memory_budget / 2), ..Recent::default() };
        let mut sizes = Sizes::default();
        let mut metadata = LogMetadata::default();
        // Check the log read-only first. Opening it for writing deletes files, and RocksDB would then ignore files that
        // the operator puts back.
        if exists(path)? {
            tombstones::flush_overlapping(path, &options)?;
            let db = inspect_complete(path, &options)?;
            // With `Err` as the handler, the first defect ends the scan.
            metadata = scan(&db, path, &encryption, &mut Err, |entry, bytes| {
                sizes.add(entry.log_id.index, bytes);
                recent.durable = Some(entry.log_id.index);
                recent.push(entry);
                recent.shrink();
            })?;
        }
        let db = Arc::new(open_db(path, &options)?);
        let marker = Marker::open(path, &db)?;
        let LogMetadata { vote, committed, purged } = metadata;
        recent.purged = purged;
        recent.last = recent.last.max(purged);
        let writer = Writer::start(db.clone(), path, marker, encryption.clone(), committed, metrics)
            .map_err(StartError::Thread)?;
        let log = Log(Arc::new(Shared {
            path: path.to_owned(),
            db,
            encryption,
            meter,
            max_backlog_bytes: memory_budget.saturating_mul(BACKLOG_BUDGETS),
            recent: RwLock::new(recent),
            vote: Mutex::new(vote),
            sizes: Mutex::new(sizes),
            grown: Notify::new(),
            checkpoint: watch::Sender::new(None),
            sole_member_index: AtomicU64::new(0),
            writer,
        }));
        Ok(log)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0.path
    }

    /// Fails if the log's files are no longer at their path. Writes don't show this, because open files can still be
    /// written after they were deleted.
    pub(crate) fn find_files(&self) -> io::Result<()> {
        marker::find(&self.0.path)
    }

    /// Lists the files that the database uses. Fails if the next start would reject the marker.
    pub(crate) fn live_files(&self) -> Result<LiveFiles, StartError> {
        let path = &self.0.path;
        let db = &*self.0.db;
        let (_, loss) = marker::check(path, || Ok(db))?;
        if let Some(loss) = loss {
            return Err(loss);
        }
        LiveFiles::of(db).map_err(|error| StartError::Database { path: path.clone(), detail: error.to_string() })
    }

    /// Whether nothing was ever written.
    pub(crate) fn is_pristine(&self) -> bool {
        self.0.recent.read().last.is_none() && self.vote().is_none()
    }

    /// The last entry that is durable here. A quorum of the other replicas can commit later ones.
    pub(crate) fn durable(&self) -> Option<u64> {
        let recent = self.0.recent.read();
        recent.durable.max(self.0.writer.durable()).max(recent.purged.map(|purged| purged.index))
    }

    /// Whether the entries that wait for the disk take all the memory that they may.
    pub(crate) fn is_backlogged(&self) -> bool {
        let bytes = self.0.recent.read().bytes;
        bytes > self.0.max_backlog_bytes.max(CACHE_BYTES) && !self.is_durable()
    }

    /// How long a follower should pause after an append of `bytes`, or `None` for no pause. The state, its database and
    /// the change history each keep the data in memory for a while, so a member with little memory must not catch up at
    /// network speed.
    pub(crate) fn pause_after(&self, bytes: usize) -> Option<Duration> {
        let pause = PAUSE_PER_BACKLOG.mul_f64(bytes as f64 / self.0.max_backlog_bytes.max(CACHE_BYTES) as f64);
        (bytes >= MIN_PACED_BYTES && self.0.max_backlog_bytes < UNPACED_BACKLOG_BYTES).then_some(pause)
    }

    /// The size of the entries up to `committed` that are not durable here.
    pub(crate) fn unsynced(&self, committed: Option<u64>) -> u64 {
        self.extent_after(self.durable()).bytes.saturating_sub(self.extent_after(committed).bytes)
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.durable() >= self.last().map(|last| last.index)
    }

    /// This replica's vote. A new vote is visible before it is durable, and therefore before any peer sees it.
    pub(crate) fn vote(&self) -> Option<Vote> {
        *self.0.vote.lock()
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.0.recent.read().last
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StartError> {
        let error =
            |error: rocksdb::Error| StartError::Database { path: self.0.path.clone(), detail: error.to_string() };
        host::in_place(|| self.0.db.get(key)).map_err(error)
    }

    /// A decoded row. `what` names it in errors.
    pub(crate) fn row<T: DeserializeOwned>(&self, key: &[u8], what: &str) -> Result<Option<T>, StartError> {
        let Some(row) = self.get(key)? else { return Ok(None) };
        let row = unseal_metadata(key, row).map_err(|error| StartError::unreadable(&self.0.path, what, error))?;
        Ok(Some(row))
    }

    /// Submits a row to be written. The future resolves when it is durable.
    pub(crate) fn put(&self, key: &[u8], row: Vec<u8>) -> impl Future<Output = io::Result<()>> + use<> {
        let (done, wait) = Done::reply();
        self.0.writer.submit(Job::Put { key: key.to_vec(), row, done });
        async { wait.await.unwrap_or_else(|_| Err(writer::stopped())) }
    }

    /// Writes a row without waiting for it, so a crash may lose the last change.
    pub(crate) fn put_in_background(&self, key: &[u8], value: &impl Serialize) {
        match codec::seal(key, value) {
            // A failure to write stops the replica.
            Ok(row) => drop(self.put(key, row)),
            Err(error) => tracing::warn!(%error, row = %key.escape_ascii(), "can't encode a row of the log"),
        }
    }

    /// Re-encrypts the entries that don't use the current key, and returns their number.
    pub(crate) async fn reseal(&self) -> io::Result<u64> {
        let mut written = 0;
        let mut next = Some(0);
        while let Some(from) = next {
            let (done, wait) = oneshot::channel();
            self.0.writer.submit(Job::Reseal { from, done });
            let progress = wait.await.unwrap_or_else(|_| Err(writer::stopped()))?;
            written += progress.written;
            next = progress.next;
        }
        Ok(written)
    }

    /// Removes overwritten and purged entries from the disk.
    pub(crate) fn compact_files(&self) -> io::Result<()> {
        // This also starts a new write-ahead log.
        self.0.db.flush().map_err(io::Error::other)?;
        rewrite_files(&self.0.db, &[DEFAULT_COLUMN_FAMILY_NAME])
    }

    /// The reason why the log can't be written, once there is one.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<String>> {
        self.0.writer.failure()
    }

    /// Stops the writer after all pending writes.
    pub(crate) fn stop(&self) {
        self.0.writer.stop();
    }

    /// The size of all entries, in bytes.
    pub(crate) fn size(&self) -> u64 {
        let sizes = self.0.sizes.lock();
        sizes.total - sizes.marks.front().map_or(sizes.total, |mark| mark.offset)
    }

    /// Waits until about this much has been appended.
    pub(crate) async fn grows_by(&self, bytes: u64) {
        let total = || self.0.sizes.lock().total;
        let end = total() + bytes;
        loop {
            let grown = self.0.grown.notified();
            if total() >= end {
                return;
            }
            grown.await;
        }
    }

    /// The durations of the last syncs.
    pub(crate) fn syncs(&self) -> Arc<Mutex<SyncTimer>> {
        self.0.writer.syncs()
    }

    /// The number of pending writes.
    pub(crate) fn waiting(&self) -> usize {
        self.0.writer.waiting()
    }

    /// Statistics of the database.
    pub(crate) fn stats(&self) -> DatabaseStats {
        self.0.meter.read(&self.0.db, &[DEFAULT_COLUMN_FAMILY_NAME])
    }

    /// The size and number of the entries after `index`.
    pub(crate) fn extent_after(&self, index: Option<u64>) -> Extent {
        let next = index.map_or(0, |index| index + 1);
        let end = self.last().map_or(0, |last| last.index + 1);
        let sizes = self.0.sizes.lock();
        Extent { bytes: sizes.total - sizes.before(next), entries: end.saturating_sub(next) }
    }

    /// The index to purge up to so that about `bytes` or `entries` remain, whichever is less. It may be purged already.
    /// `None` if the log is empty or entry 0 must stay.
    pub(crate) fn purgeable_upto(&self, bytes: u64, entries: u64) -> Option<u64> {
        let last = self.last()?.index;
        let sizes = self.0.sizes.lock();
        let upto = sizes.total.saturating_sub(bytes);
        let first_kept_by_size =
            sizes.marks.iter().take_while(|mark| mark.offset <= upto).last().map_or(0, |mark| mark.index);
        let step = (entries / PURGE_STEP_DIVISOR).max(1);
        let first_kept_by_count = (last + 1).saturating_sub(entries) / step * step;
        first_kept_by_size.max(first_kept_by_count).checked_sub(1)
    }

    /// A read index that stays valid for as long as this replica is the only member: once the state has reached it, the
    /// state contains every acknowledged write.
    ///
    /// Adding a member or voting writes to the log first, which resets this to `None`. Until then no other replica can
    /// acknowledge a write, so reads need no confirmation.
    pub(crate) fn sole_member_index(&self) -> Option<u64> {
        self.0.sole_member_index.load(Ordering::Acquire).checked_sub(1)
    }

    /// Sets [`Log::sole_member_index`]. Only Raft's core may call this, so that it can't race with a write to the log.
    pub(crate) fn set_sole_member_index(&self, committed: u64) {
        self.0.sole_member_index.store(committed + 1, Ordering::Release);
    }

    /// Records that the state is durable up to `index`, so that the log can be purged up to there.
    pub(crate) fn checkpointed(&self, index: u64) {
        self.0.checkpoint.send_if_modified(|checkpoint| {
            let newer = *checkpoint < Some(index);
            *checkpoint = (*checkpoint).max(Some(index));
            newer
        });
    }

    pub(crate) fn checkpoint(&self) -> Option<u64> {
        *self.0.checkpoint.borrow()
    }

    /// Waits for a newer checkpoint. Gives up after a while, because there is none if nothing was applied.
    pub(crate) async fn wait_for_checkpoint(&self, newer_than: Option<u64>) {
        let mut checkpoint = self.0.checkpoint.subscribe();
        let newer = checkpoint.wait_for(|checkpoint| *checkpoint > newer_than);
        // The next check of the log decides how to continue in either case.
        drop(tokio::time::timeout(CHECKPOINT_TIMEOUT, newer).await);
    }

    pub(crate) fn purged(&self) -> Option<u64> {
        self.last_purged().map(|id| id.index)
    }

    pub(crate) fn last_purged(&self) -> Option<LogId> {
        self.0.recent.read().purged
    }

    fn bounds(&self) -> (u64, u64) {
        self.0.recent.read().bounds()
    }

    /// Reads entries, from memory if they are cached. Stops after `limit` bytes. Purged entries are left out, so
    /// callers must check for gaps.
    pub(crate) fn read(&self, start: u64, end: u64, limit: usize) -> io::Result<Vec<Entry>> {
        let read = || loop {
            if let Some(entries) = self.try_read(start, end, limit)? {
                return Ok(entries);
            }
        };
        let is_cached = self.0.recent.read().entries.front().is_some_and(|oldest| oldest.log_id.index <= start);
        if is_cached || start >= end { read() } else { host::in_place(read) }
    }

    /// Fails if another entry has taken the place of a committed one. Raft remembers a commit index from an earlier leader,
    /// even one beyond this log, and would apply whatever arrives there.
    fn check_committed(&self, committed: LogId) -> io::Result<()> {
        let Some(last) = self.last().filter(|last| last.leader_id != committed.leader_id) else { return Ok(()) };
        let index = committed.index.min(last.index);
        match self.read(index, index + 1, 0)?.first().map(|entry| entry.log_id) {
            Some(found) if found != committed => Err(io::Error::other(format!(
                "the cluster had committed entry {committed}, but its log now has {found}: a quorum of the members has \
                 lost acknowledged writes, for example because their disks were rolled back"
            ))),
            _ => Ok(()),
        }
    }

    /// One attempt of [`Log::read`]. Returns `None` if entries were truncated or purged meanwhile, because those from
    /// the disk and those from the cache may then not fit together.
    fn try_read(&self, start: u64, end: u64, limit: usize) -> io::Result<Option<Vec<Entry>>> {
        let (cached, on_disk, generation) = {
            let recent = self.0.recent.read();
            let (first, next) = recent.bounds();
            let start = start.max(first);
            let end = end.min(next);
            if start >= end {
                return Ok(Some(Vec::new()));
            }
            let first_cached = recent.entries.front().map_or(end, |entry| entry.log_id.index).min(end);
            let skip = start.saturating_sub(first_cached) as usize;
            let cached: Vec<_> =
                recent.entries.iter().skip(skip).take((end - start.max(first_cached)) as usize).cloned().collect();
            (cached, start..first_cached, recent.generation)
        };

        let is_unchanged = || self.0.recent.read().generation == generation;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in on_disk {
            let key = row_key(index);
            let Some(row) = self.0.db.get(key).map_err(io::Error::other)? else {
                let missing = || io::Error::other(format!("log entry {index} is missing"));
                return if is_unchanged() { Err(missing()) } else { Ok(None) };
            };
            bytes += row.len();
            if bytes > limit && !entries.is_empty() {
                return Ok(is_unchanged().then_some(entries));
            }
            let entry = read_entry(&key, &Bytes::from(row), &self.0.encryption);
            entries.push(entry.map_err(|detail| io::Error::other(format!("log entry {index} is corrupt: {detail}")))?);
        }
        if !entries.is_empty() && !is_unchanged() {
            return Ok(None);
        }
        for entry in cached {
            bytes += entry_size(&entry);
            if bytes > limit && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(Some(entries))
    }
}

impl Recent {
    /// The first index, and the index after the last entry.
    fn bounds(&self) -> (u64, u64) {
        (self.purged.map_or(0, |purged| purged.index + 1), self.last.map_or(0, |last| last.index + 1))
    }

    fn push(&mut self, entry: Entry) {
        self.last = Some(entry.log_id);
        self.bytes += memory_size(&entry);
        self.entries.push_back(entry);
    }

    /// Evicts the oldest entries while the cache is too large. Entries that aren't durable yet must stay.
    fn shrink(&mut self) {
        while self.bytes > self.max_bytes
            && let Some(oldest) = self.entries.front()
            && self.durable >= Some(oldest.log_id.index)
        {
            self.bytes -= memory_size(oldest);
            self.entries.pop_front();
        }
    }
}

impl Sizes {
    fn add(&mut self, index: u64, bytes: u64) {
        if self.marks.back().is_none_or(|mark| self.total - mark.offset >= MARK_INTERVAL_BYTES) {
            self.marks.push_back(SizeMark { index, offset: self.total });
        }
        self.total += bytes;
    }

    /// The size of all entries before `index`, rounded to a mark.
    fn before(&self, index: u64) -> u64 {
        let later = self.marks.partition_point(|mark| mark.index <= index);
        self.marks.get(later.saturating_sub(1)).map_or(self.total, |mark| mark.offset)
    }

    fn purge(&mut self, upto: u64, last: u64) {
        if upto >= last {
            self.marks.clear();
        }
        while self.marks.get(1).is_some_and(|mark| mark.index <= upto + 1) {
            self.marks.pop_front();
        }
    }

    fn truncate(&mut self, next: u64) {
        while let Some(mark) = self.marks.back().filter(|mark| mark.index >= next) {
            self.total = mark.offset;
            self.marks.pop_back();
        }
    }
}

/// The estimated size of an entry in memory.
fn memory_size(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(batch) => batch.memory_size() + CACHED_ENTRY_OVERHEAD_BYTES,
        _ => OTHER_ENTRY_BYTES,
    }
}

/// The estimated size of an entry on disk and in messages.
pub(crate) fn entry_size(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(batch) => batch.bytes().len() + ENTRY_OVERHEAD_BYTES,
        _ => OTHER_ENTRY_BYTES,
    }
}

/// The range's inclusive start and exclusive end.
fn bounds_of(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = bounds_of(&range);
        self.read(start, end, usize::MAX)
    }

    /// Yields blank entries in the place of those with proposals, which `Machine::apply` reads when it gets to them. openraft
    /// collects this whole stream before it applies any of it, so a replica that lags would hold its backlog in memory.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds_of(&range);
        let log = self.clone();
        let blank = |entry: Entry| match entry.payload {
            Payload::Normal(_) => Ok(Entry::new(entry.log_id, Payload::Blank)),
            _ => Ok(entry),
        };
        let chunks = stream::try_unfold((log, start), move |(log, next)| async move {
            if next > start && next < end {
                // Raft's core shares this task.
                tokio::task::yield_now().await;
            }
            let chunk = log.read(next, end, READ_BYTES)?;
            let next = chunk.last().map(|last| last.log_id.index + 1);
            io::Result::Ok(next.map(|next| (stream::iter(chunk.into_iter().map(blank)), (log, next))))
        });
        chunks.try_flatten()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, READ_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let recent = self.0.recent.read();
        Ok(LogState { last_purged_log_id: recent.purged, last_log_id: recent.last })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.sole_member_index.store(0, Ordering::Release);
        let before = self.0.vote.lock().replace(*vote);
        assert!(before.is_none_or(|before| before.leader_id <= vote.leader_id), "vote {vote} follows {before:?}");
        self.put(VOTE, codec::seal(VOTE, &VoteForm::from(vote)).map_err(io::Error::other)?).await
    }

    /// Written together with the next entries. After a restart, it saves waiting for the leader before these are
    /// applied.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        committed.map_or(Ok(()), |committed| self.check_committed(committed))?;
        self.0.writer.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // After a power failure, the commit index may be ahead of the log.
        Ok(self.0.writer.committed().min(self.last()))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let (_, next) = self.bounds();
        if let Some((gap, index)) = entries.iter().zip(next..).find(|(entry, index)| entry.log_id.index != *index) {
            return Err(io::Error::other(format!("can't append entry {}: the next index is {index}", gap.log_id)));
        }
        if entries.iter().any(|entry| matches!(entry.payload, Payload::Membership(_))) {
            self.0.sole_member_index.store(0, Ordering::Release);
        }
        {
            assert!(entries.is_sorted_by_key(|entry| entry.log_id), "the terms of a log never fall");
            let mut recent = self.0.recent.write();
            let durable = self.0.writer.durable();
            recent.durable = recent.durable.max(durable);
            entries.iter().for_each(|entry| recent.push(entry.clone()));
            recent.shrink();
        }
        {
            let mut sizes = self.0.sizes.lock();
            let marks = sizes.marks.len();
            entries.iter().for_each(|entry| sizes.add(entry.log_id.index, entry_size(entry) as u64));
            if sizes.marks.len() > marks {
                self.0.grown.notify_waiters();
            }
        }
        self.0.writer.submit(Job::Append { entries, done: Done::Flushed(callback) });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let next = last.map_or(0, |last| last.index + 1);
        {
            let mut recent = self.0.recent.write();
            let (first, _) = recent.bounds();
            assert!(next >= first, "a truncation at {next} reaches into purged entries");
            while let Some(entry) = recent.entries.back().filter(|entry| entry.index() >= next) {
                recent.bytes -= memory_size(entry);
                recent.entries.pop_back();
            }
            recent.last = last;
            recent.durable = recent.durable.min(next.checked_sub(1));
            recent.generation += 1;
        }
        self.0.sizes.lock().truncate(next);
        let (done, wait) = Done::reply();
        self.0.writer.submit(Job::Truncate { next, done });
        wait.await.unwrap_or_else(|_| Err(writer::stopped()))
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        if Some(upto.index) > self.checkpoint() {
            return Err(io::Error::other(format!("can't purge the log up to {upto}: the state is not durable there")));
        }
        let (_, end) = self.bounds();
        let last = end.saturating_sub(1);
        {
            let mut recent = self.0.recent.write();
            while let Some(entry) = recent.entries.front().filter(|entry| entry.index() <= upto.index) {
                recent.bytes -= memory_size(entry);
                recent.entries.pop_front();
            }
            recent.purged = Some(upto);
            recent.generation += 1;
            if recent.last.is_none_or(|last| last.index < upto.index) {
                recent.last = Some(upto);
            }
        }
        self.0.sizes.lock().purge(upto.index, last);
        let row = codec::seal(PURGED, &position(&upto)).map_err(io::Error::other)?;
        self.0.writer.submit(Job::Purge { next: upto.index + 1, row });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::rows::READ_ONLY_MEMORY;
    use super::*;
    use crate::model::types::{Batch, LeaderId};

    /// Streams of a former leader may continue for a moment after another leader was elected.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_truncation_never_mixes_terms() {
        const KEPT: u64 = 5;
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), READ_ONLY_MEMORY, Encryption::default(), Metrics::new().unwrap()).unwrap();
        let entries = |indexes: std::ops::Range<u64>, term| {
            let log_id = move |index| LogId { leader_id: LeaderId { term, node_id: 7 }, index };
            indexes.map(move |index| Entry::new(log_id(index), Payload::Blank))
        };
        log.append(entries(0..KEPT, 0), IOFlushed::noop()).await.unwrap();
        let reader = log.clone();
        let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let stopped = stop.clone();
        let reading = tokio::task::spawn_blocking(move || {
            while !stopped.load(Ordering::Relaxed) {
                let read = reader.read(0, u64::MAX, usize::MAX).unwrap();
                let terms: Vec<_> = read.iter().skip(KEPT as usize).map(|entry| entry.log_id.leader_id.term).collect();
                assert!(terms.windows(2).all(|pair| pair[0] == pair[1]), "{terms:?}");
            }
        });
        for term in 1..400 {
            log.append(entries(KEPT..KEPT + 200, term), IOFlushed::noop()).await.unwrap();
            log.put(b"m/row", Vec::new()).await.unwrap();
            // Only durable entries leave the cache.
            log.append(entries(KEPT + 200..KEPT + 201, term), IOFlushed::noop()).await.unwrap();
            let last = entries(KEPT - 1..KEPT, 0).next().map(|entry| entry.log_id);
            log.truncate_after(last).await.unwrap();
        }
        stop.store(true, Ordering::Relaxed);
        reading.await.unwrap();
    }

    /// A crash during a flush leaves two files of the write-ahead log. The rows of the older one need not be entries.
    #[test]
    fn loss_of_an_older_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options(dir.path(), READ_ONLY_MEMORY).unwrap();
        // Nothing is flushed.
        options.set_max_write_buffer_number(9);
        options.set_min_write_buffer_number_to_merge(8);
        options.set_write_buffer_size(1 << 20);
        let db = open_db(dir.path(), &options).unwrap();
        while files(dir.path()).unwrap().len() < 2 {
            db.put_opt(b"m/row", vec![1; 100_000], &rows::write_options(true)).unwrap();
        }
        Marker::replace(dir.path(), &db).unwrap();
        drop(db);
        drop(open_read_only(dir.path()).unwrap());
        let older = files(dir.path()).unwrap().remove(0);
        let is_refused = || matches!(open_read_only(dir.path()), Err(StartError::Corrupt { .. }));
        std::fs::write(&older, "").unwrap();
        assert!(is_refused());
        std::fs::remove_file(&older).unwrap();
        assert!(is_refused());
    }

    #[tokio::test]
    async fn backlog_for_the_state_holds_no_proposals() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), READ_ONLY_MEMORY, Encryption::default(), Metrics::new().unwrap()).unwrap();
        let id = |index| LogId { leader_id: LeaderId { term: 1 + index / 10_000, node_id: 7 }, index };
        let batch = Batch::new(Vec::new(), None).unwrap();
        let count = 3 * (READ_BYTES / entry_size(&Entry::new(id(0), Payload::Normal(batch.clone())))) as u64;
        let entries = (0..count).map(|index| Entry::new(id(index), Payload::Normal(batch.clone())));
        log.append(entries, IOFlushed::noop()).await.unwrap();
        let backlog: Vec<_> = log.entries_stream(1..count - 1).await.try_collect().await.unwrap();
        assert!(backlog.iter().map(|entry| entry.log_id).eq((1..count - 1).map(id)));
        assert!(backlog.iter().all(|entry| matches!(entry.payload, Payload::Blank)));
    }

    #[tokio::test]
    async fn commit_index_of_a_lost_history_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), READ_ONLY_MEMORY, Encryption::default(), Metrics::new().unwrap()).unwrap();
        let id = |(term, index)| LogId { leader_id: LeaderId { term, node_id: 7 }, index };
        let entries = [(1, 0), (1, 1), (2, 2), (2, 3)].map(id);
        log.append(entries.map(|id| Entry::new(id, Payload::Blank)), IOFlushed::noop()).await.unwrap();
        for lost in [(1, 2), (1, 3), (1, 9)] {
            let error = log.save_committed(Some(id(lost))).await.unwrap_err();
            assert!(error.to_string().contains("rolled back"), "{error}");
        }
        for committed in entries {
            log.save_committed(Some(committed)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn purged_entries_are_left_out_and_gaps_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), READ_ONLY_MEMORY, Encryption::default(), Metrics::new().unwrap()).unwrap();
        let id = |index| LogId { leader_id: LeaderId { term: 1, node_id: 7 }, index };
        let entries = |indexes: std::ops::Range<u64>| indexes.map(move |index| Entry::new(id(index), Payload::Blank));
        log.append(entries(0..1000), IOFlushed::noop()).await.unwrap();
        log.checkpointed(999);
        log.purge(id(899)).await.unwrap();
        for (start, end, expected) in
            [(1, 301, 0..0), (850, 902, 900..902), (900, 903, 900..903), (990, 1200, 990..1000)]
        {
            let read = log.limited_get_log_entries(start, end).await.unwrap();
            assert_eq!(read.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        }
        for gap in [1001..1003, 999..1001, 0..1] {
            assert!(log.append(entries(gap), IOFlushed::noop()).await.is_err());
        }
        let skips = entries(1000..1002).chain(entries(1003..1004));
        assert!(log.append(skips, IOFlushed::noop()).await.is_err());
        assert_eq!(log.bounds(), (900, 1000));
        log.append(entries(1000..1001), IOFlushed::noop()).await.unwrap();
        assert_eq!(log.bounds(), (900, 1001));
        // A snapshot may cover uncommitted entries of a higher term.
        let before = LogId { leader_id: LeaderId { term: 0, node_id: 7 }, index: 1500 };
        log.checkpointed(1500);
        log.purge(before).await.unwrap();
        assert_eq!(log.bounds(), (1501, 1501));
        log.append(entries(1501..1502), IOFlushed::noop()).await.unwrap();
    }
}
