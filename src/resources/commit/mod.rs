//! Commits writes and builds their responses.
//!
//! Each write is planned on this replica's local state and proposed with conditions on the data it read. If a condition
//! fails, the write is planned again on an up-to-date view. The same happens when the plan writes nothing or returns an
//! error, because this replica may lag behind. `conditions` decides which changes invalidate a plan, and
//! [`kontiki_store::contention`] queues the writes that compete for a key.

mod conditions;

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_base::request::Verb;
use kontiki_base::traces::Span;
use kontiki_limits::{Owner, compute};
use kontiki_outgoing::external::{Decided, Freshness, Undecided};
use kontiki_storage::{Condition, Key, Record, Revision, Transaction, View, Write};
use kontiki_store::contention::{Attempt, Charge, PendingWrite, Proposal, is_written};
use kontiki_store::{Proposer, quota, rules};
use serde_json::Value;
use tokio::time::Instant;

use super::{Answer, Object, Request, stored};
use crate::kinds::signers;
use crate::versions::Source;

#[doc(hidden)]
pub use self::commit as carry_out;
pub(super) use self::conditions::crd_key;

/// The name of the trace span for planning: defaults, admission and validation, including their webhooks.
const ADMISSION_SPAN: &str = "admission";

/// A planned write that is not yet committed.
pub struct Plan {
    /// Empty if the object already has the requested state.
    pub transaction: Transaction,
    pub reply: Reply,
    /// The `resourceVersion` in the response when nothing is written.
    pub unchanged: Option<Revision>,
    /// Shows `unchanged` in the response even when something is written.
    pub shows_old: bool,
}

/// The response to send after the commit.
pub enum Reply {
    /// An object as stored. The digits of the revision are inserted at `revision_at`.
    Stored { code: u16, value: Bytes, revision_at: u32 },
    /// A previously stored object, which may have been deleted.
    Record { code: u16, record: Arc<Record> },
    /// An object that is not stored in this form, with the revision as its `resourceVersion`.
    Shown { code: u16, object: Value },
    /// A response that doesn't depend on the revision.
    Ready { code: u16, object: Value },
}

impl Plan {
    /// Creates a plan that writes nothing yet.
    pub fn new(reply: Reply, unchanged: Option<Revision>) -> Plan {
        Plan { transaction: Transaction::default(), reply, unchanged, shows_old: false }
    }

    /// Adds a condition that must hold when the transaction is applied.
    pub fn on(mut self, condition: Condition) -> Plan {
        self.transaction.conditions.push(condition);
        self
    }

    /// Adds the conditions and writes of `other` to this transaction. The writes come first: the response shows the
    /// revision of the last write to a table, which must be that of the request's own object.
    pub fn join(&mut self, other: Transaction) {
        self.transaction.conditions.extend(other.conditions);
        self.transaction.writes.splice(0..0, other.writes);
    }

    /// Adds the conditions on the objects that `other` has only read, and none of its writes.
    pub(crate) fn join_read_conditions(&mut self, other: Transaction) {
        let read = other.conditions.iter().filter(|condition| !is_written(condition, &other));
        self.transaction.conditions.extend(read.cloned());
    }

    /// Stores an object. The store inserts the new revision at the byte offset `revision_at`. `expires_at` is in Unix
    /// seconds.
    pub fn put(&mut self, key: Key, value: Bytes, revision_at: u32, expires_at: Option<u64>) {
        self.transaction.writes.push(Write::Put { key, value, revision_at: Some(revision_at), expires_at });
    }

    pub fn delete(&mut self, key: Key) {
        self.transaction.writes.push(Write::Delete { key });
    }
}

/// How the transaction of a plan is treated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Planner {
    /// The server's own verbs. Their read-only conditions and quota updates come from admission, so the conditions can be
    /// relaxed and the updates batched.
    Builtin,
    /// A caller of the public API, whose conditions and writes are committed as they are.
    External,
}

/// Plans and proposes a write, and retries on conflict until it is committed, rejected, or the deadline passes.
pub async fn commit(
    request: &mut Request,
    dry_run: bool,
    mut decide: impl FnMut(&mut Request, &View) -> Decided<Plan>,
) -> Result<Answer> {
    run(request, dry_run, Planner::External, &mut decide).await
}

/// [`commit`] for the server's own verbs.
pub(super) async fn commit_builtin(
    request: &mut Request,
    dry_run: bool,
    mut decide: impl FnMut(&mut Request, &View) -> Decided<Plan> + Send,
) -> Result<Answer> {
    // A trait object, so that the loop is compiled once for all verbs.
    let decide: &mut (dyn FnMut(&mut Request, &View) -> Decided<Plan> + Send) = &mut decide;
    run(request, dry_run, Planner::Builtin, decide).await
}

/// The retry loop of [`commit`]. A view is *confirmed* if a read barrier has shown that it has every write that was
/// acknowledged before the request arrived.
async fn run(
    request: &mut Request,
    dry_run: bool,
    planner: Planner,
    decide: &mut (impl FnMut(&mut Request, &View) -> Decided<Plan> + ?Sized),
) -> Result<Answer> {
    let checkpoint = request.checkpoint();
    let mut write = PendingWrite::new(request.context.proposer.clone(), request.deadline);
    if request.calls.freshness() == Freshness::Confirmed || conditions::should_confirm_first(request, write.view()) {
        write.confirm(request.fresh_view().await?);
    }

    let mut admission_span = Span::begin(request.trace, ADMISSION_SPAN);
    loop {
        request.roll_back(checkpoint);
        let view = view_for_planning(request, &write).await?;
        let plan = write.plan(pin!(make_plan(request, &view, decide))).await?;

        let must_propose = plan.as_ref().is_ok_and(|plan| !plan.transaction.writes.is_empty()) && !dry_run;
        // No transaction will check a rejection, a no-op or a dry run, so make sure that its view was up to date.
        if !must_propose && !write.is_confirmed() {
            write.confirm(request.fresh_view().await?);
            if write.view().revision() != view.revision() {
                continue;
            }
        }
        let Plan { transaction, reply, unchanged, shows_old } = plan.inspect_err(quota::count_refusal)?;
        if !must_propose {
            return answer(request, reply, unchanged);
        }
        drop(admission_span);

        let attempt = propose(request, &mut write, &view, transaction, planner).await;
        if !matches!(attempt, Ok(Attempt::Retry(_))) {
            // The write may be in the log, so no later error may start the request over.
            request.calls.set_freshness(Freshness::Untracked);
        }
        let reason = match attempt? {
            Attempt::Committed(_) if shows_old => return answer(request, reply, unchanged),
            Attempt::Committed(revision) => {
                signers::count_issued(request, &view, &reply);
                return answer(request, reply, Some(revision));
            }
            Attempt::Retry(reason) => reason,
        };

        // A queued write holds no copies of objects, and no memory of the compute pool.
        let admission_revision = rules::admission_revision(&view);
        drop(reply);
        drop(view);
        let prepared = Box::pin(compute::wait(write.prepare_retry(reason, request.read_barrier()))).await;
        // A request that starts over is a sign of churn too.
        let context = &request.context;
        context.proposer.admission_churn().observe_retry(admission_revision, &context.replica.store().view());
        prepared?;
        admission_span = Span::begin(request.trace, ADMISSION_SPAN);
    }
}

/// Returns the view for the next plan, after checking that the request may still write in that state.
async fn view_for_planning(request: &mut Request, write: &PendingWrite<Proposer>) -> Result<View> {
    let mut view = write.view().clone();
    if request.context.quota.can_make_room(&view) && !is_deletion(request) {
        view = Box::pin(request.context.quota.make_room(&request.context.proposer, request.deadline)).await?;
    }
    request.calls.check_credential(&view)?;
    request.align_with(&view).await?;
    Ok(view)
}

/// Plans the write and calls its webhooks. The outer error is final, such as a timeout. The inner error is a rejection, which
/// only counts on a confirmed view.
async fn make_plan(
    request: &mut Request,
    view: &View,
    decide: &mut (impl FnMut(&mut Request, &View) -> Decided<Plan> + ?Sized),
) -> Result<Result<Plan>> {
    let resource = request.resource.clone();
    let attempt = |request: &mut Request| match compute::decide(&resource.table, || decide(request, view)) {
        Err(Undecided::Refused(error)) => Ok(Err(error)),
        planned => planned.map(Ok),
    };
    Ok(request.decide(attempt).await?.and_then(|plan| {
        stored::check(&request.resource, &plan.transaction)?;
        check_memory_quota(request, view, &plan)?;
        Ok(plan)
    }))
}

/// Completes a transaction that was planned on `view`, and tries to commit it.
async fn propose(
    request: &Request,
    write: &mut PendingWrite<Proposer>,
    view: &View,
    mut transaction: Transaction,
    planner: Planner,
) -> Result<Attempt> {
    let mut charges = Vec::new();
    if planner == Planner::Builtin {
        charges = Charge::extract(&mut transaction, view)?;
        if write.is_confirmed() {
            conditions::remove_read_conditions(&mut transaction);
        }
    }
    if write.is_confirmed() {
        conditions::add_for_confirmed_view(request, view, &mut transaction);
    } else {
        conditions::add_for_unconfirmed_view(request, view, &mut transaction);
    }

    let started = Instant::now();
    if request.context.quota.must_compact(view) {
        Box::pin(request.context.quota.compact(request.deadline)).await;
    }
    let span = Span::begin(request.trace, "propose");
    let subresource = super::restore::subresource_or_mark(request);
    let origin = kontiki_store::origin_of(&request.user, request.info.verb.name(), subresource);
    let proposal = Proposal { transaction, owner: Owner::account(&request.user), origin, trace: span.trace() };
    let attempt = write.attempt(proposal, charges).await;
    // Audit log tools expect the storage latency under kube-apiserver's name for it.
    request.trail.took("etcd", started.elapsed());
    attempt
}

/// Checks the plan against the store's memory quota. A deletion always passes, although marking an object as deleted
/// makes it larger.
fn check_memory_quota(request: &Request, view: &View, plan: &Plan) -> Result<()> {
    if is_deletion(request) { Ok(()) } else { request.context.quota.check_for(&request.user, view, &plan.transaction) }
}

fn is_deletion(request: &Request) -> bool {
    matches!(request.info.verb, Verb::Delete | Verb::DeleteCollection) || request.info.subresource == "eviction"
}

/// Builds the response. `revision` becomes its `resourceVersion`, and is `None` if there is none, as in the dry run of
/// a create.
fn answer(request: &Request, reply: Reply, revision: Option<Revision>) -> Result<Answer> {
    let (code, object) = match (reply, revision) {
        (Reply::Ready { code, object }, _) => (code, Object::Made(object)),
        (Reply::Record { code, record }, revision) => {
            (code, Object::Stored(Source::Written(record.value_at(revision.unwrap_or(record.modified)))))
        }
        (Reply::Stored { code, value, revision_at }, Some(revision)) => {
            (code, Object::Stored(Source::Written(with_revision(&value, revision_at, revision))))
        }
        (Reply::Stored { code, value, .. }, None) => {
            let read = serde_json::from_slice(&value);
            let mut object: Value =
                read.map_err(|e| ApiError::internal(format!("the encoded object can't be decoded: {e}")))?;
            object.take_at(&["metadata", "resourceVersion"]);
            request.resource.rules().from_storage(&mut object, &request.resource.version);
            (code, Object::Made(object))
        }
        (Reply::Shown { code, mut object }, revision) => {
            object.put(&["metadata", "resourceVersion"], revision.map(|revision| revision.to_string().into()));
            (code, Object::Made(object))
        }
    };
    Ok(Answer::Object { code, object })
}

/// Inserts the revision, as the store does on commit.
fn with_revision(value: &[u8], at: u32, revision: Revision) -> Bytes {
    let (before, after) = value.split_at((at as usize).min(value.len()));
    let mut digits = itoa::Buffer::new();
    [before, digits.format(revision).as_bytes(), after].concat().into()
}
