//! The flags that name a backup location and select a cluster in it.

use anyhow::{Context, bail, ensure};
use clap::Args;
use kontiki_arguments::InputFile;
use kontiki_backup::catalog::Catalog;
use kontiki_backup::location::Location;
use kontiki_backup::location::cipher::Key;
use kontiki_backup::repository::{Repository, SnapshotFile, snapshot_files};
use kontiki_backup::{SECOND, text_of};
use kontiki_console::output::OutputFlag;
use kontiki_server::config::decode_providers;

use super::ancestry::{ClusterTrace, last_descendant};

#[derive(Args)]
pub(super) struct Source {
    /// Backup location (the value of --snapshot-dir). S3 credentials are read from the AWS environment variables
    #[arg(value_hint = clap::ValueHint::DirPath)]
    location: String,
    /// File with the backup encryption key (--snapshot-encryption-key-file). Repeat the flag to add older keys
    #[arg(long, value_name = "file")]
    encryption_key_file: Vec<InputFile>,
    /// URL of an S3-compatible server. Default: AWS
    #[arg(long, value_name = "url")]
    s3_endpoint: Option<String>,
    /// Cluster ID, if the backup location contains several clusters
    #[arg(long, value_name = "id", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    cluster: Option<u64>,
    #[command(flatten)]
    pub output: OutputFlag,
}

impl Source {
    /// The clusters that have snapshots in the location, or only the one that `--cluster` selects.
    pub fn clusters(&self) -> anyhow::Result<Vec<(Repository, Vec<SnapshotFile>)>> {
        let root = Location::parse(&self.location, self.s3_endpoint.as_deref()).map_err(anyhow::Error::msg)?;
        let keys: anyhow::Result<Vec<_>> =
            self.encryption_key_file.iter().map(|file| Key::read(&file.path()?)).collect();
        let keys = keys.context("--encryption-key-file")?;
        let files = root.files_for_restore();
        let mut found = snapshot_files(&*files)?;
        let has_hidden_snapshots = || {
            // If versions can't be listed, the general error below applies.
            let listing = files.versions().and_then(|versions| versions.hidden("kontiki-", Some(100)).ok());
            listing.is_some_and(|listing| listing.files.iter().any(|file| !file.versions.is_empty()))
        };
        ensure!(
            !found.is_empty() || !has_hidden_snapshots(),
            "the snapshots in {root} were deleted, but the bucket still has their versions. To get the backup back, remove all \
             delete markers below that prefix with your S3 client. On Google Cloud Storage, restore the noncurrent \
             versions"
        );
        ensure!(
            !found.is_empty(),
            "{root} has no scheduled snapshots: they are gone, or this is not the value of --snapshot-dir"
        );
        found.retain(|cluster, _| self.cluster.is_none_or(|wanted| wanted == *cluster));
        ensure!(!found.is_empty(), "--cluster: {root} has only other clusters; `kontiki backup status` lists them");
        let repository =
            |cluster| Repository { files: files.clone(), cluster, keys: keys.clone(), decode: decode_providers };
        Ok(found.into_iter().map(|(cluster, snapshots)| (repository(cluster), snapshots)).collect())
    }

    /// The one selected cluster. If there are several, the error lists them.
    pub fn cluster(&self) -> anyhow::Result<(Repository, Catalog)> {
        self.only_one(self.clusters()?)
    }

    /// Like [`Source::cluster`], but chooses the last of a single chain of restores and recoveries. Only for commands that change
    /// nothing, because that cluster may be a test restore.
    pub fn current_cluster(&self) -> anyhow::Result<(Repository, Catalog)> {
        let mut clusters = self.clusters()?;
        if clusters.len() > 1 {
            let traces = clusters.iter().map(|(repository, snapshots)| ClusterTrace::read(repository, snapshots));
            if let Some(id) = last_descendant(&traces.collect::<anyhow::Result<Vec<_>>>()?) {
                eprintln!(
                    "note: choosing the cluster {id:016x}, which descends from all others in the location and wrote most recently"
                );
                clusters.retain(|(repository, _)| repository.cluster == id);
            }
        }
        self.only_one(clusters)
    }

    fn only_one(&self, clusters: Vec<(Repository, Vec<SnapshotFile>)>) -> anyhow::Result<(Repository, Catalog)> {
        match <[_; 1]>::try_from(clusters) {
            Ok([(repository, files)]) => {
                Catalog::read(&repository, files, |_| None).map(|catalog| (repository, catalog))
            }
            Err(several) => {
                let descriptions =
                    several.iter().map(|(repository, snapshots)| describe_cluster(repository, snapshots));
                let all = descriptions.collect::<Vec<_>>().join(", ");
                bail!("{} has several clusters; choose one with --cluster: {all}", self.location)
            }
        }
    }
}

/// A cluster's ID with the time and size of its last snapshot, to help the user choose between clusters.
fn describe_cluster(repository: &Repository, snapshots: &[SnapshotFile]) -> String {
    let last = snapshots.iter().max_by_key(|file| file.entry.received);
    let header = last.and_then(|last| repository.header_of(&last.entry.name).ok());
    let taken_at = header.as_ref().map(|header| header.taken_at.saturating_add(1).saturating_mul(SECOND));
    let time = taken_at.or(last.map(|last| last.time)).map(text_of).unwrap_or_default();
    // The size matters because the latest cluster may be an empty one that was started by mistake.
    let size = header.map(|header| format!(", with {} objects", header.records)).unwrap_or_default();
    format!("{:016x} (last snapshot at {time}{size})", repository.cluster)
}
