//! Recognizes errors that come from our HTTP client's limits, which are lower than Go's.

use std::error::Error;

use h2::Reason;

use crate::resend::cause;

/// hyper's error for HTTP/1 response headers that are too long or too many. Go accepts 10 MiB.
const HEAD_TOO_LARGE: &str = "message head is too large";

/// Whether one of our limits may be the reason why a request got no response.
///
/// h2 resets a stream in the same way for oversized and for malformed headers, so both count.
pub(super) fn rejected_head(error: &dyn Error) -> bool {
    let is_own_reset =
        |error: &h2::Error| error.is_library() && error.is_reset() && error.reason() == Some(Reason::PROTOCOL_ERROR);
    cause::<hyper::Error>(error).is_some_and(|error| error.to_string() == HEAD_TOO_LARGE)
        || cause::<h2::Error>(error).is_some_and(is_own_reset)
        || closed_connection(error)
}

/// Whether one of our limits has closed an HTTP/2 connection. That fails all of its calls, even in the middle of a body.
pub(crate) fn closed_connection(error: &dyn Error) -> bool {
    cause::<h2::Error>(error).is_some_and(|error| {
        error.is_library() && matches!(error.reason(), Some(Reason::ENHANCE_YOUR_CALM | Reason::COMPRESSION_ERROR))
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::Empty;
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;
    use crate::client::MAX_HEADER_BYTES;

    /// Calls an HTTP/2 server that sends `response`, or else resets the stream.
    async fn call(mut response: Option<Response<()>>) -> hyper::Result<()> {
        let (near, far) = tokio::io::duplex(64 << 10);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(far).await.unwrap();
            while let Some(Ok((_, mut stream))) = connection.accept().await {
                match response.take() {
                    Some(response) => drop(stream.send_response(response, true).unwrap()),
                    None => stream.send_reset(Reason::PROTOCOL_ERROR),
                }
            }
        });

        let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        builder.max_header_list_size(MAX_HEADER_BYTES);
        let (mut sender, connection) = builder.handshake::<_, Empty<Bytes>>(TokioIo::new(near)).await?;
        tokio::spawn(connection);
        sender.send_request(Request::get("https://localhost/").body(Empty::new()).unwrap()).await.map(drop)
    }

    fn padded(headers: usize, bytes: usize) -> Response<()> {
        let builder =
            (0..headers).fold(Response::builder(), |builder, n| builder.header(format!("x-{n}"), "a".repeat(bytes)));
        builder.body(()).unwrap()
    }

    #[tokio::test]
    async fn oversized_http2_headers_are_told_from_a_failing_server() {
        call(Some(padded(200, 1000))).await.unwrap();
        for (headers, bytes) in [(300, 1000), (1, 300_000), (1, 1 << 20), (2000, 1000)] {
            let error = call(Some(padded(headers, bytes))).await.unwrap_err();
            assert!(rejected_head(&error), "{headers} headers of {bytes} bytes: {error:?}");
        }
        assert!(!rejected_head(&call(None).await.unwrap_err()));
    }
}
