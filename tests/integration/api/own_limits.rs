//! Limits that kube-apiserver doesn't have never admit a request, whatever the failure policy says.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_api::codec::base64;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::Barrier;
use tokio_rustls::TlsAcceptor;

use crate::support::https::Server;
use crate::support::{Answer, Client, Cluster, assert_has, tls};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const DRY_RUN: &str = "/api/v1/namespaces/default/configmaps?dryRun=All";
const OWN_LIMIT: &str = "Kontiki's limit";
/// A client can make this exceed either our limits or those of Kubernetes.
const MATCHES: &str = "object.data.text.matches(object.data.pattern)";

fn rules() -> Value {
    json!([{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}])
}

/// A ConfigMap to which only the policy or webhook called `target` applies.
fn config_map(target: &str, data: Value) -> Value {
    json!({"metadata": {"name": "a", "labels": {"target": target}}, "data": data})
}

fn create(client: &Client, target: &str, data: Value) -> Answer {
    client.post(DRY_RUN, &config_map(target, data))
}

/// Creates and binds a policy with `failurePolicy: Ignore`.
fn add_policy(client: &Client, name: &str, mut spec: Value) {
    spec["failurePolicy"] = "Ignore".into();
    spec["matchConstraints"] = json!({"resourceRules": rules(), "objectSelector": {"matchLabels": {"target": name}}});
    let mut binding = json!({"policyName": name});
    let phase = if spec.get("mutations").is_some() {
        spec["reinvocationPolicy"] = "Never".into();
        "mutating"
    } else {
        binding["validationActions"] = json!(["Deny"]);
        "validating"
    };
    client.create(&format!("{ADMISSION}/{phase}admissionpolicies"), name, json!({"spec": spec}));
    client.create(&format!("{ADMISSION}/{phase}admissionpolicybindings"), name, json!({"spec": binding}));
}

fn json_patch(expression: &str) -> Value {
    json!([{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}])
}

/// Registers a webhook called `phase` with `failurePolicy: Ignore`.
fn add_webhook(client: &Client, phase: &str, url: &str, authority: &str, condition: &str) {
    let webhook = json!({
        "name": "a.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore",
        "clientConfig": {"url": url, "caBundle": base64::encode(authority.as_bytes())}, "timeoutSeconds": 30,
        "rules": rules(), "objectSelector": {"matchLabels": {"target": phase}},
        "matchConditions": [{"name": "a", "expression": condition}],
    });
    client.create(&format!("{ADMISSION}/{phase}webhookconfigurations"), phase, json!({"webhooks": [webhook]}));
}

fn nested_lists(depth: usize) -> Value {
    (0..depth).fold(Value::Null, |inner, _| json!([inner]))
}

/// Answers an AdmissionReview as the ConfigMap's `response` says.
fn respond(review: &Value) -> String {
    let patch = |operations: Value| json!({"allowed": true, "patchType": "JSONPatch", "patch": base64::encode(operations.to_string().as_bytes())});
    let add = |value: Value| json!({"op": "add", "path": "/data/added", "value": value});
    let mut response = match review["request"]["object"]["data"]["response"].as_str().unwrap_or_default() {
        "malformed" => return "{".into(),
        "denial" => json!({"allowed": false}),
        "long denial" => json!({"allowed": false, "status": {"message": "x".repeat(5 << 20)}}),
        "deep denial" => json!({"allowed": false, "extra": nested_lists(125)}),
        "deep patch" => patch(json!([add(nested_lists(125))])),
        "long patch" => patch(vec![add("yes".into()); 10_001].into()),
        _ => json!({"allowed": true}),
    };
    response["uid"] = review["request"]["uid"].clone();
    json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response}).to_string()
}

#[test]
fn only_kubernetes_cel_errors_are_ignored() {
    let runtime = Runtime::new().unwrap();
    let webhook = runtime.block_on(Server::start(|request| Some(respond(request.body()))));
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(0);

    let named = json!([{"name": "a", "expression": MATCHES}]);
    let mutation = "[JSONPatch{op: 'add', path: '/data/added', value: 'yes'}]";
    let policies = [
        ("validation", json!({"validations": [{"expression": MATCHES}]})),
        ("variable", json!({"variables": named, "validations": [{"expression": "variables.a || true"}]})),
        ("condition", json!({"matchConditions": named, "validations": [{"expression": "true"}]})),
        ("mutation", json!({"mutations": json_patch(&format!("{MATCHES} ? {mutation} : {mutation}"))})),
        ("mutation-condition", json!({"matchConditions": named, "mutations": json_patch(mutation)})),
    ];
    let mut targets = vec!["mutating", "validating"];
    for phase in &targets {
        add_webhook(&client, phase, &webhook.url(), &webhook.authority, MATCHES);
    }
    for (name, spec) in policies {
        add_policy(&client, name, spec);
        targets.push(name);
    }

    let oversized = json!({"text": "a", "pattern": "a".repeat(70_000)});
    for target in targets {
        create(&client, target, json!({"text": "a", "pattern": "a"})).ok();
        create(&client, target, json!({"text": "a", "pattern": "("})).ok();
        // Kubernetes' cost limit.
        create(&client, target, json!({"text": "a".repeat(8000), "pattern": "b".repeat(8000)})).ok();
        assert_has(&create(&client, target, oversized.clone()).refusal(), &[OWN_LIMIT]);
    }

    let conditions = json!([named[0], {"name": "b", "expression": "object.data.text != 'a'"}]);
    add_policy(&client, "exempt", json!({"matchConditions": conditions, "validations": [{"expression": "false"}]}));
    create(&client, "exempt", oversized.clone()).ok();

    // Each variable takes 36 MB.
    let squared = "object.data.text.replace('a', object.data.text)";
    let variables = ["a", "b"].map(|name| json!({"name": name, "expression": squared}));
    let validations = ["a", "b"].map(|name| json!({"expression": format!("variables.{name} != ''")}));
    add_policy(&client, "retained", json!({"variables": variables, "validations": validations}));
    assert_has(&create(&client, "retained", json!({"text": "a".repeat(6000)})).refusal(), &[OWN_LIMIT]);

    let message = format!("string({MATCHES})");
    let validation = json!({"expression": "false", "message": "fallback", "messageExpression": message});
    add_policy(&client, "message", json!({"validations": [validation]}));
    assert_has(&create(&client, "message", oversized).refusal(), &["fallback"]);

    // 125 levels. `dyn` keeps the type small enough to compile.
    let lists = format!("{}1{}", "dyn([[[[[".repeat(25), "]]]]])".repeat(25));
    let deep = format!("[JSONPatch{{op: 'add', path: '/data/a', value: {lists}}}]");
    add_policy(&client, "deep", json!({"mutations": json_patch(&deep)}));
    assert_has(&create(&client, "deep", json!({"b": ""})).refusal(), &[OWN_LIMIT]);
}

#[test]
fn policy_checks_hundreds_of_names_against_a_list_of_patterns() {
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(0);
    let patterns: Value = (0..20).map(|n| format!("^.*_SECRET{n}$")).collect();
    let expression = format!("object.data.all(name, !{patterns}.exists(pattern, name.matches(pattern)))");
    add_policy(&client, "names", json!({"validations": [{"expression": expression, "message": "forbidden name"}]}));

    let mut data: Value = (0..300).map(|n| (format!("APP_SETTING_{n}"), "")).collect();
    create(&client, "names", data.clone()).ok();
    data["Z_SECRET19"] = "".into();
    assert_has(&create(&client, "names", data).refusal(), &["forbidden name"]);
}

#[test]
fn oversized_webhook_response_is_not_ignored() {
    let runtime = Runtime::new().unwrap();
    let webhook = runtime.block_on(Server::start(|request| Some(respond(request.body()))));
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(0);
    add_webhook(&client, "mutating", &webhook.url(), &webhook.authority, "true");

    let create_with = |response: &str| create(&client, "mutating", json!({"response": response}));
    create_with("malformed").ok();
    assert_eq!(create_with("long patch").json()["data"]["added"], "yes");
    for response in ["long denial", "deep denial", "deep patch"] {
        assert_has(&create_with(response).refusal(), &["a.example.com", OWN_LIMIT]);
    }
}

#[test]
fn authorization_webhook_is_not_skipped_at_our_limits() {
    let runtime = Runtime::new().unwrap();
    let webhook = runtime.block_on(Server::start(|request| {
        let repeats = match request.body()["spec"]["user"].as_str()? {
            "system:anonymous" => return None,
            "verbose" => 1 << 20,
            _ => 1,
        };
        Some(json!({"status": {"denied": true, "reason": "banned".repeat(repeats)}}).to_string())
    }));
    let mut cluster = Cluster::new(1, &[]);
    let server =
        json!({"server": webhook.url(), "certificate-authority-data": base64::encode(webhook.authority.as_bytes())});
    let kubeconfig = json!({
        "current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "users": [], "clusters": [{"name": "a", "cluster": server}],
    });
    // Each costs 810,000 for a name of 9,000 characters. Admission's budget for all conditions is 2,500,000.
    let mut conditions: Vec<Value> =
        (0..4).map(|n| json!({"expression": format!("request.user.contains(request.user) || {n} > 9")})).collect();
    conditions.push(json!({"expression": "request.groups.all(group, !''.matches(group))"}));
    let settings = json!({
        "timeout": "30s", "failurePolicy": "NoOpinion", "matchConditions": conditions,
        "subjectAccessReviewVersion": "v1", "matchConditionSubjectAccessReviewVersion": "v1",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": cluster.file("hook", &kubeconfig.to_string())},
    });
    let configuration = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [{"type": "Webhook", "name": "hook", "webhook": settings}, {"type": "RBAC", "name": "rbac"}],
    });
    let flag = format!("--authorization-config={}", cluster.file("chain", &configuration.to_string()).display());
    cluster.flags[0].push(flag);
    let cluster = cluster.launch();

    let status = |user: &str, group: &str| {
        let attributes = json!({"verb": "get", "path": "/version"});
        let spec =
            json!({"user": user, "groups": [group, "system:authenticated"], "nonResourceAttributes": attributes});
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        cluster.client(0).post(path, &json!({"spec": spec})).json()["status"].to_string()
    };
    assert_has(&status("ann", "("), &[r#""allowed":true"#]);
    assert_has(&status(&"a".repeat(9000), "dev"), &[r#""allowed":false"#, "banned"]);
    assert_has(&status("ann", &"a".repeat(70_000)), &[r#""allowed":false"#, OWN_LIMIT]);
    assert_has(&status("verbose", "dev"), &[r#""allowed":false"#, OWN_LIMIT]);
}

/// Serves HTTP/2 with 100 streams per connection, and answers only when all reviews have arrived.
async fn answer_together(listener: TcpListener, acceptor: TlsAcceptor, all_arrived: Arc<Barrier>) {
    while let Ok((stream, _)) = listener.accept().await {
        let handshake = acceptor.accept(stream);
        let all_arrived = all_arrived.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let all_arrived = all_arrived.clone();
            async move {
                let review: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes()).unwrap();
                // The first review only opens the connection.
                if review["request"]["object"]["data"]["response"] == "denial" {
                    all_arrived.wait().await;
                }
                hyper::Result::Ok(Response::new(Full::<Bytes>::from(respond(&review))))
            }
        });
        tokio::spawn(async move {
            let Ok(stream) = handshake.await else { return };
            let mut builder = http2::Builder::new(TokioExecutor::new());
            // An error means that the replica has closed the connection.
            let _ = builder.max_concurrent_streams(100).serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

#[test]
fn reviews_do_not_wait_for_the_http2_streams_of_a_local_webhook() {
    const REVIEWS: usize = 110;
    let runtime = Runtime::new().unwrap();
    let (acceptor, authority) = tls::server();
    let mut config = rustls::ServerConfig::clone(acceptor.config());
    config.alpn_protocols = vec![b"h2".to_vec()];
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("https://localhost:{}", listener.local_addr().unwrap().port());
    runtime.spawn(answer_together(listener, TlsAcceptor::from(Arc::new(config)), Arc::new(Barrier::new(REVIEWS))));

    let cluster = Cluster::start(1, &[]);
    let clients = [Client::of(&cluster.kubeconfig), Client::of(&cluster.kubeconfig)];
    add_webhook(&clients[0], "validating", &url, &authority, "true");
    create(&clients[0], "validating", json!({})).ok();

    let denied = config_map("validating", json!({"response": "denial"}));
    let requests = clients.iter().cycle().take(REVIEWS).map(|client| client.exchange("POST", DRY_RUN, &denied));
    for answer in runtime.block_on(join_all(requests)) {
        assert_has(&answer.unwrap().refusal(), &["denied the request"]);
    }
}
