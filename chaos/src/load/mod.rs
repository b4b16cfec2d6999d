//! `kontiki-chaos load`: scenarios that measure the cost of operations on any running Kubernetes API server.
//!
//! `scenario` lists them. Most repeat one request (`operations`) or deliver watch events (`watch`). `memory` and `cluster`
//! fill the server with the varied objects of `mix`. The `compare` command runs the same scenarios on servers that it starts.

mod admission;
pub mod cluster;
mod kind;
pub(crate) mod memory;
mod mix;
mod operations;
mod report;
mod scenario;
mod watch;
pub mod webhook;
pub mod wire;

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::ValueEnum;
use futures_util::future::try_join_all;
use kontiki_arguments::{InputFile, ensure_usage};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::authority::Authority;
use crate::client::{Access, Answer, Client};
use crate::objects::{DEFINITIONS, definition, definition_path};
use crate::output::OutputFlag;
use crate::process::{Usage, usage};
use kind::Kind;
pub use report::{Report, quantile};
pub use scenario::{Operation, Scenario};

/// How long the deletion of an earlier namespace may take.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of operations without `--operations`. Slow scenarios have lower defaults.
const DEFAULT_OPERATIONS: usize = 20_000;

#[derive(clap::Args)]
pub struct Args {
    /// Path to the kubeconfig file
    #[arg(long)]
    kubeconfig: InputFile,
    /// The kubeconfig context to use. Default: its current-context
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// URLs of the API servers over which the clients are spread. Default: the one of the kubeconfig
    #[arg(long = "server", value_name = "URL", value_delimiter = ',')]
    servers: Vec<String>,
    /// Scenarios to run one after the other. Default: all but memory; cluster only with --nodes
    #[arg(long = "scenario", value_enum, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    #[command(flatten)]
    size: Size,
    /// Number of operations in each scenario. Watch scenarios round it up to a multiple of --watchers. Default: 20000, but
    /// 2000 with one client, 1000 for CRDs, 50 for lists and discovery, and 20 to 400 per watcher
    #[arg(long)]
    operations: Option<usize>,
    /// Process ids of the servers, to measure CPU time, memory and bytes written to disks
    #[arg(long = "pid", value_delimiter = ',')]
    pids: Vec<u32>,
    /// Namespace for the objects. It is deleted at the end unless --keep is set
    #[arg(long, default_value = "kontiki-load")]
    namespace: String,
    /// Keep the objects
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    output: OutputFlag,
    #[command(flatten)]
    shape: cluster::Shape,
    /// Client CA key, used to sign node certificates. The CA certificate must be next to it, with the extension .crt
    #[arg(long, value_name = "FILE", requires = "nodes")]
    ca_key: Option<PathBuf>,
    /// Kill this server process after the measurement, and measure how its nodes reconnect. Can be repeated
    #[arg(long, value_name = "PID", requires = "nodes")]
    kill: Vec<u32>,
}

#[derive(clap::Args, Clone, Copy)]
pub struct Size {
    /// Number of concurrent clients, each with its own connection
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Number of objects in the list scenarios, and of pods in the `memory` scenario
    #[arg(long, default_value_t = 5_000)]
    pub objects: usize,
    /// Number of watchers in the watch scenarios
    #[arg(long, default_value_t = 500)]
    pub watchers: usize,
}

impl Size {
    /// Checks the flags before the first scenario runs.
    pub fn validate(self, scenarios: &[Scenario]) -> anyhow::Result<()> {
        if self.clients == 0 {
            eprintln!("warning: --clients 0 counts as 1");
        }
        if scenarios.contains(&Scenario::Memory) { memory::validate(self) } else { Ok(()) }
    }
}

/// When a scenario ends.
#[derive(Clone, Copy)]
pub enum Length {
    /// After a number of operations that suits the scenario.
    Default,
    Operations(usize),
    Time(Duration),
}

/// The API servers of one cluster.
pub struct TestedCluster {
    pub endpoints: Vec<Access>,
    /// The server processes. If empty, CPU time, memory and disk writes aren't measured.
    pub pids: Vec<u32>,
    /// The sets of objects that earlier scenarios have created.
    prepared: HashSet<String>,
}

impl TestedCluster {
    pub fn new(endpoints: Vec<Access>, pids: Vec<u32>) -> TestedCluster {
        TestedCluster { endpoints, pids, prepared: HashSet::new() }
    }

    /// A client with its own connection. Consecutive numbers go to different servers.
    fn client(&self, number: usize) -> Client {
        self.endpoints[number % self.endpoints.len()].client()
    }

    /// Opens the connections of each worker in advance, so that TLS handshakes aren't measured. If there are fewer workers
    /// than servers, each worker connects to all servers, because a leader and a follower have different costs.
    async fn connect(&self, workers: usize) -> anyhow::Result<Vec<Vec<Client>>> {
        let connections_per_worker = if workers < self.endpoints.len() { self.endpoints.len() } else { 1 };
        let connect = |number| async move {
            let client = self.client(number);
            client.get("/version").await?.ok()?;
            anyhow::Ok(client)
        };
        try_join_all((0..workers).map(|worker| try_join_all((worker..worker + connections_per_worker).map(connect))))
            .await
    }

    fn usage(&self) -> anyhow::Result<Option<Usage>> {
        if self.pids.is_empty() { Ok(None) } else { usage(&self.pids).map(Some) }
    }

    /// Creates what all scenarios in a namespace need.
    pub async fn set_up(&self, namespace: &str) -> anyhow::Result<()> {
        let admin = self.client(0);
        make_namespace(&admin, namespace).await?;
        admin.apply(&definition_path(0), &definition(0)).await?.ok()?;
        wait_until_served(&self.endpoints, &Kind::Widget.collection(namespace)).await
    }

    /// Runs a scenario that repeats one operation.
    pub async fn measure(
        &mut self,
        scenario: Scenario,
        namespace: &str,
        size: Size,
        length: Length,
    ) -> anyhow::Result<Report> {
        let (_, operation) = scenario.parts().context("the scenario has no single operation")?;
        let admin = self.client(0);
        match scenario {
            Scenario::CreateWithPolicies => admission::add_policies(&admin, namespace).await?,
            Scenario::CreateWithWebhook => admission::add_webhook(&admin, namespace).await?,
            Scenario::PatchCustomStatus => {
                let mut bundles = mix::custom::definition(kind::BUNDLES_GROUP);
                bundles["metadata"]["labels"] = json!({"kontiki-load": "true"});
                admin.apply(&format!("{DEFINITIONS}/bundles.{}", kind::BUNDLES_GROUP), &bundles).await?.ok()?;
                wait_until_served(&self.endpoints, &Kind::Bundle.collection(namespace)).await?;
            }
            _ => {}
        }

        let size = Size { clients: if scenario.has_one_client() { 1 } else { size.clients.max(1) }, ..size };
        let report = match operation {
            Operation::Watch(kind, format) => watch::measure(self, namespace, kind, format, size, length).await?,
            _ => operations::measure(self, namespace, operation, size, length).await?,
        };
        admission::remove(&admin).await?;
        Ok(report)
    }
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    ensure_usage!(
        !args.scenarios.contains(&Scenario::Rest),
        "--scenario rest must start its own servers: use `compare`"
    );
    ensure_usage!(
        !args.scenarios.contains(&Scenario::Stress),
        "--scenario stress must start its own servers: use `compare`"
    );
    let scenarios = args.shape.other_scenarios(&args.scenarios, Scenario::value_variants())?;
    ensure_usage!(args.kill.iter().all(|pid| args.pids.contains(pid)), "--kill must name a process listed in --pid");
    ensure_usage!(args.shape.nodes.is_none() || args.ca_key.is_some(), "--scenario cluster needs --ca-key");
    ensure_usage!(!args.shape.node_memory || !args.pids.is_empty(), "--node-memory needs --pid");
    ensure_usage!(!args.namespace.is_empty(), "--namespace must not be empty");
    ensure_usage!(args.operations != Some(0), "--operations must be at least 1");
    if args.operations.is_some() && scenarios.is_empty() {
        eprintln!("warning: --operations doesn't apply to the scenarios memory and cluster");
    }
    args.size.validate(&args.scenarios)?;

    let authority = args.ca_key.as_deref().map(Authority::read).transpose()?;
    let access = Access::read_context(&args.kubeconfig.path()?, args.context.as_deref())?;
    let mut endpoints: Vec<Access> = args.servers.iter().map(|url| access.at(url.trim_end_matches('/'))).collect();
    if endpoints.is_empty() {
        endpoints.push(access);
    }
    let mut target = TestedCluster::new(endpoints, args.pids.clone());

    // Memory is measured first, because reusing memory that other scenarios have freed would hide growth.
    if args.scenarios.contains(&Scenario::Memory) {
        measure_memory(&target, &args).await?;
    }
    if !scenarios.is_empty() {
        run_each(&mut target, &scenarios, &args).await?;
    }
    if let Some(authority) = authority {
        let simulation = cluster::Simulation::new(&target, &authority, args.shape, &args.namespace)?;
        let report = simulation.run(async { Ok(args.kill.clone()) }).await;
        if let Ok(report) = &report {
            args.output.print(&report.to_string(), &serde_json::to_value(report)?);
        }
        let removed = if args.keep { Ok(()) } else { simulation.remove().await };
        report.and(removed)?;
    }
    Ok(())
}

async fn measure_memory(target: &TestedCluster, args: &Args) -> anyhow::Result<()> {
    // Estimate the number of replicas. A single URL may be a load balancer's, so then the processes are counted. With
    // several URLs, a replica may consist of two processes, such as kube-apiserver and etcd.
    let servers = target.endpoints.len();
    let processes = target.pids.len();
    let replicas = match (servers, processes) {
        (_, 0) => servers,
        (1, _) => processes,
        _ => servers.min(processes),
    };
    let measurement = memory::Measurement::new(target, args.size, &args.namespace).await?;
    let report = measurement.run(replicas).await;
    if let Ok(report) = &report {
        args.output.print(&report.to_string(), &serde_json::to_value(report)?);
    }
    let removed = if args.keep { Ok(()) } else { measurement.remove().await };
    report.and(removed)
}

/// Runs the single-operation scenarios in order, prints their reports, and cleans up.
async fn run_each(target: &mut TestedCluster, scenarios: &[(Scenario, &str)], args: &Args) -> anyhow::Result<()> {
    target.set_up(&args.namespace).await?;
    if args.output.is_text() {
        Report::print_header();
    }
    let length = args.operations.map_or(Length::Default, Length::Operations);
    for (scenario, name) in scenarios {
        let report = target.measure(*scenario, &args.namespace, args.size, length).await?;
        report.print(name, &args.output);
    }

    let admin = target.client(0);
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

/// Waits until all servers serve the collection of a new CRD.
async fn wait_until_served(servers: &[Access], collection: &str) -> anyhow::Result<()> {
    for client in servers.iter().map(Access::client) {
        while client.get(collection).await?.status == 404 {
            sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(())
}

/// Creates a namespace and its default service account, unless they exist. If the namespace is terminating, waits until
/// it can be created again.
pub async fn make_namespace(client: &Client, name: &str) -> anyhow::Result<()> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    let deadline = Instant::now() + DELETION_TIMEOUT;
    loop {
        let response = client.post("/api/v1/namespaces", &namespace).await?;
        if response.status != 409 {
            response.ok()?;
        }
        let response = client.post(&format!("/api/v1/namespaces/{name}/serviceaccounts"), &account).await?;
        let is_terminating = String::from_utf8_lossy(&response.body).contains("NamespaceTerminating");
        if !is_terminating || Instant::now() > deadline {
            return if response.status == 409 { Ok(()) } else { response.ok().map(drop) };
        }
        sleep(Duration::from_millis(100)).await;
    }
}

pub fn resource_version(answer: &Answer) -> Value {
    answer.json().map(|mut object| object["metadata"]["resourceVersion"].take()).unwrap_or_default()
}
