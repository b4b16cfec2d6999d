//! What a write costs in messages, syncs and log entries. These counts don't depend on the machine.

use std::time::Duration;

use futures_util::FutureExt;
use kontiki_storage::Outcome;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::failover::{check, play, put};
use super::{Cluster, Plan, calm};
use crate::model::config::Limits;

const WRITES: u64 = 200;

impl Cluster {
    /// The number of log syncs of all replicas so far.
    fn syncs(&self) -> u64 {
        let registries = self.nodes.iter().filter_map(|node| node.replica()).map(|replica| {
            let registry = prometheus::Registry::new();
            replica.register_metrics(&registry).expect("new metrics");
            registry
        });
        let families = registries.flat_map(|registry| registry.gather());
        let syncs = families.filter(|family| family.name() == "kontiki_raft_append_entries");
        syncs.map(|family| family.get_metric()[0].get_histogram().get_sample_count()).sum()
    }

    /// Checks the messages and syncs of all replicas for each write of a single client. They are rounded down, because
    /// heartbeats and background tasks add a fraction.
    fn expect_costs(&mut self, at: usize, expected: (u64, u64)) -> Result<(), String> {
        let messages_before = self.network.delivered();
        let syncs_before = self.syncs();
        let (replica, runtime) = self.running.lock()[at].clone().expect("a running replica");
        let writer = runtime.spawn(async move {
            for _ in 0..WRITES {
                replica.propose(put(), Instant::now() + Duration::from_secs(60)).await.expect("no write fails");
            }
        });
        self.settle(&[writer])?;
        let messages = self.network.delivered() - messages_before;
        let syncs = self.syncs() - syncs_before;
        let summary = format!("{WRITES} writes take {messages} messages and {syncs} syncs");
        println!("{summary}");
        if (messages / WRITES, syncs / WRITES) == expected { Ok(()) } else { Err(summary) }
    }
}

#[test]
fn write_to_a_single_replica_takes_one_sync() {
    check(play(|| Plan { replicas: 1, ..calm() }, None, |cluster| cluster.expect_costs(0, (0, 1))));
}

/// An append and its answer for each follower.
#[test]
fn write_to_the_leader_takes_four_messages() {
    check(play(calm, None, |cluster| cluster.expect_costs(cluster.leader(), (4, 3))));
}

/// Also the proposal, and at most a commit index for each follower, with their answers.
#[test]
fn write_to_a_follower_takes_ten_messages() {
    check(play(calm, None, |cluster| cluster.expect_costs((cluster.leader() + 1) % 3, (10, 3))));
}

fn write(cluster: &Cluster, at: usize, delay: Duration) -> JoinHandle<Outcome> {
    let (replica, runtime) = cluster.running.lock()[at].clone().expect("a running replica");
    runtime.spawn(async move {
        let deadline = Instant::now() + Duration::from_secs(60);
        replica.propose_deferred(put(), None, delay, deadline, None).await.expect("no write fails")
    })
}

/// The leader's revision and the index of its last log entry.
fn position(cluster: &Cluster) -> (u64, u64) {
    let status = cluster.nodes[cluster.leader()].replica().expect("a running replica").status();
    (status.revision, status.last_log_index)
}

#[test]
fn busy_replica_keeps_deferring() {
    const DEFERRED: u64 = 8;
    let plan = || Plan { limits: Limits { batch: 64, ..calm().limits }, ..calm() };
    check(play(plan, None, |cluster| {
        let leader = cluster.leader();
        let (revision, index) = position(cluster);
        write(cluster, leader, Duration::ZERO);
        for _ in 0..DEFERRED {
            write(cluster, leader, Duration::from_secs(5));
        }
        cluster.run_for(1_000)?;
        assert_eq!(position(cluster), (revision + 1, index + 1), "only the urgent write is in the log");
        write(cluster, leader, Duration::ZERO);
        cluster.run_for(100)?;
        assert_eq!(position(cluster), (revision + DEFERRED + 2, index + 2));
        Ok(())
    }));
}

#[test]
fn deferred_writes_of_all_replicas_share_the_entry_of_the_next_write() {
    let plan = || Plan { limits: Limits { batch: 4, ..calm().limits }, ..calm() };
    check(play(plan, None, |cluster| {
        let leader = cluster.leader();
        let (revision, index) = position(cluster);
        let mut writes: Vec<_> = (0..3).map(|at| write(cluster, at, Duration::from_secs(5))).collect();
        cluster.run_for(1_000)?;
        assert_eq!(position(cluster), (revision, index), "all are held");
        writes.push(write(cluster, (leader + 1) % 3, Duration::ZERO));
        cluster.run_for(100)?;
        assert_eq!(position(cluster), (revision + 4, index + 1));
        let outcome = |write: JoinHandle<_>| write.now_or_never().expect("an answer").expect("no panic");
        let outcomes: Vec<_> = writes.into_iter().map(outcome).collect();
        assert!((1..=3).all(|n| outcomes.contains(&Outcome::Committed { revision: revision + n })), "{outcomes:?}");
        assert_eq!(outcomes[3], Outcome::Committed { revision: revision + 4 });
        Ok(())
    }));
}
