//! Fixed episodes in which a link becomes slow, because a download fills a deep queue or round trips suddenly take seconds.

use std::time::Duration;

use rand::RngExt;

use super::tests::{play, with_real_periods};
use super::{Episode, FAILOVER_MILLIS, PROMPT_MILLIS, SMALL_BYTES, Trouble, WITNESS};
use crate::replica::Replica;
use crate::simulation::Bug;
use crate::simulation::cluster::failover::{self, check, kill};
use crate::simulation::cluster::site::Site;
use crate::simulation::cluster::{Cluster, Fault, Field, RECOVERY_MILLIS, STEADY_MILLIS, calm};
use crate::simulation::network::Uplink;

/// How long a write may take on a slow link, in milliseconds.
const RESUME_MILLIS: u64 = 30_000;
const LONGEST_ROUND_TRIP: u64 = 5_000;
/// Long enough for a keepalive at the real interval, and for a speed test.
const KEEPALIVE_MILLIS: u64 = 35_000;

/// Plays the episode with and without sleep on each uplink, and reports all failures.
fn play_all(uplinks: &[Uplink], seeds: u64, episode: Episode) {
    let mut failures = Vec::new();
    for layout in [Site::NAT, with_real_periods()] {
        for uplink in uplinks {
            let site = Site { uplink: Some(*uplink), ..layout };
            let errors = (0..seeds).filter_map(|seed| play(site, seed, None, episode).err());
            failures.extend(errors.map(|error| format!("{site:?}: {error}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

impl Cluster {
    /// Writes through a box for this time, and prints how long the first write took.
    fn keep_writing(&mut self, at: usize, millis: u64) -> Result<(), String> {
        let began = self.network.now();
        self.write(at, SMALL_BYTES, RESUME_MILLIS)?;
        println!("first write: {} ms", self.network.now() - began);
        while self.network.now() < began + millis {
            self.write(at, SMALL_BYTES, RESUME_MILLIS)?;
        }
        Ok(())
    }

    /// Cuts the follower's power, and returns the leader once it commits with the witness.
    fn lose_follower(&mut self) -> Result<usize, String> {
        let leader = self.leader();
        self.cut_power(1 - leader);
        self.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
        Ok(leader)
    }

    fn plain_status_says_ready(&self) -> bool {
        let is_ready = |at| self.ask(at, Replica::witness_readiness).is_some_and(|it| it.problem.is_none());
        (0..WITNESS).all(is_ready)
    }
}

#[test]
fn leader_stays_if_a_download_begins_as_its_follower_dies() {
    play_all(&Uplink::BLOATED[..1], 1, |cluster| {
        let leader = cluster.leader();
        cluster.begin_trouble(Trouble::Download);
        cluster.cut_power(1 - leader);
        cluster.expect_no_election(|cluster| cluster.keep_writing(leader, 10_000))
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn leader_stays_and_commits_beside_a_download() {
    play_all(&Uplink::BLOATED, 3, |cluster| {
        let leader = cluster.lose_follower()?;
        cluster.begin_trouble(Trouble::Download);
        cluster.expect_no_election(|cluster| {
            cluster.keep_writing(leader, 90_000)?;
            cluster.write(leader, 20_000, RESUME_MILLIS).map(drop)
        })
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn follower_takes_over_beside_a_download() {
    play_all(&Uplink::BLOATED, 3, |cluster| {
        let survivor = 1 - cluster.leader();
        cluster.begin_trouble(Trouble::Download);
        cluster.run_for(KEEPALIVE_MILLIS)?;
        cluster.cut_power(1 - survivor);
        cluster.keep_writing(survivor, 0)?;
        cluster.expect_no_election(|cluster| cluster.keep_writing(survivor, 60_000))
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn writes_resume_if_the_last_path_suddenly_takes_seconds() {
    play_all(&[Uplink::MOBILE], 2, |cluster| {
        let leader = cluster.lose_follower()?;
        for round_trip in [1_500, 80, 3_000, 80, LONGEST_ROUND_TRIP] {
            cluster.begin(u64::MAX, Fault::Delay(round_trip));
            cluster.expect_no_election(|cluster| cluster.keep_writing(leader, 25_000))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn writes_resume_if_a_box_dies_as_round_trips_begin_to_take_seconds() {
    fn lose_box(cluster: &mut Cluster, survivor: usize, round_trip: u64) -> Result<(), String> {
        // A sleeping witness must skip these first.
        if cluster.is_asleep() {
            cluster.write_backlog()?;
        }
        cluster.begin(u64::MAX, Fault::Delay(round_trip));
        cluster.cut_power(1 - survivor);
        cluster.keep_writing(survivor, 45_000)
    }
    play_all(&[Uplink::MOBILE], 2, |cluster| lose_box(cluster, cluster.leader(), LONGEST_ROUND_TRIP));
    play_all(&[Uplink::MOBILE], 2, |cluster| lose_box(cluster, 1 - cluster.leader(), 3_000));
    play_all(&[Uplink::MOBILE], 2, |cluster| lose_box(cluster, 1 - cluster.leader(), LONGEST_ROUND_TRIP));
}

/// When the round trip jumps, TCP assumes a loss and shrinks its window. So the link stalls, and then delivers messages of
/// different ages together. None is lost, so one election must be enough.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn candidate_counts_a_vote_that_arrives_together_with_an_agreement() {
    let episode: Episode = |cluster| {
        let (term, leader) = (cluster.term(), cluster.leader());
        let round_trip = cluster.rng.random_range(1_000..=LONGEST_ROUND_TRIP);
        cluster.cut_power(leader);
        let ends = cluster.network.now() + RESUME_MILLIS;
        while cluster.network.now() < ends {
            for kilobits_per_second in [100_000, 0] {
                cluster.network.set_uplink(Some(Uplink { round_trip, kilobits_per_second, ..Uplink::MOBILE }));
                let millis = cluster.rng.random_range(1..round_trip);
                cluster.run_for(millis)?;
            }
        }
        cluster.network.set_uplink(Some(Uplink::MOBILE));
        cluster.write(1 - leader, SMALL_BYTES, RESUME_MILLIS)?;
        match cluster.term() - term {
            1 => Ok(()),
            elections => Err(format!("{elections} elections at a round trip of {round_trip} ms")),
        }
    };
    let first_failure = |bug| (0..60).find_map(|seed| play(Site::NAT, seed, bug, episode).err());
    assert!(first_failure(Some(Bug::DiscardsLateVotes)).is_some_and(|error| error.contains("2 elections")));
    assert_eq!(first_failure(None), None);
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn three_replicas_commit_if_all_round_trips_suddenly_take_seconds() {
    // The field adds a jitter of a tenth.
    for round_trip in [2_000, LONGEST_ROUND_TRIP * 10 / 11] {
        check(failover::play(calm, None, |cluster| {
            let at = (cluster.leader() + 1) % 3;
            cluster.network.set_field(Field::distant(round_trip));
            cluster.keep_writing(at, 60_000)
        }));
    }
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn dropped_mappings_heal_on_a_slow_link() {
    fn drop_mappings(cluster: &mut Cluster, slowdown: Fault) -> Result<(), String> {
        let leader = cluster.lose_follower()?;
        cluster.begin(u64::MAX, slowdown);
        cluster.keep_writing(leader, 15_000)?;
        cluster.begin_trouble(Trouble::NewPublicAddress);
        cluster.keep_writing(leader, 60_000)
    }
    play_all(&Uplink::BLOATED, 2, |cluster| drop_mappings(cluster, Fault::Download));
    play_all(&[Uplink::MOBILE], 2, |cluster| drop_mappings(cluster, Fault::Delay(3_000)));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn dropped_mappings_heal_soon_after_congestion() {
    let episode: Episode = |cluster| {
        let leader = cluster.leader();
        for (replica, runtime) in cluster.running_replicas() {
            runtime.spawn(async move { replica.wake_witness(Duration::from_secs(8)) });
        }
        cluster.begin_trouble(Trouble::Download);
        cluster.run_for(8_000)?;
        cluster.heal();
        cluster.run_for(200)?;
        cluster.begin_trouble(Trouble::NewPublicAddress);
        let began = cluster.network.now();
        cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
        cluster.until("the witness skips the write", Cluster::agrees)?;
        let took = cluster.network.now() - began;
        if took < 20_000 { Ok(()) } else { Err(format!("healing took {took} ms")) }
    };
    let site = Site { uplink: Some(Uplink { buffer: 3_000, ..Uplink::MOBILE }), ..Site::SLEEP };
    let first_failure = |bug| (0..5).find_map(|seed| play(site, seed, bug, episode).err());
    assert_eq!(first_failure(None), None);
    assert!(first_failure(Some(Bug::RemembersQueuesInSleep)).is_some());
}

/// The uplink stalls as the witness asks the leader to wake. Behind padded probes, that request would then be too late.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn leader_stays_if_its_wake_is_delayed() {
    let episode: Episode = |cluster| {
        // In the steady state, a leader takes longer to miss its follower.
        cluster.run_for(STEADY_MILLIS)?;
        cluster.until("the witness sleeps", Cluster::is_asleep)?;
        let leader = cluster.leader();
        cluster.expect_no_election(|cluster| {
            cluster.cut_off(leader, &[1 - leader]);
            cluster.until("the follower wakes the witness", |cluster| !cluster.is_asleep())?;
            cluster.run_for(120)?;
            cluster.begin(cluster.network.now() + 200, Fault::Throttle(0));
            cluster.run_for(3_000)
        })
    };
    let first_failure = |bug| (0..8).find_map(|seed| play(Site::SLEEP, seed, bug, episode).err());
    assert!(first_failure(Some(Bug::PadsFirstProbe)).is_some_and(|error| error.contains("term and leader")));
    assert_eq!(first_failure(None), None);
}

/// The witness must win an election, send its entries and hand over, so this has no limit of 30 s.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn box_that_lags_takes_over_across_the_longest_round_trip() {
    play_all(&[Uplink::MOBILE], 2, |cluster| {
        let leader = cluster.leader();
        cluster.cut_off(leader, &[1 - leader]);
        cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
        cluster.begin(u64::MAX, Fault::Delay(LONGEST_ROUND_TRIP));
        cluster.cut_power(leader);
        cluster.run_for(5 * LONGEST_ROUND_TRIP)?;
        cluster.write(1 - leader, SMALL_BYTES, RESUME_MILLIS).map(drop)
    });
}

/// The last entries before the loss arrive, but their answers don't.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn both_lanes_heal_together_on_a_slow_link() {
    play_all(&[Uplink::MOBILE], 4, |cluster| {
        let leader = cluster.lose_follower()?;
        cluster.begin(u64::MAX, Fault::Delay(3_000));
        cluster.keep_writing(leader, 15_000)?;
        cluster.begin(u64::MAX, Fault::Delay(2_000));
        cluster.begin_trouble(Trouble::NewPublicAddress);
        cluster.write(leader, SMALL_BYTES, 25_000).map(drop)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn attempt_that_loses_its_mapping_gets_a_rival() {
    play_all(&[Uplink::MOBILE], 8, |cluster| {
        let leader = cluster.lose_follower()?;
        for _ in 0..30 {
            cluster.begin_trouble(Trouble::NewPublicAddress);
            cluster.run_for(60)?;
        }
        cluster.write(leader, SMALL_BYTES, 20_000).map(drop)
    });
}

/// Connecting, the election and the callback each take several round trips, so this has no limit of 30 s.
#[test]
#[ignore = "slow: tests/nightly seeds"]
fn restarted_box_connects_over_the_longest_round_trip() {
    play_all(&[Uplink::MOBILE], 2, |cluster| {
        let leader = cluster.lose_follower()?;
        cluster.begin(u64::MAX, Fault::Delay(LONGEST_ROUND_TRIP));
        cluster.run_for(2_000)?;
        cluster.crash(leader, 0);
        cluster.run_for(RECOVERY_MILLIS)?;
        cluster.keep_writing(leader, 30_000)
    });
}

/// A leader that waits for its witness must not keep the witness from voting.
#[test]
fn follower_takes_over_from_a_leader_that_hears_nothing() {
    play_all(&[Uplink::MOBILE], 1, |cluster| {
        let leader = cluster.leader();
        [1 - leader, WITNESS].into_iter().for_each(|other| cluster.begin(u64::MAX, Fault::Cut(other, leader)));
        cluster.write(1 - leader, SMALL_BYTES, PROMPT_MILLIS).map(drop)
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn failover_is_prompt_again_after_a_download() {
    play_all(&Uplink::BLOATED, 2, |cluster| {
        cluster.begin_trouble(Trouble::Download);
        cluster.run_for(3 * KEEPALIVE_MILLIS)?;
        cluster.heal();
        cluster.run_for(2 * KEEPALIVE_MILLIS)?;
        cluster.until_healthy()?;
        let leader = cluster.leader();
        cluster.cut_power(leader);
        cluster.write(1 - leader, SMALL_BYTES, FAILOVER_MILLIS)?;
        kill(cluster, leader);
        Ok(())
    });
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn plain_status_follows_the_link_within_a_keepalive() {
    check(play(with_real_periods(), 0, None, |cluster| {
        for slowdown in [Fault::Delay(900), Fault::Throttle(16)] {
            cluster.run_for(KEEPALIVE_MILLIS)?;
            if !cluster.plain_status_says_ready() {
                return Err(format!("the witness isn't ready before {slowdown:?}"));
            }
            cluster.begin(u64::MAX, slowdown);
            cluster.run_for(KEEPALIVE_MILLIS)?;
            if cluster.plain_status_says_ready() {
                return Err(format!("the witness is called ready despite {slowdown:?}"));
            }
            cluster.heal();
        }
        Ok(())
    }));
}

#[test]
#[ignore = "slow: tests/nightly seeds"]
fn readiness_is_as_old_as_the_speed_test() {
    check(play(with_real_periods(), 0, None, |cluster| {
        // The first rehearsal follows the first sleep.
        cluster.run_for(5_000)?;
        cluster.run_for(2 * KEEPALIVE_MILLIS)?;
        match cluster.ask(0, Replica::witness_readiness) {
            Some(it) if it.problem.is_none() && it.age >= Duration::from_millis(2 * KEEPALIVE_MILLIS) => Ok(()),
            readiness => Err(format!("the readiness is {readiness:?}")),
        }
    }));
}
