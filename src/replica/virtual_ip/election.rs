//! Who has the address: rules without I/O.
//!
//! The address moves only if it must, because each move ends the connections of all clients. So nobody takes it from a holder
//! that is heard. The holder gives it up, to another holder with a better claim or to a replica that can serve more. Only if
//! it fails to do so, because it receives nothing, does that replica take the address.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The interval between heartbeats.
pub const INTERVAL: Duration = Duration::from_millis(75);
/// A replica without a heartbeat for this time is gone.
pub const SILENCE: Duration = Duration::from_millis(300);
/// How long another replica must have a higher rank than the holder. After an election, one is ready a little before the next.
const PATIENCE: Duration = Duration::from_millis(1500);
/// How long the last holder proves that no other machine uses the address.
const SUCCESSION_TIME: Duration = Duration::from_secs(5);

/// What a replica can do for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// It stops, or can't have the address.
    Out,
    /// It answers health checks and `kontiki status`.
    Starting,
    /// It also serves watches and stale reads.
    Stale,
    /// It is ready, but no other ready replica can connect to it.
    Blocked,
    Ready,
}

/// What a replica says about itself. Of two holders, the greater one stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    pub rank: Rank,
    /// Present for a holder. It grows with each move, and is 0 for a replica that has heard nobody since it took the address.
    pub epoch: Option<u64>,
    pub id: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Without a predecessor, another machine may be using the address.
    Take {
        has_predecessor: bool,
    },
    /// Another replica has the address too, and will give it up.
    Insist,
    Release,
}

pub struct Election {
    pub own: Claim,
    peers: BTreeMap<u64, (Claim, Instant)>,
    /// The silence of others counts from this time.
    listens_since: Instant,
    last_step: Instant,
    highest_epoch: u64,
    /// When a replica last had the address.
    last_held: Option<Instant>,
    outranked_since: Option<Instant>,
    /// Since when the holder should have given way to this replica.
    awaits_since: Option<Instant>,
}

impl Election {
    pub fn new(id: u64, now: Instant) -> Election {
        Election {
            own: Claim { rank: Rank::Out, epoch: None, id },
            peers: BTreeMap::new(),
            listens_since: now,
            last_step: now,
            highest_epoch: 0,
            last_held: None,
            outranked_since: None,
            awaits_since: None,
        }
    }

    pub fn hear(&mut self, claim: Claim, now: Instant) {
        if let Some(epoch) = claim.epoch {
            (self.highest_epoch, self.last_held) = (self.highest_epoch.max(epoch), Some(now));
        }
        self.peers.insert(claim.id, (claim, now));
    }

    pub fn peers(&self) -> impl Iterator<Item = Claim> {
        self.peers.values().map(|(claim, _)| *claim)
    }

    /// Call it after each heartbeat, and at least once in an [`INTERVAL`].
    pub fn step(&mut self, rank: Rank, now: Instant) -> Option<Step> {
        // A replica that was stalled has missed heartbeats.
        if now - std::mem::replace(&mut self.last_step, now) > 2 * INTERVAL {
            self.listens_since = now;
        }
        let has_listened = now - self.listens_since >= SILENCE;
        if has_listened {
            self.peers.retain(|_, (_, heard)| now - *heard < SILENCE);
        }
        self.own.rank = rank;
        let rival = self.peers().filter(|peer| peer.epoch.is_some()).max();
        self.awaits_since = rival.filter(|rival| rival.rank < rank).map(|_| self.awaits_since.unwrap_or(now));
        let Some(epoch) = self.own.epoch else {
            let is_free = rival.is_none() || self.awaits_since.is_some_and(|since| now - since >= 2 * PATIENCE);
            let is_best = self.peers().all(|peer| peer < self.own);
            if !has_listened || rank == Rank::Out || !is_free || !is_best {
                return None;
            }
            self.own.epoch = Some(if self.peers.is_empty() { 0 } else { self.highest_epoch.saturating_add(1) });
            self.outranked_since = None;
            return Some(Step::Take { has_predecessor: self.last_held.is_some_and(|at| now - at < SUCCESSION_TIME) });
        };
        let is_outranked = self.peers().any(|peer| peer.rank > rank);
        self.outranked_since = is_outranked.then(|| self.outranked_since.unwrap_or(now));
        let is_overdue = self.outranked_since.is_some_and(|since| now - since >= PATIENCE);
        if rank == Rank::Out || is_overdue || rival.is_some_and(|rival| rival > self.own) {
            self.own.epoch = None;
            return Some(Step::Release);
        }
        // After its own stall, it knows only old heartbeats, in which nobody has taken over yet.
        if rival.is_none() && !self.peers.is_empty() && has_listened && epoch == 0 {
            self.own.epoch = Some(self.highest_epoch.saturating_add(1));
        }
        self.highest_epoch = self.highest_epoch.max(epoch);
        rival.map(|_| Step::Insist)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    struct Segment {
        now: Instant,
        replicas: Vec<Election>,
        ranks: [Rank; 3],
        /// Replicas with the same number hear each other.
        sides: [u8; 3],
        deaf: Option<usize>,
    }

    impl Segment {
        fn new() -> Segment {
            let now = Instant::now();
            let replicas = (0..3).map(|id| Election::new(id, now)).collect();
            Segment { now, replicas, ranks: [Rank::Ready; 3], sides: [0; 3], deaf: None }
        }

        /// Returns the holders after this time.
        fn run(&mut self, milliseconds: u64) -> Vec<usize> {
            let end = self.now + Duration::from_millis(milliseconds);
            while self.now < end {
                self.now += INTERVAL;
                for from in 0..3 {
                    self.replicas[from].step(self.ranks[from], self.now);
                    let claim = self.replicas[from].own;
                    for to in
                        (0..3).filter(|to| *to != from && Some(*to) != self.deaf && self.sides[*to] == self.sides[from])
                    {
                        self.replicas[to].hear(claim, self.now);
                    }
                }
            }
            (0..3).filter(|index| self.replicas[*index].own.epoch.is_some()).collect()
        }
    }

    #[test]
    fn address_moves_only_if_it_must() {
        let mut segment = Segment::new();
        assert_eq!(segment.run(1000), [2]);
        // The holder is cut off, and returns.
        segment.sides[2] = 1;
        assert_eq!(segment.run(450), [1, 2]);
        segment.sides[2] = 0;
        assert_eq!(segment.run(150), [1]);
        // Another replica does.
        segment.sides[2] = 1;
        assert_eq!(segment.run(450), [1, 2]);
        segment.sides[2] = 0;
        assert_eq!(segment.run(150), [1]);
        // The holder is the last to be ready after an election.
        segment.ranks[1] = Rank::Stale;
        assert_eq!(segment.run(1000), [1]);
        segment.ranks = [Rank::Stale; 3];
        assert_eq!(segment.run(10_000), [1]);
        segment.ranks[0] = Rank::Ready;
        assert_eq!(segment.run(2000), [0]);
    }

    #[test]
    fn holder_that_hears_nobody_is_displaced_once_it_serves_less() {
        let mut segment = Segment::new();
        assert_eq!(segment.run(1000), [2]);
        segment.deaf = Some(2);
        assert_eq!(segment.run(10_000), [2]);
        segment.ranks[2] = Rank::Stale;
        assert_eq!((segment.run(2500), segment.run(1000), segment.run(10_000)), (vec![2], vec![1, 2], vec![1, 2]));
        (segment.deaf, segment.ranks[2]) = (None, Rank::Ready);
        assert_eq!(segment.run(150), [1]);
    }

    #[test]
    fn stalled_replica_listens_before_it_takes_the_address() {
        let mut segment = Segment::new();
        segment.run(1000);
        assert_eq!(segment.replicas[1].step(Rank::Ready, segment.now + Duration::from_secs(10)), None);
    }

    #[test]
    fn one_of_the_best_has_the_address_after_any_faults() {
        for seed in 0..300 {
            let (mut random, mut segment) = (StdRng::seed_from_u64(seed), Segment::new());
            for _ in 0..10 {
                let ranks = [Rank::Out, Rank::Starting, Rank::Stale, Rank::Ready];
                segment.ranks = [(); 3].map(|()| ranks[random.random_range(0..4)]);
                segment.sides = [(); 3].map(|()| random.random_range(0..2));
                segment.run(random.random_range(0..2500));
            }
            segment.sides = [0; 3];
            let holders = segment.run(2500);
            let best = segment.ranks.into_iter().max().filter(|best| *best != Rank::Out);
            let ranks: Vec<Rank> = holders.iter().map(|index| segment.ranks[*index]).collect();
            assert_eq!(ranks, Vec::from_iter(best), "seed {seed}");
            assert_eq!(segment.run(10_000), holders, "seed {seed}");
        }
    }
}
