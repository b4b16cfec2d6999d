//! S3 downloads and uploads that survive network outages. Neither has an overall timeout. A download resumes where it broke off,
//! and an upload retries only its current part.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use reqwest::{Method, Response};

use super::client::{Request, Retry, Session, chunk, header, md5};
use super::document::Document;
use super::failure::Failure;
use super::listing;

/// The part size of multipart uploads, which is S3's minimum.
const PART_BYTES: usize = 5 << 20;
/// An object counts as unreadable if downloading it fails for this long while its bucket works.
const UNREADABLE_AFTER: Duration = Duration::from_secs(7);
/// Replaces [`UNREADABLE_AFTER`] if another object was recently unreadable, so that many such objects don't add up to a long wait.
const QUICKLY_UNREADABLE_AFTER: Duration = Duration::from_secs(1);
/// How long an unreadable object counts as recent.
const RECENT_FAULT_PERIOD: Duration = Duration::from_secs(60);

const PARTIAL_CONTENT: u16 = 206;
const FORBIDDEN: u16 = 403;
const PRECONDITION_FAILED: u16 = 412;
const RANGE_NOT_SATISFIABLE: u16 = 416;

/// The optional headers that an upload sends. Some servers reject one or both.
#[derive(Clone, Copy, PartialEq)]
struct Dialect {
    /// `Content-MD5`, which Object Lock requires.
    has_checksum: bool,
    /// `If-None-Match: *`, which prevents overwriting.
    has_condition: bool,
}

/// All dialects, in order of preference.
const DIALECTS: [Dialect; 4] = [
    Dialect { has_checksum: true, has_condition: true },
    Dialect { has_checksum: true, has_condition: false },
    Dialect { has_checksum: false, has_condition: true },
    Dialect { has_checksum: false, has_condition: false },
];

/// A response whose body is being read.
struct OpenResponse {
    response: Response,
    /// The offset in the object of the body's next byte.
    start: u64,
}

/// The first offset in a header such as `Content-Range: bytes 5-9/10`.
fn range_start(response: &Response) -> Option<u64> {
    header(response, "content-range")?.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()
}

/// Reads an object, resuming with range requests after failures.
pub(super) struct Download {
    session: Session,
    key: String,
    /// The version to read. `None` for the latest.
    version: Option<String>,
    /// The ETag of the first response. `None` before that response, and `Some(None)` if it had no ETag.
    etag: Option<Option<String>>,
    response: Option<OpenResponse>,
    buffered: Bytes,
    /// The offset of the first byte that hasn't arrived yet.
    offset: u64,
    /// The offset at which to stop, if it is known.
    end: Option<u64>,
}

impl Download {
    fn new(session: Session, key: String, offset: u64) -> Download {
        Download { session, key, version: None, etag: None, response: None, buffered: Bytes::new(), offset, end: None }
    }

    /// Starts a download and fetches its first bytes, so that a missing object fails here.
    pub fn begin(session: Session, key: String, version: Option<String>, limit: Option<u64>) -> io::Result<Download> {
        let mut download = Download { version, end: limit, ..Download::new(session, key, 0) };
        download.fetch()?;
        Ok(download)
    }

    /// Requests the remaining bytes. `None` if there are none.
    fn request(&mut self) -> Result<Option<OpenResponse>, Failure> {
        let query = self.session.client.version_query(self.version.as_deref().unwrap_or_default());
        let mut request = Request::new(Method::GET, &self.key, &query);
        request.headers.clone_from(&self.session.client.settings()?.customer_key);
        if self.offset > 0 || self.end.is_some() {
            let last = self.end.map(|end| end.saturating_sub(1).to_string()).unwrap_or_default();
            request.headers.push(("range", format!("bytes={}-{last}", self.offset)));
        }

        let response = match self.session.client.send(&request) {
            // An empty object has no first byte.
            Err(failure) if failure.status == Some(RANGE_NOT_SATISFIABLE) && self.etag.is_none() => return Ok(None),
            Err(failure) if failure.status == Some(FORBIDDEN) && self.version.is_some() && self.etag.is_none() => {
                self.session.notify(&self.key, &format!("reading its latest version ({failure})"));
                self.version = None;
                return self.request();
            }
            response => response?,
        };

        let etag = header(&response, "etag").map(str::to_owned);
        if *self.etag.get_or_insert_with(|| etag.clone()) != etag {
            return Err(Failure::permanent("it was replaced during the download"));
        }
        // A server may ignore the range, or start earlier.
        let start =
            if response.status() == PARTIAL_CONTENT { range_start(&response).unwrap_or(self.offset) } else { 0 };
        if start > self.offset {
            return Err(Failure::permanent(format!("the reply starts at byte {start} instead of {}", self.offset)));
        }
        if let Some(length) = response.content_length().filter(|_| start == 0) {
            self.end = Some(self.end.unwrap_or(u64::MAX).min(length));
        }
        Ok(Some(OpenResponse { response, start }))
    }

    /// One attempt to get more bytes, or to reach the end.
    fn attempt(&mut self) -> Result<(), Failure> {
        if self.response.is_none() {
            self.response = self.request()?;
        }
        while let Some(OpenResponse { mut response, start }) = self.response.take() {
            // `chunk` fails if the body is shorter than its Content-Length, so `None` is the real end.
            let Some(bytes) = chunk(&mut response)? else { break };
            let after = start + bytes.len() as u64;
            let from = self.offset.max(start);
            let to = after.min(self.end.unwrap_or(u64::MAX));
            self.response = Some(OpenResponse { response, start: after });
            if from < to {
                self.buffered = bytes.slice((from - start) as usize..(to - start) as usize);
                self.offset = to;
                return Ok(());
            }
            if self.end.is_some_and(|end| self.offset >= end) {
                break;
            }
        }
        self.end = Some(self.offset);
        Ok(())
    }

    /// Refills the buffer, with retries. If the object keeps failing while the bucket can be listed, the error blames the object.
    fn fetch(&mut self) -> io::Result<()> {
        let session = self.session.clone();
        let mut retry = Retry::default();
        let mut bucket_works_since = None::<Instant>;
        while let Err(failure) = self.attempt() {
            // Neither a redirect nor the 404 page of a proxy that has lost its backend says anything about the object.
            let is_misrouted =
                failure.is_missing() && failure.is_foreign() && listing::probe(&session, &self.key).is_err();
            if failure.is_redirect() || is_misrouted {
                return Err(session.error(&self.key, &failure));
            }
            if failure.is_missing() {
                return Err(session.error_of_kind(ErrorKind::NotFound, &self.key, failure));
            }

            let has_seen_fault =
                session.client.last_fault.lock().is_some_and(|last| last.elapsed() < RECENT_FAULT_PERIOD);
            let patience = if has_seen_fault { QUICKLY_UNREADABLE_AFTER } else { UNREADABLE_AFTER };
            let waits_out_outages = session.waits_out_outages() || self.etag.is_some();
            // The first retry fixes most failures, so the bucket isn't probed before it.
            let keeps_failing = retry.count > 0 && (waits_out_outages || failure.status.is_some());
            let is_suspect = !failure.is_transient() || keeps_failing;
            if !is_suspect || listing::probe(&session, &self.key).is_err() {
                bucket_works_since = None;
            } else if !failure.is_transient()
                || bucket_works_since.get_or_insert_with(Instant::now).elapsed() >= patience
            {
                *session.client.last_fault.lock() = Some(Instant::now());
                return Err(session.error_of_kind(ErrorKind::InvalidData, &self.key, failure));
            }
            let paused = retry.pause(&session, &self.key, waits_out_outages || bucket_works_since.is_some(), failure);
            paused.map_err(|failure| session.error(&self.key, &failure))?;
        }
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.buffered.is_empty() && self.end.is_none_or(|end| self.offset < end) {
            self.fetch()?;
        }
        (&mut self.buffered).reader().read(to)
    }
}

/// What an upload does if its object exists.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum IfExists {
    Replace,
    Fail,
}

/// Writes an object, which appears with [`Upload::finish`]. Parts are sent one at a time, so that an outage interrupts at most one.
pub(super) struct Upload<'u> {
    session: &'u Session,
    key: &'u str,
    if_exists: IfExists,
    /// The id of the multipart upload in progress. An object that fits in one part needs none.
    upload_id: Option<String>,
    /// The ETags of the parts that were sent.
    parts: Vec<String>,
    buffer: Vec<u8>,
}

impl<'u> Upload<'u> {
    pub fn new(session: &'u Session, key: &'u str, if_exists: IfExists) -> Upload<'u> {
        Upload { session, key, if_exists, upload_id: None, parts: Vec::new(), buffer: Vec::new() }
    }

    /// Sends a request in the dialect that last worked, and in the others if the server rejects it. `is_last` marks the request that
    /// makes the object appear.
    fn send(&self, request: &Request<'_>, is_last: bool) -> Result<Response, Failure> {
        let client = &self.session.client;
        let known = client.dialect.load(Relaxed);
        let mut tried = Vec::new();
        let mut rejections = Vec::<Failure>::new();
        for dialect in std::iter::once(known).chain(0..DIALECTS.len()) {
            let Dialect { has_checksum, has_condition } = DIALECTS[dialect];
            let used = Dialect {
                has_checksum: has_checksum && request.method == Method::PUT,
                has_condition: has_condition && is_last && self.if_exists == IfExists::Fail,
            };
            if tried.contains(&used) {
                continue;
            }
            tried.push(used);

            let mut request = request.clone();
            request.headers.extend(used.has_checksum.then(|| ("content-md5", md5(&request.body))));
            request.headers.extend(used.has_condition.then(|| ("if-none-match", "*".into())));
            match client.send(&request) {
                Ok(response) => {
                    client.dialect.store(dialect, Relaxed);
                    return Ok(response);
                }
                Err(failure) if failure.may_reject_header() => {
                    if !rejections.iter().any(|seen| seen.code == failure.code && seen.message == failure.message) {
                        rejections.push(failure);
                    }
                }
                Err(failure) => return Err(failure),
            }
        }

        // Any of the replies may name the real cause.
        let combined =
            rejections.into_iter().reduce(|first, next| first.with_note(format!("with other headers: {next}")));
        Err(combined.unwrap_or_else(Failure::unexpected))
    }

    /// Sends a part, or the whole object if `query` is empty, and returns its ETag.
    fn put(&self, query: &[(&str, &str)], body: &Bytes) -> Result<String, Failure> {
        let settings = self.session.client.settings()?;
        let is_whole = query.is_empty();
        let mut request = Request { body: body.clone(), ..Request::new(Method::PUT, self.key, query) };
        request.headers.extend(settings.encryption.iter().filter(|_| is_whole).chain(&settings.customer_key).cloned());
        let response = self.send(&request, is_whole)?;
        match header(&response, "etag") {
            Some(etag) => Ok(etag.into()),
            None => Err(Document::read(response).err().unwrap_or_else(Failure::unexpected).with_note("it has no ETag")),
        }
    }

    /// Sends a part, starting the multipart upload if necessary. Returns the upload's id.
    fn send_part(&mut self, part: &Bytes) -> Result<String, Failure> {
        let session = self.session;
        let settings = self.session.client.settings()?;
        if self.upload_id.is_none() {
            let headers = [&settings.encryption[..], &settings.customer_key].concat();
            let request = Request { headers, ..Request::new(Method::POST, self.key, &[("uploads", "")]) };
            let begun = session.with_retries(self.key, session.waits_out_outages(), || {
                Document::read(session.client.send(&request)?)
            })?;
            self.upload_id = Some(begun.upload_id).filter(|upload_id| !upload_id.is_empty());
        }
        let upload_id = self.upload_id.clone().ok_or_else(|| Failure::unexpected().with_note("it has no upload ID"))?;
        let number = (self.parts.len() + 1).to_string();
        let etag = session
            .with_retries(self.key, true, || self.put(&[("partNumber", &number), ("uploadId", &upload_id)], part))?;
        self.parts.push(etag);
        Ok(upload_id)
    }

    fn complete(&self, upload_id: &str) -> Result<(), Failure> {
        let part = |(index, etag): (usize, &String)| {
            let etag = quick_xml::escape::partial_escape(etag);
            format!("<Part><PartNumber>{}</PartNumber><ETag>{etag}</ETag></Part>", index + 1)
        };
        let parts: String = self.parts.iter().enumerate().map(part).collect();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into();
        let query = [("uploadId", upload_id)];
        let headers = self.session.client.settings()?.customer_key.clone();
        let request = Request { body, headers, ..Request::new(Method::POST, self.key, &query) };
        match self.send(&request, true).and_then(Document::read) {
            // After a conflict, S3 accepts a repeated `PUT`, but a multipart upload has to start over.
            Err(failure) if failure.code == "ConditionalRequestConflict" => {
                Err(Failure::permanent(failure.to_string()))
            }
            completed => completed.map(drop),
        }
    }

    /// Whether an object exists that must not be replaced. Many servers silently ignore `If-None-Match`, so all but AWS are asked first.
    fn already_exists(&self) -> Result<bool, Failure> {
        let settings = self.session.client.settings()?;
        if self.if_exists == IfExists::Replace || settings.is_aws {
            return Ok(false);
        }
        let request = Request { headers: settings.customer_key.clone(), ..Request::new(Method::HEAD, self.key, &[]) };
        match self.session.client.send(&request) {
            Ok(response) => Ok(header(&response, "etag").is_some()),
            Err(failure) if failure.is_transient() => Err(failure),
            // If something is wrong, the upload gets a better error, because a HEAD response has no body.
            Err(_) => Ok(false),
        }
    }

    /// Whether the object has these last bytes at this offset.
    fn ends_with(&self, offset: u64, last: &[u8]) -> io::Result<bool> {
        let download = Download::new(self.session.clone(), self.key.into(), offset);
        let mut found = Vec::new();
        download.take(last.len() as u64 + 1).read_to_end(&mut found)?;
        Ok(found == last)
    }

    /// Sends the remaining bytes and completes the object.
    pub fn finish(mut self) -> io::Result<()> {
        let session = self.session;
        let key = self.key;
        let offset = (self.parts.len() * PART_BYTES) as u64;
        let last = Bytes::from(std::mem::take(&mut self.buffer));
        let upload_id =
            (offset > 0).then(|| self.send_part(&last)).transpose().map_err(|failure| session.error(key, &failure))?;

        // An attempt whose response was lost may have succeeded. The object's last bytes then tell whether it is ours.
        let mut is_in_doubt = false;
        let finished = session.with_retries(key, upload_id.is_some() || session.waits_out_outages(), || {
            if self.already_exists()? {
                return Err(Failure::from_response(PRECONDITION_FAILED, ""));
            }
            let sent =
                upload_id.as_ref().map_or_else(|| self.put(&[], &last).map(drop), |upload_id| self.complete(upload_id));
            is_in_doubt |= sent.as_ref().is_err_and(Failure::is_transient);
            sent
        });
        if let Err(failure) = finished {
            let already_exists = failure.status == Some(PRECONDITION_FAILED);
            let is_ours =
                if is_in_doubt && !failure.is_transient() { self.ends_with(offset, &last) } else { Ok(false) };
            match is_ours {
                Ok(true) => {}
                Err(error) if already_exists => return Err(io::Error::other(error)),
                _ if already_exists => {
                    return Err(session.error_of_kind(ErrorKind::AlreadyExists, key, "it exists already"));
                }
                _ => return Err(session.error(key, &failure)),
            }
        }

        // Keep `drop` from aborting the upload.
        self.upload_id = None;
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some(upload_id) = &self.upload_id {
            // Abort the upload. If this fails, `Files::sweep` does it later.
            let _ = self.session.client.send(&Request::new(Method::DELETE, self.key, &[("uploadId", upload_id)]));
        }
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full part is only sent when more follows, because the last one must not be empty.
        if self.buffer.len() == PART_BYTES {
            // The buffer is kept until it is sent, so that a failure leaves no hole.
            let part = Bytes::copy_from_slice(&self.buffer);
            self.send_part(&part).map_err(|failure| self.session.error(self.key, &failure))?;
            self.buffer.clear();
        }
        let length = bytes.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
