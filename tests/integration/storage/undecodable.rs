//! Admission rejects a write that depends on an undecodable object, until an administrator deletes the object.

use serde_json::{Value, json};

use super::store::backup_of;
use crate::support::Client;
use crate::support::logged::{kontiki, run};
use crate::support::single::serve;

const RBAC: &str = "rbac.authorization.k8s.io";
const REGISTRATION: &str = "admissionregistration.k8s.io";

/// Groups and resources, in the order in which the test runs into them. Each has a corrupt object named `corrupt`.
const CORRUPT: [(&str, &str); 8] = [
    ("", "limitranges"),
    ("scheduling.k8s.io", "priorityclasses"),
    (REGISTRATION, "mutatingwebhookconfigurations"),
    (REGISTRATION, "validatingadmissionpolicybindings"),
    (REGISTRATION, "validatingwebhookconfigurations"),
    ("", "resourcequotas"),
    ("storage.k8s.io", "storageclasses"),
    ("networking.k8s.io", "ingressclasses"),
];

fn key((group, resource): (&str, &str)) -> String {
    if group.is_empty() { format!("{resource}/default/corrupt") } else { format!("{resource}.{group}/corrupt") }
}

#[track_caller]
fn assert_blocked(client: &Client, path: &str, object: &Value, key: &str) {
    let answer = client.post(path, object);
    assert_eq!((answer.code, answer.text().contains(key)), (500, true), "{key}: {answer}");
}

#[test]
fn undecodable_object_never_lets_admission_allow() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("snapshot");
    let data = dir.path().join("data");
    let mut records = CORRUPT.map(|resource| (key(resource), "{".to_owned())).to_vec();
    // Valid JSON, but not a role.
    let role_key = key((RBAC, "clusterroles"));
    records.push((role_key.clone(), r#"{"rules":[{"verbs":"*"}]}"#.to_owned()));
    backup_of(&dir.path().join("scratch"), &snapshot, &records);
    run(kontiki().args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(&data)).unwrap();
    let tokens = dir.path().join("tokens.csv");
    std::fs::write(&tokens, "scheduler,system:kube-scheduler,1\n").unwrap();
    let (_replica, admin) =
        serve(&data, &["--disable-admission-plugins=ServiceAccount", "--token-auth-file", tokens.to_str().unwrap()]);

    // The control plane keeps its leadership.
    let lease_path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler";
    let lease = json!({"metadata": {"name": "kube-scheduler"}});
    assert_eq!(admin.put(lease_path, &lease).code, 500);
    assert_eq!(admin.with_token("scheduler").put(lease_path, &lease).code, 201);

    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let ingress = json!({"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}});
    for (path, spec, blockers) in [
        ("/api/v1/namespaces/default/pods", pod, &CORRUPT[..6]),
        ("/api/v1/namespaces/default/persistentvolumeclaims", claim, &CORRUPT[6..7]),
        ("/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress, &CORRUPT[7..]),
    ] {
        let object = json!({"metadata": {"name": "new"}, "spec": spec});
        for &(group, resource) in blockers {
            assert_blocked(&admin, path, &object, &key((group, resource)));
            let prefix =
                if group.is_empty() { "/api/v1/namespaces/default".to_owned() } else { format!("/apis/{group}/v1") };
            let deleted = admin
                .delete(&format!("{prefix}/{resource}/corrupt?ignoreStoreReadErrorWithClusterBreakingPotential=true"));
            assert_eq!(deleted.code, 200, "{deleted}");
        }
        assert_eq!(admin.post(path, &object).code, 201);
    }

    let bindings = format!("/apis/{RBAC}/v1/namespaces/default/rolebindings");
    let binding = |role: &str| {
        json!({
            "metadata": {"name": role},
            "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": "bob"}],
        })
    };
    assert_eq!(admin.post(&bindings, &binding("system:aggregate-to-admin")).code, 201);
    assert_blocked(&admin.with_header("impersonate-user", "bob"), &bindings, &binding("corrupt"), &role_key);
}
