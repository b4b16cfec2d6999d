//! A limit on how much of a resource each owner holds at a time. An owner that wants more waits behind its own requests.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::owner::{ByOwner, Owner};

/// The caller chooses the unit. An amount above a limit counts as the limit, so it waits until it is alone.
pub struct Budget {
    by_owner: ByOwner<Limit>,
    total: Option<Limit>,
}

/// An amount that an owner holds until this is dropped.
pub struct Permit {
    own: Option<OwnedSemaphorePermit>,
    _total: Option<OwnedSemaphorePermit>,
}

struct Limit {
    size: u32,
    free: Arc<Semaphore>,
}

impl Budget {
    pub fn per_owner(limit: usize) -> Budget {
        Budget { by_owner: ByOwner::new(|| Limit::new(limit)), total: None }
    }

    /// Also limits the sum of all owners.
    pub fn with_total(self, limit: usize) -> Budget {
        Budget { total: Some(Limit::new(limit)), ..self }
    }

    /// Waits until the amount is free.
    pub async fn acquire(&self, owner: Owner, amount: usize) -> Permit {
        // In this order, an owner queues for the total with no more than its own limit.
        let own = self.by_owner.of(owner).acquire(amount).await;
        let total = match &self.total {
            Some(total) => total.acquire(amount).await,
            None => None,
        };
        Permit { own, _total: total }
    }

    /// Returns `None` if the amount is not free.
    pub fn try_acquire(&self, owner: Owner, amount: usize) -> Option<Permit> {
        let own = self.by_owner.of(owner).try_acquire(amount)?;
        let total = match &self.total {
            Some(total) => Some(total.try_acquire(amount)?),
            None => None,
        };
        Some(Permit { own: Some(own), _total: total })
    }
}

impl Permit {
    /// What it takes of the owner's limit.
    pub fn amount(&self) -> usize {
        self.own.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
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
}
