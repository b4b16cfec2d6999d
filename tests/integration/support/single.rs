//! A single replica without peers.

use std::path::Path;
use std::process::{Command, Stdio};

use super::{Client, KONTIKI, Running, free_port};

/// Starts a replica without waiting until it is ready. `program` is `kontiki`, or a command that runs it.
pub fn spawn(program: &mut Command, data: &Path, port: u16, flags: &[&str]) -> Running {
    program.args(["serve", "--bind-address=127.0.0.1", "--secure-port", &port.to_string(), "--data-dir"]);
    Running(program.arg(data).args(flags).stdout(Stdio::piped()).spawn().expect("kontiki"))
}

/// Starts a replica, and returns it with its administrator.
pub fn serve(data: &Path, flags: &[&str]) -> (Running, Client) {
    let mut process = spawn(&mut Command::new(KONTIKI), data, free_port(), flags);
    process.ready();
    (process, Client::of(&data.join("admin.kubeconfig")))
}
