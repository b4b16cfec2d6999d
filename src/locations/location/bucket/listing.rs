//! Lists a bucket's objects, their versions, and unfinished multipart uploads, and parses S3's XML responses.

use std::collections::BTreeMap;

use quick_xml::events::Event;
use reqwest::{Method, Response};
use serde::Deserialize;

use super::client::{Request, Session, header, text};
use super::failure::Failure;

/// Any XML response. It has the fields of all operations that are used, and those that a response lacks stay empty.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Document {
    /// The name of the root element.
    #[serde(skip)]
    root: String,
    #[serde(skip)]
    is_from_minio: bool,
    /// The end of the second in the `Date` header, in Unix microseconds.
    #[serde(skip)]
    date: Option<u64>,
    pub upload_id: String,
    contents: Vec<Item>,
    version: Vec<Item>,
    delete_marker: Vec<Item>,
    upload: Vec<Item>,
    is_truncated: Option<bool>,
    next_continuation_token: String,
    next_key_marker: String,
    next_version_id_marker: String,
    next_upload_id_marker: String,
}

/// A listed object, object version, delete marker or upload.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Item {
    pub key: String,
    pub size: u64,
    last_modified: String,
    pub version_id: String,
    pub is_latest: bool,
    pub upload_id: String,
}

impl Item {
    /// The modification time in Unix microseconds. 0 if it is malformed.
    pub fn time(&self) -> u64 {
        self.last_modified.parse().map_or(0, |time: jiff::Timestamp| time.as_microsecond().try_into().unwrap_or(0))
    }
}

impl Document {
    pub fn read(mut response: Response) -> Result<Document, Failure> {
        let text = text(&mut response)?;
        let unexpected = || Failure::unexpected().with_note(format!("the reply: {text}"));
        let mut reader = quick_xml::Reader::from_str(&text);
        let root = loop {
            match reader.read_event() {
                Ok(Event::Start(element) | Event::Empty(element)) => {
                    break String::from_utf8_lossy(element.local_name().as_ref()).into_owned();
                }
                Ok(Event::Eof) | Err(_) => return Err(unexpected()),
                Ok(_) => {}
            }
        };

        // A slow operation sends the status 200 before its outcome is known.
        if root == "Error" {
            return Err(Failure::from_response(200, &text));
        }
        let is_known = ["List", "Result", "Upload"].iter().any(|part| root.contains(part));
        let document: Document = quick_xml::de::from_str(&text).ok().filter(|_| is_known).ok_or_else(unexpected)?;
        let date = header(&response, "date").and_then(|date| jiff::fmt::rfc2822::parse(date).ok());
        let date = date.and_then(|date| u64::try_from(date.timestamp().as_microsecond() + 999_999).ok());
        Ok(Document { root, date, is_from_minio: header(&response, "server") == Some("MinIO"), ..document })
    }
}

/// Fetches all pages of a listing, or only the first if `query` sets `max-keys`. The first pair of `query` selects the operation.
/// Other pairs are omitted if their value is empty.
fn for_each_page(
    session: &Session,
    prefix: &str,
    query: &[(&str, &str)],
    mut visit: impl FnMut(Document),
) -> Result<(), Failure> {
    let is_limited = query.iter().any(|(name, value)| *name == "max-keys" && !value.is_empty());
    let mut continuation = Vec::<(&str, String)>::new();
    loop {
        let mut pairs: Vec<_> = continuation.iter().map(|(name, value)| (*name, value.as_str())).collect();
        for (index, &(name, value)) in query.iter().enumerate() {
            let is_set = index == 0 || !value.is_empty();
            let is_overridden = continuation.iter().any(|(marker, _)| *marker == name);
            if is_set && !is_overridden {
                pairs.push((name, value));
            }
        }
        let request = Request::new(Method::GET, "", &pairs);
        let page = session
            .with_retries(prefix, session.waits_out_outages(), || Document::read(session.client.send(&request)?))?;

        let markers = [
            ("continuation-token", &page.next_continuation_token),
            ("key-marker", &page.next_key_marker),
            ("version-id-marker", &page.next_version_id_marker),
            ("upload-id-marker", &page.next_upload_id_marker),
        ];
        let markers: Vec<_> = markers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name, value.clone()))
            .collect();
        let is_truncated = page.is_truncated.unwrap_or(!markers.is_empty());
        visit(Document { is_truncated: Some(is_truncated), ..page });
        if !is_truncated || is_limited {
            return Ok(());
        }
        // Without a new marker the listing can't continue, and a partial listing must not pass as complete.
        if markers.is_empty() || markers == continuation {
            return Err(Failure::unexpected());
        }
        continuation = markers;
    }
}

/// Collects the pages of [`for_each_page`].
fn pages(session: &Session, prefix: &str, query: &[(&str, &str)]) -> Result<Vec<Document>, Failure> {
    let mut pages = Vec::new();
    for_each_page(session, prefix, query, |page| pages.push(page))?;
    Ok(pages)
}

/// One small request that shows whether the bucket works.
pub(super) fn probe(session: &Session, prefix: &str) -> Result<(), Failure> {
    let query = [("list-type", "2"), ("prefix", prefix), ("max-keys", "1")];
    Document::read(session.client.send(&Request::new(Method::GET, "", &query))?).map(drop)
}

/// Visits the objects directly below `prefix`. Keys up to `after` are skipped if the server supports that.
pub(super) fn for_each_object(
    session: &Session,
    prefix: &str,
    after: &str,
    mut visit: impl FnMut(&Item),
) -> Result<(), Failure> {
    // An S3 Express directory bucket doesn't list in order.
    let after = if session.client.settings()?.is_express { "" } else { after };
    let query = [("list-type", "2"), ("prefix", prefix), ("delimiter", "/"), ("start-after", after)];
    for_each_page(session, prefix, &query, |page| page.contents.iter().for_each(&mut visit))
}

/// Lists unfinished multipart uploads. The result may include keys outside `prefix`.
pub(super) fn uploads(session: &Session, prefix: &str) -> Result<Vec<Item>, Failure> {
    let mut found = pages(session, prefix, &[("uploads", ""), ("prefix", prefix)])?;
    // MinIO treats the prefix as a whole key.
    if !prefix.is_empty() && found.iter().all(|page| page.is_from_minio && page.upload.is_empty()) {
        found = pages(session, prefix, &[("uploads", "")])?;
    }
    Ok(found.into_iter().flat_map(|page| page.upload).collect())
}

/// The history of one key, newest first.
#[derive(Default)]
pub(super) struct Object {
    pub key: String,
    pub versions: Vec<Item>,
    /// S3's delete markers.
    pub markers: Vec<Item>,
}

impl Object {
    /// The current version. `None` if the object is deleted.
    pub fn latest(&self) -> Option<&Item> {
        self.versions.first().filter(|_| !self.markers.iter().any(|marker| marker.is_latest))
    }

    /// The first version since the last deletion.
    pub fn first(&self) -> Option<&Item> {
        let latest = self.latest()?;
        let deleted = self.markers.iter().map(Item::time).max();
        self.versions.iter().rfind(|version| Some(version.time()) > deleted).or(Some(latest))
    }
}

/// Lists the objects directly below `prefix` with all their versions. Always starts at the beginning, because some servers drop the
/// first object after a `key-marker` that names no object.
pub(super) fn versions(session: &Session, prefix: &str) -> Result<Vec<Object>, Failure> {
    Ok(versions_upto(session, prefix, None)?.objects)
}

/// The result of [`versions_upto`].
pub(super) struct VersionListing {
    pub objects: Vec<Object>,
    /// The server's clock when the listing began, in Unix microseconds.
    pub now: Option<u64>,
    pub is_truncated: bool,
}

/// Like [`versions`]. With a `limit`, makes one request for that many versions and markers.
pub(super) fn versions_upto(session: &Session, prefix: &str, limit: Option<usize>) -> Result<VersionListing, Failure> {
    let limit = limit.map(|limit| limit.to_string()).unwrap_or_default();
    let query = [("versions", ""), ("prefix", prefix), ("delimiter", "/"), ("max-keys", &limit)];
    let pages = pages(session, prefix, &query)?;
    let now = pages.first().and_then(|page| page.date);
    let is_truncated = pages.last().is_some_and(|page| page.is_truncated == Some(true));

    let mut objects = BTreeMap::<String, Object>::new();
    for page in pages {
        // A server that doesn't know the call may list the objects instead.
        if !page.root.contains("Versions") && page.version.is_empty() {
            return Err(Failure::unexpected());
        }
        page.version.into_iter().for_each(|item| objects.entry(item.key.clone()).or_default().versions.push(item));
        page.delete_marker.into_iter().for_each(|item| objects.entry(item.key.clone()).or_default().markers.push(item));
    }
    let objects = objects.into_iter().map(|(key, object)| Object { key, ..object }).collect();
    Ok(VersionListing { objects, now, is_truncated })
}
