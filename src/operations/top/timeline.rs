//! The counts of the last hour, in periods that get longer with their age. All times are durations since the replica's start.

use std::time::Duration;

use super::report::{DEFAULT_WINDOW, DelayedRequests, MAX_WINDOW};
use super::tables::{Capacity, Tables};

/// The length of a new period.
pub(super) const PERIOD: Duration = Duration::from_secs(10);
/// The number of closed periods that [`resolution`] can leave of an hour.
pub(super) const MAX_PERIODS: usize = 19;

/// The length up to which periods are merged when they have ended `age` ago. `None` if they are not merged yet.
fn resolution(age: Duration) -> Option<Duration> {
    match age.as_secs() {
        0..60 => None,
        60..600 => Some(Duration::from_secs(120)),
        600.. => Some(Duration::from_secs(600)),
    }
}

struct Period {
    start: Duration,
    end: Duration,
    tables: Tables,
}

pub(super) struct Timeline {
    /// The counts since the last period was closed.
    pub open: Tables,
    open_since: Duration,
    /// The oldest first.
    closed: Vec<Period>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline { open: Tables::new(Capacity::OPEN), open_since: Duration::ZERO, closed: Vec::new() }
    }
}

impl Timeline {
    /// Ends the open period, merges old periods, and drops expired ones.
    pub fn close_period(&mut self, now: Duration) {
        let mut tables = std::mem::replace(&mut self.open, Tables::new(Capacity::OPEN));
        tables.shrink(Capacity::CLOSED);
        self.closed.push(Period { start: self.open_since, end: now, tables });
        self.open_since = now;

        self.closed.retain(|period| period.end + MAX_WINDOW > now);
        self.closed.dedup_by(|later, earlier| {
            let Some(resolution) = resolution(now.saturating_sub(later.end)) else { return false };
            let slot = |period: &Period| period.start.as_secs() / resolution.as_secs();
            if slot(earlier) != slot(later) {
                return false;
            }
            let mut tables = Tables::new(Capacity::OPEN);
            tables.merge(&earlier.tables);
            tables.merge(&later.tables);
            tables.shrink(Capacity::CLOSED);
            *earlier = Period { start: earlier.start, end: later.end, tables };
            true
        });
        self.closed.drain(..self.closed.len().saturating_sub(MAX_PERIODS));
    }

    /// Adds all periods that overlap the last `window` to `sum`. Returns the time that they cover.
    pub fn sum_into(&self, sum: &mut Tables, now: Duration, window: Duration) -> Duration {
        let mut start = self.open_since;
        for period in self.closed_within(now, window) {
            start = start.min(period.start);
            sum.merge(&period.tables);
        }
        sum.merge(&self.open);
        now.saturating_sub(start)
    }

    pub fn delayed_requests(&self, now: Duration) -> DelayedRequests {
        let mut delayed = DelayedRequests::default();
        for tables in self.closed_within(now, DEFAULT_WINDOW).map(|period| &period.tables).chain([&self.open]) {
            delayed.slow += tables.very_slow;
            delayed.throttled += tables.totals.throttled;
        }
        delayed
    }

    pub fn allocated_bytes(&self) -> usize {
        self.open.allocated_bytes() + self.closed.iter().map(|period| period.tables.allocated_bytes()).sum::<usize>()
    }

    fn closed_within(&self, now: Duration, window: Duration) -> impl Iterator<Item = &Period> {
        self.closed.iter().filter(move |period| period.end + window > now)
    }
}
