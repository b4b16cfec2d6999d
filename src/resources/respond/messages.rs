//! Watches over a WebSocket, as web interfaces use them: each event is a message.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::{Stream, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use kontiki_api::error::Result;
use kontiki_limits::connections::Connection;
use kontiki_limits::memory::Kind;
use kontiki_limits::rope::Rope;

use super::Body;
use kontiki_proxy::websocket;

/// Moves the events of a watch to a WebSocket if the client has asked for one. `upgrade` resolves to its connection.
///
/// # Errors
/// The handshake is invalid.
pub fn in_messages(
    response: Response<Body>,
    headers: &HeaderMap,
    upgrade: Option<OnUpgrade>,
    connection: &Arc<Connection>,
) -> Result<Response<Body>> {
    let handshake = websocket::offered(headers).zip(upgrade).filter(|_| response.status() == StatusCode::OK);
    let Some((protocols, upgrade)) = handshake else { return Ok(response) };
    // Browsers close a WebSocket whose server selects none of their protocols.
    let accepted = websocket::accept(headers, protocols.first().map_or("", String::as_str))?;
    let is_text = response.headers().get(CONTENT_TYPE).is_some_and(|name| name == "application/json");
    websocket::send_messages(upgrade, is_text, events(response.into_body(), is_text, connection.clone()));
    Ok(accepted)
}

/// The events of a watch. They share the memory of its chunks, which is charged to the client until it has been sent.
fn events(watch: Body, is_text: bool, connection: Arc<Connection>) -> impl Stream<Item = Rope> + Send + 'static {
    let splitter = EventSplitter { is_text, ..EventSplitter::default() };
    stream::unfold((watch, splitter, connection), |(mut watch, mut splitter, connection)| async move {
        loop {
            if let Some(event) = splitter.next_event() {
                return Some((event, (watch, splitter, connection)));
            }
            let chunk = watch.frame().await?.ok()?.into_data().unwrap_or_default();
            splitter.chunk = connection.charge(Kind::Response, watch.weight(chunk.len())).guard(chunk);
        }
    })
}

/// Splits the stream of a watch. Events in JSON end with a line break, those in protobuf begin with their length.
#[derive(Default)]
struct EventSplitter {
    /// True for JSON, false for protobuf.
    is_text: bool,
    /// The beginning of the current event.
    event: Rope,
    /// The bytes of the stream that follow `event`.
    chunk: Bytes,
    /// The length of the current protobuf event, once it has been read.
    event_bytes: Option<usize>,
}

impl EventSplitter {
    /// Returns the next event, or `None` if it needs another chunk.
    fn next_event(&mut self) -> Option<Rope> {
        // An empty chunk would keep its memory while the watch is idle.
        let mut chunk = Some(std::mem::take(&mut self.chunk)).filter(|chunk| !chunk.is_empty())?;
        let event_end = if self.is_text {
            chunk.iter().position(|byte| *byte == b'\n').map(|at| at + 1)
        } else {
            // Chunks never end within a length.
            self.event_bytes = self.event_bytes.or_else(|| Some(chunk.try_get_u32().ok()? as usize));
            Some(self.event_bytes? - self.event.remaining()).filter(|missing| *missing <= chunk.len())
        };
        let Some(event_end) = event_end else {
            self.event.push(chunk);
            return None;
        };

        self.event.push(chunk.split_to(event_end));
        self.chunk = chunk;
        self.event_bytes = None;
        Some(std::mem::take(&mut self.event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(is_text: bool, chunks: &[&[u8]]) -> Vec<Bytes> {
        let mut splitter = EventSplitter { is_text, ..EventSplitter::default() };
        let mut events = Vec::new();
        for chunk in chunks {
            splitter.chunk = Bytes::copy_from_slice(chunk);
            while let Some(mut event) = splitter.next_event() {
                events.push(event.copy_to_bytes(event.remaining()));
            }
        }
        events
    }

    #[test]
    fn each_event_is_a_message() {
        assert_eq!(split(true, &[b"[1]\n[", b"2", b"]\n[3"]), ["[1]\n", "[2]\n"]);
        assert_eq!(split(false, &[b"\0\0\0\x02ab\0\0\0\x03", b"c", b"de\0\0\0\x02f"]), ["ab", "cde"]);
    }

    #[test]
    fn events_are_not_copied() {
        let chunk = Bytes::from_static(b"[1]\n");
        let mut splitter = EventSplitter { is_text: true, chunk: chunk.clone(), ..EventSplitter::default() };
        assert_eq!(splitter.next_event().unwrap().chunk().as_ptr(), chunk.as_ptr());
    }
}
