//! LimitRanger: applies the defaults of limit ranges to the containers of new pods, and enforces the limits for pods
//! and persistent volume claims.

use std::collections::BTreeMap;

use kontiki_api::codec::bounds::Extent;
use kontiki_api::error::Result;
use kontiki_api::field::aggregate;
use kontiki_api::kinds::core::pods::resources::{Amounts, aggregate as total, amounts, fits_whole_pod};
use kontiki_api::object::Fields;
use kontiki_api::quantity::Quantity;
use kontiki_storage::View;
use kontiki_store::TOO_LARGE;
use serde_json::Value;

use super::stored;
use crate::{Admission, Operation, Plugin};

pub(super) const PLUGIN: Plugin = Plugin { handles, mutate, validate };

/// The maximum of (total size of a namespace's LimitRanges) × (containers in the pod). Each container gets a copy of each
/// default, and is compared with each limit.
const MAX_APPLIED_BYTES: usize = 4 << 20;
/// The maximum of (size of the pod's or claim's spec) × (number of LimitRanges). The spec is read once per LimitRange.
const MAX_READ_BYTES: usize = 32 << 20;

fn handles(admission: &Admission<'_>) -> bool {
    let info = admission.request.info;
    let is_terminating = admission.old.is_some_and(|old| old.at(&["metadata", "deletionTimestamp"]).is_some());
    let sets_resources = match (admission.operation, admission.table(), info.subresource.as_str()) {
        // After creation, a pod's container resources can only change by resizing.
        (Operation::Create, "pods" | "persistentvolumeclaims", "") => true,
        (Operation::Update, "persistentvolumeclaims", "") | (Operation::Update, "pods", "resize") => true,
        _ => false,
    };
    sets_resources && !is_terminating
}

/// Decodes the limit ranges of the namespace one after the other.
fn ranges<'v>(view: &'v View, namespace: &str) -> impl Iterator<Item = Result<Value>> + use<'v> {
    stored::list(view, &format!("limitranges/{namespace}/"))
}

/// Rejects an object if applying the limit ranges would take too much memory or time.
fn check_size(admission: &Admission<'_>, object: &Value) -> Result<()> {
    let records = admission.view.prefix(&format!("limitranges/{}/", admission.request.namespace()));
    let (ranges, bytes) = records.fold((0, 0), |(ranges, bytes), record| (ranges + 1, bytes + record.value.len()));
    let containers = object.list_at(&["spec", "containers"]).len() + object.list_at(&["spec", "initContainers"]).len();
    let needs_too_much_memory = bytes * containers.max(1) > MAX_APPLIED_BYTES;
    let needs_too_much_time = || ranges > 1 && ranges * Extent::of(&object["spec"]).bytes > MAX_READ_BYTES;
    if needs_too_much_memory || needs_too_much_time() {
        TOO_LARGE.with_label_values(&["limit_ranges"]).inc();
        let why = format!("the object is too large for the LimitRanges of its namespace ({ranges} with {bytes} bytes)");
        return Err(admission.forbidden(object, why));
    }
    Ok(())
}

/// Applies default requests and limits to a pod's containers, and lists them in an annotation.
fn mutate(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    if admission.table() != "pods" {
        return Ok(());
    }
    check_size(admission, object)?;
    for range in ranges(admission.view, admission.request.namespace()) {
        let range = range?;
        let is_container_limit = |limit: &&Value| limit.text_at(&["type"]) == "Container";
        let limits: Vec<&Value> = range.list_at(&["spec", "limits"]).iter().filter(is_container_limit).collect();
        let mut notes = Vec::new();
        for (list, container_kind) in [("containers", "container"), ("initContainers", "init container")] {
            for container in object.items_mut(&["spec", list]) {
                let name = container.text_at(&["name"]).to_owned();
                let requested = apply_defaults(container, "requests", "defaultRequest", &limits);
                let limited = apply_defaults(container, "limits", "default", &limits);
                for (defaulted, kind) in [(requested, "request"), (limited, "limit")] {
                    if !defaulted.is_empty() {
                        notes.push(format!("{} {kind} for {container_kind} {name}", defaulted.join(", ")));
                    }
                }
            }
        }
        if !notes.is_empty() {
            let note = format!("LimitRanger plugin set: {}", notes.join("; "));
            object.set(&["metadata", "annotations", "kubernetes.io/limit-ranger"], note);
        }
    }
    Ok(())
}

/// Sets defaults for resources that a container doesn't specify. Returns the names of these resources.
fn apply_defaults(container: &mut Value, list: &str, default: &str, limits: &[&Value]) -> Vec<String> {
    let mut set = Vec::new();
    for (name, amount) in limits.iter().filter_map(|limit| limit.map_at(&[default])).flatten() {
        let path = ["resources", list, name];
        if container.at(&path).is_none() {
            container.set(&path, amount.clone());
            set.push(name.clone());
        }
    }
    set.sort();
    set
}

fn validate(admission: &mut Admission<'_>, object: &Value) -> Result<()> {
    let is_pod = admission.table() == "pods";
    // A claim that is older than a limit must stay writable, for example to be bound or labeled.
    let keeps_size = |old: &Value| amounts(&old["spec"], "requests") == amounts(&object["spec"], "requests");
    if !is_pod && admission.old.is_some_and(keeps_size) {
        return Ok(());
    }

    check_size(admission, object)?;
    for range in ranges(admission.view, admission.request.namespace()) {
        let range = range?;
        let mut errors = Vec::new();
        for limit in range.list_at(&["spec", "limits"]) {
            match (limit.text_at(&["type"]), is_pod) {
                ("Container", true) => {
                    for list in ["containers", "initContainers"] {
                        for container in object.list_at(&["spec", list]) {
                            let [requests, limits] = ["requests", "limits"].map(|list| amounts(container, list));
                            check(limit, &requests, Some(&limits), &mut errors);
                        }
                    }
                }
                ("Pod", true) => {
                    let [requests, limits] =
                        ["requests", "limits"].map(|list| limited_pod_amounts(&object["spec"], list));
                    check(limit, &requests, Some(&limits), &mut errors);
                }
                ("PersistentVolumeClaim", false) => {
                    check(limit, &amounts(&object["spec"], "requests"), None, &mut errors);
                }
                _ => {}
            }
        }
        if !errors.is_empty() {
            return Err(admission.forbidden(object, aggregate(&errors)));
        }
    }
    Ok(())
}

/// The requests or limits of a pod: those of the pod itself, or else the total of its containers.
pub(super) fn pod_amounts(spec: &Value, list: &str) -> Amounts {
    let mut sum = total(spec, list);
    sum.extend(amounts(spec, list).into_iter().filter(|(name, _)| fits_whole_pod(name)));
    sum
}

/// Like [`pod_amounts`], except that upstream's LimitRanger ignores pod-level huge pages.
fn limited_pod_amounts(spec: &Value, list: &str) -> Amounts {
    let mut sum = total(spec, list);
    sum.extend(amounts(spec, list).into_iter().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory")));
    sum
}

/// Checks amounts against one limit. `limits` is `None` for claims, which only have requests.
fn check(limit: &Value, requests: &Amounts, limits: Option<&Amounts>, errors: &mut Vec<String>) {
    check_min(limit, requests, limits, errors);
    check_max(limit, requests, limits, errors);
    if let Some(limits) = limits {
        check_ratio(limit, requests, limits, errors);
    }
}

/// Parses one map of a limit, such as `min`, into quantities by resource name.
fn bounds(limit: &Value, field: &str) -> BTreeMap<String, Quantity> {
    let map = limit.map_at(&[field]).into_iter().flatten();
    map.filter_map(|(name, amount)| Some((name.clone(), Quantity::parse(amount.as_str()?).ok()?))).collect()
}

fn check_min(limit: &Value, requests: &Amounts, limits: Option<&Amounts>, errors: &mut Vec<String>) {
    let kind = limit.text_at(&["type"]);
    for (name, min) in bounds(limit, "min") {
        let rule = format!("minimum {name} usage per {kind} is {min}");
        let limited = limits.and_then(|limits| limits.get(&name));
        match (requests.get(&name), limited) {
            (None, _) => errors.push(format!("{rule}.  No request is specified")),
            (Some(request), _) if *request < min => errors.push(format!("{rule}, but request is {request}")),
            (_, Some(limit)) if *limit < min => errors.push(format!("{rule}, but limit is {limit}")),
            _ => {}
        }
    }
}

/// A maximum requires pods and containers to specify a limit, and claims to specify a request.
fn check_max(limit: &Value, requests: &Amounts, limits: Option<&Amounts>, errors: &mut Vec<String>) {
    let kind = limit.text_at(&["type"]);
    for (name, max) in bounds(limit, "max") {
        let rule = format!("maximum {name} usage per {kind} is {max}");
        let request = requests.get(&name);
        match (limits.map(|limits| limits.get(&name)), request) {
            (Some(None), _) => errors.push(format!("{rule}.  No limit is specified")),
            (None, None) => errors.push(format!("{rule}.  No request is specified")),
            (Some(Some(limit)), _) if *limit > max => errors.push(format!("{rule}, but limit is {limit}")),
            (_, Some(request)) if *request > max => errors.push(format!("{rule}, but request is {request}")),
            _ => {}
        }
    }
}

fn check_ratio(limit: &Value, requests: &Amounts, limits: &Amounts, errors: &mut Vec<String>) {
    let kind = limit.text_at(&["type"]);
    for (name, max) in bounds(limit, "maxLimitRequestRatio") {
        let rule = format!("{name} max limit to request ratio per {kind} is {max}");
        let nonzero = |amounts: &Amounts| amounts.get(&name).copied().filter(|amount| !amount.is_zero());
        let (Some(request), Some(limit)) = (nonzero(requests), nonzero(limits)) else {
            let what = if nonzero(requests).is_none() { "request" } else { "limit" };
            errors.push(format!("{rule}, but no {what} is specified or {what} is 0"));
            continue;
        };
        let ratio = limit.nanos() as f64 / request.nanos() as f64;
        if ratio * 1000.0 > max.milli_value() as f64 {
            errors.push(format!("{rule}, but provided ratio is {ratio:.6}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn amounts_are_checked_against_limits() {
        let limit = json!({
            "type": "Container", "min": {"cpu": "50m"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"memory": "2"},
        });
        let errors_for = |requests: Value, limits: Value| {
            let container = json!({"resources": {"requests": requests, "limits": limits}});
            let mut errors = Vec::new();
            check(&limit, &amounts(&container, "requests"), Some(&amounts(&container, "limits")), &mut errors);
            errors
        };
        let within_limits = json!({"cpu": "1", "memory": "1Mi"});
        assert_eq!(errors_for(within_limits.clone(), within_limits.clone()), [""; 0]);
        assert_eq!(
            errors_for(json!({"memory": "1Mi"}), json!({"cpu": "3", "memory": "4Mi"})),
            [
                "minimum cpu usage per Container is 50m.  No request is specified",
                "maximum cpu usage per Container is 2, but limit is 3",
                "memory max limit to request ratio per Container is 2, but provided ratio is 4.000000",
            ]
        );
    }
}
