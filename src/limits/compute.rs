//! Thread pool for CPU-intensive work: large bodies, long lists, API documents, compression.
//!
//! These threads have a lower scheduling priority, so small requests and Raft don't wait for them. Within the pool,
//! each user gets up to half of the threads, and of the memory for decoded objects.
//!
//! A replica owns its [`Pool`]. The functions of this module find it as `tokio::spawn` finds its runtime: the threads of the
//! replica [enter](Pool::enter) it. Other threads, such as those of commands, serve no clients and do the work themselves.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kontiki_base::metrics::Counted;
use kontiki_base::user::User;
use parking_lot::Mutex;
use rustix::process::setpriority_process;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};

use crate::budget::{Budget, Permit};
use crate::meter::{self, Meter, Step};
use crate::metrics::METRICS;
use crate::owner::Owner;
use crate::scheduler::Scheduler;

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

/// CPU time after which a decision counts as lengthy. It holds up a thread that also serves connections.
const LENGTHY_CPU_TIME: Duration = Duration::from_millis(5);
/// How long the pool runs the writes to a table after a lengthy decision.
const OFFLOAD_PERIOD: Duration = Duration::from_secs(60);

/// Clones share the same threads.
#[derive(Clone)]
pub struct Pool(Arc<Shared>);

struct Shared {
    scheduler: Scheduler,
    /// The memory for decoded objects, in kilobytes.
    memory: Budget,
    /// The tables that had a lengthy decision, each with the time until which its writes run on the pool. Usually empty.
    lengthy_tables: Mutex<BTreeMap<String, Instant>>,
}

thread_local! {
    static ENTERED: RefCell<Option<Pool>> = const { RefCell::new(None) };
}

impl Pool {
    /// Starts the threads for a machine with this many cores. They end with the runtime. `decoded_bytes` limits the decoded
    /// objects at a time. A request needs up to three copies of them.
    pub fn start(cores: usize, decoded_bytes: usize) -> io::Result<(Pool, Runtime)> {
        // The threads start before the pool exists, so each waits for it in this cell.
        let pool_cell = Arc::new(OnceLock::<Pool>::new());
        let cell_for_threads = pool_cell.clone();
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(THREADS_PER_CORE * cores).thread_name("compute").enable_time();
        runtime.on_thread_start(move || {
            // On Linux this applies to the current thread only. A failure affects only performance under load.
            let _ = setpriority_process(None, NICENESS);
            cell_for_threads.wait().enter();
        });
        let runtime = runtime.build()?;

        let kilobytes = decoded_bytes >> 10;
        let pool = Pool(Arc::new(Shared {
            scheduler: Scheduler::new(runtime.handle().clone(), THREADS_PER_CORE * cores / 2),
            memory: Budget::per_owner(kilobytes / 2).with_total(kilobytes),
            lengthy_tables: Mutex::default(),
        }));
        Ok((pool_cell.get_or_init(|| pool).clone(), runtime))
    }

    /// Makes this the pool of the calling thread.
    pub fn enter(&self) {
        ENTERED.set(Some(self.clone()));
    }

    /// Undoes [`Pool::enter`].
    pub fn exit(&self) {
        ENTERED.with_borrow_mut(|entered| entered.take_if(|pool| Arc::ptr_eq(&pool.0, &self.0)));
    }

    /// The pool of the calling thread.
    pub fn current() -> Option<Pool> {
        ENTERED.with_borrow(Clone::clone)
    }

    pub fn scheduler(&self) -> &Scheduler {
        &self.0.scheduler
    }

    /// The memory that running requests have reserved for decoded objects.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        (self.0.memory.held() as u64) << 10
    }

    /// Waits for memory. A request that needs more than a tenant's limit takes that whole limit.
    async fn reserve(self, owner: Owner, kilobytes: usize) -> Reservation {
        let _waiting = Counted::new(METRICS.compute_requests_waiting.clone());
        let _queued = meter::waiting(Step::Queue);
        let permit = self.0.memory.acquire(owner, kilobytes).await;
        Reservation { pool: self, owner, kilobytes, _permit: permit }
    }
}

/// Runs a request on the pool, once its user has the memory for it. Its objects take `memory` bytes when they are decoded.
pub async fn request<T: Send + 'static>(
    user: &User,
    memory: usize,
    request: impl Future<Output = T> + Send + 'static,
) -> T {
    // A part of a request that is on the pool already stays there: requests that held memory and waited for more could deadlock.
    let Some(pool) = Pool::current().filter(|_| !is_in_request()) else { return Box::pin(request).await };
    let owner = Owner::account(user);
    let memory = pool.reserve(owner, memory >> 10).await;
    on_pool(owner, RESERVATION.scope(RefCell::new(Some(memory)), request)).await
}

/// Waits for an external server, such as a webhook. A request on the pool releases its memory while it waits, so that a
/// slow server doesn't block other requests. It decodes its objects again when it has the answer.
pub async fn wait<T>(answer: impl Future<Output = T>) -> T {
    let reservation = RESERVATION.try_with(RefCell::take).ok().flatten();
    // This drops the permit, which releases the memory.
    let reserve_again =
        reservation.map(|Reservation { pool, owner, kilobytes, .. }| move || pool.reserve(owner, kilobytes));

    let answer = answer.await;

    if let Some(reserve_again) = reserve_again {
        let reservation = reserve_again().await;
        RESERVATION.with(|current| current.replace(Some(reservation)));
    }
    answer
}

/// The memory that a request on the pool has reserved for decoded objects.
struct Reservation {
    pool: Pool,
    owner: Owner,
    kilobytes: usize,
    _permit: Permit,
}

tokio::task_local! {
    /// Set in tasks that run a [`request`]. Holds `None` during a [`wait`].
    static RESERVATION: RefCell<Option<Reservation>>;
}

/// Whether the calling task is a [`request`] on the pool.
fn is_in_request() -> bool {
    RESERVATION.try_with(|_| ()).is_ok()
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
    let work = Box::pin(work);
    let Some(pool) = Pool::current() else { return work.await };

    let waiting = CancelOnDrop(Arc::new(Mutex::new(Some(work))));
    let work = waiting.0.clone();
    let mut meter = Meter::current();
    let poll = move |cx: &mut Context<'_>| {
        meter
            .poll_with_cpu_clock(cpu_time, || work.lock().as_mut().map_or(Poll::Pending, |work| work.as_mut().poll(cx)))
    };
    let _queued = meter::waiting(Step::CpuQueue);
    pool.scheduler().spawn(owner, std::future::poll_fn(poll)).await
}

/// The caller's handle to a future on the pool. Dropping the handle drops the future.
struct CancelOnDrop<F>(Arc<Mutex<Option<F>>>);

impl<F> Drop for CancelOnDrop<F> {
    fn drop(&mut self) {
        // Work that is running is dropped with its task, after the current poll.
        drop(self.0.try_lock().and_then(|mut work| work.take()));
    }
}

/// Runs a *decision*, such as the validation or admission of an object in `table`, and measures its CPU time. If it is
/// lengthy, [`is_lengthy`] sends later writes to the pool. The cost can't be predicted, because it depends on CRD rules, on
/// admission policies and their parameters, and on the user's roles.
pub fn decide<T>(table: &str, decision: impl FnOnce() -> T) -> T {
    if is_in_request() {
        return decision();
    }

    let began = Instant::now();
    let cpu_time_before = cpu_time();
    let outcome = decision();
    // The CPU clock needs a system call, and the wall clock rules out nearly all decisions.
    if began.elapsed() < LENGTHY_CPU_TIME / 2 {
        return outcome;
    }

    let took = cpu_time().saturating_sub(cpu_time_before);
    if took > LENGTHY_CPU_TIME
        && let Some(pool) = Pool::current()
    {
        tracing::debug!(table, ?took, "a decision has taken long");
        let now = Instant::now();
        let mut tables = pool.0.lengthy_tables.lock();
        tables.retain(|_, until| now < *until);
        tables.insert(table.to_owned(), now + OFFLOAD_PERIOD);
    }
    outcome
}

/// Whether the next decisions about objects of a table should run on the pool, because one has taken long recently.
pub fn is_lengthy(table: &str) -> bool {
    let until = ENTERED.with_borrow(|pool| pool.as_ref()?.0.lengthy_tables.lock().get(table).copied());
    until.is_some_and(|until| Instant::now() < until)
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

    const DECODED_BYTES: usize = 64 << 20;

    /// The memory that one user can have.
    const HALF: usize = DECODED_BYTES / 2;

    /// A pool for two cores, which the thread of the test has entered.
    struct Entered(Option<Runtime>);

    fn enter() -> Entered {
        let (pool, runtime) = Pool::start(2, DECODED_BYTES).unwrap();
        pool.enter();
        Entered(Some(runtime))
    }

    impl Drop for Entered {
        fn drop(&mut self) {
            self.0.take().unwrap().shutdown_background();
        }
    }

    fn user(name: &str) -> User {
        User { name: name.into(), ..User::default() }
    }

    async fn request<T: Send + 'static>(
        name: &str,
        memory: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        super::request(&user(name), memory, work).await
    }

    #[tokio::test]
    async fn long_work_of_one_user_does_not_block_others() {
        let _pool = enter();
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(std::sync::Mutex::new(held));
        let work = (0..4 * THREADS_PER_CORE).map(|_| {
            let held = held.clone();
            tokio::spawn(request("greedy", 0, async move { drop(held.lock().map(|held| held.recv())) }))
        });
        let work: Vec<_> = work.collect();
        tokio::task::yield_now().await;
        let is_apart = |name: &String| Owner::user(&user(name)).index(2) != Owner::user(&user("greedy")).index(2);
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
        let _pool = enter();
        let [(first, begins_to_wait), (second, answered)] = [(); 2].map(|()| tokio::sync::oneshot::channel::<()>());
        let patient = tokio::spawn(request("patient", HALF, async { (begins_to_wait.await, wait(answered).await) }));
        tokio::task::yield_now().await;
        let mut next = Box::pin(request("patient", HALF, async { 1 }));
        assert!((&mut next).now_or_never().is_none() && METRICS.compute_requests_waiting.get() > 0);
        first.send(()).unwrap();
        assert_eq!(timeout(Duration::from_secs(10), next).await, Ok(1));
        second.send(()).unwrap();
        assert_eq!(patient.await.unwrap(), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn large_waiting_requests_do_not_deadlock() {
        let _pool = enter();
        let one = || tokio::spawn(request("large", HALF, async { wait(tokio::task::yield_now()).await }));
        let all = futures_util::future::join_all((0..20).map(|_| one()));
        assert!(timeout(Duration::from_secs(10), all).await.is_ok());
    }

    #[tokio::test]
    async fn parts_of_a_request_share_its_memory() {
        let _pool = enter();
        let nested = request("nested", HALF, request("nested", HALF, async { 1 }));
        assert_eq!(timeout(Duration::from_secs(10), nested).await, Ok(1));
    }

    #[tokio::test]
    async fn writes_like_a_lengthy_one_run_on_the_pool() {
        let _pool = enter();
        let work = || {
            let cpu_time_before = cpu_time();
            while cpu_time() - cpu_time_before <= LENGTHY_CPU_TIME {}
        };
        decide("short", || ());
        decide("short", || std::thread::sleep(2 * LENGTHY_CPU_TIME));
        request("pooled", 0, async move { decide("pooled", work) }).await;
        decide("long", work);
        assert_eq!(["short", "pooled", "long"].map(is_lengthy), [false, false, true]);
    }

    #[tokio::test]
    async fn work_moves_only_from_threads_that_have_entered_the_pool() {
        let thread = || std::thread::current().id();
        let _pool = enter();
        assert_ne!(run(thread).await, thread());
        assert!(run(|| Pool::current().is_some()).await);
        Pool::current().unwrap().exit();
        assert_eq!(run(thread).await, thread());
    }

    #[tokio::test]
    async fn panics_propagate_to_the_caller() {
        let _pool = enter();
        let panicked = std::panic::AssertUnwindSafe(run(|| panic!("planted"))).catch_unwind().await;
        assert_eq!(panicked.unwrap_err().downcast_ref(), Some(&"planted"));
    }
}
