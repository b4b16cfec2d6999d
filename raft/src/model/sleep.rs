//! When a witness sleeps. These functions only decide, so that a model checker can drive them. `peer::sleep` holds the
//! state, `peer::keepalive` has the messages, and `upkeep::sleep` runs the rules.
//!
//! Each replica chooses a [`Mode`], and reports it to the witness in *keepalives*. A member that is asleep sends nothing
//! else over the uplink of its own accord, but answers every request. A *rehearsal* tests what a failover would need.
//!
//! # Invariants
//!
//! 1. To Raft, sleep is message loss. Nothing is acknowledged for the witness, and its promises and votes follow the
//!    usual rules. No mode, however outdated, can therefore lose a write or make a read stale.
//! 2. A replica's mode doesn't depend on the uplink, and no write waits for a keepalive or a rehearsal.
//! 3. A sleeping witness suspects nobody, so it neither campaigns nor grants a pre-vote. When it wakes, it asks the
//!    leader for heartbeats, and waits a whole timeout for them.
//! 4. One replica is enough to wake the witness. A witness without recent keepalives is awake.
//! 5. A sleeping witness can't tell whether a drive has lost writes. So a replica that has just started compares logs with
//!    the others before it relies on the witness (`consensus::boot_check`).

use std::time::Duration;

use kontiki_storage::level;
use serde::{Deserialize, Serialize};

use super::config::Timing;
use super::identity::is_witness;
use super::types::Membership;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// From this feature level on, a replica records that its witness is awake and reports the age of its oldest evidence, and a
/// witness relays the replicas' last entries.
pub(crate) const BOOT_CHECK_LEVEL: u32 = level::ROLLOUTS;

/// How long the witness stays awake after it was last needed.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(2);
/// How long a leader is more patient after a late replica has woken the witness. A machine with frequent hiccups then
/// costs at most one wake in this time (`repeated_disk_hiccups_wake_the_witness_once`).
pub(crate) const PATIENCE_TIME: Duration = Duration::from_secs(600);

/// The delays that wake the witness. The silence is three heartbeats.
const DELAY_LIMITS: Delays = Delays { silence: Duration::from_millis(250), backlog: Duration::from_millis(750) };
/// The limits during [`PATIENCE_TIME`]. Longer delays count as faults even without sleep.
const PATIENT_DELAY_LIMITS: Delays = Delays { silence: Duration::from_millis(700), backlog: Duration::from_secs(2) };

/// What a replica needs from the witness. The witness itself is only ever asleep or awake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Mode {
    Asleep,
    Awake,
    /// Awake, because this replica hears from no leading replica. The witness wakes the other replicas.
    Leaderless,
}

/// Why a replica needs the witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WakeCause {
    /// A replica is silent, slow or faulty.
    LateReplica,
    Election,
    /// A membership change, a leadership transfer, a shutdown or a key rotation.
    Operation,
    Rehearsal,
}

impl WakeCause {
    pub(crate) fn label(self) -> &'static str {
        match self {
            WakeCause::LateReplica => "late_replica",
            WakeCause::Election => "election",
            WakeCause::Operation => "operation",
            WakeCause::Rehearsal => "rehearsal",
        }
    }
}

/// What a replica knows when it chooses its mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Situation {
    /// The feature level and the membership ([`permits_sleep`]) allow sleep.
    pub(crate) is_permitted: bool,
    /// This replica leads, or follows a replica that it doesn't suspect.
    pub(crate) has_leader: bool,
    /// A [`WakeCause`] is in effect.
    pub(crate) is_needed: bool,
}

/// How long a replica has kept its leader waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Delays {
    /// For any answer, beyond the usual round trip.
    pub(crate) silence: Duration,
    /// For an acknowledgment, which may wait for the replica's disk.
    pub(crate) backlog: Duration,
}

/// The intervals of sleep. They are multiples of [`Timing::audit`], so that tests can shorten them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Periods {
    /// 25 s, which also keeps a NAT mapping alive.
    pub(crate) keepalive: Duration,
    /// How long the witness relies on a keepalive. It outlasts the loss of one.
    pub(crate) keepalive_lifetime: Duration,
    /// One hour.
    pub(crate) rehearsal: Duration,
    /// How long a replica that has just started waits for the others. Two minutes cover a boot after a power cut.
    pub(crate) boot_wait: Duration,
}

impl Periods {
    pub(crate) fn of(timing: &Timing) -> Periods {
        Periods {
            keepalive: 5 * timing.audit,
            keepalive_lifetime: 12 * timing.audit,
            rehearsal: 720 * timing.audit,
            boot_wait: 24 * timing.audit,
        }
    }
}

/// Whether a sleeping witness could take part in a failover, as one replica last found.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessReadiness {
    /// The age of the oldest evidence, which is usually the last rehearsal.
    pub age: Duration,
    /// Why the witness is not ready.
    pub problem: Option<String>,
}

/// Whether the witness votes, and the replicas are a quorum without it.
pub(crate) fn permits_sleep(membership: &Membership) -> bool {
    matches!(&membership.get_joint_config()[..], [voters] if voters.len() > 2 && voters.iter().copied().any(is_witness))
}

pub(crate) fn replica_mode(situation: &Situation) -> Mode {
    if !situation.has_leader {
        Mode::Leaderless
    } else if situation.is_permitted && !situation.is_needed {
        Mode::Asleep
    } else {
        Mode::Awake
    }
}

/// Whether the witness sleeps, given the last mode of each replica that has sent a keepalive recently.
pub(crate) fn witness_sleeps(modes: impl IntoIterator<Item = Mode>) -> bool {
    let mut modes = modes.into_iter().peekable();
    modes.peek().is_some() && modes.all(|mode| mode == Mode::Asleep)
}

/// Whether the leader needs the witness in place of a voting replica.
pub(crate) fn is_late(delays: Delays, is_faulty: bool, is_patient: bool) -> bool {
    #[cfg(test)]
    if Host::has_bug(Bug::NeverWakes) {
        return false;
    }
    let limits = if is_patient { PATIENT_DELAY_LIMITS } else { DELAY_LIMITS };
    is_faulty || delays.silence >= limits.silence || delays.backlog >= limits.backlog
}

/// Whether a voter shares a candidate's suspicion. The leader's silence means nothing to a sleeping witness.
pub(crate) fn shares_suspicion(suspects: bool, is_sleeping_witness: bool) -> bool {
    #[cfg(test)]
    if is_sleeping_witness && Host::has_bug(Bug::SleeperVotesWithoutAsking) {
        return true;
    }
    suspects && !is_sleeping_witness
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::Mode::{Asleep, Awake, Leaderless};
    use super::*;
    use crate::model::identity::witness_id;
    use crate::model::types::{Member, NodeId};

    #[test]
    fn witness_sleeps_only_if_every_replica_that_it_hears_agrees() {
        assert!(witness_sleeps([Asleep, Asleep]) && witness_sleeps([Asleep]));
        assert!(!witness_sleeps([Asleep, Awake]) && !witness_sleeps([Leaderless, Asleep]));
        assert!(!witness_sleeps([]));
    }

    #[test]
    fn sleep_needs_a_voting_witness_and_a_quorum_of_replicas() {
        let witness = witness_id("w", 7);
        let permits = |configs: &[&[NodeId]]| {
            let member = |id: NodeId| (id, Member { name: id.to_string(), address: String::new() });
            let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
            permits_sleep(&Membership::new(configs, BTreeMap::from([1, 2, 3, witness].map(member))).unwrap())
        };
        assert!(permits(&[&[1, 2, witness]]) && permits(&[&[1, 2, 3, witness]]));
        assert!(!permits(&[&[1, witness]]), "every write needs the witness");
        assert!(!permits(&[&[1, 2, 3]]), "a learner must catch up");
        assert!(!permits(&[&[1, 2, witness], &[1, 3, witness]]), "a joint configuration");
    }

    #[test]
    fn patience_covers_hiccups_but_not_failures() {
        for (silence, backlog, is_faulty, expected, event) in [
            (90, 400, false, [false, false], "a slow fsync"),
            (0, 1500, false, [true, false], "an SD card's hiccup"),
            (450, 450, false, [true, false], "a stalled process"),
            (720, 0, false, [true, true], "a power cut"),
            (0, 2000, false, [true, true], "a hung disk"),
            (0, 0, true, [true, true], "a full disk"),
        ] {
            let delays = Delays { silence: Duration::from_millis(silence), backlog: Duration::from_millis(backlog) };
            assert_eq!([false, true].map(|is_patient| is_late(delays, is_faulty, is_patient)), expected, "{event}");
        }
    }
}
