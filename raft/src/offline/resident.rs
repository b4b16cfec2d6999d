//! Tells whose data a directory contains, without starting the replica.

use std::fs;
use std::path::Path;

use super::restore::UNFINISHED;
use crate::log::{self, IDENTITY};
use crate::model::config::StartError;
use crate::model::identity::{Identity, is_witness};

/// The replica to which a data directory belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resident {
    pub cluster: u64,
    pub name: String,
    pub is_witness: bool,
}

/// The replica that owns a data directory. `None` if the directory has no data. Fails if only part of the data is
/// there.
pub fn resident(data_dir: &Path) -> Result<Option<Resident>, StartError> {
    check_complete(data_dir)?;
    let log_dir = data_dir.join("log");
    if !log::exists(&log_dir)? {
        return Ok(None);
    }
    let identity = log::read_metadata::<Identity>(&log::open_read_only(&log_dir)?, IDENTITY);
    match identity.map_err(|error| StartError::unreadable(data_dir, "the replica's identity", error))? {
        Some(Identity { cluster, name, node, .. }) => {
            Ok(Some(Resident { cluster, name, is_witness: is_witness(node) }))
        }
        None if has_rows(&data_dir.join("state")) => Err(lacks_log(data_dir)),
        None => Ok(None),
    }
}

/// Refuses an incomplete directory before a database is created in it.
pub(crate) fn check_complete(data_dir: &Path) -> Result<(), StartError> {
    if data_dir.join(UNFINISHED).exists() {
        let detail = "a restore or an import into this directory has not succeeded: repeat it, or use another data \
                      directory";
        return Err(StartError::Foreign { path: data_dir.to_owned(), detail: detail.into() });
    }
    if !has_entries(&data_dir.join("log")) && has_rows(&data_dir.join("state")) {
        return Err(lacks_log(data_dir));
    }
    Ok(())
}

/// The error for a data directory that has a state but no log.
pub(crate) fn lacks_log(data_dir: &Path) -> StartError {
    let detail = "there is a state but no identity: the subdirectory `log` is missing or was emptied. Put it back. \
         Otherwise move the data directory aside, remove the replica from its cluster and let it rejoin. Restore a \
         snapshot only if no other replica has the data";
    StartError::Foreign { path: data_dir.to_owned(), detail: detail.into() }
}

fn has_entries(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

/// Whether a database of the state has flushed anything. A first start that was interrupted leaves an empty one.
fn has_rows(state_dir: &Path) -> bool {
    let databases = fs::read_dir(state_dir).into_iter().flatten().flatten();
    let mut files = databases.flat_map(|database| fs::read_dir(database.path()).into_iter().flatten().flatten());
    files.any(|file| file.path().extension().is_some_and(|extension| extension == "sst"))
}
