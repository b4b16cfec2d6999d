//! The audit trail of one request: collects what the layers of the server learn about it, and emits an event at each stage.
//!
//! The stages are `RequestReceived`, `ResponseStarted` for long-running requests, and finally `ResponseComplete` or `Panic`.
//! The last event waits for the response, and for every [`Open`] guard to be dropped.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::HeaderMap;
use http::header::USER_AGENT;
use kontiki_api::error::ApiError;
use kontiki_api::kinds::names;
use kontiki_api::object::Fields;
use kontiki_api::time::{Time, now_micro, print_duration};
use kontiki_base::request::{RequestInfo, query};
use kontiki_base::user::User;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use super::annotations::Annotations;
use super::delivery::Wait;
use super::event::{
    AuthenticationMetadata, Event, ObjectReference, ResponseStatus, UserInfo, non_empty_or, to_embedded_json,
    without_managed_fields,
};
use super::metrics::AUDITED;
use super::policy::{Level, Stage, Verdict, is_confidential};
use super::{EncodedEvent, Received, Sink, losses, send, send_last, send_unattended};
use crate::config::{AuditFormat, AuditTruncation};

const MAX_USER_AGENT_BYTES: usize = 1024;
/// Requests that take longer get annotations that break down their latency.
const SLOW_REQUEST: Duration = Duration::from_millis(500);
/// The maximum size of an object in an event, in bytes. Lists can be much larger.
pub const MAX_OBJECT_BYTES: usize = 16 << 20;
const TRUNCATED: &str = "audit.k8s.io/truncated";
/// The maximum size of a text from the client in an event with [`Extent::Short`], in bytes.
const MAX_SHORT_BYTES: usize = 1024;
/// The maximum number of addresses in such an event.
const MAX_SHORT_ADDRESSES: usize = 8;

/// Records a request. Clones refer to the same request. The default ignores everything.
#[derive(Clone, Default)]
pub struct Trail {
    record: Option<Arc<RequestRecord>>,
    branch: Option<Arc<Branch>>,
}

/// The annotations of one concurrent part of a request. They are added to the request's record when the part ends.
struct Branch {
    record: Arc<RequestRecord>,
    annotations: Mutex<Annotations>,
}

impl Drop for Branch {
    fn drop(&mut self) {
        self.record.state.lock().annotations.add_all(std::mem::take(self.annotations.get_mut()));
    }
}

/// What is known about an audited request. Only `state` changes after the request has arrived.
struct RequestRecord {
    sinks: Arc<Vec<Sink>>,
    verdict: Verdict,
    long_running: bool,
    audit_id: String,
    request_uri: String,
    user: Option<Arc<User>>,
    source_ips: Vec<String>,
    user_agent: String,
    info: Arc<RequestInfo>,
    received_at: Instant,
    received_timestamp: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    impersonated: Option<Impersonation>,
    /// From the request body. The name and namespace are used only if the path has none.
    object: ObjectMetadata,
    /// The `Status` that the client receives.
    status: Option<Value>,
    /// The HTTP status code, or 0 if there is no response yet.
    code: u16,
    request_object: Option<Bytes>,
    response_object: Option<Bytes>,
    annotations: Annotations,
    latencies: BTreeMap<&'static str, Duration>,
    /// The number of [`Open`] values. The last event follows when there are none.
    open: usize,
    /// There was a panic, or the client has disconnected. No other event follows.
    has_ended: bool,
}

struct Impersonation {
    user: Arc<User>,
    /// The verb that allowed a constrained impersonation, or else empty.
    constraint: String,
}

/// How much an event contains. A client must not be able to hide a request by making its event too large.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Whole,
    WithoutObjects,
    /// Without objects, and with long strings cut to [`MAX_SHORT_BYTES`].
    Short,
}

#[derive(Default)]
struct ObjectMetadata {
    namespace: String,
    name: String,
    uid: String,
    version: String,
}

impl Trail {
    pub(super) fn new(sinks: Arc<Vec<Sink>>, verdict: Verdict, received: Received<'_>) -> Trail {
        let Received { head, info, user, address, audit_id, at, long_running } = received;
        let header = |value: Option<&http::HeaderValue>| {
            value.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
        };
        let mut user_agent = header(head.headers.get(USER_AGENT));
        if user_agent.len() > MAX_USER_AGENT_BYTES {
            user_agent.truncate(user_agent.floor_char_boundary(MAX_USER_AGENT_BYTES));
            user_agent += "...TRUNCATED";
        }

        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(at.elapsed());
        let time = Time { seconds: since_epoch.as_secs() as i64, micros: since_epoch.subsec_micros() };
        let record = RequestRecord {
            sinks,
            verdict,
            long_running,
            audit_id: header(Some(audit_id)),
            request_uri: query::target(head).to_owned(),
            user: user.cloned(),
            source_ips: source_ips(&head.headers, address),
            user_agent,
            info: info.clone(),
            received_at: at,
            received_timestamp: time.to_micro_string(),
            state: Mutex::default(),
        };
        Trail { record: Some(Arc::new(record)), branch: None }
    }

    /// Returns the trail for one of several concurrent parts of the request, such as the deletions of a collection. Its
    /// [`Trail::forget_since`] doesn't affect the annotations of the other parts.
    #[doc(hidden)]
    pub fn branch(&self) -> Trail {
        let branch = self.record.clone().map(|record| Arc::new(Branch { record, annotations: Mutex::default() }));
        Trail { record: self.record.clone(), branch }
    }

    /// Emits the `RequestReceived` event. Returns false if the request must be rejected because the event was lost.
    pub(super) async fn received(&self) -> bool {
        let Some(record) = &self.record else { return true };
        let event = record.event(&mut record.state.lock(), Stage::RequestReceived);
        // No need to wait for the write: the response waits for a later event in the same queue.
        send(&record.sinks, event, Wait::Queued).await
    }

    /// Records that the request runs as another user. `constraint` is the verb that allows it, for constrained
    /// impersonation.
    pub fn impersonates(&self, user: &Arc<User>, constraint: &str) {
        self.update(|state| {
            state.impersonated = Some(Impersonation { user: user.clone(), constraint: constraint.to_owned() })
        });
    }

    /// Records the authorizer's decision. `reason` is called only if the request is audited.
    pub fn authorized(&self, allowed: bool, reason: impl FnOnce() -> String) {
        let decision = if allowed { "allow" } else { "forbid" };
        self.annotate("authorization.k8s.io/decision", || decision.to_owned());
        self.annotate("authorization.k8s.io/reason", reason);
    }

    /// Records that an authorizer has failed, so that there is no decision.
    #[doc(hidden)]
    pub fn authorization_failed(&self) {
        self.annotate("authorization.k8s.io/reason", || "internal error".to_owned());
    }

    /// Whether the request is audited.
    pub fn is_recording(&self) -> bool {
        self.record.is_some()
    }

    /// Adds an annotation, unless its key already has a value.
    pub fn annotate(&self, key: impl Into<Cow<'static, str>>, value: impl FnOnce() -> String) {
        self.with_annotations(|annotations| annotations.add(key.into(), value));
    }

    /// Adds the annotation `OWNER/NAME`, whose key a user has chosen. Invalid keys are ignored with a warning.
    pub fn annotate_for(&self, owner: &str, name: &str, value: &str) {
        if self.record.is_none() {
            return;
        }
        let key = format!("{owner}/{name}");
        if names::qualified_name(&key).is_empty() && key.matches('/').count() == 1 {
            self.annotate(key, || value.to_owned())
        } else {
            tracing::warn!(key, "ignored an audit annotation, since its key is not a qualified name")
        }
    }

    /// Adds an annotation that reveals part of the request object, if the audit level includes that object.
    pub fn annotate_with_content(&self, key: impl Into<Cow<'static, str>>, value: impl FnOnce() -> String) {
        if self.level() >= Level::Request {
            self.annotate(key, value);
        }
    }

    /// The number of annotations, for [`Trail::forget_since`].
    pub fn annotations(&self) -> usize {
        self.with_annotations(|annotations| annotations.count()).unwrap_or_default()
    }

    /// Removes all but the first `count` annotations, before the decision that added them is retried.
    pub fn forget_since(&self, count: usize) {
        self.with_annotations(|annotations| annotations.truncate(count));
    }

    /// Removes the request object, before the request is decoded again with another schema.
    #[doc(hidden)]
    pub fn forget_request_object(&self) {
        self.update(|state| state.request_object = None);
    }

    /// Records how long a part of the server took.
    pub fn took(&self, part: &'static str, time: Duration) {
        self.update(|state| *state.latencies.entry(part).or_default() += time);
    }

    /// Like [`Trail::took`], for calls that overlap. Only the slowest call counts.
    #[doc(hidden)]
    pub fn took_concurrently(&self, part: &'static str, time: Duration) {
        self.update(|state| {
            let slowest = state.latencies.entry(part).or_default();
            *slowest = time.max(*slowest);
        });
    }

    /// Records the object that the client sent. `json` is called only if the object itself is recorded.
    pub fn request_object(&self, object: &Value, json: impl FnOnce() -> Bytes) {
        let Some(record) = &self.record else { return };
        let mut state = record.state.lock();
        let text = |field: &str| object.text_at(&["metadata", field]).to_owned();
        state.object = ObjectMetadata {
            namespace: text("namespace"),
            name: text("name"),
            uid: text("uid"),
            version: text("resourceVersion"),
        };
        if record.verdict.level >= Level::Request && state.request_object.is_none() {
            state.request_object = Some(json());
        }
    }

    /// Whether [`Trail::response_object`] records objects.
    pub fn wants_response_object(&self) -> bool {
        self.level() >= Level::RequestResponse
    }

    /// Records the object that the client receives, as JSON. `None`: it is too large.
    pub fn response_object(&self, json: Option<Bytes>) {
        match json.filter(|json| json.len() <= MAX_OBJECT_BYTES) {
            Some(json) => self.update(|state| state.response_object = Some(json)),
            None => self.annotate(TRUNCATED, || "true".to_owned()),
        }
    }

    /// Records the error that the client receives.
    pub fn fails_with(&self, error: &ApiError) {
        let Some(record) = &self.record else { return };
        let mut status = error.to_status();
        // Such errors can quote the object.
        if record.verdict.level < Level::Request && matches!(error.code, 400 | 422) && is_confidential(&record.info) {
            status.take_at(&["message"]);
            status.take_at(&["details", "causes"]);
        }
        self.status(status);
    }

    /// Records a `Status` that the client receives.
    pub fn status(&self, status: Value) {
        if self.wants_response_object() {
            self.response_object(Some(status.to_string().into()));
        }
        self.update(|state| {
            // Nothing reaches a client that has disconnected.
            if state.code == 0 {
                state.status = Some(status);
            }
        });
    }

    /// Delays the last event until the returned value is dropped: at the end of a stream, or of work that goes on after
    /// the client has disconnected.
    pub fn open(&self) -> Open {
        self.update(|state| state.open += 1);
        Open(self.clone())
    }

    /// Records the response. If the mode is blocking, waits until all events of the request are written.
    pub async fn respond(&self, code: u16) {
        let Some(record) = &self.record else { return };
        let mut events = Vec::new();
        {
            let mut state = record.state.lock();
            if state.has_ended {
                return;
            }
            state.code = code;
            if record.long_running || record.user.is_none() {
                events.push(record.event(&mut state, Stage::ResponseStarted));
            }
            if state.open == 0 && record.user.is_some() {
                events.push(record.event(&mut state, Stage::ResponseComplete));
            }
        }
        send_last(record.sinks.clone(), events).await;
    }

    /// Records that the request has ended with a panic.
    pub async fn panicked(&self, why: &str) {
        let Some(record) = &self.record else { return };
        let event = {
            let mut state = record.state.lock();
            let error = ApiError::new(500, "InternalError", format!("APIServer panic'd: {why}"));
            state.code = error.code;
            state.status = Some(error.to_status());
            state.has_ended = true;
            record.event(&mut state, Stage::Panic)
        };
        send_last(record.sinks.clone(), vec![event]).await;
    }

    /// Records that the client has disconnected before the response. Work that goes on holds an [`Open`] value, and can
    /// still record objects.
    pub fn aborted(&self) {
        let Some(record) = &self.record else { return };
        let mut state = record.state.lock();
        // What kube-apiserver reports if nothing was sent.
        let status = serde_json::json!({ "status": "Success", "message": "Connection closed early" });
        state.code = 200;
        state.status = Some(status);
        if record.long_running {
            send_unattended(&record.sinks, record.event(&mut state, Stage::ResponseStarted));
        }
        if state.open == 0 {
            state.has_ended = true;
            send_unattended(&record.sinks, record.event(&mut state, Stage::ResponseComplete));
        }
    }

    fn level(&self) -> Level {
        self.record.as_ref().map_or(Level::None, |record| record.verdict.level)
    }

    /// Accesses the annotations of this trail's branch, or else of the request. Returns `None` if the request isn't audited.
    fn with_annotations<T>(&self, access: impl FnOnce(&mut Annotations) -> T) -> Option<T> {
        match &self.branch {
            Some(branch) => Some(access(&mut branch.annotations.lock())),
            None => Some(access(&mut self.record.as_ref()?.state.lock().annotations)),
        }
    }

    fn update(&self, update: impl FnOnce(&mut State)) {
        if let Some(record) = &self.record {
            update(&mut record.state.lock());
        }
    }
}

/// A guard that delays a request's last event while a stream or background work continues.
pub struct Open(Trail);

impl Drop for Open {
    fn drop(&mut self) {
        let Some(record) = &self.0.record else { return };
        let mut state = record.state.lock();
        state.open -= 1;
        // Without a response yet, `respond` creates the last event.
        if state.open == 0 && state.code != 0 && !state.has_ended {
            send_unattended(&record.sinks, record.event(&mut state, Stage::ResponseComplete));
        }
    }
}

impl RequestRecord {
    /// Creates the event of a stage, and encodes it for each sink.
    fn event(&self, state: &mut State, stage: Stage) -> EncodedEvent {
        if self.verdict.omitted.has(stage) {
            return EncodedEvent::new();
        }
        AUDITED.events.inc();
        if super::is_final_stage(stage) {
            self.add_latencies(state);
        }

        let mut whole_json: Option<Bytes> = None;
        let encode_for_sink = |sink: &Sink| {
            if sink.format == AuditFormat::Legacy {
                return Some(self.encode(state, stage, Extent::Whole, |event| event.to_line()).into());
            }
            let json = whole_json
                .get_or_insert_with(|| self.encode(state, stage, Extent::Whole, |event| event.to_json()).into())
                .clone();
            let Some(AuditTruncation { max_event_bytes, .. }) = sink.truncation else { return Some(json) };
            if json.len() <= max_event_bytes {
                return Some(json);
            }
            let truncated = self.encode_truncated(state, stage, max_event_bytes);
            if truncated.is_none() {
                losses::record("truncate", 1, "an event exceeded the size limit even after truncation");
                tracing::error!(
                    audit_id = self.audit_id,
                    bytes = json.len(),
                    "dropped an audit event that is too large"
                );
            }
            truncated.map(Bytes::from)
        };
        self.sinks.iter().map(encode_for_sink).collect()
    }

    /// Returns the most detailed truncated form of an event that fits into `max_bytes`, if any does.
    fn encode_truncated(&self, state: &State, stage: Stage, max_bytes: usize) -> Option<Vec<u8>> {
        [Extent::WithoutObjects, Extent::Short]
            .into_iter()
            .map(|extent| self.encode(state, stage, extent, |event| event.to_json()))
            .find(|json| json.len() <= max_bytes)
    }

    /// Returns a request or response object as an event of this extent contains it, or `None` if it is left out.
    fn recorded_object<'j>(&self, json: Option<&'j [u8]>, extent: Extent) -> Option<Cow<'j, [u8]>> {
        let json = json.filter(|_| extent == Extent::Whole)?;
        Some(if self.verdict.omit_managed_fields { without_managed_fields(json) } else { Cow::Borrowed(json) })
    }

    /// Annotates a slow request with its total latency and the times from [`Trail::took`].
    fn add_latencies(&self, state: &mut State) {
        let total = self.received_at.elapsed();
        if total <= SLOW_REQUEST {
            return;
        }
        state.latencies.insert("total", total);
        for (part, time) in &state.latencies {
            let nanos = i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
            state.annotations.add(format!("apiserver.latency.k8s.io/{part}").into(), || print_duration(nanos));
        }
    }

    /// Builds an event that borrows from the record, and passes it to `encode`.
    fn encode<T>(&self, state: &State, stage: Stage, extent: Extent, encode: fn(&Event<'_>) -> T) -> T {
        let info = &*self.info;
        let is_short = extent == Extent::Short;
        let max_bytes = if is_short { MAX_SHORT_BYTES } else { usize::MAX };
        let max_addresses = if is_short { MAX_SHORT_ADDRESSES } else { usize::MAX };

        let request_object = self.recorded_object(state.request_object.as_deref(), extent);
        let response_object = self.recorded_object(state.response_object.as_deref(), extent);
        let mut request_buffer = Vec::new();
        let mut response_buffer = Vec::new();

        let mut annotations: BTreeMap<&str, &str> =
            state.annotations.iter().map(|(key, value)| (key, truncate(value, max_bytes))).collect();
        if extent != Extent::Whole {
            annotations.insert(TRUNCATED, "true");
        }

        let impersonated = state.impersonated.as_ref();
        encode(&Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: self.verdict.level.name(),
            audit_id: &self.audit_id,
            stage: stage.name(),
            request_uri: truncate(&self.request_uri, max_bytes),
            verb: truncate(&info.verb_name, max_bytes),
            user: self.user.as_ref().map(|user| UserInfo::from(&**user)).unwrap_or_default(),
            impersonated_user: impersonated.map(|impersonation| UserInfo::from(&*impersonation.user)),
            authentication_metadata: impersonated
                .map(|impersonation| &impersonation.constraint)
                .filter(|constraint| !constraint.is_empty())
                .map(|constraint| AuthenticationMetadata { impersonation_constraint: constraint }),
            // Keep the last addresses, because a client can forge the first ones.
            source_ips: &self.source_ips[self.source_ips.len().saturating_sub(max_addresses)..],
            user_agent: &self.user_agent,
            object_ref: info.is_resource.then(|| ObjectReference {
                resource: truncate(&info.resource, max_bytes),
                namespace: truncate(non_empty_or(&info.namespace, &state.object.namespace), max_bytes),
                name: truncate(non_empty_or(info.selected_name().unwrap_or(&info.name), &state.object.name), max_bytes),
                uid: truncate(&state.object.uid, max_bytes),
                api_group: truncate(&info.group, max_bytes),
                api_version: truncate(&info.version, max_bytes),
                resource_version: truncate(&state.object.version, max_bytes),
                subresource: truncate(&info.subresource, max_bytes),
            }),
            response_status: (state.code != 0)
                .then(|| ResponseStatus::new(state.code, state.status.as_ref().filter(|_| !is_short))),
            request_object: request_object.as_ref().and_then(|json| to_embedded_json(json, &mut request_buffer)),
            response_object: response_object.as_ref().and_then(|json| to_embedded_json(json, &mut response_buffer)),
            request_received_timestamp: &self.received_timestamp,
            stage_timestamp: &if stage == Stage::RequestReceived {
                self.received_timestamp.clone()
            } else {
                now_micro()
            },
            annotations,
        })
    }
}

fn truncate(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// The addresses in the headers of proxies, which clients can forge, and the address of the connection.
fn source_ips(headers: &HeaderMap, address: IpAddr) -> Vec<String> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let mut addresses: Vec<IpAddr> =
        text("x-forwarded-for").split(',').filter_map(|part| names::parse_ip(part.trim())).collect();
    let real = names::parse_ip(text("x-real-ip")).filter(|real| !addresses.contains(real));
    addresses.extend(real);
    let address = address.to_canonical();
    if addresses.last() != Some(&address) {
        addresses.push(address);
    }
    addresses.iter().map(IpAddr::to_string).collect()
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;
    use crate::config::AuditMode;
    use crate::delivery::{Entry, Queue, tests::delivery};
    use crate::policy::Stages;
    use kontiki_base::request::Query;

    const SECRETS: &str = "/api/v1/namespaces/a/secrets";

    /// Begins the record of a request. Returns its events, too.
    fn begin(level: Level, uri: &str, max_event_bytes: usize) -> (Trail, mpsc::Receiver<Entry>) {
        let (queue, events) = Queue::new("log", &delivery(AuditMode::Batch, 10), crate::DEFAULT_QUEUE_BYTES);
        let truncation = Some(AuditTruncation { max_event_bytes, max_batch_bytes: max_event_bytes });
        let sinks = Arc::new(vec![Sink { queue, format: AuditFormat::Json, truncation }]);
        let (head, ()) = http::Request::post(uri).body(()).unwrap().into_parts();
        let info = RequestInfo::read(&Method::POST, head.uri.path(), &Query::read(head.uri.query()));
        let info = Arc::new(info);
        let user = Arc::default();
        let received = Received {
            head: &head,
            info: &info,
            user: Some(&user),
            address: IpAddr::from([10, 0, 0, 3]),
            audit_id: &http::HeaderValue::from_static("id"),
            at: Instant::now(),
            long_running: false,
        };
        let verdict = Verdict { level, omitted: Stages::default(), omit_managed_fields: false };
        (Trail::new(sinks, verdict, received), events)
    }

    fn next(events: &mut mpsc::Receiver<Entry>) -> Value {
        serde_json::from_slice(&events.try_recv().unwrap().text).unwrap()
    }

    #[tokio::test]
    async fn work_after_a_disconnection_is_recorded() {
        let (trail, mut events) = begin(Level::Request, SECRETS, 10_000);
        let open = trail.open();
        trail.aborted();
        assert!(events.try_recv().is_err());
        trail.request_object(&Value::Null, || "{}".into());
        trail.status(json!({ "status": "Failure" }));
        drop(open);
        let event = next(&mut events);
        assert_eq!((&event["stage"], &event["requestObject"]), (&json!("ResponseComplete"), &json!({})));
        assert_eq!(event["responseStatus"]["message"], "Connection closed early");
        assert!(events.try_recv().is_err());
    }

    #[tokio::test]
    async fn retry_of_one_branch_keeps_the_annotations_of_others() {
        let (trail, mut events) = begin(Level::Metadata, SECRETS, 10_000);
        let retried = trail.branch();
        let checkpoint = retried.annotations();
        retried.annotate("shared", || "discarded".to_owned());
        trail.branch().annotate("shared", || "kept".to_owned());

        retried.forget_since(checkpoint);
        retried.annotate("own", || "retried".to_owned());
        drop(retried);
        trail.respond(200).await;

        let annotations = &next(&mut events)["annotations"];
        assert_eq!([&annotations["shared"], &annotations["own"]], ["kept", "retried"]);
    }

    #[tokio::test]
    async fn errors_do_not_reveal_secrets() {
        for (level, expected) in [(Level::Metadata, json!(null)), (Level::Request, json!("password"))] {
            let (trail, mut events) = begin(level, SECRETS, 10_000);
            trail.fails_with(&ApiError::bad_request("password"));
            trail.respond(400).await;
            let event = next(&mut events);
            let status = &event["responseStatus"];
            assert_eq!((&status["reason"], &status["message"]), (&json!("BadRequest"), &expected));
        }
    }

    #[tokio::test]
    async fn large_requests_are_recorded() {
        let long = "x".repeat(20_000);
        let (trail, mut events) = begin(Level::Metadata, &format!("{SECRETS}/{long}?{long}"), 10_000);
        trail.request_object(&json!({ "metadata": { "uid": long } }), Bytes::new);
        trail.fails_with(&ApiError::bad_request(long));
        trail.respond(400).await;
        let event = next(&mut events);
        assert!(event["requestURI"].as_str().unwrap().starts_with(SECRETS));
        assert_eq!(event["objectRef"]["name"], "x".repeat(MAX_SHORT_BYTES));
        assert_eq!((&event["responseStatus"]["code"], &event["annotations"][TRUNCATED]), (&json!(400), &json!("true")));
    }

    #[test]
    fn source_addresses_include_proxies_once() {
        let addresses_for = |pairs: &[(&'static str, &str)]| {
            let headers = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            source_ips(&headers, "::ffff:10.0.0.3".parse().unwrap()).join(" ")
        };
        assert_eq!(addresses_for(&[]), "10.0.0.3");
        assert_eq!(
            addresses_for(&[("x-forwarded-for", "10.0.0.1, x,10.0.0.2"), ("x-real-ip", "10.0.0.1")]),
            "10.0.0.1 10.0.0.2 10.0.0.3"
        );
        assert_eq!(addresses_for(&[("x-forwarded-for", "10.0.0.3"), ("x-real-ip", "::1")]), "10.0.0.3 ::1 10.0.0.3");
        assert_eq!(addresses_for(&[("x-forwarded-for", "10.0.0.3")]), "10.0.0.3");
    }
}
