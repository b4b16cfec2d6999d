//! Object versions. In a versioned bucket, deleting a file only adds a *delete marker*, and the file's versions keep taking space.
//! Such a file is *hidden*: ordinary listings lack it, but it returns if the marker is removed.

use std::io::{self, Read};

/// A version of a path, or a delete marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Empty for a marker that stands for a deletion in Google Cloud Storage, which has no markers of its own.
    pub id: String,
    /// By the bucket's clock, in Unix microseconds. `u64::MAX` if unknown, so that the version never counts as old.
    pub created: u64,
    pub bytes: u64,
    pub is_delete_marker: bool,
}

/// A file behind a delete marker. A path that was deleted, written and deleted again has two of these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HiddenFile {
    pub path: String,
    /// The original, followed by any overwrites. Empty if only markers are left.
    pub versions: Vec<Version>,
    pub markers: Vec<Version>,
}

impl HiddenFile {
    /// Finds the hidden files in a path's history, which is ordered from oldest to newest.
    pub fn in_history(path: &str, history: &[Version]) -> Vec<HiddenFile> {
        let mut hidden = Vec::new();
        for lifetime in history.chunk_by(|earlier, later| !earlier.is_delete_marker || later.is_delete_marker) {
            let (markers, versions): (Vec<_>, _) =
                lifetime.iter().cloned().partition(|version| version.is_delete_marker);
            if !markers.is_empty() {
                hidden.push(HiddenFile { path: path.to_owned(), versions, markers });
            }
        }
        hidden
    }

    /// When the bucket received the original. `u64::MAX` if that is unknown.
    pub fn received(&self) -> u64 {
        self.versions.first().map_or(u64::MAX, |original| original.created)
    }

    /// The date of the newest marker, or of a version if the bucket's clock has gone backward.
    pub fn hidden_at(&self) -> u64 {
        self.markers.iter().chain(&self.versions).map(|version| version.created).max().unwrap_or(u64::MAX)
    }

    pub fn bytes(&self) -> u64 {
        self.versions.iter().map(|version| version.bytes).sum()
    }
}

/// The result of [`Versions::hidden`].
#[derive(Debug, Default)]
pub struct HiddenListing {
    pub files: Vec<HiddenFile>,
    /// The bucket's clock in Unix microseconds, rounded up. `None` if the bucket doesn't tell.
    pub now: Option<u64>,
    /// The listing has stopped at its limit.
    pub is_truncated: bool,
}

/// Access to a bucket's versions. Paths and errors are those of [`Files`](crate::files::Files).
pub trait Versions {
    /// Lists the hidden files whose paths begin with `prefix` and have no further slash. With a `limit`, makes one request for that
    /// many versions and markers. Fails with `PermissionDenied` if the server or the credentials can't list versions.
    fn hidden(&self, prefix: &str, limit: Option<usize>) -> io::Result<HiddenListing>;

    /// Opens a version for reading. With a `limit`, only that many bytes are transferred.
    fn open_version(&self, path: &str, version: &Version, limit: Option<u64>) -> io::Result<Box<dyn Read>>;

    /// Deletes a version or marker permanently. Always fails for a replica, and for a version under Object Lock.
    fn remove_version(&self, path: &str, version: &Version) -> io::Result<()>;
}
