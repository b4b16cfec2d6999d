//! Keeps the state within the memory of the smallest replica, whichever replica gets the writes.
//!
//! Every replica holds all objects and the same history, so the lowest limit counts for all. Objects beyond their budget are
//! refused before they are proposed. History beyond its budget is compacted by a command in the log. So the state machine
//! knows nothing of limits, and replicas with different ones compute the same state.
//!
//! In a full store, old events make room first. Then the `ledger` says who has filled it, and `reserve` whose writes go on.
//! What the budget doesn't count shows in the measurement of a member, which is then `exhausted`.

mod exhausted;
mod ledger;
mod reserve;

use std::collections::{BTreeMap, BinaryHeap};
use std::fmt;
use std::sync::LazyLock;

use kontiki_api::error::{ApiError, Result};
use kontiki_base::metrics::{counter, gauge, gauges};
use kontiki_base::user::User;
use kontiki_limits::MemoryLimit;
use kontiki_limits::footprint::Footprint;
use kontiki_raft::{ProposeError, Replica};
use kontiki_storage::{Kept, Key, Revision, Transaction, View, Write, level};
use parking_lot::RwLock;
use prometheus::{IntCounter, IntGauge, IntGaugeVec};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

#[doc(hidden)]
pub use self::exhausted::EXHAUSTED;
#[doc(hidden)]
pub use self::ledger::Culprit;
use self::ledger::Ledger;
use self::reserve::{FULL, ORDINARY, Writer, ceiling};
use crate::{Proposer, TIMED_OUT};

/// What an object takes beside its bytes: its record, its place in the tables, its labels and fields for selectors.
const RECORD_BYTES: u64 = 1024;
/// The allocator rounds sizes up, by 1/N on average.
const ROUNDING_DIVISOR: u64 = 8;
/// Objects count as at least 1/N of their whole size. Their budget is half of the memory, so they still fit into a replica that
/// finds less to share, as may happen at a restart or when their resource gets encrypted.
const MAX_SHARING: u64 = 2;
/// Above this part of the budget, operators are warned. `deploy/monitoring/rules.yml` has it too.
const WARNING_PERCENT: u64 = 70;
const REASON: &str = "InsufficientStorage";

const EVENTS: &str = "events";
/// In a full store, events make room until the objects take this part of the budget. The newest stay, because they tell
/// what is wrong: they may take the second part, and up to twice that before it is worth a write.
const ROOM_PERCENT: u64 = 95;
const KEPT_EVENTS_PERCENT: u64 = 1;
/// The number of events that one transaction deletes.
const EVICTION_STEP: usize = 2048;

/// Above this part of its budget, writes wait for a compaction of the history.
const URGENT_PERCENT: u64 = 125;
/// A compaction frees an eighth of the budget in addition, but at most this.
const MAX_SLACK_BYTES: u64 = 2 << 20;
/// The number of revisions that one command compacts. This bounds the time for which writes are blocked.
const COMPACTION_STEP: u64 = 2048;

pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    limit: gauge("kontiki_memory_limit_bytes", "Memory limit from which this replica derives its budgets."),
    objects: gauge("kontiki_memory_objects_bytes", "Estimated memory that all objects take on a replica."),
    kept: gauge(
        "kontiki_store_kept_bytes",
        "Size of all keys and values in memory, where similar ones share their bytes.",
    ),
    recent: gauge("kontiki_store_recent_events_bytes", "Size of the newest events, which are held whole for watches."),
    budget: gauge(
        "kontiki_memory_objects_budget_bytes",
        "Memory for objects on the member with the lowest limit. Beyond it, whoever has filled it is refused.",
    ),
    refused: counter(
        "kontiki_memory_refused_writes_total",
        "Number of writes that were refused because the objects exceed their budget.",
    ),
    evicted: counter(
        "kontiki_memory_evicted_events_total",
        "Number of events that this replica has deleted before their time, because the objects exceed their budget.",
    ),
    culprit: gauges(
        "kontiki_memory_culprit_bytes",
        "The largest part of the latest growth of the objects. One series, and only from 70% of their budget on.",
        &["resource", "object_namespace", "user"],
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
    kept: IntGauge,
    recent: IntGauge,
    refused: IntCounter,
    evicted: IntCounter,
    culprit: IntGaugeVec,
    compactions: IntCounter,
}

pub struct Quota {
    replica: Replica,
    /// The name and the limit of the smallest member.
    smallest: RwLock<(String, MemoryLimit)>,
    footprint: Footprint,
    exhausted_peer: RwLock<Option<String>>,
    compacting: Mutex<()>,
    evicting: Mutex<()>,
    ledger: parking_lot::Mutex<Ledger>,
    /// The culprit in the metric.
    published: parking_lot::Mutex<Option<Culprit>>,
}

/// [`Usage`], with its culprit if memory is short.
#[doc(hidden)]
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    #[serde(flatten)]
    pub usage: Usage,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub culprit: Option<Culprit>,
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
        let (smallest, (exhausted_peer, compacting, evicting, ledger, published)) =
            (RwLock::new((replica.name().to_owned(), own)), Default::default());
        Quota {
            smallest,
            replica,
            footprint: Footprint::of_process(own),
            exhausted_peer,
            compacting,
            evicting,
            ledger,
            published,
        }
    }

    /// What this process uses of its own limit.
    #[doc(hidden)]
    pub fn footprint(&self) -> &Footprint {
        &self.footprint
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

    /// The ledger, with all events that were applied.
    fn ledger(&self) -> parking_lot::MutexGuard<'_, Ledger> {
        let mut ledger = self.ledger.lock();
        ledger.follow(self.replica.store(), self.limit().objects());
        ledger
    }

    #[doc(hidden)]
    pub fn report(&self, view: &View) -> Report {
        let (usage, ledger) = (self.usage(view), self.ledger());
        Report { culprit: (usage.pressure() > Pressure::Low).then(|| ledger.culprit()).flatten(), usage }
    }

    /// What each user has added to the latest growth.
    #[doc(hidden)]
    pub fn growth_by_user(&self) -> BTreeMap<String, u64> {
        self.ledger().by_user()
    }

    /// Follows the events, and sets the metrics. Call it every second.
    #[doc(hidden)]
    pub fn publish(&self) -> Report {
        let view = self.replica.store().view();
        let report = self.report(&view);
        METRICS.kept.set(view.kept_bytes() as i64);
        METRICS.recent.set(self.replica.store().recent_bytes() as i64);
        METRICS.objects.set(report.usage.objects_bytes as i64);
        METRICS.budget.set(report.usage.budget_bytes as i64);
        fn labels(culprit: &Culprit) -> [&str; 3] {
            [&culprit.resource, &culprit.namespace, &culprit.user]
        }
        let before = std::mem::replace(&mut *self.published.lock(), report.culprit.clone());
        if before.as_ref().map(labels) != report.culprit.as_ref().map(labels) {
            METRICS.culprit.reset();
        }
        if let Some(culprit) = &report.culprit {
            METRICS.culprit.with_label_values(&labels(culprit)).set(culprit.added_bytes as i64);
        }
        report
    }

    /// The part of the budget that the objects take, if writes may be refused for it.
    fn excess(&self, view: &View) -> Option<u64> {
        // No record takes three times its size, even with a base of its own. This spares most writes a walk over the tables.
        if 3 * unshared_bytes(view) < self.limit().objects() {
            return None;
        }
        let percent = 100 * objects_bytes(view) / self.limit().objects();
        // During an upgrade, the operator has only just seen the first warning, and can still go back.
        (percent >= FULL && self.replica.store().level() >= level::WITNESSES).then_some(percent)
    }

    /// Refuses a transaction for which there is no memory.
    pub fn check(&self, view: &View, transaction: &Transaction) -> Result<()> {
        self.check_for(&User::default(), view, transaction)
    }

    /// [`Quota::check`] for the write of a user.
    #[doc(hidden)]
    pub fn check_for(&self, user: &User, view: &View, transaction: &Transaction) -> Result<()> {
        self.check_compiled(user, view, transaction)?;
        let (excess, exhaustion) = (self.excess(view), self.exhaustion());
        let Some(percent) = excess.max(exhaustion.as_ref().map(|_| ORDINARY)) else { return Ok(()) };
        let (ledger, writer, name) = (self.ledger(), Writer::of(user), crate::logged_name(&user.name));
        let is_refused = |write: &&Write| {
            let old = view.get(write.key().as_str()).map(|record| &**record);
            let unshares = matches!(write, Write::Put { key, value, .. } if view.would_unshare(key, value));
            percent >= ceiling(write, old, unshares, writer, ledger.blame(write.key(), name))
        };
        // The request's own object comes last.
        let Some(refused) = transaction.writes.iter().rfind(is_refused) else { return Ok(()) };
        if let Some(exhaustion) = exhaustion.filter(|_| excess.is_none()) {
            return Err(exhausted::refusal(&exhaustion));
        }
        let report = Report { usage: self.usage(view), culprit: ledger.culprit_for(refused.key(), name) };
        Err(ApiError::new(507, REASON, report.to_string()))
    }

    /// Whether the store is full, and has old events.
    #[doc(hidden)]
    pub fn can_make_room(&self, view: &View) -> bool {
        self.excess(view).is_some() && events_bytes(view) >= 2 * self.part(KEPT_EVENTS_PERCENT)
    }

    fn part(&self, percent: u64) -> u64 {
        self.limit().objects() / 100 * percent
    }

    /// Deletes the oldest events while [`Quota::can_make_room`], and returns the view after that. Other writes wait for it.
    #[doc(hidden)]
    pub async fn make_room(&self, proposer: &Proposer, deadline: Instant) -> Result<View> {
        let _turn = timeout_at(deadline, self.evicting.lock()).await.map_err(|_| ApiError::timeout(TIMED_OUT))?;
        let mut view = self.replica.store().view();
        while self.can_make_room(&view) {
            let needed = objects_bytes(&view).saturating_sub(self.part(ROOM_PERCENT));
            let writes =
                oldest_events(&view, needed.min(events_bytes(&view).saturating_sub(self.part(KEPT_EVENTS_PERCENT))));
            let count = writes.len() as u64;
            proposer.propose(Transaction { conditions: Vec::new(), writes }, deadline).await?;
            METRICS.evicted.inc_by(count);
            view = crate::fresh_view(&self.replica, deadline).await?;
        }
        Ok(view)
    }

    /// Whether the history exceeds its budget.
    pub fn must_compact(&self, view: &View) -> bool {
        view.size().history_bytes > self.limit_for_history().history()
    }

    /// Compacts the history if it exceeds its budget. Writes call this first. One of them compacts, and the others wait for it
    /// only if the history has grown far beyond the budget meanwhile.
    pub async fn compact(&self, deadline: Instant) {
        let limit = self.limit_for_history();
        let is_urgent = 100 * self.replica.store().view().size().history_bytes / URGENT_PERCENT > limit.history();
        let turn = match is_urgent {
            true => timeout_at(deadline, self.compacting.lock()).await.ok(),
            false => self.compacting.try_lock().ok(),
        };
        if turn.is_none() {
            return;
        }
        // It needs the events that are about to go.
        drop(self.ledger());
        // Whatever prevents a compaction prevents writes too, and they report it.
        if let Err(error) = fit_history(&self.replica, limit, deadline).await {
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

/// What the objects take on this replica. A deletion counts at once.
fn objects_bytes(view: &View) -> u64 {
    estimate(view.size().records, counted_bytes(view))
}

fn counted_bytes(view: &View) -> u64 {
    let sharing = if view.level() >= level::DIFFERENCES { MAX_SHARING } else { 1 };
    view.kept_bytes().max(view.size().bytes / sharing)
}

/// Each record's part of what the objects take. The records of a table divide its savings among them by size.
#[doc(hidden)]
pub fn shares(view: &View) -> impl Iterator<Item = (&Key, u64)> {
    let (all, kept) = (view.size().bytes as f64, view.kept_bytes() as f64);
    let credited = if kept < all { (all - counted_bytes(view) as f64) / (all - kept) } else { 1.0 };
    view.tables().flat_map(move |table| {
        let saved = credited * (1.0 - view.kept_bytes_of(table) as f64 / view.size_of(table).1 as f64);
        view.scan(&format!("{table}/"))
            .map(move |record| (record.key(), estimate(1, (record.weight() as f64 * (1.0 - saved)) as u64)))
    })
}

/// The sum of the [`cost`] of all records.
fn unshared_bytes(view: &View) -> u64 {
    let size = view.size();
    estimate(size.records, size.bytes)
}

fn events_bytes(view: &View) -> u64 {
    let (records, bytes) = view.size_of(EVENTS);
    estimate(records, bytes)
}

/// What a record takes of the budget if it shares nothing.
fn cost(record: &Kept) -> u64 {
    estimate(1, record.weight())
}

fn estimate(records: u64, bytes: u64) -> u64 {
    bytes + bytes / ROUNDING_DIVISOR + records * RECORD_BYTES
}

/// The deletions of the least recently written events that free this many bytes, or one step towards that.
fn oldest_events(view: &View, bytes: u64) -> Vec<Write> {
    let mut oldest = BinaryHeap::new();
    for record in view.scan(&format!("{EVENTS}/")) {
        oldest.push((record.modified(), record.key(), cost(record)));
        if oldest.len() > EVICTION_STEP {
            oldest.pop();
        }
    }
    let mut freed = 0;
    let is_needed = |(_, _, cost): &(_, _, u64)| {
        freed += cost;
        freed - cost <= bytes
    };
    oldest
        .into_sorted_vec()
        .into_iter()
        .take_while(is_needed)
        .map(|(_, key, _)| Write::Delete { key: key.clone() })
        .collect()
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
        Report { usage: self.clone(), culprit: None }.fmt(f)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (summary, member) = (self.usage.summary(), &self.usage.member);
        let (cause, effect) = match self.usage.pressure() {
            Pressure::Low => return f.write_str(&summary),
            Pressure::High => ("memory is running short", "At 100%, creates will be refused"),
            Pressure::Full => ("out of memory for objects", "Creates, and updates that add data, are refused"),
        };
        write!(f, "{cause}: {summary}. {effect}")?;
        if let Some(culprit) = &self.culprit {
            write!(f, ", first for what has filled it: {culprit}")?;
        }
        write!(
            f,
            ". Delete objects, or restart {member} with a higher memory limit. `kontiki usage` shows what takes the memory"
        )
    }
}
