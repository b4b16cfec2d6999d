use std::future::{pending, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::Response;
use kontiki_raft_types::trace::Trace;
use tokio::time::Instant;

use super::*;
use crate::model::types::Member;
use crate::peer::transport::{Connection, Handler, PeerError, Subject};
use crate::runtime::metrics::Metrics;

const LIMIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum Dial {
    Works,
    IsRefused,
    Hangs,
}

struct FakeTransport {
    dial: Mutex<Dial>,
    redeemed: watch::Sender<Vec<Ticket>>,
}

/// Answers the first request with its body, and is closed afterward.
struct FakeConnection(Mutex<Option<Body>>);

impl Connection for FakeConnection {
    fn is_closed(&self) -> bool {
        self.0.lock().is_none()
    }

    fn received(&self) -> u64 {
        0
    }

    fn abort(&self) {}

    fn send(&self, _: &'static str, _: Option<Trace>, _: Body) -> BoxFuture<'_, Result<Response<Body>, PeerError>> {
        ready(self.0.lock().take().map(Response::new).ok_or(PeerError::Timeout)).boxed()
    }
}

fn connection(label: &str, body: Option<Body>) -> Dialed {
    Dialed {
        address: label.into(),
        subject: Subject::replica("n"),
        connection: Arc::new(FakeConnection(Mutex::new(body))),
    }
}

impl Transport for FakeTransport {
    fn connect<'a>(&'a self, _: &'a str, _: OnClose) -> BoxFuture<'a, Result<Dialed, String>> {
        match *self.dial.lock() {
            Dial::Works => ready(Ok(connection("dialed", None))).boxed(),
            Dial::IsRefused => ready(Err("refused".into())).boxed(),
            Dial::Hangs => pending().boxed(),
        }
    }

    fn call_back<'a>(&'a self, _: &'a str, ticket: Ticket) -> BoxFuture<'a, Result<(), String>> {
        self.redeemed.send_if_modified(|redeemed| {
            redeemed.push(ticket);
            true
        });
        ready(Ok(())).boxed()
    }

    fn await_callback<'a>(
        &'a self,
        ticket: Ticket,
        _: &'a str,
        _: Option<&'a PeerTls>,
        _: OnClose,
    ) -> BoxFuture<'a, Result<Dialed, String>> {
        Box::pin(async move {
            assert!(self.redeemed.subscribe().wait_for(|redeemed| redeemed.contains(&ticket)).await.is_ok());
            Ok(connection("called back", None))
        })
    }

    fn isolate(&self, _: Instant) {}

    fn serve(&self, _: Arc<dyn Handler>, _: &Metrics) -> BoxFuture<'static, ()> {
        pending().boxed()
    }
}

/// A dialer that knows replica 1. It plays both ends of an offer.
fn dialer(dial: Dial) -> (Dialer, Arc<FakeTransport>) {
    let transport = Arc::new(FakeTransport { dial: Mutex::new(dial), redeemed: watch::Sender::default() });
    let book = AddressBook::default();
    book.record([(&1, &Member { name: "n1".into(), address: "lan".into() })].into_iter());
    (Dialer::new(transport.clone(), book, true, Metrics::new().unwrap().peer_callbacks), transport)
}

fn redeem(dialer: &Dialer, tickets: Body) -> OfferGuard {
    dialer.offer(Arc::new(connection("witness", Some(tickets))))
}

/// How an attempt to reach replica 1 ends, and how long it takes.
async fn attempt(dialer: &Dialer) -> (String, Duration) {
    let began = Instant::now();
    let result = timeout(LIMIT, dialer.connect("lan", Box::new(drop))).await.unwrap();
    (result.map_or_else(|error| error, |dialed| dialed.address), began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn callbacks_are_used_only_while_dialing_fails() {
    let (dialer, transport) = dialer(Dial::Works);
    let _offer = redeem(&dialer, dialer.accept_offer(1));
    for (dial, outcome, took) in [
        (Dial::Works, "dialed", Duration::ZERO),
        (Dial::Hangs, "called back", HEAD_START),
        (Dial::Hangs, "called back", Duration::ZERO),
        (Dial::Works, "dialed", Duration::ZERO),
        (Dial::IsRefused, "refused", Duration::ZERO),
        (Dial::IsRefused, "called back", Duration::ZERO),
    ] {
        *transport.dial.lock() = dial;
        assert_eq!(attempt(&dialer).await, (outcome.into(), took));
    }
    assert_eq!(transport.redeemed.borrow().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn new_offer_takes_over_from_half_open_ones() {
    let (dialer, _) = dialer(Dial::Hangs);
    let _half_open: Vec<_> = (0..100).map(|_| dialer.accept_offer(1)).collect();
    assert_eq!(dialer.offers.borrow().len(), MAX_OFFERS_PER_REPLICA);
    let reconnect = sleep(2 * HEAD_START).map(|()| redeem(&dialer, dialer.accept_offer(1)));
    let (outcome, _offer) = tokio::join!(attempt(&dialer), reconnect);
    assert_eq!(outcome, ("called back".into(), 2 * HEAD_START));
}

#[tokio::test(start_paused = true)]
async fn attempt_fails_when_the_replica_withdraws_its_offer() {
    let (dialer, _) = dialer(Dial::IsRefused);
    let offer = dialer.accept_offer(1);
    let _other_replica = redeem(&dialer, dialer.accept_offer(2));
    attempt(&dialer).await;
    let (outcome, ()) = tokio::join!(attempt(&dialer), sleep(PAUSE).map(|()| drop(offer)));
    assert_eq!(outcome, ("refused; waiting for that replica to connect to this witness".into(), PAUSE));
}

#[tokio::test(start_paused = true)]
async fn replica_limits_its_callbacks_and_rejects_malformed_tickets() {
    for (length, expected) in [(0, 0), (15, 0), (17, 0), (16, 3 * MAX_TICKETS)] {
        let (dialer, transport) = dialer(Dial::Hangs);
        let _offer = redeem(&dialer, full(Bytes::from(frame(&vec![7; length]).repeat(1000))));
        sleep(PAUSE * 5 / 2).await;
        assert_eq!(transport.redeemed.borrow().len(), expected, "{length}");
    }
}
