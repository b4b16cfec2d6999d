//! A wrapper around the socket of a peer connection, with three jobs:
//!
//! - It blocks all traffic while a drill isolates this replica.
//! - It limits a caller to a *ration* of bytes per interval until a meeting has accepted it. Such a caller may have the
//!   certificate of a removed member, and its frames would compete with heartbeats.
//! - It counts the bytes that arrive, so that a peer can tell a slow link from a dead one.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::transport::Caller;

/// What a caller may send in each interval until it is accepted. A handshake and a meeting need less.
const RATION_BYTES: usize = 32 << 10;
const RATION_INTERVAL: Duration = Duration::from_secs(1);

/// The end of this replica's isolation. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Isolation(Arc<Mutex<Option<Instant>>>);

impl Isolation {
    pub(super) fn extend(&self, until: Instant) {
        let mut end = self.0.lock();
        *end = end.max(Some(until));
    }

    fn end(&self) -> Option<Instant> {
        let mut end = self.0.lock();
        end.take_if(|end| *end <= Instant::now());
        *end
    }
}

/// The caller of an accepted connection, once the handshake has shown its name.
pub(super) type CallerCell = Arc<OnceLock<Arc<Caller>>>;

pub(super) struct Gate<S> {
    stream: S,
    isolation: Isolation,
    caller: CallerCell,
    /// The bytes that were read.
    received: Arc<AtomicU64>,
    /// `None` for an outgoing connection, and once the caller is accepted.
    ration: Option<Ration>,
    read_timer: Option<Pin<Box<Sleep>>>,
    write_timer: Option<Pin<Box<Sleep>>>,
}

/// How many bytes a caller has sent in the interval that ends at `until`.
struct Ration {
    read: usize,
    until: Instant,
    exhausted: IntCounter,
}

impl<S> Gate<S> {
    /// For a connection that this replica has opened.
    pub(super) fn new(stream: S, isolation: Isolation) -> Gate<S> {
        Gate {
            stream,
            isolation,
            caller: CallerCell::default(),
            received: Arc::default(),
            ration: None,
            read_timer: None,
            write_timer: None,
        }
    }

    /// For a connection that `caller` has opened.
    pub(super) fn rationed(stream: S, isolation: Isolation, caller: CallerCell, exhausted: IntCounter) -> Gate<S> {
        let ration = Ration { read: 0, until: Instant::now() + RATION_INTERVAL, exhausted };
        Gate { caller, ration: Some(ration), ..Gate::new(stream, isolation) }
    }

    pub(super) fn socket(&self) -> &S {
        &self.stream
    }

    pub(super) fn received(&self) -> Arc<AtomicU64> {
        self.received.clone()
    }

    /// When the caller gets its next ration, if it has used up this one.
    fn next_ration(&mut self) -> Option<Instant> {
        self.ration.take_if(|_| self.caller.get().is_some_and(|caller| caller.accepted_as.get().is_some()));
        let ration = self.ration.as_mut()?;
        let now = Instant::now();
        if now >= ration.until {
            ration.read = 0;
            ration.until = now + RATION_INTERVAL;
        }
        (ration.read >= RATION_BYTES).then_some(ration.until)
    }
}

/// Is pending until the time `until`, if there is one. `timer` keeps the wake-up registered.
fn poll_wait_until(timer: &mut Option<Pin<Box<Sleep>>>, until: Option<Instant>, context: &mut Context<'_>) -> Poll<()> {
    let Some(until) = until else { return Poll::Ready(()) };
    timer.insert(Box::pin(sleep_until(until))).as_mut().poll(context)
}

impl<S: AsyncRead + Unpin> AsyncRead for Gate<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let until = self.isolation.end().max(self.next_ration());
        let before = bytes.filled().len();
        ready!(poll_wait_until(&mut self.read_timer, until, context));
        ready!(Pin::new(&mut self.stream).poll_read(context, bytes))?;
        let read = bytes.filled().len() - before;
        self.received.fetch_add(read as u64, Ordering::Relaxed);
        if let Some(caller) = self.caller.get() {
            caller.note_arrival(read);
        }
        if let Some(ration) = &mut self.ration {
            ration.read += read;
            ration.exhausted.inc_by(u64::from(ration.read >= RATION_BYTES));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gate<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let until = self.isolation.end();
        ready!(poll_wait_until(&mut self.write_timer, until, context));
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, repeat, sink};

    use super::*;

    async fn time_to_read(gate: &mut (impl AsyncRead + Unpin), bytes: usize) -> Duration {
        let began = Instant::now();
        for _ in 0..bytes >> 10 {
            gate.read_exact(&mut [0; 1 << 10]).await.unwrap();
        }
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn caller_is_rationed_until_it_is_accepted() {
        let named = CallerCell::default();
        let caller = Arc::new(Caller::new(crate::peer::transport::Subject::replica("n1")));
        assert!(named.set(caller.clone()).is_ok());
        let exhausted = IntCounter::new("exhausted", "Rations.").unwrap();
        let mut gate = Gate::rationed(repeat(0), Isolation::default(), named, exhausted.clone());
        assert_eq!(time_to_read(&mut gate, RATION_BYTES).await, Duration::ZERO);
        assert_eq!(time_to_read(&mut gate, 3 * RATION_BYTES).await, 3 * RATION_INTERVAL);
        caller.accepted_as.set(1).unwrap();
        assert_eq!(time_to_read(&mut gate, 100 * RATION_BYTES).await, Duration::ZERO);
        assert_eq!(exhausted.get(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn isolation_holds_both_directions_and_ends() {
        let isolation = Isolation::default();
        let length = Duration::from_secs(5);
        isolation.extend(Instant::now() + length);
        assert_eq!(time_to_read(&mut Gate::new(repeat(0), isolation.clone()), 1 << 20).await, length);
        let began = Instant::now();
        isolation.extend(began + length);
        Gate::new(sink(), isolation).write_all(b"x").await.unwrap();
        assert_eq!(began.elapsed(), length);
    }
}
