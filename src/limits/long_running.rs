//! Limits on the long-running requests of each user: watches, and connections to nodes, pods and services.
//!
//! Priority and fairness doesn't limit them, but each takes memory until it ends. A user may have a fixed number, and more
//! for each node that has such a request, because a DaemonSet is the same user on all nodes. The service accounts of a
//! namespace share the limit, as `usage` describes. Administrators have no limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki_base::metrics::Counted;
use kontiki_base::user::{MASTERS, NODE_PREFIX, User};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::owner::Owner;
use crate::usage::Usage;

/// A watch limit for callers that have no [`MemoryLimit`](crate::MemoryLimit) to derive one from.
pub const MAX_WATCHES_OF_SINGLE_USER: usize = 16_384;
/// The number of requests by which each node raises the limit.
const REQUESTS_PER_NODE: usize = 128;
/// The minimum interval between two log messages about rejected requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A request counts once more for each this many bytes of its selectors. A watch keeps them, and compares each event
/// with them.
const SELECTOR_BYTES: usize = 128;

/// Requests by user. Clones share the same state.
#[derive(Clone)]
pub struct LongRunning(Arc<Mutex<Requests>>);

struct Requests {
    max_of_single_user: usize,
    usage: Usage,
    /// The number of nodes in `usage`.
    nodes: usize,
    warned: Option<Instant>,
}

/// A long-running request. It ends when this is dropped.
pub struct Running {
    requests: LongRunning,
    owner: Owner,
    is_node: bool,
    weight: usize,
    _counted: Counted,
    /// Delays the last audit event.
    _open: Box<dyn Send + Sync>,
    end: Option<CancellationToken>,
}

#[doc(hidden)]
impl Running {
    /// Makes the response end when this is cancelled.
    pub fn until(mut self, end: CancellationToken) -> Running {
        self.end = Some(end);
        self
    }

    #[doc(hidden)]
    pub fn owner(&self) -> Owner {
        self.owner
    }

    pub fn end(&self) -> Option<&CancellationToken> {
        self.end.as_ref()
    }
}

impl LongRunning {
    pub fn new(max_of_single_user: usize) -> LongRunning {
        LongRunning(Arc::new(Mutex::new(Requests {
            max_of_single_user,
            usage: Usage::default(),
            nodes: 0,
            warned: None,
        })))
    }

    /// `selectors` is the length of the request's selectors. Returns `None` if the user has too many requests.
    pub fn begin(
        &self,
        user: &User,
        selectors: usize,
        counted: Counted,
        open: impl Send + Sync + 'static,
    ) -> Option<Running> {
        let owner = Owner::account(user);
        let is_node = user.name.starts_with(NODE_PREFIX);
        let weight = 1 + selectors / SELECTOR_BYTES;
        let mut requests = self.0.lock();
        let own = requests.usage.load(owner);
        if own >= requests.max_of_single_user + requests.nodes * REQUESTS_PER_NODE && !user.in_group(MASTERS) {
            if requests.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
                requests.warned = Some(Instant::now());
                tracing::warn!(
                    user = user.name,
                    requests = own,
                    "refused a request: the user has too many long-running ones"
                );
            }
            return None;
        }
        requests.nodes += usize::from(is_node && requests.usage.of_account(owner) == 0);
        requests.usage.add(owner, weight);
        Some(Running {
            requests: self.clone(),
            owner,
            is_node,
            weight,
            _counted: counted,
            _open: Box::new(open),
            end: None,
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut requests = self.requests.0.lock();
        requests.usage.remove(self.owner, self.weight);
        requests.nodes -= usize::from(self.is_node && requests.usage.of_account(self.owner) == 0);
    }
}

#[cfg(test)]
mod tests {
    use prometheus::IntGauge;

    use super::*;

    #[test]
    fn only_nodes_raise_the_limit_of_a_user() {
        let (requests, gauge) = (LongRunning::new(100), IntGauge::new("a", "a").unwrap());
        let user = |name: &str, group: &str| User { name: name.into(), groups: vec![group.into()], ..User::default() };
        let begin = |user: &User, selectors: usize| requests.begin(user, selectors, Counted::new(gauge.clone()), ());
        let fill = |user: &User| std::iter::from_fn(|| begin(user, 0)).take(1000).collect::<Vec<Running>>();
        let greedy = User::of_account("a", "first");
        let first = fill(&greedy);
        assert_eq!(first.len(), 100);
        // Its siblings have only the reserve of an eighth.
        assert_eq!(fill(&User::of_account("a", "second")).len(), 12);
        let (node, other) = (user("system:node:a", "system:nodes"), User::of_account("b", "first"));
        let others = [begin(&node, 0), begin(&node, 0), begin(&other, SELECTOR_BYTES)];
        assert_eq!(fill(&greedy).len(), REQUESTS_PER_NODE);
        // Long selectors count as another request.
        assert_eq!(fill(&other).len(), 98 + REQUESTS_PER_NODE);
        assert_eq!(fill(&user("admin", MASTERS)).len(), 1000);
        drop((first, others));
        let requests = requests.0.lock();
        assert_eq!((requests.nodes, requests.usage.total(), gauge.get()), (0, 0, 0));
    }
}
