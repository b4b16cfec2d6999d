//! Authorization: a chain of authorizers decides whether a user may do something. The first one to allow or deny wins.
//!
//! The chain is evaluated synchronously, on this replica's state. Two things can make a denial provisional:
//!
//! - A webhook hasn't been asked yet. [`Calls`] records the missing call, and the caller makes it and evaluates the chain again.
//! - This replica lags behind the write that grants the permission. So a denial is *confirmed*: the chain is evaluated again after
//!   a read barrier.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use kontiki_api::error::ApiError;
use kontiki_api::field::{aggregate, go_quote};
use kontiki_base::config::ConfigError;
use kontiki_base::metrics::{Counted, series};
use kontiki_base::request::RequestInfo;
use kontiki_base::request::info::Selectors;
use kontiki_limits::Owner;
use kontiki_limits::queued::QueuedCapacity;
use kontiki_limits::usage::Capacity;
use kontiki_outgoing::egress::Egress;
use kontiki_outgoing::external::Calls;
use kontiki_raft::Replica;
use prometheus::IntCounter;
use tokio::time::{Instant, timeout_at};

use super::authorization_config::{self, Member};
use super::nodes::{NodeAuthorizer, node_of};
use super::rbac::{self, Rbac, Rule};
use super::webhook::{Authority, ConditionMetrics, Evaluation, Opinion};
use super::{ANONYMOUS, MASTERS, User, administration};
use crate::config::{Authorization, AuthorizationMode};
use crate::metrics::METRICS;

// The name in earlier releases.
#[doc(hidden)]
pub use self::ResourceOrPath as Target;

/// Timeout for confirming a denial with a read barrier.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits how many denials are confirmed concurrently, so that forbidden requests can't use up the read barriers.
const CONFIRMATIONS: Capacity = Capacity { total: 4096, guaranteed: 32, small_account: 32 };

/// The reason for a denial when only a webhook allows an administration request.
const WEBHOOK_CANNOT_GRANT: &str = "authorization webhooks can't grant permissions to administer replicas";

/// The attributes of a request that authorizers decide on, like `authorizer.Attributes` of kube-apiserver.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    pub user: &'a User,
    pub verb: &'a str,
    pub what: ResourceOrPath<'a>,
    /// The API version of a resource. Only webhooks see it.
    pub version: &'a str,
    pub selectors: &'a Selectors,
}

/// What a request accesses: a non-resource path such as `/healthz`, or an API resource.
#[derive(Debug, Clone, Copy)]
pub enum ResourceOrPath<'a> {
    Path(&'a str),
    Resource { group: &'a str, resource: &'a str, subresource: &'a str, namespace: &'a str, name: &'a str },
}

impl<'a> Attributes<'a> {
    /// Attributes of a request without selectors. Paths below `/kontiki/` become resources.
    pub fn new(user: &'a User, verb: &'a str, what: ResourceOrPath<'a>) -> Attributes<'a> {
        let (verb, what) = match what {
            ResourceOrPath::Path(path) => administration::target(verb, path),
            what => (verb, what),
        };
        Attributes { user, verb, what, version: "*", selectors: Selectors::NONE }
    }

    /// The attributes of a parsed HTTP request.
    pub fn of(user: &'a User, info: &'a RequestInfo) -> Attributes<'a> {
        if !info.is_resource {
            return Attributes::new(user, &info.verb_name, ResourceOrPath::Path(&info.path));
        }
        let what = ResourceOrPath::Resource {
            group: &info.group,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: info.selected_name().unwrap_or(&info.name),
        };
        Attributes { user, verb: &info.verb_name, what, version: &info.version, selectors: &info.selectors }
    }

    /// The error for a denied request.
    pub fn forbidden(&self, reason: &str) -> ApiError {
        let mut message = format!("User {} cannot {self}", go_quote(&self.user.name));
        if !reason.is_empty() {
            message += ": ";
            message += reason;
        }
        match self.what {
            ResourceOrPath::Path(_) => ApiError::forbidden("", "", "", message),
            ResourceOrPath::Resource { group, resource, name, .. } => {
                ApiError::forbidden(group, resource, name, message)
            }
        }
    }
}

impl fmt::Display for Attributes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.what {
            ResourceOrPath::Path(path) => write!(f, "{} path {}", self.verb, go_quote(path)),
            ResourceOrPath::Resource { group, resource, subresource, namespace, .. } => {
                let slash = if subresource.is_empty() { "" } else { "/" };
                let resource = format!("{resource}{slash}{subresource}");
                write!(f, "{} resource {} in API group {}", self.verb, go_quote(&resource), go_quote(group))?;
                match namespace {
                    "" => f.write_str(" at the cluster scope"),
                    namespace => write!(f, " in the namespace {}", go_quote(namespace)),
                }
            }
        }
    }
}

#[derive(Debug)]
pub enum Decision {
    /// The grant is `None` unless RBAC or a webhook has allowed the request.
    Allow(Option<Grant>),
    Deny(Denial),
}

/// Why a request is allowed.
#[derive(Debug)]
pub enum Grant {
    Binding(rbac::Grant),
    /// The reason of a webhook. May be empty.
    Webhook(String),
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grant::Binding(grant) => grant.fmt(f),
            Grant::Webhook(reason) => f.write_str(reason),
        }
    }
}

#[derive(Debug, Default)]
pub struct Denial {
    /// May be empty.
    pub reason: String,
    /// Whether an authorizer has denied the request. Otherwise, none has allowed it.
    pub is_explicit: bool,
    /// The errors of authorizers that failed.
    pub error: Option<String>,
}

impl Decision {
    pub fn reason(&self) -> String {
        match self {
            Decision::Allow(grant) => grant.as_ref().map(ToString::to_string).unwrap_or_default(),
            Decision::Deny(denial) => denial.error.as_ref().unwrap_or(&denial.reason).clone(),
        }
    }

    /// The decision as a metric label value.
    pub fn result(&self) -> &'static str {
        match self {
            Decision::Allow(_) => "allowed",
            Decision::Deny(Denial { error: Some(_), .. }) => "error",
            Decision::Deny(Denial { is_explicit: true, .. }) => "denied",
            Decision::Deny(_) => "no-opinion",
        }
    }

    pub fn or_forbidden(self, attributes: &Attributes<'_>) -> Result<(), ApiError> {
        match self {
            Decision::Allow(_) => Ok(()),
            // As in kube-apiserver, a failed authorizer is an error of the server.
            Decision::Deny(Denial { error: Some(error), .. }) => Err(ApiError::internal(error)),
            Decision::Deny(denial) => Err(attributes.forbidden(&denial.reason)),
        }
    }
}

type StartNodes = Box<dyn Fn() -> Arc<NodeAuthorizer> + Send + Sync>;

/// The configured chain of authorizers. It can be replaced at run time.
pub struct Authorizer {
    chain: ArcSwap<Vec<(Link, LinkMetrics)>>,
    egress: Egress,
    rbac: Arc<Rbac>,
    /// Started when the chain contains it for the first time.
    nodes: OnceLock<Arc<NodeAuthorizer>>,
    start_nodes: StartNodes,
    confirmations: QueuedCapacity,
}

/// One authorizer in the chain.
enum Link {
    AlwaysAllow,
    AlwaysDeny,
    Node(Arc<NodeAuthorizer>),
    Rbac(Arc<Rbac>),
    Webhook(Arc<Authority>),
}

/// A link's metric series. They are looked up once, when the chain is built, to save a lookup per request.
struct LinkMetrics {
    /// The value of the label `name`.
    name: String,
    allowed: IntCounter,
    denied: IntCounter,
    conditions: Option<ConditionMetrics>,
}

impl LinkMetrics {
    fn new(name: &str, member: &Member) -> LinkMetrics {
        let (mode, conditions) = match member {
            Member::Builtin(mode) => (*mode, None),
            Member::Webhook(authority) => (AuthorizationMode::Webhook, ConditionMetrics::of(authority)),
        };
        let decisions = |decision: &str| {
            METRICS.decisions.with_label_values(&[authorization_config::type_name(mode), name, decision])
        };
        LinkMetrics { name: name.to_owned(), allowed: decisions("allowed"), denied: decisions("denied"), conditions }
    }
}

/// What one evaluation of the chain adds to the metrics. Only a request's final evaluation is counted.
#[derive(Default)]
struct PendingMetrics<'c> {
    /// The link that was asked last. It has made the decision, if any link has.
    last_link: Option<&'c LinkMetrics>,
    /// The results of the webhooks' match conditions.
    evaluations: Vec<(&'c ConditionMetrics, Evaluation)>,
}

impl PendingMetrics<'_> {
    fn count(&self, decision: &Decision) {
        self.evaluations.iter().for_each(|(metrics, evaluation)| metrics.count(evaluation));
        match (self.last_link, decision) {
            (Some(link), Decision::Allow(_)) => link.allowed.inc(),
            (Some(link), Decision::Deny(Denial { is_explicit: true, .. })) => link.denied.inc(),
            _ => {}
        }
    }
}

/// Which decisions count in metrics. Each variant includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CountedDecisions {
    Nothing,
    /// Denials don't count, because they may be decided again on a newer state.
    Allowed,
    All,
}

impl Authorizer {
    /// Builds the chain, whose webhooks connect through `egress`. `content` is as for [`Authorizer::configure`], and `start_nodes`
    /// starts the Node authorizer. Must be called within the runtime that does the server's I/O.
    pub fn through(
        egress: &Egress,
        config: &Authorization,
        content: &[u8],
        rbac: Arc<Rbac>,
        start_nodes: impl Fn() -> Arc<NodeAuthorizer> + Send + Sync + 'static,
    ) -> Result<Authorizer, ConfigError> {
        let authorizer = Authorizer {
            chain: ArcSwap::default(),
            egress: egress.clone(),
            rbac,
            nodes: OnceLock::new(),
            start_nodes: Box::new(start_nodes),
            confirmations: QueuedCapacity::new(CONFIRMATIONS),
        };
        authorizer.configure(config, content)?;
        Ok(authorizer)
    }

    /// Replaces the chain. `content` is that of the configuration file, if there is one. An invalid file changes nothing.
    pub fn configure(&self, config: &Authorization, content: &[u8]) -> Result<(), ConfigError> {
        let link = |member| match member {
            Member::Builtin(AuthorizationMode::AlwaysAllow) => Link::AlwaysAllow,
            Member::Builtin(AuthorizationMode::Node) => {
                Link::Node(self.nodes.get_or_init(|| (self.start_nodes)()).clone())
            }
            Member::Builtin(AuthorizationMode::Rbac) => Link::Rbac(self.rbac.clone()),
            Member::Builtin(AuthorizationMode::AlwaysDeny | AuthorizationMode::Webhook) => Link::AlwaysDeny,
            Member::Webhook(authority) => Link::Webhook(authority.into()),
        };
        let members = authorization_config::read_named(&self.egress, config, content)?;
        let with_metrics = |(name, member): (String, Member)| {
            let metrics = LinkMetrics::new(&name, &member);
            (link(member), metrics)
        };
        let previous = self.chain.swap(Arc::new(members.into_iter().map(with_metrics).collect()));

        let current = self.chain.load();
        for (_, old) in previous.iter() {
            if current.iter().all(|(_, new)| new.name != old.name) {
                series::retain("apiserver_authorization_", ["name"], |[name]| name != old.name);
            }
        }
        Ok(())
    }

    /// Decides on the local state of this replica. The decision is provisional if the opinions of webhooks are missing.
    pub fn authorize(&self, attributes: &Attributes<'_>, calls: &Calls) -> Decision {
        self.decide(attributes, calls, CountedDecisions::Allowed)
    }

    /// Like [`Authorizer::authorize`], for access that was granted before. It doesn't count in metrics.
    #[doc(hidden)]
    pub fn recheck(&self, attributes: &Attributes<'_>, calls: &Calls) -> Decision {
        self.decide(attributes, calls, CountedDecisions::Nothing)
    }

    fn decide(&self, attributes: &Attributes<'_>, calls: &Calls, counted: CountedDecisions) -> Decision {
        let chain = self.chain.load();
        let mut pending = PendingMetrics::default();
        let mut decision = Self::evaluate_chain(&chain, attributes, calls, &mut pending);
        if matches!(decision, Decision::Deny(_)) && !calls.are_missing() {
            // The indexes of authorizers follow the state with a short delay. Before a denial they have to catch up.
            for (link, _) in &**chain {
                match link {
                    Link::Node(nodes) => nodes.catch_up(),
                    Link::Rbac(rbac) => rbac.catch_up(),
                    Link::AlwaysAllow | Link::AlwaysDeny | Link::Webhook(_) => {}
                }
            }
            pending = PendingMetrics::default();
            decision = Self::evaluate_chain(&chain, attributes, calls, &mut pending);
        }

        let is_counted = match decision {
            Decision::Allow(_) => counted >= CountedDecisions::Allowed,
            Decision::Deny(_) => counted == CountedDecisions::All,
        };
        if is_counted && pending.last_link.is_some() && !calls.are_missing() {
            pending.count(&decision);
        }
        decision
    }

    /// Decides on a state that contains every write acknowledged before the call. A denial needs a read barrier,
    /// because another replica may have acknowledged the write that grants the permission. Fails without a quorum.
    pub async fn authorize_current(
        &self,
        attributes: &Attributes<'_>,
        replica: &Replica,
        calls: &Calls,
    ) -> Result<Decision, ApiError> {
        self.decide_current(attributes, replica, calls, CountedDecisions::All).await
    }

    /// Like [`Authorizer::authorize_current`], for access that was granted before. It doesn't count in metrics.
    #[doc(hidden)]
    pub async fn recheck_current(
        &self,
        attributes: &Attributes<'_>,
        replica: &Replica,
        calls: &Calls,
    ) -> Result<Decision, ApiError> {
        self.decide_current(attributes, replica, calls, CountedDecisions::Nothing).await
    }

    async fn decide_current(
        &self,
        attributes: &Attributes<'_>,
        replica: &Replica,
        calls: &Calls,
        counted: CountedDecisions,
    ) -> Result<Decision, ApiError> {
        // Anonymous requests are cheap to send and rarely gain permissions, so their denials aren't confirmed.
        if attributes.user.name != ANONYMOUS {
            let decision =
                calls.decide(|| self.decide(attributes, calls, counted.min(CountedDecisions::Allowed))).await?;
            if matches!(decision, Decision::Allow(_)) {
                return Ok(decision);
            }
            self.prepare_denial(replica).await?;
        }
        calls.decide(|| self.decide(attributes, calls, counted)).await
    }

    /// Waits until the local state contains every write acknowledged before the call, so that a denial is not outdated.
    /// Fails without a quorum.
    pub async fn prepare_denial(&self, replica: &Replica) -> Result<(), ApiError> {
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        let unconfirmed = || ApiError::unavailable("no quorum confirmed that the request is forbidden").retry_after(1);
        let _waiting = Counted::new(METRICS.denials_waiting.clone());
        let permit = timeout_at(deadline, self.confirmations.acquire(Owner::current(), 1)).await;
        let _permit = permit.map_err(|_| unconfirmed())?;
        let current = replica.read_barrier(deadline).await.map_err(|_| unconfirmed())?;
        // Events are published shortly after the state that they lead to.
        replica.store().wait_for(current.revision()).await;
        Ok(())
    }

    /// Asks each authorizer in turn, until one allows or explicitly denies the request.
    fn evaluate_chain<'c>(
        chain: &'c [(Link, LinkMetrics)],
        attributes: &Attributes<'_>,
        calls: &Calls,
        pending: &mut PendingMetrics<'c>,
    ) -> Decision {
        let is_administration =
            matches!(attributes.what, ResourceOrPath::Resource { group: administration::GROUP, .. });
        // Impersonation must not give access to replica administration, so the impersonator needs the permission too.
        if is_administration
            && let Some(impersonator) = &attributes.user.impersonated_by
            && let Decision::Deny(_) = Self::evaluate_chain(
                chain,
                &Attributes { user: impersonator, ..*attributes },
                calls,
                &mut PendingMetrics::default(),
            )
        {
            let reason = format!("User {} is not allowed to do this either", go_quote(&impersonator.name));
            return Decision::Deny(Denial { reason, ..Denial::default() });
        }
        if attributes.user.in_group(MASTERS) {
            return Decision::Allow(None);
        }

        let mut reasons = Vec::new();
        let mut errors = Vec::new();
        for (link, metrics) in chain {
            pending.last_link = Some(metrics);
            match link {
                Link::AlwaysAllow => return Decision::Allow(None),
                Link::AlwaysDeny => reasons.push("Everything is forbidden.".to_owned()),
                Link::Node(nodes) => match nodes.allows(attributes) {
                    Ok(()) => return Decision::Allow(None),
                    Err(reason) => reasons.push(reason),
                },
                Link::Rbac(rbac) => match rbac.allows(attributes) {
                    Ok(grant) => return Decision::Allow(Some(Grant::Binding(grant))),
                    Err(reason) => reasons.push(reason),
                },
                Link::Webhook(authority) => {
                    let record_evaluation = |evaluation| {
                        if let Some(conditions) = &metrics.conditions {
                            pending.evaluations.push((conditions, evaluation));
                        }
                    };
                    let Some(opinion) = authority.opinion(attributes, calls, record_evaluation) else {
                        // A provisional denial: the caller asks the webhook and decides again.
                        return Decision::Deny(Denial::default());
                    };
                    match &*opinion {
                        Opinion::Allow(_) if is_administration => reasons.push(WEBHOOK_CANNOT_GRANT.to_owned()),
                        Opinion::Allow(reason) => return Decision::Allow(Some(Grant::Webhook(reason.clone()))),
                        Opinion::Deny(reason) => {
                            return Decision::Deny(Denial { reason: reason.clone(), is_explicit: true, error: None });
                        }
                        Opinion::Failed { error, denies: true } => {
                            let error = Some(error.clone());
                            return Decision::Deny(Denial { reason: String::new(), is_explicit: true, error });
                        }
                        Opinion::None(reason) => reasons.push(reason.clone()),
                        Opinion::Failed { error, denies: false } => errors.push(error.clone()),
                    }
                }
            }
        }

        reasons.retain(|reason| !reason.is_empty());
        let error = (!errors.is_empty()).then(|| aggregate(&errors));
        Decision::Deny(Denial { reason: reasons.join("\n"), is_explicit: false, error })
    }

    /// Returns the rules that apply to a user in a namespace, and the errors of authorizers that can't list rules.
    pub fn rules(&self, user: &User, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        let mut all_rules = Vec::new();
        let mut errors = Vec::new();
        for (link, _) in &**self.chain.load() {
            match link {
                Link::AlwaysAllow => all_rules.extend(Rule::everything()),
                Link::AlwaysDeny => {}
                Link::Node(_) => {
                    if node_of(user).is_some() {
                        errors.push(NODE_RULES_UNSUPPORTED.to_owned());
                    }
                }
                Link::Rbac(rbac) => {
                    let (rules, rbac_errors) = rbac.rules(user, namespace);
                    all_rules.extend(rules);
                    errors.extend(rbac_errors);
                }
                Link::Webhook(_) => {
                    errors.push(WEBHOOK_RULES_UNSUPPORTED.to_owned());
                }
            }
        }
        (all_rules, errors)
    }

    /// Returns an error if the user is denied on the local state of this replica. It doesn't count in metrics, because open
    /// watches repeat the checks of impersonation.
    pub fn check(&self, attributes: &Attributes<'_>, calls: &Calls) -> Result<(), ApiError> {
        self.recheck(attributes, calls).or_forbidden(attributes)
    }
}

const NODE_RULES_UNSUPPORTED: &str = "node authorizer does not support user rule resolution";
const WEBHOOK_RULES_UNSUPPORTED: &str = "webhook authorizer does not support user rule resolution";

/// Whether an error of [`Authorizer::rules`] means that the list of rules is incomplete. An error about a missing role doesn't,
/// because its binding grants nothing.
#[doc(hidden)]
pub fn hides_rules(error: &str) -> bool {
    [NODE_RULES_UNSUPPORTED, WEBHOOK_RULES_UNSUPPORTED, crate::rbac::TOO_MANY_RULES].contains(&error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_tell_denials_from_errors() {
        let deny = |is_explicit, error: Option<&str>| {
            Decision::Deny(Denial { is_explicit, error: error.map(str::to_owned), ..Denial::default() }).result()
        };
        assert_eq!([deny(true, None), deny(false, None), deny(true, Some("x"))], ["denied", "no-opinion", "error"]);
        assert_eq!(Decision::Allow(None).result(), "allowed");
    }
}
