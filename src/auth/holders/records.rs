//! The stored history of each credential holder, and the decision whether it still needs an old key. The parent module defines the
//! terms, and docs/design/keys.md has examples.
//!
//! A record lists the holder's credentials as JSON lines. Those of the most recently used issuer come last. Several *programs* may
//! share one holder name, so each old certificate needs its own *successor*: a new credential that was used after all old ones.

use std::collections::BTreeMap;

use kontiki_base::records::internal::{self, Unreadable};
use kontiki_pki::inventory::{KeyId, first_id, key_ids};
use kontiki_pki::rotation::{Rotation, Slot};
use kontiki_storage::{Condition, Kept, Key, Transaction, View, Write};
use kontiki_store::quota::bookkeeping::table_bytes;
use serde::{Deserialize, Serialize};

use super::{Holding, Use, tokens};
use crate::revocations::{is_key_revoked, is_user_revoked};

pub const TABLE: &str = "_holders";
/// The key of the [`Rotation`].
pub const ROTATION: &str = "_keys/rotation";
/// A record that every stored use rewrites. Dropping a key is conditional on it, which covers holders that don't exist yet.
const ANY_USE_MARKER: &str = "_rules/holders";
/// Stands for all holders that found no room, or whose names were lost. Its record has one line per issuer, with the latest
/// expiry. An empty issuer stands for any.
pub const UNRECORDED: &str = "unrecorded";
/// The waiver that covers all nodes without a Node object.
pub const DELETED_NODES: &str = "deleted-nodes";
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
/// The estimated memory of a record with one credential, apart from the holder's name.
const NEW_RECORD_BYTES: u64 = 1400;
/// The maximum number of credentials per holder and issuer.
const MAX_CREDENTIALS: usize = 32;
/// How long an expired certificate still counts as evidence that its program exists.
const EXPIRED_RETENTION_SECONDS: i64 = 30 * 24 * 3600;

/// One line of a record. The groups only improve advice, so it is harmless that earlier releases drop them.
#[derive(Serialize, Deserialize)]
struct Line {
    #[serde(flatten)]
    holding: Holding,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    groups: Option<Vec<String>>,
}

/// The recorded groups of a holder's certificates, by the certificate's key.
#[doc(hidden)]
pub fn groups(view: &View, holder: &str) -> BTreeMap<KeyId, Vec<String>> {
    let lines = view.kept(&key(holder)).and_then(|record| internal::decode_sequence::<Line>(&record.open()).ok());
    lines.into_iter().flatten().filter_map(|line| line.holding.key.zip(line.groups)).collect()
}

pub fn key(holder: &str) -> String {
    format!("{TABLE}/{holder}")
}

/// The inverse of [`key`].
pub(super) fn name_of(record: &Kept) -> &str {
    &record.key().as_str()[TABLE.len() + 1..]
}

/// The credentials in a record. Empty if the record is absent.
pub(super) fn holdings(view: &View, name: &str) -> Result<Vec<Holding>, Unreadable> {
    view.kept(&key(name)).map_or(Ok(Vec::new()), |record| internal::decode_sequence(&record.open()))
}

/// The node name in `holder`, if the holder is a node that still exists.
pub fn existing_node<'h>(view: &View, holder: &'h str) -> Option<&'h str> {
    holder.strip_prefix("node/").filter(|name| view.kept(&format!("nodes/{name}")).is_some())
}

pub fn is_deleted_node(view: &View, holder: &str) -> bool {
    holder.starts_with("node/") && existing_node(view, holder).is_none()
}

/// Like [`Rotation::is_waived`], but also applies [`DELETED_NODES`].
pub fn is_waived(view: &View, rotation: &Rotation, holder: &str) -> bool {
    rotation.is_waived(holder) || rotation.is_waived(DELETED_NODES) && is_deleted_node(view, holder)
}

/// Whether the holder is an existing node or a controller manager. These are recorded in a full table too, and displace others.
pub(super) fn is_essential(view: &View, holder: &str) -> bool {
    let user = holder.strip_prefix("user/").and_then(|rest| rest.rsplit_once('@')).map(|(user, _)| user);
    user == Some(CONTROLLER_MANAGER) || existing_node(view, holder).is_some()
}

/// The name and the credentials of each record whose name begins with `prefix`.
fn read_all<'v>(
    view: &'v View,
    prefix: &str,
) -> impl Iterator<Item = (&'v str, Result<Vec<Holding>, Unreadable>)> + use<'v> {
    view.scan(&key(prefix)).map(|record| (name_of(record), internal::decode_sequence(&record.open())))
}

/// The holders whose names begin with `prefix`, except for the [`unreadable`] ones. An account may appear several times in a row.
pub fn readable<'v>(view: &'v View, prefix: &str) -> impl Iterator<Item = (&'v str, Vec<Holding>)> + use<'v> {
    read_all(view, prefix).filter_map(|(name, holdings)| Some((tokens::holder_of(name), holdings.ok()?)))
}

/// The holders whose records are unreadable. They may need any key.
pub fn unreadable(view: &View) -> impl Iterator<Item = &str> {
    read_all(view, "").filter(|(_, holdings)| holdings.is_err()).map(|(holder, _)| holder)
}

/// The stored rotation, which is empty if the cluster has never rotated a key.
pub fn rotation(view: &View) -> Result<Rotation, Unreadable> {
    Ok(internal::read(view, ROTATION)?.unwrap_or_default())
}

impl Holding {
    pub fn is_revoked(&self, view: &View) -> bool {
        [&self.issuer].into_iter().chain(&self.key).any(|id| is_key_revoked(view, id))
            || is_user_revoked(view, &self.user, self.key.as_ref())
    }

    pub fn is_valid(&self, view: &View, now: i64) -> bool {
        self.expires >= now && !self.is_revoked(view)
    }

    /// Whether the user is a Kubernetes component. These run once per machine and renew their keys, so a new key is not a new program.
    fn is_of_component(&self) -> bool {
        self.user.starts_with("system:")
    }

    fn is_same(&self, other: &Holding) -> bool {
        self.issuer == other.issuer && (self.key == other.key || self.is_of_component())
    }
}

/// Drops the credentials of retired issuers, and those that expired long ago.
///
/// The program of a revoked or expired certificate may get a new one, which must not be mistaken for another program's successor.
/// So such a certificate stays for a while, and as long as a credential of another issuer follows it.
fn prune(holdings: &mut Vec<Holding>, view: &View, now: i64) {
    holdings.retain(|known| !is_key_revoked(view, &known.issuer));
    for index in (0..holdings.len()).rev() {
        let is_long_expired = holdings[index].expires < now - EXPIRED_RETENTION_SECONDS;
        if is_long_expired && is_of_latest_issuer(holdings, index) {
            holdings.remove(index);
        }
    }
}

/// Whether no other issuer was used after the credential at this index.
fn is_of_latest_issuer(holdings: &[Holding], index: usize) -> bool {
    holdings[index..].iter().all(|later| later.issuer == holdings[index].issuer)
}

fn current_serial(view: &View) -> u64 {
    rotation(view).map_or(0, |rotation| rotation.serial)
}

/// Adds a use to a holder's credentials. Returns whether they have changed.
fn add(holdings: &mut Vec<Holding>, mut new: Holding, view: &View, now: i64) -> bool {
    if let Some(index) = holdings.iter().position(|known| known.is_same(&new)) {
        let known = &holdings[index];
        // `finish` waits for the controller manager's next certificate, which may expire before the one that it replaces.
        let has_restarted = new.user == CONTROLLER_MANAGER && known.key != new.key && !new.is_late;
        let is_renewed = has_restarted || known.expires < new.expires || known.is_revoked(view);
        let confirms_late_use = known.is_late && !new.is_late;
        let since = match (known.is_of_component(), new.is_late) {
            // A component's new certificate shows that it has restarted, and has read the current keys.
            (true, false) if is_renewed => current_serial(view),
            (false, true) => 0,
            _ => known.since,
        };
        if !is_renewed && !confirms_late_use && is_of_latest_issuer(holdings, index) {
            let has_changed = known.since != since;
            holdings[index].since = since;
            return has_changed;
        }

        // The credential moves to the end of the list.
        let old = holdings.remove(index);
        let is_late = new.is_late;
        let latest = if is_renewed { new } else { old };
        new = Holding { is_late, since, ..latest };
    } else {
        new.since = if new.is_late { 0 } else { current_serial(view) };
        // A new credential replaces an invalid one of the same issuer, as its renewal.
        if let Some(renewed) =
            holdings.iter().position(|known| known.issuer == new.issuer && !known.is_valid(view, now))
        {
            holdings.remove(renewed);
        }
    }
    prune(holdings, view, now);
    holdings.push(new);
    true
}

/// Makes the lines of [`UNRECORDED`] cover a credential. Returns whether they have changed.
pub(super) fn cover(unrecorded: &mut Vec<Holding>, holding: &Holding, view: &View, now: i64) -> bool {
    let may_work = |holding: &Holding| holding.expires >= now && !is_key_revoked(view, &holding.issuer);
    // A controller manager also depends on the service account signing key.
    let issuer = if holding.user == CONTROLLER_MANAGER { "" } else { &holding.issuer };
    if !may_work(holding) || unrecorded.iter().any(|line| line.issuer == issuer && line.expires >= holding.expires) {
        return false;
    }
    unrecorded.retain(|line| line.issuer != issuer && may_work(line));
    // No release takes a late use for a successor.
    unrecorded.push(Holding { issuer: issuer.into(), expires: holding.expires, is_late: true, ..Holding::default() });
    true
}

/// The transaction that stores these uses. It has no writes if they are all known.
///
/// New holders beyond `limit_bytes` count as [`UNRECORDED`]. Essential holders, growing records and concurrent transactions can
/// exceed the limit until the next sweep.
pub(super) fn plan(view: &View, uses: &[Use], now: i64, limit_bytes: u64) -> Transaction {
    let mut changed: BTreeMap<String, Vec<Holding>> = BTreeMap::new();
    let mut unnamed = Vec::new();
    let mut bytes = table_bytes(view, TABLE);
    let works = |used: &&Use| used.holding.is_valid(view, now) && !tokens::is_orphaned(view, &used.holder, now);
    for Use { holder, holding, .. } in uses.iter().filter(works) {
        let record = changed.get(holder).cloned().or_else(|| holdings(view, holder).ok());
        // An unreadable record is never overwritten.
        let Some(mut record) = record.filter(|_| holder != UNRECORDED) else {
            unnamed.push(Use::unrecorded(holding.expires).holding);
            continue;
        };
        let added_bytes = if record.is_empty() { NEW_RECORD_BYTES + 2 * holder.len() as u64 } else { 0 };
        if !add(&mut record, holding.clone(), view, now) {
            continue;
        }

        let fits_record = record.iter().filter(|known| known.issuer == holding.issuer).count() <= MAX_CREDENTIALS;
        let fits_table = added_bytes == 0 || bytes + added_bytes <= limit_bytes || is_essential(view, holder);
        if fits_record && fits_table {
            bytes += added_bytes;
            changed.insert(holder.clone(), record);
        } else {
            unnamed.push(holding.clone());
        }
    }

    // If `UNRECORDED` is unreadable, it already blocks every rotation.
    if !unnamed.is_empty()
        && let Ok(mut unrecorded) = holdings(view, UNRECORDED)
    {
        for holding in &unnamed {
            if cover(&mut unrecorded, holding, view, now) {
                changed.insert(UNRECORDED.to_owned(), unrecorded.clone());
            }
        }
    }
    write(view, changed, uses)
}

/// Records that a holder's certificate `new` has taken the place of those with the keys `replaced`, in one and the same file.
/// Writes nothing if the holder has used none of them.
#[doc(hidden)]
pub fn replace(view: &View, holder: &str, replaced: &[KeyId], new: &Holding, now: i64) -> Transaction {
    let is_replaced = |known: &Holding| known.key.as_ref().is_some_and(|key| replaced.contains(key));
    let holdings = view.get(&key(holder)).and_then(|record| internal::decode_sequence::<Holding>(record).ok());
    let Some(mut holdings) = holdings.filter(|holdings| holdings.iter().any(is_replaced)) else {
        return Transaction::default();
    };
    // A replaced certificate of another issuer stays. Otherwise `new` would count as the successor of another program's.
    holdings.retain(|known| known.issuer != new.issuer || !is_replaced(known));
    add(&mut holdings, new.clone(), view, now);
    write(view, BTreeMap::from([(holder.to_owned(), holdings)]), &[])
}

/// The transaction that stores changed records. `uses` supplies the groups of new certificates.
pub(super) fn write(view: &View, changed: BTreeMap<String, Vec<Holding>>, uses: &[Use]) -> Transaction {
    let new_groups = BTreeMap::from_iter(
        uses.iter().filter_map(|used| Some(((&used.holder, used.holding.key.as_ref()?), used.groups.as_ref()?))),
    );
    let mut transaction = Transaction::default();
    for (holder, holdings) in changed {
        let stored_groups = groups(view, &holder);
        let encode = |holding: &Holding| {
            let groups = holding
                .key
                .as_ref()
                .and_then(|key| new_groups.get(&(&holder, key)).copied().or(stored_groups.get(key)));
            Some(serde_json::to_string(&Line { holding: holding.clone(), groups: groups.cloned() }).ok()? + "\n")
        };
        let key = Key::from(key(&holder));
        let value: String = holdings.iter().filter_map(encode).collect();
        // A record expires with its last credential, except for a node's, which may come back after a year.
        let expires_at =
            holdings.iter().map(|known| known.expires as u64).max().filter(|_| !holder.starts_with("node/"));
        transaction.conditions.push(is_unchanged(view, key.as_str()));
        transaction.writes.push(Write::Put { key, value: value.into(), revision_at: None, expires_at });
    }
    if !transaction.writes.is_empty() {
        let mark = Write::Put { key: ANY_USE_MARKER.into(), value: "{}".into(), revision_at: None, expires_at: None };
        transaction.writes.push(mark);
    }
    transaction
}

/// The condition that a record is still as in this view.
pub(super) fn is_unchanged(view: &View, key: &str) -> Condition {
    view.kept(key)
        .map_or_else(|| Condition::Absent(key.into()), |known| Condition::At(known.key().clone(), known.modified()))
}

/// The condition on which the slot may drop its old key. `None` if a holder that is not waived may need it.
pub fn release(view: &View, slot: &Slot, now: i64, is_waived: impl Fn(&str) -> bool) -> Option<Condition> {
    let mut blockers = unmoved(view, slot, now).map(|(holder, _)| holder).chain(unreadable(view));
    blockers.all(is_waived).then(|| is_unchanged(view, ANY_USE_MARKER))
}

/// Returns a predicate for the IDs of the keys that the slot is about to drop.
pub fn is_old(slot: &Slot) -> impl Fn(&String) -> bool + use<> {
    let all = slot.owned_ids();
    let new = Vec::from_iter(key_ids(&slot.new));
    move |id| all.contains(id) && !new.contains(id)
}

/// A holder that needs an old key.
#[derive(Debug, PartialEq)]
pub struct Unmoved {
    /// When the holder's last old credential expires, in Unix seconds.
    pub until: i64,
    /// The number of programs that may be behind the holder's name.
    pub programs: usize,
    /// The number of new credentials that the holder has used since its last use of an old one.
    pub successors: usize,
}

/// The holders that still have a valid old credential, and fewer successors than programs. An account appears once per record.
pub fn unmoved<'v>(view: &'v View, slot: &Slot, now: i64) -> impl Iterator<Item = (&'v str, Unmoved)> + use<'v> {
    let is_old = is_old(slot);
    let new = first_id(&slot.new).unwrap_or_default();
    let aborted = if slot.is_aborted { slot.since } else { 0 };
    let is_original = |line: &Holding| line.issuer == new && line.is_valid(view, now);
    let has_unknown_programs =
        slot.is_aborted && holdings(view, UNRECORDED).is_ok_and(|lines| lines.iter().any(is_original));
    read_all(view, "").filter_map(move |(name, all)| {
        let mut all = all.ok().filter(|_| !tokens::is_orphaned(view, name, now))?;
        let holder = tokens::holder_of(name);
        prune(&mut all, view, now);
        let old =
            || all.iter().filter(|known| is_old(&known.issuer) || holder == UNRECORDED && known.issuer.is_empty());
        let until = old().filter(|known| known.is_valid(view, now)).map(|known| known.expires).max()?;
        // After an abort, `new` is the original issuer. A program that never left it can't be told from one that has returned.
        let from_before_abort = all.iter().filter(|known| known.issuer == new && known.since < aborted).count();
        let later = all.iter().rev().take_while(|known| !is_old(&known.issuer));
        let successors =
            later.filter(|known| known.issuer == new && !known.is_late && known.is_valid(view, now)).count();
        // If the record may have lost such programs to `unrecorded`, each apparent successor may be one of them.
        let doubtful = if has_unknown_programs && !old().all(Holding::is_of_component) { successors } else { 0 };
        let programs = (old().count() + doubtful).max(from_before_abort);
        (successors < programs).then_some((holder, Unmoved { until, programs, successors }))
    })
}
