//! A chain of authorizers with a webhook, on three replicas.

use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::support::https::Server;
use crate::support::single::serve;
use crate::support::{Cluster, eventually, program, wait_until};

/// Allows ann to do everything, and denies everybody the deletion of config maps.
fn answer(review: &Value) -> Value {
    let spec = &review["spec"];
    let status = match spec["resourceAttributes"]["verb"].as_str() {
        Some("delete") => json!({"allowed": false, "denied": true, "reason": "nothing is deleted on Fridays"}),
        _ if spec["user"] == "ann" => json!({"allowed": true, "reason": "ann is trusted"}),
        _ => json!({"allowed": false}),
    };
    json!({"kind": "SubjectAccessReview", "apiVersion": "authorization.k8s.io/v1", "status": status})
}

fn kubeconfig_of(webhook: &Server) -> String {
    let authority = STANDARD.encode(&webhook.authority);
    format!(
        "{{current-context: a, contexts: [{{name: a, context: {{cluster: a, user: a}}}}], users: [], clusters: [{{name: \
         a, cluster: {{server: \"{}\", certificate-authority-data: {authority}}}}}]}}",
        webhook.url()
    )
}

fn configuration(kubeconfig: &str, failure_policy: &str) -> String {
    let webhook = json!({
        "timeout": "3s", "subjectAccessReviewVersion": "v1", "failurePolicy": failure_policy, "authorizedTTL": "1s",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig},
        "matchConditionSubjectAccessReviewVersion": "v1",
        "matchConditions": [{"expression": "has(request.resourceAttributes) && !('system:nodes' in request.groups)"}],
    });
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [
            {"type": "Webhook", "name": "company", "webhook": webhook},
            {"type": "Node", "name": "node"},
            {"type": "RBAC", "name": "rbac"},
        ],
    })
    .to_string()
}

/// Runs kubectl as a user. Returns the output, or the error message.
fn kubectl_as(cluster: &Cluster, user: &str, args: &[&str]) -> Result<String, String> {
    let output = cluster.kubectl_command().args(["--as", user]).args(args).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_decides_before_rbac_and_the_chain_is_reloaded() {
    let webhook = Server::start(|review| Some(answer(review.body()).to_string())).await;
    let work = move || {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.to_str().unwrap().to_owned()
        };
        let kubeconfig = file("webhook.kubeconfig", &kubeconfig_of(&webhook));
        let configured = file("authorization.json", &configuration(&kubeconfig, "Deny"));
        let cluster = Cluster::start(3, &[&format!("--authorization-config={configured}")]);

        kubectl_as(&cluster, "ann", &["create", "configmap", "a"]).unwrap();
        let error = kubectl_as(&cluster, "ann", &["delete", "configmap", "a"]).unwrap_err();
        assert!(error.contains("nothing is deleted on Fridays"), "{error}");
        let error = kubectl_as(&cluster, "bob", &["get", "configmap", "a"]).unwrap_err();
        assert!(error.contains("User \"bob\" cannot get resource \"configmaps\""), "{error}");
        // The webhook allows ann everything, but can't grant access to all secrets and keys of the cluster.
        let error = kubectl_as(&cluster, "ann", &["get", "--raw", "/kontiki/snapshot"]).unwrap_err();
        assert!(error.contains("webhooks can't grant permissions to administer replicas"), "{error}");
        assert!(kubectl_as(&cluster, "ann", &["auth", "can-i", "get", "/kontiki/snapshot"]).is_err());
        // The webhook is also asked for what a write needs besides, here the verb `escalate`.
        kubectl_as(&cluster, "ann", &["create", "clusterrole", "r", "--verb=get", "--resource=pods"]).unwrap();
        // RBAC is asked where the webhook has no opinion. (Without a controller manager, the role `view` has no rules.)
        cluster.kubectl(&[
            "create",
            "clusterrolebinding",
            "viewers",
            "--clusterrole=system:aggregate-to-view",
            "--user=bob",
        ]);
        eventually(|| kubectl_as(&cluster, "bob", &["get", "configmap", "a"]));

        let explain = |user: &str, verb: &str| {
            let output = Command::new(program("kontiki"))
                .args(["auth", "explain", user, verb, "configmaps", "-n", "default", "--kubeconfig"])
                .arg(&cluster.kubeconfig)
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let text = explain("bob", "get");
        assert!(text.contains("bob can get") && text.contains("ClusterRoleBinding viewers"), "{text}");
        let text = explain("ann", "get");
        assert!(text.contains("reason: ann is trusted"), "{text}");
        let text = explain("bob", "create");
        assert!(text.contains("bob cannot create") && text.contains("ClusterRole system:aggregate-to-edit"), "{text}");

        // Without the webhook, the next authorizers decide.
        let plain = json!({
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
            "authorizers": [{"type": "RBAC", "name": "rbac"}],
        });
        std::fs::write(&configured, plain.to_string()).unwrap();
        for replica in cluster.urls() {
            wait_until("the reload of the chain", || {
                let answer = kubectl_as(&cluster, "ann", &["get", "configmap", "a", "--server", &replica]);
                answer.is_err_and(|error| error.contains("User \"ann\" cannot get resource \"configmaps\""))
            });
        }
    };
    tokio::task::spawn_blocking(work).await.unwrap();
}

#[test]
fn parts_of_a_resource_claim_have_their_own_permissions() {
    let cluster = Cluster::start(1, &[]);
    let request = json!({"name": "r", "exactly": {"deviceClassName": "c", "adminAccess": true}});
    let claim = json!({
        "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": "a"},
        "spec": {"devices": {"requests": [request]}},
    });
    let file = cluster.file("claim.json", &claim.to_string());
    let create = ["--as-group=system:masters", "create", "-f", file.to_str().unwrap()];
    let error = kubectl_as(&cluster, "root", &create).unwrap_err();
    assert!(error.contains("requires the `resource.kubernetes.io/admin-access: true` label"), "{error}");
    cluster.kubectl(&["label", "namespace", "default", "resource.kubernetes.io/admin-access=true"]);
    kubectl_as(&cluster, "root", &create).unwrap();

    let allow = |name: &str, verbs: &str, resources: &str| {
        cluster.kubectl(&["create", "clusterrole", name, verbs, resources]);
        cluster.kubectl(&["create", "clusterrolebinding", name, &format!("--clusterrole={name}"), "--user=bob"]);
    };
    let patch = |status: &Value| {
        let patch = json!({"status": status}).to_string();
        let args = ["patch", "resourceclaim", "a", "--subresource=status", "--type=merge", "-p", &patch];
        kubectl_as(&cluster, "bob", &args)
    };
    let result = json!({"request": "r", "driver": "d.example.com", "pool": "p", "device": "one"});
    let allocation = json!({"allocation": {"devices": {"results": [result]}}});
    allow("statuses", "--verb=get,patch", "--resource=resourceclaims,resourceclaims/status");
    let error = patch(&allocation).unwrap_err();
    assert!(error.contains("requires resource=\"resourceclaims/binding\", verb=\"patch\" permission"), "{error}");
    allow("bindings", "--verb=patch", "--resource=resourceclaims/binding");
    patch(&allocation).unwrap();
    let devices = json!({"devices": [{"driver": "d.example.com", "pool": "p", "device": "one"}]});
    let error = patch(&devices).unwrap_err();
    assert!(error.contains("verb=\"[arbitrary-node:patch]\" permission"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_each_decision_once_and_show_the_last_reload() {
    let webhook = Server::start(|review| Some(answer(review.body()).to_string())).await;
    let work = move || {
        let dir = tempfile::tempdir().unwrap();
        let [kubeconfig, configured, next] = ["kubeconfig", "chain", "next"].map(|name| dir.path().join(name));
        let replace = |text: &str| {
            std::fs::write(&next, text).unwrap();
            std::fs::rename(&next, &configured).unwrap();
        };
        std::fs::write(&kubeconfig, kubeconfig_of(&webhook)).unwrap();
        // The condition fails for paths, and excludes secrets.
        let chain = configuration(kubeconfig.to_str().unwrap(), "NoOpinion")
            .replace("has(request.resourceAttributes)", "request.resourceAttributes.resource != 'secrets'");
        replace(&chain);
        let (_replica, server) =
            serve(&dir.path().join("data"), &[&format!("--authorization-config={}", configured.display())]);

        let series = [
            r#"decisions_total{decision="allowed",name="company",type="Webhook"}"#,
            r#"decisions_total{decision="denied",name="company",type="Webhook"}"#,
            r#"decisions_total{decision="allowed",name="rbac",type="RBAC"}"#,
            r#"match_condition_exclusions_total{name="company",type="Webhook"}"#,
            r#"match_condition_evaluation_errors_total{name="company",type="Webhook"}"#,
            r#"match_condition_evaluation_seconds_count{name="company",type="Webhook"}"#,
        ];
        let counts =
            || series.map(|series| server.metric(&format!("apiserver_authorization_{series}")).unwrap() as i64);
        let added_by = |act: &dyn Fn()| {
            let before = counts();
            act();
            counts().into_iter().zip(before).map(|(after, before)| after - before).collect::<Vec<_>>()
        };
        let on = |verb: &str, resource: &str| json!({"user": "ann", "resourceAttributes": {"verb": verb, "resource": resource}});
        let version =
            json!({"groups": ["system:authenticated"], "nonResourceAttributes": {"verb": "get", "path": "/version"}});
        for (spec, expected) in [
            (on("get", "pods"), [1, 0, 0, 0, 0, 1]),
            (on("delete", "pods"), [0, 1, 0, 0, 0, 1]),
            (on("get", "secrets"), [0, 0, 0, 1, 0, 1]),
            (version, [0, 0, 1, 0, 1, 1]),
        ] {
            let review = json!({"spec": spec});
            let ask = || drop(server.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).ok());
            assert_eq!(added_by(&ask), expected, "{review}");
        }
        let ann = server.with_header("impersonate-user", "ann");
        assert_eq!(added_by(&|| drop(ann.get("/api/v1/pods").ok())), [1, 0, 0, 0, 0, 1]);
        assert_eq!(added_by(&|| assert!(!ann.get("/api/v1/secrets").is_ok())), [0, 0, 0, 1, 0, 1]);

        let reloaded = |status: &str| {
            let scrape = server.get("/metrics").ok();
            let end = format!("status=\"{status}\"}} ");
            let name = "apiserver_authorization_config_controller_automatic_reload_last_timestamp_seconds";
            let mut lines = scrape.lines().filter(|line| line.starts_with(name));
            lines.find_map(|line| line.split_once(&end)?.1.parse::<f64>().ok())
        };
        wait_until("the first load counts", || reloaded("success").is_some());
        assert_eq!(reloaded("failure"), None);
        replace("authorizers: 1");
        wait_until("the failure is the newer one", || reloaded("failure") > reloaded("success"));
        replace(&chain);
        wait_until("the success is the newer one", || reloaded("success") > reloaded("failure"));

        replace(&chain.replace("company", "successor"));
        wait_until("the removed authorizer has no series", || {
            !server.get("/metrics").ok().contains("name=\"company\"")
        });
        assert!(server.metric(&format!("apiserver_authorization_{}", series[2])) > Some(0.0));
    };
    tokio::task::spawn_blocking(work).await.unwrap();
}
