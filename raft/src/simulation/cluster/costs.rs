//! What a write costs in messages and syncs. These counts don't depend on the machine.

use std::time::Duration;

use tokio::time::Instant;

use super::failover::{check, play, put};
use super::{Cluster, Plan, calm};

const WRITES: u64 = 200;

impl Cluster {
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
        let before = (self.network.delivered(), self.syncs());
        let (replica, runtime) = self.doors.lock()[at].clone().expect("a running replica");
        let writer = runtime.spawn(async move {
            for _ in 0..WRITES {
                replica.propose(put(), Instant::now() + Duration::from_secs(60)).await.expect("no write fails");
            }
        });
        self.settle(&[writer])?;
        let (messages, syncs) = (self.network.delivered() - before.0, self.syncs() - before.1);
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
