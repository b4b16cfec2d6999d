//! Callouts are calls to servers that users configure: webhooks and extension API servers.
//!
//! There is one HTTP client, with its own connection pool, per CA bundle and client certificate. Services are resolved
//! from the store, so this machine needs no kube-proxy. Their certificates are verified against the name
//! `NAME.NAMESPACE.svc`. Error messages are worded like client-go's, which runbooks and web pages quote.

mod error;
#[doc(hidden)]
pub mod hosts;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body::Body;
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::Incoming;
use kontiki_api::cache::{Cache, HeapSize, budgets};
use kontiki_api::codec::{ExpectedKind, decode_untyped};
use kontiki_api::discovery::{join as group_version, split};
use kontiki_api::field::go_quote;
use kontiki_api::object::Fields;
use kontiki_base::backoff::Backoff;
use kontiki_base::metrics::{Counted, gauge};
use kontiki_base::traces::{self, Span, Trace};
use kontiki_limits::{Owner, compute};
use kontiki_pki::Pair;
use kontiki_pki::kubeconfig::{Kubeconfig, Users};
use kontiki_pki::proxy::Origin;
use kontiki_pki::tls::{Trust, UNREADABLE_BUNDLE, client_config};
use kontiki_pki::{pem, text};
use kontiki_storage::Store;
use parking_lot::Mutex;
use prometheus::IntGauge;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::client::download::Downloader;
use super::client::{Outgoing, Route, SendError, is_loopback};
use super::egress::{Egress, Network};
use super::pools::Pools;
use super::review_queue::ReviewQueue;
use super::session::Session;
use super::urls::{self, RequestTarget};
#[allow(deprecated)]
pub use crate::released::CallError;
#[doc(hidden)]
pub use error::CalloutError;

/// Maximum number of concurrent reviews by one webhook, including those that wait for a retry. Each may have a connection.
/// Further reviews wait for their turn.
pub const MAX_REVIEWS: usize = 1000;
/// The number of attempts to call a webhook for authentication or authorization.
pub const ATTEMPTS: u32 = 5;
const BACKOFF: Backoff = Backoff::of_webhooks(Duration::from_millis(500));
/// The estimated memory of a client without its certificates and connections. Most of it is for TLS sessions.
const CLIENT_BYTES: usize = 20 << 10;
/// The estimated memory of the operating system's CA certificates.
const SYSTEM_TRUST_BYTES: usize = 256 << 10;
/// Maximum size of the response to an empty review.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The limit grows by this multiple of the review size. A patch can contain a whole object, and a conversion can make
/// every object larger.
const MAX_RESPONSE_GROWTH: usize = 4;
/// Responses above this size count against [`MAX_LONG_RESPONSES`].
const LONG_RESPONSE_BYTES: usize = 64 << 10;
/// Maximum number of long responses of one webhook that are in memory at a time. Others wait.
const MAX_LONG_RESPONSES: usize = 8;
/// Maximum number of bytes of an invalid response that an error message quotes.
const MAX_QUOTED_BYTES: usize = 2048;
/// Maximum number of retries that the server requests by `Retry-After`.
const MAX_RETRIES: usize = 10;
const MAX_REDIRECTS: usize = 10;

static WAITING_RESPONSES: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Number of large webhook responses queued for decoding behind others from the same webhook.";
    gauge("kontiki_webhook_responses_waiting", help)
});
kontiki_base::catalog_metrics!(WAITING_RESPONSES);

/// Creates a replica's webhooks and HTTP clients, which share connections and concurrency limits.
pub struct Callouts {
    egress: Egress,
    /// For resolving services.
    store: Store,
    /// The permits of webhooks that are in use, by URL.
    permits: Mutex<HashMap<String, Permits>>,
    /// The lock lets concurrent first calls share one client.
    clients: Mutex<Cache<ClientSettings, Client>>,
    runtime: Handle,
}

/// The settings of a client. Calls with the same settings share its connections.
#[derive(PartialEq, Eq, Hash)]
struct ClientSettings {
    network: Network,
    trust: Trust,
    certificate: Option<String>,
}

impl HeapSize for ClientSettings {
    fn heap_bytes(&self) -> usize {
        // Certificates count twice, because the client has a parsed copy.
        let trust_bytes = match &self.trust {
            Trust::Bundle(pem) => 2 * pem.heap_bytes(),
            Trust::System => SYSTEM_TRUST_BYTES,
            Trust::Anybody => 0,
        };
        trust_bytes + 2 * self.certificate.heap_bytes()
    }
}

#[doc(hidden)]
impl HeapSize for Client {
    fn heap_bytes(&self) -> usize {
        CLIENT_BYTES
    }
}

/// The limits of one webhook. Clones share them.
#[derive(Clone)]
struct Permits {
    /// For [`MAX_REVIEWS`].
    reviews: Arc<ReviewQueue>,
    /// For [`MAX_LONG_RESPONSES`].
    responses: Arc<Semaphore>,
}

impl Permits {
    fn new() -> Permits {
        Permits {
            reviews: Arc::new(ReviewQueue::new(MAX_REVIEWS)),
            responses: Arc::new(Semaphore::new(MAX_LONG_RESPONSES)),
        }
    }
}

/// A pool of connections. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pools: Arc<Pools>,
    /// The service endpoint that gets all requests, if the caller has chosen one.
    endpoint: Option<Arc<str>>,
}

impl Callouts {
    /// Creates callouts that connect through `egress`. Must be called within the runtime that does the server's I/O.
    pub fn through(egress: &Egress, store: Store) -> Callouts {
        Callouts {
            egress: egress.clone(),
            store,
            permits: Mutex::default(),
            clients: Mutex::new(Cache::within(budgets::WEBHOOK_CLIENTS)),
            runtime: Handle::current(),
        }
    }

    /// Returns the client for these settings. Fails if the certificates can't be parsed.
    #[doc(hidden)]
    pub fn shared_client(
        &self,
        network: Network,
        trust: Trust,
        identity: Option<&Pair>,
    ) -> Result<Client, CalloutError> {
        let settings = ClientSettings { network, trust, certificate: identity.map(|pair| pair.certificate.clone()) };
        let clients = self.clients.lock();
        if let Some(client) = clients.get(&settings) {
            return Ok(client);
        }
        let client = Client::new(self.route(network), &settings.trust, identity)
            .map_err(|cause| CalloutError::new(500, cause))?;
        clients.put(settings, client.clone());
        Ok(client)
    }

    fn route(&self, network: Network) -> Route {
        Route { services: Some(self.store.clone()), ..Route::to(&self.egress, network) }
    }

    /// Returns the server that a webhook's `clientConfig` refers to, with the credentials that `users` has for it.
    #[doc(hidden)]
    pub fn configured_webhook(&self, config: &Value, users: &Users) -> Result<Webhook, CalloutError> {
        let WebhookAddress { network, url } = WebhookAddress::from_client_config(config)?;
        let url = urls::for_client_config(&url);
        let certificate_authority = match config.text_at(&["caBundle"]) {
            "" => None,
            bundle => Some(text::decode(&pem::base64(bundle).map_err(|_| CalloutError::new(500, UNREADABLE_BUNDLE))?)),
        };

        let uri = url.parse::<Uri>().ok().filter(|_| network != Network::InProcess);
        let access = match uri.and_then(|uri| users.of(&Origin::of(&uri).authority())) {
            Some(user) => {
                let kubeconfig =
                    user.clone().map(|user| Kubeconfig { server: url.clone(), certificate_authority, ..user });
                let session = kubeconfig.and_then(|kubeconfig| Session::new(kubeconfig, self.route(network)));
                Access::Session(Arc::new(session.map_err(|cause| CalloutError::new(500, cause))?))
            }
            None => Access::Anonymous(self.shared_client(
                network,
                certificate_authority.map_or(Trust::System, Trust::Bundle),
                None,
            )?),
        };

        let url = hosts::track(url.into());
        Ok(Webhook {
            access,
            permits: self.permits(&url),
            url,
            headers: HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static("kube-apiserver-admission"))]),
            runtime: self.runtime.clone(),
            backoff: BACKOFF,
        })
    }

    /// Returns the limits that all webhooks with this URL share, and forgets those that no webhook uses any more.
    fn permits(&self, url: &str) -> Permits {
        let mut by_url = self.permits.lock();
        by_url.retain(|_, permits| Arc::strong_count(&permits.reviews) > 1);
        by_url.entry(url.to_owned()).or_insert_with(Permits::new).clone()
    }
}

/// Where a webhook's `clientConfig` points.
struct WebhookAddress {
    network: Network,
    url: String,
}

impl WebhookAddress {
    /// Selects the network by the same rule as kube-apiserver.
    fn from_client_config(config: &Value) -> Result<WebhookAddress, CalloutError> {
        let Some(service) = config.at(&["service"]) else {
            return match config.text_at(&["url"]) {
                "" => Err(CalloutError::new(500, "webhook configuration must have either service or URL")),
                url => Ok(WebhookAddress { network: Network::ControlPlane, url: url.to_owned() }),
            };
        };

        let name = service.text_at(&["name"]);
        let namespace = service.text_at(&["namespace"]);
        let port = service.int_at(&["port"]).unwrap_or(443);
        let path = service.text_at(&["path"]).trim_start_matches('/');
        // A webhook that is an aggregated API is called through our own service.
        let is_own_service = name == "kubernetes" && namespace == "default" && port == 443;
        let network = if is_own_service { Network::InProcess } else { Network::Cluster };
        Ok(WebhookAddress { network, url: format!("https://{name}.{namespace}.svc:{port}/{path}") })
    }
}

impl Client {
    /// Fails if the certificates can't be parsed.
    pub(super) fn new(route: Route, trust: &Trust, identity: Option<&Pair>) -> Result<Client, String> {
        let tls = client_config(trust, identity)?;
        Ok(Client { pools: Arc::new(Pools::new(route, tls)), endpoint: None })
    }

    /// Returns a client that sends to this `host:port` of a service, for callers that name the endpoint in their request.
    #[doc(hidden)]
    pub fn pinned_to(self, endpoint: &str) -> Client {
        Client { endpoint: Some(endpoint.into()), ..self }
    }

    /// Sends a request to the server in its URI. For a service, that is one of the endpoints that are ready now.
    pub async fn send(&self, request: Request<Outgoing>) -> Result<Response<Incoming>, SendError> {
        // Boxed, because these futures hold several copies of the request, and would enlarge the future of every API request.
        match &self.endpoint {
            Some(endpoint) => Box::pin(self.pools.send_to(endpoint, request)).await,
            None => Box::pin(self.pools.send(request)).await,
        }
    }

    /// Returns a client for the same server whose responses can be paused without blocking an egress proxy.
    #[doc(hidden)]
    pub fn downloader(&self) -> Downloader {
        self.pools.downloader(self.endpoint.as_deref())
    }

    /// Fetches a document of at most `max_bytes`. The status code is not checked.
    #[doc(hidden)]
    pub async fn fetch(
        &self,
        url: &str,
        headers: HeaderMap,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, CalloutError> {
        let (head, body) = self.request(Method::GET, url, headers, Bytes::new()).await?.into_parts();
        let body = Limited::new(body, max_bytes).collect().await;
        let body = body.map_err(|cause| CalloutError::sending(&Method::GET, url, cause))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    /// Sends a request with a JSON body. Follows redirects, like Go's client.
    async fn request(
        &self,
        mut method: Method,
        url: &str,
        mut headers: HeaderMap,
        mut body: Bytes,
    ) -> Result<Response<Incoming>, CalloutError> {
        let mut url = url.to_owned();
        let mut redirects = 0;
        loop {
            let failed = |cause: &dyn std::fmt::Display| CalloutError::sending(&method, &url, cause);
            let RequestTarget { uri, authorization } = RequestTarget::parse(&url).map_err(|cause| failed(&cause))?;
            let authority = uri.authority().map(|authority| authority.as_str()).unwrap_or_default();
            let host = HeaderValue::from_str(authority).map_err(|cause| failed(&cause))?;

            let mut request = Request::new(Either::Right(Full::new(body.clone())));
            request.headers_mut().clone_from(&headers);
            if let Some(authorization) = authorization {
                request.headers_mut().entry(AUTHORIZATION).or_insert(authorization);
            }
            // Unlike Go, hyper would omit `:443`. Loopback servers may speak HTTP/2, where Go sends no such header.
            if !is_loopback(Origin::of(&uri).host) {
                request.headers_mut().insert(HOST, host);
            }
            request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json, */*"));
            if method == Method::POST {
                request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            }
            *request.method_mut() = method.clone();
            *request.uri_mut() = uri.clone();

            let response = self.send(request).await.map_err(|cause| failed(&cause))?;
            let Some(location) = redirect_target(&response, &uri) else { return Ok(response) };

            redirects += 1;
            if redirects > MAX_REDIRECTS {
                return Err(failed(&"stopped after 10 redirects"));
            }
            if !matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
                method = Method::GET;
                body = Bytes::new();
            }
            // Like in Go, another host doesn't receive the credentials.
            if location.parse::<Uri>().ok().as_ref().and_then(Uri::authority) != uri.authority() {
                headers.remove(AUTHORIZATION);
            }
            url = location;
        }
    }
}

/// A webhook server. Cheap to clone.
#[derive(Clone)]
pub struct Webhook {
    access: Access,
    url: Arc<str>,
    permits: Permits,
    /// Sent with each request, beside the credentials.
    headers: HeaderMap,
    runtime: Handle,
    /// The delays between the attempts of a review.
    backoff: Backoff,
}

/// How calls to a webhook authenticate.
#[derive(Clone)]
enum Access {
    Anonymous(Client),
    /// With the credentials of a kubeconfig.
    Session(Arc<Session>),
}

impl Webhook {
    /// The server of a kubeconfig. Must be called within the runtime that does the server's I/O.
    #[doc(hidden)]
    pub fn from_kubeconfig(egress: &Egress, kubeconfig: &Kubeconfig) -> Result<Webhook, CalloutError> {
        kubeconfig.log_warnings();
        let proxy = kubeconfig.options.proxy.clone();
        let server_name = kubeconfig.options.server_name.clone();
        let route = Route { proxy, server_name, ..Route::to(egress, Network::ControlPlane) };
        let session = Session::new(kubeconfig.clone(), route).map_err(|cause| CalloutError::new(500, cause))?;
        Ok(Webhook {
            access: Access::Session(Arc::new(session)),
            url: hosts::track(urls::for_kubeconfig(&kubeconfig.server).into()),
            permits: Permits::new(),
            headers: HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static("kube-apiserver"))]),
            runtime: Handle::current(),
            backoff: BACKOFF,
        })
    }

    #[doc(hidden)]
    pub fn with_retry_delay(self, retry_delay: Duration) -> Webhook {
        Webhook { backoff: Backoff::of_webhooks(retry_delay), ..self }
    }

    /// Posts a review as JSON and returns the server's review, which must be of the kind `kind`. Its content isn't
    /// validated. After transient errors, it is posted again, up to `attempts` times. `timeout` applies to each attempt.
    #[doc(hidden)]
    pub async fn send_review(
        &self,
        kind: ExpectedKind<'static>,
        review: Bytes,
        timeout: Duration,
        attempts: u32,
        trace: Option<Trace>,
    ) -> Result<Value, CalloutError> {
        let deadline = Instant::now() + timeout;
        let permit = self.permits.reviews.enter(Owner::current(), review.len(), deadline).await;
        let _permit = permit.map_err(|cause| CalloutError::sending(&Method::POST, &self.url, cause))?;
        // The time in the queue counts, so that the failure policy applies when the webhook's configuration says.
        let timeout = deadline.saturating_duration_since(Instant::now());

        for retry in 0..attempts.saturating_sub(1) {
            match self.attempt(kind, review.clone(), timeout, trace).await {
                Err(error) if error.is_transient() => {}
                response => return response,
            }
            sleep(self.backoff.pause(retry)).await;
        }
        self.attempt(kind, review, timeout, trace).await
    }

    /// Posts a review once, and decodes the response.
    async fn attempt(
        &self,
        kind: ExpectedKind<'static>,
        review: Bytes,
        timeout: Duration,
        trace: Option<Trace>,
    ) -> Result<Value, CalloutError> {
        let mut span = Span::begin(trace, kind.kind).calls();
        span.set("url.full", &urls::without_credentials(&self.url));
        let response = self.call(review, timeout, span.trace()).await.inspect_err(|error| span.fail(&error.message))?;
        drop(span);
        if response.body.len() >= compute::LARGE {
            compute::run(move || response.read(kind)).await
        } else {
            response.read(kind)
        }
    }

    /// Posts a document as JSON. The content of the response is ignored.
    #[doc(hidden)]
    pub async fn send_document(&self, document: Bytes, timeout: Duration) -> Result<(), CalloutError> {
        let response = self.call(document, timeout, None).await?;
        if response.is_success() { Ok(()) } else { Err(response.failure()) }
    }

    /// Posts a body on the I/O runtime, enforces the timeout, and counts the call in the metrics.
    async fn call(
        &self,
        body: Bytes,
        timeout: Duration,
        trace: Option<Trace>,
    ) -> Result<WebhookResponse, CalloutError> {
        let url = format!("{}?timeout={}", self.url, go_seconds(timeout));
        let mut webhook = self.clone();
        let deadline = Instant::now() + timeout;
        traces::pass_on(trace, &mut webhook.headers);
        let call = async move {
            let response = timeout_at(deadline, webhook.exchange(&url, body)).await;
            let response = response.unwrap_or_else(|_| Err(CalloutError::timeout(&url)));
            hosts::count_call(&webhook.url, response.as_ref().ok());
            response
        };

        // Requests with large bodies run on threads without I/O (`compute`). Dropping the set cancels the call.
        let mut calls = JoinSet::new();
        calls.spawn_on(call, &self.runtime);
        let response = calls.join_next().await.and_then(Result::ok);
        response.unwrap_or_else(|| Err(CalloutError::unavailable("error calling webhook")))
    }

    /// Sends the review. Retries on `Retry-After`, like client-go.
    async fn exchange(&self, url: &str, review: Bytes) -> Result<WebhookResponse, CalloutError> {
        let (client, mut headers) = match &self.access {
            Access::Anonymous(client) => (client.clone(), HeaderMap::new()),
            Access::Session(session) => {
                session.current().await.map_err(|cause| CalloutError::sending(&Method::POST, url, cause))?
            }
        };
        headers.extend(self.headers.clone());

        let mut retries = 0;
        loop {
            let response = client.request(Method::POST, url, headers.clone(), review.clone()).await?;
            let status = response.status();
            if let (StatusCode::UNAUTHORIZED, Access::Session(session)) = (status, &self.access) {
                session.refused();
            }
            let retry_after =
                response.headers().get(RETRY_AFTER).and_then(|seconds| seconds.to_str().ok()?.parse().ok());
            let is_retryable = status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error();
            match retry_after {
                Some(seconds) if is_retryable && retries < MAX_RETRIES => {
                    retries += 1;
                    sleep(Duration::from_secs(seconds)).await;
                }
                _ => {
                    let max_bytes = MAX_RESPONSE_BYTES + MAX_RESPONSE_GROWTH * review.len();
                    return WebhookResponse::receive(response, max_bytes, &self.permits.responses).await;
                }
            }
        }
    }
}

/// Returns the absolute URL that a response redirects to, or `None` if there is no redirect that may be followed.
fn redirect_target<B>(response: &Response<B>, from: &Uri) -> Option<String> {
    if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    let to = urls::resolve_location(from, location)?;
    // Without TLS, anybody on the network path could respond, for example with forged token signing keys.
    let leaves_tls = from.scheme_str() == Some("https") && to.scheme != "https";
    (!leaves_tls).then(|| to.to_string())
}

/// Formats a duration in whole seconds like Go, rounded up.
fn go_seconds(duration: Duration) -> String {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        _ => format!("{}h{}m{}s", seconds / 3600, seconds / 60 % 60, seconds % 60),
    }
}

/// A webhook's complete HTTP response.
struct WebhookResponse {
    status: u16,
    /// Empty if the response has no `Content-Type`.
    content_type: String,
    body: Bytes,
    /// Held until a long response has been decoded.
    _permit: Option<OwnedSemaphorePermit>,
}

/// Kinds that are the same in all API versions.
const UNVERSIONED: &[&str] = &["APIGroup", "APIGroupList", "APIResourceList", "APIVersions", "Status"];
/// The versions of `AdmissionReview` and `ConversionReview`.
const REVIEW_VERSIONS: &[&str] = &["v1", "v1beta1"];
/// The name of the scheme in upstream's error messages.
const SCHEME: &str = "k8s.io/apiserver/pkg/util/webhook/client.go:71";

impl WebhookResponse {
    /// Reads a response of at most `max_bytes`. A long one needs one of `permits`.
    async fn receive<B>(
        response: Response<B>,
        max_bytes: usize,
        permits: &Arc<Semaphore>,
    ) -> Result<WebhookResponse, CalloutError>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin,
    {
        let status = response.status().as_u16();
        let content_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let content_type = content_type.unwrap_or_default().to_owned();
        let mut body = BytesMut::new();
        let mut permit = None;
        let mut frames = Limited::new(response.into_body(), max_bytes);
        while let Some(frame) = frames.frame().await {
            let frame = frame.map_err(|error| {
                let cause = "unexpected error when reading response body. Please retry. Original error";
                CalloutError::unavailable(format!("{cause}: {error}"))
            })?;
            let Ok(data) = frame.into_data() else { continue };
            if permit.is_none() && body.len() + data.len() > LONG_RESPONSE_BYTES {
                let _waiting = Counted::new(WAITING_RESPONSES.clone());
                permit = permits.clone().acquire_owned().await.ok();
            }
            body.extend_from_slice(&data);
        }
        Ok(WebhookResponse { status, content_type, body: body.freeze(), _permit: permit })
    }

    fn is_success(&self) -> bool {
        (200..=206).contains(&self.status)
    }

    /// Decodes the review in the response. A missing `kind` or `apiVersion` defaults to the expected one, as in client-go.
    fn read(self, expected: ExpectedKind<'_>) -> Result<Value, CalloutError> {
        if !self.is_success() {
            return Err(self.failure());
        }
        if self.body.is_empty() {
            let kind = if self.content_type.is_empty() { "application/json" } else { &self.content_type };
            let status = self.status;
            let cause = format!("0-length response with status code: {status} and content type: {kind}");
            return Err(CalloutError::unavailable(cause));
        }

        let value = decode_untyped(&self.body).map_err(|cause| {
            CalloutError::unavailable(format!("couldn't get version/kind; json parse error: {}", cause.0))
        })?;
        let kind = Some(value.text_at(&["kind"])).filter(|kind| !kind.is_empty()).unwrap_or(expected.kind);
        let (group, version) = match value.text_at(&["apiVersion"]) {
            "" => (expected.group, expected.version),
            api_version => split(api_version),
        };
        if (group, version, kind) == (expected.group, expected.version, expected.kind) {
            return Ok(value);
        }

        let is_other_review_version =
            group == expected.group && kind == expected.kind && REVIEW_VERSIONS.contains(&version);
        let message = if is_other_review_version || UNVERSIONED.contains(&kind) {
            let version = if is_other_review_version { version } else { "v1" };
            format!("converting ({version}.{kind}) to ({}.{}): unknown conversion", expected.version, expected.kind)
        } else {
            let version = go_quote(&group_version(group, version));
            format!("no kind {} is registered for version {version} in scheme {}", go_quote(kind), go_quote(SCHEME))
        };
        Err(CalloutError::unavailable(message))
    }

    /// Converts a response with an error status: returns the error in its `Status` object, or the default error for the
    /// status code.
    fn failure(&self) -> CalloutError {
        let status = decode_untyped(&self.body).ok().filter(|value| {
            let is_unset_or = |field: &str, expected: &str| ["", expected].contains(&value.text_at(&[field]));
            value.is_object() && is_unset_or("kind", "Status") && is_unset_or("apiVersion", "v1")
        });
        if let Some(status) = status.filter(|status| status.text_at(&["status"]) != "Success") {
            let code = status.int_at(&["code"]).and_then(|code| u16::try_from(code).ok()).unwrap_or_default();
            return CalloutError::new(code, status.text_at(&["message"]));
        }

        let is_text = self.content_type.is_empty() || self.content_type.starts_with("text/");
        let excerpt = String::from_utf8_lossy(&self.body[..self.body.len().min(MAX_QUOTED_BYTES)]);
        let text = if is_text { excerpt.trim() } else { "unknown" };
        let message = match self.status {
            400 => "the server rejected our request for an unknown reason".to_owned(),
            401 => "the server has asked for the client to provide credentials".to_owned(),
            404 => "the server could not find the requested resource".to_owned(),
            405 => "the server does not allow this method on the requested resource".to_owned(),
            406 if text.is_empty() || text == "unknown" => {
                "the server was unable to respond with a content type that the client supports".to_owned()
            }
            403 | 406 | 415 => text.to_owned(),
            409 => "the server reported a conflict".to_owned(),
            422 => "the server rejected our request due to an error in our request".to_owned(),
            429 => "the server has received too many requests and has asked us to try again later".to_owned(),
            503 => "the server is currently unable to handle the request".to_owned(),
            504 => "the server was unable to return a response in the time allotted, but may still be processing the request"
                .to_owned(),
            500.. => format!("an error on the server ({}) has prevented the request from succeeding", go_quote(text)),
            code => format!("the server responded with the status code {code} but did not return more information"),
        };
        CalloutError::new(self.status, message)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const REVIEW: ExpectedKind<'static> =
        ExpectedKind { group: "admission.k8s.io", version: "v1", kind: "AdmissionReview" };

    fn read(status: u16, content_type: &str, body: &'static str) -> String {
        let response = WebhookResponse { status, content_type: content_type.into(), body: body.into(), _permit: None };
        response.read(REVIEW).map_or_else(|error| error.message, |value| value.to_string())
    }

    #[test]
    fn responses_are_decoded_like_in_client_go() {
        let unregistered = |kind: &str, version: &str| {
            format!("no kind \"{kind}\" is registered for version \"{version}\" in scheme \"{SCHEME}\"")
        };
        for (status, content_type, body, expected) in [
            (200, "text/plain", r#"{"response":{}}"#, r#"{"response":{}}"#.to_owned()),
            (200, "", "", "0-length response with status code: 200 and content type: application/json".into()),
            (200, "", r#"{"kind":"Pod","apiVersion":"v1"}"#, unregistered("Pod", "v1")),
            (200, "", r#"{"kind":"Pod"}"#, unregistered("Pod", "admission.k8s.io/v1")),
            (
                200,
                "",
                r#"{"kind":"AdmissionReview","apiVersion":"admission.k8s.io/v1beta1"}"#,
                "converting (v1beta1.AdmissionReview) to (v1.AdmissionReview): unknown conversion".into(),
            ),
            (
                200,
                "",
                r#"{"kind":"Status","apiVersion":"v1"}"#,
                "converting (v1.Status) to (v1.AdmissionReview): unknown conversion".into(),
            ),
            (500, "application/json", r#"{"kind":"Status","apiVersion":"v1","message":"broken"}"#, "broken".into()),
            (500, "", "no\n", "an error on the server (\"no\") has prevented the request from succeeding".into()),
            (
                500,
                "application/json",
                "no\n",
                "an error on the server (\"unknown\") has prevented the request from succeeding".into(),
            ),
            (403, "text/plain", "go away", "go away".into()),
            (418, "", "", "the server responded with the status code 418 but did not return more information".into()),
        ] {
            assert_eq!(read(status, content_type, body), expected, "{status} {body}");
        }
    }

    #[tokio::test]
    async fn long_responses_wait_for_others_of_the_webhook() {
        let permits = Arc::new(Semaphore::new(1));
        let receive = |bytes: usize, max_bytes: usize| {
            let response = Response::new(Full::new(Bytes::from(vec![b' '; bytes])));
            WebhookResponse::receive(response, max_bytes, &permits)
        };
        let long = LONG_RESPONSE_BYTES + 1;
        let first = receive(long, long).await.ok();
        let mut second = std::pin::pin!(receive(long, long));
        assert!(first.is_some() && second.as_mut().now_or_never().is_none());
        assert!(WAITING_RESPONSES.get() > 0);
        assert!(receive(LONG_RESPONSE_BYTES, long).await.is_ok());
        drop(first);
        assert!(second.await.is_ok() && receive(long, long - 1).await.is_err());
    }

    #[test]
    fn errors_omit_the_credentials_in_a_url() {
        let error = CalloutError::sending(&Method::POST, "https://user:secret@host/validate", "EOF");
        assert_eq!(error.message, r#"Post "https://host/validate": EOF"#);
    }

    #[test]
    fn redirects_never_leave_tls() {
        for (from, to, expected) in [
            ("https://a/b/c", "http://a/d", None),
            ("https://a/b/c", "https://e/d", Some("https://e/d")),
            ("https://a/b/c", "d", Some("https://a/b/d")),
            ("http://a/b/c", "http://a/d", Some("http://a/d")),
        ] {
            let response = Response::builder().status(302).header(LOCATION, to).body(()).unwrap();
            assert_eq!(redirect_target(&response, &Uri::from_static(from)).as_deref(), expected, "{from} to {to}");
        }
    }

    #[test]
    fn timeouts_are_formatted_like_in_go() {
        for (millis, text) in [(1000, "1s"), (9001, "10s"), (60_000, "1m0s"), (3_661_000, "1h1m1s")] {
            assert_eq!(go_seconds(Duration::from_millis(millis)), text);
        }
    }
}
