//! Tunnels: after a protocol upgrade, bytes are copied between client and backend unchanged.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::header::CONNECTION;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kontiki_api::error::{ApiError, Result};
use kontiki_limits::body::Body;
use kontiki_limits::scheduler;
use kontiki_outgoing::client::SendError;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::client::{Backends, Permit};
use super::forward::{add_forwarded_for, without_hops};
use super::{ClientRequest, Destination, relay};

/// Maximum number of bytes copied in one step: two TLS records.
const CHUNK_BYTES: usize = 32 << 10;
/// Timeout for a client to read the remaining data and to close its side.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a client requests a protocol upgrade, by the rules of `httpstream.IsUpgradeRequest`.
pub(super) fn is_upgrade(headers: &HeaderMap) -> bool {
    let asks = |value: &HeaderValue| {
        let value = value.as_bytes().to_ascii_lowercase();
        value.windows(b"upgrade".len()).any(|word| word == b"upgrade")
    };
    headers.get_all(CONNECTION).iter().any(asks)
}

impl Backends {
    /// Forwards an upgrade request. If the backend accepts the upgrade, the two connections become a tunnel. If it
    /// refuses, the client gets the backend's response.
    pub async fn upgrade(&self, mut client: ClientRequest, target: Destination) -> Result<Response<Body>> {
        let Some(upgrade) = client.upgrade.take().filter(|_| is_upgrade(&client.headers)) else {
            return Err(ApiError::bad_request("Upgrade request required"));
        };
        let permit = self.permit(client.long_running)?;
        add_forwarded_for(&mut client.headers, client.address);
        let request = target.with_body(client.method, client.headers, Either::Left(client.body))?;
        let response = self.send(target.via, request).await.map_err(|error| no_upgrade(&error))?;
        self.switch(upgrade, response, permit)
    }

    /// Connects the client's and the backend's connection as a tunnel, if the backend accepted the upgrade.
    pub(super) fn switch(
        &self,
        upgrade: OnUpgrade,
        mut response: Response<Incoming>,
        permit: Permit,
    ) -> Result<Response<Body>> {
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => {}
            code if code.as_u16() < 400 => {
                let why = format!("invalid upgrade response: status code {}", code.as_u16());
                return Err(ApiError::new(500, "", why));
            }
            _ => {
                *response.headers_mut() = without_hops(response.headers());
                return Ok(response.map(|body| relay(body, permit, false)));
            }
        }
        let backend = hyper::upgrade::on(&mut response);
        let stopping = permit.end.clone();
        scheduler::spawn(async move {
            if let (Ok(client), Ok(backend)) = tokio::join!(upgrade, backend) {
                join(TokioIo::new(client), TokioIo::new(backend), &stopping).await;
            }
            drop(permit);
        });
        Ok(response.map(|_| Body::full(Bytes::new())))
    }
}

/// The error for a failed upgrade request to a backend.
pub(super) fn no_upgrade(error: &SendError) -> ApiError {
    let message = match (error.connecting, error.closed) {
        (true, _) => format!("error dialing backend: {error}"),
        (false, true) => "unexpected EOF".into(),
        (false, false) => error.to_string(),
    };
    ApiError::new(500, "", message)
}

/// Copies bytes in both directions until one side has ended or the replica stops, and closes both.
async fn join<A, B>(mut client: A, mut backend: B, stopping: &CancellationToken)
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    let (mut up, mut down) = (Bytes::new(), Bytes::new());
    let copied = std::future::poll_fn(|cx| {
        let ended = copy(cx, &mut client, &mut backend, &mut up).is_ready();
        if copy(cx, &mut backend, &mut client, &mut down).is_ready() || ended { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::select! {
        () = copied => {}
        () = stopping.cancelled() => {}
    }
    let close = async {
        let _ = tokio::join!(client.shutdown(), backend.shutdown());
        // Closing a connection with unread input resets it, and the client could lose the last data.
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
}

/// Copies the data that is available; ready when `from` has ended or a side has failed. Only data that `to` doesn't
/// accept immediately is buffered, in `held`, and reading pauses until it is written. An idle tunnel therefore has no
/// buffers, and a slow side applies backpressure to the other.
fn copy<R, W>(cx: &mut Context<'_>, from: &mut R, to: &mut W, held: &mut Bytes) -> Poll<io::Result<()>>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    loop {
        while !held.is_empty() {
            let written = ready!(Pin::new(&mut *to).poll_write(cx, held))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            held.advance(written);
        }
        // An empty slice would keep the memory allocated.
        *held = Bytes::new();
        let mut space = [const { MaybeUninit::uninit() }; CHUNK_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        let read = Pin::new(&mut *from).poll_read(cx, &mut buffer)?;
        if read.is_pending() || buffer.filled().is_empty() {
            ready!(Pin::new(&mut *to).poll_flush(cx))?;
            return read.map(Ok);
        }
        let written = match Pin::new(&mut *to).poll_write(cx, buffer.filled())? {
            Poll::Ready(written) => written,
            Poll::Pending => 0,
        };
        *held = Bytes::copy_from_slice(&buffer.filled()[written..]);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[test]
    fn upgrade_requires_the_connection_header() {
        let headers = |value: &'static str| HeaderMap::from_iter([(CONNECTION, HeaderValue::from_static(value))]);
        assert!(is_upgrade(&headers("keep-alive, Upgrade")));
        assert!(!is_upgrade(&headers("keep-alive")));
    }

    #[tokio::test]
    async fn tunnel_copies_both_directions_despite_slow_reader() {
        let (client, near) = duplex(1 << 10);
        let (far, backend) = duplex(1 << 10);
        let tunnel = tokio::spawn(async move { join(near, far, &CancellationToken::new()).await });
        let sent: Vec<u8> = (0..200_000u32).map(|n| n as u8).collect();
        let (mut client_read, mut client_write) = tokio::io::split(client);
        let (mut backend_read, mut backend_write) = tokio::io::split(backend);
        let (up, down) = (sent.clone(), sent.clone());
        tokio::spawn(async move { client_write.write_all(&up).await });
        tokio::spawn(async move {
            backend_write.write_all(&down).await.unwrap();
            std::future::pending::<()>().await;
        });
        let (mut up, mut down) = (vec![0; sent.len()], vec![0; sent.len()]);
        backend_read.read_exact(&mut up).await.unwrap();
        client_read.read_exact(&mut down).await.unwrap();
        assert!(up == sent && down == sent);
        drop(client_read);
        tunnel.abort();
    }

    #[tokio::test]
    async fn tunnel_closes_on_disconnect_and_shutdown() {
        let (client, near) = duplex(64);
        let (far, mut backend) = duplex(64);
        let tunnel = tokio::spawn(async move { join(near, far, &CancellationToken::new()).await });
        drop(client);
        assert_eq!(backend.read(&mut [0; 8]).await.unwrap(), 0);
        tunnel.await.unwrap();

        let (mut client, near) = duplex(64);
        let (far, mut backend) = duplex(64);
        let stopping = CancellationToken::new();
        let stop = stopping.clone();
        let tunnel = tokio::spawn(async move { join(near, far, &stop).await });
        stopping.cancel();
        assert_eq!((client.read(&mut [0; 8]).await.unwrap(), backend.read(&mut [0; 8]).await.unwrap()), (0, 0));
        drop(client);
        tunnel.await.unwrap();
    }
}
