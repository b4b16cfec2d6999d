//! The replicated store as request handlers use it: object keys, linearizable reads ([`fresh_view`]) and writes
//! ([`Proposer`]), with Raft errors translated to API errors.
//!
//! - `contention` queues concurrent writes to one key.
//! - `deferral` lets background writes share an fsync.
//! - [`encryption`] manages the keys for encryption at rest.
//! - [`informer`] keeps indexes over objects up to date.
//! - [`internal`] builds the server's own writes.
//! - [`quota`] keeps the state within the memory limit.
//! - [`rules`] makes a write conditional on the admission rules that it has passed.

#[doc(hidden)]
pub mod contention;
mod deferral;
pub mod encryption;
pub mod informer;
pub mod internal;
pub mod quota;
pub mod rules;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use kontiki_api::discovery::Resource;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::go_quote;
use kontiki_api::time::unix_micros;
use kontiki_base::metrics::counters;
use kontiki_base::traces::Trace;
use kontiki_base::user::User;
use kontiki_limits::meter::{self, Meter, Step};
use kontiki_limits::window::Windows;
use kontiki_limits::{Owner, compute};
use kontiki_raft::{BarrierError, ProposeError, Replica};
use kontiki_storage::{Key, Origin, Outcome, Revision, Transaction, View};
use prometheus::IntCounterVec;
use tokio::time::{Instant, timeout_at};

use self::contention::{Log, Proposal, Queues};
use self::deferral::Deferrals;
use self::rules::Churn;

pub use kontiki_base::records::decode_stored;
pub use kontiki_base::request::TIMED_OUT;
#[doc(hidden)]
pub use kontiki_locations::location as backup;

// The names in earlier releases.
#[doc(hidden)]
pub use self::{checked_key as place, split_key as place_of};

pub static TOO_LARGE: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Number of times that an object was found too large, by limit: stored (its size in the store) or \
                limit_ranges (its size for the LimitRanges of its namespace).";
    counters("kontiki_objects_too_large_total", help, &["limit"])
});
kontiki_base::catalog_metrics!(TOO_LARGE);

/// kube-apiserver's message for status 429.
pub const TOO_MANY: &str = "Too many requests, please try again later.";

/// The size to which clients can grow an object. It is half the limit of a transaction, so that marking an object as
/// deleted always fits. The JSON of a full ConfigMap takes up to 6 MiB.
const MAX_OBJECT_BYTES: usize = 8 << 20;

/// Longer user names are truncated in the Raft log.
const MAX_USER_BYTES: usize = 512;
/// The user of the server's own writes, as in kube-apiserver.
const SERVER_USER: &str = "system:apiserver";

/// The limits of [`round_timeout`]. The lower one covers an election on a local network. The upper one is below the timeout
/// of health checks in `deploy/examples/haproxy.cfg`.
const MIN_ROUND_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_ROUND_TIMEOUT: Duration = Duration::from_secs(4);

/// The time in which a replica with a quorum should complete a read barrier or a write. It allows for two rounds, because a
/// follower first waits for the round in progress. Each round takes a round trip to the leader and one from there to a quorum,
/// and may wait for an fsync on both.
pub fn round_timeout(replica: &Replica) -> Duration {
    MAX_ROUND_TIMEOUT.min(MIN_ROUND_TIMEOUT + 2 * replica.slack())
}

/// Returns a view that contains every write acknowledged before the call (a linearizable read).
pub async fn fresh_view(replica: &Replica, deadline: Instant) -> Result<View> {
    let _waiting = meter::waiting(Step::RaftRead);
    replica.read_barrier(deadline).await.map_err(|error| match error {
        BarrierError::Timeout => ApiError::timeout(TIMED_OUT),
        BarrierError::NoQuorum => ApiError::unavailable(error.to_string()).retry_after(1),
        BarrierError::Overloaded => ApiError::too_many_requests(TOO_MANY),
        BarrierError::Stopped => ApiError::unavailable(error.to_string()),
    })
}

/// Proposes transactions to a replica. Each owner has a *window* that limits its writes in flight. Clones share all state.
#[derive(Clone)]
pub struct Proposer {
    pub replica: Replica,
    windows: Arc<Windows>,
    deferrals: Arc<Deferrals>,
    queues: Arc<Queues>,
    churn: Arc<Churn>,
}

impl Proposer {
    pub fn new(replica: Replica, windows: Arc<Windows>) -> Proposer {
        Proposer { replica, windows, deferrals: Arc::default(), queues: Arc::default(), churn: Arc::default() }
    }

    /// The detector for an admission configuration that keeps changing.
    #[doc(hidden)]
    pub fn admission_churn(&self) -> &Churn {
        &self.churn
    }

    /// Proposes a transaction. If the transaction was certainly not applied, the error asks clients to retry.
    pub async fn propose(&self, transaction: Transaction, deadline: Instant) -> Result<Outcome> {
        self.propose_for(Owner::SERVER, transaction, deadline, None).await
    }

    /// Like [`Proposer::propose`], within a client's window. The replicas' spans become children of `trace`.
    pub async fn propose_for(
        &self,
        owner: Owner,
        transaction: Transaction,
        deadline: Instant,
        trace: Option<Trace>,
    ) -> Result<Outcome> {
        self.propose_as(owner, server_origin(), transaction, deadline, trace).await
    }

    /// Like [`Proposer::propose_for`], and records the user and verb of `origin` in the change history.
    pub async fn propose_as(
        &self,
        owner: Owner,
        origin: Origin,
        transaction: Transaction,
        deadline: Instant,
        trace: Option<Trace>,
    ) -> Result<Outcome> {
        let deferrable = self.deferrals.classify(owner, &origin.user, &transaction);
        let delay = deferrable.as_ref().map_or(Duration::ZERO, |write| {
            self.deferrals.delay(write, self.replica.store().applied_revision(), || self.replica.slack())
        });
        let outcome = self.submit(owner, origin, transaction, delay, deadline, trace).await;
        if let Some(write) = deferrable {
            self.deferrals.finish(write);
        }
        outcome
    }

    /// Like [`Proposer::propose`], for a write that may wait up to `delay` to share an fsync.
    pub async fn propose_deferred(
        &self,
        transaction: Transaction,
        delay: Duration,
        deadline: Instant,
    ) -> Result<Outcome> {
        self.submit(Owner::SERVER, server_origin(), transaction, delay, deadline, None).await
    }

    /// Adds the marker updates, waits for room in the owner's window, and proposes the transaction.
    async fn submit(
        &self,
        owner: Owner,
        origin: Origin,
        mut transaction: Transaction,
        delay: Duration,
        deadline: Instant,
        trace: Option<Trace>,
    ) -> Result<Outcome> {
        rules::mark(&mut transaction, || self.replica.store().view());
        let queued = meter::waiting(Step::Queue);
        let reserved = timeout_at(deadline, self.windows.reserve(owner, &transaction)).await;
        drop(queued);

        let _waiting = meter::waiting(Step::RaftCommit);
        if !delay.is_zero() {
            Meter::current().accept_delay(delay);
        }
        let proposed = match reserved {
            Ok(Some(mut reservation)) => {
                let proposed = self.replica.propose_deferred(transaction, Some(origin), delay, deadline, trace).await;
                if proposed.is_err() || !delay.is_zero() {
                    reservation.ignore_speed();
                }
                reservation.finish();
                proposed
            }
            Ok(None) => Err(ProposeError::Overloaded),
            Err(_) => Err(ProposeError::NotTaken),
        };

        proposed.map_err(|error| match error {
            ProposeError::Unknown => contention::outcome_unknown(),
            ProposeError::NotTaken => contention::not_carried_out(),
            ProposeError::Overloaded => ApiError::too_many_requests(TOO_MANY),
            ProposeError::NoQuorum
            | ProposeError::NoSpace
            | ProposeError::Unsupported { .. }
            | ProposeError::ShuttingDown => ApiError::unavailable(error.to_string()).retry_after(1),
            ProposeError::TooLarge { limit, .. } => too_large(limit),
        })
    }
}

impl Log for Proposer {
    fn queues(&self) -> &Queues {
        &self.queues
    }

    fn replica_id(&self) -> u64 {
        self.replica.id()
    }

    fn round_timeout(&self) -> Duration {
        round_timeout(&self.replica)
    }

    fn view(&self) -> View {
        self.replica.store().view()
    }

    async fn applied(&self, revision: Revision) {
        self.replica.store().wait_for(revision).await;
    }

    async fn read_barrier(&self, deadline: Instant) -> Result<View> {
        fresh_view(&self.replica, deadline).await
    }

    async fn append(&self, proposal: Proposal, deadline: Instant) -> Result<Outcome> {
        self.propose_as(proposal.owner, proposal.origin, proposal.transaction, deadline, proposal.trace).await
    }
}

/// Describes a client's write for the change history. A subresource is appended to the verb, as in `update/status`.
pub fn origin(user: &str, verb: &str, subresource: &str) -> Origin {
    build_origin(user, None, verb, subresource)
}

/// Like [`origin`], and also records who impersonates the user.
#[doc(hidden)]
pub fn origin_of(user: &User, verb: &str, subresource: &str) -> Origin {
    build_origin(&user.name, user.impersonated_by.as_ref().map(|sender| sender.name.as_str()), verb, subresource)
}

fn build_origin(user: &str, impersonator: Option<&str>, verb: &str, subresource: &str) -> Origin {
    let verb = if subresource.is_empty() { verb.to_owned() } else { format!("{verb}/{subresource}") };
    Origin { time: unix_micros(), user: Origin::join_users(logged_name(user), impersonator.map(logged_name)), verb }
}

/// A user name as the Raft log records it.
fn logged_name(user: &str) -> &str {
    &user[..user.floor_char_boundary(MAX_USER_BYTES)]
}

fn server_origin() -> Origin {
    origin(SERVER_USER, "", "")
}

/// Rejects an object that exceeds the size limit, unless it is no larger than before.
pub fn check_growth(old_bytes: usize, new_bytes: usize) -> Result<()> {
    if new_bytes > MAX_OBJECT_BYTES.max(old_bytes) { Err(too_large(MAX_OBJECT_BYTES)) } else { Ok(()) }
}

fn too_large(limit: usize) -> ApiError {
    TOO_LARGE.with_label_values(&["stored"]).inc();
    ApiError::too_large(format!("Request entity too large: limit is {limit}"))
}

/// The key of an object: `table/namespace/name`, or `table/name` for cluster-scoped resources.
pub fn key(resource: &Resource, namespace: &str, name: &str) -> Key {
    let table: &str = &resource.table;
    // Unlike `format!`, `join` allocates only once.
    let key = if resource.namespaced { [table, namespace, name].join("/") } else { [table, name].join("/") };
    key.into()
}

/// Validates a name from a request and returns the object's key. Names are path segments, so they can't contain `/` or
/// `%`.
pub fn checked_key(resource: &Resource, namespace: &str, name: &str) -> Result<Key> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Name parameter required."));
    }
    let problems = match name {
        "." | ".." => format!("may not be '{name}'"),
        _ if !name.contains(['/', '%']) => return Ok(key(resource, namespace, name)),
        _ => {
            let found = ['/', '%'].into_iter().filter(|c| name.contains(*c));
            found.map(|c| format!("may not contain '{c}'")).collect::<Vec<_>>().join(";")
        }
    };
    Err(ApiError::bad_request(format!("Name parameter invalid: {}: {problems}", go_quote(name))))
}

/// Whether decoding all records with this prefix takes long, because they are many or large.
pub fn takes_long(view: &View, prefix: &str) -> bool {
    let bytes = || view.scan(prefix).map(|record| record.length()).sum::<usize>();
    match view.count(prefix) {
        0 => false,
        count => count > compute::MANY || bytes() >= compute::LARGE_DECODED,
    }
}

/// Splits a key into namespace and name. The namespace of cluster-scoped objects is empty.
pub fn split_key<'k>(resource: &Resource, key: &'k Key) -> (&'k str, &'k str) {
    let rest = key.as_str().split_once('/').map_or("", |(_, rest)| rest);
    if resource.namespaced { rest.split_once('/').unwrap_or(("", rest)) } else { ("", rest) }
}

#[cfg(test)]
mod tests {
    use kontiki_api::discovery::Registry;

    use super::*;

    #[test]
    fn names_are_segments_of_paths() {
        let registry = Registry::builtin();
        let config_maps = registry.find("", "v1", "configmaps").expect("configmaps");
        let key_or_error = |name: &str| match checked_key(config_maps, "a", name) {
            Ok(key) => key.as_str().to_owned(),
            Err(error) => error.message,
        };
        for (name, expected) in [
            ("b", "configmaps/a/b"),
            ("...", "configmaps/a/..."),
            ("", "Name parameter required."),
            ("..", r#"Name parameter invalid: "..": may not be '..'"#),
            ("a%b", r#"Name parameter invalid: "a%b": may not contain '%'"#),
            ("a/%", r#"Name parameter invalid: "a/%": may not contain '/';may not contain '%'"#),
        ] {
            assert_eq!(key_or_error(name), expected);
        }
    }
}
