//! Tokens of external issuers and of a webhook on a cluster of several replicas.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use http::Request;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use kontiki_api::codec::protobuf::{self, Item};
use rcgen::PublicKeyData;
use serde_json::{Value, json};

use crate::support::https::Server;
use crate::support::{Cluster, eventually, grpc, kubectl_program, repository, wait_until};

const REPLICAS: usize = 3;
const RELOADS: &str = "apiserver_authentication_config_controller_automatic_reloads_total{";

/// The webhook knows one token.
fn authenticate(request: &Request<Value>) -> Option<String> {
    let review = request.body();
    assert_eq!((&review["kind"], &review["apiVersion"]), (&json!("TokenReview"), &json!("authentication.k8s.io/v1")));
    let status = if review["spec"]["token"] == "from-the-webhook" {
        json!({"authenticated": true, "user": {"username": "hook", "groups": ["hooks"]}})
    } else {
        json!({"authenticated": false})
    };
    Some(json!({"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "status": status}).to_string())
}

fn encode(bytes: &[u8]) -> String {
    use base64::Engine;
    base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// An issuer with a signing key that can be replaced.
struct Issuer {
    server: Arc<Server>,
    /// What the server has, by path.
    documents: Arc<Mutex<HashMap<String, Value>>>,
    key: EncodingKey,
    id: String,
}

impl Issuer {
    async fn start() -> Issuer {
        let documents: Arc<Mutex<HashMap<String, Value>>> = Arc::default();
        let served = documents.clone();
        let found = move |path: &str| served.lock().unwrap().get(path).map(Value::to_string);
        let server = Server::start(move |request| found(request.uri().path())).await;
        let mut issuer =
            Issuer { server, documents, key: EncodingKey::from_secret(&[0; 64]).unwrap(), id: String::new() };
        let url = issuer.server.url();
        let discovery = json!({ "issuer": url, "jwks_uri": format!("{url}/keys") });
        issuer.serve("/.well-known/openid-configuration", discovery);
        issuer.rotate("first");
        issuer
    }

    fn serve(&self, path: &str, document: Value) {
        self.documents.lock().unwrap().insert(path.to_owned(), document);
    }

    fn rotate(&mut self, id: &str) {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        self.key = EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap();
        self.id = id.to_owned();
        let (x, y) = pair.public_key_raw()[1..].split_at(32);
        let key = json!({"kty": "EC", "crv": "P-256", "kid": id, "use": "sig", "x": encode(x), "y": encode(y)});
        self.serve("/keys", json!({ "keys": [key] }));
    }

    fn token(&self, changes: Value) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let mut claims = json!({
            "iss": self.server.url(), "aud": "kontiki", "sub": "jane", "exp": now + 600, "roles": ["dev"], "jti": "7",
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let header = Header { kid: Some(self.id.clone()), ..Header::new(Algorithm::ES256) };
        jsonwebtoken::encode(&header, &claims, &self.key).unwrap()
    }

    fn authenticator(&self, prefix: &str) -> Value {
        json!({
            "issuer": {"url": self.server.url(), "audiences": ["kontiki"], "certificateAuthority": self.server.authority},
            "claimMappings": {
                "username": {"expression": format!("'{prefix}' + claims.sub")},
                "groups": {"claim": "roles", "prefix": prefix},
            },
            "userValidationRules": [{"expression": "user.username != 'oidc:mallory'", "message": "not her"}],
        })
    }
}

fn configuration(authenticators: &[Value]) -> String {
    json!({
        "kind": "AuthenticationConfiguration", "apiVersion": "apiserver.config.k8s.io/v1", "jwt": authenticators,
        "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]},
    })
    .to_string()
}

/// Asks each replica for the user of a token until all give the expected answer.
fn wait_for(cluster: &Cluster, token: &str, expected: Result<&str, ()>) {
    eventually(|| {
        cluster.urls().iter().try_for_each(|replica| match (whoami(cluster, replica, token), expected) {
            (Ok(name), Ok(expected)) if name == expected => Ok(()),
            (Err(error), Err(())) if error.contains("Unauthorized") || error.contains("must be logged in") => Ok(()),
            (found, _) => Err(format!("{found:?}, expected {expected:?}")),
        })
    });
}

fn whoami(cluster: &Cluster, server: &str, token: &str) -> Result<String, String> {
    let trusted = cluster.dir.path().join("token.kubeconfig");
    let admin = std::fs::read_to_string(&cluster.kubeconfig).unwrap();
    let keep = |line: &&str| !line.trim().starts_with("client-");
    let text: Vec<&str> = admin.lines().filter(keep).collect();
    std::fs::write(&trusted, format!("{}\n    token: {token}\n", text.join("\n"))).unwrap();
    run(cluster, server, &trusted)
}

fn run(cluster: &Cluster, server: &str, kubeconfig: &Path) -> Result<String, String> {
    let mut command = cluster.kubectl_command();
    command.env("KUBECONFIG", kubeconfig).args(["auth", "whoami", "-o=jsonpath={.status.userInfo.username}"]);
    let output = command.args(["--server", server]).output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

/// Runs the manual's commands, which also let the group `oidc:dev` read, and returns the file.
fn create_documented_kubeconfig(cluster: &Cluster, plugin: &Path) -> PathBuf {
    let page = std::fs::read_to_string(repository().join("docs/security/access.md")).unwrap();
    let commands = page.split("\n\n").find(|block| block.contains("--exec-command=PLUGIN")).expect("the commands");
    let commands = commands
        .replace("kubectl ", "\"$KUBECTL\" ")
        .replace("https://192.168.10.100:6443", &cluster.server)
        .replace("/var/lib/kontiki/pki", cluster.pki().to_str().unwrap())
        // Without a controller manager, nothing aggregates these rules into `view`.
        .replace("=view", "=system:aggregate-to-view")
        .replace("PLUGIN", plugin.to_str().unwrap());
    let mut shell = Command::new("sh");
    shell.current_dir(cluster.dir.path()).env("KUBECTL", kubectl_program().get_program());
    shell.env("KUBECONFIG", &cluster.kubeconfig).env("HOME", cluster.dir.path());
    let output = shell.arg("-ec").arg(commands).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    cluster.dir.path().join("sso.conf")
}

/// Those of each replica.
fn metrics(cluster: &Cluster) -> Vec<String> {
    cluster.all().map(|index| cluster.client(index).get("/metrics").ok()).collect()
}

fn review(cluster: &Cluster, token: &str) -> Value {
    let review = json!({"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "spec": {"token": token}});
    let file = cluster.file("review.json", &review.to_string());
    let made = cluster.kubectl(&["create", "--validate=false", "-o=json", "-f", file.to_str().unwrap()]);
    serde_json::from_str::<Value>(&made).unwrap()["status"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_issuers_and_the_webhook_are_accepted_by_every_replica() {
    let mut first = Issuer::start().await;
    let second = Issuer::start().await;
    let hook = Server::start(authenticate).await;
    tokio::task::spawn_blocking(move || {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        // The second issuer can't be reached at first.
        let keys = second.documents.lock().unwrap().remove("/keys").unwrap();
        let file = path("authentication.json");
        std::fs::write(&file, configuration(&[first.authenticator("oidc:"), second.authenticator("other:")])).unwrap();
        std::fs::write(path("hook.crt"), &hook.authority).unwrap();
        let webhook = json!({
            "kind": "Config", "apiVersion": "v1", "current-context": "hook",
            "contexts": [{"name": "hook", "context": {"cluster": "hook", "user": "hook"}}],
            "clusters": [{"name": "hook", "cluster": {
                "server": format!("{}/review", hook.url()), "certificate-authority": "hook.crt",
            }}],
            "users": [{"name": "hook", "user": {"token": "secret"}}],
        });
        std::fs::write(path("hook.kubeconfig"), webhook.to_string()).unwrap();
        let flags = [
            format!("--authentication-config={}", file.display()),
            format!("--authentication-token-webhook-config-file={}", path("hook.kubeconfig").display()),
            "--authentication-token-webhook-version=v1".to_owned(),
        ];
        let mut cluster = Cluster::start(REPLICAS, &flags.each_ref().map(String::as_str));

        wait_for(&cluster, &first.token(json!({})), Ok("oidc:jane"));
        wait_for(&cluster, &first.token(json!({"sub": "mallory"})), Err(()));
        wait_for(&cluster, &first.token(json!({"aud": "another"})), Err(()));
        let found = review(&cluster, &first.token(json!({})));
        assert_eq!((&found["authenticated"], &found["user"]["username"]), (&json!(true), &json!("oidc:jane")));
        assert_eq!(found["user"]["groups"], json!(["oidc:dev", "system:authenticated"]));
        assert_eq!(found["user"]["extra"], json!({"authentication.kubernetes.io/credential-id": ["JTI=7"]}));
        let error = review(&cluster, &first.token(json!({"exp": 1})))["error"].to_string();
        assert!(error.contains("oidc: verify token: oidc: token is expired"), "{error}");
        let error = review(&cluster, &second.token(json!({})))["error"].to_string();
        assert!(error.contains("oidc: authenticator not initialized"), "{error}");

        // kubectl gets the token from a plugin.
        let plugin = path("plugin");
        let credential = json!({
            "kind": "ExecCredential", "apiVersion": "client.authentication.k8s.io/v1",
            "status": {"token": first.token(json!({"sub": "exec"}))},
        });
        std::fs::write(&plugin, format!("#!/bin/sh\ncat <<'EOF'\n{credential}\nEOF\n")).unwrap();
        std::fs::set_permissions(&plugin, std::fs::Permissions::from_mode(0o755)).unwrap();
        let kubeconfig = create_documented_kubeconfig(&cluster, &plugin);
        assert_eq!(run(&cluster, &cluster.server, &kubeconfig).unwrap(), "oidc:exec");
        let listed = cluster.kubectl_command().env("KUBECONFIG", kubeconfig).args(["get", "pods"]).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");

        // A replica starts with the keys of the moment, and asks the webhook once for each token.
        first.rotate("second");
        wait_for(&cluster, &first.token(json!({})), Ok("oidc:jane"));
        cluster.restart(0);
        wait_for(&cluster, &first.token(json!({})), Ok("oidc:jane"));
        let before = hook.requests();
        (0..2).for_each(|_| wait_for(&cluster, "from-the-webhook", Ok("hook")));
        assert_eq!(hook.requests() - before, REPLICAS);
        wait_for(&cluster, "unknown", Err(()));

        // An invalid file changes nothing. A valid one is in force everywhere, once the issuers can be reached.
        std::fs::write(&file, configuration(&[first.authenticator("system:"), json!({})])).unwrap();
        let is_failure = |line: &str| line.starts_with(RELOADS) && line.contains("failure");
        wait_until("a failed reload", || metrics(&cluster).iter().all(|own| own.lines().any(is_failure)));
        second.serve("/keys", keys);
        wait_for(&cluster, &second.token(json!({})), Ok("other:jane"));
        wait_for(&cluster, &first.token(json!({})), Ok("oidc:jane"));
        std::fs::write(&file, configuration(&[first.authenticator("new:")])).unwrap();
        wait_for(&cluster, &first.token(json!({})), Ok("new:jane"));
        wait_for(&cluster, &second.token(json!({})), Err(()));
        crate::support::wait_until("only one issuer has series", || {
            metrics(&cluster).iter().all(|text| {
                let hashes = text.split("jwt_issuer_hash=\"").skip(1).map(|rest| rest.split('"').next());
                std::collections::BTreeSet::from_iter(hashes).len() == 1
            })
        });
        let metrics = metrics(&cluster);
        for metric in [
            RELOADS,
            "apiserver_authentication_config_controller_last_config_info{",
            "apiserver_authentication_jwt_authenticator_latency_seconds_count{",
            "apiserver_authentication_jwt_authenticator_jwks_fetch_last_key_set_info{",
        ] {
            assert!(metrics.iter().all(|own| own.contains(metric)), "{metric}");
        }

        // Only one path is open to anonymous requests.
        assert_eq!(["/livez", "/version"].map(|path| cluster.admin().anonymous().get(path).code), [200, 401]);
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn first_token_is_accepted_after_an_issuer_outage_during_startup() {
    let issuer = Issuer::start().await;
    tokio::task::spawn_blocking(move || {
        let keys = issuer.documents.lock().unwrap().remove("/keys").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("authentication.json");
        std::fs::write(&file, configuration(&[issuer.authenticator("oidc:")])).unwrap();
        let cluster = Cluster::start(1, &[&format!("--authentication-config={}", file.display())]);
        let jane = cluster.client(0).with_token(&issuer.token(json!({})));
        assert_eq!(jane.get("/api").code, 401);

        issuer.serve("/keys", keys);
        assert_eq!(jane.get("/api").code, 200);
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn fetches_of_keys_have_no_metrics_without_their_gate() {
    let issuer = Issuer::start().await;
    tokio::task::spawn_blocking(move || {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("authentication.json");
        std::fs::write(&file, configuration(&[issuer.authenticator("oidc:")])).unwrap();
        let gate = "--feature-gates=StructuredAuthenticationConfigurationJWKSMetrics=false";
        let cluster = Cluster::start(1, &[&format!("--authentication-config={}", file.display()), gate]);
        wait_for(&cluster, &issuer.token(json!({})), Ok("oidc:jane"));
        assert!(!metrics(&cluster)[0].contains("_jwks_fetch_"));
    })
    .await
    .unwrap();
}

/// Answers as a signer that names its current key `KEY_1`, `KEY_2` and so on. It publishes this key only, and
/// excludes the third from discovery.
fn sign(keys: &Mutex<Vec<rcgen::KeyPair>>, method: &str, message: &[u8]) -> Result<Vec<u8>, String> {
    let keys = keys.lock().unwrap();
    let key = keys.last().unwrap();
    let id = format!("KEY_{}", keys.len());
    let mut answer = Vec::new();
    match method {
        "/v1.ExternalJWTSigner/Metadata" => protobuf::write_number(&mut answer, 1, 7200),
        "/v1.ExternalJWTSigner/FetchKeys" => {
            protobuf::write_nested(&mut answer, 1, |published| {
                protobuf::write_bytes(published, 1, id.as_bytes());
                protobuf::write_bytes(published, 2, &key.subject_public_key_info());
                protobuf::write_number(published, 3, (keys.len() == 3).into());
            });
            protobuf::write_number(&mut answer, 3, 600);
        }
        "/v1.ExternalJWTSigner/Sign" => {
            let fields = protobuf::raw_fields(message).map_err(|error| error.to_string())?;
            let [(1, Item::Bytes(claims))] = fields[..] else { return Err("not a SignJWTRequest".into()) };
            let claims = std::str::from_utf8(claims).unwrap();
            let header = encode(json!({"alg": "ES256", "kid": id, "typ": "JWT"}).to_string().as_bytes());
            let private = EncodingKey::from_ec_pem(key.serialize_pem().as_bytes()).unwrap();
            let message = format!("{header}.{claims}");
            let signature = jsonwebtoken::crypto::sign(message.as_bytes(), &private, Algorithm::ES256).unwrap();
            protobuf::write_bytes(&mut answer, 1, header.as_bytes());
            protobuf::write_bytes(&mut answer, 2, signature.as_bytes());
        }
        _ => return Err("unknown method".into()),
    }
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn external_signer_signs_service_account_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("signer.sock");
    let pairs = Arc::new(Mutex::new(vec![rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()]));
    let held = pairs.clone();
    grpc::start(&socket, move |method, message| sign(&held, method, message));
    tokio::task::spawn_blocking(move || {
        let cluster = Cluster::start(1, &[&format!("--service-account-signing-endpoint={}", socket.display())]);
        cluster.kubectl(&["create", "serviceaccount", "robot"]);
        let token = || cluster.kubectl(&["create", "token", "robot", "--duration=100h"]).trim().to_owned();
        let name = "system:serviceaccount:default:robot";
        let first = token();
        assert_eq!(whoami(&cluster, &cluster.server, &first).unwrap(), name);
        let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(&first).unwrap();
        assert_eq!(claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap(), 7200);

        // The signer replaces its key.
        pairs.lock().unwrap().push(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        assert_eq!(whoami(&cluster, &cluster.server, &token()).unwrap(), name);
        let published = cluster.kubectl(&["get", "--raw=/openid/v1/jwks"]);
        assert!(published.contains("KEY_2") && !published.contains("KEY_1"), "{published}");

        pairs.lock().unwrap().push(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let refused =
            cluster.client(0).post("/api/v1/namespaces/default/serviceaccounts/robot/token", &json!({})).text();
        assert!(refused.contains("(kid: KEY_3) is excluded from OIDC discovery"), "{refused}");
    })
    .await
    .unwrap();
}
