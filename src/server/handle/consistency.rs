//! One request, one state: a response is based on configuration that includes every change acknowledged before the request
//! arrived. See `docs/design/consistency.md`.
//!
//! The first *attempt* is authorized and routed with this replica's own configuration, which may lag. Its result counts only
//! once a read barrier or a committed transaction has confirmed that configuration. If the barrier brings in a change, the
//! attempt ends with [`Stop::Outdated`], and the request starts over.
//!
//! Invariants:
//!
//! 1. A request starts over at most once, because its second attempt begins confirmed.
//! 2. A request that may have written something, or has reached a backend, never starts over.
//! 3. A request that has a handler takes its barrier after it has got its seats, so a rejection for overload takes none.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use hyper::body::Incoming;
use kontiki_api::discovery::Resource;
use kontiki_api::error::{ApiError, Result};
use kontiki_auth::{Peer, User};
use kontiki_base::request::seed::Seed;
use kontiki_base::request::{Query, RequestInfo, Verb};
use kontiki_outgoing::external::Calls;
use kontiki_resources::connect::connects;
use kontiki_resources::consistency::Freshness;
use kontiki_resources::respond::Body;
use kontiki_storage::{Revision, View};
use kontiki_store::rules;
use tokio::time::timeout;

use super::timeouts::Timeouts;
use super::{Exchange, StepResult, Stop};

/// How often a request that can do without a quorum checks whether its barrier is still worth waiting for.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// What confirms the configuration of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    /// A read barrier before the handler runs.
    Barrier,
    /// The same, but a replica without a quorum uses its own state. Clients need discovery and reviews to make stale reads, and
    /// to reach kubelets and aggregated APIs during an outage.
    BarrierIfQuorum,
    /// The conditions of the write's transaction, which cost no round trip. A write that commits nothing takes a barrier.
    Transaction,
    /// Nothing, because the client has asked for a `resourceVersion` or a further page.
    NotNeeded,
}

impl Proof {
    pub(super) fn for_resource(resource: &Resource, info: &RequestInfo, query: &Query) -> Proof {
        let has = |parameter: &str| !query.text(parameter).is_empty();
        let is_binding = resource.group.is_empty() && &*resource.plural == "bindings";
        match info.verb {
            _ if connects(info) => Proof::Barrier,
            _ if resource.stored.is_none() && !is_binding => Proof::BarrierIfQuorum,
            Verb::Get | Verb::List | Verb::Watch if has("resourceVersion") => Proof::NotNeeded,
            Verb::List if has("continue") => Proof::NotNeeded,
            Verb::Create if info.subresource == "token" => Proof::Barrier,
            Verb::Create | Verb::Update | Verb::Patch | Verb::Delete => Proof::Transaction,
            _ => Proof::Barrier,
        }
    }

    /// The proof for a handler's error.
    pub(super) fn for_error(self, error: &ApiError) -> Proof {
        match (self, error.code) {
            // A stale read may miss an object, but must not reject a field selector that the CRD allows by now.
            (Proof::NotNeeded, 400) => Proof::BarrierIfQuorum,
            // These codes say nothing about the request, and a barrier would only add load or wait again.
            (Proof::NotNeeded, _) | (_, 429 | 503 | 504) => Proof::NotNeeded,
            _ => Proof::Barrier,
        }
    }
}

/// What a second attempt takes over from the first. With the same seed and calls, it asks no webhook the same question twice.
pub(super) struct Inputs {
    pub body: Bytes,
    pub seed: Seed,
    pub calls: Calls,
}

impl Exchange {
    /// Notes the configuration with which the first attempt is about to be authorized and routed.
    pub(super) fn begin_first_attempt(&mut self) {
        let rules_revision = self.rules_revision();
        self.server.context.rbac.catch_up_to(rules_revision);
        self.server.aggregator.catch_up_to(rules_revision);
        self.freshness = Freshness::Provisional { rules_revision };
    }

    /// Serves an authorized request, and starts it over if its configuration was outdated.
    pub(super) async fn dispatch_consistently(
        &mut self,
        user: Arc<User>,
        peer: &Peer,
        body: &mut Option<Incoming>,
        timeouts: &Timeouts,
    ) -> StepResult<Response<Body>> {
        let first_attempt = self.freshness;
        let trail = self.trail.clone().unwrap_or_default();
        let annotations = trail.annotations();
        let warnings = self.warnings.len();
        loop {
            match self.dispatch(user.clone(), peer, body, timeouts).await {
                Err(Stop::Outdated) => self.freshness = Freshness::Confirmed,
                result => return result,
            }

            self.warnings.truncate(warnings);
            trail.forget_since(annotations);
            trail.forget_request_object();
            self.path_exists = false;
            self.catch_up_indexes();
            let are_rules_unchanged = first_attempt == Freshness::Provisional { rules_revision: self.rules_revision() };
            if !are_rules_unchanged {
                Box::pin(self.authorize_again(&user, &trail, timeouts)).await?;
            }
        }
    }

    /// Takes the read barrier that `proof` calls for, unless the request has had one. `resource` is what it was routed to.
    pub(super) async fn confirm(
        &mut self,
        proof: Proof,
        resource: Option<&Arc<Resource>>,
        timeouts: &Timeouts,
    ) -> StepResult<()> {
        let rules_revision = match self.freshness {
            Freshness::Provisional { rules_revision } => rules_revision,
            Freshness::Outdated => return Err(Stop::Outdated),
            Freshness::Confirmed | Freshness::Untracked => return Ok(()),
        };

        let view = match proof {
            Proof::Transaction | Proof::NotNeeded => return Ok(()),
            Proof::Barrier => self.read_barrier(timeouts).await?,
            Proof::BarrierIfQuorum => {
                let Some(view) = Box::pin(self.barrier_if_quorum(timeouts)).await? else {
                    self.freshness = Freshness::Untracked;
                    return Ok(());
                };
                // Discovery and reviews show the content of these indexes, including what was only added.
                self.catch_up_indexes();
                view
            }
        };

        if self.server.context.is_outdated(rules_revision, resource, &view) {
            return Err(Stop::Outdated);
        }
        self.freshness = Freshness::Confirmed;
        Ok(())
    }

    /// Starts a request over if its first attempt has found no handler. Another replica may have added the API a moment ago.
    pub(super) async fn confirm_missing_route(&self, timeouts: &Timeouts) -> StepResult<()> {
        if !matches!(self.freshness, Freshness::Provisional { .. }) {
            return Ok(());
        }
        // Without a quorum, only the built-in versions are known well enough to deny that an API exists.
        let is_builtin = self.server.context.types.builtin().version(&self.info.group, &self.info.version).is_some();
        if !is_builtin {
            self.read_barrier(timeouts).await?;
        } else if self.barrier_if_quorum(timeouts).await?.is_none() {
            return Ok(());
        }
        Err(Stop::Outdated)
    }

    /// Confirms the configuration of a request for a discovery or OpenAPI document.
    pub(super) async fn confirm_discovery(&mut self, timeouts: &Timeouts) -> StepResult<()> {
        let is_first_attempt = matches!(self.freshness, Freshness::Provisional { .. });
        self.confirm(Proof::BarrierIfQuorum, None, timeouts).await?;
        let has_new_server = self.server.aggregator.route(&self.info.path).is_some();
        if is_first_attempt && has_new_server {
            return Err(Stop::Outdated);
        }
        // Compiles the CRDs that the barrier has brought in.
        self.server.context.types.current();
        Ok(())
    }

    async fn read_barrier(&self, timeouts: &Timeouts) -> Result<View> {
        let trail = self.trail.clone().unwrap_or_default();
        self.server.context.read_barrier(timeouts.storage_deadline, &trail).await
    }

    /// Waits for a read barrier. Returns `None` as soon as the replica knows that it has no quorum.
    async fn barrier_if_quorum(&self, timeouts: &Timeouts) -> Result<Option<View>> {
        let mut barrier = pin!(self.read_barrier(timeouts));
        while self.server.context.replica.has_quorum() {
            match timeout(QUORUM_CHECK_INTERVAL, &mut barrier).await {
                Ok(Err(_)) if !self.server.context.replica.has_quorum() => break,
                Ok(result) => return result.map(Some),
                Err(_) => {}
            }
        }
        Ok(None)
    }

    fn rules_revision(&self) -> Revision {
        rules::latest_revision(&self.server.context.replica.store().view())
    }

    /// Brings the indexes of RBAC and APIServices, which follow the store with a short delay, up to its state.
    fn catch_up_indexes(&self) {
        let revision = self.server.context.replica.store().applied_revision();
        self.server.context.rbac.catch_up_to(revision);
        self.server.aggregator.catch_up_to(revision);
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use kontiki_api::discovery::Registry;

    use super::*;

    #[test]
    fn only_stale_reads_need_no_proof() {
        let registry = Registry::builtin();
        for (method, uri, expected) in [
            (Method::GET, "pods/p", Proof::Barrier),
            (Method::GET, "pods/p?continue=ignored", Proof::Barrier),
            (Method::GET, "pods?watch=1", Proof::Barrier),
            (Method::GET, "pods/p/log?resourceVersion=0", Proof::Barrier),
            (Method::POST, "pods/p/exec", Proof::Barrier),
            (Method::POST, "serviceaccounts/s/token", Proof::Barrier),
            (Method::DELETE, "pods?resourceVersion=0", Proof::Barrier),
            (Method::POST, "bindings", Proof::Transaction),
            (Method::PUT, "pods/p?resourceVersion=0", Proof::Transaction),
            (Method::GET, "pods?continue=token", Proof::NotNeeded),
            (Method::GET, "pods?watch=1&resourceVersion=7", Proof::NotNeeded),
        ] {
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let query = Query::read(Some(query));
            let info = RequestInfo::read(&method, &format!("/api/v1/namespaces/a/{path}"), &query);
            let resource = registry.find("", "v1", &info.resource).unwrap();
            assert_eq!(Proof::for_resource(resource, &info, &query), expected, "{method} {uri}");
        }
    }
}
