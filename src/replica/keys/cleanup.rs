//! The leader's deletion of internal records that have outlived their subject (docs/reference/internal-records.md).

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use kontiki_auth::holders::{Site, sweep};
use kontiki_auth::revocations::is_key_revoked;
use kontiki_auth::stolen_tokens::RECEIPTS as BOOTSTRAP_TOKEN_RECEIPTS;
use kontiki_base::records::internal;
use kontiki_operations::Server;
use kontiki_operations::keys::{self, REPORTS, checklist, holders};
use kontiki_pki::inventory::first_id;
use kontiki_pki::rotation::{Member, Report};
use kontiki_storage::{Kept, Key, Transaction, View, Write};
use kontiki_store::quota::bookkeeping;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::leader::commit;
use crate::store_deadline;

/// The shortest time between two sweeps of the holder records, unless a sweep makes progress.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which all other records are checked, unless some exceed their limit.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
const MAX_DELETIONS: usize = 1000;

/// Both prefixes are followed by a member's ID in hex.
const PURGE_REPORTS: &str = "_history/purged/";
const WITNESS_KEYS: &str = "_raft/witness-key-";
/// A witness's key is stored before the witness becomes a member, so the newest keys without a member stay.
const SPARE_WITNESS_KEYS: usize = 4;

/// A sweep that found nothing to do.
struct IdleSweep {
    at: Instant,
    inputs: sweep::Inputs,
    was_crowded: bool,
}

#[derive(Default)]
pub(super) struct Cleanup {
    idle_sweep: Option<IdleSweep>,
    last_cleanup: Option<Instant>,
}

impl Cleanup {
    /// Deletes the records that are due. Returns whether more work is urgent.
    pub(super) async fn step(&mut self, server: &Arc<Server>, members: &[Member]) -> anyhow::Result<bool> {
        let is_time = self.last_cleanup.get_or_insert_with(Instant::now).elapsed() >= CLEANUP_INTERVAL;
        if is_time || exceeds_a_limit(&server.view(), members, server.context.quota.budget_bytes()) {
            self.last_cleanup = None;
            delete_leftovers(server).await?;
        }
        self.sweep_holders(server).await
    }

    async fn sweep_holders(&mut self, server: &Server) -> anyhow::Result<bool> {
        let view = server.view();
        let now = server.now();
        let limit_bytes = holders::recorder(server).limit_bytes();
        let is_crowded = sweep::is_crowded(&view, limit_bytes);
        if let Some(idle) = &self.idle_sweep {
            let may_sweep = idle.at.elapsed() >= SWEEP_INTERVAL || is_crowded && !idle.was_crowded;
            if !may_sweep || !idle.inputs.have_changed(&view, now, limit_bytes) {
                return Ok(false);
            }
        }

        let sweep::Sweep { transaction, inputs } = spawn_blocking(move || sweep::plan(&view, now, limit_bytes)).await?;
        let is_idle = transaction.writes.is_empty();
        self.idle_sweep = is_idle.then(|| IdleSweep { at: Instant::now(), inputs, was_crowded: is_crowded });
        commit(server, transaction).await?;
        Ok(is_crowded && !is_idle)
    }
}

/// Whether a burst of removed members or bootstrap tokens has left more records than may wait for the next cleanup.
fn exceeds_a_limit(view: &View, members: &[Member], budget_bytes: u64) -> bool {
    let reports: u64 = obsolete_key_reports(view, members).into_iter().map(bookkeeping::record_bytes).sum();
    let receipts: u64 = view.scan(BOOTSTRAP_TOKEN_RECEIPTS).map(bookkeeping::record_bytes).sum();
    reports > bookkeeping::obsolete_reports_limit(budget_bytes) || receipts > bookkeeping::receipts_limit(budget_bytes)
}

async fn delete_leftovers(server: &Server) -> anyhow::Result<()> {
    let replica = &server.context.replica;
    // The list of members is complete only after a read barrier.
    let view = kontiki_store::fresh_view(replica, store_deadline(replica)).await?;
    let mut leftovers = of_former_members(&view, &keys::members(replica, &view));
    leftovers.extend(checklist::outdated_dismissals(server, &view));
    leftovers.extend(excess_receipts(&view, server.context.quota.budget_bytes()));

    let delete = |key: Key| (keys::unchanged(&view, key.as_str()), Write::Delete { key });
    let (conditions, writes) = leftovers.into_iter().take(MAX_DELETIONS).map(delete).unzip();
    commit(server, Transaction { conditions, writes }).await
}

fn newest_first<'v>(view: &'v View, prefix: &str) -> impl Iterator<Item = &'v Kept> + use<'v> {
    let mut records = Vec::from_iter(view.scan(prefix));
    records.sort_by_key(|record| Reverse(record.modified()));
    records.into_iter()
}

fn of_former_members(view: &View, members: &[Member]) -> Vec<Key> {
    let without_member = |prefix: &'static str| {
        let keys = newest_first(view, prefix).map(|record| record.key().clone());
        keys.filter(move |key| members.iter().all(|member| key.as_str() != format!("{prefix}{:016x}", member.id)))
    };
    let names = Vec::from_iter(members.iter().map(|member| member.name.as_str()));

    let mut keys = Vec::from_iter(obsolete_key_reports(view, members).into_iter().map(|record| record.key().clone()));
    keys.extend(without_member(PURGE_REPORTS));
    keys.extend(without_member(WITNESS_KEYS).skip(SPARE_WITNESS_KEYS));
    keys.extend(kontiki_backup::records::of_former_members(view, &names));
    keys
}

fn obsolete_key_reports<'v>(view: &'v View, members: &[Member]) -> Vec<&'v Kept> {
    let is_member = |key: &str| members.iter().any(|member| key == format!("{REPORTS}{}", member.id));
    // Keep the report of a former member that had its own CA, so that an emergency can revoke that CA.
    let signers = members.iter().flat_map(|it| &it.report).flat_map(|it| it.signers.values());
    // Lazy, because this runs at every step, and there is rarely a former member.
    let shared = LazyCell::new(|| Vec::from_iter(signers.map(|it| first_id(it))));
    let is_unshared = |text: &String| {
        !shared.contains(&first_id(text)) && first_id(text).is_some_and(|id| !is_key_revoked(view, &id))
    };
    let is_obsolete = |record: &Kept| {
        internal::decode(&record.open()).is_ok_and(|report: Report| !report.signers.values().any(is_unshared))
    };
    view.scan(REPORTS).filter(|record| !is_member(record.key().as_str()) && is_obsolete(record)).collect()
}

/// The oldest receipts beyond their limit. Without its receipt, a bootstrap token works, but `undo` can't restore it.
fn excess_receipts(view: &View, budget_bytes: u64) -> Vec<Key> {
    let mut bytes = 0;
    let excess = newest_first(view, BOOTSTRAP_TOKEN_RECEIPTS).skip_while(|record| {
        bytes += bookkeeping::record_bytes(record);
        bytes <= bookkeeping::receipts_limit(budget_bytes)
    });
    excess.map(|record| record.key().clone()).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_storage::{Command, LogPosition, Options, Proposal, Store};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_records_that_nobody_needs_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Options::default()).unwrap();
        for id in 1..=6 {
            let marker = if id <= 3 { "shared".to_owned() } else { id.to_string() };
            let directory =
                json!({"replica": "", "cluster": 1, "path": "/b", "id": marker, "isMounted": true, "isLost": false});
            let mut writes = vec![
                keys::put(&format!("{WITNESS_KEYS}{id:016x}"), &""),
                keys::put(&format!("{BOOTSTRAP_TOKEN_RECEIPTS}{id}"), &""),
                keys::put(&format!("_snapshots/directories/n{id}"), &directory),
            ];
            if id <= 2 {
                writes.push(keys::put(&format!("{PURGE_REPORTS}{id:016x}"), &""));
                writes.push(keys::put(&format!("_snapshots/standbys/n{id}"), &json!({})));
            }
            let command = Command::Transact(Transaction { conditions: Vec::new(), writes });
            let proposal = Proposal { client: 0, sequence: 0, acknowledged: 0, command };
            store.apply(LogPosition { index: id, ..LogPosition::default() }, [&proposal]).unwrap();
        }

        let members = [Member { id: 1, name: "n1".into(), ..Member::default() }];
        let expected = [
            "_history/purged/0000000000000002",
            "_raft/witness-key-0000000000000002",
            "_snapshots/standbys/n2",
            "_snapshots/directories/n3",
        ];
        assert_eq!(of_former_members(&store.view(), &members), expected.map(Key::from));
        assert_eq!(excess_receipts(&store.view(), 400 * 5500), [Key::from("_keys/bootstrap-tokens/1")]);
        assert!(exceeds_a_limit(&store.view(), &members, 400 * 5500));
        assert!(!exceeds_a_limit(&store.view(), &members, 400 * 7000));
    }
}
