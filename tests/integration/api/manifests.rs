//! Policies and webhooks from files, as in `docs/security/admission.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use kontiki_chaos::shim::Shim;
use serde_json::{Value, json};

use crate::support::https::Server;
use crate::support::logged::{Logged, Replica, kontiki};
use crate::support::{Answer, Client, assert_has, wait_until};

const GROUP: &str = "admissionregistration.k8s.io";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const METRICS: &str = "apiserver_manifest_admission_config_controller_";
const VALIDATING: &str = "ValidatingAdmissionPolicy";
const RELEASE: &str = "--emulated-version=1.37";

/// Gives each plugin a directory of its name, and returns the flag.
fn configure(dir: &Path, plugins: &[&str]) -> String {
    let plugin = |name: &&str| {
        fs::create_dir(dir.join(name)).unwrap();
        let kind = format!("{}Configuration", if name.ends_with("Webhook") { "WebhookAdmission" } else { name });
        let own =
            json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": kind, "staticManifestsDir": dir.join(name)});
        json!({"name": name, "configuration": own})
    };
    let plugins: Vec<Value> = plugins.iter().map(plugin).collect();
    let all = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": plugins});
    fs::write(dir.join("admission.json"), all.to_string()).unwrap();
    format!("--admission-control-config-file={}", dir.join("admission.json").display())
}

/// Replaces the file of a plugin in one step.
fn install(dir: &Path, plugin: &str, objects: &[Value]) -> PathBuf {
    let draft = dir.join("draft");
    let file = dir.join(plugin).join("rules.yaml");
    fs::write(&draft, objects.iter().map(|object| format!("---\n{object}\n")).collect::<Vec<_>>().concat()).unwrap();
    fs::rename(draft, &file).unwrap();
    file
}

fn object(kind: &str, name: &str, field: &str, value: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": name}, field: value})
}

/// New config maps, and deletions of bindings.
fn rules() -> Value {
    json!([
        {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]},
        {"apiGroups": [GROUP], "apiVersions": ["*"], "operations": ["DELETE"], "resources": ["validatingadmissionpolicybindings"]},
    ])
}

/// A policy and its binding, which refuse objects of one name.
fn refusing(name: &str, refused: &str) -> [Value; 2] {
    let validations = json!([{"expression": format!("request.name != '{refused}'")}]);
    let spec = json!({"matchConstraints": {"resourceRules": rules()}, "validations": validations});
    let binding = json!({"policyName": name, "validationActions": ["Deny"]});
    [object(VALIDATING, name, "spec", spec), object("ValidatingAdmissionPolicyBinding", name, "spec", binding)]
}

fn try_map(client: &Client, name: &str) -> Answer {
    client.post("/api/v1/namespaces/default/configmaps?dryRun=All", &json!({"metadata": {"name": name}}))
}

/// The lines of a metric of the reloads that have this text.
fn series(client: &Client, name: &str, text: &str) -> Vec<String> {
    let all = client.get("/metrics").ok();
    let name = format!("{METRICS}{name}{{");
    all.lines().filter(|line| line.starts_with(&name) && line.contains(text)).map(str::to_owned).collect()
}

#[test]
fn policy_of_a_file_comes_first_guards_the_api_and_survives_a_bad_change() {
    let dir = tempfile::tempdir().unwrap();
    let flag = configure(dir.path(), &[VALIDATING]);
    let replica = Replica::new(dir.path(), "n1");
    let file = install(dir.path(), VALIDATING, &refusing("z.static.k8s.io", "kept"));
    let mut process = replica.start(&[RELEASE, &flag]);
    let client = replica.client();
    let by_file = "ValidatingAdmissionPolicy 'z.static.k8s.io' with binding 'z.static.k8s.io' denied request";
    assert_has(&try_map(&client, "kept").refusal(), &[by_file]);

    let [policy, binding] = refusing("kept", "kept");
    client.post(POLICIES, &policy).ok();
    client.post(BINDINGS, &binding).ok();
    assert_has(&try_map(&client, "kept").refusal(), &[by_file]);
    assert_has(&client.delete(&format!("{BINDINGS}/kept")).refusal(), &[by_file]);
    assert_eq!(client.delete(&format!("{POLICIES}/z.static.k8s.io")).code, 404);
    let reserved = client.post(POLICIES, &refusing("z.static.k8s.io", "")[0]);
    assert_has(&reserved.refusal(), &["is invalid: metadata.name", "are reserved for static manifest-based"]);

    let before = series(&client, "last_config_info", VALIDATING);
    install(dir.path(), VALIDATING, &refusing("z.static.k8s.io", "'"));
    process.wait_for(&["keeping the previous configuration", "rules.yaml", "spec.validations[0].expression"]);
    let failures = series(&client, "automatic_reloads_total", "status=\"failure\"");
    assert!(matches!(&failures[..], [one] if one.contains(VALIDATING) && one.ends_with(" 1")), "{failures:?}");
    assert_eq!(series(&client, "last_config_info", VALIDATING), before);
    assert_has(&try_map(&client, "kept").refusal(), &[by_file]);

    install(dir.path(), VALIDATING, &refusing("z.static.k8s.io", "later"));
    process.wait_for(&["reloaded the ValidatingAdmissionPolicy configuration"]);
    assert_has(&try_map(&client, "later").refusal(), &[by_file]);
    assert_has(&try_map(&client, "kept").refusal(), &["ValidatingAdmissionPolicy 'kept'"]);
    let after = series(&client, "last_config_info", VALIDATING);
    assert!(before.len() == 1 && after.len() == 1 && after != before, "{before:?} {after:?}");

    // The policy of the API matches this deletion, but doesn't apply to bindings. Its series go, and those of the file stay.
    client.delete(&format!("{BINDINGS}/kept")).ok();
    wait_until("the sweep of metrics", || !client.get("/metrics").ok().contains("policy_binding=\"kept\""));
    assert_has(&client.get("/metrics").ok(), &["policy_binding=\"z.static.k8s.io\""]);

    install(dir.path(), VALIDATING, &refusing("z.static.k8s.io", "later")[..1]);
    process.wait_for(&["an admission manifest has no effect", "rules.yaml", "has no binding"]);
    assert_eq!(try_map(&client, "later").code, 201);
    install(dir.path(), VALIDATING, &[]);
    process.wait_for(&["an admission manifest has no effect", "rules.yaml: the file has no objects"]);

    install(dir.path(), VALIDATING, &refusing("z.static.k8s.io", "later"));
    wait_until("the return of the policy", || !try_map(&client, "later").is_ok());
    fs::remove_file(file).unwrap();
    wait_until("the end of the policy", || try_map(&client, "later").is_ok());
}

#[test]
fn start_needs_valid_manifests_and_the_gate() {
    let dir = tempfile::tempdir().unwrap();
    let flag = configure(dir.path(), &[VALIDATING]);
    let replica = Replica::new(dir.path(), "n1");
    let refused = |name: &str, flags: &[&str], told: &[&str]| {
        let mut process = Replica::new(dir.path(), name).spawn(flags);
        assert_ne!(process.process.wait(), Some(0));
        assert_has(&process.log(), told);
    };
    let gate = "--feature-gates=ManifestBasedAdmissionControlConfig=true";
    install(dir.path(), VALIDATING, &refusing("plain", "no"));
    refused("invalid", &[gate, &flag], &["rules.yaml", "plain", "must have a name ending with"]);
    install(dir.path(), VALIDATING, &refusing("a.static.k8s.io", "no"));
    refused(
        "gateless",
        &[&flag],
        &["staticManifestsDir requires the ManifestBasedAdmissionControlConfig feature gate"],
    );

    // An object of the API that has the name from before the gate stays in force, and can be changed.
    let process = replica.start(&[]);
    let client = replica.client();
    let [policy, binding] = refusing("a.static.k8s.io", "old");
    client.post(POLICIES, &policy).ok();
    client.post(BINDINGS, &binding).ok();
    drop(process);
    let _process = replica.start(&[gate, &flag]);
    let client = replica.client();
    assert_eq!(["no", "old", "yes"].map(|name| try_map(&client, name).code), [422, 422, 201]);
    let stored = format!("{POLICIES}/a.static.k8s.io");
    client.patch(&stored, &json!({"metadata": {"labels": {"a": "b"}}})).ok();
    client.delete(&stored).ok();
    assert_eq!(["no", "old"].map(|name| try_map(&client, name).code), [422, 201]);
}

#[test]
fn rollback_to_a_release_without_the_gate_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let flag = configure(dir.path(), &[VALIDATING]);
    let shim = Shim::build(dir.path()).unwrap();
    let faults = shim.faults("n1").unwrap();
    let replica = Replica::new(dir.path(), "n1");
    let mut process =
        Logged::start(replica.serve_command(&[]).envs(shim.environment(&faults)), dir.path().join("first.log"));
    process.wait_for(&["is ready:"]);
    wait_until("the feature level", || replica.admin(&["upgrade", "1.37", "--dry-run"]).is_ok());
    // On a slow disk, the kill loses whatever the replica records after it has confirmed the upgrade.
    faults.delay_syncs(Duration::from_millis(400)).unwrap();
    replica.admin(&["upgrade", "1.37"]).unwrap();
    drop(process);
    let _process = replica.start(&[RELEASE, &flag]);
    let mut rollback = kontiki();
    let output =
        rollback.args(["upgrade", "--rollback", "--force", "--kubeconfig"]).arg(replica.kubeconfig()).output().unwrap();
    assert!(!output.status.success());
    assert_has(&String::from_utf8_lossy(&output.stdout), &["n1 can't serve 1.36: staticManifestsDir requires"]);
}

/// Adds a label at `/mutate`. Otherwise it refuses objects with the name `kept`.
fn respond(request: &Request<Value>) -> Option<String> {
    let asked = &request.body()["request"];
    let mut response = json!({"uid": asked["uid"], "allowed": true});
    if request.uri().path() != "/mutate" {
        response["allowed"] = (asked["name"] != "kept").into();
    } else if asked["operation"] == "CREATE" {
        let patch = json!([{"op": "add", "path": "/metadata/labels", "value": {"by": "webhook"}}]).to_string();
        response["patch"] = STANDARD.encode(patch).into();
        response["patchType"] = "JSONPatch".into();
    }
    Some(json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response}).to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_and_mutating_policies_come_from_files() {
    let server = Server::start(respond).await;
    let test = move || {
        let dir = tempfile::tempdir().unwrap();
        let plugins = ["MutatingAdmissionWebhook", "ValidatingAdmissionWebhook", "MutatingAdmissionPolicy"];
        let flag = configure(dir.path(), &plugins);
        let replica = Replica::new(dir.path(), "n1");
        let name = "a.static.k8s.io";
        for (plugin, path) in plugins.into_iter().zip(["mutate", "validate"]) {
            let hooks = json!([{
                "name": format!("{path}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
                "clientConfig": {"url": format!("{}/{path}", server.url()), "caBundle": STANDARD.encode(&server.authority)},
                "rules": rules(),
            }]);
            let kind = plugin.replace("AdmissionWebhook", "WebhookConfiguration");
            install(dir.path(), plugin, &[object(&kind, name, "webhooks", hooks)]);
        }
        let spec = json!({
            "reinvocationPolicy": "Never", "matchConstraints": {"resourceRules": [rules()[0]]},
            "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{data: {'by': 'policy'}}"}}],
        });
        let binding = object("MutatingAdmissionPolicyBinding", name, "spec", json!({"policyName": name}));
        install(dir.path(), plugins[2], &[object(plugins[2], name, "spec", spec), binding]);
        let _process = replica.start(&[RELEASE, &flag]);
        let client = replica.client();

        let created = try_map(&client, "new").json();
        assert_eq!([&created["metadata"]["labels"]["by"], &created["data"]["by"]], ["webhook", "policy"]);
        let by_file = "admission webhook \"validate.example.com\" denied the request";
        assert_has(&try_map(&client, "kept").refusal(), &[by_file]);
        client.post(BINDINGS, &refusing("kept", "")[1]).ok();
        assert_has(&client.delete(&format!("{BINDINGS}/kept")).refusal(), &[by_file]);
        assert_eq!(series(&client, "last_config_info", "").len(), plugins.len());

        install(dir.path(), plugins[1], &[]);
        wait_until("the end of the webhook", || try_map(&client, "kept").is_ok());
    };
    tokio::task::spawn_blocking(test).await.unwrap();
}
