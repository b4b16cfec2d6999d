//! The cluster commits while faults stay, if some majority can write to its disks and reach each other.
//!
//! A run picks such a majority, gives the other members faults that never end, and requires commits within a bound.
//! `LIVENESS_SEEDS=100..2000` runs other seeds, and `LIVENESS_SEED=7` repeats one.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kontiki_storage::{Transaction, Write};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, RngExt, SeedableRng};
use tokio::time::Instant;

use super::failover::{Request, Successes, check, kill, play, silence};
use super::{Cluster, Plan, calm};
use crate::model::config::Reads;
use crate::model::operation::{ManageError, Operation, Refusal};
use crate::replica::Replica;
use crate::simulation::network::Filter;
use crate::simulation::{Bug, run_all, run_in_child};

/// How long one fault may interrupt writes, in milliseconds.
const MAX_GAP_MILLIS: u64 = 3_000;
/// How long members may take to report a fault.
const MAX_REPORT_MILLIS: u64 = 5_000;
/// Several faulty members may lead one after the other.
const MAX_GAP_WITH_MANY_FAULTS_MILLIS: u64 = 7_000;
/// Longer than any run.
const FOREVER_MILLIS: u64 = 1 << 32;
/// More than a packet.
const VALUE_BYTES: usize = 3_000;

/// A permanent fault of one member. A link fault affects its links to the peers that are passed to `Cluster::inject_fault`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastingFault {
    Killed,
    Silent,
    SendsNothing,
    ReceivesNothing,
    SendsNothingLarge,
    ReceivesNothingLarge,
    /// A firewall drops new connections to it, and those that exist are closed.
    CannotBeCalled,
    CannotCall,
    /// Its connections fall silent, and new ones work.
    LosesConnections,
    DiskHangs,
    DiskIsSlow,
    DiskIsFull,
    StateHangs,
    /// It answers, but none of its timers expires.
    ClockStops,
}

use LastingFault::*;

pub(super) const ALL: [LastingFault; 14] = [
    Killed,
    Silent,
    SendsNothing,
    ReceivesNothing,
    SendsNothingLarge,
    ReceivesNothingLarge,
    CannotBeCalled,
    CannotCall,
    LosesConnections,
    DiskHangs,
    DiskIsSlow,
    DiskIsFull,
    StateHangs,
    ClockStops,
];

impl Cluster {
    pub(super) fn others_than(&self, at: usize) -> Vec<usize> {
        self.members().filter(|other| *other != at).collect()
    }

    pub(super) fn inject_fault(&mut self, at: usize, fault: LastingFault, peers: &[usize]) {
        let network = self.network.clone();
        let disk = self.nodes[at].host.disk.clone();
        let each = |apply: &dyn Fn(usize)| peers.iter().copied().for_each(apply);
        let refuse = |from, to| {
            network.filter(from, to, Filter::NewConnections);
            // Rejecting for an instant closes the existing connections.
            network.reject(from, to, true);
            network.reject(from, to, false);
        };
        match fault {
            Killed => kill(self, at),
            Silent => silence(self, at),
            SendsNothing => each(&|peer| network.cut(at, peer, true)),
            ReceivesNothing => each(&|peer| network.cut(peer, at, true)),
            SendsNothingLarge => each(&|peer| network.filter(at, peer, Filter::LargeMessages)),
            ReceivesNothingLarge => each(&|peer| network.filter(peer, at, Filter::LargeMessages)),
            CannotBeCalled => each(&|peer| refuse(peer, at)),
            CannotCall => each(&|peer| refuse(at, peer)),
            LosesConnections => each(&|peer| {
                network.filter(at, peer, Filter::OldConnections);
                network.filter(peer, at, Filter::OldConnections);
            }),
            DiskHangs => disk.sync_millis.store(FOREVER_MILLIS, Ordering::Relaxed),
            DiskIsSlow => disk.sync_millis.store(3_000, Ordering::Relaxed),
            DiskIsFull => disk.is_full.store(true, Ordering::Relaxed),
            StateHangs => disk.state_hangs.store(true, Ordering::Relaxed),
            ClockStops => self.nodes[at].rate = 0,
        }
    }

    fn inject_leader_fault(&mut self, fault: LastingFault) {
        let leader = self.leader();
        self.inject_fault(leader, fault, &self.others_than(leader));
    }

    /// Starts a client in each of these replicas, whose writes need several packets. It repeats those that fail.
    pub(super) fn write_through(&mut self, replicas: &[usize]) -> Successes {
        let successes = Successes::default();
        for at in replicas {
            let (replica, runtime) = self.running.lock()[*at].clone().expect("a running replica");
            let times = successes.0.clone();
            let network = self.network.clone();
            let mut value = vec![0; VALUE_BYTES];
            let mut rng = StdRng::seed_from_u64(self.rng.random());
            runtime.spawn(async move {
                loop {
                    // Random, so that neither compression nor a delta makes it small.
                    rng.fill_bytes(&mut value);
                    let key = "load/0".into();
                    let value = Bytes::from(value.clone());
                    let write = Write::Put { key, value, revision_at: None, expires_at: None };
                    let transaction = Transaction { conditions: vec![], writes: vec![write] };
                    if replica.propose(transaction, Instant::now() + Duration::from_secs(60)).await.is_ok() {
                        times.lock().push(network.now());
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            });
        }
        successes
    }

    /// Reads from a replica with its own clock.
    pub(super) fn ask<T>(&self, at: usize, question: impl FnOnce(&Replica) -> T) -> T {
        let (replica, runtime) = self.running.lock()[at].clone().expect("a running replica");
        let _clock = runtime.enter();
        self.nodes[at].host.run(|| question(&replica))
    }

    /// The members that a replica calls unhealthy, with the causes.
    pub(super) fn problems(&self, at: usize) -> Vec<(String, &'static str)> {
        let mut all: Vec<_> =
            self.ask(at, Replica::problems).into_iter().map(|problem| (problem.member, problem.cause)).collect();
        all.sort();
        all.dedup();
        all
    }

    /// Gives the leader this fault, and requires that writes resume in time.
    pub(super) fn survive(&mut self, fault: LastingFault) -> Result<(), String> {
        let followers: Vec<_> = self.replicas().into_iter().filter(|at| *at != self.leader()).collect();
        let writer = self.write_through(&followers);
        // Each seed meets the probes in another phase.
        let phase = self.rng.random_range(0..2_000);
        self.run_for(200 + phase)?;
        self.inject_leader_fault(fault);
        self.expect_gaps(&writer, 4 * MAX_GAP_MILLIS, MAX_GAP_MILLIS).map_err(|error| format!("{fault:?}: {error}"))
    }

    fn survive_random_faults(&mut self) -> Result<(), String> {
        // Mostly without the leader, whose faults matter most.
        let mut members: Vec<_> = self.members().collect();
        members.shuffle(&mut self.rng);
        if self.rng.random_bool(0.8) {
            members.sort_by_key(|at| *at == self.leader());
        }
        let (sound, faulty) = members.split_at(members.len() / 2 + 1);
        // A leader that works with the witness alone commits, and may be cut off from the sound replica.
        let writers = if self.plan.has_witness { self.replicas() } else { sound.to_vec() };
        let writer = self.write_through(&writers);
        let mut faults = Vec::new();
        for _ in 0..self.rng.random_range(1..=2 * faulty.len() + 1) {
            let at = *faulty.choose(&mut self.rng).expect("a member");
            let fault = *ALL.choose(&mut self.rng).expect("a fault");
            // A process whose timers don't run can't notice that it has another fault.
            if faults.iter().any(|(other, before, _)| *other == at && [*before, fault].contains(&ClockStops)) {
                continue;
            }
            let mut peers = self.others_than(at);
            peers.retain(|_| self.rng.random_bool(0.7));
            let pause = self.rng.random_range(0..1_500);
            self.run_for(pause)?;
            self.inject_fault(at, fault, &peers);
            faults.push((at, fault, peers));
        }
        let limit = MAX_GAP_WITH_MANY_FAULTS_MILLIS;
        let context = |error| format!("{error}; sound: {sound:?}; faults: {faults:?}");
        self.expect_gaps(&writer, limit + 1_000, limit).map_err(context)?;
        self.expect_gaps(&writer, limit, MAX_GAP_MILLIS).map_err(|error| context(format!("later, {error}")))
    }
}

/// Asserts that the scenario passes, and that with the bug it fails with an error that contains `symptom`.
fn detects(bug: Bug, scenario: impl Fn(&mut Cluster) -> Result<(), String>, symptom: &str) {
    check(play(calm, None, &scenario));
    let planted = play(calm, Some(bug), scenario);
    assert!(planted.as_ref().is_err_and(|error| error.contains(symptom)), "{bug:?}: {planted:?}");
}

fn play_seed(seed: u64) -> Result<(), String> {
    let reads = if seed.is_multiple_of(5) { Reads::Lease } else { Reads::Quorum };
    let plan = Plan { replicas: if seed % 3 == 1 { 5 } else { 3 }, has_witness: seed % 3 == 2, reads, ..calm() };
    let mut cluster = Cluster::with(plan, StdRng::seed_from_u64(seed), None);
    let result = cluster.add_witness().and_then(|()| cluster.settle(&[])).and_then(|()| cluster.run_for(1_500));
    let result = result.and_then(|()| cluster.survive_random_faults());
    let result = result.map_err(|error| format!("{error}\n{}", cluster.describe()));
    cluster.nodes.iter_mut().for_each(|node| node.end());
    result
}

#[test]
fn sound_majority_commits_whatever_the_others_do() {
    const TEST: &str = "simulation::cluster::liveness::sound_majority_commits_whatever_the_others_do";
    const PASSED: &str = "the majority has committed";
    if let Ok(seed) = std::env::var("LIVENESS_SEED") {
        check(play_seed(seed.parse().expect("LIVENESS_SEED=7")));
        return println!("{PASSED}");
    }

    let seeds = std::env::var("LIVENESS_SEEDS").unwrap_or_else(|_| "0..40".into());
    let (start, end) = seeds.split_once("..").expect("LIVENESS_SEEDS=100..2000");
    let failures = Mutex::new(Vec::new());
    run_all(start.parse().unwrap()..end.parse().unwrap(), |seed| {
        match run_in_child(TEST, [("LIVENESS_SEED", seed.to_string())]) {
            Ok(output) => assert!(output.contains(PASSED), "the child process has run no seed: {output}"),
            Err(error) => failures.lock().push(format!("LIVENESS_SEED={seed}: {error}")),
        }
        true
    });
    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn writes_resume_after_any_fault_of_the_leader() {
    let failures = ALL.into_iter().filter_map(|fault| play(calm, None, |cluster| cluster.survive(fault)).err());
    let failures: Vec<_> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn witness_and_replica_replace_a_leader_that_answers_and_does_not_work() {
    for fault in [SendsNothingLarge, CannotBeCalled, StateHangs] {
        check(play(|| Plan { has_witness: true, ..calm() }, None, |cluster| cluster.survive(fault)));
    }
}

#[test]
fn answers_are_no_work() {
    detects(Bug::TakesAnswersForWork, |cluster| cluster.survive(SendsNothingLarge), "a gap of");
}

/// Its log is the longest, because of the entries that it couldn't send.
#[test]
fn leader_that_has_given_way_does_not_win_again() {
    let scenario = |cluster: &mut Cluster| {
        let leader = cluster.leader();
        cluster.write_through(&[leader]);
        cluster.inject_leader_fault(SendsNothingLarge);
        cluster.until("the leader gives way", |cluster| !cluster.ask(leader, Replica::is_leader))?;
        // The followers are late, so that it would be first.
        let until = cluster.network.now() + 500;
        cluster.others_than(leader).into_iter().for_each(|at| cluster.pause(at, until));
        // It would give way again within this time.
        for _ in 0..1_500 {
            cluster.run_for(1)?;
            if cluster.ask(leader, Replica::is_leader) {
                return Err("it leads again".into());
            }
        }
        if cluster.leader() == leader { Err("it leads again".into()) } else { Ok(()) }
    };
    detects(Bug::NeverStandsBack, scenario, "it leads again");
}

/// As when a router forgets its connections.
#[test]
fn connections_that_die_silently_are_replaced() {
    let scenario = |cluster: &mut Cluster| {
        let writer = cluster.write_through(&[(cluster.leader() + 1) % 3]);
        (0..3).for_each(|at| cluster.inject_fault(at, LosesConnections, &cluster.others_than(at)));
        cluster.expect_gaps(&writer, 3 * MAX_GAP_MILLIS, MAX_GAP_MILLIS)
    };
    detects(Bug::KeepsDeadConnections, scenario, "a gap of");
}

#[test]
fn leader_stays_if_no_other_could_do_better() {
    let scenario = |fault| {
        move |cluster: &mut Cluster| {
            cluster.expect_no_election(|cluster| {
                cluster.write_through(&[0, 1, 2]);
                (0..3).for_each(|at| cluster.inject_fault(at, fault, &[]));
                cluster.run_for(15_000)
            })
        }
    };
    check(play(calm, None, scenario(DiskHangs)));
    check(play(calm, None, scenario(DiskIsSlow)));
    detects(Bug::GivesWayToNobody, scenario(DiskIsFull), "term and leader went");
}

#[test]
fn stall_of_all_idle_disks_causes_no_election() {
    check(play(calm, None, |cluster| {
        cluster.expect_no_election(|cluster| {
            (0..3).for_each(|at| cluster.inject_fault(at, DiskHangs, &[]));
            cluster.run_for(15_000)
        })
    }));
}

#[test]
fn stalls_that_grow_do_not_keep_a_leader() {
    let scenario = |cluster: &mut Cluster| {
        let leader = cluster.leader();
        let writer = cluster.repeat((leader + 1) % 3, Request::Write);
        let mut stall = 100;
        while cluster.leader() == leader {
            cluster.pause(leader, cluster.network.now() + stall);
            cluster.expect_gaps(&writer, stall + 200, 1_000)?;
            stall += stall / 4;
        }
        Ok(())
    };
    detects(Bug::GetsUsedToStalls, scenario, "a gap of");
}

#[test]
fn slow_follower_neither_deposes_a_leader_nor_lengthens_timeouts() {
    let scenario = |cluster: &mut Cluster| {
        let id = |at: &usize| cluster.ask(*at, Replica::id);
        // Among candidates of one term, the highest id wins.
        let slow = cluster.others_than(cluster.leader()).into_iter().max_by_key(id).expect("a follower");
        // It may have lost the first election.
        let sound = cluster.others_than(slow);
        let elections = cluster.elections(slow)?;
        cluster.inject_fault(slow, DiskIsSlow, &[]);
        cluster.run_for(10_000)?;
        let slack = cluster.ask(sound[0], Replica::slack);
        if slack > Duration::from_millis(100) {
            return Err(format!("timeouts grow by {slack:?}"));
        }
        // Without writes, its log is as new as the others.
        cluster.pause(cluster.leader(), cluster.network.now() + 700);
        cluster.run_for(700)?;
        let writer = cluster.write_through(&sound);
        cluster.expect_gaps(&writer, 5_000, 800)?;
        if cluster.elections(slow)? > elections { Err("the slow replica has campaigned".into()) } else { Ok(()) }
    };
    assert!(play(calm, Some(Bug::NeverStandsBack), scenario).is_err());
    detects(Bug::WaitsForTheSlowest, scenario, "timeouts grow");
}

/// No client writes, so only the probes and the syncs of an idle log can find these.
#[test]
fn members_name_the_faulty_one_and_the_cause() {
    let scenario = |fault, cause, after_leader| {
        move |cluster: &mut Cluster| {
            let at = (cluster.leader() + after_leader) % 3;
            let others = cluster.others_than(at);
            if let Some(problem) = (0..3).flat_map(|at| cluster.problems(at)).next() {
                return Err(format!("{problem:?} without a fault"));
            }
            cluster.inject_fault(at, fault, &others);
            cluster.run_for(MAX_REPORT_MILLIS)?;
            let expected = vec![(cluster.nodes[at].config.name.clone(), cause)];
            match others.iter().map(|other| cluster.problems(*other)).find(|found| *found != expected) {
                Some(found) => Err(format!("{fault:?} is reported as {found:?}")),
                None if cause != "unreachable" && cluster.ask(at, Replica::obstacle).is_none() => {
                    Err(format!("it is ready with {fault:?}"))
                }
                None => Ok(()),
            }
        }
    };
    for (fault, cause) in [
        (Silent, "unreachable"),
        (CannotBeCalled, "unreachable"),
        (CannotCall, "unreachable"),
        (SendsNothingLarge, "large_messages_lost"),
        (ReceivesNothingLarge, "large_messages_lost"),
        (DiskHangs, "disk_hung"),
        (DiskIsFull, "disk_full"),
    ] {
        (0..2).for_each(|after_leader| check(play(calm, None, scenario(fault, cause, after_leader))));
    }
    detects(Bug::CountsOnlyFinishedSyncs, scenario(DiskHangs, "disk_hung", 0), "is reported as []");
}

#[test]
fn removal_is_refused_if_a_remaining_voter_cannot_write() {
    check(play(calm, None, |cluster| {
        let leader = cluster.leader();
        let [hung, sound] = [1, 2].map(|after| (leader + after) % 3);
        // Too young for a report.
        cluster.inject_fault(hung, DiskHangs, &[]);
        let mut remove = |at: usize| {
            let (replica, runtime) = cluster.running.lock()[leader].clone().expect("a running replica");
            let removal = Operation::Remove { name: cluster.nodes[at].config.name.clone() };
            let task =
                runtime.spawn(async move { replica.manage(removal, Instant::now() + Duration::from_secs(9)).await });
            cluster.until("the removal ends", |_| task.is_finished())?;
            cluster.clients.block_on(task).map_err(|error| error.to_string())
        };
        match (remove(sound)?, remove(hung)?) {
            (Err(ManageError::Refused(Refusal::Quorum { .. })), Ok(())) => Ok(()),
            outcomes => Err(format!("the removals end with {outcomes:?}")),
        }
    }));
}

#[test]
fn lease_expires_while_its_leader_is_suspended() {
    let scenario = |cluster: &mut Cluster| {
        const MILLIS: u64 = 1_000;
        let old = cluster.leader();
        let (replica, runtime) = cluster.running.lock()[old].clone().expect("a running replica");
        cluster.nodes[old].wakes_at = cluster.network.now() + MILLIS;
        cluster.nodes[old].host.suspended.store(MILLIS, Ordering::Relaxed);
        cluster.others_than(old).into_iter().for_each(|other| cluster.partition(old, other));
        let writer = cluster.repeat((old + 1) % 3, Request::Write);
        cluster.expect_gaps(&writer, MILLIS - 10, 600)?;
        let read = runtime.spawn(async move { replica.read_barrier(Instant::now() + Duration::from_secs(60)).await });
        cluster.run_for(200)?;
        if read.is_finished() { Err("the deposed leader serves a read".into()) } else { Ok(()) }
    };
    let plan = || Plan { reads: Reads::Lease, ..calm() };
    check(play(plan, None, scenario));
    let planted = play(plan, Some(Bug::IgnoresSuspension), scenario);
    assert!(planted.as_ref().is_err_and(|error| error.contains("serves a read")), "{planted:?}");
}
