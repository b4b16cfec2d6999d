//! The load balancer in front of a cluster: a `kontiki balancer` process.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio::net::TcpStream;

use crate::ports;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Killed on drop.
pub struct Balancer {
    pub address: SocketAddr,
    process: Child,
}

impl Balancer {
    /// Starts the balancer for replicas that may not be running yet. Port 0 selects a free port.
    pub async fn start(
        binary: &Path,
        mut listen: SocketAddr,
        kubeconfig: &Path,
        replicas: &[SocketAddr],
        log: &Path,
    ) -> anyhow::Result<Balancer> {
        if listen.port() == 0 {
            listen.set_port(ports::reserve()?);
        }
        let urls: Vec<String> = replicas.iter().map(|replica| format!("https://{replica}")).collect();
        let process = Command::new(binary)
            .args(["balancer", "--listen", &listen.to_string(), "--server", &urls.join(","), "--kubeconfig"])
            .arg(kubeconfig)
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(log)?)
            .spawn()
            .with_context(|| binary.display().to_string())?;
        let balancer = Balancer { address: listen, process };
        let began = Instant::now();
        while TcpStream::connect(listen).await.is_err() {
            if began.elapsed() > START_TIMEOUT {
                bail!("the load balancer didn't start: {}", std::fs::read_to_string(log)?);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(balancer)
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
