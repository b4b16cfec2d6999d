//! PodTolerationRestriction and ExtendedResourceToleration, and the rules for merging tolerations.

use std::collections::BTreeSet;

use kontiki_api::codec::decode;
use kontiki_api::error::Result;
use kontiki_api::field::{Errors, Path};
use kontiki_api::kinds::core::pod_parts;
use kontiki_api::kinds::core::pods::resources::qos_class_with;
use kontiki_api::kinds::decode_annotated_field;
use kontiki_api::kinds::quantity::is_extended;
use kontiki_api::object::Fields;
use kontiki_api::schema::builtin;
use kontiki_base::config::ConfigError;
use kontiki_base::config::file::Kind;
use serde::Deserialize;
use serde_json::{Value, json};

use super::placement::{internal_error, namespace_annotation, writes_pod};
use crate::configuration::Configuration;
use crate::{Admission, Operation, Plugin, admitted};

/// PodTolerationRestriction: adds the namespace's default tolerations to pods, and restricts which ones they may have.
pub(super) const RESTRICTION: Plugin =
    Plugin { handles: writes_pod, mutate: add_tolerations, validate: check_tolerations };

const NAME: &str = "PodTolerationRestriction";
const TOLERATIONS: [&str; 2] = ["spec", "tolerations"];

/// Default and allowed tolerations for namespaces that don't define their own.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tolerations {
    default: Vec<Value>,
    whitelist: Vec<Value>,
}

impl Tolerations {
    pub fn read(configuration: &Configuration) -> std::result::Result<Tolerations, ConfigError> {
        let kind: Kind = (&["podtolerationrestriction.admission.k8s.io/v1alpha1"], "Configuration");
        let found: Tolerations = configuration.decode(NAME, kind)?.unwrap_or_default();
        let error = |problem: String| configuration.error(NAME, problem);
        Ok(Tolerations {
            default: configured_tolerations("default", &found.default).map_err(error)?,
            whitelist: configured_tolerations("whitelist", &found.whitelist).map_err(error)?,
        })
    }
}

/// Decodes and validates a list in the configuration file. Unlike in annotations, the case of field names matters.
fn configured_tolerations(list: &str, items: &[Value]) -> std::result::Result<Vec<Value>, String> {
    let node = builtin().type_named("core/v1", "Toleration").ok_or("no schema for Toleration")?;
    let mut tolerations = Vec::new();
    for (i, item) in items.iter().enumerate() {
        let decoded = decode(node, item.to_string().as_bytes()).map_err(|error| format!("{list}[{i}]: {error}"))?;
        for finding in decoded.findings {
            tracing::warn!("{NAME}: {list}[{i}]: {finding} has no effect");
        }
        tolerations.push(decoded.value);
    }

    let mut errors = Errors::default();
    pod_parts::tolerations(&mut errors, &Path::new(list), &tolerations);
    if errors.is_empty() { Ok(tolerations) } else { Err(errors.to_string()) }
}

/// Decodes the tolerations in an annotation of the namespace.
fn annotated_tolerations(admission: &Admission<'_>, name: &str) -> Result<Option<Vec<Value>>> {
    let text = namespace_annotation(admission, &format!("scheduler.alpha.kubernetes.io/{name}"))?;
    text.map(|text| decode_annotated_field(&text, ("PodSpec", "tolerations")).map_err(internal_error)).transpose()
}

fn add_tolerations(admission: &mut Admission<'_>, pod: &mut Value) -> Result<()> {
    let mut added = match admission.operation {
        Operation::Create => annotated_tolerations(admission, "defaultTolerations")?
            .unwrap_or_else(|| admission.plugins().tolerations.default.clone()),
        _ => Vec::new(),
    };
    let qos_class = match pod.text_at(&["status", "qosClass"]) {
        "" => qos_class_with(&pod["spec"], admission.request.services.gates),
        class => class,
    };
    if qos_class != "BestEffort" {
        let key = "node.kubernetes.io/memory-pressure";
        added.push(json!({"key": key, "operator": "Exists", "effect": "NoSchedule"}));
    }
    if !added.is_empty() {
        let all = [pod.list_at(&TOLERATIONS), &added].concat();
        pod.set(&TOLERATIONS, merged(&all));
    }
    check_tolerations(admission, pod)
}

fn check_tolerations(admission: &mut Admission<'_>, pod: &Value) -> Result<()> {
    if pod.list_at(&TOLERATIONS).is_empty() {
        return Ok(());
    }
    let namespace_whitelist = annotated_tolerations(admission, "tolerationsWhitelist")?;
    let (allowed, source) = match &namespace_whitelist {
        Some(allowed) => (allowed, "namespace"),
        None => (&admission.plugins().tolerations.whitelist, "cluster"),
    };
    let is_allowed = |toleration: &Value| allowed.iter().any(|allowed| covers(allowed, toleration));
    if allowed.is_empty() || pod.list_at(&TOLERATIONS).iter().all(is_allowed) {
        return Ok(());
    }
    Err(internal_error(format!(
        "pod tolerations (possibly merged with namespace default tolerations) conflict with its {source} whitelist"
    )))
}

/// Nodes with devices are tainted with the names of their extended resources, so that only pods that request these
/// devices run there. This plugin adds the tolerations.
pub(super) const EXTENDED_RESOURCES: Plugin = Plugin {
    handles: writes_pod,
    mutate: |_, pod| {
        tolerate_devices(pod);
        Ok(())
    },
    validate: admitted,
};

fn tolerate_devices(pod: &mut Value) {
    let containers = ["containers", "initContainers"].iter().flat_map(|list| pod.list_at(&["spec", list]));
    let requests = containers.filter_map(|container| container.map_at(&["resources", "requests"])).flatten();
    let devices: BTreeSet<String> = requests.map(|(name, _)| name.clone()).filter(|name| is_extended(name)).collect();
    let mut missing = devices.clone();
    for toleration in pod.items_mut(&TOLERATIONS) {
        let key = toleration.text_at(&["key"]);
        let terms = ["operator", "value", "effect"].map(|field| toleration.text_at(&[field]));
        if terms == ["Exists", "", "NoSchedule"] && devices.contains(key) {
            missing.remove(key);
            toleration.take_at(&["tolerationSeconds"]);
        }
    }
    if !missing.is_empty() {
        let added = missing.into_iter().map(|key| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"}));
        let all: Vec<Value> = pod.list_at(&TOLERATIONS).iter().cloned().chain(added).collect();
        pod.set(&TOLERATIONS, all);
    }
}

/// The longest list of tolerations that is merged. Merging takes quadratic time, and a request can hold 100,000.
const MAX_MERGED_TOLERATIONS: usize = 1000;

/// Removes tolerations that are covered by others. Of equal tolerations, the first is kept. A longer list than
/// [`MAX_MERGED_TOLERATIONS`] stays as it is, which tolerates the same taints.
pub(super) fn merged(all: &[Value]) -> Vec<Value> {
    if all.len() > MAX_MERGED_TOLERATIONS {
        return all.to_vec();
    }
    let mut kept: Vec<Value> = Vec::with_capacity(all.len());
    for (i, toleration) in all.iter().enumerate() {
        let covered_by_earlier = kept.iter().any(|other| covers(other, toleration));
        let covered_by_later = all[i + 1..].iter().any(|other| other != toleration && covers(other, toleration));
        if !covered_by_earlier && !covered_by_later {
            kept.push(toleration.clone());
        }
    }
    kept
}

/// Whether the toleration `broad` tolerates every taint that `narrow` does, for at least as long.
fn covers(broad: &Value, narrow: &Value) -> bool {
    let same = |field: &str| narrow.text_at(&[field]) == broad.text_at(&[field]);
    let seconds = |value: &Value| value.int_at(&["tolerationSeconds"]);
    if broad == narrow {
        return true;
    }
    let exists = broad.text_at(&["operator"]) == "Exists";
    let any_key = broad.text_at(&["key"]).is_empty() && exists;
    if !same("key") && !any_key {
        return false;
    }
    let effect = broad.text_at(&["effect"]);
    if !same("effect") && !effect.is_empty() {
        return false;
    }
    if effect == "NoExecute"
        && let Some(max_seconds) = seconds(broad)
        && seconds(narrow).is_none_or(|seconds| seconds > max_seconds)
    {
        return false;
    }
    match broad.text_at(&["operator"]) {
        // Upstream reads a missing operator as `Equal` only in the broader toleration.
        "" | "Equal" => narrow.text_at(&["operator"]) == "Equal" && same("value"),
        _ => exists,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_tolerate_the_taints_of_their_devices() {
        let requests = json!({"cpu": "1", "example.com/gpu": "1"});
        let mut pod = json!({"spec": {"containers": [{"resources": {"requests": requests}}]}});
        let expected = json!([{"key": "example.com/gpu", "operator": "Exists", "effect": "NoSchedule"}]);
        for _ in 0..2 {
            tolerate_devices(&mut pod);
            assert_eq!(pod["spec"]["tolerations"], expected);
        }
    }

    #[test]
    fn covered_tolerations_are_merged() {
        let all = [
            json!({"key": "a", "operator": "Equal", "value": "x", "effect": "NoExecute", "tolerationSeconds": 5}),
            json!({"key": "b", "operator": "Exists"}),
            json!({"key": "b", "operator": "Exists", "effect": "NoSchedule"}),
            json!({"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 4}),
        ];
        assert_eq!(merged(&all), [all[0].clone(), all[1].clone(), all[3].clone()]);
        let any = json!({"operator": "Exists"});
        assert_eq!(merged(&[all[0].clone(), any.clone()]), [any]);
    }

    #[test]
    fn endless_tolerations_are_not_compared() {
        let many = vec![json!({"key": "a", "operator": "Exists"}); MAX_MERGED_TOLERATIONS + 1];
        assert_eq!(merged(&many[1..]).len(), 1);
        assert_eq!(merged(&many).len(), many.len());
    }
}
