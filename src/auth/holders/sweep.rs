//! Keeps the holder records few. A *sweep* deletes the records of credentials that no longer work, and *merges* holders into
//! `unrecorded` if the table is still crowded. The parent module defines the other terms.
//!
//! `simulation::churn` checks these invariants:
//!
//! 1. A record is deleted only if none of its credentials works, or in a transaction that makes `unrecorded` cover them all.
//! 2. A sweep that was planned on an outdated view either fails, or is still correct.
//! 3. Nobody is merged while `unrecorded` is waived, because the operator hasn't given up on the named holders.
//! 4. An existing node is merged only if the table exceeds its limit without any ordinary client.
//! 5. Unreadable records are left alone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::records::internal;
use kontiki_storage::{Kept, Key, Revision, Transaction, View, Write};
use kontiki_store::quota::bookkeeping::{record_bytes, table_bytes};
use kontiki_store::rules::REVOCATIONS;

use super::records::{self, ROTATION, TABLE, UNRECORDED, is_unchanged, name_of};
use super::{Holding, tokens};
use crate::revocations::{Subject, is_key_revoked};

/// The maximum number of records that one sweep deletes or merges.
const MAX_DELETIONS: usize = 1000;
/// Above this percentage of the limit, holders are merged. The rest is for new holders, and for the new certificates of a rotation.
const CROWDED_PERCENT: u64 = 80;
/// The percentage of the limit that a merge leaves.
const MERGED_PERCENT: u64 = 70;
/// The number of addresses at which a controller manager is kept in preference to other clients.
const MAX_ESSENTIAL_ADDRESSES: usize = 16;

pub struct Sweep {
    /// Has no writes if there is nothing to do. Otherwise another sweep must follow.
    pub transaction: Transaction,
    pub inputs: Inputs,
}

/// What a sweep depended on. An idle cluster needs no further sweep until one of these inputs changes.
pub struct Inputs {
    revision: Revision,
    tables: BTreeSet<String>,
    limit_bytes: u64,
    /// The last second in which all remaining records are needed.
    valid_until: i64,
}

impl Inputs {
    pub fn have_changed(&self, view: &View, now: i64, limit_bytes: u64) -> bool {
        now > self.valid_until
            || limit_bytes != self.limit_bytes
            || self.tables.iter().any(|table| view.changed(table) > self.revision)
    }

    fn add_table_of(&mut self, key: &str) {
        self.tables.insert(Key::from(key).table().to_owned());
    }
}

pub fn is_crowded(view: &View, limit_bytes: u64) -> bool {
    table_bytes(view, TABLE) > limit_bytes * CROWDED_PERCENT / 100
}

/// Plans the next sweep. Reads the whole table, one record at a time.
pub fn plan(view: &View, now: i64, limit_bytes: u64) -> Sweep {
    let tables = [TABLE, REVOCATIONS].map(str::to_owned).into();
    let mut inputs = Inputs { revision: view.revision(), tables, limit_bytes, valid_until: i64::MAX };

    let mut transaction = delete_obsolete(view, now, &mut inputs);
    if transaction.writes.is_empty() && is_crowded(view, limit_bytes) {
        inputs.add_table_of(ROTATION);
        inputs.add_table_of("nodes/");
        transaction = merge(view, now, limit_bytes).unwrap_or_default();
    }
    Sweep { transaction, inputs }
}

fn readable_records(view: &View) -> impl Iterator<Item = (&Kept, Vec<Holding>)> {
    view.scan(&records::key("")).filter_map(|record| Some((record, internal::decode_sequence(&record.open()).ok()?)))
}

fn delete(view: &View, record: &Kept, transaction: &mut Transaction) {
    transaction.conditions.push(is_unchanged(view, record.key().as_str()));
    transaction.writes.push(Write::Delete { key: record.key().clone() });
}

/// Whether the credential's own key is revoked for good. After any other revocation, the credential may work again.
fn is_revoked_for_good(view: &View, holding: &Holding) -> bool {
    let revocation = holding.key.clone().and_then(|key| Subject::Key(key).revocation(view));
    revocation.is_some_and(|revocation| revocation.is_final)
}

fn delete_obsolete(view: &View, now: i64, inputs: &mut Inputs) -> Transaction {
    let mut transaction = Transaction::default();
    for (record, holdings) in readable_records(view) {
        let name = name_of(record);
        // The checklist names the users that a retired CA has locked out.
        let has_relevant_issuer =
            |holding: &&Holding| name.starts_with("user/") || !is_key_revoked(view, &holding.issuer);
        let relevant =
            holdings.iter().filter(has_relevant_issuer).filter(|holding| !is_revoked_for_good(view, holding));
        let expires = relevant.map(|holding| holding.expires).max().unwrap_or(i64::MIN);

        let objects = tokens::required_objects(name);
        objects.iter().for_each(|object| inputs.add_table_of(&object.key));
        let needed_until = objects.iter().map(|object| object.lasts_until(view)).fold(expires, i64::min);
        if needed_until >= now {
            inputs.valid_until = inputs.valid_until.min(needed_until);
            continue;
        }
        // `kontiki status` names the nodes that are locked out.
        if records::existing_node(view, name).is_some() {
            inputs.add_table_of("nodes/");
            continue;
        }

        let ended = objects.iter().find(|object| object.lasts_until(view) < now);
        transaction.conditions.extend(ended.map(|object| is_unchanged(view, &object.key)));
        delete(view, record, &mut transaction);
        if transaction.writes.len() == MAX_DELETIONS {
            break;
        }
    }
    transaction
}

/// How much a holder's name is worth. The lowest priority is merged first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// Its CA is retired, so merging it blocks no rotation.
    LockedOut,
    Ordinary,
    Essential,
}

struct Candidate<'v> {
    record: &'v Kept,
    priority: Priority,
    /// The number of more recently written records in its [`family`].
    newer_relatives: usize,
}

/// Names the holders that tend to come and go together: a user at all addresses, the accounts of a namespace, or all deleted nodes.
fn family<'n>(view: &View, name: &'n str) -> &'n str {
    if records::existing_node(view, name).is_some() {
        return name;
    }
    let separator = if name.starts_with("user/") { '@' } else { '/' };
    name.rsplit_once(separator).map_or(name, |(family, _)| family)
}

/// The records in the order in which to merge them. The largest family shrinks first, so that a CI system displaces nobody else.
fn candidates(view: &View) -> Vec<Candidate<'_>> {
    let mut candidates = Vec::new();
    for (record, holdings) in readable_records(view).filter(|(record, _)| name_of(record) != UNRECORDED) {
        let is_locked_out = holdings.iter().all(|holding| is_key_revoked(view, &holding.issuer));
        let priority = if is_locked_out { Priority::LockedOut } else { Priority::Ordinary };
        candidates.push(Candidate { record, priority, newer_relatives: 0 });
    }

    candidates.sort_by_key(|candidate| Reverse(candidate.record.modified()));
    let mut family_sizes = BTreeMap::new();
    for candidate in &mut candidates {
        let name = name_of(candidate.record);
        let family_size = family_sizes.entry(family(view, name)).or_insert(0);
        candidate.newer_relatives = *family_size;
        *family_size += 1;
        if records::is_essential(view, name) && candidate.newer_relatives < MAX_ESSENTIAL_ADDRESSES {
            candidate.priority = Priority::Essential;
        }
    }
    candidates
        .sort_by_key(|candidate| (candidate.priority, Reverse(candidate.newer_relatives), candidate.record.modified()));
    candidates
}

/// The transaction that merges holders into `unrecorded`. `None` if no holder may be merged.
fn merge(view: &View, now: i64, limit_bytes: u64) -> Option<Transaction> {
    let rotation = records::rotation(view).ok()?;
    let is_rotating = rotation.pending().next().is_some();
    if is_rotating && rotation.is_waived(UNRECORDED) {
        return None;
    }

    let mut unrecorded = records::holdings(view, UNRECORDED).ok()?;
    let mut bytes = table_bytes(view, TABLE);
    let mut transaction = Transaction::default();
    for Candidate { record, priority, .. } in candidates(view).into_iter().take(MAX_DELETIONS) {
        // During a rotation, the operator is working through the names.
        let is_name_needed = is_rotating || priority == Priority::Essential;
        let target_bytes = if is_name_needed { limit_bytes } else { limit_bytes * MERGED_PERCENT / 100 };
        if bytes <= target_bytes {
            break;
        }
        for holding in records::holdings(view, name_of(record)).ok()? {
            records::cover(&mut unrecorded, &holding, view, now);
        }
        delete(view, record, &mut transaction);
        bytes = bytes.saturating_sub(record_bytes(record));
    }

    transaction.conditions.push(is_unchanged(view, ROTATION));
    if !transaction.writes.is_empty() && !unrecorded.is_empty() {
        let update = records::write(view, BTreeMap::from([(UNRECORDED.to_owned(), unrecorded)]), &[]);
        transaction.conditions.extend(update.conditions);
        transaction.writes.extend(update.writes);
    }
    Some(transaction)
}
