//! Small JSON files that describe a replica outside its databases.
//!
//! A [`MemberRecord`] is stored with the certificates and names their cluster, so that copies of them can't found an empty one
//! (see `founding`). [`Notes`] are in the data directory, and hold what a replica needs before it can open its state.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use kontiki_raft::StartError;
use kontiki_storage::{create_private_dir, create_private_subdir};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use kontiki_operations::settings::Values;
use kontiki_server::config::Config;

/// The number of addresses of earlier clusters that a record keeps.
const MAX_FORMER_ADDRESSES: usize = 32;

/// Formats a cluster ID as in messages and files.
pub fn hex(cluster: u64) -> String {
    format!("{cluster:016x}")
}

/// `member-NAME.json`: these credentials have been used by the member NAME of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberRecord {
    pub cluster: String,
    /// The last known peer addresses of all members, by name.
    pub members: BTreeMap<String, String>,
    /// Members that are not known to have had data. An initial member may start days after the others.
    pub awaited: BTreeSet<String>,
    /// Peer addresses of the cluster from which this one was restored or recovered. Its members may still run.
    pub former_addresses: Vec<String>,
    /// The data directory of a replica that can have no peers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alone_in: Option<PathBuf>,
}

impl MemberRecord {
    /// The files of all members in a directory.
    pub fn files(dir: &Path) -> Vec<PathBuf> {
        let is_record = |name: &str| name.starts_with("member-") && name.ends_with(".json");
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let records = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_record));
        records.map(|entry| entry.path()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// All records among the credentials of a replica. A damaged one is empty, and so belongs to an unknown cluster.
    pub fn all(config: &Config) -> Vec<(PathBuf, MemberRecord)> {
        let read = |path: PathBuf| {
            let record = read(&path).unwrap_or_else(|error| {
                tracing::warn!(error = format!("{error:#}"), "can't determine which cluster the credentials belong to");
                None
            });
            (path, record.unwrap_or_default())
        };
        config.pki_dirs().iter().flat_map(|dir| MemberRecord::files(dir)).map(read).collect()
    }

    fn file(dir: &Path, name: &str) -> PathBuf {
        dir.join(format!("member-{name}.json"))
    }

    pub fn write(&self, dir: &Path, name: &str) -> anyhow::Result<()> {
        create_private_subdir(dir).with_context(|| dir.display().to_string())?;
        replace(&MemberRecord::file(dir, name), self)
    }

    /// The value of `alone_in` for a replica.
    pub fn alone_in(config: &Config) -> Option<PathBuf> {
        let is_alone = config.cluster.peer_address.is_none() && config.cluster.members.is_empty();
        config.data_dir.canonicalize().ok().filter(|dir| is_alone && dir.to_str().is_some())
    }

    /// Whether this record belongs to a *neighbor*: another running single-replica cluster on this machine that shares the credentials.
    /// Because the neighbor runs, its data is neither lost nor unmounted, and founding a second cluster is safe.
    pub fn belongs_to_neighbor(&self, config: &Config) -> bool {
        let (Some(own), Some(other)) = (MemberRecord::alone_in(config), &self.alone_in) else { return false };
        own != *other && other.is_dir() && matches!(kontiki_raft::lock(other), Err(StartError::Busy { .. }))
    }

    /// Whether a neighbor with this replica's name already has its record in `dir`.
    pub fn is_taken(dir: &Path, config: &Config) -> bool {
        let record = read::<MemberRecord>(&MemberRecord::file(dir, &config.name));
        record.ok().flatten().is_some_and(|record| record.belongs_to_neighbor(config))
    }

    /// All peer addresses that the records know.
    pub fn addresses(records: &[(PathBuf, MemberRecord)]) -> BTreeSet<String> {
        let all = records.iter().flat_map(|(_, record)| record.members.values().chain(&record.former_addresses));
        all.filter(|address| !address.is_empty()).cloned().collect()
    }

    /// The peer addresses of earlier clusters than this one.
    pub fn former_addresses(records: &[(PathBuf, MemberRecord)], cluster: u64) -> Vec<String> {
        let records = || records.iter().map(|(_, record)| record);
        let others = records().filter(|record| record.cluster != hex(cluster));
        let newest_first = others.flat_map(|record| record.members.values());
        let all = newest_first.chain(records().flat_map(|record| &record.former_addresses));
        let mut seen = BTreeSet::new();
        all.filter(|address| !address.is_empty() && seen.insert(*address)).take(MAX_FORMER_ADDRESSES).cloned().collect()
    }
}

/// `replica.json` in the data directory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Notes {
    /// `None` while a first start founds a cluster. Until then, that start can be repeated.
    pub cluster: Option<String>,
    pub past: Past,
    /// The settings that this replica takes from the cluster, with their last known values. A setting leaves this list
    /// for good when the replica is told a value. So a flag that is removed means its default, as on the first replica.
    pub inherited: Values,
    /// The last known release of Kubernetes, in which the next start reads gates and API versions.
    pub release: Option<String>,
}

/// Whether the data has ever been that of a cluster with several members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Past {
    /// It was founded, restored or imported here, and nobody has joined.
    Alone,
    Shared,
    /// An older release has written it.
    #[default]
    Unknown,
}

impl Notes {
    pub fn file(data_dir: &Path) -> PathBuf {
        data_dir.join("replica.json")
    }

    pub fn read(data_dir: &Path) -> anyhow::Result<Option<Notes>> {
        let fix = "move the file aside, and give this replica the flags of the other members";
        read(&Notes::file(data_dir)).map_err(|error| anyhow::anyhow!("{error:#}; {fix}"))
    }

    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        write(&Notes::file(data_dir), self)
    }
}

/// `None` if the file doesn't exist.
pub fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    match std::fs::read(path) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display())).map(Some),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

/// Like [`replace`], but first creates the directory. Only for a member that doesn't run yet.
pub fn write(path: &Path, content: &impl Serialize) -> anyhow::Result<()> {
    if let Some(dir) = path.parent() {
        create_private_dir(dir).with_context(|| dir.display().to_string())?;
    }
    replace(path, content)
}

/// Replaces a file atomically and durably, unless it has this content. Fails if the directory was moved away.
pub fn replace(path: &Path, content: &impl Serialize) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(content)? + "\n";
    if std::fs::read_to_string(path).is_ok_and(|existing| existing == text) {
        return Ok(());
    }
    // Replicas that share a directory may have different users.
    Ok(kontiki_pki::write(path, &text, 0o644)?)
}

/// Moves files or directories into a new subdirectory of `dir`, and returns it.
pub fn set_aside(dir: &Path, paths: &[PathBuf]) -> anyhow::Result<PathBuf> {
    let aside = (1..=u32::MAX).map(|number| dir.join(format!("replaced-{number}"))).find(|aside| !aside.exists());
    let aside = aside.context("no free name")?;
    create_private_dir(&aside).with_context(|| aside.display().to_string())?;
    for path in paths.iter().filter(|path| path.exists()) {
        let moved = std::fs::rename(path, aside.join(path.file_name().unwrap_or_default()));
        moved.with_context(|| format!("failed to move {} to {}", path.display(), aside.display()))?;
    }
    for dir in [&aside, dir] {
        std::fs::File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| dir.display().to_string())?;
    }
    Ok(aside)
}
