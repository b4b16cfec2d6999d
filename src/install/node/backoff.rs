//! Pacing for repairs that may not help, such as a restart while the cluster is unreachable.

use std::time::Duration;

/// Allows one attempt at once, and doubles the delay before each further attempt.
pub struct Backoff {
    initial_delay: Duration,
    max_delay: Duration,
    delay: Duration,
    last_attempt: Duration,
}

impl Backoff {
    pub fn new(initial_delay: Duration, max_delay: Duration) -> Backoff {
        Backoff { initial_delay, max_delay, delay: Duration::ZERO, last_attempt: Duration::ZERO }
    }

    /// Returns whether an attempt is due, and counts the attempt if so.
    pub fn try_attempt(&mut self, now: Duration) -> bool {
        let is_due = now >= self.last_attempt + self.delay;
        if is_due {
            self.last_attempt = now;
            self.delay = (self.delay * 2).clamp(self.initial_delay, self.max_delay);
        }
        is_due
    }

    pub fn reset(&mut self) {
        self.delay = Duration::ZERO;
    }
}
