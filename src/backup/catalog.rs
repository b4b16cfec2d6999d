//! An index of a cluster's snapshots and change segments, which translates between times and revisions.
//!
//! Revisions order the files. Timestamps, in Unix microseconds, come from clocks that may have been wrong, so they can go backward.

use kontiki_storage::Revision;

use crate::credentials::decryption;
use crate::repository::{Listing, Repository, SegmentName, SnapshotFile, chain, split_file_error};
use crate::state::Cut;
use crate::{Bug, SECOND};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub file: SnapshotFile,
    pub revision: Revision,
}

pub struct Catalog {
    /// Sorted by revision.
    pub snapshots: Vec<Snapshot>,
    /// The snapshots whose header can't be read, so that their revision is unknown.
    pub unreadable: Vec<(SnapshotFile, anyhow::Error)>,
    pub listing: Listing,
}

/// The revision and the timestamp at which a snapshot or change segment ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Boundary {
    revision: Revision,
    time: u64,
}

/// A time range in which every point can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Period {
    pub from: u64,
    pub until: u64,
    /// The first and last missing revision after the period, if later changes exist.
    pub gap: Option<(Revision, Revision)>,
}

impl Catalog {
    /// Builds the catalog. Downloads the header of each snapshot whose revision isn't `known`.
    pub fn read(
        repository: &Repository,
        files: Vec<SnapshotFile>,
        known: impl Fn(&SnapshotFile) -> Option<Revision>,
    ) -> anyhow::Result<Catalog> {
        Catalog::read_bounded(repository, files, known, |_| false)
    }

    /// Like [`Catalog::read`], with the listing of [`Repository::list_bounded`].
    pub(crate) fn read_bounded(
        repository: &Repository,
        files: Vec<SnapshotFile>,
        known: impl Fn(&SnapshotFile) -> Option<Revision>,
        is_overdue: impl Fn(SegmentName) -> bool,
    ) -> anyhow::Result<Catalog> {
        let mut snapshots = Vec::new();
        let mut unreadable = Vec::new();
        for file in files {
            if let Some(revision) = known(&file) {
                snapshots.push(Snapshot { file, revision });
                continue;
            }
            match split_file_error(repository.header_of(&file.entry.name))? {
                Ok(header) => {
                    // Use the header's time, because the file may have been renamed.
                    let time = header.taken_at.saturating_add(1).saturating_mul(SECOND);
                    snapshots.push(Snapshot { file: SnapshotFile { time, ..file }, revision: header.revision });
                }
                Err(error) => unreadable.push((file, error)),
            }
        }
        if !Bug::OrdersByName.is_planted() {
            snapshots.sort_by_key(|snapshot| snapshot.revision);
        }
        Ok(Catalog { snapshots, unreadable, listing: repository.list_bounded(0, is_overdue)? })
    }

    /// The readable snapshot with this file name.
    pub(crate) fn snapshot(&self, name: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.file.entry.name == name)
    }

    /// The ends of all files from the first snapshot on, sorted by revision.
    fn boundaries(&self) -> Vec<Boundary> {
        let segments = &self.listing.segments;
        let first = self.snapshots.first().map_or(Revision::MAX, |snapshot| snapshot.revision);
        // The last transaction of a segment may be a microsecond later than its name says.
        let mut boundaries: Vec<_> = segments
            .iter()
            .map(|segment| Boundary { revision: segment.upto, time: segment.ends.saturating_add(1) })
            .collect();
        for Snapshot { file, revision } in &self.snapshots {
            let (before, after) = segments.split_at(segments.partition_point(|segment| segment.upto < *revision));
            let is_within_segment = after.first().is_some_and(|segment| segment.after < *revision);
            let was_clock_behind =
                before.last().is_some_and(|segment| segment.ends > file.time && segment.upto >= first);
            // If the snapshot's clock was behind, the segment that covers its revision has the better timestamp.
            if !(is_within_segment && was_clock_behind) {
                boundaries.push(Boundary { revision: *revision, time: file.time });
            }
        }

        boundaries.retain(|boundary| boundary.revision >= first);
        boundaries.sort_unstable();
        boundaries
    }

    /// Where a restore to the time `at` stops. `None` if all files are later.
    ///
    /// After a wrong clock, several pairs of adjacent boundaries enclose `at`: where the clock jumped over that time, and where it ran
    /// through it. The pair with the smallest time step is the latter.
    pub(crate) fn cut(&self, at: u64) -> Option<Cut> {
        let boundaries = self.boundaries();
        let step = |(index, &Boundary { revision, time }): (usize, &Boundary)| {
            let next = boundaries.get(index + 1).map_or(at.saturating_add(1), |next| next.time);
            (time <= at && at < next).then(|| (next - time, Cut { after: revision, at }))
        };
        boundaries.iter().enumerate().rev().filter_map(step).min_by_key(|(step, _)| *step).map(|(_, cut)| cut)
    }

    /// The revision to pin for a time, or for the latest state.
    pub fn revision_at(&self, at: Option<u64>) -> Option<Revision> {
        match at {
            Some(at) => self.cut(at).map(|cut| cut.after),
            None => self.snapshots.last().map(|last| self.listing.reach(last.revision)),
        }
    }

    /// Whether a snapshot and the segments after it lead to a revision.
    pub fn leads_to(&self, revision: Revision) -> bool {
        let base = self.snapshots.iter().rfind(|snapshot| snapshot.revision <= revision);
        base.is_some_and(|base| self.listing.reach(base.revision) >= revision)
    }

    /// The time of a revision's restore point. If its change segment can't be read, falls back to the end of the previous file.
    pub fn time_of(&self, repository: &Repository, revision: Revision) -> Option<u64> {
        let Boundary { revision: after, time } =
            self.boundaries().into_iter().rfind(|boundary| boundary.revision <= revision)?;
        let time_in_segment = || {
            let name = *chain(&self.listing.segments, after).first().filter(|_| after < revision)?;
            let segment = repository.segment(name, &decryption(repository, &self.listing, None, drop).ok()?).ok()?;
            // The changes of one transaction have one time.
            let next = segment.changes.iter().find(|(change, _)| change.revision > revision);
            Some(next.map_or(segment.ends, |(next, _)| next.time.saturating_sub(1)))
        };
        let time = time_in_segment().map_or(time, |time_in_segment| time_in_segment.max(time));
        let base = self.snapshots.iter().rfind(|snapshot| snapshot.revision <= revision);
        Some(base.map_or(time, |base| self.restore_point(base, time)))
    }

    /// The restore point for the state at `time`, which is restored from `base`. A snapshot's first restore point is the end of
    /// the second in which it was taken. The changes after it can have earlier times.
    pub(crate) fn restore_point(&self, base: &Snapshot, time: u64) -> u64 {
        let begins = base.file.time;
        let is_in_same_second = (time..time + SECOND).contains(&begins);
        let is_before_backup = time < begins && self.cut(time).is_none();
        if is_in_same_second || is_before_backup { begins } else { time }
    }

    /// When the location received the last snapshot or change segment, by its own clock. 0 if there is none.
    pub fn received(&self) -> u64 {
        let unreadable = self.unreadable.iter().map(|(file, _)| file);
        let snapshots = self.snapshots.iter().map(|snapshot| &snapshot.file).chain(unreadable);
        snapshots.map(|file| file.entry.received).chain(self.listing.last_segment_received()).max().unwrap_or(0)
    }

    /// The restorable periods, oldest first. Judges change segments by their names, without reading them.
    pub fn periods(&self) -> Vec<Period> {
        let segments = &self.listing.segments;
        let mut periods = Vec::new();
        let mut rest = &self.snapshots[..];
        while let Some(first) = rest.first() {
            let reached = self.listing.reach(first.revision);
            rest = &rest[rest.iter().take_while(|snapshot| snapshot.revision <= reached).count()..];
            let (within, later) = segments.split_at(segments.partition_point(|segment| segment.upto <= reached));
            let last = within.last().filter(|segment| segment.upto > first.revision);
            // A segment that leads to the next snapshot belongs to the next period.
            let stranded =
                later.first().filter(|segment| rest.first().is_none_or(|next| segment.upto <= next.revision));
            periods.push(Period {
                from: first.file.time,
                until: last.map_or(0, |segment| segment.ends).max(first.file.time),
                gap: stranded.map(|segment| (reached + 1, segment.after)),
            });
        }
        periods
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::Entry;

    #[test]
    fn restore_point_is_never_before_the_first_snapshot() {
        let entry = Entry { name: "snapshot".into(), bytes: 0, received: 0 };
        let base = Snapshot { file: SnapshotFile { entry, time: 22 * SECOND }, revision: 10 };
        for (ends, expected) in [(20 * SECOND, 22 * SECOND), (22 * SECOND - 1, 22 * SECOND), (23 * SECOND, 23 * SECOND)]
        {
            let listing = Listing { segments: vec![SegmentName { after: 10, upto: 12, ends }], ..Listing::default() };
            let catalog = Catalog { snapshots: vec![base.clone()], unreadable: Vec::new(), listing };

            let point = catalog.restore_point(&base, ends);
            assert_eq!(point, expected);
            assert!(catalog.cut(point).is_some(), "a segment that ends at {ends}");
        }
    }
}
