//! `--admission-control-config-file`: an `AdmissionConfiguration`, which contains the configuration of plugins or the
//! paths of their configuration files.

use std::path::{Path, PathBuf};

use kontiki_api::codec::decode::matches_ignoring_case;
use kontiki_base::config::ConfigError;
use kontiki_base::config::file::{File, Kind};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// The parsed admission configuration file. The default configures no plugin.
pub struct Configuration {
    file: File,
    plugins: Vec<PluginConfiguration>,
}

impl Default for Configuration {
    fn default() -> Configuration {
        Configuration { file: file(Path::new("")), plugins: Vec::new() }
    }
}

/// Describes the file at `path`, so that errors name the flag and link to the documentation.
fn file(path: &Path) -> File {
    File {
        flag: "--admission-control-config-file",
        path: path.to_owned(),
        fix: "see https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/",
    }
}

/// The body of an `AdmissionConfiguration`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plugins {
    #[serde(default)]
    plugins: Vec<PluginConfiguration>,
}

/// `AdmissionPluginConfiguration`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfiguration {
    name: String,
    #[serde(default)]
    path: PathBuf,
    configuration: Option<Value>,
}

impl Configuration {
    pub fn read(path: &Path) -> Result<Configuration, ConfigError> {
        const KIND_NAME: &str = "AdmissionConfiguration";
        let kind: Kind = (&["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"], KIND_NAME);
        let file = file(path);
        let value = file.parse(&file.content()?)?;

        // Before there was an `AdmissionConfiguration`, two plugins had their configuration at the top of the file.
        let legacy = |(name, key): (&str, &str)| {
            let configuration = Some(json!({ key: value.get(key)? }));
            Some(PluginConfiguration { name: name.into(), path: PathBuf::new(), configuration })
        };
        let keys = [("PodNodeSelector", "podNodeSelectorPluginConfig"), ("ImagePolicyWebhook", "imagePolicy")];
        let mut plugins: Vec<_> = keys.into_iter().filter_map(legacy).collect();
        if plugins.is_empty() || value["kind"] == KIND_NAME {
            let body: Plugins = file.typed(value, kind)?;
            plugins = body.plugins;
        }
        Ok(Configuration { file, plugins })
    }

    /// The names of the plugins in the configuration.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.plugins.iter().map(|plugin| plugin.name.as_str())
    }

    /// Drops the configuration of disabled plugins. Like kube-apiserver, we neither open nor check their files.
    pub fn retain(&mut self, is_enabled: impl Fn(&str) -> bool) {
        self.plugins.retain(|plugin| is_enabled(&plugin.name));
    }

    /// Decodes the configuration of a plugin. Returns `None` if it has none.
    pub fn decode<T: DeserializeOwned>(&self, plugin: &str, kind: Kind) -> Result<Option<T>, ConfigError> {
        self.untyped(plugin)?.map(|(file, value)| file.typed(value, kind)).transpose()
    }

    /// Returns the file that configures a plugin and the undecoded configuration, or `None` if the plugin has none.
    pub fn untyped(&self, plugin: &str) -> Result<Option<(File, Value)>, ConfigError> {
        let Some(entry) = self.plugins.iter().find(|entry| entry.name == plugin) else { return Ok(None) };
        if let Some(value) = &entry.configuration {
            return Ok(Some((self.file.clone(), value.clone())));
        }
        if entry.path.as_os_str().is_empty() {
            return Ok(None);
        }
        let file = self.file.beside(&entry.path);
        let content = file.content()?;
        if content.is_empty() { Ok(None) } else { file.parse(&content).map(|value| Some((file, value))) }
    }

    /// Creates an error about the configuration of a plugin.
    pub fn error(&self, plugin: &str, problem: impl std::fmt::Display) -> ConfigError {
        self.file.error(format!("{plugin}: {problem}"))
    }
}

/// The unread fields of a configuration without a `kind`. Unlike in other files, kube-apiserver ignores the case of these
/// field names, and accepts unknown fields.
pub struct LenientFields(Map<String, Value>);

impl LenientFields {
    pub fn of(value: Value) -> Result<LenientFields, String> {
        match value {
            Value::Object(fields) => Ok(LenientFields(fields)),
            Value::Null => Ok(LenientFields(Map::new())),
            _ => Err("expected keys and values".into()),
        }
    }

    /// Removes a field and returns its value, or null if it is missing.
    pub fn take(&mut self, name: &str) -> Value {
        let key = self.0.keys().rfind(|key| matches_ignoring_case(key, name)).cloned();
        key.and_then(|key| self.0.remove(&key)).unwrap_or_default()
    }

    pub fn warn_about_rest(self, plugin: &str) {
        for field in self.0.keys() {
            tracing::warn!("{plugin}: unknown configuration field {field} has no effect");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_configuration_is_inline_or_in_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        write("own.yaml", "apiVersion: x.io/v1\nkind: K\na: 1\n");
        let path = write(
            "admission.yaml",
            "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n\
             - {name: A, path: own.yaml}\n- {name: B, configuration: {apiVersion: x.io/v1, kind: K, b: 2}}\n",
        );
        let configuration = Configuration::read(&path).unwrap_or_else(|error| panic!("{error}"));
        let of = |plugin| {
            configuration.decode::<Value>(plugin, (&["x.io/v1"], "K")).unwrap_or_else(|error| panic!("{error}"))
        };
        assert_eq!((of("A"), of("B"), of("C")), (Some(json!({"a": 1})), Some(json!({"b": 2})), None));
        assert!(configuration.decode::<Value>("A", (&["x.io/v2"], "K")).is_err());
        for wrong in ["kind: AdmissionConfiguration\n", "apiVersion: apiserver.config.k8s.io/v1\nkind: Other\n", "a: ["]
        {
            assert!(Configuration::read(&write("wrong.yaml", wrong)).is_err(), "{wrong}");
        }
    }
}
