//! The threads of a replica. `compute` has further ones.

use std::io;
use std::time::Duration;

use kontiki_limits::scheduler::Scheduler;
use tokio::runtime::{Builder, Handle, Runtime};

/// One for Raft's core, which is a single task, and one for the connections to peers.
const RAFT_THREADS: usize = 2;
/// A blocked thread, for instance one that waits for a disk, must not prevent the exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a replica runs its tasks.
#[derive(Clone)]
pub struct Threads {
    /// Accepts connections, runs TLS handshakes and answers health checks.
    pub listener: Scheduler,
    /// Answers all other requests. Background tasks use its runtime.
    pub serving: Scheduler,
    /// Runs Raft and the connections to peers.
    pub raft: Handle,
}

/// Owns the threads. Dropping it ends all tasks, which closes the store.
pub struct Runtimes {
    pub threads: Threads,
    all: Vec<Runtime>,
}

impl Runtimes {
    /// Without peers there are no heartbeats, so Raft shares the serving threads. That saves CPU time.
    pub fn start(has_peers: bool) -> io::Result<Runtimes> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut all = Vec::new();
        let mut start = |name: &str, threads: usize| {
            let runtime = Builder::new_multi_thread().thread_name(name).worker_threads(threads).enable_all().build()?;
            let handle = runtime.handle().clone();
            all.push(runtime);
            io::Result::Ok(handle)
        };
        // They stop in this order. Connections keep timers of the listener threads.
        let serving = Scheduler::new(start("serving", cores)?, cores);
        let listener = Scheduler::new(start("listener", cores)?, cores);
        let raft = if has_peers { start("raft", RAFT_THREADS)? } else { serving.runtime().clone() };
        Ok(Runtimes { threads: Threads { listener, serving, raft }, all })
    }
}

impl Drop for Runtimes {
    fn drop(&mut self) {
        // This wakes the tasks that wait for sockets and timers.
        self.all.drain(..).for_each(|runtime| runtime.shutdown_timeout(SHUTDOWN_TIMEOUT));
        while self.threads.listener.clear() || self.threads.serving.clear() {}
    }
}
