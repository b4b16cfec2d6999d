//! Measures the server's own records. They don't count as objects, because no user could delete them to get a write accepted.
//!
//! Their owners keep them within 5% of the object budget instead (docs/reference/internal-records.md). Revocations and the hashes
//! of static tokens have no limit.

use kontiki_storage::{Kept, View};

use super::estimate_memory;

/// The internal tables whose records come and go with a user's object, and so count as part of the objects.
const OBJECT_TABLES: [&str; 3] = ["_lifecycle", "_nodeports", "_rules"];

pub(super) fn has_table(table: &str) -> bool {
    table.starts_with('_') && !OBJECT_TABLES.contains(&table)
}

/// The estimated memory of all internal records that don't count as objects.
pub fn bytes(view: &View) -> u64 {
    view.tables().filter(|table| has_table(table)).map(|table| table_bytes(view, table)).sum()
}

/// The estimated memory of a table if it shares nothing. It is the same on all replicas.
pub fn table_bytes(view: &View, table: &str) -> u64 {
    let (records, bytes) = view.size_of(table);
    estimate_memory(records, bytes)
}

/// One record's part of [`table_bytes`].
pub fn record_bytes(record: &Kept) -> u64 {
    super::cost(record)
}

/// The limit for the records of credential holders: 4% of the object budget.
pub fn holders_limit(budget_bytes: u64) -> u64 {
    budget_bytes / 25
}

/// The limit for the receipts of bootstrap tokens: 0.25% of the object budget.
pub fn receipts_limit(budget_bytes: u64) -> u64 {
    budget_bytes / 400
}

/// The limit for the key reports of former members that await deletion: 0.25% of the object budget.
pub fn obsolete_reports_limit(budget_bytes: u64) -> u64 {
    budget_bytes / 400
}
