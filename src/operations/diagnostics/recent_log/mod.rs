//! The most recent log events, kept in memory for support bundles.
//!
//! Warnings, informational events, debug events and slow requests each have their own buffer, so a flood of one class evicts
//! no other. Within a `buffer`, a repeating message replaces its own older lines.
//!
//! Events are redacted when they are read, which keeps logging cheap. Libraries may log whole payloads, so their text is never stored:
//! a library's warning leaves only its time and source location.

mod buffer;

use std::cell::Cell;
use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::Location;
use std::sync::LazyLock;

use jiff::Timestamp;
use kontiki_base::metrics::{counters, gauges, register};
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec, Registry};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use self::buffer::{Buffer, Slot};
use super::redact::{HIDDEN, Redactor};
use crate::top::SLOW_LOG_TARGET;

/// The values of the metric label `level`, one per buffer.
const CLASSES: [&str; 4] = ["warning", "info", "debug", "slow-request"];
/// The fields that say whom a message is about, and why. Lines that differ in one of them are not repeats.
const TOPIC_FIELDS: [&str; 7] = ["api_service", "authorizer", "cause", "issuer", "member", "peer", "webhook"];
/// A longer field value is truncated.
const MAX_VALUE_BYTES: usize = 1000;

struct Metrics {
    bytes: IntGaugeVec,
    evicted: IntCounterVec,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    bytes: gauges("kontiki_recent_log_bytes", "Memory of the log lines that are kept for support bundles.", &["level"]),
    evicted: counters(
        "kontiki_recent_log_evicted_lines_total",
        "Log lines that are no longer kept for support bundles, because newer lines have replaced them.",
        &["level"],
    ),
});
kontiki_base::catalog_metrics!(METRICS);

static LOG: LazyLock<Mutex<RecentLog>> = LazyLock::new(Mutex::default);

thread_local! {
    static IS_MUTED: Cell<bool> = const { Cell::new(false) };
}

/// Adds the metrics to the registry of a witness.
pub fn register_metrics(registry: &Registry) {
    register(registry, Ok(METRICS.bytes.clone()));
    register(registry, Ok(METRICS.evicted.clone()));
}

/// Ignores all further events of the calling thread, like [`kontiki_base::stderr::mute_this_thread`].
pub fn mute_this_thread() {
    IS_MUTED.set(true);
}

/// Keeps an event that has passed the log level.
pub fn record(event: &Event<'_>) {
    let metadata = event.metadata();
    let is_own = metadata.target().starts_with("kontiki");
    let is_warning = *metadata.level() <= Level::WARN;
    if IS_MUTED.get() || !(is_own || is_warning) {
        return;
    }

    let mut entry = Entry::new(*metadata.level(), metadata.target(), metadata.line().unwrap_or_default());
    if is_own {
        entry.fields.reserve_exact(metadata.fields().len());
        event.record(&mut entry);
    } else {
        entry.add_safe("message", HIDDEN);
        entry.add_safe("line", metadata.line().unwrap_or_default());
    }
    LOG.lock().push(entry);
}

/// Keeps the location of a panic. Its message may quote any value.
pub fn record_panic(location: &Location<'_>) {
    let mut entry = Entry::new(Level::ERROR, "panic", location.line());
    entry.add_safe("location", location);
    // The panicking thread may hold the lock.
    if let Some(mut log) = LOG.try_lock() {
        log.push(entry);
    }
}

/// The kept events as redacted lines, oldest first. Leading comments say how many older lines were evicted.
pub fn render(redactor: &Redactor) -> String {
    // Redact a copy, so that no logging thread waits.
    let log = LOG.lock().clone();

    let mut text = String::new();
    for (class, buffer) in CLASSES.iter().zip(&log.buffers).filter(|(_, buffer)| buffer.evicted > 0) {
        text += &format!("# {} older {class} lines are no longer in memory\n", buffer.evicted);
    }
    let mut slots: Vec<&Slot> = log.buffers.iter().flat_map(|buffer| &buffer.slots).collect();
    slots.sort_by_key(|slot| slot.entry.sequence);
    for Slot { entry, evicted_repeats, first_seen, .. } in slots {
        text += &entry.line(redactor);
        if *evicted_repeats > 0 {
            text += &format!(" earlier_repeats={evicted_repeats} first_seen={first_seen:.6}");
        }
        text.push('\n');
    }
    text
}

#[derive(Clone, Default)]
struct RecentLog {
    /// In the order of [`CLASSES`].
    buffers: [Buffer; CLASSES.len()],
    next_sequence: u64,
}

impl RecentLog {
    fn push(&mut self, mut entry: Entry) {
        entry.sequence = self.next_sequence;
        self.next_sequence += 1;

        let class = match entry.level {
            Level::ERROR | Level::WARN => 0,
            _ if entry.target == SLOW_LOG_TARGET => 3,
            Level::INFO => 1,
            _ => 2,
        };
        let buffer = &mut self.buffers[class];
        let evicted = buffer.push(entry);
        if evicted > 0 {
            METRICS.evicted.with_label_values(&[CLASSES[class]]).inc_by(evicted);
        }
        METRICS.bytes.with_label_values(&[CLASSES[class]]).set(buffer.bytes as i64);
    }
}

#[derive(Clone)]
struct Entry {
    /// Orders the entries of all buffers, even if the clock jumps.
    sequence: u64,
    time: Timestamp,
    level: Level,
    target: &'static str,
    source_line: u32,
    fields: Vec<EntryField>,
}

#[derive(Clone)]
struct EntryField {
    name: &'static str,
    value: Box<str>,
    /// False for numbers and source locations.
    needs_redaction: bool,
}

impl Entry {
    fn new(level: Level, target: &'static str, source_line: u32) -> Entry {
        Entry { sequence: 0, time: Timestamp::now(), level, target, source_line, fields: Vec::new() }
    }

    fn add_safe(&mut self, name: &'static str, value: impl ToString) {
        self.fields.push(EntryField { name, value: value.to_string().into(), needs_redaction: false });
    }

    fn bytes(&self) -> usize {
        let values: usize = self.fields.iter().map(|field| field.value.len()).sum();
        size_of::<Slot>() + self.fields.capacity() * size_of::<EntryField>() + values
    }

    fn has_same_statement(&self, other: &Entry) -> bool {
        self.source_line == other.source_line && self.target == other.target
    }

    /// A hash that the repeats of a message share.
    fn topic(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let has_cause = self.fields.iter().any(|field| field.name == "cause");
        for EntryField { name, value, .. } in &self.fields {
            if TOPIC_FIELDS.contains(name) {
                value.hash(&mut hasher);
            } else if *name == "message" || (*name == "error" && !has_cause) {
                // Counts, times, ports and IDs vary between repeats.
                let words = value.split(' ').filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit()));
                words.for_each(|word| word.hash(&mut hasher));
            }
        }
        hasher.finish()
    }

    fn line(&self, redactor: &Redactor) -> String {
        let mut line = format!("{:.6} {:>5} {}:", self.time, self.level, self.target);
        for EntryField { name, value, needs_redaction } in &self.fields {
            let value = if *needs_redaction { redactor.field(name, value) } else { value.to_string() };
            line += &match *name {
                "message" => format!(" {value}"),
                _ if value.contains(' ') => format!(" {name}={value:?}"),
                _ => format!(" {name}={value}"),
            };
        }
        line
    }
}

impl Visit for Entry {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add_safe(field.name(), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add_safe(field.name(), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add_safe(field.name(), value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let mut text = LimitedText::default();
        if write!(text, "{value:?}").is_err() {
            // Drop the incomplete word: the start of a URL's password could pass for a host and a port.
            text.0.truncate(text.0.rfind(' ').unwrap_or_default());
            text.0 += " …";
        }
        self.fields.push(EntryField { name: field.name(), value: text.0.into(), needs_redaction: true });
    }
}

/// A string that stops the formatting at [`MAX_VALUE_BYTES`].
#[derive(Default)]
struct LimitedText(String);

impl fmt::Write for LimitedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let fitting = text.floor_char_boundary(MAX_VALUE_BYTES - self.0.len());
        self.0 += &text[..fitting];
        if fitting == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}
