//! Decides which writes may wait to share a sync. Holders of leases have seconds to spare, and in a cluster at rest nothing
//! else writes. Events are sent in the background.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::metrics::gauge;
use kontiki_base::user::NODE_PREFIX;
use kontiki_limits::Owner;
use kontiki_storage::{Condition, Key, Transaction, Write};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::time::Instant;

const LEASES: &str = "leases.coordination.k8s.io";
const NODE_LEASES: &str = "leases.coordination.k8s.io/kube-node-lease/";
const EVENTS: &str = "events";
const DELAY: Duration = Duration::from_millis(90);
/// A kubelet pauses for 10 to 10.4 s after each renewal, and five renewals of the controller manager take about 10.5 s. So with this
/// delay, a kubelet that has met one of them stays in step. Kubernetes' SLO for a write is 1 s.
const HEARTBEAT_DELAY: Duration = Duration::from_millis(600);
/// A lease that is written again within this time is not renewed on a schedule: the write is a retry, or part of a loop.
const REPEATED_WITHIN: Duration = Duration::from_millis(250);
/// A user's events and renewals are in a row if each follows the last within this time.
const ROW_WITHIN: Duration = Duration::from_millis(50);
/// A longer row is a backlog. Clients send theirs one by one, and drop events or let leases expire if that takes too long.
const MAX_WAITS_IN_A_ROW: u32 = 4;
/// The number of users whose rows are counted. With more, syncs follow each other so closely that waiting costs no time.
const MAX_ROWS: usize = 256;

static ROWS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("kontiki_event_senders", "Number of users whose latest events and renewals are counted to notice a backlog.")
});
kontiki_base::catalog_metrics!(ROWS);

/// A transaction that writes nothing but an event, or the renewal of a lease.
pub(super) struct Deferrable {
    owner: Owner,
    /// The number of writes before it in its row. That is known on arrival, because its own wait and sync take longer than a gap.
    before: u32,
    lease: Option<Key>,
    /// A node renews its own lease. Simulators such as KWOK renew many leases in turn, and can't wait as long.
    is_heartbeat: bool,
}

/// When the last such writes through this replica had their outcome.
#[derive(Default)]
pub(super) struct Deferrals {
    renewal: Mutex<Option<(Key, Instant)>>,
    /// By user, because in a large cluster somebody has always just written. The latest is last.
    rows: Mutex<VecDeque<Row>>,
}

struct Row {
    owner: Owner,
    writes: u32,
    last: Instant,
}

impl Row {
    fn is_open(&self) -> bool {
        self.last.elapsed() < ROW_WITHIN
    }
}

impl Deferrals {
    pub(super) fn admit(&self, owner: Owner, user: &str, transaction: &Transaction) -> Option<Deferrable> {
        let [Write::Put { key, .. }] = &transaction.writes[..] else { return None };
        let exists = || transaction.conditions.iter().any(|it| matches!(it, Condition::At(at, _) if at == key));
        let lease = match key.table() {
            LEASES if exists() => Some(key.clone()),
            EVENTS => None,
            _ => return None,
        };
        let node = key.as_str().strip_prefix(NODE_LEASES);
        let before =
            self.rows.lock().iter().find(|row| row.owner == owner && row.is_open()).map_or(0, |row| row.writes);
        Some(Deferrable {
            owner,
            before,
            lease,
            is_heartbeat: node.is_some() && node == user.strip_prefix(NODE_PREFIX),
        })
    }

    /// `slack` is what slow links and disks add to a write.
    pub(super) fn delay(&self, write: &Deferrable, slack: impl FnOnce() -> Duration) -> Duration {
        let repeats =
            |(last, at): &(Key, Instant)| write.lease.as_ref() == Some(last) && at.elapsed() < REPEATED_WITHIN;
        if write.before >= MAX_WAITS_IN_A_ROW || self.renewal.lock().as_ref().is_some_and(repeats) {
            Duration::ZERO
        } else if write.is_heartbeat {
            HEARTBEAT_DELAY.saturating_sub(slack()).max(DELAY)
        } else {
            DELAY
        }
    }

    pub(super) fn finish(&self, Deferrable { owner, before, lease, .. }: Deferrable) {
        if let Some(lease) = lease {
            *self.renewal.lock() = Some((lease, Instant::now()));
        }
        let mut rows = self.rows.lock();
        rows.retain(|row| row.owner != owner);
        while rows.len() >= MAX_ROWS || rows.front().is_some_and(|row| !row.is_open()) {
            rows.pop_front();
        }
        rows.push_back(Row { owner, writes: before.saturating_add(1), last: Instant::now() });
        ROWS.set(rows.len() as i64);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn create(deferrals: &Deferrals, user: u64, key: &str) -> Option<Deferrable> {
        let put = Write::Put { key: key.into(), value: "{}".into(), revision_at: None, expires_at: None };
        deferrals.admit(
            Owner(user),
            "",
            &Transaction { conditions: vec![Condition::Absent(key.into())], writes: vec![put] },
        )
    }

    fn renew(deferrals: &Deferrals, user: &str, lease: &str) -> Deferrable {
        let key = Key::from(format!("{LEASES}/{lease}"));
        let put = Write::Put { key: key.clone(), value: "{}".into(), revision_at: None, expires_at: None };
        let transaction = Transaction { conditions: vec![Condition::At(key, 1)], writes: vec![put] };
        deferrals.admit(Owner(1), user, &transaction).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn user_who_renews_many_leases_in_turn_soon_stops_waiting() {
        let deferrals = Deferrals::default();
        let delays = [1, 2, 3, 4, 5, 6].map(|node| {
            let write = renew(&deferrals, "kwok", &format!("kube-node-lease/{node}"));
            let delay = deferrals.delay(&write, Duration::default);
            deferrals.finish(write);
            delay.as_millis()
        });
        assert_eq!(delays, [90, 90, 90, 90, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn events_wait_unless_their_user_has_a_backlog_however_slow_the_disk() {
        let deferrals = Deferrals::default();
        assert!(
            create(&deferrals, 1, "pods/a/b").is_none() && create(&deferrals, 1, &format!("{LEASES}/a/b")).is_none()
        );
        let event = |user| create(&deferrals, user, "events/a/b").unwrap();
        for _ in 0..2 {
            for _ in 0..MAX_WAITS_IN_A_ROW {
                let own = event(1);
                assert_eq!(deferrals.delay(&own, Duration::default), DELAY);
                advance(10 * ROW_WITHIN).await;
                deferrals.finish(event(2));
                deferrals.finish(own);
            }
            assert_eq!(
                [1, 2, 3].map(|user| deferrals.delay(&event(user), Duration::default)),
                [Duration::ZERO, DELAY, DELAY]
            );
            advance(ROW_WITHIN).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_waits_long_for_its_lease_and_less_on_a_slow_disk() {
        let deferrals = Deferrals::default();
        let renewal = |user, lease| renew(&deferrals, user, lease);
        let millis = |write: &Deferrable, slack| deferrals.delay(write, || Duration::from_millis(slack)).as_millis();
        for (user, lease) in [
            ("kwok", "kube-node-lease/a"),
            ("system:node:b", "kube-node-lease/a"),
            ("system:node:a", "other/a"),
            ("kwok", "other/a"),
        ] {
            assert_eq!(millis(&renewal(user, lease), 0), 90, "{user}, {lease}");
        }
        let own = || renewal("system:node:a", "kube-node-lease/a");
        assert_eq!([0, 500, 5000].map(|slack| millis(&own(), slack)), [600, 100, 90]);
        deferrals.finish(own());
        assert_eq!(millis(&own(), 0), 0, "a retry");
    }

    #[tokio::test(start_paused = true)]
    async fn rows_are_limited() {
        let deferrals = Deferrals::default();
        (0..2 * MAX_ROWS as u64).for_each(|user| deferrals.finish(create(&deferrals, user, "events/a/b").unwrap()));
        assert_eq!(deferrals.rows.lock().len(), MAX_ROWS);
        advance(ROW_WITHIN).await;
        deferrals.finish(create(&deferrals, 0, "events/a/b").unwrap());
        assert_eq!(deferrals.rows.lock().len(), 1);
    }
}
