//! The text form of a report: a summary with the suspects, followed by four tables.

use std::fmt;

use kontiki_operations::top::report::{Client, HotObject, Usage};

use super::report::{Measure, Report, average_seconds, conflict_rate};
use super::table::{Table, paragraph};
use crate::screen::WindowSize;
use crate::status::size;

pub const DEFAULT_ROWS: usize = 10;
const MAX_NAMED_WRITERS: usize = 3;
/// Steps in which the average slow request spends less time are left out of the table.
const MIN_SHOWN_STEP_SECONDS: f64 = 0.005;

/// The space that a report may take.
pub struct Layout {
    /// The most clients, objects and steps to show.
    pub rows: usize,
    pub columns: usize,
}

/// What `kontiki top` prints into a pipe.
impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&Layout { rows: DEFAULT_ROWS, columns: usize::MAX }.render(self))
    }
}

impl Layout {
    /// The layout with the most rows, up to `max_rows`, that fits the window. Each table keeps one row even in a tiny window.
    pub fn fitting(report: &Report, max_rows: usize, window: WindowSize) -> Layout {
        let mut layout = Layout { rows: max_rows.min(window.lines), columns: window.columns };
        while layout.rows > 1 && layout.render(report).lines().count() > window.lines {
            layout.rows -= 1;
        }
        layout
    }

    pub fn render(&self, report: &Report) -> String {
        let mut text: String = summary(report).iter().map(|sentence| paragraph(sentence, self.columns)).collect();
        let tables =
            [clients(report, self.rows), objects(report, self.rows), steps(report, self.rows), members(report)];
        for table in tables.into_iter().filter(|table| !table.is_empty()) {
            text += "\n";
            text += &table.render(self.columns);
        }
        text
    }
}

fn summary(report: &Report) -> Vec<String> {
    let counted = report.members.iter().filter(|member| member.totals.is_some()).count();
    let mut sentences = vec![format!(
        "Last {} on {counted} of {} replicas: {} requests/s, {} slow (over {}), {} rejected",
        time(report.seconds),
        counted + report.missing.len(),
        amount(Measure::Requests, &report.totals, report.seconds),
        report.totals.slow,
        time(report.slow_threshold_seconds),
        Measure::Rejections.of(&report.totals),
    )];
    sentences
        .extend(report.missing.iter().map(|missing| format!("Not counted: {} ({})", missing.name, missing.reason)));
    if report.members.iter().all(|member| member.role.is_none()) {
        sentences.push("Not checked: disks and links, which need access to `kontiki status`".into());
    }

    sentences.push(String::new());
    sentences.extend(report.suspects.iter().map(|suspect| format!("{}: {}", suspect.kind.label(), suspect.message)));
    if report.suspects.is_empty() {
        sentences.push("Nothing stands out.".into());
    }
    sentences
}

fn clients(report: &Report, limit: usize) -> Table {
    let rows = report.clients.iter().take(limit).map(|row| {
        let activity = &row.activity;
        let cell = |measure| amount(measure, &activity.usage, report.seconds);
        [
            client_name(&activity.client),
            product(&activity.client).to_owned(),
            cell(Measure::Cpu),
            cell(Measure::Requests),
            cell(Measure::Bytes),
            cell(Measure::Watches),
            cell(Measure::Rejections),
            cell(Measure::Slow),
            format!("{} {}", activity.verb, activity.resource),
        ]
    });
    Table::new(["CLIENT", "AGENT", "CPU", "REQ/S", "BYTES/S", "WATCHES", "REJECTED", "SLOW", "MAINLY"], rows)
        .with_optional_columns(&["AGENT"])
}

fn objects(report: &Report, limit: usize) -> Table {
    let rows = report.objects.iter().take(limit).map(|object| {
        let attempts = (object.writes + object.conflicts) as f64;
        [object_name(object), rate(attempts / report.seconds), percent(conflict_rate(object)), writer_names(object)]
    });
    Table::new(["OBJECT", "WRITES/S", "CONFLICTS", "WRITERS"], rows)
}

fn steps(report: &Report, limit: usize) -> Table {
    let shown = report.slow_steps.iter().filter(|step| average_seconds(step) >= MIN_SHOWN_STEP_SECONDS);
    let rows = shown.take(limit).map(|step| {
        [
            format!("{} {}", step.step, step.name),
            time(step.seconds),
            step.requests.to_string(),
            time(average_seconds(step)),
            step.waiting.to_string(),
            client_name(&step.client),
            format!("{} {}", step.verb, step.resource),
        ]
    });
    Table::new(["SLOW REQUESTS WAIT FOR", "TOTAL", "REQUESTS", "AVERAGE", "NOW", "MOST AFFECTED", "MAINLY"], rows)
        .with_optional_columns(&["MAINLY", "NOW", "TOTAL"])
}

fn members(report: &Report) -> Table {
    let rows = report.members.iter().map(|member| {
        let cell = |measure| member.totals.map(|totals| amount(measure, &totals, report.seconds));
        let cells = [
            Some(member.name.clone()),
            if member.unreachable { Some("Unreachable".into()) } else { member.role.clone() },
            cell(Measure::Cpu),
            cell(Measure::Requests),
            cell(Measure::Watches),
            cell(Measure::Slow),
            member.fsync_seconds.map(time),
            member.round_trip_seconds.map(time),
            member.seconds.map(time),
        ];
        cells.map(Option::unwrap_or_default)
    });
    Table::new(["MEMBER", "ROLE", "CPU", "REQ/S", "WATCHES", "SLOW", "FSYNC", "ROUND TRIP", "COVERS"], rows)
}

/// Formats a measure: CPU time as a share of one core, requests and bytes per second, and the others as counts.
pub fn amount(measure: Measure, usage: &Usage, seconds: f64) -> String {
    let value = measure.of(usage);
    match measure {
        Measure::Cpu => format!("{}%", rate(100.0 * value / seconds)),
        Measure::Requests => rate(value / seconds),
        Measure::Bytes => size((value / seconds).round()),
        Measure::Watches | Measure::Rejections | Measure::Slow => value.to_string(),
    }
}

pub fn client_name(client: &Client) -> String {
    let mut name = client.user.clone();
    if let Some(address) = &client.address {
        name += &format!(" at {address}");
    }
    if let Some(user) = &client.impersonated_by {
        name += &format!(" via {user}");
    }
    name
}

/// The first word of a client's user agent, such as `kubectl/v1.36.0`.
fn product(client: &Client) -> &str {
    client.user_agent.split(' ').next().unwrap_or_default()
}

pub fn object_name(object: &HotObject) -> String {
    let HotObject { resource, namespace, name, .. } = object;
    if namespace.is_empty() { format!("{resource} {name}") } else { format!("{resource} {namespace}/{name}") }
}

/// Names an object's most active writers. Writers that share a user are told apart by their user agents.
pub fn writer_names(object: &HotObject) -> String {
    let names = object.writers.iter().take(MAX_NAMED_WRITERS).map(|writer| {
        let name = client_name(&writer.client);
        let is_ambiguous = object.writers.iter().filter(|other| client_name(&other.client) == name).count() > 1;
        if is_ambiguous { format!("{name} ({})", product(&writer.client)) } else { name }
    });
    let others = if object.writers.len() > MAX_NAMED_WRITERS { " and others" } else { "" };
    Vec::from_iter(names).join(", ") + others
}

pub fn rate(value: f64) -> String {
    match value {
        10.0.. | 0.0 => format!("{value:.0}"),
        0.05.. => format!("{value:.1}"),
        _ => "<0.1".into(),
    }
}

pub fn percent(share: f64) -> String {
    format!("{:.0}%", 100.0 * share)
}

pub fn time(seconds: f64) -> String {
    match seconds {
        120.0.. => format!("{}m", rate(seconds / 60.0)),
        1.0.. => format!("{}s", rate(seconds)),
        _ => format!("{}ms", rate(1000.0 * seconds)),
    }
}
