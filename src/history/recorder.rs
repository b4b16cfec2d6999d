//! Turns the store's events into changes, and keeps the archive within its limits.
//!
//! Changes are buffered and then written as a block, whose [`Span`] gives the revisions and times that it covers. The *position*
//! is the last revision that was examined. An archive with a gap is useless, so after any error it is deleted and starts anew.

use std::io;
use std::sync::Arc;

use kontiki_storage::{Applied, KeptEvent, Key, Origin, Revision, View};

use crate::block::Span;
use crate::change::{Change, EventClass, Kind, ONLY_STATUS, PURGED, Version};
use crate::metrics::METRICS;
use crate::piece::is_volatile;
use crate::purge::{Purges, purged_by};
use crate::reader::{ArchiveFile, Reader};
use crate::segments::{Segment, Segments};
use crate::{Error, Options};

const SECOND: u64 = 1_000_000;
/// A block ends once its changes have about this size. A query about one object decodes whole blocks.
const BLOCK_BYTES: usize = 256 << 10;
/// The assumed size of a change without its version.
const CHANGE_BYTES: usize = 100;
/// A file holds 1/N of the archive's maximum age or size. Files are deleted whole, so this is the precision of both limits.
const TARGET_SEGMENT_COUNT: u64 = 64;
/// With this many files, only size starts a new file. Files don't expire while the backup is down, and a reader opens them all.
const MAX_SEGMENTS_BY_AGE: usize = 2 * TARGET_SEGMENT_COUNT as usize;
/// Without changes, an empty block records the position after this time or this many revisions. After a crash, the store
/// must still have the events since then. It retains them for 5 minutes.
const POSITION_INTERVAL: u64 = 120 * SECOND;
const POSITION_REVISIONS: Revision = 1000;
/// A time that is further ahead of this replica's clock counts as unknown. It would otherwise delay all later ones.
const MAX_SKEW: u64 = 10 * SECOND;
/// A clock that was set back by more than this was wrong before, and so are the archived times.
const MAX_SETBACK: u64 = 3600 * SECOND;

/// The parts of a [`Change`] that depend on its event. The others come from the transaction.
struct EventChange {
    key: Key,
    kind: Kind,
    before: Version,
    is_status_only: bool,
}

pub(crate) struct Recorder {
    options: Options,
    segments: Segments,
    cluster: u64,
    /// The span of the next block. `None` until the archive begins, with the first transaction that has a time.
    span: Option<Span>,
    /// The position that the last written block records.
    written_revision: Revision,
    /// When the last block was written.
    written_at: u64,
    /// No later revision has a change that a backup needs.
    last_change: Revision,
    pending: Vec<Change>,
    pending_bytes: usize,
    /// The origin (user, verb and time) of the last dated transaction. The events of one transaction share the `Arc`.
    origin: Option<Arc<Origin>>,
    has_space: bool,
    /// The backup still needs the changes after this revision, so they don't expire. The size limit still applies.
    pub(crate) held_after: Revision,
    /// Files that should have been deleted are still there.
    pub(crate) has_undeleted_files: bool,
}

impl Recorder {
    pub(crate) fn open(options: Options) -> io::Result<Recorder> {
        let (segments, last) = Segments::open(&options.directory, options.encryption.clone())?;
        Ok(Recorder {
            options,
            segments,
            cluster: 0,
            span: last.map(|last| Span { begins: last.ends, ..last }),
            written_revision: last.map_or(0, |last| last.upto),
            written_at: last.map_or(0, |last| last.ends),
            last_change: last.map_or(0, |last| last.upto),
            pending: Vec::new(),
            pending_bytes: 0,
            origin: None,
            has_space: true,
            held_after: Revision::MAX,
            has_undeleted_files: false,
        })
    }

    /// The last revision that was considered.
    pub(crate) fn position(&self) -> Option<Revision> {
        self.span.map(|span| span.upto)
    }

    /// Sets the cluster ID. If the archive belongs to another cluster, deletes it and returns false.
    pub(crate) fn belongs_to(&mut self, cluster: u64) -> bool {
        self.cluster = cluster;
        let is_own = self.span.is_none_or(|span| span.cluster == cluster);
        if !is_own {
            self.reset("cluster", "it belongs to another cluster");
        }
        is_own
    }

    /// Archives a batch of applied events, skipping those up to the current position.
    pub(crate) fn record(&mut self, applied: &Applied<KeptEvent>, now: u64, purges: &mut Purges) {
        if self.position().is_some_and(|position| position < applied.after) {
            self.reset("gap", "this replica has missed events that are no longer retained");
        }
        let known = self.position();
        for events in applied.events.chunk_by(|event, next| event.revision == next.revision) {
            if Some(events[0].revision) > known {
                self.run_or_reset(|recorder| recorder.add_revision(events, now, purges));
            }
        }
        if let Some(span) = &mut self.span {
            span.upto = span.upto.max(applied.upto);
        }
    }

    /// Buffers the changes of one revision, and writes the block if it is full.
    fn add_revision(&mut self, events: &[Arc<KeptEvent>], now: u64, purges: &mut Purges) -> io::Result<()> {
        let revision = events[0].revision;
        let origin = events[0].origin.as_ref();
        let dated = origin.filter(|origin| origin.time <= now.saturating_add(MAX_SKEW));
        let is_new_transaction =
            |origin: &&Arc<Origin>| self.origin.as_ref().is_none_or(|last| !Arc::ptr_eq(last, origin));
        if let Some(origin) = dated.filter(is_new_transaction) {
            self.advance_clock(origin, revision, now)?;
            self.set_undated(false, now)?;
        }

        let Some(Span { ends: time, .. }) = self.span else { return Ok(()) };
        for event in events {
            let change = match purged_by(event) {
                Some(key) => Some(self.purge(&key, revision, now, purges)?),
                None => self.change_of(event),
            };
            let Some(EventChange { key, kind, before, is_status_only }) = change else { continue };

            self.set_undated(dated.is_none(), now)?;
            let (user, mut verb) = origin.map(|origin| (origin.user.clone(), origin.verb.clone())).unwrap_or_default();
            if is_status_only {
                verb.push_str(ONLY_STATUS);
            }
            if !is_volatile(key.table()) {
                self.last_change = revision;
            }
            self.pending_bytes += CHANGE_BYTES + before.bytes();
            self.pending.push(Change { key, revision, time, user, verb, kind, before });
        }
        if let Some(span) = &mut self.span {
            span.upto = revision;
        }
        if self.pending_bytes >= BLOCK_BYTES { self.write_block(now) } else { Ok(()) }
    }

    /// Removes a key's earlier versions from the archive, and returns the change that records this purge.
    fn purge(&mut self, key: &str, revision: Revision, now: u64, purges: &mut Purges) -> io::Result<EventChange> {
        self.write_block(now)?;
        let versions = self.segments.purge(key)?;
        purges.note(revision, versions);

        // `Deleted` marks a purge that has found nothing, which listings hide. It still applies to the versions in the backup.
        let kind = if versions == 0 { Kind::Deleted } else { Kind::Added };
        Ok(EventChange { key: format!("{PURGED}{key}").into(), kind, before: Version::Absent, is_status_only: false })
    }

    /// Converts an ordinary event. `None` if it isn't archived.
    fn change_of(&self, event: &Arc<KeptEvent>) -> Option<EventChange> {
        let event = event.open();
        let class = self.options.included.classify(&event);
        if class == EventClass::Skipped {
            return None;
        }

        let kind = match (&event.previous, &event.record) {
            (None, _) => Kind::Added,
            (_, None) => Kind::Deleted,
            _ => Kind::Modified,
        };
        let before = Version::of(event.previous.as_deref());
        Some(EventChange { key: event.key.clone(), kind, before, is_status_only: class == EventClass::StatusOnly })
    }

    /// Gives each transaction a later time than the one before, so that a time names a state.
    fn advance_clock(&mut self, origin: &Arc<Origin>, revision: Revision, now: u64) -> io::Result<()> {
        // Only a client's write proves that the clock is right now. A machine without a clock battery may boot with any time,
        // but then rejects all client certificates.
        let clock_was_set_back =
            |span: Span| origin.is_client() && span.ends > now.max(origin.time).saturating_add(MAX_SETBACK);
        let begins = origin.time.saturating_sub(1);
        if let Some(span) = self.span.filter(|span| clock_was_set_back(*span)) {
            self.write_block(now)?;
            announce_reset("clock", "the clock was set back");
            self.segments.retire();
            self.span = Some(Span { begins, ends: begins, is_undated: false, ..span });
        }

        if self.span.is_none() && self.has_space {
            self.written_revision = revision - 1;
            self.last_change = revision - 1;
            self.span =
                Some(Span { cluster: self.cluster, upto: revision - 1, begins, ends: begins, is_undated: false });
        }
        if let Some(span) = &mut self.span {
            span.ends = origin.time.max(span.ends + 1);
        }
        self.origin = Some(origin.clone());
        Ok(())
    }

    /// Events from the disk or a snapshot have no time. They get blocks of their own, which end with the next known time.
    fn set_undated(&mut self, is_undated: bool, now: u64) -> io::Result<()> {
        if self.span.is_some_and(|span| span.is_undated != is_undated) {
            self.write_block(now)?;
            if let Some(span) = &mut self.span {
                span.is_undated = is_undated;
            }
        }
        Ok(())
    }

    /// Writes the buffered changes as a block. An empty block records only the position.
    fn write_block(&mut self, now: u64) -> io::Result<()> {
        let Some(span) = self.span else { return Ok(()) };
        let max_bytes = self.options.max_bytes / TARGET_SEGMENT_COUNT;
        let has_many_files = self.segments.all().len() >= MAX_SEGMENTS_BY_AGE;
        let max_age = if has_many_files { u64::MAX } else { self.retention() / TARGET_SEGMENT_COUNT };
        let is_full =
            |segment: &Segment| segment.bytes >= max_bytes || span.ends.saturating_sub(segment.begins) >= max_age;
        self.segments.append(self.written_revision, span, &self.pending, is_full)?;
        METRICS.changes.inc_by(self.pending.len() as u64);
        self.pending = Vec::new();
        self.pending_bytes = 0;
        self.span = Some(Span { begins: span.ends, ..span });
        self.written_revision = span.upto;
        self.written_at = now;
        self.shrink(self.options.max_bytes, now)
    }

    /// Deletes the oldest files while they are expired or exceed `max_bytes`. The newest file stays, because it has the position.
    /// A file ends where the next one begins.
    fn shrink(&mut self, max_bytes: u64, now: u64) -> io::Result<()> {
        let oldest = now.saturating_sub(self.retention());
        while let (Some(first), Some(next)) = (self.segments.all().front(), self.segments.all().get(1)) {
            let has_expired = (first.is_retired || next.begins <= oldest) && next.after <= self.held_after;
            if !has_expired && self.segments.bytes() <= max_bytes {
                break;
            }
            self.segments.drop_oldest()?;
        }
        Ok(())
    }

    /// Writes buffered changes, enforces the limits, and re-encrypts outdated files. While the disk is nearly full, each call
    /// halves the archive.
    pub(crate) fn maintain(&mut self, now: u64, has_space: bool) {
        self.has_space = has_space;
        if !has_space && self.segments.all().len() > 1 {
            self.run_or_reset(|recorder| recorder.shrink(recorder.segments.bytes() / 2, now));
        } else if !has_space && self.span.is_some() {
            self.reset("space", "the disk is nearly full");
        }

        let revisions = self.position().map_or(0, |position| position.saturating_sub(self.written_revision));
        let is_position_stale = revisions > 0 && now.abs_diff(self.written_at) >= POSITION_INTERVAL;
        let is_due = is_position_stale || revisions >= POSITION_REVISIONS;
        self.run_or_reset(|recorder| {
            if is_due || !recorder.pending.is_empty() {
                recorder.write_block(now)?;
            }
            recorder.shrink(recorder.options.max_bytes, now)?;
            recorder.segments.reseal()
        });
        METRICS.bytes.set(self.segments.bytes() as i64);
        METRICS.begins.set(self.begins(now).map_or(0, |begins| begins / SECOND) as i64);
    }

    /// The last revision that may have a change that a backup needs. `None` if the archive hasn't begun.
    pub(crate) fn last_change(&self) -> Option<Revision> {
        self.span.map(|_| self.last_change)
    }

    pub(crate) fn close(&mut self) {
        self.run_or_reset(|recorder| recorder.write_block(recorder.written_at).and_then(|()| recorder.segments.sync()));
    }

    /// Opens a reader for the archive up to `view`. `with_retired` includes the files from before the clock was set back.
    pub(crate) fn read(&mut self, view: View, now: u64, with_retired: bool) -> Result<Reader, Error> {
        if !self.pending.is_empty() {
            self.run_or_reset(|recorder| recorder.write_block(now));
        }
        let (span, begins) = self.span.zip(self.begins(now)).ok_or(Error::NotBegun)?;
        if span.upto < view.revision() {
            return Err(Error::Behind);
        }

        let open = |segment @ &Segment { bytes, begins, after, .. }| {
            Ok(ArchiveFile { file: Arc::new(self.segments.open_file(segment)?), bytes, begins, after })
        };
        let segments = || self.segments.all().iter().filter(|segment| with_retired || !segment.is_retired);
        let files = segments().map(open).collect::<io::Result<_>>()?;
        Ok(Reader {
            view,
            begins,
            ends: span.ends,
            files,
            after: segments().next().map_or(self.written_revision, |oldest| oldest.after),
            backfilled: None,
            included: self.options.included,
            floor: 0,
            tables: None,
            undated_since: span.is_undated.then_some(span.ends),
            max_bytes: self.options.max_answer_bytes,
            encryption: self.segments.encryption().clone(),
        })
    }

    /// The earliest time whose state is known.
    fn begins(&self, now: u64) -> Option<u64> {
        let oldest = self.segments.all().iter().find(|segment| !segment.is_retired);
        let first = oldest.map_or(self.span?.begins, |oldest| oldest.begins);
        Some(first.max(now.saturating_sub(self.retention())))
    }

    fn retention(&self) -> u64 {
        self.options.retention.as_micros().try_into().unwrap_or(u64::MAX)
    }

    /// Runs `step`, and resets the archive if it fails, because a change may then be missing.
    fn run_or_reset(&mut self, step: impl FnOnce(&mut Recorder) -> io::Result<()>) {
        if let Err(error) = step(self) {
            self.reset("error", &error.to_string());
        }
    }

    /// Deletes the archive. `reason` is a metric label, and `cause` is logged.
    fn reset(&mut self, reason: &str, cause: &str) {
        announce_reset(reason, cause);
        self.span = None;
        self.pending = Vec::new();
        self.pending_bytes = 0;
        let cleared = self.segments.clear();
        self.has_undeleted_files = cleared.is_err();
        if let Err(error) = cleared {
            tracing::error!(directory = %self.options.directory.display(), %error, "can't delete the change history");
        }
    }
}

fn announce_reset(reason: &str, cause: &str) {
    tracing::warn!(cause, "the change history was reset; other replicas may still have the earlier history");
    METRICS.resets.with_label_values(&[reason]).inc();
}
