//! The internal records through which replicas coordinate the backup. A restored cluster inherits the records of its source, so
//! most of them name their cluster. They are stored as JSON, so field names are fixed. Times are Unix microseconds unless noted.
//!
//! Earlier releases rewrite [`Schedule`], [`Base`], [`Position`] and [`Directory`] without the fields that they don't know, so these
//! get no new ones.

use kontiki_base::records::internal::{self, Unreadable};
use kontiki_storage::{Key, Revision, View, Write};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Bug;
use crate::ledger::Ledger;
use crate::location_id::LocationId;
use crate::state::State;

pub const TABLE: &str = "_snapshots";
/// The key prefix of ledgers, followed by a digest of the cluster and the location.
pub(crate) const LEDGERS: &str = "_snapshots/ledgers/";
/// The key prefix of [`Directory`] records, followed by a replica's name.
pub(crate) const DIRECTORIES: &str = "_snapshots/directories/";
/// The key prefix of [`Standby`] records, followed by a replica's name.
pub(crate) const STANDBYS: &str = "_snapshots/standbys/";

/// The value of a record, or the default if it is absent.
pub(crate) fn read<T: DeserializeOwned + Default>(view: &View, key: &str) -> Result<T, Unreadable> {
    match internal::read(view, key) {
        Err(_) if Bug::TreatsUnreadableAsAbsent.is_planted() => Ok(T::default()),
        value => Ok(value?.unwrap_or_default()),
    }
}

/// The revision of a record, or 0 if it is absent.
pub(crate) fn revision(view: &View, key: &str) -> Revision {
    view.get(key).map_or(0, |record| record.modified)
}

/// Checks that a record in [`TABLE`] is readable.
pub fn check(record: &kontiki_storage::Record) -> Result<(), Unreadable> {
    match record.key.as_str() {
        Schedule::KEY => internal::check::<Schedule>(record),
        Base::KEY => internal::check::<Base>(record),
        Position::KEY => internal::check::<Position>(record),
        SentKeys::KEY => internal::check::<SentKeys>(record),
        Lineage::KEY => internal::check::<Lineage>(record),
        Verification::KEY => internal::check::<Verification>(record),
        key if key.starts_with(LEDGERS) => internal::check::<Ledger>(record),
        key if key.starts_with(DIRECTORIES) => internal::check::<Directory>(record),
        key if key.starts_with(STANDBYS) => internal::check::<Standby>(record),
        _ => Ok(()),
    }
}

/// The keys of the records that former members have left, and that the backup doesn't need.
#[doc(hidden)]
pub fn of_former_members(view: &View, members: &[&str]) -> Vec<Key> {
    let former = |prefix: &'static str| {
        view.prefix(prefix).filter(move |record| !members.contains(&&record.key.as_str()[prefix.len()..]))
    };
    let standbys = former(STANDBYS).filter(|record| check(record).is_ok());
    let mut keys = Vec::from_iter(standbys.map(|record| record.key.clone()));

    // A former member's record is evidence that a directory is the right one, and two equal records that it is shared.
    let read_directory =
        |name: &&str| internal::read::<Directory>(view, &format!("{DIRECTORIES}{name}")).ok().flatten();
    let mut kept = Vec::from_iter(members.iter().filter_map(read_directory));
    for record in former(DIRECTORIES) {
        let Ok(directory) = internal::decode::<Directory>(record) else { continue };
        let is_equal =
            |other: &&Directory| **other == Directory { replica: other.replica.clone(), ..directory.clone() };
        if kept.iter().filter(is_equal).count() >= 2 {
            keys.push(record.key.clone());
        } else {
            kept.push(directory);
        }
    }
    keys
}

/// The write that makes the backup rebuild an unreadable record.
pub fn reset(unreadable: &Unreadable, cluster: u64) -> serde_json::Result<Write> {
    let key = unreadable.key.clone();
    if key.as_str() != Position::KEY {
        return Ok(Write::Delete { key });
    }
    let value = serde_json::to_vec(&Position::replacing(unreadable, cluster))?.into();
    Ok(Write::Put { key, value, revision_at: None, expires_at: None })
}

/// A record that exists once per cluster, and says what work has been done.
pub(crate) trait Record: Serialize + DeserializeOwned + Default {
    const KEY: &str;

    /// The value, or the default if the record is absent.
    fn try_of(view: &View) -> Result<Self, Unreadable> {
        read(view, Self::KEY)
    }

    /// The work that is known to be done. An unreadable record proves none, so the work is repeated, which replaces the
    /// record. To decide on a deletion, use [`Record::try_of`].
    fn of(view: &View) -> Self {
        Self::try_of(view).unwrap_or_default()
    }

    /// [`Record::of`], with the record's revision.
    fn read(view: &View) -> (Self, Revision) {
        (Self::of(view), revision(view, Self::KEY))
    }

    /// [`Record::try_of`] for a restored state.
    fn of_state(state: &State) -> Result<Self, Unreadable> {
        state.get(Self::KEY).map_or_else(|| Ok(Self::default()), internal::decode)
    }
}

/// The state of scheduled snapshots. A replica claims the next snapshot by writing this record.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Schedule {
    /// Unix seconds. 0 if there is no snapshot yet.
    pub(crate) last_success: u64,
    /// Only read by earlier releases. Until a snapshot has succeeded, they attribute older files to a previous cluster.
    pub(crate) first_attempt: Option<u64>,
    /// The replica that took the last snapshot or is taking one.
    pub(crate) replica: String,
    pub(crate) is_running: bool,
}

impl Record for Schedule {
    const KEY: &str = "_snapshots/schedule";
}

/// The last snapshot, on which the following change segments build.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Base {
    #[serde(rename = "place")]
    pub(crate) location: LocationId,
    pub(crate) name: String,
    pub(crate) revision: Revision,
    pub(crate) time: u64,
}

impl Record for Base {
    const KEY: &str = "_snapshots/last";
}

impl Base {
    /// The cluster that took the snapshot. `None` if there is no snapshot.
    pub(crate) fn cluster(&self) -> Option<u64> {
        self.location.cluster()
    }
}

/// How far the changes have been sent. A replica becomes the sender by writing this record.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Position {
    pub(crate) cluster: u64,
    /// The replica that sends the changes.
    pub(crate) replica: String,
    /// Unset while the backup has no snapshot to continue from.
    #[serde(rename = "place")]
    pub(crate) location: LocationId,
    /// The backup has everything up to this revision and this time.
    pub(crate) revision: Revision,
    pub(crate) time: u64,
    /// No change segment of this cluster ends after this revision. It is raised before each upload, to detect the files of clones.
    pub(crate) sent: Revision,
    /// The last revision of the last change segment that has a state hash.
    pub(crate) closed: Revision,
    /// Set by earlier releases: the digest of the credentials that they have sent.
    pub(crate) keys: String,
    /// Why the last attempt failed. Empty if it succeeded.
    pub(crate) problem: String,
}

impl Record for Position {
    const KEY: &str = "_snapshots/changes";
}

impl Position {
    /// The position and its record's revision. Ignores a record inherited from the cluster from which this one was restored.
    pub(crate) fn of_cluster(view: &View, cluster: u64) -> (Position, Revision) {
        let position = match Position::try_of(view) {
            Ok(position) if position.cluster == cluster => position,
            Ok(_) => Position { cluster, ..Position::default() },
            Err(unreadable) => Position::replacing(&unreadable, cluster),
        };
        (position, revision(view, Position::KEY))
    }

    /// The position that continues from the last snapshot. `sent` never exceeds the revision of its own record. Without that
    /// bound, the cluster would mistake its change segments for those of a clone.
    fn replacing(unreadable: &Unreadable, cluster: u64) -> Position {
        Position { cluster, sent: unreadable.revision, ..Position::default() }
    }
}

/// The newest credentials file in the backup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SentKeys {
    pub(crate) cluster: u64,
    #[serde(rename = "place")]
    pub(crate) location: LocationId,
    pub(crate) name: String,
    /// Identifies the CAs and keys on which the members must agree.
    pub(crate) identity: String,
    /// The digest of all credentials of the replica that sent the file.
    pub(crate) digest: String,
    /// The names of the PKI files that the credentials contain.
    pub(crate) files: Vec<String>,
}

impl Record for SentKeys {
    const KEY: &str = "_snapshots/keys";
}

/// Names the `parent` cluster from which `cluster` was restored or recovered.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Lineage {
    pub(crate) cluster: u64,
    pub(crate) parent: Option<u64>,
}

impl Record for Lineage {
    const KEY: &str = "_snapshots/lineage";
}

/// The result of the last verification.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Verification {
    pub(crate) cluster: u64,
    #[serde(rename = "place")]
    pub(crate) location: LocationId,
    /// Unix seconds.
    pub(crate) time: u64,
    /// The name of the newest credentials file at that time.
    pub(crate) keys: String,
    /// The name of the newest snapshot at that time.
    pub(crate) snapshot: String,
    /// The seconds until the download budget allows the next verification.
    pub(crate) cost: u64,
    /// Why the latest state can't be restored.
    pub(crate) problem: Option<String>,
    /// What a restore needs from elsewhere, such as "lacks ca.key". The status puts the location's name before each.
    pub(crate) gaps: Vec<String>,
    /// The first few problems with files that older restore points need.
    pub(crate) damage: Vec<String>,
    /// The number of retained snapshots that were read back successfully, and the number of all retained snapshots.
    pub(crate) read: (usize, usize),
    /// `None` if no snapshots are hidden, or versions can't be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) hidden: Option<HiddenSnapshots>,
}

/// The expired snapshots that a versioned bucket keeps behind delete markers.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HiddenSnapshots {
    pub(crate) count: usize,
    pub(crate) bytes: u64,
    /// The listing has stopped at its limit.
    pub(crate) is_lower_bound: bool,
    /// The age of the oldest delete marker, by the bucket's clock.
    pub(crate) oldest_seconds: u64,
}

impl Record for Verification {
    const KEY: &str = "_snapshots/verification";
}

/// The directory that a replica has found.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Directory {
    pub(crate) replica: String,
    pub(crate) cluster: u64,
    pub(crate) path: String,
    pub(crate) id: String,
    /// The directory is not on the root file system.
    pub(crate) is_mounted: bool,
    /// The path doesn't lead to the directory at present.
    pub(crate) is_lost: bool,
}

/// A replica's report on whether it could take over the backup. Each problem field is empty if there is no such problem.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Standby {
    pub(crate) cluster: u64,
    pub(crate) replica: String,
    /// The identity of the credentials that the replica uses. Empty if it doesn't know them.
    pub(crate) identity: String,
    /// Why it can't use the location.
    pub(crate) problem: String,
    /// Why its last snapshot has failed, until any replica has taken one.
    pub(crate) snapshot_problem: String,
    /// Why it has no backup in spite of its flags.
    pub(crate) misconfigured: String,
}
