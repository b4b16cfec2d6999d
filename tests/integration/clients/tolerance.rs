//! Clients and kubelets get as much room and time as from kube-apiserver.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::Duration;

use serde_json::json;

use crate::support::Client;
use crate::support::single::serve;

const PODS: &str = "/api/v1/namespaces/default/pods";

#[test]
fn http2_request_may_have_large_headers() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let group = "g".repeat(200_000);
    let proxy = server.with_header("impersonate-user", "jane").with_header("impersonate-group", &group);

    let review = proxy.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).json();
    assert!(review["status"]["userInfo"]["groups"][0] == group);
}

/// Requests logs and an exec from a kubelet that never answers the TLS handshake. Returns the status lines that arrive in time.
fn status_lines(flags: &[&str], patience: Duration) -> [Option<String>; 2] {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[flags, &["--disable-admission-plugins=ServiceAccount"]].concat());
    let kubelet = TcpListener::bind("127.0.0.1:0").unwrap();
    create_pod(&server, kubelet.local_addr().unwrap().port());

    let requests = [("log", ""), ("exec?command=date&stdout=1", "Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\n")];
    let connections = requests.map(|(target, headers)| {
        let mut connection = server.http1();
        write!(connection, "GET {PODS}/web/{target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n").unwrap();
        connection
    });
    connections.map(|connection| {
        connection.sock.set_read_timeout(Some(patience)).unwrap();
        let mut line = String::new();
        BufReader::new(connection).read_line(&mut line).ok().map(|_| line)
    })
}

fn create_pod(server: &Client, kubelet_port: u16) {
    let status = json!({
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet_port}},
    });
    server.create("/api/v1/nodes", "busy", json!({"status": status}));
    server.create(PODS, "web", json!({"spec": {"nodeName": "busy", "containers": [{"name": "web", "image": "web"}]}}));
}

#[test]
fn logs_and_exec_wait_for_a_slow_kubelet() {
    // Longer than kube-apiserver's nominal `--kubelet-timeout`.
    assert_eq!(status_lines(&[], Duration::from_secs(6)), [None, None]);
}

#[test]
fn explicit_kubelet_timeout_applies_to_logs_and_exec() {
    for line in status_lines(&["--kubelet-timeout=200ms"], Duration::from_secs(20)) {
        assert_eq!(line.as_deref(), Some("HTTP/1.1 500 Internal Server Error\r\n"));
    }
}
