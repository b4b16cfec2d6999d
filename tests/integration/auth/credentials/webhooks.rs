//! Calls of a replica to webhooks.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::kubeconfigs::{issue, plugin, write};
use super::mocks::{Mock, pair};
use crate::support::logged::{Replica, run};
use crate::support::{Answer, free_port, wait_until};

/// Has the authentication webhook review a new token.
fn review(replica: &Replica) -> Value {
    let review = json!({"spec": {"token": rand::random::<u64>().to_string()}});
    replica.client().post("/apis/authentication.k8s.io/v1/tokenreviews", &review).json()["status"].take()
}

/// Creates a validating webhook, and a secret that only it receives.
fn admit(replica: &Replica, name: &str, url: &str, bundle: &[u8]) -> Answer {
    let hook = json!({
        "name": "hook.example.test", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": url, "caBundle": BASE64_STANDARD.encode(bundle)},
        "objectSelector": {"matchLabels": {"hook": name}},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]}],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    replica.client().post(path, &json!({"metadata": {"name": name}, "webhooks": [hook]})).ok();
    replica
        .client()
        .post("/api/v1/namespaces/default/secrets", &json!({"metadata": {"name": name, "labels": {"hook": name}}}))
}

#[test]
fn credentials_are_reloaded_and_pass_the_proxy_of_the_environment() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let own = pair("server");
    let server = Mock::https(&own);
    let proxy = Mock::http();
    let put = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    let old = pair("old");
    let new = pair("new");
    for (name, text) in [("ca", &*own.certificate), ("crt", &old.certificate), ("key", &old.key), ("token", "old")] {
        put(name, text);
    }
    // This address is on this machine, but not exempt from proxies.
    let cluster =
        format!("server: 'https://0.0.0.0:{}/a/', certificate-authority: ca, tls-server-name: localhost", server.port);
    let kubeconfig = write(dir, &cluster, "client-certificate: crt, client-key: key, tokenFile: token");
    let mut replica = Replica::new(dir, "a");
    replica.environment.push(("HTTPS_PROXY", format!("a:b@127.0.0.1:{}", proxy.port).into()));
    replica.environment.push(("NO_PROXY", "example.test".into()));
    let process = replica.start(&["--authentication-token-webhook-config-file", kubeconfig.to_str().unwrap()]);
    let is_shown = |text: &str| {
        let status = review(&replica);
        assert_eq!(status["user"]["username"], "jane", "{status}");
        server.last().contains(text)
    };
    assert!(is_shown("certificate: old"));
    server.assert_last(&["POST /a?timeout=", "Bearer old"]);
    proxy.assert_last(&["CONNECT 0.0.0.0:", "proxy-authorization: Basic YTpi"]);

    put("crt", &new.certificate);
    wait_until("the mismatch is logged", || is_shown("certificate: old") && process.log().contains("does not match"));
    put("token", "new\n");
    wait_until("the new token is used", || is_shown("Bearer new"));
    put("key", &new.key);
    wait_until("the new certificate is used", || is_shown("certificate: new"));
    server.assert_last(&["Bearer new"]);
}

#[test]
fn admission_webhooks_get_the_credentials_for_their_name() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let own = pair("server");
    let [known, rotated, other] = [(); 3].map(|()| Mock::https(&own));
    issue(dir, json!({"token": "from-plugin"}));
    let user = plugin(dir, r#"cat "$DIR/output""#);
    let users = [
        format!("{{name: 'localhost:{}', user: {{{user}}}}}", known.port),
        format!("{{name: 'localhost:{}', user: {{tokenFile: token}}}}", rotated.port),
        "{name: misplaced, token: abc}".to_owned(),
    ];
    fs::write(dir.join("users"), format!("users: [{}]", users.join(","))).unwrap();
    fs::write(dir.join("token"), "old").unwrap();
    let version = "apiserver.config.k8s.io/v1";
    let inner =
        json!({"apiVersion": version, "kind": "WebhookAdmissionConfiguration", "kubeConfigFile": dir.join("users")});
    let plugins = json!([{"name": "ValidatingAdmissionWebhook", "configuration": inner}]);
    let configuration = json!({"apiVersion": version, "kind": "AdmissionConfiguration", "plugins": plugins});
    fs::write(dir.join("admission"), configuration.to_string()).unwrap();
    let replica = Replica::new(dir, "a");
    let process = replica.start(&["--admission-control-config-file", dir.join("admission").to_str().unwrap()]);
    assert!(process.log().contains("unknown field"), "{}", process.log());

    let certificate = own.certificate.as_bytes();
    let bundle = [b"# F\xf5tan\xfas\n", &certificate[..200], b"\n", certificate].concat();
    admit(&replica, "known", &format!("https://localhost:{}/", known.port), &bundle).ok();
    known.assert_last(&["Bearer from-plugin"]);
    fs::write(dir.join("token"), "new").unwrap();
    admit(&replica, "rotated", &format!("https://localhost:{}/", rotated.port), &bundle).ok();
    rotated.assert_last(&["Bearer new"]);
    admit(&replica, "other", &format!("https://localhost:{}/", other.port), &bundle).ok();
    assert!(other.last().starts_with("POST") && !other.last().contains("authorization"));
}

/// rustls has neither short keys nor weak cipher suites, so OpenSSL is the peer.
#[test]
fn short_rsa_keys_are_accepted_and_weak_ciphers_are_named() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let openssl = |line: &str| {
        let mut command = Command::new("openssl");
        command.args(line.split(' ')).current_dir(dir);
        command
    };
    let line =
        "req -x509 -newkey rsa:1024 -nodes -subj /CN=jane -addext subjectAltName=IP:127.0.0.1 -keyout key -out crt";
    run(&mut openssl(line)).unwrap();
    let replica = Replica::new(dir, "a");
    let _process = replica.start(&["--client-ca-file", dir.join("crt").to_str().unwrap()]);
    fs::write(dir.join("request"), "GET /api/v1/pods HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
    for options in ["-tls1_3", "-tls1_2", "-tls1_2 -client_sigalgs RSA+SHA384"] {
        let line = format!(
            "s_client -quiet -cipher DEFAULT:@SECLEVEL=0 -cert crt -key key {options} 127.0.0.1:{}",
            replica.port
        );
        let output = openssl(&line).stdin(fs::File::open(dir.join("request")).unwrap()).output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(r#"User \"jane\" cannot list"#),
            "{options}: {output:?}"
        );
    }

    let port = free_port();
    let line = format!(
        "s_server -naccept 1 -tls1_2 -cipher AES128-SHA:@SECLEVEL=0 -cert crt -key key -accept 127.0.0.1:{port}"
    );
    let mut server = openssl(&line).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "ACCEPT"));
    let refused = admit(&replica, "weak", &format!("https://127.0.0.1:{port}/"), &fs::read(dir.join("crt")).unwrap());
    server.kill().unwrap();
    server.wait().unwrap();
    assert!(refused.refusal().contains("rejected on purpose"), "{refused}");
}
