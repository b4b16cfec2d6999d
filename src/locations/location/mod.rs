//! Reads and writes optionally encrypted files in a directory or an S3 bucket.
//!
//! [`Location`] handles single snapshot files. The continuous backup uses [`Files`], which adds write-once semantics and timeouts.

mod bucket;
pub mod cipher;
mod directory;
pub mod marker;
mod worker;

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use kontiki_storage::create_private_dir;

use self::bucket::Bucket;
#[doc(hidden)]
pub use self::bucket::fuzz_listing;
use self::cipher::Key;
use self::directory::Directory;
use crate::files::Files;

/// The suffix of files that are still being written.
const PARTIAL: &str = ".partial";
const UNKNOWN_URL: &str = "the only supported URL format is s3://bucket/prefix, in lower case; set the server as the \
    S3 endpoint. For a network share, mount it and use its path. Start a local path that contains a colon with ./";
/// Schemes that other backup tools accept even without a slash, as in `b2:bucket`. They must not be mistaken for local names.
const REMOTE_SCHEMES: [&str; 12] =
    ["azure", "b2", "file", "gs", "http", "https", "nfs", "rclone", "rest", "s3", "sftp", "swift"];

/// A file or a directory for snapshots. All operations block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Local(PathBuf),
    S3(Bucket),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Local(path) => path.display().fmt(f),
            Location::S3(bucket) => bucket.fmt(f),
        }
    }
}

impl Location {
    /// Parses a path or a URL such as `s3://bucket/prefix`. `endpoint` is the URL of an S3-compatible server.
    pub fn parse(text: &str, endpoint: Option<&str>) -> Result<Location, String> {
        match text.strip_prefix("s3://") {
            Some(rest) => Bucket::parse(rest, endpoint).map(Location::S3),
            None if text.trim().is_empty() => Err("it is empty: expected a path or s3://bucket/prefix".into()),
            // The error doesn't quote the URL, which may have a password.
            None if is_remote(text) => Err(UNKNOWN_URL.into()),
            None => Ok(Location::Local(text.into())),
        }
    }

    /// The host name or IP address that a bucket's requests go to. `None` for a directory, or if the settings are invalid.
    #[doc(hidden)]
    pub fn server_host(&self) -> Option<String> {
        let Location::S3(bucket) = self else { return None };
        bucket.server_host()
    }

    /// The files in this directory, for a replica.
    #[doc(hidden)]
    pub fn files(&self) -> Arc<dyn Files> {
        self.files_for(false)
    }

    /// The files in this directory, for a CLI command. Once a bucket has responded, requests wait out network outages and report them
    /// on stderr. If an object has several versions, the first is read and all are removed.
    #[doc(hidden)]
    pub fn files_for_restore(&self) -> Arc<dyn Files> {
        self.files_for(true)
    }

    fn files_for(&self, is_command: bool) -> Arc<dyn Files> {
        match self {
            Location::Local(path) => Arc::new(Directory::new(path)),
            Location::S3(bucket) => Arc::new(bucket.files(is_command)),
        }
    }

    /// The file with this name in the directory.
    pub fn join(&self, name: &str) -> Location {
        match self {
            Location::Local(path) => Location::Local(path.join(name)),
            Location::S3(bucket) => Location::S3(bucket.join(name)),
        }
    }

    /// Opens a file, and decrypts it if there is a key.
    pub fn open(&self, key: Option<&Key>) -> io::Result<Box<dyn Read>> {
        let file: Box<dyn Read> = match self {
            Location::Local(path) => Box::new(BufReader::with_capacity(1 << 20, File::open(path)?)),
            Location::S3(bucket) => bucket.open()?,
        };
        cipher::open(file, key.map(std::slice::from_ref).unwrap_or_default())
    }

    /// Creates a file with what `fill` writes, encrypted if there is a key. The file is complete or absent.
    pub fn create(
        &self,
        key: Option<&Key>,
        fill: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let fill = |file: &mut dyn Write| cipher::write(file, key, fill);
        match self {
            Location::Local(path) => {
                if let Some(parent) = path.parent() {
                    create_private_dir(parent).with_context(|| parent.display().to_string())?;
                }
                create_file(path, |file| fill(file))
            }
            Location::S3(bucket) => bucket.create(fill),
        }
    }

    /// The names of the files in the directory.
    pub fn list(&self) -> anyhow::Result<Vec<String>> {
        match self {
            Location::Local(path) => {
                let names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().into_string()));
                Ok(names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
            }
            Location::S3(bucket) => bucket.list(),
        }
    }

    /// The URL of the server, unless it is AWS or the environment names it.
    #[doc(hidden)]
    pub fn endpoint(&self) -> Option<&str> {
        if let Location::S3(bucket) = self { bucket.endpoint() } else { None }
    }

    pub fn remove(&self) -> anyhow::Result<()> {
        match self {
            Location::Local(path) => Ok(fs::remove_file(path)?),
            Location::S3(bucket) => bucket.remove(),
        }
    }
}

/// Whether a text is meant as a URL, or as a path on another host. A colon alone doesn't tell, as in `backup-12:00.snapshot`.
fn is_remote(text: &str) -> bool {
    let first_segment = text.split('/').next().unwrap_or_default().trim();
    let Some((before_colon, _)) = first_segment.split_once(':') else { return false };
    let is_user_at_host = before_colon.split_once('@').is_some_and(|(_, host)| host.starts_with(char::is_alphabetic));
    first_segment.ends_with(':')
        || is_user_at_host
        || REMOTE_SCHEMES.iter().any(|scheme| scheme.eq_ignore_ascii_case(before_colon))
}

fn is_hex_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Writes a file under a temporary name, and renames it once it is complete and synced. Only the owner can read it,
/// because snapshots contain every secret.
pub fn create_file<T>(path: &Path, fill: impl FnOnce(&mut File) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut partial = path.as_os_str().to_owned();
    partial.push(PARTIAL);
    let partial = PathBuf::from(partial);
    let display = |path: &Path| path.display().to_string();
    let write_and_rename = || {
        // An existing file, whether left by an interrupted run or by somebody else, may be readable by others.
        let _ = fs::remove_file(&partial);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let mut file = options.open(&partial).with_context(|| display(&partial))?;
        let filled = fill(&mut file)?;
        file.sync_all().with_context(|| display(&partial))?;
        fs::rename(&partial, path).with_context(|| display(path))?;
        File::open(path.with_file_name("."))?.sync_all()?;
        Ok(filled)
    };
    write_and_rename().inspect_err(|_| {
        // A partial snapshot is useless. The first error is the one to report.
        let _ = fs::remove_file(&partial);
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn file_is_complete_or_absent() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::Local(dir.path().join("snapshots"));
        let file = location.join("a");
        let failed = file.create(None, |to| {
            to.write_all(b"half")?;
            anyhow::bail!("no more")
        });
        assert!(failed.is_err());
        assert_eq!(location.list().unwrap(), [""; 0]);
        file.create(None, |to| Ok(to.write_all(b"whole")?)).unwrap();
        assert_eq!(location.list().unwrap(), ["a"]);
        assert_eq!(io::read_to_string(file.open(None).unwrap()).unwrap(), "whole");
        file.remove().unwrap();
        assert_eq!(location.list().unwrap(), [""; 0]);
    }

    #[test]
    fn only_the_owner_can_read_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let partial = dir.path().join("a.partial");
        fs::write(&partial, "").unwrap();
        fs::set_permissions(&partial, fs::Permissions::from_mode(0o644)).unwrap();
        create_file(&path, |file| Ok(file.write_all(b"secrets")?)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn key_is_needed_exactly_for_encrypted_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=\n").unwrap();
        let key = Key::read(&path).unwrap();
        fs::write(&path, "BwcH").unwrap();
        assert!(Key::read(&path).unwrap_err().to_string().contains("/dev/urandom"));
        let plain = Location::Local(dir.path().join("plain"));
        let secret = Location::Local(dir.path().join("secret"));
        for (file, key) in [(&plain, None), (&secret, Some(&key))] {
            file.create(key, |to| Ok(to.write_all(b"text")?)).unwrap();
            assert_eq!(io::read_to_string(file.open(key).unwrap()).unwrap(), "text");
        }
        assert!(!fs::read(dir.path().join("secret")).unwrap().ends_with(b"text"));
        assert!(plain.open(Some(&key)).err().unwrap().to_string().contains("not encrypted"));
        assert!(secret.open(None).err().unwrap().to_string().contains("--encryption-key-file"));
    }
}
