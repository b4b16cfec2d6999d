//! Scopes select the objects in a namespace that a quota applies to.

use kontiki_api::kinds::core::pods::resources::qos_class;
use kontiki_api::object::Fields;
use serde_json::Value;

/// The name of a scope and its selector. The selector is null if there is none.
pub type Scope<'a> = (&'a str, &'a Value);

/// The scopes of a quota.
pub fn of(quota: &Value) -> impl Iterator<Item = Scope<'_>> {
    let plain = quota.list_at(&["spec", "scopes"]).iter().filter_map(Value::as_str);
    let requirements = quota.list_at(&["spec", "scopeSelector", "matchExpressions"]);
    plain.map(|scope| (scope, &Value::Null)).chain(requirements.iter().map(selected))
}

/// The scope of a `ScopedResourceSelectorRequirement`.
pub fn selected(requirement: &Value) -> Scope<'_> {
    (requirement.text_at(&["scopeName"]), requirement)
}

/// Whether an object of a table belongs to a scope.
pub fn has((scope, selector): Scope<'_>, table: &str, object: &Value) -> bool {
    let spec = &object["spec"];
    match (table, scope) {
        ("pods", "Terminating") => is_terminating(object),
        ("pods", "NotTerminating") => !is_terminating(object),
        ("pods", "BestEffort") => is_best_effort(object),
        ("pods", "NotBestEffort") => !is_best_effort(object),
        ("pods", "PriorityClass") => selects(selector, spec.text_at(&["priorityClassName"])),
        ("pods", "CrossNamespacePodAffinity") => crosses_namespaces(spec),
        ("persistentvolumeclaims", "VolumeAttributesClass") => {
            // The requested, current and target classes.
            let names = [
                spec.text_at(&["volumeAttributesClassName"]),
                object.text_at(&["status", "currentVolumeAttributesClassName"]),
                object.text_at(&["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
            ];
            let mut classes = names.into_iter().filter(|name| !name.is_empty()).peekable();
            if classes.peek().is_none() { selects(selector, "") } else { classes.any(|name| selects(selector, name)) }
        }
        _ => false,
    }
}

/// Whether a pod has a deadline and thus terminates by itself.
pub fn is_terminating(pod: &Value) -> bool {
    pod.int_at(&["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0)
}

/// Whether a scope selector matches a name. Without an operator, it matches any name that isn't empty.
fn selects(selector: &Value, name: &str) -> bool {
    let is_listed = !name.is_empty() && selector.list_at(&["values"]).iter().any(|value| value == name);
    match selector.text_at(&["operator"]) {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "DoesNotExist" => name.is_empty(),
        _ => !name.is_empty(),
    }
}

/// Whether a pod's QoS class is BestEffort. The class in its status takes precedence, because a pod keeps the class that it
/// got at creation even if feature gates change.
fn is_best_effort(pod: &Value) -> bool {
    pod["status"]["qosClass"].as_str().unwrap_or_else(|| qos_class(&pod["spec"])) == "BestEffort"
}

/// Whether any pod affinity or anti-affinity term selects namespaces.
fn crosses_namespaces(spec: &Value) -> bool {
    let crosses = |term: &Value| !term.list_at(&["namespaces"]).is_empty() || term.at(&["namespaceSelector"]).is_some();
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let affinity = &spec["affinity"][*kind];
        let required = affinity.list_at(&["requiredDuringSchedulingIgnoredDuringExecution"]);
        let preferred = affinity.list_at(&["preferredDuringSchedulingIgnoredDuringExecution"]);
        required.iter().any(crosses) || preferred.iter().any(|term| term.at(&["podAffinityTerm"]).is_some_and(crosses))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_belong_to_scopes() {
        let pod = json!({"spec": {"priorityClassName": "high", "activeDeadlineSeconds": 5}});
        let class = |operator: &str, values: &[&str]| json!({"scopeName": "PriorityClass", "operator": operator, "values": values});
        let null = Value::Null;
        for (scope, expected) in [
            (("Terminating", &null), true),
            (("NotTerminating", &null), false),
            (("BestEffort", &null), true),
            (("VolumeAttributesClass", &null), false),
            (selected(&class("In", &["high"])), true),
            (selected(&class("NotIn", &["high"])), false),
            (selected(&class("Exists", &[])), true),
            (selected(&class("DoesNotExist", &[])), false),
        ] {
            assert_eq!(has(scope, "pods", &pod), expected, "{scope:?}");
        }
        let claim = json!({"spec": {}, "status": {"currentVolumeAttributesClassName": "gold"}});
        assert!(has(("VolumeAttributesClass", &null), "persistentvolumeclaims", &claim));
    }
}
