//! All that the request path knows about operations: membership, key rotation, status, `top`, diagnostics, history, upgrades and faults.
//!
//! `kontiki-operations` implements [`Operations`]. It serves the paths below [`PREFIX`], and observes all other requests.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use kontiki_api::error::Result;
use kontiki_auth::{Attributes, Peer, User};
use kontiki_base::request::{Query, RequestInfo};
use kontiki_limits::meter::Meter;
use kontiki_resources::respond::Body;

use crate::Server;

/// The prefix of Kontiki's own endpoints.
pub const PREFIX: &str = "/kontiki/";

/// The two halves that serve a listener's requests.
#[derive(Clone)]
pub struct Handlers {
    pub server: Arc<Server>,
    pub operations: Arc<dyn Operations>,
}

/// The calls from the request path to operations, in the order in which a request makes them.
pub trait Operations: Send + Sync {
    /// Starts the accounting of a request that has just arrived.
    fn track(&self, head: &Parts, info: &Arc<RequestInfo>, query: &Query, peer: &Peer) -> Tracker;

    /// How the handler chain must treat a path.
    fn classify(&self, path: &str) -> EndpointClass;

    /// Answers an unauthenticated request of the class [`EndpointClass::Joining`].
    fn answer_joining<'a>(
        self: Arc<Self>,
        head: &'a Parts,
        path: &'a str,
        body: Incoming,
    ) -> BoxFuture<'a, Result<Response<Body>>>;

    /// What the authorizer is asked about. Some endpoints take their namespace from the query.
    fn attributes<'a>(&self, user: &'a User, info: &'a RequestInfo, query: &'a Query) -> Attributes<'a>;

    /// Observes a request that has been authorized.
    fn authorized(&self, head: &Parts, info: &RequestInfo, user: &User, peer: &Peer);

    /// Rejects a request by kubeadm, or adds warnings to it, if a Kubernetes upgrade is blocked.
    fn notify_kubeadm<'a>(
        &'a self,
        user: &'a User,
        info: &'a RequestInfo,
        warnings: &'a mut Vec<String>,
    ) -> BoxFuture<'a, Result<()>>;

    /// Answers an authorized request below [`PREFIX`], or returns `None` if the path doesn't exist.
    fn answer<'a>(
        self: Arc<Self>,
        head: &'a Parts,
        path: &'a str,
        query: &'a Query,
    ) -> BoxFuture<'a, Result<Option<Response<Body>>>>;

    /// The paths to list at `/`.
    fn paths(&self) -> &'static [&'static str];

    /// Appends to `/metrics` what is computed for each scrape.
    fn write_metrics(&self, text: &mut String) -> fmt::Result;

    /// Work that must finish before the response is sent. Nearly all requests have none.
    fn before_response<'a>(self: Arc<Self>, info: &'a RequestInfo, peer: &Peer) -> Option<BoxFuture<'a, ()>>;
}

/// How the handler chain treats an endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndpointClass {
    Ordinary,
    /// Skips authentication. A joining machine has no credentials yet, so the endpoint checks its join token.
    Joining,
    /// Needs much memory, so it waits under memory pressure.
    Costly,
    /// Takes no seat, because operators need it most when the queues are full. It has a limit of its own.
    Urgent,
    /// May revoke the caller's own credential, so it checks for revocation itself.
    Revoking,
}

/// A request's handle to the accounting of `kontiki top`. The request counts as running until its last tracker is dropped.
#[derive(Clone)]
pub struct Tracker {
    pub entry: Arc<dyn LedgerEntry>,
    pub meter: Meter,
}

/// The accounting's record of a running request.
pub trait LedgerEntry: Send + Sync {
    fn set_user(&self, user: &Arc<User>);
    fn set_status(&self, status: StatusCode);
}
