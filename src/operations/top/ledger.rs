//! One replica's accounting: the running requests, and the timeline into which they are counted.
//!
//! An ordinary request locks only the *shard* of the thread on which it began. The shard buffers its counts, and passes them to
//! the timeline in batches. Locks are taken in the order sweep, shard, timeline.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use http::StatusCode;
use kontiki_base::request::RequestInfo;
use kontiki_base::user::User;
use kontiki_server::operations::{LedgerEntry, Tracker};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::fsync::FsyncEstimator;
use super::report::{DelayedRequests, ReplicaActivity};
use super::request::{RunningRequest, Sample, Severity};
use super::slow_log::SlowLog;
use super::tables::{Capacity, Tables};
use super::timeline::{MAX_PERIODS, Timeline};

const SHARDS: usize = 8;
/// The number of running requests that a sweep samples before it lets the shard's threads continue.
const SWEEP_BATCH: usize = 128;

/// The most memory that the tables can take. Besides the open period, one sum is being built at a time.
const MAX_BYTES: usize =
    SHARDS * Capacity::BUFFER.bytes() + 2 * Capacity::OPEN.bytes() + (MAX_PERIODS + 1) * Capacity::CLOSED.bytes();
const _: () = assert!(MAX_BYTES <= 1_900_000);

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD_INDEX: usize = NEXT_SHARD.fetch_add(1, Relaxed) % SHARDS;
}

pub(crate) struct Ledger {
    started: Instant,
    shards: [Mutex<Shard>; SHARDS],
    timeline: Mutex<Timeline>,
    /// Held during a sweep and the merge that follows it.
    sweep: Mutex<()>,
    /// Admits one inquiry at a time to a blocking thread. The others wait without a thread, and can time out.
    pub(super) inquiry_permit: Arc<Semaphore>,
    pub(super) fsync: FsyncEstimator,
    pub(super) log: SlowLog,
}

/// Aligned, so that shards share no cache line.
#[repr(align(64))]
struct Shard {
    running: HashMap<u64, RunningRequest>,
    next_id: u64,
    buffer: Tables,
}

impl Default for Ledger {
    fn default() -> Ledger {
        let shard =
            |_| Mutex::new(Shard { running: HashMap::new(), next_id: 0, buffer: Tables::new(Capacity::BUFFER) });
        Ledger {
            started: Instant::now(),
            shards: std::array::from_fn(shard),
            timeline: Mutex::default(),
            sweep: Mutex::default(),
            inquiry_permit: Arc::new(Semaphore::new(1)),
            fsync: FsyncEstimator::default(),
            log: SlowLog::default(),
        }
    }
}

impl Ledger {
    /// Registers a request that has just arrived.
    pub fn track(self: &Arc<Self>, info: Arc<RequestInfo>, agent: &[u8], address: IpAddr, is_dry_run: bool) -> Tracker {
        let request = RunningRequest::new(info, agent, address, is_dry_run);
        let meter = request.meter.clone();
        let shard_index = SHARD_INDEX.with(|index| *index);

        let mut shard = self.shards[shard_index].lock();
        let id = shard.next_id;
        shard.next_id += 1;
        shard.running.insert(id, request);
        drop(shard);
        Tracker { entry: Arc::new(Registration { ledger: self.clone(), shard_index, id }), meter }
    }

    pub(super) fn close_period(&self, now: Instant) {
        let _sweep = self.sweep.lock();
        self.sweep(now, |_, _| {});
        self.timeline.lock().close_period(now - self.started);
    }

    /// The activity of the last `window`, up to the present state of the running requests.
    pub(super) fn activity(&self, now: Instant, window: Duration) -> ReplicaActivity {
        let _sweep = self.sweep.lock();
        let mut sum = Tables::new(Capacity::OPEN);
        self.sweep(now, |request, sample| request.count_presence(sample, &mut sum));
        let covered = self.timeline.lock().sum_into(&mut sum, now - self.started, window);
        sum.into_report(covered)
    }

    pub(super) fn delayed_requests(&self, now: Instant) -> DelayedRequests {
        let _sweep = self.sweep.lock();
        self.sweep(now, |_, _| {});
        self.timeline.lock().delayed_requests(now - self.started)
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        let buffers: usize = self.shards.iter().map(|shard| shard.lock().buffer.allocated_bytes()).sum();
        buffers + self.timeline.lock().allocated_bytes()
    }

    /// Brings the timeline up to date with the running requests and the shards' buffers.
    fn sweep(&self, now: Instant, mut visit: impl FnMut(&RunningRequest, &Sample)) {
        for shard in &self.shards {
            let ids: Vec<u64> = shard.lock().running.keys().copied().collect();
            for batch in ids.chunks(SWEEP_BATCH) {
                let mut shard = shard.lock();
                let mut timeline = self.timeline.lock();
                for id in batch {
                    let Some(request) = shard.running.get_mut(id) else { continue };
                    let sample = request.sample(now, || self.fsync.estimate(now));
                    request.count_progress(&sample, &mut timeline.open);
                    visit(request, &sample);
                }
                // After a plain unlock, the next batch would take the locks before a waiting request wakes up.
                MutexGuard::unlock_fair(timeline);
                MutexGuard::unlock_fair(shard);
            }

            let mut shard = shard.lock();
            shard.buffer.drain_into(&mut self.timeline.lock().open);
            shard.running.shrink_to(2 * ids.len());
        }
    }
}

/// A running request's place in the ledger. Dropping it counts the request's end.
struct Registration {
    ledger: Arc<Ledger>,
    shard_index: usize,
    id: u64,
}

impl Registration {
    fn update(&self, change: impl FnOnce(&mut RunningRequest)) {
        if let Some(request) = self.ledger.shards[self.shard_index].lock().running.get_mut(&self.id) {
            change(request);
        }
    }
}

impl LedgerEntry for Registration {
    fn set_user(&self, user: &Arc<User>) {
        self.update(|request| request.user = Some(user.clone()));
    }

    fn set_status(&self, status: StatusCode) {
        self.update(|request| request.status = Some(status));
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let Ledger { shards, timeline, fsync, log, .. } = &*self.ledger;
        let mut shard = shards[self.shard_index].lock();
        let Some(mut request) = shard.running.remove(&self.id) else { return };

        let now = Instant::now();
        let sample = request.sample(now, || fsync.estimate(now));
        if sample.severity == Severity::Ordinary {
            request.count_end(&sample, &mut shard.buffer);
            if shard.buffer.is_full() {
                shard.buffer.drain_into(&mut timeline.lock().open);
            }
            return;
        }

        drop(shard);
        request.count_end(&sample, &mut timeline.lock().open);
        if sample.severity == Severity::VerySlow {
            log.write(&request, sample.age);
        }
    }
}
