//! Tests that need both the flag parser and a replica in this process: its certificates, its metrics, and its isolation from
//! requests that panic or block.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, FromArgMatches};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use kontiki_limits::scheduler::Scheduler;
use kontiki_outgoing::cluster::{Failed, send};
use kontiki_pki::kubeconfig::Kubeconfig;
use tokio::runtime::{Builder, Handle};
use tokio::time::timeout;

use crate::{ServeFlags, configure, reference};
use kontiki_replica::threads::{Runtimes, Threads};
use kontiki_server::config::Config;
use kontiki_server::metrics::METRICS;

fn config(line: &[&str]) -> Config {
    let line = std::iter::once("serve").chain(line.iter().copied());
    let matches = ServeFlags::augment_args(clap::Command::new("serve")).try_get_matches_from(line).unwrap();
    configure(ServeFlags::from_arg_matches(&matches).unwrap()).unwrap()
}

#[test]
fn replica_starts_without_a_valid_admin_kubeconfig() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(&[&format!("--data-dir={}", dir.path().display())]);
    kontiki_replica::pki::Pki::create(&config).unwrap();
    assert!(kontiki_replica::pki::Pki::open(&config).unwrap().admin.is_ok());
    // The CA's key is kept elsewhere.
    fs::remove_file(dir.path().join("pki/ca.key")).unwrap();
    assert!(kontiki_replica::pki::Pki::open(&config).unwrap().admin.is_ok());
    fs::remove_file(dir.path().join("admin.kubeconfig")).unwrap();
    assert!(kontiki_replica::pki::Pki::open(&config).unwrap().admin.is_err());
}

/// Makes the handler of `/metrics` panic.
struct PanickingCollector;

impl prometheus::core::Collector for PanickingCollector {
    fn desc(&self) -> Vec<&prometheus::core::Desc> {
        Vec::new()
    }

    fn collect(&self) -> Vec<prometheus::proto::MetricFamily> {
        panic!("planted")
    }
}

/// One test for all three, because a process can run only one replica.
#[tokio::test]
async fn replica_has_the_documented_metrics_and_survives_requests_that_panic_or_block() {
    let dir = tempfile::tempdir().unwrap();
    let [clients, peers] =
        [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()).map(|free| free.local_addr().unwrap());
    let data = dir.path().display().to_string();
    let line = [
        "--bind-address=127.0.0.1",
        &format!("--secure-port={}", clients.port()),
        &format!("--peer-address={peers}"),
        &format!("--data-dir={data}"),
    ];
    let runtimes = Runtimes::start(true).unwrap();
    let threads = Threads { serving: Scheduler::new(Handle::current(), 1), ..runtimes.threads.clone() };
    let server = tokio::spawn(kontiki_replica::run(config(&line), threads));
    let get = async |path: &str| {
        let kubeconfig = Kubeconfig::read(&dir.path().join("admin.kubeconfig"))?;
        send(&kubeconfig, Method::GET, path, Bytes::new()).await
    };
    let started = async {
        while get("/readyz").await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), started).await.unwrap();

    let text = async |path: &str| {
        let body = get(path).await.unwrap().into_body().collect().await.unwrap();
        String::from_utf8(body.to_bytes().to_vec()).unwrap()
    };
    // Provoke a status finding and an application problem, because their metrics have no series otherwise.
    std::fs::write(dir.path().join("last-failure.json"), "").unwrap();
    let admin = Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();
    let unready_node = Bytes::from(r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"unready"}}"#);
    send(&admin, Method::POST, "/api/v1/nodes", unready_node).await.unwrap();
    let complete = async {
        while !reference::is_complete(&text("/metrics").await) {
            text("/kontiki/status?check=true&applications=true").await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), complete).await.expect("a family of /metrics has no series");
    reference::check_page_of_metrics(&text("/metrics").await, &text("/metrics/slis").await);

    kontiki_base::metrics::REGISTRY.register(Box::new(PanickingCollector)).unwrap();
    let failed = get("/metrics").await.unwrap_err();
    assert_eq!(failed.downcast_ref::<Failed>().map(|failed| failed.code), Some(StatusCode::INTERNAL_SERVER_ERROR));
    assert_eq!(METRICS.panics.get(), 1);
    assert!(get("/livez").await.is_ok());

    // This blocks the only thread for clients. The peer port still answers, with a TLS alert.
    let mut peer = TcpStream::connect(peers).unwrap();
    peer.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    peer.write_all(b"not a handshake").unwrap();
    peer.read_exact(&mut [0]).unwrap();
    // So do health checks, but no other requests.
    let probe_from_other_thread = || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let answers = |path, time| {
            runtime.block_on(async { timeout(time, get(path)).await.is_ok_and(|response| response.is_ok()) })
        };
        assert!(answers("/livez", Duration::from_secs(10)) && answers("/readyz/etcd", Duration::from_secs(10)));
        assert!(!answers("/version", Duration::from_millis(100)));
    };
    std::thread::scope(|scope| scope.spawn(probe_from_other_thread).join().unwrap());
    server.abort();
    tokio::task::spawn_blocking(|| drop(runtimes)).await.unwrap();
}
