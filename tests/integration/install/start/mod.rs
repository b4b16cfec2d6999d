//! What a new user meets: `deploy/demo`, `kontiki kubeconfig`, the reports of commands, and the package with its docs.

#![allow(clippy::unwrap_used, reason = "a test that can't go on fails")]

#[path = "../common/mod.rs"]
mod common;
mod demo;
mod kubeconfig;
#[path = "../common/logged.rs"]
mod logged;
mod package;
mod reports;

use std::path::Path;
use std::process::Command;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A command of `kontiki` in this working directory.
fn kontiki(dir: &Path, line: &str) -> Command {
    let mut command = logged::kontiki();
    command.args(line.split(' ')).current_dir(dir);
    command
}

fn kubectl(kubeconfig: &Path, line: &str) -> Result<String, String> {
    let mut command = Command::new(std::env::var("KUBECTL").unwrap_or_else(|_| "kubectl".into()));
    command.args(line.split(' ')).env("KUBECONFIG", kubeconfig).env("HOME", kubeconfig.parent().unwrap());
    logged::run(&mut command)
}
