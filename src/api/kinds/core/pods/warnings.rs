//! Warnings about valid pods and templates, such as deprecated fields and duplicate ports.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::{self, Display};
use std::ops::Bound;
use std::rc::Rc;

use serde_json::Value;

use super::scheduling::{PREFERRED, REQUIRED};
use super::security::{APP_ARMOR, SECCOMP_CONTAINER, SECCOMP_POD, app_armor_field, containers};
use crate::core::node::{better_label, deprecated_label};
use crate::names;
use crate::quantity::is_whole_amount;
use kontiki_values::field::{abridged, go_quote};
use kontiki_values::object::Fields;

/// Annotations that no longer have an effect.
const OBSOLETE_ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
];

/// Deprecated volume types, with their names in upstream's warnings.
const DEPRECATED_VOLUMES: &[(&str, &str, &str)] = &[
    ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Pairwise comparisons stop after this number of warnings, or after a warning of at least `MAX_WARNING_BYTES`. Clients
/// receive at most 4 KiB of warnings.
const MAX_WARNINGS: usize = 1000;
const MAX_WARNING_BYTES: usize = 4096;

fn is_full(warnings: &[String]) -> bool {
    warnings.len() >= MAX_WARNINGS || warnings.last().is_some_and(|last| last.len() >= MAX_WARNING_BYTES)
}

const SECCOMP_GONE: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
const APP_ARMOR_OLD: &str = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
const NULL_SELECTOR: &str = "a null labelSelector results in matching no pod";

/// Returns the warnings about `owner`, which is the pod template at `path`, or a pod if `path` is empty.
pub fn warnings(owner: &Value, path: &str) -> Vec<String> {
    let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
    let spec_path = [prefix.as_str(), "spec"].concat();
    let empty = Value::Null;
    let spec = owner.at(&["spec"]).unwrap_or(&empty);
    let mut warnings = Vec::new();
    scheduling_warnings(spec, &spec_path, &mut warnings);
    for (key, message) in OBSOLETE_ANNOTATIONS {
        if owner.at(&["metadata", "annotations", key]).is_some() {
            warnings.push(format!("{prefix}metadata.annotations[{key}]: {message}"));
        }
    }
    volume_warnings(spec, &spec_path, &mut warnings);
    duplicate_warnings(spec, "hostAliases", "ip", &spec_path, &mut warnings);
    duplicate_warnings(spec, "imagePullSecrets", "name", &spec_path, &mut warnings);
    for (i, secret) in spec.list_at(&["imagePullSecrets"]).iter().enumerate() {
        if secret.text_at(&["name"]).is_empty() {
            warnings.push(format!("{spec_path}.imagePullSecrets[{i}].name: invalid empty name \"\""));
        }
    }

    for name in BYTE_RESOURCES {
        fraction_warning(spec.at(&["overhead", name]), format_args!("{spec_path}.overhead[{name}]"), &mut warnings);
    }
    if spec.at(&["securityContext", "seccompProfile"]).is_none()
        && owner.at(&["metadata", "annotations", SECCOMP_POD]).is_some()
    {
        warnings.push(format!("{prefix}metadata.annotations[{SECCOMP_POD}]: {SECCOMP_GONE}"));
    }

    for (list, i, container) in containers(spec) {
        profile_warnings(owner, container, &prefix, &mut warnings);
        container_warnings(container, format_args!("{spec_path}.{list}[{i}]"), &mut warnings);
    }
    port_warnings(spec, &spec_path, &mut warnings);
    port_name_warnings(spec, &spec_path, &mut warnings);
    if spec.int_at(&["terminationGracePeriodSeconds"]).is_some_and(|seconds| seconds < 0) {
        let message = "must be >= 0; negative values are invalid and will be treated as 1";
        warnings.push(format!("{spec_path}.terminationGracePeriodSeconds: {message}"));
    }
    affinity_warnings(spec, &spec_path, &mut warnings);
    address_warnings(spec, &spec_path, &mut warnings);
    warnings
}

fn scheduling_warnings(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    for (key, _) in spec.map_at(&["nodeSelector"]).into_iter().flatten() {
        if let Some(message) = better_label(key) {
            warnings.push(format!("{path}.nodeSelector[{key}]: {message}"));
        }
    }

    let node = format_args!("{path}.affinity.nodeAffinity");
    let terms = spec.list_at(&["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"]);
    for (i, term) in terms.iter().enumerate() {
        label_warnings(term, &format!("{node}.{REQUIRED}.nodeSelectorTerms[{i}]"), warnings);
    }

    for (i, term) in spec.list_at(&["affinity", "nodeAffinity", PREFERRED]).iter().enumerate() {
        if let Some(preference) = term.at(&["preference"]) {
            let at = format!("{node}.{PREFERRED}[{i}].preference");
            label_warnings(preference, &at, warnings);
            value_warnings(preference, &at, warnings);
        }
    }

    for (i, constraint) in spec.list_at(&["topologySpreadConstraints"]).iter().enumerate() {
        let at = format!("{path}.topologySpreadConstraints[{i}]");
        warnings.extend(deprecated_label(&format!("{at}.topologyKey"), constraint.text_at(&["topologyKey"])));
        if constraint.at(&["labelSelector"]).is_none() {
            warnings.push(format!("{at}.labelSelector: {NULL_SELECTOR}"));
        }
    }
}

/// Warns about deprecated node labels.
fn label_warnings(term: &Value, path: &str, warnings: &mut Vec<String>) {
    for (i, expression) in term.list_at(&["matchExpressions"]).iter().enumerate() {
        warnings.extend(deprecated_label(&format!("{path}.matchExpressions[{i}].key"), expression.text_at(&["key"])));
    }
}

/// Warns about values that are not valid label values. In required terms, they are errors.
fn value_warnings(term: &Value, path: &str, warnings: &mut Vec<String>) {
    for (i, expression) in term.list_at(&["matchExpressions"]).iter().enumerate() {
        for (j, value) in expression.list_at(&["values"]).iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            for message in names::label_value(value) {
                warnings.push(format!("{path}.matchExpressions[{i}].values[{j}]: {value} is invalid, {message}"));
            }
        }
    }
}

fn volume_warnings(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    let volumes = spec.list_at(&["volumes"]);
    for (i, volume) in volumes.iter().enumerate() {
        for (field, shown, message) in DEPRECATED_VOLUMES {
            if volume.at(&[field]).is_some() {
                warnings.push(format!("{path}.volumes[{i}].{shown}: {message}"));
            }
        }
        let at = format_args!("{path}.volumes[{i}].ephemeral.volumeClaimTemplate.spec.resources");
        for list in ["requests", "limits"] {
            let amount = volume.at(&["ephemeral", "volumeClaimTemplate", "spec", "resources", list, "storage"]);
            if let Some(amount) = amount.filter(|amount| !is_whole_amount(amount)) {
                warnings.push(format!(
                    "{at}.{list}[storage]: fractional byte value {amount} is invalid, must be an integer"
                ));
            }
        }
    }

    for volume in volumes {
        overlap_warnings(volume, warnings);
    }
}

fn paths(source: &Value) -> Vec<&str> {
    source.list_at(&["items"]).iter().map(|item| item.text_at(&["path"])).collect()
}

/// Warns about files of a volume that have the same path, or whose path is a parent directory of another file.
fn overlap_warnings(volume: &Value, warnings: &mut Vec<String>) {
    let name = go_quote(abridged(volume.text_at(&["name"])));
    let sources = [("configMap", "ConfigMap", "name"), ("secret", "Secret", "secretName"), ("downwardAPI", "", "")];
    for (field, kind, reference) in sources {
        let Some(source) = volume.at(&[field]) else { continue };
        let what = if kind.is_empty() {
            "DownwardAPI".to_owned()
        } else {
            format!("{kind} {}", go_quote(source.text_at(&[reference])))
        };
        let message = format!("volume {name} ({what}): overlapping paths");
        let mut files = Files::default();
        for path in paths(source) {
            files.add(path, "", &message, warnings);
        }
    }

    let projected: Vec<_> = volume.list_at(&["projected", "sources"]).iter().map(projection).collect();
    let message = format!("volume {name} (Projected): overlapping paths");
    let mut files = Files::default();
    for source in &projected {
        let Some(listed) = source else {
            if !is_full(warnings) {
                warnings.push(format!("volume {name} (Projected) has no sources provided"));
            }
            continue;
        };
        for (path, what) in listed {
            files.add(path, what, &message, warnings);
        }
    }
}

/// The paths of the files in a source of a projected volume, each with a description of the source. Returns `None` for
/// an empty source.
fn projection(source: &Value) -> Option<Vec<(&str, Rc<str>)>> {
    let (kind, content) = source.as_object()?.iter().next()?;
    let named = |origin: &str, name: &str| Rc::from(format!(" ({origin} {})", go_quote(name)));
    let items_from = |origin: Rc<str>| paths(content).into_iter().map(|path| (path, origin.clone())).collect();
    Some(match kind.as_str() {
        "configMap" => items_from(named("ConfigMap", content.text_at(&["name"]))),
        "secret" => items_from(named("Secret", content.text_at(&["name"]))),
        "downwardAPI" => items_from(" (DownwardAPI)".into()),
        "serviceAccountToken" => vec![(content.text_at(&["path"]), " (ServiceAccountToken)".into())],
        "clusterTrustBundle" => {
            let name = content.at(&["name"]).or_else(|| content.at(&["signerName"])).and_then(Value::as_str);
            vec![(content.text_at(&["path"]), named("ClusterTrustBundle", name.unwrap_or_default()))]
        }
        "podCertificate" => vec![
            (content.text_at(&["certificateChainPath"]), " (PodCertificate chain)".into()),
            (content.text_at(&["keyPath"]), " (PodCertificate key)".into()),
            (content.text_at(&["credentialBundlePath"]), " (PodCertificate credential bundle)".into()),
        ],
        _ => Vec::new(),
    })
}

/// The files of a volume.
#[derive(Default)]
struct Files<'v> {
    /// Paths with a description of their source, in the order of the volume.
    listed: Vec<(&'v str, &'v str)>,
    /// Indexes into `listed`.
    by_path: BTreeMap<&'v str, Vec<usize>>,
}

impl<'v> Files<'v> {
    /// Adds a file, and a warning for each file that it overlaps with.
    fn add(&mut self, path: &'v str, origin: &'v str, message: &str, warnings: &mut Vec<String>) {
        let path = path.trim_end_matches('/');
        if path.is_empty() || is_full(warnings) {
            return;
        }
        for (other, other_origin) in self.overlapping(path).into_iter().map(|index| self.listed[index]) {
            if is_full(warnings) {
                return;
            }
            warnings.push(format!("{message}: {}{origin} with {}{other_origin}", go_quote(path), go_quote(other)));
        }
        self.by_path.entry(path).or_default().push(self.listed.len());
        self.listed.push((path, origin));
    }

    /// Indexes of the files at this path, at its parents and below it, in the order of the volume.
    fn overlapping(&self, path: &str) -> Vec<usize> {
        let below = format!("{path}/");
        let after = self.by_path.range::<str, _>((Bound::Included(below.as_str()), Bound::Unbounded));
        let mut indexes: Vec<usize> = after
            .take_while(|(other, _)| other.starts_with(&below))
            .flat_map(|(_, indexes)| indexes)
            .copied()
            .collect();
        // Parent paths are prefixes of this path and sort before it. Every entry between such a prefix and this path
        // also starts with the prefix, so the search can continue from the common prefix of the entry and this path.
        let mut end = Bound::Included(path);
        while let Some((other, at)) = self.by_path.range::<str, _>((Bound::Unbounded, end)).next_back() {
            if below.strip_prefix(other).is_some_and(|rest| rest.starts_with('/')) {
                indexes.extend(at);
            }
            let common: usize =
                path.chars().zip(other.chars()).take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum();
            end =
                if common < other.len() { Bound::Included(&path[..common]) } else { Bound::Excluded(&path[..common]) };
        }
        indexes.sort_unstable();
        indexes
    }
}

fn duplicate_warnings(spec: &Value, list: &str, field: &str, path: &str, warnings: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (i, item) in spec.list_at(&[list]).iter().enumerate() {
        let text = item.text_at(&[field]);
        if !seen.insert(text) {
            warnings.push(format!("{path}.{list}[{i}].{field}: duplicate {field} {}", go_quote(text)));
        }
    }
}

/// Resources that are measured in bytes.
const BYTE_RESOURCES: [&str; 2] = ["memory", "ephemeral-storage"];

/// Warns about fractional amounts of bytes.
fn fraction_warning(amount: Option<&Value>, path: impl Display, warnings: &mut Vec<String>) {
    if let Some(amount) = amount.filter(|amount| !is_whole_amount(amount)) {
        warnings.push(format!("{path}: fractional byte value {amount} is invalid, must be an integer"));
    }
}

/// Warns about seccomp and AppArmor annotations of a container. Only AppArmor annotations still have an effect.
fn profile_warnings(owner: &Value, container: &Value, prefix: &str, warnings: &mut Vec<String>) {
    let Some(annotations) = owner.at(&["metadata", "annotations"]) else { return };
    let annotation = |key: &str| annotations.get(key).and_then(Value::as_str);
    let name = container.text_at(&["name"]);
    let key = format!("{SECCOMP_CONTAINER}{name}");
    if container.at(&["securityContext", "seccompProfile"]).is_none() && annotation(&key).is_some() {
        warnings.push(format!("{prefix}metadata.annotations[{key}]: {SECCOMP_GONE}"));
    }
    // For pods (empty `prefix`), the AppArmor annotation is copied to the field on creation, which adds the warning.
    let container_profile = container.at(&["securityContext", "appArmorProfile"]);
    if prefix.is_empty() || container_profile.is_some() {
        return;
    }
    let key = format!("{APP_ARMOR}{name}");
    let pod_profile = owner.at(&["spec", "securityContext", "appArmorProfile"]);
    if annotation(&key).is_some_and(|profile| pod_profile.is_none() || app_armor_field(profile).as_ref() != pod_profile)
    {
        warnings.push(format!("{prefix}metadata.annotations[{key}]: {APP_ARMOR_OLD}"));
    }
}

/// The deprecation warning for an AppArmor annotation of a pod.
pub fn app_armor_warning(container: &str) -> String {
    format!("metadata.annotations[{APP_ARMOR}{container}]: {APP_ARMOR_OLD}")
}

fn container_warnings(container: &Value, path: impl Display, warnings: &mut Vec<String>) {
    for name in BYTE_RESOURCES {
        for list in ["limits", "requests"] {
            let amount = container.at(&["resources", list, name]);
            fraction_warning(amount, format_args!("{path}.resources.{list}[{name}]"), warnings);
        }
    }

    let variables = container.list_at(&["env"]);
    let mut seen = HashSet::with_capacity(variables.len());
    for (i, variable) in variables.iter().enumerate() {
        let name = variable.text_at(&["name"]);
        if seen.insert(name) {
            continue;
        }
        let reference = format!("$({name})");
        let value = variable.text_at(&["value"]);
        let extends_previous =
            variable.at(&["valueFrom"]).is_none() && value != reference && value.contains(&reference);
        if !extends_previous {
            let message = "hides previous definition of";
            let rest = "which may be dropped when using apply";
            warnings.push(format!("{path}.env[{i}]: {message} {}, {rest}", go_quote(name)));
        }
    }
}

/// The field path of a container port. It is formatted only for a warning.
struct PortPath<'p> {
    spec: &'p str,
    list: &'p str,
    container: usize,
    port: usize,
}

impl Display for PortPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}[{}].ports[{}]", self.spec, self.list, self.container, self.port)
    }
}

/// The host address and host port of a container port, to detect conflicts.
#[derive(Clone, Copy)]
struct Listener<'p> {
    ip: &'p str,
    host_port: i64,
}

impl Listener<'_> {
    /// Returns how the warning describes a conflict between two listeners, or `None` if they don't conflict.
    fn conflict(self, other: Listener<'_>) -> Option<&'static str> {
        if self.ip == other.ip && self.host_port == other.host_port {
            Some("duplicate")
        } else if self.host_port == 0 || other.host_port == 0 {
            Some("overlapping")
        } else if self.host_port == other.host_port && (self.ip.is_empty() != other.ip.is_empty()) {
            Some("dangerously ambiguous")
        } else {
            None
        }
    }
}

/// Warns about duplicate and overlapping container ports, in one container or across containers.
fn port_warnings(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    let mut listeners: Vec<(PortPath<'_>, Listener<'_>)> = Vec::new();
    // Indexes into `listeners` by container port, protocol and host port; `by_ip` also by host address.
    let mut by_host_port: BTreeMap<(i64, &str, i64), Vec<usize>> = BTreeMap::new();
    let mut by_ip: HashMap<(i64, &str, i64, &str), Vec<usize>> = HashMap::new();
    for (list, i, container) in containers(spec) {
        for (j, port) in container.list_at(&["ports"]).iter().enumerate() {
            let port_path = PortPath { spec: path, list, container: i, port: j };
            let ip = port.text_at(&["hostIP"]);
            let protocol = port.text_at(&["protocol"]);
            let number = |field: &str| port.int_at(&[field]).unwrap_or_default();
            let host_port = number("hostPort");
            let container_port = number("containerPort");
            if !ip.is_empty() && host_port == 0 {
                let name = port.text_at(&["name"]);
                warnings.push(format!(
                    "{port_path}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{container_port} \
                     Protocol:{protocol} HostIP:{ip}}}"
                ));
            }
            if is_full(warnings) {
                return;
            }

            // Look up only the earlier listeners that can conflict, instead of comparing all pairs. Host port 0 means unset.
            let on_host_port =
                |host_port: i64| by_host_port.get(&(container_port, protocol, host_port)).into_iter().flatten();
            let on_host_ip = |ip| by_ip.get(&(container_port, protocol, host_port, ip)).into_iter().flatten();
            let mut others: Vec<usize> = match (host_port, ip) {
                (0, _) => {
                    let all =
                        by_host_port.range((container_port, protocol, i64::MIN)..=(container_port, protocol, i64::MAX));
                    all.flat_map(|(_, others)| others).copied().collect()
                }
                (_, "") => on_host_port(0).chain(on_host_port(host_port)).copied().collect(),
                _ => on_host_port(0).chain(on_host_ip(ip)).chain(on_host_ip("")).copied().collect(),
            };
            others.sort_unstable();
            let listener = Listener { ip, host_port };
            for (other_path, other) in others.into_iter().map(|index| &listeners[index]) {
                if let Some(what) = listener.conflict(*other) {
                    warnings.push(format!("{port_path}: {what} port definition with {other_path}"));
                }
            }
            by_host_port.entry((container_port, protocol, host_port)).or_default().push(listeners.len());
            by_ip.entry((container_port, protocol, host_port, ip)).or_default().push(listeners.len());
            listeners.push((port_path, listener));
        }
    }
}

/// Warns about duplicate port names. Only the first port with a name can be selected by name.
fn port_name_warnings(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    let mut first: HashMap<&str, PortPath<'_>> = HashMap::new();
    for (list, i, container) in containers(spec) {
        for (j, port) in container.list_at(&["ports"]).iter().enumerate() {
            let name = port.text_at(&["name"]);
            let at = PortPath { spec: path, list, container: i, port: j };
            if name.is_empty() {
                continue;
            }
            match first.entry(name) {
                Entry::Occupied(other) => {
                    let name = go_quote(name);
                    let other = other.get();
                    let effect = format!("services and probes that select ports by name will use {other}");
                    warnings.push(format!("{at}: duplicate port name {name} with {other}, {effect}"));
                }
                Entry::Vacant(slot) => {
                    slot.insert(at);
                }
            }
        }
    }
}

fn affinity_warnings(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (list, inner) in [(REQUIRED, ""), (PREFERRED, ".podAffinityTerm")] {
            for (i, term) in spec.list_at(&["affinity", kind, list]).iter().enumerate() {
                let selector = if inner.is_empty() {
                    term.at(&["labelSelector"])
                } else {
                    term.at(&["podAffinityTerm", "labelSelector"])
                };
                if selector.is_none() {
                    warnings.push(format!("{path}.affinity.{kind}.{list}[{i}]{inner}.labelSelector: {NULL_SELECTOR}"));
                }
            }
        }
    }
}

/// Warns about IP addresses that are not in canonical form.
fn address_warnings(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    if let Some(Value::Array(servers)) = spec.at(&["dnsConfig", "nameservers"]) {
        warnings.extend(names::spelling_warnings(&format!("{path}.dnsConfig.nameservers"), servers));
    }
    for (i, alias) in spec.list_at(&["hostAliases"]).iter().enumerate() {
        warnings.extend(names::spelling_warning(&format!("{path}.hostAliases[{i}].ip"), alias.text_at(&["ip"])));
    }
}
