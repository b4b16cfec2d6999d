//! Requests that the server sends to other members outside of Raft: for their status and activity reports, about their keys, and to
//! test whether they accept a new connection. The payloads are opaque to this crate.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use kontiki_raft_types::member::PeerTls;
use kontiki_storage::codec;
use tokio::time::timeout;

use super::message::{KEYS, REPORT, WHO};
use super::peers::Peers;
use super::transport::{MAX_MESSAGE_BYTES, PeerError, collect, full};
use crate::model::identity::is_witness;
use crate::model::link::Wait;
use crate::model::types::NodeId;

const MAX_REPORT_BYTES: usize = 256 << 10;

/// Why a member has not reported.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoReport {
    EarlierRelease,
    Failed(String),
}

impl Peers {
    /// This member's status report, from checks that are at most `max_age` old.
    pub(crate) async fn own_report(&self, max_age: Duration) -> Result<Bytes, &'static str> {
        self.local().reporter.get().ok_or("it is starting")?(max_age).await.ok_or("its checks have stopped")
    }

    /// Fetches the status report of a member, which may be this one.
    pub(crate) async fn report_of(&self, id: NodeId, max_age: Duration, within: Duration) -> Result<Bytes, NoReport> {
        let failed = |error: &dyn ToString| NoReport::Failed(error.to_string());
        if id == self.local().hello.node {
            return self.own_report(max_age).await.map_err(|why| failed(&why));
        }
        let call = codec::encode(&max_age).map_err(|error| failed(&error))?;
        self.fetch_report(id, REPORT, call.into(), within).await
    }

    /// Answers an inquiry about this replica's recent API requests.
    pub(crate) async fn own_activity(&self, inquiry: Bytes) -> Result<Bytes, &'static str> {
        self.local().activity_reporter.get().ok_or("it is starting")?(inquiry)
            .await
            .ok_or("it can't answer this inquiry")
    }

    /// Fetches a report from another member.
    pub(crate) async fn fetch_report(
        &self,
        id: NodeId,
        path: &'static str,
        call: Bytes,
        within: Duration,
    ) -> Result<Bytes, NoReport> {
        let failed = |error: &dyn ToString| NoReport::Failed(error.to_string());
        let peer = self.get(id).ok_or_else(|| failed(&"it is not a member"))?;
        let ask = async {
            // A report can be large. Also, an earlier witness rejects this request, which would close the connection if
            // it were sent with `Link::call`.
            let body = peer.bulk.stream(path, stream::iter([Ok(call)])).await.map_err(|error| match error {
                PeerError::Refused { status: StatusCode::NOT_FOUND, .. } => NoReport::EarlierRelease,
                PeerError::Refused { status: StatusCode::FORBIDDEN, .. } if is_witness(id) => NoReport::EarlierRelease,
                error => failed(&error),
            })?;
            Ok(Limited::new(body, MAX_REPORT_BYTES).collect().await.map_err(|error| failed(&error))?.to_bytes())
        };
        let within = within + self.local().measurements.slack_if_answering(id);
        timeout(within, ask).await.unwrap_or_else(|_| Err(failed(&PeerError::Timeout)))
    }

    /// Passes a request to this member's key service.
    pub(crate) async fn answer_about_keys(&self, request: Bytes) -> Result<Bytes, String> {
        self.local().key_service.get().ok_or("it is starting")?(request).await
    }

    /// Sends a request to the key service of a member, which may be this one.
    pub(crate) async fn ask_about_keys(&self, id: NodeId, request: Bytes, within: Duration) -> Result<Bytes, String> {
        if id == self.local().hello.node {
            return self.answer_about_keys(request).await;
        }
        let peer = self.get(id).ok_or("it is not a member")?;
        let ask = async {
            let body = peer.bulk.stream(KEYS, stream::iter([Ok(request)])).await.map_err(|error| error.to_string())?;
            Ok(Limited::new(body, MAX_MESSAGE_BYTES).collect().await.map_err(|error| error.to_string())?.to_bytes())
        };
        let within = within + self.local().measurements.slack_if_answering(id);
        timeout(within, ask).await.unwrap_or_else(|_| Err(PeerError::Timeout.to_string()))
    }

    /// Opens a connection to a member and closes it again. `tls` takes the place of the certificates in use.
    pub(crate) async fn try_connection(&self, id: NodeId, tls: Option<&PeerTls>) -> Result<(), String> {
        let local = self.local();
        let peer = self.get(id).ok_or("it is not a member")?;
        let address = peer.control.address();
        let within = peer.control.limit(Wait::Request);
        let connect = async {
            let dialed = local.dialer.connect_with(&address, tls).await?;
            // With TLS 1.3, only an answer shows that the peer has accepted the certificate.
            let answer = async { collect(dialed.connection.send(WHO, None, full(Vec::new())).await?).await }.await;
            dialed.connection.abort();
            match answer.map(|bytes| codec::decode::<(u64, NodeId, u64)>(&bytes).ok()) {
                Ok(Some((cluster, node, _))) if (cluster, node) == (local.hello.cluster, id) => Ok(()),
                // The first release doesn't know the request.
                Err(PeerError::Refused { .. }) => Ok(()),
                Ok(_) => Err(format!("{address} is another replica")),
                Err(error) => Err(format!(
                    "{address} closed the connection, possibly because it rejected the certificate: {error}"
                )),
            }
        };
        timeout(within, connect).await.unwrap_or_else(|_| Err(format!("timed out connecting to {address}")))
    }
}
