//! Event stream of a watch. Large objects are sent without a copy from the store or from the cache of representations,
//! so events that a client hasn't read yet take no extra memory. Copies count as memory of the client, and its
//! watches pause while it holds too much.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::Stream;
use kontiki_api::codec::Media;
use kontiki_api::codec::protobuf::{self, ENVELOPE_END, length_with_prefix};
use kontiki_api::error::Result;
use kontiki_base::metrics::Counted;
use kontiki_limits::compute;
use kontiki_limits::connections::Connection;
use kontiki_limits::memory::{Charge, Kind};
use kontiki_storage::{Event, Record, Revision};
use serde_json::Value;

use super::SHARED_FROM;
use super::represent::{Representation, plain, told};
use crate::resources::metrics::{METRICS, Watched};
use crate::resources::selection::Change;
use crate::resources::versions::Source;
use crate::resources::watch::{Notice, Watch};

/// Maximum number of notices that are converted in one batch.
const CONVERSION_BATCH_SIZE: usize = 100;
const CONVERSION_BATCH_BYTES: usize = 2 << 20;
/// Target size of a chunk of notices, in bytes.
const CHUNK: usize = kontiki_limits::body::WATCH_CHUNK;

pub(super) fn stream(
    representation: Arc<Representation>,
    watch: Watch,
    connection: Arc<Connection>,
) -> impl Stream<Item = Bytes> + Send {
    let sent = METRICS.watched(watch.resource());
    let frames = Frames {
        watch,
        representation,
        connection,
        held: None,
        sent,
        columns: true,
        is_over: false,
        chunks: VecDeque::new(),
        chunk: Vec::new(),
    };
    futures_util::stream::unfold(frames, |mut frames| async move {
        while frames.chunks.is_empty() {
            if frames.is_over {
                return None;
            }
            let next = match frames.held.take() {
                Some(held) => held,
                None => frames.watch.next().await?,
            };
            if !frames.connection.has_room() {
                let _paused = Counted::new(METRICS.paused_watches.clone());
                tokio::select! {
                    () = frames.connection.room() => {}
                    () = frames.watch.ended() => return None,
                }
            }
            frames = if frames.representation.needs_converter() {
                frames.convert(next).await
            } else if frames.takes_long(&next) {
                let is_shared = frames.representation.media() == Media::Protobuf && size(&next) >= compute::LARGE;
                let _reserved = frames.reserve(if is_shared { 0 } else { size(&next).max(CHUNK) });
                compute::run(move || frames.fill(next)).await
            } else {
                frames.fill(next)
            };
        }
        frames.chunks.pop_front().map(|chunk| (chunk, frames))
    })
}

struct Frames {
    watch: Watch,
    representation: Arc<Representation>,
    connection: Arc<Connection>,
    /// The next notice, if it was too costly for the last chunk.
    held: Option<Notice>,
    sent: Watched,
    /// Whether the next table must include its column definitions.
    columns: bool,
    /// The watch ends after `chunks`.
    is_over: bool,
    /// Chunks to send before `chunk`.
    chunks: VecDeque<Bytes>,
    chunk: Vec<u8>,
}

impl Frames {
    /// Whether encoding may take long because there are many or large objects.
    fn takes_long(&self, next: &Notice) -> bool {
        let is_much = matches!(next, Notice::Initial(_)) || size(next) >= compute::LARGE;
        matches!(next, Notice::Busy) || is_much && !self.representation.is_stored_form()
    }

    /// Counts memory before it is used, because one event wakes all watches before the first has encoded it.
    fn reserve(&self, bytes: usize) -> Charge {
        // Not as a response: the client can't read it yet.
        self.connection.charge(Kind::Request, bytes)
    }

    /// Returns the next notice if it is ready and has less than `max_bytes`.
    fn more(&mut self, max_bytes: usize) -> Option<Notice> {
        self.held = self.watch.ready();
        self.held.take_if(|next| !matches!(next, Notice::Busy) && size(next) < max_bytes)
    }

    /// Encodes `next` and the notices that are ready after it.
    fn fill(mut self, next: Notice) -> Frames {
        let mut next = Some(next);
        while let Some(notice) = next {
            self.tell(notice);
            let is_full = !self.chunks.is_empty() || self.chunk.len() >= CHUNK;
            next = if is_full { None } else { self.more(compute::LARGE) };
        }
        self.end_chunk();
        self
    }

    /// Like [`Self::fill`], but calls a webhook to convert the objects first. The watch ends if the conversion fails.
    async fn convert(mut self, next: Notice) -> Frames {
        let (mut bytes, mut notices) = (size(&next), vec![next]);
        while notices.len() < CONVERSION_BATCH_SIZE
            && let Some(notice) = self.more(CONVERSION_BATCH_BYTES.saturating_sub(bytes))
        {
            bytes += size(&notice);
            notices.push(notice);
        }
        let _reserved = self.reserve(bytes);
        if matches!(notices[0], Notice::Busy) {
            tokio::task::yield_now().await;
        }
        let source = |notice: &Notice| match notice {
            Notice::Initial(record) => Some(Source::Record(record.clone())),
            Notice::Event(event, change) => Some(shown(event.clone(), *change)),
            Notice::Bookmark { .. } | Notice::Busy | Notice::Error(_) => None,
        };
        let representation = self.representation.clone();
        match representation.prepare(notices.iter().filter_map(source).collect()).await {
            Ok(_converted) => notices.into_iter().for_each(|notice| self.tell(notice)),
            Err(error) => {
                self.tell(Notice::Error(error));
                self.is_over = true;
            }
        }
        self.end_chunk();
        self
    }

    fn tell(&mut self, notice: Notice) {
        let before = self.length();
        self.encode(notice);
        let length = self.length() - before;
        if length > 0 {
            self.sent.event(length);
        }
    }

    fn length(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.chunk.len()
    }

    fn encode(&mut self, notice: Notice) {
        match notice {
            Notice::Initial(record) => self.object(Change::Added, &Source::Record(record)),
            Notice::Event(event, change) => self.object(change, &shown(event, change)),
            Notice::Bookmark { revision, initial_end } => {
                let object = self.representation.bookmark(revision, initial_end);
                let object = self.representation.shaped(object, std::mem::take(&mut self.columns));
                self.made("BOOKMARK", &object);
            }
            Notice::Busy => {}
            Notice::Error(error) => self.made("ERROR", &error.to_status()),
        }
    }

    /// Encodes an event for a stored object. Objects that can't be decoded are skipped, and the watch continues.
    fn object(&mut self, change: Change, source: &Source) {
        let representation = self.representation.clone();
        if representation.media() == Media::Protobuf {
            if let Some((kind, version, message)) = told(representation.message(source)) {
                let opening = protobuf::envelope(&version, kind, message.len());
                self.begin_message(change.name(), opening.len() + message.len() + ENVELOPE_END.len());
                self.chunk.extend_from_slice(&opening);
                self.add(message);
                self.chunk.extend_from_slice(ENVELOPE_END);
            }
            return;
        }
        if representation.is_stored(source) {
            if told(source.check()).is_some() {
                self.begin_line(change.name());
                stored(source).into_iter().for_each(|part| self.add(part));
                self.chunk.extend_from_slice(b"}\n");
            }
            return;
        }
        let before = self.chunk.len();
        self.begin_line(change.name());
        let written: Result<()> = representation.write(source, self.columns, &mut self.chunk);
        match told(written) {
            Some(()) => {
                self.columns = false;
                self.chunk.extend_from_slice(b"}\n");
            }
            None => self.chunk.truncate(before),
        }
    }

    /// Encodes an event for an object that is not stored.
    fn made(&mut self, change: &str, object: &Value) {
        if self.representation.media() == Media::Protobuf {
            let (_, body) = plain(Media::Protobuf, object, false);
            self.begin_message(change, body.len());
            self.chunk.extend_from_slice(&body);
            return;
        }
        self.begin_line(change);
        // Writing into memory can't fail.
        let _ = serde_json::to_writer(&mut self.chunk, object);
        self.chunk.extend_from_slice(b"}\n");
    }

    fn begin_line(&mut self, change: &str) {
        for part in ["{\"type\":\"", change, "\",\"object\":"] {
            self.chunk.extend_from_slice(part.as_bytes());
        }
    }

    /// Writes what precedes an object's protobuf body of this length: the length of the event in four bytes, then
    /// `WatchEvent{type: 1, object: 2{raw: 1}}`.
    fn begin_message(&mut self, change: &str, body: usize) {
        let object = length_with_prefix(1, body);
        let event = length_with_prefix(1, change.len()) + length_with_prefix(2, object);
        self.chunk.extend_from_slice(&u32::try_from(event).unwrap_or(u32::MAX).to_be_bytes());
        protobuf::write_bytes(&mut self.chunk, 1, change.as_bytes());
        protobuf::write_length(&mut self.chunk, 2, object);
        protobuf::write_length(&mut self.chunk, 1, body);
    }

    fn add(&mut self, bytes: Bytes) {
        if bytes.len() < SHARED_FROM {
            self.chunk.extend_from_slice(&bytes);
        } else {
            self.end_chunk();
            self.chunks.push_back(bytes);
        }
    }

    fn end_chunk(&mut self) {
        let chunk = Bytes::from(std::mem::take(&mut self.chunk));
        match chunk.len() {
            0 => {}
            // These are counted when they are sent.
            1..=CHUNK => self.chunks.push_back(chunk),
            length => self.chunks.push_back(self.connection.charge(Kind::Response, length).guard(chunk)),
        }
    }
}

/// The size of a notice's stored object, in bytes.
fn size(notice: &Notice) -> usize {
    let record = match notice {
        Notice::Initial(record) => Some(record),
        Notice::Event(event, Change::Deleted) => event.previous.as_ref(),
        Notice::Event(event, _) => event.record.as_ref(),
        Notice::Bookmark { .. } | Notice::Busy | Notice::Error(_) => None,
    };
    record.map_or(0, |record| record.value.len())
}

/// Returns the object that an event shows. A deleted object has its last state and the revision of the deletion.
fn shown(event: Arc<Event>, change: Change) -> Source {
    match &event.record {
        Some(record) if change != Change::Deleted => Source::Record(record.clone()),
        _ => Source::Deleted(event),
    }
}

/// Returns the stored bytes of an object as slices of the store's memory.
fn stored(source: &Source) -> Vec<Bytes> {
    match source {
        Source::Deleted(event) => {
            event.previous.as_ref().map_or_else(Vec::new, |record| at_revision(record, event.revision))
        }
        source => vec![source.stored()],
    }
}

/// Returns a record's value with another revision, without copying the rest.
fn at_revision(record: &Record, revision: Revision) -> Vec<Bytes> {
    let value = &record.value;
    let span = record.revision_span.map(|(at, length)| (at as usize, (at + length) as usize));
    match span.filter(|(_, end)| *end <= value.len()) {
        Some((start, end)) => vec![value.slice(..start), revision.to_string().into(), value.slice(end..)],
        None => vec![value.clone()],
    }
}

#[cfg(test)]
mod tests {
    use kontiki_storage::{Command, LogPosition, Options, Proposal, Store, Transaction, Write};

    use super::*;

    #[test]
    fn changing_the_revision_does_not_copy_the_object() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Options::default()).unwrap();
        let start = r#"{"metadata":{"resourceVersion":""#;
        let value = format!(r#"{start}"}},"data":"{}"}}"#, "x".repeat(SHARED_FROM));
        let revision_at = Some(start.len() as u32);
        let put = Write::Put { key: "configmaps/a/b".into(), value: value.into(), revision_at, expires_at: None };
        let command = Command::Transact(Transaction { conditions: Vec::new(), writes: vec![put] });
        let position = LogPosition { index: 1, ..LogPosition::default() };
        store.apply(position, [&Proposal { client: 0, sequence: 0, acknowledged: 0, command }]).unwrap();
        let view = store.view();
        let record = view.get("configmaps/a/b").unwrap();

        let parts = at_revision(record, 1234);
        assert_eq!(parts.concat(), record.value_at(1234));
        let inside = |part: &Bytes| record.value.as_ptr_range().contains(&part.as_ptr());
        assert_eq!([inside(&parts[0]), inside(&parts[1]), inside(&parts[2])], [true, false, true]);
    }
}
