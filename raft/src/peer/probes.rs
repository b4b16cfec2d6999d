//! Probes both connections to each peer. A *probe* is a small request that the peer answers without waiting for its disk.
//!
//! | lane | what its probes do |
//! |---|---|
//! | control | measure the round trip, and exchange the members' conditions |
//! | bulk | show that full-size packets get through, and keep the connection open for a new leader |
//!
//! Each lane has one regular probe at a time, which is repeated until it is answered. Meanwhile, the silence counts toward
//! a fault in `health`, and the connection may get a `replacement`. Probes back off while the cluster is `steady`.

use std::convert::Infallible;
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
use crate::model::link::{MAX_TIMEOUT, PROBE_INTERVAL, STEP, Wait};
use crate::model::types::{NodeId, Vote};
#[cfg(test)]
use crate::simulation::{Bug, Host};

const CONTROL_INTERVAL: CheckInterval = CheckInterval { min: PROBE_INTERVAL, max: Duration::from_secs(30) };
/// The limit is below the time after which TCP would send a keepalive.
const BULK_INTERVAL: CheckInterval = CheckInterval { min: PROBE_INTERVAL, max: Duration::from_secs(55) };
/// The time in which the regular probes find a fault after a late answer: a second until the next one may start, and
/// four steps.
const VERIFICATION_TIME: Duration = Duration::from_millis(2050);
/// Makes a message fill a whole Ethernet packet. Smaller ones would hide a wrong MTU.
pub(super) const PADDING_BYTES: usize = 1500;

impl Peers {
    /// Probes a peer until it is no longer a member.
    pub(crate) async fn keep_probing(&self, id: NodeId) {
        tokio::select! {
            biased;
            () = self.keep_probing_control(id) => {}
            () = self.keep_probing_bulk(id) => {}
        }
    }

    async fn keep_probing_control(&self, id: NodeId) {
        let local = self.local();
        loop {
            let began = Instant::now();
            self.probe_until_answered(id, Lane::Control, 0).await;
            if self.get(id).is_none() {
                return;
            }
            local.health.probed(id, began.elapsed());

            // The peer's last report stays valid while the steady state leaves probes out.
            let is_steady = local.steady.is_active();
            if is_steady {
                local.health.presume_unchanged(id, local.steady.next_check(began, CONTROL_INTERVAL));
            }
            local.steady.until_next_check(began, CONTROL_INTERVAL).await;
            if is_steady {
                local.health.presume_unchanged(id, Instant::now());
            }
        }
    }

    /// To save traffic, every other probe is unpadded while they are frequent.
    async fn keep_probing_bulk(&self, id: NodeId) {
        // A failover starts the probes to and from a sleeping witness. A padded one would delay the wake, or occupy the uplink
        // for a machine that has died (`padded_probes_do_not_delay_a_failover`).
        let starts_small = self.local().sleep.is_enabled();
        #[cfg(test)]
        let starts_small = starts_small && !Host::has_bug(Bug::PadsFirstProbe);
        if starts_small {
            self.probe_until_answered(id, Lane::Bulk, 0).await;
        }

        let mut is_padded = true;
        while self.get(id).is_some() {
            let began = Instant::now();
            self.probe_until_answered(id, Lane::Bulk, if is_padded { PADDING_BYTES } else { 0 }).await;
            self.local().steady.until_next_check(began, BULK_INTERVAL).await;

            let has_backed_off = began.elapsed() > PROBE_INTERVAL + STEP;
            is_padded = !is_padded || has_backed_off;
        }
    }

    /// Returns once a probe is answered, or the peer is no longer a member.
    async fn probe_until_answered(&self, id: NodeId, lane: Lane, padding_bytes: usize) {
        let answer = self.expect_prompt(id, self.repeat_probe(id, lane, padding_bytes));
        tokio::select! {
            biased;
            () = self.replacing_if_silent(id, lane, Wait::Replacement, answer) => {}
            never = self.count_silence(id, lane) => match never {},
        }
    }

    async fn repeat_probe(&self, id: NodeId, lane: Lane, padding_bytes: usize) {
        while let Some(peer) = self.get(id) {
            peer.link(lane).open().await;
            let is_answered = match lane {
                Lane::Control => self.probe(id, None).await,
                // A transfer already shows that large packets get through.
                Lane::Bulk if self.is_transferring(id) => self.probe_bulk(&peer.bulk, 0).await,
                Lane::Bulk => self.probe_bulk(&peer.bulk, padding_bytes).await,
            };
            if is_answered {
                return self.local().health.answered(id, lane);
            }
            sleep(STEP).await;
        }
    }

    /// Adds the silent time to `health`, which reports a fault at its limit. On the bulk lane, any data that reaches the peer
    /// counts as an answer.
    async fn count_silence(&self, id: NodeId, lane: Lane) -> Infallible {
        let health = &self.local().health;
        loop {
            let is_silent = match lane {
                Lane::Control => {
                    sleep(STEP).await;
                    true
                }
                Lane::Bulk => self.bulk_delivers_nothing_for_a_step(id).await,
            };
            if is_silent { health.waited(id, lane, STEP) } else { health.answered(id, lane) }
        }
    }

    /// A probe on the bulk lane may wait behind megabytes. So this asks the peer, on the control lane, whether anything has
    /// arrived. It doesn't return while that lane is silent too, because the fault is then not one of large packets.
    async fn bulk_delivers_nothing_for_a_step(&self, id: NodeId) -> bool {
        let delivered = || self.local().health.activity(id).map(|activity| activity.delivered);
        let before = delivered();
        loop {
            sleep(STEP).await;
            if self.is_transferring(id) {
                return false;
            }
            if self.probe(id, None).await {
                // An earlier release doesn't report what it has received.
                return before.is_some() && delivered() == before;
            }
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
