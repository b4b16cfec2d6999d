//! Detects replicas that have separate backup directories at the same path, and says what each directory holds.
//!
//! Two replicas share a directory if they find the same marker in it. A marker can be copied with its directory, so directories on
//! local file systems must also have the same inode.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kontiki_backup::sender::{Possession, ReplicaDirectory};
use serde::{Deserialize, Serialize};

use super::off_site::MemberSite;

/// A backup directory, and the replicas that see it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupDirectory {
    replicas: Vec<String>,
    has_newest_snapshot: bool,
    has_newest_changes: bool,
}

impl fmt::Display for BackupDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.replicas.len() == 1 { "has" } else { "share" };
        let content = match (self.has_newest_snapshot, self.has_newest_changes) {
            (true, true) => "the newest snapshot and changes",
            (true, false) => "the newest snapshot",
            (false, true) => "the newest changes",
            (false, false) => "older files or none",
        };
        write!(f, "{} {verb} {content}", self.replicas.join(" and "))
    }
}

/// The distinct directories of the replicas, beginning with the directory to restore from.
pub(super) fn distinct(recorded: &[ReplicaDirectory], members: &[MemberSite]) -> Vec<BackupDirectory> {
    let storage_of = |directory: &ReplicaDirectory| {
        members.iter().find(|member| member.name == directory.replica)?.report.as_ref()?.storage.as_ref()
    };
    let inode_of = |directory: &ReplicaDirectory| storage_of(directory)?.local_inode.as_deref();

    let mut by_marker: BTreeMap<&str, Vec<&ReplicaDirectory>> = BTreeMap::new();
    for directory in recorded {
        // When replicas create a shared directory at the same time, one marker wins, and the records take a while to follow.
        let reported = storage_of(directory).and_then(|storage| storage.marker.as_deref());
        by_marker.entry(reported.unwrap_or(&directory.marker)).or_default().push(directory);
    }

    let mut distinct = Vec::new();
    for with_same_marker in by_marker.into_values() {
        let inodes: BTreeSet<&str> = with_same_marker.iter().filter_map(|directory| inode_of(directory)).collect();
        let is_marker_copied = inodes.len() > 1;
        let needed = if is_marker_copied { Possession::Writer } else { Possession::SameMarker };

        let mut by_inode: BTreeMap<Option<&str>, BackupDirectory> = BTreeMap::new();
        for directory in with_same_marker {
            let group = by_inode.entry(inode_of(directory).filter(|_| is_marker_copied)).or_default();
            group.replicas.push(directory.replica.clone());
            group.has_newest_snapshot |= directory.newest_snapshot >= needed;
            group.has_newest_changes |= directory.newest_changes >= needed;
        }
        distinct.extend(by_inode.into_values());
    }
    distinct.sort_by_key(|group| (!group.has_newest_changes, !group.has_newest_snapshot, group.replicas.clone()));
    distinct
}
