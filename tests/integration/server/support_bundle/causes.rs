//! A bundle says why each webhook failed, even after one of them has flooded the log.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::Bundle;
use crate::support::logged::Replica;
use crate::support::{Client, assert_has, free_port, https, wait_until};

const DEFAULT: &str = "/api/v1/namespaces/default";

fn service(name: &str, port: u16) -> Value {
    json!({"service": {"namespace": "default", "name": name, "port": port}})
}

fn webhook_name(cause: &str) -> String {
    format!("{}.example.com", cause.replace('_', "-"))
}

fn webhook(name: &str, resource: &str, client_config: &Value) -> Value {
    json!({
        "name": name,
        "clientConfig": client_config,
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [resource]}],
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "failurePolicy": "Ignore",
    })
}

fn fail_a_conversion(admin: &Client) {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": service("policy", 443)});
    let spec = json!({
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [version("v1"), version("v2")],
        "conversion": {"strategy": "Webhook", "webhook": webhook},
    });
    admin.create(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        "widgets.example.com",
        json!({"spec": spec}),
    );

    let widget = json!({"apiVersion": "example.com/v2", "kind": "Widget", "metadata": {"name": "a"}});
    wait_until("a failed conversion", || admin.post("/apis/example.com/v2/widgets", &widget).code == 500);
}

#[test]
fn causes_survive_redaction_and_a_flood() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(https::Server::start(|request| match request.uri().path() {
        "/html" => Some("<html>".into()),
        "/uid" => Some(json!({"response": {"uid": "other"}}).to_string()),
        _ => None,
    }));
    let trusting = |url: String| json!({"url": url, "caBundle": BASE64_STANDARD.encode(&server.authority)});
    let failures = [
        ("no_endpoints", service("policy", 443)),
        ("service_not_found", service("absent", 443)),
        ("service_port_not_found", service("policy", 444)),
        ("connection_refused", trusting(format!("https://127.0.0.1:{}", free_port()))),
        ("unknown_authority", json!({"url": server.url()})),
        ("invalid_ca_bundle", json!({"url": server.url(), "caBundle": BASE64_STANDARD.encode("text")})),
        ("error_status", trusting(server.url())),
        ("invalid_response", trusting(server.url() + "/html")),
        ("wrong_uid", trusting(server.url() + "/uid")),
    ];
    let mut webhooks = vec![webhook("noisy.example.com", "configmaps", &service("policy", 443))];
    webhooks.extend(failures.iter().map(|(cause, config)| webhook(&webhook_name(cause), "secrets", config)));

    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::new(dir.path(), "n1");
    let _process = replica.start(&["--watch-cache=false"]);
    let admin = replica.client();
    admin.create(&format!("{DEFAULT}/services"), "policy", json!({"spec": {"ports": [{"port": 443}]}}));
    admin.create(
        "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
        "all",
        json!({"webhooks": webhooks}),
    );

    admin.create(&format!("{DEFAULT}/secrets"), "a", json!({}));
    fail_a_conversion(&admin);
    for _ in 0..300 {
        admin.create(&format!("{DEFAULT}/configmaps?dryRun=All"), "a", json!({}));
    }

    let bundle = Bundle::collect(&replica.kubeconfig());
    let log = bundle.text("members/n1/log.txt");
    let line_of = |name: &str| log.lines().find(|line| line.contains("WARN") && line.contains(name)).expect(log);
    for (cause, _) in failures {
        assert_has(line_of(&webhook_name(cause)), &[&format!("cause={cause} ")]);
    }
    assert_has(line_of("Widget.example.com"), &["cause=no_endpoints "]);
    assert_has(line_of("noisy.example.com"), &["earlier_repeats=", "first_seen="]);
    assert_has(log, &["older warning lines are no longer in memory", "--watch-cache"]);
}
