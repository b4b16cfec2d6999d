//! Picks the *suspects* of a report: the members, clients, objects and steps that stand out, each described in one sentence.
//!
//! Some client is always the heaviest, so every rule has a floor that a quiet cluster stays below. docs/operations/slow.md lists the floors.

use kontiki_operations::top::report::{ClientActivity, HotObject, SlowStep};
use serde::Serialize;

use super::report::{Measure, MemberRow, Report, average_seconds, conflict_rate};
use super::text::{amount, client_name, object_name, percent, rate, time, writer_names};

const SLOW_FSYNC_SECONDS: f64 = 0.05;
const SLOW_ROUND_TRIP_SECONDS: f64 = 0.05;

/// A heavy client has at least this share of a measure, and exceeds that measure's floor below.
const HEAVY_SHARE: f64 = 0.3;
const HEAVY_CORES: f64 = 0.1;
const HEAVY_REQUESTS_PER_SECOND: f64 = 20.0;
const HEAVY_BYTES_PER_SECOND: f64 = 1024.0 * 1024.0;
const HEAVY_WATCHES: f64 = 500.0;

const MIN_THROTTLED: u64 = 3;
const MIN_REJECTIONS_PER_SECOND: f64 = 1.0;

const MIN_CONFLICTS: u64 = 10;
const MIN_CONFLICT_RATE: f64 = 0.1;
const HOT_WRITES_PER_SECOND: f64 = 5.0;

/// The total time that slow requests must have spent in a step.
const MIN_STEP_SECONDS: f64 = 3.0;
/// Limits the suspects of each kind, so that one incident with many victims can't fill the screen.
const MAX_PER_KIND: usize = 2;

#[derive(Debug, Clone, Serialize)]
pub struct Suspect {
    pub kind: SuspectKind,
    pub message: String,
}

/// The kinds of suspects, in the order in which they are shown: causes before their usual symptoms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SuspectKind {
    UnhealthyMember,
    BrokenLink,
    LowMemory,
    SlowDisk,
    SlowLink,
    SlowWebhook,
    HotObject,
    HeavyClient,
    SlowClient,
    RejectedClient,
    SlowStep,
}

impl SuspectKind {
    /// The label in the text output, which is also the heading of the remedy in docs/operations/slow.md.
    pub fn label(self) -> &'static str {
        match self {
            SuspectKind::UnhealthyMember => "Unhealthy member",
            SuspectKind::BrokenLink => "Broken link",
            SuspectKind::LowMemory => "Low memory",
            SuspectKind::SlowDisk => "Slow disk",
            SuspectKind::SlowLink => "Slow link",
            SuspectKind::SlowWebhook => "Slow webhook",
            SuspectKind::HotObject => "Hot object",
            SuspectKind::HeavyClient => "Heavy client",
            SuspectKind::SlowClient => "Slow client",
            SuspectKind::RejectedClient => "Rejected client",
            SuspectKind::SlowStep => "Slow step",
        }
    }

    fn because(self, message: String) -> Option<Suspect> {
        Some(Suspect { kind: self, message })
    }
}

pub fn find(report: &Report) -> Vec<Suspect> {
    let mut clients: Vec<_> = report.clients.iter().map(|row| &row.activity).collect();
    let mut members: Vec<_> = report.members.iter().collect();
    let mut suspects = Vec::new();

    members.sort_by_key(|member| !member.unreachable);
    suspects.extend(members.iter().filter_map(|member| faulty_member(report, member)));
    members.sort_by(|a, b| b.fsync_seconds.unwrap_or(0.0).total_cmp(&a.fsync_seconds.unwrap_or(0.0)));
    suspects.extend(members.into_iter().filter_map(slow_disk));
    for shortage in &report.memory_shortages {
        suspects.extend(SuspectKind::LowMemory.because(format!("{shortage}. Run `kontiki status`.")));
    }

    suspects.extend(report.objects.iter().filter_map(|object| hot_object(report, object)));
    suspects.extend(clients.iter().filter_map(|client| heavy_client(report, client)));
    suspects.extend(report.slow_steps.iter().filter_map(|step| slow_step(report, step)));

    clients.sort_by(|a, b| Measure::Rejections.of(&b.usage).total_cmp(&Measure::Rejections.of(&a.usage)));
    suspects.extend(clients.iter().filter_map(|client| rejected_client(report, client)));

    suspects.sort_by_key(|suspect| suspect.kind);
    let kinds = suspects.chunk_by(|a, b| a.kind == b.kind);
    kinds.flat_map(|same_kind| same_kind.iter().take(MAX_PER_KIND)).cloned().collect()
}

/// Describes a member's most serious fault, other than a slow disk.
fn faulty_member(report: &Report, member: &MemberRow) -> Option<Suspect> {
    let name = &member.name;
    let reporter = &report.reported_by;
    if member.unreachable && member.totals.is_some() {
        return SuspectKind::BrokenLink.because(format!("{name} is running, but {reporter} can't reach it."));
    }
    if member.unreachable {
        return SuspectKind::UnhealthyMember.because(format!("{name} is down or cut off. Run `kontiki status`."));
    }
    if let Some(problem) = member.problems.first() {
        return SuspectKind::UnhealthyMember.because(format!("{problem}. Run `kontiki status`."));
    }
    let seconds = member.round_trip_seconds.filter(|seconds| *seconds >= SLOW_ROUND_TRIP_SECONDS)?;
    SuspectKind::SlowLink.because(format!("a round trip from {reporter} to {name} takes {}.", time(seconds)))
}

fn slow_disk(member: &MemberRow) -> Option<Suspect> {
    let seconds = member.fsync_seconds.filter(|seconds| *seconds >= SLOW_FSYNC_SECONDS)?;
    SuspectKind::SlowDisk.because(format!("an fsync on {} takes {}.", member.name, time(seconds)))
}

fn hot_object(report: &Report, object: &HotObject) -> Option<Suspect> {
    let attempts_per_second = (object.writes + object.conflicts) as f64 / report.seconds;
    let is_contended = object.conflicts >= MIN_CONFLICTS && conflict_rate(object) >= MIN_CONFLICT_RATE;
    if !is_contended && attempts_per_second < HOT_WRITES_PER_SECOND {
        return None;
    }
    SuspectKind::HotObject.because(format!(
        "{} gets {} writes/s ({} conflicts) from {}.",
        object_name(object),
        rate(attempts_per_second),
        percent(conflict_rate(object)),
        writer_names(object),
    ))
}

/// Describes a heavy client by the measure of which it has the largest share.
fn heavy_client(report: &Report, client: &ClientActivity) -> Option<Suspect> {
    let floors = [
        (Measure::Cpu, HEAVY_CORES * report.seconds),
        (Measure::Requests, HEAVY_REQUESTS_PER_SECOND * report.seconds),
        (Measure::Bytes, HEAVY_BYTES_PER_SECOND * report.seconds),
        (Measure::Watches, HEAVY_WATCHES),
    ];
    let share = |measure: Measure| (measure.of(&client.usage) / measure.of(&report.totals)).min(1.0);
    let measure = floors
        .into_iter()
        .filter(|(measure, floor)| measure.of(&client.usage) >= *floor && share(*measure) >= HEAVY_SHARE)
        .map(|(measure, _)| measure)
        .max_by(|a, b| share(*a).total_cmp(&share(*b)))?;

    let unit = match measure {
        Measure::Cpu => " of a core",
        Measure::Watches => " open",
        _ => "/s",
    };
    SuspectKind::HeavyClient.because(format!(
        "{} causes {} of all {} ({}{unit}), mainly with {} {}.",
        client_name(&client.client),
        percent(share(measure)),
        measure.noun(),
        amount(measure, &client.usage, report.seconds),
        client.verb,
        client.resource,
    ))
}

fn rejected_client(report: &Report, client: &ClientActivity) -> Option<Suspect> {
    let usage = &client.usage;
    let is_frequent = Measure::Rejections.of(usage) >= MIN_REJECTIONS_PER_SECOND * report.seconds;
    if !is_frequent && usage.throttled < MIN_THROTTLED {
        return None;
    }

    let counts =
        [(usage.throttled, "throttled (429)"), (usage.denied, "denied (401, 403)"), (usage.failed, "fail (5xx)")];
    let outcomes =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, outcome)| format!("{} {outcome}", requests(*count)));
    SuspectKind::RejectedClient.because(format!(
        "{} had {}.",
        client_name(&client.client),
        Vec::from_iter(outcomes).join(" and ")
    ))
}

fn slow_step(report: &Report, step: &SlowStep) -> Option<Suspect> {
    // A request that is slow for one reason also passes through the fast steps.
    let is_cause = average_seconds(step) >= report.slow_threshold_seconds / 2.0;
    if !is_cause || step.seconds < MIN_STEP_SECONDS {
        return None;
    }

    let SlowStep { name, verb, resource, .. } = step;
    let client = client_name(&step.client);
    let delay =
        format!("delayed {} by {} on average", requests(step.requests.max(step.waiting)), time(average_seconds(step)));
    if let Some(purpose) = step.step.strip_suffix("-webhook") {
        return SuspectKind::SlowWebhook.because(format!("the {purpose} webhook {name} {delay}."));
    }

    let is_known_slow_disk = report.members.iter().any(|member| member.name == *name && slow_disk(member).is_some());
    match step.step.as_str() {
        "fsync" if is_known_slow_disk => None,
        "fsync" => SuspectKind::SlowDisk.because(format!("fsync on {name} {delay}.")),
        "slow-reader" => {
            SuspectKind::SlowClient.because(format!("{client} is slow to read the response to {verb} {resource}."))
        }
        "slow-sender" => {
            SuspectKind::SlowClient.because(format!("{client} is slow to send the body of {verb} {resource}."))
        }
        other => SuspectKind::SlowStep.because(format!("{other} {delay}, mainly {verb} {resource} by {client}.")),
    }
}

fn requests(count: u64) -> String {
    if count == 1 { "1 request".into() } else { format!("{count} requests") }
}
