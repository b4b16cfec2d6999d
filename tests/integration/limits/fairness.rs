//! Priority and fairness: the effects of users on each other on one server.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream;
use http::header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER};
use http::{Method, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki::credentials::kubeconfig::Kubeconfig;
use kontiki::credentials::tls::trusting;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use crate::support::{Cluster, benchmark, eventually_async};

const DEBUG: &str = "/debug/api_priority_and_fairness";
const SCHEMA_UID: &str = "x-kubernetes-pf-flowschema-uid";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// A list that waits three seconds for a future revision.
const SLOW_LIST: &str =
    "/api/v1/namespaces/default/configmaps?resourceVersion=9999999999&resourceVersionMatch=NotOlderThan";

/// Starts a server where every user has a token and all permissions.
fn start(flags: &[&str]) -> Cluster {
    let file = tempfile::NamedTempFile::new().unwrap();
    let tokens: String =
        ["mallory", "alice", "bob"].iter().map(|user| format!("{user}-token,{user},{user}-uid\n")).collect();
    std::fs::write(file.path(), tokens + "admin-token,admin,admin-uid,system:masters\n").unwrap();
    let tokens = format!("--token-auth-file={}", file.path().display());
    Cluster::start(1, &[&["--authorization-mode=AlwaysAllow", &tokens], flags].concat())
}

/// A connection of one user.
#[derive(Clone)]
struct Client {
    user: &'static str,
    server: String,
    sender: http2::SendRequest<BoxBody<Bytes, Infallible>>,
}

impl Client {
    async fn connect(cluster: &Cluster, user: &'static str) -> Client {
        let authority = Kubeconfig::read(&cluster.kubeconfig).unwrap().certificate_authority.unwrap();
        let authority = CertificateDer::from_pem_slice(authority.as_bytes()).unwrap();
        let mut tls = trusting(Some(vec![authority])).unwrap().with_no_client_auth();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let stream = TcpStream::connect(cluster.server.trim_start_matches("https://")).await.unwrap();
        let stream = TlsConnector::from(Arc::new(tls)).connect("localhost".try_into().unwrap(), stream).await.unwrap();
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Client { user, server: cluster.server.clone(), sender }
    }

    async fn send(&self, method: Method, path: &str, body: BoxBody<Bytes, Infallible>) -> Response<Incoming> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.server))
            .header(AUTHORIZATION, format!("Bearer {}-token", self.user))
            .header(CONTENT_TYPE, "application/json");
        let mut sender = self.sender.clone();
        sender.ready().await.unwrap();
        sender.send_request(request.body(body).unwrap()).await.unwrap()
    }

    async fn get(&self, path: &str) -> Response<Incoming> {
        self.send(Method::GET, path, BoxBody::default()).await
    }

    async fn write(&self, method: Method, path: &str, object: &Value) -> Response<Incoming> {
        self.send(method, path, Full::from(object.to_string()).boxed()).await
    }
}

/// The numbers of waiting and running requests of a priority level.
async fn requests(client: &Client, level: &str) -> (usize, usize) {
    let page = text(client.get(&format!("{DEBUG}/dump_priority_levels")).await).await;
    let row = page.lines().find(|line| line.starts_with(&format!("{level},"))).unwrap();
    let cells: Vec<&str> = row.split(',').map(str::trim).collect();
    (cells[4].parse().unwrap(), cells[5].parse().unwrap())
}

async fn text(response: Response<Incoming>) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
}

/// Writes, reads and checks the health of the server for some time. All requests must succeed.
async fn is_served(client: &Client, name: &str, lasts: Duration) {
    let start = Instant::now();
    let mut latencies = Vec::new();
    for number in 0.. {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("{name}-{number}")}});
        for step in 0..3 {
            let began = Instant::now();
            let response = match step {
                0 => client.write(Method::POST, CONFIG_MAPS, &object).await,
                1 => client.get(&format!("{CONFIG_MAPS}/{name}-{number}")).await,
                _ => client.get("/livez").await,
            };
            assert!(response.status().is_success(), "{}", text(response).await);
            latencies.push(began.elapsed());
        }
        if start.elapsed() > lasts {
            break;
        }
    }
    latencies.sort_unstable();
    let (p50, p99) = (latencies[latencies.len() / 2], latencies[latencies.len() * 99 / 100]);
    println!("{name}: {} requests, p50 {p50:?}, p99 {p99:?}", latencies.len());
    benchmark::limit("the 99th percentile", p99, Duration::from_secs(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_requests_of_one_user_do_not_delay_others() {
    let cluster = start(&[]);
    let bob = Client::connect(&cluster, "bob").await;
    is_served(&bob, "alone", Duration::from_secs(1)).await;

    // More unfinished request bodies than seats.
    let mut slow = JoinSet::new();
    for _ in 0..3 {
        let mallory = Client::connect(&cluster, "mallory").await;
        for _ in 0..230 {
            let begins = stream::iter([Ok(Frame::data(Bytes::from_static(b"{")))]).chain(stream::pending());
            let (mallory, body) = (mallory.clone(), BodyExt::boxed(StreamBody::new(begins)));
            slow.spawn(async move { mallory.send(Method::POST, CONFIG_MAPS, body).await });
        }
        // Answered after the server has received the other requests.
        assert!(mallory.get("/version").await.status().is_success());
    }
    is_served(&bob, "bodies", Duration::from_secs(2)).await;
    drop(slow);

    // 170 lists per second, each of which takes three seconds.
    let mut mallory = Vec::new();
    for _ in 0..4 {
        mallory.push(Client::connect(&cluster, "mallory").await);
    }
    let flood = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / 170);
        let mut lists = JoinSet::new();
        for mallory in mallory.iter().cycle() {
            ticks.tick().await;
            let mallory = mallory.clone();
            lists.spawn(async move { drop(mallory.get(SLOW_LIST).await) });
        }
    });
    // The flow has occupied all queues of its hand.
    eventually_async(async || {
        let counts = requests(&bob, "global-default").await;
        if counts.0 > 0 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
    is_served(&bob, "lists", Duration::from_secs(4)).await;
    assert!(!flood.is_finished());
    flood.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_flow_control_objects_take_effect() {
    let cluster = start(&[]);
    let admin = Client::connect(&cluster, "admin").await;
    let alice = Client::connect(&cluster, "alice").await;
    const GROUP: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
    let level = |response: Value| {
        // Three of 600 seats.
        let limited = json!({"nominalConcurrencyShares": 1, "borrowingLimitPercent": 0, "limitResponse": response});
        let spec = json!({"type": "Limited", "limited": limited});
        json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "PriorityLevelConfiguration",
            "metadata": {"name": "tiny"}, "spec": spec})
    };
    let schema = json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "FlowSchema",
    "metadata": {"name": "alice"}, "spec": {
        "priorityLevelConfiguration": {"name": "tiny"},
        "matchingPrecedence": 600,
        "rules": [{
            "subjects": [{"kind": "User", "user": {"name": "alice"}}],
            "resourceRules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["*"], "namespaces": ["*"]}],
        }],
    }});
    let levels = format!("{GROUP}/prioritylevelconfigurations");
    assert_eq!(admin.write(Method::POST, &levels, &level(json!({"type": "Reject"}))).await.status(), 201);
    let created = admin.write(Method::POST, &format!("{GROUP}/flowschemas"), &schema).await;
    let created: Value = serde_json::from_str(&text(created).await).unwrap();
    let uid = created["metadata"]["uid"].as_str().unwrap();
    let end = Instant::now() + Duration::from_secs(10);
    while alice.get(CONFIG_MAPS).await.headers()[SCHEMA_UID] != uid {
        assert!(Instant::now() < end, "the flow schema is not used");
    }

    // Three requests run, the others are rejected immediately.
    let slow_list = || {
        let alice = alice.clone();
        async move { alice.get(SLOW_LIST).await }
    };
    let lists: JoinSet<_> = (0..10).map(|_| slow_list()).collect();
    while requests(&admin, "tiny").await != (0, 3) {
        assert!(Instant::now() < end, "{:?}", requests(&admin, "tiny").await);
    }
    let page = text(admin.get(&format!("{DEBUG}/dump_requests?includeRequestDetails=1")).await).await;
    let rows = page.lines().filter(|line| line.starts_with("tiny,") && line.contains(" alice,"));
    assert_eq!(rows.count(), 3, "{page}");
    assert_eq!(alice.get("/livez").await.status(), 200);
    let mut rejected = 0;
    for response in lists.join_all().await {
        if response.status() == 429 {
            rejected += 1;
            assert_eq!(response.headers()[RETRY_AFTER], "1");
            assert_eq!(response.headers()[SCHEMA_UID], uid);
            assert_eq!(text(response).await, "Too many requests, please try again later.\n");
        }
    }
    assert_eq!(rejected, 7);
    let metrics = text(admin.get("/metrics").await).await;
    let counted = "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"alice\",priority_level=\"tiny\",\
                   reason=\"concurrency-limit\"} 7\n";
    assert!(metrics.contains(counted), "{metrics}");

    // With a queue, the others wait for seats.
    let queuing = json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 50}});
    assert_eq!(admin.write(Method::PUT, &format!("{levels}/tiny"), &level(queuing)).await.status(), 200);
    let end = Instant::now() + Duration::from_secs(10);
    let mut lists = JoinSet::new();
    while requests(&admin, "tiny").await.0 == 0 {
        assert!(Instant::now() < end, "nobody waits");
        // The change takes effect a moment later. Until then, lists are rejected and sent again. Fewer lists than the queue
        // holds, so that it has room for the next request.
        while lists.try_join_next().is_some() {}
        if lists.len() < 10 {
            lists.spawn(slow_list());
        }
    }
    let began = Instant::now();
    assert_eq!(alice.get(CONFIG_MAPS).await.status(), 200);
    assert!(began.elapsed() > Duration::from_secs(1), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_fairness_reads_and_writes_have_separate_limits() {
    let cluster = start(&["--enable-priority-and-fairness=false", "--max-requests-inflight=2"]);
    let bob = Client::connect(&cluster, "bob").await;
    let end = Instant::now() + Duration::from_secs(10);
    let mut lists = JoinSet::new();
    let rejected = loop {
        let other = bob.clone();
        lists.spawn(async move { other.get(SLOW_LIST).await });
        let response = bob.get(CONFIG_MAPS).await;
        if response.status() == 429 {
            break response;
        }
        assert!(Instant::now() < end, "{}", response.status());
    };
    assert_eq!(rejected.headers()[RETRY_AFTER], "1");
    assert!(!rejected.headers().contains_key(SCHEMA_UID));
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "written"}});
    assert_eq!(bob.write(Method::POST, CONFIG_MAPS, &object).await.status(), 201);
    assert_eq!(bob.get("/livez").await.status(), 200);
    let admin = Client::connect(&cluster, "admin").await;
    assert_eq!(admin.get(CONFIG_MAPS).await.status(), 200);
}
