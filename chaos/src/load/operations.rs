//! Scenarios in which each client repeats one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::kind::Kind;
use super::wire::{Format, MERGE_PATCH, STRATEGIC_MERGE_PATCH};
use super::{DEFAULT_OPERATIONS, Length, Operation, Report, Size, TestedCluster, resource_version};
use crate::client::{Answer, Client};
use crate::objects::{definition, definition_path, lease};

/// The default number of lists or discovery requests. They are far slower than other operations.
const SLOW_OPERATIONS: usize = 50;
const DEFAULT_SINGLE_CLIENT_OPERATIONS: usize = 2_000;
/// The limit on CRDs in a scenario without `--operations`.
const MAX_DEFINITIONS: usize = 1_000;
/// The number of objects that share a value of the label `shard`, and that the get scenarios read in turn.
const SHARD_OBJECTS: usize = 100;
const PREPARING_CLIENTS: usize = 32;

/// What the clients of a scenario share.
struct SharedWork {
    operation: Operation,
    namespace: String,
    /// Part of the names of new objects, because some scenarios create objects of the same kind.
    run: u32,
    shards: usize,
    next_index: AtomicUsize,
    /// The maximum number of operations by all clients together.
    total: usize,
    deadline: Option<Instant>,
}

/// Creates the objects that the operation needs, and then measures it with concurrent clients.
pub async fn measure(
    target: &mut TestedCluster,
    namespace: &str,
    operation: Operation,
    size: Size,
    length: Length,
) -> anyhow::Result<Report> {
    match operation {
        Operation::List(kind, _) => prepare(target, namespace, kind, "list", size.objects).await?,
        Operation::ListByLabel => prepare(target, namespace, Kind::Pod, "list", size.objects).await?,
        Operation::Get(kind, _) => prepare(target, namespace, kind, "get", SHARD_OBJECTS).await?,
        Operation::PatchStatus(kind) => prepare(target, namespace, kind, "patch", size.clients).await?,
        _ => {}
    }
    let workers = target.connect(size.clients).await?;
    let mut revisions = vec![Value::Null; workers.len()];
    if operation == Operation::UpdateLease {
        let held = workers.iter().enumerate().map(|(worker, clients)| ensure_lease(&clients[0], namespace, worker));
        revisions = try_join_all(held).await?;
    }

    let total = operation_limit(operation, size, length);
    let before = target.usage()?;
    let began = Instant::now();
    let work = Arc::new(SharedWork {
        operation,
        namespace: namespace.to_owned(),
        run: rand::random(),
        shards: (size.objects / SHARD_OBJECTS).max(1),
        next_index: AtomicUsize::new(0),
        total,
        deadline: if let Length::Time(time) = length { Some(began + time) } else { None },
    });
    let mut tasks = JoinSet::new();
    for (worker, (clients, revision)) in workers.into_iter().zip(revisions).enumerate() {
        tasks.spawn(work.clone().repeat(worker, clients, revision));
    }

    let mut report = Report::default();
    while let Some(worker_report) = tasks.join_next().await {
        let worker_report = worker_report?;
        report.times.extend(worker_report.times);
        report.errors += worker_report.errors;
        report.first_error = report.first_error.or(worker_report.first_error);
    }
    report.elapsed = began.elapsed();
    report.used = before.zip(target.usage()?);
    Ok(report)
}

/// The maximum number of times that an operation is repeated.
fn operation_limit(operation: Operation, size: Size, length: Length) -> usize {
    match (operation, length) {
        (_, Length::Operations(count)) => count,
        (Operation::ApplyDefinition, _) => MAX_DEFINITIONS,
        (_, Length::Time(_)) => usize::MAX,
        (Operation::List(..) | Operation::ListByLabel | Operation::Discover, Length::Default) => SLOW_OPERATIONS,
        (_, Length::Default) if size.clients == 1 => DEFAULT_SINGLE_CLIENT_OPERATIONS,
        (_, Length::Default) => DEFAULT_OPERATIONS,
    }
}

impl SharedWork {
    /// Runs one worker until the scenario ends. `revision` is the `resourceVersion` of the worker's lease, if it has one.
    async fn repeat(self: Arc<Self>, worker: usize, clients: Vec<Client>, mut revision: Value) -> Report {
        let mut report = Report::default();
        loop {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            // The first operation always runs, so that the report is never empty.
            let is_out_of_time = index > 0 && self.deadline.is_some_and(|deadline| Instant::now() > deadline);
            if index >= self.total || is_out_of_time {
                return report;
            }

            let client = &clients[index % clients.len()];
            let timed = async {
                if self.operation == Operation::Discover {
                    // Change a CRD first, so that the server can't answer from its discovery cache.
                    let mut changed = definition(0);
                    changed["spec"]["names"]["shortNames"] = json!([format!("w{index}")]);
                    client.apply(&definition_path(0), &changed).await?;
                }
                let began = Instant::now();
                let answer = self.request(client, worker, index, &revision).await?.ok()?;
                anyhow::Ok((began.elapsed(), answer))
            };
            match timed.await {
                Ok((time, answer)) => {
                    report.times.push(time);
                    if self.operation == Operation::UpdateLease {
                        revision = resource_version(&answer);
                    }
                }
                Err(error) => {
                    report.errors += 1;
                    report.first_error.get_or_insert_with(|| error.to_string());
                }
            }
        }
    }

    async fn request(&self, client: &Client, worker: usize, index: usize, revision: &Value) -> anyhow::Result<Answer> {
        let collection = |kind: Kind| kind.collection(&self.namespace);
        let get = |path: String, format: Format| async move {
            client.send(Method::GET, &path, format.media(), Bytes::new()).await
        };
        match self.operation {
            Operation::Create(kind) => {
                client.post(&collection(kind), &kind.object(&format!("new-{:x}-{index}", self.run))).await
            }
            Operation::Get(kind, format) => {
                get(format!("{}/get-{}", collection(kind), index % SHARD_OBJECTS), format).await
            }
            Operation::List(kind, format) => {
                get(format!("{}?labelSelector=run%3Dlist", collection(kind)), format).await
            }
            Operation::ListByLabel => {
                let path = format!("{}?labelSelector=shard%3Dlist-{}", collection(Kind::Pod), index % self.shards);
                get(path, Format::Json).await
            }
            Operation::UpdateLease => {
                let name = format!("lease-{worker}");
                let mut renewed = lease(&name, index);
                renewed["metadata"]["resourceVersion"] = revision.clone();
                client.put(&format!("{}/{name}", leases(&self.namespace)), &renewed).await
            }
            Operation::PatchStatus(kind) => {
                let path = format!("{}/patch-{worker}/status", collection(kind));
                let patch = json!({"status": {
                    "conditions": [{"type": "Ready", "status": if index.is_multiple_of(2) { "True" } else { "False" },
                        "lastTransitionTime": null, "message": format!("number {index}")}],
                    "message": format!("{index}"),
                }});
                let media = if kind == Kind::Pod { STRATEGIC_MERGE_PATCH } else { MERGE_PATCH };
                client.send(Method::PATCH, &path, media, patch.to_string().into()).await
            }
            Operation::ApplyDefinition => client.apply(&definition_path(index), &definition(index)).await,
            Operation::Discover => client.discover().await,
            Operation::Watch(..) => anyhow::bail!("a watch is not repeated"),
        }
    }
}

fn leases(namespace: &str) -> String {
    format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
}

/// Creates the lease of a worker unless it exists, and returns its revision.
async fn ensure_lease(client: &Client, namespace: &str, worker: usize) -> anyhow::Result<Value> {
    let name = format!("lease-{worker}");
    client.post(&leases(namespace), &lease(&name, 0)).await?;
    Ok(resource_version(&client.get(&format!("{}/{name}", leases(namespace))).await?.ok()?))
}

/// Creates `count` objects named `{run}-N` with the labels `run` and `shard`, unless an earlier scenario has.
async fn prepare(
    target: &mut TestedCluster,
    namespace: &str,
    kind: Kind,
    run: &str,
    count: usize,
) -> anyhow::Result<()> {
    let collection = &kind.collection(namespace);
    if !target.prepared.insert(format!("{collection}/{run}")) {
        return Ok(());
    }
    let create = |first: usize| {
        let client = target.client(first);
        async move {
            for index in (first..count).step_by(PREPARING_CLIENTS) {
                let mut object = kind.object(&format!("{run}-{index}"));
                object["metadata"]["labels"]["run"] = run.into();
                object["metadata"]["labels"]["shard"] = format!("{run}-{}", index / SHARD_OBJECTS).into();
                let response = client.post(collection, &object).await?;
                if response.status != 409 {
                    response.ok()?;
                }
            }
            anyhow::Ok(())
        }
    };
    try_join_all((0..PREPARING_CLIENTS).map(create)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_operation_count_overrides_every_default() {
        for (operation, clients, default) in [
            (Operation::UpdateLease, 64, 20_000),
            (Operation::UpdateLease, 1, 2_000),
            (Operation::ApplyDefinition, 1, 1_000),
            (Operation::ListByLabel, 1, 50),
            (Operation::Discover, 64, 50),
        ] {
            let limit = |length| operation_limit(operation, Size { clients, objects: 1, watchers: 1 }, length);
            assert_eq!(limit(Length::Default), default);
            for count in [1, 20_000, 30_000] {
                assert_eq!(limit(Length::Operations(count)), count);
            }
        }
    }
}
