//! Keeps a running replica's records current: its settings and memory limit in the store, and the files [`Notes`] and [`MemberRecord`].

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ticks;
use kontiki_raft::Replica;
use kontiki_storage::Outcome;
use tokio::time::{Instant, sleep_until};

use super::memory::Monitor;
use super::records::{self, MemberRecord, Notes, Past, hex};
use super::release::Follower;
use super::settings::InForce;
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_operations::settings::{Difference, Published, shown};
use kontiki_resources::release::stored;
use kontiki_server::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the cluster is steady and the store doesn't change, comparisons of the records back off up to this pause.
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(5);
/// The interval at which files are written again, in case that has failed or somebody has replaced their directory.
const REWRITE_INTERVAL: Duration = Duration::from_secs(60);

pub struct RecordWriter {
    server: Arc<Server>,
    replica: Replica,
    memory: Monitor,
    config: Config,
    /// The settings that this replica runs with.
    in_force: InForce,
    notes: Notes,
    /// The values of the [`MemberRecord`] fields of the same names.
    former_addresses: Vec<String>,
    alone_in: Option<PathBuf>,
    /// The last content of the files, and when it was written.
    written: Option<(Notes, MemberRecord, Instant)>,
    /// The files whose write failure has been logged, by their position in `write_files`.
    failures: BTreeSet<usize>,
    /// The differences in settings that have been logged.
    differences: Vec<Difference>,
}

impl RecordWriter {
    pub fn new(server: &Arc<Server>, config: Config, in_force: InForce, notes: Notes) -> RecordWriter {
        let replica = server.context.replica.clone();
        let former_addresses = MemberRecord::former_addresses(&MemberRecord::all(&config), replica.cluster());
        let alone_in = MemberRecord::alone_in(&config);
        RecordWriter {
            replica,
            server: server.clone(),
            memory: Monitor::default(),
            config,
            in_force,
            notes,
            former_addresses,
            alone_in,
            written: None,
            failures: BTreeSet::new(),
            differences: Vec::new(),
        }
    }

    /// Whether this data has ever had peers. Before the first read barrier, a member that joined just before a crash may be missed.
    pub fn past(&self) -> Past {
        if self.replica.members().len() > 1 { Past::Shared } else { self.notes.past }
    }

    /// Only returns if this replica can't serve the release of its cluster.
    pub async fn run(mut self, mut follower: Follower) -> anyhow::Error {
        let mut compared_revision = 0;
        let mut compared_at = Instant::now();
        loop {
            sleep_until(ticks::next(CHECK_INTERVAL)).await;
            kontiki_base::tasks::progress(super::loops::MAX_STALL);
            let view = self.replica.store().view();
            // Record a switch before confirming it, because the next start may have flags that need the new release.
            if let Ok(Some(release)) = stored(&view)
                && self.notes.release != Some(release.to_string())
            {
                self.write_files().await;
            }
            if let Err(error) = follower.step(view).await {
                return error;
            }

            let revision = self.replica.store().applied_revision();
            let pause = (self.replica.steady_for() / 10).min(MAX_IDLE_PAUSE);
            if revision == compared_revision && compared_at.elapsed() < pause {
                continue;
            }
            compared_revision = revision;
            compared_at = Instant::now();

            self.publish().await;
            if let Err(error) = kontiki_operations::setup::maintain(&self.server).await {
                tracing::warn!(%error, "failed to update the members and names in the cluster settings");
            }
            self.write_files().await;
        }
    }

    /// Writes the values of this replica to the store if they have changed, and logs differences.
    pub async fn publish(&mut self) {
        self.in_force.adopt(&self.server.context.types.releases().current().chosen);
        self.in_force.adopt_keys(&self.server);
        if let Err(error) = self.try_publish().await
            && self.replica.has_quorum()
        {
            tracing::warn!(%error, "failed to publish the settings of this replica");
        }
        let (published, differences) = Published::of(&self.replica);
        self.memory.check(&self.replica, self.config.memory_limit, &published, &self.server.context.quota);
        for difference in differences.iter().filter(|difference| !self.differences.contains(difference)) {
            tracing::warn!("the members differ in a setting that must agree: {difference}");
        }
        self.differences = differences;
    }

    async fn try_publish(&self) -> anyhow::Result<()> {
        let replica = &self.replica;
        let deadline = store_deadline(replica);
        let change = |view: &kontiki_storage::View| {
            // Overwriting an unreadable record would lose the other members' settings. The status reports the record.
            let before = Published::try_read(view).ok()?;
            let mut after = before.with(replica.cluster(), replica.id(), self.in_force.values(), &replica.members());
            after.memory_limits.insert(replica.id(), self.config.memory_limit.0);
            (before != after).then_some((before, after))
        };
        while change(&replica.store().view()).is_some() {
            // With an outdated list of members, the values of a new one would be dropped.
            let view = kontiki_store::fresh_view(replica, deadline).await?;
            let Some((before, after)) = change(&view) else { break };
            if let Outcome::Committed { .. } =
                self.server.context.proposer.propose(after.replace(&view)?, deadline).await?
            {
                for (setting, old) in &before.agreed {
                    if let Some(new) = after.agreed.get(setting).filter(|new| *new != old) {
                        tracing::warn!(
                            "--{setting}: the cluster's value changes from {} to {}",
                            shown(old),
                            shown(new)
                        );
                    }
                }
                break;
            }
        }
        Ok(())
    }

    /// Writes the notes and the record if they have changed.
    pub async fn write_files(&mut self) {
        let cluster = self.replica.cluster();
        let members = self.replica.members();
        let published = Published::try_read(&self.replica.store().view());
        let is_readable = published.is_ok();
        let published = published.unwrap_or_default();
        self.notes.cluster = Some(hex(cluster));
        self.notes.past = self.past();
        if let Ok(Some(release)) = stored(&self.replica.store().view()) {
            self.notes.release = Some(release.to_string());
        }
        for (setting, value) in &mut self.notes.inherited {
            if let Some(agreed) = published.agreed.get(setting) {
                value.clone_from(agreed);
            }
        }
        self.former_addresses.retain(|address| members.iter().all(|info| info.member.address != *address));
        let awaited = members.iter().filter(|info| info.id != self.replica.id() && !info.is_witness());
        // Only a readable record shows that a member has never run.
        let awaited = awaited.filter(|info| is_readable && !published.members.contains_key(&info.id));
        let record = MemberRecord {
            cluster: hex(cluster),
            members: members.iter().map(|info| (info.member.name.clone(), info.member.address.clone())).collect(),
            awaited: awaited.map(|info| info.member.name.clone()).collect(),
            former_addresses: self.former_addresses.clone(),
            alone_in: self.alone_in.clone(),
        };
        let is_current = |(notes, written, at): &(Notes, MemberRecord, Instant)| {
            *notes == self.notes && *written == record && at.elapsed() < REWRITE_INTERVAL
        };
        if self.written.as_ref().is_some_and(is_current) {
            return;
        }
        self.written = Some((self.notes.clone(), record.clone(), Instant::now()));
        let config = self.config.clone();
        let notes = self.notes.clone();
        let writing = tokio::task::spawn_blocking(move || {
            let records = config.pki_dirs().into_iter().map(|dir| {
                if MemberRecord::is_taken(&dir, &config) { Ok(()) } else { record.write(&dir, &config.name) }
            });
            records.chain([records::replace(&Notes::file(&config.data_dir), &notes)]).collect::<Vec<_>>()
        });
        let outcomes = writing.await.unwrap_or_else(|error| vec![Err(error.into())]);
        for (file, outcome) in outcomes.into_iter().enumerate() {
            match outcome {
                Ok(()) => drop(self.failures.remove(&file)),
                Err(error) if self.failures.insert(file) => tracing::warn!(
                    error = format!("{error:#}"),
                    "can't record which cluster this replica belongs to. If it loses its data directory, it may \
                     bootstrap an empty cluster with the same credentials"
                ),
                Err(_) => {}
            }
        }
    }
}
