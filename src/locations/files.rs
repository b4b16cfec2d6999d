//! The file operations that the backup needs from a location. Directories, S3 buckets and the simulation implement them.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::sync::Arc;

use crate::versions::Versions;

/// A complete file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    pub bytes: u64,
    /// When the location received the file, by the location's clock, in Unix microseconds.
    pub received: u64,
}

/// Identifies a directory by its marker file. The path alone doesn't, because it leads to the local disk if a share isn't mounted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mark {
    /// `None` if the directory or its marker doesn't exist.
    pub id: Option<String>,
    /// The operator has created the `.kontiki-accept` file, to have this directory used whatever its id.
    pub is_accepted: bool,
    /// The path leads to another file system than that of `/`.
    pub is_mounted: bool,
}

/// A store of write-once files. A path is `NAME` or `DIRECTORY/NAME`.
///
/// Each call blocks, and times out if the location makes no progress. A failed call may still take effect, even later.
///
/// The error kinds `NotFound`, `InvalidData` and `UnexpectedEof` mean that the location works, but this file is missing or corrupt.
/// `PermissionDenied` is a permanent rejection. The message names the file or the location, and the cause.
pub trait Files: Display + Send + Sync {
    /// The files of a directory whose names are greater than `after`, in any order. `""` is the top. A directory that doesn't exist
    /// is empty.
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<Entry>>;

    /// Like [`Files::list`], but passes on each file as it is found. Directories and buckets don't hold the whole list in memory.
    fn scan(&self, directory: &str, after: &str, visit: &mut dyn FnMut(Entry)) -> io::Result<()> {
        self.list(directory, after)?.into_iter().for_each(visit);
        Ok(())
    }

    /// Opens a file for reading. With a `limit`, only that many bytes from the beginning are transferred.
    fn open(&self, path: &str, limit: Option<u64>) -> io::Result<Box<dyn Read>>;

    /// Creates a file with what `fill` writes. It is complete and durable, or absent. It never replaces a file: that is the error
    /// `AlreadyExists`.
    fn create(&self, path: &str, fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()>;

    /// Deletes a file. Succeeds if the file doesn't exist.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Removes what interrupted calls of [`Files::create`] have left in a directory, for the names that `is_abandoned` selects.
    fn sweep(&self, directory: &str, is_abandoned: &dyn Fn(&str) -> bool) -> io::Result<()>;

    /// Access to object versions. `None` for a directory.
    fn versions(&self) -> Option<&dyn Versions> {
        None
    }

    /// Inspects the directory's marker. `None` for a bucket.
    fn mark(&self) -> io::Result<Option<Mark>> {
        Ok(None)
    }

    /// Creates the directory and its marker, unless they exist, and returns its id. It also removes the operator's acceptance if
    /// `ends_acceptance` is set.
    fn set_mark(&self, _ends_acceptance: bool) -> io::Result<String> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The server of a bucket, without credentials, unless it is AWS or the environment names it.
    fn server(&self) -> Option<String> {
        None
    }
}

/// Wraps a location so that no file is created while `check` fails. A file's content is chosen before the check runs, so nothing
/// that happened after the cause of the failure reaches the location.
pub struct Guarded<F> {
    pub files: Arc<dyn Files>,
    pub check: F,
}

impl<F> Display for Guarded<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.files.fmt(f)
    }
}

impl<F: Fn() -> io::Result<()> + Send + Sync> Files for Guarded<F> {
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<Entry>> {
        self.files.list(directory, after)
    }

    fn scan(&self, directory: &str, after: &str, visit: &mut dyn FnMut(Entry)) -> io::Result<()> {
        self.files.scan(directory, after, visit)
    }

    fn open(&self, path: &str, limit: Option<u64>) -> io::Result<Box<dyn Read>> {
        self.files.open(path, limit)
    }

    fn create(&self, path: &str, fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        (self.check)().and_then(|()| self.files.create(path, fill))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.files.remove(path)
    }

    fn versions(&self) -> Option<&dyn Versions> {
        self.files.versions()
    }

    fn sweep(&self, directory: &str, is_abandoned: &dyn Fn(&str) -> bool) -> io::Result<()> {
        self.files.sweep(directory, is_abandoned)
    }

    fn mark(&self) -> io::Result<Option<Mark>> {
        self.files.mark()
    }

    fn set_mark(&self, ends_acceptance: bool) -> io::Result<String> {
        self.files.set_mark(ends_acceptance)
    }

    fn server(&self) -> Option<String> {
        self.files.server()
    }
}
