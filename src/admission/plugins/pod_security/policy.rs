//! The policies of a namespace: the enforced one, and those for warnings and for the audit log.

use std::collections::BTreeMap;

use kontiki_api::kinds::names;
use kontiki_base::config::ConfigError;
use kontiki_base::config::file::Kind;
use serde::Deserialize;

use crate::configuration::Configuration;

/// A level of the Pod Security Standards, from least to most restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

const LEVELS: &[(&str, Level)] =
    &[("privileged", Level::Privileged), ("baseline", Level::Baseline), ("restricted", Level::Restricted)];

/// A level as defined by a version of Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    pub level: Level,
    /// The minor version, or `LATEST`.
    pub version: u32,
}

const LATEST: u32 = u32::MAX;

impl Default for Policy {
    fn default() -> Policy {
        Policy { level: Level::Privileged, version: LATEST }
    }
}

impl std::fmt::Display for Policy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = LEVELS.iter().find(|(_, level)| *level == self.level).map_or("", |(name, _)| name);
        match self.version {
            LATEST => write!(f, "{name}:latest"),
            minor => write!(f, "{name}:v1.{minor}"),
        }
    }
}

/// The prefix of the plugin's namespace labels and audit annotations.
pub const PREFIX: &str = "pod-security.kubernetes.io/";

pub fn parse_level(text: &str) -> Result<Level, &'static str> {
    let found = LEVELS.iter().find(|(name, _)| *name == text).map(|(_, level)| *level);
    found.ok_or("must be one of privileged, baseline, restricted")
}

/// Parses `latest` or `v1.MINOR`. The minor version can't have a sign or leading zeros.
pub fn parse_version(text: &str) -> Result<u32, &'static str> {
    if text == "latest" {
        return Ok(LATEST);
    }
    let minor = text.strip_prefix("v1.").filter(|minor| *minor == "0" || !minor.starts_with('0'));
    let minor = minor.filter(|minor| minor.bytes().all(|byte| byte.is_ascii_digit()));
    minor.and_then(|minor| minor.parse().ok()).ok_or("must be \"latest\" or \"v1.x\"")
}

/// `PodSecurityConfiguration`: the default policies for namespaces without labels, and the exemptions.
#[derive(Default)]
pub struct Settings {
    pub policies: Policies,
    pub exempt: Exemptions,
}

/// The policies for pods in a namespace. Violations of `enforce` are rejected, violations of `audit` go to the audit log,
/// and violations of `warn` are returned as warnings.
#[derive(Debug, Clone, Copy, Default)]
pub struct Policies {
    pub enforce: Policy,
    pub audit: Policy,
    pub warn: Policy,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "camelCase")]
pub struct Exemptions {
    pub usernames: Vec<String>,
    pub namespaces: Vec<String>,
    pub runtime_classes: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct File {
    defaults: BTreeMap<String, String>,
    exemptions: Exemptions,
}

fn check_not_empty(name: &str) -> Vec<String> {
    if name.is_empty() { vec!["must not be empty".to_owned()] } else { Vec::new() }
}

impl Settings {
    pub fn read(configuration: &Configuration) -> Result<Settings, ConfigError> {
        const NAME: &str = "PodSecurity";
        let kind: Kind = (
            &[
                "pod-security.admission.config.k8s.io/v1",
                "pod-security.admission.config.k8s.io/v1beta1",
                "pod-security.admission.config.k8s.io/v1alpha1",
            ],
            "PodSecurityConfiguration",
        );
        let File { defaults, exemptions } = configuration.decode(NAME, kind)?.unwrap_or_default();
        let error = |field: &str, value: &str, why: &str| {
            configuration.error(NAME, format!("{field}: Invalid value: {value:?}: {why}"))
        };
        let known = ["enforce", "enforce-version", "audit", "audit-version", "warn", "warn-version"];
        if let Some((field, value)) = defaults.iter().find(|(field, _)| !known.contains(&field.as_str())) {
            return Err(error(&format!("defaults.{field}"), value, "unknown field"));
        }

        let policy = |mode: &str| {
            let version = format!("{mode}-version");
            let text = |field: &str, default| {
                defaults.get(field).filter(|text| !text.is_empty()).map_or(default, String::as_str)
            };
            let level = text(mode, "privileged");
            let minor = text(&version, "latest");
            Ok(Policy {
                level: parse_level(level).map_err(|why| error(&format!("defaults.{mode}"), level, why))?,
                version: parse_version(minor).map_err(|why| error(&format!("defaults.{version}"), minor, why))?,
            })
        };

        type Check = fn(&str) -> Vec<String>;
        let lists: [(&str, &[String], Check); 3] = [
            ("usernames", &exemptions.usernames, check_not_empty),
            ("namespaces", &exemptions.namespaces, names::dns_label),
            ("runtimeClasses", &exemptions.runtime_classes, names::dns_subdomain),
        ];
        for (list, names, check) in lists {
            for (i, name) in names.iter().enumerate() {
                let mut problems = check(name);
                if names[..i].contains(name) {
                    problems.push("must not be repeated".to_owned());
                }
                if !problems.is_empty() {
                    return Err(error(&format!("exemptions.{list}[{i}]"), name, &problems.join(", ")));
                }
            }
        }

        Ok(Settings {
            policies: Policies { enforce: policy("enforce")?, audit: policy("audit")?, warn: policy("warn")? },
            exempt: exemptions,
        })
    }

    /// Returns the policies according to the labels of a namespace. An invalid enforce level is treated as `restricted`.
    pub fn policies<'l>(&self, label: impl Fn(&str) -> Option<&'l str>) -> Policies {
        let mode_label = |name: &str| label(&format!("{PREFIX}{name}"));
        let Policies { mut enforce, mut audit, mut warn } = self.policies;
        let enforced = mode_label("enforce").map(parse_level);
        if let Some(level) = enforced {
            enforce.level = level.unwrap_or(Level::Restricted);
        }
        if let Some(version) = mode_label("enforce-version") {
            enforce.version = parse_version(version).unwrap_or(LATEST);
        }
        if let Some(level) = mode_label("audit") {
            audit.level = parse_level(level).unwrap_or(Level::Privileged);
        }
        if let Some(version) = mode_label("audit-version") {
            audit.version = parse_version(version).unwrap_or(LATEST);
        }
        let warn_level = mode_label("warn");
        let warn_version = mode_label("warn-version");
        if let Some(level) = warn_level {
            warn.level = parse_level(level).unwrap_or(Level::Privileged);
        }
        if let Some(version) = warn_version {
            warn.version = parse_version(version).unwrap_or(LATEST);
        }
        // Without a warn label, the enforced level also applies to warnings, so users are warned about workloads whose
        // pods will be rejected.
        if warn_level.is_none() && matches!(enforced, Some(Ok(level)) if level > warn.level) {
            warn.level = enforce.level;
            if warn_version.is_none() {
                warn.version = enforce.version;
            }
        }
        Policies { enforce, audit, warn }
    }

    /// The policies in the labels of an exempt namespace, as `MODE=POLICY`. `None` if they would have no effect anyway.
    pub fn ignored<'l>(&self, label: impl Fn(&str) -> Option<&'l str>) -> Option<String> {
        let modes = |Policies { enforce, audit, warn }| [("enforce", enforce), ("audit", audit), ("warn", warn)];
        let labeled = modes(self.policies(&label));
        let defaults = modes(self.policies);
        let allows_all = |policy: Policy| policy.level == Level::Privileged;
        let matches_defaults = labeled
            .iter()
            .zip(defaults)
            .all(|(&(_, policy), (_, default))| policy == default || (allows_all(policy) && allows_all(default)));
        if matches_defaults || labeled.iter().all(|(_, policy)| allows_all(*policy)) {
            return None;
        }

        let has_label =
            |mode: &str| ["", "-version"].iter().any(|suffix| label(&format!("{PREFIX}{mode}{suffix}")).is_some());
        let ignored = labeled.iter().filter(|(mode, policy)| !allows_all(*policy) && has_label(mode));
        Some(ignored.map(|(mode, policy)| format!("{mode}={policy}")).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_override_the_defaults() {
        let describe = |settings: &Settings, labels: &[(&str, &str)]| {
            let label = |name: &str| {
                labels.iter().find(|(key, _)| name.strip_prefix(PREFIX) == Some(key)).map(|(_, value)| *value)
            };
            let Policies { enforce, warn, .. } = settings.policies(label);
            format!("{enforce} {warn}")
        };
        let none = Settings::default();
        assert_eq!(describe(&none, &[]), "privileged:latest privileged:latest");
        assert_eq!(
            describe(&none, &[("enforce", "baseline"), ("enforce-version", "v1.20")]),
            "baseline:v1.20 baseline:v1.20"
        );
        assert_eq!(
            describe(&none, &[("enforce", "baseline"), ("warn", "privileged")]),
            "baseline:latest privileged:latest"
        );
        assert_eq!(describe(&none, &[("enforce", "typo")]), "restricted:latest privileged:latest");
        let baseline = Policy { level: Level::Baseline, version: 30 };
        let settings = Settings {
            policies: Policies { enforce: baseline, audit: baseline, warn: baseline },
            ..Settings::default()
        };
        assert_eq!(describe(&settings, &[]), "baseline:v1.30 baseline:v1.30");
        assert_eq!(describe(&settings, &[("enforce", "privileged")]), "privileged:v1.30 baseline:v1.30");
    }

    #[test]
    fn ignored_labels_of_exempt_namespaces_are_named() {
        let ignored = |labels: &[(&str, &str)]| {
            Settings::default().ignored(|name| {
                labels.iter().find(|(key, _)| name.strip_prefix(PREFIX) == Some(key)).map(|(_, value)| *value)
            })
        };
        assert_eq!(ignored(&[]), None);
        assert_eq!(ignored(&[("enforce", "privileged"), ("audit-version", "v1.30")]), None);
        let labels = [("enforce", "baseline"), ("audit", "restricted"), ("audit-version", "v1.30")];
        assert_eq!(ignored(&labels).as_deref(), Some("enforce=baseline:latest, audit=restricted:v1.30"));
    }
}
