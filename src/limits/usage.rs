//! Tracks how much of a resource each client holds, for limits that can't take anything back.
//!
//! A limit per service account would let a tenant multiply its share by creating accounts. A plain limit per tenant would let
//! one runaway account lock out the others in its namespace. So limits apply to an owner's *load*: everything that the account
//! holds, plus 7/8 of what the tenant's other accounts hold. When one account reaches a limit, the others still have an eighth
//! of the limit, and no number of accounts gets more than 8/7 of it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::owner::Owner;

/// An account's load leaves out 1/N of what its tenant's other accounts hold.
const SIBLING_DISCOUNT_DIVISOR: usize = 8;
/// An owner's load may be this many times the free part of a shared capacity. A lone owner thus gets three quarters.
const MAX_LOAD_PER_FREE_UNIT: usize = 3;

/// The amounts that owners hold. Only owners that hold something have an entry.
#[derive(Debug, Default)]
pub struct Usage {
    total: usize,
    by_tenant: HashMap<Owner, usize>,
    by_account: HashMap<Owner, usize>,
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

    /// The amount that counts against the owner's limit.
    pub fn load(&self, owner: Owner) -> usize {
        let tenant = self.of_tenant(owner);
        let siblings = tenant - self.of_account(owner);
        tenant - siblings / SIBLING_DISCOUNT_DIVISOR
    }
}

fn subtract(amounts: &mut HashMap<Owner, usize>, owner: Owner, amount: usize) {
    if let Entry::Occupied(mut held) = amounts.entry(owner) {
        *held.get_mut() -= amount;
        if *held.get() == 0 {
            held.remove();
        }
    }
}

/// A limit that rejects an owner who wants too much, where a [`Budget`](crate::Budget) would make the owner wait.
pub struct Allowance {
    limit: Limit,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Clone, Copy)]
enum Limit {
    PerTenant(usize),
    Shared(usize),
}

/// An amount that an owner holds until this is dropped.
pub struct Claim {
    usage: Arc<Mutex<Usage>>,
    owner: Owner,
    amount: usize,
}

impl Allowance {
    /// Limits each tenant, whatever the others hold. A larger amount is granted if the tenant holds nothing else.
    pub fn per_tenant(limit: usize) -> Allowance {
        Allowance { limit: Limit::PerTenant(limit), usage: Arc::default() }
    }

    /// Limits the total. Nobody is rejected until three quarters are in use, and then the largest owners are rejected first.
    pub fn shared(capacity: usize) -> Allowance {
        Allowance { limit: Limit::Shared(capacity), usage: Arc::default() }
    }

    pub fn try_claim(&self, owner: Owner, amount: usize) -> Option<Claim> {
        let mut usage = self.usage.lock();
        let load = usage.load(owner);
        let fits = match self.limit {
            Limit::PerTenant(limit) => load == 0 || load + amount <= limit,
            Limit::Shared(capacity) => {
                let free = capacity - usage.total();
                amount <= free && load < MAX_LOAD_PER_FREE_UNIT * free
            }
        };
        if !fits {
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
    fn siblings_have_a_reserve_that_more_accounts_do_not_enlarge() {
        let allowance = Allowance::per_tenant(5600);
        let claims: Vec<_> = (0..1000).map(|account| fill(&allowance, 1, account)).collect();
        assert_eq!(claims[0].len(), 5600);
        assert_eq!(claims[1].len(), 700);
        assert!(claims.iter().flatten().count() <= 6400);
        assert_eq!(fill(&allowance, 2, 0).len(), 5600);

        drop(claims);
        let usage = allowance.usage.lock();
        assert!(usage.by_tenant.is_empty() && usage.by_account.is_empty());
    }

    #[test]
    fn shared_capacity_rejects_the_largest_owner_first_and_is_never_exceeded() {
        let allowance = Allowance::shared(1000);
        let greedy = fill(&allowance, 0, 0);
        assert_eq!(greedy.len(), 750);
        assert!(!fill(&allowance, 0, 1).is_empty());

        let others: Vec<_> = (1..100).map(|tenant| fill(&allowance, tenant, 0)).collect();
        assert_eq!(others[0].len(), 188);
        assert_eq!(others.iter().flatten().count(), 250);
    }
}
