//! State that all connections to peers share: this replica's hello, and the peers that it accepts.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use kontiki_storage::{Store, codec};
use parking_lot::Mutex;

use super::message::Hello;
use super::transport::Transport;
use crate::level;
use crate::log::Log;
use crate::metrics::Metrics;
use crate::pace::Pace;
use crate::types::NodeId;
use crate::watch;

/// This replica as its peers see it, and the peers that it has met.
pub(crate) struct Local {
    pub(crate) hello: Hello,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) log: Log,
    known: Mutex<BTreeMap<NodeId, u64>>,
    pub(super) levels: Mutex<BTreeMap<NodeId, u32>>,
    pub(crate) hints: Mutex<Vec<String>>,
    store: Store,
    pub(super) excluded: watch::Sender<Option<Exclusion>>,
    /// The rate limit for all snapshots.
    pub(super) pace: Arc<Pace>,
    /// How large the log may grow while a snapshot is sent.
    pub(super) catch_up_bytes: u64,
    pub(crate) metrics: Metrics,
}

/// Why the cluster doesn't accept this replica, and the peer that reported it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Exclusion {
    /// The peer knows this replica with another data directory.
    Wiped(String),
    Removed(String),
}

/// Why a peer is not accepted.
#[derive(Debug)]
pub(crate) enum Refusal {
    Stranger,
    Wiped,
    TooOld { has: u32, own: u32 },
    Log(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Stranger => f.write_str("it belongs to another cluster"),
            Refusal::Wiped => f.write_str("its data directory was replaced"),
            Refusal::TooOld { has, own } => {
                write!(f, "its release knows feature levels up to {own}, and the cluster is at {has}")
            }
            Refusal::Log(error) => write!(f, "can't record its identity: {error}"),
        }
    }
}

impl Local {
    /// `catch_up_bytes` is how large the log may grow while a snapshot is sent.
    pub(super) fn new(
        hello: Hello,
        transport: Arc<dyn Transport>,
        log: Log,
        store: Store,
        catch_up_bytes: u64,
        metrics: Metrics,
    ) -> Local {
        Local {
            hello,
            transport,
            log,
            known: Mutex::default(),
            levels: Mutex::default(),
            hints: Mutex::default(),
            store,
            excluded: watch::Sender::new(None),
            pace: Arc::new(Pace::new(metrics.snapshot_pace.clone())),
            catch_up_bytes,
            metrics,
        }
    }

    pub(crate) fn exclude(&self, why: Exclusion) {
        self.excluded.send_if_modified(|known| {
            let first = known.is_none();
            known.get_or_insert(why);
            first
        });
    }

    /// Whether to accept a peer. The incarnation of its data directory is recorded before the first exchange. So a peer
    /// that has lost its data can't return and vote as if it had never acknowledged anything.
    pub(crate) async fn admit(&self, peer: &Hello) -> Result<(), Refusal> {
        if peer.cluster != self.hello.cluster {
            return Err(Refusal::Stranger);
        }
        let level = level::of(&self.store);
        if peer.level < level {
            return Err(Refusal::TooOld { has: level, own: peer.level });
        }
        let key = [&b"m/peer/"[..], &peer.node.to_be_bytes()].concat();
        let mut known = self.known.lock().get(&peer.node).copied();
        if known.is_none()
            && let Some(row) = self.log.get(&key).map_err(|error| Refusal::Log(error.to_string()))?
        {
            known = Some(codec::unseal(&key, &row).map_err(|error| Refusal::Log(error.to_string()))?);
        }
        match known {
            Some(incarnation) if incarnation != peer.incarnation => {
                tracing::error!(
                    peer = peer.name,
                    "refused a replica that has lost its data: remove it from the cluster and let it join again"
                );
                return Err(Refusal::Wiped);
            }
            Some(_) => {}
            None => {
                let row = codec::seal(&key, &peer.incarnation).map_err(|error| Refusal::Log(error.to_string()))?;
                self.log.put(&key, row).await.map_err(|error| Refusal::Log(error.to_string()))?;
            }
        }
        self.known.lock().insert(peer.node, peer.incarnation);
        self.levels.lock().insert(peer.node, peer.level);
        Ok(())
    }
}
