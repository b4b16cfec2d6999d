//! A single replica, and requests to it.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use http::Method;
use kontiki::credentials::client;
use kontiki::credentials::kubeconfig::Kubeconfig;

use super::{KONTIKI, Running, free_port};

/// Starts a cluster of one replica.
pub fn serve(data: &Path, flags: &[&str]) -> (Running, Kubeconfig) {
    let mut process = Command::new(KONTIKI)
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
