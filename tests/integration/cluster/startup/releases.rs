//! The Kubernetes version is a cluster-wide setting. See `docs/operations/upgrade-kubernetes.md`.

use serde_json::{Value, json};

use super::joining::{back_up, restore};
use super::machine::{Machine, command, initial_cluster, machines, run};
use crate::support::{assert_has, wait_until};

const POD: &str = "namespaces/kube-system/pods/kube-apiserver-n1";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicybindings";

#[track_caller]
fn assert_serves(machine: &Machine, minor: &str) {
    let version: Value = serde_json::from_str(&machine.get("/version").unwrap()).unwrap();
    assert_eq!([&version["minor"], &version["emulationMinor"]], [minor, minor]);
    assert_has(&machine.get("/metrics").unwrap(), &[&format!("git_version=\"v1.{minor}.")]);
    let policies = machine.get(POLICIES);
    assert_eq!(policies.is_ok(), minor >= "36", "{policies:?}");
    assert_eq!(machine.status()["kubernetes"]["release"], format!("1.{minor}"));
}

/// The warnings for a read, or its error.
fn read_as(machine: &Machine, agent: &str, resource: &str) -> Result<String, String> {
    let answer = machine.client().with_header("user-agent", agent).get(&format!("/api/v1/{resource}"));
    if answer.is_ok() { Ok(answer.warnings()) } else { Err(answer.refusal()) }
}

/// Reads a watch until it contains `text`, or ends. `meanwhile` runs once the watch has begun.
fn watch(machine: &Machine, path: &str, media: &str, text: &str, meanwhile: impl FnOnce()) -> bool {
    let mut watch = machine.client().with_header("accept", media).watch(&format!("{path}?watch=1&timeoutSeconds=120"));
    assert_has(watch.headers["content-type"].to_str().unwrap(), &[media]);
    meanwhile();
    let mut seen = Vec::new();
    std::iter::from_fn(|| watch.chunk()).any(|chunk| {
        seen.extend_from_slice(&chunk.unwrap());
        String::from_utf8_lossy(&seen).contains(text)
    })
}

#[test]
fn release_stays_through_restarts_joins_and_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2] = machines(dir.path());
    n1.start("--emulated-version 1.34");
    assert_serves(&n1, "34");
    n1.kill();
    assert_has(&n1.refused("--emulated-version 1.36"), &["can't skip a minor version", "specify 1.34"]);
    n1.start("");
    assert_serves(&n1, "34");

    n2.join(&format!("{} --emulated-version kube=1.35", n1.invitation()));
    assert_has(&n2.log(), &["specifies Kubernetes 1.35, but the cluster serves 1.34", "serves Kubernetes v1.34."]);
    assert_has(&n1.admin("status"), &["n2 has --emulated-version or an image of 1.35, which has no effect"]);
    assert_serves(&n2, "34");

    back_up(dir.path(), &n2);
    n1.kill();
    n2.lose_disk();
    restore(dir.path(), &n2);
    n2.start("");
    assert_serves(&n2, "34");
}

#[test]
fn upgrade_and_rollback_list_what_would_break_and_keep_watches() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2] = machines(dir.path());
    n1.start("--emulated-version 1.35");
    n2.join(&n1.invitation());
    assert_has(&n1.admin_fails("upgrade --rollback"), &["no upgrade to roll back"]);
    assert_has(&n1.admin_fails("upgrade 1.37 --force"), &["can't skip a minor version"]);
    let node = json!({"metadata": {"name": "old"}, "status": {"nodeInfo": {"kubeletVersion": "v1.32.4+k3s1"}}});
    n1.post("/api/v1/nodes", &node);
    assert_has(&n1.admin_fails("upgrade 1.36"), &["too old for 1.36", "old (v1.32.4+k3s1)", "--force"]);
    n1.request("DELETE", "/api/v1/nodes/old", &Value::Null).unwrap();
    assert_has(&n1.admin("upgrade 1.36 --dry-run"), &["Nothing was changed"]);
    assert_serves(&n1, "35");
    let document = || n2.get("/openapi/v3/apis/admissionregistration.k8s.io/v1").unwrap();
    assert!(!document().contains("mutatingadmissionpolicies"));

    let maps = "/api/v1/namespaces/default/configmaps";
    assert!(watch(&n2, maps, "application/json", "afterwards", || {
        assert_has(&n1.admin("upgrade 1.36"), &["from Kubernetes 1.35 to 1.36", "n1 serves 1.36", "n2 serves 1.36"]);
        n1.post(maps, &json!({"metadata": {"name": "afterwards"}}));
    }));
    assert_serves(&n2, "36");
    assert!(document().contains("mutatingadmissionpolicies"));
    assert_has(&n2.admin("upgrade 1.36"), &["already serves"]);

    n2.post(POLICIES, &json!({"metadata": {"name": "bound"}, "spec": {"policyName": "b"}}));
    // The other replica learns of the use, too.
    wait_until("the use", || n1.admin_fails("upgrade --rollback --dry-run").contains("which was used by"));
    assert_has(&n1.admin_fails("upgrade --rollback"), &["would have no effect: bound"]);
    assert_has(&n1.admin("upgrade --rollback --force"), &["from Kubernetes 1.36 to 1.35", "n2 serves 1.35"]);
    assert_serves(&n2, "35");

    n1.admin("upgrade 1.36");
    assert_has(&n2.get(POLICIES).unwrap(), &["bound"]);
    assert_has(&n2.admin("upgrade --finalize"), &["no longer roll back to 1.35"]);
    assert_has(&n1.admin_fails("upgrade 1.35 --force"), &["can't roll back from"]);
    // The flag with which the cluster was founded neither stops the replica nor takes the cluster back.
    n1.kill();
    n1.start("--emulated-version 1.35");
    assert_serves(&n1, "36");
}

#[test]
fn rollback_names_lost_fields_and_controllers_and_leaves_objects_usable() {
    const DRIVERS: &str = "/apis/storage.k8s.io/v1/csidrivers";
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("--emulated-version 1.34");
    let verdict: Value = serde_json::from_str(&n1.admin("upgrade 1.35 -o json")).unwrap();
    assert_eq!((&verdict["confirmed"], &verdict["error"]), (&json!(["n1"]), &Value::Null));
    let spec = json!({"tokenRequests": [{"audience": "a"}], "serviceAccountTokenInSecrets": true});
    n1.post(DRIVERS, &json!({"metadata": {"name": "vault"}, "spec": spec}));
    let metadata = json!({"name": "scheduler", "labels": {"component": "kube-scheduler"},
        "annotations": {"kubernetes.io/config.mirror": "a"}});
    let spec = json!({"nodeName": "a", "containers": [{"name": "a", "image": "mirror:5000/kube-scheduler:v1.35.2"}]});
    n1.post("/api/v1/namespaces/kube-system/pods", &json!({"metadata": metadata, "spec": spec}));

    let volumes = json!([{"name": "model", "image": {"reference": "model"}}]);
    let template = json!({"spec": {"containers": [{"name": "a", "image": "a"}], "volumes": volumes}});
    n1.post("/api/v1/namespaces/default/podtemplates", &json!({"metadata": {"name": "mounts"}, "template": template}));

    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    n1.post("/api/v1/namespaces", &json!({"metadata": {"name": "guarded", "labels": labels}}));
    let container = json!({"name": "a", "image": "a", "securityContext": {"procMount": "Unmasked"}});
    let nested = workload("nested", &json!({"hostUsers": false, "containers": [container]}));
    for namespace in ["default", "guarded"] {
        n1.post(&format!("/apis/apps/v1/namespaces/{namespace}/deployments"), &nested);
    }

    let found = n1.admin_fails("upgrade --rollback");
    assert_has(&found, &["(Pod Security: procMount): guarded/nested\n"]);
    assert_has(&found, &["no field spec.serviceAccountTokenInSecrets", "would lose it: vault", "scheduler (v1.35.2)"]);
    assert_has(&found, &["ImageVolume is off in 1.34", "podtemplates use: default/mounts"]);
    assert_has(&n1.admin_fails("upgrade --rollback -o json"), &["\"confirmed\": []", "\"error\": \"the cluster stays"]);
    let vault = format!("{DRIVERS}/vault");
    assert!(watch(&n1, DRIVERS, "application/vnd.kubernetes.protobuf", "afterwards", || {
        n1.admin("upgrade --rollback --force");
        let mut driver: Value = serde_json::from_str(&n1.get(&vault).unwrap()).unwrap();
        driver["metadata"]["labels"] = json!({"written": "afterwards"});
        n1.request("PUT", &vault, &driver).unwrap();
    }));
    let driver: Value = serde_json::from_str(&n1.get(&vault).unwrap()).unwrap();
    assert_eq!(driver["spec"].get("serviceAccountTokenInSecrets"), None);
    assert_eq!(driver["spec"]["tokenRequests"][0]["audience"], "a");
}

fn workload(name: &str, pod: &Value) -> Value {
    let template = json!({"metadata": {"labels": {"a": name}}, "spec": pod});
    json!({"metadata": {"name": name}, "spec": {"selector": {"matchLabels": {"a": name}}, "template": template}})
}

/// Binds a user to a role of the same name.
fn grant(machine: &Machine, user: &str, group: &str, resource: &str, verbs: &[&str]) {
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrole";
    let metadata = json!({"name": user});
    let rule = json!({"apiGroups": [group], "resources": [resource], "verbs": verbs});
    machine.post(&format!("{path}s"), &json!({"metadata": metadata, "rules": [rule]}));
    let role = json!({"kind": "ClusterRole", "name": user});
    let subject = json!({"kind": "User", "name": user});
    machine.post(&format!("{path}bindings"), &json!({"metadata": metadata, "roleRef": role, "subjects": [subject]}));
}

/// The risks and the warnings of a switch, which is then forced.
fn forced(machine: &Machine, step: &str) -> [String; 2] {
    let verdict: Value = serde_json::from_str(&machine.admin(&format!("upgrade {step} --force -o json"))).unwrap();
    ["risks", "warnings"].map(|list| verdict[list].to_string())
}

#[test]
fn writes_and_permissions_that_the_other_release_refuses_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("--emulated-version 1.34");
    let path = |api: &str, resource: &str| format!("/{api}/namespaces/default/{resource}");
    let plain = json!({"name": "a", "image": "a"});
    grant(&n1, "debugger", "", "pods/exec", &["get"]);
    grant(&n1, "sound", "", "pods/exec", &["get", "create"]);
    grant(&n1, "reader", "*", "*", &["get"]);
    let [risks, warnings] = forced(&n1, "1.35");
    assert_has(
        &risks,
        &["pods/exec needs the verb create, which these subjects lack: debugger (role debugger, binding debugger)\"]"],
    );
    assert_has(&warnings, &["reader (role reader"]);

    let padded = json!({"containers": [plain], "hostAliases": [{"ip": "192.0.2.010", "hostnames": ["a"]}]});
    let apps = ["deployments", "replicasets", "statefulsets", "daemonsets"];
    apps.iter().for_each(|kind| drop(n1.post(&path("apis/apps/v1", kind), &workload("padded", &padded))));
    let mut template = workload("padded", &padded)["spec"]["template"].take();
    let post = |api, resource, field: &str, value: Value| {
        n1.post(&path(api, resource), &json!({"metadata": {"name": "padded"}, field: value}));
    };
    post("api/v1", "podtemplates", "template", template.clone());
    post("api/v1", "replicationcontrollers", "spec", json!({"template": template}));
    post("api/v1", "services", "spec", json!({"ports": [{"port": 1}], "externalIPs": ["192.0.2.010"]}));
    template["spec"]["restartPolicy"] = "Never".into();
    post("apis/batch/v1", "jobs", "spec", json!({"template": template}));
    post(
        "apis/batch/v1",
        "cronjobs",
        "spec",
        json!({"schedule": "@daily", "jobTemplate": {"spec": {"template": template}}}),
    );
    let mut history = workload("history", &padded);
    history["spec"]["replicas"] = 0.into();
    history["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "a", "uid": "a", "controller": true}]);
    n1.post(&path("apis/apps/v1", "replicasets"), &history);
    n1.post(&path("apis/apps/v1", "deployments"), &workload("sound", &json!({"containers": [plain]})));
    grant(&n1, "driver", "resource.k8s.io", "resourceclaims/status", &["patch"]);
    let [risks, warnings] = forced(&n1, "1.36");
    for kind in apps.into_iter().chain(["podtemplates", "replicationcontrollers", "jobs", "cronjobs"]) {
        assert_has(&risks, &[&format!("reject the pods of these {kind}")]);
    }
    assert_has(&risks, &["every update of these deployments.apps", "spec.hostAliases[].ip", "driver (role driver"]);
    assert_has(&warnings, &["these services if they were recreated", "default/history"]);
    assert!(["sound", "history", "system:"].iter().all(|name| !risks.contains(name)), "{risks}");

    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}});
    let restarts = json!({"name": "a", "image": "a", "restartPolicy": "Never", "restartPolicyRules": [rule]});
    n1.post(&path("apis/apps/v1", "deployments"), &workload("restarts", &json!({"containers": [restarts]})));
    grant(&n1, "proxy", "authentication.k8s.io", "users", &["impersonate:user-info"]);
    let [risks, warnings] = forced(&n1, "--rollback");
    assert_has(&risks, &["1.35 would reject the pods", "default/restarts", "proxy (role proxy"]);
    assert_has(&warnings, &["off in 1.35: ", "MutablePodResourcesForSuspendedJobs"]);
    assert!(!risks.contains("padded"), "{risks}");
}

#[test]
fn upgrade_warns_of_manifests_in_removed_versions_and_of_unknown_controllers() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("--runtime-config api/beta=true");
    let class = json!({"metadata": {"name": "fast"}, "driverName": "a", "parameters": {"a": "b"}});
    n1.post("/apis/storage.k8s.io/v1beta1/volumeattributesclasses?fieldManager=helm", &class);
    n1.post(
        "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases",
        &json!({"metadata": {"name": "kube-scheduler"}}),
    );
    let rule = |group, version, resource| json!({"operations": ["CREATE"], "apiGroups": [group], "apiVersions": [version], "resources": [resource]});
    let rules = [
        rule("storage.k8s.io", "v1beta1", "volumeattributesclasses"),
        rule("authentication.k8s.io", "v1", "tokenreviews"),
    ];
    let webhook = json!({"name": "a.example.com", "rules": rules, "clientConfig": {"url": "https://a.invalid"},
        "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    let owner = json!({"apiVersion": "networking.k8s.io/v1beta1", "kind": "IPAddress", "name": "a", "uid": "a"});
    n1.post(
        "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
        &json!({"metadata": {"name": "guard", "ownerReferences": [owner]}, "webhooks": [webhook]}),
    );
    wait_until("the level", || n1.status()["featureLevel"] == kontiki_raft::LEVEL);
    let found = n1.admin("upgrade 1.37 --dry-run --force");
    assert_has(
        &found,
        &["classes.storage.k8s.io would no longer", "tokenreviews.authentication.k8s.io would no longer"],
    );
    assert_has(&found, &["v1beta1 IPAddress, the owner of these"]);
    assert_has(&found, &["storage.k8s.io/v1beta1, in which helm has written", "they must be 1.36 or 1.37"]);
}

#[test]
fn member_that_missed_the_upgrade_has_not_confirmed_the_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2, mut n3] = machines(dir.path());
    let members = initial_cluster(&[&n1, &n2, &n3]);
    let flags = format!("{members} --emulated-version 1.34");
    n1.spawn(&flags);
    n2.spawn(&flags);
    n3.start(&flags);
    n1.wait_for("is ready");
    n2.wait_for("is ready");
    n1.admin("upgrade 1.34");
    assert!(n3.stop().success());
    assert_has(&n1.admin_fails("upgrade 1.35"), &["n3 doesn't answer"]);
    assert_has(&n1.admin("upgrade 1.35 --force"), &["n2 serves 1.35", "n3 doesn't answer. It switches"]);
    assert_has(&n1.admin("upgrade --rollback --force"), &["n2 serves 1.34", "n3 doesn't answer. It switches"]);
}

fn assert_only_administrators_see_reasons(machine: &Machine, reason: &str) {
    for (user, bindings, sees_reason) in [
        ("kubernetes-admin", "clusterrolebindings", true),
        ("developer", "namespaces/kube-system/rolebindings", false),
        ("system:anonymous", "namespaces/kube-system/rolebindings", false),
    ] {
        let role = json!({"kind": "ClusterRole", "name": "cluster-admin"});
        let binding = json!({"roleRef": role, "subjects": [{"kind": "User", "name": user}]});
        machine.client().create(&format!("/apis/rbac.authorization.k8s.io/v1/{bindings}"), user, binding);

        let kubeadm =
            machine.client().with_header("impersonate-user", user).with_header("user-agent", "kubeadm/v1.35.0");
        let response = kubeadm.get(&format!("/api/v1/{POD}"));
        assert_eq!(response.code, 409, "{user}");
        assert_eq!(response.text().contains(reason), sees_reason, "{user}");
        let warnings = kubeadm.get("/api/v1/namespaces/kube-system/pods").warnings();
        assert_eq!(warnings.contains(reason), sees_reason, "{user}");
    }
}

#[test]
fn new_image_moves_the_cluster_when_nothing_would_break() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.image = "v1.34.3";
    n1.start("");
    assert_serves(&n1, "34");
    n1.post(
        "/api/v1/nodes",
        &json!({"metadata": {"name": "old"}, "status": {"nodeInfo": {"kubeletVersion": "v1.31.0"}}}),
    );
    n1.kill();
    n1.image = "v1.35.0";
    n1.start("");
    assert_has(&read_as(&n1, "kubeadm/v1.35.0", "nodes").unwrap(), &["stays at 1.34: the kubelets"]);
    assert_has(&read_as(&n1, "kubeadm/v1.35.0", POD).unwrap_err(), &["stays at 1.34: the kubelets"]);
    assert_has(&read_as(&n1, "kubectl/v1.35.0", POD).unwrap_err(), &["not found"]);
    assert_only_administrators_see_reasons(&n1, "the kubelets");
    n1.request("DELETE", "/api/v1/nodes/old", &Value::Null).unwrap();
    wait_until("the upgrade", || n1.get("/version").is_ok_and(|version| version.contains("v1.35.")));
}

#[test]
fn changed_flags_move_the_cluster_up_with_the_first_replica_and_back_with_the_last() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2] = machines(dir.path());
    let restart = |machine: &mut Machine, release: &str| {
        machine.kill();
        machine.start(&format!("--emulated-version {release}"));
    };
    n1.start("--emulated-version 1.34");
    n2.join(&format!("{} --emulated-version 1.34", n1.invitation()));
    restart(&mut n1, "1.35");
    wait_until("the upgrade", || n2.get("/version").is_ok_and(|version| version.contains("v1.35.")));
    restart(&mut n2, "1.35");
    restart(&mut n1, "1.34");
    wait_until("the warning", || n1.admin("status").contains("stays at 1.35: n2 still asks for 1.35"));
    assert_has(&n1.get("/metrics").unwrap(), &["kontiki_release_waiting_members 1"]);
    assert_has(&read_as(&n1, "kubeadm/v1.35.0", POD).unwrap_err(), &["not found"]);
    restart(&mut n2, "1.34");
    wait_until("the way back", || n1.get("/version").is_ok_and(|version| version.contains("v1.34.")));
    assert_has(&n1.get("/metrics").unwrap(), &["kontiki_release_waiting_members 0"]);
}

#[test]
fn held_feature_level_stays_and_prevents_an_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("--max-feature-level 4");
    assert_serves(&n1, "36");
    wait_until("the level", || n1.admin("status").contains("Feature level 4: held by --max-feature-level of n1"));
    assert_has(&n1.admin_fails("upgrade 1.37 --force"), &["start n1 without --max-feature-level"]);
    n1.kill();
    n1.start("");
    wait_until("the level", || n1.status()["featureLevel"] == kontiki_raft::LEVEL);
    assert_has(&n1.admin("upgrade 1.37"), &["1.37 is a preview", "n1 serves 1.37"]);
    // The default of a new switch is no loss.
    n1.post("/apis/storage.k8s.io/v1/csidrivers", &json!({"metadata": {"name": "a"}, "spec": {}}));
    let mut set = workload("a", &json!({"containers": [{"name": "a", "image": "a"}]}));
    set["spec"]["updateStrategy"] = json!({"type": "RollingUpdate", "rollingUpdate": {}});
    n1.post("/apis/apps/v1/namespaces/default/statefulsets", &set);
    n1.admin("upgrade --rollback");
    assert!(n1.stop().success());
    let current = format!("is at feature level {}", kontiki_raft::LEVEL);
    assert_has(&n1.refused("--max-feature-level 4"), &["--max-feature-level", &current]);
}

#[test]
fn late_founder_with_another_release_serves_that_of_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2, mut n3] = machines(dir.path());
    run(dir.path(), "pki init --pki-dir pki");
    let members = initial_cluster(&[&n1, &n2, &n3]);
    n1.spawn(&format!("{members} --emulated-version 1.37"));
    n2.start(&format!("{members} --emulated-version 1.37"));
    assert_has(&n2.log(), &["Kubernetes 1.37 is a preview"]);
    assert_eq!(n2.status()["featureLevel"], 5, "an earlier Kontiki must not start as n3");
    n3.start(&format!("{members} --emulated-version 1.35"));
    assert_has(&n3.log(), &["the cluster serves 1.37"]);
    assert_serves(&n3, "37");
}

#[test]
fn releases_that_are_not_served_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (value, told) in [
        ("1.33", "1.34 to 1.37, and not 1.33"),
        ("1.38", "1.34 to 1.37, and not 1.38"),
        ("latest", "is not a Kubernetes version"),
        ("other=1.36", "is not a Kubernetes version"),
        ("1.34,kube=1.35", "more than one version"),
    ] {
        let output = command(dir.path(), &format!("serve --data-dir d --emulated-version {value}")).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{value}");
        assert_has(&String::from_utf8_lossy(&output.stderr), &["--emulated-version", told]);
    }
    assert!(!dir.path().join("d").exists());
}
