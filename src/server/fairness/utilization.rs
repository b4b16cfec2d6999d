//! For how long a priority level has used which part of its nominal seats. As in kube-apiserver, it is a histogram with one
//! observation for each nanosecond. A gauge would miss most requests, which are far shorter than the time between two scrapes.

use std::fmt::{self, Write};
use std::time::Instant;

const BOUNDS: [f64; 13] = [0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 0.99, 1.0];

#[derive(Debug, Clone, Default)]
pub struct Utilization {
    /// The part that is used, and since when.
    current: Option<(f64, Instant)>,
    /// For each of the [`BOUNDS`].
    nanoseconds: [u64; BOUNDS.len()],
    sum: f64,
}

impl Utilization {
    /// Borrowed seats count as full use.
    pub fn set(&mut self, part: f64, now: Instant) {
        let (before, since) = self.current.unwrap_or((0.0, now));
        let passed = now.saturating_duration_since(since).as_nanos() as u64;
        self.nanoseconds[BOUNDS.partition_point(|bound| *bound < before)] += passed;
        self.sum += before * passed as f64;
        // Requests read the clock before they take the lock.
        self.current = Some((part.min(1.0), now.max(since)));
    }

    pub fn write(&self, text: &mut String, name: &str, labels: &str) -> fmt::Result {
        let mut count = 0;
        for (bound, nanoseconds) in BOUNDS.iter().zip(self.nanoseconds) {
            count += nanoseconds;
            writeln!(text, "{name}_bucket{{{labels},le=\"{bound}\"}} {count}")?;
        }
        writeln!(text, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}")?;
        writeln!(text, "{name}_sum{{{labels}}} {}\n{name}_count{{{labels}}} {count}", self.sum)
    }
}
