//! Builds the JSON response of `/kontiki/status`: the members, the findings, and the fields of the [`Summary`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use http::request::Parts;
use kontiki_api::error::ApiError;
use kontiki_auth::User;
use kontiki_backup::sender::Backup;
use kontiki_base::request::Query;
use kontiki_raft::{MemberInfo, NodeId, Replica, ReplicaStatus, Role, Unreachable};
use kontiki_verdict::STOP;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::off_site::OffSite;
use super::reports::Freshness;
use super::summary::Summary;
use super::witness::{self, LET_SLEEP, SleepingWitness};
use super::workloads::{self, NOTES, Note};
use super::{CHECK, access, deleted_nodes, findings, security};
use crate::applications::{self, APPLICATIONS};
use crate::settings::Published;
use crate::{Server, top};

/// How long the status waits for the change history, whose disk may hang.
const HISTORY_TIMEOUT: Duration = Duration::from_millis(500);
/// The fields that are outdated for a witness that sleeps.
const POSITION_FIELDS: [&str; 5] = ["term", "leader", "lastLogIndex", "committedIndex", "appliedIndex"];

type MemberStatus = Result<ReplicaStatus, Unreachable>;

/// The status, with the optional parts that the query requests.
pub(crate) async fn answer(server: &Arc<Server>, head: &Parts, query: &Query) -> Result<Value, ApiError> {
    let user = head.extensions.get::<Arc<User>>().ok_or_else(|| ApiError::internal("the request has no user"))?;
    let wants = |part: &str| query.text(part) == "true";
    let run_checks = wants(CHECK) || query.get(STOP).is_some();
    let contact_witness = run_checks && !wants(LET_SLEEP);

    let delayed = OptionFuture::from(run_checks.then(|| top::delayed_requests(server)));
    let (mut response, delayed) = tokio::join!(control_plane(server, run_checks, contact_witness), delayed);
    if let Some(delayed) = delayed {
        response["requests"] = json!(delayed);
    }

    // These parts come second, because they use the members' fresh reports.
    let notes = OptionFuture::from(wants(NOTES).then(|| notes(server, user)));
    let assessment = OptionFuture::from(wants(APPLICATIONS).then(|| applications::assess_for(server, user)));
    let (notes, assessment) = tokio::join!(notes, assessment);
    if let Some(notes) = notes {
        response[NOTES] = json!(notes);
    }
    if let Some(assessment) = assessment {
        response[APPLICATIONS] = json!(assessment);
    }
    if let Some(machine) = query.get(STOP) {
        let impact = applications::impact_for(server, user, machine).await?;
        response[STOP] = json!(impact);
    }
    Ok(response)
}

/// The notes about security, then those about replicas, and then those about workloads. `None` without a quorum.
async fn notes(server: &Arc<Server>, user: &User) -> Option<Vec<Note>> {
    let (mut notes, workload_notes) = tokio::join!(security::notes(server, user), workloads::notes(server, user));
    notes.extend(access::note(&server.status.reports.access_settings(&server.context.replica.members())));
    notes.extend(deleted_nodes::notes(server));
    notes.extend(workload_notes?);
    notes.extend(crate::rollout::note(server));
    Some(notes)
}

/// The status of the control plane, as this replica sees it. With `run_checks`, all members check themselves first.
/// A sleeping witness takes part only with `contact_witness`, which also tests the links to any witness.
pub(super) async fn control_plane(server: &Arc<Server>, run_checks: bool, contact_witness: bool) -> Value {
    let replica = &server.context.replica;
    let deadline = Instant::now() + witness::TOTAL_TIMEOUT;
    // This comes first, so that the other checks neither crowd it off a narrow link, nor wait for a dead link again.
    let readiness = witness::evidence_in_time(replica.name(), replica.cluster_witness_readiness(contact_witness)).await;
    let is_witness_ready = !readiness.is_empty() && readiness.iter().all(|(_, readiness)| readiness.problem.is_none());
    let freshness = if contact_witness && is_witness_ready { Freshness::NowWithWitness } else { Freshness::Now };
    // On a slow link, the witness's report could take the rest of the command's time.
    let skips_witness = !replica.witness_sleeps() && !readiness.is_empty();

    let own_checks = server.status.reports.fetch(replica, run_checks.then(|| replica.id()).into_iter(), freshness);
    let checklist = async { if run_checks { Some(crate::keys::checklist::open_items(server).await) } else { None } };
    let (members, written_per_day, (), checklist) = tokio::join!(
        query_members(server, run_checks.then_some(freshness), skips_witness, deadline),
        timeout_at(deadline, replica.cluster_wear()),
        own_checks,
        checklist
    );
    let written_per_day = written_per_day.unwrap_or_default();

    let unreachable: Vec<&str> =
        members.iter().filter_map(|member| Some(member.as_ref().err()?.name.as_str())).collect();
    let mut summary = Summary::of(server, &unreachable);
    let running = members.iter().flatten().filter(|status| !status.is_witness() && status.role != Role::Learner);
    let running: Vec<&str> = running.map(|status| status.name.as_str()).collect();
    summary.sleeping_witness = SleepingWitness::of(replica, &running, &readiness);
    summary.new_witness_fault = witness::new_fault(replica, &running, &readiness);
    if let Some(backup) = &mut summary.backup {
        backup.confirm(server.status.lacks_changes(replica, HISTORY_TIMEOUT).await);
    }

    let backup = server.status.backup.load_full();
    let off_site = OffSite::of(&server.status.reports.sites(&replica.members()));
    let findings = findings(server, &summary);

    let mut response = json!({
        "cluster": format!("{:016x}", replica.cluster()),
        "reportedBy": replica.name(),
        "replicas": describe_members(server, &members, &written_per_day, &summary),
        "findings": findings,
        "restore": backup.map(|backup| describe_verification(replica, &backup, &off_site)),
    });
    if let Some(open_items) = checklist {
        response["rotationChecklist"] = json!(open_items);
    }
    if let (Some(fields), Value::Object(summary_fields)) = (response.as_object_mut(), json!(summary)) {
        fields.extend(summary_fields);
    }
    response
}

/// Gets the Raft status of all members. With `checks`, also refreshes the reports of the other members, except for the
/// witness's if `skips_witness` is set. Its report isn't awaited beyond `deadline`.
async fn query_members(
    server: &Server,
    checks: Option<Freshness>,
    skips_witness: bool,
    deadline: Instant,
) -> Vec<MemberStatus> {
    let replica = &server.context.replica;
    let members = match witness::member(replica) {
        None => witness::cluster_status_until(replica, deadline).await,
        Some(witness) => {
            let may_reuse = replica.is_witness_asleep() && !matches!(checks, Some(Freshness::NowWithWitness));
            let (replicas, witness) =
                tokio::join!(replica.replica_statuses(), server.status.witness.get(replica, &witness, may_reuse));
            replicas.into_iter().chain(witness).collect()
        }
    };
    if let Some(freshness) = checks {
        // Don't wait a second time for a member that didn't respond.
        let reachable = || members.iter().flatten();
        let reports = &server.status.reports;
        reports.retain(|id| reachable().any(|member| member.id == id));
        let replicas = reachable().filter(|member| member.id != replica.id() && !member.is_witness());
        let witness = reachable().filter(|member| member.is_witness() && !skips_witness);
        let ((), _) = tokio::join!(
            reports.fetch(replica, replicas.map(|member| member.id), freshness),
            timeout_at(deadline, reports.fetch(replica, witness.map(|member| member.id), freshness))
        );
    }
    members
}

/// The backup location, and the result of its last verification.
fn describe_verification(replica: &Replica, backup: &Backup, off_site: &OffSite) -> Value {
    let verified = backup.verified(&replica.store().view());
    let (verified_snapshots, snapshots) = verified.map(|verified| verified.read).unzip();
    json!({
        "location": backup.repository.files.to_string(),
        "offSite": off_site,
        "verifiedSecondsAgo": verified.map(|verified| verified.age.as_secs()),
        "verifiedSnapshots": verified_snapshots,
        "snapshots": snapshots,
    })
}

/// One JSON object per member, sorted by name.
fn describe_members(
    server: &Server,
    members: &[MemberStatus],
    written_per_day: &BTreeMap<NodeId, u64>,
    summary: &Summary,
) -> Vec<Value> {
    let membership = server.context.replica.members();
    let published = Published::read(&server.context.replica.store().view());

    let mut descriptions = Vec::new();
    for member in members {
        let mut fields = match member {
            Ok(status) => reported_fields(status, written_per_day.get(&status.id).copied()),
            Err(missing) => json!({ "name": missing.name, "address": missing.address, "error": missing.error }),
        };
        if let Some(info) = membership.iter().find(|info| fields["name"] == info.member.name) {
            add_observed_fields(server, info, &published, &mut fields);
        }
        if let Some(witness) = summary.sleeping_witness.as_ref().filter(|witness| fields["name"] == witness.name) {
            apply_readiness(witness, &mut fields);
        }
        if let Some(fault) = summary.new_witness_fault.as_ref().filter(|fault| fields["name"] == fault.member) {
            supply_problems(json!([fault.message]), &mut fields);
        }
        descriptions.push(fields);
    }
    descriptions.sort_by(|left, right| left["name"].as_str().cmp(&right["name"].as_str()));
    descriptions
}

/// Sets a member's problems, unless probes have found some.
fn supply_problems(problems: Value, fields: &mut Value) {
    if fields["problems"].as_array().is_none_or(Vec::is_empty) {
        fields["problems"] = problems;
    }
}

/// Makes commands of every version judge a sleeping witness by its readiness, and not by its lag.
fn apply_readiness(witness: &SleepingWitness, fields: &mut Value) {
    supply_problems(json!(witness.problems), fields);
    fields["asleep"] = json!(witness.asleep);
    if witness.asleep
        && let Some(fields) = fields.as_object_mut()
    {
        fields.retain(|name, _| !POSITION_FIELDS.contains(&name.as_str()));
    }
}

/// The fields that a member reports about itself.
fn reported_fields(status: &ReplicaStatus, written_per_day: Option<u64>) -> Value {
    let mut fields = json!({
        "name": status.name,
        "id": status.id,
        "address": status.announced.address,
        "clientURL": status.announced.client_url,
        "role": status.role,
        "term": status.term,
        "leader": status.leader,
        "lastLogIndex": status.last_log_index,
        "committedIndex": status.committed_index,
        "appliedIndex": status.applied_index,
        "diverged": status.diverged,
        "databaseBytes": status.state_bytes + status.log_bytes,
        "writtenBytesPerDay": written_per_day,
        "version": status.announced.version,
        "level": status.level,
    });
    if !status.is_witness() {
        fields["revision"] = json!(status.revision);
        // The hash is a string, because JSON parsers may not support 64-bit integers.
        fields["stateHash"] = json!(format!("{:016x}", status.state_hash));
    }
    fields
}

/// Adds what this replica knows about a member, even if the member is unreachable.
fn add_observed_fields(server: &Server, info: &MemberInfo, published: &Published, fields: &mut Value) {
    let replica = &server.context.replica;
    let problems = replica.problems().into_iter().filter(|problem| problem.member == info.member.name);
    fields["problems"] = problems.map(|problem| problem.text).collect();
    fields["voter"] = json!(info.voter);
    fields["witness"] = json!(info.is_witness());
    fields["checkedSecondsAgo"] = json!(server.status.reports.age(info.id));

    if let Some(limit) = published.memory_limit(replica, info.id) {
        fields["memoryLimitBytes"] = json!(limit.0);
    }
    if let Some(used) = server.status.reports.memory_used_bytes(info.id) {
        fields["memoryUsedBytes"] = json!(used);
    }
    if let Some(parts) = server.status.reports.memory_part_bytes(info.id) {
        fields["memoryPartBytes"] = json!(parts);
    }

    let timing = replica.timing();
    if let Some(peer) = timing.peers.get(&info.id) {
        fields["timing"] = json!({
            "roundTripSeconds": peer.round_trip.as_secs_f64(),
            "syncSeconds": peer.sync.as_secs_f64(),
            "timeoutSeconds": peer.timeout.as_secs_f64(),
        });
    } else if info.id == replica.id() {
        fields["timing"] = json!({ "syncSeconds": timing.sync.as_secs_f64() });
    }
}
