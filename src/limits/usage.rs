//! The rule for sharing capacity that can't be taken back, such as a watch or the seat of a hung request.
//!
//! A tenant's *share* is 80% of what the other tenants leave. So nobody is limited until 80% of the capacity is in use, the
//! largest tenant is limited first, and headroom remains for tenants that arrive later.
//!
//! All accounts of a tenant draw on the same share. So that a runaway account doesn't lock out its siblings needlessly, *small*
//! accounts are exempt until 90% of the capacity is in use. From then on, having more accounts gains a tenant nothing.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::owner::Owner;

/// A tenant leaves 1/N of the capacity that other tenants don't hold.
const HEADROOM_DIVISOR: usize = 5;
/// The last 1/N of the capacity is only for tenants within their share, however small an account is.
const LAST_RESERVE_DIVISOR: usize = 10;
/// With [`Capacity::at_most`], a small account holds up to 1/N of the capacity.
const SMALL_ACCOUNT_DIVISOR: usize = 100;

/// The size of a shared resource, in a unit that the caller chooses.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// The amount that tenants share. Only guarantees can exceed it.
    pub total: usize,
    /// The amount that each tenant gets whatever the others hold. Unless this is 0, a tenant that holds nothing also gets
    /// one larger amount.
    pub guaranteed: usize,
    /// The most that an account can hold and still count as small.
    pub small_account: usize,
}

impl Capacity {
    /// A capacity without guarantees, which is never exceeded.
    pub fn at_most(total: usize) -> Capacity {
        Capacity { total, guaranteed: 0, small_account: total.div_ceil(SMALL_ACCOUNT_DIVISOR) }
    }

    /// Whether the owner may take `amount` in addition to what it holds.
    pub fn allows(&self, usage: &Usage, owner: Owner, amount: usize) -> bool {
        let held = usage.of_tenant(owner);
        let left_by_others = self.total.saturating_sub(usage.total() - held);
        let share = left_by_others - left_by_others / HEADROOM_DIVISOR;
        let is_guaranteed = self.guaranteed > 0 && (held == 0 || held + amount <= self.guaranteed);
        if is_guaranteed || held + amount <= share {
            return true;
        }

        let leaves_last_reserve = usage.total() + amount <= self.total - self.total / LAST_RESERVE_DIVISOR;
        leaves_last_reserve && self.is_small_account(usage, owner, amount)
    }

    /// Whether the account would still be small after taking `amount`.
    pub(crate) fn is_small_account(&self, usage: &Usage, owner: Owner, amount: usize) -> bool {
        usage.of_account(owner) + amount <= self.small_account
    }

    /// Whether no owner may take anything.
    pub(crate) fn is_exhausted(&self, usage: &Usage) -> bool {
        self.guaranteed == 0 && usage.total() >= self.total
    }
}

/// The amounts that owners hold. Only owners that hold something have an entry.
#[derive(Debug, Default)]
pub struct Usage {
    total: usize,
    by_tenant: BTreeMap<Owner, usize>,
    by_account: BTreeMap<Owner, usize>,
}

impl Usage {
    pub fn add(&mut self, owner: Owner, amount: usize) {
        self.total += amount;
        *self.by_tenant.entry(owner.tenant()).or_default() += amount;
        *self.by_account.entry(owner).or_default() += amount;
    }

    /// Undoes [`Usage::add`].
    pub fn remove(&mut self, owner: Owner, amount: usize) {
        self.total -= amount;
        subtract(&mut self.by_tenant, owner.tenant(), amount);
        subtract(&mut self.by_account, owner, amount);
    }

    pub fn total(&self) -> usize {
        self.total
    }

    pub fn of_tenant(&self, owner: Owner) -> usize {
        self.by_tenant.get(&owner.tenant()).copied().unwrap_or_default()
    }

    pub fn of_account(&self, owner: Owner) -> usize {
        self.by_account.get(&owner).copied().unwrap_or_default()
    }
}

fn subtract(amounts: &mut BTreeMap<Owner, usize>, owner: Owner, amount: usize) {
    if let Entry::Occupied(mut held) = amounts.entry(owner) {
        *held.get_mut() -= amount;
        if *held.get() == 0 {
            held.remove();
        }
    }
}

/// A [`Capacity`] without a queue: an owner that wants too much is rejected.
pub struct Allowance {
    capacity: Capacity,
    usage: Arc<Mutex<Usage>>,
}

/// An amount that an owner holds until this is dropped.
pub struct Claim {
    usage: Arc<Mutex<Usage>>,
    owner: Owner,
    amount: usize,
}

impl Allowance {
    pub fn new(capacity: Capacity) -> Allowance {
        Allowance { capacity, usage: Arc::default() }
    }

    /// An allowance whose `total` is never exceeded.
    pub fn shared(total: usize) -> Allowance {
        Allowance::new(Capacity::at_most(total))
    }

    /// Takes the amount. Returns `None` if the owner may not have it.
    pub fn try_claim(&self, owner: Owner, amount: usize) -> Option<Claim> {
        let mut usage = self.usage.lock();
        if !self.capacity.allows(&usage, owner, amount) {
            return None;
        }

        usage.add(owner, amount);
        Some(Claim { usage: self.usage.clone(), owner, amount })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.usage.lock().remove(self.owner, self.amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(allowance: &Allowance, tenant: u64, account: u64) -> Vec<Claim> {
        std::iter::from_fn(|| allowance.try_claim(Owner(tenant).with_account(account), 1)).collect()
    }

    #[test]
    fn small_siblings_of_a_runaway_account_leave_the_last_reserve() {
        let allowance = Allowance::shared(1000);
        let claims: Vec<_> = (0..1000).map(|account| fill(&allowance, 1, account)).collect();
        assert_eq!(claims[0].len(), 800);
        assert_eq!(claims[1].len(), 10);
        assert_eq!(claims.iter().flatten().count(), 900);
        assert_eq!(fill(&allowance, 2, 0).len(), 80);

        drop(claims);
        let usage = allowance.usage.lock();
        assert!(usage.by_tenant.is_empty() && usage.by_account.is_empty());
    }

    #[test]
    fn shared_capacity_rejects_the_largest_owner_first_and_is_never_exceeded() {
        let allowance = Allowance::shared(1000);
        let greedy = fill(&allowance, 0, 0);
        assert_eq!(greedy.len(), 800);
        assert!(!fill(&allowance, 0, 1).is_empty());

        let others: Vec<_> = (1..100).map(|tenant| fill(&allowance, tenant, 0)).collect();
        assert_eq!(others[0].len(), 160);
        assert_eq!(others.iter().flatten().count(), 200);
    }

    #[test]
    fn more_accounts_gain_nothing_of_scarce_capacity() {
        for (guaranteed, expected) in [(0, 160), (300, 300)] {
            let allowance = Allowance::new(Capacity { guaranteed, ..Capacity::at_most(1000) });
            let _other_tenant = fill(&allowance, 1, 0);
            let claims: Vec<_> = (0..100).map(|account| fill(&allowance, 2, account)).collect();
            assert_eq!(claims[0].len(), expected);
            assert_eq!(claims.iter().flatten().count(), expected);
        }
    }
}
