//! Repeats work that depends on other servers: as soon as its inputs have changed, after an interval, and with growing
//! delays after a failure.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use kontiki_base::backoff::Backoff;
use tokio::time::{Duration, Instant};

pub struct Schedule {
    backoff: Backoff,
    interval: Duration,
    entries: HashMap<String, Entry>,
}

struct Entry {
    /// A hash of the inputs.
    inputs: u64,
    due: Instant,
    failures: u32,
    /// The inputs with which it is being done.
    running: Option<u64>,
}

impl Schedule {
    pub fn new(first_retry: Duration, interval: Duration) -> Schedule {
        Schedule { backoff: Backoff::doubling(first_retry, interval), interval, entries: HashMap::new() }
    }

    /// Returns the names whose turn it is. `current` has all names with a hash of their inputs. The caller reports the
    /// end of each with [`Schedule::done`].
    pub fn begin(&mut self, current: &HashMap<String, u64>, now: Instant) -> Vec<String> {
        self.entries.retain(|name, _| current.contains_key(name));
        let mut begun = Vec::new();
        for (name, inputs) in current {
            let new = || Entry { inputs: *inputs, due: now, failures: 0, running: None };
            let entry = self.entries.entry(name.clone()).or_insert_with(new);
            if entry.inputs != *inputs {
                (entry.inputs, entry.due, entry.failures) = (*inputs, now, 0);
            }
            if entry.running.is_none() && entry.due <= now {
                entry.running = Some(*inputs);
                begun.push(name.clone());
            }
        }
        begun
    }

    /// Does what is due and returns whether it succeeded. A panic is a failure, since a name whose end isn't reported has
    /// no further turn.
    pub async fn attempt(work: impl Future<Output = bool>) -> bool {
        AssertUnwindSafe(work).catch_unwind().await.unwrap_or(false)
    }

    pub fn done(&mut self, name: &str, succeeded: bool, now: Instant) {
        let Some(entry) = self.entries.get_mut(name) else { return };
        // What has changed meanwhile is done again at once.
        if entry.running.take() != Some(entry.inputs) {
            return;
        }
        entry.failures = if succeeded { 0 } else { entry.failures.saturating_add(1) };
        let delay = match entry.failures {
            0 => self.interval,
            failures => self.backoff.pause(failures - 1),
        };
        entry.due = now + delay;
    }

    /// The time of the next turn. `None`: nothing waits for a time.
    pub fn next(&self) -> Option<Instant> {
        self.entries.values().filter(|entry| entry.running.is_none()).map(|entry| entry.due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_handled_at_once_and_failures_with_growing_delays() {
        let (second, start) = (Duration::from_secs(1), Instant::now());
        let mut schedule = Schedule::new(second, 3 * second);
        let inputs = |value| HashMap::from([("a".to_owned(), value)]);
        assert_eq!(schedule.begin(&inputs(1), start), ["a"]);
        assert_eq!((schedule.begin(&inputs(1), start).len(), schedule.next()), (0, None));
        for delay in [1, 2, 3, 3] {
            schedule.done("a", false, start);
            assert_eq!(schedule.next(), Some(start + delay * second));
            assert!(schedule.begin(&inputs(1), start).is_empty());
            assert_eq!(schedule.begin(&inputs(1), start + delay * second), ["a"]);
        }
        // A change while it runs.
        assert!(schedule.begin(&inputs(2), start).is_empty());
        schedule.done("a", true, start);
        assert_eq!(schedule.begin(&inputs(2), start), ["a"]);
        schedule.done("a", true, start);
        assert_eq!(schedule.next(), Some(start + 3 * second));
        assert!(schedule.begin(&HashMap::new(), start).is_empty());
        assert_eq!(schedule.next(), None);
    }

    #[tokio::test]
    async fn panics_are_failures() {
        let answers: Vec<bool> = Vec::new();
        assert!(!Schedule::attempt(async move { answers[0] }).await);
        assert!(Schedule::attempt(async { true }).await);
    }
}
