//! Maintains the status of custom resource definitions, and deletes the objects of definitions that are being deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_api::discovery::table_of;
use kontiki_api::error::Result;
use kontiki_api::kinds::apiextensions::status::{self, CLEANUP, Deletion};
use kontiki_api::object::Fields;
use kontiki_api::time;
use kontiki_limits::compute;
use kontiki_storage::{Condition, Cursor, Kept, Key, Outcome, Record, Revision, Transaction, Write};
use kontiki_store::decode_stored;
use kontiki_store::internal;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, timeout};

use super::{TICK, WRITE_TIMEOUT};
use crate::resources::registry::DEFINITIONS;
use crate::resources::versions::batches;
use crate::server::Server;

/// The least time between two looks at the objects of definitions that are being deleted.
const CLEAN_UP_INTERVAL: Duration = Duration::from_millis(20);

/// What is kept of each definition: the names that it has, for the others of its group.
struct Known {
    /// A definition with nothing but its group and its accepted names.
    names: Value,
    /// Another definition has a name that this one wants.
    in_conflict: bool,
    is_terminating: bool,
    /// The revision at which this loop has written the status.
    settled: Revision,
    /// The last change of the objects that a clean-up has seen.
    cleaned: Revision,
}

#[derive(Default)]
struct Definitions {
    known: BTreeMap<Key, Known>,
    /// The definitions whose status has to be looked at.
    queue: BTreeSet<Key>,
}

/// Settles each definition as soon as it has changed: clients wait for the condition `Established` after they have created
/// one. Only the leader does, from the state that it finds when it becomes the leader.
pub async fn keep(server: Arc<Server>) {
    loop {
        if !leads(&server) {
            tokio::time::sleep(TICK).await;
            continue;
        }
        let store = server.context.replica.store();
        let view = store.view();
        let Ok(cursor) = store.subscribe(DEFINITIONS, view.revision()) else { continue };
        let mut definitions = Definitions::default();
        for record in view.scan(&format!("{DEFINITIONS}/")) {
            definitions.put(&record.open());
        }
        drop(view);
        if let Err(error) = definitions.follow(&server, cursor).await {
            tracing::warn!(%error, "failed to update the status of custom resource definitions");
            tokio::time::sleep(TICK).await;
        }
    }
}

fn leads(server: &Server) -> bool {
    server.context.replica.is_leader() && server.context.replica.has_quorum()
}

impl Definitions {
    async fn follow(&mut self, server: &Server, mut cursor: Cursor) -> Result<()> {
        let mut revisions = server.context.replica.store().revisions();
        while leads(server) {
            revisions.borrow_and_update();
            while let Some(key) = self.queue.pop_first() {
                let revision = self.settle(server, &key).await?;
                if let Some(known) = self.known.get_mut(&key) {
                    known.settled = revision;
                }
            }
            let mut terminating = false;
            for (key, known) in self.known.iter_mut().filter(|(_, known)| known.is_terminating) {
                terminating = true;
                let changed = server.context.replica.store().view().changed(&objects_of(key)).max(1);
                if known.cleaned != changed {
                    known.cleaned = changed;
                    clean_up(server, key).await?;
                }
            }
            let event = match cursor.try_next().transpose() {
                Some(event) => Some(event),
                None if !terminating => timeout(TICK, cursor.next()).await.ok(),
                // Objects lose their finalizers in other tables.
                None => {
                    let _ = timeout(TICK, revisions.changed()).await;
                    tokio::time::sleep(CLEAN_UP_INTERVAL).await;
                    None
                }
            };
            match event {
                None => {}
                Some(Ok(event)) => match &event.record {
                    Some(record) => self.put(record),
                    None => self.remove(&event.key),
                },
                // The store no longer has the events: start again from its state.
                Some(Err(_)) => return Ok(()),
            }
        }
        Ok(())
    }

    fn put(&mut self, record: &Record) {
        let Ok(object) = decode_stored(record) else { return };
        let accepted = object.at(&["status", "acceptedNames"]).cloned().unwrap_or_default();
        let names = json!({"spec": {"group": object["spec"]["group"]}, "status": {"acceptedNames": accepted}});
        let is_false = |condition: &Value| {
            condition.text_at(&["type"]) == "NamesAccepted" && condition.text_at(&["status"]) == "False"
        };
        let known = Known {
            names,
            in_conflict: object.list_at(&["status", "conditions"]).iter().any(is_false),
            is_terminating: object.at(&["metadata", "deletionTimestamp"]).is_some(),
            settled: 0,
            cleaned: 0,
        };
        let before = self.known.insert(record.key.clone(), known);
        if before.as_ref().is_some_and(|before| before.names != self.known[&record.key].names) {
            self.queue_conflicts();
        }
        if before.is_none_or(|before| before.settled != record.modified) {
            self.queue.insert(record.key.clone());
        }
    }

    fn remove(&mut self, key: &Key) {
        self.known.remove(key);
        self.queue_conflicts();
    }

    /// A name may have become free.
    fn queue_conflicts(&mut self) {
        self.queue.extend(self.known.iter().filter(|(_, known)| known.in_conflict).map(|(key, _)| key.clone()));
    }

    /// Writes the status if it has to change, and returns the revision of the write.
    async fn settle(&self, server: &Server, key: &Key) -> Result<Revision> {
        let view = server.context.replica.store().view();
        let Some(record) = view.get(key.as_str()) else { return Ok(0) };
        let object = decode_stored(record)?;
        let group = &object["spec"]["group"];
        let others = self.known.iter().filter(|(other, known)| *other != key && known.names["spec"]["group"] == *group);
        let others: Vec<&Value> = others.map(|(_, known)| &known.names).collect();
        match status::status(&object, &others, &time::now()) {
            Some(status) => write(server, record, |object| object.set(&["status"], status)).await,
            None => Ok(0),
        }
    }
}

/// Writes the status and returns the revision. After a conflict, the event of the other write queues the definition again.
async fn write(server: &Server, record: &Record, change: impl FnOnce(&mut Value)) -> Result<Revision> {
    let transaction = internal::update_status(&server.context.registry(), record, change)?;
    match server.context.proposer.propose(transaction, Instant::now() + WRITE_TIMEOUT).await? {
        Outcome::Committed { revision } => Ok(revision),
        _ => Ok(0),
    }
}

/// The table of the objects of the definition with this key.
fn objects_of(key: &Key) -> String {
    table_of(key.as_str().split_once('/').map_or("", |(_, name)| name))
}

/// Deletes the objects of a definition, and the definition once they are gone.
async fn clean_up(server: &Server, key: &Key) -> Result<()> {
    let replica = &server.context.replica;
    let view = replica.store().view();
    let Some(record) = view.get(key.as_str()) else { return Ok(()) };
    let object = decode_stored(record)?;
    let finalizers = object.list_at(&["metadata", "finalizers"]);
    if !finalizers.iter().any(|finalizer| finalizer == CLEANUP) {
        return Ok(());
    }
    let prefix = format!("{}/", objects_of(key));
    let objects: Vec<Kept> = view.scan(&prefix).cloned().collect();
    if objects.is_empty() {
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
        server.context.proposer.propose(transaction, Instant::now() + WRITE_TIMEOUT).await?;
        return Ok(());
    }
    let mut has_begun = false;
    let batches: Vec<_> = batches(&objects, Kept::length).map(<[_]>::to_vec).collect();
    for batch in batches {
        let decided =
            compute::run(move || batch.iter().map(|record| deletion(&record.open())).collect::<Result<Vec<_>>>());
        let pending: Vec<(Condition, Write)> = decided.await?.into_iter().flatten().collect();
        if pending.is_empty() {
            continue;
        }
        if !std::mem::replace(&mut has_begun, true) {
            write(server, record, |object| status::set_deletion(object, &Deletion::InProgress, &time::now())).await?;
        }
        let (conditions, writes) = pending.into_iter().unzip();
        // Objects that changed meanwhile are deleted in the next round.
        let transaction = Transaction { conditions, writes };
        server.context.proposer.propose(transaction, Instant::now() + WRITE_TIMEOUT).await?;
    }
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
