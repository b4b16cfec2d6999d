//! Files in an S3 bucket, accessed over slow and unreliable links.
//!
//! `settings` combines what the `environment` says about the `endpoint`, the `connection` and the `credentials`. `client` sends and
//! retries requests, `signing` signs them, and `failure` classifies their errors. `listing` and `transfer` implement the S3 operations.
//! `document` parses their responses, and `object` assembles the versions of each key.

mod client;
mod connection;
mod credentials;
mod document;
mod endpoint;
mod environment;
mod failure;
mod key;
mod listing;
mod object;
mod settings;
mod signing;
mod transfer;
mod versions;

use std::collections::HashMap;
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use reqwest::Method;

use self::client::{Client, Request, Session};
use self::environment::{Environment, parse_endpoint};
use self::failure::Failure;
use self::key::Key;
use self::object::Object;
pub use self::object::fuzz_listing;
use self::transfer::{Download, IfExists, Upload};
use super::is_hex_id;
use crate::files::{Entry, Files};

/// An object in a bucket, or a prefix of objects.
#[derive(Clone)]
pub struct Bucket {
    path: Key,
    /// Shared with the results of [`Bucket::join`], to reuse connections and temporary credentials.
    client: Arc<Client>,
}

impl PartialEq for Bucket {
    fn eq(&self, other: &Bucket) -> bool {
        (&self.client.bucket, &self.path, self.endpoint()) == (&other.client.bucket, &other.path, other.endpoint())
    }
}

impl Eq for Bucket {}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.client.bucket, self.path)
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Bucket {
    /// Parses a URL without its scheme.
    pub fn parse(text: &str, endpoint: Option<&str>) -> Result<Bucket, String> {
        let (name, path) = text.split_once('/').unwrap_or((text, ""));
        // Ceph has `tenant:bucket`. The error doesn't quote the name, which may be `key:secret@host`.
        let has_port = name.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte));
        if name.trim_matches('.').is_empty() || has_port || !is_plain {
            return Err("expected a URL like s3://bucket/prefix, without a server or credentials".into());
        }
        let path = Key::parse(path).map_err(|error| error.to_string())?;
        if let Some(endpoint) = endpoint {
            parse_endpoint("the S3 endpoint", endpoint).map_err(|error| error.to_string())?;
        }
        Ok(Bucket { path, client: Arc::new(Client::new(name, endpoint)) })
    }

    pub fn join(&self, name: &str) -> Bucket {
        Bucket { path: self.path.join(name), ..self.clone() }
    }

    pub(super) fn endpoint(&self) -> Option<&str> {
        self.client.endpoint.as_deref()
    }

    pub(super) fn server_host(&self) -> Option<String> {
        let url = endpoint::bucket_url(&Environment::of_process(), &self.client.bucket, self.endpoint()).ok()?;
        Some(url.host_str()?.trim_matches(['[', ']']).into())
    }

    /// The objects below this prefix, for a CLI command or for a replica.
    pub(super) fn files(&self, is_command: bool) -> Objects {
        let session = Session { client: self.client.clone(), is_command };
        let environment = Environment::of_process();
        if let Some(reason) = credentials::file::reason_to_ignore(&environment) {
            session.notify(self.path.as_ref(), &format!("ignoring {reason}"));
        }
        for name in environment.ignored_variables() {
            session.notify(self.path.as_ref(), &format!("{name} has no effect on it"));
        }
        Objects { bucket: self.clone(), session, uses_versions: is_command.into(), versions: Mutex::default() }
    }

    pub fn open(&self) -> io::Result<Box<dyn Read>> {
        self.files(false).open("", None)
    }

    /// Uploads what `fill` writes. The object appears once the upload is complete, and replaces an existing one.
    pub fn create(&self, fill: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let files = self.files(false);
        let mut upload = Upload::new(&files.session, self.path.as_ref(), IfExists::Replace);
        fill(&mut upload)?;
        Ok(upload.finish()?)
    }

    pub fn list(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.files(false).list("", "")?.into_iter().map(|entry| entry.name).collect())
    }

    pub fn remove(&self) -> anyhow::Result<()> {
        Ok(self.files(false).remove("")?)
    }
}

/// The objects below a prefix.
///
/// Files are written once, so a later version of an object is somebody's attempt to destroy it. A command therefore reads the
/// first version, and removes all. A replica sees the latest, which needs fewer permissions and shows it the damage.
pub(super) struct Objects {
    bucket: Bucket,
    session: Session,
    /// False for a replica, and once the server has rejected a request to list versions.
    uses_versions: AtomicBool,
    /// For each key that was listed, the version to read, unless that is the latest.
    versions: Mutex<HashMap<String, Option<String>>>,
}

impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bucket.fmt(f)
    }
}

impl Objects {
    fn key(&self, path: &str) -> String {
        format!("{}/{path}", self.bucket.path).trim_matches('/').to_owned()
    }

    fn prefix(&self, directory: &str) -> String {
        let key = self.key(directory);
        if key.is_empty() { key } else { key + "/" }
    }

    /// Lists the objects with all their versions, and remembers which version to read. `None` if versions aren't used.
    fn list_versions(&self, prefix: &str) -> io::Result<Option<Vec<Object>>> {
        if !self.uses_versions.load(Relaxed) {
            return Ok(None);
        }
        match listing::versions(&self.session, prefix) {
            Ok(objects) => {
                let chosen = objects.iter().map(|object| {
                    let first =
                        object.first().filter(|version| !version.is_latest() && !is_replaced_on_purpose(&object.key));
                    (object.key.clone(), first.map(|version| version.id().to_owned()))
                });
                self.versions.lock().extend(chosen);
                Ok(Some(objects))
            }
            Err(failure) if failure.status.is_some() && !failure.is_transient() && !failure.is_unintelligible() => {
                // Fail if ordinary listing is rejected too, because the rejection then isn't about versions.
                listing::probe(&self.session, prefix).map_err(|failure| self.session.error(prefix, &failure))?;
                if failure.status == Some(403) {
                    self.session.notify(prefix, &format!("reading the latest version of each file ({failure})"));
                }
                self.uses_versions.store(false, Relaxed);
                Ok(None)
            }
            Err(failure) => Err(self.session.error(prefix, &failure)),
        }
    }

    fn delete(&self, key: &str, query: &[(&str, &str)]) -> Result<(), Failure> {
        match self.session.send_with_retries(&Request::new(Method::DELETE, key, query)) {
            Err(failure) if !failure.is_missing() => Err(failure),
            _ => Ok(()),
        }
    }
}

/// Whether a key is `changes-CLUSTER/keys-FINGERPRINT`, which earlier releases overwrite with the current credentials.
fn is_replaced_on_purpose(key: &str) -> bool {
    let mut parts = key.rsplit('/');
    parts.next().and_then(|name| name.strip_prefix("keys-")).is_some_and(is_hex_id)
        && parts.next().is_some_and(|directory| directory.starts_with("changes-"))
}

impl Files for Objects {
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.scan(directory, after, &mut |entry| entries.push(entry))?;
        Ok(entries)
    }

    fn scan(&self, directory: &str, after: &str, visit: &mut dyn FnMut(Entry)) -> io::Result<()> {
        let prefix = self.prefix(directory);
        let offset = if after.is_empty() { String::new() } else { format!("{prefix}{after}") };
        let mut visit_item = |item: &document::Item| {
            if let Some(name) = item.key.strip_prefix(&prefix).filter(|name| *name > after && !name.contains('/')) {
                visit(Entry { name: name.into(), bytes: item.size, received: item.time() });
            }
        };

        let Some(objects) = self.list_versions(&prefix)? else {
            return listing::for_each_object(&self.session, &prefix, &offset, visit_item)
                .map_err(|failure| self.session.error(&prefix, &failure));
        };
        for object in &objects {
            let version = if is_replaced_on_purpose(&object.key) { object.latest() } else { object.first() };
            if let Some(version) = version {
                visit_item(version);
            }
        }
        Ok(())
    }

    fn open(&self, path: &str, limit: Option<u64>) -> io::Result<Box<dyn Read>> {
        let key = self.key(path);
        if !self.versions.lock().contains_key(&key) {
            self.list_versions(&key)?;
        }
        let version = self.versions.lock().get(&key).cloned().flatten();
        Ok(Box::new(Download::begin(self.session.clone(), key, version, limit)?))
    }

    fn create(&self, path: &str, fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let key = self.key(path);
        let mut upload = Upload::new(&self.session, &key, IfExists::Fail);
        fill(&mut upload)?;
        upload.finish()
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let key = self.key(path);
        let removed = match self.list_versions(&key)? {
            None => self.delete(&key, &[]),
            // The first version goes last, so that a lock on a later one leaves the file as it is.
            Some(objects) => objects.iter().filter(|object| object.key == key).try_for_each(|object| {
                let listed_markers = object.markers.iter().filter(|marker| !marker.id().is_empty());
                object.versions.iter().chain(listed_markers).try_for_each(|version| {
                    match self.delete(&key, &self.session.client.version_query(version.id())) {
                        // In an unversioned bucket, a plain deletion does the same and needs no permission to delete versions.
                        Err(_) if version.id() == "null" => self.delete(&key, &[]),
                        deleted => deleted,
                    }
                })
            }),
        };
        self.versions.lock().remove(&key);
        removed.map_err(|failure| self.session.error(&key, &failure))
    }

    fn versions(&self) -> Option<&dyn crate::versions::Versions> {
        Some(self)
    }

    fn sweep(&self, directory: &str, is_abandoned: &dyn Fn(&str) -> bool) -> io::Result<()> {
        let prefix = self.prefix(directory);
        let swept = listing::uploads(&self.session, &prefix).and_then(|uploads| {
            let should_abort =
                |key: &str| key.strip_prefix(&prefix).is_some_and(|name| !name.contains('/') && is_abandoned(name));
            let mut chosen = uploads.iter().filter(|upload| should_abort(&upload.key));
            chosen.try_for_each(|upload| self.delete(&upload.key, &[("uploadId", &upload.upload_id)]))
        });
        match swept {
            Err(failure) if failure.is_transient() => Err(self.session.error(&prefix, &failure)),
            // The server may not support these calls, or the credentials may not permit them.
            _ => Ok(()),
        }
    }

    fn server(&self) -> Option<String> {
        Some(self.bucket.endpoint()?.rsplit('@').next()?.to_owned())
    }
}
