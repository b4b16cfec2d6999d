//! Combines the HTTP/2 frames of a connection into few TLS records and writes to the socket.
//!
//! h2 flushes after each DATA frame of more than 256 bytes, so each event of each watch would be a record and a system call.
//! Here, frames are collected while the connection is polled, and sent at the end of that poll. Nothing waits for a timer.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Two full TLS records. This is also the largest allocation that jemalloc serves from its thread cache.
pub const SMALL_BUFFER_BYTES: usize = 32 << 10;
/// Four TLS records that fit into one of the kernel's 64 KiB packets, including all headers.
const LARGE_BUFFER_BYTES: usize = 63 << 10;
/// The payload of a full DATA frame, unless the client allows more.
const FULL_FRAME_BYTES: usize = 16 << 10;

/// A stream that ignores flushes. Its task must poll [`Coalesced::send`] after everything that writes. Clones refer to the
/// same stream.
pub struct Coalesced<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    /// Frames collected during the current poll. Freed between polls, so that idle connections stay small.
    buffer: Vec<u8>,
    /// The buffer is sent when it reaches this length.
    max_bytes: usize,
    /// The stream has taken bytes that it has not sent yet. Nothing is accepted until it has.
    must_flush: bool,
}

impl<S> Clone for Coalesced<S> {
    fn clone(&self) -> Self {
        Coalesced(self.0.clone())
    }
}

impl<S: AsyncWrite + Unpin> Coalesced<S> {
    /// Collects no more than the stream's TLS buffer accepts at once, so that a client that doesn't read holds no memory here.
    pub fn new(stream: S, tls_buffer_bytes: usize) -> Coalesced<S> {
        let max_bytes = tls_buffer_bytes.min(LARGE_BUFFER_BYTES);
        Coalesced(Arc::new(Mutex::new(Buffered { stream, buffer: Vec::new(), max_bytes, must_flush: false })))
    }

    /// Sends what has been written, whenever it is polled. Resolves only if that fails.
    pub async fn send(&self) -> io::Error {
        poll_fn(|cx| match self.0.lock().poll_send(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(error),
            _ => Poll::Pending,
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            self.must_flush = true;
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written if written == self.buffer.len() => self.buffer = Vec::new(),
                written => drop(self.buffer.drain(..written)),
            }
        }
        if self.must_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.must_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self.0.lock();
        if this.must_flush || this.buffer.len() == this.max_bytes {
            ready!(this.poll_send(cx))?;
        }

        let before = this.buffer.len();
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if before == 0 && length >= SMALL_BUFFER_BYTES {
            this.must_flush = true;
            return Pin::new(&mut this.stream).poll_write_vectored(cx, parts);
        }

        // More frames usually follow a full one, and growing the buffer later would copy it.
        let is_bulk = length >= FULL_FRAME_BYTES || before + length > SMALL_BUFFER_BYTES;
        let capacity = if is_bulk { this.max_bytes } else { SMALL_BUFFER_BYTES };
        this.buffer.reserve_exact(capacity - before);
        for part in parts {
            let fits = part.len().min(this.max_bytes - this.buffer.len());
            this.buffer.extend_from_slice(&part[..fits]);
        }
        Poll::Ready(Ok(this.buffer.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self.0.lock();
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use std::time::Duration;

    use bytes::Bytes;
    use http::{Request, Response};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, WriteHalf};
    use tokio::sync::broadcast;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Counts the writes to a stream.
    struct Counting(WriteHalf<DuplexStream>, Arc<AtomicUsize>);

    impl AsyncWrite for Counting {
        fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.1.fetch_add(1, Relaxed);
            Pin::new(&mut self.0).poll_write(cx, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_for_all_streams_of_a_connection_is_one_write() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let (reader, writer) = tokio::io::split(far);
        let writes = Arc::new(AtomicUsize::new(0));
        let stream = Coalesced::new(tokio::io::join(reader, Counting(writer, writes.clone())), SMALL_BUFFER_BYTES);
        let events = broadcast::Sender::<Bytes>::new(1);
        let subscriber = events.clone();
        let watch = service_fn(move |_| {
            let frames = futures_util::stream::unfold(subscriber.subscribe(), |mut events| async {
                Some((events.recv().await.map(Frame::data), events))
            });
            async { Ok::<_, Infallible>(Response::new(StreamBody::new(frames))) }
        });
        let server = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream.clone()), watch);
        let client = async {
            let (mut requests, connection) = h2::client::handshake(near).await.unwrap();
            tokio::spawn(connection);
            let mut bodies = Vec::new();
            for _ in 0..18 {
                bodies.push(requests.send_request(Request::new(()), true).unwrap().0.await.unwrap().into_body());
            }
            // The clock is paused, and only advances when all tasks are idle.
            sleep(Duration::from_secs(1)).await;
            writes.store(0, Relaxed);
            events.send(vec![b'x'; 1000].into()).unwrap();
            for body in &mut bodies {
                assert_eq!(body.data().await.unwrap().unwrap().len(), 1000);
            }
        };
        let serve = async move {
            tokio::select! {
                biased;
                result = server => result.unwrap(),
                error = stream.send() => panic!("{error}"),
            }
        };
        // As a task of its own, the connection is polled after the streams.
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(serve);
        tasks.run_until(timeout(Duration::from_secs(60), client)).await.unwrap();
        assert_eq!(writes.load(Relaxed), 1);
    }

    #[tokio::test]
    async fn writes_are_as_large_as_the_tls_buffer_allows() {
        let frame = vec![0; FULL_FRAME_BYTES];
        for (tls_buffer_bytes, expected_writes) in [(32 << 10, 4), (64 << 10, 2)] {
            let (_near, far) = tokio::io::duplex(1 << 20);
            let writes = Arc::new(AtomicUsize::new(0));
            let mut stream = Coalesced::new(Counting(tokio::io::split(far).1, writes.clone()), tls_buffer_bytes);
            for _ in 0..7 {
                stream.write_all(&frame).await.unwrap();
                assert!(stream.0.lock().buffer.capacity() <= tls_buffer_bytes);
            }
            stream.shutdown().await.unwrap();
            assert_eq!(writes.load(Relaxed), expected_writes);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_gets_all_bytes_in_order() {
        let bytes: Vec<u8> = (0..200_000_u32).map(|n| (n % 251) as u8).collect();
        for (capacity, piece) in [(100, 7), (100, 50_000), (1 << 20, 1_000), (1 << 20, 50_000), (40_000, 16_393)] {
            let (mut near, far) = tokio::io::duplex(capacity);
            let stream = Coalesced::new(far, LARGE_BUFFER_BYTES);
            let mut read = Vec::new();
            let write = async {
                for piece in bytes.chunks(piece) {
                    stream.clone().write_all(piece).await.unwrap();
                    assert!(stream.0.lock().buffer.capacity() <= LARGE_BUFFER_BYTES);
                }
                stream.clone().shutdown().await.unwrap();
            };
            let both = async { tokio::join!(write, near.read_to_end(&mut read)) };
            timeout(Duration::from_secs(60), both).await.unwrap().1.unwrap();
            assert!(read == bytes, "{piece} at once, {capacity} under way");
        }
    }
}
