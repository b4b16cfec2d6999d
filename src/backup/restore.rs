//! Rebuilds a cluster's state from its backup: reads a snapshot, and replays the change segments that follow it.
//!
//! Corrupt files are bypassed through older snapshots or overlapping segments where possible. A state is *proven* if it matches a hash
//! that the cluster recorded. A [`Cut`] says where a point-in-time restore stops. Times are Unix microseconds.

use std::io::Read;

use anyhow::{Context, anyhow, bail, ensure};
use kontiki_storage::{Encryption, Revision};

use crate::catalog::{Catalog, Snapshot};
use crate::repository::{Repository, SegmentName, chain, split_file_error};
use crate::state::{Cut, Keep, State};
use crate::{Bug, SECOND, text_of};

/// Receives the progress of a restore.
pub trait Observer {
    /// Called before a snapshot is read. May wrap the reader, for example to count bytes.
    fn reading(&self, snapshot: Box<dyn Read>) -> Box<dyn Read> {
        snapshot
    }

    /// Called before change segments are replayed. The returned function is called after each segment.
    fn applying(&self, _segments: usize) -> Box<dyn Fn()> {
        Box::new(|| {})
    }

    /// Called when an unreadable file is skipped. `snapshot` is its name, or `None` for a change segment.
    fn skipped(&self, _snapshot: Option<&str>, _error: &anyhow::Error) {}
}

impl Observer for () {}

/// The inputs of a restore.
pub struct Restore<'a> {
    pub repository: &'a Repository,
    pub catalog: &'a Catalog,
    pub encryption: &'a Encryption,
    pub keep: Keep,
    pub observer: &'a dyn Observer,
}

/// The result of a restore.
pub struct Restored {
    pub state: State,
    /// The snapshot from which the restore started. It was read in full.
    pub base: Snapshot,
    /// Why the state is older than requested. `None` if no changes are known to be missing.
    pub left_out: Option<anyhow::Error>,
    /// The time with which this state can be restored again.
    restore_point: u64,
}

/// Why the replay of change segments ended.
enum ReplayEnd {
    /// The requested time was reached.
    Cut,
    /// No readable segment follows. Has the error if an unreadable one does.
    Last(Option<anyhow::Error>),
    /// A segment doesn't fit the state, as when its hash is wrong. The state up to `trusted_upto` is unaffected.
    Diverged { trusted_upto: Revision, error: anyhow::Error },
}

impl Restore<'_> {
    /// Restores the state at a time, or the latest state if `at` is `None`.
    pub fn run(&self, at: Option<u64>) -> anyhow::Result<Restored> {
        let Catalog { snapshots, unreadable, .. } = self.catalog;
        if let (None, Some((_, error))) = (snapshots.first(), unreadable.last()) {
            bail!("no snapshot can be read: {error:#}");
        }
        let first = snapshots.first().with_context(|| {
            format!("{} has no snapshot of the cluster {:016x}", self.repository.files, self.repository.cluster)
        })?;
        let too_early_message = || format!("the backup begins at {}", text_of(first.file.time + 1));
        let cut = at.map(|at| self.catalog.cut(at).with_context(too_early_message)).transpose()?;

        let mut failure = None;
        let mut diverged = None;
        for base in snapshots.iter().rev().filter(|snapshot| cut.is_none_or(|cut| snapshot.revision <= cut.after)) {
            if let Some((name, error)) = failure.take() {
                self.observer.skipped(Some(name), &error);
            }
            let mut state = match split_file_error(self.read(base))? {
                Ok(state) => state,
                Err(error) if Bug::StopsAtDamagedSnapshot.is_planted() => return Err(error),
                Err(error) => {
                    failure = Some((base.file.entry.name.as_str(), error));
                    continue;
                }
            };

            match self.replay(&mut state, cut, Revision::MAX)? {
                ReplayEnd::Cut => return Ok(self.result(state, base, None)),
                ReplayEnd::Last(damage) => {
                    // A snapshot stands for the end of its second, also if a segment after it ends earlier.
                    let is_short = at.is_none_or(|at| at > state.time && at != base.file.time)
                        || cut.is_some_and(|cut| state.revision < cut.after);
                    let left_out = damage.or_else(|| self.missing_after(&state)).filter(|_| is_short);
                    if left_out.is_none() || diverged.is_none() {
                        return Ok(self.result(state, base, left_out));
                    }
                    break;
                }
                // The snapshot may be a clone's, so the one before it gets a try.
                ReplayEnd::Diverged { trusted_upto, error } if diverged.is_none() => {
                    diverged = Some((base, trusted_upto, error))
                }
                ReplayEnd::Diverged { .. } => break,
            }
        }

        let Some((base, trusted_upto, error)) = diverged else {
            return Err(failure.map_or_else(|| anyhow!(too_early_message()), |(_, error)| error));
        };
        // No older snapshot did better, so replay again and stop before the divergence.
        let mut state = self.read(base)?;
        self.replay(&mut state, None, trusted_upto)?;
        Ok(self.result(state, base, Some(error)))
    }

    fn result(&self, state: State, base: &Snapshot, left_out: Option<anyhow::Error>) -> Restored {
        let restore_point = self.catalog.restore_point(base, state.time);
        Restored { state, base: base.clone(), left_out, restore_point }
    }

    /// Reads a whole snapshot, and checks that it has the expected cluster and revision.
    pub(crate) fn read(&self, snapshot: &Snapshot) -> anyhow::Result<State> {
        self.repository.read(&snapshot.file.entry.name, |file| {
            let state = State::of_snapshot(self.observer.reading(file), self.encryption, self.keep)?;
            let is_expected = (state.cluster, state.revision) == (self.repository.cluster, snapshot.revision);
            ensure!(is_expected, "it contains revision {} of the cluster {:016x}", state.revision, state.cluster);
            Ok(state)
        })
    }

    /// Applies the change segments that end at or before `limit` to `state`, stopping at `cut`.
    fn replay(&self, state: &mut State, cut: Option<Cut>, limit: Revision) -> anyhow::Result<ReplayEnd> {
        let mut segments = self.catalog.listing.segments.clone();
        segments.retain(|segment| segment.upto <= limit);
        let start = state.revision;
        let mut proven_upto = start;
        let mut damage = None;
        'chains: loop {
            let chain = chain(&segments, state.revision);
            let is_before = |segment: &&_| cut.is_none_or(|cut| is_before(segment, cut));
            let report_progress =
                self.observer.applying(chain.len().min(chain.iter().take_while(is_before).count() + 1));
            for name in chain {
                let mut segment = match split_file_error(self.repository.segment(name, self.encryption))? {
                    Ok(segment) => segment,
                    // An overlapping segment may have the same changes.
                    Err(error) => {
                        segments.retain(|other| *other != name);
                        damage.get_or_insert((name.upto, error));
                        continue 'chains;
                    }
                };

                let undated_range = |cut: Cut| segment.undated.iter().find(|(from, to)| (*from..*to).contains(&cut.at));
                if let Some((_, ends)) = cut.filter(|cut| name.upto > cut.after).and_then(undated_range) {
                    let next = text_of(*ends + 1);
                    bail!("the changes around that time have no timestamps; the next restore point is --at {next}");
                }

                if Bug::DropsRecordsOfOverlap.is_planted()
                    && cut.is_some()
                    && (start..state.revision).contains(&name.after)
                {
                    segment.closing.iter_mut().for_each(|closing| closing.records.clear());
                }

                // An overlapping segment may lack internal records, so its hash mismatch casts no doubt on the state before it.
                let trusted_upto = if name.after < state.revision { state.revision } else { proven_upto };
                match state.apply(&segment, cut).with_context(|| self.repository.url(&self.repository.path(name))) {
                    Ok(true) => return Ok(ReplayEnd::Cut),
                    Ok(false) if state.is_proven => proven_upto = state.revision,
                    Ok(false) => {}
                    Err(error) => return Ok(ReplayEnd::Diverged { trusted_upto, error }),
                }
                if let Some((_, error)) = damage.take_if(|(upto, _)| *upto <= state.revision) {
                    self.observer.skipped(None, &error);
                }
                report_progress();
            }
            return Ok(ReplayEnd::Last(damage.map(|(_, error)| error)));
        }
    }

    /// Describes the evidence, if any, that the backup once had changes after `state`.
    fn missing_after(&self, state: &State) -> Option<anyhow::Error> {
        // A snapshot in the state's own ledger precedes the state, whatever its timestamp.
        let is_known = |name: &str| state.ledgers().flatten().any(|ledger| ledger.get(name).is_some());
        let mut unreadable = self.catalog.unreadable.iter();
        let unreadable = unreadable.find(|(file, _)| file.time > state.time + SECOND && !is_known(&file.entry.name));
        let unreadable = unreadable.map(|(_, error)| anyhow!("a later snapshot can't be read: {error:#}"));
        match (self.gap_after(state.revision), unreadable) {
            (Some(gap), Some(unreadable)) => Some(anyhow!("{gap}, and {unreadable}")),
            (gap, unreadable) => gap.or(unreadable),
        }
    }

    /// Describes the missing changes between `revision` and the next file. `None` if no later file exists.
    fn gap_after(&self, revision: Revision) -> Option<anyhow::Error> {
        let Catalog { snapshots, listing, .. } = self.catalog;
        let later = snapshots.iter().find(|snapshot| snapshot.revision > revision);
        let stranded = listing.segments.iter().find(|segment| segment.after > revision);
        if let Some(next) = stranded.filter(|segment| later.is_none_or(|later| segment.after < later.revision)) {
            let directory = self.repository.url(&self.repository.directory());
            let first = revision + 1;
            return Some(anyhow!(
                "{directory} is missing the changes from revision {first} to {}, before {next}",
                next.after
            ));
        }
        later.map(|later| anyhow!("the changes between revision {revision} and {} are missing", later.file.entry.name))
    }
}

/// Whether a whole change segment precedes the cut.
fn is_before(segment: &SegmentName, cut: Cut) -> bool {
    segment.upto <= cut.after || segment.ends <= cut.at
}

impl Restored {
    /// Whether the state has everything that was backed up. Internal records, such as join tokens, only come with a hash.
    pub fn is_complete(&self) -> bool {
        self.left_out.is_none() && self.state.is_proven
    }

    /// Fails if the state is older than the one that was asked for. `--at` means the state just before a time.
    pub fn whole(self) -> anyhow::Result<Restored> {
        let Some(error) = &self.left_out else { return Ok(self) };
        bail!("{error:#}. The last restore point before that is --at {}", text_of(self.restore_point + 1))
    }
}
