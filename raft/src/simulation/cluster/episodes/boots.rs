//! Fixed episodes in which boxes boot while the witness has the sleep option.

use std::sync::atomic::Ordering;

use rand::RngExt;

use super::tests::play;
use super::{Episode, FAILOVER_MILLIS, SMALL_BYTES, WITNESS};
use crate::simulation::Bug;
use crate::simulation::cluster::failover::{self, check, kill};
use crate::simulation::cluster::liveness::LastingFault;
use crate::simulation::cluster::site::{SHORT_AUDIT, Site};
use crate::simulation::cluster::{Cluster, Fault, Plan, RECOVERY_MILLIS, calm};

/// How long a booted box waits for the other one, in milliseconds.
const BOOT_WAIT_MILLIS: u64 = 24 * SHORT_AUDIT.as_millis() as u64;
/// How long a box takes to start, connect and win an election.
const START_MILLIS: u64 = 2 * FAILOVER_MILLIS;

impl Cluster {
    /// Cuts the site's power right after some writes, which the drive of box `lossy` loses. Returns their revision.
    fn lose_last_writes(&mut self, lossy: usize) -> Result<u64, String> {
        self.until_keepalive()?;
        self.run_for(500)?;
        let image = self.copy_disk(lossy);
        let mut revision = 0;
        for _ in 0..3 {
            revision = self.write(self.leader(), SMALL_BYTES, FAILOVER_MILLIS)?;
        }
        (0..WITNESS).for_each(|at| kill(self, at));
        self.install(lossy, &image);
        Ok(revision)
    }

    fn boot_lossy_box_first(&mut self, lossy: usize) -> Result<(), String> {
        let revision = self.lose_last_writes(lossy)?;
        self.switch_on(lossy);
        self.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS - 2_000)?;
        self.heal();
        self.write(lossy, SMALL_BYTES, START_MILLIS)?;
        self.expect_no_stale_read(lossy, revision, FAILOVER_MILLIS)
    }
}

fn play_seeds(episode: Episode) {
    (0..3).for_each(|seed| check(play(Site::SLEEP, seed, None, episode)));
}

#[test]
fn box_that_has_lost_writes_waits_for_the_other() {
    check(play(Site::SLEEP, 0, None, |cluster| cluster.boot_lossy_box_first(cluster.leader())));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn follower_that_has_lost_writes_waits_for_the_other() {
    play_seeds(|cluster| cluster.boot_lossy_box_first(1 - cluster.leader()));
}

/// The intact box can't win, because its disk hangs.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn shorter_log_never_wins_while_both_boxes_answer() {
    play_seeds(|cluster| {
        let lossy = cluster.leader();
        let intact = 1 - lossy;
        let revision = cluster.lose_last_writes(lossy)?;
        cluster.nodes[intact].wakes_at = 0;
        cluster.cut_off(intact, &[WITNESS]);
        cluster.run_for(1_000)?;
        let hang = 2 * BOOT_WAIT_MILLIS;
        cluster.nodes[intact].host.disk.stall.store(hang, Ordering::Relaxed);
        cluster.run_for(3_000)?;

        cluster.switch_on(lossy);
        cluster.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS + START_MILLIS)?;
        cluster.heal();
        cluster.write(lossy, SMALL_BYTES, RECOVERY_MILLIS)?;
        cluster.expect_no_stale_read(lossy, revision, FAILOVER_MILLIS)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn longer_log_wins_at_once_if_only_the_witness_connects_the_boxes() {
    fn boot_without_lan(cluster: &mut Cluster, lossy: usize) -> Result<(), String> {
        let intact = 1 - lossy;
        let revision = cluster.lose_last_writes(lossy)?;
        cluster.cut_off(lossy, &[intact]);
        cluster.switch_on(lossy);
        cluster.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS / 2)?;

        cluster.nodes[intact].wakes_at = 0;
        cluster.write(intact, SMALL_BYTES, 2 * START_MILLIS)?;
        cluster.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS)?;
        cluster.heal();
        cluster.write(lossy, SMALL_BYTES, RECOVERY_MILLIS).map(drop)
    }
    play_seeds(|cluster| boot_without_lan(cluster, cluster.leader()));
    play_seeds(|cluster| boot_without_lan(cluster, 1 - cluster.leader()));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn longer_log_wins_if_the_uplink_returns_after_the_wait() {
    play_seeds(|cluster| {
        let lossy = cluster.leader();
        let intact = 1 - lossy;
        let revision = cluster.lose_last_writes(lossy)?;
        cluster.cut_off(lossy, &[intact]);
        let ends = cluster.network.now() + BOOT_WAIT_MILLIS + 2_000;
        for (at, delay) in [(lossy, 0), (intact, 500)] {
            cluster.begin(ends + delay, Fault::Cut(at, WITNESS));
        }
        cluster.switch_on(lossy);
        cluster.nodes[intact].wakes_at = 0;
        cluster.run_for(BOOT_WAIT_MILLIS)?;

        cluster.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS)?;
        cluster.write(intact, SMALL_BYTES, FAILOVER_MILLIS).map(drop)
    });
}

/// The leader wants to wake the witness, but the uplink is down, and the slow follower gets the writes.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn box_waits_if_the_witness_never_heard_the_wake() {
    play_seeds(|cluster| {
        let lossy = cluster.leader();
        cluster.run_for(4_000)?;
        cluster.until_healthy()?;
        cluster.cut_off(WITNESS, &[0, 1]);
        cluster.nodes[1 - lossy].host.disk.sync_millis.store(1_200, Ordering::Relaxed);
        cluster.begin(u64::MAX, Fault::SlowDisk(1 - lossy));
        (0..2).try_for_each(|_| cluster.write(lossy, SMALL_BYTES, RECOVERY_MILLIS).map(drop))?;
        let image = cluster.copy_disk(lossy);
        let revision = cluster.write(lossy, SMALL_BYTES, RECOVERY_MILLIS)?;
        (0..WITNESS).for_each(|at| kill(cluster, at));
        cluster.install(lossy, &image);

        cluster.heal();
        cluster.nodes[1 - lossy].wakes_at = u64::MAX;
        cluster.switch_on(lossy);
        cluster.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS - 2_000)
    });
}

/// The follower returns while the uplink is down. The leader's drive loses the next writes, and with them the withdrawal of
/// its record that the witness is awake.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn box_with_an_outdated_record_yields_to_a_longer_log() {
    let episode: Episode = |cluster| {
        let lossy = cluster.leader();
        let intact = 1 - lossy;
        cluster.run_for(4_000)?;
        cluster.until_healthy()?;
        cluster.cut_off(lossy, &[intact]);
        cluster.write(lossy, SMALL_BYTES, FAILOVER_MILLIS)?;
        cluster.run_for(1_500)?;
        let image = cluster.copy_disk(lossy);
        cluster.heal();
        cluster.cut_off(WITNESS, &[lossy, intact]);
        let revision = cluster.write(lossy, SMALL_BYTES, RECOVERY_MILLIS)?;
        (0..WITNESS).for_each(|at| kill(cluster, at));
        cluster.install(lossy, &image);

        cluster.heal();
        cluster.network.drop_mappings(1.0);
        cluster.cut_off(lossy, &[intact]);
        cluster.nodes[lossy].wakes_at = u64::MAX;
        let head_start = cluster.rng.random_range(400..2_000);
        cluster.run_for(head_start)?;
        cluster.switch_on(lossy);
        cluster.expect_no_stale_read(lossy, revision, BOOT_WAIT_MILLIS)?;
        cluster.heal();
        cluster.write(lossy, SMALL_BYTES, RECOVERY_MILLIS).map(drop)
    };
    let first_failure = |bug| (0..20).find_map(|seed| play(Site::SLEEP, seed, bug, episode).err());
    for bug in [Bug::TrustsOutdatedRecord, Bug::OverlooksConnectingReplica] {
        assert!(first_failure(Some(bug)).is_some(), "{bug:?} isn't detected");
    }
    assert_eq!(first_failure(None), None);
}

/// The other box answers with a longer log but can't lead. The witness has those entries too.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn booted_box_takes_the_missing_entries_from_the_witness() {
    let plan = || Plan { has_witness: true, site: Site::SLEEP, ..calm() };
    check(failover::play(plan, None, |cluster| {
        cluster.until_healthy()?;
        let leader = cluster.leader();
        let booted = 1 - leader;
        cluster.until_keepalive()?;
        kill(cluster, booted);
        cluster.write(leader, 4_000, FAILOVER_MILLIS)?;
        cluster.inject_fault(leader, LastingFault::DiskHangs, &[]);
        cluster.inject_fault(leader, LastingFault::SendsNothingLarge, &[booted]);
        cluster.nodes[booted].wakes_at = 0;
        cluster.write(booted, SMALL_BYTES, RECOVERY_MILLIS).map(drop)
    }));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn lone_box_serves_after_the_wait() {
    play_seeds(|cluster| {
        (0..WITNESS).for_each(|at| kill(cluster, at));
        cluster.nodes[0].wakes_at = 0;
        cluster.write(0, SMALL_BYTES, BOOT_WAIT_MILLIS + START_MILLIS).map(drop)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn survivor_of_a_failover_does_not_wait_after_a_restart() {
    fn restart(cluster: &mut Cluster, survivor: usize) -> Result<(), String> {
        // During the first rehearsal, the leader commits with the witness before it misses its follower.
        cluster.run_for(4_000)?;
        cluster.until_healthy()?;
        cluster.cut_power(1 - survivor);
        for limit in [FAILOVER_MILLIS, START_MILLIS, START_MILLIS] {
            cluster.write(survivor, SMALL_BYTES, limit)?;
            // A new leader first gives its follower time to answer.
            cluster.run_for(1_500)?;
            cluster.crash(survivor, 0);
        }
        Ok(())
    }
    play_seeds(|cluster| restart(cluster, cluster.leader()));
    play_seeds(|cluster| restart(cluster, 1 - cluster.leader()));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn box_that_has_compared_logs_does_not_wait() {
    play_seeds(|cluster| {
        (0..WITNESS).for_each(|at| cluster.crash(at, 0));
        (0..WITNESS).try_for_each(|at| cluster.write(at, SMALL_BYTES, START_MILLIS).map(drop))?;
        cluster.until_healthy()?;
        cluster.fail_box(FAILOVER_MILLIS)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn box_waits_again_once_the_other_has_returned() {
    play_seeds(|cluster| {
        let survivor = 1 - cluster.leader();
        kill(cluster, 1 - survivor);
        cluster.write(survivor, SMALL_BYTES, FAILOVER_MILLIS)?;
        cluster.heal();
        cluster.until_healthy()?;
        cluster.boot_lossy_box_first(survivor)
    });
}
