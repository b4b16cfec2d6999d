//! The released structs of `kontiki::replica` whose methods take a released `Server` or `Config`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use kontiki_auth::authenticate::OwnAuthorities;
use kontiki_operations::settings::Values;
use kontiki_pki::{ClusterPki, Pair, ReplicaPki};
use kontiki_raft::{Invitation, PeerTls};
use kontiki_replica::{Notes, join, loops, pki};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::config::Config;
use super::server::Server;

/// All certificates and keys of this replica.
pub struct Pki {
    pub cluster: ClusterPki,
    pub replica: ReplicaPki,
    /// The kubeconfig for people, or why there is none. The replica doesn't need it.
    pub admin: Result<PathBuf, kontiki_pki::Error>,
}

impl Pki {
    /// Creates missing shared files, unless they belong in `--pki-dir`.
    pub fn create(config: &Config) -> anyhow::Result<()> {
        pki::Pki::create(&config.to_internal())
    }

    /// Reads the shared files, and issues the certificates of this replica where necessary.
    pub fn open(config: &Config) -> anyhow::Result<Pki> {
        let opened = pki::Pki::open(&config.to_internal())?;
        Ok(Pki { cluster: opened.cluster, replica: opened.replica, admin: opened.admin })
    }

    pub fn authorities(&self) -> OwnAuthorities<'_> {
        self.borrowed().authorities()
    }

    /// The certificates for connections between replicas.
    pub fn for_peers(&self) -> PeerTls {
        self.borrowed().for_peers()
    }

    /// The serving certificate without `--tls-cert-file`. One that somebody has put into `--cert-dir` takes precedence.
    /// Otherwise that directory gets the replica's own, followed by the CA, because clients use the file to verify it.
    pub fn serving(&self, config: &Config) -> anyhow::Result<Pair> {
        self.borrowed().serving(&config.to_internal())
    }

    fn borrowed(&self) -> pki::PkiRef<'_> {
        pki::PkiRef { cluster: &self.cluster, replica: &self.replica }
    }
}

/// The identity of this replica among the API servers of the cluster. The fields are read on first use.
pub struct Identity {
    /// The name of the Lease.
    pub name: String,
    /// The address for clients in the cluster.
    pub address: SocketAddr,
    replica_name: String,
    internal: OnceLock<Arc<loops::Identity>>,
}

impl Identity {
    pub fn new(replica: &str, address: SocketAddr) -> Identity {
        let name = loops::Identity::new(replica, address).name;
        Identity { name, address, replica_name: replica.to_owned(), internal: OnceLock::new() }
    }

    /// Releases the Lease for good, and leaves the endpoints without waiting for the next round of the leader.
    pub async fn resign(&self, server: &Server) {
        self.internal().resign(server.internal()).await;
    }

    pub(crate) fn internal(&self) -> &Arc<loops::Identity> {
        self.internal.get_or_init(|| {
            let mut identity = loops::Identity::new(&self.replica_name, self.address);
            identity.name.clone_from(&self.name);
            Arc::new(identity)
        })
    }
}

/// The state of an unfinished join, stored in `join.json`.
#[derive(Debug, Clone)]
pub struct Joining {
    /// Present once the cluster has added this replica.
    pub invitation: Option<Invitation>,
    /// The rest of the state, without the invitation.
    rest: join::Joining,
}

impl Joining {
    /// Records that the data directory has a log now.
    pub fn note_data(&mut self, data_dir: &Path) -> anyhow::Result<()> {
        let mut joining = self.to_internal();
        let written = joining.note_data(data_dir);
        *self = Joining::from_internal(joining);
        written
    }

    /// Promotes this replica to a voter, unless it stays a learner, and removes `join.json`.
    pub async fn finish(self, server: Arc<Server>, config: Config) {
        self.to_internal().finish(server.internal().clone(), config.to_internal()).await;
    }

    pub(crate) fn from_internal(mut joining: join::Joining) -> Joining {
        Joining { invitation: joining.invitation.take(), rest: joining }
    }

    fn to_internal(&self) -> join::Joining {
        let mut joining = self.rest.clone();
        joining.invitation.clone_from(&self.invitation);
        joining
    }
}

impl Serialize for Joining {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_internal().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Joining {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Joining, D::Error> {
        join::Joining::deserialize(deserializer).map(Joining::from_internal)
    }
}

/// A join in this start of the replica.
pub struct Attempt {
    internal: join::Attempt,
}

impl Attempt {
    pub fn settings(&self) -> Option<&Values> {
        self.internal.settings()
    }

    /// Has the cluster add this replica as a learner, or correct its name and address.
    pub async fn enter(self, config: &Config, notes: &mut Notes) -> anyhow::Result<Joining> {
        self.internal.enter(&config.to_internal(), notes).await.map(Joining::from_internal)
    }
}
