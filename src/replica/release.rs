//! The release of Kubernetes belongs to the cluster. The first replica publishes it among the settings, and no flag changes
//! it afterwards.

use kontiki_api::discovery::RuntimeConfig;
use kontiki_api::features;
use kontiki_api::release::Release;
use kontiki_storage::View;

use crate::server::config::{Config, ConfigError};
use crate::server::settings::{Published, release_in};

const FLAG: &str = "--emulated-version";

/// `None` for a cluster that is being founded.
pub fn stored(view: &View) -> Result<Option<Release>, ConfigError> {
    let fix = "use the release of Kontiki that has founded the cluster, or a later one".into();
    let unknown = |problem| ConfigError { flag: "--data-dir", problem, fix };
    let published = release_in(&Published::read(view).agreed).map_err(unknown)?;
    // Imports and the first release of Kontiki have objects, but no settings.
    Ok(published.or_else(|| view.prefix("namespaces/").next().map(|_| Release::DEFAULT)))
}

/// Refuses a replica that would serve another release than that of its cluster.
pub fn check(config: &Config, view: &View) -> Result<(), ConfigError> {
    let own = config.settings.gates.release();
    let Some(theirs) = stored(view)?.filter(|theirs| *theirs != own) else { return Ok(()) };
    let problem =
        format!("the cluster serves Kubernetes {theirs} and can't change its release, but this replica has {own}");
    Err(ConfigError { flag: FLAG, problem, fix: format!("start it with {FLAG}={theirs}") })
}

/// Reads the flags whose meaning depends on the release again, for another one.
pub fn apply(config: &mut Config, release: Release) -> Result<(), ConfigError> {
    if config.settings.gates.release() == release {
        return Ok(());
    }
    let items = |name: &str| config.flags.get(name).into_iter().flat_map(|items| items.split(','));
    let error = |flag, problem| ConfigError {
        flag,
        problem,
        fix: format!("use values of Kubernetes {release}, which the cluster serves"),
    };
    let parsed = features::flag::parse_for(release, items("feature-gates"))
        .map_err(|refusal| error("--feature-gates", refusal.problem))?;
    let (runtime_config, _) = RuntimeConfig::parse_for(release, items("runtime-config"))
        .map_err(|problem| error("--runtime-config", problem))?;
    for warning in parsed.warnings {
        tracing::warn!("--feature-gates: {warning}");
    }
    (config.settings.gates, config.settings.runtime_config) = (parsed.gates, runtime_config);
    Ok(())
}
