//! Validation of regular, init and ephemeral containers.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde_json::{Map, Value, json};

use super::resources::{amounts, fits_whole_pod, is_huge_pages, is_sidecar, restarting_policies};
use super::security::check_security_context;
use super::volumes::{Volumes, check_descending_path};
use super::{ValidationOptions, probes};
use crate::core::endpoints::PROTOCOLS;
use crate::core::volume_sources::no_backsteps;
use crate::{names, quantity, texts_of};
use kontiki_values::features::{Gate, Gates};
use kontiki_values::field::{ErrorKind, Errors, Lazy, MAX_ERRORS, Path};
use kontiki_values::object::Fields;
use kontiki_values::quantity::Quantity;
use kontiki_values::release::Release;

/// The parts of the enclosing pod that container validation needs.
pub struct Pod<'p> {
    pub spec: &'p Value,
    pub volumes: Volumes<'p>,
    /// The names in `spec.resourceClaims`.
    claims: BTreeSet<&'p str>,
    pub options: &'p ValidationOptions,
}

impl<'p> Pod<'p> {
    pub fn new(spec: &'p Value, volumes: Volumes<'p>, options: &'p ValidationOptions) -> Pod<'p> {
        let claims = spec.list_at(&["resourceClaims"]).iter().map(|claim| claim.text_at(&["name"]));
        Pod { spec, volumes, claims: claims.filter(|name| !name.is_empty()).collect(), options }
    }

    pub fn grace_period(&self) -> Option<i64> {
        self.spec.int_at(&["terminationGracePeriodSeconds"])
    }
}

/// Adds an error for each format violation that `check` finds in `text`.
fn check_format(errors: &mut Errors, path: &Path<'_>, text: &str, check: names::Check) {
    names::invalid_each(errors, path, text, check(text));
}

fn check_unique_name<'p>(seen: &mut HashSet<&'p str>, name: &'p str, path: &Path<'_>, errors: &mut Errors) {
    if !seen.insert(name) {
        errors.duplicate(&path.child("name"), name);
    }
}

pub fn check_containers(pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let containers = pod.spec.list_at(&["containers"]);
    if containers.is_empty() {
        return errors.required(path, "");
    }
    let mut seen = HashSet::new();
    for (i, container) in containers.iter().enumerate() {
        let container_path = path.index(i);
        check_common(container, pod, &container_path, errors);
        check_unique_name(&mut seen, container.text_at(&["name"]), &container_path, errors);
        probes::check_probes_and_hooks(container, pod, &container_path, errors);
        check_restart_policy(container, pod.options.gates, &container_path, errors);
    }
    check_host_port_conflicts(containers, path, errors);
}

pub fn check_init_containers(pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let mut seen = texts_of(pod.spec.list_at(&["containers"]), "name");
    for (i, container) in pod.spec.list_at(&["initContainers"]).iter().enumerate() {
        let container_path = path.index(i);
        check_common(container, pod, &container_path, errors);
        let gates = pod.options.gates;
        if is_sidecar(container) && !gates.is_on(Gate::RestartAllContainersOnContainerExits) {
            if !container.list_at(&["restartPolicyRules"]).is_empty() {
                let detail = "restartPolicyRules are not allowed for init containers with restart policy Always";
                errors.forbidden(&container_path.child("restartPolicyRules"), detail);
            }
        } else {
            check_restart_policy(container, gates, &container_path, errors);
        }
        let name = container.text_at(&["name"]);
        if !name.is_empty() || seen.contains("") {
            check_unique_name(&mut seen, name, &container_path, errors);
        }
        // Init containers run sequentially, so they can use the same host port.
        check_host_port_conflicts(std::slice::from_ref(container), path, errors);
        if is_sidecar(container) {
            probes::check_probes_and_hooks(container, pod, &container_path, errors);
        } else {
            for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
                if container.at(&[field]).is_some() {
                    let detail = "may not be set for init containers without restartPolicy=Always";
                    errors.forbidden(&container_path.child(field), detail);
                }
            }
            let resize_policy_path = container_path.child("resizePolicy");
            let forbids_restart = !pod.options.allow_resize_restart && errors.gates().release() >= Release::V1_36;
            for j in restarting_policies(container).filter(|_| forbids_restart) {
                let item_path = resize_policy_path.index(j);
                let detail = "must not be set to 'RestartContainer' for non-sidecar initContainers";
                errors.invalid(&item_path.child("restartPolicy"), "RestartContainer", detail);
            }
        }
    }
}

/// Fields that ephemeral containers can't have, because a pod must not depend on them.
const NOT_EPHEMERAL: &[&str] = &[
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];
const NOT_EPHEMERAL_DETAIL: &str = "cannot be set for an Ephemeral Container";

pub fn check_ephemeral_containers(pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let non_ephemeral = ["containers", "initContainers"].iter().flat_map(|list| pod.spec.list_at(&[list]));
    let non_ephemeral: HashSet<&str> = non_ephemeral.map(|container| container.text_at(&["name"])).collect();
    let mut seen = non_ephemeral.clone();
    for (i, container) in pod.spec.list_at(&["ephemeralContainers"]).iter().enumerate() {
        let container_path = path.index(i);
        check_common(container, pod, &container_path, errors);
        check_image_padding(container, &container_path, errors);
        check_unique_name(&mut seen, container.text_at(&["name"]), &container_path, errors);
        let target = container.text_at(&["targetContainerName"]);
        if !target.is_empty() && !non_ephemeral.contains(target) {
            errors.not_found(&container_path.child("targetContainerName"), target);
        }
        for field in NOT_EPHEMERAL {
            let is_set = match container.at(&[field]) {
                Some(Value::Object(map)) if *field == "resources" => !map.is_empty(),
                other => other.is_some(),
            };
            if is_set {
                errors.forbidden(&container_path.child(field), NOT_EPHEMERAL_DETAIL);
            }
        }
        let mounts = container_path.child("volumeMounts");
        for (j, mount) in container.list_at(&["volumeMounts"]).iter().enumerate() {
            for field in ["subPath", "subPathExpr"] {
                if !mount.text_at(&[field]).is_empty() {
                    let mount_path = mounts.index(j);
                    errors.forbidden(&mount_path.child(field), NOT_EPHEMERAL_DETAIL);
                }
            }
        }
    }
}

/// Rejects images with leading or trailing whitespace. This applies to pods, not to templates.
pub fn check_image_padding(container: &Value, path: &Path<'_>, errors: &mut Errors) {
    let image = container.text_at(&["image"]);
    if image.trim() != image {
        errors.invalid(&path.child("image"), image, "must not have leading or trailing whitespace");
    }
}

/// Validates the fields that regular, init and ephemeral containers have in common.
fn check_common(container: &Value, pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let text = |field: &str| container.text_at(&[field]);
    match text("name") {
        "" => errors.required(&path.child("name"), ""),
        name => check_format(errors, &path.child("name"), name, names::dns_label),
    }
    if text("image").is_empty() {
        errors.required(&path.child("image"), "");
    }

    let policy = path.child("terminationMessagePolicy");
    match text("terminationMessagePolicy") {
        "File" | "FallbackToLogsOnError" => {}
        "" => errors.required(&policy, ""),
        other => errors.not_supported(&policy, other, &["File", "FallbackToLogsOnError"]),
    }
    check_ports(container.list_at(&["ports"]), &path.child("ports"), errors);
    check_env(container.list_at(&["env"]), pod.options.gates, &path.child("env"), errors);
    check_env_from(container.list_at(&["envFrom"]), &path.child("envFrom"), errors);
    check_mounts(container, pod, &path.child("volumeMounts"), errors);
    check_devices(container, pod, &path.child("volumeDevices"), errors);
    pull_policy(text("imagePullPolicy"), &path.child("imagePullPolicy"), errors);
    check_resources(container, pod, false, &path.child("resources"), errors);
    check_resize_policy(container, pod, &path.child("resizePolicy"), errors);
    check_security_context(container, pod.spec, &path.child("securityContext"), pod.options, errors);
}

pub fn pull_policy(policy: &str, path: &Path<'_>, errors: &mut Errors) {
    match policy {
        "Always" | "IfNotPresent" | "Never" => {}
        "" => errors.required(path, ""),
        _ => errors.not_supported(path, policy, &["Always", "IfNotPresent", "Never"]),
    }
}

fn check_ports(ports: &[Value], path: &Path<'_>, errors: &mut Errors) {
    let mut seen = HashSet::new();
    for (i, port) in ports.iter().enumerate() {
        let port_path = path.index(i);
        let name = port.text_at(&["name"]);
        if !name.is_empty() {
            let messages = names::port_name(name);
            if !messages.is_empty() {
                names::invalid_each(errors, &port_path.child("name"), name, messages);
            } else if !seen.insert(name) {
                errors.duplicate(&port_path.child("name"), name);
            }
        }
        match port.int_at(&["containerPort"]).unwrap_or_default() {
            0 => errors.required(&port_path.child("containerPort"), ""),
            number => names::port_number(errors, &port_path.child("containerPort"), number),
        }
        if let Some(number) = port.int_at(&["hostPort"]).filter(|number| *number != 0) {
            names::port_number(errors, &port_path.child("hostPort"), number);
        }
        match port.text_at(&["protocol"]) {
            "" => errors.required(&port_path.child("protocol"), ""),
            protocol if !PROTOCOLS.contains(&protocol) => {
                errors.not_supported(&port_path.child("protocol"), protocol, PROTOCOLS);
            }
            _ => {}
        }
    }
}

fn check_host_port_conflicts(containers: &[Value], path: &Path<'_>, errors: &mut Errors) {
    let mut taken = HashSet::new();
    for (i, container) in containers.iter().enumerate() {
        let container_path = path.index(i);
        let ports_path = container_path.child("ports");
        for (j, port) in container.list_at(&["ports"]).iter().enumerate() {
            let number = port.int_at(&["hostPort"]).unwrap_or_default();
            if number == 0 {
                continue;
            }
            let key = format!("{}/{}/{number}", port.text_at(&["protocol"]), port.text_at(&["hostIP"]));
            if taken.contains(&key) {
                let port_path = ports_path.index(j);
                errors.duplicate(&port_path.child("hostPort"), key.as_str());
            } else {
                taken.insert(key);
            }
        }
    }
}

/// Pod fields that environment variables can reference.
const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// Validates the name of an environment variable: printable ASCII characters except `=`.
fn variable_name(text: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if text.is_empty() {
        messages.push("environment variable name must be non-empty".to_owned());
    }
    if text.bytes().any(|b| !(b' '..=b'~').contains(&b) || b == b'=') {
        let detail = "a valid environment variable name must consist only of printable ASCII characters other than '='";
        messages.push(detail.to_owned());
    }
    messages
}

fn check_env(variables: &[Value], gates: Gates, path: &Path<'_>, errors: &mut Errors) {
    for (i, variable) in variables.iter().enumerate() {
        let variable_path = path.index(i);
        match variable.text_at(&["name"]) {
            "" => errors.required(&variable_path.child("name"), ""),
            name => check_format(errors, &variable_path.child("name"), name, variable_name),
        }
        if let Some(source) = variable.at(&["valueFrom"]) {
            check_value_from(source, variable.text_at(&["value"]), gates, &variable_path.child("valueFrom"), errors);
        }
    }
}

fn check_value_from(source: &Value, value: &str, gates: Gates, path: &Path<'_>, errors: &mut Errors) {
    if let Some(reference) = source.at(&["fieldRef"]) {
        check_field_ref(reference, ENV_FIELDS, &path.child("fieldRef"), errors);
    }
    if let Some(reference) = source.at(&["resourceFieldRef"]) {
        check_resource_ref(reference, false, &path.child("resourceFieldRef"), errors);
    }

    for field in ["configMapKeyRef", "secretKeyRef"] {
        if let Some(reference) = source.at(&[field]) {
            let field_path = path.child(field);
            check_format(errors, &field_path.child("name"), reference.text_at(&["name"]), names::dns_subdomain);
            match reference.text_at(&["key"]) {
                "" => errors.required(&field_path.child("key"), ""),
                key => check_format(errors, &field_path.child("key"), key, names::config_map_key),
            }
        }
    }
    if let Some(reference) = source.at(&["fileKeyRef"]) {
        check_file_key_ref(reference, &path.child("fileKeyRef"), errors);
    }

    let source_fields = ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"];
    let source_count = source_fields.iter().filter(|field| source.at(&[field]).is_some()).count();
    if source_count == 0 {
        let last = if gates.is_on(Gate::EnvFiles) { ", `secretKeyRef` or `fileKeyRef`" } else { " or `secretKeyRef`" };
        errors.invalid(
            path,
            "",
            format!("must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`{last}"),
        );
    } else if !value.is_empty() {
        errors.invalid(path, "", "may not be specified when `value` is not empty");
    } else if source_count > 1 {
        errors.invalid(path, "", "may not have more than one field specified at a time");
    }
}

fn check_file_key_ref(reference: &Value, path: &Path<'_>, errors: &mut Errors) {
    let forms: [(&str, names::Check); 2] = [("key", variable_name), ("volumeName", names::dns_label)];
    for (field, check) in forms {
        match reference.text_at(&[field]) {
            "" => errors.required(&path.child(field), ""),
            text => check_format(errors, &path.child(field), text, check),
        }
    }
    match reference.text_at(&["path"]) {
        "" => errors.required(&path.child("path"), ""),
        text => no_backsteps(&path.child("path"), text, errors),
    }
}

/// Converts a field path of the downward API to its current name. Fails if the field is not supported.
fn downward_field(version: &str, label: &str) -> Result<String, String> {
    if version != "v1" {
        return Err(format!("unsupported pod version: {version}"));
    }
    if let Some((path, _)) = subscripted(label) {
        return match path {
            "metadata.annotations" | "metadata.labels" => Ok(label.to_owned()),
            _ => Err(format!("field label does not support subscript: {label}")),
        };
    }
    match label {
        "metadata.annotations" | "metadata.labels" | "spec.restartPolicy" | "spec.schedulerName" | "status.phase" => {
            Ok(label.to_owned())
        }
        "spec.host" => Ok("spec.nodeName".to_owned()),
        _ if ENV_FIELDS.contains(&label) => Ok(label.to_owned()),
        _ => Err(format!("field label not supported: {label}")),
    }
}

/// Splits `path['key']` into path and key.
fn subscripted(label: &str) -> Option<(&str, &str)> {
    let (path, key) = label.strip_suffix("']")?.split_once("['")?;
    (!path.is_empty()).then_some((path, key))
}

/// Validates a `fieldRef`. `known` lists the supported fields.
pub fn check_field_ref(reference: &Value, known: &[&str], path: &Path<'_>, errors: &mut Errors) {
    let version = reference.text_at(&["apiVersion"]);
    if version.is_empty() {
        return errors.required(&path.child("apiVersion"), "");
    }

    let label = reference.text_at(&["fieldPath"]);
    let field_path_field = path.child("fieldPath");
    if label.is_empty() {
        return errors.required(&field_path_field, "");
    }

    let field = match downward_field(version, label) {
        Ok(field) => field,
        Err(why) => return errors.invalid(&field_path_field, label, format!("error converting fieldPath: {why}")),
    };
    match subscripted(&field) {
        Some(("metadata.annotations", key)) => check_format(errors, path, &key.to_lowercase(), names::qualified_name),
        Some((_, key)) => check_format(errors, path, key, names::qualified_name),
        None if !known.contains(&&*field) => errors.not_supported(&field_path_field, field.as_str(), known),
        None => {}
    }
}

const RESOURCE_FIELDS: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const BYTE_DIVISORS: &[&str] = &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Validates a `resourceFieldRef`. In a volume, `containerName` is required.
pub fn check_resource_ref(reference: &Value, in_volume: bool, path: &Path<'_>, errors: &mut Errors) {
    let resource = reference.text_at(&["resource"]);
    let name = resource.strip_prefix("limits.").or(resource.strip_prefix("requests.")).unwrap_or_default();
    let is_huge_page_resource = is_huge_pages(name);
    if in_volume && reference.text_at(&["containerName"]).is_empty() {
        errors.required(&path.child("containerName"), "");
    } else if resource.is_empty() {
        errors.required(&path.child("resource"), "");
    } else if !RESOURCE_FIELDS.contains(&resource) && !is_huge_page_resource {
        errors.not_supported(&path.child("resource"), resource, RESOURCE_FIELDS);
    }

    let divisor = reference.text_at(&["divisor"]);
    if Quantity::parse(divisor).is_ok_and(|divisor| divisor.is_zero()) || divisor.is_empty() {
        return;
    }
    let (known, what) = match name {
        "cpu" => (&["1m", "1"][..], "cpu"),
        "memory" => (BYTE_DIVISORS, "memory"),
        "ephemeral-storage" => (BYTE_DIVISORS, "local ephemeral storage"),
        _ if is_huge_page_resource => (BYTE_DIVISORS, "hugepages"),
        _ => return,
    };
    if !known.contains(&divisor) {
        let values = if what == "cpu" { "1m and 1".to_owned() } else { BYTE_DIVISORS.join(", ") };
        let detail = format!("only divisor's values {values} are supported with the {what} resource");
        errors.invalid(&path.child("divisor"), resource, detail);
    }
}

fn check_env_from(sources: &[Value], path: &Path<'_>, errors: &mut Errors) {
    for (i, source) in sources.iter().enumerate() {
        let source_path = path.index(i);
        let prefix = source.text_at(&["prefix"]);
        if !prefix.is_empty() {
            check_format(errors, &source_path.child("prefix"), prefix, variable_name);
        }
        let mut source_count = 0;
        for field in ["configMapRef", "secretRef"] {
            let Some(reference) = source.at(&[field]) else { continue };
            source_count += 1;
            let field_path = source_path.child(field);
            match reference.text_at(&["name"]) {
                "" => errors.required(&field_path.child("name"), ""),
                // The name is validated as a prefix, like `generateName`.
                name => {
                    let messages = names::dns_subdomain(&names::masked(name));
                    names::invalid_each(errors, &field_path.child("name"), name, messages);
                }
            }
        }
        match source_count {
            0 => errors.invalid(path, "", "must specify one of: `configMapRef` or `secretRef`"),
            1 => {}
            _ => errors.invalid(path, "", "may not have more than one field specified at a time"),
        }
    }
}

fn check_mounts(container: &Value, pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let devices = container.list_at(&["volumeDevices"]);
    let device_names = texts_of(devices, "name");
    let device_paths = texts_of(devices, "devicePath");
    let mut seen = HashSet::new();
    for (i, mount) in container.list_at(&["volumeMounts"]).iter().enumerate() {
        let at = path.index(i);
        let text = |field: &str| mount.text_at(&[field]);
        let name = text("name");
        let mount_path = text("mountPath");
        if name.is_empty() {
            errors.required(&at.child("name"), "");
        }
        if !pod.volumes.contains_key(name) {
            errors.not_found(&at.child("name"), name);
        }
        if mount_path.is_empty() {
            errors.required(&at.child("mountPath"), "");
        }
        if !seen.insert(mount_path) {
            errors.invalid(&at.child("mountPath"), mount_path, "must be unique");
        }
        if device_names.contains(name) {
            errors.invalid(&at.child("name"), name, "must not already exist in volumeDevices");
        }
        if device_paths.contains(mount_path) {
            errors.invalid(&at.child("mountPath"), mount_path, "must not already exist as a path in volumeDevices");
        }
        // Upstream omits the index from these field paths.
        if !text("subPath").is_empty() {
            check_descending_path(&path.child("subPath"), text("subPath"), errors);
        }
        if !text("subPathExpr").is_empty() {
            if !text("subPath").is_empty() {
                let detail = "subPathExpr and subPath are mutually exclusive";
                errors.invalid(&at.child("subPathExpr"), text("subPathExpr"), detail);
            }
            check_descending_path(&path.child("subPathExpr"), text("subPathExpr"), errors);
        }
        check_propagation(mount, container, &path.child("mountPropagation"), errors);
        check_recursive_read_only(mount, &path.child("recursiveReadOnly"), errors);
    }
}

fn check_propagation(mount: &Value, container: &Value, path: &Path<'_>, errors: &mut Errors) {
    const KNOWN: &[&str] = &["Bidirectional", "HostToContainer", "None"];
    let Some(mode) = mount.at(&["mountPropagation"]).and_then(Value::as_str) else { return };
    if !KNOWN.contains(&mode) {
        errors.not_supported(path, mode, KNOWN);
    }
    if mode == "Bidirectional" && container.bool_at(&["securityContext", "privileged"]) != Some(true) {
        errors.forbidden(path, "Bidirectional mount propagation is available only to privileged containers");
    }
}

fn check_recursive_read_only(mount: &Value, path: &Path<'_>, errors: &mut Errors) {
    match mount.at(&["recursiveReadOnly"]).and_then(Value::as_str) {
        None | Some("Disabled") => {}
        Some("Enabled" | "IfPossible") => {
            if mount.bool_at(&["readOnly"]) != Some(true) {
                errors.forbidden(path, "may only be specified when readOnly is true");
            }
            if mount.at(&["mountPropagation"]).is_some_and(|mode| mode != "None") {
                errors.forbidden(path, "may only be specified when mountPropagation is None or not specified");
            }
        }
        Some(other) => errors.not_supported(path, other, &["Disabled", "Enabled", "IfPossible"]),
    }
}

fn check_devices(container: &Value, pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let mounts = container.list_at(&["volumeMounts"]);
    let mount_names = texts_of(mounts, "name");
    let mount_paths = texts_of(mounts, "mountPath");
    let mut names_seen = HashSet::new();
    let mut paths_seen = HashSet::new();
    for (i, device) in container.list_at(&["volumeDevices"]).iter().enumerate() {
        let at = path.index(i);
        let name = device.text_at(&["name"]);
        let device_path = device.text_at(&["devicePath"]);
        if name.is_empty() {
            errors.required(&at.child("name"), "");
        }
        if names_seen.contains(name) {
            errors.invalid(&at.child("name"), name, "must be unique");
        }
        match pod.volumes.get(name) {
            None => errors.not_found(&at.child("name"), name),
            Some(volume) if ["persistentVolumeClaim", "ephemeral"].iter().all(|kind| volume.at(&[kind]).is_none()) => {
                let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                errors.invalid(&at.child("name"), name, detail);
            }
            Some(_) => {}
        }
        if device_path.is_empty() {
            errors.required(&at.child("devicePath"), "");
        }
        if paths_seen.contains(device_path) {
            errors.invalid(&at.child("devicePath"), device_path, "must be unique");
        }
        if device_path.split('/').any(|part| part == "..") {
            errors.invalid(&at.child("devicePath"), device_path, "can not contain backsteps ('..')");
        } else {
            paths_seen.insert(device_path);
        }
        if mount_names.contains(name) {
            errors.invalid(&at.child("name"), name, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(device_path) {
            errors.invalid(&at.child("devicePath"), device_path, "must not already exist as a path in volumeMounts");
        }
        if !name.is_empty() {
            names_seen.insert(name);
        }
    }
}

const ONLY_HUGE_PAGES: &str = "HugePages require cpu or memory";

/// Validates `resources` of a container or of the pod.
pub fn check_resources(owner: &Value, pod: &Pod<'_>, is_pod_level: bool, path: &Path<'_>, errors: &mut Errors) {
    check_amounts(owner, pod.options, is_pod_level, path, errors);
    if has_only_huge_pages(resource_lists(owner)) {
        errors.forbidden(path, ONLY_HUGE_PAGES);
    }
    check_claims(owner, pod, &path.child("claims"), errors);
}

/// Validates the overhead of a pod like the limits of a container.
pub fn check_overhead(pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let Some(overhead) = pod.spec.map_at(&["overhead"]) else { return };
    check_amounts(&json!({"resources": {"limits": overhead}}), pod.options, false, path, errors);
    if has_only_huge_pages([Some(overhead)]) && !pod.options.allow_huge_pages_only_overhead {
        errors.forbidden(path, ONLY_HUGE_PAGES);
    }
}

type ResourceList<'v> = Option<&'v Map<String, Value>>;

/// Returns the limits and the requests of a container or pod spec.
pub fn resource_lists(owner: &Value) -> [ResourceList<'_>; 2] {
    ["limits", "requests"].map(|list| owner.map_at(&["resources", list]))
}

/// Returns true if the lists have huge pages, but neither cpu nor memory.
pub fn has_only_huge_pages<const N: usize>(lists: [ResourceList<'_>; N]) -> bool {
    let names = || lists.iter().flatten().flat_map(|list| list.keys());
    names().any(|name| is_huge_pages(name)) && !names().any(|name| name == "cpu" || name == "memory")
}

fn check_amounts(owner: &Value, options: &ValidationOptions, is_pod_level: bool, path: &Path<'_>, errors: &mut Errors) {
    let limits = amounts(owner, "limits");
    for list in ["limits", "requests"] {
        let list_path = path.child(list);
        for (name, value) in owner.map_at(&["resources", list]).into_iter().flatten() {
            let key = list_path.key(name);
            if is_pod_level {
                check_pod_level_resource_name(name, &key, errors);
            } else {
                quantity::container_resource_name(errors, &key, name);
            }
            quantity::resource_value(errors, &key, name, value);
            let amount = value.as_str().and_then(|text| Quantity::parse(text).ok());
            if let (Some(amount), "requests") = (amount, list) {
                compare_to_limit(name, amount, limits.get(name), path, errors);
            }
            if !options.allow_indivisible_huge_pages && splits_huge_page(name, value) {
                let text = value.as_str().unwrap_or_default();
                errors.invalid(&key, text, format!("{text} is not positive integer multiple of {name}"));
            }
        }
    }
}

fn check_pod_level_resource_name(name: &str, path: &Path<'_>, errors: &mut Errors) {
    let errors_before = errors.count();
    quantity::resource_name(errors, path, name);
    if errors.count() == errors_before && !fits_whole_pod(name) {
        errors.not_supported(path, name, &["cpu", "hugepages-", "memory"]);
    }
}

/// Validates a request against its limit. They must be equal for resources that can't be overcommitted.
fn compare_to_limit(name: &str, amount: Quantity, limit: Option<&Quantity>, path: &Path<'_>, errors: &mut Errors) {
    let allows_overcommit = quantity::is_overcommitted(name);
    match limit {
        Some(limit) if amount != *limit && !allows_overcommit => {
            let detail = format!("must be equal to {name} limit of {limit}");
            errors.invalid(&path.child("requests"), amount.to_string(), detail);
        }
        Some(limit) if amount > *limit => {
            let detail = format!("must be less than or equal to {name} limit of {limit}");
            errors.invalid(&path.child("requests"), amount.to_string(), detail);
        }
        None if !allows_overcommit => {
            let detail = "Limit must be set for non overcommitable resources";
            errors.push(ErrorKind::Required, &path.child("limits"), format!("{name}: {amount}"), detail);
        }
        _ => {}
    }
}

/// Returns true for an amount of huge pages that is not a multiple of their size, or whose size is not a positive integer.
pub fn splits_huge_page(name: &str, amount: &Value) -> bool {
    let Some(size) = name.strip_prefix("hugepages-").map(Value::from) else { return false };
    let bytes = quantity::of(&size).value();
    bytes <= 0 || !quantity::is_whole_amount(&size) || quantity::of(amount).value() % bytes != 0
}

fn check_claims(owner: &Value, pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let known = &pod.claims;
    // `seen` holds claims as `name` or `name/request`; `requests` counts the requests of each claim.
    let mut seen: HashSet<String> = HashSet::new();
    let mut requests: HashMap<&str, usize> = HashMap::new();
    for (i, claim) in owner.list_at(&["resources", "claims"]).iter().enumerate() {
        let claim_path = path.index(i);
        let name = claim.text_at(&["name"]);
        if name.is_empty() {
            errors.required(&claim_path, "");
            continue;
        }
        if seen.contains(name) {
            errors.duplicate(&claim_path, name);
        } else {
            let request = claim.text_at(&["request"]);
            let mut key = name.to_owned();
            if !request.is_empty() {
                check_format(errors, &claim_path.child("request"), request, names::dns_label);
                key = format!("{name}/{request}");
            }
            if seen.contains(&key) {
                errors.duplicate(&claim_path, key.as_str());
            } else if request.is_empty() {
                // The whole claim duplicates each of its requests that was listed earlier.
                for _ in 0..requests.get(name).copied().unwrap_or_default().min(MAX_ERRORS) {
                    errors.duplicate(&claim_path, name);
                }
            }
            if !request.is_empty() {
                *requests.entry(name).or_default() += 1;
            }
            seen.insert(key);
        }
        if !known.contains(name) {
            let detail = Lazy(|| {
                let names: Vec<&str> = known.iter().copied().collect();
                let names = if names.is_empty() { " which is empty".into() } else { format!(": {}", names.join(", ")) };
                format!("must be one of the names in pod.spec.resourceClaims{names}")
            });
            errors.push(ErrorKind::NotFound, &claim_path, name, detail);
        }
    }
}

fn check_resize_policy(container: &Value, pod: &Pod<'_>, path: &Path<'_>, errors: &mut Errors) {
    let never_restarts = pod.spec.text_at(&["restartPolicy"]) == "Never";
    let mut seen = HashSet::new();
    for (i, policy) in container.list_at(&["resizePolicy"]).iter().enumerate() {
        let resource = policy.text_at(&["resourceName"]);
        if !seen.insert(resource) {
            errors.duplicate(&path.index(i), resource);
        }
        match resource {
            "cpu" | "memory" => {}
            "" => errors.required(path, ""),
            _ => errors.not_supported(path, resource, &["cpu", "memory"]),
        }
        let restart = policy.text_at(&["restartPolicy"]);
        match restart {
            "NotRequired" | "RestartContainer" => {}
            "" => errors.required(path, ""),
            _ => errors.not_supported(path, restart, &["NotRequired", "RestartContainer"]),
        }
        if never_restarts && restart != "NotRequired" {
            errors.invalid(path, restart, "must be 'NotRequired' when `restartPolicy` is 'Never'");
        }
    }
}

const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;

/// Validates a container's `restartPolicy`, which overrides that of the pod, and its restart rules for exit codes.
fn check_restart_policy(container: &Value, gates: Gates, path: &Path<'_>, errors: &mut Errors) {
    const POLICIES: &[&str] = &["Always", "Never", "OnFailure"];
    let rules = container.list_at(&["restartPolicyRules"]);
    match container.at(&["restartPolicy"]).and_then(Value::as_str) {
        None if !rules.is_empty() => {
            errors.required(&path.child("restartPolicy"), "must specify restartPolicy when restart rules are used");
        }
        Some(policy) if !POLICIES.contains(&policy) => {
            errors.not_supported(&path.child("restartPolicy"), policy, POLICIES);
        }
        _ => {}
    }

    let policy_rules_path = path.child("restartPolicyRules");
    if rules.len() > MAX_RULES {
        errors.too_many(&policy_rules_path, rules.len(), MAX_RULES);
    }
    let actions: &[&str] = if gates.is_on(Gate::RestartAllContainersOnContainerExits) {
        &["Restart", "RestartAllContainers"]
    } else {
        &["Restart"]
    };
    for (i, rule) in rules.iter().enumerate() {
        let rule_path = policy_rules_path.index(i);
        let action = rule.text_at(&["action"]);
        if !actions.contains(&action) {
            errors.not_supported(&rule_path.child("action"), action, actions);
        }
        let codes = rule_path.child("exitCodes");
        if rule.at(&["exitCodes"]).is_none() {
            errors.required(&codes, "must be specified");
            continue;
        }
        let operator = rule.text_at(&["exitCodes", "operator"]);
        if !matches!(operator, "In" | "NotIn") {
            errors.not_supported(&codes.child("operator"), operator, &["In", "NotIn"]);
        }
        let count = rule.list_at(&["exitCodes", "values"]).len();
        if count > MAX_EXIT_CODES {
            errors.too_many(&codes.child("values"), count, MAX_EXIT_CODES);
        }
    }
}
