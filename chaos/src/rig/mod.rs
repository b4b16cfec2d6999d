//! The environment of each replica (network, disk, clock), in which drills inject faults.

mod network;
mod proxy;
mod volume;
mod wire;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
pub use kontiki_chaos::shim::Faults;
use kontiki_chaos::shim::{self, Shim};

pub use self::network::Network;
pub use self::volume::Volume;
pub use self::wire::Quality;

/// The parts of the environment that a fault needs. Without any, replicas run directly on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Links between replicas can be cut.
    Network,
    /// Every replica has a small disk of its own.
    Disk,
    /// The clock and the syncs of a replica can be manipulated.
    Shim,
}

impl Need {
    /// The reason why this machine can't provide it, if any.
    pub fn missing(self) -> Option<&'static str> {
        match self {
            Need::Network => None,
            Need::Disk => volume::missing(),
            Need::Shim => (!shim::can_build()).then_some("building the preloaded shim needs a C compiler (cc)"),
        }
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

pub struct Rig {
    pub network: Network,
    shim: Option<Shim>,
    disks: bool,
}

/// The environment of one replica.
pub struct Sandbox {
    pub ip: IpAddr,
    pub secure_port: u16,
    /// The address at which other replicas reach this one.
    pub peer: SocketAddr,
    /// The address to listen on, if it differs from `peer`.
    pub peer_listen: Option<SocketAddr>,
    /// The command prefix that starts a process in the replica's network.
    pub enter: Vec<String>,
    pub environment: Vec<(String, String)>,
    pub faults: Option<Arc<Faults>>,
    pub volume: Option<Volume>,
}

impl Sandbox {
    /// The address of the replica for clients.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.secure_port)
    }
}

impl Rig {
    /// `links` is the quality of the links between replicas, unless they are perfect.
    pub fn new(needs: &BTreeSet<Need>, links: Option<Quality>, dir: &Path) -> anyhow::Result<Rig> {
        let network = match (links, needs.contains(&Need::Network)) {
            // Many kernels lack netem, so namespaces can't delay packets.
            (Some(quality), _) => Network::proxied(quality),
            (None, false) => Network::Shared,
            (None, true) if is_root() => Network::namespaces().context("network namespaces for the replicas")?,
            (None, true) => Network::proxied(Quality::default()),
        };
        let shim = needs.contains(&Need::Shim).then(|| Shim::build(dir)).transpose()?;
        Ok(Rig { network, shim, disks: needs.contains(&Need::Disk) })
    }

    /// Creates the environment for the replica with this index and data directory.
    pub fn place(&mut self, index: usize, name: &str, data_dir: &Path) -> anyhow::Result<Sandbox> {
        std::fs::create_dir_all(data_dir)?;
        let mut place = self.network.attach(index)?;
        if let Some(shim) = &self.shim {
            let faults = shim.faults(name)?;
            place.environment = shim.environment(&faults);
            place.faults = Some(Arc::new(faults));
        }
        if self.disks {
            place.volume = Some(Volume::mount(data_dir)?);
        }
        Ok(place)
    }
}

/// The process ids by replica, shared with tasks.
pub type Pids = Arc<parking_lot::Mutex<Vec<Option<u32>>>>;
