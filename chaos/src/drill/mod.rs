//! Drills: inject faults under load and check what the clients observed. The rounds of a drill run on one cluster. Each
//! has its own objects, clients and history, and ends with a comparison of all replicas.

mod clients;
mod faults;
mod page;
mod report;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use self::clients::{Endpoint, Finished, Load};
use self::faults::{FAULTS, Fault, Stage};
use self::page::{Run, Timeline};
use self::report::{Report, Round};
use crate::client::Client;
use crate::cluster::{self, Cluster};
use crate::history::{History, judge, longest_gap};
use crate::process::interrupted;
use crate::rig::Need;

#[derive(clap::Args)]
#[group(id = "drill")]
pub struct Args {
    /// Faults to inject, one in each round, in turn
    #[arg(value_name = "FAULT", required = true, value_parser = drills())]
    faults: Vec<Drill>,
    #[command(flatten)]
    cluster: cluster::Args,
    /// Number of rounds
    #[arg(long, default_value_t = 20)]
    repeat: usize,
    /// Upgrade from --binary to this `kontiki` binary under load: one replica in each round, before the fault
    #[arg(long, value_name = "BINARY")]
    upgrade_to: Option<PathBuf>,
    /// Random seed for faults, victims and requests. Default: a random seed, which is printed
    #[arg(long)]
    seed: Option<u64>,
    /// Duration of a fault in milliseconds
    #[arg(long, default_value_t = 2000)]
    hold: u64,
    /// Number of clients. Half of them use the load balancer, the others one replica each
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// Number of watchers, distributed in the same way
    #[arg(long, default_value_t = 4)]
    watchers: usize,
    /// Fail if no write succeeds for longer than this number of milliseconds
    #[arg(long)]
    max_gap: Option<u64>,
    /// Write the histories to this file, one line per round, for `kontiki-chaos check`
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Write a report with timelines to this HTML file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Output>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    Json,
}

/// `None`: a random fault in each round.
type Drill = Option<&'static Fault>;

fn drills() -> impl TypedValueParser<Value = Drill> {
    let mixed = PossibleValue::new("mixed").help("a random one of these faults in each round");
    let names = FAULTS.iter().map(|fault| PossibleValue::new(fault.name).help(fault.about)).chain([mixed]);
    PossibleValuesParser::new(names).map(|name| FAULTS.iter().find(|fault| fault.name == name))
}

impl Args {
    /// The faults that take turns, or `None` if each round has a random one.
    fn in_turn(&self) -> Option<Vec<&'static Fault>> {
        self.faults.iter().copied().collect()
    }
}

/// The time with load before and after a fault.
const CALM_DURATION: Duration = Duration::from_secs(1);
/// Timeout for the replicas to reach the same state after the last write.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The exit code if this machine doesn't support the drill.
const EXIT_UNSUPPORTED: u8 = 2;

pub async fn run(args: Args) -> anyhow::Result<ExitCode> {
    if let Some(binary) = &args.upgrade_to {
        ensure!(binary.exists(), "--upgrade-to: {}: no such file", binary.display());
        let replicas = args.cluster.replicas;
        ensure!(
            args.repeat >= replicas,
            "--upgrade-to upgrades one replica in each round: set --repeat to at least {replicas}"
        );
    }
    let mut faults = Vec::new();
    for fault in args.in_turn().unwrap_or_else(|| FAULTS.iter().collect()) {
        match fault.needs.iter().find_map(|need| need.missing()) {
            // Usage errors have the same exit code, so scripts and tests rely on this line.
            Some(reason) => eprintln!("SKIPPED {}: {reason}", fault.name),
            None => faults.push(fault),
        }
    }
    if faults.is_empty() {
        return Ok(ExitCode::from(EXIT_UNSUPPORTED));
    }
    tokio::select! {
        result = drill(&args, &faults) => result,
        // Returning runs the destructors that clean up.
        _ = interrupted() => bail!("interrupted"),
    }
}

async fn drill(args: &Args, faults: &[&'static Fault]) -> anyhow::Result<ExitCode> {
    let began = Timestamp::now();
    let seed = args.seed.unwrap_or_else(rand::random);
    let needs: BTreeSet<Need> = faults.iter().flat_map(|fault| fault.needs).copied().collect();
    let cluster = Cluster::start(&args.cluster, &needs).await?;
    eprintln!(
        "{} replicas behind {}, {}; logs in {}; seed {seed}",
        cluster.all().len(),
        cluster.access.server,
        cluster.network(),
        cluster.dir().display()
    );
    if let Some(binary) = &args.upgrade_to {
        ensure!(
            !cluster.outdated(binary).is_empty(),
            "--upgrade-to is the binary that the replicas start with: set --binary"
        );
    }
    let admin = cluster.access.client();
    clients::prepare(&admin).await?;
    let mut kept = args.history.as_deref().map(File::create).transpose()?;
    let mut stage = Stage {
        cluster,
        rng: StdRng::seed_from_u64(seed),
        hold: Duration::from_millis(args.hold),
        violations: Vec::new(),
    };
    let mut report = Report::new(seed);
    for number in 1..=args.repeat {
        // Each round has its own seed, independent of what happened before.
        stage.rng = StdRng::seed_from_u64(seed.wrapping_add(number as u64));
        let fault = match args.in_turn() {
            Some(_) => faults.get((number - 1) % faults.len()),
            None => faults.choose(&mut stage.rng),
        };
        let Some(fault) = fault else { break };
        let round = round(&mut stage, fault, args, &admin, number, kept.as_mut()).await;
        let round = round.with_context(|| format!("round {number}, {}", fault.name))?;
        round.print(number);
        report.rounds.push(round);
    }
    if let Some(path) = &args.report {
        let page = page::render(&report, &described(args, &stage.cluster, seed, began))?;
        std::fs::write(path, page).with_context(|| path.display().to_string())?;
    }
    match args.output {
        Some(Output::Json) => println!("{:#}", report.json()),
        None => report.print(),
    }
    Ok(if report.failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Describes how the drill was run, for its report.
fn described(args: &Args, cluster: &Cluster, seed: u64, began: Timestamp) -> Run {
    let mut command: Vec<String> = std::env::args().skip(1).map(|word| quoted(&word)).collect();
    if args.seed.is_none() {
        command.extend(["--seed".into(), seed.to_string()]);
    }
    let names = args.in_turn().map(|faults| faults.iter().map(|fault| fault.name).collect::<Vec<_>>().join(", "));
    let check = args.history.as_ref().map(|path| quoted(&path.display().to_string()));
    Run {
        began,
        fault: names.unwrap_or_else(|| "mixed faults".into()),
        command: format!("kontiki-chaos {}", command.join(" ")),
        check: check.map(|path| format!("kontiki-chaos check {path}")),
        setting: format!(
            "It ran with {} replicas ({}), {} clients and {} watchers on a machine with {} CPUs.",
            args.cluster.replicas,
            cluster.network(),
            args.clients,
            args.watchers,
            std::thread::available_parallelism().map_or(1, usize::from)
        ),
    }
}

/// A word for a POSIX shell.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_=./:,+@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

async fn round(
    stage: &mut Stage,
    fault: &'static Fault,
    args: &Args,
    admin: &Client,
    number: usize,
    kept: Option<&mut File>,
) -> anyhow::Result<Round> {
    let (cluster, all) = (&stage.cluster, stage.cluster.all());
    // `None`: the load balancer.
    let endpoint = |number: usize| (number % 2 == 1 && !fault.removes).then(|| all[number / 2 % all.len()]);
    let connect = |number: usize| match endpoint(number) {
        Some(replica) => Endpoint { client: cluster.replica_client(replica), balanced: false },
        None => Endpoint { client: cluster.access.client(), balanced: true },
    };
    let endpoints = |count: usize| -> Vec<String> {
        let names = (0..count).map(|number| endpoint(number).map_or("load balancer", |replica| cluster.name(replica)));
        names.map(str::to_owned).collect()
    };
    let (client_endpoints, watcher_endpoints) = (endpoints(args.clients), endpoints(args.watchers));
    let clients = (0..args.clients).map(connect).collect();
    let watchers = (0..args.watchers).map(|number| connect(number).client).collect();
    let load = Load::start(admin, clients, watchers, stage.rng.random(), number).await?;
    let started = load.started;
    tokio::time::sleep(CALM_DURATION).await;
    let began = Instant::now();
    let mut notes = Vec::new();
    if let Some(binary) = &args.upgrade_to {
        notes.extend(faults::upgrade(stage, binary).await?);
    }
    notes.push((fault.inject)(stage).await?);
    for index in stage.cluster.all() {
        stage.cluster.wait_ready(index).await?;
    }
    let took = began.elapsed();
    tokio::time::sleep(CALM_DURATION).await;
    let Finished { history, errors, revision } = load.finish(admin, number).await?;
    if let Some(file) = kept {
        writeln!(file, "{}", serde_json::to_string(&history)?)?;
    }
    let verdict = judge(&history);
    let timeline = args
        .report
        .as_ref()
        .map(|_| Timeline::new(&history, &stage.cluster, started, client_endpoints, watcher_endpoints));
    let gap = longest_gap(&history);
    let gap = Duration::from_micros(gap.end - gap.start);
    let mut violations: Vec<String> = verdict.violations().collect();
    violations.append(&mut stage.violations);
    violations.extend(errors.other.iter().map(|(text, count)| format!("{count} times {text}")));
    violations.extend(differences(&stage.cluster, revision).await?);
    if errors.unanswered > 0 && !fault.mute {
        violations.push(format!(
            "{} requests got no response within {:?}",
            errors.unanswered,
            clients::REQUEST_TIMEOUT
        ));
    }
    if fault.planned {
        let failed = errors.balanced.iter();
        violations.extend(failed.map(|(text, count)| format!("{count} times through the load balancer: {text}")));
    }
    if let Some(most) = args.max_gap.filter(|most| gap > Duration::from_millis(*most)) {
        violations.push(format!("no write succeeded for {} ms; --max-gap is {most}", gap.as_millis()));
    }
    clients::clean_up(admin).await?;
    Ok(Round {
        fault,
        note: notes.join("; "),
        took,
        gap,
        verdict,
        errors,
        violations,
        watch_events: history.watchers.iter().map(|watched| watched.events.len()).sum(),
        resumed: history.watchers.iter().map(|watched| watched.interruptions.len()).sum(),
        timeline,
    })
}

/// Returns a description of the replicas' states if they are not identical.
async fn differences(cluster: &Cluster, revision: u64) -> anyhow::Result<Option<String>> {
    let began = Instant::now();
    loop {
        let states =
            futures_util::future::try_join_all(cluster.all().into_iter().map(|index| cluster.own_status(index))).await;
        // Replicas write occasionally, for instance leases, so only hashes of the same revision can be compared.
        if let Ok(states) = &states
            && states.iter().all(|state| state.revision == states[0].revision && state.revision >= revision)
        {
            let same = states.iter().all(|state| state.state_hash == states[0].state_hash && !state.diverged);
            return Ok((!same).then(|| format!("the replicas differ: {states:?}")));
        }
        if began.elapsed() > SETTLE_TIMEOUT {
            return Ok(Some(format!("not all replicas reached revision {revision}: {states:?}")));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// `kontiki-chaos check`: checks the histories that a drill has saved.
pub fn check(path: &Path) -> anyhow::Result<ExitCode> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let mut failed = false;
    for (number, line) in text.lines().enumerate() {
        let number = number + 1;
        let history: History = serde_json::from_str(line).with_context(|| format!("line {number}"))?;
        let verdict = judge(&history);
        let (operations, acknowledged) = (history.operations.len(), verdict.acknowledged);
        println!("round {number}: {operations} operations, {acknowledged} writes acknowledged");
        for violation in verdict.violations() {
            failed = true;
            println!("  {violation}");
        }
    }
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
