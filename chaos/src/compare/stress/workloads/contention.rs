//! Workloads in which concurrent writes depend on one object or allocator.

use std::time::Duration;

use http::StatusCode;
use serde_json::json;

use super::objects::{ADMISSION, create_rules, noise, pod, quota, webhook_configuration};
use crate::compare::stress::client::{Call, send_all};
use crate::compare::stress::meter::Measurement;
use crate::compare::stress::run::{Run, Via, paced};
use crate::load::webhook;
use crate::objects::config_map;

const FIGHT_PERIOD: Duration = Duration::from_micros(12_500);

pub async fn pod_burst(mut run: Run<'_>, via: Via) -> anyhow::Result<Measurement> {
    let pods = run.core_path("pods");
    let clients = run.clients(via, run.size).await?;
    run.measure(send_all(&clients, run.size, &|number| Call::post(&pods, &pod(number)))).await
}

pub async fn quota_burst(run: Run<'_>, via: Via) -> anyhow::Result<Measurement> {
    create_quota(&run, 100_000).await?;
    pod_burst(run, via).await
}

pub async fn full_quota(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    create_quota(&run, 0).await?;
    let pods = run.core_path("pods");
    let clients = run.clients(Via::AllReplicas, run.size).await?;
    let create = |number| Call::post(&pods, &pod(number)).rejected_with(StatusCode::FORBIDDEN);
    run.measure(send_all(&clients, run.size, &create)).await
}

/// Creates a quota with the status that its controller would write, and waits until every replica enforces it.
async fn create_quota(run: &Run<'_>, pods: usize) -> anyhow::Result<()> {
    let quotas = run.core_path("resourcequotas");
    let quota = quota(pods);
    run.create(&quotas, &quota).await?;
    let status = json!({"status": {"hard": quota["spec"]["hard"], "used": {"pods": "0", "requests.cpu": "0"}}});
    run.admin().send(Call::patch(format!("{quotas}/team/status"), &status)).await?;

    let mut oversized = pod(0);
    oversized["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("20000");
    let probe = Call::post(run.core_path("pods?dryRun=All"), &oversized).rejected_with(StatusCode::FORBIDDEN);
    run.wait_everywhere(&probe, |status| status["message"].to_string().contains("exceeded quota")).await
}

pub async fn hot_object(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    run.create(&run.core_path("configmaps"), &config_map("hot")).await?;
    let path = run.core_path("configmaps/hot");
    let clients = run.clients(Via::AllReplicas, run.size).await?;
    let patch = |number: usize| Call::patch(&path, &json!({"data": {"writer": number.to_string()}}));
    run.measure(send_all(&clients, run.size, &patch)).await
}

pub async fn evictions(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    // Only running, ready pods count against a budget.
    let pods = run.core_path("pods");
    let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    run.set_up(run.size, &|number| Call::post(&pods, &pod(number))).await?;
    run.set_up(run.size, &|number| Call::patch(format!("{pods}/pod-{number}/status"), &ready)).await?;

    let budgets = run.path("policy/v1", "poddisruptionbudgets");
    let spec = json!({"minAvailable": 0, "selector": {"matchLabels": {"app": "load"}}});
    run.create(&budgets, &json!({"metadata": {"name": "app"}, "spec": spec})).await?;
    let status = json!({"observedGeneration": 1, "disruptionsAllowed": run.size, "currentHealthy": run.size});
    run.admin().send(Call::patch(format!("{budgets}/app/status"), &json!({"status": status}))).await?;

    let clients = run.clients(Via::AllReplicas, run.size).await?;
    let evict = |number| {
        let name = format!("pod-{number}");
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        Call::post(format!("{pods}/{name}/eviction"), &eviction)
    };
    run.measure(send_all(&clients, run.size, &evict)).await
}

pub async fn node_ports(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let services = run.core_path("services");
    let spec = json!({"type": "NodePort", "ports": [{"port": 80}]});
    let clients = run.clients(Via::AllReplicas, run.size).await?;
    let create = |number| Call::post(&services, &json!({"metadata": {"name": format!("app-{number}")}, "spec": spec}));
    run.measure(send_all(&clients, run.size, &create)).await
}

/// Keeps replacing the CA bundle of a webhook that matches no request, as two competing CA injectors do.
pub async fn webhook_fight(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let name = run.name.clone();
    let served = webhook::serve(webhook::allow).await?;
    let rules = create_rules("mesh.example.com", "routes");
    let configuration =
        || webhook_configuration(&name, &json!({"url": served["url"], "caBundle": noise(1200)}), &rules);
    let configurations = format!("{ADMISSION}/validatingwebhookconfigurations");
    run.create(&configurations, &configuration()).await?;

    let client = run.client(Via::Leader).await?;
    let update = |_| Call::patch(format!("{configurations}/{name}"), &configuration());
    run.measure(paced(&client, run.size, FIGHT_PERIOD, &update)).await
}
