//! A client's TCP socket. It yields to other clients between reads, limits the unsent bytes in the kernel, and reports its traffic
//! for liveness detection.
//!
//! A connection starts on the *listener threads*, which handle TLS handshakes and health checks, and then moves to the *serving
//! threads*. Each has its own Tokio runtime, so the socket must be registered again.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use kontiki_limits::connections::Connection;
use kontiki_limits::scheduler;
use kontiki_virtual_ip::clients::Entry;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

/// The bytes that the listener threads read from one connection: a TLS handshake with a certificate chain, and a hundred
/// health checks.
const MAX_LISTENER_BYTES: usize = 16 << 10;

/// The most that the kernel appends to a queued packet. It checks `TCP_NOTSENT_LOWAT` only before it begins a new packet.
const MAX_PACKET_BYTES: usize = 64 << 10;
/// Flags of `send(2)`. After `MSG_EOR`, the next write begins a new packet.
const MSG_EOR: i32 = 0x80;
const MSG_NOSIGNAL: i32 = 0x4000;

pub struct Socket {
    /// `None` after a failed move.
    stream: Option<TcpStream>,
    /// `None` once the serving threads poll the socket.
    on_listener: Option<OnListener>,
    connection: Arc<Connection>,
    /// The socket's `TCP_NOTSENT_LOWAT`. 0 before the first write.
    max_unsent_bytes: usize,
    /// The bytes written since the last [`MSG_EOR`].
    packet_bytes: usize,
    /// Keeps the connection registered with the virtual IP, if it arrived through one.
    _entry: Option<Entry>,
}

/// The state of a socket that the listener threads still poll.
struct OnListener {
    bytes_read: usize,
}

impl Socket {
    pub fn new(stream: TcpStream, connection: Arc<Connection>) -> Socket {
        Socket::listed(stream, connection, None)
    }

    pub(super) fn listed(stream: TcpStream, connection: Arc<Connection>, entry: Option<Entry>) -> Socket {
        Socket {
            stream: Some(stream),
            connection,
            max_unsent_bytes: 0,
            packet_bytes: 0,
            on_listener: Some(OnListener { bytes_read: 0 }),
            _entry: entry,
        }
    }

    /// Writes, unless the kernel already has the connection's share of unsent bytes.
    fn poll_send(&mut self, cx: &mut Context<'_>, parts: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let max_unsent_bytes = self.connection.max_unsent_bytes();
        if max_unsent_bytes != self.max_unsent_bytes {
            SockRef::from(&*self.stream(cx)?).set_tcp_notsent_lowat(max_unsent_bytes as u32)?;
            self.max_unsent_bytes = max_unsent_bytes;
        }

        let length: usize = parts.iter().map(|part| part.len()).sum();
        let ends_packet =
            max_unsent_bytes < MAX_PACKET_BYTES && self.packet_bytes.saturating_add(length) >= max_unsent_bytes;
        let stream = self.stream(cx)?;
        let written = ready!(if ends_packet {
            poll_end_packet(&stream, cx, parts)
        } else {
            stream.poll_write_vectored(cx, parts)
        })?;
        let has_ended = ends_packet && written == length;
        self.packet_bytes = if has_ended { 0 } else { self.packet_bytes.saturating_add(written) };
        Poll::Ready(Ok(written))
    }

    /// Returns the stream, after moving it to the current runtime if the connection has left the listener threads.
    fn stream(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        // Otherwise each I/O event would wake a listener thread first.
        if self.on_listener.take_if(|_| self.connection.runs_on_serving_threads()).is_some() {
            self.stream = self.stream.take().map(|stream| TcpStream::from_std(stream.into_std()?)).transpose()?;
            // The old registration may have had a waker for the other direction.
            cx.waker().wake_by_ref();
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

/// Writes with [`MSG_EOR`].
fn poll_end_packet(stream: &TcpStream, cx: &mut Context<'_>, parts: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
    let send = || SockRef::from(stream).send_vectored_with_flags(parts, MSG_EOR | MSG_NOSIGNAL);
    loop {
        ready!(stream.poll_write_ready(cx))?;
        match stream.try_io(Interest::WRITABLE, send) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => return Poll::Ready(written),
        }
    }
}

impl Drop for Socket {
    /// Resets an evicted connection whose socket is full. After an orderly close, the kernel would keep its buffers for minutes.
    fn drop(&mut self) {
        if let Some(stream) = &self.stream
            && self.connection.leave.is_cancelled()
            && self.connection.traffic().is_socket_full()
        {
            let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // hyper processes frames for as long as there are any.
        ready!(scheduler::poll_proceed(cx));
        let before = buffer.filled().len();
        ready!(self.stream(cx)?.poll_read(cx, buffer))?;
        self.connection.traffic().record_received();
        if let Some(on_listener) = &mut self.on_listener {
            on_listener.bytes_read += buffer.filled().len() - before;
            if on_listener.bytes_read > MAX_LISTENER_BYTES {
                self.connection.belongs_to(None);
                self.connection.leave_listener();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.poll_send(cx, parts)?;
        match written {
            Poll::Ready(bytes) => self.connection.traffic().record_sent(bytes),
            Poll::Pending => self.connection.traffic().record_full_socket(),
        }
        written.map(Ok)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(cx)?.poll_shutdown(cx)
    }
}
