//! Processes of `kontiki` whose output goes to a file, and replicas that can be started again on the same ports.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Client, KONTIKI, Running, free_port, wait_until};

pub fn kontiki() -> Command {
    Command::new(KONTIKI)
}

/// Runs a command to its end. Returns stdout if it succeeds, otherwise stderr.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// The value of a metric, given with its labels.
pub fn metric(text: &str, series: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// A process that is killed at the end. A test that fails prints its output.
pub struct Logged {
    pub process: Running,
    log: PathBuf,
}

impl Logged {
    pub fn start(command: &mut Command, log: PathBuf) -> Logged {
        let file = File::create(&log).unwrap();
        Logged { process: Running(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap()), log }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits for a line that has all these parts.
    #[track_caller]
    pub fn wait_for(&mut self, parts: &[&str]) {
        wait_until(&format!("{parts:?} in {}", self.log.display()), || {
            let has_ended = self.process.0.try_wait().unwrap().is_some();
            let is_there = self.log().lines().any(|line| parts.iter().all(|part| line.contains(part)));
            assert!(is_there || !has_ended, "the process has ended without {parts:?}");
            is_there
        });
    }

    pub fn id(&self) -> u32 {
        self.process.0.id()
    }

    pub fn hang_up(&self) {
        self.process.signal("-HUP");
    }
}

impl Drop for Logged {
    fn drop(&mut self) {
        let _ = self.process.0.kill();
        let _ = self.process.0.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), self.log());
        }
    }
}

/// The directory and the addresses of a replica, which outlast its processes.
pub struct Replica {
    pub name: String,
    pub dir: PathBuf,
    pub port: u16,
    pub peer_address: String,
    pub environment: Vec<(&'static str, PathBuf)>,
    /// The program, and the arguments before `serve`.
    pub command: Vec<OsString>,
}

impl Replica {
    pub fn new(parent: &Path, name: &str) -> Replica {
        let peer_address = format!("127.0.0.1:{}", free_port());
        Replica {
            name: name.into(),
            dir: parent.join(name),
            port: free_port(),
            peer_address,
            environment: Vec::new(),
            command: vec![KONTIKI.into()],
        }
    }

    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    pub fn serve_command(&self, flags: &[&str]) -> Command {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]);
        command.args(["serve", "--name", &self.name, "--bind-address=127.0.0.1", "--peer-address", &self.peer_address]);
        command.args(["--secure-port", &self.port.to_string(), "--data-dir"]).arg(&self.dir).args(flags);
        command.envs(self.environment.clone());
        command
    }

    pub fn spawn(&self, flags: &[&str]) -> Logged {
        Logged::start(&mut self.serve_command(flags), self.dir.with_extension("log"))
    }

    /// Starts the replica and waits until it is ready.
    pub fn start(&self, flags: &[&str]) -> Logged {
        let mut process = self.spawn(flags);
        process.wait_for(&["is ready:"]);
        process
    }

    /// Starts the replica as a new member of the cluster of `member`, and waits until it is a voter.
    pub fn join(&self, member: &Replica, flags: &[&str]) -> Logged {
        let mut process = self.start(&[&["--join", &member.url(), "--token", &member.token()], flags].concat());
        process.wait_for(&["promoted to a voter"]);
        process
    }

    pub fn token(&self) -> String {
        let printed = self.admin(&["token", "create"]).unwrap();
        let is_token = |word: &&str| word.parse::<kontiki_pki::join_token::Token>().is_ok();
        printed.split([' ', '=', '\n']).find(is_token).unwrap().to_owned()
    }

    /// Runs a command with the admin kubeconfig and the true clock.
    pub fn admin(&self, arguments: &[&str]) -> Result<String, String> {
        run(kontiki().args(arguments).arg("--kubeconfig").arg(self.kubeconfig()))
    }

    /// The administrator, with a new connection.
    #[track_caller]
    pub fn client(&self) -> Client {
        Client::of(&self.kubeconfig())
    }

    pub fn metric(&self, series: &str) -> Option<f64> {
        self.client().metric(series)
    }
}
