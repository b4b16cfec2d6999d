//! The server side of the peer protocol (`peer::message`). [`Service::route`] authorizes each request and dispatches it
//! by its path. A connection must first pass a meeting (`peer::meeting`).
//!
//! In this module, `node` is the caller's id, and `process` is the random id of its process, which earlier releases
//! don't send.

mod appends;

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body as _;
use hyper::{Response, StatusCode};
use kontiki_raft_types::trace::Trace;
use kontiki_storage::{Basis, Fingerprint, Ready, Revision, Staged, Store, codec};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use openraft::storage::Snapshot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::observer::Observer;
use super::skip::Skip;
use crate::consensus::barrier::Barrier;
use crate::consensus::deferral::Deferral;
use crate::consensus::election::Elections;
use crate::consensus::machine::Raft;
use crate::consensus::membership::Manager;
use crate::consensus::route::{Route, propose_here};
use crate::fencing::exclusion::Exclusion;
use crate::fencing::history::contradicts;
use crate::log::Log;
use crate::model::format::{VoteForm, decode_membership};
use crate::model::identity::is_witness;
use crate::model::operation::Operation;
use crate::model::sleep::Mode;
use crate::model::types::{Batch, LogId, NodeId, SnapshotData, SnapshotMeta, TypeConfig, Vote, log_id};
use crate::peer::flow::{self, body_of};
use crate::peer::message::{
    ACTIVITY, APPEND, APPEND_STREAM, AppendAnswer, AppendCall, CALLBACKS, CALLS, CAN_LEAD, CHECK, DISMISS, Frames,
    HELLO, Hello, Introduction, KEEPALIVE, KEYS, LAST_ENTRY, MANAGE, MEET, Objection, PACED_APPENDS, PACED_PROPOSE,
    PACED_SNAPSHOT, PRE_VOTE, PROBE, PROPOSE, PROPOSE_DEFERRED, PULSES, Probe, ProposeAnswer, READ_INDEX, READINESS,
    REPORT, RETENTION, Reply, Report, RetentionCall, SKIP, SNAPSHOT, SNAPSHOT_BASIS, STATE, STATE_HASH, STATUS,
    SnapshotAnswer, StateCall, TRANSFER, TransferAnswer, TransferCall, VOTE, VoteAnswer, VoteCall, WAKE, WEAR, WHO,
    Welcome, frame,
};
use crate::peer::receive::{Failure, SILENCE_TIMEOUT, receive};
use crate::peer::sleep::Keepalive;
use crate::peer::transport::{Body, Caller, Handler, MAX_MESSAGE_BYTES, SMALL_BYTES, full, transfer_time};
use crate::peer::{Local, Peers, Refusal, calls, chunks, export_for, pulses};
use crate::runtime::host;
use crate::runtime::tasks::{Tasks, panic_message};
#[cfg(test)]
use crate::simulation::{Bug, Host};
use crate::upkeep::space::Space;

/// Concurrent requests of all peers, except streams of appends.
const MAX_REQUESTS: usize = 512;
/// How long to check whether an unknown caller was removed from the cluster.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a peer may take to send a small message. Afterwards it has given up itself.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a connection's first message, which comes from a peer that may not be a member.
pub(super) const MAX_HELLO_BYTES: usize = 16 << 10;
/// Two seconds on the slowest supported link.
const STATE_PART_BYTES: usize = 16 << 10;
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(5);
const STATE_HASH_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles the requests of peers.
pub(crate) struct Service {
    raft: Raft,
    log: Log,
    peers: Peers,
    tasks: Tasks,
    store: Store,
    barrier: Barrier,
    deferral: Deferral,
    observer: Observer,
    manager: Manager,
    elections: Elections,
    space: Arc<Space>,
    requests: Arc<Semaphore>,
    /// Only one snapshot is received at a time.
    snapshots: Semaphore,
    /// The received part of an interrupted snapshot, which the next one can leave out.
    staged: Mutex<Option<Staged>>,
    /// The last snapshot was inconsistent with the local data. The next one must be complete.
    needs_full_snapshot: AtomicBool,
}

impl Service {
    pub(crate) fn new(
        route: Route,
        store: Store,
        barrier: Barrier,
        observer: Observer,
        manager: Manager,
        elections: Elections,
        space: Arc<Space>,
    ) -> Service {
        let Route { raft, log, peers, tasks, deferral, .. } = route;
        let requests = Arc::new(Semaphore::new(MAX_REQUESTS));
        let snapshots = Semaphore::new(1);
        let staged = Mutex::default();
        let needs_full_snapshot = AtomicBool::new(false);
        Service {
            raft,
            log,
            peers,
            tasks,
            store,
            barrier,
            deferral,
            observer,
            manager,
            elections,
            space,
            requests,
            snapshots,
            staged,
            needs_full_snapshot,
        }
    }

    fn local(&self) -> &Arc<Local> {
        self.peers.local()
    }
}

/// The status and message of a failed request.
pub(super) struct Rejected(StatusCode, String);

fn malformed(error: impl ToString) -> Rejected {
    Rejected(StatusCode::BAD_REQUEST, error.to_string())
}

pub(super) fn forbidden(reason: impl ToString) -> Rejected {
    Rejected(StatusCode::FORBIDDEN, reason.to_string())
}

fn no_space() -> Rejected {
    Rejected(StatusCode::INSUFFICIENT_STORAGE, "the disk is full".into())
}

pub(super) fn unavailable(error: impl ToString) -> Rejected {
    Rejected(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

pub(super) fn respond(answered: Result<Body, Rejected>) -> Response<Body> {
    match answered {
        Ok(body) => Response::new(body),
        Err(Rejected(status, text)) => {
            let mut response = Response::new(full(text.into_bytes()));
            *response.status_mut() = status;
            response
        }
    }
}

impl Handler for Service {
    /// A panic ends the request and not the replica, because the peer would send the same request to the next replica.
    fn handle<'a>(
        self: Arc<Self>,
        caller: &'a Arc<Caller>,
        path: &'a str,
        trace: Option<Trace>,
        body: Body,
    ) -> BoxFuture<'a, Response<Body>> {
        let answer = async move {
            let answered = AssertUnwindSafe(self.route(caller, path, trace, body)).catch_unwind().await;
            let answered = answered.unwrap_or_else(|panic| {
                let message = panic_message(&*panic);
                tracing::error!(peer = caller.subject.name, path, message, "a peer request handler panicked");
                Err(Rejected(StatusCode::INTERNAL_SERVER_ERROR, "the request panicked".into()))
            });
            respond(answered)
        };
        answer.boxed()
    }
}

impl Service {
    /// Checks that the caller may send this request, and answers it.
    async fn route(
        self: &Arc<Service>,
        caller: &Arc<Caller>,
        path: &str,
        trace: Option<Trace>,
        body: Body,
    ) -> Result<Body, Rejected> {
        if matches!(path, MEET | HELLO | WHO) {
            // Without a permit, because a removed member could take all of them.
            let bytes = read_message(body, MAX_HELLO_BYTES).await?;
            let local = self.local();
            return match path {
                MEET => encoded(&Box::pin(self.meet(caller, decoded(&bytes)?)).await?),
                HELLO => encoded(&Box::pin(self.hello(caller, decoded(&bytes)?)).await?),
                _ => encoded(&(local.hello.cluster, local.hello.node, local.process)),
            };
        }

        let Some(&node) = caller.accepted_as.get() else { return Err(forbidden("hello comes first")) };
        if self.local().former.contains(node) {
            return Err(Rejected(StatusCode::GONE, "the caller was removed from the cluster".into()));
        }
        if caller.process.get().is_some_and(|process| !self.local().still_accepts(node, &caller.subject.name, *process))
        {
            return Err(forbidden("the caller is no longer accepted as this member"));
        }
        if !may_ask(node, self.local().hello.node, path) {
            return Err(forbidden("a witness neither sends nor answers this request"));
        }
        // Messages from a leader skip the membership check: a lagging replica may not know its leader yet, and has
        // nobody else to ask. A leader is judged by its vote instead.
        let needs_membership = matches!(
            path,
            VOTE | PRE_VOTE | PROPOSE | PROPOSE_DEFERRED | PACED_PROPOSE | READ_INDEX | STATUS | MANAGE | STATE
        );
        if needs_membership && self.is_known_non_member(node).await {
            return Err(forbidden(Refusal::Removed));
        }

        let is_bulk_stream = matches!(path, APPEND_STREAM | PACED_APPENDS | SNAPSHOT | PACED_SNAPSHOT);
        if (is_bulk_stream || path == SKIP) && !self.space.accepts_entries() {
            return Err(no_space());
        }
        if is_bulk_stream || path == PACED_PROPOSE || announced_bytes(&body) > SMALL_BYTES {
            self.count_arrivals(caller, node);
        }
        if is_bulk_stream {
            return self.clone().bulk_stream(node, caller.process.get().copied(), path, body).await;
        }
        if path == CALLBACKS && self.local().is_witness() {
            let tickets = self.local().dialer.accept_offer(node);
            self.connect_to(node);
            return Ok(tickets);
        }
        if path == CALLS {
            return Ok(self.clone().calls(caller.clone(), body));
        }
        if path == PULSES {
            return self.pulses(caller, node, body).ok_or_else(|| unavailable("this member is not steady"));
        }
        if path == STATE {
            return self.state(node, body).await;
        }

        let Ok(permit) = self.requests.clone().try_acquire_owned() else {
            self.local().metrics.peer_requests_rejected.inc();
            return Err(Rejected(StatusCode::TOO_MANY_REQUESTS, "too many requests at once".into()));
        };
        if path == PACED_PROPOSE {
            return Ok(flow::serve(body, |body| stream::once(self.clone().propose_paced(node, trace, body, permit))));
        }
        let bytes = read_message(body, MAX_MESSAGE_BYTES).await?;
        match path {
            READ_INDEX => encoded(&self.read_index(node, &bytes).await?),
            PROBE => self.probe(caller, node, &bytes),
            // Boxed, because every request's task is as large as its largest future.
            _ => Box::pin(self.dispatch(node, caller.process.get().copied(), path, trace, bytes)).await,
        }
    }

    /// Marks the connection as the caller's bulk lane, whose incoming bytes are counted for health reports.
    fn count_arrivals(&self, caller: &Caller, node: NodeId) {
        caller.received.get_or_init(|| self.local().health.received(node));
    }

    fn calls(self: Arc<Service>, caller: Arc<Caller>, body: Body) -> Body {
        calls::serve(body, move |path, message| {
            let service = self.clone();
            let caller = caller.clone();
            async move { service.handle(&caller, path, None, message).await }
        })
    }

    fn pulses(&self, caller: &Caller, node: NodeId, body: Body) -> Option<Body> {
        let process = *caller.process.get()?;
        let name = caller.subject.name.clone();
        let is_accepted =
            move |local: &Local| !local.former.contains(node) && local.still_accepts(node, &name, process);
        pulses::receive(self.local().clone(), node, process, body, is_accepted)
    }

    fn probe(&self, caller: &Caller, node: NodeId, bytes: &[u8]) -> Result<Body, Rejected> {
        let local = self.local();
        match codec::decode::<(Probe, Report)>(bytes) {
            // A probe on the bulk lane.
            Ok((_, Report { padding: Some(_), .. })) => {
                self.count_arrivals(caller, node);
                encoded(&())
            }
            Ok((probe, report)) => {
                local.note_probe(node, probe);
                local.health.note_report(node, report);
                local.health.called(node);
                encoded(&(local.probe(None), local.health.report(node)))
            }
            // An earlier release.
            Err(_) => {
                local.note_probe(node, decoded(bytes)?);
                encoded(&local.probe(None))
            }
        }
    }

    /// Answers the single-message requests other than reads and probes.
    async fn dispatch(
        &self,
        node: NodeId,
        process: Option<u64>,
        path: &str,
        trace: Option<Trace>,
        bytes: Bytes,
    ) -> Result<Body, Rejected> {
        match path {
            PROPOSE => encoded(&self.propose(node, bytes, Duration::ZERO, trace).await?),
            PROPOSE_DEFERRED => {
                let (delay, batch) = decoded(&bytes)?;
                // A replica that doesn't lead must say so without delay.
                let delay = if self.observer.is_leader() { delay } else { Duration::ZERO };
                encoded(&self.propose(node, batch, delay, trace).await?)
            }
            VOTE => {
                let request = VoteRequest::from(decoded::<VoteCall>(&bytes)?);
                self.local().check_own_vote(node, &request.vote).map_err(forbidden)?;
                encoded(&VoteAnswer::from(self.elections.vote(request).await.map_err(unavailable)?))
            }
            PRE_VOTE => encoded(&VoteAnswer::from(self.elections.pre_vote(&decoded::<VoteCall>(&bytes)?.into()))),
            APPEND => {
                let append = self.decode_append(node, &bytes).map_err(malformed)?;
                if !append.entries.is_empty() && !self.space.accepts_entries() {
                    return Err(no_space());
                }
                self.check_append(&append, process)?;
                let answer = self.raft.append_entries(append).await.map_err(unavailable)?;
                // A heartbeat refers to the last entry that this replica has acknowledged.
                if let Err(AppendError::Conflict { .. }) = answer {
                    tracing::error!(
                        "the log lacks entries that this replica had acknowledged: its data directory was replaced \
                         with an older copy, or its disk loses fsynced data. The leader will resend the entries"
                    );
                }
                encoded(&AppendAnswer::from(answer))
            }
            SKIP if self.local().is_witness() => {
                let skip = Skip::validate(decoded(&bytes)?).map_err(malformed)?;
                self.check_append(&skip.as_append(), process)?;
                encoded(&skip.execute(&self.raft, &self.log, self.local()).await.map_err(unavailable)?)
            }
            // The leader may not know yet that this replica has diverged.
            TRANSFER if self.observer.has_diverged() => Err(unavailable("this replica must not lead: it has diverged")),
            TRANSFER => {
                let request = TransferLeaderRequest::from(decoded::<TransferCall>(&bytes)?);
                self.local().check_own_vote(node, request.from_leader()).map_err(forbidden)?;
                self.local().detector.expect_winner(Duration::ZERO);
                let transfer = self.raft.handle_transfer_leader(request).await;
                encoded(&TransferAnswer::from(transfer.map_err(unavailable)?))
            }
            CAN_LEAD if self.local().is_witness() => encoded(&false),
            CAN_LEAD => encoded(&(!self.observer.has_diverged() && self.local().health.own_condition().disk.is_none())),
            SNAPSHOT_BASIS => encoded(&self.snapshot_basis()),
            STATE_HASH => encoded(&self.state_hash(decoded(&bytes)?).await),
            STATUS => {
                // The size of the databases may wait for their disk.
                let observer = self.observer.clone();
                encoded(&host::blocking(move || observer.status()).await.map_err(unavailable)?)
            }
            REPORT => Ok(full(self.peers.own_report(decoded(&bytes)?).await.map_err(unavailable)?)),
            ACTIVITY => Ok(full(self.peers.own_activity(bytes).await.map_err(unavailable)?)),
            KEYS => Ok(full(self.peers.answer_about_keys(bytes).await.map_err(unavailable)?)),
            WEAR => encoded(&self.observer.wear.bytes_per_day()),
            MANAGE => match decoded(&bytes)? {
                operation if !is_witness(node) || matches!(operation, Operation::Move { id, .. } if id == node) => {
                    encoded(&self.manager.execute_as_leader(&operation).await)
                }
                _ => Err(forbidden("a witness may only change its own address")),
            },
            RETENTION if is_witness(node) => encoded(&self.retention(decoded(&bytes)?).map_err(unavailable)?),
            KEEPALIVE if self.local().is_witness() => self.keepalive(node, decoded(&bytes)?),
            CHECK if self.local().is_witness() => encoded(&self.peers.answer_check(node).await),
            LAST_ENTRY if self.local().is_witness() => {
                encoded(&self.peers.answer_last_entry(node, decoded(&bytes)?).await)
            }
            WAKE => {
                self.observer.uplink.wake_for(node).await;
                encoded(&())
            }
            READINESS => encoded(&self.observer.uplink.answer_check(node, decoded(&bytes)?).await),
            DISMISS => {
                // Only earlier releases send it, right after the removal. Others show their membership in the meeting.
                if !self.local().knows_history_of(node) {
                    self.local().exclude(Exclusion::Removed { peer: self.peers.name_of(node) });
                }
                encoded(&())
            }
            _ => Err(Rejected(StatusCode::NOT_FOUND, "unknown request".into())),
        }
    }

    /// On the witness, answers a keepalive. A replica that misses its leader gets no pre-vote until that leader has had
    /// the chance to send heartbeats.
    fn keepalive(&self, node: NodeId, keepalive: Keepalive) -> Result<Body, Rejected> {
        let answer = self.peers.answer_keepalive(node, keepalive);
        if answer.is_some() && keepalive.mode == Mode::Leaderless {
            for other in self.peers.replicas().into_iter().filter(|id| *id != node) {
                let peers = self.peers.clone();
                self.tasks.spawn(async move { peers.ask_to_wake(other).await });
            }
        }
        encoded(&answer)
    }

    /// Answers a meeting. Even a rejected caller gets this replica's introduction, so that it can draw its own
    /// conclusions.
    async fn meet(&self, caller: &Caller, peer: Introduction) -> Result<Reply, Rejected> {
        let local = self.local();
        let node = peer.hello.node;
        peer.hello.check(&caller.subject).map_err(forbidden)?;
        let accepted = async {
            // First, because this replica may be the one that is out of date.
            local.check_introduction(&peer, &peer.hello.announced.address)?;
            if self.is_known_non_member(node).await {
                return Err(Refusal::Removed);
            }
            local.accept(&peer, None).await
        };
        let objection = match accepted.await {
            Ok(()) => {
                local.former.forget(node);
                // A repeated meeting changes nothing.
                let _ = caller.process.set(peer.process);
                self.welcome(caller, node).await;
                None
            }
            Err(Refusal::Wiped) => Some(Objection::Wiped),
            Err(Refusal::Duplicate { address }) => Some(Objection::Duplicate { address }),
            Err(refusal) => Some(Objection::Other(refusal.to_string())),
        };
        Ok(Reply { introduction: local.introduction().map_err(unavailable)?, objection })
    }

    /// The meeting with an earlier release, which believes any report of its removal.
    async fn hello(&self, caller: &Caller, hello: Hello) -> Result<Welcome, Rejected> {
        let local = self.local();
        hello.check(&caller.subject).map_err(forbidden)?;
        if hello.cluster == local.hello.cluster {
            if local.former.contains(hello.node) {
                return Ok(Welcome::Removed(local.hello.clone()));
            }
            if self.is_known_non_member(hello.node).await {
                return Err(forbidden(Refusal::Removed));
            }
        }
        match local.admit(&hello).await {
            Ok(()) => {
                local.seat(&hello, None, None).await.map_err(unavailable)?;
                self.welcome(caller, hello.node).await;
                Ok(Welcome::Hello(local.hello.clone()))
            }
            Err(Refusal::Stranger) => Ok(Welcome::Stranger),
            Err(Refusal::Wiped) => Ok(Welcome::Wiped),
            Err(refusal) => Err(unavailable(refusal)),
        }
    }

    /// Accepts further requests on this connection.
    async fn welcome(&self, caller: &Caller, node: NodeId) {
        if caller.accepted_as.set(node).is_err() {
            return;
        }
        self.connect_to(node);
        // An error means that Raft has stopped.
        let _ = self.raft.trigger().reset_backoff([node]).await;
    }

    /// Connects in the background to a peer that has just become reachable.
    fn connect_to(&self, node: NodeId) {
        self.peers.retry(node);
        let peers = self.peers.clone();
        self.tasks.spawn(async move { peers.connect(node).await });
    }

    /// Whether `node` is certainly not a member. An unknown node may have just joined, so a read barrier must confirm
    /// it.
    async fn is_known_non_member(&self, node: NodeId) -> bool {
        let known = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.log_id().is_none() || metrics.membership_config.get_node(&node).is_some()
        };
        // A replica that lacks committed entries may need them from this peer.
        if known
            || !self.local().missing.allow_leading()
            || self.barrier.wait(Instant::now() + self.local().adapt_timeout(REMOVAL_CHECK_TIMEOUT)).await.is_err()
        {
            return false;
        }
        let applied = decode_membership(&self.store.membership());
        applied.is_ok_and(|membership| membership.log_id().is_some() && membership.get_node(&node).is_none())
    }

    /// Decodes and validates an append, and decrypts it if it comes from a witness.
    fn decode_append(&self, leader: NodeId, bytes: &Bytes) -> Result<AppendEntriesRequest<TypeConfig>, String> {
        let mut append = AppendCall::decode(bytes).map_err(|error| error.to_string())?;
        self.local().check_own_vote(leader, &append.vote)?;
        if !append.entries.is_sorted_by_key(|entry| entry.log_id) {
            return Err("the entries have decreasing terms".into());
        }
        if is_witness(leader) {
            self.local().cipher.open(&mut append)?;
        }
        Ok(append)
    }

    fn check_append(&self, append: &AppendEntriesRequest<TypeConfig>, process: Option<u64>) -> Result<(), Rejected> {
        let entries = append.prev_log_id.into_iter().chain(append.entries.iter().map(|entry| entry.log_id));
        self.check_entries(&append.vote, entries)?;
        self.note_leader_message(&append.vote, process)
    }

    /// Tells the failure detector of a leader's message. Every append and snapshot must pass here before Raft's core
    /// sees it, because its answer renews the leader's lease.
    fn note_leader_message(&self, vote: &Vote, process: Option<u64>) -> Result<(), Rejected> {
        if self.local().heard(vote, process) {
            Ok(())
        } else {
            Err(unavailable("this replica is voting for another leader"))
        }
    }

    /// Refuses a leader whose log has other entries in the place of applied ones. openraft would overwrite them. The next
    /// meeting decides who stops, because these entries may not be committed.
    fn check_entries(&self, vote: &Vote, mut entries: impl Iterator<Item = LogId>) -> Result<(), Rejected> {
        let applied = self.store.applied();
        let terms = &self.local().terms;
        // A former leader may have entries that were never committed. Raft refuses it by its vote.
        let is_current = self.log.vote().is_none_or(|own| own.leader_id <= vote.leader_id);
        if is_current && terms.with(|terms| entries.any(|entry| contradicts(applied, terms, entry))) {
            return Err(forbidden(Refusal::Forked));
        }
        Ok(())
    }

    /// Answers a stream of appends or a snapshot.
    async fn bulk_stream(
        self: Arc<Service>,
        node: NodeId,
        process: Option<u64>,
        path: &str,
        body: Body,
    ) -> Result<Body, Rejected> {
        let body = if matches!(path, PACED_APPENDS | PACED_SNAPSHOT) {
            self.clone().hear_transfer(node, process, body)
        } else {
            body
        };
        Ok(match path {
            APPEND_STREAM => body_of(self.append_stream(node, process, body, false)),
            PACED_APPENDS => flow::serve(body, |body| self.append_stream(node, process, body, true)),
            SNAPSHOT => full(framed(&self.snapshot(process, body).await?).map_err(unavailable)?),
            _ => flow::serve(body, |body| {
                stream::once(async move {
                    let answer = self.snapshot(process, body).await;
                    framed::<SnapshotAnswer>(&answer.map_err(|Rejected(status, text)| format!("{status}: {text}")))
                })
            }),
        })
    }

    /// Counts the arriving parts of a long message as signs of life of the leader, whose heartbeats may be lost in the
    /// same queue.
    fn hear_transfer(self: Arc<Service>, sender: NodeId, process: Option<u64>, body: Body) -> Body {
        body_of(body.into_data_stream().inspect_ok(move |data| {
            if data.len() > SMALL_BYTES
                && let Some(vote) = self.log.vote().filter(|vote| vote.committed && vote.leader_id.node_id == sender)
            {
                self.local().heard(&vote, process);
            }
        }))
    }

    async fn propose(
        &self,
        node: NodeId,
        bytes: Bytes,
        delay: Duration,
        trace: Option<Trace>,
    ) -> Result<ProposeAnswer, Rejected> {
        if !self.space.accepts_proposals() {
            return Ok(ProposeAnswer::NoSpace);
        }
        // The state would give a wrong outcome. Another replica takes over the leadership soon.
        if self.observer.has_diverged() {
            return Ok(ProposeAnswer::NotTaken);
        }
        let batch = Batch::check(bytes, trace).map_err(malformed)?;
        #[cfg(test)]
        let batch = if Host::has_bug(Bug::SkipsDeduplication) { crate::simulation::anonymous(batch) } else { batch };
        // The next request of the client probably depends on this write. Its entry is the next one, unless others come first.
        self.peers.note_awaited_index(node, self.log.last().map_or(0, |last| last.index + 1));
        let answer = self.deferral.propose(batch, delay, |batch| propose_here(&self.raft, &self.peers, batch)).await;
        self.peers.note_awaited_index(node, self.store.applied().map_or(0, |applied| applied.index));
        Ok(answer)
    }

    /// Receives a large batch for as long as it keeps arriving, and returns the framed answer.
    async fn propose_paced(
        self: Arc<Service>,
        node: NodeId,
        trace: Option<Trace>,
        body: Body,
        _permit: OwnedSemaphorePermit,
    ) -> io::Result<Bytes> {
        let answer = match Frames::new(body).next_unless_silent(SILENCE_TIMEOUT).await {
            Ok(Some(batch)) => self.propose(node, batch, Duration::ZERO, trace).await.ok(),
            _ => None,
        };
        framed(&answer.unwrap_or(ProposeAnswer::NotTaken))
    }

    /// The state's hash at a revision. Waits briefly if this replica hasn't reached it.
    async fn state_hash(&self, revision: Revision) -> Option<Fingerprint> {
        // A replica that lags more has no answer.
        let _ = timeout(STATE_HASH_TIMEOUT, self.barrier.wait_for_revision(revision)).await;
        self.store.fingerprint_at(revision)
    }

    /// Answers a follower's request for a read index. Only a leader does, so that replicas don't ask each other in a
    /// circle.
    async fn read_index(&self, node: NodeId, bytes: &[u8]) -> Result<Option<u64>, Rejected> {
        if !self.observer.is_leader() {
            return Ok(None);
        }
        // Older releases don't send their vote.
        let follower_vote = if bytes.is_empty() { None } else { Some((node, decoded::<VoteForm>(bytes)?.into())) };
        let index = self
            .barrier
            .confirm(follower_vote, Instant::now() + self.local().adapt_read_timeout(READ_INDEX_TIMEOUT))
            .await;
        Ok(index.inspect(|index| self.peers.note_awaited_index(node, *index)))
    }

    /// Answers the witness with the last committed entry on this replica's disk.
    fn retention(&self, RetentionCall { purged, stranded }: RetentionCall) -> io::Result<Option<u64>> {
        self.local().retention.set_stranded(stranded);
        let mut committed = self.store.applied().map(|applied| applied.index);
        // After a restart, this replica may not know that its last entries are committed.
        if let Some(purged) = purged.filter(|purged| Some(purged.index) > committed) {
            let own = self.log.read(purged.index, purged.index.saturating_add(1), usize::MAX)?;
            if own.first().is_some_and(|own| own.log_id == log_id(purged)) {
                committed = Some(purged.index);
            }
        }
        Ok(committed.min(self.log.durable()))
    }

    /// Prepares to receive a snapshot, and returns what it can leave out because this replica has it already.
    fn snapshot_basis(&self) -> Basis {
        let mut staged = self.staged.lock();
        #[cfg(test)]
        self.needs_full_snapshot.fetch_or(Host::has_bug(Bug::PurgesNeededEntries), Ordering::Relaxed);
        if self.needs_full_snapshot.load(Ordering::Relaxed) || self.observer.has_diverged() {
            *staged = None;
            return Basis::default();
        }
        let next = staged.take().map_or_else(|| self.store.stage(), Staged::resume);
        staged.insert(next).basis()
    }

    /// Receives and installs a snapshot in a separate task, which outlives a broken connection. A partial snapshot is
    /// then kept for the next attempt, and a complete one is still installed.
    async fn snapshot(self: &Arc<Service>, process: Option<u64>, body: Body) -> Result<VoteForm, Rejected> {
        let (reply, answer) = oneshot::channel();
        let service = self.clone();
        self.tasks.spawn(async move {
            // An error means that the leader is gone.
            let _ = reply.send(service.receive_and_install(process, body).await);
        });
        answer.await.map_err(unavailable)?
    }

    async fn receive_and_install(&self, process: Option<u64>, body: Body) -> Result<VoteForm, Rejected> {
        let Ok(_permit) = self.snapshots.try_acquire() else {
            return Err(Rejected(StatusCode::TOO_MANY_REQUESTS, "another snapshot is being received".into()));
        };
        let mut frames = Frames::new(body);
        let head = read_first_frame(&mut frames).await?;
        let vote: Vote = decoded::<VoteForm>(&head)?.into();
        let own_vote = self.raft.metrics().borrow_watched().vote;
        if own_vote > vote {
            return Ok(VoteForm::from(&own_vote));
        }
        let ready = self.receive_chunks(&mut frames).await?;
        let position = ready.position();
        self.check_entries(&vote, [log_id(position)].into_iter())?;
        let last_membership = decode_membership(ready.membership()).map_err(malformed)?;
        let meta = SnapshotMeta { last_log_id: Some(log_id(position)), last_membership };
        tracing::info!(revision = ready.revision(), index = position.index, "installing a snapshot");
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Incoming(Box::new(ready), vote.leader_id.node_id) };
        self.note_leader_message(&vote, process)?;
        let response = self.raft.install_full_snapshot(vote, snapshot).await.map_err(unavailable)?;
        Ok(VoteForm::from(&response.vote))
    }

    async fn receive_chunks(&self, frames: &mut Frames) -> Result<Ready, Rejected> {
        let staged = self.staged.lock().take();
        let staged = staged.unwrap_or_else(|| self.store.stage());
        match receive(staged, frames, || self.space.accepts_entries()).await {
            Ok(ready) => {
                self.needs_full_snapshot.store(false, Ordering::Relaxed);
                Ok(ready)
            }
            Err(Failure::Interrupted(rest, error)) => {
                *self.staged.lock() = Some(*rest);
                Err(malformed(error))
            }
            Err(Failure::Unusable(error)) => {
                tracing::warn!(%error, "received an unusable snapshot; the next transfer will be a full snapshot");
                self.needs_full_snapshot.store(true, Ordering::Relaxed);
                Err(Rejected(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()))
            }
            Err(Failure::NoSpace) => Err(no_space()),
            Err(Failure::Stopped(error)) => Err(unavailable(error)),
        }
    }

    /// Sends the local state to a member whose own state is damaged.
    async fn state(&self, node: NodeId, body: Body) -> Result<Body, Rejected> {
        let call = read_first_frame(&mut Frames::new(body)).await?;
        let StateCall { basis, least } = decoded(&call)?;
        if self.observer.has_diverged() {
            return Err(Rejected(StatusCode::CONFLICT, "its state has diverged".into()));
        }
        let export = export_for(node, self.store.export());
        let applied = export.position().map_or(0, |position| position.index);
        if applied < least {
            return Err(Rejected(StatusCode::CONFLICT, format!("it has applied entry {applied}, but not {least}")));
        }
        let chunks = chunks(export.leave_out(basis), self.local().clone());
        // The receiver pings when no HTTP/2 frame completes, and the pong would wait behind the chunks.
        let parts = |chunk: Bytes| {
            stream::iter(Vec::from_iter(chunk.chunks(STATE_PART_BYTES).map(|part| Ok(chunk.slice_ref(part)))))
        };
        Ok(body_of(chunks.map_ok(parts).try_flatten()))
    }
}

/// Whether `caller` may send this request to `callee`. A witness can't be trusted with objects, and has none. So it
/// gets only what a voter needs, and is not asked for more.
fn may_ask(caller: NodeId, callee: NodeId, path: &str) -> bool {
    let is_for_voters =
        matches!(path, PROBE | PRE_VOTE | VOTE | APPEND | APPEND_STREAM | PACED_APPENDS | TRANSFER | CAN_LEAD | MANAGE);
    #[cfg(test)]
    if Host::has_bug(Bug::WitnessSendsSnapshots) {
        return true;
    }
    match (is_witness(caller), is_witness(callee)) {
        (false, false) => true,
        (true, false) => is_for_voters || matches!(path, READ_INDEX | STATE | RETENTION | WAKE),
        (false, true) => {
            is_for_voters
                || matches!(path, PULSES | SNAPSHOT_BASIS | SNAPSHOT | PACED_SNAPSHOT | SKIP)
                || matches!(path, STATUS | WEAR | REPORT | KEYS | CALLBACKS | KEEPALIVE | CHECK | LAST_ENTRY)
        }
        // A cluster has one witness at most, so one of these was removed.
        (true, true) => false,
    }
}

/// Reads a single message.
pub(super) async fn read_message(body: Body, max_bytes: usize) -> Result<Bytes, Rejected> {
    let within = RECEIVE_TIMEOUT + transfer_time(announced_bytes(&body).min(max_bytes));
    let bytes = timeout(within, Limited::new(body, max_bytes).collect()).await.map_err(malformed)?;
    Ok(bytes.map_err(malformed)?.to_bytes())
}

/// The body's size according to its headers. 0 for a stream.
fn announced_bytes(body: &Body) -> usize {
    usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)
}

/// Reads the first message of a stream.
async fn read_first_frame(frames: &mut Frames) -> Result<Bytes, Rejected> {
    let message = timeout(RECEIVE_TIMEOUT, frames.next()).await.map_err(malformed)?;
    message.map_err(malformed)?.ok_or_else(|| malformed("the stream is empty"))
}

fn framed<T: Serialize>(answer: &T) -> io::Result<Bytes> {
    Ok(frame(&codec::encode(answer).map_err(io::Error::other)?))
}

pub(super) fn decoded<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Rejected> {
    codec::decode(bytes).map_err(malformed)
}

pub(super) fn encoded<T: Serialize>(answer: &T) -> Result<Body, Rejected> {
    Ok(full(codec::encode(answer).map_err(unavailable)?))
}
