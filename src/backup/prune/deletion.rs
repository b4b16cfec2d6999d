//! Deletes expired files, in an order that is safe to interrupt anywhere.

use std::io::{self, ErrorKind};
use std::ops::Range;

use kontiki_storage::Revision;

use super::{Expired, ExpiredFile, FileKind};
use crate::Bug;
use crate::files::Files;
use crate::repository::{Repository, SegmentName, reach};

/// Pruning stops after this many failed deletions, because all others would probably fail too.
const MAX_FAILURES: usize = 3;

impl Expired {
    /// Deletes the files, calls `deleted` after each success, and returns the first failure. Snapshots go first, so that none is left
    /// without its change segments.
    pub fn delete<'e>(
        &'e self,
        repository: &Repository,
        mut deleted: impl FnMut(&'e ExpiredFile),
    ) -> anyhow::Result<()> {
        let mut segments = Vec::from_iter(self.files.iter().filter_map(segment_of));
        segments.sort_unstable();

        let mut still_needed: Vec<Range<Revision>> = Vec::new();
        let mut first_failure = None;
        let mut failures = 0;
        for file in self.snapshots().chain(self.files.iter().filter(|file| !file.is_snapshot())) {
            let is_needed = segment_of(file).is_some_and(|segment| {
                still_needed.iter().any(|changes| segment.upto > changes.start && segment.after < changes.end)
            });
            if is_needed && !Bug::StrandsUndeletedSnapshot.is_planted() {
                continue;
            }

            let Err(error) = remove(&*repository.files, file) else {
                deleted(file);
                continue;
            };
            if let FileKind::Snapshot(revision) = file.kind {
                still_needed.push(self.changes_built_on(revision, &segments));
            }
            let may_be_locked = self.continues_after_rejections && error.kind() == ErrorKind::PermissionDenied;
            failures += usize::from(!may_be_locked);
            first_failure.get_or_insert(error);
            if failures == MAX_FAILURES {
                break;
            }
        }
        first_failure.map_or(Ok(()), |error| Err(error.into()))
    }

    /// The revisions to which the sorted `segments` lead from a snapshot, up to the next snapshot.
    fn changes_built_on(&self, snapshot: Revision, segments: &[SegmentName]) -> Range<Revision> {
        let next = self.snapshot_revisions.iter().copied().filter(|revision| *revision > snapshot).min();
        // Segments that aren't listed may close any gap before `complete_after`.
        snapshot..reach(segments, snapshot.max(self.complete_after)).min(next.unwrap_or(Revision::MAX))
    }
}

fn segment_of(file: &ExpiredFile) -> Option<SegmentName> {
    if let FileKind::Segment(name) = file.kind { Some(name) } else { None }
}

fn remove(files: &dyn Files, file: &ExpiredFile) -> io::Result<()> {
    let Some(hidden) = &file.hidden else { return files.remove(&file.path) };
    let versions = files.versions().ok_or(ErrorKind::Unsupported)?;

    // Overwrites go before the original, and the markers last.
    let mut order = Vec::from_iter(hidden.versions.iter().rev().chain(&hidden.markers));
    if Bug::DeletesMarkerFirst.is_planted() {
        order.reverse();
    }
    order.into_iter().try_for_each(|version| versions.remove_version(&file.path, version))
}
