//! Commits writes and builds their responses.
//!
//! Each write is planned on this replica's local state and proposed with conditions on the data it read. If a condition
//! fails, the write is planned again on an up-to-date view. The same happens when the plan writes nothing or returns an
//! error, because this replica may lag behind.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_base::request::Verb;
use kontiki_base::traces::Span;
use kontiki_limits::{Owner, compute};
use kontiki_outgoing::external::{Decided, Undecided};
use kontiki_storage::{Condition, Key, Outcome, Record, Revision, Transaction, View, Write};
use kontiki_store::{TIMED_OUT, quota, rules};
use serde_json::Value;
use tokio::time::Instant;

use super::{Answer, Object, Request, stored};
use crate::resources::kinds::signers;
use crate::resources::versions::Source;

#[doc(hidden)]
pub use self::commit as carry_out;

/// The span of planning a write: defaults, admission and validation, with the webhooks that they wait for.
const ADMISSION: &str = "admission";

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
    pub fn new(reply: Reply, unchanged: Option<Revision>) -> Plan {
        Plan { transaction: Transaction::default(), reply, unchanged, shows_old: false }
    }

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

    pub fn put(&mut self, key: Key, value: Bytes, revision_at: u32, expires_at: Option<u64>) {
        self.transaction.writes.push(Write::Put { key, value, revision_at: Some(revision_at), expires_at });
    }

    pub fn delete(&mut self, key: Key) {
        self.transaction.writes.push(Write::Delete { key });
    }
}

/// Plans and proposes a write, and retries on conflict until it is committed, refused, or the deadline passes.
pub async fn commit(
    request: &mut Request,
    dry_run: bool,
    mut decide: impl FnMut(&mut Request, &View) -> Decided<Plan>,
) -> Result<Answer> {
    let resource = request.resource.clone();
    let checkpoint = request.checkpoint();
    let mut view = request.context.replica.store().view();
    let mut fresh = false;
    let mut admission = Span::begin(request.trace, ADMISSION);
    loop {
        if request.context.quota.can_make_room(&view) && !deletes(request) {
            view = Box::pin(request.context.quota.make_room(&request.context.proposer, request.deadline)).await?;
        }
        request.calls.check_credential(&view)?;
        if request.resource.custom().is_none() {
            // The release must not be older than the view, on whose rules the transaction depends.
            request.renew_resource()?;
        }
        // A refusal, unlike a timeout, is only returned once the view is known to be up to date.
        let attempt = |request: &mut Request| match compute::decide(&resource.table, || decide(request, &view)) {
            Err(Undecided::Refused(error)) => Ok(Err(error)),
            planned => planned.map(Ok),
        };
        let plan = request.decide(attempt).await?;
        let plan = plan.and_then(|plan| stored::check(&request.resource, &plan.transaction).map(|()| plan));
        let plan = plan.and_then(|plan| check_quota(request, &view, &plan).map(|()| plan));
        let writes = plan.as_ref().is_ok_and(|plan| !plan.transaction.writes.is_empty()) && !dry_run;
        if !writes && !fresh {
            let now = request.fresh_view().await?;
            fresh = true;
            if request.renew_resource()? || now.revision() != view.revision() {
                view = now;
                request.roll_back(checkpoint);
                continue;
            }
        }
        let mut plan = plan.inspect_err(quota::count_refusal)?;
        if !writes {
            return answer(request, plan.reply, plan.unchanged);
        }
        plan.transaction.conditions.extend(preconditions(request, &view));
        drop(std::mem::take(&mut admission));
        let begun = Instant::now();
        if request.context.quota.must_compact(&view) {
            Box::pin(request.context.quota.compact(request.deadline)).await;
        }
        let proposal = Span::begin(request.trace, "propose");
        let (proposer, owner) = (&request.context.proposer, Owner::user(&request.user));
        let subresource = super::restore::subresource_or_mark(request);
        let origin = kontiki_store::origin_of(&request.user, request.info.verb.name(), subresource);
        let outcome = proposer.propose_as(owner, origin, plan.transaction, request.deadline, proposal.trace()).await;
        drop(proposal);
        // The name that tools for audit logs of kube-apiserver know.
        request.trail.took("etcd", begun.elapsed());
        match outcome? {
            Outcome::Committed { .. } if plan.shows_old => return answer(request, plan.reply, plan.unchanged),
            Outcome::Committed { revision } => {
                signers::count_issued(request, &view, &plan.reply);
                return answer(request, plan.reply, Some(revision));
            }
            Outcome::Conflict { .. } => {
                if Instant::now() >= request.deadline {
                    return Err(ApiError::timeout(TIMED_OUT));
                }
                admission = Span::begin(request.trace, ADMISSION);
                view = request.fresh_view().await?;
                fresh = true;
                request.roll_back(checkpoint);
                request.renew_resource()?;
            }
            outcome @ (Outcome::Compacted { .. } | Outcome::TooOld) => {
                return Err(ApiError::internal(format!(
                    "the store gave an unexpected result for a write: {outcome:?}"
                )));
            }
        }
    }
}

/// A deletion always passes, although marking an object as deleted makes it larger.
fn check_quota(request: &Request, view: &View, plan: &Plan) -> Result<()> {
    if deletes(request) { Ok(()) } else { request.context.quota.check_for(&request.user, view, &plan.transaction) }
}

fn deletes(request: &Request) -> bool {
    matches!(request.info.verb, Verb::Delete | Verb::DeleteCollection) || request.info.subresource == "eviction"
}

/// Conditions on what every decision depends on: the rules of the cluster, the namespace and its labels, and the
/// definition of a custom type. If the namespace or the definition were deleted before the commit, nothing would delete
/// a new object.
fn preconditions(request: &Request, view: &View) -> impl Iterator<Item = Condition> {
    let resource = &request.resource;
    let namespace = resource.namespaced.then(|| view.get(&format!("namespaces/{}", request.namespace()))).flatten();
    let namespace = namespace.map(|record| Condition::At(record.key.clone(), record.modified));
    let definition = resource.custom().is_some().then(|| request.context.types.unchanged(resource));
    rules::unchanged(view, &resource.table, request.namespace()).chain(namespace).chain(definition)
}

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
