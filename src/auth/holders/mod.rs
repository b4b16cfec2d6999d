//! Who holds credentials of which key. A rotation drops a key only when its holders have moved. This file has what only the replica's
//! memory knows: who uses a credential now.
//!
//! A holder is `node/NAME`, `user/NAME@ADDRESS`, `pod/NAMESPACE/NAME` or `account/NAMESPACE/NAME`. The components of all machines
//! have the same names, so users are told apart by their address. For loopback, that is the replica's name.

mod recorder;
pub mod records;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use kontiki_pki::inventory::KeyId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::recorder::{Connection, Recorder, Site};
use crate::metrics::METRICS;
use crate::recent::InUse;
use crate::{NODE_PREFIX, User, split_account};

/// A token, or a certificate to which a holder has gone back, counts as in use for this long.
const USE_LASTS: Duration = Duration::from_secs(60);
/// Beyond it, new holders aren't noted. Nodes and pods then count as not moved.
const MAX_HOLDERS: usize = 1 << 16;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Holding {
    pub user: String,
    /// The CA, or the key of tokens.
    pub issuer: KeyId,
    /// That of a certificate.
    pub key: Option<KeyId>,
    /// Unix seconds.
    pub expires: i64,
    /// The serial of the rotation at its first use. After a late use, nobody knows, and it is 0.
    pub since: u64,
    /// Its last use was stored only after the answer.
    pub is_late: bool,
}

/// A holder has connected with a certificate, or has got a token that may lie unused for months.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Use {
    holder: String,
    holding: Holding,
}

impl Use {
    pub(crate) fn new(holder: String, holding: Holding) -> Use {
        Use { holder, holding }
    }

    fn unrecorded(expires: i64) -> Use {
        Use::new(records::UNRECORDED.into(), Holding { expires, ..Holding::default() })
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Event {
    Connects,
    UsesToken,
    GetsPodToken,
}

struct Entry {
    holding: Holding,
    used: Option<Instant>,
    connections: Weak<()>,
    /// The first and the last time.
    connected: Option<(Instant, Instant)>,
}

impl Entry {
    fn is_in_use(&self) -> bool {
        self.connections.strong_count() > 0 || self.used.is_some_and(|at| at.elapsed() < USE_LASTS)
    }

    fn recent_connections(&self) -> Option<(Instant, Instant)> {
        self.connected.filter(|(_, last)| last.elapsed() < USE_LASTS)
    }
}

#[derive(Default)]
pub struct Holders {
    /// By the holder and the issuer.
    recent: Mutex<BTreeMap<(String, KeyId), Entry>>,
    pub recorder: Recorder,
    pub replica: OnceLock<String>,
}

pub(crate) fn of_token(user: &User) -> Option<String> {
    let (namespace, name) = split_account(&user.name)?;
    Some(match user.extra.get("authentication.kubernetes.io/pod-name").and_then(|names| names.first()) {
        Some(pod) => format!("pod/{namespace}/{pod}"),
        None => format!("account/{namespace}/{name}"),
    })
}

impl Holders {
    pub(crate) fn of_certificate(&self, user: &str, address: IpAddr) -> String {
        let address = address.to_canonical();
        match (user.strip_prefix(NODE_PREFIX), self.replica.get().filter(|_| address.is_loopback())) {
            (Some(node), _) => format!("node/{node}"),
            (None, Some(replica)) => format!("user/{user}@{replica}"),
            (None, None) => format!("user/{user}@{address}"),
        }
    }

    /// A connection keeps the result for as long as it lasts.
    pub(crate) fn note(&self, holder: String, holding: Holding, event: Event) -> Option<InUse> {
        let mut all = self.recent.lock();
        if event == Event::UsesToken {
            let own = all.range_mut((holder.clone(), String::new())..).take_while(|((name, _), _)| *name == holder);
            own.for_each(|(_, entry)| entry.used = None);
        }
        let key = (holder, holding.issuer.clone());
        if all.len() >= MAX_HOLDERS && !all.contains_key(&key) {
            return None;
        }
        let new = || Entry { holding: holding.clone(), used: None, connections: Weak::new(), connected: None };
        let entry = all.entry(key).or_insert_with(new);
        entry.used = (event == Event::UsesToken).then(Instant::now).or(entry.used);
        if holding.expires >= entry.holding.expires {
            entry.holding = holding;
        }
        let connection = (event == Event::Connects).then(|| entry.connections.upgrade().unwrap_or_default())?;
        entry.connections = Arc::downgrade(&connection);
        entry.connected = Some((entry.connected.map_or_else(Instant::now, |(first, _)| first), Instant::now()));
        Some(connection)
    }

    pub fn forget_unused(&self, keeps_pods: bool) {
        let mut all = self.recent.lock();
        all.retain(|(holder, _), entry| {
            entry.is_in_use() || entry.recent_connections().is_some() || keeps_pods && holder.starts_with("pod/")
        });
        METRICS.holders.set(all.len() as i64);
    }

    /// Each holder that `selects` takes, by its holding and whether that is in use. One that has gone back from the issuer `new` is.
    pub fn select(&self, new: &KeyId, selects: impl Fn(&str, &Holding, bool) -> bool) -> Vec<String> {
        let all = self.recent.lock();
        let has_gone_back = |holder: &String, entry: &Entry| {
            let moved = all.get(&(holder.clone(), new.clone())).and_then(|it| it.connected);
            moved.zip(entry.recent_connections()).is_some_and(|((moved, _), (_, last))| moved < last)
        };
        let selected = all.iter().filter(|((holder, _), entry)| {
            selects(holder, &entry.holding, entry.is_in_use() || has_gone_back(holder, entry))
        });
        selected.map(|((holder, _), _)| holder.clone()).collect()
    }
}
