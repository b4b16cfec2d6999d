//! Workloads with many or large lists.

use http::header;
use serde_json::json;

use super::objects::{pod, release_secret};
use crate::compare::stress::client::{Call, send_all};
use crate::compare::stress::meter::Measurement;
use crate::compare::stress::run::{Run, Via};

const SECRET_BYTES: usize = 30_000;
const RELISTED_SECRETS: usize = 100;
/// The number of gzipped lists in each encoding.
const GZIP_ROUNDS: usize = 5;

/// The agents of a DaemonSet poll instead of watching. Each node has one pod. The lists allow a cached response, because
/// kube-apiserver on an old etcd would otherwise read all pods from etcd for each list.
pub async fn node_lists(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let name = run.name.clone();
    let create = |number| {
        let mut pod = pod(number);
        pod["spec"]["nodeName"] = json!(format!("{name}-{number}"));
        Call::post(run.core_path("pods"), &pod)
    };
    run.set_up(run.size, &create).await?;

    let agents = run.clients(Via::AllReplicas, run.size).await?;
    let list =
        |number| Call::get(format!("/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName%3D{name}-{number}"));
    run.measure(send_all(&agents, run.size, &list)).await
}

pub async fn relist_storm(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let secrets = run.core_path("secrets");
    run.set_up(RELISTED_SECRETS, &|number| Call::post(&secrets, &release_secret(number, SECRET_BYTES))).await?;
    let agents = run.clients(Via::AllReplicas, run.size).await?;
    let list = |_| Call::get(format!("{secrets}?resourceVersion=0")).accept_protobuf();
    run.measure(send_all(&agents, run.size, &list)).await
}

pub async fn gzip_secrets(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let secrets = run.core_path("secrets");
    run.set_up(run.size, &|number| Call::post(&secrets, &release_secret(number, SECRET_BYTES))).await?;
    let client = run.client(Via::Follower).await?;

    let list = || Call::get(&secrets).header(header::ACCEPT_ENCODING, "gzip");
    let mut bytes = 0;
    let lists = async {
        let mut results = Vec::new();
        for call in (0..GZIP_ROUNDS).flat_map(|_| [list(), list().accept_protobuf()]) {
            results.push(client.fetch(&call).await.map(|reply| bytes += reply.length));
        }
        results
    };
    let measurement = run.measure(lists).await?;
    Ok(Measurement { compressed_bytes: Some(bytes), ..measurement })
}
