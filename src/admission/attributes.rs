//! The input of admission: what plugins know about a request, and the parts of the server that they use.

use std::sync::Arc;

use kontiki_api::discovery::{Registry, Resource};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::features::Gates;
use kontiki_api::field::Errors;
use kontiki_api::selector::LabelSelector;
use kontiki_audit::Trail;
use kontiki_auth::authorize::{self, ResourceOrPath};
use kontiki_auth::rbac::Rbac;
use kontiki_auth::{Authorizer, Decision, User};
use kontiki_base::request::RequestInfo;
use kontiki_base::request::seed::Seed;
use kontiki_outgoing::callouts::Callouts;
use kontiki_outgoing::conversion::Converter;
use kontiki_outgoing::external::Calls;
use kontiki_storage::{Record, Store, View};
use serde_json::Value;
use tokio::time::Instant;

use super::Plugins;

/// A request as plugins see it, like `admission.Attributes` in kube-apiserver.
pub struct Attributes<'a> {
    pub info: &'a RequestInfo,
    pub resource: &'a Arc<Resource>,
    pub user: &'a User,
    /// Whether the query has `dryRun`. A deletion may have it in its options instead.
    pub is_dry_run: bool,
    /// The served types at the start of the request.
    pub registry: &'a Registry,
    pub deadline: Instant,
    /// The source of the request's random values, which stay the same when admission is repeated.
    pub seed: &'a Seed,
    /// The external calls (webhooks) that the request has made so far, with their answers.
    pub calls: &'a Calls,
    /// Collects the annotations of the request's audit event.
    pub trail: &'a Trail,
    pub handler: &'a dyn Handler,
    pub services: Services<'a>,
}

/// The server components and settings that all requests share. In kube-apiserver, plugins get them from their
/// initializers.
pub struct Services<'a> {
    pub plugins: &'a Plugins,
    pub authorizer: &'a Authorizer,
    pub rbac: &'a Rbac,
    pub callouts: &'a Callouts,
    /// Only used to wait for an object to appear. Decisions read the view that the write is based on.
    pub store: &'a Store,
    pub gates: Gates,
    pub not_ready_toleration_seconds: i64,
    pub unreachable_toleration_seconds: i64,
}

/// Values that the request handler computes on demand, because few writes need them.
pub trait Handler: Sync {
    /// The options of the request as an object of this kind, such as `CreateOptions`.
    fn options(&self, kind: &str) -> Value;

    /// The error for an invalid object, which quotes values as the client sent them.
    fn invalid(&self, name: &str, errors: Errors) -> ApiError;

    /// The served types, including every CRD that this replica has applied.
    fn current_registry(&self) -> Arc<Registry>;

    /// The objects with these labels, ordered by key. An empty `namespace` means all.
    fn list(
        &self,
        view: &View,
        resource: &Arc<Resource>,
        namespace: &str,
        labels: LabelSelector,
    ) -> Result<Vec<Arc<Record>>>;
}

impl<'a> Attributes<'a> {
    pub fn namespace(&self) -> &'a str {
        &self.info.namespace
    }

    pub fn name(&self) -> &'a str {
        &self.info.name
    }

    pub fn converter(&self) -> Converter<'a> {
        Converter { callouts: self.services.callouts, calls: self.calls, requested: self.resource }
    }

    /// Runs the authorizers. The decision is provisional until authorization webhooks have answered, at which point
    /// admission is repeated.
    pub fn authorize(&self, attributes: &authorize::Attributes<'_>) -> Decision {
        if let ResourceOrPath::Resource { namespace, .. } = attributes.what
            && !namespace.is_empty()
            && namespace != self.namespace()
        {
            self.calls.set_crosses_namespaces();
        }
        self.services.authorizer.authorize(attributes, self.calls)
    }

    /// Decides whether the requesting user may perform `verb` on `target`.
    pub fn authorize_user(&self, verb: &str, target: ResourceOrPath<'_>) -> Decision {
        self.authorize(&authorize::Attributes::new(self.user, verb, target))
    }

    /// Whether the user may perform `verb` for this signer, or for all signers of its domain.
    pub fn may_use_signer(&self, verb: &str, signer: &str) -> bool {
        let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
        [signer, &domain].iter().any(|name| {
            let group = "certificates.k8s.io";
            let target = ResourceOrPath::Resource { group, resource: "signers", subresource: "", namespace: "", name };
            matches!(self.authorize_user(verb, target), Decision::Allow(_))
        })
    }
}
