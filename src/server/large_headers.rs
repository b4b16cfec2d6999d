//! Requests with unusually many or long headers, such as those that impersonate a user with thousands of groups.
//!
//! Large headers are charged to the [`HeaderBudget`] while they arrive ([`Overflow`] in HTTP/1, [`HeaderBlocks`] in HTTP/2), and
//! then until the response ends ([`admit`]). A request is served with all of its headers or not at all: without an
//! impersonation header, it would run with the permissions of the proxy.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, LazyLock};

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use kontiki_api::error::ApiError;
use kontiki_base::metrics::counter;
use kontiki_limits::headers::HeaderBudget;
use kontiki_limits::usage::Claim;
use prometheus::IntCounter;

/// Headers that take up to this much memory need no budget.
const ORDINARY_BYTES: usize = 128 << 10;
/// The memory of a parsed header, beside its name and value.
const HEADER_OVERHEAD_BYTES: usize = 72;
/// Leaves room for our own headers in a `HeaderMap`, which can't hold more than 24,576 names.
const MAX_HEADERS: usize = 20_000;
/// Arriving HTTP/1 headers claim memory in steps of this size.
const CLAIM_BYTES: usize = 64 << 10;
// HTTP/2 frame types and flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const NO_MEMORY: &str = "too many requests with large headers are in progress, please try again later";

pub(crate) static REJECTED: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "kontiki_large_headers_rejected_total",
        "Number of requests with large headers that were rejected for their size or for lack of memory.",
    )
});

/// Why a request's headers were discarded. As a request extension, it makes [`check`] fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    TooLong { max_bytes: usize },
    TooMany,
    Malformed,
    NoMemory,
}

/// Fails for a request whose headers were discarded.
pub(crate) fn check(head: &Parts) -> Result<(), ApiError> {
    let Some(rejection) = head.extensions.get::<Rejection>() else { return Ok(()) };
    REJECTED.inc();
    Err(match rejection {
        Rejection::TooLong { max_bytes } => {
            ApiError::new(431, "", format!("the request headers exceed the limit of {max_bytes} bytes"))
        }
        Rejection::TooMany => ApiError::new(431, "", format!("the request has more than {MAX_HEADERS} headers")),
        Rejection::Malformed => ApiError::bad_request("a request header is malformed"),
        Rejection::NoMemory => ApiError::too_many_requests(NO_MEMORY).retry_after(1),
    })
}

/// Frees the headers of a request, and marks it as rejected.
pub(crate) fn reject<B>(request: &mut Request<B>, rejection: Rejection) {
    *request.headers_mut() = HeaderMap::new();
    request.extensions_mut().insert(rejection);
}

/// Reserves memory for a request's headers if they are large. Rejects the request if that fails.
pub(crate) fn admit<B>(budget: &HeaderBudget, request: &mut Request<B>) -> Option<Claim> {
    let headers = request.headers();
    let bytes: usize =
        headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES).sum();
    if bytes <= ORDINARY_BYTES {
        return None;
    }

    let claim = if headers.len() > MAX_HEADERS {
        Err(Rejection::TooMany)
    } else {
        budget.claim_in_use(bytes).ok_or(Rejection::NoMemory)
    };
    claim.inspect_err(|rejection| reject(request, *rejection)).ok()
}

/// The header lines of an HTTP/1 request that don't fit into hyper's buffer.
///
/// hyper's own limits stay low, because it allocates room for the most headers for every request, and also buffers as many
/// bytes of a response as of a request head.
#[derive(Default)]
pub(crate) struct Overflow {
    lines: Vec<u8>,
    claims: Vec<Claim>,
}

impl Overflow {
    /// Reserves memory for a request head that has grown to `head_bytes`.
    pub fn reserve(&mut self, budget: &HeaderBudget, head_bytes: usize) -> Result<(), Rejection> {
        if head_bytes > budget.max_bytes {
            return Err(Rejection::TooLong { max_bytes: budget.max_bytes });
        }
        // Growing buffers have up to twice the capacity that they need.
        while self.claims.len() * CLAIM_BYTES < 2 * head_bytes {
            self.claims.push(budget.claim_arriving(CLAIM_BYTES).ok_or(Rejection::NoMemory)?);
        }
        Ok(())
    }

    /// Adds a line, including its line break.
    pub fn push(&mut self, line: &[u8]) {
        self.lines.extend_from_slice(line);
    }

    pub fn append_to(self, headers: &mut HeaderMap) -> Result<(), Rejection> {
        for line in self.lines.split_inclusive(|byte| *byte == b'\n') {
            let (name, value) = parse_header(line).ok_or(Rejection::Malformed)?;
            if headers.len() >= MAX_HEADERS || headers.try_append(name, value).is_err() {
                return Err(Rejection::TooMany);
            }
        }
        Ok(())
    }
}

fn parse_header(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let mut parts = line.splitn(2, |byte| *byte == b':');
    let name = HeaderName::from_bytes(parts.next()?).ok()?;
    Some((name, HeaderValue::from_bytes(parts.next()?.trim_ascii()).ok()?))
}

/// The fixed part of an HTTP/2 frame.
struct FrameHeader {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl FrameHeader {
    fn parse(frame: &[u8]) -> Option<FrameHeader> {
        let [high, middle, low, kind, flags, stream @ ..] = *frame.first_chunk::<9>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        // The highest bit is reserved.
        Some(FrameHeader { length, kind, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) })
    }
}

/// Reserves memory while an HTTP/2 client is between the frames of one header block, where it could pause indefinitely.
/// Also reserves memory for large trailers, which h2 keeps for as long as nobody reads the request body.
pub(crate) struct HeaderBlocks {
    budget: Arc<HeaderBudget>,
    is_in_block: bool,
    claim: Option<Claim>,
    /// The newest stream. Another header block on this or an earlier stream contains trailers.
    last_stream: u32,
    /// By stream. Trailers that arrive after the end of their response stay charged until the connection closes.
    trailer_claims: HashMap<u32, Claim>,
    is_over_budget: bool,
}

impl HeaderBlocks {
    pub fn new(budget: Arc<HeaderBudget>) -> HeaderBlocks {
        HeaderBlocks {
            budget,
            is_in_block: false,
            claim: None,
            last_stream: 0,
            trailer_claims: HashMap::new(),
            is_over_budget: false,
        }
    }

    /// Notes a received frame, given its first bytes.
    pub fn observe(&mut self, frame: &[u8]) {
        let Some(frame) = FrameHeader::parse(frame) else { return };
        if matches!(frame.kind, HEADERS | PUSH_PROMISE | CONTINUATION) {
            self.is_in_block = frame.flags & END_HEADERS == 0;
        }
        match frame.kind {
            HEADERS if frame.stream > self.last_stream => self.last_stream = frame.stream,
            HEADERS => self.charge_trailers(&frame),
            RST_STREAM => drop(self.trailer_claims.remove(&frame.stream)),
            _ => {}
        }
    }

    /// Notes a sent frame, given its first bytes.
    pub fn observe_sent(&mut self, frame: &[u8]) {
        let Some(frame) = FrameHeader::parse(frame) else { return };
        let ends_response = matches!(frame.kind, DATA | HEADERS) && frame.flags & END_STREAM != 0;
        if ends_response || frame.kind == RST_STREAM {
            self.trailer_claims.remove(&frame.stream);
        }
    }

    fn charge_trailers(&mut self, first_frame: &FrameHeader) {
        let max_bytes = 2 * self.budget.max_bytes;
        // With header compression, each byte can be a header.
        let bytes =
            if self.is_in_block { max_bytes } else { max_bytes.min(first_frame.length * HEADER_OVERHEAD_BYTES) };
        if bytes <= ORDINARY_BYTES {
            return;
        }
        match self.budget.claim_arriving(bytes) {
            Some(claim) => drop(self.trailer_claims.insert(first_frame.stream, claim)),
            None => self.is_over_budget = true,
        }
    }

    /// Reserves or releases the memory. An error ends the connection, because HTTP/2 can't skip a header block.
    pub fn update_claim(&mut self) -> io::Result<()> {
        if !self.is_in_block {
            self.claim = None;
        } else if self.claim.is_none() {
            // With header compression, even one frame can reach the size limit, which counts about half of the memory.
            self.claim = self.budget.claim_arriving(2 * self.budget.max_bytes);
            self.is_over_budget |= self.claim.is_none();
        }
        if self.is_over_budget {
            REJECTED.inc();
            return Err(io::Error::other(NO_MEMORY));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kontiki_limits::MemoryLimit;

    use super::*;

    fn request(groups: usize) -> Request<()> {
        let builder = (0..groups).fold(Request::builder(), |builder, group| builder.header("impersonate-group", group));
        builder.body(()).unwrap()
    }

    #[test]
    fn exhausted_budget_rejects_only_large_headers() {
        let budget = Arc::new(HeaderBudget::new(MemoryLimit(96 << 20)));
        let mut running: Vec<Claim> = (0..100).map_while(|_| admit(&budget, &mut request(5_000))).collect();
        let paused_client = |_| {
            let mut blocks = HeaderBlocks::new(budget.clone());
            blocks.observe(&[0, 0, 0, 1, 0, 0, 0, 0, 1]);
            blocks.update_claim().ok().map(|()| blocks)
        };
        let mut paused: Vec<HeaderBlocks> = (0..100).map_while(paused_client).collect();
        assert_eq!(paused.len(), 12);

        let error_code = |groups| {
            let mut request = request(groups);
            admit(&budget, &mut request);
            check(&request.into_parts().0).err().map(|error| error.code)
        };
        assert_eq!([500, 5_000, MAX_HEADERS + 1].map(error_code), [None, Some(429), Some(431)]);

        paused[0].observe(&[0, 0, 0, 9, 4, 0, 0, 0, 1]);
        paused[0].update_claim().unwrap();
        assert!(paused_client(0).is_some());
        running.pop();
        assert_eq!(error_code(5_000), None);
    }

    #[test]
    fn large_trailers_are_charged_until_their_stream_ends() {
        let mut blocks = HeaderBlocks::new(Arc::new(HeaderBudget::new(MemoryLimit(96 << 20))));
        let frame = |kib: u8, kind: u8, flags: u8, stream: u8| [0, 4 * kib, 0, kind, flags, 0, 0, 0, stream];
        let send_request = |blocks: &mut HeaderBlocks, stream: u8, trailer_kib: u8| {
            blocks.observe(&frame(16, HEADERS, END_HEADERS, stream));
            blocks.observe(&frame(trailer_kib, HEADERS, END_HEADERS | END_STREAM, stream));
            blocks.update_claim()
        };
        for stream in (1..24).step_by(2) {
            send_request(&mut blocks, stream, 16).unwrap();
        }
        send_request(&mut blocks, 25, 1).expect("small trailers need no budget");

        blocks.observe_sent(&frame(0, DATA, END_STREAM, 1));
        blocks.observe(&frame(0, RST_STREAM, 0, 3));
        assert_eq!([27, 29, 31].map(|stream| send_request(&mut blocks, stream, 16).is_ok()), [true, true, false]);
    }
}
