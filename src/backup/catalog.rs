//! What a repository has, in the order of revisions, and where in that order a time lies.

use kontiki_storage::Revision;

use crate::credentials::decryption;
use crate::repository::{Listing, PieceName, Repository, SnapshotFile, chain, of_file};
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
    /// Those whose revision is unknown.
    pub unreadable: Vec<(SnapshotFile, anyhow::Error)>,
    pub listing: Listing,
}

/// Moments that can be restored without a gap, by their labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Period {
    pub from: u64,
    pub until: u64,
    /// The revisions that are missing after it, if later changes are there.
    pub gap: Option<(Revision, Revision)>,
}

impl Catalog {
    /// Reads the beginning of each snapshot whose revision isn't `known`.
    pub fn read(
        repository: &Repository,
        files: Vec<SnapshotFile>,
        known: impl Fn(&SnapshotFile) -> Option<Revision>,
    ) -> anyhow::Result<Catalog> {
        let (mut snapshots, mut unreadable) = (Vec::new(), Vec::new());
        for file in files {
            if let Some(revision) = known(&file) {
                snapshots.push(Snapshot { file, revision });
                continue;
            }
            match of_file(repository.header_of(&file.entry.name))? {
                Ok(header) => {
                    // Somebody may have renamed it.
                    let time = header.taken_at.saturating_add(1).saturating_mul(SECOND);
                    snapshots.push(Snapshot { file: SnapshotFile { time, ..file }, revision: header.revision });
                }
                Err(error) => unreadable.push((file, error)),
            }
        }
        if !Bug::OrdersByName.is_planted() {
            snapshots.sort_by_key(|snapshot| snapshot.revision);
        }
        Ok(Catalog { snapshots, unreadable, listing: repository.list(0)? })
    }

    /// The revisions at which snapshots and pieces end, with their labels.
    fn marks(&self) -> Vec<(Revision, u64)> {
        let (pieces, first) = (&self.listing.pieces, self.snapshots.first().map_or(Revision::MAX, |it| it.revision));
        // The last transaction of a piece may be a microsecond later than its name says.
        let mut marks: Vec<_> = pieces.iter().map(|piece| (piece.upto, piece.ends.saturating_add(1))).collect();
        for Snapshot { file, revision } in &self.snapshots {
            let (before, after) = pieces.split_at(pieces.partition_point(|piece| piece.upto < *revision));
            let is_within_piece = after.first().is_some_and(|piece| piece.after < *revision);
            // Its clock was behind, and the piece knows better.
            if !(is_within_piece && before.last().is_some_and(|piece| piece.ends > file.time && piece.upto >= first)) {
                marks.push((*revision, file.time));
            }
        }
        marks.retain(|(revision, _)| *revision >= first);
        marks.sort_unstable();
        marks
    }

    /// `None` if all labels are later. After a wrong clock, the labels pass a time more than once: where the clock has jumped
    /// over it, and where it has run through it. The smallest step is the latter.
    pub(crate) fn cut(&self, at: u64) -> Option<Cut> {
        let marks = self.marks();
        let step = |(index, &(after, time)): (usize, &(Revision, u64))| {
            let next = marks.get(index + 1).map_or(at.saturating_add(1), |next| next.1);
            (time <= at && at < next).then(|| (next - time, Cut { after, at }))
        };
        marks.iter().enumerate().rev().filter_map(step).min_by_key(|(step, _)| *step).map(|(_, cut)| cut)
    }

    /// The revision to pin for a time, or for the latest state.
    pub fn revision_at(&self, at: Option<u64>) -> Option<Revision> {
        match at {
            Some(at) => self.cut(at).map(|cut| cut.after),
            None => self.snapshots.last().map(|last| self.listing.reach(last.revision)),
        }
    }

    /// Whether a snapshot and the pieces after it lead to a revision.
    pub fn leads_to(&self, revision: Revision) -> bool {
        let base = self.snapshots.iter().rfind(|snapshot| snapshot.revision <= revision);
        base.is_some_and(|base| self.listing.reach(base.revision) >= revision)
    }

    /// The label of a revision. If the piece that has it can't be read, it is that of the file before.
    pub fn time_of(&self, repository: &Repository, revision: Revision) -> Option<u64> {
        let (after, time) = self.marks().into_iter().rfind(|mark| mark.0 <= revision)?;
        let within = || {
            let name = *chain(&self.listing.pieces, after).first().filter(|_| after < revision)?;
            let piece = repository.piece(name, &decryption(repository, &self.listing, None, drop).ok()?).ok()?;
            // The changes of one transaction have one time.
            let next = piece.changes.iter().find(|(change, _)| change.revision > revision);
            Some(next.map_or(piece.ends, |(next, _)| next.time.saturating_sub(1)))
        };
        let time = within().map_or(time, |within| within.max(time));
        // No moment precedes the end of the snapshot's second.
        let begins = self.snapshots.iter().rfind(|it| it.revision <= revision).map(|it| it.file.time);
        Some(begins.filter(|begins| (time..time + SECOND).contains(begins)).unwrap_or(time))
    }

    /// When the location has got the last snapshot or piece.
    pub fn received(&self) -> u64 {
        let snapshots = self.snapshots.iter().map(|it| &it.file).chain(self.unreadable.iter().map(|it| &it.0));
        let pieces = self.listing.entries.values().filter(|entry| PieceName::parse(&entry.name).is_some());
        snapshots.map(|file| &file.entry).chain(pieces).map(|entry| entry.received).max().unwrap_or(0)
    }

    /// Goes by the names of the pieces. The oldest is first.
    pub fn periods(&self) -> Vec<Period> {
        let (pieces, mut periods, mut rest) = (&self.listing.pieces, Vec::new(), &self.snapshots[..]);
        while let Some(first) = rest.first() {
            let reached = self.listing.reach(first.revision);
            rest = &rest[rest.iter().take_while(|snapshot| snapshot.revision <= reached).count()..];
            let (within, later) = pieces.split_at(pieces.partition_point(|piece| piece.upto <= reached));
            let last = within.last().filter(|piece| piece.upto > first.revision);
            // A piece that leads to the next snapshot belongs to the next period.
            let stranded = later.first().filter(|piece| rest.first().is_none_or(|next| piece.upto <= next.revision));
            periods.push(Period {
                from: first.file.time,
                until: last.map_or(0, |piece| piece.ends).max(first.file.time),
                gap: stranded.map(|piece| (reached + 1, piece.after)),
            });
        }
        periods
    }
}
