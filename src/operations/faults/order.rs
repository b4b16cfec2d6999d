//! The *order*: the single stored record that describes the latest requested fault and its progress.
//!
//! An order goes from `Requested` to `Refused`, or through `Accepted` to `Ended` or `Failed`. While it is `Requested` or
//! `Accepted`, it is *open*, and no other fault can be requested.

use std::time::Duration;

use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::unix_now;
use kontiki_base::records::internal;
use kontiki_raft::Replica;
use kontiki_server::config::Fault;
use kontiki_storage::{Condition, Outcome, Revision, Transaction, View, Write};
use kontiki_store::Proposer;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::STORE_TIMEOUT;

const TABLE: &str = "_faults";
const KEY: &str = "_faults/latest";
/// The leader deletes the record this long after the end of its fault. That frees the lock of a replica that never
/// returns, and voids an order that its replica would find much later.
const LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Order {
    pub id: String,
    pub fault: Fault,
    /// The name of the victim.
    pub replica: String,
    duration_milliseconds: u64,
    pub state: State,
    /// Why the order was refused or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Requested,
    Refused,
    Accepted,
    Failed,
    Ended,
}

/// An order, and the revision that wrote it.
pub struct Stored {
    pub order: Order,
    pub revision: Revision,
}

impl Order {
    pub fn new(fault: Fault, replica: String, duration: Duration) -> Order {
        let id = uuid::Uuid::new_v4().to_string();
        let duration_milliseconds = duration.as_millis() as u64;
        Order { id, fault, replica, duration_milliseconds, state: State::Requested, reason: None }
    }

    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.duration_milliseconds)
    }

    /// Whether the fault is still pending or running, which blocks new orders.
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Requested | State::Accepted)
    }

    /// Stores this order if the record is still at revision `previous` (`None`: still absent). Returns `None` otherwise.
    pub async fn store(self, proposer: &Proposer, previous: Option<Revision>) -> Result<Option<Stored>> {
        let unchanged = previous.map_or(Condition::Absent(KEY.into()), |revision| Condition::At(KEY.into(), revision));
        let value = serde_json::to_vec(&self).map_err(ApiError::internal)?.into();
        let expires_at = Some(unix_now() + (self.duration() + LIFETIME).as_secs());
        let put = Write::Put { key: KEY.into(), value, revision_at: None, expires_at };
        let transaction = Transaction { conditions: vec![unchanged], writes: vec![put] };
        Ok(match proposer.propose(transaction, Instant::now() + STORE_TIMEOUT).await? {
            Outcome::Committed { revision } => Some(Stored { order: self, revision }),
            _ => None,
        })
    }
}

impl Stored {
    pub fn read(view: &View) -> Option<Stored> {
        let record = view.get(KEY)?;
        // An unreadable order holds the lock until it expires, because a new order requires the record to be absent.
        Some(Stored { order: internal::decode(record).ok()?, revision: record.modified })
    }

    /// Stores the next state. Returns `None` if the record has changed.
    pub async fn advance(&self, proposer: &Proposer, state: State, reason: Option<String>) -> Result<Option<Stored>> {
        Order { state, reason, ..self.order.clone() }.store(proposer, Some(self.revision)).await
    }
}

/// Waits until the local state has a record that is newer than this revision, and returns it.
pub async fn changed(replica: &Replica, after: Revision) -> Stored {
    let news = replica.store().news(TABLE);
    loop {
        let next = news.next();
        if let Some(stored) = Stored::read(&replica.store().view()).filter(|stored| stored.revision > after) {
            return stored;
        }
        next.await;
    }
}
