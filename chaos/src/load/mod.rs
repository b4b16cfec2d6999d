//! Load scenarios, which measure the cost of operations.

mod admission;
mod objects;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use clap::ValueEnum;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{Access, Answer, Client};
use crate::output::OutputFlag;
use crate::process::{Usage, usage};
pub use objects::lease;
use objects::{DEFINITIONS, Kind, definition, definition_path};

const MAX_DEFINITIONS: usize = 1_000;
/// How long the deletion of an earlier namespace may take.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct Args {
    /// Path to the kubeconfig file
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Scenarios to run one after the other. Default: all
    #[arg(long = "scenario", value_enum)]
    scenarios: Vec<Scenario>,
    /// Number of concurrent clients, each with its own connection
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Total number of operations. Scenarios with lists use fewer
    #[arg(long, default_value_t = 20_000)]
    operations: usize,
    /// Number of objects in the list scenarios
    #[arg(long, default_value_t = 5_000)]
    objects: usize,
    /// Number of watchers in the watch scenarios
    #[arg(long, default_value_t = 500)]
    watchers: usize,
    /// Process ids of the servers, to measure CPU time, memory and bytes written to disks
    #[arg(long = "pid")]
    pids: Vec<u32>,
    /// Namespace for the objects. It is deleted at the end unless --keep is set
    #[arg(long, default_value = "kontiki-load")]
    namespace: String,
    /// Keep the objects
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    output: OutputFlag,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// A single writer creates ConfigMaps.
    CreateAlone,
    CreateConfigMap,
    CreateCustom,
    CreatePod,
    GetConfigMap,
    GetCustom,
    GetPod,
    UpdateLease,
    PatchPodStatus,
    ListConfigMaps,
    ListCustom,
    ListPods,
    /// A single writer, so that each event is delivered individually.
    WatchAlone,
    Watch,
    WatchCustom,
    /// 100 policies apply to the objects. Compare the CPU time with that of `create-config-map`.
    CreateWithPolicies,
    /// A webhook validates the objects. The server must run on this machine.
    CreateWithWebhook,
    /// A single writer applies up to 1,000 CustomResourceDefinitions of 45 KB.
    ApplyDefinitions,
    /// The first request for discovery after each change of a definition.
    Discover,
}

/// What is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Create(Kind),
    Get(Kind),
    List(Kind),
    Watch(Kind),
    UpdateLease,
    PatchPodStatus,
    ApplyDefinition,
    Discover,
}

impl Scenario {
    fn parts(self) -> (&'static str, Operation) {
        use Operation::{ApplyDefinition, Create, Discover, Get, List, PatchPodStatus, UpdateLease, Watch};
        match self {
            Scenario::CreateAlone => ("create config map, one writer", Create(Kind::ConfigMap)),
            Scenario::CreateConfigMap => ("create config map", Create(Kind::ConfigMap)),
            Scenario::CreateCustom => ("create custom resource", Create(Kind::Widget)),
            Scenario::CreatePod => ("create pod (4 KB)", Create(Kind::Pod)),
            Scenario::GetConfigMap => ("get config map", Get(Kind::ConfigMap)),
            Scenario::GetCustom => ("get custom resource", Get(Kind::Widget)),
            Scenario::GetPod => ("get pod (4 KB)", Get(Kind::Pod)),
            Scenario::UpdateLease => ("update lease", UpdateLease),
            Scenario::PatchPodStatus => ("patch pod status", PatchPodStatus),
            Scenario::ListConfigMaps => ("list config maps", List(Kind::ConfigMap)),
            Scenario::ListCustom => ("list custom resources", List(Kind::Widget)),
            Scenario::ListPods => ("list pods", List(Kind::Pod)),
            Scenario::WatchAlone => ("deliver event, one writer", Watch(Kind::ConfigMap)),
            Scenario::Watch => ("deliver event to watcher", Watch(Kind::ConfigMap)),
            Scenario::WatchCustom => ("deliver custom event", Watch(Kind::Widget)),
            Scenario::CreateWithPolicies => ("create with 100 policies", Create(Kind::ConfigMap)),
            Scenario::CreateWithWebhook => ("create with webhook", Create(Kind::ConfigMap)),
            Scenario::ApplyDefinitions => ("apply definition, one writer", ApplyDefinition),
            Scenario::Discover => ("discover after a change", Discover),
        }
    }

    /// The number of concurrent clients.
    fn clients(self, args: &Args) -> usize {
        match self {
            Scenario::CreateAlone | Scenario::WatchAlone | Scenario::ApplyDefinitions | Scenario::Discover => 1,
            _ => args.clients.max(1),
        }
    }
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let access = Access::read(&args.kubeconfig)?;
    let admin = access.client();
    make_namespace(&admin, &args.namespace).await?;
    admin.apply(&definition_path(0), &definition(0)).await?.ok()?;
    while admin.get(&Kind::Widget.collection(&args.namespace)).await?.status == 404 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let scenarios = if args.scenarios.is_empty() { Scenario::value_variants() } else { &args.scenarios };
    if args.output.is_text() {
        println!(
            "{:<30} {:>9} {:>9} {:>9} {:>9} {:>11} {:>10} {:>9} {:>10} {:>7}",
            "scenario", "ops", "ops/s", "p50 ms", "p99 ms", "CPU µs/op", "disk B/op", "RSS MB", "RSS B/op", "errors"
        );
    }
    for scenario in scenarios {
        match scenario {
            Scenario::CreateWithPolicies => admission::add_policies(&admin, &args.namespace).await?,
            Scenario::CreateWithWebhook => admission::add_webhook(&admin, &args.namespace).await?,
            _ => {}
        }
        let (name, operation) = scenario.parts();
        let clients = scenario.clients(&args);
        let report = match operation {
            Operation::Watch(kind) => watch(&access, &args, kind, clients).await?,
            _ => operations(&access, &args, operation, clients).await?,
        };
        report.print(name, &args.output);
        admission::remove(&admin).await?;
    }
    if !args.keep {
        for kind in [Kind::Pod, Kind::ConfigMap, Kind::Widget] {
            admin.delete(&format!("{}?gracePeriodSeconds=0", kind.collection(&args.namespace))).await?;
        }
        admin.delete(&format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", args.namespace)).await?;
        admin.delete(&format!("/api/v1/namespaces/{}", args.namespace)).await?;
        admin.delete(&format!("{DEFINITIONS}?labelSelector=kontiki-load")).await?;
    }
    Ok(())
}

/// Creates a namespace. If there was one with this name, waits until it is deleted.
pub async fn make_namespace(client: &Client, name: &str) -> anyhow::Result<()> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    let end = Instant::now() + DELETION_TIMEOUT;
    loop {
        let made = client.post("/api/v1/namespaces", &namespace).await?;
        if made.status != 409 {
            made.ok()?;
        }
        let made = client.post(&format!("/api/v1/namespaces/{name}/serviceaccounts"), &account).await?;
        let is_terminating = String::from_utf8_lossy(&made.body).contains("NamespaceTerminating");
        if !is_terminating || Instant::now() > end {
            return if made.status == 409 { Ok(()) } else { made.ok().map(drop) };
        }
        sleep(Duration::from_millis(100)).await;
    }
}

struct Report {
    times: Vec<Duration>,
    elapsed: Duration,
    used: Option<(Usage, Usage)>,
    errors: usize,
    first_error: Option<String>,
}

impl Report {
    fn print(&self, scenario: &str, output: &OutputFlag) {
        let mut times = self.times.clone();
        times.sort_unstable();
        let [p50, p99] = [0.50, 0.99].map(|part| quantile(&times, part).as_secs_f64());
        let (count, rate) = (times.len().max(1) as f64, times.len() as f64 / self.elapsed.as_secs_f64());
        let used = self.used.as_ref();
        let cpu = used.map(|(before, after)| (after.cpu - before.cpu).as_secs_f64() / count);
        let disk = used.map(|(before, after)| (after.written_bytes - before.written_bytes) as f64 / count);
        let resident = used.map(|(_, after)| after.resident_bytes);
        let growth = used.map(|(before, after)| (after.resident_bytes as f64 - before.resident_bytes as f64) / count);
        let cell = |value: Option<f64>, digits: usize| value.map_or("-".into(), |value| format!("{value:.digits$}"));
        let mut text = format!(
            "{:<30} {:>9} {:>9.0} {:>9.2} {:>9.2} {:>11} {:>10} {:>9} {:>10} {:>7}",
            scenario,
            times.len(),
            rate,
            p50 * 1e3,
            p99 * 1e3,
            cell(cpu.map(|seconds| seconds * 1e6), 1),
            cell(disk, 0),
            cell(resident.map(|bytes| bytes as f64 / 1e6), 0),
            cell(growth, 0),
            self.errors,
        );
        if let Some(error) = &self.first_error {
            text += &format!("\n  first error: {error}");
        }
        let json = json!({
            "scenario": scenario, "operations": times.len(), "operationsPerSecond": rate,
            "p50Seconds": p50, "p99Seconds": p99, "cpuSecondsPerOperation": cpu, "diskBytesPerOperation": disk,
            "residentBytes": resident, "residentBytesPerOperation": growth,
            "errors": self.errors, "firstError": self.first_error,
        });
        output.print(&text, &json);
    }
}

/// Returns a quantile of sorted times.
pub fn quantile(times: &[Duration], part: f64) -> Duration {
    let index = ((times.len() as f64 * part) as usize).min(times.len().saturating_sub(1));
    times.get(index).copied().unwrap_or_default()
}

fn measured(pids: &[u32]) -> anyhow::Result<Option<Usage>> {
    if pids.is_empty() { Ok(None) } else { usage(pids).map(Some) }
}

async fn operations(access: &Access, args: &Args, operation: Operation, clients: usize) -> anyhow::Result<Report> {
    let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", args.namespace);
    let namespace = args.namespace.clone();
    let total = match operation {
        Operation::List(_) | Operation::Discover => 50,
        Operation::ApplyDefinition => args.operations.min(MAX_DEFINITIONS),
        _ if clients == 1 => args.operations.min(2_000),
        _ => args.operations,
    };
    let admin = access.client();
    match operation {
        Operation::List(kind) => prepare(access, &namespace, kind, "list", args.objects, clients).await?,
        Operation::Get(kind) => prepare(access, &namespace, kind, "get", 100, clients).await?,
        Operation::PatchPodStatus => prepare(access, &namespace, Kind::Pod, "patch", clients, clients).await?,
        Operation::UpdateLease => {
            for client in 0..clients {
                admin.post(&leases, &lease(&format!("lease-{client}"), 0)).await?;
            }
        }
        _ => {}
    }
    // Some scenarios create objects of the same kind.
    let run = format!("{:x}", rand::random::<u32>());
    let next = Arc::new(AtomicUsize::new(0));
    let clients = connected(access, clients).await?;
    let before = measured(&args.pids)?;
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for (client_index, client) in clients.into_iter().enumerate() {
        let (next, namespace, leases, run) = (next.clone(), namespace.clone(), leases.clone(), run.clone());
        tasks.spawn(async move {
            let mut times = Vec::new();
            let mut errors = Vec::new();
            // The revision of the lease that this client updates.
            let mut revision = Value::Null;
            if operation == Operation::UpdateLease
                && let Ok(held) = client.get(&format!("{leases}/lease-{client_index}")).await
            {
                revision = resource_version(&held);
            }
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= total {
                    return (times, errors);
                }
                if operation == Operation::Discover {
                    let mut changed = definition(0);
                    changed["spec"]["names"]["shortNames"] = json!([format!("w{index}")]);
                    if let Err(error) = client.apply(&definition_path(0), &changed).await {
                        errors.push(error.to_string());
                    }
                }
                let began = Instant::now();
                let answer = match operation {
                    Operation::Create(kind) => {
                        client.post(&kind.collection(&namespace), &kind.object(&format!("new-{run}-{index}"))).await
                    }
                    Operation::Get(kind) => {
                        client.get(&format!("{}/get-{}", kind.collection(&namespace), index % 100)).await
                    }
                    Operation::List(kind) => {
                        client.get(&format!("{}?labelSelector=run%3Dlist", kind.collection(&namespace))).await
                    }
                    Operation::UpdateLease => {
                        let name = format!("lease-{client_index}");
                        let mut renewed = lease(&name, index);
                        renewed["metadata"]["resourceVersion"] = revision.clone();
                        client.put(&format!("{leases}/{name}"), &renewed).await
                    }
                    Operation::PatchPodStatus => {
                        let path = format!("{}/patch-{client_index}/status", Kind::Pod.collection(&namespace));
                        let patch = json!({"status": {
                            "conditions": [{"type": "Ready", "status": if index % 2 == 0 { "True" } else { "False" },
                                "lastTransitionTime": null, "message": format!("number {index}")}],
                            "message": format!("{index}"),
                        }});
                        let body: Bytes = serde_json::to_vec(&patch).unwrap_or_default().into();
                        client.send(Method::PATCH, &path, "application/strategic-merge-patch+json", body).await
                    }
                    Operation::ApplyDefinition => client.apply(&definition_path(index), &definition(index)).await,
                    Operation::Discover => client.discover().await,
                    Operation::Watch(_) => return (times, errors),
                };
                match answer.and_then(|answer| answer.ok()) {
                    Ok(answer) => {
                        times.push(began.elapsed());
                        if operation == Operation::UpdateLease {
                            revision = resource_version(&answer);
                        }
                    }
                    Err(error) => errors.push(error.to_string()),
                }
            }
        });
    }
    let mut report = Report { times: Vec::new(), elapsed: Duration::ZERO, used: None, errors: 0, first_error: None };
    while let Some(done) = tasks.join_next().await {
        let (times, errors) = done?;
        report.times.extend(times);
        report.errors += errors.len();
        report.first_error = report.first_error.or_else(|| errors.into_iter().next());
    }
    report.elapsed = began.elapsed();
    report.used = before.zip(measured(&args.pids)?);
    Ok(report)
}

pub fn resource_version(answer: &Answer) -> Value {
    answer.json().map(|mut object| object["metadata"]["resourceVersion"].take()).unwrap_or_default()
}

/// Clients with open connections, so that TLS handshakes are not measured.
async fn connected(access: &Access, count: usize) -> anyhow::Result<Vec<Client>> {
    let clients: Vec<Client> = (0..count).map(|_| access.client()).collect();
    for client in &clients {
        client.get("/version").await?.ok()?;
    }
    Ok(clients)
}

/// Creates objects with the label `run`.
async fn prepare(
    access: &Access,
    namespace: &str,
    kind: Kind,
    run: &'static str,
    count: usize,
    clients: usize,
) -> anyhow::Result<()> {
    let next = Arc::new(AtomicUsize::new(0));
    let mut tasks: JoinSet<anyhow::Result<()>> = JoinSet::new();
    for _ in 0..clients {
        let (client, next, collection) = (access.client(), next.clone(), kind.collection(namespace));
        tasks.spawn(async move {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= count {
                    return Ok(());
                }
                let mut object = kind.object(&format!("{run}-{index}"));
                object["metadata"]["labels"]["run"] = run.into();
                let made = client.post(&collection, &object).await?;
                if made.status != 409 {
                    made.ok()?;
                }
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}

/// Measures the CPU time per event and watcher, including that of the writes.
async fn watch(access: &Access, args: &Args, kind: Kind, writers: usize) -> anyhow::Result<Report> {
    let base = kind.collection(&args.namespace);
    let clients = connected(access, writers).await?;
    let list = access.client().get(&format!("{base}?limit=1")).await?.ok()?.json()?;
    let revision = list["metadata"]["resourceVersion"].as_str().context("the list has no resourceVersion")?.to_owned();
    let events = (args.operations / args.watchers.max(1)).clamp(20, 400);
    let seen = Arc::new(AtomicU64::new(0));
    let mut tasks: JoinSet<anyhow::Result<Vec<Duration>>> = JoinSet::new();
    let (ready, mut readies) = tokio::sync::mpsc::channel(args.watchers.max(1));
    let epoch = Instant::now();
    for _ in 0..args.watchers {
        let client = access.client();
        let path = format!("{base}?watch=true&resourceVersion={revision}&labelSelector=watch%3Dload");
        let (ready, seen) = (ready.clone(), seen.clone());
        tasks.spawn(async move {
            let response = client.open(Method::GET, &path, "", Bytes::new()).await?;
            if !response.status().is_success() {
                bail!("watch: {}", response.status());
            }
            ready.send(()).await?;
            drop(ready);
            let mut body = response.into_body();
            let (mut delays, mut pending) = (Vec::new(), Vec::new());
            while delays.len() < events {
                let Some(frame) = body.frame().await else { bail!("the watch ended early") };
                let Ok(data) = frame?.into_data() else { continue };
                let now = epoch.elapsed();
                pending.extend_from_slice(&data);
                while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                    let event: Value = serde_json::from_slice(&pending[..end])?;
                    pending.drain(..=end);
                    let sent = event["object"]["metadata"]["annotations"]["sent"]
                        .as_str()
                        .and_then(|text| text.parse::<u64>().ok());
                    delays.push(now.saturating_sub(Duration::from_micros(sent.context("unexpected event")?)));
                    seen.fetch_add(1, Ordering::Relaxed);
                }
            }
            Ok(delays)
        });
    }
    drop(ready);
    for _ in 0..args.watchers {
        readies.recv().await.context("a watch did not start")?;
    }
    let before = measured(&args.pids)?;
    let began = Instant::now();
    let run = std::process::id();
    let next = Arc::new(AtomicUsize::new(0));
    let mut writes: JoinSet<anyhow::Result<()>> = JoinSet::new();
    for writer in clients {
        let (next, base) = (next.clone(), base.clone());
        writes.spawn(async move {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= events {
                    return Ok(());
                }
                let mut object = kind.object(&format!("watched-{run:x}-{writers}-{index}"));
                object["metadata"]["labels"] = json!({"watch": "load"});
                object["metadata"]["annotations"] = json!({"sent": epoch.elapsed().as_micros().to_string()});
                writer.post(&base, &object).await?.ok()?;
            }
        });
    }
    while let Some(done) = writes.join_next().await {
        done??;
    }
    let mut report = Report { times: Vec::new(), elapsed: Duration::ZERO, used: None, errors: 0, first_error: None };
    while let Some(done) = tasks.join_next().await {
        report.times.extend(done??);
    }
    report.elapsed = began.elapsed();
    report.used = before.zip(measured(&args.pids)?);
    Ok(report)
}
