//! The audit logs of three replicas, one of them restarted, and an audit webhook.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::https::Server;
use crate::support::{Cluster, eventually, program, wait_until};

const POLICY: &str = r#"apiVersion: audit.k8s.io/v1
kind: Policy
omitManagedFields: true
rules:
- {level: None, userGroups: ["system:masters"], nonResourceURLs: ["/*"]}
- {level: RequestResponse, resources: [{resources: [configmaps]}], namespaces: [default]}
- {level: RequestResponse, namespaces: [default]}
- {level: Metadata}
"#;

fn kontiki(arguments: &[&str], files: &[PathBuf]) -> Output {
    Command::new(program("kontiki")).args(arguments).args(files).output().unwrap()
}

/// The events of all logs, except those that are being written.
fn events(logs: &[PathBuf]) -> Vec<Value> {
    let texts = logs.iter().map(|log| fs::read_to_string(log).unwrap_or_default());
    let lines =
        texts.flat_map(|text| text[..text.rfind('\n').unwrap_or(0)].lines().map(str::to_owned).collect::<Vec<_>>());
    lines.map(|line| serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}

/// Waits for an event with these values, by JSON pointer.
fn find(logs: &[PathBuf], wanted: &[(&str, Value)]) -> Value {
    eventually(|| {
        let all = events(logs);
        let is_wanted = |event: &&Value| wanted.iter().all(|(at, value)| event.pointer(at) == Some(value));
        all.iter()
            .find(is_wanted)
            .cloned()
            .ok_or_else(|| format!("no event with {wanted:?} among {}", Value::from(all)))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_recorded_at_the_level_of_the_policy() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let received: Arc<Mutex<Vec<Value>>> = Arc::default();
    let collected = received.clone();
    let collector = Server::start(move |request| {
        let list = request.body();
        assert_eq!((&list["kind"], &list["apiVersion"]), (&json!("EventList"), &json!("audit.k8s.io/v1")));
        collected.lock().unwrap().extend(list["items"].as_array().unwrap().iter().cloned());
        Some(String::new())
    });
    let server = format!("{}/events", collector.await.url());
    let webhook = json!({
        "current-context": "c",
        "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "" } }],
        "clusters": [{ "name": "c", "cluster": { "server": server, "insecure-skip-tls-verify": true } }],
    });
    let policy = file("policy.yaml", POLICY);
    let mut cluster = Cluster::start(
        3,
        &[
            &format!("--audit-policy-file={policy}"),
            &format!("--audit-log-path={}/{{name}}.log", dir.path().display()),
            &format!("--audit-webhook-config-file={}", file("webhook.yaml", &webhook.to_string())),
            "--audit-webhook-batch-max-wait=100ms",
        ],
    );
    let logs: Vec<PathBuf> = (1..=3).map(|n| dir.path().join(format!("n{n}.log"))).collect();
    let done = ("/stage", json!("ResponseComplete"));
    let on = |verb: &str, resource: &str| {
        [("/verb", json!(verb)), ("/objectRef/resource", json!(resource)), done.clone()].to_vec()
    };

    // With the objects.
    cluster.kubectl(&["create", "configmap", "c", "--from-literal=key=value"]);
    let created = find(&logs, &on("create", "configmaps"));
    assert_eq!(created["level"], "RequestResponse");
    assert_eq!(created["user"]["username"], "kubernetes-admin");
    assert_eq!(created["sourceIPs"], json!(["127.0.0.1"]));
    assert!(created["userAgent"].as_str().unwrap().starts_with("kubectl"));
    let object = json!({ "resource": "configmaps", "namespace": "default", "name": "c", "apiVersion": "v1" });
    assert_eq!(created["objectRef"], object);
    assert_eq!(created["responseStatus"], json!({ "metadata": {}, "code": 201 }));
    assert_eq!(created["requestObject"]["data"], json!({ "key": "value" }));
    assert_eq!(created["responseObject"]["data"], json!({ "key": "value" }));
    let metadata = &created["responseObject"]["metadata"];
    assert!(metadata["uid"].is_string() && metadata.get("managedFields").is_none(), "{metadata}");
    assert_eq!(created["annotations"]["authorization.k8s.io/decision"], "allow");
    let received_first = [("/auditID", created["auditID"].clone()), ("/stage", json!("RequestReceived"))];
    assert!(find(&logs, &received_first).get("responseStatus").is_none());

    // Without the objects, although a rule matches everything in the namespace.
    cluster.kubectl(&["create", "secret", "generic", "s", "--from-literal=password=hunter2"]);
    let secret = find(&logs, &on("create", "secrets"));
    assert_eq!((&secret["level"], &secret["objectRef"]["name"]), (&json!("Metadata"), &json!("s")));

    // Refused requests.
    let refused = cluster.kubectl_command().args(["--as=eve", "get", "pods"]).output().unwrap();
    assert!(!refused.status.success());
    let refused = find(&logs, &[on("list", "pods"), vec![("/responseStatus/code", json!(403))]].concat());
    assert_eq!(refused["impersonatedUser"], json!({ "username": "eve", "groups": ["system:authenticated"] }));
    assert_eq!(refused["annotations"]["authorization.k8s.io/decision"], "forbid");
    assert_eq!(
        (&refused["responseStatus"]["reason"], &refused["level"]),
        (&json!("Forbidden"), &json!("RequestResponse"))
    );
    cluster.admin().with_token("wrong").with_header("audit-id", "mine").get("/api/v1/pods");
    let unknown = find(&logs, &[("/auditID", json!("mine"))]);
    assert_eq!((&unknown["stage"], &unknown["user"]), (&json!("ResponseStarted"), &json!({})));
    assert_eq!(unknown["responseStatus"]["reason"], "Unauthorized");

    // Streams have an event at their start.
    cluster.kubectl(&["get", "--raw", "/api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=1"]);
    let ended = find(&logs, &on("watch", "configmaps"));
    let started = find(&logs, &[("/auditID", ended["auditID"].clone()), ("/stage", json!("ResponseStarted"))]);
    assert!(ended["stageTimestamp"].as_str() > started["stageTimestamp"].as_str());

    // The webhook has received the same event.
    let mut expected = created.clone();
    expected["annotations"].as_object_mut().unwrap().remove("kontiki/previous-record");
    ["kind", "apiVersion"].iter().for_each(|field| drop(expected.as_object_mut().unwrap().remove(*field)));
    eventually(|| {
        let received = Mutex::lock(&received).unwrap();
        if received.contains(&expected) { Ok(()) } else { Err(format!("no {expected} among {received:?}")) }
    });

    // A restarted replica continues its log, with the current policy.
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait_until_ready(0);
    // Only the next record proves a record, so that of eve must not be the last one in its log.
    for (index, log) in logs.iter().enumerate() {
        cluster.client(index).with_header("audit-id", "closing").get("/api/v1/namespaces/default/configmaps/c").ok();
        wait_until("the closing event", || fs::read_to_string(log).unwrap().matches("\"closing\"").count() == 2);
    }
    cluster.stop();
    let verified = kontiki(&["audit", "verify"], &logs);
    assert!(verified.status.success(), "{verified:?}");

    let found = kontiki(&["audit", "query", "--user=eve", "--code=4xx"], &logs);
    let found = String::from_utf8(found.stdout).unwrap();
    let rows: Vec<Vec<&str>> = found.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[1][1..], ["kubernetes-admin", "as", "eve", "list", "pods", "default", "-", "403"], "{found}");

    // Any change is found.
    let log = logs.iter().find(|log| fs::read_to_string(log).unwrap().contains("\"eve\"")).unwrap();
    let changed = dir.path().join("changed.log");
    fs::write(&changed, fs::read_to_string(log).unwrap().replacen("\"eve\"", "\"bob\"", 1)).unwrap();
    let verified = kontiki(&["audit", "verify"], &[changed]);
    let why = String::from_utf8(verified.stderr).unwrap();
    assert!(!verified.status.success() && why.contains("was changed"), "{why}");
}

#[test]
fn strict_mode_refuses_requests_that_cannot_be_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.yaml");
    let rule =
        |level| format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{{level: {level}, verbs: [create]}}]\n");
    fs::write(&policy, rule("Metadata")).unwrap();
    let cluster = Cluster::start(
        1,
        &[
            &format!("--audit-policy-file={}", policy.display()),
            // Writing to this device fails as if the disk were full.
            "--audit-log-path=/dev/full",
            "--audit-log-mode=blocking-strict",
        ],
    );
    let create = || cluster.kubectl_command().args(["create", "configmap", "c"]).output().unwrap();
    let refused = create();
    let why = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && why.contains("failed to store audit event"), "{why}");
    cluster.kubectl(&["get", "configmaps"]);
    let metrics = cluster.kubectl(&["get", "--raw", "/metrics"]);
    for metric in ["apiserver_audit_requests_rejected_total 1", "apiserver_audit_error_total{plugin=\"log\"} "] {
        assert!(metrics.contains(metric), "{metric}");
    }

    // An invalid policy is ignored, and a valid one applies without a restart.
    fs::write(&policy, "kind: Policy").unwrap();
    wait_until("the refusal", || cluster.log(0).contains("failed to reload the configuration"));
    let why = String::from_utf8(create().stderr).unwrap();
    assert!(why.contains("failed to store audit event"), "{why}");
    fs::write(&policy, rule("None")).unwrap();
    wait_until("the new policy", || create().status.success());
}
