//! Lists a bucket's objects, their versions, and unfinished multipart uploads.
//!
//! Restores and pruning act on what a listing lacks, so a listing is either complete or an error. An empty version listing says
//! nothing about the server's support for versions.

use std::sync::atomic::Ordering::Relaxed;

use reqwest::Method;

use super::client::{Request, Session};
use super::document::{Document, Item, ListingKind};
use super::failure::Failure;
use super::object::Object;

/// Requests one page. Pairs of `query` are omitted if their value is empty.
fn fetch_page(session: &Session, kind: ListingKind, prefix: &str, query: &[(&str, &str)]) -> Result<Document, Failure> {
    let mut pairs = [query, &[("prefix", prefix)]].concat();
    pairs.retain(|(_, value)| !value.is_empty());
    pairs.push(kind.query());
    let page = Document::read(session.client.send(&Request::new(Method::GET, "", &pairs))?)?;
    page.check_listing(kind)?;
    Ok(page)
}

/// Fetches all pages of a listing, or only the first if `query` sets `max-keys`.
fn for_each_page(
    session: &Session,
    kind: ListingKind,
    prefix: &str,
    query: &[(&str, &str)],
    mut visit: impl FnMut(Document),
) -> Result<(), Failure> {
    let is_limited = query.iter().any(|(name, value)| *name == "max-keys" && !value.is_empty());
    let mut continuation = Vec::<(&str, String)>::new();
    loop {
        let mut pairs = query.to_vec();
        pairs.extend(continuation.iter().map(|(name, value)| (*name, value.as_str())));
        let fetched =
            session.with_retries(prefix, session.waits_out_outages(), || fetch_page(session, kind, prefix, &pairs));
        let page = match fetched {
            // After the first page, a rejection can't mean that the operation is unsupported.
            Err(failure) if !continuation.is_empty() && !failure.is_transient() => {
                return Err(Failure::invalid_listing(format!("a later page failed with {failure}")));
            }
            fetched => fetched?,
        };

        let markers = page.next_page_query();
        let is_truncated = page.is_truncated();
        visit(page);
        if !is_truncated || is_limited {
            return Ok(());
        }
        if markers.is_empty() || markers == continuation {
            return Err(Failure::invalid_listing("it is truncated, but has no marker for the next page"));
        }
        continuation = markers;
    }
}

/// Collects the pages of [`for_each_page`].
fn pages(session: &Session, kind: ListingKind, prefix: &str, query: &[(&str, &str)]) -> Result<Vec<Document>, Failure> {
    let mut pages = Vec::new();
    for_each_page(session, kind, prefix, query, |page| pages.push(page))?;
    Ok(pages)
}

/// One small request that shows whether the bucket works.
pub(super) fn probe(session: &Session, prefix: &str) -> Result<(), Failure> {
    fetch_page(session, ListingKind::Objects, prefix, &[("max-keys", "1")]).map(drop)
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
    let query = [("delimiter", "/"), ("start-after", after)];
    for_each_page(session, ListingKind::Objects, prefix, &query, |page| page.contents.iter().for_each(&mut visit))
}

/// Lists unfinished multipart uploads. The result may include keys outside `prefix`.
pub(super) fn uploads(session: &Session, prefix: &str) -> Result<Vec<Item>, Failure> {
    let mut found = pages(session, ListingKind::Uploads, prefix, &[])?;
    // MinIO treats the prefix as a whole key.
    if !prefix.is_empty() && found.iter().all(|page| page.is_from_minio && page.upload.is_empty()) {
        found = pages(session, ListingKind::Uploads, "", &[])?;
    }
    Ok(found.into_iter().flat_map(|page| page.upload).collect())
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
    let pages = pages(session, ListingKind::Versions, prefix, &[("delimiter", "/"), ("max-keys", &limit)])?;
    let now = pages.first().and_then(|page| page.date);
    let is_truncated = pages.last().is_some_and(Document::is_truncated);

    if pages.iter().flat_map(|page| &page.version).any(Item::is_generation) {
        session.client.uses_generations.store(true, Relaxed);
    }
    Ok(VersionListing { objects: Object::all_in(pages)?, now, is_truncated })
}
