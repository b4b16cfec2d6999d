//! What the tests share: processes, clusters, the client, mock servers and waiting.

pub mod browser;
pub mod cgroup;
pub mod client;
mod cluster;
pub mod https;
pub mod logged;
mod network;
pub mod s3;
pub mod single;
pub mod steps;
pub mod tls;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command};

pub use client::{Answer, Client};
pub use cluster::Cluster;
pub use kontiki_outgoing::grpc::server as grpc;
pub use kontiki_test_support::supervisor::program;
pub use kontiki_test_support::wait::{eventually, eventually_async, wait_until};
pub use kontiki_test_support::{benchmark, mount, skip};

pub const KONTIKI: &str = env!("CARGO_BIN_EXE_kontiki");

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub fn free_port() -> u16 {
    kontiki_chaos::ports::reserve().expect("a free port")
}

pub fn kubectl_program() -> Command {
    Command::new(std::env::var("KUBECTL").unwrap_or_else(|_| "kubectl".into()))
}

#[track_caller]
pub fn assert_has(text: &str, expected: &[&str]) {
    for part in expected {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

/// Sends a signal, such as `-TERM`. Waits for `-STOP` to take effect, because threads run on until one of them has got it.
#[track_caller]
pub fn signal(pid: u32, name: &str) {
    assert!(Command::new("kill").args([name, &pid.to_string()]).status().unwrap().success());
    wait_until("the process stops", || name != "-STOP" || is_stopped(pid));
}

pub fn is_stopped(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ")
}

/// A process that is killed on drop.
pub struct Running(pub Child);

impl Running {
    /// Waits for the three lines that a replica prints to its piped stdout when it is ready, and returns them.
    #[track_caller]
    pub fn ready(&mut self) -> Vec<String> {
        let output = BufReader::new(self.0.stdout.take().expect("its output"));
        let lines: Vec<_> = output.lines().take(3).map(|line| line.expect("text")).collect();
        assert_eq!(lines.len(), 3, "the replica has exited before it was ready: {lines:?}");
        lines
    }

    #[track_caller]
    pub fn signal(&self, name: &str) {
        signal(self.0.id(), name);
    }

    /// Waits for the end of the process. Returns its exit code, or `None` if a signal has ended it.
    #[track_caller]
    pub fn wait(&mut self) -> Option<i32> {
        eventually(|| self.0.try_wait().unwrap().ok_or("the process still runs")).code()
    }

    /// Sends SIGTERM and returns the exit code.
    #[track_caller]
    pub fn stop(mut self) -> Option<i32> {
        self.signal("-TERM");
        self.wait()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
