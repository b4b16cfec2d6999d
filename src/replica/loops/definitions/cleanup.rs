//! Deletes the objects of a terminating CRD, and then the CRD.
//!
//! Controllers may take a long time to remove the objects' finalizers one by one. So only the first round reads all
//! objects, and later rounds read those that have changed.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use kontiki_api::discovery::table_of;
use kontiki_api::error::Result;
use kontiki_api::kinds::apiextensions::status::{self, CLEANUP, Deletion};
use kontiki_api::object::Fields;
use kontiki_api::time;
use kontiki_base::metrics::counter;
use kontiki_limits::compute;
use kontiki_storage::{Condition, Kept, Key, Outcome, Record, Revision, Transaction, Write};
use kontiki_store::{decode_stored, internal};
use prometheus::IntCounter;
use serde_json::Value;

use super::write;
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_resources::versions::batches;

static EXAMINED: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "kontiki_crd_cleanup_examined_objects_total",
        "Number of times that the leader decoded an object of a terminating CRD.",
    )
});
kontiki_base::catalog_metrics!(EXAMINED);

/// The progress of one CRD's deletion.
pub(super) struct Cleanup {
    /// The table of the CRD's objects.
    pub table: String,
    /// The revision at which the CRD was created. A later CRD with the same name must keep its objects.
    created: Revision,
    /// The objects that were last modified up to this revision are marked as deleted, or are in `conflicted`.
    examined: Revision,
    /// The objects of transactions that failed because one of them had changed.
    conflicted: BTreeSet<Key>,
}

/// Whether a CRD waits for the deletion of its objects.
pub(super) fn is_due(definition: &Value) -> bool {
    definition.at(&["metadata", "deletionTimestamp"]).is_some()
        && definition.list_at(&["metadata", "finalizers"]).iter().any(|finalizer| finalizer == CLEANUP)
}

impl Cleanup {
    pub fn new(definition: &Record) -> Cleanup {
        let (_, name) = definition.key.as_str().split_once('/').unwrap_or_default();
        Cleanup { table: table_of(name), created: definition.created, examined: 0, conflicted: BTreeSet::new() }
    }

    /// Runs one round for the CRD with this key. After an error, the cleanup has to start from the beginning.
    pub async fn advance(&mut self, server: &Server, key: &Key) -> Result<()> {
        let view = server.context.replica.store().view();
        let Some(definition) = view.kept(key.as_str()).filter(|found| found.created() == self.created) else {
            return Ok(());
        };
        let prefix = format!("{}/", self.table);
        if view.count(&prefix) == 0 {
            return finish(server, &definition.open(), prefix).await;
        }

        let mut keys = std::mem::take(&mut self.conflicted);
        keys.extend(view.modified_since(&self.table, self.examined).into_iter().map(|record| record.key().clone()));
        self.examined = view.revision();
        let objects: Vec<Kept> = keys.iter().filter_map(|key| view.kept(key.as_str())).cloned().collect();
        EXAMINED.inc_by(objects.len() as u64);

        let mut has_begun = false;
        let batches: Vec<_> = batches(&objects, Kept::length).map(<[_]>::to_vec).collect();
        for batch in batches {
            let decide = move || batch.iter().map(|record| deletion(&record.open())).collect::<Result<Vec<_>>>();
            let (conditions, writes): (Vec<_>, Vec<_>) = compute::run(decide).await?.into_iter().flatten().unzip();
            if writes.is_empty() {
                continue;
            }
            if !has_begun {
                has_begun = true;
                let definition = definition.open();
                // Somebody may just have removed the finalizer. The event for that ends this cleanup.
                if !is_due(&decode_stored(&definition)?) {
                    return Ok(());
                }
                write(server, &definition, |object| status::set_deletion(object, &Deletion::InProgress, &time::now()))
                    .await?;
            }

            let written: Vec<Key> = writes.iter().map(|write| write.key().clone()).collect();
            let transaction = Transaction { conditions, writes };
            let outcome = server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
            if !matches!(outcome, Outcome::Committed { .. }) {
                self.conflicted.extend(written);
            }
        }
        Ok(())
    }
}

/// Removes the cleanup finalizer of a CRD without objects, or the whole CRD if it has no other finalizer.
async fn finish(server: &Server, record: &Record, prefix: String) -> Result<()> {
    let definition = decode_stored(record)?;
    if !is_due(&definition) {
        return Ok(());
    }
    let finalizers = definition.list_at(&["metadata", "finalizers"]);
    let others: Vec<Value> = finalizers.iter().filter(|finalizer| *finalizer != CLEANUP).cloned().collect();
    let mut transaction = if others.is_empty() {
        internal::delete(record)
    } else {
        internal::update(&server.context.registry(), record, |object| {
            let deletion =
                if status::is_established(object) { Deletion::Completed } else { Deletion::NeverEstablished };
            status::set_deletion(object, &deletion, &time::now());
            object.set(&["metadata", "finalizers"], others);
        })?
    };
    transaction.conditions.push(Condition::EmptyPrefix(prefix));
    server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
    Ok(())
}

/// Deletes an object, or marks it as deleted where it has finalizers. None: it is marked already.
fn deletion(record: &Record) -> Result<Option<(Condition, Write)>> {
    let condition = Condition::At(record.key.clone(), record.modified);
    let object = match decode_stored(record) {
        Ok(object) if !object.list_at(&["metadata", "finalizers"]).is_empty() => object,
        _ => return Ok(Some((condition, Write::Delete { key: record.key.clone() }))),
    };
    if object.at(&["metadata", "deletionTimestamp"]).is_some() {
        return Ok(None);
    }
    let marked = internal::marked_as_deleted(record, object)?;
    Ok(Some((condition, marked)))
}
