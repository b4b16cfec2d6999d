//! Limits on the long-running requests of each user: watches, and connections to nodes, pods and services.
//!
//! Priority and fairness doesn't limit them, but each takes memory until it ends. Each tenant is guaranteed a fixed number, and
//! more for each node that has such a request, because a DaemonSet is the same user on all nodes. A tenant may exceed its
//! guarantee while the replica has few requests in total, as `usage` describes. Administrators have no limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki_base::metrics::Counted;
use kontiki_base::user::{MASTERS, NODE_PREFIX, User};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::owner::Owner;
use crate::usage::{Capacity, Usage};

/// A watch limit for callers that have no [`MemoryLimit`](crate::MemoryLimit) to derive one from.
pub const MAX_WATCHES_OF_SINGLE_USER: usize = 16_384;
/// The number of requests by which each node raises the limit.
const REQUESTS_PER_NODE: usize = 128;
/// The capacity that all tenants share, as a multiple of one tenant's guarantee. For watches, that is a quarter of the memory.
const SHARED_GUARANTEES: usize = 2;
/// An account with up to 1/N of the guarantee is small.
const SMALL_ACCOUNT_DIVISOR: usize = 8;
/// The minimum interval between two log messages about rejected requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A request counts once more for each this many bytes of its selectors. A watch keeps them, and compares each event
/// with them.
const SELECTOR_BYTES: usize = 128;

/// Requests by user. Clones share the same state.
#[derive(Clone)]
pub struct LongRunning(Arc<Mutex<Requests>>);

struct Requests {
    /// A tenant's guarantee if there are no nodes.
    base_guarantee: usize,
    /// The shared capacity as a multiple of the guarantee. With 1, the guarantee is also the limit.
    shared_guarantees: usize,
    usage: Usage,
    /// The number of nodes in `usage`.
    nodes: usize,
    last_warning: Option<Instant>,
}

impl Requests {
    fn capacity(&self) -> Capacity {
        let guaranteed = self.base_guarantee.saturating_add(self.nodes * REQUESTS_PER_NODE);
        let total = guaranteed.saturating_mul(self.shared_guarantees);
        Capacity { total, guaranteed, small_account: guaranteed / SMALL_ACCOUNT_DIVISOR }
    }
}

/// A long-running request. It ends when this is dropped.
pub struct Running {
    requests: LongRunning,
    owner: Owner,
    is_node: bool,
    /// The number of requests that this one counts as.
    weight: usize,
    _counted: Counted,
    /// Delays the last audit event.
    _audit_guard: Box<dyn Send + Sync>,
    end: Option<CancellationToken>,
}

#[doc(hidden)]
impl Running {
    /// Makes the response end when `end` is canceled.
    pub fn until(mut self, end: CancellationToken) -> Running {
        self.end = Some(end);
        self
    }

    #[doc(hidden)]
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// The token that ends the response early, if [`Running::until`] has set one.
    pub fn end(&self) -> Option<&CancellationToken> {
        self.end.as_ref()
    }
}

impl LongRunning {
    /// Limits each tenant to this many requests, plus those for nodes.
    pub fn new(max_of_single_user: usize) -> LongRunning {
        LongRunning::with_capacity(max_of_single_user, 1)
    }

    /// Guarantees each tenant this many requests, plus those for nodes, and allows more while capacity is ample.
    #[doc(hidden)]
    pub fn guaranteeing(requests: usize) -> LongRunning {
        LongRunning::with_capacity(requests, SHARED_GUARANTEES)
    }

    fn with_capacity(base_guarantee: usize, shared_guarantees: usize) -> LongRunning {
        LongRunning(Arc::new(Mutex::new(Requests {
            base_guarantee,
            shared_guarantees,
            usage: Usage::default(),
            nodes: 0,
            last_warning: None,
        })))
    }

    /// The number of running requests. A request with long selectors counts several times.
    #[doc(hidden)]
    pub fn count(&self) -> usize {
        self.0.lock().usage.total()
    }

    /// Registers a request, or returns `None` if the user has too many. `counted` (a metric) and `open` (which delays the
    /// last audit event) are held until the request ends.
    pub fn begin(
        &self,
        user: &User,
        selector_bytes: usize,
        counted: Counted,
        open: impl Send + Sync + 'static,
    ) -> Option<Running> {
        let owner = Owner::account(user);
        let is_node = user.name.starts_with(NODE_PREFIX);
        let weight = 1 + selector_bytes / SELECTOR_BYTES;

        let mut requests = self.0.lock();
        if !requests.capacity().allows(&requests.usage, owner, weight) && !user.in_group(MASTERS) {
            if requests.last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL) {
                requests.last_warning = Some(Instant::now());
                tracing::warn!(
                    user = user.name,
                    requests = requests.usage.of_tenant(owner),
                    "rejected a request: the user has too many long-running requests"
                );
            }
            return None;
        }

        let is_new_node = is_node && requests.usage.of_account(owner) == 0;
        if is_new_node {
            requests.nodes += 1;
        }
        requests.usage.add(owner, weight);
        Some(Running {
            requests: self.clone(),
            owner,
            is_node,
            weight,
            _counted: counted,
            _audit_guard: Box::new(open),
            end: None,
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut requests = self.requests.0.lock();
        requests.usage.remove(self.owner, self.weight);
        let was_last_of_node = self.is_node && requests.usage.of_account(self.owner) == 0;
        if was_last_of_node {
            requests.nodes -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus::IntGauge;

    use super::*;

    #[test]
    fn only_nodes_raise_the_limit_of_a_user() {
        let requests = LongRunning::new(100);
        let gauge = IntGauge::new("a", "a").unwrap();
        let user = |name: &str, group: &str| User { name: name.into(), groups: vec![group.into()], ..User::default() };
        let begin =
            |user: &User, selector_bytes: usize| requests.begin(user, selector_bytes, Counted::new(gauge.clone()), ());
        let fill = |user: &User| std::iter::from_fn(|| begin(user, 0)).take(1000).collect::<Vec<Running>>();
        let greedy = User::of_account("a", "first");
        let first = fill(&greedy);
        assert_eq!(first.len(), 100);
        assert_eq!(fill(&User::of_account("a", "second")).len(), 0);
        let node = user("system:node:a", "system:nodes");
        let other = User::of_account("b", "first");
        let others = [begin(&node, 0), begin(&node, 0), begin(&other, SELECTOR_BYTES)];
        assert_eq!(fill(&greedy).len(), REQUESTS_PER_NODE);
        // Long selectors count as another request.
        assert_eq!(fill(&other).len(), 98 + REQUESTS_PER_NODE);
        assert_eq!(fill(&user("admin", MASTERS)).len(), 1000);
        drop((first, others));
        let requests = requests.0.lock();
        assert_eq!((requests.nodes, requests.usage.total(), gauge.get()), (0, 0, 0));
    }

    #[test]
    fn tenant_exceeds_its_guarantee_only_while_capacity_is_ample() {
        let requests = LongRunning::guaranteeing(100);
        let gauge = IntGauge::new("a", "a").unwrap();
        let fill = |namespace: &str, name: &str| -> Vec<Running> {
            let user = User::of_account(namespace, name);
            std::iter::from_fn(|| requests.begin(&user, 0, Counted::new(gauge.clone()), ())).collect()
        };
        let held = [fill("a", "first"), fill("a", "second"), fill("b", "first"), fill("b", "second")];
        assert_eq!(held.map(|requests| requests.len()), [160, 12, 100, 0]);
    }
}
