//! A limit on how much of a resource each tenant holds at a time. A tenant that wants more waits behind its own requests, and
//! its accounts take turns.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::owner::Owner;

/// The number of owners up to which unused limits are kept for reuse.
const MIN_KEPT_OWNERS: usize = 64;

/// A limit for each tenant, and optionally for their sum, in a unit that the caller chooses. An amount above a limit is
/// treated as the whole limit, so such a request runs alone.
pub struct Budget {
    by_tenant: LimitsByOwner,
    /// Lets one request per account queue for its tenant's limit, so that an account's backlog doesn't delay its siblings.
    turnstiles: LimitsByOwner,
    total: Option<Limit>,
}

/// An amount that an owner holds until this is dropped.
pub struct Permit {
    tenant_permit: Option<OwnedSemaphorePermit>,
    _total_permit: Option<OwnedSemaphorePermit>,
}

/// A separate limit for each active owner.
struct LimitsByOwner {
    size: usize,
    active: Mutex<HashMap<Owner, Limit>>,
}

/// A semaphore and its number of permits. Clones share the semaphore.
#[derive(Clone)]
struct Limit {
    size: u32,
    free: Arc<Semaphore>,
}

impl Budget {
    /// Creates a budget in which each tenant may hold up to `limit`.
    pub fn per_owner(limit: usize) -> Budget {
        Budget { by_tenant: LimitsByOwner::new(limit), turnstiles: LimitsByOwner::new(1), total: None }
    }

    /// Also limits the sum of all owners.
    pub fn with_total(self, limit: usize) -> Budget {
        Budget { total: Some(Limit::new(limit)), ..self }
    }

    /// The amount that all owners hold. 0 without [`Budget::with_total`].
    pub(crate) fn held(&self) -> usize {
        self.total.as_ref().map_or(0, |total| total.size as usize - total.free.available_permits())
    }

    /// Waits until the amount is free.
    pub async fn acquire(&self, owner: Owner, amount: usize) -> Permit {
        // The tenant's limit comes first, so that a tenant never queues for more of the total than that limit.
        let tenant = self.by_tenant.for_owner(owner.tenant());
        let mut tenant_permit = tenant.try_acquire(amount);
        if tenant_permit.is_none() {
            let _turn = self.turnstiles.for_owner(owner).acquire(1).await;
            tenant_permit = tenant.acquire(amount).await;
        }

        let total = match &self.total {
            Some(total) => total.acquire(amount).await,
            None => None,
        };
        Permit { tenant_permit, _total_permit: total }
    }

    /// Takes the amount without waiting. Returns `None` if it is not free.
    pub fn try_acquire(&self, owner: Owner, amount: usize) -> Option<Permit> {
        let tenant_permit = self.by_tenant.for_owner(owner.tenant()).try_acquire(amount)?;
        let total = match &self.total {
            Some(total) => Some(total.try_acquire(amount)?),
            None => None,
        };
        Some(Permit { tenant_permit: Some(tenant_permit), _total_permit: total })
    }
}

impl Permit {
    /// The amount that this permit holds, which is at most the tenant's limit.
    pub fn amount(&self) -> usize {
        self.tenant_permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }
}

impl LimitsByOwner {
    fn new(size: usize) -> LimitsByOwner {
        LimitsByOwner { size, active: Mutex::default() }
    }

    /// Returns the owner's limit, and creates it if necessary. Unused limits are swept before the map would grow.
    fn for_owner(&self, owner: Owner) -> Limit {
        let mut active = self.active.lock();
        if active.len() >= active.capacity().max(MIN_KEPT_OWNERS) {
            // Every permit and waiter has a reference. The spare room spreads the cost of a sweep over as many insertions.
            active.retain(|_, limit| Arc::strong_count(&limit.free) > 1);
            let in_use = active.len();
            active.reserve(in_use);
        }
        active.entry(owner).or_insert_with(|| Limit::new(self.size)).clone()
    }
}

impl Limit {
    fn new(size: usize) -> Limit {
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        Limit { size, free: Arc::new(Semaphore::new(size as usize)) }
    }

    /// Always returns a permit, because the semaphore is never closed.
    async fn acquire(&self, amount: usize) -> Option<OwnedSemaphorePermit> {
        self.free.clone().acquire_many_owned(self.clamp(amount)).await.ok()
    }

    fn try_acquire(&self, amount: usize) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_many_owned(self.clamp(amount)).ok()
    }

    fn clamp(&self, amount: usize) -> u32 {
        amount.min(self.size as usize) as u32
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn owner_waits_for_its_own_limit_and_for_the_total() {
        let budget = Budget::per_owner(2).with_total(5);
        let acquire = |owner, amount| budget.acquire(Owner(owner), amount).now_or_never();
        let large = acquire(1, 3).unwrap();
        assert_eq!(large.amount(), 2);
        assert!(acquire(1, 1).is_none());
        let _rest = acquire(2, 2).unwrap();
        assert!(acquire(3, 1).is_none() && budget.try_acquire(Owner(3), 1).is_none());
        drop(large);
        assert!(budget.try_acquire(Owner(3), 2).is_some());
    }

    #[tokio::test]
    async fn accounts_of_a_tenant_share_its_limit_in_turns() {
        let budget = Budget::per_owner(1);
        let held = budget.acquire(Owner(1), 1).await;
        let order = Mutex::new(Vec::new());
        let request = async |account: &'static str| {
            let _permit = budget.acquire(Owner(1).with_account(account), 1).await;
            order.lock().push(account);
        };
        let mut requests = futures_util::future::join_all(["agent", "agent", "agent", "operator"].map(request));
        assert!((&mut requests).now_or_never().is_none() && order.lock().is_empty());

        drop(held);
        requests.await;
        assert_eq!(*order.lock(), ["agent", "operator", "agent", "agent"]);
    }

    #[test]
    fn tenants_never_share_a_limit_and_idle_ones_are_forgotten() {
        let budget = Budget::per_owner(1);
        let _held = budget.try_acquire(Owner(0), 1).unwrap();
        assert!((1..10_000).all(|tenant| budget.try_acquire(Owner(tenant), 1).is_some()));
        assert!(budget.try_acquire(Owner(0), 1).is_none());
        assert!(budget.by_tenant.active.lock().len() < 1000);
    }
}
