//! An unpacked fixture, and processes and clients that share its clock.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use serde_json::Value;

use kontiki_chaos::shim::{Faults, Shim};

use super::ENCRYPTION;
use crate::support::{Client, KONTIKI, Running, free_port, single};

/// The age at which a fixture is opened: less than the lifetime of events.
const INITIAL_AGE_SECONDS: i64 = 60;

pub struct Fixture {
    /// What the generator has recorded.
    pub contents: Value,
    /// With the admin kubeconfig as the fixture has it. A replica may replace the file.
    admin: Client,
    shim: Shim,
    faults: Faults,
    clock: Clock,
    dir: tempfile::TempDir,
}

/// The wall clock, shifted by a number of seconds.
#[derive(Debug, Clone, Copy)]
struct Clock(i64);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs().checked_add_signed(self.0)?)))
    }
}

/// A running member of the cluster in a fixture.
pub struct Member {
    process: Running,
    dir: PathBuf,
    port: u16,
}

impl Member {
    pub fn ready(mut self) -> Member {
        let mut lines = BufReader::new(self.process.0.stdout.as_mut().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("is ready")), "{} has exited", self.dir.display());
        self
    }
}

impl Fixture {
    pub fn unpack(archive: &Path) -> Fixture {
        println!("{}", archive.display());
        let dir = tempfile::tempdir().unwrap();
        assert!(Command::new("tar").arg("-xmf").arg(archive).arg("-C").arg(dir.path()).status().unwrap().success());
        let contents = serde_json::from_slice(&std::fs::read(dir.path().join("contents.json")).unwrap()).unwrap();
        let admin = Client::of(&dir.path().join("n1/admin.kubeconfig"));
        let shim = Shim::build(dir.path()).unwrap();
        let faults = shim.faults("all").unwrap();
        let mut fixture = Fixture { contents, admin, shim, faults, clock: Clock(0), dir };
        fixture.set_age(INITIAL_AGE_SECONDS);
        fixture
    }

    /// Sets the clock to this many seconds after the fixture was written.
    pub fn set_age(&mut self, seconds: i64) {
        self.clock = Clock(self.contents["writtenAt"].as_i64().unwrap() + seconds - UnixTime::now().as_secs() as i64);
        self.faults.shift_clock(self.clock.0).unwrap();
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The names of the members, which are also those of their data directories.
    pub fn members(&self) -> Vec<String> {
        self.contents["members"].as_object().unwrap().keys().cloned().collect()
    }

    pub fn witness(&self) -> Option<&str> {
        self.contents["witnesses"][0].as_str()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(KONTIKI);
        command.current_dir(self.dir.path()).envs(self.shim.environment(&self.faults));
        command
    }

    /// Runs a command that must succeed.
    pub fn kontiki(&self, arguments: &[&str]) {
        assert!(self.command().args(arguments).status().unwrap().success(), "kontiki {}", arguments.join(" "));
    }

    /// Runs `SCRIPT check BINARY DIRECTORY`, which must succeed. The script and its child processes use the fixture's clock.
    pub fn check_with(&self, script: &Path) {
        let mut command = Command::new("python3");
        command.arg("-B").arg(script).args(["check", KONTIKI]).arg(self.dir.path());
        command.envs(self.shim.environment(&self.faults));
        assert!(command.status().unwrap().success(), "{} has failed", script.display());
    }

    pub fn spawn(&self, dir: &str, flags: &[&str]) -> Member {
        let port = free_port();
        Member { process: single::spawn(&mut self.command(), Path::new(dir), port, flags), dir: self.path(dir), port }
    }

    /// Starts a replica and the witness, which are a quorum. Returns them in this order.
    pub fn start_with_witness(&self, name: &str, witness: &str) -> [Member; 2] {
        let [own, other] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        let replica = self.spawn(name, &["--name", name, "--peer-address", &own, "--peer-hint", &other, ENCRYPTION]);
        let mut command = self.command();
        command.args(["serve", "--witness", "--name", witness, "--data-dir", witness, "--peer-address", &other]);
        let process = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        [replica, Member { process, dir: self.path(witness), port: 0 }].map(Member::ready)
    }

    /// Starts all replicas at new peer addresses, because the old ones may be in use on this machine.
    pub fn start_members(&self) -> Vec<Member> {
        let names = self.members();
        let addresses: Vec<String> = names.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
        let spawn = |(index, name): (usize, &String)| {
            let hint = &addresses[(index + 1) % names.len()];
            self.spawn(name, &["--name", name, "--peer-address", &addresses[index], "--peer-hint", hint, ENCRYPTION])
        };
        // No member is ready before a quorum runs.
        let members: Vec<Member> = names.iter().enumerate().map(spawn).collect();
        members.into_iter().map(Member::ready).collect()
    }

    /// A client with the CA and the certificate that the fixture contains.
    pub fn old_admin(&self, replica: &Member) -> Client {
        self.admin.at(replica.port).with_clock(self.clock)
    }

    /// A client with the CA of the fixture, and the certificate that the replica has issued last.
    pub fn renewed_admin(&self, replica: &Member) -> Client {
        let (certificate, key) = Client::of(&replica.dir.join("admin.kubeconfig")).access.client.unwrap();
        self.old_admin(replica).with_certificate(certificate, key)
    }
}
