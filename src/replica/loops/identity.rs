//! The Lease of each replica in kube-system. It shows the leader and operators that the replica serves, and at which
//! address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_api::time;
use kontiki_storage::Outcome;
use kontiki_store::internal;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, timeout};

use super::{TICK, clocks, endpoints};
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_server::config::hostname;
use kontiki_virtual_ip::report::Reports;

/// The interval between renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a renewal may wait to share an fsync with another write, such as the controller manager's lease renewal.
const RENEWAL_DELAY: Duration = Duration::from_secs(3);
pub const ADDRESS: &str = "kubernetes.io/peer-advertise-address";
pub const LABEL: &str = "apiserver.kubernetes.io/identity";

/// The identity of this replica among the API servers of the cluster.
pub struct Identity {
    /// The name of the Lease.
    pub name: String,
    /// Identifies this run of the replica.
    holder: String,
    /// The address for clients in the cluster.
    pub address: SocketAddr,
    /// What this replica observes of its virtual IPs.
    #[doc(hidden)]
    pub virtual_ip: watch::Sender<Reports>,
    has_resigned: AtomicBool,
}

impl Identity {
    pub fn new(replica: &str, address: SocketAddr) -> Identity {
        let name = lease_name(replica);
        let holder = format!("{name}_{}", uuid::Uuid::new_v4());
        Identity { name, holder, address, virtual_ip: watch::Sender::default(), has_resigned: AtomicBool::new(false) }
    }

    fn lease(&self, server: &Server) -> Value {
        let mut annotations = json!({ADDRESS: self.address.to_string()});
        if let Some(seconds) = server.status.clocks.lock().cluster_time(Instant::now()) {
            annotations[clocks::ANNOTATION] = seconds.to_string().into();
        }
        for (slot, report) in &*self.virtual_ip.borrow() {
            annotations[slot.annotation()] = json!(report).to_string().into();
        }
        json!({
            "kind": "Lease",
            "apiVersion": "coordination.k8s.io/v1",
            "metadata": {
                "name": self.name,
                "namespace": "kube-system",
                "labels": {LABEL: "kube-apiserver", "kubernetes.io/hostname": hostname()},
                "annotations": annotations,
            },
            "spec": {
                "holderIdentity": self.holder,
                "leaseDurationSeconds": 3600,
                "renewTime": time::now_micro(),
            },
        })
    }

    async fn renew(&self, server: &Server, delay: Duration) -> Result<()> {
        let registry = server.context.registry();
        let view = server.context.replica.store().view();
        // Checked after taking the view: a renewal from an earlier view conflicts with the deletion.
        if self.has_resigned.load(Ordering::SeqCst) {
            return Ok(());
        }
        let lease = self.lease(server);
        let transaction = match internal::find(&registry, &view, &lease)? {
            None => internal::create(&registry, lease, internal::MANAGER)?,
            Some(record) => internal::update(&registry, record, |object| {
                for path in [["metadata", "labels"], ["metadata", "annotations"]] {
                    object.set(&path, lease.at(&path).cloned().unwrap_or_default());
                }
                object.set(&["spec"], lease["spec"].clone());
            })?,
        };
        // After a conflict, the next round continues with the new state.
        server
            .context
            .proposer
            .propose_deferred(transaction, delay, store_deadline(&server.context.replica) + delay)
            .await?;
        Ok(())
    }

    /// Releases the Lease for good, and leaves the endpoints without waiting for the next round of the leader.
    pub async fn resign(&self, server: &Server) {
        self.has_resigned.store(true, Ordering::SeqCst);
        if let Err(error) = self.release(server).await {
            tracing::info!(%error, "failed to release the lease of this replica; it will expire");
        }
    }

    async fn release(&self, server: &Server) -> Result<()> {
        let registry = server.context.registry();
        let replica = &server.context.replica;
        // Time for a conflict with the leader or with another replica that stops.
        let deadline = Instant::now() + 2 * kontiki_store::round_timeout(replica);
        let mut view = replica.store().view();
        while let Some(lease) = internal::find(&registry, &view, &self.lease(server))? {
            // One transaction, so that the leader never sees the lease without the endpoint and adds it again.
            let mut transaction = internal::delete(lease);
            if endpoints::are_maintained(server) {
                for change in endpoints::without(&registry, &view, self.address)? {
                    transaction.conditions.extend(change.conditions);
                    transaction.writes.extend(change.writes);
                }
            }
            if let Outcome::Committed { .. } = server.context.proposer.propose(transaction, deadline).await? {
                break;
            }
            view = kontiki_store::fresh_view(replica, deadline).await?;
        }
        Ok(())
    }
}

pub async fn keep(server: Arc<Server>, identity: Arc<Identity>) {
    // The first renewal, and the first after a failure, aren't deferred, because they add this replica to the endpoints.
    let mut delay = Duration::ZERO;
    let mut report = identity.virtual_ip.subscribe();
    loop {
        report.mark_unchanged();
        let renewed = identity.renew(&server, delay).await;
        delay = if renewed.is_ok() { RENEWAL_DELAY } else { Duration::ZERO };
        // The lease would expire during a second interval.
        let pause = if renewed.is_ok() { RENEWAL_INTERVAL } else { TICK };
        // The loss of the quorum is logged elsewhere.
        if let Err(error) = renewed
            && server.context.replica.has_quorum()
        {
            tracing::warn!(%error, "failed to renew the lease of this replica");
        }
        if timeout(pause, report.changed()).await.is_ok() {
            delay = Duration::ZERO;
        }
    }
}

/// The name of a replica's Lease.
pub(super) fn lease_name(replica: &str) -> String {
    format!("apiserver-{}", base32(&Sha256::digest(replica)[..16]))
}

/// Base32 in lower case without padding (RFC 4648), like upstream's hash of the host name.
fn base32(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let bits = |index: usize| {
        (index * 5..index * 5 + 5).fold(0, |value, bit| {
            value << 1 | bytes.get(bit / 8).map_or(0, |byte| usize::from(byte >> (7 - bit % 8) & 1))
        })
    };
    (0..(bytes.len() * 8).div_ceil(5)).map(|index| char::from(ALPHABET[bits(index)])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base32_matches_rfc_4648() {
        for (bytes, text) in [("", ""), ("f", "my"), ("fo", "mzxq"), ("foob", "mzxw6yq"), ("foobar", "mzxw6ytboi")] {
            assert_eq!(base32(bytes.as_bytes()), text);
        }
    }
}
