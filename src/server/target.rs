//! HTTP/1 request heads that Go accepts and hyper rejects: those with unescaped characters in the target, as in
//! `?labelSelector=rank>1`, and those above 64 KiB.
//!
//! [`Targets`] rewrites request heads before hyper reads them. It escapes these characters, and replaces a long query or excess
//! headers by a random *ticket*, for which [`Tickets::redeem`] returns them. To find request heads, it follows `Content-Length`
//! and plain chunks. After any other framing, and after an upgrade, the connection is passed through unchanged, so no body is
//! ever taken for a request.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use http::{Request, Uri};
use kontiki_base::request::query::LongTarget;
use kontiki_limits::MemoryLimit;
use kontiki_limits::connections::Connection;
use kontiki_limits::headers::HeaderBudget;
use kontiki_limits::usage::Claim;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::large_headers::{self, Overflow, Rejection};
use crate::metrics::METRICS;

/// A longer request line needs a slot until its request is answered.
const SHORT_LINE_BYTES: usize = 32 << 10;
const MAX_LINE_BYTES: usize = 256 << 10;
/// hyper's limits for a request head.
pub(crate) const HYPER_HEAD_BYTES: usize = 64 << 10;
pub(crate) const HYPER_HEADERS: usize = 1_000;
/// Headers beyond these limits overflow. That leaves hyper room for the ticket and the [`FRAMING_HEADERS`].
const DIRECT_HEAD_BYTES: usize = HYPER_HEAD_BYTES - 1024;
const DIRECT_HEADERS: usize = HYPER_HEADERS - 16;
/// hyper acts on these headers, so they never overflow.
const FRAMING_HEADERS: [&str; 6] = ["connection", "content-length", "expect", "te", "transfer-encoding", "upgrade"];
const TICKET_HEADER: &str = "kontiki-ticket";
/// A chunk's size line has up to 16 digits, and a line break.
const MAX_SIZE_LINE_BYTES: usize = 18;

/// What was taken out of the requests of a connection that hyper has not handed over yet.
#[derive(Clone, Default)]
pub struct Tickets(Arc<Mutex<Withheld>>);

/// Parts of request heads, with their tickets.
#[derive(Default)]
struct Withheld {
    targets: Vec<(String, LongTarget)>,
    headers: Vec<(String, Result<Overflow, Rejection>)>,
    /// The memory for the headers of the request that has upgraded the connection.
    _upgrade_claim: Option<Claim>,
}

impl Tickets {
    /// Keeps a claim for as long as the connection's [`Targets`], which outlives the response to an upgrade.
    pub(crate) fn keep_until_closed(&self, claim: Option<Claim>) {
        self.0.lock()._upgrade_claim = claim;
    }

    /// Restores the query and the headers of a request. If the query doesn't fit into a [`Uri`], it becomes an extension.
    pub fn redeem<B>(&self, request: &mut Request<B>) {
        let mut withheld = self.0.lock();
        if let Some(index) = withheld.targets.iter().position(|(ticket, _)| request.uri().query() == Some(ticket)) {
            let (_, target) = withheld.targets.remove(index);
            match target.text.parse::<Uri>() {
                Ok(uri) => *request.uri_mut() = uri,
                Err(_) => drop(request.extensions_mut().insert(target)),
            }
        }

        let has_ticket = |ticket: &str| request.headers().get_all(TICKET_HEADER).iter().any(|value| value == ticket);
        if let Some(index) = withheld.headers.iter().position(|(ticket, _)| has_ticket(ticket)) {
            let (_, overflow) = withheld.headers.remove(index);
            request.headers_mut().remove(TICKET_HEADER);
            if let Err(rejection) = overflow.and_then(|overflow| overflow.append_to(request.headers_mut())) {
                large_headers::reject(request, rejection);
            }
        }
    }
}

fn new_ticket() -> String {
    format!("ticket={:032x}", rand::random::<u128>())
}

/// Where the rewriter is in the current request.
#[derive(Clone, Copy)]
enum Position {
    RequestLine,
    Headers,
    Body {
        left_bytes: u64,
    },
    ChunkSize,
    /// In the data of a chunk, or in the line break after it.
    Chunk {
        left_bytes: u64,
    },
    Trailers,
    /// The rest of the connection is passed through.
    Unknown,
    /// The rest of the connection is discarded.
    Rejected,
}

/// What is known about the request head that is being read.
#[derive(Default)]
struct Head {
    bytes: usize,
    headers: usize,
    /// The position after the head, if a header has announced a body or an upgrade.
    framing: Option<Position>,
    overflow: Option<Overflow>,
}

/// Rewrites the bytes of a connection.
struct Rewriter {
    position: Position,
    /// The current line so far, which has not been passed on yet.
    line: Vec<u8>,
    head: Head,
    slots: Arc<Semaphore>,
    slot: Option<OwnedSemaphorePermit>,
    header_budget: Arc<HeaderBudget>,
    output: BytesMut,
    tickets: Tickets,
}

impl Rewriter {
    fn new(tickets: Tickets, slots: Arc<Semaphore>, header_budget: Arc<HeaderBudget>) -> Rewriter {
        Rewriter {
            position: Position::RequestLine,
            line: Vec::new(),
            head: Head::default(),
            slots,
            slot: None,
            header_budget,
            output: BytesMut::new(),
            tickets,
        }
    }

    /// Whether the next bytes need no rewriting. If so, they count as read.
    fn consume_unchanged(&mut self, bytes: usize) -> bool {
        match &mut self.position {
            Position::Body { left_bytes } | Position::Chunk { left_bytes } if *left_bytes >= bytes as u64 => {
                *left_bytes -= bytes as u64;
            }
            Position::Unknown => {}
            _ => return false,
        }
        true
    }

    fn push(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            let length = match self.position {
                Position::Unknown | Position::Rejected => input.len(),
                Position::Body { left_bytes } | Position::Chunk { left_bytes } => {
                    input.len().min(usize::try_from(left_bytes).unwrap_or(usize::MAX))
                }
                _ => input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |index| index + 1),
            };
            let part;
            (part, input) = input.split_at(length);
            match self.position {
                Position::RequestLine => self.request_line(part),
                Position::Headers => self.header(part),
                Position::Body { left_bytes: 0 } => self.position = Position::RequestLine,
                Position::Chunk { left_bytes: 0 } => self.position = Position::ChunkSize,
                Position::ChunkSize | Position::Trailers => self.chunk_line(part),
                Position::Rejected => {}
                Position::Body { .. } | Position::Chunk { .. } | Position::Unknown => {
                    self.consume_unchanged(part.len());
                    self.output.extend_from_slice(part);
                }
            }
        }
    }

    /// Passes the current line on, and continues at `position`.
    fn end_line(&mut self, position: Position) {
        self.output.extend_from_slice(&std::mem::take(&mut self.line));
        self.position = position;
    }

    /// Leaves the rest of the connection to hyper, which rejects what it can't read.
    fn pass_through(&mut self) {
        self.end_line(Position::Unknown);
        self.slot = None;
    }

    /// Whether a request line of this length may be kept.
    fn has_room(&mut self, bytes: usize) -> bool {
        if bytes > SHORT_LINE_BYTES && self.slot.is_none() {
            self.slot = self.slots.clone().try_acquire_owned().ok();
        }
        let has_room = bytes <= SHORT_LINE_BYTES || bytes <= MAX_LINE_BYTES && self.slot.is_some();
        if !has_room {
            METRICS.long_request_lines.inc();
        }
        has_room
    }

    fn request_line(&mut self, part: &[u8]) {
        self.line.extend_from_slice(part);
        if !self.has_room(self.line.len()) {
            return self.pass_through();
        }
        if !part.ends_with(b"\n") {
            return;
        }
        if matches!(&self.line[..], b"\n" | b"\r\n") {
            return self.end_line(Position::RequestLine);
        }
        let words: Vec<&[u8]> = self.line.splitn(4, |byte| *byte == b' ').collect();
        let [method, target @ [b'/', ..], version] = words[..] else { return self.pass_through() };
        if method == b"CONNECT" || target.iter().any(u8::is_ascii_control) {
            return self.pass_through();
        }
        let method = method.to_vec();
        let mut target = escape(target);
        let version = version.to_vec();
        if !self.has_room(target.len()) {
            return self.pass_through();
        }
        if let Some(slot) = self.slot.take()
            && let Some((path, _)) = target.split_once('?')
        {
            let ticket = new_ticket();
            let long = LongTarget { text: target.as_str().into(), _slot: Arc::new(slot) };
            target = format!("{path}?{ticket}");
            self.tickets.0.lock().targets.push((ticket, long));
        }
        for part in [&method[..], b" ", target.as_bytes(), b" ", &version[..]] {
            self.output.extend_from_slice(part);
            self.head.bytes += part.len();
        }
        self.line = Vec::new();
        self.position = Position::Headers;
    }

    fn header(&mut self, part: &[u8]) {
        self.head.bytes += part.len();
        let overflows = self.head.bytes > DIRECT_HEAD_BYTES || self.head.headers >= DIRECT_HEADERS;
        if overflows
            && let Err(rejection) =
                self.head.overflow.get_or_insert_default().reserve(&self.header_budget, self.head.bytes)
        {
            return self.reject(rejection);
        }

        self.line.extend_from_slice(part);
        if !part.ends_with(b"\n") {
            return;
        }
        if matches!(&self.line[..], b"\n" | b"\r\n") {
            return self.end_head();
        }

        self.head.headers += 1;
        if let Some(framing) = framing(&self.line) {
            self.head.framing = Some(if self.head.framing.is_none() { framing } else { Position::Unknown });
        }
        match &mut self.head.overflow {
            Some(overflow) if FRAMING_HEADERS.iter().all(|name| header_value(&self.line, name).is_none()) => {
                overflow.push(&self.line);
            }
            _ => self.output.extend_from_slice(&self.line),
        }
        self.line.clear();
    }

    fn end_head(&mut self) {
        let head = std::mem::take(&mut self.head);
        if let Some(overflow) = head.overflow {
            self.write_ticket(Ok(overflow));
        }
        self.end_line(head.framing.unwrap_or(Position::RequestLine));
    }

    /// Ends the request head early, so that the client gets an error before the connection closes.
    fn reject(&mut self, rejection: Rejection) {
        self.head = Head::default();
        self.write_ticket(Err(rejection));
        self.line = b"connection: close\r\n\r\n".to_vec();
        self.end_line(Position::Rejected);
    }

    fn write_ticket(&mut self, headers: Result<Overflow, Rejection>) {
        let ticket = new_ticket();
        self.output.extend_from_slice(format!("{TICKET_HEADER}: {ticket}\r\n").as_bytes());
        self.tickets.0.lock().headers.push((ticket, headers));
    }

    /// Reads a chunk's size line, or the line after the last chunk.
    fn chunk_line(&mut self, part: &[u8]) {
        self.line.extend_from_slice(part);
        if self.line.len() > MAX_SIZE_LINE_BYTES {
            return self.pass_through();
        }
        if !part.ends_with(b"\n") {
            return;
        }

        let size = self.line.strip_suffix(b"\r\n").and_then(|digits| parse_number(digits, 16));
        let next = match (self.position, size) {
            (Position::ChunkSize, Some(0)) => Position::Trailers,
            (Position::ChunkSize, Some(size)) => Position::Chunk { left_bytes: size.saturating_add(2) },
            (Position::Trailers, _) if self.line == b"\r\n" => Position::RequestLine,
            _ => Position::Unknown,
        };
        self.end_line(next);
    }
}

/// What follows a request head with this header line. `None`: the header has no effect on that.
fn framing(line: &[u8]) -> Option<Position> {
    if let Some(length) = header_value(line, "content-length") {
        Some(parse_number(length, 10).map_or(Position::Unknown, |left_bytes| Position::Body { left_bytes }))
    } else if let Some(coding) = header_value(line, "transfer-encoding") {
        Some(if coding == b"chunked" { Position::ChunkSize } else { Position::Unknown })
    } else {
        header_value(line, "upgrade").map(|_| Position::Unknown)
    }
}

/// The value in a header line, if the header has this name.
fn header_value<'l>(line: &'l [u8], name: &str) -> Option<&'l [u8]> {
    let (start, rest) = line.split_at_checked(name.len())?;
    let value = rest.strip_prefix(b":")?;
    start.eq_ignore_ascii_case(name.as_bytes()).then(|| value.trim_ascii())
}

fn parse_number(digits: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok()
}

/// Escapes what [`Uri`] refuses, and `#`, which is an ordinary character for Go.
fn escape(target: &[u8]) -> String {
    let mut escaped = String::with_capacity(target.len());
    for chunk in target.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '<' | '>' | '`' | '#' => escaped.push_str(percent_encoding::percent_encode_byte(c as u8)),
                _ => escaped.push(c),
            }
        }
        escaped.extend(chunk.invalid().iter().map(|byte| percent_encoding::percent_encode_byte(*byte)));
    }
    escaped
}

/// An HTTP/1 connection whose request heads are rewritten.
pub struct Targets<S> {
    stream: S,
    rewriter: Rewriter,
}

impl<S> Targets<S> {
    /// `slots` limits the long request lines of all connections.
    pub fn new(stream: S, tickets: Tickets, slots: Arc<Semaphore>) -> Targets<S> {
        static BUDGET: LazyLock<Arc<HeaderBudget>> = LazyLock::new(|| Arc::new(HeaderBudget::new(MemoryLimit::NONE)));
        Targets { stream, rewriter: Rewriter::new(tickets, slots, BUDGET.clone()) }
    }

    /// Like [`Targets::new`], with the limits of the client's replica.
    pub(crate) fn of_client(stream: S, tickets: Tickets, client: &Connection) -> Targets<S> {
        Targets { stream, rewriter: Rewriter::new(tickets, client.long_lines(), client.header_budget().clone()) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Targets<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Targets { stream, rewriter } = &mut *self;
        let start = buffer.filled().len();
        while rewriter.output.is_empty() {
            ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
            let input = &buffer.filled()[start..];
            if input.is_empty() || rewriter.consume_unchanged(input.len()) {
                return Poll::Ready(Ok(()));
            }
            rewriter.push(input);
            buffer.set_filled(start);
        }
        let length = rewriter.output.len().min(buffer.remaining());
        buffer.put_slice(&rewriter.output[..length]);
        rewriter.output.advance(length);
        if rewriter.output.is_empty() {
            // Idle connections keep no buffer.
            rewriter.output = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Targets<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
