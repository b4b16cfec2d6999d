//! The conditions that tie a write to the cluster state on which it was admitted.
//!
//! A request must obey every admission change that was acknowledged before it arrived. There are two ways to ensure that:
//!
//! - A write on an *unconfirmed* view is conditional on all admission configuration. This costs nothing while the configuration
//!   is stable, but any change fails the write.
//! - A write on a view that a read barrier has *confirmed* has seen all earlier changes, and may ignore concurrent ones. It is
//!   conditional only on what no write may outlive: its credential, the Kubernetes version, and the containers of its new objects.
//!
//! Every retry has a confirmed view, so configuration changes cause at most one retry.

use kontiki_base::request::Verb;
use kontiki_storage::{Condition, Kept, Key, Transaction, View, level};
use kontiki_store::contention::{is_written, quota_prefix};
use kontiki_store::rules;

use crate::Request;
use crate::admission::attributes;
use crate::registry::DEFINITIONS;
use kontiki_admission::{self as admission, Operation};

/// Whether the write starts with a read barrier, because an attempt on an unconfirmed view would be unsafe or likely to fail.
pub(super) fn should_confirm_first(request: &Request, view: &View) -> bool {
    let is_create = request.info.verb == Verb::Create && request.info.subresource.is_empty();
    let is_under_quota = may_charge_quota(request, is_create) && view.count(&quota_prefix(request.namespace())) > 0;
    is_under_quota || depends_on_search(request, view) || request.context.proposer.admission_churn().is_ongoing(view)
}

/// Whether the write looks for PodDisruptionBudgets or policy parameters. No condition can cover one that the view lacks.
fn depends_on_search(request: &Request, view: &View) -> bool {
    let operations: &[Operation] = match request.info.verb {
        Verb::Create => &[Operation::Create],
        Verb::Update | Verb::Patch => &[Operation::Create, Operation::Update],
        _ => &[Operation::Delete],
    };
    request.info.subresource == "eviction" || admission::searches_for_params(&attributes(request), view, operations)
}

/// Makes the transaction fail if any admission configuration, or a permission that it relies on, has changed since `view`.
pub(super) fn add_for_unconfirmed_view(request: &Request, view: &View, transaction: &mut Transaction) {
    // Both phases of admission may have read the same object.
    transaction.conditions.dedup();
    let schemas = schemas_of_read_objects(view, transaction);
    transaction.conditions.extend(schemas);

    // No marker tracks quotas, because their status changes all the time. Only a confirmed view shows which ones apply.
    if may_charge_quota(request, creates(transaction)) {
        transaction.conditions.push(Condition::EmptyPrefix(quota_prefix(request.namespace())));
    }
    transaction.conditions.extend(configuration_unchanged(request, view));
    transaction.conditions.push(request.permissions().unchanged(view));
}

/// Conditions on the CRDs of the custom resources that admission has read. A new default changes a policy's parameter too.
fn schemas_of_read_objects(view: &View, transaction: &Transaction) -> Vec<Condition> {
    let crds = transaction.conditions.iter().filter_map(|condition| match condition {
        // The tables of the core group have no dot, and no CRD.
        Condition::At(key, _) if key.table().contains('.') && !is_written(condition, transaction) => {
            view.kept(&format!("{DEFINITIONS}/{}", key.table()))
        }
        _ => None,
    });
    crds.map(|crd| Condition::At(crd.key().clone(), crd.modified())).collect()
}

/// Makes the transaction fail if a revocation, the Kubernetes version or a container's lifecycle has changed since
/// `view`.
pub(super) fn add_for_confirmed_view(request: &Request, view: &View, transaction: &mut Transaction) {
    // Members of earlier releases don't write the markers that the narrower conditions rely on.
    if view.level() < level::CONTENTION || has_new_storage_version(request) {
        transaction.conditions.extend(configuration_unchanged(request, view));
        return;
    }

    if creates(transaction) {
        for container in containers(request, view) {
            transaction.conditions.extend(rules::lifecycle_unchanged(view, container));
        }
    }
    transaction.conditions.push(rules::authority_unchanged(view));
}

/// Removes admission's conditions on objects that it has only read, such as policy parameters.
pub(super) fn remove_read_conditions(transaction: &mut Transaction) {
    let mut conditions = std::mem::take(&mut transaction.conditions);
    conditions.retain(|condition| is_written(condition, transaction));
    transaction.conditions = conditions;
}

/// Conditions that fail on any change to the admission configuration, the namespace or the CRD.
fn configuration_unchanged(request: &Request, view: &View) -> impl Iterator<Item = Condition> {
    let resource = &request.resource;
    let namespace = namespace(request, view).map(|record| Condition::At(record.key().clone(), record.modified()));
    let crd = resource.custom().is_some().then(|| request.context.types.unchanged(resource));
    rules::unchanged(view, &resource.table, request.namespace()).chain(namespace).chain(crd)
}

/// The namespace, CRD and ServiceCIDRs of the objects that a write creates. Nothing would clean up an object that was created
/// after its container started terminating.
fn containers(request: &Request, view: &View) -> Vec<Key> {
    let resource = &request.resource;
    let mut containers = Vec::from_iter(namespace(request, view).map(|record| record.key().clone()));
    if resource.custom().is_some() {
        containers.push(crd_key(request).into());
    }
    if &*resource.table == "services" {
        containers.extend(view.scan("servicecidrs.networking.k8s.io/").map(|record| record.key().clone()));
    }
    containers
}

/// The record of the request's Namespace. `None` if it doesn't exist, or if the resource is cluster-scoped.
fn namespace<'v>(request: &Request, view: &'v View) -> Option<&'v Kept> {
    request.resource.namespaced.then(|| view.kept(&format!("namespaces/{}", request.namespace())))?
}

/// The storage key of the CRD of the requested custom resource.
pub(crate) fn crd_key(request: &Request) -> String {
    format!("{DEFINITIONS}/{}.{}", request.resource.plural, request.resource.group)
}

/// Whether the CRD has switched its storage version during the request. A storage migration could miss the old version.
fn has_new_storage_version(request: &Request) -> bool {
    let resource = &request.resource;
    let types = &request.context.types;
    if resource.custom().is_none() || types.is_current(resource) {
        return false;
    }
    let registry = types.current();
    let current = registry.find(&resource.group, &resource.version, &resource.plural);
    current.is_none_or(|current| current.stored != resource.stored)
}

/// Whether the transaction requires a key to be absent, as every create does.
fn creates(transaction: &Transaction) -> bool {
    transaction.conditions.iter().any(|condition| matches!(condition, Condition::Absent(_)))
}

fn may_charge_quota(request: &Request, is_create: bool) -> bool {
    let operation = match request.info.verb {
        _ if is_create => Operation::Create,
        Verb::Update | Verb::Patch => Operation::Update,
        _ => return false,
    };
    admission::may_charge_quota(&request.resource, &request.info.subresource, operation)
}
