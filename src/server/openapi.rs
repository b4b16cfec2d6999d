//! OpenAPI: the documents at `/openapi/v2` and `/openapi/v3`.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, ETAG, EXPIRES, HeaderMap, HeaderValue, IF_NONE_MATCH, LOCATION, VARY,
};
use http::{Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::openapi::{Chunks, Encoding, Stream};
use kontiki_base::request::Query;
use kontiki_base::request::negotiate::first_of;
use kontiki_limits::compute;
use serde_json::json;

use crate::Server;
use kontiki_resources::respond::{self, Body};

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// Accepted media types for version 2. The name with `@` is not a valid media type, but some clients send it.
const SERVED: &[(&str, &str)] =
    &[(JSON, JSON), ("application/com.github.proto-openapi.spec.v2@v1.0+protobuf", PROTOBUF), (PROTOBUF, PROTOBUF)];
/// The memory needed to generate the documents of the built-in types: a peak of 10 MiB, plus the binary's code pages.
const GENERATION_BYTES: u64 = 30 << 20;

/// Answers a request, or returns `None` if the path is not an OpenAPI endpoint. Documents are generated on the compute
/// threads while the client reads them.
pub async fn answer(
    server: &Arc<Server>,
    path: &str,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Option<Response<Body>>> {
    let converted = server.aggregator.converted_openapi(path);
    let Some(path) = path.strip_prefix("/openapi/").filter(|path| matches!(path.get(..2), Some("v2" | "v3"))) else {
        return Ok(None);
    };
    let server = server.clone();
    let path = path.to_owned();
    let headers = headers.clone();
    let hash = query.text("hash").to_owned();
    compute::for_all(async move {
        let _turn = server.making_openapi.lock().await;
        let openapi = &server.openapi;
        let (gates, registry) = server.context.types.gates_and_registry();
        openapi.adopt(gates);
        if path == "v2" {
            let Some(media) = first_of(headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()), SERVED) else {
                return Ok(Some(respond::whole(406, JSON, Bytes::new(), false)));
            };
            let encoding = if media == JSON { Encoding::Json } else { Encoding::Protobuf };
            check_memory(&server, Some(encoding))?;
            let stream = openapi.stream_v2(&registry, server.aggregator.openapi_parts(), encoding);
            return Ok(Some(document(stream, media, &headers)));
        }
        if path == "v3" {
            check_memory(&server, None)?;
            let mut paths = openapi.index(&registry);
            paths.extend(server.aggregator.openapi_paths());
            let index = json!({ "paths": paths }).to_string();
            return Ok(Some(respond::whole(200, JSON, index.into(), respond::accepts_gzip(&headers))));
        }
        let Some(path) = path.strip_prefix("v3/") else { return Ok(None) };
        check_memory(&server, None)?;
        let stream = converted.map(|converted| converted.stream()).or_else(|| openapi.stream_v3(&registry, path));
        Ok(stream.map(|stream| {
            let current = stream.hash.clone();
            versioned(document(stream, JSON, &headers), path, &hash, &current)
        }))
    })
    .await
}

/// Rejects the request if the built-in types must still be generated, and that could exceed the memory limit. `v2` is `None` for v3.
fn check_memory(server: &Server, v2: Option<Encoding>) -> Result<()> {
    let limit = server.context.memory_limit.0;
    let footprint = server.context.quota.footprint();
    if server.openapi.has_builtin(v2) || footprint.make_room(GENERATION_BYTES, limit) {
        return Ok(());
    }
    let cause = crate::memory::breakdown(server).cause();
    Err(ApiError::too_many_requests(format!(
        "out of memory: replica {} needs {} MiB below its memory limit to generate this document. {cause}. {}",
        server.context.replica.name(),
        GENERATION_BYTES >> 20,
        cause.part.advice()
    )))
}

/// A URL with the hash of a document never changes its content, so clients can keep it. One with an older hash leads to the
/// current document.
fn versioned(mut response: Response<Body>, path: &str, requested_hash: &str, current: &str) -> Response<Body> {
    const LIFETIME: SignedDuration = SignedDuration::from_hours(365 * 24);
    if requested_hash.is_empty() {
        return response;
    }
    let headers = response.headers_mut();
    if requested_hash == current {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
        let expires = (Timestamp::now() + LIFETIME).strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        headers.extend(HeaderValue::from_str(&expires).map(|expires| (EXPIRES, expires)));
        return response;
    }
    let mut response = Response::new(Body::full(""));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let location = HeaderValue::from_str(&format!("/openapi/v3/{path}?hash={current}"));
    response.headers_mut().extend(location.map(|location| (LOCATION, location)));
    response
}

fn body(chunks: Chunks) -> Body {
    Body::stream(futures_util::stream::unfold(chunks, |mut chunks: Chunks| {
        compute::run(move || Some((chunks.next()?, chunks)))
    }))
}

fn document(document: Stream, content_type: &'static str, headers: &HeaderMap) -> Response<Body> {
    let etag = format!("\"{}\"", document.hash);
    let mut response = if headers.get(IF_NONE_MATCH).is_some_and(|known| known.as_bytes() == etag.as_bytes()) {
        let mut response = Response::new(Body::full(""));
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else if respond::accepts_gzip(headers) {
        let mut response = respond::with_type(200, content_type, body(document.gzip()));
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response
    } else {
        respond::with_type(200, content_type, body(document.plain()))
    };
    let headers = response.headers_mut();
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        headers.insert(ETAG, etag);
    }
    headers.insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    response
}
