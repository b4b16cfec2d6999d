//! Endpoints that are not resources: health, version, metrics, discovery and OpenAPI.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use kontiki_api::discovery::documents;
use kontiki_api::error::{ApiError, Details, Result};
use kontiki_base::request::{Query, RequestInfo};
use kontiki_limits::compute;
use serde_json::Value;
use tokio::time::Instant;

use super::handle::plain;
use super::{discovery, health, openapi};
use crate::Server;
use crate::metrics::state::{State, timing_metrics};
use crate::operations::{Operations, PREFIX};
use crate::zpages::{FLAGZ, Pages, STATUSZ};
use kontiki_resources::respond::{Body, abortable, accepts_gzip, streamed};
use kontiki_resources::settings::Settings;

/// OpenID Connect Discovery 1.0: the issuer of service account tokens and its public keys.
const ISSUER: &str = "/.well-known/openid-configuration";
const KEY_SET: &str = "/openid/v1/jwks";
type Page = fn(&Server) -> Response<Body>;
/// Documents with a single representation, and its media type.
const DOCUMENTS: [(&str, &str, Page); 3] =
    [("/version", "application/json", version), (ISSUER, "application/json", issuer), (KEY_SET, KEY_SET_TYPE, key_set)];
const KEY_SET_TYPE: &str = "application/jwk-set+json";
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// The results of the health checks, from which users compute the availability.
const SLIS: &str = "/metrics/slis";
/// The queues and requests of priority and fairness, as in kube-apiserver.
const DEBUG_FAIRNESS: &str = "/debug/api_priority_and_fairness/";

/// Answers a request, or returns `None` if the path doesn't exist.
pub async fn answer(
    server: &Arc<Server>,
    operations: &Arc<dyn Operations>,
    head: &Parts,
    info: &RequestInfo,
    query: &Query,
) -> Result<Option<Response<Body>>> {
    // As in kube-apiserver, only the documents and discovery ignore slashes at the end.
    let trimmed = info.path.trim_end_matches('/');
    for (path, content_type, answer) in DOCUMENTS {
        if trimmed == path {
            if head.method != Method::GET {
                return Err(ApiError::method_not_allowed());
            }
            require_acceptable(head, content_type)?;
            return Ok(Some(answer(server)));
        }
        if is_below(trimmed, path) {
            return Err(ApiError::unknown_path());
        }
    }
    let path = info.path.as_str();
    let health = match health::answer_for_providers(server.data_keys.as_deref(), path).await {
        None => server.health.answer(path, query, obstacle(server, path).await),
        answered => answered,
    };
    if let Some(result) = health {
        let code = StatusCode::from_u16(result.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        return Ok(Some(plain(code, result.text)));
    }
    if let Some(name) = path.strip_prefix(DEBUG_FAIRNESS) {
        only_get(head)?;
        let page = server.fairness.debug_page(name, !query.text("includeRequestDetails").is_empty());
        return Ok(page.map(|text| plain(StatusCode::OK, text)));
    }
    match path {
        "/" => {
            only_get(head)?;
            Ok(Some(index(server, &**operations)))
        }
        "/metrics" => {
            only_get(head)?;
            // As in kube-apiserver, the size doesn't matter for compression.
            Ok(Some(streamed(METRICS_TYPE, metrics(server, &**operations), accepts_gzip(&head.headers))))
        }
        _ if pages(server).is_disabled(path) => Ok(None),
        STATUSZ => pages(server).statusz(query, &head.headers).map(Some),
        FLAGZ => pages(server).flagz(query, &head.headers).map(Some),
        SLIS => {
            only_get(head)?;
            let live = obstacle(server, "/livez").await;
            let ready = obstacle(server, "/readyz").await;
            Ok(Some(with_type(METRICS_TYPE, server.health.slis(live, ready).into())))
        }
        _ if path.starts_with(PREFIX) => operations.clone().answer(head, path, query).await,
        _ if path.starts_with("/openapi/") => {
            only_get(head)?;
            openapi::answer(server, path, query, &head.headers).await
        }
        _ if !path.starts_with("/api") => Ok(None),
        _ => {
            // With thousands of custom types, encoding and compressing takes long.
            let server = server.clone();
            let path = trimmed.to_owned();
            let query = query.clone();
            let method = head.method.clone();
            let headers = head.headers.clone();
            compute::run(move || discovery::answer(&server, &path, &query, &method, &headers)).await
        }
    }
}

/// Whether the response needs much memory, so that the request should wait under memory pressure.
pub(super) fn is_costly(path: &str) -> bool {
    path == "/metrics" || path.starts_with("/openapi/")
}

fn pages(server: &Server) -> Pages {
    server.pages.clone().with_gates(server.context.gates())
}

fn is_below(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns an error if the client doesn't accept the only representation.
fn require_acceptable(head: &Parts, served: &str) -> Result<()> {
    let accept = head.headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or("*/*");
    let ranges = accept.split(',').map(|range| range.split(';').next().unwrap_or_default().trim());
    if ranges.into_iter().any(|range| range == "*/*" || range == served) {
        return Ok(());
    }
    let message = format!("406: Not Acceptable\n\nAvailable representations: {served}");
    Err(ApiError::new(406, "NotAcceptable", message).with_details(Details::default()))
}

/// Rejects all methods except GET and HEAD.
pub fn only_get(head: &Parts) -> Result<()> {
    match head.method {
        Method::GET | Method::HEAD => Ok(()),
        _ => Err(ApiError::method_not_allowed()),
    }
}

/// Returns the reason why this replica can't serve, if any. Readiness needs a linearizable read as proof, because
/// a partitioned replica still knows its last leader.
pub async fn obstacle(server: &Server, path: &str) -> Option<&'static str> {
    if !super::health::needs_quorum(path) {
        return (!server.context.replica.is_alive()).then_some("the replicated store has failed or does not respond");
    }
    if let Some(divergence) = server.divergence() {
        return Some(divergence);
    }
    let replica = &server.context.replica;
    if let Some(obstacle) = replica.obstacle() {
        return Some(obstacle);
    }
    let proof = replica.read_barrier(Instant::now() + kontiki_store::round_timeout(replica)).await;
    proof.is_err().then_some("no leader confirmed that this replica is up to date")
}

/// Lists the paths that are known in advance.
fn index(server: &Server, operations: &dyn Operations) -> Response<Body> {
    let checks: Vec<String> = crate::health::paths().collect();
    let others =
        [ISSUER, FLAGZ, "/metrics", SLIS, "/openapi/v2", "/openapi/v3", "/openapi/v3/", KEY_SET, STATUSZ, "/version"];
    let others = others
        .iter()
        .chain(operations.paths())
        .copied()
        .filter(|path| !pages(server).is_disabled(path))
        .chain(checks.iter().map(String::as_str));
    pretty(&documents::root_paths(&server.aggregator.catalog(), others))
}

fn version(server: &Server) -> Response<Body> {
    pretty(&documents::version_of(server.context.gates().release()))
}

/// The OpenID Connect discovery document.
fn issuer(server: &Server) -> Response<Body> {
    let accounts = &server.context.authenticator.service_accounts;
    cacheable("application/json", &accounts.discovery(&server.address), accounts.key_set().1)
}

/// The public keys that verify service account tokens.
fn key_set(server: &Server) -> Response<Body> {
    let (document, max_age) = server.context.authenticator.service_accounts.key_set();
    cacheable(KEY_SET_TYPE, &document, max_age)
}

/// A response that clients may cache for `max_age` seconds.
fn cacheable(content_type: &'static str, document: &Value, max_age: u64) -> Response<Body> {
    let mut response = with_type(content_type, document.to_string().into());
    if let Ok(value) = HeaderValue::try_from(format!("public, max-age={max_age}")) {
        response.headers_mut().insert(CACHE_CONTROL, value);
    }
    response
}

/// The text of `/metrics`, in chunks of whole lines.
pub fn metrics(server: &Server, operations: &dyn Operations) -> impl Iterator<Item = String> + Send + use<> {
    let store = server.context.replica.store();
    let mut stats = store.stats();
    let log = server.context.replica.log_stats();
    let view = store.view();
    // The store remembers the empty tables of deleted definitions.
    let registry = server.context.registry();
    let served: HashSet<&str> = registry.resources().map(|resource| &*resource.table).collect();
    stats.tables.retain(|table| table.keys > 0 || served.contains(table.name.as_str()));
    crate::memory::update_metrics(server);
    let registered = kontiki_base::metrics::pieces();
    let mut text = String::new();
    let settings = Settings { gates: server.context.gates(), ..server.context.settings.clone() };
    let state = State { store: &stats, log: &log, view: &view, settings: &settings };
    // Writing to a string can't fail.
    let _ = state.write(&mut text);
    let _ = timing_metrics(&mut text, &server.context.replica);
    let _ = server.fairness.write_metrics(&mut text);
    let _ = operations.write_metrics(&mut text);
    kontiki_base::metrics::allowed::restrict(registered.chain([text]))
}

/// A response whose pieces are made as the client reads them.
pub fn download(
    content_type: &'static str,
    pieces: impl Iterator<Item = Result<Vec<u8>>> + Send + 'static,
) -> Response<Body> {
    let mut response = Response::new(abortable(futures_util::stream::iter(pieces)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Indented JSON in the format of Go's `json.MarshalIndent`.
pub fn pretty(value: &Value) -> Response<Body> {
    with_type("application/json", kontiki_api::codec::to_pretty(value).into())
}

pub fn with_type(content_type: &'static str, bytes: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::full(bytes));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
