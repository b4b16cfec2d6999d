//! Encodes the items of a protobuf list, which may be larger than the cache.
//!
//! A protobuf list begins with its total length, so it takes two passes. The first finds the length of each item, which
//! records remember. The second encodes the uncached items while the list is sent. Items enter the cache only while it
//! has room.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::codec::protobuf::Series;
use kontiki_api::discovery::Resource;
use kontiki_api::error::Result;
use kontiki_storage::{Kept, Record};

use super::cache::{Content, Form, Slot, has_room, insert};
use super::{Source, encode_message, message_length};
use crate::selection;

/// How many bytes of messages a list keeps that it has encoded only to learn their length. This is a page of 500 pods.
const MAX_HELD_BYTES: usize = 4 << 20;

/// The encoder for the items of one list.
pub struct Listed {
    resource: Arc<Resource>,
    form: Form,
    /// Speeds up encoding by reusing the parts that an object shares with the previous one.
    series: Series,
    /// The size of the uncached messages that this list holds. See [`MAX_HELD_BYTES`].
    held_bytes: usize,
}

/// A message of a list that is not sent yet.
pub enum Item<R = Arc<Record>> {
    Ready(Bytes),
    /// A record to encode later with [`Listed::message`], and the length of its message.
    Later(R, usize),
}

impl<R> Item<R> {
    pub fn length(&self) -> usize {
        match self {
            Item::Ready(message) => message.len(),
            Item::Later(_, length) => *length,
        }
    }
}

impl Listed {
    /// Creates an encoder for whole objects, or for `PartialObjectMetadata` if `is_whole` is false.
    pub fn new(resource: &Arc<Resource>, is_whole: bool) -> Listed {
        let form = if is_whole { Form::Message } else { Form::MetadataMessage };
        Listed { resource: resource.clone(), form, series: Series::default(), held_bytes: 0 }
    }

    /// The first pass: returns a record's message if there is memory to hold it, and otherwise its length.
    pub(crate) fn item_of(&mut self, record: Kept) -> Result<Item<Kept>> {
        if let Some(message) = self.cached(selection::slot(&record)) {
            return Ok(Item::Ready(message));
        }
        let cached_length = message_length(&self.resource, selection::slot(&record), self.form);
        let cached_length = cached_length.map(|length| length.get(self.resource.node().release()));
        if let Some(length) = cached_length.filter(|length| *length > 0 && !has_room(*length)) {
            return Ok(Item::Later(record, length));
        }

        let (message, is_cached) = self.encode(&record.open())?;
        // Only the first list holds a message, so that many unread lists take no more memory than one.
        let is_held = !is_cached && cached_length == Some(0) && self.held_bytes + message.len() <= MAX_HELD_BYTES;
        self.held_bytes += if is_held { message.len() } else { 0 };
        Ok(if is_cached || is_held { Item::Ready(message) } else { Item::Later(record, message.len()) })
    }

    /// The second pass: returns a record's message, from the cache if possible.
    pub fn message(&mut self, record: &Arc<Record>) -> Result<Bytes> {
        self.cached(selection::derived(record)).map_or_else(|| Ok(self.encode(record)?.0), Ok)
    }

    fn cached(&self, slot: &Slot) -> Option<Bytes> {
        slot.find(&self.resource, self.form).map(|derived| derived.bytes().clone())
    }

    /// Encodes a record's message. Also returns whether the cache had room for it.
    fn encode(&mut self, record: &Arc<Record>) -> Result<(Bytes, bool)> {
        let source = Source::Record(record.clone());
        let message = encode_message(&self.resource, &source, self.form, |node, json| self.series.encode(node, json))?;
        let is_cached = has_room(message.len());
        if is_cached {
            insert(&self.resource, source.slot(), self.form, Content::Bytes(message.clone()));
        }
        Ok((message, is_cached))
    }
}
