//! Tracks who uses credentials from which CA or signing key, so that a planned rotation cuts nobody off (docs/design/keys.md).
//!
//! - A *holder* is a credential's user: `node/NAME`, `user/NAME@ADDRESS`, `pod/NAMESPACE/NAME` or `account/NAMESPACE/NAME`. Control
//!   plane components have the same user name on all machines, hence the address. For loopback, the replica's name replaces it.
//! - A *holding* is one credential of a holder, and its *issuer* is the CA or service account key that signed it.
//! - A holder has *moved* when it uses only the new issuer, and has *gone back* if it then uses the old one again.
//!
//! This file tracks current use, in memory. `records` has the durable history in the store, `recorder` writes it, and `sweep`
//! keeps it small. `tokens` knows when a recorded token has stopped working.

mod recorder;
pub mod records;
#[cfg(test)]
mod simulation;
pub mod sweep;
pub(crate) mod tokens;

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
/// The maximum number of entries in memory. Further nodes and pods aren't tracked, and so count as not moved.
const MAX_HOLDERS: u64 = 1 << 16;
/// A small replica has one entry per this many bytes of [`Recorder::limit_bytes`]. That is more than the pods that it can store.
const LIMIT_BYTES_PER_ENTRY: u64 = 128;
/// The maximum size of the group names that are recorded for one certificate.
const MAX_GROUP_BYTES: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Holding {
    pub user: String,
    /// The CA or service account key that signed the credential.
    pub issuer: KeyId,
    /// The certificate's own key. `None` for a token.
    pub key: Option<KeyId>,
    /// Unix seconds.
    pub expires: i64,
    /// The rotation serial at the credential's first use. 0 after a late use, whose time is unknown.
    pub since: u64,
    /// The last use was stored only after its request was answered, so its order among other uses is unknown.
    pub is_late: bool,
}

/// A fact to store durably: a holder has connected with a certificate, or was issued a token that may lie unused for months.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Use {
    /// The name of the record. For a token, it extends the holder's name (see `tokens`).
    holder: String,
    holding: Holding,
    /// The groups in the certificate, which its replacement needs too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    groups: Option<Vec<String>>,
}

impl Use {
    pub(crate) fn new(holder: String, holding: Holding) -> Use {
        Use { holder, holding, groups: None }
    }

    /// Adds a user's groups, unless they are too long to record.
    pub(crate) fn with_groups(self, groups: &[String]) -> Use {
        let own = groups.iter().filter(|group| *group != "system:authenticated");
        let fits = own.clone().map(|group| group.len() + 1).sum::<usize>() <= MAX_GROUP_BYTES;
        Use { groups: (fits && self.holder.starts_with("user/")).then(|| own.cloned().collect()), ..self }
    }

    /// A placeholder for holders that could not be recorded. Rotations wait for it until it expires or is waived.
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

/// The recent activity of one holder with one issuer.
struct Entry {
    holding: Holding,
    /// When a token was last used.
    used: Option<Instant>,
    /// Each open connection holds a strong reference.
    connections: Weak<()>,
    connected: Option<ConnectionTimes>,
}

#[derive(Clone, Copy)]
struct ConnectionTimes {
    first: Instant,
    last: Instant,
}

impl Entry {
    fn is_in_use(&self) -> bool {
        self.connections.strong_count() > 0 || self.used.is_some_and(|at| at.elapsed() < USE_LASTS)
    }

    fn recent_connections(&self) -> Option<ConnectionTimes> {
        self.connected.filter(|times| times.last.elapsed() < USE_LASTS)
    }
}

#[derive(Default)]
pub struct Holders {
    /// Recent activity, by holder and issuer.
    recent: Mutex<BTreeMap<(String, KeyId), Entry>>,
    pub recorder: Recorder,
    /// This replica's name, for holders that connect through loopback.
    pub replica: OnceLock<String>,
}

/// The holder of a service account token. `None` for other users.
pub(crate) fn of_token(user: &User) -> Option<String> {
    let (namespace, name) = split_account(&user.name)?;
    Some(match user.extra.get("authentication.kubernetes.io/pod-name").and_then(|names| names.first()) {
        Some(pod) => format!("pod/{namespace}/{pod}"),
        None => format!("account/{namespace}/{name}"),
    })
}

impl Holders {
    /// The holder of a client certificate.
    pub(crate) fn of_certificate(&self, user: &str, address: IpAddr) -> String {
        let address = address.to_canonical();
        match (user.strip_prefix(NODE_PREFIX), self.replica.get().filter(|_| address.is_loopback())) {
            (Some(node), _) => format!("node/{node}"),
            (None, Some(replica)) => format!("user/{user}@{replica}"),
            (None, None) => format!("user/{user}@{address}"),
        }
    }

    /// Records an event. For a new connection, returns a guard that marks the credential as in use until it is dropped.
    pub(crate) fn note(&self, holder: String, holding: Holding, event: Event) -> Option<InUse> {
        let mut all = self.recent.lock();
        if event == Event::UsesToken {
            // Only the issuer of a holder's latest token counts as in use.
            let own = all.range_mut((holder.clone(), String::new())..).take_while(|((name, _), _)| *name == holder);
            own.for_each(|(_, entry)| entry.used = None);
        }

        let key = (holder, holding.issuer.clone());
        let max_entries = MAX_HOLDERS.min(self.recorder.limit_bytes() / LIMIT_BYTES_PER_ENTRY);
        if all.len() as u64 >= max_entries && !all.contains_key(&key) {
            return None;
        }
        let new = || Entry { holding: holding.clone(), used: None, connections: Weak::new(), connected: None };
        let entry = all.entry(key).or_insert_with(new);
        if event == Event::UsesToken {
            entry.used = Some(Instant::now());
        }
        if holding.expires >= entry.holding.expires {
            entry.holding = holding;
        }
        if event != Event::Connects {
            return None;
        }

        let connection = entry.connections.upgrade().unwrap_or_default();
        entry.connections = Arc::downgrade(&connection);
        let now = Instant::now();
        entry.connected = Some(ConnectionTimes { first: entry.connected.map_or(now, |times| times.first), last: now });
        Some(connection)
    }

    /// Drops idle entries. A token rotation must remember which pods have a new token: `keeps_pod` gets `NAMESPACE/NAME`.
    pub fn forget_unused(&self, keeps_pod: impl Fn(&str) -> bool) {
        let mut all = self.recent.lock();
        all.retain(|(holder, _), entry| {
            entry.is_in_use()
                || entry.recent_connections().is_some()
                || holder.strip_prefix("pod/").is_some_and(&keeps_pod)
        });
        METRICS.holders.set(all.len() as i64);
    }

    /// The holders for which `selects(holder, holding, is_in_use)` is true. A credential also counts as in use if its holder has
    /// recently gone back to it from the issuer `new`.
    pub fn select(&self, new: &KeyId, selects: impl Fn(&str, &Holding, bool) -> bool) -> Vec<String> {
        let all = self.recent.lock();
        let has_gone_back = |holder: &String, entry: &Entry| {
            let with_new_issuer = all.get(&(holder.clone(), new.clone())).and_then(|entry| entry.connected);
            with_new_issuer.zip(entry.recent_connections()).is_some_and(|(new, this)| new.first < this.last)
        };
        let selected = all.iter().filter(|((holder, _), entry)| {
            selects(holder, &entry.holding, entry.is_in_use() || has_gone_back(holder, entry))
        });
        selected.map(|((holder, _), _)| holder.clone()).collect()
    }
}
