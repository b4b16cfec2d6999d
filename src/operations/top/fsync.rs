//! Estimates the part of a commit that is spent in fsync, from the durations that members report to each other for their timeouts.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use kontiki_raft::Replica;
use parking_lot::Mutex;

use super::keys::StepKey;

/// How long an estimate is reused, so that thousands of slow writes don't contend for Raft's locks.
const LIFETIME: Duration = Duration::from_millis(50);

/// The fsync that completes a quorum.
#[derive(Clone, Copy)]
pub(super) struct QuorumFsync {
    /// The step `fsync` with the member's name.
    pub key: StepKey,
    /// The duration of two fsyncs: a write waits for the one in progress, and then for its own.
    pub max_wait: Duration,
}

#[derive(Default)]
pub(super) struct FsyncEstimator {
    replica: OnceLock<Replica>,
    latest: Mutex<Option<Estimate>>,
}

struct Estimate {
    made_at: Instant,
    fsync: Option<QuorumFsync>,
}

impl FsyncEstimator {
    pub fn observe(&self, replica: &Replica) {
        self.replica.get_or_init(|| replica.clone());
    }

    /// `None` without a reachable quorum.
    pub fn estimate(&self, now: Instant) -> Option<QuorumFsync> {
        let replica = self.replica.get()?;
        let mut latest = self.latest.lock();
        latest.take_if(|estimate| now - estimate.made_at >= LIFETIME);
        latest.get_or_insert_with(|| Estimate { made_at: now, fsync: quorum_fsync(replica) }).fsync
    }
}

fn quorum_fsync(replica: &Replica) -> Option<QuorumFsync> {
    let timing = replica.timing();
    let problems = replica.problems();
    let mut voters = replica.members();
    voters.retain(|info| info.voter);

    let mut durations = Vec::new();
    for info in &voters {
        let name = info.member.name.as_str();
        let is_reachable = problems.iter().all(|problem| problem.member != name || problem.is_of_disk);
        if info.id == replica.id() {
            durations.push((timing.sync, name));
        } else if is_reachable && let Some(peer) = timing.peers.get(&info.id) {
            durations.push((peer.sync, name));
        }
    }
    durations.sort_unstable();

    let (duration, member) = durations.get(voters.len() / 2)?;
    Some(QuorumFsync { key: StepKey::new("fsync", member), max_wait: duration.saturating_mul(2) })
}
