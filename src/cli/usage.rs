//! `kontiki usage`: what fills the store, and what writes to it.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http::Method;
use kontiki_api::object::Fields;
use serde_json::Value;

use super::kubeconfig::{KubeconfigFlag, ask};
use super::output::OutputFlag;
use super::status::size;
use super::table;
use crate::server::history::USAGE;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
#[command(after_help = "Examples:\n  \
    kontiki usage\n  \
    kontiki usage --top 30\n  \
    kontiki usage -o json")]
pub struct UsageFlags {
    /// Show this many of the largest rows of each table, and as many of the busiest. JSON has all rows
    #[arg(long, value_name = "int", default_value_t = 10, conflicts_with = "output")]
    top: usize,
    #[command(flatten)]
    kubeconfig: KubeconfigFlag,
    #[command(flatten)]
    output: OutputFlag,
}

pub fn run(flags: UsageFlags) -> anyhow::Result<()> {
    let kubeconfig = flags.kubeconfig.read()?;
    let usage = super::block_on(ask(&kubeconfig, Method::GET, USAGE, Bytes::new(), REQUEST_TIMEOUT))?;
    flags.output.print(&text(&usage, flags.top), &usage);
    Ok(())
}

fn text(usage: &Value, top: usize) -> String {
    let rows = |list: &str| leading(usage.list_at(&[list]), top).into_iter().map(cells);
    let sizes = |title, list| table([title, "OBJECTS", "SIZE", "WRITES/MIN", "WRITTEN/MIN"], rows(list));
    let users = rows("users").map(|[name, _, _, writes, written]| [name, writes, written]);
    let largest = usage.list_at(&["largest"]).iter().take(top).map(|object| {
        let [resource, namespace, name] = ["resource", "namespace", "name"].map(|field| name(object, field));
        [name, resource, namespace, size(number(object, "bytes"))]
    });
    let minutes = number(usage, "minutes");
    [
        sizes("RESOURCE", "resources"),
        sizes("NAMESPACE", "namespaces"),
        table(["USER", "WRITES/MIN", "WRITTEN/MIN"], users),
        table(["LARGEST OBJECT", "RESOURCE", "NAMESPACE", "SIZE"], largest),
        format!("At revision {}. Rates are averages of the last {minutes:.1} minutes.\n", usage["revision"]),
    ]
    .join("\n")
}

/// The largest rows, followed by the busiest of the others. What churns the store is often small.
fn leading(rows: &[Value], top: usize) -> Vec<&Value> {
    let mut leading: Vec<&Value> = Vec::new();
    for field in ["bytes", "writesPerMinute"] {
        let mut sorted: Vec<&Value> = rows.iter().filter(|row| number(row, field) > 0.0).collect();
        sorted.sort_by(|a, b| number(b, field).total_cmp(&number(a, field)));
        sorted.truncate(top);
        sorted.retain(|row| !leading.contains(row));
        leading.extend(sorted);
    }
    leading
}

fn cells(row: &Value) -> [String; 5] {
    [
        name(row, "name"),
        number(row, "objects").to_string(),
        size(number(row, "bytes")),
        format!("{:.1}", number(row, "writesPerMinute")),
        size(number(row, "bytesPerMinute").round()),
    ]
}

fn name(row: &Value, field: &str) -> String {
    Some(row.text_at(&[field])).filter(|text| !text.is_empty()).unwrap_or("-").to_owned()
}

fn number(row: &Value, field: &str) -> f64 {
    row[field].as_f64().unwrap_or_default()
}
