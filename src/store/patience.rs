//! Decides which writes may wait to share a sync. Holders of leases have seconds to spare, and in a cluster at rest nothing
//! else writes. Events are sent in the background.

use std::time::Duration;

use kontiki_storage::{Condition, Key, Transaction, Write};
use parking_lot::Mutex;
use tokio::time::Instant;

const LEASES: &str = "leases.coordination.k8s.io";
const EVENTS: &str = "events";
const DELAY: Duration = Duration::from_millis(90);
/// A lease that is written again within this time is not renewed on a schedule: the write is a retry, or part of a loop.
const REPEATED_WITHIN: Duration = Duration::from_millis(250);
/// An event that follows another within this time may be part of a backlog. Clients send theirs one by one, and drop them if
/// that takes too long.
const BACKLOG_WITHIN: Duration = Duration::from_millis(50);

/// A transaction that writes nothing but this.
pub(super) enum Patient {
    Renewal(Key),
    Event,
}

impl Patient {
    pub(super) fn of(transaction: &Transaction) -> Option<Patient> {
        let [Write::Put { key, .. }] = &transaction.writes[..] else { return None };
        let exists = || transaction.conditions.iter().any(|it| matches!(it, Condition::At(at, _) if at == key));
        match key.table() {
            LEASES if exists() => Some(Patient::Renewal(key.clone())),
            EVENTS => Some(Patient::Event),
            _ => None,
        }
    }
}

/// When the last such writes through this replica had their outcome.
#[derive(Default)]
pub(super) struct Patience {
    renewal: Mutex<Option<(Key, Instant)>>,
    event: Mutex<Option<Instant>>,
}

impl Patience {
    pub(super) fn delay(&self, write: &Patient) -> Duration {
        let is_in_a_row = match write {
            Patient::Renewal(lease) => {
                self.renewal.lock().as_ref().is_some_and(|(last, at)| last == lease && at.elapsed() < REPEATED_WITHIN)
            }
            Patient::Event => self.event.lock().is_some_and(|at| at.elapsed() < BACKLOG_WITHIN),
        };
        if is_in_a_row { Duration::ZERO } else { DELAY }
    }

    pub(super) fn finish(&self, write: Patient) {
        match write {
            Patient::Renewal(lease) => *self.renewal.lock() = Some((lease, Instant::now())),
            Patient::Event => *self.event.lock() = Some(Instant::now()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(key: &str) -> Option<Patient> {
        let put = Write::Put { key: key.into(), value: "{}".into(), revision_at: None, expires_at: None };
        Patient::of(&Transaction { conditions: vec![Condition::Absent(key.into())], writes: vec![put] })
    }

    #[tokio::test(start_paused = true)]
    async fn events_wait_unless_they_follow_each_other() {
        assert!(create("pods/a/b").is_none() && create(&format!("{LEASES}/a/b")).is_none());
        let (patience, event) = (Patience::default(), create("events/a/b").unwrap());
        assert_eq!(patience.delay(&event), DELAY);
        patience.finish(create("events/a/c").unwrap());
        assert_eq!(patience.delay(&event), Duration::ZERO);
        tokio::time::advance(BACKLOG_WITHIN).await;
        assert_eq!(patience.delay(&event), DELAY);
    }
}
