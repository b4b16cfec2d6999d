//! A blocking S3 client. [`Client`] signs and sends single requests, and [`Session`] retries those that fail transiently.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use kontiki_base::backoff::Backoff;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use percent_encoding::utf8_percent_encode;
use reqwest::{Method, Response};
use tokio::runtime::{Builder, Runtime};

use super::endpoint::{ESCAPED_IN_PATH, ESCAPED_IN_QUERY};
use super::failure::Failure;
use super::settings::{Headers, Settings};
use super::signing::sign;

/// How long to wait for a response or its next bytes. The kernel ends a connection earlier if its packets aren't acknowledged.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest supported upload rate, 32 kbit/s. A request's timeout grows by the time that its body takes at this rate.
const MIN_BYTES_PER_SECOND: usize = 4000;
/// The limit for XML responses. A listing page has up to 1,000 names of up to 1,024 bytes.
const MAX_TEXT_BYTES: usize = 16 << 20;
/// A transfer that has begun waits this long for its link to return.
const MAX_OUTAGE: Duration = Duration::from_secs(600);
/// How often a request is retried if it doesn't wait out outages. The pauses add up to less than a second.
const QUICK_RETRIES: u32 = 3;
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(2));
/// How often the user is told that retries continue.
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);

/// A runtime of its own, so that any thread that may block can send requests.
static RUNTIME: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).thread_name("backup-s3").enable_all().build());

/// Blocks on `step`, with a timeout that allows for uploading `bytes`.
pub(super) fn block_with_timeout<T>(
    bytes: usize,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let limit = IDLE_TIMEOUT + Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
    let runtime = RUNTIME.as_ref().map_err(|error| Failure::of_error("failed to start the S3 client thread", error))?;
    let result = runtime.block_on(async { tokio::time::timeout(limit, step).await });
    result.unwrap_or_else(|_| Err(Failure::transient(format!("no answer within {} s", limit.as_secs()))))
}

/// Sends an HTTP request, and waits for the response's headers.
pub(super) async fn execute(http: &reqwest::Client, request: http::Request<Bytes>) -> Result<Response, Failure> {
    let length = request.body().len();
    let mut request = reqwest::Request::try_from(request).map_err(|error| Failure::of_error("the URL", &error))?;
    if matches!(*request.method(), Method::PUT | Method::POST) {
        // S3 requires the length of an empty body too.
        request.headers_mut().insert("content-length", length.into());
    }
    let server = request.url().authority().rsplit('@').next().unwrap_or_default();
    let context = format!("no answer from {server}");
    http.execute(request).await.map_err(|error| Failure::of_error(&context, &error))
}

/// Reads the next bytes of a response body. `None` at its end.
pub(super) fn chunk(response: &mut Response) -> Result<Option<Bytes>, Failure> {
    block_with_timeout(0, async {
        response.chunk().await.map_err(|error| Failure::of_error("the response is truncated", &error))
    })
}

/// Reads a whole response body.
pub(super) fn text(response: &mut Response) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    while let Some(chunk) = chunk(response)? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > MAX_TEXT_BYTES {
            return Err(Failure::unexpected().with_note("it is too large"));
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub(super) fn header<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

/// An MD5 digest in base64, as S3 headers expect it.
pub(super) fn md5(bytes: &[u8]) -> String {
    STANDARD.encode(Md5::digest(bytes))
}

#[derive(Clone)]
pub(super) struct Request<'r> {
    pub method: Method,
    /// Empty for the bucket itself.
    pub key: &'r str,
    pub query: &'r [(&'r str, &'r str)],
    pub headers: Headers,
    pub body: Bytes,
}

impl<'r> Request<'r> {
    pub fn new(method: Method, key: &'r str, query: &'r [(&'r str, &'r str)]) -> Request<'r> {
        Request { method, key, query, headers: Vec::new(), body: Bytes::new() }
    }

    /// Builds the HTTP request, without a signature.
    fn to_http(&self, settings: &Settings) -> Result<http::Request<Bytes>, Failure> {
        let mut url = settings.url.clone();
        if !self.key.is_empty() {
            url += &format!("/{}", utf8_percent_encode(self.key, ESCAPED_IN_PATH));
        }
        let mut pairs = self.query.to_vec();
        pairs.sort_unstable();
        for (index, (name, value)) in pairs.into_iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            url += &format!("{separator}{name}={}", utf8_percent_encode(value, ESCAPED_IN_QUERY));
        }
        // Normalize the URL as the HTTP client will, so that the signature covers what is sent.
        let url = reqwest::Url::parse(&url).map_err(|error| Failure::permanent(format!("invalid URL: {error}")))?;

        let mut builder = http::Request::builder().method(self.method.clone()).uri(url.as_str());
        for (name, value) in &self.headers {
            builder = builder.header(*name, value);
        }
        if settings.is_paid_by_requester {
            builder = builder.header("x-amz-request-payer", "requester");
        }
        builder.body(self.body.clone()).map_err(|error| Failure::permanent(format!("invalid request: {error}")))
    }
}

/// The connections to a bucket, and what has been learned about its server.
#[derive(Default)]
pub(super) struct Client {
    pub bucket: String,
    /// The URL of a server that is compatible with S3. `None`: AWS, or that of the environment.
    pub endpoint: Option<String>,
    settings: OnceLock<Settings>,
    /// The seconds by which the server's clock is ahead. It refuses signatures that are off by 15 minutes.
    clock_skew: AtomicI64,
    /// Whether any request has succeeded.
    has_answered: AtomicBool,
    /// The index in `transfer::DIALECTS` of the optional upload headers that the server last accepted.
    pub dialect: AtomicUsize,
    /// Whether a version listing had the generations of Google Cloud Storage in place of version IDs.
    pub uses_generations: AtomicBool,
    /// When an object was last found to be unreadable although the bucket worked.
    pub last_fault: Mutex<Option<Instant>>,
}

impl Client {
    pub fn new(bucket: &str, endpoint: Option<&str>) -> Client {
        Client { bucket: bucket.into(), endpoint: endpoint.map(str::to_owned), ..Client::default() }
    }

    /// The settings, which are read from the environment on first use.
    pub fn settings(&self) -> Result<&Settings, Failure> {
        if let Some(settings) = self.settings.get() {
            return Ok(settings);
        }
        let settings = Settings::read(&self.bucket, self.endpoint.as_deref())?;
        Ok(self.settings.get_or_init(|| settings))
    }

    /// The query that addresses a listed version. It is empty for a key's only version, if that has no ID.
    pub fn version_query<'v>(&self, id: &'v str) -> Vec<(&'static str, &'v str)> {
        let parameter = if self.uses_generations.load(Relaxed) { "generation" } else { "versionId" };
        if id.is_empty() { Vec::new() } else { vec![(parameter, id)] }
    }

    /// Sends a request once. Returns as soon as the headers of a successful response have arrived.
    pub fn send(&self, request: &Request<'_>) -> Result<Response, Failure> {
        let settings = self.settings()?;
        let credential = settings.credentials.as_ref().map(|source| source.current(self.server_time())).transpose()?;
        let response = block_with_timeout(request.body.len(), async {
            let mut request = request.to_http(settings)?;
            if let Some(credential) = &credential {
                let signed = sign(request, settings, credential, self.server_time()).await;
                request = signed.map_err(|error| Failure::permanent(format!("can't sign the request: {error}")))?;
            }
            execute(&settings.http, request).await
        })?;
        if response.status().is_success() {
            self.has_answered.store(true, Relaxed);
            return Ok(response);
        }

        let date = header(&response, "date").and_then(|date| jiff::fmt::rfc2822::parse(date).ok());
        let mut failure = read_failure(response, &settings.region);
        if let Some(date) = date.filter(|_| failure.code == "RequestTimeTooSkewed") {
            self.clock_skew.store(date.timestamp().as_second() - Timestamp::now().as_second(), Relaxed);
        }
        if let Some(source) = settings.credentials.as_ref().filter(|_| failure.rejects_credentials()) {
            source.invalidate();
        }

        if let Some(credential) = &credential {
            failure.redact(credential.session_token.as_deref().unwrap_or_default());
            failure.redact(&credential.secret_access_key);
        }
        for (_, key) in settings.customer_key.iter().filter(|(name, _)| name.ends_with("-key")) {
            failure.redact(key);
        }
        Err(failure)
    }

    /// The time on the server's clock as far as it is known, in Unix seconds.
    fn server_time(&self) -> i64 {
        Timestamp::now().as_second() + self.clock_skew.load(Relaxed)
    }
}

/// Reads an error response, and adds what its headers say about the bucket's real address.
fn read_failure(mut response: Response, configured_region: &str) -> Failure {
    let status = response.status();
    let mut failure = match text(&mut response) {
        Ok(body) => Failure::from_response(status.as_u16(), &body),
        // The status alone doesn't tell whether a retry may succeed.
        Err(cause) => return Failure::transient(format!("{status}: {}", cause.message)),
    };

    let region = header(&response, "x-amz-bucket-region").filter(|region| *region != configured_region);
    if let Some(region) = region.filter(|_| failure.is_redirect() || status == 400) {
        failure = failure.with_note(format!("the bucket needs AWS_REGION={region}"));
    }
    let target = header(&response, "location").and_then(|target| response.url().join(target).ok());
    if let Some(target) = target.filter(|_| failure.is_redirect()) {
        // The query may contain a signature.
        let target = format!("{}{}", target.origin().ascii_serialization(), target.path());
        failure = failure.with_note(format!("the redirect to {target} is not followed, so check the S3 endpoint"));
    }
    failure
}

/// A client with the retry and logging policy of either a replica or a CLI command.
#[derive(Clone)]
pub(super) struct Session {
    pub client: Arc<Client>,
    pub is_command: bool,
}

impl Session {
    /// Whether requests are retried for up to [`MAX_OUTAGE`]. A replica tries again later anyway. A command would have to start over,
    /// so it waits, but only once the server has responded: a wrong address fails at once.
    pub fn waits_out_outages(&self) -> bool {
        self.is_command && self.client.has_answered.load(Relaxed)
    }

    /// Runs `step` until it succeeds or [`Retry::pause`] gives up. `key` names the object in notices.
    pub fn with_retries<T>(
        &self,
        key: &str,
        waits_out_outages: bool,
        mut step: impl FnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut retry = Retry::default();
        loop {
            match step() {
                Ok(result) => return Ok(result),
                Err(failure) => retry.pause(self, key, waits_out_outages, failure)?,
            }
        }
    }

    /// Sends a request that isn't part of an upload or download, with retries.
    pub fn send_with_retries(&self, request: &Request<'_>) -> Result<Response, Failure> {
        self.with_retries(request.key, self.waits_out_outages(), || self.client.send(request))
    }

    /// Writes a notice about an object to a command's stderr or a replica's log.
    pub fn notify(&self, key: &str, notice: &str) {
        if self.is_command {
            eprintln!("s3://{}/{key}: {notice}", self.client.bucket)
        } else {
            tracing::info!("s3://{}/{key}: {notice}", self.client.bucket)
        }
    }

    /// Converts a failure of the location to an I/O error. All permanent failures become `PermissionDenied`.
    pub fn error(&self, key: &str, failure: &Failure) -> io::Error {
        let kind = if failure.is_transient() { ErrorKind::Other } else { ErrorKind::PermissionDenied };
        self.error_of_kind(kind, key, failure)
    }

    pub fn error_of_kind(&self, kind: ErrorKind, key: &str, cause: impl fmt::Display) -> io::Error {
        io::Error::new(kind, format!("s3://{}/{key}: {cause}", self.client.bucket))
    }
}

/// The retry state of one operation.
pub(super) struct Retry {
    pub count: u32,
    began: Instant,
    first_failure: Option<Instant>,
    last_notice: Option<Instant>,
}

impl Default for Retry {
    fn default() -> Retry {
        Retry { count: 0, began: Instant::now(), first_failure: None, last_notice: None }
    }
}

impl Retry {
    /// Sleeps until the next attempt is due, or returns `failure` if there should be none.
    pub fn pause(
        &mut self,
        session: &Session,
        key: &str,
        waits_out_outages: bool,
        failure: Failure,
    ) -> Result<(), Failure> {
        let outage = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        let is_quick = self.count < QUICK_RETRIES && self.began.elapsed() < IDLE_TIMEOUT;
        let may_retry = failure.is_transient() && (is_quick || (waits_out_outages && outage < MAX_OUTAGE));
        if !may_retry {
            return Err(failure);
        }
        if !is_quick && self.last_notice.is_none_or(|last| last.elapsed() >= NOTICE_INTERVAL) {
            session.notify(key, &format!("{failure}; trying again"));
            self.last_notice = Some(Instant::now());
        }
        std::thread::sleep(BACKOFF.pause(self.count));
        self.count += 1;
        Ok(())
    }
}
