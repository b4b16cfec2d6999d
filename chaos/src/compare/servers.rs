//! The control planes of a comparison, each with three replicas.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;

use super::Args;
use crate::cluster::{self, Cluster};
use crate::conditions::Conditions;
use crate::etcd::{Binaries, Etcd, Transport};
use crate::load::TestedCluster;
use crate::process::version;

pub const REPLICAS: usize = 3;

/// A column of the tables.
pub struct Contender {
    pub name: &'static str,
    pub versions: String,
    kontiki: PathBuf,
    /// The binaries of etcd and kube-apiserver, if they serve.
    peer: Option<(PathBuf, PathBuf)>,
}

fn replicas(binary: Option<PathBuf>, dir: Option<PathBuf>) -> cluster::Args {
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    cluster::Args { replicas: REPLICAS, witness: false, binary, dir, listen, serve_flags: Vec::new() }
}

impl Contender {
    /// The first is the one with which the others are compared.
    pub fn all(args: &Args) -> anyhow::Result<Vec<Contender>> {
        let kontiki = replicas(args.binary.clone(), None).binary()?;
        let build = |name, flag, binary: &Path| {
            anyhow::Ok(Contender { name, versions: version(flag, binary)?, kontiki: binary.to_owned(), peer: None })
        };
        let mut all = vec![build("Kontiki", "--binary", &kontiki)?];
        if let Some(baseline) = &args.baseline {
            all.push(build("baseline", "--baseline", baseline)?);
        }
        if let Some((etcd, apiserver)) = args.etcd.clone().zip(args.kube_apiserver.clone()) {
            let versions = format!("{}, {}", version("--kube-apiserver", &apiserver)?, version("--etcd", &etcd)?);
            all.push(Contender { name: "kube-apiserver", versions, kontiki, peer: Some((etcd, apiserver)) });
        }
        Ok(all)
    }
}

enum Processes {
    Kontiki(Box<Cluster>),
    Peer(Box<Etcd>),
}

/// A running control plane. It is stopped on drop.
pub struct Servers {
    pub target: TestedCluster,
    pub ca_key: PathBuf,
    processes: Processes,
}

impl Servers {
    pub async fn start(contender: &Contender, dir: &Path) -> anyhow::Result<Servers> {
        let dir = dir.join(contender.name);
        ensure!(!dir.exists(), "{} is left from an earlier run", dir.display());
        eprintln!("starting {}", contender.name);
        let (target, processes) = if let Some((etcd, kube_apiserver)) = &contender.peer {
            let binaries = Binaries { etcd, kube_apiserver, kontiki: &contender.kontiki };
            let mut peer =
                Etcd::start(&binaries, REPLICAS, &BTreeSet::new(), Conditions::default(), Transport::Tls, &dir).await?;
            peer.stop_balancer();
            let endpoints = peer.apiservers().into_iter().map(|(_, access)| access).collect();
            let pids = (0..REPLICAS).flat_map(|index| peer.pids(index)).collect();
            (TestedCluster::new(endpoints, pids), Processes::Peer(Box::new(peer)))
        } else {
            let args = replicas(Some(contender.kontiki.clone()), Some(dir.clone()));
            let mut cluster = Cluster::start(&args, &BTreeSet::new()).await?;
            cluster.stop_balancer();
            let endpoints = (0..REPLICAS).map(|index| cluster.replica_access(index)).collect();
            (TestedCluster::new(endpoints, cluster.pids()), Processes::Kontiki(Box::new(cluster)))
        };
        Ok(Servers { target, ca_key: dir.join("pki/ca.key"), processes })
    }

    /// Lets Kontiki exit by itself, so that an instrumented build writes its profile.
    pub async fn stop(self) -> anyhow::Result<()> {
        let Processes::Kontiki(mut cluster) = self.processes else { return Ok(()) };
        for index in 0..REPLICAS {
            if !cluster.ends_within(index, Duration::ZERO).await? {
                cluster.stop(index).await?;
            }
        }
        Ok(())
    }

    pub fn is_kontiki(&self) -> bool {
        matches!(self.processes, Processes::Kontiki(_))
    }

    /// The processes that store the data.
    pub fn members(&self) -> Vec<u32> {
        match &self.processes {
            Processes::Kontiki(cluster) => cluster.pids(),
            Processes::Peer(peer) => (0..REPLICAS).filter_map(|index| peer.pid(index).ok()).collect(),
        }
    }

    /// The processes of the machine that leads the consensus.
    pub async fn leader(&mut self) -> anyhow::Result<Vec<u32>> {
        Ok(match &mut self.processes {
            Processes::Kontiki(cluster) => cluster.pid(cluster.leader().await?).into_iter().collect(),
            Processes::Peer(peer) => {
                let (leader, _) = peer.leader().await?;
                peer.pids(leader)
            }
        })
    }
}
