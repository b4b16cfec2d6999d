//! Divides the measured memory of this process into [`Part`]s, so that advice can name the cause of a shortage.
//!
//! Only the total is measured. Most parts are estimates, and what they leave of the total is [`Part::Unexplained`].

use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::footprint::{Level, Reading};
use crate::metrics::METRICS;
use crate::sizing::{CONNECTION_BYTES, WATCH_BYTES};
use crate::{compute, sockets};

/// How long the cause of a shortage is reused at the same level. A breakdown walks over all tables.
const CAUSE_LIFETIME: Duration = Duration::from_secs(1);

/// A use of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Includes the compiled form of roles and policies.
    Objects,
    InternalRecords,
    WatchHistory,
    Caches,
    Database,
    /// Includes socket buffers and unread responses.
    Connections,
    /// Request bodies, decoded objects and open watches.
    Requests,
    /// What an empty replica needs.
    Base,
    Unexplained,
}

impl Part {
    pub const ALL: [Part; 9] = [
        Part::Objects,
        Part::InternalRecords,
        Part::WatchHistory,
        Part::Caches,
        Part::Database,
        Part::Connections,
        Part::Requests,
        Part::Base,
        Part::Unexplained,
    ];

    /// The name in messages.
    pub fn name(self) -> &'static str {
        match self {
            Part::Objects => "objects",
            Part::InternalRecords => "internal records",
            Part::WatchHistory => "watch history",
            Part::Caches => "caches",
            Part::Database => "database",
            Part::Connections => "connections",
            Part::Requests => "requests",
            Part::Base => "base",
            Part::Unexplained => "unexplained",
        }
    }

    /// The name in JSON.
    pub fn key(self) -> &'static str {
        match self {
            Part::InternalRecords => "internalRecords",
            Part::WatchHistory => "watchHistory",
            one_word => one_word.name(),
        }
    }

    /// What to do if this part makes memory short, without a final period.
    pub fn advice(self) -> &'static str {
        match self {
            Part::Objects => {
                "Delete objects, or restart the replica with a higher memory limit. Roles, policies and CRDs take many \
                 times the size that `kontiki usage` shows"
            }
            Part::InternalRecords => {
                "Restart the replica with a higher memory limit. Kontiki can't drop records such as revocations"
            }
            Part::WatchHistory => {
                "Find the client that writes the most with `kontiki top --sort-by bytes`, or raise the memory limit"
            }
            Part::Caches => "The replica drops its caches by itself. If the shortage lasts, raise the memory limit",
            Part::Database => "Lower --storage-memory-budget if you have set it, or raise the memory limit",
            Part::Connections => {
                "Stop the clients that open many connections or don't read their responses, or raise the memory \
                 limit. `kontiki top --sort-by watches` lists the clients"
            }
            Part::Requests => {
                "Find the client with many watches or large requests with `kontiki top`, or raise the memory limit"
            }
            Part::Base => "Restart the replica with a higher memory limit",
            Part::Unexplained => {
                "If the shortage lasts, run `kontiki support-bundle` for a bug report, and restart the replica with a \
                 higher memory limit"
            }
        }
    }
}

/// The size of each part in bytes. The parts always add up to the measured total.
#[derive(Debug, Clone, Copy)]
pub struct Breakdown([u64; Part::ALL.len()]);

impl Breakdown {
    /// A breakdown in which all memory is still unexplained.
    pub fn of_total(used_bytes: u64) -> Breakdown {
        Breakdown(Part::ALL.map(|part| if part == Part::Unexplained { used_bytes } else { 0 }))
    }

    /// Assigns unexplained memory to a part. An estimate gets at most what is left, so assign the least certain ones last.
    pub fn assign(&mut self, part: Part, bytes: u64) {
        let bytes = bytes.min(self.bytes(Part::Unexplained));
        self.0[Part::Unexplained as usize] -= bytes;
        self.0[part as usize] += bytes;
    }

    /// Assigns the memory of connections and requests.
    pub fn assign_clients(&mut self, watches: usize) {
        let charged = |kind: &str| METRICS.client_bytes.with_label_values(&[kind]).get().max(0) as u64;
        let connections = METRICS.connections.get().max(0) as u64;
        let decoded = compute::Pool::current().map_or(0, |pool| pool.reserved_bytes());
        self.assign(Part::Connections, connections * CONNECTION_BYTES + sockets::buffer_bytes() + charged("response"));
        self.assign(Part::Requests, watches as u64 * WATCH_BYTES + charged("request") + decoded);
    }

    pub fn bytes(&self, part: Part) -> u64 {
        self.0[part as usize]
    }

    pub fn total_bytes(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The largest part other than the base, which nobody can reduce.
    pub fn cause(&self) -> Cause {
        let variable = Part::ALL.into_iter().filter(|part| *part != Part::Base);
        let part = variable.max_by_key(|part| self.bytes(*part)).unwrap_or(Part::Unexplained);
        Cause { part, bytes: self.bytes(part) }
    }
}

/// The part to blame for a shortage.
#[derive(Debug, Clone, Copy)]
pub struct Cause {
    pub part: Part,
    bytes: u64,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "The largest part is {} ({:.0} MiB)", self.part.name(), self.bytes as f64 / f64::from(1 << 20))
    }
}

/// A reading above [`Level::Ample`], with its cause.
#[derive(Debug, Clone, Copy)]
pub struct Shortage {
    pub reading: Reading,
    pub cause: Cause,
    found_at: Instant,
}

static CURRENT: Mutex<Option<Shortage>> = Mutex::new(None);

impl Shortage {
    /// The shortage of this process. `None` while memory is ample.
    pub fn current() -> Option<Shortage> {
        *CURRENT.lock()
    }

    /// Updates [`Shortage::current`]. `breakdown` is called only if memory is short.
    pub fn publish(reading: Reading, breakdown: impl FnOnce() -> Breakdown) {
        let is_recent =
            |last: Shortage| last.reading.level == reading.level && last.found_at.elapsed() < CAUSE_LIFETIME;
        if Shortage::current().is_some_and(is_recent) {
            return;
        }

        let shortage = (reading.level > Level::Ample).then(|| Shortage {
            reading,
            cause: breakdown().cause(),
            found_at: Instant::now(),
        });
        *CURRENT.lock() = shortage;
    }

    /// The bytes that stalled connections should give up, if the process now uses `used_bytes`. Some of them may only be slow.
    /// So they end a shortage that connections have caused, and otherwise only keep writes from being rejected.
    pub fn bytes_to_shed(&self, used_bytes: u64) -> u64 {
        let level = if self.cause.part == Part::Connections { Level::Short } else { Level::Exhausted };
        Reading { used_bytes, ..self.reading }.excess_bytes(level)
    }

    /// Formats a reading, followed by the cause of the current shortage and the advice, if there is a shortage.
    pub fn explain(reading: Reading) -> String {
        Shortage::current().map_or_else(|| reading.to_string(), |current| Shortage { reading, ..current }.to_string())
    }
}

/// Formats the rest of a text that begins with a replica's name.
impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}. {}", self.reading, self.cause, self.cause.part.advice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overestimate_gets_only_what_is_left() {
        let mut breakdown = Breakdown::of_total(100);
        breakdown.assign(Part::Connections, 70);
        breakdown.assign(Part::Objects, 500);
        assert_eq!([breakdown.bytes(Part::Objects), breakdown.total_bytes()], [30, 100]);
        assert_eq!(breakdown.cause().part, Part::Connections);
    }

    #[test]
    fn connections_pay_for_another_part_only_shortly_before_writes_are_rejected() {
        let sheds = |part, percent: u64| {
            let reading = Reading { used_bytes: percent << 30, limit_bytes: 100 << 30, level: Level::Short };
            let shortage = Shortage { reading, cause: Cause { part, bytes: 0 }, found_at: Instant::now() };
            shortage.bytes_to_shed(reading.used_bytes) > 0
        };
        assert!(sheds(Part::Connections, 76));
        assert!(!sheds(Part::Objects, 79));
        assert!(sheds(Part::Objects, 81));
    }

    #[test]
    fn leak_is_blamed_on_neither_objects_nor_the_base() {
        let mut breakdown = Breakdown::of_total(100);
        breakdown.assign(Part::Base, 60);
        breakdown.assign(Part::Objects, 10);
        assert_eq!(breakdown.cause().part, Part::Unexplained);
    }
}
