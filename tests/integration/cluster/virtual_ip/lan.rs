//! Machines in network namespaces that a bridge connects, with their replicas and clients.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::logged::{Logged, run};
use crate::support::{KONTIKI, eventually, skip, wait_until};

/// A client without pings and keepalives, which learns of a dead connection only by a reset. `watch` runs until then, and
/// `write` until the file of its last argument exists.
const CLIENT: &str = r#"
import http.client, json, os, ssl, sys
mode, host, port, argument = sys.argv[1:]
def send(method, path, body=None):
    # `get` polls for a server. The other modes must see a reset, so they have no timeout.
    timeout = 10 if mode == "get" else None
    connection = http.client.HTTPSConnection(host, int(port), timeout=timeout, context=ssl._create_unverified_context())
    connection.request(method, path, body, {"Authorization": "Bearer secret", "Content-Type": "application/json"})
    response = connection.getresponse()
    assert response.status < 300, response.read()
    return response
if mode == "get":
    print(send("GET", argument).read().decode())
elif mode == "node":
    send("POST", "/api/v1/nodes", argument)
elif mode == "watch":
    response = send("GET", argument)
    print("watching", flush=True)
    try:
        response.read()
    except (OSError, http.client.IncompleteRead):
        pass
    print("ended", flush=True)
else:
    while not os.path.exists(argument):
        send("POST", "/api/v1/namespaces/default/configmaps", json.dumps({"metadata": {"generateName": "a"}})).read()
        print("written", flush=True)
    print("no request failed", flush=True)
"#;
const WATCH: &str = "/api/v1/namespaces/default/secrets?watch=1";
pub const WORKER: u8 = 9;
pub const POD: u8 = 10;
pub const VIRTUAL: u8 = 100;

/// The machines 1, 2, 3 and [`WORKER`], and a namespace [`POD`] that is not connected.
pub struct Lan {
    pub name: String,
    pub prefix: &'static str,
    pub dir: TempDir,
}

impl Lan {
    pub fn new(name: &str, prefix: &'static str) -> Option<Lan> {
        if !rustix::process::geteuid().is_root() {
            skip::skip("network namespaces need root");
            return None;
        }
        let lan = Lan { name: format!("kv{}{name}", std::process::id()), prefix, dir: tempfile::tempdir().unwrap() };
        for host in [0, 1, 2, 3, WORKER, POD] {
            run(Command::new("ip").args(["netns", "add", &lan.namespace(host)])).unwrap();
            lan.shell(host, "ip link set lo up");
        }
        lan.shell(0, "ip link add lan up type bridge");
        [1, 2, 3, WORKER].into_iter().for_each(|host| lan.plug(host));
        std::fs::write(lan.file("tokens"), "secret,admin,admin,system:masters\n").unwrap();
        run(Command::new(KONTIKI).args(["pki", "init", "--pki-dir"]).arg(lan.file("pki"))).unwrap();
        Some(lan)
    }

    pub fn plug(&self, host: u8) {
        self.shell(0, &format!("ip link add n{host} up master lan type veth peer eth0 netns {}", self.namespace(host)));
        self.add_address(host, host);
        self.shell(host, "ip link set lo up; ip link set eth0 up");
    }

    pub fn namespace(&self, host: u8) -> String {
        format!("{}-{host}", self.name)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn ip(&self, host: u8) -> String {
        format!("{}{host}", self.prefix)
    }

    pub fn socket(&self, host: u8, port: u16) -> String {
        std::net::SocketAddr::new(self.ip(host).parse().unwrap(), port).to_string()
    }

    pub fn add_address(&self, host: u8, address: u8) {
        let rest = if self.prefix.contains(':') { "64 nodad" } else { "24" };
        self.shell(host, &format!("ip address add dev eth0 {}/{rest}", self.ip(address)));
    }

    pub fn on(&self, host: u8) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(host)]).current_dir(self.dir.path());
        command
    }

    pub fn shell(&self, host: u8, script: &str) -> String {
        run(self.on(host).args(["sh", "-ec", script])).unwrap()
    }

    /// Starts a member of a cluster of three.
    pub fn start(&self, host: u8) -> Logged {
        self.start_among(host, &[1, 2, 3], &[])
    }

    pub fn start_among(&self, host: u8, members: &[u8], flags: &[&str]) -> Logged {
        Logged::start(&mut self.serve_command(host, members, flags), self.file(&format!("n{host}.log")))
    }

    pub fn serve_command(&self, host: u8, members: &[u8], flags: &[&str]) -> Command {
        let members = Vec::from_iter(members.iter().map(|host| format!("n{host}={}", self.socket(*host, 7001))));
        let members = members.join(",");
        let mut command = self.on(host);
        command.args([KONTIKI, "serve", "--pki-dir=pki", "--token-auth-file=tokens", "--initial-cluster", &members]);
        command.args(["--name", &format!("n{host}"), "--data-dir", &format!("n{host}")]);
        command.args(["--advertise-address", &self.ip(host), "--virtual-ip", &self.ip(VIRTUAL)]).args(flags);
        command
    }

    pub fn start_all(&self) -> [Logged; 3] {
        let mut replicas = [1, 2, 3].map(|host| self.start(host));
        replicas.iter_mut().for_each(|replica| replica.wait_for(&["is ready:"]));
        replicas
    }

    pub fn client(&self, host: u8, arguments: [&str; 4]) -> Command {
        let mut command = self.on(host);
        command.args(["python3", "-c", CLIENT]).args(arguments);
        command
    }

    pub fn get(&self, path: &str) -> String {
        eventually(|| run(&mut self.client(WORKER, ["get", &self.ip(VIRTUAL), "6443", path])))
    }

    pub fn watch(&self, host: u8, address: &str, port: &str) -> Logged {
        let mut command = self.client(host, ["watch", address, port, WATCH]);
        let mut client = Logged::start(&mut command, self.file(&format!("watch-{host}-{port}.log")));
        client.wait_for(&["watching"]);
        client
    }

    /// Writes until the file `enough` exists.
    pub fn write(&self) -> Logged {
        Logged::start(&mut self.client(WORKER, ["write", &self.ip(VIRTUAL), "6443", "enough"]), self.file("writer.log"))
    }

    /// Waits until `kontiki status --check` passes, or fails with all these texts.
    #[track_caller]
    pub fn expect_status(&self, host: u8, problems: &[&str]) -> String {
        eventually(|| {
            let mut command = self.on(host);
            command.env("XDG_CACHE_HOME", self.dir.path());
            let output =
                command.args([KONTIKI, "status", "--check", "--kubeconfig=pki/admin.kubeconfig"]).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(!output.status.success() || !text.contains("owner: none"), "{text}");
            let is_expected = output.status.success() == problems.is_empty() && text.contains("Virtual IP");
            if is_expected && problems.iter().all(|problem| text.contains(problem)) { Ok(text) } else { Err(text) }
        })
    }

    /// Reads a path on the machine of a replica.
    pub fn get_at(&self, host: u8, path: &str) -> String {
        eventually(|| run(&mut self.client(host, ["get", "127.0.0.1", "6443", path])))
    }

    #[track_caller]
    pub fn expect_ready_endpoints(&self, hosts: &[u8]) {
        eventually(|| {
            let endpoints = self.get_at(1, "/api/v1/namespaces/default/endpoints/kubernetes");
            let endpoints: Value = serde_json::from_str(&endpoints).unwrap();
            let subsets = endpoints["subsets"].as_array().into_iter().flatten();
            let ready = subsets.flat_map(|subset| subset["addresses"].as_array().into_iter().flatten());
            let ready: Vec<&str> = ready.filter_map(|address| address["ip"].as_str()).collect();
            if ready == Vec::from_iter(hosts.iter().map(|host| self.ip(*host))) {
                Ok(())
            } else {
                Err(endpoints.to_string())
            }
        });
    }

    pub fn firewall(&self, host: u8, rules: &str) {
        self.shell(
            host,
            &format!("nft 'table inet wall {{ chain in {{ type filter hook input priority 0; {rules}; }}; }}'"),
        );
    }

    pub fn has_address(&self, host: u8) -> bool {
        self.shell(host, "ip -brief address").contains(&format!("{}/", self.ip(VIRTUAL)))
    }

    /// Waits until one of these machines has the address, and no other.
    pub fn holder(&self, among: &[u8]) -> u8 {
        eventually(|| match [1, 2, 3].into_iter().filter(|host| self.has_address(*host)).collect::<Vec<u8>>()[..] {
            [holder] if among.contains(&holder) => Ok(holder),
            ref holders => Err(format!("the holders are {holders:?}")),
        })
    }

    /// Waits until the replicas have heard of so many connections.
    pub fn wait_until_known(&self, hosts: &[u8], connections: f64) {
        for host in hosts {
            wait_until("the list of connections", || {
                let metrics = run(&mut self.client(WORKER, ["get", &self.ip(*host), "6443", "/metrics"])).unwrap();
                crate::support::logged::metric(&metrics, "kontiki_virtual_ip_known_connections") == Some(connections)
            });
        }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for host in [0, 1, 2, 3, WORKER, POD] {
            let _ = Command::new("ip").args(["netns", "del", &self.namespace(host)]).status();
        }
    }
}

pub fn others(host: u8) -> Vec<u8> {
    (1..=3).filter(|other| *other != host).collect()
}

pub fn signal(replicas: &[Logged; 3], host: u8, name: &str) {
    run(Command::new("kill").args([name, &replicas[usize::from(host) - 1].id().to_string()])).unwrap();
}
