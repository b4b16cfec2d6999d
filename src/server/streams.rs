//! Closes long-running requests (*streams*: watches and tunnels) whose client has lost access.
//!
//! A revocation closes both kinds immediately. Watches are also rechecked periodically, and closed if their credential has expired
//! or been withdrawn, or their permission is gone. A watch stays open if the check fails or times out.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http::HeaderMap;
use kontiki_auth::impersonate::impersonated;
use kontiki_auth::revocations::Credential;
use kontiki_auth::{Attributes, Decision, User};
use kontiki_base::request::{RequestInfo, Verb};
use kontiki_outgoing::external::{Calls, Revocable};
use kontiki_storage::{Store, View};
use kontiki_store::rules::REVOCATIONS;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::Server;
use crate::metrics::METRICS;
use kontiki_resources::Context;

/// With the 10 seconds for which a token is cached, access ends within a minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Checks are slow only if they call a webhook, or confirm a denial with the quorum.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_CHECKS: usize = 32;

/// The identity with which a request was authorized.
#[derive(Clone)]
pub struct Access {
    pub(crate) credential: Arc<Credential>,
    /// The impersonated user, and the headers that have asked for it.
    pub(crate) impersonation: Option<Box<(Arc<User>, HeaderMap)>>,
}

struct Stream {
    access: Access,
    info: Arc<RequestInfo>,
    end: CancellationToken,
}

/// The open streams, keyed by their memory address. The limits on long-running requests bound their number.
#[derive(Clone, Default)]
pub struct Streams(Arc<Mutex<HashMap<usize, Arc<Stream>>>>);

/// A stream's registration. The stream is checked until this is dropped.
pub struct Open {
    streams: Streams,
    key: usize,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.streams.0.lock().remove(&self.key);
    }
}

impl Streams {
    /// Registers a stream. `end` is canceled when the client loses access.
    pub fn open(&self, store: &Store, access: Access, info: Arc<RequestInfo>, end: CancellationToken) -> Open {
        let stream = Arc::new(Stream { access, info, end });
        self.0.lock().insert(Arc::as_ptr(&stream).addr(), stream.clone());
        // It may have been revoked since the request began.
        if stream.access.credential.is_revoked(&store.view()) {
            stream.end.cancel();
        }
        Open { streams: self.clone(), key: Arc::as_ptr(&stream).addr() }
    }

    fn all(&self) -> Vec<Arc<Stream>> {
        self.0.lock().values().cloned().collect()
    }

    pub fn end_revoked(&self, view: &View) {
        self.all()
            .iter()
            .filter(|stream| stream.access.credential.is_revoked(view))
            .for_each(|stream| stream.end.cancel());
    }
}

/// Closes revoked streams whenever the revocations change. Boxed, so that it is compiled in this crate (see `listen`).
#[inline(never)]
pub fn follow_revocations(server: Arc<Server>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let store = server.context.replica.store();
        let news = store.news(REVOCATIONS);
        let mut followed = None;
        loop {
            let next = news.next();
            let view = store.view();
            let revision = Some(view.changed(REVOCATIONS));
            if revision != followed {
                followed = revision;
                server.streams.end_revoked(&view);
            }
            drop(view);
            // A snapshot from the leader may come without events.
            let _ = timeout(CHECK_INTERVAL, next).await;
        }
    })
}

/// Rechecks the credential and permission of every watch at each [`CHECK_INTERVAL`].
#[inline(never)]
pub fn check_watches(server: Arc<Server>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            sleep(CHECK_INTERVAL).await;
            let began = Instant::now();
            // The watches of a connection share their credential, which is the costly part.
            let mut by_credential: HashMap<usize, Vec<Arc<Stream>>> = HashMap::new();
            for watch in server.streams.all().into_iter().filter(|stream| stream.info.verb == Verb::Watch) {
                by_credential.entry(Arc::as_ptr(&watch.access.credential).addr()).or_default().push(watch);
            }
            let check = |watches| check_credential_watches(&server, watches);
            stream::iter(by_credential.into_values()).for_each_concurrent(CONCURRENT_CHECKS, check).await;
            METRICS.checking_watches.inc_by(began.elapsed().as_secs_f64());
        }
    })
}

/// Checks watches that share one credential.
async fn check_credential_watches(server: &Server, watches: Vec<Arc<Stream>>) {
    let Context { authenticator, authorizer, replica, .. } = &*server.context;
    let is_withdrawn = timeout(CHECK_TIMEOUT, authenticator.is_withdrawn(&watches[0].access.credential, replica));
    let is_withdrawn = is_withdrawn.await == Ok(true);
    for watch in watches {
        tokio::task::consume_budget().await;
        // Nearly all are allowed by the local state, which needs no timer.
        let attributes = Attributes::of(&watch.access.credential.user, &watch.info);
        let is_allowed = watch.access.impersonation.is_none()
            && matches!(authorizer.recheck(&attributes, &Calls::default()), Decision::Allow(_));
        if is_withdrawn || !is_allowed && timeout(CHECK_TIMEOUT, is_forbidden(server, &watch)).await == Ok(true) {
            let user = &watch.access.credential.user.name;
            let path = &watch.info.path;
            tracing::debug!(user, path, "closed a watch whose client no longer has access");
            watch.end.cancel();
        }
    }
}

/// Whether the request, or its impersonation, is definitely denied now.
async fn is_forbidden(server: &Server, Stream { access, info, .. }: &Stream) -> bool {
    let Context { authorizer, replica, .. } = &*server.context;
    let calls = Calls::default();
    let mut attributes = Attributes::of(&access.credential.user, info);
    if let Some((user, headers)) = access.impersonation.as_deref() {
        let mut headers = headers.clone();
        let impersonation = impersonated(&attributes, &mut headers, authorizer, replica, &calls, &server.impersonation);
        if Box::pin(impersonation).await.is_err_and(|error| error.code == 403) {
            return true;
        }
        attributes = Attributes::of(user, info);
    }
    let decision = authorizer.recheck_current(&attributes, replica, &calls).await;
    matches!(decision, Ok(Decision::Deny(denial)) if denial.error.is_none())
}
