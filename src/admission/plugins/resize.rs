//! NodeDeclaredFeatureValidator and PodResizeValidator: reject changes to a running pod that its node doesn't support,
//! instead of leaving this to the kubelet.

use kontiki_api::error::Result;
use kontiki_api::features::Gate;
use kontiki_api::field::go_quote;
use kontiki_api::kinds::core::pods::resources::{amounts, is_sidecar};
use kontiki_api::object::Fields;
use kontiki_api::quantity::{Format, Quantity};
use kontiki_api::release::Release;
use kontiki_store::decode_stored;
use serde_json::Value;

use super::limits::pod_amounts;
use crate::{Admission, Operation, Plugin, unchanged};

pub(super) const DECLARED_FEATURES: Plugin = Plugin {
    handles: |admission| admission.is_on(Gate::NodeDeclaredFeatures) && changes_pod(admission, &["", "resize"]),
    mutate: unchanged,
    validate: check_features,
};

pub(super) const CAPACITY: Plugin = Plugin {
    handles: |admission| admission.release() >= Release::V1_36 && changes_pod(admission, &["resize"]),
    mutate: unchanged,
    validate: check_capacity,
};

fn changes_pod(admission: &Admission<'_>, subresources: &[&str]) -> bool {
    let subresource = admission.request.info.subresource.as_str();
    admission.operation == Operation::Update && admission.table() == "pods" && subresources.contains(&subresource)
}

/// The node of a pod whose spec changes, or `None` if the pod has no node or its spec is unchanged.
fn node(admission: &Admission<'_>, pod: &Value) -> Result<Option<Value>> {
    let name = pod.text_at(&["spec", "nodeName"]);
    let generation = |pod: &Value| pod.int_at(&["metadata", "generation"]);
    if name.is_empty() || admission.old.is_none_or(|old| generation(old) == generation(pod)) {
        return Ok(None);
    }
    match admission.view.get(&format!("nodes/{name}")) {
        Some(record) => decode_stored(record).map(Some),
        None => Err(admission.forbidden(pod, format!("node {} not found", go_quote(name)))),
    }
}

/// The features that a node must declare for this change to one of its pods.
fn needed_features(pod: &Value, old: &Value) -> Vec<&'static str> {
    let resources = |owner: &Value| ["requests", "limits"].map(|list| amounts(owner, list));
    let containers = pod.list_at(&["spec", "initContainers"]);
    let old_containers = old.list_at(&["spec", "initContainers"]);
    let mut non_sidecars = old_containers.iter().zip(containers).filter(|(old, _)| !is_sidecar(old));
    let mut features = Vec::new();
    if non_sidecars.any(|(old, new)| resources(old) != resources(new)) {
        features.push("InPlacePodVerticalScalingInitContainers");
    }
    if resources(&old["spec"]) != resources(&pod["spec"]) {
        features.push("InPlacePodLevelResourcesVerticalScaling");
    }
    features.sort_unstable();
    features
}

fn check_features(admission: &mut Admission<'_>, pod: &Value) -> Result<()> {
    let needed = admission.old.map(|old| needed_features(pod, old)).unwrap_or_default();
    if needed.is_empty() {
        return Ok(());
    }
    let Some(node) = node(admission, pod)? else { return Ok(()) };
    let declared = node.list_at(&["status", "declaredFeatures"]);
    let missing: Vec<&str> =
        needed.into_iter().filter(|feature| !declared.iter().any(|name| name == feature)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let name = go_quote(node.text_at(&["metadata", "name"]));
    let why = format!("pod update requires features {} which are not available on node {name}", missing.join(", "));
    Err(admission.forbidden(pod, why))
}

/// Rejects a resize if the node doesn't run Linux, or could never fit the pod.
fn check_capacity(admission: &mut Admission<'_>, pod: &Value) -> Result<()> {
    let Some(node) = node(admission, pod)? else { return Ok(()) };
    // Like upstream's, the cause has only a reason, and no message or field.
    let reject =
        |why: String, reason: &str| -> Result<()> { Err(admission.forbidden(pod, why).with_cause(reason, "", "")) };
    let os = node.at(&["metadata", "labels", "kubernetes.io/os"]).and_then(Value::as_str).unwrap_or("linux");
    if os != "linux" {
        let name = go_quote(node.text_at(&["metadata", "name"]));
        let why = format!("pod resize is only supported on linux nodes, node {name} is {}", go_quote(os));
        return reject(why, "UnsupportedPlatform");
    }
    let excess = excess(pod, &node);
    if excess.is_empty() {
        Ok(())
    } else {
        let why = format!("node didn't have enough allocatable resources: {}", excess.join("; "));
        reject(why, "NodeCapacity")
    }
}

/// Lists the resources of which the pod alone requests more than the node can allocate to all pods.
fn excess(pod: &Value, node: &Value) -> Vec<String> {
    let requests = pod_amounts(&pod["spec"], "requests");
    let zero = Quantity::new(0, Format::DecimalSi);
    let amount = |object: &Value, path: [&str; 3]| {
        object.at(&path).and_then(Value::as_str).and_then(|text| Quantity::parse(text).ok()).unwrap_or(zero)
    };
    let exceeded = ["cpu", "memory"].into_iter().filter_map(|name| {
        let measure = |amount: Quantity| if name == "cpu" { amount.milli_value() } else { amount.value() };
        let requested = requests.get(name).copied().unwrap_or(zero) + amount(pod, ["spec", "overhead", name]);
        let allocatable = amount(node, ["status", "allocatable", name]);
        let message = || format!("{name}, requested: {}, allocatable: {}", measure(requested), measure(allocatable));
        (requested > allocatable).then(message)
    });
    exceeded.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_cannot_exceed_node_capacity() {
        let pod = json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "3", "memory": "1Gi"}}}]}});
        let node = |cpu: &str| json!({"status": {"allocatable": {"cpu": cpu, "memory": "2Gi"}}});
        assert_eq!(excess(&pod, &node("4")), Vec::<String>::new());
        assert_eq!(excess(&pod, &node("2")), ["cpu, requested: 3000, allocatable: 2000"]);
    }

    #[test]
    fn resize_requires_declared_node_features() {
        let pod = |cpu: &str, policy: &str| {
            let init = json!({"restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}});
            json!({"spec": {"initContainers": [init]}})
        };
        assert_eq!(needed_features(&pod("1", "x"), &pod("1", "x")), [""; 0]);
        assert_eq!(needed_features(&pod("2", "x"), &pod("1", "x")), ["InPlacePodVerticalScalingInitContainers"]);
        assert_eq!(needed_features(&pod("2", "Always"), &pod("1", "Always")), [""; 0]);
        let whole = json!({"spec": {"resources": {"requests": {"cpu": "1"}}}});
        assert_eq!(needed_features(&whole, &json!({"spec": {}})), ["InPlacePodLevelResourcesVerticalScaling"]);
    }
}
