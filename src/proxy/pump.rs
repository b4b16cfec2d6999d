//! The pump moves data between an upgraded client connection and a backend, and closes both connections.
//!
//! The pump does all I/O. A [`Protocol`] is a state machine that decides which bytes each side gets. The pump guarantees:
//!
//! - A side is read only when the other side has taken all earlier data, so a slow reader slows the writer down. An idle
//!   stream has no buffers.
//! - However the stream ends, the protocol can tell the client why.
//! - Data from the backend waits for a paused client, also after the backend has finished.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kontiki_limits::scheduler;
use kontiki_outgoing::egress::Duplex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client::Permit;
use super::metrics::BACKENDS;

/// Maximum number of bytes read in one step: two TLS records.
const CHUNK_BYTES: usize = 32 << 10;
/// A peer with this many unsent bytes gets no replies to its pings, which would otherwise queue up without a limit.
pub const MAX_BACKLOG_BYTES: usize = 128 << 10;
/// Time that a client has to read the remaining data when the server ends its stream.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A finished connection stays open until the peer closes it or has been silent this long. kubectl pings every 5 seconds.
const LINGER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that a backend has to read the last input of a client that has left.
const LAST_INPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a stream has ended.
#[derive(Debug, thiserror::Error)]
pub enum End {
    #[error("the client disconnected")]
    ClientLeft,
    #[error("invalid WebSocket frame from the client: {0}")]
    InvalidInput(io::Error),
    #[error("{0}")]
    ConnectFailed(String),
    /// The backend answered the upgrade request with this error body.
    #[error("unable to upgrade connection: {0}")]
    Rejected(String),
    /// Only the protocol knows whether the backend had finished.
    #[error("the backend closed the stream")]
    BackendClosed,
    #[error("the connection to the backend failed: {0}")]
    BackendFailed(io::Error),
    #[error("the API server is shutting down or has revoked access")]
    Stopped,
}

/// What the client knows at the end of a stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The backend has finished, or the client has left.
    Complete,
    /// The stream was interrupted, and the last data for the client says so.
    FailureReported,
    /// The stream was interrupted, and the protocol can't say so. The connection ends without TLS `close_notify`.
    Abort,
}

/// The bytes that wait to be written to each side.
#[derive(Default)]
pub struct Output {
    pub to_client: BytesMut,
    pub to_backend: BytesMut,
}

/// Converts what one side sends into what the other side gets. A method ends the stream by returning an [`End`].
pub trait Protocol: Send + 'static {
    /// How often the pump calls [`Protocol::keep_alive`].
    const KEEPALIVE_INTERVAL: Option<Duration> = None;

    /// Called once, before the backend is connected.
    fn start(&mut self, _output: &mut Output) -> Result<(), End> {
        Ok(())
    }

    /// Whether the pump may read more from the client.
    fn accepts_input(&self) -> bool {
        true
    }

    /// Handles bytes from the client, which may end in the middle of a frame.
    fn client_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End>;

    /// Handles bytes from the backend, which may end in the middle of a frame.
    fn backend_sent(&mut self, data: &[u8], output: &mut Output) -> Result<(), End>;

    fn keep_alive(&mut self, _output: &mut Output) -> Result<(), End> {
        Ok(())
    }

    /// Writes the last data for the client. Not called if the client has left.
    fn finish(&mut self, end: &End, output: &mut Output) -> Outcome;
}

/// Waits for the connection of a backend that has answered with status 101.
pub async fn upgraded(backend: OnUpgrade) -> Result<TokioIo<Upgraded>, End> {
    let connection = backend.await.map(TokioIo::new);
    connection.map_err(|error| End::ConnectFailed(format!("unable to upgrade connection: {error}")))
}

/// Runs a stream in a new task, once the client has received status 101.
pub fn spawn<B: Duplex + 'static>(
    client: OnUpgrade,
    connecting: impl Future<Output = Result<B, End>> + Send + 'static,
    protocol: impl Protocol,
    permit: Permit,
) {
    scheduler::spawn(async move {
        if let Ok(client) = client.await {
            run(TokioIo::new(client), connecting, protocol, &permit.end).await;
        }
        drop(permit);
    });
}

/// Runs a stream until one side ends it or `stop` is canceled.
pub async fn run<B: Duplex>(
    client: impl Duplex,
    connecting: impl Future<Output = Result<B, End>>,
    protocol: impl Protocol,
    stop: &CancellationToken,
) {
    let mut pump = Pump {
        client,
        backend: None,
        protocol,
        output: Output::default(),
        keepalive: None,
        backend_input: BackendInput::Unused,
    };
    let end = stop.run_until_cancelled(pump.transfer(connecting)).await.unwrap_or(End::Stopped);

    let stop_deadline = async {
        stop.cancelled().await;
        sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        () = pump.finish(end) => {}
        () = stop_deadline => {}
    }
}

/// The state of the direction toward the backend.
#[derive(PartialEq, Eq)]
enum BackendInput {
    /// Nothing has been written, so no input can be lost by dropping the connection.
    Unused,
    Used,
    /// A write has failed. The backend may have finished without reading all input, so its output is still read.
    Broken,
}

struct Pump<C, B, P> {
    client: C,
    /// `None` while connecting.
    backend: Option<B>,
    protocol: P,
    output: Output,
    keepalive: Option<Interval>,
    backend_input: BackendInput,
}

impl<C: Duplex, B: Duplex, P: Protocol> Pump<C, B, P> {
    /// Connects the backend, serving the client meanwhile, and then moves data until the stream ends.
    async fn transfer(&mut self, connecting: impl Future<Output = Result<B, End>>) -> End {
        if let Err(end) = self.protocol.start(&mut self.output) {
            return end;
        }

        let connected = tokio::select! {
            biased;
            connected = connecting => connected,
            end = self.until_end() => Err(end),
        };
        match connected {
            Ok(backend) => self.backend = Some(backend),
            Err(end) => return end,
        }

        self.keepalive = P::KEEPALIVE_INTERVAL.map(|period| {
            let mut interval = interval_at(Instant::now() + period, period);
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
            interval
        });
        self.until_end().await
    }

    async fn until_end(&mut self) -> End {
        loop {
            if let Err(end) = poll_fn(|cx| self.poll_step(cx)).await {
                return end;
            }
        }
    }

    /// Moves at most one chunk in each direction. Ready if there was anything to do.
    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let sent = poll_send(cx, &mut self.client, &mut self.output.to_client);
        let client_has_room = sent.map_err(|_| End::ClientLeft)?.is_ready();
        let backend_has_room = self.send_to_backend(cx);
        let mut space = [const { MaybeUninit::uninit() }; CHUNK_BYTES];
        let mut chunk = ReadBuf::uninit(&mut space);
        let mut step = Poll::Pending;

        if backend_has_room
            && self.protocol.accepts_input()
            && let Poll::Ready(read) = Pin::new(&mut self.client).poll_read(cx, &mut chunk)
        {
            match read {
                Ok(()) if !chunk.filled().is_empty() => self.protocol.client_sent(chunk.filled(), &mut self.output)?,
                // The listener has evicted the connection.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
                    return Poll::Ready(Err(End::Stopped));
                }
                _ => return Poll::Ready(Err(End::ClientLeft)),
            }
            step = Poll::Ready(Ok(()));
        }

        chunk.clear();
        if client_has_room
            && let Some(backend) = &mut self.backend
            && let Poll::Ready(read) = Pin::new(backend).poll_read(cx, &mut chunk)
        {
            read.map_err(End::BackendFailed)?;
            if chunk.filled().is_empty() {
                return Poll::Ready(Err(End::BackendClosed));
            }
            self.protocol.backend_sent(chunk.filled(), &mut self.output)?;
            step = Poll::Ready(Ok(()));
        }

        if self.keepalive.as_mut().is_some_and(|interval| interval.poll_tick(cx).is_ready()) {
            // While the client lags, the backend may already have closed its socket. A ping would then make the
            // backend's kernel reset the connection and discard the end of the output.
            if client_has_room && backend_has_room {
                self.protocol.keep_alive(&mut self.output)?;
            }
            step = Poll::Ready(Ok(()));
        }
        step
    }

    /// Writes the pending input to the backend. Returns whether there is room for more.
    fn send_to_backend(&mut self, cx: &mut Context<'_>) -> bool {
        let unsent = &mut self.output.to_backend;
        let Some(backend) = &mut self.backend else { return unsent.len() < CHUNK_BYTES };
        match self.backend_input {
            BackendInput::Unused if unsent.is_empty() => true,
            BackendInput::Broken => {
                unsent.clear();
                true
            }
            _ => {
                let sent = poll_send(cx, backend, unsent);
                let has_failed = matches!(sent, Poll::Ready(Err(_)));
                self.backend_input = if has_failed { BackendInput::Broken } else { BackendInput::Used };
                sent.is_ready()
            }
        }
    }

    /// Delivers the remaining data, and closes both connections.
    async fn finish(mut self, end: End) {
        if matches!(end, End::ClientLeft) {
            let has_input = self.backend_input == BackendInput::Used || !self.output.to_backend.is_empty();
            let backend = self.backend.filter(|_| has_input);
            let close_backend = async {
                if let Some(backend) = backend {
                    close(backend, self.output.to_backend).await;
                }
            };
            let close_client = close(self.client, self.output.to_client);
            let _ = tokio::join!(timeout(CLOSE_TIMEOUT, close_client), timeout(LAST_INPUT_TIMEOUT, close_backend));
            return;
        }

        drop(self.backend);
        let outcome = self.protocol.finish(&end, &mut self.output);
        if outcome != Outcome::Complete {
            BACKENDS.record_interruption(&end);
        }
        if outcome == Outcome::Abort {
            let _ = send_last(&mut self.client, self.output.to_client).await;
        } else {
            close(self.client, self.output.to_client).await;
        }
    }
}

/// Writes and flushes `unsent`, and frees its memory.
fn poll_send(cx: &mut Context<'_>, peer: &mut impl Duplex, unsent: &mut BytesMut) -> Poll<io::Result<()>> {
    while !unsent.is_empty() {
        match ready!(Pin::new(&mut *peer).poll_write(cx, unsent))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => unsent.advance(written),
        }
    }
    *unsent = BytesMut::new();
    Pin::new(peer).poll_flush(cx)
}

/// Sends the last data. Discards input meanwhile, because a peer may not read until its own write has finished.
async fn send_last(peer: &mut impl Duplex, data: BytesMut) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(peer);
    let send = async {
        writer.write_all(&data).await?;
        writer.flush().await
    };
    let discard = async {
        let _ = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        sent = send => sent,
        never = discard => never,
    }
}

/// Sends the last data, and waits for the peer to close. If input reached a closed socket, the kernel would reset the
/// connection and discard the data that the peer has not read yet.
pub async fn close(mut peer: impl Duplex, data: BytesMut) {
    if send_last(&mut peer, data).await.is_err() {
        return;
    }
    let _ = timeout(LINGER_TIMEOUT, peer.shutdown()).await;
    let mut discarded = vec![0; CHUNK_BYTES];
    while let Ok(Ok(1..)) = timeout(LINGER_TIMEOUT, peer.read(&mut discarded)).await {}
}
