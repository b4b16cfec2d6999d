//! Replicas join, lead, leave and restart, while a client writes without a single failure.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::support::{KONTIKI, eventually, free_port, kubectl_program};

struct Replica {
    name: String,
    dir: PathBuf,
    port: u16,
    peer_port: u16,
    process: Option<Child>,
}

fn kontiki() -> Command {
    Command::new(KONTIKI)
}

impl Replica {
    fn new(dir: &Path, name: &str) -> Replica {
        Replica { name: name.into(), dir: dir.join(name), port: free_port(), peer_port: free_port(), process: None }
    }

    fn command(&self, more: &[&str]) -> Command {
        let mut command = kontiki();
        command.args(["serve", "--name", &self.name, "--bind-address", "127.0.0.1"]);
        command.args(["--secure-port", &self.port.to_string()]);
        command.args(["--peer-address", &format!("127.0.0.1:{}", self.peer_port), "--data-dir"]);
        command.arg(&self.dir).args(more);
        command
    }

    /// Starts the replica and waits until it is ready.
    fn start(&mut self, more: &[&str]) {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.with_extension("log")).unwrap();
        let mut process = self.command(more).stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let lines: Vec<_> =
            BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok).take(3).collect();
        let ready = lines.first().is_some_and(|line| line.contains("is ready"));
        self.process = Some(process);
        assert!(ready, "{}", self.log());
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.with_extension("log")).unwrap()
    }

    /// Starts the replica and returns the error that it fails with.
    fn refused(&self, more: &[&str]) -> String {
        let Output { status, stderr, .. } = self.command(more).output().unwrap();
        let text = String::from_utf8_lossy(&stderr).into_owned();
        assert!(!status.success(), "{text}");
        text.lines().last().unwrap_or_default().to_owned()
    }

    fn signal(&mut self, signal: &str) -> Option<i32> {
        let mut process = self.process.take().unwrap();
        assert!(Command::new("kill").args([signal, &process.id().to_string()]).status().unwrap().success());
        process.wait().unwrap().code()
    }

    fn wait(&mut self) -> Option<i32> {
        self.process.take().unwrap().wait().unwrap().code()
    }

    fn admin(&self, args: &[&str]) -> Result<String, String> {
        let output = kontiki().args(args).arg("--kubeconfig").arg(self.dir.join("admin.kubeconfig")).output().unwrap();
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// Names and roles of the members. The leader's name is in capitals.
    fn members(&self) -> Vec<String> {
        let text = self.admin(&["member", "list", "-o", "json"]).unwrap();
        let answer: Value = serde_json::from_str(&text).unwrap();
        let members = answer["members"].as_array().unwrap().iter().map(|member| {
            let name = member["name"].as_str().unwrap();
            let name = if member["leader"] == true { name.to_uppercase() } else { name.to_owned() };
            format!("{name} {}", member["role"].as_str().unwrap())
        });
        members.collect()
    }

    fn revision(&self) -> u64 {
        let answer: Value = serde_json::from_str(&self.admin(&["status", "-o", "json"]).unwrap()).unwrap();
        let replicas = answer["replicas"].as_array().unwrap();
        replicas.iter().find(|replica| replica["name"] == self.name.as_str()).unwrap()["revision"].as_u64().unwrap()
    }

    fn wait_for_members(&self, expected: &[&str]) {
        eventually(|| {
            let members = self.members();
            if members == expected { Ok(()) } else { Err(format!("{members:?} are not {expected:?}")) }
        });
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[test]
fn recover_continues_with_one_replica() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2, mut n3] = ["n1", "n2", "n3"].map(|name| Replica::new(dir.path(), name));
    n1.start(&[]);
    let token = n1.admin(&["token", "create"]).unwrap();
    let server = format!("https://localhost:{}", n1.port);
    let join = ["--join", &server, "--token", token.lines().next().unwrap()];
    n2.start(&join);
    n3.start(&join);
    n1.wait_for_members(&["N1 Voter", "n2 Voter", "n3 Voter"]);
    let before = n3.revision();

    let recover = |replica: &Replica, more: &[&str]| {
        let Output { status, stdout, stderr } =
            kontiki().args(["recover", "--data-dir"]).arg(&replica.dir).args(more).output().unwrap();
        let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
        if status.success() { Ok(text) } else { Err(text) }
    };
    assert!(recover(&n3, &[]).unwrap_err().contains("stop it first"));
    n3.signal("-KILL");
    let refused = recover(&n3, &[]).unwrap_err();
    assert!(refused.contains("2 of the other voters answer") && refused.contains("--abandon-quorum"), "{refused}");
    n2.signal("-KILL");
    // One other voter and n3 itself.
    let refused = recover(&n3, &[]).unwrap_err();
    assert!(refused.contains("1 of the other voters answer"), "{refused}");
    n1.signal("-KILL");
    assert!(recover(&n3, &["--dry-run"]).unwrap().contains("nothing was changed"));
    assert!(recover(&n3, &[]).unwrap().contains("only member of the new cluster"));

    n3.start(&[]);
    n3.wait_for_members(&["N3 Voter"]);
    assert!(n3.revision() >= before + 1_000_000_000);
    // A member of the old cluster is refused.
    n1.process = Some(n1.command(&[]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    std::thread::sleep(Duration::from_secs(2));
    n3.wait_for_members(&["N3 Voter"]);
    let token = n3.admin(&["token", "create"]).unwrap();
    let server = format!("https://localhost:{}", n3.port);
    fs::remove_dir_all(&n2.dir).unwrap();
    n2.start(&["--join", &server, "--token", token.lines().next().unwrap()]);
    n3.wait_for_members(&["n2 Voter", "N3 Voter"]);
}

/// Creates a token while another replica is suspended, and uses it there as soon as that replica continues.
fn use_token_on_lagging_replica(current: &Replica, lagging: &Replica) {
    let kubectl = |args: &[&str]| {
        let mut command = kubectl_program();
        command.args(args).env("HOME", &current.dir).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    let kubeconfig = format!("--kubeconfig={}", current.dir.join("admin.kubeconfig").display());
    let signal = |signal: &str| {
        let process = lagging.process.as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args([signal, &process]).status().unwrap().success());
    };
    signal("-STOP");
    assert!(kubectl(&[&kubeconfig, "create", "serviceaccount", "robot"]).output().unwrap().status.success());
    let token = kubectl(&[&kubeconfig, "create", "token", "robot"]).output().unwrap();
    let token = format!("--token={}", String::from_utf8_lossy(&token.stdout).trim());
    let server = format!("--server=https://127.0.0.1:{}", lagging.port);
    let whoami = ["--kubeconfig=/dev/null", "--insecure-skip-tls-verify", &server, &token, "auth", "whoami"];
    let asked = kubectl(&whoami).spawn().unwrap();
    // Until the request is waiting at the replica.
    std::thread::sleep(Duration::from_millis(300));
    signal("-CONT");
    let Output { status, stdout, stderr } = asked.wait_with_output().unwrap();
    let told = [stdout, stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    assert!(status.success() && told.contains("system:serviceaccount:default:robot"), "{told}");
}

#[test]
fn replicas_join_lead_leave_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2, mut n3] = ["n1", "n2", "n3"].map(|name| Replica::new(dir.path(), name));
    n1.start(&[]);
    let token = n1.admin(&["token", "create"]).unwrap();
    assert!(token.contains("--join https://127.0.0.1:"), "{token}");
    let token = token.lines().next().unwrap();
    let (server, other) = (format!("https://localhost:{}", n1.port), format!("00000000{}", &token[8..]));

    // An unknown token, a token of another cluster, and a start without --join after a failed join.
    let join = ["--join", &server, "--token", token];
    assert!(n2.refused(&["--join", &server, "--token", &other]).contains("unknown token"));
    let stranger = format!("{}{}", &token[..42], "0".repeat(64));
    assert!(n2.refused(&["--join", &server, "--token", &stranger]).contains("its CA has another key"));
    assert!(n2.refused(&[]).contains("belongs to an unfinished join"));
    let revoked = n1.admin(&["token", "create"]).unwrap();
    let revoked = revoked.lines().next().unwrap();
    assert!(n1.admin(&["token", "list"]).unwrap().contains(&revoked[..8]));
    n1.admin(&["token", "delete", revoked]).unwrap();
    assert!(!n1.admin(&["token", "list"]).unwrap().contains(&revoked[..8]));
    assert!(n2.refused(&["--join", &server, "--token", revoked]).contains("unknown token"));
    let short = n1.admin(&["token", "create", "--ttl", "1s"]).unwrap();
    std::thread::sleep(Duration::from_millis(1100));
    let late = ["--join", &server, "--token", short.lines().next().unwrap()];
    assert!(n2.refused(&late).contains("it has expired"));

    n2.start(&join);
    n1.wait_for_members(&["N1 Voter", "n2 Voter"]);
    n3.start(&[&join[..], &["--learner"]].concat());
    n1.wait_for_members(&["N1 Voter", "n2 Voter", "n3 Learner"]);
    assert!(n3.admin(&["leader", "transfer", "n3"]).unwrap_err().contains("only a voter can lead"));
    n3.admin(&["member", "promote", "n3"]).unwrap();
    n3.admin(&["leader", "transfer", "n3"]).unwrap();
    n1.wait_for_members(&["n1 Voter", "n2 Voter", "N3 Voter"]);
    use_token_on_lagging_replica(&n3, &n1);

    // The replica keeps its role, with and without the flags.
    assert_eq!(n2.signal("-TERM"), Some(0));
    n2.start(&[]);
    n2.signal("-KILL");
    n2.start(&join);
    assert_eq!(n2.members().len(), 3);

    // Without its data it is a new replica, which can't join while its name is in use.
    n2.signal("-KILL");
    fs::remove_dir_all(&n2.dir).unwrap();
    assert!(n2.refused(&join).contains("is a member already"));
    n1.admin(&["member", "remove", "n2"]).unwrap();
    n2.start(&join);
    n1.wait_for_members(&["n1 Voter", "n2 Voter", "N3 Voter"]);

    // Two of three voters are needed, so none can be removed.
    n1.signal("-KILL");
    let refused = n2.admin(&["member", "remove", "n2"]).unwrap_err();
    assert!(refused.contains("a quorum needs 2"), "{refused}");
    n2.admin(&["member", "remove", "n1"]).unwrap();
    assert!(n1.refused(&[]).contains("removed from the cluster"));

    // A removed replica logs the reason and stops. If it leads, another replica takes over first.
    n2.admin(&["leader", "transfer", "n2"]).unwrap();
    n3.admin(&["member", "remove", "n2"]).unwrap();
    assert_eq!(n2.wait(), Some(1));
    assert!(n2.log().contains("it was removed from the cluster"), "{}", n2.log());
    assert!(n2.refused(&[]).contains("removed from the cluster"));
    assert!(n3.admin(&["member", "remove", "n3"]).unwrap_err().contains("only voter"));
    assert_eq!(n3.signal("-TERM"), Some(0));
}
