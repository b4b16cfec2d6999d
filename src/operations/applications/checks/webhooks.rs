//! Finds failing webhooks, from their configuration and from the calls of all replicas.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_outgoing::services::{resolve, slices};
use kontiki_storage::{Revision, View};
use serde_json::Value;

use super::certificates::{self, Validity};
use super::extensions::{ServicePort, Webhook, revision_of};
use super::{GRACE_SECONDS, Run};
use crate::applications::kinds::{WEBHOOK_BLOCKS, WEBHOOK_BLOCKS_PODS, WEBHOOK_FAILED, WEBHOOK_HANGS};
use crate::applications::objects::{decode, last_written};

/// Calls that failed within a shorter time may have hit a restart, and nobody has tried since.
const MIN_STREAK_SECONDS: u32 = 30;

/// Evidence that a webhook doesn't work.
struct Failure {
    cause: String,
    since: i64,
    grace_seconds: i64,
    timed_out: bool,
    /// Whether the evidence is too brief or too old for an alarm.
    is_inconclusive: bool,
}

impl Failure {
    fn new(cause: String, since: i64, grace_seconds: i64) -> Failure {
        Failure { cause, since, grace_seconds, timed_out: false, is_inconclusive: false }
    }
}

pub(super) fn check<'w>(run: &mut Run<'_>, webhooks: impl IntoIterator<Item = &'w Webhook>) {
    // The webhooks of an add-on usually share their CA and their Service.
    let mut authorities = BTreeMap::new();
    let mut service_errors = BTreeMap::new();
    let mut checked_objects = BTreeSet::new();
    for webhook in webhooks {
        let backend = &webhook.backend;
        let authority = *authorities
            .entry(&backend.ca_bundle)
            .or_insert_with(|| Validity::of_bundle(&backend.ca_bundle, run.facts.now));
        let service_error = service_errors
            .entry(&backend.host_and_port)
            .or_insert_with(|| service_error(&run.facts.view, backend.service.as_ref()?));

        let failure = misconfiguration(run, webhook, authority, service_error.as_deref());
        if let Some(failure) = failure.or_else(|| failed_calls(run, webhook)) {
            report(run, webhook, &failure);
        }
        if checked_objects.insert((&backend.object, &backend.host_and_port, &backend.ca_bundle)) {
            certificates::check(run, backend, authority);
        }
    }
}

fn report(run: &mut Run<'_>, webhook: &Webhook, failure: &Failure) {
    let (kind, effect) = if failure.is_inconclusive {
        (WEBHOOK_FAILED, "failed when it was last called for")
    } else if webhook.ignores_failure && failure.timed_out {
        (WEBHOOK_HANGS, "delays")
    } else if webhook.ignores_failure {
        (WEBHOOK_FAILED, "is skipped for")
    } else if webhook.intercepts_new_pods {
        (WEBHOOK_BLOCKS_PODS, "blocks")
    } else {
        (WEBHOOK_BLOCKS, "blocks")
    };
    let message = format!("{} {effect} {}: {}", webhook.name, webhook.intercepts, failure.cause);
    let symptom = kind.at(&webhook.backend.object, &message).revealing(webhook.backend.resource);
    // A note raises no alarm, so it needs no grace period.
    let grace_seconds = if kind.cause == WEBHOOK_FAILED.cause { 0 } else { failure.grace_seconds };
    run.problems.add(symptom.since(failure.since, grace_seconds));
}

/// Why a Service can't be called.
fn service_error(view: &View, ServicePort { namespace, name, port }: &ServicePort) -> Option<String> {
    // Calls to our own Service don't leave the process.
    if namespace == "default" && name == "kubernetes" {
        return None;
    }
    resolve(view, namespace, name, *port).err().map(|error| format!("{} in the namespace {namespace}", error.message))
}

/// The webhook's Service and EndpointSlices.
fn service_objects(view: &View, webhook: &Webhook) -> Vec<Value> {
    let Some(ServicePort { namespace, name, .. }) = &webhook.backend.service else { return Vec::new() };
    let service = view.kept(&format!("services/{namespace}/{name}")).and_then(decode);
    service.into_iter().chain(slices(view, namespace, name)).collect()
}

/// A failure that the stored objects show, even if nobody has called the webhook.
fn misconfiguration(
    run: &mut Run<'_>,
    webhook: &Webhook,
    authority: Option<Validity>,
    service_error: Option<&str>,
) -> Option<Failure> {
    let now = run.facts.now;
    if let Some(expired) = authority.filter(|authority| authority.not_after < now) {
        return Some(Failure::new(
            format!("the CA certificate in its caBundle {}", expired.describe(now)),
            expired.not_after,
            0,
        ));
    }

    let has_invalid_bundle = authority.is_none() && !webhook.backend.ca_bundle.is_empty();
    let cause = service_error.or(has_invalid_bundle.then_some("its caBundle contains no certificate"))?;
    // A deletion leaves no time behind, so the objects prove a start time only if both the Service and a slice exist.
    let objects = service_objects(&run.facts.view, webhook);
    let last_change = objects.iter().filter_map(last_written).chain(webhook.configured_at).max();
    let since = run.first_seen(&webhook.failure_key, last_change.filter(|_| objects.len() > 1));
    Some(Failure::new(cause.to_owned(), since, run.cluster_grace()))
}

/// The longest streak of failed calls on any replica. A later change to the webhook or its endpoints may have repaired it.
fn failed_calls(run: &Run<'_>, webhook: &Webhook) -> Option<Failure> {
    let members = run.facts.members.iter();
    let mut streaks: Vec<_> = members
        .filter_map(|member| Some((member.name.as_str(), member.observations.failures.get(&webhook.failure_key)?)))
        .collect();
    if streaks.is_empty() {
        return None;
    }
    let last_change =
        service_objects(&run.facts.view, webhook).iter().map(revision_of).fold(webhook.revision, Revision::max);
    let may_be_repaired = streaks.iter().all(|(_, calls)| calls.revision < last_change);
    streaks.retain(|(_, calls)| may_be_repaired || calls.revision >= last_change);

    let (_, longest) = streaks.iter().max_by_key(|(_, calls)| calls.duration_seconds())?;
    let replicas: Vec<&str> = streaks.iter().map(|(replica, _)| *replica).collect();
    let age = i64::from(longest.first_seconds_ago);
    let was_brief = longest.duration_seconds() < MIN_STREAK_SECONDS && age >= GRACE_SECONDS;
    Some(Failure {
        cause: format!(
            "{} (last called from {}, {}s ago)",
            longest.message,
            replicas.join(", "),
            longest.last_seconds_ago
        ),
        since: run.facts.now - age,
        grace_seconds: GRACE_SECONDS,
        timed_out: longest.timed_out,
        is_inconclusive: was_brief || may_be_repaired,
    })
}
