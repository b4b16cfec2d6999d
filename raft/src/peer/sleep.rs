//! The gate that all periodic traffic to and from a witness obeys ([`Sleep::pauses`]), and the state behind it. The rules
//! and their invariants are in `model::sleep`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::log::Log;
use crate::model::config::{StartError, Timing};
use crate::model::identity::is_witness;
use crate::model::sleep::{BOOT_CHECK_LEVEL, Mode, PATIENCE_TIME, Periods, WakeCause, witness_sleeps};
use crate::model::types::NodeId;
use crate::runtime::watch;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// The key of a replica's row with the witness that may sleep. It covers a restart while the uplink is down.
const ROW: &[u8] = b"m/sleeper";
/// The key of a replica's row that says whether it commits with the witness, which is therefore awake. Such a replica needn't
/// wait for the others after a start (`consensus::boot_check`). Rows and entries share one write-ahead log, so a drive that has
/// kept the row has kept the entries before it, and the witness was awake for those after it.
const AWAKE_ROW: &[u8] = b"m/witness-awake";

/// A replica's report of its mode.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Keepalive {
    pub(crate) mode: Mode,
    /// The shortest recent round trip. A sleeping witness sends no probes to measure it.
    pub(super) round_trip: Option<Duration>,
    process: u64,
    /// Orders the keepalives of one process. One may be overtaken when a connection is replaced.
    sequence: u64,
}

pub(crate) struct Sleep {
    own: NodeId,
    log: Log,
    pub(crate) periods: Periods,
    mode: watch::Sender<Mode>,
    /// Signals that a replica must choose its mode again.
    prompts: watch::Sender<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The witness that has the sleep option.
    sleeper: Option<NodeId>,
    /// On a replica, the content of [`AWAKE_ROW`].
    depends_on_witness: bool,
    /// Whether this replica's drive may have lost entries that the witness has never seen.
    is_log_in_doubt: bool,
    /// On a replica, why and until when the witness is needed.
    need: Option<(WakeCause, Instant)>,
    /// On a replica, the end of [`PATIENCE_TIME`].
    patient_until: Option<Instant>,
    /// On a replica, the number of keepalives sent.
    sequence: u64,
    /// On the witness, each replica's last keepalive, and when it expires.
    keepalives: BTreeMap<NodeId, (Keepalive, Instant)>,
    /// On the witness, the replicas that are comparing logs after a boot, and until when it tries to connect to them.
    booting: BTreeMap<NodeId, Instant>,
}

impl Sleep {
    pub(super) fn read(own: NodeId, log: &Log, timing: &Timing) -> Result<Sleep, StartError> {
        let sleeper = log.row::<Option<NodeId>>(ROW, "the id of the sleeping witness")?.flatten();
        let depends_on_witness = log.row(AWAKE_ROW, "whether the witness is awake")?.unwrap_or(false);
        let is_log_in_doubt = sleeper.is_some();
        #[cfg(test)]
        let is_log_in_doubt = is_log_in_doubt && !(depends_on_witness && Host::has_bug(Bug::TrustsOutdatedRecord));
        Ok(Sleep {
            own,
            log: log.clone(),
            periods: Periods::of(timing),
            mode: watch::Sender::new(Mode::Awake),
            prompts: watch::Sender::default(),
            state: Mutex::new(State { sleeper, depends_on_witness, is_log_in_doubt, ..State::default() }),
        })
    }

    pub(crate) fn mode(&self) -> Mode {
        *self.mode.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Mode> {
        self.mode.subscribe()
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.mode() == Mode::Asleep
    }

    /// Whether periodic messages to `peer` are paused. For this member's own id: whether it is a sleeping witness.
    pub(crate) fn pauses(&self, peer: NodeId) -> bool {
        self.is_uplink(peer) && self.is_asleep()
    }

    pub(crate) async fn until_paused(&self, peer: NodeId) {
        // Can't fail, because `self` holds the sender.
        drop(self.subscribe().wait_for(|mode| self.is_uplink(peer) && *mode == Mode::Asleep).await);
    }

    pub(crate) async fn until_resumed(&self, peer: NodeId) {
        drop(self.subscribe().wait_for(|mode| !self.is_uplink(peer) || *mode != Mode::Asleep).await);
    }

    fn is_uplink(&self, peer: NodeId) -> bool {
        is_witness(self.own) || is_witness(peer)
    }

    /// Returns the previous mode.
    pub(crate) fn set_mode(&self, mode: Mode) -> Mode {
        let mut before = mode;
        self.mode.send_if_modified(|current| {
            before = std::mem::replace(current, mode);
            before != mode
        });
        before
    }

    /// The witness that has the sleep option, whether or not it sleeps at the moment.
    pub(crate) fn sleeper(&self) -> Option<NodeId> {
        self.state.lock().sleeper
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.sleeper().is_some()
    }

    pub(crate) fn set_sleeper(&self, sleeper: Option<NodeId>) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.sleeper, sleeper) != sleeper && !is_witness(self.own) {
            self.log.put_in_background(ROW, &sleeper);
            self.prompts.set(());
        }
    }

    /// Records whether this replica commits with the witness in place of another replica. `level` is the cluster's feature
    /// level, because an earlier release would leave the row outdated.
    pub(crate) fn set_depends_on_witness(&self, depends: bool, level: u32) {
        let mut state = self.state.lock();
        let may_record = state.depends_on_witness || !state.is_log_in_doubt;
        let depends = depends && may_record && !is_witness(self.own) && level >= BOOT_CHECK_LEVEL;
        if std::mem::replace(&mut state.depends_on_witness, depends) != depends {
            self.log.put_in_background(AWAKE_ROW, &depends);
        }
    }

    /// How long this replica, which has just started, waits for others that don't answer.
    pub(crate) fn boot_wait(&self) -> Duration {
        if self.state.lock().depends_on_witness { Duration::ZERO } else { self.periods.boot_wait }
    }

    pub(crate) fn is_log_in_doubt(&self) -> bool {
        self.state.lock().is_log_in_doubt
    }

    pub(crate) fn trust_log(&self) {
        self.state.lock().is_log_in_doubt = false;
    }

    /// On the witness, records that a replica has asked for the last entry of another.
    pub(super) fn note_boot(&self, replica: NodeId) {
        let now = Instant::now();
        let booting = &mut self.state.lock().booting;
        booting.retain(|_, until| now < *until);
        booting.insert(replica, now + self.periods.boot_wait / 4);
    }

    /// On the witness, until when a replica that has just booted counts as running without a connection to it.
    pub(super) fn connects_until(&self, replica: NodeId) -> Option<Instant> {
        self.state.lock().booting.get(&replica).copied()
    }

    pub(crate) fn prompts(&self) -> watch::Receiver<()> {
        self.prompts.subscribe()
    }

    /// On a replica, keeps the witness awake for at least this time.
    pub(crate) fn wake(&self, cause: WakeCause, time: Duration) {
        let now = Instant::now();
        let is_asleep = self.is_asleep();
        let mut state = self.state.lock();
        if state.need.is_none_or(|(_, until)| until < now + time) {
            state.need = Some((cause, now + time));
        }
        if is_asleep && cause == WakeCause::LateReplica {
            state.patient_until = Some(now + PATIENCE_TIME);
        }
        if state.sleeper.is_some() {
            self.prompts.set(());
        }
    }

    /// Why this replica needs the witness at the moment.
    pub(crate) fn need(&self) -> Option<WakeCause> {
        self.state.lock().need.filter(|(_, until)| Instant::now() < *until).map(|(cause, _)| cause)
    }

    /// Whether the longer limits apply to late replicas. They also do while the witness is awake, so that disks that are
    /// always slow let it fall asleep.
    pub(crate) fn is_patient(&self) -> bool {
        !self.is_asleep() || self.state.lock().patient_until.is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn next_keepalive(&self, process: u64, round_trip: Option<Duration>) -> Keepalive {
        let mut state = self.state.lock();
        state.sequence += 1;
        Keepalive { mode: self.mode(), round_trip, process, sequence: state.sequence }
    }

    /// On the witness, records a keepalive unless it has been overtaken.
    pub(super) fn note_keepalive(&self, replica: NodeId, new: Keepalive) {
        let keepalives = &mut self.state.lock().keepalives;
        if keepalives.get(&replica).is_none_or(|(old, _)| old.process != new.process || old.sequence < new.sequence) {
            keepalives.insert(replica, (new, Instant::now() + self.periods.keepalive_lifetime));
        }
    }

    /// On the witness, derives the mode from the keepalives, and returns when the next one expires. `before_change` runs
    /// before anybody can see a new mode.
    pub(super) fn follow_keepalives(&self, before_change: impl FnOnce(Mode)) -> Option<Instant> {
        let keepalives = &mut self.state.lock().keepalives;
        keepalives.retain(|_, (_, expires)| Instant::now() < *expires);
        let sleeps = witness_sleeps(keepalives.values().map(|(keepalive, _)| keepalive.mode));
        let mode = if sleeps { Mode::Asleep } else { Mode::Awake };
        if mode != self.mode() {
            before_change(mode);
            self.set_mode(mode);
        }
        keepalives.values().map(|(_, expires)| *expires).min()
    }
}
