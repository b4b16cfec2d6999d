//! Protects the leader election leases of the control plane from hung webhooks. It shortens the webhook calls for these
//! leases, and records which webhooks delay or block them.
//!
//! client-go's timeout for a lease write is half of the renew deadline, and at least a second. A webhook's timeout is
//! usually longer, so a hung webhook would stop all controllers, even with `failurePolicy: Ignore`. The replicas' own leases
//! and the results of coordinated elections bypass admission.

use std::time::Duration;

use kontiki_base::request::Verb;
use kontiki_base::user::split_account;
use kontiki_outgoing::callouts::Callouts;
use kontiki_outgoing::causes;
use kontiki_storage::View;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::hooks::{Hook, Phase};
use crate::subject::Subject;
use crate::{Attributes, Operation, Plugins};

const NAMESPACE: &str = "kube-system";
/// The components whose leases are protected. A component's lease and service account have its name, and its user is
/// `system:NAME`.
pub const COMPONENTS: [&str; 3] = ["kube-controller-manager", "kube-scheduler", "cloud-controller-manager"];
/// How long a failure is reported, and the minimum interval between log lines about it.
const RECENT: Duration = Duration::from_secs(60);
/// A call with `failurePolicy: Fail` times out this long before the request does, so that the client's error names the
/// webhook. A renewal needs about as long for its fsync, so a later answer would come too late anyway.
const REJECTION_MARGIN: Duration = Duration::from_millis(100);

/// If a component itself accesses its lease `name`, returns the component's position in [`COMPONENTS`].
fn lease_component(request: &Attributes<'_>, name: &str) -> Option<usize> {
    let user = request.user;
    let is_lease = &*request.resource.table == "leases.coordination.k8s.io" && request.namespace() == NAMESPACE;
    if !is_lease || user.impersonated_by.is_some() {
        return None;
    }
    let is_component =
        user.name.strip_prefix("system:") == Some(name) || split_account(&user.name) == Some((NAMESPACE, name));
    COMPONENTS.iter().position(|component| is_component && *component == name)
}

impl Attributes<'_> {
    /// Whether a component renews or takes over its own lease. An undecodable policy or webhook doesn't block that.
    pub(crate) fn renews_component_lease(&self) -> bool {
        self.info.verb == Verb::Update && lease_component(self, self.name()).is_some()
    }
}

/// A webhook's call for a component that creates, takes over or renews its own lease.
#[derive(Clone, Copy)]
pub struct LeaseCall {
    /// The position in [`COMPONENTS`].
    component: usize,
    /// The call ends after this time, or after the webhook's own timeout if that is shorter.
    pub limit: Duration,
}

/// A failed webhook call.
#[derive(Clone, Copy)]
pub struct CallFailure<'a> {
    pub message: &'a str,
    pub timed_out: bool,
}

impl LeaseCall {
    /// Computes the time limit of a call, if a component writes its own lease. Returns `None` for all other writes, whose
    /// clients could otherwise bypass a webhook by choosing a short timeout. `rounds` returns the maximum number of
    /// sequential calls that remain, including this one.
    pub fn of(subject: &Subject<'_>, hook: &Hook, rounds: impl FnOnce() -> usize) -> Option<LeaseCall> {
        let Attributes { deadline, calls, .. } = subject.request;
        let is_write = matches!(subject.operation, Operation::Create | Operation::Update);
        let component = lease_component(subject.request, subject.name()).filter(|_| is_write)?;

        let time_left = deadline.saturating_duration_since(Instant::now());
        let limit = if hook.ignores_failure {
            // A third of the request's time is reserved for the commit. The remaining calls share the rest, so that a hung
            // webhook leaves time for later ones. They share at least a quarter of the time left, in case a slow webhook
            // with `failurePolicy: Fail` has used up their part.
            let for_commit = (time_left + calls.waited()) / 3;
            time_left.saturating_sub(for_commit).max(time_left / 4).div_f64(rounds() as f64)
        } else {
            time_left - REJECTION_MARGIN.min(time_left / 10)
        };
        Some(LeaseCall { component, limit })
    }

    /// Records the result of the call. `failure` is `None` if the webhook gave a valid response.
    pub fn record_result(self, hook: &Hook, failure: Option<CallFailure<'_>>) {
        let state = &mut hook.leases.0.lock()[self.component];
        // A failure that is ignored at once delays nothing.
        let is_held_up = failure.is_some_and(|failure| failure.timed_out || !hook.ignores_failure);
        state.held_up_at = is_held_up.then(Instant::now);

        if let Some(CallFailure { message: error, .. }) = failure
            && !is_recent(state.logged_at)
        {
            state.logged_at = Some(Instant::now());
            let effect = if hook.ignores_failure { "is written without this webhook" } else { "can't be written" };
            let name = COMPONENTS[self.component];
            tracing::warn!(
                webhook = hook.id,
                name,
                cause = causes::of(error),
                error,
                "the lease {NAMESPACE}/{name} {effect}"
            );
        }
    }
}

/// A webhook's latest effect on each lease, indexed like [`COMPONENTS`]. It is stored in the compiled webhook, so it is
/// reset when the configuration changes.
#[derive(Default)]
pub struct Leases(Mutex<[LeaseState; COMPONENTS.len()]>);

#[derive(Default, Clone, Copy)]
struct LeaseState {
    /// When the last call ended, if it timed out or failed the write.
    held_up_at: Option<Instant>,
    logged_at: Option<Instant>,
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < RECENT)
}

/// A webhook that holds up a lease of the control plane.
#[derive(Debug)]
pub struct HeldUp {
    /// The resource of the configuration, as kubectl takes it.
    pub resource: &'static str,
    pub configuration: String,
    pub webhook: String,
    /// The name of the lease in kube-system.
    pub lease: &'static str,
    /// Whether the write went on without the webhook. If not, the component can't lead.
    pub ignored: bool,
}

impl Plugins {
    /// The webhooks whose last call for a lease of the control plane was within a minute, and timed out or failed the write.
    /// Answers about other objects don't count: their clients may wait longer.
    #[doc(hidden)]
    pub fn held_up_leases(&self, view: &View, callouts: &Callouts) -> Vec<HeldUp> {
        let hooks = [&self.mutating_webhooks, &self.validating_webhooks].map(|hooks| hooks.active(view, callouts));
        let mut found = Vec::new();
        for hook in hooks.iter().flat_map(|hooks| hooks.iter()) {
            let states = COMPONENTS.into_iter().zip(*hook.leases.0.lock());
            found.extend(states.filter(|(_, state)| is_recent(state.held_up_at)).map(|(lease, _)| HeldUp {
                resource: match hook.phase {
                    Phase::Mutating => "mutatingwebhookconfiguration",
                    Phase::Validating => "validatingwebhookconfiguration",
                },
                configuration: hook.configuration().to_owned(),
                webhook: hook.name.clone(),
                lease,
                ignored: hook.ignores_failure,
            }));
        }
        found
    }
}
