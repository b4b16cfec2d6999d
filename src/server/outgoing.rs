//! Splits response bodies into chunks for the connection. Each chunk counts as memory of the client until it is
//! written.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use kontiki_limits::connections::InFlight;
use kontiki_limits::memory::Kind;
use kontiki_limits::usage::Claim;

use crate::metrics::{METRICS, Sending};
use crate::operations::Tracker;
use kontiki_resources::respond::{Body, BoxError};

/// The maximum size of a chunk in bytes. Data that the client doesn't read yet stays in the shared buffer.
const CHUNK_BYTES: usize = 64 << 10;

pub struct Outgoing {
    body: Body,
    /// The rest of the current chunk.
    rest: Bytes,
    request: InFlight,
    sending: Sending,
}

impl Outgoing {
    pub fn new(body: Body, request: InFlight, sending: Sending) -> Outgoing {
        Outgoing { body, rest: Bytes::new(), request, sending }
    }

    pub(crate) fn is_watch(&self) -> bool {
        matches!(self.body, Body::Watch(_))
    }
}

impl http_body::Body for Outgoing {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.rest.is_empty() {
            let polled = catch_unwind(AssertUnwindSafe(|| Pin::new(&mut self.body).poll_frame(cx)));
            let frame = match ready!(polled.unwrap_or_else(|panic| Poll::Ready(Some(Err(panicked(&*panic).into()))))) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            let chunk = match frame.into_data() {
                Ok(chunk) => chunk,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            };
            self.sending.add(chunk.len());
            let charge = self.request.connection().charge(Kind::Response, self.body.weight(chunk.len()));
            self.rest = charge.guard(chunk);
        }
        let length = self.rest.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // Only called before the first chunk.
        self.body.size_hint()
    }
}

/// A response body whose bytes, CPU time and waits count for `kontiki top`.
pub(crate) struct Tracked {
    pub body: Outgoing,
    pub tracker: Tracker,
    /// The memory for large request headers. A watch keeps the groups that they name.
    pub header_claim: Option<Claim>,
}

impl http_body::Body for Tracked {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Tracked { body, tracker, .. } = self.get_mut();
        tracker.meter.poll_body(
            || Pin::new(body).poll_frame(cx),
            |polled| match polled {
                Poll::Ready(Some(Ok(frame))) => frame.data_ref().map(Bytes::len),
                _ => None,
            },
        )
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Logs and counts a panic in a request, and returns kube-apiserver's error message.
pub fn panicked(panic: &(dyn Any + Send)) -> &'static str {
    METRICS.panics.inc();
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    tracing::error!(panic = text.unwrap_or_default(), "panic in a request");
    "This request caused apiserver to panic. Look in the logs for details."
}
