//! Redacts flag values.

use serde_json::Value;

use super::text::{is_address, is_quantity, origin};
use super::{HIDDEN, Redactor};

/// The flags whose values are names of members, hosts, headers or features.
const PUBLIC_FLAGS: &[&str] = &[
    "allow-faults",
    "audit-log-format",
    "audit-log-mode",
    "audit-log-version",
    "audit-webhook-mode",
    "audit-webhook-version",
    "authentication-token-webhook-version",
    "authorization-mode",
    "authorization-webhook-version",
    "disable-admission-plugins",
    "enable-admission-plugins",
    "endpoint-reconciler-type",
    "external-hostname",
    "feature-gates",
    "history-include",
    "initial-cluster",
    "kubelet-preferred-address-types",
    "logging-format",
    "name",
    "oidc-groups-claim",
    "oidc-signing-algs",
    "oidc-username-claim",
    "peer-address",
    "peer-hint",
    "requestheader-allowed-names",
    "requestheader-extra-headers-prefix",
    "requestheader-group-headers",
    "requestheader-uid-headers",
    "requestheader-username-headers",
    "runtime-config",
    "service-node-port-range",
    "tls-cipher-suites",
    "tls-min-version",
    "tls-san",
    "virtual-ip-interface",
];
/// The name endings of the flags whose values are paths.
const PATH_FLAG_ENDINGS: [&str; 8] = ["authority", "certificate", "config", "dir", "file", "key", "manifest", "path"];

/// Redacts the value of a flag. Commas separate the items of a list.
pub fn setting(flag: &str, value: &str) -> String {
    // A password may contain commas, so this applies to the whole value.
    if value.contains('@') {
        return HIDDEN.to_owned();
    }

    let has_url = value.contains("://");
    let is_path = PATH_FLAG_ENDINGS.iter().any(|ending| flag.ends_with(ending));
    let redact = |item: &str| {
        let is_plain = matches!(item, "" | "true" | "false" | "auto") || is_quantity(item) || is_address(item);
        if has_url {
            origin(item).unwrap_or_else(|| HIDDEN.to_owned())
        } else if is_path {
            // Somebody may have passed the key itself instead of its file.
            Redactor::default().path(item)
        } else if is_plain || PUBLIC_FLAGS.contains(&flag) {
            item.to_owned()
        } else {
            HIDDEN.to_owned()
        }
    };
    value.split(',').map(redact).collect::<Vec<_>>().join(",")
}

/// Redacts every string in `values` as a value of `flag`.
pub(super) fn redact_all(flag: &str, values: &mut Value) {
    match values {
        Value::String(value) => *value = setting(flag, value),
        Value::Array(items) => items.iter_mut().for_each(|item| redact_all(flag, item)),
        Value::Object(members) => members.values_mut().for_each(|item| redact_all(flag, item)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
