//! The handler chain that every request passes through, like kube-apiserver's `DefaultBuildHandlerChain`.
//!
//! An *exchange* is one request together with its response. [`handle`] takes it through these steps:
//!
//! 1. [`timeouts`] computes its deadlines.
//! 2. [`access`] authenticates the client, applies impersonation and authorizes the request.
//! 3. [`dispatch`] passes it to an aggregated API server, a non-resource endpoint or a resource, after [`capacity`] has admitted it.
//!    [`consistency`] repeats steps 2 and 3 if this replica's configuration was outdated.
//! 4. [`responses`] adds the common headers, and [`telemetry`] records the outcome.

mod access;
mod capacity;
mod consistency;
mod dispatch;
mod responses;
mod telemetry;
mod timeouts;

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::{CONNECTION, EXPECT, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use kontiki_api::error::{ApiError, Result};
use kontiki_audit::Trail;
use kontiki_auth::authenticate::AuditAnnotations;
use kontiki_auth::{Peer, User};
use kontiki_base::request::{Query, RequestInfo, Verb};
use kontiki_base::traces::Span;
use kontiki_limits::connections::Connection;
use kontiki_resources::connect::connects;
use kontiki_resources::consistency::{Freshness, outdated};
use kontiki_resources::respond::Body;
use tokio::time::Instant;

use crate::fairness::{Rejected, Schema, Seat};
use crate::metrics::{METRICS, Sending};
use crate::operations::{EndpointClass, Handlers, Operations, Tracker};
use crate::outgoing::panicked;
use crate::streams::Access;
use crate::{Server, metrics, request_body};
use consistency::Inputs;
pub(crate) use responses::plain;
use timeouts::Timeouts;

/// Answers a request. Every request is counted and logged, even if it panics.
pub async fn handle(
    handlers: Handlers,
    peer: Arc<Peer>,
    connection: &Arc<Connection>,
    request: http::Request<Incoming>,
) -> (Response<Body>, Sending) {
    let (response, sending, _) = handle_tracked(handlers, peer, connection, request).await;
    (response, sending)
}

/// Like [`handle`]. Also returns the tracker with which `kontiki top` follows the response body.
pub(crate) async fn handle_tracked(
    handlers: Handlers,
    peer: Arc<Peer>,
    connection: &Arc<Connection>,
    request: http::Request<Incoming>,
) -> (Response<Body>, Sending, Tracker) {
    let (head, body) = request.into_parts();
    let mut exchange = Exchange::new(handlers, &peer, connection.clone(), head);
    let mut tracker = exchange.tracker.clone();

    let mut responding = pin!(respond(&mut exchange, peer, body));
    let (response, sending) = poll_fn(|cx| tracker.meter.poll(|| responding.as_mut().poll(cx))).await;
    tracker.entry.set_status(response.status());
    (response, sending, tracker)
}

/// Runs the handler chain, and turns its outcome into a response.
async fn respond(exchange: &mut Exchange, peer: Arc<Peer>, body: Incoming) -> (Response<Body>, Sending) {
    let origin = exchange.server.browser_headers.allowed_origin(&exchange.head.headers);
    let mut body = Some(body);
    let is_preflight = origin.is_some() && exchange.head.method == Method::OPTIONS;
    let outcome = if is_preflight {
        Ok(Ok(exchange.preflight()))
    } else {
        AssertUnwindSafe(exchange.answer(&peer, &mut body)).catch_unwind().await
    };
    exchange.authorization_seat = None;
    if let Some(work) = exchange.operations.clone().before_response(&exchange.info, &peer) {
        work.await;
    }

    let trail = match exchange.trail.take() {
        Some(trail) => trail,
        // The request was rejected before its user was known.
        None => exchange.begin_audit(&peer, None).await.unwrap_or_default(),
    };
    let mut response = match outcome {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => {
            trail.fails_with(&error);
            exchange.error_response(&error)
        }
        Err(panic) => {
            let message = panicked(&*panic);
            trail.panicked(message).await;
            plain(StatusCode::INTERNAL_SERVER_ERROR, format!("{message}\n"))
        }
    };
    trail.respond(response.status().as_u16()).await;

    exchange.add_common_headers(origin, response.headers_mut());
    let sending = exchange.record(&peer, &response);
    if exchange.head.method == Method::HEAD {
        // hyper omits the body of HEAD responses in HTTP/1 only. In HTTP/2 it would break the stream.
        *response.body_mut() = Body::full(Bytes::new());
    }
    if let Some(body) = body {
        exchange.discard_unread_body(body, &mut response);
    }
    (response, sending)
}

/// The state of a request that is being handled.
struct Exchange {
    server: Arc<Server>,
    operations: Arc<dyn Operations>,
    connection: Arc<Connection>,
    head: Parts,
    query: Query,
    info: Arc<RequestInfo>,
    class: EndpointClass,
    /// The matching FlowSchema. `None` if priority and fairness doesn't apply to the request.
    schema: Option<Arc<Schema>>,
    /// The seat that the request took early, to call an authorization webhook.
    authorization_seat: Option<Seat>,
    /// Whether the configuration of the current attempt is known to be up to date.
    freshness: Freshness,
    /// What an outdated attempt has left for the next one.
    inputs: Option<Box<Inputs>>,
    /// The number of audit annotations that precede the authorization decision.
    annotations_before_decision: usize,
    started: Instant,
    /// The time spent in webhooks and queues, which the SLI latency metric excludes.
    time_waited: Duration,
    /// Sent as `Warning` headers.
    warnings: Vec<String>,
    /// The audit annotations from authentication, which precedes the trail.
    token_annotations: AuditAnnotations,
    audit_id: HeaderValue,
    /// The verb label of metrics.
    verb: &'static str,
    /// Whether the path exists. Metrics of unknown paths have no path labels.
    path_exists: bool,
    /// Whether the path is that of a custom resource.
    is_custom: bool,
    /// Whether a response was produced. An exchange that is dropped without one counts as aborted.
    is_answered: bool,
    /// The credential and the impersonated user. `None` until the request is authenticated.
    access: Option<Access>,
    /// Collects the request's audit events. `None` until the user is known.
    trail: Option<Trail>,
    /// The tracing span, which begins when the user is known.
    span: Span,
    /// The request's entry in the accounting of `kontiki top`.
    tracker: Tracker,
}

/// The reason why a step ended a request early.
enum Stop {
    /// The client gets this error as a Status object.
    Error(Box<ApiError>),
    /// The server has no capacity. The client gets a plain text 429, as from kube-apiserver.
    Throttled(Rejected),
    /// A read barrier has brought in newer configuration, so the request starts over.
    Outdated,
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Stop {
        Stop::Error(Box::new(error))
    }
}

impl From<Rejected> for Stop {
    fn from(rejected: Rejected) -> Stop {
        Stop::Throttled(rejected)
    }
}

/// The result of a step that waits for capacity.
type StepResult<T> = std::result::Result<T, Stop>;

impl Exchange {
    fn new(
        Handlers { server, operations }: Handlers,
        peer: &Peer,
        connection: Arc<Connection>,
        head: Parts,
    ) -> Exchange {
        let started = Instant::now();
        let query = Query::of(&head);
        let mut info = RequestInfo::read(&head.method, head.uri.path(), &query);
        // A watch keeps its selectors for as long as it runs, to be authorized again.
        if info.verb == Verb::Watch {
            info.selectors.fields.0.shrink_to_fit();
            info.selectors.labels.0.shrink_to_fit();
        }

        let info = Arc::new(info);
        let tracker = operations.track(&head, &info, &query, peer);

        Exchange {
            audit_id: telemetry::audit_id(&head.headers),
            verb: metrics::verb(&info, &head.headers),
            class: operations.classify(&info.path),
            server,
            operations,
            connection,
            head,
            query,
            info,
            schema: None,
            authorization_seat: None,
            freshness: Freshness::Untracked,
            inputs: None,
            annotations_before_decision: 0,
            started,
            time_waited: Duration::ZERO,
            warnings: Vec::new(),
            token_annotations: Vec::new(),
            path_exists: false,
            is_custom: false,
            is_answered: false,
            access: None,
            trail: None,
            span: Span::default(),
            tracker,
        }
    }

    /// Answers a CORS preflight request. Browsers send it without credentials, so it is neither authenticated nor audited.
    fn preflight(&mut self) -> Response<Body> {
        self.trail = Some(Trail::default());
        let mut response = Response::new(Body::full(Bytes::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;
        response
    }

    /// Runs the handler chain. `body` stays `Some` unless the request body was read to its end or passed on.
    async fn answer(&mut self, peer: &Peer, body: &mut Option<Incoming>) -> Result<Response<Body>> {
        crate::large_headers::check(&self.head)?;
        let timeouts =
            Timeouts::new(&self.info, &self.query, self.started, self.server.context.settings.request_timeout)?;
        if self.class == EndpointClass::Joining {
            self.path_exists = true;
            let joining = self.operations.clone().answer_joining(&self.head, &self.info.path, take_body(body)?);
            let answered = tokio::time::timeout_at(timeouts.request_deadline, joining).await;
            return answered.unwrap_or_else(|_| Err(ApiError::timeout("timed out adding the replica")));
        }

        let credential = self.authenticate(peer).await?;
        // Once a connection has moved to the worker threads, its work is charged to its user instead of its address.
        if self.connection.has_left_listener() {
            self.connection.belongs_to(Some(&credential.user));
            self.connection.follow().await;
        }

        let audit = self.begin_audit(peer, Some(&credential.user)).await;
        let trail = audit.as_ref().cloned().unwrap_or_default();
        // Set even on failure, so that `handle` doesn't begin the audit a second time.
        self.trail = Some(trail.clone());
        audit?;
        trail.took("authentication", self.started.elapsed());

        self.begin_first_attempt();
        let user = self.impersonate(&credential, &trail, &timeouts).await?;
        self.begin_span(&user, peer);
        self.classify(&user);
        if let Err(stop) = self.authorize(&user, &trail, &timeouts).await {
            return self.stopped(stop);
        }
        self.operations.authorized(&self.head, &self.info, &user, peer);

        let response = self.dispatch_in_time(user, peer, body, &timeouts).await;
        self.check_not_revoked(&credential)?;
        response.unwrap_or_else(|| {
            self.count_termination(504);
            Err(ApiError::timeout(kontiki_store::TIMED_OUT))
        })
    }

    /// Serves an authorized request. Returns `None` if it times out.
    async fn dispatch_in_time(
        &mut self,
        user: Arc<User>,
        peer: &Peer,
        body: &mut Option<Incoming>,
        timeouts: &Timeouts,
    ) -> Option<Result<Response<Body>>> {
        let is_proxied = connects(&self.info);
        if is_proxied {
            self.connection.traffic().allow_pauses();
        }

        // Boxed, because this future is large and would be copied several times.
        let dispatch = Box::pin(self.dispatch_consistently(user, peer, body, timeouts));
        // The backends of proxied requests have their own timeouts.
        let result = if is_proxied {
            dispatch.await
        } else {
            tokio::time::timeout_at(timeouts.request_deadline, dispatch).await.ok()?
        };

        let is_upgraded = result.as_ref().is_ok_and(|response| response.status() == StatusCode::SWITCHING_PROTOCOLS);
        if is_upgraded && self.info.verb != Verb::Watch {
            self.connection.traffic().allow_pauses();
        }
        Some(result.or_else(|stop| self.stopped(stop)))
    }

    /// Turns the reason for an early end into the request's result.
    fn stopped(&self, stop: Stop) -> Result<Response<Body>> {
        match stop {
            Stop::Error(error) => Err(*error),
            Stop::Throttled(rejected) => Ok(self.throttled_response(rejected)),
            Stop::Outdated => Err(outdated()),
        }
    }

    /// Drains an unread HTTP/1 request body, because the next request follows it. Closes the connection if that isn't possible.
    fn discard_unread_body(&self, body: Incoming, response: &mut Response<Body>) {
        if self.head.version >= Version::HTTP_2 || body.is_end_stream() {
            return;
        }
        // A client that waits for "100 Continue" may never send its body.
        let is_draining = !self.head.headers.contains_key(EXPECT) && request_body::discard_for(&self.connection, body);
        if !is_draining {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        // Settles who is charged for the connection if the request ended before its user was known.
        if self.connection.has_left_listener() {
            self.connection.belongs_to(None);
        }
        if !self.is_answered {
            METRICS.aborted(&self.labels());
            self.trail.iter().for_each(Trail::aborted);
        }
    }
}

/// Whether a request may run indefinitely.
fn is_long_running(info: &RequestInfo) -> bool {
    info.verb == Verb::Watch || connects(info)
}

/// Takes the request body to read it.
fn take_body(body: &mut Option<Incoming>) -> Result<Incoming> {
    body.take().ok_or_else(already_read)
}

fn already_read() -> ApiError {
    ApiError::internal("the request body was already read")
}
