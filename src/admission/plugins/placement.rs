//! Plugins that control on which nodes pods can run: PodNodeSelector and LimitPodHardAntiAffinityTopology.

use std::collections::BTreeMap;

use kontiki_api::error::{ApiError, Result};
use kontiki_api::kinds::names;
use kontiki_api::object::Fields;
use kontiki_base::config::ConfigError;
use kontiki_base::config::fields::decode;
use kontiki_store::decode_stored;
use serde_json::Value;

use crate::configuration::{Configuration, LenientFields};
use crate::{Admission, Operation, Plugin, unchanged};

pub(super) fn writes_pod(admission: &Admission<'_>) -> bool {
    admission.operation != Operation::Delete && admission.is_main_resource("pods")
}

/// The value of an annotation of the namespace, or `None` if it isn't set.
pub(super) fn namespace_annotation(admission: &Admission<'_>, name: &str) -> Result<Option<String>> {
    let namespace = admission.namespace()?.map(|record| decode_stored(&record.open())).transpose()?.unwrap_or_default();
    Ok(namespace.at(&["metadata", "annotations", name]).and_then(Value::as_str).map(str::to_owned))
}

fn forbidden(pod: &Value, why: &str) -> ApiError {
    ApiError::forbidden("", "pods", pod.text_at(&["metadata", "name"]), why)
}

/// Creates an error without a reason, like upstream.
pub(super) fn internal_error(message: impl Into<String>) -> ApiError {
    ApiError::new(500, "", message)
}

/// PodNodeSelector: adds the namespace's node selector to new pods, and restricts which node labels they may select.
pub(super) const NODE_SELECTOR: Plugin = Plugin {
    handles: |admission| admission.operation == Operation::Create && admission.is_main_resource("pods"),
    mutate: add_node_selector,
    validate: check_node_selector,
};

const NODE_SELECTOR_NAME: &str = "PodNodeSelector";
const SELECTOR: [&str; 2] = ["spec", "nodeSelector"];

type Labels = BTreeMap<String, String>;

/// The default node selector for namespaces without their own, and the node labels that the pods of each namespace may
/// select.
#[derive(Default)]
pub struct NodeSelectors {
    default: Labels,
    allowed: BTreeMap<String, Labels>,
}

impl NodeSelectors {
    pub fn read(configuration: &Configuration) -> std::result::Result<NodeSelectors, ConfigError> {
        let error = |problem: String| configuration.error(NODE_SELECTOR_NAME, problem);
        let Some((_, content)) = configuration.untyped(NODE_SELECTOR_NAME)? else {
            return Ok(NodeSelectors::default());
        };
        let mut fields = LenientFields::of(content).map_err(error)?;
        let selectors: BTreeMap<String, String> = decode(fields.take("podNodeSelectorPluginConfig")).map_err(error)?;
        fields.warn_about_rest(NODE_SELECTOR_NAME);

        let mut allowed = BTreeMap::new();
        for (namespace, selector) in selectors {
            allowed.insert(namespace, labels(&selector).map_err(error)?);
        }
        Ok(NodeSelectors { default: allowed.remove("clusterDefaultNodeSelector").unwrap_or_default(), allowed })
    }
}

/// Parses a selector in the form `a=b,c=d`.
fn labels(selector: &str) -> std::result::Result<Labels, String> {
    let mut labels = Labels::new();
    for term in selector.split(',').filter(|_| !selector.is_empty()) {
        let parts: Vec<&str> = term.split('=').map(str::trim).collect();
        let [key, value] = parts.as_slice() else { return Err(format!("invalid selector: [{}]", parts.join(" "))) };
        let problems = [names::qualified_name(key), names::label_value(value)].concat();
        if !problems.is_empty() {
            return Err(format!("invalid label {term:?}: {}", problems.join("; ")));
        }
        labels.insert((*key).to_owned(), (*value).to_owned());
    }
    Ok(labels)
}

/// Returns the node selector of the namespace. Fails if the pod's own selector conflicts with it.
fn namespace_selector(admission: &Admission<'_>, pod: &Value) -> Result<Labels> {
    let labels = match namespace_annotation(admission, "scheduler.alpha.kubernetes.io/node-selector")? {
        Some(selector) => labels(&selector).map_err(internal_error)?,
        None => admission.plugins().node_selectors.default.clone(),
    };
    let conflicts = |(key, value): (&String, &String)| {
        pod.at(&[SELECTOR[0], SELECTOR[1], key]).is_some_and(|existing| existing.as_str() != Some(value))
    };
    if labels.iter().any(conflicts) {
        Err(forbidden(pod, "pod node label selector conflicts with its namespace node label selector"))
    } else {
        Ok(labels)
    }
}

fn add_node_selector(admission: &mut Admission<'_>, pod: &mut Value) -> Result<()> {
    let labels = namespace_selector(admission, pod)?;
    if !labels.is_empty() {
        let selector = pod.make_map(&SELECTOR);
        selector.extend(labels.into_iter().map(|(key, value)| (key, value.into())));
    }
    check_node_selector(admission, pod)
}

fn check_node_selector(admission: &mut Admission<'_>, pod: &Value) -> Result<()> {
    namespace_selector(admission, pod)?;
    let allowed = admission.plugins().node_selectors.allowed.get(admission.request.namespace());
    let Some(allowed) = allowed.filter(|allowed| !allowed.is_empty()) else { return Ok(()) };
    let mut selected = pod.map_at(&SELECTOR).into_iter().flatten();
    if selected.all(|(key, value)| allowed.get(key).is_some_and(|allowed| value == allowed)) {
        Ok(())
    } else {
        Err(forbidden(pod, "pod node label selector labels conflict with its namespace whitelist"))
    }
}

pub(super) const HARD_ANTI_AFFINITY: Plugin =
    Plugin { handles: writes_pod, mutate: unchanged, validate: |_, pod| check_anti_affinity(pod) };

/// Rejects required anti-affinity beyond single hosts: a pod that excludes others from a whole zone could block all of
/// them.
fn check_anti_affinity(pod: &Value) -> Result<()> {
    const HOST: &str = "kubernetes.io/hostname";
    let terms = ["spec", "affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution"];
    let keys = pod.list_at(&terms).iter().map(|term| term.text_at(&["topologyKey"]));
    match keys.into_iter().find(|key| *key != HOST) {
        None => Ok(()),
        Some(key) => Err(forbidden(
            pod,
            &format!(
                "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only key {HOST} is allowed"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_selectors_are_parsed() {
        assert_eq!(labels("").unwrap().len(), 0);
        assert_eq!(labels("a=b, c = d").unwrap(), [("a", "b"), ("c", "d")].map(|(k, v)| (k.into(), v.into())).into());
        for wrong in ["a", "a=b=c", "a=b,", "a b=c"] {
            assert!(labels(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn hard_anti_affinity_is_limited_to_hosts() {
        let pod = |key: &str| {
            let term = json!({"topologyKey": key});
            json!({"metadata": {"name": "p"}, "spec": {"affinity": {"podAntiAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": [term],
            }}}})
        };
        assert_eq!(check_anti_affinity(&pod("kubernetes.io/hostname")), Ok(()));
        assert_eq!(
            check_anti_affinity(&pod("zone")).unwrap_err().message,
            "pods \"p\" is forbidden: affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey zone but only key \
             kubernetes.io/hostname is allowed"
        );
    }
}
