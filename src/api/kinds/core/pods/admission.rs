//! Admission plugins for pods: ServiceAccount, AlwaysPullImages, DefaultTolerationSeconds and PodTopologyLabels.
//!
//! The functions don't read the store; callers pass in the objects that they need. An error is the reason for the
//! rejection, which the caller turns into `pods "a" is forbidden: …`.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::defaults::mirror_account;
use super::references::secrets;
use super::security::containers;
use super::update::MIRROR;
use kontiki_values::field::{Errors, Path};
use kontiki_values::object::Fields;

/// The result of a validating plugin. The error is the reason for rejecting the pod.
pub type Verdict = Result<(), String>;

/// How long a pod stays bound to a node that is not ready or unreachable by default, in seconds.
pub const TOLERATION_SECONDS: i64 = 300;
const TAINTS: &[&str] = &["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// Applies DefaultTolerationSeconds when a pod is created or updated.
pub fn add_tolerations(pod: &mut Value) {
    add_tolerations_of(pod, TOLERATION_SECONDS, TOLERATION_SECONDS);
}

/// Applies DefaultTolerationSeconds with custom toleration periods.
pub fn add_tolerations_of(pod: &mut Value, not_ready_seconds: i64, unreachable_seconds: i64) {
    let tolerated = |key: &str, toleration: &Value| {
        let tolerated_key = toleration.text_at(&["key"]);
        let effect = toleration.text_at(&["effect"]);
        (tolerated_key == key || tolerated_key.is_empty()) && matches!(effect, "" | "NoExecute")
    };
    let mut tolerations = pod.list_at(&["spec", "tolerations"]).to_vec();
    let defaults = TAINTS.iter().zip([not_ready_seconds, unreachable_seconds]);
    let missing = defaults.filter(|(key, _)| !tolerations.iter().any(|toleration| tolerated(key, toleration)));
    let missing: Vec<Value> = missing
        .map(|(key, seconds)| {
            json!({
                "key": key,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": seconds,
            })
        })
        .collect();
    if !missing.is_empty() {
        tolerations.extend(missing);
        pod.set(&["spec", "tolerations"], tolerations);
    }
}

const PULL_POLICY: &str = "imagePullPolicy";

/// Applies AlwaysPullImages when a pod is created or updated with new images.
pub fn always_pull(pod: &mut Value) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        pod.items_mut(&["spec", list]).for_each(|container| container.set(&[PULL_POLICY], "Always"));
    }
    for volume in pod.items_mut(&["spec", "volumes"]) {
        if volume.at(&["image"]).is_some() {
            volume.set(&["image", "pullPolicy"], "Always");
        }
    }
}

/// Validation phase of AlwaysPullImages: returns an error for each pull policy other than `Always`.
pub fn other_pull_policies(pod: &Value) -> Errors {
    let mut errors = Errors::default();
    let spec = Path::new("spec");
    let mut check = |path: &Path<'_>, policy: &str| {
        if policy != "Always" {
            errors.not_supported(path, policy, &["Always"]);
        }
    };
    for (list, i, container) in containers(&pod["spec"]) {
        check(&spec.child(list).index(i).child(PULL_POLICY), container.text_at(&[PULL_POLICY]));
    }
    for (i, volume) in pod.list_at(&["spec", "volumes"]).iter().enumerate() {
        if let Some(image) = volume.at(&["image"]) {
            let policy = image.text_at(&["pullPolicy"]);
            check(&spec.child("volumes").index(i).child("image").child("pullPolicy"), policy);
        }
    }
    errors
}

/// Returns true if a container uses an image that no container of the old pod used.
pub fn has_new_images(pod: &Value, old: Option<&Value>) -> bool {
    fn images(pod: &Value) -> impl Iterator<Item = &str> {
        containers(&pod["spec"]).map(|(_, _, container)| container.text_at(&["image"]))
    }
    old.is_none_or(|old| images(pod).any(|image| !images(old).any(|known| known == image)))
}

/// Node labels that are copied to a pod when it is bound to the node or created with `nodeName`.
const TOPOLOGY_LABELS: &[&str] = &["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

/// Applies PodTopologyLabels to a binding, or to a pod that is created with `nodeName`.
pub fn add_topology_labels(object: &mut Value, node: &Value) {
    for label in TOPOLOGY_LABELS {
        if let Some(value) = node.at(&["metadata", "labels", label]).cloned() {
            object.set(&["metadata", "labels", label], value);
        }
    }
}

/// The service account of pods that name none.
pub const DEFAULT_ACCOUNT: &str = "default";
const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Name prefix of the volume that holds a pod's service account token.
pub const TOKEN_VOLUME: &str = "kube-api-access-";
/// Token lifetime in seconds: slightly more than an hour, so that a token renewed hourly doesn't expire first.
const TOKEN_SECONDS: i64 = 3607;
const ENFORCE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

/// Returns true for a mirror pod, which the kubelet creates to represent a static pod.
/// ServiceAccount validates mirror pods, but does not change them.
pub fn is_mirror(pod: &Value) -> bool {
    pod.at(&["metadata", "annotations", MIRROR]).is_some()
}

/// The name of the service account that ServiceAccount looks up for a new pod.
pub fn account_name(pod: &Value) -> &str {
    match pod.text_at(&["spec", "serviceAccountName"]) {
        "" => DEFAULT_ACCOUNT,
        name => name,
    }
}

/// The error message of ServiceAccount if the service account doesn't exist.
pub fn account_missing(namespace: &str, name: &str) -> String {
    format!("error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found")
}

/// Applies ServiceAccount to a new pod that is not a mirror pod. `volume` is the name of the token volume:
/// [`TOKEN_VOLUME`] with a random suffix.
pub fn add_service_account(pod: &mut Value, account: &Value, volume: &str) {
    let name = account_name(pod).to_owned();
    pod.set(&["spec", "serviceAccountName"], name);
    if let Some(spec) = pod.at_mut(&["spec"]) {
        mirror_account(spec);
        let pod_setting = spec.bool_at(&["automountServiceAccountToken"]);
        if pod_setting.or(account.bool_at(&["automountServiceAccountToken"])).unwrap_or(true) {
            mount_token(spec, volume);
        }
        if spec.list_at(&["imagePullSecrets"]).is_empty()
            && let Some(secrets) = account.at(&["imagePullSecrets"])
        {
            spec.set(&["imagePullSecrets"], secrets.clone());
        }
    }
}

/// The name of a volume is a DNS label.
const MAX_VOLUME_NAME_BYTES: usize = 63;

/// Mounts the token volume in each container that has nothing at [`TOKEN_PATH`], and adds the volume if it is missing.
/// A pod's own volume counts as the token volume if its name starts with [`TOKEN_VOLUME`], whatever its type.
fn mount_token(spec: &mut Value, volume: &str) {
    // Validation refuses a longer name, but only after it has been copied into every container.
    let is_name = |name: &str| name.starts_with(TOKEN_VOLUME) && name.len() <= MAX_VOLUME_NAME_BYTES;
    let is_token = |volume: &&Value| is_name(volume.text_at(&["name"]));
    let existing = spec.list_at(&["volumes"]).iter().find(is_token).map(|volume| volume.text_at(&["name"]).to_owned());
    let name = existing.clone().unwrap_or_else(|| volume.to_owned());
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        for container in spec.items_mut(&[list]) {
            let mut mounts = container.list_at(&["volumeMounts"]).to_vec();
            if mounts.iter().all(|mount| mount.text_at(&["mountPath"]) != TOKEN_PATH) {
                mounts.push(json!({ "name": name, "readOnly": true, "mountPath": TOKEN_PATH }));
                container.set(&["volumeMounts"], mounts);
                mounted = true;
            }
        }
    }
    if mounted && existing.is_none() {
        let mut volumes = spec.list_at(&["volumes"]).to_vec();
        volumes.push(token_volume(&name));
        spec.set(&["volumes"], volumes);
    }
}

/// The projected volume with the pod's token, the cluster's CA certificate and the pod's namespace.
fn token_volume(name: &str) -> Value {
    let namespace = json!({"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}});
    let sources = json!([
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [namespace]}},
    ]);
    json!({"name": name, "projected": {"sources": sources, "defaultMode": 0o644}})
}

/// Validation phase of ServiceAccount for a new pod that is not a mirror pod. If the service account enforces mountable
/// secrets, the pod may reference only the secrets that the account lists.
pub fn check_service_account(pod: &Value, account: &Value) -> Verdict {
    let enforced = account.text_at(&["metadata", "annotations", ENFORCE_SECRETS]);
    // These are the spellings of true that Go's `strconv.ParseBool` accepts.
    if !matches!(enforced, "1" | "t" | "T" | "TRUE" | "true" | "True") {
        return Ok(());
    }

    let names = |list: &str| -> HashSet<&str> {
        account.list_at(&[list]).iter().map(|reference| reference.text_at(&["name"])).collect()
    };
    let secrets = names("secrets");
    let pull_secrets = names("imagePullSecrets");
    let name = account.text_at(&["metadata", "name"]);
    let reason = format!("is not allowed because service account {name} does not reference that");
    let require_listed = |what: String, secret: &str| {
        if secrets.contains(&secret) { Ok(()) } else { Err(format!("{what} {reason} secret")) }
    };
    for volume in pod.list_at(&["spec", "volumes"]) {
        if volume.at(&["secret"]).is_some() {
            let secret = volume.text_at(&["secret", "secretName"]);
            require_listed(format!("volume with secret.secretName=\"{secret}\""), secret)?;
        }
    }

    for (list, _, container) in containers(&pod["spec"]) {
        let kind = match list {
            "initContainers" => "init container",
            "ephemeralContainers" => "ephemeral container",
            _ => "container",
        };
        let container_description = format!("{kind} {}", container.text_at(&["name"]));
        for variable in container.list_at(&["env"]) {
            if let Some(reference) = variable.at(&["valueFrom", "secretKeyRef"]) {
                let variable = variable.text_at(&["name"]);
                let secret = reference.text_at(&["name"]);
                let what = format!(
                    "{container_description} with envVar {variable} referencing secret.secretName=\"{secret}\""
                );
                require_listed(what, secret)?;
            }
        }
        for source in container.list_at(&["envFrom"]) {
            if let Some(reference) = source.at(&["secretRef"]) {
                let secret = reference.text_at(&["name"]);
                require_listed(
                    format!("{container_description} with envFrom referencing secret.secretName=\"{secret}\""),
                    secret,
                )?;
            }
        }
    }

    for (i, reference) in pod.list_at(&["spec", "imagePullSecrets"]).iter().enumerate() {
        let secret = reference.text_at(&["name"]);
        if !pull_secrets.contains(&secret) {
            return Err(format!("imagePullSecrets[{i}].name=\"{secret}\" {reason} imagePullSecret"));
        }
    }
    Ok(())
}

/// Rejects mirror pods that reference service accounts, secrets or tokens. The kubelet runs a static pod regardless of
/// the API server, so it can't depend on API objects.
pub fn check_mirror(pod: &Value) -> Verdict {
    let reject = |what: &str| Err(format!("a mirror pod may not {what}"));
    if !pod.text_at(&["spec", "serviceAccountName"]).is_empty() {
        return reject("reference service accounts");
    }
    if !secrets(pod).is_empty() {
        return reject("reference secrets");
    }
    let sources = pod.list_at(&["spec", "volumes"]).iter().flat_map(|volume| volume.list_at(&["projected", "sources"]));
    if sources.into_iter().any(|source| source.at(&["serviceAccountToken"]).is_some()) {
        return reject("use ServiceAccountToken volume projections");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_account_and_token_volume_are_added() {
        let mut pod = json!({"spec": {
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "own", "mountPath": TOKEN_PATH}]}],
            "containers": [{"name": "c"}],
        }});
        add_service_account(&mut pod, &json!({"imagePullSecrets": [{"name": "reg"}]}), "kube-api-access-x");
        let spec = &pod["spec"];
        assert_eq!((&spec["serviceAccount"], &spec["serviceAccountName"]), (&json!("default"), &json!("default")));
        assert_eq!(spec["volumes"][0]["name"], "kube-api-access-x");
        assert_eq!(spec["containers"][0]["volumeMounts"][0]["mountPath"], TOKEN_PATH);
        assert_eq!(spec["initContainers"][0]["volumeMounts"].as_array().map(Vec::len), Some(1));
        assert_eq!(spec["imagePullSecrets"], json!([{"name": "reg"}]));
        let mut pod = json!({"spec": {"containers": [{"name": "c"}]}});
        add_service_account(&mut pod, &json!({"automountServiceAccountToken": false}), "kube-api-access-x");
        assert_eq!(pod["spec"].at(&["volumes"]), None);
    }

    #[test]
    fn always_pull_images_sets_pull_policies() {
        let mut pod = json!({"spec": {
            "containers": [{"name": "c", "image": "a", "imagePullPolicy": "Never"}],
            "volumes": [{"name": "v", "image": {"reference": "r"}}],
        }});
        assert_eq!(other_pull_policies(&pod).count(), 2);
        always_pull(&mut pod);
        assert!(other_pull_policies(&pod).is_empty());
        let mut changed = pod.clone();
        assert!(has_new_images(&pod, None) && !has_new_images(&changed, Some(&pod)));
        changed["spec"]["containers"][0]["image"] = json!("b");
        assert!(has_new_images(&changed, Some(&pod)));
    }

    #[test]
    fn default_tolerations_are_added_if_missing() {
        let mut pod = json!({"spec": {"tolerations": [{"key": TAINTS[0], "operator": "Exists"}]}});
        add_tolerations(&mut pod);
        assert_eq!(pod["spec"]["tolerations"].as_array().map(Vec::len), Some(2));
        let all = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
        let mut pod = all.clone();
        add_tolerations(&mut pod);
        assert_eq!(pod, all);
    }

    #[test]
    fn mountable_secrets_are_enforced() {
        let account = json!({
            "metadata": {"name": "sa", "annotations": {ENFORCE_SECRETS: "true"}},
            "secrets": [{"name": "own"}],
        });
        let pod = |secret: &str| json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": secret}}]}});
        assert_eq!(check_service_account(&pod("own"), &account), Ok(()));
        let why = "volume with secret.secretName=\"other\" is not allowed because service account sa does not \
                   reference that secret";
        assert_eq!(check_service_account(&pod("other"), &account), Err(why.to_owned()));
    }
}
