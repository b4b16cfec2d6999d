//! The chunks of an HTTP/1 response.
//!
//! kube-apiserver sends a JSON watch event in one chunk unless other events are waiting, and some clients parse each chunk by
//! itself. Our large events consist of several parts, for each of which hyper would write a chunk.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http_body::{Body, Frame, SizeHint};
use kontiki_limits::body::BoxError;
use kontiki_limits::rope::Rope;

use crate::outgoing::Tracked;

/// A response body in which no chunk ends within a JSON watch event.
pub struct WholeEvents {
    body: Tracked,
    is_json_watch: bool,
    /// The beginning of the next chunk. It is dropped if the watch ends first, so a client never sees half an event.
    pending: Rope,
}

impl WholeEvents {
    pub fn wrap(response: Response<Tracked>) -> Response<WholeEvents> {
        let headers = response.headers();
        let is_json_watch = response.body().body.is_watch()
            && headers.get(CONTENT_TYPE).is_some_and(|name| name == "application/json")
            && !headers.contains_key(CONTENT_ENCODING);
        response.map(|body| WholeEvents { body, is_json_watch, pending: Rope::default() })
    }
}

impl Body for WholeEvents {
    type Data = Rope;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Rope>, BoxError>>> {
        while let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) {
            let part: Bytes = match frame.into_data() {
                Ok(part) => part,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers.map_data(Rope::from)))),
            };
            let ends_chunk = !self.is_json_watch || part.ends_with(b"\n");
            self.pending.push(part);
            if ends_chunk {
                return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.pending)))));
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
