//! PodSecurity: restricts pods according to a level, which is set by labels of the namespace or by the defaults in the
//! configuration. Pods that violate the enforced level are rejected. For pods that violate the warn level, the client
//! gets a warning. Violations of the audit level are in the audit log.

mod checks;
mod metrics;
mod policy;

use std::collections::BTreeMap;

use kontiki_api::cache::HeapSize;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::{Errors, Path};
use kontiki_api::object::Fields;
use kontiki_api::release::Release;
use serde::Deserialize;
use serde_json::Value;

pub use policy::Settings;

use super::stored;
use crate::{Admission, Operation, Plugin, Plugins, unchanged};
use checks::violations;
use policy::{Level, PREFIX, Policies, Policy, parse_level, parse_version};

pub(super) const PLUGIN: Plugin = Plugin { handles, mutate: unchanged, validate };

/// Resources with a pod template, and the path of the template.
const TEMPLATES: &[(&str, &[&str])] = &[
    ("replicationcontrollers", &["spec", "template"]),
    ("podtemplates", &["template"]),
    ("replicasets.apps", &["spec", "template"]),
    ("deployments.apps", &["spec", "template"]),
    ("statefulsets.apps", &["spec", "template"]),
    ("daemonsets.apps", &["spec", "template"]),
    ("jobs.batch", &["spec", "template"]),
    ("cronjobs.batch", &["spec", "jobTemplate", "spec", "template"]),
];

fn handles(admission: &Admission<'_>) -> bool {
    let subresource = admission.request.info.subresource.as_str();
    let table = admission.table();
    admission.operation != Operation::Delete
        && match table {
            "pods" => matches!(subresource, "" | "ephemeralcontainers" | "resize"),
            "namespaces" => subresource.is_empty(),
            _ => subresource.is_empty() && TEMPLATES.iter().any(|(name, _)| *name == table),
        }
}

fn validate(admission: &mut Admission<'_>, object: &Value) -> Result<()> {
    if admission.table() == "namespaces" {
        return check_namespace(admission, object);
    }
    if let Some(reason) = request_exemption(admission) {
        record_exemption(admission, reason);
        return Ok(());
    }

    let path = TEMPLATES.iter().find(|(name, _)| *name == admission.table()).map(|(_, path)| *path);
    // The level isn't enforced on templates, because their pods are checked when they are created.
    let enforces = path.is_none();
    let Some(pod) = object.at(path.unwrap_or_default()) else { return Ok(()) };
    let needs_no_check = enforces && admission.old.is_some_and(|old| !is_significant(pod, old));
    let (Policies { enforce, audit, warn }, label_errors) = match namespace_policies(admission) {
        // No policy could reject this write, so it doesn't depend on the namespace.
        Err(_) if needs_no_check || !enforces => return Ok(()),
        found => found?,
    };
    let allows_all = |policy: Policy| policy.level == Level::Privileged;
    let is_unrestricted = allows_all(audit) && allows_all(warn) && (allows_all(enforce) || !enforces);
    if is_unrestricted && label_errors.is_empty() {
        if enforces {
            annotate(admission, "enforce-policy", || Policy::default().to_string());
            metrics::evaluated(admission, "enforce", enforce, false);
        }
        return Ok(());
    }
    if needs_no_check {
        return Ok(());
    }
    if has_exempt_class(admission, pod) {
        record_exemption(admission, "runtimeClass");
        return Ok(());
    }

    if !label_errors.is_empty() {
        annotate(admission, "error", || format!("Failed to parse policy: {label_errors}"));
    }
    let mut enforced_violations = Vec::new();
    if enforces {
        annotate(admission, "enforce-policy", || enforce.to_string());
        enforced_violations = violations(admission.release(), enforce, pod);
        metrics::evaluated(admission, "enforce", enforce, !enforced_violations.is_empty());
    }
    if let Some(message) = advisory_message(admission, "audit", audit, pod) {
        annotate(admission, "audit-violations", || message);
    }
    if !enforced_violations.is_empty() {
        let why = format!("violates PodSecurity \"{enforce}\": {}", details(&enforced_violations));
        return Err(admission.forbidden(object, why));
    }
    let message = advisory_message(admission, "warn", warn, pod);
    admission.warnings.extend(message);
    Ok(())
}

impl Plugins {
    /// The reasons why this Kubernetes version would reject a new pod in this namespace, unless its user is exempt. Empty if
    /// the pod would be admitted.
    #[doc(hidden)]
    pub fn pod_security_refusals(&self, release: Release, namespace: &Value, pod: &Value) -> Vec<String> {
        let settings = &self.pod_security;
        let contains = |list: &[String], name: &str| list.iter().any(|item| item == name);
        if !self.enforces_pod_security
            || contains(&settings.exempt.namespaces, namespace.text_at(&["metadata", "name"]))
            || contains(&settings.exempt.runtime_classes, pod.text_at(&["spec", "runtimeClassName"]))
        {
            return Vec::new();
        }
        let enforce = settings.policies(|key| label_of(namespace, key)).enforce;
        violations(release, enforce, pod).into_iter().map(|violation| violation.reason).collect()
    }
}

fn settings<'a>(admission: &Admission<'a>) -> &'a Settings {
    &admission.plugins().pod_security
}

/// Returns why the request is exempt (`namespace` or `user`), or `None` if it isn't.
fn request_exemption(admission: &Admission<'_>) -> Option<&'static str> {
    let exemptions = &settings(admission).exempt;
    let request = admission.request;
    let contains = |list: &[String], name: &str| list.iter().any(|exempt| exempt == name);
    if contains(&exemptions.namespaces, request.namespace()) {
        Some("namespace")
    } else if contains(&exemptions.usernames, &request.user.name) {
        Some("user")
    } else {
        None
    }
}

fn record_exemption(admission: &Admission<'_>, reason: &str) {
    annotate(admission, "exempt", || reason.to_owned());
    metrics::exempted(admission);
}

fn has_exempt_class(admission: &Admission<'_>, pod: &Value) -> bool {
    let class = pod.text_at(&["spec", "runtimeClassName"]);
    settings(admission).exempt.runtime_classes.iter().any(|exempt| exempt == class)
}

fn annotate(admission: &Admission<'_>, name: &str, value: impl FnOnce() -> String) {
    if admission.request.trail.is_recording() {
        admission.request.trail.annotate(format!("{PREFIX}{name}"), value);
    }
}

/// Evaluates the `audit` or `warn` policy. Returns a message about the violations, or `None` if the pod passes.
fn advisory_message(admission: &Admission<'_>, mode: &str, policy: Policy, pod: &Value) -> Option<String> {
    let found = violations(admission.release(), policy, pod);
    if found.is_empty() {
        return None;
    }
    metrics::evaluated(admission, mode, policy, true);
    Some(format!("would violate PodSecurity \"{policy}\": {}", details(&found)))
}

fn details(found: &[checks::Violation]) -> String {
    let parts: Vec<String> =
        found.iter().map(|violation| format!("{} ({})", violation.reason, violation.detail)).collect();
    parts.join(", ")
}

/// The part of a stored Namespace that [`namespace_policies`] needs.
#[derive(Deserialize)]
pub(super) struct NamespaceLabels {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

impl HeapSize for NamespaceLabels {
    fn heap_bytes(&self) -> usize {
        self.metadata.labels.heap_bytes()
    }
}

/// The policies of the request's namespace, and the errors in its policy labels.
fn namespace_policies(admission: &Admission<'_>) -> Result<(Policies, Errors)> {
    let settings = settings(admission);
    let Some(record) = admission.namespace()? else { return Ok((settings.policies, Errors::default())) };
    let namespace = admission.plugins().namespace_labels.decode(record)?;
    let labels = &namespace.metadata.labels;
    if !labels.keys().any(|key| key.starts_with(PREFIX)) {
        return Ok((settings.policies, Errors::default()));
    }
    let label = |key: &str| labels.get(key).map(String::as_str);
    Ok((settings.policies(label), label_errors(label)))
}

/// Whether a pod update must be checked: only changes to images and containers are relevant to the policies.
fn is_significant(pod: &Value, old: &Value) -> bool {
    let images = |pod: &Value, list: &str| -> Vec<(String, String)> {
        let containers = pod.list_at(&["spec", list]).iter();
        containers
            .map(|container| (container.text_at(&["name"]).to_owned(), container.text_at(&["image"]).to_owned()))
            .collect()
    };
    ["containers", "initContainers", "ephemeralContainers"].iter().any(|list| images(pod, list) != images(old, list))
}

/// Rejects invalid policy labels, unless the existing namespace has the same errors.
/// Warns if existing pods violate a changed enforce policy, or if the labels are ignored because the namespace is exempt.
fn check_namespace(admission: &mut Admission<'_>, namespace: &Value) -> Result<()> {
    let name = namespace.text_at(&["metadata", "name"]);
    let errors = label_errors(|key| label_of(namespace, key));
    if !errors.is_empty() && admission.old.is_none_or(|old| label_errors(|key| label_of(old, key)) != errors) {
        return Err(ApiError::invalid("", "Namespace", name, &errors));
    }

    let settings = settings(admission);
    let is_exempt = settings.exempt.namespaces.iter().any(|exempt| exempt == name);
    if let Some(old) = admission.old {
        let enforced_policy = |namespace| settings.policies(|key| label_of(namespace, key)).enforce;
        let enforce = enforced_policy(namespace);
        let before = enforced_policy(old);
        let may_be_stricter = enforce.level > before.level || enforce.version != before.version;
        if enforce == before || enforce.level == Level::Privileged || !may_be_stricter {
            return Ok(());
        }
        if !is_exempt {
            let found = existing_pod_warnings(admission, name, enforce);
            admission.warnings.extend(found);
        }
    }
    if is_exempt && let Some(ignored) = settings.ignored(|key| label_of(namespace, key)) {
        let why = format!("is exempt from Pod Security, and the policy ({ignored}) will be ignored");
        admission.warnings.push(format!("namespace \"{name}\" {why}"));
    }
    Ok(())
}

fn label_of<'n>(namespace: &'n Value, key: &str) -> Option<&'n str> {
    namespace.at(&["metadata", "labels", key]).and_then(Value::as_str)
}

fn label_errors<'l>(label: impl Fn(&str) -> Option<&'l str>) -> Errors {
    let mut errors = Errors::default();
    let metadata = Path::new("metadata");
    let labels = metadata.child("labels");
    for mode in ["enforce", "audit", "warn"] {
        let key = format!("{PREFIX}{mode}");
        if let Some(text) = label(&key)
            && let Err(why) = parse_level(text)
        {
            errors.invalid(&labels.key(&key), text, why);
        }
        let key = format!("{PREFIX}{mode}-version");
        if let Some(text) = label(&key)
            && let Err(why) = parse_version(text)
        {
            errors.invalid(&labels.key(&key), text, why);
        }
    }
    errors
}

/// Maximum number of existing pods that are checked when the level of a namespace is raised.
const MAX_CHECKED_PODS: usize = 3000;

/// Returns warnings about existing pods that violate the new level.
fn existing_pod_warnings(admission: &Admission<'_>, namespace: &str, enforce: Policy) -> Vec<String> {
    let mut warnings = Vec::new();
    let prefix = format!("pods/{namespace}/");
    let total = admission.view.count(&prefix);
    if total > MAX_CHECKED_PODS {
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {MAX_CHECKED_PODS} of {total} existing pods"
        ));
    }

    // By set of reasons: the name of the first pod, and the number of pods.
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    for pod in stored::list::<Value>(admission.view, &prefix).take(MAX_CHECKED_PODS) {
        let Ok(pod) = pod else {
            return vec!["failed to list pods while checking new PodSecurity enforce level".into()];
        };
        if has_exempt_class(admission, &pod) {
            continue;
        }
        let reasons: Vec<String> =
            violations(admission.release(), enforce, &pod).into_iter().map(|violation| violation.reason).collect();
        if !reasons.is_empty() {
            let name = pod.text_at(&["metadata", "name"]).to_owned();
            let (_, count) = found.entry(reasons.join(", ")).or_insert((name, 0));
            *count += 1;
        }
    }

    if !found.is_empty() {
        warnings.push(format!(
            "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \"{enforce}\""
        ));
    }
    let mut lines: Vec<String> = found
        .into_iter()
        .map(|(reasons, (name, count))| match count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            _ => format!("{name} (and {} other pods): {reasons}", count - 1),
        })
        .collect();
    lines.sort();
    warnings.extend(lines);
    warnings
}
