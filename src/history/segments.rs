//! The files of the archive. Blocks are appended to the newest one, and the oldest one is deleted whole. A file is synced when
//! the next one begins, so only the newest can end in a torn block. All blocks of a file have the same data key.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use kontiki_storage::{Encryption, KeyId, Revision, create_private_dir, create_private_subdir, sync_dir};

use crate::block::{self, Block, Span};
use crate::change::{Change, Version};

/// The temporary name of a file that is being rewritten. A crash may leave it behind.
const REWRITTEN: &str = "rewritten";

pub(crate) struct Segments {
    directory: PathBuf,
    encryption: Encryption,
    /// With consecutive numbers, the newest last.
    all: VecDeque<Segment>,
    /// The newest file stays open, so that a shortage of file descriptors doesn't end the archive.
    appending: Option<File>,
}

/// One archive file. Its name is its number.
pub(crate) struct Segment {
    number: u64,
    pub(crate) bytes: u64,
    pub(crate) begins: u64,
    /// The file has all changes after this revision. That isn't stored, so after a restart the end of the first block is used.
    pub(crate) after: Revision,
    /// Whether the file was written before the clock was set back. Its times are wrong, so only the backup reads it. The next
    /// file skips a number, which makes a restart delete the retired files.
    pub(crate) is_retired: bool,
    data_key: Option<KeyId>,
}

impl Segments {
    /// Opens the archive, and also returns the span of its last block. Deletes the files before a missing or unreadable one.
    pub(crate) fn open(directory: &Path, encryption: Encryption) -> io::Result<(Segments, Option<Span>)> {
        create_private_dir(directory)?;
        let mut segments =
            Segments { directory: directory.to_owned(), encryption, all: VecDeque::new(), appending: None };
        ignore_absent(fs::remove_file(directory.join(REWRITTEN)))?;
        let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect();
        numbers.sort_unstable();

        let mut last = None;
        for number in numbers.into_iter().rev() {
            let next = segments.all.front().map(|next| next.number);
            let recovered = match next {
                Some(next) if next != number + 1 => None,
                _ => segments.recover(number, next.is_none())?,
            };
            match recovered {
                Some((segment, span)) => {
                    last.get_or_insert(span);
                    segments.all.push_front(segment);
                }
                None => fs::remove_file(segments.path(number))?,
            }
        }
        Ok((segments, last))
    }

    /// Checks a file at startup, which also marks its data key as used. The newest file is checked in full, and truncated after
    /// its last valid block. In other files, only the first block is checked.
    ///
    /// Returns the file and the span of its last checked block, or `None` if the first block is missing or invalid.
    fn recover(&self, number: u64, is_newest: bool) -> io::Result<Option<(Segment, Span)>> {
        let file = OpenOptions::new().read(true).write(true).open(self.path(number))?;
        let bytes = file.metadata()?.len();
        let mut found = None;
        for block in block::blocks(&file, bytes).take(if is_newest { usize::MAX } else { 1 }) {
            match block.and_then(|block| block.changes(&file, &self.encryption).map(|_| block)) {
                Ok(block) => {
                    let span = block.header.span;
                    let data_key = block.header.data_key;
                    let mut segment = match found {
                        Some((segment, _)) => segment,
                        None => Segment {
                            number,
                            bytes,
                            begins: span.begins,
                            after: span.upto,
                            is_retired: false,
                            data_key,
                        },
                    };
                    if is_newest {
                        segment.bytes = block.end();
                    }
                    found = Some((segment, span));
                }
                Err(error) => {
                    tracing::warn!(file = %self.path(number).display(), %error, "dropping part of the change history");
                    break;
                }
            }
        }
        if let Some((segment, _)) = found.as_ref().filter(|(segment, _)| segment.bytes < bytes) {
            file.set_len(segment.bytes)?;
        }
        Ok(found)
    }

    pub(crate) fn delete_all(directory: &Path) -> io::Result<()> {
        ignore_absent(fs::remove_dir_all(directory))
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}"))
    }

    pub(crate) fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    pub(crate) fn all(&self) -> &VecDeque<Segment> {
        &self.all
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.all.iter().map(|segment| segment.bytes).sum()
    }

    pub(crate) fn open_file(&self, segment: &Segment) -> io::Result<File> {
        File::open(self.path(segment.number))
    }

    /// Appends a block with the changes that follow the revision `after`. Starts a new file if the newest is full, is retired or
    /// has another data key.
    pub(crate) fn append(
        &mut self,
        after: Revision,
        span: Span,
        changes: &[Change],
        is_full: impl Fn(&Segment) -> bool,
    ) -> io::Result<()> {
        let data_key = block::data_key(&self.encryption);
        let block = block::encode(span, changes, &self.encryption)?;
        let can_append = |newest: &mut Segment| newest.data_key == data_key && !newest.is_retired && !is_full(newest);
        let mut segment = match self.all.pop_back_if(can_append) {
            Some(newest) => newest,
            None => {
                self.sync()?;
                self.appending = None;
                let number = match self.all.back() {
                    None => 1,
                    Some(newest) if newest.is_retired => newest.number + 2,
                    Some(newest) => newest.number + 1,
                };
                Segment { number, bytes: 0, begins: span.begins, after, is_retired: false, data_key }
            }
        };

        // Somebody may have deleted the file to free space.
        let still_exists = |file: &File| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        let file = match self.appending.take().filter(still_exists) {
            Some(file) => Ok(file),
            None => OpenOptions::new()
                .append(true)
                .create_new(segment.bytes == 0)
                .mode(0o600)
                .open(self.path(segment.number)),
        };
        segment.bytes += block.len() as u64;
        self.all.push_back(segment);
        self.appending.insert(file?).write_all(&block)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let Some(newest) = self.all.back() else { return Ok(()) };
        self.open_file(newest)?.sync_data()?;
        sync_dir(&self.directory)
    }

    pub(crate) fn drop_oldest(&mut self) -> io::Result<()> {
        self.all.pop_front().map_or(Ok(()), |oldest| ignore_absent(fs::remove_file(self.path(oldest.number))))
    }

    pub(crate) fn retire(&mut self) {
        self.all.iter_mut().for_each(|segment| segment.is_retired = true);
    }

    pub(crate) fn clear(&mut self) -> io::Result<()> {
        self.all = VecDeque::new();
        self.appending = None;
        Segments::delete_all(&self.directory)?;
        create_private_subdir(&self.directory)
    }

    /// Removes a key's earlier versions from disk, but keeps who changed it and when. Returns the number of purged versions,
    /// including those of earlier purges.
    pub(crate) fn purge(&mut self, key: &str) -> io::Result<u64> {
        let mut versions = 0;
        for index in 0..self.all.len() {
            let file = self.open_file(&self.all[index])?;
            // A corrupt block might contain the key, so count it as a match and let the rewrite fail.
            let has_key = |block: io::Result<Block>| block.ok().is_none_or(|block| block.may_have(key));
            if block::blocks(&file, self.all[index].bytes).any(has_key) {
                versions += self.rewrite(index, Some(key))?;
            }
        }
        Ok(versions)
    }

    /// Rewrites the files that aren't encrypted with the current data key.
    pub(crate) fn reseal(&mut self) -> io::Result<()> {
        for index in 0..self.all.len() {
            if self.all[index].data_key != block::data_key(&self.encryption) {
                self.rewrite(index, None)?;
            }
        }
        Ok(())
    }

    /// Rewrites a file with the current data key, and without the versions of the key `purged`. Returns the number of those versions.
    fn rewrite(&mut self, index: usize, purged: Option<&str>) -> io::Result<u64> {
        let mut versions = 0;
        let segment = &self.all[index];
        let temporary = self.directory.join(REWRITTEN);
        let old = self.open_file(segment)?;
        let data_key = block::data_key(&self.encryption);
        let mut new = BufWriter::new(OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?);
        for block in block::blocks(&old, segment.bytes) {
            let block = block?;
            let mut changes = block.changes(&old, &self.encryption)?;
            let is_purged =
                |change: &&mut Change| purged == Some(change.key.as_str()) && change.before != Version::Absent;
            for change in changes.iter_mut().filter(is_purged) {
                change.before = Version::Purged;
                versions += 1;
            }
            new.write_all(&block::encode(block.header.span, &changes, &self.encryption)?)?;
        }

        let new = new.into_inner()?;
        new.sync_data()?;
        fs::rename(&temporary, self.path(segment.number))?;
        self.appending = None;
        self.all[index].bytes = new.metadata()?.len();
        self.all[index].data_key = data_key;
        sync_dir(&self.directory).map(|()| versions)
    }
}

fn ignore_absent(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
