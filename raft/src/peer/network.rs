//! Implements openraft's network traits on top of [`Peers`]: votes, appends, snapshots and leadership transfers.
//!
//! Streams of appends are in `appends`. A witness gets a `skip` in the place of a snapshot, or else an empty snapshot.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use hyper::StatusCode;
use kontiki_storage::{Basis, Export, codec};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::raft::{AppendError, TransferLeaderRequest, TransferLeaderResponse};
use tokio::time::{Instant, timeout};

use super::appends::{Append, adapt_for, check_awake, note_answer, send_appends};
use super::chunks::chunks;
use super::health::Lane;
use super::local::Local;
use super::message::{
    APPEND, AppendAnswer, AppendCall, Frames, PACED_SNAPSHOT, SNAPSHOT, SNAPSHOT_BASIS, SnapshotAnswer, StreamResult,
    TRANSFER, TransferAnswer, TransferCall, VOTE, VoteAnswer, VoteCall, frame,
};
use super::peers::{Peer, Peers};
use super::transport::PeerError;
use crate::log::{Log, READ_BYTES};
use crate::model::format::VoteForm;
use crate::model::identity::is_witness;
use crate::model::link::Wait;
use crate::model::types::{LogId, Member, NodeId, RaftSnapshot, SnapshotData, TypeConfig, Vote, log_id};
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// Creates openraft's clients.
pub(crate) struct Network(Peers);

impl Network {
    pub(crate) fn new(peers: Peers) -> Network {
        Network(peers)
    }
}

/// Sends messages to one member at its current address.
pub(crate) struct Client {
    peers: Peers,
    id: NodeId,
    /// The peer when this was created, in case it is removed meanwhile.
    initial_peer: Arc<Peer>,
    /// Appends are sent as a stream without waiting for answers. Heartbeats are single requests and don't wait behind
    /// appends.
    pipeline: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Client {
        Client { peers: self.0.clone(), id: target, initial_peer: self.0.peer(target, node), pipeline: true }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Client {
        Client { pipeline: false, ..self.new_client(target, node).await }
    }
}

impl From<PeerError> for RPCError<TypeConfig> {
    fn from(error: PeerError) -> RPCError<TypeConfig> {
        match error {
            PeerError::Unreachable(_) | PeerError::Refused { .. } => Unreachable::from_string(error).into(),
            PeerError::Lost(_) | PeerError::Timeout => NetworkError::from_string(error).into(),
        }
    }
}

impl Client {
    fn peer(&self) -> Arc<Peer> {
        self.peers.get(self.id).unwrap_or_else(|| self.initial_peer.clone())
    }

    /// Brings the member to the position of `export`, and returns its vote.
    async fn catch_up(&self, vote: Vote, export: Export, stall_timeout: Duration) -> Result<Vote, PeerError> {
        let local = self.peers.local();
        // Waits instead of failing, because openraft's backoff for snapshots can't be reset when the witness wakes.
        local.sleep.until_resumed(self.id).await;
        if let Some(last) = export.position()
            && let Some(point) = local.last_unneeded_by(self.id).filter(|point| Some(point.index) >= local.log.purged())
        {
            return self.skip_and_append(vote, point, log_id(last)).await;
        }

        let peer = self.peer();
        let name = &peer.bulk.member.name;
        let start = Instant::now();
        // The log is retained from here on, until the transfer has failed or the peer has newer entries.
        peer.snapshot.store(export.position().map_or(0, |position| position.index + 1), Ordering::Relaxed);
        let answered = send_snapshot(&peer, local, vote, export, stall_timeout).await.inspect_err(|error| {
            local.metrics.snapshot_sends_failed.inc();
            tracing::warn!(peer = name, %error, "can't send a snapshot");
        })?;
        local.metrics.snapshots_sent.inc();
        tracing::info!(peer = name, seconds = start.elapsed().as_secs_f64(), "sent a snapshot");
        if answered == vote { Ok(vote) } else { local.validate_vote(self.id, answered) }
    }

    /// Replaces a witness's snapshot at `last`, which would also drop the entries that a replica lacks. The witness
    /// answers at least one request, because openraft takes the result for a heartbeat.
    async fn skip_and_append(&self, vote: Vote, point: LogId, last: LogId) -> Result<Vote, PeerError> {
        let local = self.peers.local();
        if local.skips.confirmed(self.id) < Some(point) {
            let answered = self.peers.skip(self.id, vote, point, Lane::Bulk).await?;
            if answered != vote || point >= last {
                return Ok(answered);
            }
        }
        let appends = committed_appends(local.log.clone(), vote, point, last);
        let mut answers = send_appends(&self.peers, self.peer(), stream::iter(appends).boxed()).await?;
        while let Some(answer) = answers.try_next().await? {
            match answer {
                Ok(matching) if matching >= Some(last) => return Ok(vote),
                Err(AppendError::HigherVote(higher)) if higher > vote => return Ok(higher),
                _ => {}
            }
        }
        Err(PeerError::Lost("the witness lacks entries after the skip point".into()))
    }
}

/// At least one append, with the committed entries after `previous` up to `last`. They end early if the log is purged,
/// or if the leader with this `vote` has been replaced.
fn committed_appends(log: Log, vote: Vote, previous: LogId, last: LogId) -> impl Iterator<Item = Append> {
    let mut next_previous = Some(previous);
    std::iter::from_fn(move || {
        let previous = next_previous.take()?;
        let entries = log.read(previous.index + 1, last.index + 1, READ_BYTES).ok()?;
        if entries.first().is_some_and(|first| first.log_id.index != previous.index + 1) || log.vote() != Some(vote) {
            return None;
        }
        next_previous = entries.last().map(|entry| entry.log_id).filter(|id| *id < last);
        Some(Append { vote, prev_log_id: Some(previous), entries, leader_commit: Some(last) })
    })
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<StreamResult, RPCError<TypeConfig>> {
        let local = self.peers.local();
        let start = Instant::now();
        #[cfg(test)]
        if local.sleep.pauses(self.id) && Host::has_bug(Bug::SleeperConfirmsReads) {
            local.confirmations.record(self.id, local.confirmations.stamp(rpc.vote.leader_id));
            return Ok(Ok(rpc.last_log_id()));
        }
        check_awake(local, self.id)?;
        adapt_for(self.id, local, &mut rpc)?;
        let stamp = local.confirmations.stamp(rpc.vote.leader_id);
        let answer: AppendAnswer = self
            .peer()
            .control
            .request(APPEND, &AppendCall::of(&rpc), local.measurements.limit(self.id, Wait::Heartbeat))
            .await?;
        let answer = answer
            .into_result(&rpc)
            .ok_or_else(|| PeerError::Lost("the response doesn't match the append request".into()))?;
        let answer = note_answer(self.id, local, stamp, answer)?;
        local.measurements.acknowledged(self.id);
        local.metrics.peer_seconds.observe(start.elapsed().as_secs_f64());
        Ok(answer)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamResult, RPCError<TypeConfig>>>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.pipeline {
            return Box::pin(async move {
                let answers = send_appends(&self.peers, self.peer(), input.boxed()).await?;
                Ok(answers.map_err(RPCError::from).boxed())
            });
        }
        stream_append_sequential(self, input, option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let answer: VoteAnswer = self.peer().control.request(VOTE, &VoteCall::from(&rpc), option.hard_ttl()).await?;
        let response = VoteResponse::from(answer);
        let local = self.peers.local();
        local.skips.note_vote(self.id, response.last_log_id);
        Ok(VoteResponse { vote: local.validate_vote(self.id, response.vote)?, ..response })
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Outgoing(export) = snapshot.snapshot else {
            return Err(Unreachable::from_string("can't send a snapshot that was received").into());
        };
        let has_state = !self.peers.local().is_witness();
        #[cfg(test)]
        let has_state = has_state || Host::has_bug(Bug::WitnessSendsSnapshots);
        if !has_state {
            return Err(Unreachable::from_string("a witness has no state to send").into());
        }
        let result = tokio::select! {
            biased;
            answered = self.catch_up(vote, export_for(self.id, export), option.hard_ttl()) => {
                answered.map(|vote| SnapshotResponse { vote }).map_err(|error| RPCError::from(error).into())
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        };
        if result.is_err() {
            self.peer().snapshot.store(0, Ordering::Relaxed);
        }
        result
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = TransferCall::from(&request);
        let answer: TransferAnswer = self.peer().control.request(TRANSFER, &call, option.hard_ttl()).await?;
        Ok(answer.into_result(&request))
    }
}

/// The snapshot that a member may receive: an empty one for a witness.
pub(crate) fn export_for(id: NodeId, export: Export) -> Export {
    #[cfg(test)]
    if Host::has_bug(Bug::WitnessGetsState) {
        return export;
    }
    if is_witness(id) { export.emptied() } else { export }
}

/// Sends the vote and then the chunks, as fast as `pace` and the link allow, and returns the peer's vote. Fails if there
/// was no progress for `stall_timeout`.
async fn send_snapshot(
    peer: &Peer,
    local: &Arc<Local>,
    vote: Vote,
    export: Export,
    stall_timeout: Duration,
) -> Result<Vote, PeerError> {
    // The peer inherits the terms of this state from the last meeting.
    peer.control.meet().await;
    let basis = match peer.control.request(SNAPSHOT_BASIS, &(), peer.control.limit(Wait::Request)).await {
        Ok(basis) => basis,
        // An older release, which accepts only complete snapshots.
        Err(PeerError::Refused { status: StatusCode::NOT_FOUND, .. }) => Basis::default(),
        Err(error) => return Err(error),
    };
    let name = &peer.bulk.member.name;
    let revision = export.revision();
    tracing::info!(peer = name, revision, since = basis.revision, parts = basis.received.len(), "sending a snapshot");
    let head = codec::encode(&VoteForm::from(&vote)).map(|head| frame(&head)).map_err(io::Error::other);
    let messages = stream::iter([head]).chain(chunks(export.leave_out(basis), local.clone())).boxed();
    let (path, body, receipts) = match peer.open_flow(local).await {
        Some((flow, receipts)) => (PACED_SNAPSHOT, flow.pace(messages), Some(receipts)),
        None => (SNAPSHOT, messages, None),
    };

    let frames_sent = Arc::new(AtomicU64::new(0));
    let sent = frames_sent.clone();
    let body = body.inspect(move |_| {
        sent.fetch_add(1, Ordering::Relaxed);
    });
    let answer = async {
        let response = peer.bulk.stream(path, body).await?;
        let answer = match receipts {
            Some(receipts) => codec::decode::<SnapshotAnswer>(&receipts.read_answer(response).await?),
            None => codec::decode(&Frames::new(response).next_answer().await?).map(Ok),
        };
        answer.map_err(|error| PeerError::Lost(error.to_string()))?.map(Vote::from).map_err(PeerError::Unreachable)
    };
    let mut answer = pin!(answer);
    let mut before = 0;
    loop {
        if let Ok(answer) = timeout(stall_timeout, &mut answer).await {
            return answer;
        }
        match frames_sent.load(Ordering::Relaxed) {
            now if now == before => return Err(PeerError::Timeout),
            now => before = now,
        }
    }
}
