//! Restores IPAddress objects of services that somebody has deleted. Without them, other services could get the same
//! addresses.

use kontiki_api::error::Result;
use kontiki_limits::compute;
use kontiki_storage::{Condition, Revision, Transaction, View, Write};

use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_resources::kinds::services;

/// Restores missing objects, unless no address has changed since the revision `checked`. Returns the checked revision.
pub async fn restore(server: &Server, checked: Revision) -> Result<Revision> {
    let view = server.context.replica.store().view();
    let changed = view.changed("ipaddresses.networking.k8s.io");
    if changed == checked {
        return Ok(checked);
    }
    let transactions = compute::run(move || missing(&view)).await?;
    // After a conflict, an object is still missing, although no address changes. So the next round checks again.
    let checked = if transactions.is_empty() { changed } else { checked };
    for transaction in transactions {
        server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
    }
    Ok(checked)
}

/// The writes that allocate the addresses and ports of existing services again.
fn missing(view: &View) -> Result<Vec<Transaction>> {
    let mut missing = Vec::new();
    for record in view.scan("services/").map(|kept| kept.open()) {
        let claims = services::claims(&kontiki_store::decode_stored(&record)?)?.into_iter();
        for (key, value, revision_at) in claims.filter(|(key, ..)| view.get(key.as_str()).is_none()) {
            let is_unchanged = Condition::At(record.key.clone(), record.modified);
            missing.push(Transaction {
                conditions: vec![is_unchanged, Condition::Absent(key.clone())],
                writes: vec![Write::Put { key, value, revision_at, expires_at: None }],
            });
        }
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use kontiki_storage::{Command, LogPosition, Options, Outcome, Proposal, Store};
    use serde_json::json;

    use super::*;

    #[test]
    fn deleted_address_of_a_service_is_allocated_again() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Options::default()).unwrap();
        let mut index = 0;
        let mut write = |transaction: Transaction| {
            index += 1;
            let command = Command::Transact(transaction);
            let proposal = Proposal { client: 0, sequence: 0, acknowledged: 0, command };
            let outcomes = store.apply(LogPosition { index, ..LogPosition::default() }, [&proposal]).unwrap();
            assert!(matches!(outcomes[..], [Outcome::Committed { .. }]));
        };
        let spec = json!({"type": "ClusterIP", "clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9"]});
        let service = json!({"metadata": {"namespace": "n", "name": "s"}, "spec": spec});
        let value = service.to_string().into();
        let put = Write::Put { key: "services/n/s".into(), value, revision_at: None, expires_at: None };
        write(Transaction { conditions: Vec::new(), writes: vec![put] });
        let mut found = missing(&store.view()).unwrap();
        assert_eq!(found.len(), 1);
        write(found.remove(0));
        assert!(store.view().get("ipaddresses.networking.k8s.io/10.0.0.9").is_some());
        assert!(missing(&store.view()).unwrap().is_empty());
    }
}
