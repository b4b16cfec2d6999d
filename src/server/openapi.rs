//! OpenAPI: the documents at `/openapi/v2` and `/openapi/v3`.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, ETAG, EXPIRES, HeaderMap, HeaderValue, IF_NONE_MATCH, LOCATION, VARY,
};
use http::{Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use kontiki_api::error::Result;
use kontiki_api::openapi::Document;
use kontiki_base::request::Query;
use kontiki_base::request::negotiate::first_of;
use kontiki_limits::compute;
use serde_json::json;

use crate::resources::respond::{self, Body};
use crate::server::Server;

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// Accepted media types for version 2. The name with `@` is not a valid media type, but some clients send it.
const SERVED: &[(&str, &str)] =
    &[(JSON, JSON), ("application/com.github.proto-openapi.spec.v2@v1.0+protobuf", PROTOBUF), (PROTOBUF, PROTOBUF)];

/// Answers a request, or returns `None` if the path is not an OpenAPI endpoint. Documents are generated on a separate
/// thread when they are first requested.
pub async fn answer(
    server: &Arc<Server>,
    path: &str,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Option<Response<Body>>> {
    let Some(path) = path.strip_prefix("/openapi/").filter(|path| matches!(path.get(..2), Some("v2" | "v3"))) else {
        return Ok(None);
    };
    let (server, path, headers) = (server.clone(), path.to_owned(), headers.clone());
    let hash = query.text("hash").to_owned();
    Ok(compute::for_all(async move {
        let _turn = server.making_openapi.lock().await;
        let (openapi, (gates, registry)) = (&server.openapi, server.context.types.gates_and_registry());
        openapi.adopt(gates);
        match path.as_str() {
            "v2" => Some(match first_of(headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()), SERVED) {
                Some(JSON) => document(&openapi.v2(&registry, server.aggregator.openapi_parts()), JSON, &headers),
                Some(protobuf) => {
                    document(&openapi.v2_protobuf(&registry, server.aggregator.openapi_parts()), protobuf, &headers)
                }
                None => respond::whole(406, JSON, Bytes::new(), false),
            }),
            "v3" => {
                let mut paths = openapi.index(&registry);
                paths.extend(server.aggregator.openapi_paths());
                let index = json!({ "paths": paths }).to_string();
                Some(respond::whole(200, JSON, index.into(), respond::accepts_gzip(&headers)))
            }
            path => {
                let path = path.strip_prefix("v3/")?;
                let found = openapi.document(&registry, path)?;
                Some(versioned(document(&found, JSON, &headers), path, &hash, &found.hash))
            }
        }
    })
    .await)
}

/// A URL with the hash of a document never changes its content, so clients can keep it. One with an older hash leads to the
/// current document.
fn versioned(mut response: Response<Body>, path: &str, asked: &str, current: &str) -> Response<Body> {
    const LIFETIME: SignedDuration = SignedDuration::from_hours(365 * 24);
    if asked.is_empty() {
        return response;
    }
    let headers = response.headers_mut();
    if asked == current {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
        let expires = (Timestamp::now() + LIFETIME).strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        headers.extend(HeaderValue::from_str(&expires).map(|expires| (EXPIRES, expires)));
        return response;
    }
    let mut response = Response::new(Body::full(""));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let place = HeaderValue::from_str(&format!("/openapi/v3/{path}?hash={current}"));
    response.headers_mut().extend(place.map(|place| (LOCATION, place)));
    response
}

fn document(document: &Document, content_type: &'static str, headers: &HeaderMap) -> Response<Body> {
    let etag = document.etag();
    let mut response = if headers.get(IF_NONE_MATCH).is_some_and(|known| known.as_bytes() == etag.as_bytes()) {
        let mut response = Response::new(Body::full(""));
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else if respond::accepts_gzip(headers) {
        let mut response = respond::shared(200, content_type, [document.gzip.clone()]);
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response
    } else {
        respond::shared(200, content_type, [document.plain()])
    };
    let headers = response.headers_mut();
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        headers.insert(ETAG, etag);
    }
    headers.insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    response
}
