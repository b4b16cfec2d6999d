//! Thread pool for CPU-intensive work: large bodies, long lists, API documents, compression.
//!
//! These threads have a lower scheduling priority, so small requests and Raft don't wait for them. Within the pool,
//! each user gets up to half of the threads, and of the memory for decoded objects.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kontiki_base::metrics::{Counted, add};
use parking_lot::Mutex;
use prometheus::IntGauge;
use rustix::process::setpriority_process;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::scheduler::{ByOwner, Owner, Scheduler};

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

/// CPU time after which a decision counts as lengthy. It holds up a thread that also serves connections.
const LENGTHY: Duration = Duration::from_millis(5);
/// How long the pool runs the writes to a table after a lengthy decision.
const LENGTHY_MEMORY: Duration = Duration::from_secs(60);

static POOL: LazyLock<Pool> = LazyLock::new(Pool::new);

static WAITING: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Number of large requests that wait for memory for their decoded objects.";
    add(IntGauge::new("kontiki_compute_requests_waiting", help))
});

/// The tables with lengthy decisions, and until when others are expected. Usually empty.
static LENGTHY_TABLES: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

struct Pool {
    _threads: Runtime,
    scheduler: Scheduler,
    /// The memory for decoded objects, and a permit for each kilobyte of it. An owner gets up to half.
    kilobytes: usize,
    memory: Semaphore,
    memory_by_owner: ByOwner<Semaphore>,
}

impl Pool {
    fn new() -> Pool {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(THREADS_PER_CORE * cores).thread_name("compute").enable_time().on_thread_start(|| {
            // On Linux this applies to the current thread only. A failure affects only performance under load.
            let _ = setpriority_process(None, NICENESS);
        });
        // The server can't run without threads.
        let threads = runtime.build().expect("threads for long computations");
        let scheduler = Scheduler::new(threads.handle().clone(), THREADS_PER_CORE * cores / 2);
        scheduler.register_metric("kontiki_compute_tasks_waiting");
        let kilobytes = (DECODED_BYTES_PER_TWO_CORES >> 10) * cores.div_ceil(2);
        Pool {
            _threads: threads,
            scheduler,
            kilobytes,
            memory: Semaphore::new(kilobytes),
            memory_by_owner: ByOwner::new(|| Semaphore::new(kilobytes / 2)),
        }
    }
}

/// Runs a request on the pool, once its user has the memory for it. Its objects take `memory` bytes when they are decoded.
pub async fn request<T: Send + 'static>(
    user: &str,
    memory: usize,
    request: impl Future<Output = T> + Send + 'static,
) -> T {
    // A part of a request that is on the pool already: requests that held memory and waited for more could deadlock.
    if MEMORY.try_with(|_| ()).is_ok() {
        return Box::pin(request).await;
    }
    let owner = Owner::new(user);
    let memory = Memory::acquire(owner, memory >> 10).await;
    on_pool(owner, MEMORY.scope(RefCell::new(Some(memory)), request)).await
}

/// Waits for an external server, such as a webhook. A request on the pool releases its memory while it waits, so that a
/// slow server doesn't block other requests. It decodes its objects again when it has the answer.
pub async fn wait<T>(answer: impl Future<Output = T>) -> T {
    let left = MEMORY.try_with(RefCell::take).ok().flatten().map(|memory| (memory.owner, memory.kilobytes));
    let answer = answer.await;
    if let Some((owner, kilobytes)) = left {
        let memory = Memory::acquire(owner, kilobytes).await;
        MEMORY.with(|own| own.replace(Some(memory)));
    }
    answer
}

/// The memory that a request on the pool has reserved for decoded objects.
struct Memory {
    owner: Owner,
    kilobytes: usize,
    /// Those of the owner, and those of all.
    _permits: [Option<SemaphorePermit<'static>>; 2],
}

tokio::task_local! {
    static MEMORY: RefCell<Option<Memory>>;
}

impl Memory {
    /// Waits for this much memory, or for as much as there is.
    async fn acquire(owner: Owner, kilobytes: usize) -> Memory {
        let _waiting = Counted::new(WAITING.clone());
        let own = POOL.memory_by_owner.of(owner);
        // The semaphores are never closed.
        let own = own.acquire_many(kilobytes.min(POOL.kilobytes / 2) as u32).await.ok();
        let all = POOL.memory.acquire_many(kilobytes.min(POOL.kilobytes) as u32).await.ok();
        Memory { owner, kilobytes, _permits: [own, all] }
    }
}

/// Runs a function on the pool, charged to the owner of the calling task.
pub async fn run<T: Send + 'static>(function: impl FnOnce() -> T + Send + 'static) -> T {
    on_pool(Owner::current(), async move { function() }).await
}

/// Runs work on the pool that other clients may wait for. It must not wait in the queue of the client that began it.
pub async fn for_all<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    on_pool(Owner::SERVER, work).await
}

/// Runs work on the pool. If the caller stops waiting, the work is dropped at once, and not when its turn comes: a client
/// could otherwise fill the memory with requests that it has cancelled.
async fn on_pool<T: Send + 'static>(owner: Owner, work: impl Future<Output = T> + Send + 'static) -> T {
    let waiting = Waiting(Arc::new(Mutex::new(Some(Box::pin(work)))));
    let work = waiting.0.clone();
    let poll = move |cx: &mut Context<'_>| work.lock().as_mut().map_or(Poll::Pending, |work| work.as_mut().poll(cx));
    POOL.scheduler.spawn(owner, std::future::poll_fn(poll)).await
}

struct Waiting<F>(Arc<Mutex<Option<F>>>);

impl<F> Drop for Waiting<F> {
    fn drop(&mut self) {
        // Work that is running is dropped with its task, after the current poll.
        drop(self.0.try_lock().and_then(|mut work| work.take()));
    }
}

/// Makes a decision about an object of a table. If it takes long, [`is_lengthy`] sends the next ones to the pool. The
/// cost can't be known before: it depends on the rules of a custom type, on admission policies and their parameters,
/// and on the roles of the user.
pub fn decide<T>(table: &str, decision: impl FnOnce() -> T) -> T {
    // On the pool already.
    if MEMORY.try_with(|_| ()).is_ok() {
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::*;

    /// The memory that one user can have.
    fn half() -> usize {
        POOL.kilobytes << 9
    }

    #[tokio::test]
    async fn long_work_of_one_user_does_not_block_others() {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(std::sync::Mutex::new(held));
        let work = (0..2 * POOL.scheduler.runtime().metrics().num_workers()).map(|_| {
            let held = held.clone();
            tokio::spawn(request("greedy", 0, async move { drop(held.lock().map(|held| held.recv())) }))
        });
        let work: Vec<_> = work.collect();
        tokio::task::yield_now().await;
        let is_apart = |name: &String| Owner::new(name).index(2) != Owner::new("greedy").index(2);
        let modest = (0..).map(|n: u32| n.to_string()).find(is_apart).unwrap();
        assert_eq!(timeout(Duration::from_secs(10), request(&modest, 0, async { 1 })).await, Ok(1));
        // Cancelled work doesn't stay in the queue.
        let body = Arc::new(());
        let queued = body.clone();
        assert!(request("greedy", 0, async move { drop(queued) }).now_or_never().is_none());
        assert_eq!(Arc::strong_count(&body), 1);
        drop(release);
        for one in work {
            one.await.unwrap();
        }
    }

    #[tokio::test]
    async fn request_keeps_its_memory_unless_it_waits_for_an_external_server() {
        let [(first, begins_to_wait), (second, answered)] = [(); 2].map(|()| tokio::sync::oneshot::channel::<()>());
        let patient = tokio::spawn(request("patient", half(), async { (begins_to_wait.await, wait(answered).await) }));
        tokio::task::yield_now().await;
        let mut next = Box::pin(request("patient", half(), async { 1 }));
        assert!((&mut next).now_or_never().is_none() && WAITING.get() > 0);
        first.send(()).unwrap();
        assert_eq!(timeout(Duration::from_secs(10), next).await, Ok(1));
        second.send(()).unwrap();
        assert_eq!(patient.await.unwrap(), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn large_waiting_requests_do_not_deadlock() {
        let one = || tokio::spawn(request("large", half(), async { wait(tokio::task::yield_now()).await }));
        let all = futures_util::future::join_all((0..20).map(|_| one()));
        assert!(timeout(Duration::from_secs(10), all).await.is_ok());
    }

    #[tokio::test]
    async fn parts_of_a_request_share_its_memory() {
        let nested = request("nested", half(), request("nested", half(), async { 1 }));
        assert_eq!(timeout(Duration::from_secs(10), nested).await, Ok(1));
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
