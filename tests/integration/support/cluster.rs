//! Replicas behind a load balancer. A test can address, stop, freeze and restart each of them by its index.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kontiki_test_support::supervisor::Supervisor;

use super::logged::{Logged, Replica, kontiki, metric, run};
use super::network::Network;
use super::{Client, eventually, free_port, kubectl_program, signal, wait_until};

pub struct Cluster {
    /// n1, n2 and so on. Changes apply from the next start of a replica.
    pub replicas: Vec<Replica>,
    /// Those of each replica. Changes apply from its next start.
    pub flags: Vec<Vec<String>>,
    /// The id of the latest process of each replica.
    pub pids: Vec<u32>,
    /// The URL of the load balancer, which may send a connection to any replica.
    pub server: String,
    /// That of the administrator, for the load balancer.
    pub kubeconfig: PathBuf,
    processes: Vec<Option<Logged>>,
    balancer: Option<Logged>,
    supervisor: Option<Supervisor>,
    network: Option<Network>,
    /// For the files of a test. Those of the cluster are in its folder `cluster`: `pki`, `n1`, `n1.log` and so on.
    pub dir: tempfile::TempDir,
}

impl Cluster {
    /// In the flags, `{name}` is the name of the replica.
    pub fn start(size: usize, flags: &[&str]) -> Cluster {
        Cluster::new(size, flags).launch()
    }

    /// A cluster that can be adjusted before [`Cluster::launch`].
    pub fn new(size: usize, flags: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("cluster");
        fs::create_dir(&root).unwrap();
        let replicas: Vec<_> = (1..=size).map(|number| Replica::new(&root, &format!("n{number}"))).collect();
        let members: Vec<_> = replicas.iter().map(|one| format!("{}={}", one.name, one.peer_address)).collect();
        let founding =
            [format!("--pki-dir={}", root.join("pki").display()), format!("--initial-cluster={}", members.join(","))];
        let flags_of = |replica: &Replica| -> Vec<String> {
            founding.iter().cloned().chain(flags.iter().map(|flag| flag.replace("{name}", &replica.name))).collect()
        };
        Cluster {
            flags: replicas.iter().map(flags_of).collect(),
            replicas,
            pids: vec![0; size],
            server: String::new(),
            kubeconfig: root.join("balancer.kubeconfig"),
            processes: (0..size).map(|_| None).collect(),
            balancer: None,
            supervisor: None,
            network: None,
            dir,
        }
    }

    /// Calls `prepare` for each replica with its index.
    pub fn with(mut self, prepare: impl Fn(usize, &mut Replica)) -> Cluster {
        self.replicas.iter_mut().enumerate().for_each(|(index, replica)| prepare(index, replica));
        self
    }

    /// Lets the replicas reach each other through [`Cluster::network`].
    pub fn proxied(mut self) -> Cluster {
        let network = Network::default();
        for (index, replica) in self.replicas.iter().enumerate() {
            let port = free_port();
            network.forward(index, &replica.peer_address, port);
            self.flags[index].push(format!("--peer-bind-address=127.0.0.1:{port}"));
        }
        self.network = Some(network);
        self
    }

    /// Starts the replicas and the load balancer, and waits until they are ready.
    pub fn launch(mut self) -> Cluster {
        run(kontiki().args(["pki", "init", "--pki-dir"]).arg(self.pki())).unwrap();
        let port = free_port();
        let access = Client::of(&self.pki().join("admin.kubeconfig")).at(port).access;
        fs::write(&self.kubeconfig, access.to_yaml("kubernetes-admin")).unwrap();
        self.server = access.server;
        self.all().for_each(|index| self.spawn(index));
        self.all().for_each(|index| self.wait_until_ready(index));
        let mut balancer = kontiki();
        balancer.args(["balancer", &format!("--listen=127.0.0.1:{port}"), "--server", &self.urls().join(",")]);
        balancer.arg("--kubeconfig").arg(self.pki().join("admin.kubeconfig"));
        self.balancer = Some(Logged::start(&mut balancer, self.kubeconfig.with_extension("log")));
        eventually(|| TcpStream::connect(("127.0.0.1", port)));
        self
    }

    /// A cluster that `kontiki-chaos cluster` runs with these flags of its own. The test can send signals to the first
    /// processes of its replicas, but it can't start or own any.
    pub fn supervised(size: usize, serve_flags: &[&str], flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::new(size, &[]);
        let count = format!("--replicas={size}");
        let serve_flags = serve_flags.iter().flat_map(|flag| ["--serve-flag", *flag]);
        let flags: Vec<&str> = serve_flags.chain([count.as_str()]).chain(flags.iter().copied()).collect();
        let supervisor = Supervisor::start(&cluster.dir.path().join("cluster"), &flags);
        for (replica, pid) in cluster.replicas.iter_mut().zip(&supervisor.pids) {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
            let value = |flag: &str| line.split('\0').skip_while(|word| *word != flag).nth(1).unwrap().to_owned();
            replica.port = value("--secure-port").parse().unwrap();
            replica.peer_address = value("--peer-address");
        }
        cluster.kubeconfig.clone_from(&supervisor.kubeconfig);
        cluster.pids.clone_from(&supervisor.pids);
        cluster.server = cluster.admin().access.server;
        cluster.supervisor = Some(supervisor);
        cluster
    }

    /// The indexes of the replicas.
    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.replicas.len()
    }

    /// Those of the replicas, for checks of what each one has by itself, such as metrics.
    pub fn urls(&self) -> Vec<String> {
        self.replicas.iter().map(Replica::url).collect()
    }

    pub fn pki(&self) -> PathBuf {
        self.dir.path().join("cluster/pki")
    }

    /// Writes a file for use by a test.
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }

    /// The administrator, with a new connection through the load balancer.
    pub fn admin(&self) -> Client {
        Client::of(&self.kubeconfig)
    }

    /// The administrator, with a new connection to a replica.
    pub fn client(&self, index: usize) -> Client {
        self.admin().at(self.replicas[index].port)
    }

    /// Writes a kubeconfig of the administrator for the server at this port.
    pub fn kubeconfig_at(&self, port: u16) -> PathBuf {
        self.file(&format!("{port}.kubeconfig"), &self.admin().at(port).access.to_yaml("kubernetes-admin"))
    }

    /// A command of the administrator against a replica.
    pub fn kontiki(&self, index: usize, arguments: &[&str]) -> Command {
        let mut command = kontiki();
        command.env("XDG_CACHE_HOME", self.dir.path().join("cache")).args(arguments);
        command.arg("--kubeconfig").arg(self.kubeconfig_at(self.replicas[index].port));
        command
    }

    pub fn kubectl_command(&self) -> Command {
        let mut command = kubectl_program();
        // `kubectl edit` leaves the file of a refused change in the directory for temporary files.
        command.env("HOME", self.dir.path()).env("TMPDIR", self.dir.path());
        command.env("KUBECONFIG", &self.kubeconfig).stdin(Stdio::null());
        command
    }

    /// Runs kubectl and returns its output. Panics if kubectl fails.
    #[track_caller]
    pub fn kubectl(&self, args: &[&str]) -> String {
        let output = self.kubectl_command().args(args).output().expect("kubectl");
        let [text, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(output.status.success(), "kubectl {}: {errors}{text}", args.join(" "));
        text
    }

    #[track_caller]
    pub fn metric(&self, index: usize, series: &str) -> f64 {
        self.client(index).metric(series).expect(series)
    }

    /// The output of the latest process of a replica.
    pub fn log(&self, index: usize) -> String {
        fs::read_to_string(self.replicas[index].dir.with_extension("log")).unwrap()
    }

    /// Waits until a replica says that it leads. Frozen ones are not asked.
    pub fn leader(&self) -> usize {
        let is_frozen = |index: usize| {
            fs::read_to_string(format!("/proc/{}/stat", self.pids[index])).is_ok_and(|stat| stat.contains(") T "))
        };
        let leads = |index: usize| {
            let metrics = self.client(index).try_get("/metrics");
            metrics.is_ok_and(|answer| metric(&answer.text(), "kontiki_raft_is_leader") == Some(1.0))
        };
        eventually(|| self.all().find(|index| !is_frozen(*index) && leads(*index)).ok_or("a leader"))
    }

    #[track_caller]
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster is not proxied")
    }

    #[track_caller]
    pub fn process(&mut self, index: usize) -> &mut Logged {
        self.processes[index].as_mut().expect("the replica has no process")
    }

    /// Starts a replica that has ended, and doesn't wait for it.
    pub fn spawn(&mut self, index: usize) {
        self.processes[index] = None;
        let process = self.replicas[index].spawn(&self.flags[index].iter().map(String::as_str).collect::<Vec<_>>());
        if let Some(network) = &self.network {
            network.started(index, process.id());
        }
        self.pids[index] = process.id();
        self.processes[index] = Some(process);
    }

    pub fn wait_until_ready(&mut self, index: usize) {
        self.process(index).wait_for(&["is ready:"]);
        let client = self.client(index);
        wait_until("/readyz", || client.try_get("/readyz").is_ok_and(|answer| answer.is_ok()));
    }

    /// Sends a signal to a replica. `-STOP` freezes it, and `-CONT` resumes it.
    #[track_caller]
    pub fn signal(&self, index: usize, name: &str) {
        signal(self.pids[index], name);
    }

    /// Kills a replica, and waits until its ports and files are free.
    #[track_caller]
    pub fn kill(&mut self, index: usize) {
        self.processes[index].take().expect("the replica has no process");
    }

    /// Sends SIGKILL to the leader.
    pub fn kill_leader(&self) {
        self.signal(self.leader(), "-KILL");
    }

    /// Stops a replica with SIGTERM, starts it again, and waits until it is ready.
    pub fn restart(&mut self, index: usize) {
        self.signal(index, "-TERM");
        self.process(index).process.wait();
        self.spawn(index);
        self.wait_until_ready(index);
    }

    /// Kills all processes. The data stays in `dir`.
    pub fn stop(&mut self) {
        self.processes.fill_with(|| None);
        drop((self.balancer.take(), self.supervisor.take()));
    }
}
