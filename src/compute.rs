//! Thread pool for CPU-intensive work: large bodies, long lists, API documents, compression.
//!
//! These threads have a lower scheduling priority, so small requests and Raft don't wait for them. Within the pool,
//! each user gets up to half of the threads, and of the memory for decoded objects.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus::IntGauge;
use rustix::process::setpriority_process;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use crate::metrics::{Counted, add};

/// Minimum size of a large body or object, in bytes.
pub const LARGE: usize = 32 << 10;

/// Minimum memory of a large object when it is decoded, in bytes. A short body can contain many small objects.
pub const LARGE_DECODED: usize = 1 << 20;

/// A list of more objects than this is long.
pub const MANY: usize = 100;

/// Nice value of the threads, which gives them a third of the CPU share of other threads.
const NICENESS: i32 = 5;
/// More than one, so that long-running work of one user leaves threads to other users.
const THREADS_PER_CORE: usize = 4;
/// Limit on the memory of decoded objects at a time, in bytes for every two cores. A request needs up to three copies.
const DECODED_BYTES_PER_TWO_CORES: usize = 64 << 20;
/// Number of per-user request counters. Users whose hashes collide share a counter.
const USER_COUNTERS: usize = 64;

/// CPU time after which a decision counts as lengthy. It holds up a thread that also serves connections.
const LENGTHY: Duration = Duration::from_millis(5);
/// How long the pool runs the writes to a table after a lengthy decision.
const LENGTHY_MEMORY: Duration = Duration::from_secs(60);

static POOL: LazyLock<Pool> = LazyLock::new(Pool::new);

static WAITING: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Number of large requests that wait for a thread, or for memory for their decoded objects.";
    add(IntGauge::new("kontiki_compute_requests_waiting", help))
});

/// The tables with lengthy decisions, and until when others are expected. Usually empty.
static LENGTHY_TABLES: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

struct Pool {
    threads: Runtime,
    /// Permits to compute, one for each thread.
    turns: Shares,
    /// Permits for the memory of decoded objects, in kilobytes.
    memory: Shares,
    hasher: RandomState,
}

impl Pool {
    fn new() -> Pool {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = THREADS_PER_CORE * cores;
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(threads).thread_name("compute").enable_time().on_thread_start(|| {
            // On Linux this applies to the current thread only. A failure affects only performance under load.
            let _ = setpriority_process(None, NICENESS);
        });
        Pool {
            // The server can't run without threads.
            threads: runtime.build().expect("threads for long computations"),
            turns: Shares::new(threads),
            memory: Shares::new((DECODED_BYTES_PER_TWO_CORES >> 10) * cores.div_ceil(2)),
            hasher: RandomState::new(),
        }
    }
}

fn counter(user: &str) -> usize {
    POOL.hasher.hash_one(user) as usize % USER_COUNTERS
}

/// Permits of which one user gets up to half.
struct Shares {
    total: usize,
    all: Semaphore,
    by_user: Vec<Semaphore>,
}

/// Permits of one user, and those of all.
type Permits = [Option<SemaphorePermit<'static>>; 2];

impl Shares {
    fn new(total: usize) -> Shares {
        let by_user = (0..USER_COUNTERS).map(|_| Semaphore::new(half(total))).collect();
        Shares { total, all: Semaphore::new(total), by_user }
    }

    /// Waits for `number` permits, or for as many as there are. `user` is the index of the user's counter.
    async fn acquire(&'static self, user: usize, number: usize) -> Permits {
        let _waiting = Counted::new(WAITING.clone());
        // The semaphores are never closed.
        let own = self.by_user[user].acquire_many(number.min(half(self.total)) as u32).await.ok();
        [own, self.all.acquire_many(number.min(self.total) as u32).await.ok()]
    }
}

fn half(total: usize) -> usize {
    (total / 2).max(1)
}

/// Runs a request on the pool, once its user has a free slot. Its objects take `memory` bytes when they are decoded.
pub async fn request<T: Send + 'static>(
    user: &str,
    memory: usize,
    request: impl Future<Output = T> + Send + 'static,
) -> T {
    // A part of a request that is on the pool already: requests that held one slot and waited for another could
    // deadlock.
    if SLOT.try_with(|_| ()).is_ok() {
        return Box::pin(request).await;
    }
    let slot = Slot::acquire(counter(user), memory >> 10).await;
    Task(POOL.threads.spawn(SLOT.scope(RefCell::new(Some(slot)), request))).await
}

/// Waits for an external server, such as a webhook. A request on the pool releases its slot while it waits, so that a
/// slow server doesn't block other requests.
pub async fn wait<T>(answer: impl Future<Output = T>) -> T {
    // Release the memory, too: the request decodes its objects again when it has the answer.
    let left = SLOT.try_with(RefCell::take).ok().flatten().map(|slot| (slot.user, slot.kilobytes));
    let answer = answer.await;
    if let Some((user, kilobytes)) = left {
        let slot = Slot::acquire(user, kilobytes).await;
        SLOT.with(|own| own.replace(Some(slot)));
    }
    answer
}

/// Waits for the other replicas. A request on the pool lets others compute while it waits, because without a quorum
/// this takes until its timeout. It still has its objects, so it keeps the permits for their memory.
pub async fn wait_for_quorum<T>(answer: impl Future<Output = T>) -> T {
    let mut left = SLOT.try_with(RefCell::take).ok().flatten();
    left.iter_mut().for_each(|slot| drop(slot.turn.take()));
    let answer = answer.await;
    if let Some(mut slot) = left {
        slot.turn = Some(POOL.turns.acquire(slot.user, 1).await);
        SLOT.with(|own| own.replace(Some(slot)));
    }
    answer
}

/// Permits of a request that runs on the pool. Who has a turn never waits for memory, so requests can't deadlock.
struct Slot {
    /// Index of the user's counter.
    user: usize,
    /// Memory of decoded objects.
    kilobytes: usize,
    _memory: Permits,
    /// `None` while the request waits for the other replicas.
    turn: Option<Permits>,
}

tokio::task_local! {
    static SLOT: RefCell<Option<Slot>>;
}

impl Slot {
    async fn acquire(user: usize, kilobytes: usize) -> Slot {
        let memory = POOL.memory.acquire(user, kilobytes).await;
        Slot { user, kilobytes, _memory: memory, turn: Some(POOL.turns.acquire(user, 1).await) }
    }
}

/// Runs a function on the pool.
pub async fn run<T: Send + 'static>(function: impl FnOnce() -> T + Send + 'static) -> T {
    Task(POOL.threads.spawn(async move { function() })).await
}

/// Makes a decision about an object of a table. If it takes long, [`is_lengthy`] sends the next ones to the pool. The
/// cost can't be known before: it depends on the rules of a custom type, on admission policies and their parameters,
/// and on the roles of the user.
pub fn decide<T>(table: &str, decision: impl FnOnce() -> T) -> T {
    // On the pool already.
    if SLOT.try_with(|_| ()).is_ok() {
        return decision();
    }
    let begun = cpu_time();
    let outcome = decision();
    let took = cpu_time().saturating_sub(begun);
    if took > LENGTHY {
        tracing::debug!(table, ?took, "a decision has taken long");
        let now = Instant::now();
        let mut tables = LENGTHY_TABLES.lock();
        tables.retain(|_, until| now < *until);
        tables.insert(table.to_owned(), now + LENGTHY_MEMORY);
    }
    outcome
}

/// Whether the next decisions about objects of a table should run on the pool, because one has taken long recently.
pub fn is_lengthy(table: &str) -> bool {
    LENGTHY_TABLES.lock().get(table).is_some_and(|until| Instant::now() < *until)
}

/// The CPU time of this thread.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Aborts the task when dropped, and propagates its panics.
struct Task<T>(JoinHandle<T>);

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match ready!(Pin::new(&mut self.0).poll(cx)) {
            Ok(output) => Poll::Ready(output),
            Err(error) => match error.try_into_panic() {
                Ok(panic) => resume_unwind(panic),
                // The task was cancelled because the process is shutting down.
                Err(_) => Poll::Pending,
            },
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn long_work_of_one_user_does_not_block_others() {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = std::sync::Arc::new(std::sync::Mutex::new(held));
        let work = (0..2 * POOL.threads.metrics().num_workers()).map(|_| {
            let held = held.clone();
            tokio::spawn(request("greedy", 0, async move { drop(held.lock().map(|held| held.recv())) }))
        });
        let work: Vec<_> = work.collect();
        tokio::task::yield_now().await;
        let modest = (0..).map(|n: u32| n.to_string()).find(|name| counter(name) != counter("greedy")).unwrap();
        assert_eq!(timeout(Duration::from_secs(10), request(&modest, 0, async { 1 })).await, Ok(1));
        let others_wait = async {
            while WAITING.get() == 0 {
                tokio::task::yield_now().await;
            }
        };
        assert!(timeout(Duration::from_secs(10), others_wait).await.is_ok());
        drop(release);
        for one in work {
            one.await.unwrap();
        }
    }

    #[tokio::test]
    async fn waiting_request_releases_its_slot() {
        let slots = half(POOL.turns.total);
        let (release, held) = tokio::sync::watch::channel(());
        let waiting = (0..slots).map(|_| {
            let mut held = held.clone();
            tokio::spawn(request("patient", 0, async move { wait(held.changed()).await.is_ok() }))
        });
        let waiting: Vec<_> = waiting.collect();
        assert_eq!(timeout(Duration::from_secs(10), request("patient", 0, async { 1 })).await, Ok(1));
        release.send(()).unwrap();
        for one in waiting {
            assert!(one.await.unwrap());
        }
    }

    #[tokio::test]
    async fn large_waiting_requests_do_not_deadlock() {
        let half = DECODED_BYTES_PER_TWO_CORES / 2;
        let one = || tokio::spawn(request("large", half, async { wait(tokio::task::yield_now()).await }));
        let all = futures_util::future::join_all((0..20).map(|_| one()));
        assert!(timeout(Duration::from_secs(10), all).await.is_ok());
    }

    #[tokio::test]
    async fn requests_without_quorum_let_others_compute_and_keep_their_memory() {
        let writes = 2 * half(POOL.turns.total);
        let begun = std::sync::Arc::new(Semaphore::new(0));
        let (release, held) = tokio::sync::watch::channel(());
        let waiting = (0..writes).map(|_| {
            let (begun, mut held) = (begun.clone(), held.clone());
            tokio::spawn(request("writer", LARGE_DECODED, async move {
                begun.add_permits(1);
                wait_for_quorum(held.changed()).await.is_ok()
            }))
        });
        let waiting: Vec<_> = waiting.collect();
        // More than the user has turns.
        assert!(timeout(Duration::from_secs(10), begun.acquire_many(writes as u32)).await.is_ok());
        assert_eq!(timeout(Duration::from_secs(10), request("writer", 0, async { 1 })).await, Ok(1));
        let free = POOL.memory.by_user[counter("writer")].available_permits();
        assert!(free <= half(POOL.memory.total) - writes * (LARGE_DECODED >> 10), "{free}");
        release.send(()).unwrap();
        for one in waiting {
            assert!(one.await.unwrap());
        }
    }

    #[tokio::test]
    async fn parts_of_a_request_share_its_slot() {
        let nested = || tokio::spawn(request("nested", 0, request("nested", 0, async { 1 })));
        let all = futures_util::future::join_all((0..4 * POOL.turns.total).map(|_| nested()));
        assert!(timeout(Duration::from_secs(10), all).await.is_ok());
    }

    #[tokio::test]
    async fn writes_like_a_lengthy_one_run_on_the_pool() {
        let work = || {
            let begun = cpu_time();
            while cpu_time() - begun <= LENGTHY {}
        };
        decide("short", || ());
        request("pooled", 0, async move { decide("pooled", work) }).await;
        decide("long", work);
        assert_eq!(["short", "pooled", "long"].map(is_lengthy), [false, false, true]);
    }

    #[tokio::test]
    async fn panics_propagate_to_the_caller() {
        let panicked = std::panic::AssertUnwindSafe(run(|| panic!("planted"))).catch_unwind().await;
        assert_eq!(panicked.unwrap_err().downcast_ref(), Some(&"planted"));
    }
}
