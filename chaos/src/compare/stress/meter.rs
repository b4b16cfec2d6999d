//! What is measured during a run: the servers' CPU time, and the latency of a client that renews a lease.

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::client::{Call, StressClient};
use crate::process::usage;

/// The kernel rounds a process's user time and system time down to 10 ms each.
const PROCESS_ROUNDING: Duration = Duration::from_millis(20);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
/// The request timeout of client-go's leader election, with the default renew deadline.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of one run.
#[derive(Default)]
pub struct Measurement {
    /// The CPU time of all server processes, minus `idle_cpu`.
    pub cpu: Duration,
    /// The CPU time that idle servers would have used during the run.
    pub idle_cpu: Duration,
    pub elapsed: Duration,
    /// Failed requests, watches and lease renewals.
    pub failures: Vec<anyhow::Error>,
    pub lease_p99: Duration,
    pub compressed_bytes: Option<usize>,
    pub webhook_calls: Option<usize>,
}

impl fmt::Display for Measurement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Measurement { cpu, idle_cpu, elapsed, lease_p99, failures, .. } = self;
        write!(out, "CPU {cpu:.1?} above {idle_cpu:.1?}, elapsed {elapsed:.1?}, lease p99 {lease_p99:.1?}")?;
        match failures.first() {
            Some(first) => write!(out, ", {} failed, such as {first:#}", failures.len()),
            None => Ok(()),
        }
    }
}

/// A stopwatch for the CPU time of some processes. Small runs take a few milliseconds, so it reads the per-thread
/// counters, which count nanoseconds. Those vanish when a thread exits, so the coarse process counters are a lower bound.
pub struct CpuTimer {
    pids: Vec<u32>,
    pub started: Instant,
    process_time: Duration,
    thread_times: HashMap<PathBuf, Duration>,
}

impl CpuTimer {
    pub fn start(pids: &[u32]) -> anyhow::Result<CpuTimer> {
        let mut thread_times = HashMap::new();
        for pid in pids {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let path = thread?.path().join("schedstat");
                let text = std::fs::read_to_string(&path).unwrap_or_default();
                if let Some(nanoseconds) = text.split(' ').next().and_then(|field| field.parse().ok()) {
                    thread_times.insert(path, Duration::from_nanos(nanoseconds));
                }
            }
        }
        Ok(CpuTimer { pids: pids.to_vec(), started: Instant::now(), process_time: usage(pids)?.cpu, thread_times })
    }

    /// The CPU time since the start.
    pub fn used(&self) -> anyhow::Result<Duration> {
        let now = CpuTimer::start(&self.pids)?;
        let by_processes = now.process_time.saturating_sub(self.process_time);
        let at_start = |thread: &PathBuf| self.thread_times.get(thread).copied().unwrap_or_default();
        let by_threads: Duration =
            now.thread_times.iter().map(|(thread, time)| time.saturating_sub(at_start(thread))).sum();
        if by_threads.is_zero() {
            // The kernel was built without scheduler statistics.
            return Ok(by_processes);
        }
        Ok(by_threads.max(by_processes.saturating_sub(PROCESS_ROUNDING * self.pids.len() as u32)))
    }

    /// The average number of cores that the processes use during the next `period`.
    pub async fn cores(pids: &[u32], period: Duration) -> anyhow::Result<f64> {
        let timer = CpuTimer::start(pids)?;
        tokio::time::sleep(period).await;
        Ok(timer.used()?.div_duration_f64(timer.started.elapsed()))
    }
}

pub struct Renewal {
    pub ended: Instant,
    pub latency: Duration,
    pub result: anyhow::Result<()>,
}

/// Renews a lease until it is stopped or dropped. It has its own task, so that a busy workload doesn't delay it.
pub struct LeaseRenewer {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Renewal>>,
}

impl LeaseRenewer {
    pub fn start(client: StressClient, lease: String) -> LeaseRenewer {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut renewals = Vec::new();
            let mut ticks = interval(RENEWAL_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    biased;
                    _ = &mut stopped => return renewals,
                    _ = ticks.tick() => renewals.push(renew(&client, &lease).await),
                }
            }
        });
        LeaseRenewer { stop, task }
    }

    /// Waits for the renewal in flight, and returns all renewals.
    pub async fn stop(self) -> anyhow::Result<Vec<Renewal>> {
        drop(self.stop);
        Ok(self.task.await?)
    }
}

async fn renew(client: &StressClient, lease: &str) -> Renewal {
    let call = Call::patch(lease, &json!({"spec": {"renewTime": kontiki_values::time::now_micro()}}));
    let began = Instant::now();
    let result = timeout(RENEWAL_TIMEOUT, client.send(call)).await;
    let result = result.unwrap_or_else(|_| Err(anyhow!("no success within {RENEWAL_TIMEOUT:?}")));
    Renewal { ended: Instant::now(), latency: began.elapsed(), result: result.context("lease renewal") }
}
