//! Keeps a replica on its cluster's *release*, the Kubernetes minor version. The first replica chooses it. After each *switch* (an
//! upgrade or rollback), every replica reconciles the bootstrap objects, and confirms that in its stored [`Statement`].
//!
//! A replica whose `--emulated-version` or image has changed since its last start records a *wish* for that release, and makes
//! the switch as soon as the preflight checks pass. That is how `kubeadm upgrade` works.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::release::Release;
use kontiki_api::time::unix_now;
use kontiki_api::version;
use kontiki_storage::{Revision, Transaction, View, Write, level};
use kontiki_store::{fresh_view, internal};
use tokio::time::{Instant, sleep};

use super::START_RETRY_INTERVAL;
use super::bootstrap::{self, Scope};
use super::records::Notes;
use kontiki_operations::Server;
use kontiki_operations::release::statement::{PREFIX, Statement};
use kontiki_operations::release::{Options, STORE_TIMEOUT, preview_warning, put, switch, unchanged, wrong_step};
use kontiki_resources::release::{Served, founding_records, since, stored};
use kontiki_server::config::{Config, ConfigError};

/// A check may read all objects, so the pause before the next one is this many times its duration, within these limits.
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The release that the replica in a data directory has last served.
pub fn noted(data_dir: &Path) -> Option<Release> {
    Notes::read(data_dir).ok()??.release?.parse().ok()
}

/// Reinterprets the feature gates and `--runtime-config` for `release`, if it is known and differs from the configured one.
pub(super) fn apply(config: &mut Config, release: Option<Release>) -> std::result::Result<(), ConfigError> {
    let Some(release) = release.filter(|release| *release != config.settings.gates.release()) else { return Ok(()) };
    let chosen = config.release_choices.under(release)?;
    chosen.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    config.settings.gates = chosen.gates;
    config.settings.runtime_config = chosen.runtime_config;
    Ok(())
}

pub(super) struct Follower {
    server: Arc<Server>,
    statement: Statement,
    /// The release that has been logged.
    announced: Release,
    /// The revision of the last switch after which the bootstrap objects were checked.
    bootstrapped: Option<Revision>,
    next_attempt: Instant,
}

impl Follower {
    /// Call this once the replica has caught up. A replica that `is_new` to its cluster never requests a switch.
    pub(super) async fn begin(server: &Arc<Server>, config: &Config, is_new: bool) -> anyhow::Result<Follower> {
        let releases = server.context.types.releases();
        let asked = releases.choices.asked;
        initialize_release(server, asked.unwrap_or(Release::DEFAULT)).await?;
        let view = server.context.replica.store().view();
        let release = served(server, &view)?.release();
        let mut statement = Statement::read(&view, &config.name).unwrap_or_default();
        releases.uses.extend(std::mem::take(&mut statement.uses));
        statement.max_feature_level = config.max_feature_level;
        let asks = asked.map(Release::minor);
        let before = std::mem::replace(&mut statement.asks, asks);
        if asks != before {
            // Request a switch only if the flag has moved in the direction of that switch. `None` sorts before every release, so adding
            // the flag never requests a rollback.
            let wished = asked.filter(|asked| !is_new && asks.cmp(&before) == asked.cmp(&release));
            if let Some(wrong) = wished.and_then(|wished| wrong_step(&view, release, wished)) {
                let problem = format!("this flag or the image specifies 1.{}, but {wrong}", asks.unwrap_or_default());
                let fix = format!("specify {release}, the version that the cluster serves");
                return Err(ConfigError { flag: "--emulated-version", problem, fix }.into());
            }
            statement.wish = wished.map(|_| since(&view));
            statement.waits_for = Vec::new();
        }
        if let Some(asked) = asked.filter(|asked| *asked != release && statement.wish != Some(since(&view))) {
            let advice = match wrong_step(&view, release, asked) {
                Some(_) if asked < release => {
                    "For an imported cluster, only a new import with --emulated-version can change the version"
                }
                _ => "Use `kontiki upgrade` to change the version",
            };
            tracing::warn!(
                "--emulated-version or the image specifies Kubernetes {asked}, but the cluster serves {release}, and \
                 so does this replica. {advice}"
            );
        }
        if release.is_preview() {
            tracing::warn!("{}", preview_warning(release));
        }
        let announced = config.settings.gates.release();
        let next_attempt = Instant::now();
        Ok(Follower { server: server.clone(), statement, announced, bootstrapped: None, next_attempt })
    }

    /// Confirms the release of `view`, and returns whether it has its bootstrap objects. Fails if this replica can't serve it.
    pub(super) async fn step(&mut self, view: View) -> anyhow::Result<bool> {
        let server = self.server.clone();
        let replica = &server.context.replica;
        let releases = server.context.types.releases();
        let current = served(&server, &view)?;
        let switch_revision = since(&view);
        if self.announced != current.release() {
            self.announced = current.release();
            tracing::info!("this replica now serves Kubernetes {}", self.announced);
            current.chosen.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        if self.bootstrapped != Some(switch_revision) {
            if let Err(error) = bootstrap::ensure(&server, Scope::All).await {
                tracing::warn!(%error, "failed to create bootstrap objects");
                return Ok(false);
            }
            self.bootstrapped = Some(switch_revision);
            self.statement.since = switch_revision;
            self.describe(current.release());
        }
        if self.statement.wish != Some(switch_revision) {
            self.statement.wish = None;
            self.statement.waits_for = Vec::new();
        }
        self.statement.uses = releases.uses.recent(unix_now());
        let done = async {
            // The check reads the statement of this replica too.
            self.publish().await?;
            if let Some(wished) = releases.choices.asked.filter(|_| self.statement.wish.is_some()) {
                self.try_switch(current.release(), wished).await?;
                self.publish().await?;
            }
            Ok::<(), ApiError>(())
        };
        if let Err(error) = done.await
            && replica.has_quorum()
        {
            tracing::warn!(%error, "failed to apply the cluster's Kubernetes version");
        }
        Ok(since(&replica.store().view()) == switch_revision)
    }

    /// Records in the statement that this replica serves `release`, and whether it could serve the adjacent ones.
    fn describe(&mut self, release: Release) {
        let own = release.minor();
        let choices = &self.server.context.types.releases().choices;
        let refusal = |minor: u8| match Release::with_minor(minor.into()) {
            Some(_) if minor == own => None,
            Some(other) => match choices.strictly(other) {
                Ok(chosen) => self.server.context.admission.manifests_refusal(chosen.gates),
                Err(error) => Some(format!("{}: {}", error.flag, error.problem)),
            },
            None => Some(format!("Kontiki {} doesn't support this Kubernetes version", version::OWN)),
        };
        self.statement.serves = Some(own);
        self.statement.refusals = (own - 1..=own + 1).map(|minor| (minor, refusal(minor))).collect();
    }

    /// Tries to move the cluster to the release that this replica asks for.
    async fn try_switch(&mut self, from: Release, to: Release) -> Result<()> {
        let began = Instant::now();
        let context = &self.server.context;
        if began < self.next_attempt {
            return Ok(());
        }
        // Roll back only when no replica requests the current release, because the controllers on its machine may need it.
        let needs_current = |statement: &Option<Statement>| {
            statement.as_ref().is_some_and(|statement| statement.asks >= Some(from.minor()))
        };
        let others = Statement::all(&context.replica, &context.replica.store().view()).into_iter();
        let others = others.filter(|(_, statement)| to < from && needs_current(statement));
        let mut waits_for: Vec<_> = others.map(|(name, _)| format!("{name} still asks for {from} or later")).collect();
        if waits_for.is_empty() {
            let verdict = switch(context, to, Options::default()).await?;
            waits_for = [verdict.obstacles, verdict.risks].concat();
        }
        self.next_attempt = Instant::now() + (PAUSE_FACTOR * began.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE);
        for reason in waits_for.iter().filter(|reason| !self.statement.waits_for.contains(reason)) {
            tracing::warn!("this replica asks for Kubernetes {to}, but the cluster stays at {from}: {reason}");
        }
        self.statement.waits_for = waits_for;
        Ok(())
    }

    /// Writes the statement if it has changed, and deletes those of former members.
    async fn publish(&self) -> Result<()> {
        let context = &self.server.context;
        let deadline = Instant::now() + STORE_TIMEOUT;
        let replica = &context.replica;
        let name = context.replica.name();
        let former = |view: &View| -> Vec<Transaction> {
            let members = replica.members();
            let is_member = |name: &str| members.iter().any(|info| info.member.name == name);
            let records = view.prefix(PREFIX).filter(|record| !is_member(&record.key.as_str()[PREFIX.len()..]));
            records.map(|record| internal::delete(record)).collect()
        };
        let view = replica.store().view();
        if !replica.has_quorum()
            || Statement::read(&view, name).as_ref() == Some(&self.statement) && former(&view).is_empty()
        {
            return Ok(());
        }
        let value = serde_json::to_vec(&self.statement).map_err(ApiError::internal)?;
        let own = Transaction { conditions: Vec::new(), writes: vec![put(&format!("{PREFIX}{name}"), value)] };
        context.proposer.propose(own, deadline).await?;
        // With an outdated list of members, the statement of a new one would be deleted.
        for deletion in former(&fresh_view(replica, deadline).await?) {
            context.proposer.propose(deletion, deadline).await?;
        }
        Ok(())
    }
}

/// Fails if this binary lacks the release of the cluster, or if its flags are not valid there.
fn served<'s>(server: &'s Server, view: &View) -> anyhow::Result<&'s Served> {
    let release = match stored(view) {
        Ok(release) => release.unwrap_or(Release::DEFAULT),
        Err(problem) => bail!("{problem}, which the cluster serves: start a later release of Kontiki"),
    };
    let served = server.context.types.releases().served(release);
    served.map_err(|error| anyhow::anyhow!("the cluster serves Kubernetes {release}: {error}"))
}

/// Gives a new cluster its release, unless another founder is faster.
async fn initialize_release(server: &Server, release: Release) -> anyhow::Result<()> {
    let replica = &server.context.replica;
    loop {
        let view = replica.store().view();
        if stored(&view) != Ok(None) {
            return Ok(());
        }
        let mut records = founding_records(release);
        if replica.store().level() >= level::RELEASES {
            records.retain(|(key, _)| key != level::KEY);
        } else if release != Release::DEFAULT
            && let Some(old) =
                replica.cluster_status().await.into_iter().flatten().find(|status| status.level < level::RELEASES)
        {
            bail!(
                "a cluster of Kubernetes {release} needs feature level {}, and {} has level {}: upgrade Kontiki there, or \
                 remove its --max-feature-level",
                level::RELEASES,
                old.name,
                old.level
            );
        }
        // An earlier release of Kontiki writes no release, and begins with the namespaces.
        let keys = records.iter().map(|(key, _)| key.as_str()).chain(["namespaces/kube-system"]);
        let conditions = keys.map(|key| unchanged(&view, key)).collect();
        let writes: Vec<Write> = records.into_iter().map(|(key, value)| put(&key, value)).collect();
        let written = async {
            let deadline = Instant::now() + STORE_TIMEOUT;
            server.context.proposer.propose(Transaction { conditions, writes }, deadline).await?;
            fresh_view(replica, deadline).await
        };
        if let Err(error) = written.await {
            tracing::warn!(%error, "failed to store the Kubernetes version");
            sleep(START_RETRY_INTERVAL).await;
        }
    }
}
