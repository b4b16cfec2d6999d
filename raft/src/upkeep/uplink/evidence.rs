//! What a replica's keepalives and rehearsals have shown: whether the witness is ready, and when the next test is due.
//!
//! An answer is as old as its oldest evidence, and newer evidence against it counts at once.

use std::time::Duration;

use tokio::time::Instant;

use crate::model::link::{MAX_PROMPT_ROUND_TRIP, PROBE_INTERVAL};
use crate::model::sleep::{Periods, WitnessReadiness};

/// How often a retry delay doubles.
const MAX_DOUBLINGS: u32 = 5;
/// A change of the round trip by less than this and a quarter is jitter. A throttle to 16 kbit/s adds more.
const JITTER: Duration = Duration::from_millis(50);

/// The results of the last tests. A keepalive can't refute a failed rehearsal, so each has its own.
#[derive(Default)]
pub(super) struct Evidence {
    pub(super) keepalive: Option<TestResult>,
    pub(super) rehearsal: Option<TestResult>,
    /// The round trip in the last keepalive. `None` if the witness was awake, because entries may have delayed it.
    round_trip: Option<Duration>,
    /// The round trip at the time of the last rehearsal.
    rehearsed_round_trip: Option<Duration>,
}

pub(super) struct TestResult {
    at: Instant,
    /// The witness's process. A restarted witness must be tested again.
    pub(super) process: Option<u64>,
    pub(super) problem: Option<String>,
    /// The number of consecutive failures.
    failures: u32,
}

impl TestResult {
    fn after(previous: Option<&TestResult>, process: Option<u64>, problem: Option<String>) -> TestResult {
        let earlier_failures = previous.map_or(0, |previous| previous.failures);
        let failures = if problem.is_none() { 0 } else { earlier_failures.saturating_add(1) };
        TestResult { at: Instant::now(), process, problem, failures }
    }

    pub(super) fn age(&self) -> Duration {
        self.at.elapsed()
    }

    /// The time until the next test: `interval` after a success, and otherwise a backoff from `first_retry` up to it.
    fn pause(&self, first_retry: Duration, interval: Duration) -> Duration {
        let backoff = |doublings: u32| interval.min(first_retry * (1 << doublings.min(MAX_DOUBLINGS)));
        self.failures.checked_sub(1).map_or(interval, backoff)
    }
}

impl Evidence {
    /// `result` has the round trip, if the witness was asleep.
    pub(super) fn record_keepalive(&mut self, process: Option<u64>, result: Result<Option<Duration>, String>) {
        self.round_trip = result.clone().ok().flatten();
        self.rehearsed_round_trip = self.rehearsed_round_trip.or(self.round_trip);
        self.keepalive = Some(TestResult::after(self.keepalive.as_ref(), process, result.err()));
    }

    pub(super) fn begin_rehearsal(&mut self) {
        self.rehearsed_round_trip = self.round_trip;
    }

    pub(super) fn record_rehearsal(&mut self, process: Option<u64>, result: Result<(), String>) {
        self.rehearsal = Some(TestResult::after(self.rehearsal.as_ref(), process, result.err()));
    }

    pub(super) fn is_time_for_keepalive(&self, periods: Periods) -> bool {
        self.keepalive.as_ref().is_none_or(|last| last.age() >= last.pause(PROBE_INTERVAL, periods.keepalive))
    }

    pub(super) fn is_rehearsal_due(&self, process: Option<u64>, periods: Periods) -> bool {
        let witness_answers = self.keepalive.as_ref().is_some_and(|last| last.problem.is_none());
        if !witness_answers || self.excessive_round_trip().is_some() {
            return false;
        }
        let Some(last) = self.rehearsal.as_ref().filter(|last| last.process == process) else { return true };
        last.age() >= last.pause(periods.keepalive, periods.rehearsal) || self.contradicts(last)
    }

    /// Whether the round trip suggests that a rehearsal would now end differently. Each rehearsal moves the reference, so
    /// jitter causes only a few.
    fn contradicts(&self, rehearsal: &TestResult) -> bool {
        let Some((now, then)) = self.round_trip.zip(self.rehearsed_round_trip) else { return false };
        let is_clearly_longer = |one: Duration, other: Duration| one > other + other / 4 + JITTER;
        if rehearsal.problem.is_none() { is_clearly_longer(now, then) } else { is_clearly_longer(then, now) }
    }

    fn excessive_round_trip(&self) -> Option<Duration> {
        #[cfg(test)]
        if crate::simulation::Host::has_bug(crate::simulation::Bug::AcceptsSlowUplink) {
            return None;
        }
        self.round_trip.filter(|round_trip| *round_trip > MAX_PROMPT_ROUND_TRIP)
    }

    /// `None` before the first keepalive.
    pub(super) fn readiness(&self, witness: &str, periods: Periods) -> Option<WitnessReadiness> {
        let keepalive = self.keepalive.as_ref()?;
        let problem = if keepalive.problem.is_some() {
            keepalive.problem.clone()
        } else if keepalive.age() > periods.keepalive_lifetime {
            Some(format!("{witness} has answered no recent keepalive"))
        } else if let Some(round_trip) = self.excessive_round_trip() {
            Some(format!("the link to {witness} is too slow: a round trip takes {:.2} s", round_trip.as_secs_f64()))
        } else {
            self.rehearsal.as_ref().and_then(|rehearsal| rehearsal.problem.clone())
        };
        let rehearsal_age = self.rehearsal.as_ref().map_or(Duration::ZERO, TestResult::age);
        Some(WitnessReadiness { age: keepalive.age().max(rehearsal_age), problem })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::model::config::Timing;

    fn periods() -> Periods {
        Periods::of(&Timing::default())
    }

    fn keepalive(evidence: &mut Evidence, millis: u64) {
        evidence.record_keepalive(None, Ok(Some(Duration::from_millis(millis))));
    }

    #[test]
    fn retries_back_off_up_to_the_interval_and_a_success_resets_them() {
        let mut evidence = Evidence::default();
        let pauses = [false, false, false, false, false, false, false, true, false].map(|has_passed| {
            evidence.record_keepalive(None, if has_passed { Ok(None) } else { Err("silent".into()) });
            evidence.keepalive.as_ref().unwrap().pause(PROBE_INTERVAL, periods().keepalive).as_secs()
        });
        assert_eq!(pauses, [1, 2, 4, 8, 16, 25, 25, 25, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn readiness_has_the_age_of_the_rehearsal_and_follows_the_keepalives() {
        let mut evidence = Evidence::default();
        let readiness = |evidence: &Evidence| evidence.readiness("w1", periods()).unwrap();
        evidence.record_rehearsal(None, Ok(()));
        advance(Duration::from_secs(900)).await;
        keepalive(&mut evidence, 750);
        assert_eq!(readiness(&evidence), WitnessReadiness { age: Duration::from_secs(900), problem: None });

        advance(Duration::from_secs(61)).await;
        assert_eq!(readiness(&evidence).problem.unwrap(), "w1 has answered no recent keepalive");
        keepalive(&mut evidence, 760);
        assert_eq!(readiness(&evidence).problem.unwrap(), "the link to w1 is too slow: a round trip takes 0.76 s");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_clear_change_of_the_round_trip_repeats_a_rehearsal() {
        let mut evidence = Evidence::default();
        for (millis, is_due, passes) in [
            (100, true, true),
            (160, false, true),
            (230, true, true),
            (100, false, true),
            (230, false, true),
            (400, true, false),
            (600, false, false),
            (100, true, true),
        ] {
            keepalive(&mut evidence, millis);
            assert_eq!(evidence.is_rehearsal_due(None, periods()), is_due, "{millis} ms");
            if is_due {
                evidence.begin_rehearsal();
                evidence.record_rehearsal(None, if passes { Ok(()) } else { Err("slow".into()) });
            }
        }
    }
}
