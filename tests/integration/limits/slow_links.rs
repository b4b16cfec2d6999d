//! Clients on a link of 32 kbit/s, beside dead and stalled ones. The tests have to outlast the server's real timeouts.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::thread::{scope, sleep, spawn};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::large_responses::{SECRETS, create_secrets};
use super::memory::CONFIG_MAPS;
use crate::support::logged::{Logged, Replica, kontiki, run};
use crate::support::{Running, free_port, kubectl_program, wait_until};

const BYTES_PER_SECOND: f64 = 4_000.0;

#[derive(Clone, Copy, PartialEq)]
enum Hop {
    /// Has Ethernet's segments and a small window, so that loopback buffers no more than a real link.
    SlowLink,
    /// Has the kernel's usual buffers.
    Proxy,
}

/// Returns a port whose connections lead to the port `to`.
fn relay(hop: Hop, to: u16) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    spawn(move || {
        for near in listener.incoming().flatten() {
            let far = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            if hop == Hop::SlowLink {
                far.set_recv_buffer_size(16 << 10).unwrap();
                far.set_tcp_mss(1400).unwrap();
            }
            far.connect(&SocketAddr::from((Ipv4Addr::LOCALHOST, to)).into()).unwrap();
            let far = TcpStream::from(far);
            for (from, to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                spawn(move || copy(hop, from, to));
            }
        }
    });
    port
}

fn copy(hop: Hop, mut from: TcpStream, mut to: TcpStream) {
    let mut buffer = [0; 1400];
    while let Ok(length @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..length]).is_ok()
    {
        if hop == Hop::SlowLink {
            sleep(Duration::from_secs_f64(length as f64 / BYTES_PER_SECOND));
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}

#[test]
#[ignore = "tests/nightly slow-links"]
fn lists_watches_and_snapshots_arrive_whole_on_every_route() {
    const COUNT: usize = 12;
    let dir = tempfile::tempdir().unwrap();
    let replica = &Replica::new(dir.path(), "n1");
    let _process = replica.start(&[]);
    create_secrets(&replica.client(), COUNT as u64);

    let balancer_port = free_port();
    let mut balancer = kontiki();
    balancer.args(["balancer", "--listen", &format!("127.0.0.1:{balancer_port}"), "--server", &replica.url()]);
    let mut balancer = Logged::start(balancer.arg("--kubeconfig").arg(replica.kubeconfig()), dir.path().join("log"));
    balancer.wait_for(&["replica is ready"]);

    let routes = [("direct", replica.port), ("balancer", balancer_port), ("proxy", relay(Hop::Proxy, replica.port))];
    scope(|scope| {
        for (route, port) in routes {
            let server = format!("https://127.0.0.1:{}", relay(Hop::SlowLink, port));
            let kubeconfig = dir.path().join(route);
            let original = std::fs::read_to_string(replica.kubeconfig()).unwrap();
            assert!(original.contains(&replica.url()));
            std::fs::write(&kubeconfig, original.replace(&replica.url(), &server)).unwrap();

            for query in ["", "?watch=1&timeoutSeconds=125"] {
                for disable_http2 in ["", "true"] {
                    let mut kubectl = kubectl_program();
                    kubectl.env("DISABLE_HTTP2", disable_http2).arg("--kubeconfig").arg(&kubeconfig);
                    kubectl.args(["--disable-compression", "get", "--raw", &format!("{SECRETS}{query}")]);
                    scope.spawn(move || {
                        let count = run(&mut kubectl).map(|text| text.matches(r#""release":"#).count());
                        assert_eq!(count, Ok(COUNT), "{route}: {kubectl:?}");
                    });
                }
            }
            let mut save = kontiki();
            save.args(["snapshot", "save"])
                .arg(kubeconfig.with_extension("snapshot"))
                .arg("--kubeconfig")
                .arg(kubeconfig);
            scope.spawn(move || run(&mut save).unwrap());
        }
    });
}

#[test]
#[ignore = "tests/nightly slow-links"]
fn paused_upload_completes_and_dead_and_stalled_clients_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::new(dir.path(), "n1");
    let _process = replica.start(&[]);
    let admin = replica.client();
    create_secrets(&admin, 50);
    admin.create(CONFIG_MAPS, "first", serde_json::json!({}));
    let ended = |reason| admin.metric(&format!("kontiki_connections_ended_total{{reason=\"{reason}\"}}"));

    let mut healthy = replica.client().watch(&format!("{CONFIG_MAPS}?watch=1"));
    let mut idle = admin.http1();
    write!(idle, "GET /version HTTP/1.1\r\n").unwrap();
    let mut stalled = admin.http1();
    write!(stalled, "GET {SECRETS} HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();

    let mut kubectl = kubectl_program();
    kubectl.arg("--kubeconfig").arg(replica.kubeconfig()).args(["get", "--raw", &format!("{CONFIG_MAPS}?watch=1")]);
    let mut frozen = Running(kubectl.stdout(Stdio::piped()).spawn().unwrap());
    frozen.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    frozen.signal("-STOP");

    let body = r#"{"metadata":{"name":"paused"}}"#;
    let headers = format!("Host: a\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    let mut upload = admin.http1();
    write!(upload, "POST {CONFIG_MAPS} HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    sleep(Duration::from_secs(20));
    upload.write_all(body.as_bytes()).unwrap();
    assert!(healthy.sees("paused"));

    sleep(Duration::from_secs(40));
    wait_until("the frozen client is dropped", || ended("dead") == Some(1.0));
    sleep(Duration::from_secs(80));
    wait_until("the stalled client is dropped", || ended("stalled") == Some(1.0));
    assert_eq!(idle.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
    admin.create(CONFIG_MAPS, "last", serde_json::json!({}));
    assert!(healthy.sees("last"));
}
