//! Workloads with CustomResourceDefinitions and conversion webhooks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use tokio::sync::RwLock;
use tokio::time::{sleep, timeout};

use super::objects::noise;
use super::watches::{deliver, watch_each};
use crate::compare::stress::client::{Call, send_all, spread};
use crate::compare::stress::meter::Measurement;
use crate::compare::stress::run::{Run, Via, named, paced};
use crate::load::webhook;
use crate::load::wire::Format;
use crate::objects::{DEFINITIONS, definition};

const CONVERSION_LATENCY: Duration = Duration::from_millis(10);
const CONVERTED_OBJECTS: usize = 3;
const HUNG_LISTS: usize = 30;
/// At the standard size, the webhook hangs for longer than the timeout of a lease renewal.
const HANG_PER_OBJECT: Duration = Duration::from_millis(7);
const REPORT_FINDINGS: usize = 500;
const FINDING_BYTES: usize = 1_000;

/// A cluster-scoped custom resource that is stored as `v1`. With a conversion webhook, it is also served as `v2`.
struct Reports {
    group: String,
}

impl Reports {
    async fn define(run: &Run<'_>, converter: Option<Arc<Converter>>) -> anyhow::Result<Reports> {
        let reports = Reports { group: format!("{}.example.com", run.name) };
        let version = |name: &str| {
            json!({
                "name": name,
                "served": true,
                "storage": name == "v1",
                "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
            })
        };
        let names = json!({"kind": "Report", "plural": "reports"});
        let mut spec = json!({"group": reports.group, "scope": "Cluster", "names": names, "versions": [version("v1")]});
        if let Some(converter) = converter {
            let client_config = webhook::serve(move |request| converter.clone().convert(request)).await?;
            let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": client_config});
            spec["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
            spec["versions"] = json!([version("v1"), version("v2")]);
        }

        let name = format!("reports.{}", reports.group);
        run.create(DEFINITIONS, &json!({"metadata": {"name": name}, "spec": spec})).await?;
        run.wait_everywhere(&Call::get(format!("{}?limit=1", reports.path("v1"))), |_| true).await?;
        Ok(reports)
    }

    fn path(&self, version: &str) -> String {
        format!("/apis/{}/{version}/reports", self.group)
    }

    fn create(&self, number: usize, findings: usize) -> Call {
        let findings: Value = (0..findings).map(|id| json!({"id": id, "text": noise(FINDING_BYTES)})).collect();
        let report = json!({
            "apiVersion": format!("{}/v1", self.group),
            "kind": "Report",
            "metadata": {"name": format!("report-{number}")},
            "spec": {"findings": findings},
        });
        Call::post(self.path("v1"), &report)
    }
}

/// A conversion webhook that only changes the `apiVersion`.
#[derive(Default)]
struct Converter {
    latency: Duration,
    calls: AtomicUsize,
    /// The webhook hangs while this is locked for writing.
    gate: RwLock<()>,
}

impl Converter {
    async fn convert(self: Arc<Self>, mut request: Value) -> Value {
        self.calls.fetch_add(1, Ordering::Relaxed);
        drop(self.gate.read().await);
        sleep(self.latency).await;

        let mut objects = request["objects"].take();
        for object in objects.as_array_mut().into_iter().flatten() {
            object["apiVersion"] = request["desiredAPIVersion"].clone();
        }
        json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects})
    }
}

pub async fn converted_watches(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let converter = Arc::new(Converter { latency: CONVERSION_LATENCY, ..Converter::default() });
    let reports = Reports::define(&run, Some(converter.clone())).await?;
    let agents = run.clients(Via::Follower, run.size).await?;
    let mut watches = watch_each(&agents, &reports.path("v2"), Format::Json).await?;

    let writers = run.clients(Via::Leader, CONVERTED_OBJECTS).await?;
    let create = |number| reports.create(number, 1);
    let writes = send_all(&writers, CONVERTED_OBJECTS, &create);
    let measurement = run.measure(deliver(writes, &mut watches, "ADDED", CONVERTED_OBJECTS)).await?;
    Ok(Measurement { webhook_calls: Some(converter.calls.load(Ordering::Relaxed)), ..measurement })
}

/// The lists go to the lease renewer's replica. Their clients give up when the outage ends, and a new list must then succeed.
pub async fn hung_lists(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let count = run.size;
    let converter = Arc::<Converter>::default();
    let reports = Reports::define(&run, Some(converter.clone())).await?;
    run.set_up(count, &|number| reports.create(number, 0)).await?;
    let agents = run.clients(Via::Follower, HUNG_LISTS).await?;
    let list = || Call::get(reports.path("v2"));
    agents[0].send(list()).await?;

    let outage = async {
        let hang = converter.gate.write().await;
        // No cache has a converted copy of this object.
        let mut results = vec![agents[0].send(reports.create(count, 0)).await];
        let lists = spread(&agents, HUNG_LISTS, async |agent, _| {
            timeout(HANG_PER_OBJECT * count as u32, agent.send(list())).await.unwrap_or(Ok(()))
        });
        results.extend(lists.await);

        drop(hang);
        results.push(agents[0].send(list()).await);
        results
    };
    run.measure(outage).await
}

/// Each client creates a CRD of 45 KB, and waits until it is served.
pub async fn crd_install(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let count = run.size;
    let clients = run.clients(Via::AllReplicas, count).await?;
    let installs = spread(&clients, count, async |client, number| {
        // The offset keeps the API groups of the two sizes apart.
        let group = count + number;
        client.send(Call::post(DEFINITIONS, &definition(group))).await?;
        client.wait_for(&Call::get(format!("/apis/widgets{group}.example.com/v1/widgets?limit=1"))).await
    });
    run.measure(installs).await
}

/// The continue token of an unchanged resource must outlast the changes to a large object.
pub async fn continue_token(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let count = run.size;
    let reports = Reports::define(&run, None).await?;
    let client = run.client(Via::Follower).await?;
    client.send(reports.create(0, REPORT_FINDINGS)).await?;
    let maps = run.core_path("configmaps");
    run.set_up(2, &|number| Call::post(&maps, &named(&format!("map-{number}")))).await?;
    let first_page = client.json(&Call::get(format!("{maps}?limit=1"))).await?;
    let token = first_page["metadata"]["continue"].as_str().context("the first page has no continue token")?;

    let status = format!("{}/report-0/status", reports.path("v1"));
    let patch = |number: usize| Call::patch(&status, &json!({"status": {"scans": number}}));
    let load = async {
        let mut results = paced(&client, count, Duration::ZERO, &patch).await;
        results.push(client.send(Call::get(format!("{maps}?limit=1&continue={token}"))).await);
        results
    };
    run.measure(load).await
}
