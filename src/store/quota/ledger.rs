//! Finds out who has filled the store, by tracking its recent growth per user and per *group*: the objects of one resource in
//! one namespace.
//!
//! Objects don't record their writer, so each replica follows the watch events. Growth is net: a deletion by any user reduces
//! it. Old growth decays as new growth arrives, not with time, so a culprit whose writes are rejected stays the culprit. At
//! startup, all objects count as the growth of an unknown user.
//!
//! Blame goes to a tenant first, which is a user or all service accounts of a namespace, and then to its largest account. The
//! tenant's other accounts are blamed too once they have together added enough, so spreading writes over accounts doesn't help.

use std::collections::{BTreeMap, HashMap};

use kontiki_base::user::tenant_of;
use kontiki_storage::{KeptEvent, Key, Origin, Revision, Store, View};
use serde::{Deserialize, Serialize};

use super::reserve::Writer;
use super::{bookkeeping, cost, unshared_bytes};

/// The ledger remembers growth of up to 1/N of the budget.
const REMEMBERED_DIVISOR: u64 = 4;
/// A user or group that has added 1/N of the budget is blamed. That is a fifth of the remembered growth.
const BLAME_DIVISOR: u64 = 20;
/// A user is named as a group's culprit only after causing 1/N of the group's growth.
const NOTABLE_DIVISOR: f64 = 20.0;
/// The ledger may have one (group, user) entry for this much of the budget. An entry takes up to about 400 bytes.
const BUDGET_BYTES_PER_ENTRY: u64 = 10_000;
/// The most entries with any budget.
const MAX_ENTRIES: usize = 10_000;
/// [`Ledger::follow`] settles once the changes amount to 1/N of the remembered growth, or of the entries.
const UNSETTLED_DIVISOR: usize = 16;
const UNKNOWN_USER: &str = "";

/// The resource, namespace and user behind the largest part of the recent growth.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Culprit {
    pub resource: String,
    /// Empty for a cluster-scoped resource.
    pub namespace: String,
    /// Empty if the objects are older than the process.
    pub user: String,
    pub added_bytes: u64,
}

impl std::fmt::Display for Culprit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.resource)?;
        if !self.namespace.is_empty() {
            write!(f, " in the namespace {}", self.namespace)?;
        }
        if self.user.is_empty() { Ok(()) } else { write!(f, ", written by the user {:?}", self.user) }
    }
}

/// Which of the parties to a write have filled the store.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Blame {
    /// The object's group is to blame, counting all users.
    pub(super) group: bool,
    /// The user is to blame, counting all groups.
    pub(super) user: bool,
    /// The user is to blame, counting only the object's group.
    pub(super) user_in_group: bool,
}

/// The recent growth of one resource in one namespace.
#[derive(Default)]
struct Group {
    bytes: f64,
    /// Growth by user. Deletions by other users are subtracted only in [`Ledger::settle`].
    users: HashMap<String, f64>,
}

/// How far the ledger has followed the store.
struct Position {
    revision: Revision,
    /// The [`unshared_bytes`] of all objects at that revision.
    bytes: u64,
}

/// The store's recent growth in bytes.
#[derive(Default)]
pub(super) struct Ledger {
    /// By `table/namespace`, or `table`.
    groups: HashMap<String, Group>,
    /// Growth by user over all groups. Derived from `groups` in [`Ledger::settle`].
    users: HashMap<String, f64>,
    /// `None` before the first [`Ledger::follow`].
    position: Option<Position>,
    /// The object budget in bytes.
    budget: u64,
    unsettled: Unsettled,
}

/// The changes since the last [`Ledger::settle`].
#[derive(Default)]
struct Unsettled {
    events: usize,
    /// Growth and shrinkage both count.
    bytes: f64,
}

fn group_of(key: &Key) -> &str {
    key.as_str().rsplit_once('/').map_or(key.as_str(), |(group, _)| group)
}

/// Like `update(map.entry(name).or_default())`, but allocates only for a new name.
fn update_entry<T: Default>(map: &mut HashMap<String, T>, name: &str, update: impl FnOnce(&mut T)) {
    match map.get_mut(name) {
        Some(value) => update(value),
        None => update(map.entry(name.to_owned()).or_default()),
    }
}

fn largest<T>(sizes: impl Iterator<Item = (T, f64)>) -> Option<(T, f64)> {
    sizes.max_by(|(_, left), (_, right)| left.total_cmp(right))
}

/// The growth that the accounts of one tenant have caused.
#[derive(Default)]
struct TenantGrowth<'a> {
    bytes: f64,
    largest_account: &'a str,
    largest_account_bytes: f64,
}

impl<'a> TenantGrowth<'a> {
    /// Sums up the entries of `growth_by_user` that belong to the same tenant as `user`.
    fn of(user: &str, growth_by_user: &'a HashMap<String, f64>) -> TenantGrowth<'a> {
        let tenant = tenant_of(user);
        let mut growth = TenantGrowth::default();
        for (account, bytes) in growth_by_user {
            // A tenant's name is a prefix of its accounts' names, which is cheaper to check.
            if account.starts_with(tenant) && tenant_of(account) == tenant {
                growth.add(account, *bytes);
            }
        }
        growth
    }

    fn add(&mut self, account: &'a str, bytes: f64) {
        self.bytes += bytes;
        if bytes > self.largest_account_bytes {
            self.largest_account = account;
            self.largest_account_bytes = bytes;
        }
    }

    /// The growth that counts against one of the tenant's accounts.
    fn charged_to(&self, account: &str) -> f64 {
        if account == self.largest_account { self.bytes } else { self.bytes - self.largest_account_bytes }
    }
}

impl Ledger {
    /// Makes all answers reflect the store's current state.
    pub(super) fn catch_up(&mut self, store: &Store, budget: u64) {
        self.follow(store, budget);
        if self.unsettled.events > 0 {
            self.settle();
        }
    }

    /// Reads the events since the last call. Settling walks all entries, so that waits until enough has changed.
    pub(super) fn follow(&mut self, store: &Store, budget: u64) {
        let view = store.view();
        let revision = view.revision();
        let bytes = unshared_bytes(&view);
        self.budget = budget;
        let previous = self.position.replace(Position { revision, bytes });
        let Some(previous) = previous else {
            self.rebuild(&view);
            return;
        };
        if previous.revision == revision {
            return;
        }

        let mut explained_bytes = previous.bytes as f64;
        let start = previous.revision.max(store.compacted_revision());
        if let Ok(mut cursor) = store.subscribe_all(start) {
            while let Ok(Some(event)) = cursor.try_next_kept()
                && event.revision <= revision
            {
                explained_bytes += self.record_event(&event);
            }
        }

        // Events are missing if they were compacted, or if the changes arrived in a snapshot.
        let unexplained_bytes = (explained_bytes - bytes as f64).abs();
        let has_changed_much = self.unsettled.events > self.max_entries() / UNSETTLED_DIVISOR
            || self.unsettled.bytes > self.remembered_bytes() / UNSETTLED_DIVISOR as f64;
        if unexplained_bytes > self.remembered_bytes() {
            self.rebuild(&view);
        } else if has_changed_much {
            self.settle();
        }
    }

    /// Starts over, attributing all objects to the unknown user.
    fn rebuild(&mut self, view: &View) {
        self.groups.clear();
        view.scan("").for_each(|record| self.add(record.key(), UNKNOWN_USER, cost(record) as f64));
        self.settle();
    }

    /// Attributes an event's growth to its writer, and returns that growth, which may be negative.
    fn record_event(&mut self, event: &KeptEvent) -> f64 {
        let before = event.previous.as_ref().map_or(0, cost) as f64;
        let after = event.record.as_ref().map_or(0, cost) as f64;
        let user = event.origin.as_ref().map_or(UNKNOWN_USER, |origin| Origin::split_users(&origin.user).0);
        self.add(&event.key, user, after - before);
        after - before
    }

    fn add(&mut self, key: &Key, user: &str, bytes: f64) {
        let shrinks_untracked_group = bytes < 0.0 && !self.groups.contains_key(group_of(key));
        if bytes == 0.0 || shrinks_untracked_group || bookkeeping::has_table(key.table()) {
            return;
        }
        self.unsettled.events += 1;
        self.unsettled.bytes += bytes.abs();
        update_entry(&mut self.groups, group_of(key), |group| {
            group.bytes = (group.bytes + bytes).max(0.0);
            if bytes > 0.0 || group.users.contains_key(user) {
                update_entry(&mut group.users, user, |user_bytes| *user_bytes = (*user_bytes + bytes).max(0.0));
            }
        });
    }

    fn remembered_bytes(&self) -> f64 {
        (self.budget / REMEMBERED_DIVISOR) as f64
    }

    /// The most (group, user) entries. Beyond that, about the largest half are kept.
    fn max_entries(&self) -> usize {
        (self.budget / BUDGET_BYTES_PER_ENTRY).min(MAX_ENTRIES as u64) as usize
    }

    /// The size below which a (group, user) entry is dropped, so that at most [`Ledger::max_entries`] remain.
    fn cutoff_bytes(&self) -> f64 {
        let entries: usize = self.groups.values().map(|group| group.users.len()).sum();
        if entries <= self.max_entries() {
            return 1.0;
        }
        let mut sizes: Vec<f64> = self.groups.values().flat_map(|group| group.users.values().copied()).collect();
        let (_, cutoff, _) = sizes.select_nth_unstable_by(self.max_entries() / 2, |left, right| right.total_cmp(left));
        *cutoff
    }

    /// Scales all growth down to the remembered amount, drops small entries, and rescales each group's users so that they add up
    /// to the group's growth.
    fn settle(&mut self) {
        self.unsettled = Unsettled::default();
        let total: f64 = self.groups.values().map(|group| group.bytes).sum();
        let decay = (self.remembered_bytes() / total.max(1.0)).min(1.0);
        let cutoff_bytes = self.cutoff_bytes();
        // A runaway client writes objects of equal size. Dropping every entry that ties with the cutoff would forget it.
        let mut ties_to_keep = self.max_entries() / 4;
        let mut keep = |bytes: f64| {
            if bytes == cutoff_bytes && ties_to_keep > 0 {
                ties_to_keep -= 1;
                return true;
            }
            bytes > cutoff_bytes
        };

        self.users.values_mut().for_each(|bytes| *bytes = 0.0);
        self.groups.retain(|_, group| {
            group.users.retain(|_, bytes| keep(*bytes));
            group.bytes *= decay;
            let factor = group.bytes / group.users.values().sum::<f64>().max(1.0);
            for (user, bytes) in &mut group.users {
                *bytes *= factor;
                update_entry(&mut self.users, user, |total| *total += *bytes);
            }
            !group.users.is_empty()
        });
        self.users.retain(|user, bytes| *bytes > 0.0 && user != UNKNOWN_USER);
    }

    /// Determines who is to blame when `user` writes `key`.
    pub(super) fn blame(&self, key: &Key, user: &str) -> Blame {
        let threshold = (self.budget / BLAME_DIVISOR) as f64;
        let has_filled = |growth_by_user| TenantGrowth::of(user, growth_by_user).charged_to(user) >= threshold;
        let group = self.groups.get(group_of(key));
        Blame {
            group: group.is_some_and(|group| group.bytes >= threshold),
            user: has_filled(&self.users),
            user_in_group: group.is_some_and(|group| has_filled(&group.users)),
        }
    }

    /// The group that has grown most. If one tenant has added more across several groups, its largest account is the culprit.
    pub(super) fn culprit(&self) -> Option<Culprit> {
        let (group, group_bytes) = largest(self.groups.iter().map(|(name, group)| (name, group.bytes)))?;

        let mut tenants: HashMap<&str, TenantGrowth<'_>> = HashMap::new();
        for (user, bytes) in &self.users {
            tenants.entry(tenant_of(user)).or_default().add(user, *bytes);
        }
        match largest(tenants.values().map(|tenant| (tenant.largest_account, tenant.bytes))) {
            Some((account, tenant_bytes)) if tenant_bytes > group_bytes => self.culprit_in_tenant_of(account),
            _ => self.culprit_in_group(group),
        }
    }

    /// The culprit to name when a write is rejected: its group or its user if they are to blame. Only administrators learn about
    /// other tenants. Controllers don't, because they copy errors into the events of the object's namespace.
    pub(super) fn culprit_for(&self, key: &Key, user: &str, writer: Writer) -> Option<Culprit> {
        match self.blame(key, user) {
            Blame { group: true, .. } => self.culprit_in_group(group_of(key)),
            Blame { user: true, .. } if writer != Writer::System => self.culprit_in_tenant_of(user),
            _ if writer == Writer::Administrator => self.culprit(),
            _ => None,
        }
    }

    fn culprit_in_group(&self, name: &str) -> Option<Culprit> {
        let group = self.groups.get(name)?;
        // A bystander's small write must not be blamed for objects that existed at startup.
        let is_notable =
            |(user, bytes): &(&String, f64)| *user != UNKNOWN_USER && *bytes >= group.bytes / NOTABLE_DIVISOR;
        let user = largest(group.users.iter().map(|(user, bytes)| (user, *bytes)).filter(is_notable));
        Some(Culprit::new(name, user.map_or(UNKNOWN_USER, |(user, _)| user), group.bytes))
    }

    /// Names the largest account of the user's tenant and that account's largest group, with the growth of the whole tenant.
    fn culprit_in_tenant_of(&self, user: &str) -> Option<Culprit> {
        let tenant = TenantGrowth::of(user, &self.users);
        let user = tenant.largest_account;
        let (name, _) = largest(self.groups.iter().filter_map(|(name, group)| Some((name, *group.users.get(user)?))))?;
        Some(Culprit::new(name, user, tenant.bytes))
    }

    pub(super) fn by_user(&self) -> BTreeMap<String, u64> {
        self.users.iter().map(|(user, bytes)| (user.clone(), *bytes as u64)).collect()
    }
}

impl Culprit {
    fn new(group: &str, user: &str, bytes: f64) -> Culprit {
        let (resource, namespace) = group.split_once('/').unwrap_or((group, ""));
        let resource = resource.to_owned();
        let namespace = namespace.to_owned();
        let user = user.to_owned();
        Culprit { resource, namespace, user, added_bytes: bytes as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: u64 = 100_000_000;
    const PERCENT: f64 = 1_000_000.0;

    fn add(ledger: &mut Ledger, key: &str, user: &str, percent: f64) {
        ledger.add(&key.into(), user, percent * PERCENT);
        ledger.settle();
    }

    fn culprit_text(ledger: &Ledger) -> String {
        ledger.culprit().map(|culprit| culprit.to_string()).unwrap_or_default()
    }

    #[test]
    fn rejections_name_other_tenants_only_to_administrators() {
        let ledger = &mut Ledger { budget: BUDGET, ..Ledger::default() };
        add(ledger, "pods/payroll/a", "controller", 65.0);
        let is_named = |key: &str, user, writer| ledger.culprit_for(&key.into(), user, writer).is_some();
        assert!(is_named("pods/payroll/b", "alice", Writer::Ordinary));
        assert!(is_named("pods/shop/b", "admin", Writer::Administrator));
        assert!(!is_named("pods/shop/b", "alice", Writer::Ordinary));
        assert!(!is_named("pods/shop/b", "controller", Writer::System));
    }

    #[test]
    fn latest_growth_is_blamed_and_not_size_or_churn() {
        let ledger = &mut Ledger { budget: BUDGET, ..Ledger::default() };
        add(ledger, "pods/shop/a", UNKNOWN_USER, 65.0);
        assert_eq!(culprit_text(ledger), "pods in the namespace shop");
        for _ in 0..35 {
            add(ledger, "jobs.batch/ci/a", "runner", 2.0);
            add(ledger, "jobs.batch/ci/a", "collector", -2.0);
            add(ledger, "reports/a", "robot", 1.0);
        }
        assert_eq!(culprit_text(ledger), r#"reports, written by the user "robot""#);
        let runner = ledger.blame(&"jobs.batch/ci/b".into(), "runner");
        let robot = ledger.blame(&"pods/x/b".into(), "robot");
        assert_eq!([runner.group, runner.user, robot.group, robot.user], [false, false, false, true]);
        add(ledger, "reports/a", "admin", -35.0);
        assert!(!ledger.blame(&"reports/b".into(), "robot").user);
    }

    #[test]
    fn user_is_found_in_more_namespaces_than_the_ledger_holds() {
        let ledger = &mut Ledger { budget: BUDGET, ..Ledger::default() };
        add(ledger, "pods/shop/a", "deployer", 4.0);
        for number in 0..3 * MAX_ENTRIES {
            ledger.add(&format!("secrets/n{number}/a").into(), "robot", 1500.0 + (number % 100) as f64);
            if number % 500 == 0 {
                ledger.settle();
                assert!(ledger.groups.len() <= MAX_ENTRIES);
            }
        }
        assert!(culprit_text(ledger).ends_with(r#""robot""#) && ledger.blame(&"secrets/new/a".into(), "robot").user);
    }

    #[test]
    fn namespace_is_blamed_first_and_then_its_largest_account() {
        let ledger = &mut Ledger { budget: BUDGET, ..Ledger::default() };
        let account = |name: &str| format!("system:serviceaccount:{name}");
        let blamed = |ledger: &Ledger| {
            ["ci:runner", "ci:new", "ci-2:new"].map(|name| ledger.blame(&"pods/x/a".into(), &account(name)).user)
        };

        add(ledger, "pods/shop/a", "deployer", 4.5);
        add(ledger, "secrets/ci/a", &account("ci:runner"), 4.0);
        assert_eq!(blamed(ledger), [false, false, false]);

        add(ledger, "pods/ci/a", &account("ci:builder"), 2.0);
        assert_eq!(blamed(ledger), [true, false, false]);
        assert!(culprit_text(ledger).ends_with(r#"ci:runner""#));

        for number in 0..40 {
            add(ledger, &format!("secrets/n{number}/a"), &account(&format!("ci:job-{number}")), 0.1);
        }
        assert_eq!(blamed(ledger), [true, true, false]);
    }

    #[test]
    fn user_is_remembered_when_all_entries_have_the_same_size() {
        let ledger = &mut Ledger { budget: BUDGET, ..Ledger::default() };
        for number in 0..=MAX_ENTRIES {
            ledger.add(&format!("secrets/n{number}/a").into(), "robot", 5000.0);
        }
        ledger.settle();
        assert!(ledger.groups.len() <= MAX_ENTRIES);
        assert!(ledger.blame(&"secrets/new/a".into(), "robot").user);
    }

    #[test]
    fn small_replica_keeps_few_former_users_and_still_finds_the_culprit() {
        let ledger = &mut Ledger { budget: 14_000_000, ..Ledger::default() };
        for number in 0..5000 {
            ledger.add(&"configmaps/ci/a".into(), &format!("job-{number}"), 100.0);
            if number % 100 == 0 {
                ledger.settle();
                assert!(ledger.users.len() <= 1400);
            }
        }
        add(ledger, "reports/a", "robot", 1.0);
        assert_eq!(culprit_text(ledger), r#"reports, written by the user "robot""#);
    }
}
