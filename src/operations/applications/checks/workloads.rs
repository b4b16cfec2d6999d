//! Scans large tables for what kubelets and controllers have recorded about stuck workloads. Their messages name many causes
//! that no other check knows, such as a missing CNI plugin, a quota or an admission policy.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kontiki_api::object::Fields;
use kontiki_storage::{Kept, View};
use serde_json::Value;

use super::{Run, nodes};
use crate::applications::kinds::*;
use crate::applications::objects::{Conditioned, ContainerStatus, Pod, decode_marked, name_of, time_at};

const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter delays are part of a normal rollout.
const NOTE_DELAY_SECONDS: i64 = 30;
/// How many of a pod's newest events are read.
const MAX_EVENTS: usize = 4;

/// The number of objects that [`check`] reads.
pub(super) fn count(view: &View) -> usize {
    [PODS, REPLICA_SETS, CSRS, "namespaces"].iter().map(|table| view.count(&format!("{table}/"))).sum()
}

pub(super) fn check(run: &mut Run<'_>) {
    let view = &run.facts.view;
    let deadline = Instant::now() + SCAN_TIMEOUT;
    let scan = |table: &str| view.scan(&format!("{table}/")).take_while(|_| Instant::now() < deadline);

    for record in scan("namespaces") {
        check_condition(run, record, r#""phase":"Terminating""#, NAMESPACE_STUCK);
    }
    for record in scan(REPLICA_SETS) {
        check_condition(run, record, r#""type":"ReplicaFailure""#, PODS_REJECTED);
    }
    if run.facts.has_had_nodes() {
        check_certificate_requests(run, scan(CSRS));
        // System pods come first, because only the first few explanations are shown.
        let other_pods = scan(PODS).filter(|record| !name_of(record).starts_with("kube-system/"));
        check_pods(run, scan("pods/kube-system").chain(other_pods));
    }

    if Instant::now() >= deadline {
        run.problems.add(PARTIAL.at("", &format!("not all workloads could be read within {SCAN_TIMEOUT:?}")));
    }
}

/// Reports the true conditions of an object whose JSON contains `marker`.
fn check_condition(run: &mut Run<'_>, record: &Kept, marker: &str, kind: &'static Kind) {
    let Some(Conditioned { status }) = decode_marked(record, &[marker]) else { return };
    let conditions = status.conditions.iter().filter(|condition| condition.status == "True");
    let Some(since) = conditions.clone().map(|condition| condition.last_transition_time.0.unwrap_or(0)).min() else {
        return;
    };
    let messages: Vec<&str> = conditions.map(|condition| condition.message.as_str()).collect();
    run.problems.add(kind.at(name_of(record), &messages.join("; ")).since(since, NOTE_DELAY_SECONDS));
}

/// Reports the nodes whose newest CertificateSigningRequest has no certificate.
fn check_certificate_requests<'v>(run: &mut Run<'_>, records: impl Iterator<Item = &'v Kept>) {
    let mut newest: BTreeMap<String, &Kept> = BTreeMap::new();
    let decode = |record| decode_marked::<Value>(record, &[r#""username":"system:node:"#]);
    for record in records {
        let Some(request) = decode(record) else { continue };
        let node = request.text_at(&["spec", "username"]).trim_start_matches("system:node:");
        if run.nodes.contains_key(node) && newest.get(node).is_none_or(|other| other.created() < record.created()) {
            newest.insert(node.to_owned(), record);
        }
    }

    for (node, record) in newest {
        let Some(request) = decode(record).filter(|request| request.text_at(&["status", "certificate"]).is_empty())
        else {
            continue;
        };
        let state =
            match request.list_at(&["status", "conditions"]).last().map(|condition| condition.text_at(&["type"])) {
                None => "has not been approved",
                Some("Approved") => "is approved, but the controller manager hasn't signed it",
                Some(_) => "was denied or has failed",
            };
        let message = format!("the request for {} {state}", request.text_at(&["spec", "signerName"]));
        let since = time_at(&request, &["metadata", "creationTimestamp"]).unwrap_or(0);
        run.problems.add(CSR_PENDING.at(&node, &message).since(since, NOTE_DELAY_SECONDS));
    }
}

/// The pod that has waited longest for a sandbox on its node.
struct SandboxFailure {
    since: i64,
    message: String,
}

fn check_pods<'v>(run: &mut Run<'_>, records: impl Iterator<Item = &'v Kept>) {
    let mut sandbox_failures: BTreeMap<String, SandboxFailure> = BTreeMap::new();
    for record in records {
        let pod = decode_marked::<Pod>(record, &[r#""phase":"Pending""#, r#""ready":false"#]);
        let Some(pod) = pod.filter(Pod::is_active) else { continue };
        let name = name_of(record);
        if pod.spec.node_name.is_empty() {
            check_unscheduled(run, name, &pod);
        } else if run.nodes.get(&pod.spec.node_name).is_some_and(|node| node.is_ready())
            && let Some(failure) = check_scheduled(run, name, &pod)
            && sandbox_failures.get(&pod.spec.node_name).is_none_or(|other| failure.since < other.since)
        {
            sandbox_failures.insert(pod.spec.node_name, failure);
        }
    }

    for (name, failure) in sandbox_failures {
        let Some(node) = run.nodes.get(&name) else { continue };
        let since = failure.since.max(node.ready_changed);
        run.problems.add(SANDBOX.at(&name, &failure.message).since(since, nodes::grace(node, since)));
    }
}

/// The last transition of a pod's condition, or else the pod's creation.
fn transition(pod: &Pod, condition: &str) -> i64 {
    let changed = pod.condition(condition).and_then(|condition| condition.last_transition_time.0);
    changed.or(pod.metadata.creation_timestamp.0).unwrap_or(0)
}

fn check_unscheduled(run: &mut Run<'_>, name: &str, pod: &Pod) {
    let message = match pod.condition("PodScheduled") {
        Some(condition) if condition.reason == "SchedulingGated" => return,
        Some(condition) => condition.message.clone(),
        None => format!("not processed by the scheduler {}", pod.spec.scheduler_name),
    };
    run.problems.add(UNSCHEDULABLE.at(name, &message).since(transition(pod, "PodScheduled"), NOTE_DELAY_SECONDS));
}

/// Reports why a pod's containers aren't running, or returns the failure if the cause is the node's.
fn check_scheduled(run: &mut Run<'_>, name: &str, pod: &Pod) -> Option<SandboxFailure> {
    let since = transition(pod, "PodScheduled");
    let mut containers = pod.status.init_container_statuses.iter().chain(&pod.status.container_statuses);
    let mut waiting = containers.clone().filter_map(|container| container.state.waiting.as_ref());

    let lacks_sandbox = pod
        .condition("PodReadyToStartContainers")
        .map_or(pod.status.phase == "Pending", |condition| condition.status != "True");
    let warning = if lacks_sandbox { last_warning(&run.facts.view, name, pod) } else { None };
    let (kind, message) = if let Some(event) = warning {
        let message = event.text_at(&["message"]);
        if event["reason"] == "FailedCreatePodSandBox" {
            return Some(SandboxFailure {
                since: transition(pod, "PodReadyToStartContainers"),
                message: format!("{name}: {message}"),
            });
        }
        (NOT_STARTING, message.to_owned())
    } else if let Some(crash) = containers.find_map(describe_crash) {
        (CRASHING, crash)
    } else {
        // A container that is just being created has no message.
        let state = waiting.find(|state| !state.message.is_empty())?;
        (NOT_STARTING, format!("{}: {}", state.reason, state.message))
    };
    run.problems.add(kind.at(name, &message).since(since, NOTE_DELAY_SECONDS));
    None
}

fn describe_crash(container: &ContainerStatus) -> Option<String> {
    let exit = match &container.state.waiting {
        Some(waiting) if waiting.reason == "CrashLoopBackOff" => container.last_state.terminated.as_ref()?,
        // The kubelet may not update the state during the backoff.
        _ => container.state.terminated.as_ref().filter(|exit| exit.exit_code != 0 && container.restart_count > 0)?,
    };
    Some(format!("the container {} exits with code {} ({})", container.name, exit.exit_code, exit.reason))
}

/// The pod's latest event, if that is a warning. An event's name starts with the name of its object.
fn last_warning(view: &View, name: &str, pod: &Pod) -> Option<Value> {
    let mut records: Vec<&Kept> = view.scan(&format!("events/{name}.")).collect();
    records.sort_by_key(|record| record.modified());
    let mut events = records
        .into_iter()
        .rev()
        .take(MAX_EVENTS)
        .filter_map(|record| decode_marked::<Value>(record, &[pod.metadata.uid.as_str()]));
    // The scheduler's events may arrive late, and the kubelet records SandboxChanged before each attempt.
    let is_outcome =
        |event: &Value| !matches!(event.text_at(&["reason"]), "Scheduled" | "FailedScheduling" | "SandboxChanged");
    events.find(is_outcome).filter(|event| event["type"] == "Warning")
}
