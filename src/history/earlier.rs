//! Earlier states, in batches.
//!
//! The first change of a key after a moment holds the version of that moment, and a key without one still has it. A version
//! tells when its object was created, so objects that came later are passed over without being remembered. A scan therefore
//! holds one batch, and the keys of its own answer that have changed.

use std::collections::HashSet;
use std::ops::{Bound, Range};

use kontiki_storage::{Key, Revision};

use crate::Error;
use crate::block::Block;
use crate::change::{Change, Selector, Version};
use crate::reader::Reader;

/// A batch has this share of what a question may hold. Its encoding and the next batch take memory too.
const BATCH_SHARE: usize = 8;
const MAX_BATCH_BYTES: usize = 16 << 20;
/// The assumed size of a batch's entry without its version.
const ENTRY_BYTES: usize = 200;

/// A state that the archive knows.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    pub revision: Revision,
    /// No later change is before this time.
    time: u64,
}

/// The progress through an earlier state.
pub struct Scan {
    moment: Moment,
    /// None for all records, with the server's own.
    selector: Option<Selector>,
    files: Range<usize>,
    /// The file that is being read, and its remaining blocks.
    blocks: (usize, std::vec::IntoIter<Block>),
    /// The keys whose current record is not that of the moment.
    changed: HashSet<Key>,
    /// The remaining tables of the view, the current one last, and the last key that was read of it.
    tables: Vec<String>,
    last: Option<Key>,
}

impl Scan {
    /// Leaves out the objects that are as they were.
    pub fn only_changed(self) -> Scan {
        Scan { tables: Vec::new(), ..self }
    }

    pub fn is_done(&self) -> bool {
        self.files.is_empty() && self.blocks.1.len() == 0 && self.tables.is_empty()
    }
}

#[derive(Default)]
struct Batch {
    versions: Vec<(Key, Version)>,
    bytes: usize,
}

impl Batch {
    fn push(&mut self, key: Key, version: Version) {
        self.bytes += ENTRY_BYTES + version.bytes();
        self.versions.push((key, version));
    }
}

#[doc(hidden)]
impl Reader {
    pub fn at_time(&self, time: u64) -> Result<Moment, Error> {
        self.check_known(time)?;
        self.above_floor(Moment { revision: self.revision_at(time)?, time })
    }

    /// The revision must not be newer than the view.
    pub fn at_revision(&self, revision: Revision) -> Result<Moment, Error> {
        if revision < self.revision_at(self.begins)? {
            return Err(Error::BeginsAt(self.begins));
        }
        self.above_floor(Moment { revision, time: self.begins })
    }

    fn above_floor(&self, moment: Moment) -> Result<Moment, Error> {
        if moment.revision < self.floor { Err(Error::BeginsAt(self.begins)) } else { Ok(moment) }
    }

    /// The revision before the first change after a time.
    fn revision_at(&self, time: u64) -> Result<Revision, Error> {
        let is_needed = |block: &Block| block.header.span.ends > time && !block.header.hashes.is_empty();
        let next = self.find(time, is_needed, |change| change.time > time)?;
        Ok(next.map_or(self.view.revision(), |change| change.revision.saturating_sub(1)))
    }

    /// Without a selector, it has all records. Those of tables that are not archived are as they are now.
    pub fn scan(&self, selector: Option<Selector>, moment: Moment) -> Scan {
        let is_wanted = |table: &&str| {
            selector.as_ref().is_none_or(|it| self.reverts(table) && ["", table].contains(&it.resource.as_str()))
        };
        let mut tables: Vec<String> = self.view.tables().filter(is_wanted).map(str::to_owned).collect();
        tables.reverse();
        let (files, blocks) = (self.files_from(moment.time), Default::default());
        Scan { moment, selector, files, blocks, changed: HashSet::new(), tables, last: None }
    }

    /// The next objects, sorted by key. None of them is absent.
    pub fn next_batch(&self, scan: &mut Scan) -> Result<Vec<(Key, Version)>, Error> {
        let (mut batch, max_bytes) = (Batch::default(), (self.max_bytes / BATCH_SHARE).clamp(1, MAX_BATCH_BYTES));
        while batch.bytes < max_bytes && !scan.is_done() {
            if let Some(block) = scan.blocks.1.next() {
                for change in self.changes_in(scan.blocks.0, &block)? {
                    self.revert(change, scan, &mut batch)?;
                }
            } else if let Some(file) = scan.files.next() {
                let is_needed = |block: &Block| {
                    block.header.span.upto > scan.moment.revision
                        && scan.selector.as_ref().is_none_or(|selector| block.may_match(selector))
                };
                scan.blocks = (file, self.blocks(file, is_needed)?.into_iter());
            } else {
                self.add_unchanged(scan, &mut batch, max_bytes);
            }
        }
        batch.versions.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        Ok(batch.versions)
    }

    fn selects(&self, scan: &Scan, key: &Key) -> bool {
        match &scan.selector {
            Some(selector) => selector.matches(key.as_str()) && self.reverts(key.table()) && self.shows(key.as_str()),
            None => true,
        }
    }

    fn revert(&self, change: Change, scan: &mut Scan, batch: &mut Batch) -> Result<(), Error> {
        let (revision, key) = (scan.moment.revision, &change.key);
        if change.revision <= revision
            || !self.lists(key.table())
            || !self.selects(scan, key)
            || scan.changed.contains(key)
        {
            return Ok(());
        }
        let existed = match change.before {
            Version::Absent => return Ok(()),
            Version::Stored { created, .. } if created > revision => return Ok(()),
            Version::Stored { .. } => true,
            Version::Purged => {
                self.next_change(key.as_str(), revision)?.is_some_and(|first| first.revision == change.revision)
            }
        };
        scan.changed.insert(key.clone());
        if scan.selector.as_ref().is_some_and(|selector| selector.key().is_some()) {
            (scan.files, scan.blocks) = Default::default();
        }
        if existed {
            batch.push(change.key, change.before);
        }
        Ok(())
    }

    /// Continues with the current table until it ends or the batch is full.
    fn add_unchanged(&self, scan: &mut Scan, batch: &mut Batch, max_bytes: usize) {
        let Some(table) = scan.tables.pop() else { return };
        let prefix = match &scan.selector {
            Some(selector) => selector.key().unwrap_or_else(|| format!("{table}/{}", selector.namespace)),
            None => format!("{table}/"),
        };
        let last = scan.last.take();
        // The key of one of the server's own records may be just its table.
        let bare = self.view.kept(&table).filter(|_| last.is_none());
        let from = last.as_ref().map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_str()));
        for record in bare.into_iter().chain(self.view.scan_from(&prefix, from)) {
            let existed = record.created() <= scan.moment.revision || !self.lists(&table);
            if existed && self.selects(scan, record.key()) && !scan.changed.contains(record.key()) {
                batch.push(record.key().clone(), Version::of(Some(&record.open())));
            }
            if batch.bytes >= max_bytes {
                scan.last = Some(record.key().clone());
                scan.tables.push(table);
                return;
            }
        }
    }
}
