//! The estimate of the link to one peer, and every timeout of that link.
//!
//! A slow link and a dead one look the same until an answer arrives, and a download can fill a modem's queue at any moment.
//! So there are two kinds of timeouts:
//!
//! - A [`Wait`] follows the estimate, and may expire too early. What happens then is cheap, and closes nothing.
//! - Giving up a connection, or an attempt to open one, has a fixed limit that fits [`MAX_ROUND_TRIP`].
//!
//! The *slack* of a link is three round trips and two of the peer's fsyncs.
//!
//! | wait | for | limit | then |
//! |---|---|---|---|
//! | `Prompt` | any answer in the steady state | 190 ms + slack | the probes resume |
//! | `Replacement` | any data, while a probe is unanswered | 0.5 s + slack | another connection is tried |
//! | `IdleReplacement` | the same for a keepalive, which may have to wake a modem | 2 s + three of the shortest recent round trips | the same |
//! | `BulkSilence` | a large probe, while small ones are answered | 0.75 s + slack | the link is reported to lose large messages |
//! | `ControlSilence` | a small probe | 1.25 s + slack | the peer is reported as unreachable |
//! | `Condition` | the peer's next report | 3 s + slack | its last report is ignored |
//! | `Query` | an answer that an operator waits for | 0.8 s + slack, which a silent peer doesn't get | the peer is left out |
//! | `Heartbeat` | the answer to a heartbeat | 1 s + slack | the next one is sent |
//! | `Replication` | the answer to a skip, the start of a stream of appends, or any data in a repair | 10 s + slack | replication starts over, or another connection is tried |
//! | `Request` | any other answer | 4 s + slack | the request fails, and its sender may repeat it |
//! | `Callback` | the witness's test of its own connection | 3 s + slack | the rehearsal fails |
//! | `CatchUp` | a woken witness's acknowledgment | 2 s + 2 × slack | the rehearsal fails |
//! | `Keepalive` | its answer during sleep, with time to replace the connection | 4 s + 2 × slack | the witness is reported as not ready |
//! | `Contact` | a keepalive and a rehearsal on request | 5 s + 2 × slack | the witness is reported as not ready |
//!
//! | fixed limit | for | then |
//! |---|---|---|
//! | [`DIAL_TIMEOUT`] | TCP's handshake | the attempt fails |
//! | [`DIAL_TIMEOUT`] | a whole attempt to connect | a second one runs beside it |
//! | [`GIVE_UP_TIME`] | a whole attempt to connect, on either end | the attempt fails |
//! | [`GIVE_UP_TIME`] | any data, while a request is open | an HTTP/2 ping is sent |
//! | [`GIVE_UP_TIME`] | the answer to that ping | the connection is closed |
//!
//! The kernel closes an idle connection after 18 s of unanswered TCP keepalives (`peer::tcp`). The timeouts for a leader and
//! for a quorum are in `timing`, and use the same estimates.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The longest round trip at which a quorum must still commit.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(5);
/// The ceiling of the slack, and of the timeouts for a leader and an election.
pub(crate) const MAX_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_mul(2);
/// One round trip, and a second for a lost packet.
pub(crate) const DIAL_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_add(Duration::from_secs(1));
/// A callback, the slowest way to connect, takes four round trips.
pub(crate) const GIVE_UP_TIME: Duration = MAX_ROUND_TRIP.saturating_mul(6);
/// The longest round trip at which a failover with the witness counts as prompt. It takes about seven round trips.
pub(crate) const MAX_PROMPT_ROUND_TRIP: Duration = Duration::from_millis(750);

/// How often the round trip to each member is measured, unless the cluster is steady.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Silence is counted in steps of this length, so that a stall of this process counts only once.
pub(crate) const STEP: Duration = Duration::from_millis(250);
/// TCP repeats a lost packet after 200 ms at the earliest.
pub(crate) const RETRANSMISSION_TIME: Duration = Duration::from_millis(190);
/// The number of probe intervals that the shortest round trip covers.
const RECENT_INTERVALS: usize = 16;

/// What a member waits for on a link. The module's table describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Prompt,
    Replacement,
    IdleReplacement,
    BulkSilence,
    ControlSilence,
    Condition,
    Query,
    Heartbeat,
    Replication,
    Request,
    Callback,
    CatchUp,
    Keepalive,
    Contact,
}

impl Wait {
    pub(super) fn limit(self, slack: Duration) -> Duration {
        let millis = Duration::from_millis;
        match self {
            Wait::Prompt => RETRANSMISSION_TIME + slack,
            Wait::Replacement => millis(500) + slack,
            Wait::BulkSilence => millis(750) + slack,
            Wait::Query => millis(800) + slack,
            Wait::Heartbeat => millis(1000) + slack,
            Wait::ControlSilence => millis(1250) + slack,
            Wait::IdleReplacement => millis(2000) + slack,
            Wait::Condition | Wait::Callback => millis(3000) + slack,
            Wait::Request => millis(4000) + slack,
            Wait::Replication => MAX_TIMEOUT + slack,
            Wait::CatchUp => millis(2000) + 2 * slack,
            Wait::Keepalive => millis(4000) + 2 * slack,
            Wait::Contact => millis(5000) + 2 * slack,
        }
    }
}

/// The median of the last three samples. It ignores a single outlier, and follows a change with the second sample.
#[derive(Default)]
pub(super) struct Median(Option<[Duration; 3]>);

impl Median {
    pub(super) fn add(&mut self, sample: Duration) {
        let [_, older, newer] = self.0.unwrap_or([sample; 3]);
        self.0 = Some([older, newer, sample]);
    }

    pub(super) fn newest(&self) -> Duration {
        let [_, _, newest] = self.0.unwrap_or_default();
        newest
    }

    pub(super) fn get(&self) -> Duration {
        let mut samples = self.0.unwrap_or_default();
        samples.sort_unstable();
        samples[1]
    }
}

/// What probes and keepalives have shown of the link to one peer. It outlives the connections.
#[derive(Default)]
pub(super) struct LinkEstimate {
    round_trip: Median,
    /// The shortest round trip of each recent interval, with the interval's beginning.
    shortest: VecDeque<(Duration, Instant)>,
    /// The duration of an fsync, as the peer reports it.
    pub(super) sync: Duration,
    /// The peer was suspected or its connection was closed, and it has not answered since.
    pub(super) is_lost: bool,
    /// The peer's last answer to a probe, which needs neither its disk nor Raft's core.
    pub(super) probed: Option<Instant>,
    /// The end of the last pause in the probes, which may be in the future.
    pub(super) resumed: Option<Instant>,
}

impl LinkEstimate {
    pub(super) fn add_sample(&mut self, round_trip: Duration) {
        let now = Instant::now();
        self.round_trip.add(round_trip);
        self.probed = Some(now);
        self.is_lost = false;

        match self.shortest.back_mut().filter(|(_, since)| now - *since < PROBE_INTERVAL / 2) {
            Some((shortest, _)) => *shortest = round_trip.min(*shortest),
            None => self.shortest.push_back((round_trip, now)),
        }
        if self.shortest.len() > RECENT_INTERVALS {
            self.shortest.pop_front();
        }
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.get()
    }

    /// The recent round trip that has waited least in queues and stalls.
    pub(super) fn shortest_round_trip(&self) -> Option<Duration> {
        self.shortest.iter().map(|(round_trip, _)| *round_trip).min()
    }

    /// Forgets the queues of earlier traffic.
    pub(super) fn assume_idle(&mut self) {
        self.round_trip = Median(self.shortest_round_trip().map(|round_trip| [round_trip; 3]));
    }

    /// For how long probes have gone unanswered.
    fn silence(&self) -> Duration {
        self.probed.max(self.resumed).map_or(Duration::MAX, |at| at.elapsed())
    }

    pub(super) fn answers(&self) -> bool {
        !self.is_lost && self.silence() < Wait::Request.limit(3 * self.round_trip())
    }

    /// Silence doesn't shorten timeouts until the connection would be closed, because the link may only be slow. But the
    /// fsyncs of a silent peer don't count: its disk may have been very slow just before its machine died.
    pub(super) fn slack(&self) -> Duration {
        let network = if self.silence() < 2 * GIVE_UP_TIME { 3 * self.round_trip() } else { Duration::ZERO };
        let disk = if self.answers() { 2 * self.sync } else { Duration::ZERO };
        (network + disk).min(MAX_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn round_trip_outlasts_a_lost_connection_and_follows_new_samples() {
        let second = Duration::from_secs(1);
        let mut link = LinkEstimate { sync: second, ..LinkEstimate::default() };
        link.add_sample(2 * second);
        assert_eq!(link.slack(), 8 * second);

        link.is_lost = true;
        advance(GIVE_UP_TIME).await;
        assert_eq!(link.slack(), 6 * second);
        advance(GIVE_UP_TIME).await;
        assert_eq!(link.slack(), Duration::ZERO);

        link.sync = Duration::ZERO;
        for (sample, slack) in [(60, 6), (60, 10), (1, 10), (1, 3)] {
            link.add_sample(sample * second);
            assert_eq!(link.slack(), slack * second);
        }
    }
}
