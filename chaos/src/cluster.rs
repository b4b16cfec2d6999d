//! Runs a cluster of `kontiki` processes on free ports, with its own certificates and a load balancer. Everything is
//! stopped on drop.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kontiki_arguments::ensure_usage;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::balancer::Balancer;
use crate::client::{Access, Client};
use crate::conditions::{Conditions, Disturbances};
use crate::journal::{Change, Changes, Journal};
use crate::process;
use crate::rig::{Faults, Need, Network, Rig, Sandbox, Volume};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the status request to a replica.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const RESTART_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longer than a link counts as unstable after its last failure.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);
/// Long, because each status makes the members test their links.
const PROBLEM_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args, Clone)]
pub struct Args {
    /// Number of replicas. With --witness, the default is 2
    #[arg(long, default_value_t = 3, default_value_if("witness", "true", "2"))]
    pub replicas: usize,
    /// Add a witness. --serve-flag doesn't apply to it
    #[arg(long)]
    pub witness: bool,
    /// Path to the `kontiki` binary. Default: the one next to kontiki-chaos
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// Directory for data and logs of the replicas. Default: a temporary directory that is removed at the end
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Address of the load balancer. Port 0 selects a free port
    #[arg(long, default_value = "127.0.0.1:0")]
    pub listen: SocketAddr,
    /// Additional flag for every `kontiki serve`, in which {name} is the name of the replica. Can be repeated
    #[arg(long = "serve-flag", allow_hyphen_values = true)]
    pub serve_flags: Vec<String>,
}

impl Args {
    pub fn binary(&self) -> anyhow::Result<PathBuf> {
        let binary = match &self.binary {
            Some(binary) => binary.clone(),
            None => std::env::current_exe()?.with_file_name("kontiki"),
        };
        ensure_usage!(
            binary.exists(),
            "{}: no such file; use --binary to set the path of the kontiki binary",
            binary.display()
        );
        Ok(binary)
    }
}

/// The flags of `kontiki-chaos cluster`.
#[derive(clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    cluster: Args,
    /// Restart a replica one second after it exits, as a supervisor would
    #[arg(long)]
    restart: bool,
}

/// The status of a replica as in `kontiki status -o json`. An unreachable replica has no role.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    pub name: String,
    pub role: String,
    pub term: u64,
    pub revision: u64,
    pub state_hash: String,
    pub diverged: bool,
    pub witness: bool,
    /// Why the member is not healthy, in sentences.
    pub problems: Vec<String>,
}

#[derive(Deserialize)]
pub struct Statuses {
    pub replicas: Vec<Status>,
}

/// The endpoint of the status.
pub const STATUS: &str = "/kontiki/status";

/// What a member is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Replica,
    /// It has no API. Its health checks are at its address, over plain HTTP.
    Witness,
}

struct Replica {
    name: String,
    kind: Kind,
    address: SocketAddr,
    sandbox: Sandbox,
    binary: PathBuf,
    command: Vec<String>,
    log: PathBuf,
    client: Client,
    child: Option<Child>,
    /// Suspended by SIGSTOP.
    paused: bool,
    /// Removed from the cluster.
    is_removed: bool,
}

/// A running cluster. Dropping it kills the replicas.
pub struct Cluster {
    binary: PathBuf,
    serve_flags: Vec<String>,
    replicas: Vec<Replica>,
    pub kubeconfig: PathBuf,
    /// Access through the load balancer.
    pub access: Access,
    balancer: Option<Balancer>,
    pub journal: Arc<Journal>,
    pub conditions: Conditions,
    disturbances: Disturbances,
    // Dropped after the replicas that use it.
    rig: Rig,
    dir: PathBuf,
    _temporary: Option<tempfile::TempDir>,
}

impl Cluster {
    pub async fn start(args: &Args, needs: &BTreeSet<Need>) -> anyhow::Result<Cluster> {
        Cluster::start_under(args, needs, Conditions::default()).await
    }

    pub async fn start_under(args: &Args, needs: &BTreeSet<Need>, conditions: Conditions) -> anyhow::Result<Cluster> {
        ensure_usage!(args.replicas > 0, "--replicas must be at least 1");
        let binary = args.binary()?;
        let (dir, temporary) = match &args.dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let temporary = tempfile::tempdir()?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        std::fs::create_dir_all(&dir)?;
        let pki = dir.join("pki");
        let output = Command::new(&binary).args(["pki", "init", "--pki-dir"]).arg(&pki).output()?;
        if !output.status.success() {
            bail!("kontiki pki init: {}", String::from_utf8_lossy(&output.stderr));
        }
        let admin = pki.join("admin.kubeconfig");
        let access = Access::read(&admin)?;
        let mut rig = Rig::new(needs, conditions.links(), &dir)?;
        let names: Vec<String> = (1..=args.replicas).map(|n| format!("n{n}")).collect();
        let mut sandboxes = Vec::new();
        for (index, name) in names.iter().enumerate() {
            sandboxes.push(rig.sandbox(index, name, &dir.join(name), &log_of(&dir, name))?);
        }
        let members: Vec<String> =
            names.iter().zip(&sandboxes).map(|(name, sandbox)| format!("{name}={}", sandbox.peer)).collect();
        let addresses: Vec<SocketAddr> = sandboxes.iter().map(Sandbox::address).collect();
        let log = dir.join("balancer.log");
        let balancer = Balancer::start(&binary, args.listen, &admin, &addresses, &log).await?;
        let access = access.at(&format!("https://{}", balancer.address));
        let kubeconfig = dir.join("balancer.kubeconfig");
        let text = std::fs::read_to_string(&admin)?;
        let line = text
            .lines()
            .find_map(|line| line.trim().strip_prefix("server:"))
            .context("the kubeconfig has no server")?;
        std::fs::write(&kubeconfig, text.replace(line.trim(), &access.server))?;
        let journal = Arc::default();
        let mut cluster = Cluster {
            binary,
            serve_flags: args.serve_flags.clone(),
            replicas: Vec::new(),
            kubeconfig,
            access,
            balancer: Some(balancer),
            disturbances: conditions.start(&journal),
            journal,
            conditions,
            rig,
            dir,
            _temporary: temporary,
        };
        let membership_flags =
            ["--initial-cluster".into(), members.join(","), "--pki-dir".into(), pki.display().to_string()];
        for (name, sandbox) in names.into_iter().zip(sandboxes) {
            cluster.add_member(name, Kind::Replica, sandbox, &membership_flags)?;
        }
        for index in cluster.all() {
            cluster.wait_ready(index).await?;
        }
        if args.witness {
            cluster.join(Kind::Witness).await?;
        }
        Ok(cluster)
    }

    /// Starts a replica with these membership flags. The load balancer learns about it from the cluster.
    fn add_member(
        &mut self,
        name: String,
        kind: Kind,
        sandbox: Sandbox,
        membership_flags: &[String],
    ) -> anyhow::Result<usize> {
        let mut command: Vec<String> = [
            "serve",
            "--name",
            &name,
            "--data-dir",
            &self.dir.join(&name).display().to_string(),
            "--peer-address",
            &sandbox.peer.to_string(),
        ]
        .map(str::to_owned)
        .into();
        if let Some(listen) = sandbox.peer_listen {
            command.extend(["--peer-bind-address".to_owned(), listen.to_string()]);
        }
        command.extend(membership_flags.iter().cloned());
        match kind {
            Kind::Replica => {
                command.extend(["--bind-address".into(), sandbox.ip.to_string()]);
                command.extend(["--secure-port".into(), sandbox.secure_port.to_string()]);
                command.extend(self.serve_flags.iter().map(|flag| flag.replace("{name}", &name)));
            }
            Kind::Witness => {
                command.extend(["--witness".into(), format!("--metrics-bind-address={}", sandbox.address())])
            }
        }
        if let Some(disk) = &sandbox.faults {
            disk.delay_syncs(self.conditions.sync_delay())?;
            self.disturbances.add_disk(&name, disk);
        }
        let address = sandbox.address();
        self.replicas.push(Replica {
            address,
            client: self.access.at(&format!("https://{address}")).client(),
            log: log_of(&self.dir, &name),
            name,
            kind,
            sandbox,
            binary: self.binary.clone(),
            command,
            child: None,
            paused: false,
            is_removed: false,
        });
        let index = self.replicas.len() - 1;
        self.start_again(index)?;
        Ok(index)
    }

    /// Adds a new member and waits until it is a voter.
    pub async fn join(&mut self, kind: Kind) -> anyhow::Result<usize> {
        let (letter, flags): (_, &[_]) = if kind == Kind::Witness { ('w', &["--witness"]) } else { ('n', &[]) };
        let token = self.kontiki(&[&["token", "create", "-o", "json"], flags].concat()).await?;
        let token: Value = serde_json::from_str(&token)?;
        let token = token["token"].as_str().context("`kontiki token create` printed no token")?;
        let index = self.replicas.len();
        let name = format!("{letter}{}", index + 1);
        let sandbox = self.rig.sandbox(index, &name, &self.dir.join(&name), &log_of(&self.dir, &name))?;
        // Not the load balancer, which a replica in its own namespace can't reach.
        let through = self.replicas.iter().find(|replica| replica.child.is_some() && replica.kind == Kind::Replica);
        let through = through.context("no replica is running")?;
        let membership_flags =
            ["--join".into(), format!("https://{}", through.address), "--token".into(), token.to_owned()];
        self.add_member(name, kind, sandbox, &membership_flags)?;
        self.wait_ready(index).await?;
        let began = Instant::now();
        loop {
            let members: Value = serde_json::from_str(&self.kontiki(&["member", "list", "-o", "json"]).await?)?;
            let all = members["members"].as_array().map(Vec::as_slice).unwrap_or_default();
            let is_voter = all.iter().any(|member| member["name"] == self.name(index) && member["role"] == "Voter");
            if is_voter && !self.awaits_balancer(index)? {
                return Ok(index);
            }
            if began.elapsed() > self.start_timeout() {
                bail!(
                    "{} was not promoted, or not found by the load balancer, within {:?}; {}",
                    self.name(index),
                    self.start_timeout(),
                    self.log_tail(index)
                );
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
    }

    /// Whether to keep waiting for the load balancer to discover a new replica. It learns that from the other replicas, and in a
    /// cluster with a witness, the next fault may leave none of them.
    fn awaits_balancer(&self, index: usize) -> anyhow::Result<bool> {
        let has_witness = self.serving().len() < self.all().len();
        if !has_witness || self.balancer.is_none() || self.kind(index) == Kind::Witness {
            return Ok(false);
        }
        let found = format!("replica is ready replica=\"{}\"", self.replicas[index].address);
        Ok(!std::fs::read_to_string(self.dir.join("balancer.log"))?.contains(&found))
    }

    /// Removes a stopped replica and its data from the cluster.
    pub async fn remove(&mut self, index: usize) -> anyhow::Result<()> {
        self.kontiki(&["member", "remove", self.name(index)]).await?;
        let replica = &mut self.replicas[index];
        replica.is_removed = true;
        replica.sandbox.volume = None;
        replica.sandbox.faults = None;
        std::fs::remove_dir_all(self.dir.join(&replica.name))?;
        Ok(())
    }

    /// A `kontiki` command against the load balancer.
    pub fn command(&self, args: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(&self.binary);
        command.args(args).arg("--kubeconfig").arg(&self.kubeconfig).kill_on_drop(true);
        // Commands remember the replicas of a cluster there.
        command.envs(std::path::absolute(self.dir.join("cache")).map(|cache| ("XDG_CACHE_HOME", cache)));
        command
    }

    /// Runs a `kontiki` command against the load balancer, and returns its output.
    pub async fn kontiki(&self, args: &[&str]) -> anyhow::Result<String> {
        let output = self.command(args).output().await?;
        if !output.status.success() {
            bail!("kontiki {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    fn start_timeout(&self) -> Duration {
        START_TIMEOUT + 8 * self.conditions.slack()
    }

    fn status_timeout(&self) -> Duration {
        STATUS_TIMEOUT + self.conditions.slack()
    }

    /// Stops the load balancer, whose health checks would count as load. Only the replicas' own addresses work after it.
    pub fn stop_balancer(&mut self) {
        self.balancer = None;
    }

    pub fn pids(&self) -> Vec<u32> {
        self.replicas.iter().filter_map(|replica| replica.child.as_ref().map(Child::id)).collect()
    }

    /// The process id of a replica, if it is running.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.replicas[index].child.as_ref().map(Child::id)
    }

    /// The number of replicas, including removed ones.
    pub fn size(&self) -> usize {
        self.replicas.len()
    }

    /// The indexes of all members.
    pub fn all(&self) -> Vec<usize> {
        (0..self.replicas.len()).filter(|index| !self.replicas[*index].is_removed).collect()
    }

    /// The indexes of the members that serve the API.
    pub fn serving(&self) -> Vec<usize> {
        self.all().into_iter().filter(|index| self.kind(*index) == Kind::Replica).collect()
    }

    pub fn kind(&self, index: usize) -> Kind {
        self.replicas[index].kind
    }

    /// The members in words.
    pub fn describe(&self) -> String {
        let replicas = self.serving().len();
        format!("{replicas} replicas{}", if replicas < self.all().len() { " and a witness" } else { "" })
    }

    pub fn name(&self, index: usize) -> &str {
        &self.replicas[index].name
    }

    /// What happened to a replica since the start of the cluster.
    pub fn changes(&self, index: usize) -> Changes {
        self.journal.changes(index, &self.replicas[index].log)
    }

    /// Records a change of a replica by this program.
    fn changed(&self, index: usize, change: Change, what: &str) {
        self.journal.changed(index, change);
        self.journal.note(format!("{} {what}", self.name(index)));
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn network(&self) -> &Network {
        &self.rig.network
    }

    pub fn sandbox(&self, index: usize) -> &Sandbox {
        &self.replicas[index].sandbox
    }

    /// A client with its own connections that accesses a replica directly.
    pub fn replica_client(&self, index: usize) -> Client {
        self.replica_access(index).client()
    }

    pub fn replica_access(&self, index: usize) -> Access {
        self.access.at(&format!("https://{}", self.replicas[index].address))
    }

    pub async fn is_ready(&self, index: usize) -> bool {
        if self.kind(index) == Kind::Witness {
            let answer = tokio::time::timeout(self.status_timeout(), is_ready(self.replicas[index].address)).await;
            return matches!(answer, Ok(Ok(true)));
        }
        let answer = tokio::time::timeout(self.status_timeout(), self.replicas[index].client.get("/readyz")).await;
        matches!(answer, Ok(Ok(answer)) if answer.status.is_success())
    }

    pub async fn wait_ready(&self, index: usize) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.is_ready(index).await {
            if began.elapsed() > self.start_timeout() {
                bail!("{} was not ready within {:?}; {}", self.name(index), self.start_timeout(), self.log_tail(index));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn log_tail(&self, index: usize) -> String {
        let log = std::fs::read_to_string(&self.replicas[index].log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!("the end of its log:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"))
    }

    /// Waits until the leader reports no member with a problem. A lossy link may never get there, so a timeout is no
    /// error.
    pub async fn wait_for_problems_to_end(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < PROBLEM_TIMEOUT {
            let members = self.statuses(self.leader().await?).await;
            if members.is_ok_and(|members| members.iter().all(|member| member.problems.is_empty())) {
                break;
            }
            tokio::time::sleep(PROBLEM_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The statuses of all members, as a replica reports them.
    async fn statuses(&self, index: usize) -> anyhow::Result<Vec<Status>> {
        let answer =
            tokio::time::timeout(self.status_timeout(), self.replicas[index].client.get(STATUS)).await??.ok()?;
        Ok(serde_json::from_slice::<Statuses>(&answer.body)?.replicas)
    }

    /// The status that a replica reports about itself.
    pub async fn own_status(&self, index: usize) -> anyhow::Result<Status> {
        let own = self.statuses(index).await?.into_iter().find(|status| status.name == self.name(index));
        own.with_context(|| format!("the status from {} lacks the replica itself", self.name(index)))
    }

    /// Waits for a leader and returns its index. If several replicas claim to lead, the one with the highest known term
    /// counts.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        self.leader_among(&self.all()).await
    }

    /// Like [`Cluster::leader`], but asks only these replicas.
    pub async fn leader_among(&self, among: &[usize]) -> anyhow::Result<usize> {
        let began = Instant::now();
        loop {
            let asked = among
                .iter()
                .copied()
                .filter(|index| self.is_up(*index) && self.kind(*index) == Kind::Replica)
                .map(|index| async move { Some((index, self.own_status(index).await.ok()?)) });
            let statuses: Vec<(usize, Status)> =
                futures_util::future::join_all(asked).await.into_iter().flatten().collect();
            let latest = statuses.iter().map(|(_, status)| status.term).max().unwrap_or(0);
            let leads = |status: &Status| status.term == latest && status.role == "Leader";
            if let Some((index, _)) = statuses.iter().find(|(_, status)| leads(status)) {
                return Ok(*index);
            }
            if began.elapsed() > self.start_timeout() {
                bail!("no leader within {:?}", self.start_timeout());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn is_up(&self, index: usize) -> bool {
        self.replicas[index].child.is_some() && !self.replicas[index].paused
    }

    /// Kills the replica with SIGKILL. Fails if it has crashed before, which its restart would hide.
    pub fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        if let Some(mut child) = self.replicas[index].child.take() {
            self.rig.network.ended(index);
            if let Some(status) = child.try_wait()? {
                bail!("{} exited unexpectedly with {status}; {}", self.name(index), self.log_tail(index));
            }
            child.kill()?;
            self.changed(index, Change::Ended, "killed");
            child.wait()?;
        }
        Ok(())
    }

    /// Stops the replica with SIGTERM and waits for its exit.
    pub async fn stop(&mut self, index: usize) -> anyhow::Result<()> {
        let Some(mut child) = self.replicas[index].child.take() else { return Ok(()) };
        process::signal(child.id(), Signal::TERM)?;
        self.journal.note(format!("{} stopping", self.name(index)));
        let status = tokio::task::spawn_blocking(move || child.wait()).await??;
        self.rig.network.ended(index);
        self.changed(index, Change::Ended, "stopped");
        if !status.success() {
            bail!("{} stopped with {status}; {}", self.name(index), self.log_tail(index));
        }
        Ok(())
    }

    /// Returns whether the replica exits by itself within this time.
    pub async fn ends_within(&mut self, index: usize, time: Duration) -> anyhow::Result<bool> {
        let began = Instant::now();
        while let Some(child) = &mut self.replicas[index].child {
            if child.try_wait()?.is_some() {
                self.replicas[index].child = None;
                self.rig.network.ended(index);
                self.changed(index, Change::Ended, "exited");
            } else if began.elapsed() > time {
                return Ok(false);
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(true)
    }

    pub fn pause(&mut self, index: usize, pause: bool) -> anyhow::Result<()> {
        let replica = &mut self.replicas[index];
        if let Some(child) = &replica.child {
            process::signal(child.id(), if pause { Signal::STOP } else { Signal::CONT })?;
            replica.paused = pause;
            if pause {
                self.changed(index, Change::Suspended, "suspended")
            } else {
                self.changed(index, Change::Resumed, "resumed")
            }
        }
        Ok(())
    }

    /// Waits until a pause has taken effect.
    pub async fn wait_suspended(&self, index: usize) -> anyhow::Result<()> {
        let Some(pid) = self.pid(index) else { return Ok(()) };
        process::wait_stopped(pid, self.start_timeout()).await
    }

    /// Kills the replicas at the same moment. Their disks lose everything that was not synced.
    pub async fn cut_power(&mut self, victims: &[usize]) -> anyhow::Result<()> {
        for index in victims {
            self.pause(*index, true)?;
        }
        for index in victims {
            self.wait_suspended(*index).await?;
        }
        for index in victims {
            self.volume(*index)?.save_durable()?;
        }
        for index in victims {
            self.kill(*index)?;
            self.volume(*index)?.restore_durable()?;
        }
        Ok(())
    }

    pub fn start_again(&mut self, index: usize) -> anyhow::Result<()> {
        let replica = &mut self.replicas[index];
        let pid = replica.start()?;
        self.rig.network.started(index, pid)?;
        self.changed(index, Change::Started, "started");
        Ok(())
    }

    /// The members that run another binary than this one.
    pub fn outdated(&self, binary: &Path) -> Vec<usize> {
        self.all().into_iter().filter(|index| self.replicas[*index].binary != binary).collect()
    }

    /// Uses this binary for the next start of the replica, for commands, and for replicas that join.
    pub fn install(&mut self, index: usize, binary: &Path) {
        binary.clone_into(&mut self.binary);
        binary.clone_into(&mut self.replicas[index].binary);
    }

    /// Cuts or heals links between replicas.
    pub fn set_links(&self, links: &[(usize, usize)], open: bool) -> anyhow::Result<()> {
        let names: Vec<String> =
            links.iter().map(|(from, to)| format!("{} → {}", self.name(*from), self.name(*to))).collect();
        self.journal.note(format!("{} {}", names.join(", "), if open { "restored" } else { "cut" }));
        let set = if open { Network::heal } else { Network::cut };
        links.iter().try_for_each(|(from, to)| set(&self.rig.network, *from, *to))
    }

    pub fn faults(&self, index: usize) -> anyhow::Result<&Faults> {
        self.sandbox(index).faults()
    }

    pub fn volume(&self, index: usize) -> anyhow::Result<&Volume> {
        self.replicas[index].sandbox.volume.as_ref().context("the replicas have no separate disks")
    }
}

fn log_of(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.log"))
}

/// Runs the readiness check of a witness, which uses plain HTTP.
async fn is_ready(address: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await?;
    stream.read_to_string(&mut response).await?;
    Ok(response.split(' ').nth(1) == Some("200"))
}

impl Replica {
    fn start(&mut self) -> anyhow::Result<u32> {
        let binary = &self.binary;
        let child = self
            .sandbox
            .command(binary)
            .args(&self.command)
            .envs(self.sandbox.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(self.sandbox.output(&self.log)?)
            .stderr(self.sandbox.output(&self.log)?)
            .spawn()
            .with_context(|| binary.display().to_string())?;
        let pid = child.id();
        self.child = Some(child);
        self.paused = false;
        Ok(pid)
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub async fn run(args: RunArgs) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(&args.cluster, &BTreeSet::new()).await?;
    println!("{} behind {}", cluster.describe(), cluster.access.server);
    println!("data and logs: {}", cluster.dir().display());
    println!("process ids: {}", cluster.pids().iter().map(u32::to_string).collect::<Vec<_>>().join(" "));
    println!("export KUBECONFIG={}", cluster.kubeconfig.display());
    tokio::select! {
        result = process::interrupted() => Ok(result?),
        result = supervise(&mut cluster), if args.restart => result,
    }
}

async fn supervise(cluster: &mut Cluster) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(5 * POLL_INTERVAL).await;
        for index in cluster.all() {
            if cluster.ends_within(index, Duration::ZERO).await? {
                tokio::time::sleep(RESTART_DELAY).await;
                cluster.start_again(index)?;
                eprintln!("restarted {}", cluster.name(index));
            }
        }
    }
}
