//! `kontiki usage`: what fills the store, and what writes to it.

use std::time::Duration;

use clap::Args;
use kontiki_api::object::Fields;
use kontiki_store::quota::Report;
use serde::Deserialize;
use serde_json::Value;

use super::status::size;
use kontiki_console::connection::{ConnectionFlags, Request};
use kontiki_console::output::OutputFlag;
use kontiki_console::table;
use kontiki_console::terminal::inline;
use kontiki_operations::history::USAGE;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
#[command(after_help = "Examples:\n  \
    kontiki usage\n  \
    kontiki usage --top 30\n  \
    kontiki usage -o json")]
pub struct UsageFlags {
    /// Show this many of the largest rows and of the busiest rows in each table. JSON output has all rows
    #[arg(long, value_name = "int", default_value_t = 10, conflicts_with = "output")]
    top: usize,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    output: OutputFlag,
}

pub fn run(flags: UsageFlags) -> anyhow::Result<()> {
    let cluster = flags.connection.cluster()?;
    let usage = kontiki_console::block_on(cluster.json(&Request::get(USAGE).timeout(REQUEST_TIMEOUT)))?;
    flags.output.print(&text(&usage, flags.top), &usage);
    Ok(())
}

/// Formats the response of the usage endpoint as four tables and a summary.
fn text(usage: &Value, top: usize) -> String {
    let rows = |list: &str| top_rows(usage.list_at(&[list]), top).into_iter();
    let sizes = |title, list| {
        table([title, "OBJECTS", "SIZE", "MEMORY", "HISTORY", "WRITES/MIN", "WRITTEN/MIN"], rows(list).map(cells))
    };
    let users = rows("users").map(|row| {
        let [name, .., writes, written] = cells(row);
        [name, size(number(row, "addedBytes")), writes, written]
    });
    let largest = usage.list_at(&["largest"]).iter().take(top).map(|object| {
        let [resource, namespace, name] = ["resource", "namespace", "name"].map(|field| name(object, field));
        [name, resource, namespace, size(number(object, "bytes"))]
    });
    let minutes = number(usage, "minutes");
    // Older servers send no memory report.
    let memory =
        Report::deserialize(&usage["memory"]).map(|report| format!("Memory: {}.\n", inline(&report.to_string())));
    [
        sizes("RESOURCE", "resources"),
        sizes("NAMESPACE", "namespaces"),
        table(["USER", "ADDED", "WRITES/MIN", "WRITTEN/MIN"], users),
        table(["LARGEST OBJECT", "RESOURCE", "NAMESPACE", "SIZE"], largest),
        format!("At revision {}. Rates are averages of the last {minutes:.1} minutes.\n", usage["revision"])
            + &memory.unwrap_or_default(),
    ]
    .join("\n")
}

/// The `top` largest rows, followed by those of the `top` busiest that aren't among them. What churns the store is often small.
fn top_rows(rows: &[Value], top: usize) -> Vec<&Value> {
    let mut top_rows: Vec<&Value> = Vec::new();
    for weight in [memory, |row: &Value| number(row, "writesPerMinute")] {
        let mut sorted: Vec<&Value> = rows.iter().filter(|row| weight(row) > 0.0).collect();
        sorted.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
        sorted.truncate(top);
        sorted.retain(|row| !top_rows.contains(row));
        top_rows.extend(sorted);
    }
    top_rows
}

/// A row's size for ranking: its share of the memory and history budgets, or what a user has added. Older servers only send `bytes`.
fn memory(row: &Value) -> f64 {
    let counted: f64 = ["memoryBytes", "historyBytes", "addedBytes"].iter().map(|field| number(row, field)).sum();
    counted.max(number(row, "bytes"))
}

fn cells(row: &Value) -> [String; 7] {
    [
        name(row, "name"),
        number(row, "objects").to_string(),
        size(number(row, "bytes")),
        size(number(row, "memoryBytes")),
        size(number(row, "historyBytes")),
        format!("{:.1}", number(row, "writesPerMinute")),
        size(number(row, "bytesPerMinute").round()),
    ]
}

fn name(row: &Value, field: &str) -> String {
    inline(Some(row.text_at(&[field])).filter(|text| !text.is_empty()).unwrap_or("-")).into_owned()
}

fn number(row: &Value, field: &str) -> f64 {
    row[field].as_f64().unwrap_or_default()
}
