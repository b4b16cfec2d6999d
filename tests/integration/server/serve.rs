//! A single replica: start, certificates, connections and shutdown.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::{ClusterPki, ReplicaPki};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::support::logged::kontiki;
use crate::support::single::spawn;
use crate::support::{KONTIKI, Running, eventually, free_port, wait_until};

fn start(dir: &Path, port: u16, flags: &[&str]) -> Running {
    let mut replica = spawn(&mut kontiki(), dir, port, flags);
    replica.ready();
    replica
}

type Stream = StreamOwned<ClientConnection, TcpStream>;

fn client_config(authority: &str, client: Option<&(String, String)>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    match client {
        Some((certificate, key)) => {
            let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
        None => builder.with_no_client_auth(),
    }
}

fn connect(port: u16, authority: &str, client: Option<&(String, String)>) -> Stream {
    let config = client_config(authority, client);
    let session = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    StreamOwned::new(session, stream)
}

/// Returns the response as far as it arrives before a pause or the end of the connection.
fn ask(stream: &mut Stream, request: &str) -> String {
    send(stream, request, "")
}

fn send(stream: &mut Stream, request: &str, body: &str) -> String {
    let length = body.len();
    let head = format!("{request}\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(head.as_bytes()).unwrap();
    receive(stream)
}

fn receive(stream: &mut Stream) -> String {
    let mut answer = vec![0; 64 << 10];
    let read = stream.read(&mut answer).unwrap();
    String::from_utf8_lossy(&answer[..read]).into_owned()
}

fn code(answer: &str) -> &str {
    answer.split(' ').nth(1).unwrap_or_default()
}

/// Repeats a request on new connections until the status code is as expected.
fn wait_for(port: u16, authority: &str, client: &(String, String), expected: &str) {
    eventually(|| {
        let mut stream = connect(port, authority, Some(client));
        let written = stream.write_all(b"GET /api/v1/namespaces/default HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let mut answer = [0; 12];
        let read = written.and_then(|()| stream.read_exact(&mut answer));
        match read.map(|()| String::from_utf8_lossy(&answer).into_owned()) {
            Ok(answer) if answer.ends_with(expected) => Ok(()),
            answer => Err(format!("{answer:?}")),
        }
    });
}

#[test]
fn cluster_ca_is_rotated_without_restart() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let replica = start(dir.path(), port, &[]);
    let hang_up = || replica.signal("-HUP");
    let admin = || Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();
    let old = (admin().certificate_authority.unwrap(), admin().client.unwrap());
    let mut open = connect(port, &old.0, Some(&old.1));
    assert_eq!(code(&ask(&mut open, "GET /api/v1/namespaces/default HTTP/1.1")), "200");

    let other = tempfile::tempdir().unwrap();
    let new = ClusterPki::create(other.path()).unwrap().authority.certificate;
    let pki = dir.path().join("pki");
    std::fs::copy(other.path().join("ca.key"), pki.join("ca.key")).unwrap();
    // A certificate without its key changes nothing.
    hang_up();
    wait_for(port, &old.0, &old.1, "200");
    std::fs::write(pki.join("ca.crt"), format!("{new}{}", old.0)).unwrap();
    hang_up();
    // The server has a certificate of the new CA, and clients of both CAs are accepted.
    wait_for(port, &new, &old.1, "200");
    let fresh = admin().client.unwrap();
    assert_ne!(fresh, old.1);
    wait_for(port, &new, &fresh, "200");
    std::fs::write(pki.join("ca.crt"), &new).unwrap();
    hang_up();
    wait_for(port, &new, &old.1, "401");
    wait_for(port, &new, &fresh, "200");
    // Connections stay open, but their client certificate is no longer trusted.
    assert_eq!(code(&ask(&mut open, "GET /api/v1/namespaces/default HTTP/1.1")), "401");
    assert_eq!(replica.stop(), Some(0));
}

/// The flags in kubeadm's manifest of kube-apiserver. kind adds the last line.
const KUBEADM: &str = "--advertise-address=127.0.0.1 --allow-privileged=true --authorization-mode=Node,RBAC \
    --client-ca-file=PKI/ca.crt --enable-admission-plugins=NodeRestriction --enable-bootstrap-token-auth=true \
    --etcd-cafile=PKI/etcd/ca.crt --etcd-certfile=PKI/apiserver-etcd-client.crt \
    --etcd-keyfile=PKI/apiserver-etcd-client.key --etcd-servers=https://127.0.0.1:2379 \
    --kubelet-client-certificate=PKI/apiserver-kubelet-client.crt \
    --kubelet-client-key=PKI/apiserver-kubelet-client.key \
    --kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname \
    --proxy-client-cert-file=PKI/front-proxy-client.crt --proxy-client-key-file=PKI/front-proxy-client.key \
    --requestheader-allowed-names=front-proxy-client --requestheader-client-ca-file=PKI/front-proxy-ca.crt \
    --requestheader-extra-headers-prefix=X-Remote-Extra- --requestheader-group-headers=X-Remote-Group \
    --requestheader-username-headers=X-Remote-User \
    --service-account-issuer=https://kubernetes.default.svc.cluster.local \
    --service-account-key-file=PKI/sa.pub --service-account-signing-key-file=PKI/sa.key \
    --service-cluster-ip-range=10.96.0.0/12 --tls-cert-file=PKI/apiserver.crt --tls-private-key-file=PKI/apiserver.key \
    --feature-gates= --runtime-config=";

/// Additional flags of k3s.
const K3S: &str = "--advertise-port=6443 --anonymous-auth=false --cert-dir=PKI/temporary-certs \
    --api-audiences=https://kubernetes.default.svc.cluster.local,k3s \
    --enable-aggregator-routing=true --kubelet-certificate-authority=PKI/server-ca.crt --profiling=false \
    --service-node-port-range=30000-32767 --storage-backend=etcd3 --tls-cipher-suites=\
    TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,\
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\
    TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305";

#[test]
fn flags_of_kubeadm_and_k3s_work_except_for_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let pki = dir.path().join("pki");
    let cluster = ClusterPki::create(&pki).unwrap();
    ReplicaPki::ensure(&pki, &cluster, "kubeadm", &["localhost".into(), "127.0.0.1".into()]).unwrap();
    std::fs::copy(pki.join("ca.crt"), pki.join("server-ca.crt")).unwrap();
    let flags: Vec<String> =
        format!("{KUBEADM} {K3S}").split_whitespace().map(|flag| flag.replace("PKI", pki.to_str().unwrap())).collect();

    let whole = Command::new(KONTIKI).arg("serve").args(&flags).output().unwrap();
    let told = String::from_utf8_lossy(&whole.stderr);
    let etcd = "error: Kontiki stores its data itself and does not use etcd: remove --etcd-cafile, --etcd-certfile, \
                --etcd-keyfile and --etcd-servers\n\nUsage: ";
    assert!(told.starts_with(etcd), "{told}");

    let flags: Vec<&str> = flags.iter().map(String::as_str).filter(|flag| !flag.starts_with("--etcd-")).collect();
    let port = free_port();
    let data = dir.path().join("data");
    let replica = start(&data, port, &flags);
    let admin = Kubeconfig::read(&data.join("admin.kubeconfig")).unwrap().client.unwrap();
    let mut client = connect(port, &cluster.authority.certificate, Some(&admin));
    assert_eq!(code(&ask(&mut client, "GET /api/v1/namespaces/kube-system HTTP/1.1")), "200");

    let mut machine = connect(port, &cluster.authority.certificate, None);
    assert_eq!(code(&ask(&mut machine, "GET /readyz HTTP/1.1")), "401");
    let list = "GET /api/v1/nodes HTTP/1.1\r\nAuthorization: Bearer abcdef.0123456789abcdef";
    assert_eq!(code(&ask(&mut machine, list)), "401");
    let secret = r#"{"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token", "stringData":
        {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"}}"#;
    let create = "POST /api/v1/namespaces/kube-system/secrets HTTP/1.1\r\nContent-Type: application/json";
    assert_eq!(code(&send(&mut client, create, secret)), "201");
    let answer = ask(&mut machine, list);
    assert!(code(&answer) == "403" && answer.contains(r#"User \"system:bootstrap:abcdef\""#), "{answer}");
    assert_eq!(replica.stop(), Some(0));
}

#[test]
fn refused_request_leaves_its_connection_usable() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let replica = start(dir.path(), port, &[]);
    let admin = Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();
    let mut stream = connect(port, &admin.certificate_authority.unwrap(), None);
    stream.write_all(b"POST /api/v1/nodes HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n").unwrap();
    // The response doesn't wait for the body.
    assert_eq!(code(&receive(&mut stream)), "403");
    stream.write_all(b"{}").unwrap();
    assert_eq!(code(&ask(&mut stream, "GET /version HTTP/1.1")), "200");
    assert_eq!(replica.stop(), Some(0));
}

#[test]
fn idle_connections_leave_file_descriptors_to_the_store_and_to_others() {
    const HARD_LIMIT: usize = 400;
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut limited = Command::new("prlimit");
    limited.args([&format!("--nofile=32:{HARD_LIMIT}"), KONTIKI]);
    let mut replica = spawn(&mut limited, dir.path(), port, &[]);
    replica.ready();
    let admin = Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();

    let idle: Vec<_> = (0..2 * HARD_LIMIT).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    // The server accepts in order, so it has seen all idle connections when it answers.
    let mut stream = connect(port, &admin.certificate_authority.unwrap(), admin.client.as_ref());
    let create = "POST /api/v1/namespaces HTTP/1.1\r\nContent-Type: application/json";
    assert_eq!(code(&send(&mut stream, create, r#"{"metadata":{"name":"a"}}"#)), "201");
    let process = Path::new("/proc").join(replica.0.id().to_string());
    let open = std::fs::read_dir(process.join("fd")).unwrap().count();
    assert!(open < HARD_LIMIT * 2 / 3, "{open} file descriptors are in use");
    let limits = std::fs::read_to_string(process.join("limits")).unwrap();
    let soft = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
    assert_eq!(soft, Some(HARD_LIMIT.to_string().as_str()), "the soft limit is raised");
    // The server has made room. It has not just waited for the timeout of handshakes, which closes idle connections too.
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).unwrap();
    let closed =
        metrics.lines().find_map(|line| line.strip_prefix("kontiki_connections_ended_total{reason=\"places\"} "));
    assert!(closed.unwrap().parse::<usize>().unwrap() > HARD_LIMIT, "{closed:?} connections were closed");
    drop(idle);
    assert_eq!(replica.stop(), Some(0));
}

async fn connect_async(
    port: u16,
    config: &ClientConfig,
    protocol: &[u8],
) -> TokioIo<tokio_rustls::client::TlsStream<tokio::net::TcpStream>> {
    let mut config = config.clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    TokioIo::new(connector.connect("localhost".try_into().unwrap(), stream).await.unwrap())
}

fn get(uri: &str) -> Request<Full<Bytes>> {
    Request::builder().uri(uri).header("host", "localhost").body(Full::default()).unwrap()
}

/// Clients send requests without pauses until the server closes their connections.
#[test]
fn shutdown_loses_no_request() {
    const CLIENTS: usize = 48;
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let replica = start(dir.path(), port, &[]);
    let admin = Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();
    let config = client_config(&admin.certificate_authority.unwrap(), admin.client.as_ref());
    let answered = Arc::new(AtomicUsize::new(0));
    // A single thread, so that only the server decides about requests that are sent while it closes the connection.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut clients = tokio::task::JoinSet::new();
        for _ in 0..CLIENTS {
            let stream = connect_async(port, &config, b"h2").await;
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
            tokio::spawn(connection);
            let count = answered.clone();
            clients.spawn(async move {
                loop {
                    match sender.try_send_request(get("https://localhost/api/v1/namespaces/default")).await {
                        Ok(response) => drop(response.into_body().collect().await.unwrap()),
                        Err(mut error) => {
                            assert!(error.take_message().is_some(), "HTTP/2, sent: {:?}", error.into_error());
                            return;
                        }
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
            let stream = connect_async(port, &config, b"http/1.1").await;
            let (mut sender, connection) = http1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            let count = answered.clone();
            clients.spawn(async move {
                loop {
                    let response = sender.send_request(get("/api/v1/namespaces/default")).await.expect("HTTP/1");
                    let last = response.headers().get("connection").is_some_and(|value| value == "close");
                    response.into_body().collect().await.unwrap();
                    if last {
                        return;
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        while answered.load(Ordering::Relaxed) < 20 * CLIENTS {
            tokio::task::yield_now().await;
        }
        replica.signal("-TERM");
        while let Some(client) = clients.join_next().await {
            client.unwrap();
        }
    });
    assert_eq!(replica.stop(), Some(0));
}

/// Without the second of three replicas there is no quorum, so requests to the first one wait.
/// The clients of connections in the kernel's queue consider them established.
#[test]
fn connections_that_are_queued_at_the_shutdown_are_served() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut replica = start(dir.path(), port, &[]);
    let authority = std::fs::read_to_string(dir.path().join("pki/ca.crt")).unwrap();
    replica.signal("-STOP");
    let mut queued: Vec<Stream> = (0..500).map(|_| connect(port, &authority, None)).collect();
    for stream in &mut queued {
        stream.conn.write_tls(&mut stream.sock).unwrap();
    }
    replica.signal("-TERM");
    replica.signal("-CONT");
    for (index, stream) in queued.into_iter().enumerate() {
        let answered = stream.sock.peek(&mut [0]);
        assert!(matches!(answered, Ok(1)), "connection {index} gets no answer to its handshake: {answered:?}");
    }
    assert_eq!(replica.wait(), Some(0));
}

#[test]
fn requests_wait_for_a_starting_replica() {
    let dir = tempfile::tempdir().unwrap();
    let pki = ClusterPki::create(&dir.path().join("pki")).unwrap();
    pki.ensure_admin(&pki.admin_kubeconfig(), Some("https://localhost")).unwrap();
    let admin = Kubeconfig::read(&pki.admin_kubeconfig()).unwrap();
    let authority = admin.certificate_authority.unwrap();
    let ports = [(); 6].map(|()| free_port());
    let members: Vec<_> = (0..3).map(|n| format!("n{n}=127.0.0.1:{}", ports[n + 3])).collect();
    let member = |n: usize| {
        let pki = dir.path().join("pki").display().to_string();
        let flags = [
            format!("--name=n{n}"),
            format!("--peer-address=127.0.0.1:{}", ports[n + 3]),
            format!("--initial-cluster={}", members.join(",")),
            format!("--pki-dir={pki}"),
        ];
        spawn(&mut kontiki(), &dir.path().join(format!("n{n}")), ports[n], &flags.each_ref().map(String::as_str))
    };
    let first = member(0);
    eventually(|| TcpStream::connect(("127.0.0.1", ports[0])));
    let mut client = connect(ports[0], &authority, admin.client.as_ref());
    assert_eq!(code(&ask(&mut client, "GET /readyz HTTP/1.1")), "500");
    let request = b"GET /api/v1/namespaces HTTP/1.1\r\nHost: localhost\r\n\r\n";
    client.write_all(request).unwrap();
    let mut asked = Instant::now();
    let counted = || {
        let mut other = connect(ports[0], &authority, admin.client.as_ref());
        other.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        let mut metrics = String::new();
        other.read_to_string(&mut metrics).unwrap();
        metrics.contains("kontiki_requests_waiting_for_start 1\n")
    };
    wait_until("the request is counted", counted);
    let second = member(1);
    eventually(|| {
        let mut answer = vec![0; 64 << 10];
        let read = client.read(&mut answer).unwrap();
        let answer = String::from_utf8_lossy(&answer[..read]).into_owned();
        if code(&answer) == "200" {
            return Ok(());
        }
        // The second replica may take longer than requests wait.
        assert_eq!(code(&answer), "503", "{answer}");
        assert!(asked.elapsed() > Duration::from_secs(4), "{answer}");
        client.write_all(request).unwrap();
        asked = Instant::now();
        Err(answer)
    });
    assert_eq!(second.stop(), Some(0));
    assert_eq!(first.stop(), Some(0));
}

#[test]
fn http2_head_responses_have_no_body() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let replica = start(dir.path(), port, &[]);
    let admin = Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();
    let config = client_config(&admin.certificate_authority.unwrap(), admin.client.as_ref());
    let ask = async {
        let stream = connect_async(port, &config, b"h2").await;
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        // Sequential requests on one connection: a broken stream would close it.
        for (method, path, code) in [
            (Method::HEAD, "/version", 405),
            (Method::HEAD, "/readyz?verbose", 200),
            (Method::HEAD, "/nothing", 404),
            (Method::HEAD, "/api/v1/namespaces/default", 405),
            (Method::GET, "/version", 200),
        ] {
            let has_body = method == Method::GET;
            let uri = format!("https://localhost{path}");
            let request = Request::builder().method(method).uri(uri).body(Full::<Bytes>::default()).unwrap();
            let response = sender.send_request(request).await.unwrap();
            assert_eq!(response.status(), code, "{path}");
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(body.is_empty(), !has_body, "{path}");
        }
    };
    tokio::runtime::Runtime::new().unwrap().block_on(ask);
    assert_eq!(replica.stop(), Some(0));
}

#[test]
fn replica_starts_checks_credentials_and_stops_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut replica = spawn(&mut kontiki(), dir.path(), port, &[]);
    let lines = replica.ready();
    assert!(lines[0].contains("is ready"), "{lines:?}");
    assert!(lines[1].ends_with("/admin.kubeconfig"), "{lines:?}");
    for private in ["pki", "log", "state"] {
        let mode = std::fs::metadata(dir.path().join(private)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{private} holds secrets");
    }
    let admin = Kubeconfig::read(&dir.path().join("admin.kubeconfig")).unwrap();
    let authority = admin.certificate_authority.clone().unwrap();

    let mut nobody = connect(port, &authority, None);
    assert_eq!(code(&ask(&mut nobody, "GET /readyz HTTP/1.1")), "200");
    let groups = "\r\nX-Group: g".repeat(500);
    assert_eq!(code(&ask(&mut nobody, &format!("GET /readyz HTTP/1.1{groups}"))), "200");
    let forbidden = ask(&mut nobody, "GET /api/v1/pods HTTP/1.1");
    assert_eq!(code(&forbidden), "403");
    assert!(forbidden.contains("X-Content-Type-Options: nosniff"), "{forbidden}");
    assert_eq!(code(&ask(&mut nobody, "GET /kontiki/status HTTP/1.1")), "403");
    assert_eq!(code(&ask(&mut nobody, "GET /api/v1/pods HTTP/1.1\r\nAuthorization: Bearer x")), "401");

    // A client certificate of an unknown CA is refused with an HTTP response.
    let other = tempfile::tempdir().unwrap();
    let pki = ClusterPki::create(other.path()).unwrap();
    pki.ensure_admin(&pki.admin_kubeconfig(), Some("https://localhost")).unwrap();
    let stranger = Kubeconfig::read(&pki.admin_kubeconfig()).unwrap().client.unwrap();
    let mut stranger = connect(port, &authority, Some(&stranger));
    assert_eq!(code(&ask(&mut stranger, "GET /readyz HTTP/1.1")), "401");

    let client = admin.client.unwrap();
    let mut watcher = connect(port, &authority, Some(&client));
    let mut watched = ask(&mut watcher, "GET /api/v1/namespaces?watch=true HTTP/1.1");
    assert_eq!(code(&watched), "200");
    let mut busy = connect(port, &authority, Some(&client));
    assert_eq!(code(&ask(&mut busy, "GET /api/v1/namespaces/kube-system HTTP/1.1")), "200");
    assert!(ask(&mut busy, "GET /flagz HTTP/1.1").contains(&format!("\nsecure-port={port}\n")));

    let mut browser = connect(port, &authority, Some(&client));
    let handshake = "GET /api/v1/namespaces?watch=true&fieldSelector=metadata.name%3Ddefault HTTP/1.1\r\n\
        Host: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: base64.binary.k8s.io\r\n\r\n";
    browser.write_all(handshake.as_bytes()).unwrap();
    let mut messages = BufReader::new(&mut browser);
    let mut head = String::new();
    let mut frame = [0; 4];
    let mut event = Vec::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(messages.read_line(&mut head).unwrap() > 0, "{head}");
    }
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    assert!(head.contains("Sec-WebSocket-Protocol: base64.binary.k8s.io\r\n"), "{head}");
    messages.read_exact(&mut frame).unwrap();
    // A text message, with its length in the last two bytes.
    assert_eq!(frame[..2], [0x81, 126]);
    messages.read_until(b'\n', &mut event).unwrap();
    assert!(event.starts_with(br#"{"type":"ADDED","object":{"#) && event.ends_with(b"}}\n"));
    drop(browser);

    replica.signal("-TERM");
    // Reads to the end of the chunked stream. A truncated stream would be an error.
    watcher.read_to_string(&mut watched).unwrap();
    assert!(watched.ends_with("0\r\n\r\n"), "{watched}");
    assert_eq!(replica.stop(), Some(0));

    let replica = start(dir.path(), port, &[]);
    let mut again = connect(port, &authority, Some(&client));
    assert_eq!(code(&ask(&mut again, "GET /api/v1/namespaces/kube-system HTTP/1.1")), "200");
    assert_eq!(replica.stop(), Some(0));
}
