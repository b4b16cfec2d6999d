//! What a workload works with: a namespace of its own, clients, and the measurement.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};

use super::client::{Call, Results, StressClient, send_all};
use super::meter::{CpuTimer, LeaseRenewer, Measurement};
use super::{DISTANT_ROUND_TRIP, Environment};
use crate::client::Access;
use crate::compare::servers::{REPLICAS, Servers};
use crate::load::quantile;
use crate::objects::lease;

pub const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// The number of concurrent requests during setup, and in workloads that imitate a controller's workers.
pub const WORKERS: usize = 24;
/// The idle CPU usage is the median of this many samples.
const IDLE_SAMPLES: usize = 5;
const IDLE_SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// The servers have settled once they use at most twice their idle CPU plus this margin for one period.
const SETTLED_MARGIN_CORES: f64 = 0.03;
const SETTLE_PERIOD: Duration = Duration::from_millis(200);
const MAX_SETTLE_PERIODS: usize = 25;

/// A running control plane that workloads share.
pub struct Testbed {
    pub servers: Servers,
    pub environment: Environment,
    /// The directory with the servers' certificates and logs.
    pub dir: PathBuf,
    pub kontiki: PathBuf,
    pub controller_manager: Option<PathBuf>,
    /// The value of `--scale`.
    pub percent: u16,
    /// The CPU usage with only the lease renewer running. The next run measures it if it is unknown.
    pub idle_cores: Option<f64>,
}

/// The servers that clients connect to.
#[derive(Clone, Copy)]
pub enum Via {
    AllReplicas,
    Leader,
    /// The follower that also serves the lease renewer. It is the distant one, if there is any.
    Follower,
}

/// One workload at one size.
pub struct Run<'a> {
    pub testbed: &'a mut Testbed,
    pub size: usize,
    /// The run's namespace, and the name or prefix of its cluster-scoped objects.
    pub name: String,
    leader: usize,
    /// An administrator for each replica.
    admins: Vec<StressClient>,
    /// The token of the service account that sends the load. Unlike an administrator, it is subject to all limits.
    token: String,
}

impl<'a> Run<'a> {
    pub async fn prepare(testbed: &'a mut Testbed, workload: &str, size: usize) -> anyhow::Result<Run<'a>> {
        let leader = testbed.servers.leader_index().await?;
        let admins = testbed.servers.target.endpoints.iter().cloned().map(StressClient::new).collect();
        let mut run = Run { testbed, size, name: format!("{workload}-{size}"), leader, admins, token: String::new() };
        if run.testbed.environment == Environment::DistantFollower {
            run.testbed.servers.network().set_distant(run.replica(Via::Follower, 0), DISTANT_ROUND_TRIP)?;
        }

        run.create("/api/v1/namespaces", &named(&run.name)).await?;
        run.token = run.service_account("default", "cluster-admin").await?;
        Ok(run)
    }

    fn replica(&self, via: Via, number: usize) -> usize {
        match via {
            Via::AllReplicas => number % REPLICAS,
            Via::Leader => self.leader,
            Via::Follower => (self.leader + 1) % REPLICAS,
        }
    }

    /// The server and credentials of the client with this number.
    pub fn access(&self, via: Via, number: usize) -> Access {
        self.testbed.servers.target.endpoints[self.replica(via, number)].with_token(&self.token)
    }

    /// Clients that are already connected, so that TLS handshakes are not measured.
    pub async fn clients(&self, via: Via, count: usize) -> anyhow::Result<Vec<StressClient>> {
        let clients: Vec<_> = (0..count).map(|number| StressClient::new(self.access(via, number))).collect();
        for batch in clients.chunks(WORKERS) {
            all_ok(send_all(batch, batch.len(), &|_| Call::get("/version")).await)?;
        }
        Ok(clients)
    }

    pub async fn client(&self, via: Via) -> anyhow::Result<StressClient> {
        Ok(self.clients(via, 1).await?.remove(0))
    }

    pub fn admin(&self) -> &StressClient {
        &self.admins[self.leader]
    }

    /// The path of a core resource in the run's namespace.
    pub fn core_path(&self, resource: &str) -> String {
        format!("/api/v1/namespaces/{}/{resource}", self.name)
    }

    /// The path of a resource of a named API group in the run's namespace.
    pub fn path(&self, group_version: &str, resource: &str) -> String {
        format!("/apis/{group_version}/namespaces/{}/{resource}", self.name)
    }

    pub async fn create(&self, collection: &str, object: &Value) -> anyhow::Result<()> {
        self.admin().send(Call::post(collection, object)).await
    }

    /// Sends `count` requests that must succeed.
    pub async fn set_up(&self, count: usize, call: &dyn Fn(usize) -> Call) -> anyhow::Result<()> {
        let workers = self.clients(Via::Leader, WORKERS.min(count)).await?;
        all_ok(send_all(&workers, count, call).await).map(drop)
    }

    /// Waits until every replica gives the expected response. kube-apiserver applies configuration asynchronously.
    pub async fn wait_everywhere(&self, call: &Call, condition: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        for admin in &self.admins {
            admin.wait_until(call, &condition).await?;
        }
        Ok(())
    }

    /// Creates a service account, binds it to a ClusterRole that allows reading leases, and returns its token.
    pub async fn service_account(&self, account: &str, role: &str) -> anyhow::Result<String> {
        let accounts = self.core_path("serviceaccounts");
        self.create(&accounts, &named(account)).await?;
        let binding = binding(&format!("{}-{account}", self.name), role, &self.name, account);
        self.create(&format!("{RBAC}/clusterrolebindings"), &binding).await?;
        let issued =
            self.admin().json(&Call::post(format!("{accounts}/{account}/token"), &json!({"spec": {}}))).await?;
        let token = issued["status"]["token"].as_str().context("the TokenRequest has no token")?;

        for endpoint in &self.testbed.servers.target.endpoints {
            StressClient::new(endpoint.with_token(token)).wait_for(&Call::get(self.leases())).await?;
        }
        Ok(token.to_owned())
    }

    fn leases(&self) -> String {
        self.path("coordination.k8s.io/v1", "leases")
    }

    /// Measures `load`, and the background work that it leaves behind.
    pub async fn measure(&mut self, load: impl Future<Output = Results>) -> anyhow::Result<Measurement> {
        self.measure_boxed(Box::pin(load)).await
    }

    /// Not generic, so that it is compiled once for all workloads.
    async fn measure_boxed(&mut self, load: LocalBoxFuture<'_, Results>) -> anyhow::Result<Measurement> {
        let renewer = self.start_renewer().await?;
        let idle_cores = self.idle_cores().await?;
        self.settle(idle_cores).await?;

        let timer = CpuTimer::start(&self.testbed.servers.target.pids)?;
        let mut results = load.await;
        let elapsed = timer.started.elapsed();
        self.settle(idle_cores).await?;
        let idle_cpu = timer.started.elapsed().mul_f64(idle_cores);
        let cpu = timer.used()?.saturating_sub(idle_cpu);

        let mut latencies = Vec::new();
        for renewal in renewer.stop().await?.into_iter().filter(|renewal| renewal.ended >= timer.started) {
            latencies.push(renewal.latency);
            results.push(renewal.result);
        }
        latencies.sort_unstable();
        let failures = results.into_iter().filter_map(Result::err).collect();
        Ok(Measurement {
            cpu,
            idle_cpu,
            elapsed,
            failures,
            lease_p99: quantile(&latencies, 0.99),
            ..Measurement::default()
        })
    }

    /// The renewer is the load's closest neighbor: another service account in the same namespace.
    async fn start_renewer(&self) -> anyhow::Result<LeaseRenewer> {
        let token = self.service_account("renewer", "cluster-admin").await?;
        let client = StressClient::new(self.access(Via::Follower, 0).with_token(&token));
        client.send(Call::post(self.leases(), &lease("renewer", 0))).await?;
        Ok(LeaseRenewer::start(client, format!("{}/renewer", self.leases())))
    }

    /// Shortens a sampling period in runs below the standard size.
    fn scaled(&self, period: Duration) -> Duration {
        period * u32::from(self.testbed.percent.min(100)) / 100
    }

    async fn idle_cores(&mut self) -> anyhow::Result<f64> {
        if let Some(cores) = self.testbed.idle_cores {
            return Ok(cores);
        }
        let mut samples = Vec::new();
        for _ in 0..IDLE_SAMPLES {
            samples.push(CpuTimer::cores(&self.testbed.servers.target.pids, self.scaled(IDLE_SAMPLE_PERIOD)).await?);
        }
        samples.sort_by(f64::total_cmp);
        Ok(*self.testbed.idle_cores.insert(samples[IDLE_SAMPLES / 2]))
    }

    /// Waits until the servers are nearly idle.
    async fn settle(&self, idle_cores: f64) -> anyhow::Result<()> {
        for _ in 0..MAX_SETTLE_PERIODS {
            let cores = CpuTimer::cores(&self.testbed.servers.target.pids, self.scaled(SETTLE_PERIOD)).await?;
            if cores <= 2.0 * idle_cores + SETTLED_MARGIN_CORES {
                break;
            }
        }
        Ok(())
    }
}

/// Sends `count` requests one after the other, at most one per `period` on average.
pub async fn paced(client: &StressClient, count: usize, period: Duration, call: &dyn Fn(usize) -> Call) -> Results {
    let began = Instant::now();
    let mut results = Vec::new();
    for number in 0..count {
        tokio::time::sleep_until((began + period * number as u32).into()).await;
        results.push(client.send(call(number)).await);
    }
    results
}

pub fn all_ok<T>(results: Vec<anyhow::Result<T>>) -> anyhow::Result<Vec<T>> {
    results.into_iter().collect()
}

/// An object that has only a name.
pub fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

/// A RoleBinding or ClusterRoleBinding of a service account to a ClusterRole.
pub fn binding(name: &str, role: &str, namespace: &str, account: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "namespace": namespace, "name": account}],
    })
}
