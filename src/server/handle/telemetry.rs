//! What the handler chain records about a request: audit events, a tracing span, metrics and a log line.

use std::sync::Arc;

use http::header::{HeaderName, HeaderValue, USER_AGENT};
use http::{HeaderMap, Method, Response};
use kontiki_api::error::Result;
use kontiki_audit::{Received, Trail};
use kontiki_auth::{MASTERS, Peer, User};
use kontiki_base::request::RequestInfo;
use kontiki_base::traces;
use kontiki_base::traces::Span;
use kontiki_resources::respond::Body;

use super::{Exchange, is_long_running};
use crate::metrics::{Labels, METRICS, Sending};

/// As in kube-apiserver, members of these groups choose by the header `traceparent` whether their requests are traced.
const TRUSTED_WITH_TRACES: [&str; 2] = [MASTERS, "system:monitoring"];

pub(super) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// A longer audit ID from a client is replaced.
const MAX_AUDIT_ID_BYTES: usize = 64;

impl Exchange {
    /// Begins the audit of the request. `user` is `None` if the request was rejected before its user was known.
    pub(super) async fn begin_audit(&self, peer: &Peer, user: Option<&Arc<User>>) -> Result<Trail> {
        let received = Received {
            head: &self.head,
            info: &self.info,
            user,
            address: peer.address.ip(),
            audit_id: &self.audit_id,
            at: self.started,
            long_running: is_long_running(&self.info),
        };
        self.server.audit.begin_annotated(received, &self.token_annotations).await
    }

    /// Decides whether the request is traced. Its span has the name and the attributes of kube-apiserver's.
    pub(super) fn begin_span(&mut self, user: &User, peer: &Peer) {
        let is_trusted = || TRUSTED_WITH_TRACES.iter().any(|group| user.in_group(group));
        self.span = traces::of_request(&self.head.headers, is_trusted, self.started);
        let Some(trace) = self.span.trace() else { return };
        // Authentication is over, so its span is recorded in retrospect.
        drop(Span::begin_at(Some(trace), "authentication", self.started));

        fn text(value: Option<&HeaderValue>) -> &str {
            value.and_then(|value| value.to_str().ok()).unwrap_or_default()
        }
        self.span.rename(span_name(&self.head.method, &self.info));
        self.span.set("http.request.method", self.head.method.as_str());
        self.span.set("http.target", self.head.uri.path_and_query().map_or("", |target| target.as_str()));
        self.span.set("user_agent.original", text(self.head.headers.get(USER_AGENT)));
        self.span.set("client.address", &peer.address.ip().to_string());
        self.span.set("audit-id", text(Some(&self.audit_id)));
        // For servers to which the request is passed on.
        traces::pass_on(Some(trace), &mut self.head.headers);
    }

    /// Counts a request that the server ended to protect itself, or because of a timeout or an unavailable backend.
    pub(super) fn count_termination(&self, code: u16) {
        METRICS.terminated(&self.labels(), code);
    }

    /// The metric labels of the request.
    pub(super) fn labels(&self) -> Labels<'_> {
        let labels = Labels::of(&self.info, self.verb, &self.query, self.path_exists);
        if self.is_custom { labels.limited() } else { labels }
    }

    /// Ends the span and logs the request. The returned value completes its metrics when the response has been sent.
    pub(super) fn record(&mut self, peer: &Peer, response: &Response<Body>) -> Sending {
        self.is_answered = true;
        let code = response.status().as_u16();
        self.span.respond(response.status());
        drop(std::mem::take(&mut self.span));
        tracing::debug!(
            target: "kontiki::http",
            verb = self.info.verb_name,
            uri = %self.head.uri,
            latency = ?self.started.elapsed(),
            user_agent = self.head.headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default(),
            audit_id = response.headers().get(AUDIT_ID).and_then(|id| id.to_str().ok()).unwrap_or_default(),
            from = %peer.address,
            apf_pl = self.schema.as_ref().map(|schema| &*schema.level_name),
            apf_fs = self.schema.as_ref().map(|schema| &*schema.name),
            resp = code,
            "HTTP"
        );
        METRICS.request(&self.labels(), code, self.started, self.time_waited)
    }
}

/// The method and the route, for example `GET /api/v1/namespaces/{:namespace}/pods/{:name}`.
fn span_name(method: &Method, info: &RequestInfo) -> String {
    if !info.is_resource {
        return method.to_string();
    }
    let mut name = match info.group.as_str() {
        "" => format!("{method} /api/{}", info.version),
        group => format!("{method} /apis/{group}/{}", info.version),
    };
    if !info.namespace.is_empty() {
        name += "/namespaces/{:namespace}";
    }
    name += "/";
    name += &info.resource;
    if !info.name.is_empty() {
        name += "/{:name}";
    }
    if !info.subresource.is_empty() {
        name += "/";
        name += &info.subresource;
    }
    name
}

/// The client's audit ID, which can identify a request on several servers, or a new one.
pub(super) fn audit_id(headers: &HeaderMap) -> HeaderValue {
    let from_client = headers.get(AUDIT_ID).filter(|id| !id.is_empty() && id.len() <= MAX_AUDIT_ID_BYTES);
    from_client.cloned().unwrap_or_else(|| {
        let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
        let mut buffer = uuid::Uuid::encode_buffer();
        let text = id.as_hyphenated().encode_lower(&mut buffer);
        HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""))
    })
}
