//! Routes an authorized request to an aggregated API server, a non-resource endpoint or a resource.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, USER_AGENT};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use kontiki_api::discovery::{Registry, Resource};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::features::Gate;
use kontiki_auth::{Peer, User};
use kontiki_base::metrics::Counted;
use kontiki_base::request::negotiate::Offer;
use kontiki_base::request::seed::Seed;
use kontiki_base::request::{Accept, Verb};
use kontiki_limits::long_running::Running;
use kontiki_limits::meter::{self, Step};
use kontiki_outgoing::external::Calls;
use kontiki_proxy::ClientRequest;
use kontiki_resources::connect::connects;
use kontiki_resources::consistency::outdated;
use kontiki_resources::respond::Body;
use kontiki_resources::{Request, respond};
use kontiki_storage::View;
use tokio::time::Instant;

use super::consistency::{Inputs, Proof};
use super::responses::{not_found, plain};
use super::telemetry::AUDIT_ID;
use super::timeouts::Timeouts;
use super::{Exchange, StepResult, Stop, already_read, is_long_running, take_body};
use crate::aggregator::services::ApiService;
use crate::metrics::METRICS;
use crate::operations::EndpointClass;
use crate::{fairness, log_level, paths, request_body, work};

/// The maximum time that a request waits for a replica that has just started.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The additional wait over slow links, as a multiple of the allowance that Raft adds to its timeouts there (`Replica::slack`).
/// Connecting, finding the end of the log and catching up take about 15 round trips.
const STARTUP_SLACKS: u32 = 5;

/// The resource that serves a request, and the representation of the response.
struct Route {
    registry: Arc<Registry>,
    resource: Arc<Resource>,
    accept: Accept,
}

impl Exchange {
    /// Makes one attempt to serve the request.
    pub(super) async fn dispatch(
        &mut self,
        user: Arc<User>,
        peer: &Peer,
        body: &mut Option<Incoming>,
        timeouts: &Timeouts,
    ) -> StepResult<Response<Body>> {
        // Discovery from outdated state would make clients believe that custom and aggregated types were deleted.
        if (self.info.is_resource || self.is_discovery()) && !self.server.health.is_caught_up() {
            self.wait_until_caught_up(timeouts.storage_deadline).await?;
        }

        if let Some(service) = self.server.aggregator.route(&self.info.path) {
            return Box::pin(self.serve_aggregated(&service, user, peer, body, timeouts)).await;
        }
        // The server calls itself for webhooks that are aggregated APIs. Whoever configures webhooks must not reach anything
        // else with its permissions.
        if peer.is_in_process() {
            return Ok(not_found());
        }

        self.apply_compression_gate();
        if self.info.is_resource {
            self.serve_resource(user, peer, body, timeouts).await
        } else {
            self.serve_non_resource(user, body, timeouts).await
        }
    }

    fn is_discovery(&self) -> bool {
        ["/api", "/openapi"].iter().any(|part| self.info.path.starts_with(part))
    }

    /// Waits until a replica that has just started has every write that was acknowledged before.
    async fn wait_until_caught_up(&self, deadline: Instant) -> Result<()> {
        let _waiting = Counted::new(METRICS.waiting_for_start.clone());
        let _metered = meter::waiting(Step::RaftRead);
        let wait = |time| tokio::time::timeout_at(deadline.min(Instant::now() + time), self.server.health.caught_up());
        if wait(STARTUP_TIMEOUT).await.is_ok() {
            return Ok(());
        }
        // The latency of the links is known only after the first wait.
        if wait(STARTUP_SLACKS * self.server.context.replica.slack()).await.is_ok() {
            return Ok(());
        }
        Err(ApiError::unavailable("the replica has not caught up yet").retry_after(1))
    }

    /// Disables response compression if its feature gate is off. The gate doesn't apply to watches, proxied requests or OpenAPI.
    fn apply_compression_gate(&mut self) {
        if self.server.context.gates().is_on(Gate::APIResponseCompression) {
            return;
        }
        let is_exempt =
            self.info.verb == Verb::Watch || connects(&self.info) || self.info.path.starts_with("/openapi/");
        if !is_exempt {
            self.head.headers.remove(ACCEPT_ENCODING);
        }
    }

    async fn serve_non_resource(
        &mut self,
        user: Arc<User>,
        body: &mut Option<Incoming>,
        timeouts: &Timeouts,
    ) -> StepResult<Response<Body>> {
        let needs_body = log_level::needs_body(&self.head.method, &self.info.path);
        let body = if needs_body { self.read_body(body).await? } else { Bytes::new() };

        let is_costly = self.class == EndpointClass::Costly || paths::is_costly(&self.info.path);
        let _turn = self.wait_for_turn(&user, |_| is_costly, timeouts.queue_wait).await?;
        let needs_seat = self.class != EndpointClass::Urgent || !self.connection.has_room();
        let _seat = if needs_seat { self.wait_for_seats(&user, 1, timeouts.queue_wait).await? } else { None };

        if let Some(response) = log_level::answer(&self.head.method, &self.info.path, &body, &user) {
            self.path_exists = true;
            return Ok(response);
        }

        if self.is_discovery() {
            self.confirm_discovery(timeouts).await?;
        }

        self.head.extensions.insert(user);
        self.head.extensions.insert(self.access()?.credential.clone());
        let response =
            Box::pin(paths::answer(&self.server, &self.operations, &self.head, &self.info, &self.query)).await?;
        self.path_exists = response.is_some();
        Ok(response.unwrap_or_else(not_found))
    }

    async fn serve_resource(
        &mut self,
        user: Arc<User>,
        peer: &Peer,
        body: &mut Option<Incoming>,
        timeouts: &Timeouts,
    ) -> StepResult<Response<Body>> {
        if let Some(reason) = self.server.divergence() {
            return Err(ApiError::unavailable(reason).into());
        }
        let Route { registry, resource, accept } = match self.route(&user).await {
            Ok(Some(route)) => route,
            missing => {
                Box::pin(self.confirm_missing_route(timeouts)).await?;
                return Ok(missing.map(|_| not_found())?);
            }
        };
        let inputs = self.take_inputs(body).await?;

        // Seats are taken after the whole body has arrived, so that slow clients don't occupy them, and released with
        // the response.
        let mut running = is_long_running(&self.info).then(|| self.begin_long_running(&user)).transpose()?;
        let width = fairness::width(&self.server.context.replica.store().view(), &resource, &self.info, &self.query);
        let is_costly = |view: &View| work::is_costly(view, &resource, &self.info, inputs.body.len(), width);
        let mut turn = self.wait_for_turn(&user, is_costly, timeouts.queue_wait).await?;
        let mut seat = self.wait_for_seats(&user, width, timeouts.queue_wait).await?;

        let proof = Proof::for_resource(&resource, &self.info, &self.query);
        if let Err(stop) = self.confirm(proof, Some(&resource), timeouts).await {
            self.inputs = Some(Box::new(inputs));
            return Err(stop);
        }
        let client = connects(&self.info).then(|| self.request_for_backend(peer, body, running.take()).map(Box::new));
        let client = client.transpose()?;

        let Inputs { body, seed, calls } = inputs;
        calls.set_freshness(self.freshness);
        let request = Request {
            context: self.server.context.clone(),
            info: self.info.clone(),
            resource,
            user,
            query: std::mem::take(&mut self.query),
            headers: std::mem::take(&mut self.head.headers),
            accept,
            body,
            client,
            deadline: timeouts.storage_deadline,
            registry,
            // These three are the released names of `seed` and `calls`.
            draw: seed.clone(),
            opinions: calls.clone(),
            #[allow(deprecated)]
            answers: kontiki_resources::outside::Answers::of(calls.clone()),
            seed,
            calls,
            warnings: std::mem::take(&mut self.warnings),
            trail: self.trail.clone().unwrap_or_default(),
            trace: self.span.trace(),
        };
        let release_seats = || {
            drop(seat.take());
            drop(turn.take());
        };
        let (request, result) = work::run_seated(request, width, &self.connection, release_seats).await;

        self.freshness = request.calls.freshness();
        let mut confirmed = Ok(());
        if let Err(error) = &result {
            confirmed = Box::pin(self.confirm(proof.for_error(error), Some(&request.resource), timeouts)).await;
        }
        let response =
            confirmed.map(|()| result.unwrap_or_else(|error| respond::encode(&request, Err(error), &self.connection)));

        self.query = request.query;
        self.head.headers = request.headers;
        if matches!(response, Err(Stop::Outdated)) {
            self.warnings = request.warnings;
            self.inputs = Some(Box::new(Inputs { body: request.body, seed: request.seed, calls: request.calls }));
            return response;
        }

        self.time_waited += request.calls.waited();
        let response = response?;
        let Some(running) = running else { return Ok(response) };
        let response = response.map(|body| body.keeping(running));
        Ok(respond::in_messages(response, &self.head.headers, self.head.extensions.remove(), &self.connection)?)
    }

    /// Finds the resource that the path names. Returns `None` if its group is unknown.
    async fn route(&mut self, user: &User) -> Result<Option<Route>> {
        let context = &self.server.context;
        // A request for a built-in resource need not wait until new CRDs are compiled.
        let is_builtin =
            context.types.builtin().find(&self.info.group, &self.info.version, &self.info.resource).is_some();
        let registry = if is_builtin { context.registry() } else { context.types.current() };
        let resource = kontiki_resources::resolve(&registry, &self.info, &self.head.method).transpose()?;
        let Some(resource) = resource else { return Ok(None) };

        if self.head.headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"kubeadm/")) {
            self.operations.notify_kubeadm(user, &self.info, &mut self.warnings).await?;
        }
        self.path_exists = true;
        self.is_custom = resource.custom().is_some();
        let accept = self.negotiate(&resource)?;
        Ok(Some(Route { registry, resource, accept }))
    }

    /// Returns the inputs of the previous attempt. The first attempt reads the request body.
    async fn take_inputs(&mut self, body: &mut Option<Incoming>) -> Result<Inputs> {
        if let Some(inputs) = self.inputs.take() {
            return Ok(*inputs);
        }
        let has_body = !connects(&self.info) && !matches!(self.info.verb, Verb::Get | Verb::List | Verb::Watch);
        let body = if has_body { self.read_body(body).await? } else { Bytes::new() };
        let calls = Calls::new(self.span.trace()).with_credential(self.access()?.credential.clone());
        Ok(Inputs { body, seed: Seed::default(), calls })
    }

    /// Chooses the representation of the response from the `Accept` header.
    fn negotiate(&self, resource: &Resource) -> Result<Accept> {
        // Backends negotiate the content type themselves. Logs are plain text, but kube-apiserver checks the header.
        if connects(&self.info) && self.info.subresource != "log" {
            return Ok(Accept::default());
        }
        let offer = match self.info.verb {
            _ if resource.custom().is_some() && self.info.subresource != "scale" => Offer::Custom,
            Verb::List | Verb::Watch => Offer::Collection,
            // Responses of resources that are not stored can't be shown as a table.
            Verb::Create if resource.stored.is_none() => Offer::Plain,
            _ => Offer::Object,
        };
        Accept::negotiate(self.accept_header(), offer)
    }

    /// Reads the whole request body. On failure, the unread rest stays in `body`.
    async fn read_body(&mut self, body: &mut Option<Incoming>) -> Result<Bytes> {
        let limit = self.server.context.settings.max_body;
        let unread = body.as_mut().ok_or_else(already_read)?;
        // A slow upload must not occupy a seat.
        self.authorization_seat = None;
        let _waiting = meter::waiting(Step::SlowSender);
        let whole = request_body::read(unread, limit, &self.connection).await?;
        self.tracker.meter.add_received(whole.len());
        *body = None;
        Ok(whole)
    }

    /// Prepares the request to be passed on to a kubelet, pod, service or aggregated API server.
    fn request_for_backend(
        &mut self,
        peer: &Peer,
        body: &mut Option<Incoming>,
        running: Option<Running>,
    ) -> Result<ClientRequest> {
        ClientRequest::check(&self.head)?;
        Ok(ClientRequest::new(&mut self.head, take_body(body)?, peer.address.ip(), running))
    }

    /// Passes the request on to an aggregated API server.
    async fn serve_aggregated(
        &mut self,
        service: &ApiService,
        user: Arc<User>,
        peer: &Peer,
        body: &mut Option<Incoming>,
        timeouts: &Timeouts,
    ) -> StepResult<Response<Body>> {
        // The first attempt has read the body for a CRD, which the APIService has replaced.
        if body.is_none() {
            return Err(outdated().into());
        }

        let seat = self.wait_for_seats(&user, 1, timeouts.queue_wait).await?;
        let running = is_long_running(&self.info).then(|| self.begin_long_running(&user)).transpose()?;
        // The server's own calls are webhooks of another request, which has its own proof.
        if !peer.is_in_process() {
            self.confirm(Proof::BarrierIfQuorum, None, timeouts).await?;
        }
        // No marker covers the APIService's availability, which the barrier may have changed.
        let current = self.server.aggregator.route(&self.info.path);
        let service = current.as_deref().unwrap_or(service);
        // The other server has its own limits, so the seat is free as soon as the request is passed on.
        drop(seat);

        self.head.headers.insert(AUDIT_ID, self.audit_id.clone());
        let client = self.request_for_backend(peer, body, running)?;
        let _waiting = meter::waiting(Step::Backend);
        let answered = self.server.aggregator.forward(service, &user, client, &self.info, &self.query).await;
        answered.or_else(|error| match error.code {
            429 => Err(error.into()),
            _ => {
                self.count_termination(503);
                Ok(plain(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", error.message)))
            }
        })
    }
}
