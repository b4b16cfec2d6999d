//! Makes a credential's use durable before its first request is answered. The parent module defines the terms.
//!
//! A use is *stored* once it is committed. If that fails, it is *deferred*: kept in memory, *saved* in a local file, and stored later.
//! No request fails because of this, since an operator needs the status most when there is neither a quorum nor a disk.
//!
//! A new *round* begins whenever somebody asks who has moved. Each connection is recorded once per round, at its first request.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki_pki::dates::DAY;
use kontiki_pki::inventory::KeyId;
use kontiki_storage::{Transaction, View, sync_dir};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::Use;
use super::records::{self, rotation};
use crate::metrics::METRICS;

const FILE: &str = "holders.jsonl";
/// The maximum number of uses in one transaction.
const MAX_WRITES: usize = 1000;
/// The maximum number of deferred uses. Further uses count as `unrecorded`.
pub(super) const MAX_DEFERRED: usize = 20_000;
/// The approximate memory of a deferred use.
const DEFERRED_BYTES: u64 = 512;
/// The highest [`Recorder::limit_bytes`], which bounds the duration of a sweep. It is enough for about 25,000 holders.
pub(super) const MAX_LIMIT_BYTES: u64 = 32 << 20;
/// After this many commits that have failed despite a quorum, the requests of a connection no longer wait for one.
const MAX_FAILURES: u32 = 3;
/// The timeout for saving to the file. A health check may be waiting, and probes give up after a second.
const DISK_TIMEOUT: Duration = Duration::from_millis(600);
/// The assumed lifetime of a credential whose line in the file is corrupt, in seconds.
const USUAL_LIFETIME: i64 = 365 * DAY.as_secs() as i64;

/// The store and the clock of a replica. The simulation has its own implementation.
pub trait Site: Sync {
    /// The local state, which may lag behind the leader's.
    fn view(&self) -> View;
    fn has_quorum(&self) -> bool;
    /// Unix seconds.
    fn now(&self) -> i64;
    /// Commits the transaction that `decide` builds from current state, retrying conflicts. Returns false if it may have failed.
    fn commit(&self, decide: impl Fn(&View) -> Transaction + Send) -> impl Future<Output = bool> + Send;
}

/// Identifies a credential: its holder, its issuer and its own key.
type Id = (String, KeyId, Option<KeyId>);

fn id(Use { holder, holding, .. }: &Use) -> Id {
    (holder.clone(), holding.issuer.clone(), holding.key.clone())
}

/// A use that the store may lack.
struct DeferredUse {
    used: Use,
    /// Whether the local file has it.
    is_saved: bool,
}

/// The recording state of a connection with a client certificate.
pub struct Connection {
    used: Use,
    /// One more than the last round in which the connection was recorded, or 0 if it never was.
    rounds: AtomicU64,
    /// The number of failed commits. Its lock also makes the connection's requests record one at a time.
    failures: tokio::sync::Mutex<u32>,
}

impl Connection {
    pub(crate) fn new(used: Use) -> Connection {
        Connection { used, rounds: 0.into(), failures: 0.into() }
    }
}

pub struct Recorder {
    limit_bytes: AtomicU64,
    /// The current round.
    round: AtomicU64,
    unstored: Mutex<BTreeMap<Id, DeferredUse>>,
    /// The path of the local file, once it is opened. The lock is held during I/O.
    file: Arc<tokio::sync::Mutex<Option<PathBuf>>>,
}

impl Default for Recorder {
    fn default() -> Recorder {
        Recorder {
            limit_bytes: MAX_LIMIT_BYTES.into(),
            round: 0.into(),
            unstored: Mutex::default(),
            file: Arc::default(),
        }
    }
}

impl Recorder {
    /// The memory that the holder records may take in the store.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes.load(Relaxed)
    }

    pub fn set_limit_bytes(&self, bytes: u64) {
        self.limit_bytes.store(bytes.min(MAX_LIMIT_BYTES), Relaxed);
    }

    fn plan(&self, view: &View, uses: &[Use], now: i64) -> Transaction {
        records::plan(view, uses, now, self.limit_bytes())
    }

    fn is_stored(&self, view: &View, used: &Use, now: i64) -> bool {
        self.plan(view, std::slice::from_ref(used), now).writes.is_empty()
    }

    /// Loads the deferred uses that an earlier process left in `dir`.
    pub async fn open(&self, dir: &Path, now: i64) {
        let path = dir.join(FILE);
        let on_corruption = |error: &dyn std::fmt::Display| {
            tracing::warn!(
                path = %path.display(),
                %error,
                "lost the records of some credential users; a key rotation will wait for `unrecorded`"
            );
            Use::unrecorded(now + USUAL_LIFETIME)
        };
        match fs::read(&path) {
            Ok(text) => {
                let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
                lines.for_each(|line| {
                    self.defer(serde_json::from_slice(line).unwrap_or_else(|error| on_corruption(&error)))
                });
                self.unstored.lock().values_mut().for_each(|deferred| deferred.is_saved = true);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => self.defer(on_corruption(&error)),
        }
        *self.file.lock().await = Some(path);
    }

    /// Whether a request must wait for [`Recorder::record`].
    pub fn is_due(&self, site: &impl Site, connection: &Connection) -> bool {
        let round = self.round.load(Relaxed);
        let rounds = connection.rounds.load(Relaxed);
        if rounds > round {
            return false;
        }

        let view = site.view();
        // During a rotation, a lagging view could hide that a new connection has gone back to the old issuer.
        let is_settled = || rotation(&view).is_ok_and(|rotation| rotation.pending().next().is_none());
        let local_view_suffices = rounds > 0 || site.has_quorum() && is_settled();
        let is_known = local_view_suffices && self.is_stored(&view, &connection.used, site.now());
        if is_known {
            connection.rounds.fetch_max(round + 1, Relaxed);
        }
        !is_known
    }

    /// Stores the connection's use, or defers it. The request may be answered afterwards.
    pub async fn record(&self, site: &impl Site, connection: &Connection) {
        let mut failures = connection.failures.lock().await;
        let round = self.round.load(Relaxed);
        if connection.rounds.load(Relaxed) > round {
            return;
        }
        let decide = |view: &View| self.plan(view, std::slice::from_ref(&connection.used), site.now());
        let is_stored = site.has_quorum() && site.commit(decide).await;
        if !is_stored {
            self.record_locally(connection).await;
            *failures += u32::from(site.has_quorum());
        }
        if is_stored || *failures >= MAX_FAILURES {
            connection.rounds.store(round + 1, Relaxed);
        }
    }

    /// Begins a new round and flushes, before somebody asks who has moved. A use that is stored late makes its holder seem to have gone
    /// back, and a kubelet may not reconnect for days. The new round lets its next request correct that.
    pub async fn report(&self, site: &impl Site) -> bool {
        self.round.fetch_add(1, Relaxed);
        self.flush(site).await
    }

    /// Defers the connection's use, and waits until the file has it.
    pub async fn record_locally(&self, Connection { used, .. }: &Connection) {
        self.defer(used.clone());
        if self.unstored.lock().get(&id(used)).is_none_or(|deferred| !deferred.is_saved) {
            self.save().await;
        }
    }

    /// Queues a use for the store. It is marked as late: its order among the holder's other uses is lost, so it can't prove a move.
    pub(crate) fn defer(&self, used: Use) {
        let mut all = self.unstored.lock();
        let max_deferred = MAX_DEFERRED.min((self.limit_bytes() / DEFERRED_BYTES) as usize);
        let has_room = all.len() < max_deferred || all.contains_key(&id(&used));
        let mut used = if has_room { used } else { Use::unrecorded(used.holding.expires) };
        used.holding.is_late = true;
        if all.get(&id(&used)).is_none_or(|known| known.used.holding.expires < used.holding.expires) {
            all.insert(id(&used), DeferredUse { used, is_saved: false });
        }
        METRICS.unstored_holders.set(all.len() as i64);
    }

    pub(crate) fn defer_unless_stored(&self, view: &View, mut used: Use, now: i64) {
        used.holding.is_late = true;
        if !self.is_stored(view, &used, now) {
            self.defer(used);
        }
    }

    /// Appends the unsaved uses to the file. Concurrent callers share one fsync.
    async fn save(&self) {
        if !self.would_forget("") {
            return;
        }
        let unsaved = || -> Vec<Use> {
            self.unstored
                .lock()
                .values()
                .filter(|deferred| !deferred.is_saved)
                .map(|deferred| deferred.used.clone())
                .collect()
        };
        let append = async {
            let file = self.file.clone().lock_owned().await;
            let uses = unsaved();
            // Each line starts with its line break, because a crash may have left half a line.
            let text: String =
                uses.iter().filter_map(|it| Some(format!("\n{}", serde_json::to_string(it).ok()?))).collect();
            let write = move || {
                if let Some(path) = file.as_ref().filter(|_| !text.is_empty()) {
                    let mut opened = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
                    opened.write_all(text.as_bytes())?;
                    opened.sync_data()?;
                    path.parent().map_or(Ok(()), sync_dir)?;
                }
                io::Result::Ok(file)
            };
            // The blocking task owns the lock, so a timeout doesn't release it in the middle of a write.
            let _file = tokio::task::spawn_blocking(write).await??;
            let mut all = self.unstored.lock();
            for used in &uses {
                all.entry(id(used)).and_modify(|known| known.is_saved |= known.used == *used);
            }
            io::Result::Ok(())
        };
        if let Err(error) = timeout(DISK_TIMEOUT, append).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            METRICS.unsaved_holders.inc();
            // Logged ever more rarely. The disk's own health checks report a lasting fault.
            if METRICS.unsaved_holders.get().is_power_of_two() {
                tracing::warn!(
                    %error,
                    "failed to write {FILE}; a crash now would lose track of recent credential users"
                );
            }
        }
    }

    /// Whether a use of a holder whose name begins with `prefix` is neither in the store nor in the file.
    pub fn would_forget(&self, prefix: &str) -> bool {
        let all = self.unstored.lock();
        let mut named =
            all.range((prefix.to_owned(), String::new(), None)..).take_while(|(id, _)| id.0.starts_with(prefix));
        named.any(|(_, deferred)| !deferred.is_saved)
    }

    fn forget(&self, stored: &[Use]) {
        let mut all = self.unstored.lock();
        for used in stored {
            if all.get(&id(used)).is_some_and(|known| known.used == *used) {
                all.remove(&id(used));
            }
        }
        METRICS.unstored_holders.set(all.len() as i64);
    }

    /// Stores all deferred uses. If that fails, saves them in the file and returns false.
    pub async fn flush(&self, site: &impl Site) -> bool {
        loop {
            let uses: Vec<Use> =
                self.unstored.lock().values().take(MAX_WRITES).map(|deferred| deferred.used.clone()).collect();
            if uses.is_empty() {
                return true;
            }
            if !(site.has_quorum() && site.commit(|view| self.plan(view, &uses, site.now())).await) {
                self.save().await;
                return false;
            }
            self.forget(&uses);
            // Deleting the file is best effort. Uses that are loaded from it again are only stored a second time.
            let Ok(file) = self.file.clone().try_lock_owned() else { continue };
            if self.unstored.lock().is_empty() {
                let _ = timeout(DISK_TIMEOUT, tokio::task::spawn_blocking(move || file.as_ref().map(fs::remove_file)))
                    .await;
            }
        }
    }
}
