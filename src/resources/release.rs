//! Tracks the Kubernetes version (*release*) that the cluster emulates, and the feature gates and APIs that follow from
//! it.
//!
//! The version is stored in a record, so all replicas change it at the same revision, and snapshots contain it.
//! `operations::release` performs upgrades and rollbacks.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_api::discovery::{Registry, RuntimeConfig, all_versions};
use kontiki_api::features::{self, Gate, Gates};
use kontiki_api::release::Release;
use kontiki_base::config::ConfigError;
use kontiki_storage::{Record, Revision, Store, View, level};

use super::api_use::Uses;
use super::settings::Settings;

/// The key of the record with the current version, such as `1.35`. Clusters that have never left [`Release::DEFAULT`]
/// may lack it.
pub const CURRENT: &str = kontiki_store::rules::RELEASE;
/// The key of the record with the version before the last upgrade. It exists as long as a rollback is possible.
pub const PREVIOUS: &str = "_release/previous";
/// The flag that requests a version.
pub const FLAG: &str = "emulated-version";

/// Parses a version record. Fails if this binary doesn't support the version.
pub fn read(record: &Record) -> Result<Release, String> {
    String::from_utf8_lossy(&record.value).parse()
}

/// Returns the cluster's version, or `None` for a new cluster that has no namespaces yet.
pub fn stored(view: &View) -> Result<Option<Release>, String> {
    match view.get(CURRENT) {
        Some(record) => read(record).map(Some),
        None => Ok(view.prefix("namespaces/").next().map(|_| Release::DEFAULT)),
    }
}

/// The keys and values with which a new cluster has a release. The feature level keeps out the releases of Kontiki that
/// would ignore it.
pub fn founding_records(release: Release) -> Vec<(String, Bytes)> {
    let level = (release != Release::DEFAULT).then(|| (level::KEY.to_owned(), level::RELEASES.to_string().into()));
    level.into_iter().chain([(CURRENT.to_owned(), release.to_string().into())]).collect()
}

/// Returns the version to which the cluster can roll back, if any.
pub fn previous(view: &View) -> Option<Release> {
    read(view.get(PREVIOUS)?).ok()
}

/// The revision from which the current release has been served.
pub fn since(view: &View) -> Revision {
    view.get(CURRENT).map_or(0, |record| record.modified)
}

/// The flags whose meaning depends on the release.
#[derive(Debug, Clone, Default)]
pub struct Choices {
    /// The items of `--feature-gates`, separated by commas.
    pub gates: String,
    /// The items of `--runtime-config`, separated by commas.
    pub apis: String,
    /// The release that the flag or the image of this replica names.
    pub asked: Option<Release>,
}

impl Choices {
    /// Applies a flag that the replica has inherited from its cluster, if it is one of these.
    pub fn inherit(&mut self, flag: &str, items: &[String]) {
        match flag {
            "feature-gates" => self.gates = items.join(","),
            "runtime-config" => self.apis = items.join(","),
            _ => {}
        }
    }

    /// Parses the flags for a version. Fails if a gate or API is not valid in it.
    pub fn strictly(&self, release: Release) -> Result<Chosen, ConfigError> {
        let error = |flag, problem| ConfigError {
            flag,
            problem,
            fix: format!(
                "use values that are valid in Kubernetes {release}, or select their Kubernetes version with --{FLAG}"
            ),
        };
        let features::flag::Parsed { gates, warnings } = features::flag::parse_for(release, self.gates.split(','))
            .map_err(|refusal| error("--feature-gates", refusal.problem))?;
        let runtime_config = if self.apis.is_empty() {
            // Saves reading the schema of a release that is not served.
            RuntimeConfig::default()
        } else {
            RuntimeConfig::parse_for(release, self.apis.split(','))
                .map_err(|problem| error("--runtime-config", problem))?
                .0
        };
        let source = if self.gates.is_empty() { "" } else { "--feature-gates: " };
        let warnings = warnings.iter().map(|warning| format!("{source}{warning}")).collect();
        Ok(Chosen { gates, runtime_config, warnings })
    }

    /// Like [`Self::strictly`], but tolerates a rolling upgrade, in which a replica has the flags for the requested
    /// version while it serves another. Gates and APIs that only the requested version has are ignored with a warning.
    pub fn under(&self, release: Release) -> Result<Chosen, ConfigError> {
        let Some(asked) = self.asked.filter(|asked| *asked != release) else { return self.strictly(release) };
        let has_gate = |release, item: &str| {
            let name = item.trim().trim_start_matches("kube:").split('=').next().unwrap_or_default();
            Gate::named_in(release, name.trim()).is_some()
        };
        let has_api = |release, item: &str| RuntimeConfig::parse_for(release, [item]).is_ok();
        let mut warnings = Vec::new();
        let mut supported_items = |flag: &str, items: &str, has: &dyn Fn(Release, &str) -> bool| {
            let items = items.split(',').filter(|item| !item.is_empty());
            let (ignored, kept): (Vec<_>, Vec<_>) = items.partition(|item| has(asked, item) && !has(release, item));
            warnings.extend(ignored.iter().map(|item| format!("{flag}: {item} has no effect in Kubernetes {release}")));
            kept.join(",")
        };
        let gates = supported_items("--feature-gates", &self.gates, &has_gate);
        let apis = supported_items("--runtime-config", &self.apis, &has_api);
        let mut chosen = Choices { gates, apis, asked: None }.strictly(release)?;
        chosen.warnings.extend(warnings);
        Ok(chosen)
    }
}

/// The meaning of the [`Choices`] in one release.
pub struct Chosen {
    pub gates: Gates,
    pub runtime_config: RuntimeConfig,
    /// Warnings about flag values that have no effect.
    pub warnings: Vec<String>,
}

/// What this replica serves in one release.
pub struct Served {
    pub chosen: Chosen,
    pub builtin: Arc<Registry>,
}

impl Served {
    fn new(mut chosen: Chosen) -> Served {
        let Chosen { gates, runtime_config, warnings } = &mut chosen;
        for resource in all_versions(gates.release()).resources().filter(|resource| runtime_config.is_on(resource)) {
            if let Some(gate) = resource.gate().filter(|gate| !gates.is_on(*gate)) {
                warnings.push(format!("{resource:?} is not served, because the feature gate {gate} is off"));
            }
        }
        Served { builtin: Arc::new(runtime_config.registry(*gates)), chosen }
    }

    pub fn release(&self) -> Release {
        self.chosen.gates.release()
    }
}

/// Follows the release in the state of this replica.
pub struct Releases {
    store: Store,
    pub choices: Choices,
    /// The version at startup. It is also served until the cluster has stored a version.
    at_startup: Served,
    /// The other versions by [`Release::index`], built on first use.
    others: [OnceLock<Result<Served, ConfigError>>; Release::ALL.len()],
    /// Caches [`Self::look_up`]: the revision in the upper 48 bits, then one byte each for the previous and the current
    /// minor version. A minor version of 0 stands for none.
    looked_up: AtomicU64,
    /// The recent users of APIs that an upgrade or rollback may remove.
    pub uses: Uses,
}

/// The versions in the records [`PREVIOUS`] and [`CURRENT`].
struct StoredReleases {
    previous: Option<Release>,
    current: Option<Release>,
}

impl Releases {
    pub fn new(store: Store, settings: &Settings, choices: Choices) -> Releases {
        let gates = settings.gates;
        let runtime_config = settings.runtime_config.clone();
        let at_startup = Served::new(Chosen { gates, runtime_config, warnings: Vec::new() });
        at_startup.chosen.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Releases {
            store,
            choices,
            at_startup,
            others: Default::default(),
            looked_up: u64::MAX.into(),
            uses: Uses::default(),
        }
    }

    /// Returns the stored versions. Every request and event needs them, so they are read only once per revision.
    fn look_up(&self) -> StoredReleases {
        let mut packed = self.looked_up.load(Relaxed);
        if packed & !0xffff != self.store.applied_revision() << 16 {
            let view = self.store.view();
            let minor = |release: Option<Release>| u64::from(release.map_or(0, Release::minor));
            packed = view.revision() << 16 | minor(previous(&view)) << 8 | minor(stored(&view).ok().flatten());
            self.looked_up.store(packed, Relaxed);
        }
        let unpack = |bits: u64| Release::with_minor((bits & 0xff) as u32);
        StoredReleases { previous: unpack(packed >> 8), current: unpack(packed) }
    }

    /// Returns what this replica would serve in a version. Fails if its flags are not valid in that version.
    pub fn served(&self, release: Release) -> Result<&Served, &ConfigError> {
        if release == self.at_startup.release() {
            return Ok(&self.at_startup);
        }
        self.others[release.index()].get_or_init(|| self.choices.under(release).map(Served::new)).as_ref()
    }

    /// Returns what this replica serves now. If it can't serve the cluster's version, this is the startup version until
    /// `replica::release` stops the process, within a second.
    pub fn current(&self) -> &Served {
        self.look_up().current.and_then(|release| self.served(release).ok()).unwrap_or(&self.at_startup)
    }

    pub fn previous(&self) -> Option<&Served> {
        self.served(self.look_up().previous?).ok()
    }

    pub fn gates(&self) -> Gates {
        self.current().chosen.gates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_of_the_asked_release_wait_for_it() {
        let gates = "ConstrainedImpersonation=true,WatchList=false".to_owned();
        let choices = Choices { gates, apis: String::new(), asked: Some(Release::V1_35) };
        assert!(choices.strictly(Release::V1_34).is_err());
        let before = choices.under(Release::V1_34).unwrap();
        assert!(!before.gates.is_on(Gate::ConstrainedImpersonation) && !before.gates.is_on(Gate::WatchList));
        assert!(before.warnings.iter().any(|warning| warning.contains("ConstrainedImpersonation=true has no effect")));
        assert!(choices.under(Release::V1_35).unwrap().gates.is_on(Gate::ConstrainedImpersonation));
        assert!(Choices { asked: None, ..choices.clone() }.under(Release::V1_34).is_err());
        assert!(Choices { gates: "Misspelt=true".into(), ..choices }.under(Release::V1_34).is_err());
    }
}
