//! Measures and rate-limits the downloads of verification rounds, so that they don't saturate a slow link.

use std::cell::RefCell;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::catalog::Catalog;
use crate::repository::SegmentName;
use crate::restore::Observer;
use crate::sender::decisions::verification::MAX_PAUSE;
use crate::sender::error_summary;

/// The estimated overhead of a request for a change segment.
const REQUEST_BYTES: u64 = 1 << 10;
/// The estimated size of one entry in a listing.
const LISTING_ENTRY_BYTES: u64 = 300;
/// The download time that may be used without delay, so that a small backup never waits for the budget.
pub(super) const BURST: Duration = Duration::from_secs(1000);

/// A leaky bucket. Each download adds the time that it would take at the permitted rate, and this debt drains in real time.
#[derive(Default)]
pub(super) struct DownloadBudget {
    debt: Duration,
    /// The uptime at which `debt` was computed.
    updated_at: Duration,
}

impl DownloadBudget {
    /// Charges a download that ended at the uptime `now`.
    pub(super) fn consume(&mut self, bytes: u64, bytes_per_second: u64, now: Duration) {
        let download_time = Duration::from_millis(1000 * bytes / bytes_per_second.max(1));
        let remaining_debt = self.debt.saturating_sub(now - self.updated_at);
        self.debt = (remaining_debt + download_time).min(MAX_PAUSE);
        self.updated_at = now;
    }

    /// How long the next round must wait, counted from the last download.
    pub(super) fn delay(&self) -> Duration {
        self.debt.saturating_sub(BURST)
    }
}

/// A snapshot that the test restore couldn't read.
pub(super) struct SkippedSnapshot {
    pub(super) name: String,
    pub(super) reason: String,
}

/// Counts the bytes that one round downloads, and collects the snapshots that its test restore skips.
#[derive(Default)]
pub(super) struct Downloads {
    bytes: Arc<AtomicU64>,
    skipped: RefCell<Vec<SkippedSnapshot>>,
}

impl Downloads {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(super) fn count_listing(&self, entries: usize) {
        self.bytes.fetch_add(LISTING_ENTRY_BYTES * entries as u64, Relaxed);
    }

    pub(super) fn count_segment(&self, catalog: &Catalog, segment: SegmentName) {
        let size = catalog.listing.segment_bytes(segment);
        self.bytes.fetch_add(REQUEST_BYTES + size, Relaxed);
    }

    pub(super) fn take_skipped(&self) -> Vec<SkippedSnapshot> {
        self.skipped.take()
    }
}

impl Observer for Downloads {
    fn reading(&self, snapshot: Box<dyn Read>) -> Box<dyn Read> {
        Box::new(CountingReader { inner: snapshot, bytes: self.bytes.clone() })
    }

    fn skipped(&self, snapshot: Option<&str>, error: &anyhow::Error) {
        if let Some(name) = snapshot {
            self.skipped.borrow_mut().push(SkippedSnapshot { name: name.to_owned(), reason: error_summary(error) });
        }
    }
}

struct CountingReader {
    inner: Box<dyn Read>,
    bytes: Arc<AtomicU64>,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.bytes.fetch_add(length as u64, Relaxed);
        Ok(length)
    }
}
