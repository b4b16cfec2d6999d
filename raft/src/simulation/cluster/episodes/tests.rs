//! Fixed episodes: the targets at the real keepalive interval, and the bugs that episodes must detect.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{EPISODES, Episode, FAILOVER_MILLIS, REPORT_MILLIS, SMALL_BYTES, Trouble, WITNESS};
use crate::model::config::Timing;
use crate::replica::Replica;
use crate::simulation::cluster::failover::{self, Request, check, kill};
use crate::simulation::cluster::liveness::LastingFault;
use crate::simulation::cluster::site::Site;
use crate::simulation::cluster::{Cluster, Fault, Node, Plan, RECOVERY_MILLIS, calm};
use crate::simulation::network::Uplink;
use crate::simulation::{Bug, print_logs};

/// The number of seeds within which an episode must detect its bug.
const MAX_SEEDS_PER_BUG: u64 = 20;

pub(super) fn play(site: Site, seed: u64, bug: Option<Bug>, episode: Episode) -> Result<(), String> {
    print_logs();
    let mut cluster = Cluster::with(Plan { has_witness: true, site, ..calm() }, StdRng::seed_from_u64(seed), bug);
    let result = cluster.add_witness().and_then(|()| cluster.play_episode(&format!("seed {seed}"), episode));
    cluster.nodes.iter_mut().for_each(Node::end);
    result
}

pub(super) fn with_real_periods() -> Site {
    Site { sleep: Some(Timing::default().audit), ..Site::SLEEP }
}

fn lose_follower(cluster: &mut Cluster) -> Result<(), String> {
    let leader = cluster.leader();
    cluster.write_backlog()?;
    kill(cluster, 1 - leader);
    cluster.expect_no_election(|cluster| cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS).map(drop))?;
    cluster.run_for(200)
}

/// The follower dies as soon as the leader reaches the witness again, from a new public address.
fn lose_follower_as_uplink_returns(cluster: &mut Cluster) -> Result<(), String> {
    let leader = cluster.leader();
    cluster.begin_trouble(Trouble::Outage);
    cluster.network.drop_mappings(1.0);
    let outage = cluster.rng.random_range(2_000..8_000);
    cluster.run_for(outage)?;
    cluster.heal();

    let reaches_witness = |cluster: &Cluster| cluster.problems(leader).iter().all(|(_, cause)| *cause != "unreachable");
    cluster.until("the leader reaches the witness", reaches_witness)?;
    kill(cluster, 1 - leader);
    cluster.expect_no_election(|cluster| cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS).map(drop))
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn both_connections_heal_after_an_outage() {
    (0..MAX_SEEDS_PER_BUG).for_each(|seed| check(play(Site::NAT, seed, None, lose_follower_as_uplink_returns)));
}

/// The follower learns of the crash before it has stored the leader's last entries.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn follower_campaigns_with_entries_that_arrive_after_a_crash() {
    let episode: Episode = |cluster| {
        let leader = cluster.leader();
        cluster.repeat(leader, Request::Write);
        let millis = cluster.rng.random_range(100..600);
        cluster.run_for(millis)?;
        cluster.network.refuse(1 - leader, leader);
        cluster.run_for(40)?;
        kill(cluster, leader);
        let result = cluster.write(1 - leader, SMALL_BYTES, FAILOVER_MILLIS);
        cluster.network.reject(1 - leader, leader, false);
        result.map(drop)
    };
    let fails = |bug, seed| play(Site::default(), seed, bug, episode).err();
    assert_eq!((0..MAX_SEEDS_PER_BUG).find_map(|seed| fails(None, seed)), None);
    assert!((0..MAX_SEEDS_PER_BUG).any(|seed| fails(Some(Bug::RepeatsOutdatedPreVote), seed).is_some()));
}

/// At this rate, heartbeats and probes alone fill the modem's buffer.
fn test_status_when_congested(cluster: &mut Cluster) -> Result<(), String> {
    cluster.begin(u64::MAX, Fault::Throttle(32));
    cluster.write_backlog()?;
    cluster.run_for(REPORT_MILLIS)?;
    let at = cluster.rng.random_range(0..WITNESS);
    cluster.fail_box_if_check_passes(at)
}

fn distant(site: Site) -> Site {
    Site { uplink: Some(Uplink { round_trip: 300, ..Uplink::MOBILE }), ..site }
}

/// The other tests would also pass with a witness that does none of this.
#[test]
fn witness_sleeps_wakes_skips_and_is_called_back() {
    check(play(Site::SLEEP, 0, None, |cluster| {
        lose_follower(cluster)?;
        let counts = cluster.witness_counts();
        if counts.contains(&0) { Err(format!("skips, sleeps, wakes and callbacks: {counts:?}")) } else { Ok(()) }
    }));
}

#[test]
fn check_finds_a_witness_disk_that_has_just_become_slow() {
    let episode: Episode = |cluster| {
        cluster.begin_trouble(Trouble::WitnessDiskSlow);
        let contact = |replica: Replica| async move { replica.cluster_witness_readiness(true).await };
        let readiness = cluster.call(cluster.leader(), "the check", RECOVERY_MILLIS, contact)?;
        let blames_disk = readiness.iter().any(|(_, it)| it.problem.as_ref().is_some_and(|text| text.contains("disk")));
        if blames_disk { Ok(()) } else { Err("the slow disk isn't reported".into()) }
    };
    let error = play(with_real_periods(), 0, Some(Bug::ChecksWithoutFsync), episode).expect_err("a planted bug");
    assert!(error.contains("isn't reported"), "{error}");
    check(play(with_real_periods(), 0, None, episode));
}

#[test]
fn check_finds_a_new_fault_of_a_witness_that_never_sleeps() {
    let episode: Episode = |cluster| {
        let leader = cluster.leader();
        cluster.inject_fault(1 - leader, LastingFault::SendsNothingLarge, &[WITNESS]);
        let contact = |replica: Replica| async move { replica.cluster_witness_readiness(true).await };
        let readiness = cluster.call(leader, "the check", RECOVERY_MILLIS, contact)?;
        let blames_mtu = readiness.iter().any(|(_, it)| it.problem.as_ref().is_some_and(|text| text.contains("MTU")));
        if blames_mtu { Ok(()) } else { Err(format!("the wrong MTU isn't reported: {readiness:?}")) }
    };
    let error = play(distant(Site::NAT), 0, Some(Bug::LeavesAwakeWitnessToProbes), episode).expect_err("a planted bug");
    assert!(error.contains("isn't reported"), "{error}");
    check(play(distant(Site::NAT), 0, None, episode));
}

#[test]
fn check_tests_a_link_that_is_slow_at_the_moment() {
    check(play(distant(Site::NAT), 0, None, |cluster| {
        let leader = cluster.leader();
        cluster.begin(u64::MAX, Fault::Throttle(32));
        cluster.until("the link is slow", |cluster| cluster.problems(leader) == [("n3".into(), "slow_link")])?;
        let contact = |replica: Replica| async move { replica.cluster_witness_readiness(true).await };
        let readiness = cluster.call(leader, "the check", RECOVERY_MILLIS, contact)?;
        let own = &cluster.nodes[leader].config.name;
        let has_failed = readiness.iter().any(|(name, readiness)| name == own && readiness.problem.is_some());
        if has_failed { Ok(()) } else { Err(format!("the leader hasn't tested its link: {readiness:?}")) }
    }));
}

#[test]
fn check_finds_a_witness_that_has_just_stopped() {
    let episode: Episode = |cluster| {
        cluster.begin_trouble(Trouble::WitnessDown);
        cluster.run_for(300)?;
        cluster.fail_box_if_check_passes(cluster.leader())
    };
    let error = play(Site::NAT, 0, Some(Bug::ChecksOnlyConnectedWitness), episode).expect_err("a planted bug");
    assert!(error.contains("called ready"), "{error}");
    check(play(Site::NAT, 0, None, episode));
}

#[test]
fn keepalive_outlasts_a_mapping_that_is_lost_during_its_skip() {
    let episode: Episode = |cluster| {
        let leader = cluster.leader();
        let requests = cluster.skip_oracle.requests;
        cluster.until("a skip is sent", |cluster| cluster.skip_oracle.requests > requests)?;
        cluster.network.drop_mappings(1.0);
        cluster.until_keepalive()?;
        match cluster.ask(leader, Replica::witness_readiness).and_then(|readiness| readiness.problem) {
            Some(problem) if problem.contains("log position") => Err(problem),
            _ => Ok(()),
        }
    };
    let error = play(Site::SLEEP, 0, Some(Bug::SkipsOnSilentConnection), episode).expect_err("a planted bug");
    assert!(error.contains("log position"), "{error}");
    check(play(Site::SLEEP, 0, None, episode));
}

#[test]
fn repeated_checks_pass_on_a_sound_mobile_link() {
    let episode: Episode = |cluster| {
        for number in 0..20 {
            let contact = |replica: Replica| async move { replica.cluster_witness_readiness(true).await };
            let readiness = cluster.call(cluster.leader(), "the check", RECOVERY_MILLIS, contact)?;
            // A delayed probe looks lost only after two prompt ones.
            let pause = cluster.rng.random_range(1_500..3_000);
            cluster.run_for(pause)?;
            let problems: Vec<_> = (0..WITNESS).flat_map(|at| cluster.problems(at)).collect();
            if !problems.is_empty() || readiness.iter().any(|(_, it)| it.problem.is_some()) {
                return Err(format!("check {number} raises a false alarm: {problems:?} {readiness:?}"));
            }
        }
        Ok(())
    };
    let error = play(Site::NAT, 0, Some(Bug::AlwaysSendsLongSpeedTest), episode).expect_err("a planted bug");
    assert!(error.contains("false alarm"), "{error}");
    (0..3).for_each(|seed| check(play(Site::NAT, seed, None, episode)));
}

/// Whether probes meet the padded ones depends on the phases of the members' timers, so a box restarts at a random time.
#[test]
fn narrow_link_is_not_called_unstable() {
    let site = Site { uplink: Some(Uplink { kilobits_per_second: 64, buffer: 20, ..Uplink::MOBILE }), ..Site::NAT };
    let episode: Episode = |cluster| {
        let follower = 1 - cluster.leader();
        kill(cluster, follower);
        let downtime = cluster.rng.random_range(0..2_000);
        cluster.run_for(downtime)?;
        cluster.switch_on(follower);
        cluster.run_for(25_000)?;
        let problems: Vec<_> = (0..WITNESS).flat_map(|at| cluster.problems(at)).collect();
        if problems.is_empty() { Ok(()) } else { Err(format!("false alarm: {problems:?}")) }
    };
    let is_detected = |seed: &u64| {
        play(site, *seed, Some(Bug::TakesQueueingForLoss), episode).is_err_and(|error| error.contains("unstable_link"))
    };
    let seed = (0..MAX_SEEDS_PER_BUG).find(is_detected).expect("a planted bug");
    check(play(site, seed, None, episode));
}

#[test]
fn congested_uplink_is_reported_until_it_recovers() {
    check(play(distant(Site::NAT), 0, None, |cluster| {
        cluster.expect_no_election(|cluster| {
            cluster.begin(u64::MAX, Fault::Throttle(32));
            let is_reported = |cluster: &Cluster, at| cluster.problems(at).contains(&("n3".into(), "slow_link"));
            cluster.until("both boxes report the link", |cluster| (0..WITNESS).all(|at| is_reported(cluster, at)))?;
            cluster.heal();
            cluster.until_healthy()
        })
    }));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn congested_uplink_passes_the_check_only_if_a_failover_is_prompt() {
    for site in [Site::NAT, Site::SLEEP].into_iter().flat_map(|site| [site, distant(site)]) {
        (0..10).for_each(|seed| check(play(site, seed, None, test_status_when_congested)));
    }
}

/// A firewall drops new connections to the leader, but callbacks keep the witness working with it.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn leader_that_only_callbacks_reach_gives_way() {
    check(failover::play(
        || Plan { has_witness: true, site: Site::NAT, ..calm() },
        None,
        |cluster| {
            let leader = cluster.leader();
            cluster.inject_fault(leader, LastingFault::CannotBeCalled, &[1 - leader]);
            cluster.write(1 - leader, SMALL_BYTES, 3 * FAILOVER_MILLIS).map(drop)
        },
    ));
}

#[test]
fn leader_whose_large_packets_reach_only_the_witness_gives_way() {
    let episode: Episode = |cluster| {
        let leader = cluster.leader();
        let follower = 1 - leader;
        cluster.inject_fault(leader, LastingFault::SendsNothingLarge, &[follower]);
        cluster.write(leader, 4_000, RECOVERY_MILLIS)?;
        cluster.run_for(8_000)?;
        if cluster.leader() != follower {
            return Err("the leader stays".into());
        }
        cluster.expect_no_election(|cluster| {
            cluster.write(follower, 4_000, FAILOVER_MILLIS)?;
            cluster.run_for(6_000)
        })
    };
    let error = play(Site::default(), 0, Some(Bug::WitnessHidesWrongMtu), episode).expect_err("a planted bug");
    assert!(error.contains("the leader stays"), "{error}");
    for site in [Site::default(), with_real_periods()] {
        check(play(site, 0, None, episode));
    }
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn each_episode_passes_in_each_layout() {
    let mut failures = Vec::new();
    for site in [Site::SLOW, Site::NAT, with_real_periods()] {
        for (name, episode) in EPISODES {
            failures.extend(play(site, 0, None, episode).err().map(|error| format!("{site:?}, {name}: {error}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn busy_site_sends_its_sleeping_witness_only_keepalives() {
    check(play(with_real_periods(), 0, None, |cluster| {
        // Leaves room for TCP keepalives, rehearsals and status reports within 20 MB.
        const MAX_BYTES_PER_DAY: u64 = 10_000_000;
        const SECONDS: u64 = 100;
        // The first rehearsal follows the first sleep.
        cluster.run_for(5_000)?;
        let before = cluster.network.uplink_bytes();
        cluster.serve_locally(SECONDS * 1_000)?;
        let per_day = (cluster.network.uplink_bytes() - before) * 86_400 / SECONDS;
        println!("{per_day} bytes a day");
        if (1..MAX_BYTES_PER_DAY).contains(&per_day) { Ok(()) } else { Err(format!("{per_day} bytes a day")) }
    }));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn failover_is_prompt_a_minute_after_a_long_outage() {
    for (seed, site) in (0..4).zip([Site::NAT, with_real_periods(), with_real_periods(), with_real_periods()]) {
        check(play(site, seed, None, |cluster| {
            cluster.expect_no_election(|cluster| {
                cluster.begin_trouble(Trouble::Outage);
                cluster.network.drop_mappings(1.0);
                (0..20).try_for_each(|_| cluster.write_backlog().and_then(|()| cluster.run_for(6_000)))?;
                cluster.heal();
                cluster.run_for(60_000)
            })?;
            cluster.fail_box(FAILOVER_MILLIS)
        }));
    }
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn check_finds_the_witness_at_once_after_a_long_outage() {
    check(play(with_real_periods(), 0, None, |cluster| {
        kill(cluster, WITNESS);
        cluster.run_for(300_000)?;
        cluster.heal();
        cluster.run_for(1_000)?;
        let contact = |replica: Replica| async move { replica.cluster_witness_readiness(true).await };
        let readiness = cluster.call(0, "the check", RECOVERY_MILLIS, contact)?;
        let is_ready = readiness.len() == 2 && readiness.iter().all(|(_, it)| it.problem.is_none());
        if is_ready { Ok(()) } else { Err(format!("the readiness is {readiness:?}")) }
    }));
}

#[test]
fn readiness_ends_when_the_witness_stops() {
    check(play(with_real_periods(), 0, None, |cluster| {
        cluster.run_for(4_000)?;
        cluster.until_healthy()?;
        kill(cluster, WITNESS);
        cluster.run_for(2_500)?;
        match cluster.ask(0, Replica::witness_readiness) {
            Some(readiness) if readiness.problem.is_some() => Ok(()),
            readiness => Err(format!("the readiness is {readiness:?}")),
        }
    }));
}

/// Each handshake costs kilobytes, and the uplink may be metered.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn wrong_mtu_costs_few_connections() {
    let plan = || Plan { has_witness: true, site: Site::SLOW, ..calm() };
    check(failover::play(plan, None, |cluster| {
        let at = 1 - cluster.leader();
        cluster.inject_fault(at, LastingFault::SendsNothingLarge, &[WITNESS]);
        cluster.run_for(60_000)?;
        let replaced = cluster.counter(at, "kontiki_raft_peer_connections_replaced_total")?;
        if (1.0..15.0).contains(&replaced) { Ok(()) } else { Err(format!("{replaced} connections are replaced")) }
    }));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn planted_bugs_are_detected() {
    let upgrading = Site { upgrades: true, ..Site::SLOW };
    let bugs: [(Bug, Site, Episode, &str); 15] = [
        (Bug::SkipsOneEntryTooFar, Site::SLOW, Cluster::slow_down_disk, "has fsynced only"),
        (Bug::SkipsWhatAReplicaLacks, Site::SLOW, Cluster::swap_boxes, "has fsynced only"),
        (Bug::SkipsInJointConfiguration, Site::SLOW, Cluster::replace_any_member, "voters change"),
        (Bug::SkipsBelowFeatureLevel, upgrading, Cluster::upgrade_members, "at feature level"),
        (Bug::NeverSkips, Site::SLEEP, lose_follower, "a write takes"),
        (Bug::RestartsSlowTransfers, Site::SLOW, Cluster::send_large_entry, "a write"),
        (Bug::NeverCallsBack, Site::NAT, Cluster::swap_boxes, "unreachable from n3"),
        (Bug::UsesStaleOffers, Site::NAT, Cluster::lose_box_after_outage, "doesn't heal"),
        (Bug::NeverWakes, Site::SLEEP, lose_follower, "a write takes"),
        (Bug::WitnessLeadsStrandedReplica, Site::SLEEP, Cluster::roll_back, "and another replica"),
        (Bug::SleeperConfirmsReads, Site::SLEEP, Cluster::isolate_leader, "stale read"),
        (Bug::SleeperVotesWithoutAsking, Site::SLEEP, Cluster::split_lan, "a write"),
        (Bug::TrustsSilentWitness, Site::SLEEP, |cluster| cluster.test_status(Trouble::Outage), "called ready"),
        (Bug::AcceptsSlowUplink, distant(Site::NAT), test_status_when_congested, "called ready"),
        (Bug::AcceptsSlowUplink, distant(Site::SLEEP), test_status_when_congested, "called ready"),
    ];
    let mut failures = Vec::new();
    for (bug, site, episode, symptom) in bugs {
        let found = (0..MAX_SEEDS_PER_BUG).find_map(|seed| {
            Some((seed, play(site, seed, Some(bug), episode).err().filter(|error| error.contains(symptom))?))
        });
        match found {
            Some((seed, error)) => {
                println!("{bug:?} is detected: {}", error.lines().next().unwrap_or_default());
                failures.extend(play(site, seed, None, episode).err().map(|error| format!("without {bug:?}: {error}")));
            }
            None => failures.push(format!("{bug:?} never fails with {symptom:?}")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
