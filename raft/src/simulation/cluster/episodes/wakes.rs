//! Fixed episodes about what wakes a sleeping witness, what doesn't, and how long writes wait.

use std::sync::atomic::Ordering;

use super::tests::{play, with_real_periods};
use super::{Episode, FAILOVER_MILLIS, LOCAL_MILLIS, PROMPT_MILLIS, SMALL_BYTES, Trouble};
use crate::simulation::Bug;
use crate::simulation::cluster::failover::{check, kill, silence};
use crate::simulation::cluster::witness::WITNESS;
use crate::simulation::cluster::{Cluster, RECOVERY_MILLIS};

fn play_seeds(episode: Episode) {
    (0..3).for_each(|seed| check(play(with_real_periods(), seed, None, episode)));
}

/// Waits until the first rehearsal is over, and returns the leader.
fn settle(cluster: &mut Cluster) -> Result<usize, String> {
    cluster.run_for(4_000)?;
    cluster.until_healthy()?;
    Ok(cluster.leader())
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn repeated_disk_hiccups_wake_the_witness_once() {
    play_seeds(|cluster| {
        let leader = settle(cluster)?;
        let mut woke = Vec::new();
        for at in [0, 1, 0, 1] {
            let before = cluster.sleep_counts.wakes;
            cluster.nodes[at].host.disk.stall.store(1_500, Ordering::Relaxed);
            cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
            cluster.run_for(1_000)?;
            cluster.until_healthy()?;
            woke.push(cluster.sleep_counts.wakes > before);
        }
        if woke == [true, false, false, false] { Ok(()) } else { Err(format!("wakes: {woke:?}")) }
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn witness_stands_in_for_a_hung_or_full_disk() {
    play_seeds(|cluster| {
        let leader = settle(cluster)?;
        let disk = cluster.nodes[1 - leader].host.disk.clone();
        disk.stall.store(6_000, Ordering::Relaxed);
        cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
        cluster.run_for(3_000)?;
        cluster.write(leader, SMALL_BYTES, 500)?;
        cluster.until_healthy()?;

        disk.is_full.store(true, Ordering::Relaxed);
        for _ in 0..10 {
            cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
            cluster.run_for(500)?;
        }
        if cluster.is_asleep() {
            return Err("the witness sleeps although a disk is full".into());
        }
        disk.is_full.store(false, Ordering::Relaxed);
        cluster.until_healthy()
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn witness_sleeps_again_after_restarts() {
    play_seeds(|cluster| {
        for machines in [&[WITNESS][..], &[0, 1]] {
            machines.iter().for_each(|at| cluster.crash(*at, 0));
            settle(cluster)?;
        }
        cluster.fail_box(FAILOVER_MILLIS)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn wake_replaces_connections_that_the_nat_has_dropped() {
    play_seeds(|cluster| {
        for loses_leader in [false, true] {
            let leader = settle(cluster)?;
            let lost = if loses_leader { leader } else { 1 - leader };
            cluster.begin_trouble(Trouble::NewPublicAddress);
            cluster.cut_off(lost, &[1 - lost, WITNESS]);
            silence(cluster, lost);
            let began = cluster.network.now();
            cluster.write(1 - lost, SMALL_BYTES, PROMPT_MILLIS)?;
            println!("loses the leader: {loses_leader}, {} ms", cluster.network.now() - began);
            kill(cluster, lost);
            cluster.heal();
        }
        cluster.until_healthy()
    });
}

/// The leader's last write is too new to be skipped, so this failover needs nearly all of its time even on an idle uplink.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn padded_probes_do_not_delay_a_failover() {
    /// How long one padded probe occupies the uplink.
    const PROBE_MILLIS: u64 = 100;
    let episode: Episode = |cluster| {
        let leader = settle(cluster)?;
        cluster.write_backlog()?;
        cluster.cut_power(leader);
        cluster.write(1 - leader, SMALL_BYTES, FAILOVER_MILLIS - PROBE_MILLIS)?;
        kill(cluster, leader);
        Ok(())
    };
    let first_failure = |bug| (0..20).find_map(|seed| play(with_real_periods(), seed, bug, episode).err());
    assert!(first_failure(Some(Bug::PadsFirstProbe)).is_some_and(|error| error.contains("a write takes")));
    assert_eq!(first_failure(None), None);
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn follower_wakes_the_witness_before_it_stops() {
    play_seeds(|cluster| {
        let leader = settle(cluster)?;
        cluster.write_backlog()?;
        cluster.call(1 - leader, "the shutdown", RECOVERY_MILLIS, |replica| async move { replica.shutdown().await })?;
        if cluster.ask(leader, |leader| leader.is_witness_asleep()) {
            return Err("the witness still sleeps".into());
        }
        kill(cluster, 1 - leader);
        cluster.write(leader, SMALL_BYTES, 500).map(drop)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn leadership_transfer_does_not_wait_for_a_dead_uplink() {
    play_seeds(|cluster| {
        let leader = settle(cluster)?;
        cluster.begin_trouble(Trouble::Outage);
        let transfer = cluster.call(leader, "the transfer", 5 * LOCAL_MILLIS, |leader| async move {
            leader.transfer_leadership().await
        })?;
        transfer.map_err(|error| error.to_string())
    });
}
