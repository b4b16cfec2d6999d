//! Reads and deletes our own nftables objects. Listing the whole ruleset can crash `nft` if a newer version has written to it.

use anyhow::{Context, Result, ensure};
use kontiki_api::object::Fields;
use serde_json::Value;

use crate::machine::{Machine, Program};

/// The rules of an IPv4 chain. A missing table or chain has none.
pub fn rules(machine: &dyn Machine, table: &str, chain: &str) -> Result<Vec<Value>> {
    let program = Program::new("nft", ["--json", "list", "chain", "ip", table, chain]);
    let output = machine.run(&program).context("the package nftables is required")?;
    if !output.succeeded() {
        ensure!(output.stderr.contains("No such file or directory"), "`{program}` failed: {}", output.stderr.trim());
        return Ok(Vec::new());
    }

    let listing: Value =
        serde_json::from_str(&output.stdout).with_context(|| format!("failed to decode the output of `{program}`"))?;
    Ok(listing.list_at(&["nftables"]).iter().filter_map(|entry| entry.get("rule").cloned()).collect())
}

/// Adding the table first makes the deletion succeed if the table doesn't exist.
pub fn delete_table(machine: &dyn Machine, family: &str, table: &str) -> Result<()> {
    machine
        .output(&Program::new("nft", [format!("add table {family} {table}; delete table {family} {table}")]))
        .map(drop)
}
