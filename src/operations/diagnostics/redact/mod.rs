//! Decides what a support bundle may contain. Nothing here tries to recognize a secret: a value is hidden unless a rule allows it.
//!
//! - A *name* identifies a member, a user or an object. It is kept if its field is listed in [`NAME_FIELDS`] or [`USER_FIELDS`].
//! - A flag value is kept if `settings` allows the flag or the form of the value.
//! - Any other string is *free text*, such as an error that quotes a webhook's response. `text` keeps only its known words.
//!
//! So a new flag, log field, metric label or status field needs no change here to be safe, only to be more readable.

mod settings;
mod text;

use std::collections::BTreeSet;

use http::Uri;
use serde_json::Value;

pub use self::settings::setting;

/// Replaces whatever is not allowed.
pub const HIDDEN: &str = "[hidden]";
const MAX_NAME_BYTES: usize = 512;

/// The log fields, JSON keys and metric labels whose values are names, or constants from our code.
#[rustfmt::skip]
const NAME_FIELDS: &[&str] = &[
    // Members and their software.
    "build_date", "cluster", "git_commit", "git_version", "leader", "member", "peer", "platform", "replica", "reportedBy",
    "stateHash", "version",
    // Objects.
    "api_service", "apf_fs", "apf_pl", "authorizer", "flow_schema", "group", "name", "namespace", "object_namespace", "objects",
    "plugin", "policy", "policy_binding", "priority_level", "resource", "subresource", "table", "webhook",
    // Constants.
    "cache", "check", "cidr", "database", "error_type", "installation", "kind", "le", "operation", "part", "phase", "result",
    "role", "scope", "setting", "severity", "stage", "step", "threatens", "type", "verb",
];

/// The fields whose values are user names.
const USER_FIELDS: &[&str] = &["client", "impersonatedBy", "impersonated_by", "user", "username"];

/// Redacts the contents of a support bundle.
#[derive(Default)]
pub struct Redactor {
    /// Words that free text may contain in addition to the vocabulary.
    known_words: BTreeSet<String>,
}

impl Redactor {
    /// A redactor that also keeps these words, such as member names, in free text.
    pub fn keeping(words: impl IntoIterator<Item = String>) -> Redactor {
        Redactor { known_words: words.into_iter().collect() }
    }

    /// Redacts the value of a log field, a JSON key or a metric label.
    pub fn field(&self, field: &str, value: &str) -> String {
        match field {
            "user_agent" | "userAgent" => product(value),
            // With HTTP/2, the request log has whole URLs.
            "uri" => self.path(
                value.parse::<Uri>().ok().as_ref().and_then(Uri::path_and_query).map_or(HIDDEN, |path| path.as_str()),
            ),
            "path" | "file" if !value.contains("://") => self.path(value),
            // The slow-request log lists step names, webhook names and durations.
            "steps" if value.split([' ', ',']).all(is_name) => value.to_owned(),
            _ if USER_FIELDS.contains(&field) && (is_name(value) || is_oidc_user(value)) => value.to_owned(),
            _ if NAME_FIELDS.contains(&field) && is_name(value) => value.to_owned(),
            _ => self.text(value),
        }
    }

    /// Redacts every string in the response of `status` or `top`. Keys and numbers come from our code, and are kept.
    pub fn document(&self, document: &mut Value) {
        self.value("", document);
    }

    fn value(&self, field: &str, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.field(field, text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.value(field, item)),
            Value::Object(flags) if field == "settings" => {
                flags.iter_mut().for_each(|(flag, values)| settings::redact_all(flag, values));
            }
            Value::Object(difference) if field == "settingDifferences" => {
                let flag = difference.get("setting").and_then(Value::as_str).unwrap_or_default().to_owned();
                let values = difference.iter_mut().filter(|(key, _)| *key != "setting");
                values.for_each(|(_, values)| settings::redact_all(&flag, values));
            }
            Value::Object(fields) => fields.iter_mut().for_each(|(field, value)| self.value(field, value)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Redacts the label values in whole lines of Prometheus' text format.
    pub fn metrics(&self, text: &str) -> String {
        let redact = |line: &str| self.metric_line(line).unwrap_or_else(|| format!("# {HIDDEN}")) + "\n";
        text.lines().map(redact).collect()
    }

    /// Returns `None` if the line is malformed.
    fn metric_line(&self, line: &str) -> Option<String> {
        if line.starts_with("# HELP ") || line.starts_with("# TYPE ") {
            return Some(line.to_owned());
        }

        let mut redacted = String::with_capacity(line.len());
        let mut rest = line;
        while let Some((before, quoted)) = rest.split_once('"') {
            let label = before.strip_suffix('=')?.rsplit(['{', ',']).next()?;
            let length = closing_quote(quoted)?;
            redacted.extend([before, "\"", &self.field(label, &quoted[..length]), "\""]);
            rest = &quoted[length + 1..];
        }
        let (_, sample) = rest.split_once(' ')?;
        sample.parse::<f64>().is_ok().then(|| redacted + rest)
    }
}

/// The position of the first double quote that no backslash escapes.
fn closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    text.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    })
}

/// Whether a value has the form of a name, possibly shortened with `…`. A request path or a URL doesn't.
fn is_name(value: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/@+…".contains(c);
    let is_location = value.starts_with('/') || value.contains("://");
    value.len() <= MAX_NAME_BYTES && value.chars().all(is_allowed) && !is_location
}

/// Whether a value has the form `https://issuer#subject`, without a password or a query. Shortening may have removed the `#`.
fn is_oidc_user(value: &str) -> bool {
    let Some(rest) = value.strip_prefix("https://") else { return false };
    let Some((issuer, subject)) = rest.split_once('#').or_else(|| rest.split_once('…')) else { return false };
    let is_issuer = is_name(issuer) && !issuer.contains('@');
    // Auth0's subjects look like `github|123`.
    is_issuer && is_name(&subject.replace(['|', '/'], "-"))
}

/// The program and version at the start of a user agent, as in `kubectl/v1.36.0`.
fn product(user_agent: &str) -> String {
    let first = user_agent.split(' ').next().unwrap_or_default();
    if is_name(first) { first.to_owned() } else { HIDDEN.to_owned() }
}
