//! The part of a replica in the backup. Each [`Job`] is a step that its replica calls every second, on a thread of its own.
//!
//! Records in the store say which replica takes a snapshot and which sends the changes. It renews its claim while it works, and
//! another one takes over when the record stays as it is. Two that overlap do no harm: no file is written twice, and all are parts of
//! one history.

mod changes;
mod claim;
mod keys;
mod place;
mod report;
mod snapshots;
mod standby;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kontiki_history::History;
use kontiki_storage::{Archive, Encryption, Revision, Transaction, View};
use parking_lot::Mutex;

use self::claim::{Claim, Stopwatch};
use self::place::Place;
pub use self::report::{Report, Trouble, Verified};
pub use self::standby::declare_misconfigured;
use crate::Retention;
use crate::credentials::Credentials;
use crate::repository::Repository;

pub const TICK: Duration = Duration::from_secs(1);
/// The pause between two pieces. Each is a request to pay for.
pub const PIECE_INTERVAL: Duration = Duration::from_secs(4);
/// The pause after a failure, unless snapshots are more frequent. Meanwhile, other replicas try.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_PROBLEM_CHARS: usize = 500;

/// A replica, and the clocks of its machine.
pub trait Site: Send + Sync {
    /// Unix microseconds. It may be wrong, and jump.
    fn now(&self) -> u64;
    /// From any origin. It never jumps.
    fn uptime(&self) -> Duration;

    fn cluster(&self) -> u64;
    fn name(&self) -> &str;
    /// The names of the members that have a state.
    fn replicas(&self) -> Vec<String>;
    fn is_leader(&self) -> bool;
    fn has_quorum(&self) -> bool;

    fn view(&self) -> View;
    /// It has all that was committed before the call.
    fn fresh_view(&self) -> anyhow::Result<View>;
    /// `None` if a condition doesn't hold. After an error, the transaction may have been committed.
    fn commit(&self, transaction: Transaction) -> anyhow::Result<Option<Revision>>;
    /// The current state as a file, with this time in Unix seconds.
    fn archive(&self, taken_at: u64) -> Archive;
    /// `None`: this replica sends only snapshots.
    fn history(&self) -> Option<&History>;
    fn encryption(&self) -> Encryption;
    /// Those in use, whatever the disk has by now. Their configuration decrypts the data keys of any earlier [`Site::encryption`] or
    /// [`Site::archive`].
    fn credentials(&self) -> Option<Credentials>;
    /// What else a restore would lack. Each continues a sentence whose subject is the location.
    fn gaps(&self) -> Vec<String>;
}

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub retention: Retention,
    pub history_retention: Duration,
    /// What verifications may download on average.
    pub bytes_per_second: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// Shows that this replica could do the work, and sends the credentials.
    Standby,
    Snapshots,
    Changes,
    /// Verifies, and deletes what has expired.
    Upkeep,
    /// It never waits for the location or the disk.
    Claims,
    Metrics,
}

impl Job {
    pub const ALL: [Job; 6] = [Job::Standby, Job::Snapshots, Job::Changes, Job::Upkeep, Job::Claims, Job::Metrics];

    pub fn name(self) -> &'static str {
        match self {
            Job::Standby => "checks the location of the backup",
            Job::Snapshots => "takes snapshots",
            Job::Changes => "sends changes to the backup",
            Job::Upkeep => "verifies the backup",
            Job::Claims => "renews the claims of the backup",
            Job::Metrics => "measures the lag of the backup",
        }
    }
}

pub struct Backup {
    site: Arc<dyn Site>,
    pub repository: Repository,
    settings: Settings,
    /// What the standby has found: the place, or why there is none. `None` at first.
    place: Mutex<Option<Result<Place, String>>>,
    /// The id of the place whose snapshots this process has compared with its state.
    compared: Mutex<String>,
    snapshot_claim: Claim,
    changes_claim: Claim,
    /// The changes need a snapshot to follow, or the last one is damaged.
    wants_snapshot: AtomicBool,
    /// The files of credentials are damaged or gone.
    wants_keys: AtomicBool,
    /// The configuration of the encryption at rest that was last added, the place, and its name there.
    providers: Mutex<Option<(String, String, String)>>,
    /// With the time of the last success before it.
    snapshot_problem: Mutex<Option<(u64, String)>>,
    /// Locked while credentials are sent. It measures how long they have been needed.
    keys: Mutex<Stopwatch>,
    lag: Mutex<report::Lag>,
    // Each job has its lock for a whole step.
    standby: Mutex<standby::Memory>,
    snapshots: Mutex<snapshots::Memory>,
    changes: Mutex<changes::Memory>,
    upkeep: Mutex<upkeep::Memory>,
}

impl Backup {
    pub fn new(site: Arc<dyn Site>, repository: Repository, settings: Settings) -> Backup {
        snapshots::FAILURES.reset();
        if site.history().is_some() {
            changes::FAILURES.reset();
            changes::GAPS.reset();
        }
        Backup {
            site,
            repository,
            settings,
            place: Mutex::default(),
            compared: Mutex::default(),
            snapshot_claim: Claim::new(snapshots::RENEWAL_INTERVAL),
            changes_claim: Claim::new(changes::RENEWAL_INTERVAL),
            wants_snapshot: false.into(),
            wants_keys: false.into(),
            providers: Mutex::default(),
            snapshot_problem: Mutex::default(),
            keys: Mutex::default(),
            lag: Mutex::default(),
            standby: Mutex::default(),
            snapshots: Mutex::default(),
            changes: Mutex::default(),
            upkeep: Mutex::default(),
        }
    }

    /// The same site with another key.
    pub fn with(&self, repository: Repository) -> Backup {
        Backup::new(self.site.clone(), repository, self.settings)
    }

    /// Does what is due, which may take long.
    pub fn step(&self, job: Job) {
        match job {
            Job::Standby => self.stand_by(&mut self.standby.lock()),
            Job::Snapshots => self.keep_snapshots(&mut self.snapshots.lock()),
            Job::Changes => self.keep_changes(&mut self.changes.lock()),
            Job::Upkeep => self.keep_up(&mut self.upkeep.lock()),
            Job::Claims => [&self.snapshot_claim, &self.changes_claim].iter().for_each(|it| it.renew(&*self.site)),
            Job::Metrics => self.measure(),
        }
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(self.settings.retention.interval.into())
    }

    fn retry_delay(&self) -> Duration {
        RETRY_DELAY.min(self.interval())
    }

    fn is_alone(&self) -> bool {
        self.site.replicas().len() < 2
    }
}

/// The last cause must not be what is cut off.
fn problem(error: &anyhow::Error) -> String {
    let whole = Some(format!("{error:#}")).filter(|text| text.len() <= MAX_PROBLEM_CHARS);
    whole.unwrap_or_else(|| format!("{error}: {}", error.root_cause()).chars().take(MAX_PROBLEM_CHARS).collect())
}
