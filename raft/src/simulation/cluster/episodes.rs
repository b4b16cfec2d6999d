//! What a site is promised, as *episodes* that begin and end with a healthy cluster. A seed plays a few in any order.
//!
//! | promise | checked by |
//! |---|---|
//! | No acknowledged write is lost, and no read is stale. | `invariants`, `skips` and the clients, throughout |
//! | The site survives what a witness on its LAN survives. | `lose_box`, `swap_boxes`, `roll_back`, `split_lan` |
//! | No state of the uplink delays a write or causes an election. | `disturb_uplink` |
//! | The witness is called ready only if a failover would be prompt. | `test_status`, which then cuts a box's power |
//! | A slow link isn't taken for a dead one. | `congestion` |
//! | A box whose drive has lost writes doesn't win through a sleeping witness. | `boots` |
//!
//! The checks see only what a client or an operator sees. The replicas, or *boxes*, are machines 0 and 1.

mod boots;
mod congestion;
mod joins;
mod steps;
mod tests;
mod wakes;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use self::steps::Trouble;
use super::failover::{kill, silence};
use super::witness::WITNESS;
use super::{Cluster, Fault, RECOVERY_MILLIS, STEADY_MILLIS};
use crate::model::sleep::Periods;
use crate::replica::Replica;

/// How long a request may take while both boxes work, in milliseconds.
const LOCAL_MILLIS: u64 = 30;
/// How long writes may pause when a box dies.
const FAILOVER_MILLIS: u64 = 2_000;
/// The same if the uplink has trouble, but the witness is still called ready.
const PROMPT_MILLIS: u64 = 5_000;
/// How long probes take to report a fault of a witness that doesn't sleep.
const REPORT_MILLIS: u64 = 5_000;
/// Takes five seconds on the uplink.
const BACKLOG_BYTES: usize = 80_000;
const SMALL_BYTES: usize = 100;
const DAYS_DOWN: Duration = Duration::from_secs(3 * 86_400);

type Episode = fn(&mut Cluster) -> Result<(), String>;

const EPISODES: [(&str, Episode); 13] = [
    ("disturb_uplink", |cluster| cluster.with_any_trouble(Cluster::disturb_uplink)),
    ("test_status", |cluster| cluster.with_any_trouble(Cluster::test_status)),
    ("lose_box", Cluster::lose_box),
    ("lose_box_after_outage", Cluster::lose_box_after_outage),
    ("swap_boxes", Cluster::swap_boxes),
    ("roll_back", Cluster::roll_back),
    ("split_lan", Cluster::split_lan),
    ("isolate_leader", Cluster::isolate_leader),
    ("interrupt_campaign", Cluster::interrupt_campaign),
    ("send_large_entry", Cluster::send_large_entry),
    ("slow_down_disk", Cluster::slow_down_disk),
    ("replace_member", Cluster::replace_any_member),
    ("rotate_keys", Cluster::rotate_keys),
];

impl Cluster {
    pub(super) fn play_episodes(&mut self) -> Result<(), String> {
        if self.plan.site.upgrades {
            self.play_episode("upgrade_members", Cluster::upgrade_members)?;
        }
        for _ in 0..self.plan.episodes {
            let (name, episode) = *EPISODES.choose(&mut self.rng).expect("an episode");
            self.play_episode(name, episode)?;
        }
        Ok(())
    }

    fn play_episode(&mut self, name: &str, episode: Episode) -> Result<(), String> {
        self.until_healthy()?;
        // Meets the timers in another phase, and sometimes after probes have backed off.
        let phase = self.rng.random_range(0..1_000) + if self.rng.random_bool(0.3) { STEADY_MILLIS } else { 0 };
        self.run_for(phase)?;
        tracing::info!(now = self.network.now(), name, leader = self.leader(), "episode");
        episode(self).map_err(|error| format!("{name}: {error}\n{}", self.describe()))?;
        self.heal();

        // A stream that a fault has broken shows only when it is used.
        for at in 0..WITNESS {
            self.write(at, SMALL_BYTES, RECOVERY_MILLIS)?;
            self.read(at, RECOVERY_MILLIS)?.ok_or("a box serves no reads after the episode")?;
        }
        Ok(())
    }

    fn disturb_uplink(&mut self, trouble: Trouble) -> Result<(), String> {
        self.expect_no_election(|cluster| {
            cluster.begin_trouble(trouble);
            let millis = cluster.rng.random_range(300..4_000);
            cluster.serve_locally(millis)?;
            cluster.heal();
            cluster.serve_locally(1_500)?;
            // Only a keepalive shows that a mapping is gone. Before that, a failover has the limit of a troubled uplink
            // (`wake_replaces_connections_that_the_nat_has_dropped`).
            if matches!(trouble, Trouble::SomeMappingsDropped | Trouble::NewPublicAddress) {
                cluster.until_keepalive()?;
            }
            cluster.until_healthy()
        })
    }

    fn test_status(&mut self, trouble: Trouble) -> Result<(), String> {
        self.begin_trouble(trouble);
        let began = self.network.now();
        self.write_backlog()?;
        let wait = self.rng.random_range(0..REPORT_MILLIS);
        self.run_for(wait)?;

        // An answer may have been on its way.
        let silence = Duration::from_millis((self.network.now() - began).saturating_sub(500));
        let is_silent = matches!(trouble, Trouble::Outage | Trouble::WitnessDown | Trouble::WitnessFrozen);
        let at = self.rng.random_range(0..WITNESS);
        let readiness = self.ask(at, Replica::witness_readiness);
        if is_silent && readiness.is_some_and(|readiness| readiness.problem.is_none() && readiness.age < silence) {
            return Err("the witness is called ready as of a time when it was silent".into());
        }
        self.fail_box_if_check_passes(at)
    }

    fn fail_box_if_check_passes(&mut self, at: usize) -> Result<(), String> {
        let survives = self.call(at, "the check", RECOVERY_MILLIS, |replica| async move {
            let readiness = replica.cluster_witness_readiness(true).await;
            readiness.iter().all(|(_, readiness)| readiness.problem.is_none()) && replica.problems().is_empty()
        })?;
        if !survives {
            return Ok(());
        }
        self.fail_box(PROMPT_MILLIS).map_err(|error| format!("the witness is called ready, but {error}"))
    }

    fn lose_box(&mut self) -> Result<(), String> {
        // A witness that is awake is sent a burst at once, and needs time for it.
        if self.is_asleep() {
            self.write_backlog()?;
        }
        self.fail_box(FAILOVER_MILLIS)
    }

    fn lose_box_after_outage(&mut self) -> Result<(), String> {
        self.begin_trouble(Trouble::Outage);
        self.network.drop_mappings(1.0);
        self.write_backlog()?;
        self.run_for(3_000)?;
        self.heal();

        // Only a keepalive can show that the mappings are gone.
        self.until_keepalive()?;
        self.until_healthy()?;
        self.fail_box(FAILOVER_MILLIS)
    }

    /// One box is down for days. Then the other dies, and the first returns.
    fn swap_boxes(&mut self) -> Result<(), String> {
        let first = self.rng.random_range(0..WITNESS);
        let second = 1 - first;
        self.write_backlog()?;
        kill(self, first);
        self.write(second, SMALL_BYTES, RECOVERY_MILLIS)?;
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            process.runtime.spawn(tokio::time::advance(DAYS_DOWN));
        }
        let mut revision = 0;
        for _ in 0..15 {
            revision = self.write(second, SMALL_BYTES, RECOVERY_MILLIS)?;
        }

        kill(self, second);
        match self.rng.random_range(0..3) {
            0 => self.crash(WITNESS, 0),
            1 => self.network.drop_mappings(1.0),
            _ => {}
        }
        self.run_for(500)?;
        self.nodes[first].wakes_at = 0;
        self.run_for(self.boot_wait_millis(first))?;
        self.write(first, SMALL_BYTES, RECOVERY_MILLIS)?;
        self.expect_no_stale_read(first, revision, FAILOVER_MILLIS)
    }

    /// How long a box that has just booted waits for the other one before it relies on the witness.
    fn boot_wait_millis(&self, at: usize) -> u64 {
        let wait = Periods::of(&self.nodes[at].config.timing).boot_wait;
        if self.plan.site.sleep.is_some() { wait.as_millis() as u64 } else { 0 }
    }

    /// A box returns with a disk image from before the last keepalive, while the other is down.
    fn roll_back(&mut self) -> Result<(), String> {
        let at = self.rng.random_range(0..WITNESS);
        let other = 1 - at;
        let image = self.take_image(at);
        self.write(other, SMALL_BYTES, RECOVERY_MILLIS)?;
        self.until_healthy()?;
        self.until_keepalive()?;
        let revision = self.write(other, SMALL_BYTES, FAILOVER_MILLIS)?;
        self.run_for(500)?;
        // A witness that is awake protects a write only once it has arrived, and other clients may still be writing.
        let last_entry = |cluster: &Cluster, at| cluster.ask(at, |member| member.log().last());
        let has_arrived = |cluster: &Cluster| last_entry(cluster, WITNESS) >= last_entry(cluster, cluster.leader());
        self.until("the witness has all entries", |cluster| cluster.is_asleep() || has_arrived(cluster))?;

        kill(self, other);
        self.install(at, &image);
        self.switch_on(at);
        // No step may take longer than a recovery, so a long wait takes several reads.
        let mut left = self.boot_wait_millis(at) + 4_000;
        while left > 0 {
            let millis = left.min(RECOVERY_MILLIS * 2 / 3);
            self.expect_no_stale_read(at, revision, millis)?;
            left -= millis;
        }
        self.heal();
        self.write(at, SMALL_BYTES, RECOVERY_MILLIS).map(drop)
    }

    /// The boxes lose each other, but both reach the witness. It sides with the leader.
    fn split_lan(&mut self) -> Result<(), String> {
        let leader = self.leader();
        self.expect_no_election(|cluster| {
            cluster.cut_off(leader, &[1 - leader]);
            let idle = cluster.rng.random_range(0..1_500);
            cluster.run_for(idle)?;
            cluster.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
            cluster.run_for(1_000)
        })
    }

    /// The leader is suspended and replaced, and resumes without a network.
    fn isolate_leader(&mut self) -> Result<(), String> {
        let old = self.leader();
        silence(self, old);
        self.cut_off(old, &[1 - old, WITNESS]);
        let revision = self.write(1 - old, SMALL_BYTES, FAILOVER_MILLIS)?;
        self.nodes[old].wakes_at = 0;
        self.expect_no_stale_read(old, revision, 500)
    }

    /// The uplink fails just as the witness campaigns, and the boxes go on in their term. The witness can't follow an
    /// earlier term than its own, so its return must cost an election, but only one.
    fn interrupt_campaign(&mut self) -> Result<(), String> {
        self.begin_trouble(Trouble::Outage);
        self.call(WITNESS, "the campaign", RECOVERY_MILLIS, |witness| async move { witness.campaign().await })?;
        self.serve_locally(3_000)?;

        let term = self.term();
        self.heal();
        let end = self.network.now() + 2 * RECOVERY_MILLIS;
        while self.ask(0, |replica| replica.status().term) < term && self.network.now() < end {
            self.write(0, SMALL_BYTES, FAILOVER_MILLIS)?;
            self.run_for(150)?;
        }
        self.write(0, SMALL_BYTES, FAILOVER_MILLIS)?;
        self.until_healthy()?;
        // openraft lets a box with a higher ID than the witness win in the same term.
        if self.term() > term + 1 {
            return Err(format!("the term went from {term} to {}", self.term()));
        }
        self.fail_box(FAILOVER_MILLIS)
    }

    /// An entry that takes longer than any timeout commits with the witness, in less time than two transfers.
    fn send_large_entry(&mut self) -> Result<(), String> {
        let leader = self.leader();
        kill(self, 1 - leader);
        self.write(leader, SMALL_BYTES, FAILOVER_MILLIS)?;
        self.expect_no_election(|cluster| cluster.write(leader, BACKLOG_BYTES, 9_000).map(drop))
    }

    /// The witness commits entries that one box has not fsynced yet.
    fn slow_down_disk(&mut self) -> Result<(), String> {
        let at = self.rng.random_range(0..WITNESS);
        self.nodes[at].host.disk.sync_millis.store(self.rng.random_range(300..1_200), Ordering::Relaxed);
        self.begin(u64::MAX, Fault::SlowDisk(at));
        self.ask(self.leader(), |leader| leader.wake_witness(Duration::from_secs(1)));
        (0..8).try_for_each(|_| self.write(1 - at, SMALL_BYTES, RECOVERY_MILLIS).map(drop))?;
        self.crash(at, 0);
        Ok(())
    }

    fn replace_any_member(&mut self) -> Result<(), String> {
        let at = self.rng.random_range(0..=WITNESS);
        self.replace_member(at)
    }

    /// A new machine takes a member's place. A new witness gets a new log encryption key.
    fn replace_member(&mut self, at: usize) -> Result<(), String> {
        self.write_backlog()?;
        let last_index = |member: &Replica| member.status().last_log_index;
        let backlog_end = self.ask(self.leader(), last_index);
        self.rejoin(at, usize::from(at == 0))?;
        if self.ask(at, last_index) < backlog_end {
            return Err("the new member votes before it has caught up".into());
        }
        self.until_healthy()?;
        self.fail_box(FAILOVER_MILLIS)
    }

    /// The calls of a key rotation: the leader sends the witness a certificate, and all members test new connections.
    fn rotate_keys(&mut self) -> Result<(), String> {
        const TIMEOUT: Duration = Duration::from_secs(5);
        self.expect_no_election(|cluster| {
            let leader = cluster.leader();
            let witness = cluster.ask(WITNESS, Replica::id);
            cluster
                .ask(WITNESS, |witness| witness.answer_about_keys(Arc::new(|request| async { Ok(request) }.boxed())));
            cluster.call(leader, "the key request", RECOVERY_MILLIS, move |leader| async move {
                leader.wake_witness(Duration::from_secs(1));
                leader.ask_about_keys(witness, vec![7; 2_000].into(), TIMEOUT).await
            })??;
            for (from, to) in [(0, WITNESS), (1, WITNESS), (WITNESS, 0), (WITNESS, 1)] {
                let id = cluster.ask(to, Replica::id);
                let connect = move |member: Replica| async move { member.try_connection(id, None).await };
                cluster.call(from, "a new connection", RECOVERY_MILLIS, connect)??;
            }
            Ok(())
        })
    }

    /// Upgrades the members in any order. Each mix of releases survives the loss of a box.
    fn upgrade_members(&mut self) -> Result<(), String> {
        let mut order = [0, 1, WITNESS];
        order.shuffle(&mut self.rng);
        for at in order {
            self.until_healthy()?;
            if (0..WITNESS).any(|at| self.ask(at, Replica::witness_sleeps)) {
                return Err("a box expects keepalives before all members are upgraded".into());
            }
            self.upgrade(at);
            self.nodes[at].wakes_at = u64::MAX;
            self.write(usize::from(at == 0), SMALL_BYTES, FAILOVER_MILLIS)?;
            self.heal();
        }
        Ok(())
    }
}
