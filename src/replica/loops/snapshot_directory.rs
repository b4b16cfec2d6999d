//! Checks that `--snapshot-dir` leads to the directory that the cluster has used before, and not to the local disk below a
//! share that is no longer mounted.
//!
//! The directory has a marker with an id. Each replica records in the store which id it found, from its start and whether
//! it takes snapshots or not. From then on it needs an id that a replica has recorded for this path. A replica without a
//! record may create a directory, because each machine can have its own, unless the records of the others suggest a share.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use anyhow::{Context, bail};
use kontiki_raft::Replica;
use kontiki_storage::{Outcome, Transaction, Write};
use kontiki_store::backup::Location;
use kontiki_store::backup::marker::{self, ACCEPT, Found, MARKER};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Duration, Instant, timeout};

use super::WRITE_TIMEOUT;
use crate::offsite::providers::ProviderFile;

/// The keys of the records are this and the name of a replica. They are apart from the schedule, because replicas of the
/// previous release rewrite that without the fields that they don't know.
const PREFIX: &str = "_snapshots/directories/";
/// Timeout for an access to the directory. A share whose server is down can block for ever.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(20);

/// What a replica has found.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    replica: String,
    /// A restored cluster has the records of its source, which may have run on other machines.
    cluster: u64,
    path: String,
    id: String,
    /// The directory is not on the root file system.
    is_mounted: bool,
    /// The path doesn't lead to the directory at present.
    is_lost: bool,
}

/// What the tasks for snapshots and for changes share.
pub struct Shared {
    /// The changes need a snapshot to follow, in the directory of this replica.
    pub wants_snapshot: AtomicBool,
    pub providers: ProviderFile,
    /// `None` for S3. Two checks at once could each create a marker.
    directory: Option<Mutex<Directory>>,
}

impl Shared {
    pub fn new(location: &Location, providers: ProviderFile) -> Shared {
        let directory = if let Location::Local(path) = location { Some(Directory::new(path).into()) } else { None };
        Shared { wants_snapshot: false.into(), providers, directory }
    }

    /// Fails unless the location may be written to.
    pub async fn directory_id(&self, replica: &Replica, has_taken_snapshots: bool) -> anyhow::Result<Option<String>> {
        let Some(directory) = &self.directory else { return Ok(None) };
        directory.lock().await.check(replica, has_taken_snapshots).await.map(Some)
    }
}

struct Directory {
    path: PathBuf,
    /// An access that has timed out. No other begins until it ends, so that blocked threads don't pile up.
    blocked: Option<JoinHandle<()>>,
}

impl Directory {
    fn new(path: &Path) -> Directory {
        // One spelling for each path.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.into()).components().collect();
        Directory { path, blocked: None }
    }

    /// Returns the id of the directory if snapshots may be written to it. Creates it on its first use.
    async fn check(&mut self, replica: &Replica, has_taken_snapshots: bool) -> anyhow::Result<String> {
        let (cluster, path) = (replica.cluster(), self.path.display().to_string());
        let view = kontiki_store::fresh_view(replica, Instant::now() + WRITE_TIMEOUT).await?;
        let records = view.prefix(PREFIX).filter_map(|record| serde_json::from_slice::<Record>(&record.value).ok());
        let records: Vec<_> = records.filter(|record| record.cluster == cluster && record.path == path).collect();
        drop(view);
        let found = self.access(marker::inspect).await?;
        let own = records.iter().find(|record| record.replica == replica.name());
        let is_known = records.iter().any(|record| Some(&record.id) == found.id.as_ref());
        let is_first_use = own.is_none() && !suggest_share(replica, &records, &found);
        if !(is_known || is_first_use || found.is_accepted) {
            if let Some(own) = own.filter(|own| !own.is_lost) {
                write(replica, &Record { is_lost: true, ..own.clone() }).await?;
            }
            let state = if found.id.is_some() { "has another id" } else { "is missing" };
            bail!(
                "{path} is not the directory that this cluster has used for snapshots: its {MARKER} {state}. Mount the \
                 share again. To use a new directory, create it, and in it a file named {ACCEPT}"
            );
        }
        let id = match found.id {
            Some(id) => id,
            None => {
                if has_taken_snapshots && !found.is_accepted && !self.access(|dir| Ok(has_files(dir))).await? {
                    tracing::warn!(
                        path,
                        "beginning a new directory for snapshots; the earlier ones are elsewhere. If this path should \
                         lead to a share, it is not mounted"
                    );
                }
                self.access(marker::create).await?
            }
        };
        let name = replica.name().to_owned();
        let record = Record { replica: name, cluster, path, id, is_mounted: found.is_mounted, is_lost: false };
        if own != Some(&record) {
            write(replica, &record).await?;
        }
        if found.is_accepted {
            self.access(marker::end_acceptance).await?;
            tracing::info!(path = record.path, "accepted the directory for snapshots");
        }
        Ok(record.id)
    }

    async fn access<T: Send + 'static>(&mut self, work: fn(&Path) -> anyhow::Result<T>) -> anyhow::Result<T> {
        if self.blocked.as_ref().is_none_or(JoinHandle::is_finished) {
            let (path, (sender, result)) = (self.path.clone(), tokio::sync::oneshot::channel());
            let task = tokio::task::spawn_blocking(move || drop(sender.send(work(&path))));
            match timeout(ACCESS_TIMEOUT, result).await {
                Ok(result) => return result.context("the task failed")?,
                Err(_) => self.blocked = Some(task),
            }
        }
        bail!("{} does not respond", self.path.display())
    }
}

/// Whether the records of other replicas suggest that the path should lead to a share: two have found the same directory,
/// a member misses its own, or they have a file system there that this machine lacks.
fn suggest_share(replica: &Replica, records: &[Record], found: &Found) -> bool {
    let ids: BTreeSet<_> = records.iter().map(|record| &record.id).collect();
    let members = replica.members();
    let is_member = |record: &Record| members.iter().any(|info| info.member.name == record.replica);
    ids.len() < records.len()
        || records.iter().any(|record| record.is_lost && is_member(record) || record.is_mounted && !found.is_mounted)
}

fn has_files(dir: &Path) -> bool {
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

async fn write(replica: &Replica, record: &Record) -> anyhow::Result<()> {
    let (key, value) = (format!("{PREFIX}{}", record.replica).into(), serde_json::to_vec(record)?.into());
    let writes = vec![Write::Put { key, value, revision_at: None, expires_at: None }];
    match replica.propose(Transaction { conditions: Vec::new(), writes }, Instant::now() + WRITE_TIMEOUT).await? {
        Outcome::Committed { .. } => Ok(()),
        outcome => bail!("failed to record the directory for snapshots: {outcome:?}"),
    }
}
