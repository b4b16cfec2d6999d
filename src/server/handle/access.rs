//! The authentication, impersonation and authorization steps of the handler chain.

use std::sync::Arc;
use std::time::Duration;

use kontiki_api::error::{ApiError, Result};
use kontiki_audit::Trail;
use kontiki_auth::authorize::Denial;
use kontiki_auth::impersonate::{has_impersonation_headers, impersonated};
use kontiki_auth::revocations::Credential;
use kontiki_auth::{Attributes, Decision, Peer, User};
use kontiki_base::traces::Span;
use kontiki_limits::meter::{self, Step};
use kontiki_outgoing::external::Calls;
use kontiki_outgoing::external::Revocable;
use kontiki_resources::Context;
use tokio::time::Instant;

use super::timeouts::Timeouts;
use super::{Exchange, StepResult};
use crate::metrics::METRICS;
use crate::operations::EndpointClass;
use crate::streams::Access;

impl Exchange {
    /// Verifies the credentials of the request, and removes them from its headers.
    pub(super) async fn authenticate(&mut self, peer: &Peer) -> Result<Arc<Credential>> {
        let began = Instant::now();
        let Context { authenticator, replica, .. } = &*self.server.context;
        let path = self.head.uri.path();
        let headers = &mut self.head.headers;
        let _waiting = meter::waiting(Step::Authentication);
        let annotations = &mut self.token_annotations;
        let credential = authenticator.credential(peer, path, headers, replica, &mut self.warnings, annotations).await;
        let result = match &credential {
            Ok(_) => "success",
            Err(_) if peer.has_credentials(headers) => "error",
            Err(_) => "failure",
        };
        METRICS.authentication.count(result, began.elapsed());
        if let Ok(credential) = &credential {
            METRICS.user(&credential.user.name);
            self.tracker.entry.set_user(&credential.user);
        }
        credential
    }

    /// Returns the user as whom the request runs: the authenticated user, or the one in permitted `Impersonate-*` headers.
    pub(super) async fn impersonate(
        &mut self,
        credential: &Arc<Credential>,
        trail: &Trail,
        timeouts: &Timeouts,
    ) -> Result<Arc<User>> {
        self.server.impersonation.adopt(self.server.context.gates());
        if has_impersonation_headers(&self.head.headers) {
            return Box::pin(self.check_impersonation(credential, trail, timeouts)).await;
        }
        self.access = Some(Access { credential: credential.clone(), impersonation: None });
        Ok(credential.user.clone())
    }

    /// Does the work of [`Exchange::impersonate`] for a request with `Impersonate-*` headers.
    async fn check_impersonation(
        &mut self,
        credential: &Arc<Credential>,
        trail: &Trail,
        timeouts: &Timeouts,
    ) -> Result<Arc<User>> {
        let Context { authorizer, replica, .. } = &*self.server.context;
        let cache = &self.server.impersonation;

        // The request may be authorized again. That needs the headers, which `impersonated` removes.
        let original_headers = self.head.headers.contains_key("impersonate-user").then(|| self.head.headers.clone());

        let attributes = Attributes::of(&credential.user, &self.info);
        let calls = Calls::default();
        let began = Instant::now();
        let check = impersonated(&attributes, &mut self.head.headers, authorizer, replica, &calls, cache);
        let checked = tokio::time::timeout_at(timeouts.request_deadline, check).await.map_err(|_| timed_out())?;

        let mut user = credential.user.clone();
        let mut impersonation = None;
        if let Some((impersonated_user, constraint)) = checked? {
            user = Arc::new(impersonated_user);
            self.tracker.entry.set_user(&user);
            trail.impersonates(&user, &constraint);
            trail.took("impersonation", began.elapsed());
            impersonation = original_headers.map(|headers| Box::new((user.clone(), headers)));
        }
        self.access = Some(Access { credential: credential.clone(), impersonation });
        Ok(user)
    }

    /// Authorizes the request. Most requests are allowed by local state alone, and wait for nothing.
    pub(super) async fn authorize(&mut self, user: &Arc<User>, trail: &Trail, timeouts: &Timeouts) -> StepResult<()> {
        self.annotations_before_decision = trail.annotations();
        let calls = Calls::new(self.span.trace());
        let mut began = Instant::now();
        let provisional = self.server.context.authorizer.authorize(&self.attributes(user), &calls);

        // All priority levels share the authorization webhook, so a level's seats also limit its webhook calls.
        let needs_webhook = calls.are_missing();
        if needs_webhook {
            self.authorization_seat = Box::pin(self.wait_for_seats(user, 1, timeouts.queue_wait)).await?;
            began = Instant::now();
        }

        let _span = Span::begin_at(self.span.trace(), "authorization", began);
        let attributes = self.attributes(user);
        let decision = if matches!(provisional, Decision::Allow(_)) && !needs_webhook {
            Ok(provisional)
        } else {
            // A webhook's reply or newer state may overturn the provisional decision.
            let Context { authorizer, replica, .. } = &*self.server.context;
            let _waiting = meter::waiting(Step::Authorization);
            let current = Box::pin(authorizer.authorize_current(&attributes, replica, &calls));
            tokio::time::timeout_at(timeouts.request_deadline, current).await.map_err(|_| timed_out())?
        };
        record_decision(&decision, began.elapsed(), trail);
        Ok(decision?.or_forbidden(&attributes)?)
    }

    /// Repeats the impersonation check and the authorization of a request that starts over.
    pub(super) async fn authorize_again(
        &mut self,
        user: &Arc<User>,
        trail: &Trail,
        timeouts: &Timeouts,
    ) -> StepResult<()> {
        trail.forget_since(self.annotations_before_decision);

        let Access { credential, impersonation } = self.access()?;
        if let Some((_, headers)) = impersonation.as_deref() {
            let Context { authorizer, replica, .. } = &*self.server.context;
            let attributes = Attributes::of(&credential.user, &self.info);
            let mut headers = headers.clone();
            let calls = Calls::default();
            impersonated(&attributes, &mut headers, authorizer, replica, &calls, &self.server.impersonation).await?;
        }
        self.authorize(user, trail, timeouts).await
    }

    /// What the authorizer is asked about.
    fn attributes<'a>(&'a self, user: &'a User) -> Attributes<'a> {
        self.operations.attributes(user, &self.info, &self.query)
    }

    /// Withholds the response if the credential is revoked. A lagging replica may have learned that only while it served the request.
    pub(super) fn check_not_revoked(&self, credential: &Credential) -> Result<()> {
        if credential.is_revoked(&self.server.context.replica.store().view()) && self.class != EndpointClass::Revoking {
            return Err(ApiError::unauthorized());
        }
        Ok(())
    }

    /// The result of authentication and impersonation, for the steps after them.
    pub(super) fn access(&self) -> Result<&Access> {
        self.access.as_ref().ok_or_else(ApiError::unauthorized)
    }
}

/// Records a final authorization decision in the metrics and the audit trail.
fn record_decision(decision: &Result<Decision>, took: Duration, trail: &Trail) {
    METRICS.authorization.count(decision.as_ref().map_or("error", Decision::result), took);
    match decision {
        Err(_) | Ok(Decision::Deny(Denial { error: Some(_), .. })) => trail.authorization_failed(),
        Ok(decision) => trail.authorized(matches!(decision, Decision::Allow(_)), || decision.reason()),
    }
    trail.took("authorization", took);
}

fn timed_out() -> ApiError {
    ApiError::timeout(kontiki_store::TIMED_OUT)
}
