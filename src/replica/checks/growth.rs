//! Whether the disk or the store will be full within 60 days, at the rate of the last week.

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_pki::dates::DAY;

use super::Checks;
use super::expiry::HORIZON_SECONDS;
use kontiki_operations::status::finding::{DISK_FILLS, Finding, Kind, MEMORY_FILLS};

const DAYS: usize = 7;

/// The most free space that was seen on one day of uptime. The maximum hides temporary use.
struct Sample {
    day: u64,
    max_free_bytes: u64,
}

/// The daily samples of one resource, oldest first.
#[derive(Default)]
pub(super) struct Growth(VecDeque<Sample>);

impl Growth {
    /// Records the current free space, and returns the days until none is left. `None` until two full days show a decrease.
    fn record(&mut self, uptime: Duration, free_bytes: u64) -> Option<u64> {
        let today = uptime.as_secs() / DAY.as_secs();
        match self.0.back_mut().filter(|sample| sample.day == today) {
            Some(sample) => sample.max_free_bytes = free_bytes.max(sample.max_free_bytes),
            None => self.0.push_back(Sample { day: today, max_free_bytes: free_bytes }),
        }
        if self.0.len() > DAYS + 1 {
            self.0.pop_front();
        }

        // Skip the first day, on which the log and the change history grow to their steady size.
        let full_days = self.0.iter().filter(|sample| (1..today).contains(&sample.day));
        let daily_loss = |(earlier, later): (&Sample, &Sample)| {
            earlier.max_free_bytes.saturating_sub(later.max_free_bytes) / (later.day - earlier.day)
        };
        let mut losses: Vec<u64> = full_days.clone().zip(full_days.skip(1)).map(daily_loss).collect();

        // The median ignores a one-time jump, such as an installation.
        losses.sort_unstable();
        let median_loss = losses[losses.len().checked_sub(1)? / 2];
        free_bytes.checked_div(median_loss)
    }
}

impl Checks {
    pub(super) fn project_growth(&self) -> Vec<Finding> {
        let name = self.replica.name();
        let disk = rustix::fs::statvfs(&self.baseline.config.data_dir)
            .ok()
            .map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize));
        let usage = self.server.as_ref().map(|server| server.context.quota.usage(&self.replica.store().view()));
        let store = usage.map(|usage| usage.budget_bytes.saturating_sub(usage.objects_bytes));
        let resources = [(disk, DISK_FILLS, "the disk"), (store, MEMORY_FILLS, "the object memory budget")];
        let project = |(growth, (free_bytes, kind, what)): (&mut Growth, (Option<u64>, _, _))| {
            let days = growth.record(self.started.elapsed(), free_bytes?)?;
            let message = format!("{what} of {name} will be full in {days} days at the current growth rate");
            (days <= HORIZON_SECONDS.unsigned_abs() / DAY.as_secs()).then(|| Kind::at(kind, name, message))
        };
        self.growth.lock().iter_mut().zip(resources).filter_map(project).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The projection on the last day, from the room at the start of each day.
    fn days_left(daily_free_bytes: &[u64]) -> Option<u64> {
        let mut growth = Growth::default();
        let project = |(day, free_bytes): (u32, &u64)| {
            let days = growth.record(DAY * day, *free_bytes);
            growth.record(DAY * day + DAY / 2, 0);
            days
        };
        (0..).zip(daily_free_bytes).map(project).last()?
    }

    #[test]
    fn only_lasting_growth_is_projected() {
        assert_eq!(days_left(&[900, 890, 880]), None);
        assert_eq!(days_left(&[900, 890, 880, 870]), Some(87));
        assert_eq!(days_left(&[900, 500, 500, 500]), None);
        assert_eq!(days_left(&[900, 900, 900, 400, 400, 400]), None);
        assert_eq!(days_left(&[[900, 800, 700, 600, 500, 400, 300].as_slice(), &[300; 6]].concat()), None);
    }
}
