//! The report of `kontiki top`: the counts of all replicas, summed. Its serialized form is the command's JSON output.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::ValueEnum;
use kontiki_api::object::Fields;
use kontiki_operations::status::finding::{AT_LIMIT, Finding, MEMORY_SHORT, NEAR_LIMIT};
use kontiki_operations::top::report::{
    ClientActivity, ClusterActivity, HotObject, MissingReplica, ReplicaActivity, SlowStep, Usage,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::suspects::{self, Suspect};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub reported_by: String,
    /// The longest time that any replica's counts cover. All rates are averages over this time.
    pub seconds: f64,
    pub slow_threshold_seconds: f64,
    pub suspects: Vec<Suspect>,
    pub totals: Usage,
    pub members: Vec<MemberRow>,
    /// The replicas whose requests are not included.
    pub missing: Vec<MissingReplica>,
    pub clients: Vec<ClientRow>,
    pub objects: Vec<HotObject>,
    pub slow_steps: Vec<SlowStep>,
    /// A message for each member that is short of memory, and for the object budget. The JSON has them as suspects.
    #[serde(skip)]
    pub memory_shortages: Vec<String>,
}

/// A member's load and health. The health is unknown to a user who may not read the status.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRow {
    pub name: String,
    pub role: Option<String>,
    /// The time that `totals` cover. Both are `None` for a witness or a missing replica.
    pub seconds: Option<f64>,
    pub totals: Option<Usage>,
    pub fsync_seconds: Option<f64>,
    /// The round trip from the reporting replica.
    pub round_trip_seconds: Option<f64>,
    /// Whether the reporting replica can't reach this member.
    pub unreachable: bool,
    pub problems: Vec<String>,
}

#[derive(Serialize)]
pub struct ClientRow {
    #[serde(flatten)]
    pub activity: ClientActivity,
    /// The replicas that have served the client.
    pub replicas: Vec<String>,
}

/// A way to rank clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Measure {
    Cpu,
    Requests,
    Bytes,
    Watches,
    Rejections,
    Slow,
}

impl Measure {
    pub fn of(self, usage: &Usage) -> f64 {
        match self {
            Measure::Cpu => usage.cpu_seconds,
            Measure::Requests => usage.requests as f64,
            Measure::Bytes => usage.received_bytes as f64 + usage.sent_bytes as f64,
            Measure::Watches => usage.watches as f64,
            Measure::Rejections => usage.throttled as f64 + usage.denied as f64 + usage.failed as f64,
            Measure::Slow => usage.slow as f64,
        }
    }

    pub fn noun(self) -> &'static str {
        match self {
            Measure::Cpu => "CPU time",
            Measure::Requests => "requests",
            Measure::Bytes => "bytes",
            Measure::Watches => "watches",
            Measure::Rejections => "rejections",
            Measure::Slow => "slow requests",
        }
    }

    /// The following measure, or the first after the last.
    pub fn next(self) -> Measure {
        let all = Measure::value_variants();
        all[(self as usize + 1) % all.len()]
    }
}

impl Report {
    /// Combines the responses of the top and status endpoints. `status` may be null.
    pub fn new(activity: ClusterActivity, status: &Value) -> Report {
        let replicas = &activity.replicas;
        let mut report = Report {
            seconds: replicas.iter().map(|replica| replica.seconds).fold(1.0, f64::max),
            slow_threshold_seconds: activity.slow_threshold_seconds,
            suspects: Vec::new(),
            totals: replicas.iter().map(|replica| replica.totals).fold(Usage::default(), add),
            members: member_rows(&activity, status),
            clients: sum_clients(replicas),
            objects: sum_objects(replicas),
            slow_steps: sum_steps(replicas),
            memory_shortages: memory_shortages(replicas, status),
            reported_by: activity.reported_by,
            missing: activity.missing,
        };
        report.sort_clients(Measure::Cpu);
        report.suspects = suspects::find(&report);
        report
    }

    /// Like [`Report::new`], but takes the counts of missing replicas from other replicas' responses.
    pub(super) fn with_direct_responses(
        mut activity: ClusterActivity,
        direct: Vec<ClusterActivity>,
        status: &Value,
    ) -> Report {
        for replica in direct.into_iter().flat_map(|response| response.replicas) {
            if let Some(index) = activity.missing.iter().position(|missing| missing.name == replica.name) {
                activity.missing.remove(index);
                activity.replicas.push(replica);
            }
        }
        Report::new(activity, status)
    }

    pub(super) fn sort_clients(&mut self, measure: Measure) {
        self.clients.sort_by(|a, b| measure.of(&b.activity.usage).total_cmp(&measure.of(&a.activity.usage)));
    }
}

/// Prefers a replica's own response to its finding, which can be half a minute old. Older replicas have only the finding.
fn memory_shortages(replicas: &[ReplicaActivity], status: &Value) -> Vec<String> {
    let findings = status.list_at(&["findings"]).iter().filter_map(|finding| Finding::deserialize(finding).ok());
    let shortages =
        findings.filter(|finding| [MEMORY_SHORT, NEAR_LIMIT, AT_LIMIT].iter().any(|kind| kind.has(finding)));
    let mut by_member: BTreeMap<_, _> = shortages.map(|finding| (finding.member, finding.message)).collect();
    for ReplicaActivity { name, memory_shortage, .. } in replicas {
        if let Some(shortage) = memory_shortage {
            by_member.insert(name.clone(), format!("{name} {shortage}"));
        }
    }
    by_member.into_values().collect()
}

fn member_rows(activity: &ClusterActivity, status: &Value) -> Vec<MemberRow> {
    let mut rows: BTreeMap<&str, MemberRow> = BTreeMap::new();
    for replica in &activity.replicas {
        let row = rows.entry(&replica.name).or_default();
        row.seconds = Some(replica.seconds);
        row.totals = Some(replica.totals);
    }
    for missing in &activity.missing {
        rows.entry(&missing.name).or_default();
    }

    for member in status.list_at(&["replicas"]) {
        let row = rows.entry(member.text_at(&["name"])).or_default();
        row.problems = member.list_at(&["problems"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        row.unreachable = member["error"].is_string();
        // The measurements of an unreachable member are outdated.
        if !row.unreachable {
            row.role =
                if member["witness"] == true { Some("Witness") } else { member["role"].as_str() }.map(str::to_owned);
            row.fsync_seconds = member["timing"]["syncSeconds"].as_f64();
            row.round_trip_seconds = member["timing"]["roundTripSeconds"].as_f64();
        }
    }
    rows.into_iter().map(|(name, row)| MemberRow { name: name.to_owned(), ..row }).collect()
}

/// Merges rows that have the same key into the first of them.
fn merge_rows<Row, Key: Ord>(rows: Vec<Row>, key: impl Fn(&Row) -> Key, merge: impl Fn(&mut Row, Row)) -> Vec<Row> {
    let mut merged = BTreeMap::new();
    for row in rows {
        match merged.get_mut(&key(&row)) {
            Some(sum) => merge(sum, row),
            None => drop(merged.insert(key(&row), row)),
        }
    }
    merged.into_values().collect()
}

fn sum_clients(replicas: &[ReplicaActivity]) -> Vec<ClientRow> {
    let mut rows = Vec::new();
    for replica in replicas {
        let clients = replica.clients.iter().cloned();
        rows.extend(clients.map(|activity| ClientRow { activity, replicas: vec![replica.name.clone()] }));
    }

    // The replica on which a client has used the most CPU time supplies its main verb and resource.
    rows.sort_by(|a, b| b.activity.usage.cpu_seconds.total_cmp(&a.activity.usage.cpu_seconds));
    merge_rows(
        rows,
        |row| row.activity.client.clone(),
        |sum, row| {
            sum.activity.usage = add(sum.activity.usage, row.activity.usage);
            sum.replicas.extend(row.replicas);
            sum.replicas.sort();
        },
    )
}

fn sum_objects(replicas: &[ReplicaActivity]) -> Vec<HotObject> {
    let rows = replicas.iter().flat_map(|replica| replica.objects.clone()).collect();
    let key = |object: &HotObject| (object.resource.clone(), object.namespace.clone(), object.name.clone());
    let mut objects = merge_rows(rows, key, |sum, object| {
        sum.writes += object.writes;
        sum.conflicts += object.conflicts;
        sum.writers.extend(object.writers);
    });

    for object in &mut objects {
        object.writers = merge_rows(
            std::mem::take(&mut object.writers),
            |writer| writer.client.clone(),
            |sum, writer| {
                sum.writes += writer.writes;
                sum.conflicts += writer.conflicts;
            },
        );
        object.writers.sort_by_key(|writer| Reverse(writer.writes + writer.conflicts));
    }
    objects.sort_by_key(|object| Reverse(object.writes + object.conflicts));
    objects
}

fn sum_steps(replicas: &[ReplicaActivity]) -> Vec<SlowStep> {
    let longest_first = |a: &SlowStep, b: &SlowStep| b.seconds.total_cmp(&a.seconds);
    let mut rows: Vec<_> = replicas.iter().flat_map(|replica| replica.slow_steps.clone()).collect();

    // The replica on which a step has taken the most time supplies its main client.
    rows.sort_by(longest_first);
    let mut steps = merge_rows(
        rows,
        |step| (step.step.clone(), step.name.clone()),
        |sum, step| {
            sum.seconds += step.seconds;
            sum.requests += step.requests;
            sum.waiting += step.waiting;
        },
    );
    steps.sort_by(longest_first);
    steps
}

fn add(a: Usage, b: Usage) -> Usage {
    Usage {
        cpu_seconds: a.cpu_seconds + b.cpu_seconds,
        requests: a.requests + b.requests,
        received_bytes: a.received_bytes + b.received_bytes,
        sent_bytes: a.sent_bytes + b.sent_bytes,
        watches: a.watches + b.watches,
        running: a.running + b.running,
        throttled: a.throttled + b.throttled,
        denied: a.denied + b.denied,
        failed: a.failed + b.failed,
        slow: a.slow + b.slow,
    }
}

/// The share of an object's write attempts that were rejected with a conflict.
pub fn conflict_rate(object: &HotObject) -> f64 {
    object.conflicts as f64 / (object.writes + object.conflicts).max(1) as f64
}

/// The average time that a slow request has spent in a step.
pub fn average_seconds(step: &SlowStep) -> f64 {
    step.seconds / step.requests.max(step.waiting).max(1) as f64
}
