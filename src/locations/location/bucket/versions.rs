//! Implements [`Versions`] for a bucket. No request asks to bypass Object Lock, even if the credentials would allow it.

use std::io::{self, ErrorKind, Read};

use super::Objects;
use super::document::Item;
use super::listing;
use super::object::Object;
use super::transfer::Download;
use crate::versions::{HiddenFile, HiddenListing, Version, Versions};

impl Versions for Objects {
    fn hidden(&self, prefix: &str, limit: Option<usize>) -> io::Result<HiddenListing> {
        let root = self.prefix("");
        let prefix = format!("{root}{prefix}");
        let listed = listing::versions_upto(&self.session, &prefix, limit).map_err(|failure| {
            if failure.is_unintelligible() {
                // After `PermissionDenied`, callers would go on as if no pin or theft marker were hidden.
                self.session.error_of_kind(ErrorKind::Other, &prefix, failure)
            } else {
                self.session.error(&prefix, &failure)
            }
        })?;

        let mut files = Vec::new();
        for object in &listed.objects {
            if let Some(path) = object.key.strip_prefix(&root) {
                files.extend(HiddenFile::in_history(path, &history(object)));
            }
        }
        Ok(HiddenListing { files, now: listed.now, is_truncated: listed.is_truncated })
    }

    fn open_version(&self, path: &str, version: &Version, limit: Option<u64>) -> io::Result<Box<dyn Read>> {
        Ok(Box::new(Download::begin(self.session.clone(), self.key(path), Some(version.id.clone()), limit)?))
    }

    fn remove_version(&self, path: &str, version: &Version) -> io::Result<()> {
        let key = self.key(path);
        let reject = |cause| Err(self.session.error_of_kind(ErrorKind::PermissionDenied, &key, cause));
        if !self.session.is_command {
            return reject("replicas never delete versions");
        }
        // An implied marker disappears with its version.
        if version.is_delete_marker && version.id.is_empty() {
            return Ok(());
        }
        // An empty id would address the current version.
        if version.id.is_empty() {
            return reject("the server has listed a version without an id");
        }
        self.delete(&key, &self.session.client.version_query(&version.id))
            .map_err(|failure| self.session.error(&key, &failure))
    }
}

/// Merges an object's versions and markers, oldest first. Dates may have a resolution of one second. As in [`Object::first`], a
/// version precedes a marker of the same date unless it is the current version.
pub(super) fn history(object: &Object) -> Vec<Version> {
    let convert = |item: &Item, is_delete_marker| Version {
        id: item.id().to_owned(),
        created: Some(item.time()).filter(|time| *time > 0).unwrap_or(u64::MAX),
        bytes: item.size,
        is_delete_marker,
    };

    let mut history = Vec::new();
    let mut markers = object.markers.iter().rev().peekable();
    for version in object.versions.iter().rev() {
        let is_current = object.latest().is_some_and(|current| current.id() == version.id());
        let is_earlier = |marker: &&Item| is_current || (!marker.is_latest() && marker.time() < version.time());
        while let Some(marker) = markers.next_if(is_earlier) {
            history.push(convert(marker, true));
        }
        history.push(convert(version, false));
    }
    history.extend(markers.map(|marker| convert(marker, true)));
    history
}
