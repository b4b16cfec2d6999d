//! Deterministic simulation of clusters. A cluster runs on one thread with simulated clocks, disks and a simulated
//! network, all driven by a seed, so that every failure can be reproduced. The replicas run their real code, including
//! RocksDB.
//!
//! `cargo test -p kontiki-raft simulation` runs 250 seeds. Environment variables change that:
//!
//! | variable | effect |
//! |---|---|
//! | `SEEDS=1000..3000` | runs these seeds on all cores |
//! | `SEED=7` | repeats one seed. With `RUST_LOG=kontiki_raft=info` and `-- --nocapture`, it prints the replicas' logs |
//! | `FIELD=1` | uses field conditions (slow links and disks) in all seeds that allow them, instead of in every tenth |
//! | `WITNESS=1` | gives every cluster two replicas and a witness, instead of two clusters in seven |
//! | `SITE=sleep` | puts every witness on the `lan`, behind a `slow` uplink, also behind `nat`, or also to `sleep` |
//! | `BUG=VotesBeforeSync` | *plants* a [`Bug`]: the product code misbehaves on purpose, which the checks must detect |
//! | `PANIC=TASK=N` | makes a task panic (`host`) |
//!
//! `cluster::liveness` requires commits while faults stay, and `exhaustive` checks the rules in all states of small models.

mod agreement;
mod bug;
mod client;
mod cluster;
mod disk;
mod exhaustive;
pub(crate) mod host;
mod invariants;
mod network;
mod skips;

use std::num::NonZero;
use std::ops::Range;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::timeout;
use tracing_subscriber::EnvFilter;

pub(crate) use self::bug::{Bug, anonymous};
use self::cluster::{CALM, Cluster, Report, runtime};
pub(crate) use self::disk::Disk;
pub(crate) use self::host::Host;
use self::network::Network;
use crate::model::config::Config;
use crate::replica::Replica;

/// The binary's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The default seeds.
const SEEDS: Range<u64> = 0..250;
/// The number of seeds within which each planted bug must be detected.
const MAX_SEEDS_PER_BUG: u64 = 400;

/// Starts the line with a seed's report.
const REPORT: &str = "report: ";
/// Starts a line with the number of runs of a task.
const TASK: &str = "task: ";

/// The bugs that only mishaps reveal (`cluster::mishaps`).
const MISHAP_BUGS: [Bug; 7] = [
    Bug::FoundsAgain,
    Bug::BelievesAnyRemoval,
    Bug::IgnoresMissingEntries,
    Bug::IgnoresForks,
    Bug::AdmitsClones,
    Bug::KeepsOldAddresses,
    Bug::ToleratesOtherClusters,
];

/// The bugs that only runs with a witness reveal.
const WITNESS_BUGS: [Bug; 3] = [Bug::WitnessReadsEntries, Bug::WitnessGetsState, Bug::WitnessKeepsLeading];

const BUGS: [Bug; 10] = [
    Bug::AcknowledgesBeforeSync,
    Bug::VotesBeforeSync,
    Bug::ReadsWithoutBarrier,
    Bug::ReadsWithoutQuorum,
    Bug::TrustsSkewedClocks,
    Bug::SkipsDeduplication,
    Bug::PurgesNeededEntries,
    Bug::SkipsRepair,
    Bug::RecoversWithoutLog,
    Bug::BreaksPromises,
];

/// The test that a child process runs to simulate one seed.
const TEST: &str = "simulation::acknowledged_writes_are_applied_exactly_once";

/// Runs a seed in a child process, and parses its report.
fn run(seed: u64, bug: Option<Bug>) -> Result<Report, String> {
    let bug = bug.map(|bug| ("BUG", format!("{bug:?}")));
    let output = run_with(seed, bug)?;
    let report = output.lines().find_map(|line| line.split_once(REPORT)?.1.parse().ok());
    report.ok_or_else(|| "there is no report".into())
}

/// Runs a seed in a child process, and returns its output.
fn run_with(seed: u64, variable: Option<(&str, String)>) -> Result<String, String> {
    run_in_child(TEST, variable.into_iter().chain([("SEED", seed.to_string())]))
}

/// Runs a test in a separate process and returns its output. Each seed needs its own: Tokio numbers tasks for each
/// process, and shuts them down in the order of these numbers. A finished cluster also keeps its files open.
fn run_in_child<'a>(test: &str, variables: impl IntoIterator<Item = (&'a str, String)>) -> Result<String, String> {
    let mut command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
    command.args([test, "--exact", "--nocapture"]).env_remove("RUST_LOG").envs(variables);
    let output = command.output().map_err(|error| error.to_string())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// Prints what `RUST_LOG` selects from the logs of the replicas. Only the first call in a process has an effect.
fn print_logs() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
    drop(tracing_subscriber::fmt().without_time().with_writer(std::io::stderr).with_env_filter(filter).try_init());
}

/// Runs a seed in this process.
fn run_here(seed: u64) {
    print_logs();
    let bug = std::env::var("BUG").ok();
    let bug = bug.and_then(|name| {
        BUGS.into_iter().chain(MISHAP_BUGS).chain(WITNESS_BUGS).find(|bug| format!("{bug:?}") == name)
    });
    let mut cluster = Cluster::new(seed, bug);
    match cluster.run() {
        Ok(report) => {
            cluster.tasks().iter().for_each(|(task, runs)| println!("{TASK}{task}={runs}"));
            println!("{REPORT}{report}");
        }
        Err(error) => {
            eprintln!("{error}");
            // Removes the directory, which may be in memory.
            drop(cluster);
            std::process::exit(1);
        }
    }
}

/// Calls `each` with the seeds, on all cores, until it returns false.
fn run_all(seeds: Range<u64>, each: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            if !each(seed) {
                next.store(seeds.end, Ordering::Relaxed);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });
}

fn number(text: &str) -> u64 {
    text.parse().expect("SEED=7 or SEEDS=1000..3000")
}

#[test]
fn acknowledged_writes_are_applied_exactly_once() {
    if let Ok(seed) = std::env::var("SEED") {
        return run_here(number(&seed));
    }
    let seeds = match std::env::var("SEEDS") {
        Ok(seeds) => seeds.split_once("..").map(|(start, end)| number(start)..number(end)).expect("SEEDS=1000..3000"),
        Err(_) => SEEDS,
    };
    // With other values of these, a seed plays another plan.
    let assignment = |name| Some(format!("{name}={} ", std::env::var(name).ok()?));
    let variables: String = ["WITNESS", "FIELD", "SITE"].into_iter().filter_map(assignment).collect();
    let start = Instant::now();
    let total = Mutex::new(Report::default());
    let failed = Mutex::new(Vec::new());
    run_all(seeds.clone(), |seed| {
        match run(seed, None) {
            Ok(report) => total.lock().add(&report),
            Err(error) => {
                eprintln!("seed {seed} ({variables}SEED={seed} cargo test -p kontiki-raft {TEST} repeats it): {error}");
                failed.lock().push(seed);
            }
        }
        true
    });
    println!("seeds {seeds:?} in {:.1} s: {}", start.elapsed().as_secs_f64(), total.into_inner());
    let failed = failed.into_inner();
    assert!(failed.is_empty(), "seeds that failed: {failed:?}");
}

#[test]
fn seeds_are_reproducible() {
    for seed in 1..=5 {
        assert_eq!(run(seed, None), run(seed, None), "seed {seed}");
    }
}

/// A passing simulation means something only if it fails for known bugs.
#[test]
fn planted_bugs_are_detected() {
    detect(&BUGS);
}

#[test]
fn planted_bugs_in_the_handling_of_mishaps_are_detected() {
    detect(&MISHAP_BUGS);
}

#[test]
fn planted_bugs_of_a_witness_are_detected() {
    detect(&WITNESS_BUGS);
}

/// Where the search for a bug begins. Any seed will do, but one that detects it saves time: `detect` prints them.
fn first_seed(bug: Bug) -> u64 {
    match bug {
        Bug::VotesBeforeSync => 67,
        Bug::AdmitsClones | Bug::BreaksPromises => 14,
        Bug::RecoversWithoutLog => 13,
        Bug::WitnessGetsState => 10,
        Bug::IgnoresMissingEntries => 8,
        Bug::TrustsSkewedClocks => 6,
        _ => 0,
    }
}

/// Asserts that each bug makes some seed fail.
fn detect(bugs: &[Bug]) {
    for &bug in bugs {
        let found = Mutex::new(None);
        run_all(first_seed(bug)..first_seed(bug) + MAX_SEEDS_PER_BUG, |seed| match run(seed, Some(bug)) {
            Ok(_) => true,
            Err(error) => {
                found.lock().get_or_insert((seed, error));
                false
            }
        });
        let found = found.into_inner();
        let (seed, error) = found.unwrap_or_else(|| panic!("{bug:?} is not detected by {MAX_SEEDS_PER_BUG} seeds"));
        println!("{bug:?} is detected by seed {seed}: {}", error.lines().next().unwrap_or_default());
    }
}

/// The replica must report the panic, not only stop making progress.
#[test]
fn panic_in_any_task_fails_the_replica() {
    const SEED: u64 = 3;
    let output = run_with(SEED, Some(("PANIC", String::new()))).expect("a seed that is fine");
    let tasks: Vec<_> = output.lines().filter_map(|line| line.strip_prefix(TASK)?.split_once('=')).collect();
    for part in ["upkeep::", "proposer::", "core::sm::worker", "election::", "replication::", "the log's writer"] {
        assert!(tasks.iter().any(|(task, _)| task.contains(part)), "{part} is not among {tasks:?}");
    }
    for (task, runs) in tasks {
        let run = number(runs).div_ceil(2);
        let error = run_with(SEED, Some(("PANIC", format!("{task}={run}")))).expect_err(task);
        let last = error.lines().find(|line| line.contains("has stopped: ")).unwrap_or_default();
        assert!(last.contains("panicked: on purpose"), "{task}: {error}");
    }
}

#[test]
fn replica_with_hanging_state_accepts_entries() {
    Cluster::with_a_state_that_hangs().unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn leader_with_hanging_state_is_replaced() {
    Cluster::with_a_leader_that_hangs().unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn restarted_follower_reconnects_despite_high_latency() {
    Cluster::with_distant_replicas().unwrap_or_else(|error| panic!("{error}"));
}

/// The replica must stop even if Raft has nothing to write.
#[test]
fn log_failure_stops_the_replica() {
    let dir = tempfile::tempdir().expect("a directory");
    let host = Host::new(0, Arc::new(Disk::new(dir.path())), None);
    let network = Network::new(0, vec!["n1".into()], CALM);
    let run = async {
        let replica = Replica::start_on(Config::new("n1", dir.path()), network.of(0, false)).await.expect("a replica");
        host.disk.fails.store(true, Ordering::Relaxed);
        assert!(replica.log().put(b"m/row", Vec::new()).await.is_err());
        let reason = timeout(Duration::from_secs(10), replica.failed()).await;
        assert!(reason.is_ok_and(|reason| reason.contains("the disk fails")));
    };
    let runtime = runtime();
    host.run(|| {
        runtime.block_on(run);
        drop(runtime);
    });
}
