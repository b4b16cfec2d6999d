//! Exponential backoff: the pauses between attempts that fail in a row.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    factor: f64,
    /// A pause is longer by a random share of up to this.
    jitter: f64,
}

impl Backoff {
    pub const fn doubling(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max, factor: 2.0, jitter: 0.0 }
    }

    /// That of kube-apiserver's calls to webhooks. The number of attempts limits it.
    pub const fn of_webhooks(first: Duration) -> Backoff {
        Backoff { first, max: Duration::MAX, factor: 1.5, jitter: 0.2 }
    }

    /// The next pause, after this many earlier ones.
    pub fn pause(&self, earlier: u32) -> Duration {
        let stretch = if self.jitter > 0.0 { 1.0 + rand::random_range(0.0..self.jitter) } else { 1.0 };
        let seconds = self.first.as_secs_f64() * self.factor.powi(earlier.min(64) as i32) * stretch;
        Duration::try_from_secs_f64(seconds).map_or(self.max, |pause| pause.min(self.max))
    }

    /// All pauses, without end.
    pub fn pauses(self) -> impl Iterator<Item = Duration> {
        (0..).map(move |earlier| self.pause(earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_their_limit() {
        let millis = Duration::from_millis;
        let doubling = Backoff::doubling(millis(100), millis(700));
        assert_eq!(
            [0, 1, 2, 3, u32::MAX].map(|earlier| doubling.pause(earlier)),
            [100, 200, 400, 700, 700].map(millis)
        );
        assert!((millis(900)..=millis(1080)).contains(&Backoff::of_webhooks(millis(400)).pause(2)));
        assert_eq!(Backoff::of_webhooks(Duration::MAX).pause(1), Duration::MAX);
    }
}
