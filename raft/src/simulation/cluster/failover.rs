//! Failover scenarios, also with slow links and disks, and the helpers that other scenarios share. Simulated time is
//! exact, so a scenario can limit the *gap* between a client's successful requests. Times are in milliseconds, and `at`
//! is a node's index.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kontiki_storage::{Transaction, Write};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::plan::Field;
use super::{Cluster, Fault, Plan, calm};
use crate::model::config::Reads;
use crate::simulation::{Bug, print_logs};

/// Each scenario runs with this many seeds.
const SEEDS: u64 = 3;
/// The time in which replicas measure their links, in milliseconds.
const WARM_UP_MILLIS: u64 = 6_000;

/// The times at which the requests of one client have succeeded.
#[derive(Clone, Default)]
pub(super) struct Successes(pub(super) Arc<Mutex<Vec<u64>>>);

#[derive(Clone, Copy)]
pub(super) enum Request {
    Write,
    Read,
}

/// Runs the scenario on a warmed-up cluster, once for each seed.
pub(super) fn play(
    plan: impl Fn() -> Plan,
    bug: Option<Bug>,
    scenario: impl Fn(&mut Cluster) -> Result<(), String>,
) -> Result<(), String> {
    print_logs();
    (0..SEEDS).try_for_each(|seed| {
        let mut cluster = Cluster::with(plan(), StdRng::seed_from_u64(seed), bug);
        let result = cluster.add_witness().and_then(|()| cluster.settle(&[]));
        let result = result.and_then(|()| cluster.run_for(WARM_UP_MILLIS)).and_then(|()| scenario(&mut cluster));
        let result = result.map_err(|error| format!("seed {seed}: {error}\n{}", cluster.describe()));
        cluster.nodes.iter_mut().for_each(|node| node.end());
        result
    })
}

pub(super) fn put() -> Transaction {
    let write =
        Write::Put { key: "load/0".into(), value: Bytes::from_static(b"x"), revision_at: None, expires_at: None };
    Transaction { conditions: vec![], writes: vec![write] }
}

fn under(field: Field) -> impl Fn() -> Plan {
    move || Plan { field, ..calm() }
}

impl Cluster {
    pub(super) fn run_for(&mut self, millis: u64) -> Result<(), String> {
        (0..millis).try_for_each(|_| self.step())
    }

    /// The elections that a member has started after a pre-vote.
    pub(super) fn elections(&self, at: usize) -> Result<f64, String> {
        self.counter(at, "kontiki_raft_elections_total")
    }

    pub(super) fn counter(&self, at: usize, name: &str) -> Result<f64, String> {
        let replica = self.nodes[at].replica().ok_or("it doesn't run")?;
        let registry = prometheus::Registry::new();
        replica.register_metrics(&registry).map_err(|error| error.to_string())?;
        let family = registry.gather().into_iter().find(|family| family.name() == name);
        Ok(family.ok_or("there is no such metric")?.get_metric()[0].get_counter().get_value())
    }

    pub(super) fn term(&self) -> u64 {
        self.nodes.iter().filter_map(|node| node.replica()).map(|replica| replica.status().term).max().unwrap_or(0)
    }

    /// Starts a client inside a replica, which sends one request after the other.
    pub(super) fn repeat(&self, at: usize, request: Request) -> Successes {
        let successes = Successes::default();
        let network = self.network.clone();
        let (replica, runtime) = self.running.lock()[at].clone().expect("a running replica");
        let times = successes.0.clone();
        runtime.spawn(async move {
            loop {
                let deadline = Instant::now() + Duration::from_secs(60);
                match request {
                    Request::Write => drop(replica.propose(put(), deadline).await.expect("no write fails")),
                    Request::Read => drop(replica.read_barrier(deadline).await.expect("no read fails")),
                }
                times.lock().push(network.now());
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        successes
    }

    /// Fails if the client goes longer than `limit` without a success while `millis` pass.
    pub(super) fn expect_gaps(&mut self, client: &Successes, millis: u64, limit: u64) -> Result<(), String> {
        let began = self.network.now();
        self.run_for(millis)?;
        let mut times = client.0.lock().clone();
        times.retain(|at| *at > began);
        let times = [&[began], &times[..], &[self.network.now()]].concat();
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
        println!("longest gap: {longest} ms of {limit}");
        if longest > limit { Err(format!("a gap of {longest} ms exceeds {limit} ms")) } else { Ok(()) }
    }

    pub(super) fn expect_no_election(
        &mut self,
        scenario: impl FnOnce(&mut Cluster) -> Result<(), String>,
    ) -> Result<(), String> {
        let before = (self.term(), self.leader());
        scenario(self)?;
        let after = (self.term(), self.leader());
        if before == after { Ok(()) } else { Err(format!("term and leader went from {before:?} to {after:?}")) }
    }

    /// Fails the leader while a follower writes.
    fn fail_over(&mut self, limit: u64, fault: impl FnOnce(&mut Cluster, usize)) -> Result<(), String> {
        let leader = self.leader();
        let writer = self.repeat((leader + 1) % 3, Request::Write);
        self.run_for(limit)?;
        fault(self, leader);
        self.expect_gaps(&writer, 2 * limit + 200, limit)
    }

    /// Cuts the link between two nodes in both directions.
    pub(super) fn partition(&mut self, one: usize, other: usize) {
        self.set(Fault::Cut(one, other), true);
        self.set(Fault::Cut(other, one), true);
    }
}

pub(super) fn kill(cluster: &mut Cluster, at: usize) {
    cluster.crash(at, u64::MAX);
}

/// Freezes a process for good. Unlike [`kill`], this leaves its connections open.
pub(super) fn silence(cluster: &mut Cluster, at: usize) {
    cluster.pause(at, u64::MAX);
}

pub(super) fn check(result: Result<(), String>) {
    result.unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn killed_leader_is_noticed_without_a_timeout() {
    check(play(calm, None, |cluster| cluster.fail_over(60, kill)));
}

#[test]
fn silent_leader_is_replaced_after_its_timeout() {
    check(play(calm, None, |cluster| cluster.fail_over(310, silence)));
}

#[test]
fn stopping_leader_hands_over() {
    check(play(calm, None, |cluster| cluster.fail_over(50, Cluster::stop)));
}

#[test]
fn killed_leader_with_a_lease_is_waited_for() {
    let plan = || Plan { reads: Reads::Lease, ..calm() };
    check(play(plan, None, |cluster| cluster.fail_over(420, kill)));
    assert!(play(plan, None, |cluster| cluster.fail_over(340, kill)).is_err_and(|error| error.contains("a gap of")));
}

#[test]
fn slow_links_serve_writes_and_reads_without_elections() {
    for (round_trip, reads) in [(150, Reads::Quorum), (600, Reads::Lease), (1200, Reads::Quorum)] {
        let plan = || Plan { field: Field { round_trip, ..Field::NONE }, reads, ..calm() };
        check(play(plan, None, |cluster| {
            cluster.expect_no_election(|cluster| {
                let leader = cluster.leader();
                let writer = cluster.repeat((leader + 1) % 3, Request::Write);
                cluster.expect_gaps(&writer, 10 * round_trip, 3 * round_trip)?;
                let reader = cluster.repeat(leader, Request::Read);
                cluster.expect_gaps(&reader, 10 * round_trip, 3 * round_trip)
            })
        }));
    }
}

/// A replica that misses its own proofs of the quorum refuses all requests, although they would succeed.
#[test]
fn five_idle_replicas_on_slow_links_keep_their_quorum() {
    for round_trip in [300, 600, 1200] {
        let plan = || Plan { replicas: 5, field: Field { round_trip, ..Field::NONE }, ..calm() };
        check(play(plan, None, |cluster| {
            cluster.run_for(10 * round_trip)?;
            for _ in 0..20 {
                cluster.run_for(round_trip)?;
                for replica in cluster.nodes.iter().filter_map(|node| node.replica()) {
                    if !replica.has_quorum() || !replica.problems().is_empty() {
                        let problems = replica.problems();
                        return Err(format!("{round_trip} ms: {} has no quorum, or {problems:?}", replica.name()));
                    }
                }
            }
            let reader = cluster.repeat((cluster.leader() + 1) % 5, Request::Read);
            cluster.expect_gaps(&reader, 12 * round_trip, 6 * round_trip)
        }));
    }
}

#[test]
fn failover_over_slow_links_takes_ten_round_trips() {
    for round_trip in [150, 600] {
        for fault in [kill, silence, Cluster::stop] {
            check(play(under(Field { round_trip, ..Field::NONE }), None, |cluster| {
                cluster.fail_over(10 * round_trip, fault)
            }));
        }
    }
}

/// The new leader needs three steps to find the end of the follower's log.
#[test]
fn long_log_delays_a_failover_by_one_round_trip_for_each_step() {
    check(play(calm, None, |cluster| {
        let stop = cluster.load(12, 10);
        cluster.wait_for_entries(cluster.leader(), 2_000)?;
        stop.store(true, Ordering::Relaxed);
        cluster.network.set_field(Field { round_trip: 600, ..Field::NONE });
        cluster.run_for(WARM_UP_MILLIS)?;
        cluster.fail_over((10 + 3) * 600, kill)
    }));
}

#[test]
fn link_that_becomes_slow_keeps_its_leader() {
    check(play(calm, None, |cluster| {
        cluster.expect_no_election(|cluster| {
            let writer = cluster.repeat((cluster.leader() + 1) % 3, Request::Write);
            cluster.network.set_field(Field { round_trip: 600, ..Field::NONE });
            cluster.expect_gaps(&writer, 6_000, 1_800)
        })
    }));
}

#[test]
fn election_ends_within_ten_slow_syncs() {
    for sync in [250, 1_000] {
        check(play(under(Field { sync, ..Field::NONE }), None, |cluster| cluster.fail_over(10 * sync, kill)));
    }
}

#[test]
fn election_ends_if_disks_become_slow_at_the_same_moment() {
    for sync in [250, 700] {
        check(play(calm, None, |cluster| {
            cluster.fail_over(10 * sync, |cluster, leader| {
                cluster.nodes.iter().for_each(|node| node.host.disk.sync_millis.store(sync, Ordering::Relaxed));
                kill(cluster, leader);
            })
        }));
    }
}

#[test]
fn stall_of_all_disks_causes_no_election() {
    check(play(calm, None, |cluster| {
        cluster.expect_no_election(|cluster| {
            let writer = cluster.repeat((cluster.leader() + 1) % 3, Request::Write);
            cluster.nodes.iter().for_each(|node| node.host.disk.stall.store(5_000, Ordering::Relaxed));
            cluster.expect_gaps(&writer, 7_000, 5_100)
        })
    }));
}

#[test]
fn writes_go_on_while_one_disk_stalls() {
    for (after_leader, limit) in [(0, 2_000), (2, 50)] {
        check(play(calm, None, |cluster| {
            let leader = cluster.leader();
            let writer = cluster.repeat((leader + 1) % 3, Request::Write);
            cluster.nodes[(leader + after_leader) % 3].host.disk.stall.store(5_000, Ordering::Relaxed);
            cluster.expect_gaps(&writer, 7_000, limit)
        }));
    }
}

#[test]
fn stall_of_all_processes_causes_no_election() {
    check(play(calm, None, |cluster| {
        cluster.expect_no_election(|cluster| {
            for millis in [150, 240, 300, 1_000, 3_000, 20_000] {
                // The leader continues last.
                let until = cluster.network.now() + millis;
                let leader = cluster.leader();
                (0..3).for_each(|at| cluster.pause(at, until + if at == leader { 20 } else { 0 }));
                cluster.run_for(millis + 1_000)?;
            }
            Ok(())
        })
    }));
}

/// As when the host of both virtual machines takes a snapshot.
#[test]
fn brief_stall_of_both_followers_causes_no_election() {
    check(play(calm, None, |cluster| {
        let leader = cluster.leader();
        cluster.repeat(leader, Request::Write);
        cluster.run_for(200)?;
        cluster.expect_no_election(|cluster| {
            let until = cluster.network.now() + 950;
            (1..3).for_each(|after| cluster.pause((leader + after) % 3, until));
            cluster.run_for(2_000)
        })
    }));
}

#[test]
fn follower_with_a_broken_link_disturbs_nobody() {
    let scenario = |cluster: &mut Cluster| {
        cluster.expect_no_election(|cluster| {
            let leader = cluster.leader();
            cluster.partition(leader, (leader + 1) % 3);
            cluster.run_for(5_000)
        })
    };
    check(play(calm, None, scenario));
    assert!(play(calm, Some(Bug::CampaignsAlone), scenario).is_err());
}

/// The leader reaches one of three connected voters, and the fifth is down.
#[test]
fn connected_majority_elects_although_the_old_leader_reaches_one_of_it() {
    let scenario = |cluster: &mut Cluster| {
        let leader = cluster.leader();
        let [_, x, y, z] = [1, 2, 3, 4].map(|after| (leader + after) % 5);
        let writer = cluster.repeat(x, Request::Write);
        kill(cluster, z);
        cluster.partition(leader, x);
        cluster.partition(leader, y);
        cluster.expect_gaps(&writer, 6_000, 3_000)
    };
    for reads in [Reads::Quorum, Reads::Lease] {
        check(play(|| Plan { replicas: 5, reads, ..calm() }, None, scenario));
    }
    assert!(play(|| Plan { replicas: 5, ..calm() }, Some(Bug::LeadsWithoutQuorum), scenario).is_err());
}

#[test]
fn leader_that_has_stepped_down_does_not_depose_its_successor() {
    check(play(calm, None, |cluster| {
        let old = cluster.leader();
        (1..3).for_each(|after| cluster.partition(old, (old + after) % 3));
        cluster.run_for(3_000)?;
        if cluster.leader() == old {
            return Err("the isolated replica still leads".into());
        }
        cluster.expect_no_election(|cluster| {
            (0..3).for_each(|other| cluster.network.cut(old, other, false));
            (0..3).for_each(|other| cluster.network.cut(other, old, false));
            cluster.settle(&[])
        })
    }));
}

/// The first late answer commits an entry, and the leader sends the commit index. The second one answers the same entry,
/// and not this newer append.
#[test]
fn late_answers_confirm_no_read_of_a_deposed_leader() {
    let scenario = |cluster: &mut Cluster| {
        let old = cluster.leader();
        let followers = [1, 2].map(|after| (old + after) % 3);
        let (replica, runtime) = cluster.running.lock()[old].clone().expect("a running replica");
        let proposer = replica.clone();
        let deadline = || Instant::now() + Duration::from_secs(60);
        cluster.network.hold(old);
        runtime.spawn(async move { proposer.propose(put(), deadline()).await });
        cluster.run_for(30)?;
        followers.iter().for_each(|follower| cluster.network.cut(old, *follower, true));
        cluster.run_for(500)?;
        let writer = cluster.repeat(followers[0], Request::Write);
        cluster.run_for(100)?;
        if writer.0.lock().is_empty() || !replica.is_leader() {
            return Err("there are not two leaders".into());
        }
        let read = runtime.spawn(async move { replica.read_barrier(deadline()).await });
        for follower in followers {
            cluster.run_for(5)?;
            cluster.network.release_streams(follower);
        }
        cluster.run_for(50)?;
        if read.is_finished() { Err("the deposed leader serves a read".into()) } else { Ok(()) }
    };
    for reads in [Reads::Quorum, Reads::Lease] {
        check(play(|| Plan { reads, ..calm() }, None, scenario));
    }
}

#[test]
fn member_that_loses_packets_is_named_and_does_not_lead() {
    let named = |cluster: &Cluster, at: usize| -> Vec<String> {
        let problems = cluster.nodes[at].replica().expect("a running replica").problems().into_iter();
        problems.map(|problem| problem.member).collect()
    };
    check(play(calm, None, |cluster| {
        let lossy = cluster.leader();
        let sound = (lossy + 1) % 3;
        let name = cluster.nodes[lossy].config.name.clone();
        cluster.network.lose_packets(Some(lossy));
        cluster.run_for(50_000)?;
        if cluster.leader() == lossy || !named(cluster, sound).contains(&name) {
            return Err(format!("{name} leads, or is not among {:?}", named(cluster, sound)));
        }
        cluster.expect_no_election(|cluster| {
            cluster.run_for(15_000)?;
            cluster.network.lose_packets(None);
            cluster.run_for(20_000)
        })?;
        if named(cluster, sound).is_empty() { Ok(()) } else { Err("the problem outlasts the loss".into()) }
    }));
}

/// It refuses requests at once until a proof of its own has arrived, also when it already knows the leader again.
#[test]
fn replica_that_has_given_up_serves_again_within_a_few_round_trips() {
    const ROUND_TRIP: u64 = 600;
    check(play(under(Field { round_trip: ROUND_TRIP, sync: 250, ..Field::NONE }), None, |cluster| {
        let at = (cluster.leader() + 1) % 3;
        let replica = cluster.nodes[at].replica().ok_or("it doesn't run")?.clone();
        let others = [1, 2].map(|n| (at + n) % 3);
        others.into_iter().for_each(|other| cluster.partition(at, other));
        cluster.run_for(40_000)?;
        for other in others {
            cluster.set(Fault::Cut(at, other), false);
            cluster.set(Fault::Cut(other, at), false);
        }
        let end = cluster.network.now() + 30_000;
        while replica.leadership().borrow().leader.is_none() && cluster.network.now() < end {
            cluster.step()?;
        }
        if replica.has_quorum() {
            return Err("it has a proof before it knows the leader".into());
        }
        cluster.run_for(10 * ROUND_TRIP)?;
        let reader = cluster.repeat(at, Request::Read);
        cluster.expect_gaps(&reader, 6 * ROUND_TRIP, 3 * ROUND_TRIP)
    }));
}
