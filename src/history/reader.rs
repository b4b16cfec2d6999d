//! Answers questions from the files of the archive and a view. Later changes of either don't affect it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use kontiki_storage::{Encryption, Key, View};

use crate::Error;
use crate::block::{self, Block};
use crate::change::{Change, Included, Kind, Selector, Version};

/// A list with versions ends once they have this size.
const MAX_LISTED_BYTES: usize = 32 << 20;

pub struct Reader {
    pub view: View,
    /// The earliest time whose state is known.
    pub begins: u64,
    /// Each with its length and the time at which it begins, the newest last.
    pub(crate) files: Vec<(File, u64, u64)>,
    /// Set if the last changes have no known time.
    pub(crate) undated_since: Option<u64>,
    pub(crate) max_bytes: usize,
    pub(crate) encryption: Encryption,
}

/// A change in a list.
#[derive(Debug, PartialEq, Eq)]
pub struct Listed {
    pub change: Change,
    /// The version that the next change has replaced, so its status may be newer.
    pub after: Version,
}

impl Reader {
    /// The newest changes from `since` on, the oldest first, and whether there are more. They have their versions only if one
    /// object is selected.
    pub fn changes(&self, selector: &Selector, since: u64, limit: usize) -> Result<(Vec<Listed>, bool), Error> {
        let (since, key) = (since.max(self.begins), selector.key());
        let mut next = Version::of(key.as_ref().and_then(|key| self.view.get(key)).map(|record| &**record));
        let (mut found, mut bytes, mut has_more) = (Vec::new(), 0, false);
        'files: for (file, length, _) in self.files_from(since).iter().rev() {
            for block in blocks_from(file, *length, since, Some(selector))?.iter().rev() {
                let changes = self.changes_in(file, block)?.into_iter().rev();
                for mut change in changes.filter(|change| change.time >= since && selector.matches(&change.key)) {
                    has_more = found.len() >= limit || bytes >= MAX_LISTED_BYTES;
                    if has_more {
                        break 'files;
                    }
                    if key.is_none() {
                        change.before = Version::Absent;
                    }
                    bytes += change.before.bytes();
                    let after = std::mem::replace(&mut next, change.before.clone());
                    let after = if change.kind == Kind::Deleted { Version::Absent } else { after };
                    found.push(Listed { change, after });
                }
            }
        }
        found.reverse();
        Ok((found, has_more))
    }

    /// The selected objects that existed at a time. Leases and events may not have been archived since then, and are
    /// left out.
    pub fn objects(&self, selector: &Selector, at: u64) -> Result<BTreeMap<Key, Version>, Error> {
        let mut objects = self.reverted(Some(selector), at)?;
        let is_wanted =
            |table: &&str| Included::default().has_table(table) && ["", table].contains(&selector.resource.as_str());
        for table in self.view.tables().filter(is_wanted) {
            let prefix = selector.key().unwrap_or_else(|| format!("{table}/{}", selector.namespace));
            for record in self.view.prefix(&prefix).filter(|record| selector.matches(&record.key)) {
                objects.entry(record.key.clone()).or_insert_with(|| Version::of(Some(record)));
            }
        }
        objects.retain(|key, version| *version != Version::Absent && is_wanted(&key.table()));
        Ok(objects)
    }

    /// What the keys that have changed since a time held then. Without a selector, this includes the server's own records.
    pub fn reverted(&self, selector: Option<&Selector>, at: u64) -> Result<BTreeMap<Key, Version>, Error> {
        if at < self.begins {
            return Err(Error::BeginsAt(self.begins));
        }
        self.check_dated(at)?;
        let mut bytes = 0;
        let (mut reverted, is_one) = (BTreeMap::new(), selector.is_some_and(|selector| selector.key().is_some()));
        for (file, length, _) in self.files_from(at) {
            for block in blocks_from(file, *length, at, selector)? {
                for change in self.changes_in(file, &block)? {
                    if change.time > at && selector.is_none_or(|selector| selector.matches(&change.key)) {
                        reverted.entry(change.key).or_insert_with(|| {
                            bytes += change.before.bytes();
                            change.before
                        });
                    }
                }
                if bytes > self.max_bytes {
                    return Err(Error::TooLarge(self.max_bytes));
                }
                if is_one && !reverted.is_empty() {
                    return Ok(reverted);
                }
            }
        }
        Ok(reverted)
    }

    fn check_dated(&self, at: u64) -> Result<(), Error> {
        let mut is_undated = self.undated_since.is_some_and(|since| since <= at);
        for (file, length, _) in self.files_from(at).iter().take_while(|(_, _, begins)| *begins <= at) {
            for block in block::blocks(file, *length) {
                let span = block?.header.span;
                is_undated |= span.is_undated && (span.begins..span.ends).contains(&at);
            }
        }
        if is_undated { Err(Error::Undated) } else { Ok(()) }
    }

    /// The files that may have changes from this time on.
    fn files_from(&self, time: u64) -> &[(File, u64, u64)] {
        &self.files[self.files.partition_point(|(_, _, begins)| *begins < time).saturating_sub(1)..]
    }

    /// Without the changes that are newer than the view.
    fn changes_in(&self, file: &File, block: &Block) -> io::Result<Vec<Change>> {
        let mut changes = block.changes(file, &self.encryption)?;
        changes.retain(|change| change.revision <= self.view.revision());
        Ok(changes)
    }
}

/// The blocks of a file that may have selected changes from this time on.
fn blocks_from(file: &File, length: u64, time: u64, selector: Option<&Selector>) -> io::Result<Vec<Block>> {
    let is_needed = |block: &Block| block.header.span.ends >= time && selector.is_none_or(|it| block.may_match(it));
    block::blocks(file, length).filter(|block| block.as_ref().ok().is_none_or(is_needed)).collect()
}
