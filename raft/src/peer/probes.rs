//! Probes both connections to each peer. Probes measure the round trip, carry the members' conditions, and find links that
//! fail without an error. They back off while the cluster is `steady`.
//!
//! A connection whose probe is unanswered is replaced as soon as a new one works. If none does, it is kept: a firewall may
//! refuse only new connections.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::StatusCode;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, sleep, timeout};

use super::health::Lane;
use super::link::Link;
use super::message::{APPEND, AppendAnswer, AppendCall, PROBE, Probe, Report};
use super::peers::Peers;
use super::steady::CheckInterval;
use super::transport::PeerError;
use crate::model::timing::{MAX_TIMEOUT, PROBE_INTERVAL};
use crate::model::types::{NodeId, Vote};
#[cfg(test)]
use crate::simulation::{Bug, Host};

const CONTROL_INTERVAL: CheckInterval = CheckInterval { min: PROBE_INTERVAL, max: Duration::from_secs(30) };
/// The limit is below the time after which TCP would send a keepalive.
const BULK_INTERVAL: CheckInterval = CheckInterval { min: PROBE_INTERVAL, max: Duration::from_secs(55) };
/// The time in which the regular probes find a fault after a late answer: a second until the next one may start, and
/// four steps.
const VERIFICATION_TIME: Duration = Duration::from_millis(2050);
/// The time without an answer is counted in steps, so that a stall of this process counts only once.
const STEP: Duration = Duration::from_millis(250);
/// How long a probe may be unanswered before another connection is tried, on a fast link.
const REPLACEMENT_DELAY: Duration = Duration::from_millis(500);
/// [`REPLACEMENT_DELAY`] doubles with each replacement, up to this many times, so that a long message gets through a
/// link that often stalls.
const MAX_DOUBLINGS: u32 = 5;
/// A connection that has worked for this long resets the doubling.
const TRUSTED_AFTER: Duration = Duration::from_secs(60);
/// Makes a probe fill a whole packet of Ethernet. Every other probe on the bulk lane has it, and each one after a longer pause.
const PADDING_BYTES: usize = 1500;

/// The recent replacements of one connection.
#[derive(Default)]
struct Replacements {
    doublings: u32,
    last: Option<Instant>,
}

impl Replacements {
    /// How long a probe must be unanswered before the next replacement.
    fn delay(&mut self, slack: Duration) -> Duration {
        if self.last.is_none_or(|at| at.elapsed() >= TRUSTED_AFTER) {
            self.doublings = 0;
        }
        // Rounded to whole steps.
        REPLACEMENT_DELAY * (1 << self.doublings) + slack - STEP / 2
    }

    fn count(&mut self) {
        *self = Replacements { doublings: MAX_DOUBLINGS.min(self.doublings + 1), last: Some(Instant::now()) };
    }
}

impl Peers {
    /// Probes a peer until it is no longer a member. That also keeps the bulk lane open, which would cost a new leader
    /// several round trips.
    pub(crate) async fn keep_probing(&self, id: NodeId) {
        tokio::select! {
            biased;
            () = self.probe_lane(id, Lane::Control) => {}
            () = self.probe_lane(id, Lane::Bulk) => {}
        }
    }

    /// Makes up for the probes that the steady state has left out. If a link is faulty, this returns once the fault is
    /// in this member's condition, and the other members have had a moment to learn of it.
    pub(crate) async fn verify_links(&self) {
        let local = self.local();
        if !local.steady.is_active() {
            return;
        }

        let mut ids = self.ids();
        ids.retain(|id| self.is_connected(*id) && !local.sleep.pauses(*id));
        let verify = |id| async move {
            let Some(peer) = self.get(id) else { return };
            // Replacing a silent connection fails the probe before the fault is known.
            while !self.expect_prompt(id, self.probe_bulk(&peer.bulk, PADDING_BYTES)).await {
                sleep(STEP).await;
            }
        };
        if timeout(VERIFICATION_TIME, join_all(ids.iter().copied().map(verify))).await.is_err() {
            drop(timeout(STEP, self.probe_all(ids)).await);
        }
    }

    /// Sends probes, and retries each until it is answered.
    async fn probe_lane(&self, id: NodeId, lane: Lane) {
        let mut replacements = Replacements::default();
        let mut is_padded = true;
        while self.get(id).is_some() {
            let began = Instant::now();
            let answer = async {
                while let Some(peer) = self.get(id) {
                    peer.link(lane).open().await;
                    let is_answered = match lane {
                        Lane::Control => self.probe(id, None).await,
                        Lane::Bulk => {
                            let padding = if is_padded && !self.is_transferring(id) { PADDING_BYTES } else { 0 };
                            self.probe_bulk(&peer.bulk, padding).await
                        }
                    };
                    if is_answered {
                        self.local().health.answered(id, lane);
                        return;
                    }
                    // A new connection must show that large messages get through.
                    is_padded = true;
                    sleep(STEP).await;
                }
            };
            tokio::select! {
                biased;
                () = self.expect_prompt(id, answer) => {}
                () = self.replace_bulk_after_control(id), if lane == Lane::Bulk => {}
                _ = async { tokio::join!(self.count_silence(id, lane), self.replace_silent(id, lane, &mut replacements)) } => {}
            }
            if lane == Lane::Control && self.get(id).is_some() {
                self.local().health.probed(id, began.elapsed());
            }
            self.until_next_probe(id, lane, began).await;
            is_padded = !is_padded || began.elapsed() > PROBE_INTERVAL + STEP;
        }
    }

    /// Waits until the probe after the one from `last` is due.
    async fn until_next_probe(&self, id: NodeId, lane: Lane, last: Instant) {
        let local = self.local();
        let interval = if lane == Lane::Control { CONTROL_INTERVAL } else { BULK_INTERVAL };
        let skips_reports = lane == Lane::Control && local.steady.is_active();
        if skips_reports {
            local.health.presume_unchanged(id, local.steady.next_check(last, interval));
        }
        local.steady.until_next_check(last, interval).await;
        if skips_reports {
            local.health.presume_unchanged(id, Instant::now());
        }
    }

    /// Waits for one step, and returns whether it counts as silence.
    ///
    /// On the bulk lane, a probe may wait behind megabytes. So there a step counts only if the peer reports, on the
    /// control lane, that nothing has arrived.
    async fn silent_step(&self, id: NodeId, lane: Lane) -> bool {
        let delivered = || self.local().health.activity(id).map(|activity| activity.delivered);
        let before = delivered();
        loop {
            sleep(STEP).await;
            if lane == Lane::Control {
                return true;
            }
            if self.is_transferring(id) {
                return false;
            }
            if self.probe(id, None).await {
                return before.is_some() && delivered() == before;
            }
        }
    }

    /// Accumulates the lane's unanswered time in `health`. Never returns.
    async fn count_silence(&self, id: NodeId, lane: Lane) {
        let health = &self.local().health;
        loop {
            if self.silent_step(id, lane).await { health.waited(id, lane, STEP) } else { health.answered(id, lane) }
        }
    }

    /// Replaces the bulk connection once the control lane has reconnected, because an outage usually breaks both. This
    /// doesn't wait for the bulk lane's silence, which isn't counted during an outage. Never returns.
    async fn replace_bulk_after_control(&self, id: NodeId) {
        #[cfg(test)]
        if Host::has_bug(Bug::KeepsBulkConnectionAfterOutage) {
            return pending().await;
        }
        let connection = |lane| self.get(id)?.link(lane).current().as_ref().map(Arc::downgrade);
        if let Some(bulk) = connection(Lane::Bulk) {
            // The control lane may be closed already, as after an outage during sleep.
            let control = connection(Lane::Control).unwrap_or_default();
            while connection(Lane::Control).is_none_or(|current| current.ptr_eq(&control)) {
                sleep(STEP).await;
            }
            if connection(Lane::Bulk).is_some_and(|current| current.ptr_eq(&bulk))
                && let Some(peer) = self.get(id)
            {
                peer.replace(Lane::Bulk).await;
            }
        }
        pending().await
    }

    /// Replaces the lane's connection whenever it has been silent for too long. Never returns.
    async fn replace_silent(&self, id: NodeId, lane: Lane, replacements: &mut Replacements) {
        #[cfg(test)]
        if Host::has_bug(Bug::KeepsDeadConnections) {
            return pending().await;
        }
        let local = self.local();
        let mut waited_at_last_attempt = Duration::ZERO;
        loop {
            sleep(STEP).await;
            let waited = local.health.unanswered(id, lane);
            waited_at_last_attempt = waited_at_last_attempt.min(waited);
            if waited - waited_at_last_attempt >= replacements.delay(local.measurements.slack_with(id)) {
                let Some(peer) = self.get(id) else { return pending().await };
                if peer.replace(lane).await {
                    replacements.count();
                    // Whatever has silenced one connection has probably silenced the other.
                    if lane == Lane::Control {
                        peer.replace(Lane::Bulk).await;
                    }
                }
                waited_at_last_attempt = local.health.unanswered(id, lane);
            }
        }
    }

    /// Probes the bulk lane, and returns whether the peer answered. An earlier release isn't asked, and counts as
    /// answering.
    pub(super) async fn probe_bulk(&self, link: &Link, padding_bytes: usize) -> bool {
        let local = self.local();
        if local.health.is_earlier_release(link.id) {
            return true;
        }
        let padding = Some(vec![0; padding_bytes]);
        let probe = (local.probe(None), Report { padding, ..local.health.report(link.id) });
        link.request::<_, ()>(PROBE, &probe, MAX_TIMEOUT).await.is_ok()
    }

    /// Measures the round trip to a member that is connected, and exchanges the conditions. `leads` is the vote of this
    /// replica as a sign of life. Returns whether the member has answered.
    pub(crate) async fn probe(&self, id: NodeId, leads: Option<Vote>) -> bool {
        let local = self.local();
        let Some(peer) = self.get(id).filter(|peer| peer.control.is_open()) else { return false };
        if !local.health.is_earlier_release(id) {
            let began = Instant::now();
            let probe = (local.probe(leads), local.health.report(id));
            match peer.control.request::<_, (Probe, Report)>(PROBE, &probe, MAX_TIMEOUT).await {
                Ok((answer, report)) => {
                    local.measurements.probed(id, began.elapsed());
                    local.note_probe(id, answer);
                    local.health.note_report(id, report);
                    return true;
                }
                Err(PeerError::Refused { status: StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND, .. }) => {
                    local.health.set_earlier_release(id);
                }
                Err(_) => return false,
            }
        }
        self.probe_earlier_release(&peer.control, leads).await
    }

    /// Probes a peer of an earlier release. Those know no reports, and the first release knows no probes at all.
    async fn probe_earlier_release(&self, link: &Link, leads: Option<Vote>) -> bool {
        let local = self.local();
        let began = Instant::now();
        let answer = match link.request(PROBE, &local.probe(leads), MAX_TIMEOUT).await {
            Ok(answer) => Some(answer),
            Err(PeerError::Refused { status: StatusCode::NOT_FOUND, .. }) => None,
            Err(_) => return false,
        };
        local.measurements.probed(link.id, began.elapsed());
        match (answer, leads) {
            (Some(answer), _) => local.note_probe(link.id, answer),
            // The first release knows no sign of life other than an append. The answer doesn't matter.
            (None, Some(vote)) => {
                let empty = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
                drop(link.request::<_, AppendAnswer>(APPEND, &AppendCall::of(&empty), MAX_TIMEOUT).await);
            }
            (None, None) => {}
        }
        true
    }
}
