//! The steps of the handler chain that make a request wait, or reject it with 429, when the server is busy.
//!
//! A *seat* is API Priority and Fairness' unit of concurrency, and a request's *width* is the number of seats that it occupies.
//! A *turn* is the exclusive right to run a memory-intensive request while memory is short. Long-running requests, such as watches
//! and exec, hold neither while they run, and are limited by their number instead.

use std::sync::Arc;
use std::time::Duration;

use kontiki_api::error::{ApiError, Result};
use kontiki_auth::{MASTERS, User};
use kontiki_base::metrics::Counted;
use kontiki_base::request::Verb;
use kontiki_base::traces::Span;
use kontiki_limits::Owner;
use kontiki_limits::footprint::Turn;
use kontiki_limits::long_running::Running;
use kontiki_limits::meter::{self, Step};
use kontiki_resources::Context;
use kontiki_storage::View;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Exchange, is_long_running};
use crate::fairness::{Call, Rejected, Seat};
use crate::health;
use crate::metrics::METRICS;

/// A rejection that asks the client to retry after one second.
const RETRY_SOON: Rejected = Rejected(1);

impl Exchange {
    /// Finds the FlowSchema of the request, if it needs seats.
    pub(super) fn classify(&mut self, user: &User) {
        // A watch occupies seats until it starts.
        if !is_long_running(&self.info) || self.info.verb == Verb::Watch {
            self.schema = self.server.fairness.classify(user, &self.info);
        }
    }

    /// Waits for a turn, or returns `None` if the request needs none. Call it before taking seats, which cheap requests need meanwhile.
    pub(super) async fn wait_for_turn(
        &self,
        user: &User,
        is_costly: impl FnOnce(&View) -> bool,
        queue_timeout: Duration,
    ) -> std::result::Result<Option<Turn>, Rejected> {
        let Context { quota, replica, .. } = &*self.server.context;
        if !quota.footprint().is_short() || !is_costly(&replica.store().view()) {
            return Ok(None);
        }
        let _waiting = meter::waiting(Step::Queue);
        let turn = Box::pin(tokio::time::timeout(queue_timeout, quota.footprint().turn(Owner::account(user))));
        turn.await.map(Some).map_err(|_| RETRY_SOON)
    }

    /// Waits for seats. Returns `None` if the request needs none.
    pub(super) async fn wait_for_seats(
        &mut self,
        user: &Arc<User>,
        width: u32,
        queue_timeout: Duration,
    ) -> std::result::Result<Option<Seat>, Rejected> {
        let Some(schema) = self.schema.clone() else { return Ok(None) };
        if let Some(seat) = self.authorization_seat.take().filter(|_| width == 1) {
            return Ok(Some(seat));
        }
        // Health checks never wait: a kubelet restarts a server that doesn't respond.
        if health::is_check(&self.info.path) {
            return Ok(None);
        }

        // A client whose buffers are full must read its earlier responses first.
        if !self.connection.has_room() {
            let _waiting = meter::waiting(Step::SlowReader);
            tokio::time::timeout(queue_timeout, self.connection.room()).await.map_err(|_| RETRY_SOON)?;
        }

        let call = Call { schema, user: user.clone(), info: self.info.clone() };
        let began = Instant::now();
        let _span = Span::begin(self.span.trace(), "priority and fairness");
        let _waiting = meter::waiting(Step::Queue);
        let seat = self.server.fairness.enter(call, width, queue_timeout).await;
        let waited = began.elapsed();
        self.time_waited += waited;
        self.trail.iter().for_each(|trail| trail.took("apf-queue-wait", waited));
        seat.map(Some)
    }

    /// Registers a long-running request until the end of its response.
    pub(super) fn begin_long_running(&self, user: &User) -> Result<Running> {
        if !user.in_group(MASTERS) && !self.server.context.quota.footprint().has_room(0) {
            self.count_termination(429);
            return Err(self.server.context.quota.no_room("further watches and tunnels"));
        }

        let gauge = Counted::new(METRICS.long_running.with_label_values(&self.labels().place));
        let audit_guard = self.trail.clone().unwrap_or_default().open();

        // At shutdown, relayed streams end at once. The server's own watches end within a grace period.
        let is_relayed = self.info.verb != Verb::Watch || self.server.aggregator.route(&self.info.path).is_some();
        let cancel = if is_relayed { self.server.stopping.child_token() } else { CancellationToken::new() };
        // Registered streams are canceled when their user loses access.
        let store = self.server.context.replica.store();
        let access_guard = self.server.streams.open(store, self.access()?.clone(), self.info.clone(), cancel.clone());

        let Context { watches, backends, .. } = &*self.server.context;
        let requests = if self.info.verb == Verb::Watch { watches } else { &backends.requests };
        let selector_bytes = self.query.text("labelSelector").len() + self.query.text("fieldSelector").len();
        // An upgraded connection outlives its response body, so it needs a tracker of its own.
        let guards = (audit_guard, access_guard, self.tracker.clone());
        let Some(running) = requests.begin(user, selector_bytes, gauge, guards) else {
            self.count_termination(429);
            return Err(ApiError::too_many_requests(kontiki_store::TOO_MANY));
        };
        Ok(running.until(cancel))
    }
}
