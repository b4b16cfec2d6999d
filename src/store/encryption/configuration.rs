//! `EncryptionConfiguration`: which resources are encrypted, and with which providers. The rules and messages of its
//! validation are those of kube-apiserver.

use std::time::Duration;

use kontiki_api::codec::base64;
use kontiki_api::field::{Errors, Path, aggregate};
use kontiki_api::time::{parse_duration, print_duration};
use kontiki_base::config::ConfigError;
use kontiki_base::config::file::{File, Kind};
use serde::Deserialize;
use serde_json::json;

use super::kms::Kms;
use super::providers::{Cipher, Provider};

const KIND: Kind = (&["apiserver.config.k8s.io/v1"], "EncryptionConfiguration");
/// The name before Kubernetes 1.13, which kube-apiserver still accepts.
const LEGACY_KIND: Kind = (&["v1"], "EncryptionConfig");
const AES_KEY_BYTES: &[usize] = &[16, 24, 32];
const SECRETBOX_KEY_BYTES: &[usize] = &[32];
const DEFAULT_KMS_TIMEOUT: &str = "3s";

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct EncryptionConfiguration {
    resources: Vec<Resources>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Resources {
    resources: Vec<String>,
    providers: Vec<Entry>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Entry {
    aesgcm: Option<Keys>,
    aescbc: Option<Keys>,
    secretbox: Option<Keys>,
    identity: Option<Identity>,
    kms: Option<KmsEntry>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Keys {
    keys: Vec<NamedKey>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct NamedKey {
    name: String,
    secret: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
struct KmsEntry {
    api_version: Option<String>,
    name: String,
    cachesize: Option<i64>,
    endpoint: String,
    timeout: Option<String>,
}

/// The providers for some resources. The first one encrypts, and all decrypt.
pub struct Rule {
    /// Names such as `secrets`, `deployments.apps`, `*.apps`, `*.` (the core group) and `*.*`.
    pub resources: Vec<String>,
    pub providers: Vec<Provider>,
}

impl Rule {
    /// Whether the rule selects the objects of a table.
    pub fn selects(&self, table: &str) -> bool {
        let table = table.strip_prefix("_custom.").unwrap_or(table);
        let group = table.split_once('.').map_or("", |(_, group)| group);
        self.resources.iter().any(|resource| match resource.strip_prefix("*.") {
            Some(selected) => selected == "*" || selected == group,
            None => resource.strip_suffix('.').unwrap_or(resource) == table,
        })
    }
}

/// Decodes and validates the content of a file.
pub fn read(file: &File, content: &[u8]) -> Result<Vec<Rule>, ConfigError> {
    let value = file.parse(content)?;
    let kind = if value["kind"] == LEGACY_KIND.1 { LEGACY_KIND } else { KIND };
    let configuration: EncryptionConfiguration = file.typed(value, kind)?;
    let mut errors = Errors::default();
    let rules = compile(configuration, &mut errors);
    if errors.is_empty() { Ok(rules) } else { Err(file.error(aggregate(errors.kept()))) }
}

fn compile(configuration: EncryptionConfiguration, errors: &mut Errors) -> Vec<Rule> {
    let root = Path::new("resources");
    if configuration.resources.is_empty() {
        errors.required(&root, "at least one resources is required");
    }
    let mut kms_names = Vec::new();
    let mut rules: Vec<Rule> = Vec::new();
    for (i, Resources { resources, providers: entries }) in configuration.resources.into_iter().enumerate() {
        let at = root.index(i);
        let (named, provided) = (at.child("resources"), at.child("providers"));
        if resources.is_empty() {
            errors.required(&named, format!("at least one {named} is required"));
        }
        check_overlap(&resources, &named, errors);
        for (j, resource) in resources.iter().enumerate() {
            if let Some(problem) = problem_of(resource) {
                errors.invalid(&named.index(j), resource, problem);
            }
            let group = resource.split_once('.').map_or("", |(_, group)| group);
            let masks =
                |earlier: &&String| matches!(earlier.strip_prefix("*."), Some(all) if all == "*" || all == group);
            if let Some(earlier) = rules.iter().flat_map(|rule| &rule.resources).find(masks) {
                errors.invalid(&named.index(j), resource, format!("resource is masked by earlier rule {earlier:?}"));
            }
        }
        if entries.is_empty() {
            errors.required(&provided, format!("at least one {provided} is required"));
        }
        let mut providers = Vec::new();
        for (j, entry) in entries.into_iter().enumerate() {
            providers.extend(entry.compile(&provided.index(j), &mut kms_names, errors));
        }
        rules.push(Rule { resources, providers });
    }
    rules
}

fn problem_of(resource: &str) -> Option<&'static str> {
    let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
    Some(match (name, group) {
        _ if resource.to_lowercase() != resource => "resource name should not contain capital letters",
        _ if resource == "*" => {
            "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
        }
        ("apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations", "") => {
            "resources which do not have REST API/s cannot be encrypted"
        }
        (_, "events.k8s.io") => {
            "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config \
             file"
        }
        (_, "extensions") => "'extensions' group has been removed and cannot be used for encryption",
        (name, "*") if name != "*" => "encrypting the same resource across groups is not supported",
        _ => return None,
    })
}

fn check_overlap(resources: &[String], path: &Path<'_>, errors: &mut Errors) {
    let parts = |resource: &String| {
        let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
        (name.to_owned(), group.to_owned())
    };
    let all: Vec<_> = resources.iter().map(parts).collect();
    let pairs = || all.iter().enumerate().flat_map(|(i, one)| all[i + 1..].iter().map(move |other| (one, other)));
    if pairs().any(|(one, other)| one == other) {
        errors.invalid(path, json!(resources), "the same resource cannot be specified multiple times");
    }
    let is_any = |part: &(String, String)| part.0 == "*" && part.1 == "*";
    let overlaps = |(one, other): (&(String, String), &(String, String))| {
        one != other && (is_any(one) || is_any(other) || one.1 == other.1 && (one.0 == "*" || other.0 == "*"))
    };
    if pairs().any(overlaps) {
        let why = "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they \
                   will be masked";
        errors.invalid(path, json!(resources), why);
    }
}

impl Entry {
    fn compile(self, path: &Path<'_>, kms_names: &mut Vec<String>, errors: &mut Errors) -> Vec<Provider> {
        let given = [
            self.kms.is_some(),
            self.aesgcm.is_some(),
            self.aescbc.is_some(),
            self.secretbox.is_some(),
            self.identity.is_some(),
        ];
        match given.into_iter().filter(|given| *given).count() {
            0 => {
                let why =
                    "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity";
                errors.invalid_unshown(path, why);
            }
            1 => {}
            _ => {
                let why =
                    "more than one provider specified in a single element, should split into different list elements";
                errors.invalid_unshown(path, why);
            }
        }
        if let Some(kms) = self.kms {
            return kms.compile(&path.child("kms"), kms_names, errors).into_iter().collect();
        }
        for (name, keys, cipher, lengths) in [
            ("aesgcm", self.aesgcm, Cipher::AesGcm, AES_KEY_BYTES),
            ("aescbc", self.aescbc, Cipher::AesCbc, AES_KEY_BYTES),
            ("secretbox", self.secretbox, Cipher::Secretbox, SECRETBOX_KEY_BYTES),
        ] {
            let Some(Keys { keys }) = keys else { continue };
            let at = path.child(name);
            let at = at.child("keys");
            if keys.is_empty() {
                errors.required(&at, "at least one keys is required");
            }
            let keys = keys.into_iter().enumerate();
            return keys.filter_map(|(i, key)| key.compile(cipher, lengths, &at.index(i), errors)).collect();
        }
        vec![Provider::Identity]
    }
}

impl NamedKey {
    fn compile(self, cipher: Cipher, lengths: &[usize], path: &Path<'_>, errors: &mut Errors) -> Option<Provider> {
        if self.name.is_empty() {
            errors.required(&path.child("name"), "name is a mandatory field for a key");
        }
        let at = path.child("secret");
        if self.secret.is_empty() {
            errors.required(&at, "secret is a mandatory field for a key");
            return None;
        }
        let Ok(secret) = base64::decode(&self.secret) else {
            errors.invalid(&at, "REDACTED", "secrets must be base64 encoded");
            return None;
        };
        if !lengths.contains(&secret.len()) {
            let expected = lengths.iter().map(usize::to_string).collect::<Vec<_>>().join(" ");
            let why =
                format!("secret is not of the expected length, got {}, expected one of [{expected}]", secret.len());
            errors.invalid(&at, "REDACTED", why);
            return None;
        }
        Some(Provider::Key { cipher, name: self.name, secret })
    }
}

/// The socket of a URL after `unix:`. A name that begins with `@` is abstract, and `/@` is the way to write that in a URL.
fn socket_of(url: &str) -> String {
    let path = url.split(['?', '#']).next().unwrap_or_default();
    let path = path
        .strip_prefix("//localhost")
        .filter(|path| path.starts_with('/'))
        .or(path.strip_prefix("//"))
        .unwrap_or(path);
    let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    path.strip_prefix('/').filter(|name| name.starts_with('@')).unwrap_or(&path).to_owned()
}

impl KmsEntry {
    fn compile(self, path: &Path<'_>, names: &mut Vec<String>, errors: &mut Errors) -> Option<Provider> {
        let at = path.child("name");
        if self.name.is_empty() {
            errors.required(&at, "name is a mandatory field for a provider");
        }
        if self.name.contains(':') {
            let why = format!("invalid KMS provider name {}, must not contain ':'", self.name);
            errors.invalid(&at, &self.name, why);
        }
        if names.contains(&self.name) {
            let why = format!("duplicate KMS provider name {}, names must be unique", self.name);
            errors.invalid(&at, &self.name, why);
        }
        names.push(self.name.clone());
        let text = self.timeout.as_deref().unwrap_or(DEFAULT_KMS_TIMEOUT);
        let timeout = match parse_duration(text) {
            Ok(nanos) => u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).ok_or_else(|| print_duration(nanos)),
            Err(_) => Err(text.to_owned()),
        };
        if let Err(shown) = &timeout {
            errors.invalid(&path.child("timeout"), shown, "timeout should be a positive value");
        }
        let at = path.child("endpoint");
        let socket = match self.endpoint.split_once(':') {
            _ if self.endpoint.is_empty() => {
                errors.invalid(&at, "", "endpoint is a mandatory field for a kms");
                None
            }
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("unix") => Some(socket_of(rest)),
            other => {
                let scheme = other.map_or("", |(scheme, _)| scheme);
                let why = format!("unsupported scheme \"{scheme}\" for KMS provider, only unix is supported");
                errors.invalid(&at, &self.endpoint, why);
                None
            }
        };
        let at = path.child("apiVersion");
        match self.api_version.as_deref() {
            Some("v2") => {
                if let Some(size) = self.cachesize {
                    errors.invalid(&path.child("cachesize"), size, "cachesize is not supported in v2");
                }
            }
            // The default of kube-apiserver, which disables it unless a feature gate is set.
            None | Some("v1") => errors.invalid(&at, "v1", "KMSv1 is deprecated and not supported, use KMSv2 instead"),
            Some(version) => {
                let why = "unsupported apiVersion apiVersion for KMS provider, only v1 and v2 are supported";
                errors.invalid(&at, version, why);
            }
        }
        Some(Provider::Kms(Kms::new(self.name, &socket?, Duration::from_nanos(timeout.ok()?))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> File {
        File { flag: "--encryption-provider-config", path: "file".into(), fix: "see the documentation" }
    }

    fn parse(resources: &str) -> Result<Vec<Rule>, String> {
        let text =
            format!("apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: {resources}");
        read(&file(), text.as_bytes()).map_err(|error| error.problem)
    }

    #[test]
    fn first_matching_rule_selects_a_table() {
        let rules = parse(
            "[{resources: [secrets, '*.example.com'], providers: [{identity: {}}]}, {resources: ['*.'], providers: [{identity: \
             {}}]}, {resources: ['*.*'], providers: [{identity: {}}]}]",
        );
        let rules = rules.unwrap();
        for (table, expected) in [
            ("secrets", 0),
            ("widgets.example.com", 0),
            ("_custom.widgets.example.com", 0),
            ("configmaps", 1),
            ("deployments.apps", 2),
        ] {
            assert_eq!(rules.iter().position(|rule| rule.selects(table)), Some(expected), "{table}");
        }
    }

    #[test]
    fn endpoints_are_urls() {
        for (url, socket) in
            [("///a/b", "/a/b"), ("/a/b", "/a/b"), ("///@a", "@a"), ("//localhost/a%20b?c", "/a b"), ("//a", "a")]
        {
            assert_eq!(socket_of(url), socket);
        }
    }

    #[tokio::test]
    async fn invalid_configurations_get_the_errors_of_kube_apiserver() {
        for (resources, expected) in [
            ("[]", "resources: Required value: at least one resources is required"),
            (
                "[{resources: [secrets]}]",
                "resources[0].providers: Required value: at least one resources[0].providers is required",
            ),
            (
                "[{resources: ['*'], providers: [{identity: {}}]}]",
                "use '*.' to encrypt all the resources from core API group",
            ),
            ("[{resources: [secrets, '*.'], providers: [{identity: {}}]}]", "as they will be masked"),
            ("[{resources: [secrets, secrets], providers: [{identity: {}}]}]", "cannot be specified multiple times"),
            ("[{resources: [events.events.k8s.io], providers: [{identity: {}}]}]", "Use 'events' instead"),
            (
                "[{resources: [secrets], providers: [{aescbc: {keys: [{name: a, secret: c2hvcnQ=}]}}]}]",
                "resources[0].providers[0].aescbc.keys[0].secret: Invalid value: \"REDACTED\": secret is not of the expected \
                 length, got 5, expected one of [16 24 32]",
            ),
            ("[{resources: [secrets], providers: [{identity: {}, aesgcm: {keys: []}}]}]", "more than one provider"),
            (
                "[{resources: [secrets], providers: [{kms: {apiVersion: v2, name: a, endpoint: 'tcp://a', timeout: 0s}}]}]",
                "unsupported scheme \"tcp\" for KMS provider, only unix is supported",
            ),
            ("[{resources: [secrets], providers: [{kms: {name: a, endpoint: 'unix:///a'}}]}]", "KMSv1 is deprecated"),
        ] {
            let error = parse(resources).err().unwrap_or_default();
            assert!(error.contains(expected), "{resources}: {error}");
        }
    }
}
