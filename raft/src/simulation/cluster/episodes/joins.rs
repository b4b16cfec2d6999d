//! Fixed episodes in which a member joins a site whose witness skips entries.

use std::sync::atomic::Ordering;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::Episode;
use super::tests::{play, with_real_periods};
use crate::model::operation::Operation;
use crate::replica::Replica;
use crate::simulation::cluster::failover::check;
use crate::simulation::cluster::site::Site;
use crate::simulation::cluster::witness::WITNESS;
use crate::simulation::cluster::{Cluster, Fault, Node, Plan, RECOVERY_MILLIS, calm};
use crate::simulation::{Bug, print_logs};

/// Plays an episode that adds the witness itself, and may add a third box.
fn play_with_spare(site: Site, bug: Option<Bug>, episode: Episode) -> Result<(), String> {
    print_logs();
    let mut cluster =
        Cluster::with(Plan { has_witness: true, site, spares: 1, ..calm() }, StdRng::seed_from_u64(0), bug);
    let result = episode(&mut cluster);
    cluster.nodes.iter_mut().for_each(Node::end);
    result
}

/// Adds the third box as a learner, and returns its index and name. It starts with the next step.
fn add_box(cluster: &mut Cluster, leader: usize) -> Result<(usize, String), String> {
    const INCARNATION: u64 = 1;
    let node = cluster.spares.pop_front().ok_or("there is no spare")?;
    let name = node.config.name.clone();
    cluster.manage(leader, node.addition(&name, INCARNATION))?;
    let invitation = cluster.ask(leader, |leader| leader.invite(INCARNATION));
    Ok((cluster.admit(node, invitation), name))
}

/// A third box has caught up, but its disk stalls before a burst of writes. Its promotion wakes the witness, which skips.
fn promote_stalled_box(cluster: &mut Cluster) -> Result<(), String> {
    cluster.add_witness()?;
    let leader = cluster.leader();
    let (learner, name) = add_box(cluster, leader)?;
    cluster.run_for(6_000)?;
    cluster.until("the witness sleeps", |cluster| cluster.ask(leader, |leader| leader.is_witness_asleep()))?;

    cluster.nodes[learner].host.disk.stall.store(1_500, Ordering::Relaxed);
    cluster.write_backlog()?;
    cluster.manage(leader, Operation::Promote { name })?;
    cluster.run_for(100)
}

#[test]
fn witness_skips_nothing_that_a_promoted_box_lacks() {
    let play_with = |bug| play_with_spare(with_real_periods(), bug, promote_stalled_box);
    let error = play_with(Some(Bug::SkipsDuringPromotion)).expect_err("the planted bug is detected");
    assert!(error.contains("was skipped, but"), "{error}");
    check(play_with(None));
}

/// A new box meets the witness first, and then lingers in a membership from before the witness joined.
fn add_box_that_replays_the_log(cluster: &mut Cluster) -> Result<(), String> {
    for _ in 0..20 {
        cluster.write(0, 200_000, RECOVERY_MILLIS)?;
    }
    cluster.add_witness()?;
    cluster.run_for(3_000)?;

    let leader = cluster.leader();
    let (learner, name) = add_box(cluster, leader)?;
    let holds = |cluster: &Cluster, test: fn(&Replica) -> bool| {
        let is_running = cluster.running.lock().get(learner).is_some_and(Option::is_some);
        is_running && cluster.ask(learner, test)
    };
    let knows_option: fn(&Replica) -> bool = |replica| replica.witness_readiness().is_some();

    cluster.begin(u64::MAX, Fault::Cut(leader, learner));
    cluster.until("the box knows of the sleep option", |cluster| holds(cluster, knows_option))?;
    cluster.heal();
    cluster.until("the box replays the log", |cluster| holds(cluster, |replica| replica.members().len() == 2))?;
    cluster.begin(u64::MAX, Fault::Cut(leader, learner));
    cluster.until("the box forgets the witness", |cluster| !holds(cluster, knows_option))?;
    cluster.heal();

    cluster.manage(leader, Operation::Promote { name })?;
    cluster.until("the witness sleeps", Cluster::is_asleep)
}

#[test]
fn witness_sleeps_again_after_a_box_has_joined() {
    let site = Site { sleep: Site::SLEEP.sleep, ..Site::default() };
    let error = play_with_spare(site, Some(Bug::ForgetsSleepOption), add_box_that_replays_the_log);
    let error = error.expect_err("the planted bug is detected");
    assert!(error.contains("the witness sleeps"), "{error}");
    check(play_with_spare(site, None, add_box_that_replays_the_log));
}

#[test]
fn new_witness_votes_only_once_it_has_caught_up() {
    check(play(Site::SLOW, 0, None, |cluster| cluster.replace_member(WITNESS)));
}
