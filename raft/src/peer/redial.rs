//! Slows down attempts to connect over a witness's link, which may be metered, once they have failed for a long time.
//! At the usual pace, a stopped witness would cost tens of megabytes a day, and an expired certificate gigabytes.

use std::time::Duration;

use tokio::time::Instant;

/// Failures that end within this time, such as a restart, aren't slowed down.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// The longest pause while nobody answers. Such an attempt costs about two packets.
const MAX_PAUSE: Duration = Duration::from_secs(20);
/// The longest pause while handshakes or meetings fail. Such an attempt costs kilobytes.
const MAX_PAUSE_AFTER_REJECTION: Duration = Duration::from_secs(180);

/// The failed attempts since a link was last connected.
#[derive(Default)]
pub(super) struct RedialPace {
    failing_since: Option<Instant>,
    rejected_since: Option<Instant>,
    not_before: Option<Instant>,
    is_next_permitted: bool,
}

impl RedialPace {
    pub(super) fn must_wait(&self, now: Instant) -> bool {
        !self.is_next_permitted && self.not_before.is_some_and(|time| now < time)
    }

    /// Lets the next attempt begin at once, even if an attempt in progress fails meanwhile.
    ///
    /// Test: `check_finds_the_witness_at_once_after_a_long_outage`.
    pub(super) fn permit_next(&mut self) {
        self.is_next_permitted = true;
    }

    pub(super) fn note_attempt(&mut self) {
        self.is_next_permitted = false;
    }

    pub(super) fn note_failure(&mut self, now: Instant, is_rejection: bool) {
        // The pause prolongs an outage by a tenth at most.
        let pause = |since: Instant, max: Duration| max.min((now - since).saturating_sub(GRACE_PERIOD) / 10);
        self.rejected_since = is_rejection.then(|| self.rejected_since.unwrap_or(now));
        let after_failure = pause(*self.failing_since.get_or_insert(now), MAX_PAUSE);
        let after_rejection = pause(self.rejected_since.unwrap_or(now), MAX_PAUSE_AFTER_REJECTION);
        self.not_before = Some(now + after_failure.max(after_rejection));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_with_the_age_and_cost_of_the_failure() {
        let began = Instant::now();
        let mut pace = RedialPace::default();
        let failures = [
            (0, false, 0),
            (60, false, 0),
            (90, false, 3),
            (9_000, false, 20),
            (9_020, true, 20),
            (20_000, true, 180),
            (20_180, false, 20),
        ];
        for (at, is_rejection, pause) in failures {
            let now = began + Duration::from_secs(at);
            pace.note_failure(now, is_rejection);
            assert_eq!(pace.not_before, Some(now + Duration::from_secs(pause)), "at {at}");
        }

        let now = began + Duration::from_secs(30_000);
        pace.permit_next();
        pace.note_failure(now, false);
        assert!(!pace.must_wait(now));
        pace.note_attempt();
        assert!(pace.must_wait(now));
    }
}
