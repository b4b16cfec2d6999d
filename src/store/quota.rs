//! Keeps the state within the memory of the smallest replica, whichever replica gets the writes.
//!
//! Every replica holds all objects and the same history, so the lowest limit counts for all. Objects beyond their budget are
//! refused before they are proposed. History beyond its budget is compacted by a command in the log. So the state machine
//! knows nothing of limits, and replicas with different ones compute the same state.

use std::fmt;
use std::sync::LazyLock;

use kontiki_api::error::{ApiError, Result};
use kontiki_base::metrics::{counter, gauge};
use kontiki_limits::MemoryLimit;
use kontiki_raft::{ProposeError, Replica};
use kontiki_storage::{Revision, Transaction, View, Write, level};
use parking_lot::RwLock;
use prometheus::{IntCounter, IntGauge};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// What an object takes beside its bytes: its record, its place in the tables, its labels and fields for selectors.
const RECORD_BYTES: u64 = 1024;
/// The allocator rounds sizes up, by 1/N on average.
const ROUNDING_DIVISOR: u64 = 8;
/// Above this part of the budget, operators are warned. `deploy/monitoring/rules.yml` has it too.
const WARNING_PERCENT: u64 = 70;
/// Up to this part of the budget, small writes pass, so that running workloads can be changed and stopped.
const RESERVE_PERCENT: u64 = 125;
const SMALL_WRITE_BYTES: usize = 8 << 10;
const REASON: &str = "InsufficientStorage";
const LEASES: &str = "leases.coordination.k8s.io";
const JOBS: &str = "jobs.batch";
const DELETED: &[u8] = br#""deletionTimestamp":""#;
/// Tables in which the reserve allows creates. Without them, controllers get no leader and nodes no certificate.
const ESSENTIAL_TABLES: [&str; 2] = [LEASES, "certificatesigningrequests.certificates.k8s.io"];

/// A compaction frees an eighth of the budget in addition, but at most this.
const MAX_SLACK_BYTES: u64 = 2 << 20;
/// The number of revisions that one command compacts. This bounds the time for which writes are blocked.
const COMPACTION_STEP: u64 = 2048;

pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    limit: gauge("kontiki_memory_limit_bytes", "Memory limit from which this replica derives its budgets."),
    objects: gauge("kontiki_memory_objects_bytes", "Estimated memory that all objects take on a replica."),
    budget: gauge(
        "kontiki_memory_objects_budget_bytes",
        "Memory for objects on the member with the lowest limit. Beyond it, creates are refused.",
    ),
    refused: counter(
        "kontiki_memory_refused_writes_total",
        "Number of writes that were refused because the objects exceed their budget.",
    ),
    compactions: counter(
        "kontiki_memory_history_compactions_total",
        "Number of times that this replica has shortened the history to fit the member with the lowest limit.",
    ),
});
kontiki_base::catalog_metrics!(METRICS);

pub struct Metrics {
    pub limit: IntGauge,
    pub objects: IntGauge,
    pub budget: IntGauge,
    refused: IntCounter,
    compactions: IntCounter,
}

pub struct Quota {
    replica: Replica,
    /// The name and the limit of the smallest member.
    smallest: RwLock<(String, MemoryLimit)>,
    compacting: Mutex<()>,
}

/// The memory of the objects, and what a member has for them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub objects_bytes: u64,
    pub budget_bytes: u64,
    pub member: String,
    pub limit_bytes: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    #[default]
    Low,
    High,
    Full,
}

impl Quota {
    /// Until [`Quota::set_smallest`], the replica's own limit counts.
    pub fn new(replica: Replica, own: MemoryLimit) -> Quota {
        METRICS.limit.set(own.0 as i64);
        Quota { smallest: RwLock::new((replica.name().to_owned(), own)), replica, compacting: Mutex::default() }
    }

    pub fn set_smallest(&self, member: String, limit: MemoryLimit) {
        *self.smallest.write() = (member, limit);
    }

    pub fn usage(&self, view: &View) -> Usage {
        let (member, limit) = self.smallest.read().clone();
        Usage::new(view, member, limit)
    }

    fn limit(&self) -> MemoryLimit {
        self.smallest.read().1
    }

    /// Refuses a transaction for which there is no memory.
    pub fn check(&self, view: &View, transaction: &Transaction) -> Result<()> {
        let (used, budget) = (objects_bytes(view), self.limit().objects());
        // During an upgrade, the operator has only just seen the first warning, and can still go back.
        let is_upgrading = || self.replica.store().level() < level::WITNESSES;
        if used < budget || is_upgrading() || passes_when_full(view, transaction, 100 * used / budget < RESERVE_PERCENT)
        {
            return Ok(());
        }
        Err(ApiError::new(507, REASON, self.usage(view).to_string()))
    }

    /// Whether the history exceeds its budget.
    pub fn must_compact(&self, view: &View) -> bool {
        view.size().history_bytes > self.limit().history()
    }

    /// Compacts the history if it exceeds its budget. Writes call this first. One of them compacts, and the others wait for it
    /// only if the history has grown far beyond the budget meanwhile.
    pub async fn compact(&self, deadline: Instant) {
        let limit = self.limit();
        let is_urgent = 100 * self.replica.store().view().size().history_bytes / RESERVE_PERCENT > limit.history();
        let turn = match is_urgent {
            true => timeout_at(deadline, self.compacting.lock()).await.ok(),
            false => self.compacting.try_lock().ok(),
        };
        // Whatever prevents a compaction prevents writes too, and they report it.
        if turn.is_some()
            && let Err(error) = fit_history(&self.replica, limit, deadline).await
        {
            tracing::debug!(%error, "failed to compact the history");
        }
    }
}

/// Counts the error of a write if it is that of [`Quota::check`]. A write may be checked several times.
pub fn count_refusal(error: &ApiError) {
    if error.reason == REASON {
        METRICS.refused.inc();
    }
}

/// Compacts the history until it fits a replica with this limit.
pub async fn fit_history(
    replica: &Replica,
    limit: MemoryLimit,
    deadline: Instant,
) -> std::result::Result<(), ProposeError> {
    let (view, budget) = (replica.store().view(), limit.history());
    if view.size().history_bytes <= budget {
        return Ok(());
    }
    let before = view.compaction_to(budget - MAX_SLACK_BYTES.min(budget / 8));
    drop(view);
    METRICS.compactions.inc();
    compact(replica, before, deadline).await
}

/// Drops the history before a revision, in steps.
pub async fn compact(replica: &Replica, before: Revision, deadline: Instant) -> std::result::Result<(), ProposeError> {
    let mut compacted = replica.store().compacted_revision();
    while compacted < before {
        compacted = replica.compact(before.min(compacted + COMPACTION_STEP), deadline).await?;
        tracing::debug!(compacted, "compacted the history");
    }
    Ok(())
}

/// An estimate that depends only on the state, so that all replicas decide alike, and a deletion counts at once.
fn objects_bytes(view: &View) -> u64 {
    let size = view.size();
    size.bytes + size.bytes / ROUNDING_DIVISOR + size.records * RECORD_BYTES
}

fn passes_when_full(view: &View, transaction: &Transaction, has_reserve: bool) -> bool {
    transaction.writes.iter().all(|write| {
        let Write::Put { key, value, .. } = write else { return true };
        let is_small = value.len() <= SMALL_WRITE_BYTES;
        let Some(old) = view.get(key.as_str()) else {
            return has_reserve && is_small && ESSENTIAL_TABLES.contains(&key.table());
        };
        // Kubelets and controllers grow a status before they finish a deletion.
        let is_ending = || key.table() == JOBS || old.value.windows(DELETED.len()).any(|part| part == DELETED);
        let has_reserve = has_reserve || is_ending();
        // The new value lacks its revision yet.
        let old = old.value.len().saturating_sub(old.revision_span.map_or(0, |(_, digits)| digits as usize));
        value.len() <= old + if has_reserve { SMALL_WRITE_BYTES } else { 0 } || is_small && key.table() == LEASES
    })
}

impl Usage {
    pub fn new(view: &View, member: String, limit: MemoryLimit) -> Usage {
        Usage { objects_bytes: objects_bytes(view), budget_bytes: limit.objects(), member, limit_bytes: limit.0 }
    }

    pub fn percent(&self) -> u64 {
        self.objects_bytes.saturating_mul(100) / self.budget_bytes.max(1)
    }

    pub fn pressure(&self) -> Pressure {
        Pressure::at(self.percent())
    }

    /// The figures, without advice.
    pub fn summary(&self) -> String {
        let [objects, budget, limit] =
            [self.objects_bytes, self.budget_bytes, self.limit_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
        format!(
            "objects take {objects:.1} MiB, {}% of the {budget:.1} MiB that replica {} has for them with its memory \
             limit of {limit:.0} MiB",
            self.percent(),
            self.member
        )
    }
}

impl Pressure {
    pub fn at(percent: u64) -> Pressure {
        match percent {
            ..WARNING_PERCENT => Pressure::Low,
            WARNING_PERCENT..100 => Pressure::High,
            100.. => Pressure::Full,
        }
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cause, effect) = match self.pressure() {
            Pressure::Low => return f.write_str(&self.summary()),
            Pressure::High => ("memory is running short", "At 100%, creates will be refused"),
            Pressure::Full => ("out of memory for objects", "Creates, and updates that add data, are refused"),
        };
        let (summary, member) = (self.summary(), &self.member);
        write!(f, "{cause}: {summary}. {effect}. Delete objects, or restart {member} with a higher memory limit")
    }
}

#[cfg(test)]
mod tests {
    use kontiki_storage::{Command, LogPosition, Options, Proposal, Store};

    use super::*;

    fn put(key: &str, bytes: usize) -> Write {
        Write::Put { key: key.into(), value: vec![b' '; bytes].into(), revision_at: Some(0), expires_at: None }
    }

    #[test]
    fn full_store_takes_what_a_cluster_needs_to_recover() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Options::default()).unwrap();
        let of = |writes| Transaction { conditions: Vec::new(), writes };
        let lease = |name| format!("{LEASES}/a/{name}");
        let ending =
            Write::Put { key: "pods/a/ending".into(), value: DELETED.into(), revision_at: None, expires_at: None };
        let command = Command::Transact(of(vec![
            put("pods/a/old", 100),
            put(&lease("old"), 100),
            put("jobs.batch/a/j", 1),
            ending,
        ]));
        let proposal = Proposal { client: 0, sequence: 0, acknowledged: 0, command };
        store.apply(LogPosition { index: 1, term: 1, node: 1 }, [&proposal]).unwrap();
        for (write, with_reserve, without) in [
            (Write::Delete { key: "pods/a/old".into() }, true, true),
            (put("pods/a/old", 100), true, true),
            (put("pods/a/old", 101), true, false),
            (put("pods/a/old", 101 + SMALL_WRITE_BYTES), false, false),
            (put("pods/a/new", 1), false, false),
            (put("pods/a/ending", 1000), true, true),
            (put("pods/a/ending", 2 * SMALL_WRITE_BYTES), false, false),
            (put("jobs.batch/a/j", 1000), true, true),
            (put(&lease("old"), 200), true, true),
            (put(&lease("old"), 2 * SMALL_WRITE_BYTES), false, false),
            (put(&lease("new"), 100), true, false),
            (put(&lease("new"), 2 * SMALL_WRITE_BYTES), false, false),
        ] {
            let (key, transaction) = (write.key().clone(), of(vec![write]));
            let passes = [true, false].map(|has_reserve| passes_when_full(&store.view(), &transaction, has_reserve));
            assert_eq!(passes, [with_reserve, without], "{key}");
        }
    }
}
