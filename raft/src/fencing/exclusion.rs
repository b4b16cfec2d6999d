//! The reasons for which a working replica is fenced: it must stop taking part in its cluster. `peer::meeting` finds
//! them. Permanent ones are recorded in the log database, so that a restart doesn't undo them.

use crate::log::{Log, REMOVED};
use crate::model::config::StartError;
use crate::model::identity::is_witness;
use crate::model::types::NodeId;

/// The key of the row that holds the message of a permanent exclusion. A removal has its own row, [`REMOVED`].
pub(crate) const ROW: &[u8] = b"m/excluded";

/// Why this replica is fenced. `peer` is the name of the replica that supplied the evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Exclusion {
    /// The peer knows this replica with another data directory.
    Wiped { peer: String },
    /// This replica was removed from the membership.
    Removed { peer: String },
    /// Another process has this replica's identity.
    Duplicate { address: String },
    /// This replica has committed other entries than the side that continues.
    Forked { peer: String },
    /// Another cluster with the same CA continues. `own` and `other` are the cluster ids.
    Replaced { peer: String, address: String, own: u64, other: u64 },
}

impl Exclusion {
    /// Fails if an earlier run has recorded an exclusion.
    pub(crate) fn check(log: &Log, name: &str) -> Result<(), StartError> {
        if log.get(REMOVED)?.is_some() {
            return Err(StartError::Removed(name.to_owned()));
        }
        log.row(ROW, "the recorded exclusion")?.map_or(Ok(()), |reason| Err(StartError::Excluded(reason)))
    }

    /// Records a permanent exclusion, so that later starts fail with the same reason even if no peer is reachable.
    pub(crate) async fn record(&self, log: &Log, name: &str, node: NodeId) {
        let written = match self {
            // Peers refuse it for as long as the cause lasts.
            Exclusion::Wiped { .. } | Exclusion::Duplicate { .. } => return,
            Exclusion::Removed { .. } => log.put(REMOVED, REMOVED.to_vec()).await,
            Exclusion::Forked { .. } | Exclusion::Replaced { .. } => {
                match kontiki_storage::codec::seal(ROW, &self.reason(name, node)) {
                    Ok(row) => log.put(ROW, row).await,
                    Err(error) => Err(std::io::Error::other(error)),
                }
            }
        };
        if let Err(error) = written {
            tracing::warn!(%error, "can't record that this replica is excluded from the cluster");
        }
    }

    /// The error with which the start of the replica `name` fails.
    pub(crate) fn error(&self, name: &str, node: NodeId) -> StartError {
        match self {
            Exclusion::Wiped { peer } => StartError::Wiped { name: name.to_owned(), peer: peer.clone() },
            Exclusion::Removed { .. } => StartError::Removed(name.to_owned()),
            _ => StartError::Excluded(self.reason(name, node)),
        }
    }

    /// The message for the operator: what has happened, and what to do.
    pub(crate) fn reason(&self, name: &str, node: NodeId) -> String {
        match self {
            // A witness has no objects to continue with.
            Exclusion::Forked { peer } if is_witness(node) => format!(
                "the log of the witness {name} contradicts committed entries of {peer}, whose log the cluster keeps. \
                 Run `kontiki member remove {name}`, and add a new witness"
            ),
            Exclusion::Replaced { peer, address, own, other } if is_witness(node) => format!(
                "the witness {name} belongs to cluster {own:016x}, and {peer} at {address} to cluster {other:016x}, which \
                 has the same CA and keeps serving. Add a new witness to that cluster"
            ),
            Exclusion::Wiped { peer } => {
                format!("{peer} knows this replica with another data directory: it must not rejoin under the same name")
            }
            Exclusion::Removed { peer } => format!("it was removed from the cluster, according to {peer}"),
            Exclusion::Duplicate { address } => format!(
                "replica {name} is running already, at {address}: one of the two was started from a copy of the \
                 other's data directory. To move a replica, stop it first. To add one, join with a new name and an \
                 empty data directory"
            ),
            Exclusion::Forked { peer } => format!(
                "the log of replica {name} contradicts committed entries of {peer}, whose log the cluster keeps. The \
                 data directory of a voter was replaced with an older copy, or its disk has lost fsynced data. This \
                 directory may hold acknowledged writes that the cluster is missing, so keep it: move it aside, run \
                 `kontiki member remove {name}`, and let the replica rejoin. To continue with this data instead, stop \
                 all other replicas and run `kontiki recover`"
            ),
            Exclusion::Replaced { peer, address, own, other } => format!(
                "replica {name} belongs to cluster {own:016x}, and {peer} at {address} to cluster {other:016x}. Both \
                 have the same CA, so clients can't tell them apart: one was restored or recovered from the other, or \
                 both from one backup. Cluster {other:016x} keeps serving. Move this data directory aside, keep it, \
                 and let the replica join that cluster. To continue with this data instead, stop all replicas of that \
                 cluster and run `kontiki recover`"
            ),
        }
    }
}
