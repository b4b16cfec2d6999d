//! Directories that survive a power failure, and limits and checks of the files of a RocksDB database.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LogLevel, Options};
use rustix::fs::{Access, access};

/// Durably creates a directory and its parents, accessible only by the owner, because the data includes keys and secrets.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    create_dirs(path, &mut sync_dir)
}

/// Like [`create_private_dir`], but fails without the parent. A running member must not recreate a data directory that was
/// moved away: `mv restored data` would then put the operator's files inside it.
#[doc(hidden)]
pub fn create_private_subdir(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => sync_dir(&path.join("..")),
        Err(_) if path.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}

/// A synced file is lost with its directory, unless the entry of that directory in its parent was synced too.
fn create_dirs(path: &Path, sync: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.exists() {
        create_dirs(parent, sync)?;
    }
    // Recursive, so that another thread may create it meanwhile.
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    sync(parent)
}

/// Makes the entries of a directory durable: files that were created, renamed or deleted.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        // Some network file systems can't sync a directory. Their server stores each entry before it answers.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

/// Fails unless this process could create or replace a file at this path, and missing directories above it. Writes nothing.
#[doc(hidden)]
pub fn can_create(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.ancestors().skip(1).find(|dir| dir.symlink_metadata().is_ok()).unwrap_or(Path::new("/"));
    match (path.is_dir(), dir.is_dir()) {
        (true, _) => Err(ErrorKind::IsADirectory.into()),
        (_, false) => Err(ErrorKind::NotADirectory.into()),
        _ => Ok(access(dir, Access::WRITE_OK | Access::EXEC_OK)?),
    }
}

/// Fails unless this process could open the file for reading and writing, or create it. Writes nothing.
#[doc(hidden)]
pub fn can_open(path: &Path) -> io::Result<()> {
    if path.exists() && !path.is_dir() {
        Ok(access(path, Access::READ_OK | Access::WRITE_OK)?)
    } else {
        can_create(path)
    }
}

/// The size at which RocksDB replaces a MANIFEST, which records every flush and compaction. The default is 1 GiB. RocksDB
/// raises the limit to six times the size of a new MANIFEST, so a large database doesn't rewrite it constantly.
pub(crate) const MAX_MANIFEST_BYTES: usize = 64 << 10;

/// Limits the files of a database that would grow with its age: the MANIFEST and the text logs.
#[doc(hidden)]
pub fn limit_housekeeping_files(options: &mut Options) {
    options.set_max_manifest_file_size(MAX_MANIFEST_BYTES);
    // By default, a new MANIFEST takes 4 MB.
    options.set_manifest_preallocation_size(MAX_MANIFEST_BYTES);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_log_level(LogLevel::Warn);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
}

/// The directory of an open database, and its live SST files with their sizes.
#[doc(hidden)]
pub struct LiveFiles {
    pub dir: PathBuf,
    pub tables: Vec<(PathBuf, u64)>,
}

impl LiveFiles {
    pub fn of(db: &DB) -> Result<LiveFiles, rocksdb::Error> {
        let dir = db.path().to_owned();
        let table = |file: rocksdb::LiveFile| (dir.join(file.name.trim_start_matches('/')), file.size as u64);
        Ok(LiveFiles { tables: db.live_files()?.into_iter().map(table).collect(), dir })
    }
}

/// What the directory of a database contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Presence {
    /// No database, or one whose creation was interrupted.
    Absent,
    Present,
    /// There are data files, but this metadata file is missing. RocksDB might create a new database there, and delete the data.
    Lacks(String),
}

impl Presence {
    pub fn of(dir: &Path) -> io::Result<Presence> {
        match fs::read(dir.join("CURRENT")) {
            Ok(current) => {
                // If CURRENT doesn't name a manifest at all, RocksDB reports that itself.
                let name = String::from_utf8_lossy(current.trim_ascii_end()).into_owned();
                let is_missing = name.starts_with("MANIFEST-") && !dir.join(&name).exists();
                return Ok(if is_missing { Presence::Lacks(name) } else { Presence::Present });
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Err(_) if !dir.exists() => return Ok(Presence::Absent),
            Err(_) => {}
        }
        // RocksDB creates these only after CURRENT is durable.
        for entry in fs::read_dir(dir)? {
            if entry?.path().extension().is_some_and(|kind| kind == "sst" || kind == "log") {
                return Ok(Presence::Lacks("CURRENT".into()));
            }
        }
        Ok(Presence::Absent)
    }
}

/// Writes all SST files of these column families again, without the rows that were overwritten or deleted.
pub fn rewrite_files(db: &DB, families: &[&str]) -> io::Result<()> {
    let names = || db.live_files().map(|files| files.into_iter().map(|file| file.name)).map_err(io::Error::other);
    let before: HashSet<_> = names()?.collect();
    let mut options = CompactOptions::default();
    options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    for name in families {
        match db.cf_handle(name) {
            Some(family) => db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options),
            // A database that was opened without column families has no handle for the default one.
            None => db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options),
        }
    }
    // RocksDB's C interface doesn't report the failure of a compaction.
    match names()?.find(|name| before.contains(name)) {
        Some(name) => Err(io::Error::other(format!("a compaction has not replaced {}{name}", db.path().display()))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn parent_of_each_new_directory_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/c");
        let mut synced = Vec::new();
        let mut sync = |parent: &Path| {
            assert_eq!(fs::read_dir(parent)?.count(), 1, "the entry exists before the sync");
            synced.push(parent.to_owned());
            Ok(())
        };
        create_dirs(&path, &mut sync).unwrap();
        create_dirs(&path, &mut sync).unwrap();
        assert_eq!(synced, [dir.path().to_owned(), dir.path().join("a"), dir.path().join("a/b")]);
        assert_eq!(fs::metadata(dir.path().join("a")).unwrap().permissions().mode() & 0o777, 0o700);
        fs::write(path.join("file"), "").unwrap();
        assert_eq!(create_private_dir(&path.join("file")).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(create_private_dir(&path.join("file/d")).unwrap_err().kind(), ErrorKind::NotADirectory);
    }

    #[test]
    fn interrupted_creation_is_distinguished_from_lost_files() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Presence::of(&dir.path().join("none")).unwrap(), Presence::Absent);
        for (file, expected) in [
            ("LOCK", Presence::Absent),
            ("MANIFEST-000001", Presence::Absent),
            ("000004.log", Presence::Lacks("CURRENT".into())),
            ("CURRENT", Presence::Lacks("MANIFEST-000005".into())),
            ("MANIFEST-000005", Presence::Present),
        ] {
            fs::write(dir.path().join(file), "MANIFEST-000005\n").unwrap();
            assert_eq!(Presence::of(dir.path()).unwrap(), expected, "{file}");
        }
    }
}
