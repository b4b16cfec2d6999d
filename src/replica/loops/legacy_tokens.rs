//! Records the date of the last use in the Secrets of legacy service account tokens.

use std::sync::Arc;

use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use kontiki_auth::legacy_tokens::{LAST_USED, day, needs_last_used_update};
use kontiki_storage::Key;
use kontiki_store::internal;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::store_deadline;
use kontiki_operations::Server;

/// The maximum number of queued Secrets. If the queue is full, the next use of a token queues it again.
pub const MAX_WAITING: usize = 256;

/// Updates the labels of Secrets whose tokens are used on this replica.
pub async fn label(server: Arc<Server>, mut used_secrets: mpsc::Receiver<Key>) {
    while let Some(key) = used_secrets.recv().await {
        if let Err(error) = label_one(&server, &key).await {
            tracing::warn!(%key, %error, "failed to record the use of a service account token");
        }
    }
}

async fn label_one(server: &Server, key: &Key) -> Result<()> {
    let view = server.context.replica.store().view();
    let now = Time::now();
    let Some(record) = view.get(key.as_str()) else { return Ok(()) };
    // Several requests may have reported the same use.
    if !serde_json::from_slice::<Value>(&record.value).is_ok_and(|secret| needs_last_used_update(&secret, &now)) {
        return Ok(());
    }
    let label = |secret: &mut Value| secret.set(&["metadata", "labels", LAST_USED], day(&now));
    let transaction = internal::update(&server.context.registry(), record, label)?;
    // After a conflict, the next use of the token tries again.
    server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
    Ok(())
}
