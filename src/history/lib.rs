//! The archive of changes: what changed, when and by whom, and what was there before. Each replica keeps its own, from the
//! events of its store. No write waits for it.
//!
//! It is an undo log. A change holds the version that it replaced, and the newest version is in the store. So an earlier state
//! is the current one with all later changes reverted. That needs every one of them: after a gap, the archive begins anew.
//!
//! - `recorder` turns events into changes (`change`), and `segments` stores them in files of `block`s.
//! - A `reader` answers queries: `listing` for changes, and `earlier` for the state at an earlier time.
//! - `purge` removes an object's earlier versions from all replicas.
//! - `usage` counts the same events for `kontiki usage`.
//! - A backup copies the archive in `piece`s, and a `backfill` makes them readable again.
//!
//! All functions block, and times are Unix microseconds.

mod backfill;
mod block;
mod change;
mod earlier;
mod listing;
mod metrics;
mod piece;
mod purge;
mod reader;
mod recorder;
mod released;
mod segments;
#[cfg(test)]
mod tests;
pub mod usage;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use kontiki_storage::{Encryption, Revision, Tap, Transaction, View};
use parking_lot::Mutex;

#[doc(hidden)]
pub use self::backfill::Backfill;
#[doc(hidden)]
pub use self::block::fuzz;
pub use self::change::{Change, Included, Kind, Place, Selector, Version};
#[doc(hidden)]
pub use self::earlier::{Moment, Scan};
#[doc(hidden)]
pub use self::listing::{Entry, Listing, Position};
#[doc(hidden)]
pub use self::piece::{Closing, Piece, is_own, is_volatile};
pub use self::purge::purge;
#[doc(hidden)]
pub use self::purge::purged_versions;
use self::purge::{Purges, purged_by};
pub use self::reader::Reader;
use self::recorder::Recorder;
#[allow(deprecated)]
pub use self::released::Listed;
use self::segments::Segments;
use self::usage::{Usage, Writes};

/// The directory in the data directory.
pub const DIRECTORY: &str = "history";

#[derive(Debug, Clone)]
pub struct Options {
    pub directory: PathBuf,
    /// Zero turns the archive off, and deletes it.
    pub retention: Duration,
    pub max_bytes: u64,
    pub included: Included,
    /// The size of the events that may wait to be archived.
    pub queue_bytes: usize,
    /// The size of the earlier versions that one query may hold in memory.
    pub max_answer_bytes: usize,
    pub encryption: Encryption,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this replica keeps no history, because of --history-retention 0")]
    Off,
    #[error("this replica has no history yet; it begins with the first write after all replicas were upgraded")]
    NotBegun,
    /// The time from which on the archive is complete.
    #[error("the history of this replica begins later")]
    BeginsAt(u64),
    #[error("this replica has the changes around that time, but not their timestamps")]
    Undated,
    #[error("the history of this replica is behind its state; try again")]
    Behind,
    #[error(
        "the objects that have changed since then exceed {0} bytes, the most that this replica's memory allows; select \
         fewer objects"
    )]
    TooLarge(usize),
    #[error("the history of this replica can't be read: {0}")]
    Unreadable(#[from] io::Error),
}

/// A replica's archive. The store queues its events in the [`Tap`], and the methods here drain that queue.
pub struct History {
    tap: Tap,
    state: Mutex<State>,
}

struct State {
    /// None if the archive is off.
    recorder: Option<Recorder>,
    writes: Writes,
    purges: Purges,
}

impl History {
    /// Call before the store is opened, and give it [`History::tap`]. Marks the data keys that the archive needs as used.
    pub fn open(options: Options, now: u64) -> io::Result<History> {
        let tap = Tap::new(options.queue_bytes);
        let writes = Writes::new(now, options.max_answer_bytes);
        let recorder = if options.retention.is_zero() {
            Segments::delete_all(&options.directory)?;
            None
        } else {
            Some(Recorder::open(options)?)
        };
        // After a crash, the store applies entries again.
        tap.skip_upto(recorder.as_ref().and_then(Recorder::position).unwrap_or(0));
        Ok(History { tap, state: Mutex::new(State { recorder, writes, purges: Purges::default() }) })
    }

    pub fn tap(&self) -> &Tap {
        &self.tap
    }

    /// Call once the cluster is known. The archive of another one is deleted.
    pub fn belongs_to(&self, cluster: u64) {
        let was_deleted = match &mut self.state.lock().recorder {
            Some(recorder) => !recorder.belongs_to(cluster),
            None => false,
        };
        if was_deleted {
            self.tap.skip_upto(0);
        }
    }

    /// Archives the waiting events, and applies the limits. Call it every second, and when the tap fills. Without
    /// `has_space`, the archive shrinks.
    pub fn maintain(&self, now: u64, has_space: bool) {
        let mut state = self.state.lock();
        state.drain(&self.tap, now);
        if let Some(recorder) = &mut state.recorder {
            recorder.maintain(now, has_space);
        }
    }

    /// Archives the waiting events durably. Call it after the store has stopped.
    pub fn close(&self, now: u64) {
        let mut state = self.state.lock();
        state.drain(&self.tap, now);
        if let Some(recorder) = &mut state.recorder {
            recorder.close();
        }
    }

    /// The archive up to a view of the current state.
    pub fn read(&self, view: View, now: u64) -> Result<Reader, Error> {
        self.reader(view, now, false)
    }

    /// Like [`History::read`], but includes the changes from before the clock was set back. Only suitable for [`Reader::piece`].
    #[doc(hidden)]
    pub fn read_for_backup(&self, view: View, now: u64) -> Result<Reader, Error> {
        self.reader(view, now, true)
    }

    fn reader(&self, view: View, now: u64, with_retired: bool) -> Result<Reader, Error> {
        let mut state = self.state.lock();
        state.drain(&self.tap, now);
        state.recorder.as_mut().ok_or(Error::Off)?.read(view, now, with_retired)
    }

    /// Keeps the changes after a revision for the backup, whatever the clock does.
    #[doc(hidden)]
    pub fn hold_after(&self, revision: Revision) {
        if let Some(recorder) = &mut self.state.lock().recorder {
            recorder.held_after = revision;
        }
    }

    /// The last revision with a change that a backup needs. `None` while there is no archive.
    #[doc(hidden)]
    pub fn last_change(&self, now: u64) -> Option<Revision> {
        let mut state = self.state.lock();
        state.drain(&self.tap, now);
        state.recorder.as_ref()?.last_change()
    }

    /// The transaction with which a replica reports its latest purges, unless the view has it.
    #[doc(hidden)]
    pub fn report(&self, view: &View, replica: u64) -> Option<Transaction> {
        let state = self.state.lock();
        let has_undeleted_files = state.recorder.as_ref().is_some_and(|recorder| recorder.has_undeleted_files);
        state.purges.report(view, replica).filter(|_| !has_undeleted_files)
    }

    pub fn usage(&self, view: &View, now: u64) -> Usage {
        let rates = {
            let mut state = self.state.lock();
            state.drain(&self.tap, now);
            state.writes.rates(now)
        };
        rates.with_sizes(view)
    }
}

impl State {
    /// Counts and archives the events that wait in the tap.
    fn drain(&mut self, tap: &Tap, now: u64) {
        metrics::METRICS.waiting_bytes.set(tap.bytes() as i64);
        for applied in tap.take_kept() {
            applied.events.iter().for_each(|event| self.writes.count(event, now));
            if let Some(recorder) = &mut self.recorder {
                recorder.record(&applied, now, &mut self.purges);
            }
            // Report purges even without an archive. This changes nothing for those that the recorder has noted.
            for event in applied.events.iter().filter(|event| purged_by(event).is_some()) {
                self.purges.note(event.revision, 0);
            }
        }
    }
}
