//! Distributed tracing: sends spans to an OpenTelemetry collector, as kube-apiserver does.
//!
//! Whether a request is traced is decided once, when its user is known ([`of_request`]). All later work receives the
//! [`Trace`] to which its spans belong, or `None`. Spans wait in a queue for the collector, and are dropped if it is full.

use std::borrow::Cow;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use http::{HeaderMap, HeaderValue, StatusCode};
use kontiki_api::field::{self, Errors, aggregate};

pub use kontiki_raft_types::trace::Trace;
use opentelemetry::trace::{Link, SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _, SpanLinks};
use parking_lot::Mutex;
use prometheus::IntCounter;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Endpoint;

use crate::config::ConfigError;
use crate::config::file::{ALL_VERSIONS, File, Kind};
use crate::metrics::counters;

const KIND: Kind = (&[ALL_VERSIONS[0], ALL_VERSIONS[1], ALL_VERSIONS[2], ""], "TracingConfiguration");
/// The header that carries a [`Trace`].
const HEADER: &str = "traceparent";
const SERVICE_NAME: &str = "apiserver";
const DEFAULT_ENDPOINT: &str = "localhost:4317";
const MILLION: i32 = 1_000_000;
/// Spans that wait for the collector.
const MAX_QUEUED_SPANS: usize = 8192;
const MAX_BATCH_SPANS: usize = 512;
/// How long to wait for a full batch.
const MAX_BATCH_WAIT: Duration = Duration::from_secs(1);
/// Timeout for connecting to the collector, and for each export.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that the last spans have to reach the collector when the server stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum interval between log messages about failed exports.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// `TracingConfiguration`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Configuration {
    endpoint: Option<String>,
    sampling_rate_per_million: Option<i32>,
}

impl Configuration {
    /// Reads the file of `--tracing-config-file`.
    pub fn read(path: &Path) -> Result<Configuration, ConfigError> {
        let fix = "see https://kubernetes.io/docs/concepts/cluster-administration/system-traces/";
        let file = File { flag: "--tracing-config-file", path: path.to_owned(), fix };
        let configuration: Configuration = file.read(KIND)?;
        let errors = configuration.validate();
        if errors.is_empty() { Ok(configuration) } else { Err(file.error(aggregate(errors.kept()))) }
    }

    fn validate(&self) -> Errors {
        let mut errors = Errors::default();
        let at = field::Path::new("samplingRatePerMillion");
        match self.sampling_rate_per_million {
            Some(rate) if rate < 0 => errors.invalid(&at, i64::from(rate), "sampling rate must be positive"),
            Some(rate) if rate > MILLION => {
                errors.invalid(
                    &at,
                    i64::from(rate),
                    "sampling rate per million must be less than or equal to one million",
                );
            }
            _ => {}
        }
        if let Err(why) = self.endpoint() {
            errors.invalid(&field::Path::new("endpoint"), self.endpoint.as_deref().unwrap_or_default(), why);
        }
        errors
    }

    /// The collector. The endpoint is a name of gRPC: `host:port`, `dns:///host:port`, `unix:///path` or
    /// `unix-abstract:///name`.
    fn endpoint(&self) -> Result<Endpoint, String> {
        let name = self.endpoint.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT_ENDPOINT);
        let address = match name.split_once("://") {
            None if name.starts_with("unix:/") => name.to_owned(),
            None => format!("http://{name}"),
            // The authority is the DNS server to ask. The one of the operating system is used.
            Some(("dns", rest)) => format!("http://{}", rest.split_once('/').map_or(rest, |(_, host)| host)),
            Some(("unix", path)) => format!("unix:{path}"),
            Some(("unix-abstract", name)) => format!("unix:\0{}", name.trim_start_matches('/')),
            Some((scheme, _)) => {
                return Err(format!(
                    "unsupported scheme: {scheme}.  Options are none, dns, unix, or unix-abstract.  See \
                     https://github.com/grpc/grpc/blob/master/doc/naming.md"
                ));
            }
        };
        let endpoint = Endpoint::from_shared(address).map_err(|error| error.to_string())?;
        Ok(endpoint.connect_timeout(COLLECTOR_TIMEOUT).timeout(COLLECTOR_TIMEOUT))
    }
}

static TRACER: ArcSwapOption<Tracer> = ArcSwapOption::const_empty();

struct Tracer {
    /// The part of requests to trace, in millionths.
    rate: u32,
    spans: mpsc::Sender<SpanData>,
    scope: InstrumentationScope,
    exporting: Mutex<Option<JoinHandle<()>>>,
}

/// Begins to trace requests. `instance` identifies this replica. Must be called within the runtime that does the server's
/// I/O.
pub fn start(configuration: &Configuration, instance: &str) -> Result<(), String> {
    let service = [("service.name", SERVICE_NAME), ("service.instance.id", instance)];
    let service = service.map(|(key, value)| KeyValue::new(key, value.to_owned()));
    let channel = configuration.endpoint()?.connect_lazy();
    let exporter = SpanExporter::builder().with_tonic().with_channel(channel).build();
    let mut exporter = exporter.map_err(|error| error.to_string())?;
    let resource = Resource::builder_empty().with_detector(Box::new(EnvResourceDetector::new()));
    exporter.set_resource(&resource.with_attributes(service).build());
    let (spans, waiting) = mpsc::channel(MAX_QUEUED_SPANS);
    TRACER.store(Some(Arc::new(Tracer {
        rate: configuration.sampling_rate_per_million.unwrap_or_default().unsigned_abs(),
        spans,
        scope: InstrumentationScope::builder("kontiki").build(),
        exporting: Mutex::new(Some(tokio::spawn(crate::tasks::report_panic(
            "exports traces",
            export(exporter, waiting),
        )))),
    })));
    kontiki_raft_types::trace::report_steps(|trace, step| {
        let mut span = Span::begin_at(Some(trace), step.name, step.began.into());
        if let Some(peer) = step.peer {
            span.set("peer", peer);
        }
    });
    Ok(())
}

/// Ends the tracing of requests, and sends the last spans.
pub async fn stop() {
    let Some(tracer) = TRACER.swap(None) else { return };
    let exporting = tracer.exporting.lock().take();
    // The queue ends with its last sender.
    drop(tracer);
    if let Some(exporting) = exporting
        && timeout(STOP_TIMEOUT, exporting).await.is_err()
    {
        tracing::warn!("the last spans are lost: the collector didn't accept them in time");
    }
}

async fn export(exporter: SpanExporter, mut waiting: mpsc::Receiver<SpanData>) {
    let mut logged_at: Option<Instant> = None;
    loop {
        let mut batch = Vec::with_capacity(MAX_BATCH_SPANS);
        if waiting.recv_many(&mut batch, MAX_BATCH_SPANS).await == 0 {
            return;
        }
        let end = Instant::now() + MAX_BATCH_WAIT;
        while batch.len() < MAX_BATCH_SPANS {
            let room = MAX_BATCH_SPANS - batch.len();
            let more = timeout_at(end, waiting.recv_many(&mut batch, room)).await;
            if !more.is_ok_and(|count| count > 0) {
                break;
            }
        }
        let count = batch.len() as u64;
        match exporter.export(batch).await {
            Ok(()) => SPANS.exported.inc_by(count),
            Err(error) => {
                SPANS.failed.inc_by(count);
                if logged_at.is_none_or(|at| at.elapsed() >= FAILURE_LOG_INTERVAL) {
                    logged_at = Some(Instant::now());
                    tracing::warn!(%error, "failed to send spans to the collector");
                }
            }
        }
    }
}

/// Decides whether a request is traced, and begins its span. Only trusted clients choose by their own trace whether and where
/// the request is traced. A span for others has a link to theirs.
pub fn of_request(headers: &HeaderMap, is_trusted: impl FnOnce() -> bool, began: Instant) -> Span {
    let tracer = TRACER.load();
    let Some(tracer) = tracer.as_ref() else { return Span::default() };
    let client = headers.get(HEADER).and_then(|header| Trace::parse(header.to_str().ok()?));
    let is_trusted = client.is_some() && is_trusted();
    let (parent, is_sampled) = match client.filter(|_| is_trusted) {
        Some((parent, is_sampled)) => (Some(parent), is_sampled),
        None => (None, rand::random_range(0..MILLION.unsigned_abs()) < tracer.rate),
    };
    if !is_sampled {
        return Span::default();
    }
    let root = Trace { id: rand::random_range(1..=u128::MAX), span: 0 };
    let mut span = Span::begin_at(Some(parent.unwrap_or(root)), "", began);
    if let Some(begun) = &mut span.0 {
        begun.kind = SpanKind::Server;
        begun.parent_is_remote = parent.is_some();
        begun.link = client.filter(|_| !is_trusted);
    }
    span
}

/// A span, which ends when it is dropped. The default is not recorded.
#[derive(Default)]
pub struct Span(Option<Box<OpenSpan>>);

struct OpenSpan {
    own: Trace,
    /// 0: there is none.
    parent: u64,
    parent_is_remote: bool,
    kind: SpanKind,
    name: Cow<'static, str>,
    start: SystemTime,
    attributes: Vec<KeyValue>,
    link: Option<(Trace, bool)>,
    status: Status,
}

impl Span {
    /// Begins a child of a span. Without a parent, nothing is recorded.
    pub fn begin(parent: Option<Trace>, name: impl Into<Cow<'static, str>>) -> Span {
        match parent {
            None => Span::default(),
            parent => Span::begin_at(parent, name, Instant::now()),
        }
    }

    /// Begins a span in the past.
    pub fn begin_at(parent: Option<Trace>, name: impl Into<Cow<'static, str>>, began: Instant) -> Span {
        Span(parent.map(|parent| {
            Box::new(OpenSpan {
                own: Trace { id: parent.id, span: rand::random_range(1..=u64::MAX) },
                parent: parent.span,
                parent_is_remote: false,
                kind: SpanKind::Internal,
                name: name.into(),
                start: SystemTime::now() - began.elapsed(),
                attributes: Vec::new(),
                link: None,
                status: Status::Unset,
            })
        }))
    }

    /// For children of this span.
    pub fn trace(&self) -> Option<Trace> {
        self.0.as_ref().map(|begun| begun.own)
    }

    /// Marks a call to another server.
    pub fn calls(mut self) -> Span {
        if let Some(begun) = &mut self.0 {
            begun.kind = SpanKind::Client;
        }
        self
    }

    pub fn rename(&mut self, name: String) {
        if let Some(begun) = &mut self.0 {
            begun.name = name.into();
        }
    }

    pub fn set(&mut self, key: &'static str, value: &str) {
        if let Some(begun) = &mut self.0 {
            begun.attributes.push(KeyValue::new(key, value.to_owned()));
        }
    }

    pub fn respond(&mut self, status: StatusCode) {
        if let Some(begun) = &mut self.0 {
            begun.attributes.push(KeyValue::new("http.response.status_code", i64::from(status.as_u16())));
            if status.is_server_error() {
                begun.status = Status::error("");
            }
        }
    }

    pub fn fail(&mut self, why: &str) {
        if let Some(begun) = &mut self.0 {
            begun.status = Status::error(why.to_owned());
        }
    }
}

/// Lets the server that receives these headers continue the trace.
pub fn pass_on(trace: Option<Trace>, headers: &mut HeaderMap) {
    if let Some(trace) = trace
        && let Ok(value) = HeaderValue::try_from(trace.to_string())
    {
        headers.insert(HEADER, value);
    }
}

fn context(trace: Trace, is_sampled: bool, is_remote: bool) -> SpanContext {
    let flags = if is_sampled { TraceFlags::SAMPLED } else { TraceFlags::NOT_SAMPLED };
    SpanContext::new(TraceId::from(trace.id), SpanId::from(trace.span), flags, is_remote, TraceState::NONE)
}

impl Drop for Span {
    fn drop(&mut self) {
        let Some(begun) = self.0.take() else { return };
        let tracer = TRACER.load();
        let Some(tracer) = tracer.as_ref() else { return };
        let mut links = SpanLinks::default();
        links.links.extend(begun.link.map(|(client, sampled)| Link::with_context(context(client, sampled, true))));
        let data = SpanData {
            span_context: context(begun.own, true, false),
            parent_span_id: SpanId::from(begun.parent),
            parent_span_is_remote: begun.parent_is_remote,
            span_kind: begun.kind,
            name: begun.name,
            start_time: begun.start,
            end_time: SystemTime::now(),
            attributes: begun.attributes,
            dropped_attributes_count: 0,
            events: Default::default(),
            links,
            status: begun.status,
            instrumentation_scope: tracer.scope.clone(),
        };
        if tracer.spans.try_send(data).is_err() {
            SPANS.dropped.inc();
        }
    }
}

struct Metrics {
    exported: IntCounter,
    failed: IntCounter,
    dropped: IntCounter,
}

static SPANS: LazyLock<Metrics> = LazyLock::new(|| {
    let spans = counters(
        "kontiki_trace_spans_total",
        "Spans by result: exported, failed (the collector didn't accept them) or dropped (the queue was full).",
        &["result"],
    );
    let of = |result| spans.with_label_values(&[result]);
    Metrics { exported: of("exported"), failed: of("failed"), dropped: of("dropped") }
});
crate::catalog_metrics!(SPANS);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_is_validated_as_in_kube_apiserver() {
        let told = |endpoint: Option<&str>, rate| {
            let configuration =
                Configuration { endpoint: endpoint.map(str::to_owned), sampling_rate_per_million: rate };
            aggregate(configuration.validate().kept())
        };
        for endpoint in
            [None, Some("collector:4317"), Some("dns:///collector:4317"), Some("unix:///run/collector.sock")]
        {
            assert_eq!(told(endpoint, Some(MILLION)), "[]", "{endpoint:?}");
        }
        for (endpoint, rate, expected) in [
            (None, -1, "samplingRatePerMillion: Invalid value: -1: sampling rate must be positive"),
            (None, 2 * MILLION, "must be less than or equal to one million"),
            (Some("https://collector:4317"), 0, "unsupported scheme: https.  Options are none, dns, unix"),
            (Some("a b"), 0, "endpoint: Invalid value: \"a b\""),
        ] {
            let error = told(endpoint, Some(rate));
            assert!(error.contains(expected), "{error}");
        }
    }
}
