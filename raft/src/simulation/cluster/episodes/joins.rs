//! Fixed episodes in which a member joins a site whose witness skips entries.

use std::sync::atomic::Ordering;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::tests::{play, with_real_periods};
use crate::model::operation::Operation;
use crate::simulation::Bug;
use crate::simulation::cluster::failover::check;
use crate::simulation::cluster::site::Site;
use crate::simulation::cluster::witness::WITNESS;
use crate::simulation::cluster::{Cluster, Node, Plan, calm};

/// A third box has caught up, but its disk stalls before a burst of writes. Its promotion wakes the witness, which skips.
fn promote_stalled_box(cluster: &mut Cluster) -> Result<(), String> {
    const INCARNATION: u64 = 1;
    let leader = cluster.leader();
    let node = cluster.spares.pop_front().ok_or("there is no spare")?;
    let name = node.config.name.clone();
    cluster.manage(leader, node.addition(&name, INCARNATION))?;
    let invitation = cluster.ask(leader, |leader| leader.invite(INCARNATION));
    let learner = cluster.admit(node, invitation);
    cluster.run_for(6_000)?;
    cluster.until("the witness sleeps", |cluster| cluster.ask(leader, |leader| leader.is_witness_asleep()))?;

    cluster.nodes[learner].host.disk.stall.store(1_500, Ordering::Relaxed);
    cluster.write_backlog()?;
    cluster.manage(leader, Operation::Promote { name })?;
    cluster.run_for(100)
}

#[test]
fn witness_skips_nothing_that_a_promoted_box_lacks() {
    let play_with = |bug| {
        let plan = Plan { has_witness: true, site: with_real_periods(), spares: 1, ..calm() };
        let mut cluster = Cluster::with(plan, StdRng::seed_from_u64(0), bug);
        let result = cluster.add_witness().and_then(|()| promote_stalled_box(&mut cluster));
        cluster.nodes.iter_mut().for_each(Node::end);
        result
    };
    let error = play_with(Some(Bug::SkipsDuringPromotion)).expect_err("the planted bug is detected");
    assert!(error.contains("was skipped, but"), "{error}");
    check(play_with(None));
}

#[test]
fn new_witness_votes_only_once_it_has_caught_up() {
    check(play(Site::SLOW, 0, None, |cluster| cluster.replace_member(WITNESS)));
}
