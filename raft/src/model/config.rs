//! The configuration of a replica, and the errors on start.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_raft_types::member::PeerTls;
use kontiki_storage::codec::{CodecError, FORMAT};

use super::identity::Invitation;
use super::types::LEVEL;

/// Everything that [`crate::Replica::start`] needs.
#[derive(Clone)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// The address to listen on for peers. None for a cluster of one.
    pub peer_listen: Option<SocketAddr>,
    /// The address at which peers reach this replica, as `host:port`.
    pub peer_address: String,
    /// Names and peer addresses of all initial members, including this replica. Empty for a cluster of one. Once the
    /// data directory has a cluster, the log determines the members, and the addresses are only hints.
    pub initial_cluster: Vec<(String, String)>,
    /// The cluster to join. Only used with an empty data directory.
    pub invitation: Option<Invitation>,
    /// Whether an empty data directory without an invitation becomes a new cluster. Otherwise the start fails with
    /// [`StartError::NoData`].
    pub may_found: bool,
    /// Whether this member is a witness. Set it with [`Config::for_witness`].
    pub is_witness: bool,
    /// Peer addresses at which members may answer, if they are no longer at the known ones.
    pub hints: Vec<String>,
    /// Certificates for connections between peers. Required with `peer_listen`.
    pub tls: Option<PeerTls>,
    /// The version to show to peers and in the status.
    pub version: String,
    /// The URL at which clients reach this replica. Shown to peers and in the status.
    pub client_url: String,
    /// The feature level to announce: [`LEVEL`], or a lower one to act like an earlier release.
    pub level: u32,
    pub storage: kontiki_storage::Options,
    /// Gets the events of the store, also those that are applied during the start.
    pub tap: Option<kontiki_storage::Tap>,
    pub timing: Timing,
    pub limits: Limits,
    pub reads: Reads,
}

/// How a leader confirms its leadership before a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Reads {
    /// Asks a quorum (ReadIndex). Correct regardless of clocks.
    #[default]
    Quorum,
    /// Relies on the lease of its last heartbeats: followers that received one elect no other leader for
    /// [`Timing::election_max`]. The leader uses three quarters of this time. Correct as long as the boot clocks of
    /// two replicas differ in their rate by at most a quarter, also while a hypervisor pauses a machine. Time services change
    /// the rate by up to a tenth to correct a clock. Without a valid lease, as on a slow link, the leader asks a quorum.
    Lease,
}

impl Reads {
    /// How long a leader relies on a heartbeat.
    pub(crate) fn lease(self, timing: &Timing) -> Option<Duration> {
        (self == Reads::Lease).then(|| timing.election_max * 3 / 4)
    }
}

impl Config {
    /// The configuration of a cluster of one.
    pub fn new(name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Config {
        Config {
            name: name.into(),
            data_dir: data_dir.into(),
            peer_listen: None,
            peer_address: String::new(),
            initial_cluster: Vec::new(),
            invitation: None,
            may_found: true,
            is_witness: false,
            hints: Vec::new(),
            tls: None,
            version: String::new(),
            client_url: String::new(),
            level: LEVEL,
            storage: kontiki_storage::Options::default(),
            tap: None,
            timing: Timing::default(),
            limits: Limits::default(),
            reads: Reads::default(),
        }
    }

    /// Adapts this configuration for a witness, which has no state to flush or to cache.
    pub fn for_witness(self) -> Config {
        let limits = Limits {
            checkpoint_bytes: 4 << 20,
            trailing_bytes: 1 << 20,
            trailing_entries: 1000,
            reserve_bytes: 64 << 20,
            ..self.limits
        };
        let storage = kontiki_storage::Options { memory_budget: 12 << 20, ..self.storage };
        Config { is_witness: true, may_found: false, limits, storage, ..self }
    }
}

/// Intervals and timeouts. The election timeouts are lower bounds: they grow with the measured round trips and fsyncs
/// ([`crate::Timings`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat: Duration,
    /// A leader is suspected after a silence of this time and half a heartbeat.
    pub election_min: Duration,
    /// How long an election may take, and how long a follower's promise to a leader with a lease lasts.
    pub election_max: Duration,
    /// How long the transfer and installation of a snapshot may make no progress.
    pub snapshot: Duration,
    /// How often a replica compares its state hash with its peers, and a witness asks which entries they have.
    pub audit: Duration,
    /// How often a replica checks a part of its state for damage.
    pub scrub: Duration,
}

impl Timing {
    /// How long a sole voter listens for peers before it elects itself. Members that are looking for it connect within
    /// this time.
    pub(crate) fn listening(&self) -> Duration {
        3 * self.election_max
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat: Duration::from_millis(90),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(350),
            snapshot: Duration::from_secs(120),
            audit: Duration::from_secs(5),
            scrub: Duration::from_secs(10),
        }
    }
}

/// Limits on proposals, the log and disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of proposals without an outcome. Further proposals are rejected.
    pub pending: usize,
    /// The maximum total size of proposals without an outcome.
    pub pending_bytes: usize,
    /// The maximum number of proposals in a log entry.
    pub batch: usize,
    /// The maximum size of a log entry. A single larger proposal gets an entry of its own.
    pub batch_bytes: usize,
    /// The largest size of one proposal.
    pub proposal_bytes: usize,
    /// The state is flushed after this much new log, so that the log can be purged.
    pub checkpoint_bytes: u64,
    pub checkpoint_entries: u64,
    /// The part of the log that every replica retains after a flush.
    pub trailing_bytes: u64,
    pub trailing_entries: u64,
    /// How large a leader lets its log grow for members that are behind or receive a snapshot. A member that needs more
    /// gets a snapshot. The default of 1 GiB lasts for 9 minutes of 2,000 writes a second of 1 KiB each, enough to send
    /// 10 GB at 20 MB/s. On restart, it is read in a few seconds. A witness keeps as much for a replica that is behind.
    pub catch_up_bytes: u64,
    /// A replica with less free disk space stops writing. The reserve must hold writes in progress and RocksDB's
    /// compactions. For a state above 1 GiB, the reserve is an eighth of the state, up to 512 MiB.
    pub reserve_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            pending: 4096,
            pending_bytes: 64 << 20,
            batch: 512,
            batch_bytes: 1 << 20,
            proposal_bytes: 16 << 20,
            checkpoint_bytes: 16 << 20,
            checkpoint_entries: 20_000,
            trailing_bytes: 16 << 20,
            trailing_entries: 20_000,
            catch_up_bytes: 1 << 30,
            reserve_bytes: 128 << 20,
        }
    }
}

impl Limits {
    /// Whether the log has grown enough since the last flush of the state. Entries that were not applied can't be
    /// flushed.
    pub(crate) fn asks_for_checkpoint(
        &self,
        (bytes, entries): (u64, u64),
        checkpoint: Option<u64>,
        applied: Option<u64>,
    ) -> bool {
        applied > checkpoint && (bytes >= self.checkpoint_bytes || entries >= self.checkpoint_entries)
    }
}

impl StartError {
    /// Converts a decoding error. `what` names the data.
    pub(crate) fn unreadable(path: &Path, what: impl Into<String>, error: CodecError) -> StartError {
        let path = path.to_owned();
        let what = what.into();
        match error {
            CodecError::Version { found } if found > FORMAT => StartError::Newer { path, what, found },
            error => StartError::Corrupt { path, what, detail: error.to_string() },
        }
    }
}

/// Why a replica can't start, or a data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0}")]
    Config(String),
    #[error("{path}: {source}", path = path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{path}: the data directory is in use by a running replica; stop it first", path = path.display())]
    Busy { path: PathBuf },
    #[error("{path}: {detail}", path = path.display())]
    Database { path: PathBuf, detail: String },
    #[error(
        "{path}: {what} is corrupt: {detail}. This replica's log can't be trusted: move its data directory aside and \
         keep it. Then remove the replica from the cluster and let it rejoin. Restore a snapshot only if no other replica \
         has the data",
        path = path.display()
    )]
    Corrupt { path: PathBuf, what: String, detail: String },
    #[error(
        "{path}: {what} was written by a newer release, in format {found}; this one reads formats up to {FORMAT}. Start \
         that release or a later one",
        path = path.display()
    )]
    Newer { path: PathBuf, what: String, found: u8 },
    #[error(
        "the cluster is at feature level {has}, and this release only supports levels up to {own}: start the release \
         that the other replicas run"
    )]
    TooOld { has: u32, own: u32 },
    #[error(transparent)]
    Store(#[from] kontiki_storage::OpenError),
    /// The data directory belongs to another replica or cluster, or is incomplete.
    #[error("{path}: {detail}", path = path.display())]
    Foreign { path: PathBuf, detail: String },
    #[error("{path} has no data, and this replica is not allowed to bootstrap a new cluster", path = path.display())]
    NoData { path: PathBuf },
    /// Peers know this replica with a log that is gone.
    #[error(
        "replica {name} has an empty data directory, but {peer} knows that it had a log. Its vote could undo \
         acknowledged writes, so it must not rejoin under this name: restore the data directory, or remove the replica \
         from the cluster and add it again as a new one"
    )]
    Wiped { name: String, peer: String },
    /// The cluster has removed this replica.
    #[error(
        "replica {0} was removed from the cluster. To rejoin as a new member, move its data directory aside and start \
         it with --join and --token"
    )]
    Removed(String),
    /// The replica is a copy of a running one, is on the wrong side of a fork, or its cluster was replaced.
    #[error("{0}")]
    Excluded(String),
    #[error("can't listen on the peer address {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("the peers' certificates: {0}")]
    Tls(String),
    #[error("can't start a thread: {0}")]
    Thread(io::Error),
    #[error("can't start Raft: {0}")]
    Raft(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica may have a full log and nothing applied, while it doesn't know which entries are committed. Then there
    /// is nothing to flush.
    #[test]
    fn flush_requires_applied_entries() {
        let limits = Limits { checkpoint_bytes: 100, checkpoint_entries: 10, ..Limits::default() };
        for (since, checkpoint, applied, expected) in [
            ((100, 1), None, Some(0), true),
            ((1, 10), Some(4), Some(5), true),
            ((99, 9), Some(4), Some(5), false),
            ((100, 10), None, None, false),
            ((100, 10), Some(5), Some(5), false),
        ] {
            assert_eq!(limits.asks_for_checkpoint(since, checkpoint, applied), expected, "{since:?}");
        }
    }
}
