//! Keeps a request's configuration as new as the objects that it reads.
//!
//! The server authorizes and routes a request with its local configuration, which may lag. The request is then
//! [`Freshness::Provisional`]. Its first read barrier either confirms the configuration or finds it outdated. In the second
//! case the handler fails, and the server runs the request again (`server::handle::consistency`).
//!
//! Later changes are concurrent with the request, so it may ignore them, with one exception: an object must not pass through
//! a schema that is older than the object, which would drop its new fields. A handler therefore takes its view first, and then
//! calls [`Request::renew_resource`].

use std::sync::Arc;

use kontiki_api::discovery::Resource;
use kontiki_api::error::{ApiError, Result};
use kontiki_audit::Trail;
pub use kontiki_outgoing::external::Freshness;
use kontiki_storage::{Revision, View};
use kontiki_store::rules::{self, Permissions};
use tokio::time::Instant;

use crate::{Context, Request, supported_verbs};

/// The error of an attempt whose configuration was outdated. A client sees it only if the server can't repeat the request.
pub fn outdated() -> ApiError {
    ApiError::unavailable("the configuration of this API has just changed, please try again").retry_after(1)
}

impl Context {
    /// Returns a view that contains every write acknowledged before this call. Gives up when the replica sends its clients away.
    #[doc(hidden)]
    pub async fn read_barrier(&self, deadline: Instant, trail: &Trail) -> Result<View> {
        let started = trail.is_recording().then(Instant::now);
        let view = tokio::select! {
            biased;
            view = kontiki_store::fresh_view(&self.replica, deadline) => view,
            () = self.dismissal.of_read() => {
                Err(ApiError::unavailable("no leader confirmed that this replica is up to date").retry_after(1))
            }
        };
        if let Some(started) = started {
            // Audit log tools expect the storage latency under kube-apiserver's name for it.
            trail.took("etcd", started.elapsed());
        }
        view
    }

    /// Whether `view` has newer configuration than a request that was authorized at `rules_revision` and routed to `resource`.
    #[doc(hidden)]
    pub fn is_outdated(&self, rules_revision: Revision, resource: Option<&Arc<Resource>>, view: &View) -> bool {
        rules::latest_revision(view) > rules_revision
            || resource.is_some_and(|resource| !self.types.is_current(resource))
    }
}

impl Request {
    /// Returns a view that contains every write acknowledged before this call or, if the server has already taken a read
    /// barrier for the request, before that barrier.
    pub async fn fresh_view(&self) -> Result<View> {
        match self.calls.freshness() {
            Freshness::Confirmed => Ok(self.context.replica.store().view()),
            _ => self.read_barrier().await,
        }
    }

    /// Takes a new read barrier. Fails if the request has to start over.
    pub(crate) async fn read_barrier(&self) -> Result<View> {
        let view = self.context.read_barrier(self.deadline, &self.trail).await?;
        if let Freshness::Provisional { rules_revision } = self.calls.freshness() {
            if self.context.is_outdated(rules_revision, Some(&self.resource), &view) {
                self.calls.set_freshness(Freshness::Outdated);
                return Err(outdated());
            }
            self.calls.set_freshness(Freshness::Confirmed);
        }
        Ok(view)
    }

    /// Ensures that the request's configuration is not older than the view on which a write is planned. The write's conditions
    /// only cover changes after that view. Fails if the request has to start over.
    pub(crate) async fn align_with(&mut self, view: &View) -> Result<()> {
        let Freshness::Provisional { rules_revision } = self.calls.freshness() else {
            return self.renew_resource().map(drop);
        };
        // Admission may yet check a permission in any namespace.
        self.context.rbac.catch_up_to(rules::latest_revision(view));

        let last_change = rules::admission_revision(view).max(self.permissions().revision(view));
        if last_change > rules_revision || !self.context.types.is_current(&self.resource) {
            // A request starts over only once, so the replica must first catch up completely.
            Box::pin(self.read_barrier()).await?;
        }
        Ok(())
    }

    /// The Roles and RoleBindings that the request has relied on so far.
    pub(crate) fn permissions(&self) -> Permissions {
        // The permission to impersonate a service account is checked in that account's namespace.
        if self.user.impersonated_by.is_some() || self.calls.crosses_namespaces() {
            Permissions::in_all_namespaces()
        } else {
            Permissions::in_namespace(self.namespace())
        }
    }

    /// Looks up `resource` again if its CRD or the Kubernetes version has changed. Returns whether it was replaced. Afterwards,
    /// the resource is at least as new as every view that was taken before the call.
    ///
    /// # Errors
    /// The resource is no longer served.
    pub fn renew_resource(&mut self) -> Result<bool> {
        if self.context.types.is_current(&self.resource) {
            return Ok(false);
        }
        let registry = self.context.types.current();
        let Resource { group, version, plural, .. } = &*self.resource;
        let current =
            registry.find(group, version, plural).filter(|current| supported_verbs(current, &self.info).is_some());
        self.resource = current.cloned().ok_or_else(ApiError::unknown_path)?;
        self.registry = registry;
        Ok(true)
    }
}

/// A decoded request body, which is valid only for the schema that pruned and defaulted it.
pub(crate) struct DecodedBody<T> {
    body: Option<T>,
    resource: Arc<Resource>,
}

impl<T> DecodedBody<T> {
    pub(crate) fn new(body: T, request: &Request) -> DecodedBody<T> {
        DecodedBody { body: Some(body), resource: request.resource.clone() }
    }

    /// Returns `None` if the body has been taken, or if the request's resource has been renewed.
    pub(crate) fn take(&mut self, request: &Request) -> Option<T> {
        self.body.take().filter(|_| Arc::ptr_eq(&self.resource, &request.resource))
    }
}
