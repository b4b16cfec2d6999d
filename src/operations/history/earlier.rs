//! Earlier states: selected objects as lines of JSON, and all records as a snapshot file. Both are read from the archive batch
//! by batch, as the client takes them.

use futures_util::{StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::selector::LabelSelector;
use kontiki_api::time::unix_micros;
use kontiki_history::{Moment, Reader, Scan, Version};
use kontiki_storage::{ArchiveWriter, Key, Record, Revision, SnapshotHeader};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;

use super::versions::{Outline, condense, hide_values, is_secret, parse};
use super::{HistoryRequest, gone, key_to_json, refuse_future};
use crate::snapshot::SNAPSHOT_TYPE;
use kontiki_resources::respond::{Body, abortable};

const REVISION: &str = "kontiki-revision";
const RESTRICTED: &str = "kontiki-restricted";

#[derive(Clone, Copy)]
enum RequestedState {
    Time(u64),
    Revision(Revision),
}

impl RequestedState {
    fn of(request: &HistoryRequest<'_>) -> Result<RequestedState> {
        let wrong = |_| ApiError::bad_request("revision must be a number");
        match (request.time("at")?, request.query.get("revision")) {
            (Some(time), None) => Ok(RequestedState::Time(time)),
            (None, Some(revision)) => revision.parse().map(RequestedState::Revision).map_err(wrong),
            (None, None) => Err(ApiError::bad_request("at: a time is required")),
            (Some(_), Some(_)) => Err(ApiError::bad_request("at and revision are mutually exclusive")),
        }
    }

    fn find(self, reader: &Reader) -> Result<Moment> {
        let current = reader.view.revision();
        match self {
            RequestedState::Time(time) => refuse_future(reader, time).and_then(|()| reader.at_time(time).map_err(gone)),
            RequestedState::Revision(revision) if revision <= current => reader.at_revision(revision).map_err(gone),
            RequestedState::Revision(revision) => Err(ApiError::bad_request(format!(
                "revision {revision} is in the future: the current one is {current}"
            ))),
        }
    }
}

pub async fn objects(request: HistoryRequest<'_>) -> Result<Response<Body>> {
    let HistoryRequest { query, shows_secrets, .. } = &request;
    let when = RequestedState::of(&request)?;
    let labels = LabelSelector::parse(query.text("labelSelector"));
    let labels = labels.map_err(|why| ApiError::bad_request(format!("labelSelector: {why}")))?;
    let lines = JsonLinesEncoder { labels, only_metadata: query.flag("metadata"), shows_secrets: *shows_secrets };
    let selector = request.selector.clone();
    let only_changed = query.flag("changed");
    let started = request.read(move |reader, permit| {
        if !reader.reverts(&selector.resource) {
            return Err(ApiError::bad_request(format!("earlier states of {} are not recorded", selector.resource)));
        }
        let moment = when.find(&reader)?;
        let scan = reader.scan(Some(selector), moment);
        let scan = if only_changed { scan.only_changed() } else { scan };
        let next = move |reader: &Reader, scan: &mut Scan| Ok(lines.encode(reader.next_batch(scan).map_err(gone)?));
        let mut download = Download { reader, scan, next: Box::new(next), _permit: permit };
        // Most answers have one batch, so their errors get a status code.
        Ok((moment.revision, download.next()?, download))
    });
    let (revision, first, download) = started.await?;
    // An error is sent as a last line without a newline, which clients treat as a failure.
    let mut response =
        download.respond("application/jsonl", first, |error| Ok(json!({ "error": error.message }).to_string()));
    response.headers_mut().insert(REVISION, revision.into());
    // A team is a user whose access is limited to one namespace.
    if request.team.is_some() {
        response.headers_mut().insert(RESTRICTED, HeaderValue::from_static("true"));
    }
    Ok(response)
}

struct JsonLinesEncoder {
    labels: LabelSelector,
    only_metadata: bool,
    shows_secrets: bool,
}

impl JsonLinesEncoder {
    fn encode(&self, batch: Vec<(Key, Version)>) -> Vec<u8> {
        let mut lines = Vec::new();
        for (key, version) in batch.into_iter().filter(|(_, version)| self.selects(version)) {
            let version = if self.only_metadata { condense(version) } else { version };
            // Leave the key's JSON object open, so that the stored JSON can be appended without parsing it.
            lines.extend(key_to_json(&key).to_string().trim_end_matches('}').bytes());
            match &version {
                Version::Stored { .. } if is_secret(&key) && !self.shows_secrets => {
                    let mut secret = parse(&version);
                    // `Null`: there is no previous version to compare the values with.
                    hide_values(&mut secret, &Value::Null);
                    lines.extend(format!(r#","object":{secret}"#).bytes());
                }
                Version::Stored { value, .. } => lines.extend([br#","object":"#, &value[..]].concat()),
                Version::Purged | Version::Absent => lines.extend(br#","purged":true"#),
            }
            lines.extend(b"}\n");
        }
        lines
    }

    /// Whether a version matches the label selector. A purged version always does, because it may have had the labels.
    fn selects(&self, version: &Version) -> bool {
        self.labels.is_empty() || *version == Version::Purged || {
            let labels = Outline::of(version).metadata.labels;
            self.labels.matches(|name| labels.get(name).map(String::as_str))
        }
    }
}

pub async fn snapshot(request: HistoryRequest<'_>) -> Result<Response<Body>> {
    let time = request.time("at")?.ok_or_else(|| ApiError::bad_request("at: a time is required"))?;
    let replica = &request.server.context.replica;
    let cluster = replica.cluster();
    let encryption = replica.store().encryption().clone();
    let started = request.read(move |reader, permit| {
        let moment = RequestedState::Time(time).find(&reader)?;
        let taken_at = time.min(unix_micros()) / 1_000_000;
        let revision = reader.view.revision();
        let taken_by = kontiki_api::version::OWN.to_owned();
        // The header comes first, and has the hash of all records.
        let mut header = SnapshotHeader { cluster, revision, hash: 0, records: 0, taken_at, taken_by };
        let mut counting = reader.scan(None, moment);
        while !counting.is_done() {
            next_records(&reader, &mut counting)?.for_each(|record| header.count(&record));
        }
        let (mut writer, first) = ArchiveWriter::new(&header, encryption).map_err(ApiError::internal)?;
        let next = move |reader: &Reader, scan: &mut Scan| {
            let records = next_records(reader, scan)?;
            writer.piece(records, scan.is_done()).map_err(ApiError::internal)
        };
        Ok((first, Download { scan: reader.scan(None, moment), reader, next: Box::new(next), _permit: permit }))
    });
    let (first, download) = started.await?;
    // Clients notice that the last chunk is missing.
    Ok(download.respond(SNAPSHOT_TYPE, first, Err))
}

/// The records of the next batch. An object whose earlier version was purged appears in its current state.
fn next_records<'r>(reader: &'r Reader, scan: &mut Scan) -> Result<impl Iterator<Item = Record> + use<'r>> {
    Ok(reader.next_batch(scan).map_err(gone)?.into_iter().filter_map(|(key, version)| match version {
        Version::Purged => Version::of(reader.view.get(key.as_str()).map(|record| &**record)).record(key),
        version => version.record(key),
    }))
}

type NextPiece = Box<dyn FnMut(&Reader, &mut Scan) -> Result<Vec<u8>> + Send>;

/// A response that is produced batch by batch. It holds its query permit until it ends.
struct Download {
    reader: Reader,
    scan: Scan,
    next: NextPiece,
    _permit: OwnedSemaphorePermit,
}

impl Download {
    fn next(&mut self) -> Result<Vec<u8>> {
        (self.next)(&self.reader, &mut self.scan)
    }

    /// After an error, the body ends with the text that `failure` returns, or is aborted if the format has no place for errors.
    fn respond(
        self,
        content_type: &'static str,
        first: Vec<u8>,
        failure: fn(ApiError) -> Result<String>,
    ) -> Response<Body> {
        let unfinished = |download: Download| (!download.scan.is_done()).then_some(download);
        let rest = stream::unfold(unfinished(self), move |download| async move {
            let mut download = download?;
            let step = spawn_blocking(move || download.next().map(|piece| (Ok(piece), unfinished(download)))).await;
            Some(step.map_err(ApiError::internal).flatten().unwrap_or_else(|error| {
                tracing::error!(error = error.message, "failed to read an earlier state");
                (failure(error).map(String::into_bytes), None)
            }))
        });
        let mut response = Response::new(abortable(stream::iter([Ok(first)]).chain(rest)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    }
}
