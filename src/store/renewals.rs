//! Decides which writes may wait to share a sync: updates of leases. Their holders have seconds to spare, and in a cluster at
//! rest nothing else writes.

use std::time::Duration;

use kontiki_storage::{Condition, Key, Transaction, Write};
use parking_lot::Mutex;
use tokio::time::Instant;

const LEASES: &str = "leases.coordination.k8s.io";
const DELAY: Duration = Duration::from_millis(90);
/// A lease that is written again within this time is not renewed on a schedule: the write is a retry, or part of a loop.
const REPEATED_WITHIN: Duration = Duration::from_millis(250);

/// The key of the lease, if the transaction updates one and writes nothing else.
pub(super) fn renewed_lease(transaction: &Transaction) -> Option<&Key> {
    let [Write::Put { key, .. }] = &transaction.writes[..] else { return None };
    let exists = || transaction.conditions.iter().any(|it| matches!(it, Condition::At(at, _) if at == key));
    (key.table() == LEASES && exists()).then_some(key)
}

/// The last renewal through this replica, and the time of its outcome.
#[derive(Default)]
pub(super) struct Renewals(Mutex<Option<(Key, Instant)>>);

impl Renewals {
    pub(super) fn delay(&self, lease: &Key) -> Duration {
        match &*self.0.lock() {
            Some((last, at)) if last == lease && at.elapsed() < REPEATED_WITHIN => Duration::ZERO,
            _ => DELAY,
        }
    }

    pub(super) fn finish(&self, lease: Key) {
        *self.0.lock() = Some((lease, Instant::now()));
    }
}
