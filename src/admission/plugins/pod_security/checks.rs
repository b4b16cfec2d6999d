//! The checks of the Pod Security Standards, like the `policy` package of k8s.io/pod-security-admission. Messages are worded
//! like upstream's.
//!
//! Each check returns `None` if the pod passes. A version is a Kubernetes minor version: 22 means v1.22.

use std::collections::BTreeSet;

use kontiki_api::field::go_quote;
use kontiki_api::object::Fields;
use kontiki_api::release::Release;
use serde_json::Value;

use super::{Level, Policy};

/// A violation of the level by a pod.
pub(super) struct Violation {
    pub reason: String,
    pub detail: String,
}

impl Violation {
    /// Always returns `Some`, as the result of a failed check.
    fn new(reason: impl Into<String>, detail: impl Into<String>) -> Option<Violation> {
        Some(Violation { reason: reason.into(), detail: detail.into() })
    }
}

/// A pod or pod template, and the policy version that it is checked against.
struct CheckedPod<'p> {
    spec: &'p Value,
    annotations: &'p Value,
    version: u32,
}

/// A check of a level, and the minor versions that it applies to (`until` is inclusive).
struct Check {
    level: Level,
    since: u32,
    until: u32,
    /// For a baseline check, the first version in which the restricted level replaces it with a stricter check.
    superseded_in: u32,
    run: fn(&CheckedPod<'_>) -> Option<Violation>,
}

const NEVER: u32 = u32::MAX;

const fn baseline(since: u32, run: fn(&CheckedPod<'_>) -> Option<Violation>) -> Check {
    Check { level: Level::Baseline, since, until: NEVER, superseded_in: NEVER, run }
}

const fn restricted(since: u32, run: fn(&CheckedPod<'_>) -> Option<Violation>) -> Check {
    Check { level: Level::Restricted, since, until: NEVER, superseded_in: NEVER, run }
}

/// All checks, in the order in which violations are reported. The number is the first version with the check.
static CHECKS: &[Check] = &[
    baseline(0, app_armor),
    Check { superseded_in: 22, ..baseline(0, baseline_capabilities) },
    baseline(0, host_namespaces),
    Check { superseded_in: 0, ..baseline(0, host_paths) },
    baseline(0, host_ports),
    baseline(34, probe_hosts),
    baseline(0, privileged),
    Check {
        superseded_in: USER_NAMESPACES_SINCE,
        ..baseline(0, |pod| if in_user_namespace(pod) { None } else { proc_mount(pod) })
    },
    baseline(0, se_linux),
    Check { until: 18, ..baseline(0, seccomp_annotations) },
    Check { superseded_in: 19, ..baseline(19, baseline_seccomp) },
    baseline(0, sysctls),
    baseline(0, host_process),
    restricted(8, privilege_escalation),
    restricted(22, restricted_capabilities),
    restricted(USER_NAMESPACES_SINCE, proc_mount),
    restricted(0, volume_types),
    restricted(0, run_as_non_root),
    restricted(23, run_as_root),
    restricted(19, restricted_seccomp),
];

/// Since this minor version, pods with their own user namespace may run as root.
const USER_NAMESPACES_SINCE: u32 = 35;
/// Since this minor version, Windows pods don't have to set fields that have no effect on Windows.
const WINDOWS_EXEMPT_SINCE: u32 = 25;

/// Returns the violations of a policy by a pod or pod template.
pub(super) fn violations(release: Release, policy: Policy, pod: &Value) -> Vec<Violation> {
    if policy.level == Level::Privileged {
        return Vec::new();
    }
    // `latest` and versions newer than the cluster mean the cluster's Kubernetes version.
    let version = policy.version.min(release.minor().into());
    let subject = CheckedPod {
        spec: pod.at(&["spec"]).unwrap_or(&Value::Null),
        annotations: pod.at(&["metadata", "annotations"]).unwrap_or(&Value::Null),
        version,
    };
    let applies = |check: &&Check| {
        let is_in_level = match policy.level {
            Level::Restricted => version < check.superseded_in,
            _ => check.level == Level::Baseline,
        };
        is_in_level && (check.since..=check.until).contains(&version)
    };
    CHECKS.iter().filter(applies).filter_map(|check| (check.run)(&subject)).collect()
}

impl<'p> CheckedPod<'p> {
    fn containers(&self) -> impl Iterator<Item = &'p Value> + use<'p> {
        let spec = self.spec;
        ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(move |list| spec.list_at(&[list]))
    }

    fn is_windows(&self) -> bool {
        self.version >= WINDOWS_EXEMPT_SINCE && self.spec.text_at(&["os", "name"]) == "windows"
    }

    /// The names of the containers for which `predicate` returns true.
    fn container_names(&self, predicate: impl Fn(&'p Value) -> bool) -> Vec<&'p str> {
        self.containers()
            .filter(|container| predicate(container))
            .map(|container| container.text_at(&["name"]))
            .collect()
    }
}

fn in_user_namespace(pod: &CheckedPod<'_>) -> bool {
    pod.version >= USER_NAMESPACES_SINCE && pod.spec.bool_at(&["hostUsers"]) == Some(false)
}

/// Quotes and joins texts. As in kube-apiserver, quotes inside them are not escaped.
fn quoted<'t>(texts: impl IntoIterator<Item = &'t str>) -> String {
    texts.into_iter().map(|text| format!("\"{text}\"")).collect::<Vec<_>>().join(", ")
}

fn plural(one: &'static str, many: &'static str, count: usize) -> &'static str {
    if count == 1 { one } else { many }
}

fn containers_named(names: &[&str]) -> String {
    format!("{} {}", plural("container", "containers", names.len()), quoted(names.iter().copied()))
}

/// Names the offenders in a message: the pod, containers, or both. Returns `None` if there are none.
fn describe_offenders(pod: bool, containers: &[&str]) -> Option<String> {
    let mut parts = Vec::new();
    if pod {
        parts.push("pod".to_owned());
    }
    if !containers.is_empty() {
        parts.push(containers_named(containers));
    }
    (!parts.is_empty()).then(|| parts.join(" and "))
}

/// Looks up a field in the `securityContext` of `owner`, which is a pod spec or a container.
fn security_context<'a>(owner: &'a Value, path: &[&str]) -> Option<&'a Value> {
    owner.at(&["securityContext"])?.at(path)
}

fn app_armor(pod: &CheckedPod<'_>) -> Option<Violation> {
    let bad = |owner: &Value| {
        let kind = security_context(owner, &["appArmorProfile"]).map(|profile| profile.text_at(&["type"]).to_owned());
        kind.filter(|kind| !matches!(kind.as_str(), "RuntimeDefault" | "Localhost"))
    };
    let pod_profile = bad(pod.spec);
    let names = pod.container_names(|container| bad(container).is_some());
    let mut values: BTreeSet<String> = pod.containers().filter_map(bad).collect();
    let mut offenders: Vec<String> = describe_offenders(pod_profile.is_some(), &names).into_iter().collect();
    values.extend(pod_profile);
    let mut values: Vec<String> = values.into_iter().collect();

    let annotations = pod.annotations.as_object().into_iter().flatten();
    let forbidden: BTreeSet<String> = annotations
        .filter(|(key, _)| key.starts_with("container.apparmor.security.beta.kubernetes.io/"))
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .filter(|(_, value)| !value.is_empty() && *value != "runtime/default" && !value.starts_with("localhost/"))
        .map(|(key, value)| format!("{key}={}", go_quote(value)))
        .collect();
    if !forbidden.is_empty() {
        offenders.push(plural("annotation", "annotations", forbidden.len()).to_owned());
        values.extend(forbidden);
    }
    if offenders.is_empty() {
        return None;
    }

    Violation::new(
        plural("forbidden AppArmor profile", "forbidden AppArmor profiles", values.len()),
        format!(
            "{} must not set AppArmor profile type to {}",
            offenders.join(" and "),
            quoted(values.iter().map(String::as_str))
        ),
    )
}

fn host_namespaces(pod: &CheckedPod<'_>) -> Option<Violation> {
    let fields = ["hostNetwork", "hostPID", "hostIPC"];
    let set = fields.iter().filter(|field| pod.spec.bool_at(&[field]) == Some(true));
    let set: Vec<String> = set.map(|field| format!("{field}=true")).collect();
    if set.is_empty() { None } else { Violation::new("host namespaces", set.join(", ")) }
}

fn host_ports(pod: &CheckedPod<'_>) -> Option<Violation> {
    let ports_of = |container: &Value| -> Vec<String> {
        let ports = container.list_at(&["ports"]).iter().filter_map(|port| port.int_at(&["hostPort"]));
        ports.filter(|port| *port != 0).map(|port| port.to_string()).collect()
    };
    let names = pod.container_names(|container| !ports_of(container).is_empty());
    let ports: BTreeSet<String> = pod.containers().flat_map(ports_of).collect();
    let noun = plural("hostPort", "hostPorts", ports.len());
    let ports: Vec<String> = ports.into_iter().collect();
    if names.is_empty() {
        return None;
    }
    let uses = plural("uses", "use", names.len());
    Violation::new("hostPort", format!("{} {uses} {noun} {}", containers_named(&names), ports.join(", ")))
}

fn probe_hosts(pod: &CheckedPod<'_>) -> Option<Violation> {
    let hosts_of = |container: &Value| -> Vec<String> {
        let handlers = [
            &["livenessProbe"][..],
            &["readinessProbe"],
            &["startupProbe"],
            &["lifecycle", "postStart"],
            &["lifecycle", "preStop"],
        ];
        let actions = handlers.iter().filter_map(|path| container.at(path));
        let hosts = actions.flat_map(|action| ["httpGet", "tcpSocket"].map(|kind| action.text_at(&[kind, "host"])));
        hosts.filter(|host| !host.is_empty()).map(str::to_owned).collect()
    };
    let mut names = pod.container_names(|container| !hosts_of(container).is_empty());
    names.sort_unstable();
    let hosts: BTreeSet<String> = pod.containers().flat_map(hosts_of).collect();
    if names.is_empty() {
        return None;
    }
    let uses = plural("uses", "use", names.len());
    let noun = plural("probe or lifecycle host", "probe or lifecycle hosts", hosts.len());
    let hosts = quoted(hosts.iter().map(String::as_str));
    Violation::new("probe or lifecycle host", format!("{} {uses} {noun} {hosts}", containers_named(&names)))
}

fn privileged(pod: &CheckedPod<'_>) -> Option<Violation> {
    let names =
        pod.container_names(|container| security_context(container, &["privileged"]) == Some(&Value::Bool(true)));
    if names.is_empty() {
        return None;
    }
    Violation::new("privileged", format!("{} must not set securityContext.privileged=true", containers_named(&names)))
}

fn proc_mount(pod: &CheckedPod<'_>) -> Option<Violation> {
    let forbidden_mount = |container: &Value| {
        let kind = security_context(container, &["procMount"]).and_then(Value::as_str).map(str::to_owned);
        kind.filter(|kind| kind != "Default")
    };
    let names = pod.container_names(|container| forbidden_mount(container).is_some());
    let kinds: BTreeSet<String> = pod.containers().filter_map(forbidden_mount).collect();
    if names.is_empty() {
        return None;
    }
    let kinds = quoted(kinds.iter().map(String::as_str));
    let detail = format!("{} must not set securityContext.procMount to {kinds}", containers_named(&names));
    Violation::new("procMount", detail)
}

fn se_linux(pod: &CheckedPod<'_>) -> Option<Violation> {
    let allowed = |kind: &str| {
        matches!(kind, "" | "container_t" | "container_init_t" | "container_kvm_t")
            || kind == "container_engine_t" && pod.version >= 31
    };
    let is_forbidden = |options: &Value| {
        !allowed(options.text_at(&["type"]))
            || !options.text_at(&["user"]).is_empty()
            || !options.text_at(&["role"]).is_empty()
    };
    let offends = |owner: &Value| security_context(owner, &["seLinuxOptions"]).is_some_and(is_forbidden);
    let offenders = describe_offenders(offends(pod.spec), &pod.container_names(offends))?;

    let owners = std::iter::once(pod.spec).chain(pod.containers());
    let all_options: Vec<&Value> = owners.filter_map(|owner| security_context(owner, &["seLinuxOptions"])).collect();
    let is_set = |field: &str| all_options.iter().any(|options| !options.text_at(&[field]).is_empty());
    let kinds: BTreeSet<&str> =
        all_options.iter().map(|options| options.text_at(&["type"])).filter(|kind| !allowed(kind)).collect();

    let mut problems = Vec::new();
    if !kinds.is_empty() {
        problems.push(format!("{} {}", plural("type", "types", kinds.len()), quoted(kinds)));
    }
    if is_set("user") {
        problems.push("user may not be set".to_owned());
    }
    if is_set("role") {
        problems.push("role may not be set".to_owned());
    }
    let detail = format!("{offenders} set forbidden securityContext.seLinuxOptions: {}", problems.join("; "));
    Violation::new("seLinuxOptions", detail)
}

/// Kernel parameters that a pod may set, with the first minor version that allows them.
const SAFE_SYSCTLS: &[(&str, u32)] = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
    ("net.ipv4.tcp_slow_start_after_idle", 37),
    ("net.ipv4.tcp_notsent_lowat", 37),
];

fn sysctls(pod: &CheckedPod<'_>) -> Option<Violation> {
    let safe = |name: &str| SAFE_SYSCTLS.iter().any(|(known, since)| *known == name && pod.version >= *since);
    let all = pod.spec.list_at(&["securityContext", "sysctls"]).iter().map(|sysctl| sysctl.text_at(&["name"]));
    let forbidden: Vec<&str> = all.filter(|name| !safe(name)).collect();
    if forbidden.is_empty() { None } else { Violation::new("forbidden sysctls", forbidden.join(", ")) }
}

fn host_process(pod: &CheckedPod<'_>) -> Option<Violation> {
    let is_host_process =
        |owner: &Value| security_context(owner, &["windowsOptions", "hostProcess"]) == Some(&Value::Bool(true));
    let offenders = describe_offenders(is_host_process(pod.spec), &pod.container_names(is_host_process))?;
    Violation::new("hostProcess", format!("{offenders} must not set securityContext.windowsOptions.hostProcess=true"))
}

/// The capabilities that the baseline level lets containers add.
const DEFAULT_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

fn capabilities<'a>(container: &'a Value, list: &str) -> Vec<&'a str> {
    container.list_at(&["securityContext", "capabilities", list]).iter().filter_map(Value::as_str).collect()
}

/// Names the containers that add disallowed capabilities, and these capabilities.
fn forbidden_additions(pod: &CheckedPod<'_>, allowed: &[&str]) -> Option<String> {
    let bad = |container: &Value| -> Vec<String> {
        let added = capabilities(container, "add").into_iter().filter(|name| !allowed.contains(name));
        added.map(str::to_owned).collect()
    };
    let names = pod.container_names(|container| !bad(container).is_empty());
    let capabilities: BTreeSet<String> = pod.containers().flat_map(bad).collect();
    let capabilities = quoted(capabilities.iter().map(String::as_str));
    let offenders = containers_named(&names);
    (!names.is_empty())
        .then(|| format!("{offenders} must not include {capabilities} in securityContext.capabilities.add"))
}

fn baseline_capabilities(pod: &CheckedPod<'_>) -> Option<Violation> {
    Violation::new("non-default capabilities", forbidden_additions(pod, DEFAULT_CAPABILITIES)?)
}

fn restricted_capabilities(pod: &CheckedPod<'_>) -> Option<Violation> {
    if pod.is_windows() {
        return None;
    }
    let missing = pod.container_names(|container| !capabilities(container, "drop").contains(&"ALL"));
    let mut details = Vec::new();
    if !missing.is_empty() {
        let offenders = containers_named(&missing);
        details.push(format!("{offenders} must set securityContext.capabilities.drop=[\"ALL\"]"));
    }
    details.extend(forbidden_additions(pod, &["NET_BIND_SERVICE"]));
    if details.is_empty() { None } else { Violation::new("unrestricted capabilities", details.join("; ")) }
}

fn host_paths(pod: &CheckedPod<'_>) -> Option<Violation> {
    let volumes = pod.spec.list_at(&["volumes"]).iter().filter(|volume| volume.at(&["hostPath"]).is_some());
    let names: Vec<&str> = volumes.map(|volume| volume.text_at(&["name"])).collect();
    if names.is_empty() {
        return None;
    }
    let noun = plural("volume", "volumes", names.len());
    Violation::new("hostPath volumes", format!("{noun} {}", quoted(names)))
}

/// The fields that a volume may have at the restricted level: its name and the allowed volume types.
const ALLOWED_VOLUMES: &[&str] = &[
    "name",
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

fn volume_types(pod: &CheckedPod<'_>) -> Option<Violation> {
    let kind = |volume: &Value| {
        let mut fields = volume.as_object().into_iter().flatten().map(|(field, _)| field.clone());
        fields.find(|field| !ALLOWED_VOLUMES.contains(&field.as_str()))
    };
    let volumes = pod.spec.list_at(&["volumes"]).iter();
    let bad: Vec<(&str, String)> =
        volumes.filter_map(|volume| Some((volume.text_at(&["name"]), kind(volume)?))).collect();
    if bad.is_empty() {
        return None;
    }
    let kinds: BTreeSet<&str> = bad.iter().map(|(_, kind)| kind.as_str()).collect();
    let detail = format!(
        "{} {} {} {} {}",
        plural("volume", "volumes", bad.len()),
        quoted(bad.iter().map(|(name, _)| *name)),
        plural("uses", "use", bad.len()),
        plural("restricted volume type", "restricted volume types", kinds.len()),
        quoted(kinds)
    );
    Violation::new("restricted volume types", detail)
}

fn seccomp_type(owner: &Value) -> Option<&str> {
    security_context(owner, &["seccompProfile"]).map(|profile| profile.text_at(&["type"]))
}

fn seccomp_annotations(pod: &CheckedPod<'_>) -> Option<Violation> {
    let keys =
        std::iter::once("seccomp.security.alpha.kubernetes.io/pod".to_owned()).chain(pod.containers().map(
            |container| format!("container.seccomp.security.alpha.kubernetes.io/{}", container.text_at(&["name"])),
        ));
    let forbidden: BTreeSet<String> = keys
        .filter_map(|key| Some((pod.annotations.get(&key)?.as_str()?, key)))
        .filter(|(value, _)| {
            !matches!(*value, "runtime/default" | "docker/default") && !value.starts_with("localhost/")
        })
        .map(|(value, key)| format!("{key}={}", go_quote(value)))
        .collect();
    if forbidden.is_empty() {
        return None;
    }
    let noun = plural("annotation", "annotations", forbidden.len());
    let all: Vec<String> = forbidden.into_iter().collect();
    Violation::new("seccompProfile", format!("forbidden {noun} {}", all.join(", ")))
}

fn baseline_seccomp(pod: &CheckedPod<'_>) -> Option<Violation> {
    let bad = |owner: &Value| seccomp_type(owner).is_some_and(|kind| !matches!(kind, "RuntimeDefault" | "Localhost"));
    let offenders = describe_offenders(bad(pod.spec), &pod.container_names(bad))?;
    let all = std::iter::once(pod.spec).chain(pod.containers());
    let values: BTreeSet<&str> = all.filter(|owner| bad(owner)).filter_map(seccomp_type).collect();
    let detail = format!("{offenders} must not set securityContext.seccompProfile.type to {}", quoted(values));
    Violation::new("seccompProfile", detail)
}

fn restricted_seccomp(pod: &CheckedPod<'_>) -> Option<Violation> {
    if pod.is_windows() {
        return None;
    }
    if let Some(bad) = baseline_seccomp(pod) {
        return Some(bad);
    }
    if seccomp_type(pod.spec).is_some() {
        return None;
    }
    let names = pod.container_names(|container| seccomp_type(container).is_none());
    if names.is_empty() {
        return None;
    }
    let offenders = containers_named(&names);
    let detail = format!(
        "pod or {offenders} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\""
    );
    Violation::new("seccompProfile", detail)
}

fn privilege_escalation(pod: &CheckedPod<'_>) -> Option<Violation> {
    if pod.is_windows() {
        return None;
    }
    let names = pod.container_names(|container| {
        security_context(container, &["allowPrivilegeEscalation"]) != Some(&Value::Bool(false))
    });
    if names.is_empty() {
        return None;
    }
    let detail = format!("{} must set securityContext.allowPrivilegeEscalation=false", containers_named(&names));
    Violation::new("allowPrivilegeEscalation != false", detail)
}

fn run_as_non_root(pod: &CheckedPod<'_>) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if in_user_namespace(pod) {
        return None;
    }
    let non_root_setting = |owner: &Value| security_context(owner, &["runAsNonRoot"]).and_then(Value::as_bool);
    if let Some(offenders) = describe_offenders(
        non_root_setting(pod.spec) == Some(false),
        &pod.container_names(|container| non_root_setting(container) == Some(false)),
    ) {
        return Violation::new(REASON, format!("{offenders} must not set securityContext.runAsNonRoot=false"));
    }
    let names = if non_root_setting(pod.spec) == Some(true) {
        Vec::new()
    } else {
        pod.container_names(|container| non_root_setting(container).is_none())
    };
    if names.is_empty() {
        return None;
    }
    let offenders = containers_named(&names);
    Violation::new(REASON, format!("pod or {offenders} must set securityContext.runAsNonRoot=true"))
}

fn run_as_root(pod: &CheckedPod<'_>) -> Option<Violation> {
    if in_user_namespace(pod) {
        return None;
    }
    let is_root = |owner: &Value| security_context(owner, &["runAsUser"]).and_then(Value::as_i64) == Some(0);
    let offenders = describe_offenders(is_root(pod.spec), &pod.container_names(is_root))?;
    Violation::new("runAsUser=0", format!("{offenders} must not set runAsUser=0"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reasons(level: Level, version: u32, spec: &Value) -> Vec<String> {
        let found = violations(Release::DEFAULT, Policy { level, version }, &json!({ "spec": spec }));
        found.into_iter().map(|violation| violation.reason).collect()
    }

    #[test]
    fn violations_are_ordered_like_in_kube_apiserver() {
        let context = json!({"capabilities": {"add": ["SYS_ADMIN"]}, "seccompProfile": {"type": "Unconfined"}});
        let ports = json!([{"hostPort": 80}, {"hostPort": 81}]);
        let spec = json!({
            "hostPID": true,
            "containers": [{"name": "c", "ports": ports, "securityContext": context}],
            "volumes": [{"name": "v", "hostPath": {"path": "/"}}],
        });
        assert_eq!(
            reasons(Level::Baseline, 36, &spec),
            ["non-default capabilities", "host namespaces", "hostPath volumes", "hostPort", "seccompProfile"]
        );
    }

    #[test]
    fn old_versions_of_the_restricted_level_limit_capabilities() {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"add": ["SYS_ADMIN"]}});
        let spec = json!({
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "c", "securityContext": context}],
        });
        assert_eq!(reasons(Level::Restricted, 21, &spec), ["non-default capabilities"]);
        assert_eq!(reasons(Level::Restricted, 22, &spec), ["unrestricted capabilities"]);
    }
}
