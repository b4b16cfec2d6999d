//! Encodes answers as HTTP responses in the negotiated representation.
//!
//! JSON in the storage version is a copy of the stored bytes. Other representations of an object are cached
//! ([`super::versions`]), so lists and watches in protobuf and tables are copies, too.

mod body;
mod gzip;
mod members;
mod messages;
mod represent;
mod watch;

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER, UPGRADE, VARY, WARNING,
};
use http::{Response, StatusCode};
use kontiki_api::codec::Media;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::features::Gate;
use kontiki_api::object::Fields;
use serde_json::Value;

pub use body::abortable;
pub use kontiki_limits::body::{Body, BoxError};
pub use messages::in_messages;
pub use represent::Representation;

use crate::versions::Source;
use crate::{Answer, Object, Request};
use kontiki_audit::MAX_OBJECT_BYTES;
use kontiki_base::request::negotiate::Offer;
use kontiki_base::request::{Accept, Query, Shape};
use kontiki_limits::compute;
use kontiki_limits::connections::Connection;
use kontiki_limits::lists::ListSize;
use kontiki_storage::Kept;

#[allow(deprecated)]
pub use super::released::{answer, takes_long};

/// Minimum size in bytes of a body that is compressed, for clients that accept gzip.
const MIN_COMPRESSED_BYTES: usize = 128 << 10;
/// Minimum size in bytes of stored objects that are sent without a copy.
const MIN_SHARED_BYTES: usize = 16 << 10;
/// Minimum size in bytes of a written object whose encoding costs more than its cache entry.
const MIN_CACHED_WRITE_BYTES: usize = 2 << 10;

/// Builds the response to a resource request.
pub fn encode(request: &Request, answer: Result<Answer<Kept>>, connection: &Arc<Connection>) -> Response<Body> {
    let result = answer.and_then(|answer| {
        audit(request, &answer)?;
        let started = Instant::now();
        let response = respond(request, answer, connection);
        request.trail.took("serialize-response-object", started.elapsed());
        response
    });
    let mut response = match result {
        Ok(response) => response,
        Err(error) => {
            request.trail.fails_with(&error);
            failure(&error, request.accept, &request.query, &request.headers)
        }
    };
    warn(&mut response, &request.warnings);
    response
}

/// Adds the warnings as headers.
pub fn warn(response: &mut Response<Body>, warnings: &[String]) {
    if warnings.is_empty() {
        return;
    }
    for text in sanitize_warnings(warnings) {
        if let Ok(value) = HeaderValue::from_bytes(warning_header(&text).as_bytes()) {
            response.headers_mut().append(WARNING, value);
        }
    }
}

/// Maximum length of all warnings of a response, in characters. Beyond that, each is cut to [`MAX_WARNING_CHARS`].
const MAX_WARNINGS_CHARS: usize = 4 * 1024;
const MAX_WARNING_CHARS: usize = 256;

/// Returns the warnings to send, without duplicates and invalid header values, and truncated if they are too long.
fn sanitize_warnings(warnings: &[String]) -> Vec<Cow<'_, str>> {
    let mut seen: HashSet<&str> = HashSet::new();
    let mut warnings: Vec<&str> = warnings.iter().map(String::as_str).collect();
    warnings.retain(|text| !text.is_empty() && !text.contains(char::is_control) && seen.insert(text));
    let length = |text: &str| text.chars().count();
    if warnings.iter().map(|text| length(text)).sum::<usize>() <= MAX_WARNINGS_CHARS {
        return warnings.into_iter().map(Cow::Borrowed).collect();
    }

    let mut total = 0;
    let mut truncated = Vec::new();
    for text in warnings {
        if total >= MAX_WARNINGS_CHARS {
            break;
        }
        let text: String = text.chars().take(MAX_WARNING_CHARS).collect();
        total += length(&text);
        truncated.push(Cow::Owned(text));
    }
    truncated
}

/// Replaces an updated object with its record, so that the response and the watch events share one encoding.
fn as_record(request: &Request, object: Object) -> Object {
    let Object::Stored(Source::Written(written)) = &object else { return object };
    if written.len() < MIN_CACHED_WRITE_BYTES || request.info.name.is_empty() {
        return object;
    }
    let view = request.context.replica.store().view();
    let record = request.key().ok().and_then(|key| view.kept(key.as_str()).map(Kept::open));
    record.filter(|record| record.value == *written).map_or(object, |record| Object::Stored(Source::Record(record)))
}

/// Whether [`encode`] has to decode or compress a lot of data.
pub fn is_long<R>(request: &Request, answer: &Result<Answer<R>>, length: fn(&R) -> usize) -> bool {
    let (length, is_compressed) = match answer {
        Ok(Answer::Object { object: Object::Stored(source), .. }) => (source.size(), accepts_gzip(&request.headers)),
        // Lists are compressed later, while they are sent.
        Ok(Answer::List(list)) if list.records.len() > compute::MANY => return true,
        Ok(Answer::List(list)) => (list.records.iter().map(length).sum(), false),
        _ => return false,
    };
    if length < compute::LARGE {
        return false;
    }

    let is_copied = Representation::new(request).is_ok_and(|representation| representation.is_stored_form());
    let needs_compression = is_compressed && length >= MIN_COMPRESSED_BYTES;
    !is_copied || needs_compression || request.trail.wants_response_object()
}

/// Estimates the memory for sending a list of several chunks. Returns `None` for all other answers.
pub fn long_list_size(request: &Request, answer: &Result<Answer<Kept>>) -> Option<ListSize> {
    let Ok(Answer::List(list)) = answer else { return None };
    let total: usize = list.records.iter().map(Kept::length).sum();
    (total >= body::CHUNK).then(|| ListSize {
        reference_bytes: size_of_val(&list.records[..]),
        encoder_bytes: if accepts_gzip(&request.headers) { gzip::ENCODER_BYTES } else { 0 },
        // One chunk is encoded while the previous one is sent. A chunk ends with a whole object.
        chunk_bytes: total.min(2 * (body::CHUNK + total / list.records.len())),
    })
}

/// Records the object that the client receives for the audit log, which contains only JSON.
fn audit(request: &Request, answer: &Answer<Kept>) -> Result<()> {
    let trail = &request.trail;
    match answer {
        Answer::Object { object: Object::Made(object), .. }
            if object.text_at(&["kind"]) == "Status" && object.text_at(&["apiVersion"]) == "v1" =>
        {
            trail.status(object.clone());
        }
        _ if !trail.wants_response_object() => {}
        Answer::Object { object, .. } => {
            let representation = Representation::json(request)?;
            trail.response_object(Some(match object {
                Object::Stored(source) if representation.is_stored(source) => source.stored(),
                object => representation.object(object.clone())?,
            }));
        }
        Answer::List(list) => {
            let size: usize = list.records.iter().map(Kept::length).sum();
            let json = if size <= MAX_OBJECT_BYTES {
                Some(Arc::new(Representation::json(request)?).list(list.clone())?.whole()?.into())
            } else {
                None
            };
            trail.response_object(json);
        }
        Answer::Response(_) | Answer::Nothing | Answer::Watch(_) => {}
    }
    Ok(())
}

fn respond(request: &Request, answer: Answer<Kept>, connection: &Arc<Connection>) -> Result<Response<Body>> {
    let representation = Arc::new(Representation::new(request)?);
    let gzip = accepts_gzip(&request.headers);
    match answer {
        Answer::Object { code, object: Object::Stored(source) }
            if source.size() >= MIN_SHARED_BYTES
                && representation.is_stored(&source)
                && !(gzip && source.size() >= MIN_COMPRESSED_BYTES) =>
        {
            source.check()?;
            Ok(shared(code, representation.content_type(), [source.stored(), Bytes::from_static(b"\n")]))
        }
        Answer::Object { code, object } => {
            let object = if representation.media() == Media::Protobuf { as_record(request, object) } else { object };
            let bytes = representation.object(object)?;
            Ok(whole(code, representation.content_type(), bytes, gzip))
        }
        Answer::List(list) => {
            let content_type = representation.content_type();
            let mut list = representation.list(list)?;
            let is_yaml = representation.media() == Media::Yaml;
            if is_yaml {
                list = list.into_yaml().map_err(|error| ApiError::internal(error.to_string()))?;
            }
            let is_long = list.is_long()?;
            let mut response = if !is_long {
                with_type(200, content_type, Body::full(list.whole()?))
            } else if gzip {
                with_gzip_headers(with_type(200, content_type, list.compressed()))
            } else {
                with_type(200, content_type, list.into_body())
            };
            if !is_yaml && has_accept_encoding(&request.headers) {
                response.headers_mut().insert(VARY, HeaderValue::from_static("Accept-Encoding"));
            }
            Ok(response)
        }
        Answer::Response(response) => Ok(response),
        Answer::Nothing => {
            let mut response = Response::new(Body::full(Bytes::new()));
            *response.status_mut() = StatusCode::NO_CONTENT;
            Ok(response)
        }
        Answer::Watch(watch) => {
            let content_type = representation.watch_content_type()?;
            // A WebSocket needs the plain events.
            let is_compressed = gzip
                && watch.is_streaming_list()
                && request.gates().is_on(Gate::WatchListCompression)
                && !request.headers.contains_key(UPGRADE);
            let chunks = watch::stream(representation, watch, connection.clone());
            if !is_compressed {
                return Ok(with_type(200, content_type, Body::Watch(Box::pin(chunks))));
            }
            Ok(with_gzip_headers(with_type(
                200,
                content_type,
                Body::Watch(Box::pin(members::gzip_stream(chunks, connection.clone()))),
            )))
        }
    }
}

/// Builds a response with a `Status` object, in the requested representation if possible and otherwise in JSON.
pub fn failure(error: &ApiError, accept: Accept, query: &Query, headers: &HeaderMap) -> Response<Body> {
    // A Status has no table or metadata-only form, so use the first accepted media type that asks for neither.
    let accept = match accept.shape {
        Shape::Object => accept,
        _ => {
            let header = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
            Accept::negotiate(header, Offer::Plain).unwrap_or_default()
        }
    };
    let mut response = document(error.code, &error.to_status(), accept, query, headers);
    let seconds = error.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    if seconds > 0 {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Builds a response with a document that is not a resource object.
pub fn document(code: u16, value: &Value, accept: Accept, query: &Query, headers: &HeaderMap) -> Response<Body> {
    let (content_type, bytes) = represent::document(accept.media, value, pretty(accept, query, headers));
    whole(code, content_type, bytes, accepts_gzip(headers))
}

/// Builds a response with a complete body. A large body is compressed if `gzip` is true.
pub fn whole(code: u16, content_type: &'static str, bytes: Bytes, gzip: bool) -> Response<Body> {
    if gzip
        && bytes.len() >= MIN_COMPRESSED_BYTES
        && let Ok(compressed) = gzip::compress(&bytes)
    {
        return with_gzip_headers(with_type(code, content_type, Body::full(compressed)));
    }
    with_type(code, content_type, Body::full(bytes))
}

/// Builds a successful response with a text that is made as the client reads it.
pub fn streamed(
    content_type: &'static str,
    mut pieces: impl Iterator<Item = String> + Send + 'static,
    gzip: bool,
) -> Response<Body> {
    let next = move |out: &mut Vec<u8>| {
        let Some(piece) = pieces.next() else { return Ok(false) };
        out.extend_from_slice(piece.as_bytes());
        Ok(true)
    };
    let text = body::List::new(Vec::new(), next, b"");
    if gzip {
        with_gzip_headers(with_type(200, content_type, text.compressed()))
    } else {
        with_type(200, content_type, text.into_body())
    }
}

/// Builds a response from bytes that are already in memory and may be shared with other responses.
pub fn shared(code: u16, content_type: &'static str, parts: impl IntoIterator<Item = Bytes>) -> Response<Body> {
    with_type(code, content_type, Body::shared(parts))
}

/// Builds a response with a document that is the same for all clients and is compressed only once.
pub fn compressed_once(
    content_type: &'static str,
    plain: &Bytes,
    gzip: &OnceLock<Bytes>,
    headers: &HeaderMap,
) -> Response<Body> {
    if !accepts_gzip(headers) || plain.len() < MIN_COMPRESSED_BYTES {
        return shared(200, content_type, [plain.clone()]);
    }
    let compressed = gzip.get_or_init(|| gzip::compress(plain).unwrap_or_default().into());
    // An empty value records that compression has failed.
    if compressed.is_empty() {
        return shared(200, content_type, [plain.clone()]);
    }
    with_gzip_headers(shared(200, content_type, [compressed.clone()]))
}

fn with_gzip_headers(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    response
}

/// Builds a response with the `Content-Type` and the standard `Cache-Control` header.
pub fn with_type(code: u16, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

fn has_accept_encoding(headers: &HeaderMap) -> bool {
    headers.contains_key(http::header::ACCEPT_ENCODING)
}

/// Whether `Accept-Encoding` lists gzip with a nonzero weight.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted = headers.get(http::header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    accepted.split(',').any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let is_refused = weight.split_once('=').is_some_and(|(_, weight)| weight.trim().parse() == Ok(0.0));
        name.trim() == "gzip" && !is_refused
    })
}

/// Whether to indent JSON: on request, or for tools that show the response to a person, such as curl and browsers.
pub fn pretty(accept: Accept, query: &Query, headers: &HeaderMap) -> bool {
    if accept.pretty {
        return true;
    }
    if let Some(pretty) = query.pretty() {
        return pretty;
    }
    let agent = headers.get(http::header::USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    ["curl", "Wget", "Mozilla/5.0"].iter().any(|prefix| agent.starts_with(prefix))
}

/// Formats a warning header (RFC 7234, section 5.5). Kubernetes uses code 299 for all warnings.
fn warning_header(text: &str) -> String {
    let mut out = String::from("299 - \"");
    for c in text.chars() {
        match c {
            '"' | '\\' => {
                out.push('\\');
                out.push(c);
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Returns the `Content-Type` for a media type.
pub fn content_type(media: Media) -> &'static str {
    match media {
        Media::Json => "application/json",
        Media::Yaml => "application/yaml",
        Media::Protobuf => "application/vnd.kubernetes.protobuf",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_deduplicated_and_truncated() {
        let few = ["a", "b", "a", "", "with\ncontrol"].map(str::to_owned);
        assert_eq!(sanitize_warnings(&few), ["a", "b"]);
        let many: Vec<String> = (0..40).map(|n| format!("{n:02}{}", "x".repeat(298))).collect();
        let sanitized = sanitize_warnings(&many);
        assert_eq!((sanitized.len(), sanitized[0].len()), (MAX_WARNINGS_CHARS / MAX_WARNING_CHARS, MAX_WARNING_CHARS));
    }
}
