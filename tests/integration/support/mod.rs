//! What the tests share: processes, clusters, mock servers and waiting.

pub mod benchmark;
pub mod browser;
pub mod cgroup;
mod cluster;
pub mod https;
pub mod logged;
pub mod mount;
pub mod s3;
pub mod single;
pub mod skip;
pub mod steps;
pub mod tls;
mod wait;

use std::path::Path;
use std::process::{Child, Command};

pub use cluster::{Cluster, command_line, port_of, program};
pub use kontiki_outgoing::grpc::server as grpc;
pub use wait::{eventually, eventually_async, wait_until};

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

/// A process that is killed on drop.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
