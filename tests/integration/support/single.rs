//! A single replica, and requests to it.

#![allow(dead_code, reason = "each test binary uses its own part of this module")]

#[path = "../../chaos/src/ports.rs"]
mod ports;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use http::Method;
use kontiki::credentials::client;
use kontiki::credentials::kubeconfig::Kubeconfig;

/// A process that is killed at the end.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn free_port() -> u16 {
    ports::reserve().expect("a free port")
}

/// Starts a cluster of one replica.
pub fn serve(data: &Path, flags: &[&str]) -> (Running, Kubeconfig) {
    let mut process = Command::new(env!("CARGO_BIN_EXE_kontiki"))
        .args(["serve", "--bind-address=127.0.0.1", "--secure-port", &free_port().to_string(), "--data-dir"])
        .arg(data)
        .args(flags)
        .stdout(Stdio::piped())
        .spawn()
        .expect("kontiki");
    let output = BufReader::new(process.stdout.take().expect("its output"));
    assert_eq!(output.lines().take(3).count(), 3, "it doesn't start");
    (Running(process), Kubeconfig::read(&data.join("admin.kubeconfig")).expect("a kubeconfig"))
}

/// Returns the response to a successful request.
#[tokio::main(flavor = "current_thread")]
pub async fn get(server: &Kubeconfig, path: &str) -> String {
    let response = client::send(server, Method::GET, path, Default::default()).await;
    let response = response.unwrap_or_else(|error| panic!("{path}: {error:#}"));
    let body = client::body(response).await.expect("a complete response");
    String::from_utf8_lossy(&body).into_owned()
}
