//! `--pods`: what users feel of a fault. One new pod after the other passes the API, the controller manager, the scheduler and
//! a kubelet, while a watcher that notices a dead connection no sooner than client-go follows the writes of the round.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::clients::{ERROR_BACKOFF, Profile};
use crate::client::{Access, Client};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for each stage of a pod, and for the watcher to receive a write after the fault.
const TIMEOUT: Duration = Duration::from_secs(120);
/// client-go sends a ping after this time without a frame, and waits for its answer.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// Shorter waits get no advice.
const NOTICEABLE: Duration = Duration::from_secs(5);

const LEASE_ADVICE: &str =
    "run it on several machines, with a shorter --leader-elect-lease-duration (docs/failover.md)";
/// The stages of a pod: its name in JSON, who does it, and what shortens it.
const STAGES: [(&str, &str, &str); 4] = [
    ("accepted", "the API", "check the election and the load balancer (docs/failover.md)"),
    ("created", "the controller manager", LEASE_ADVICE),
    ("scheduled", "the scheduler", LEASE_ADVICE),
    ("running", "the kubelet", "check its node, and give it --virtual-ip or `kontiki balancer` as its server"),
];
const WATCH_ADVICE: &str = "nothing closed its connection; --virtual-ip and `kontiki balancer` do";

pub struct Felt {
    /// The time from the request for the slowest pod until the end of each stage. Without a node, the last one is missing.
    stages: Vec<Duration>,
    /// The longest time in which the watcher received nothing.
    blind: Duration,
}

impl Felt {
    fn parts(&self) -> impl Iterator<Item = (Duration, &'static str, &'static str)> {
        let starts = [Duration::ZERO].into_iter().chain(self.stages.iter().copied());
        self.stages.iter().zip(starts).zip(STAGES).map(|((end, start), (_, who, advice))| (*end - start, who, advice))
    }

    fn advice(&self) -> Vec<String> {
        // A watcher receives nothing while nothing is written.
        let watch = (self.blind.saturating_sub(self.stages[0]), "the watcher", WATCH_ADVICE);
        let slow = self.parts().chain([watch]).filter(|(took, ..)| *took >= NOTICEABLE);
        slow.map(|(took, who, advice)| format!("{who} took {} s: {advice}", took.as_secs())).collect()
    }

    pub fn lines(&self) -> Vec<String> {
        let parts: Vec<String> = self.parts().map(|(took, who, _)| format!("{who} {} ms", took.as_millis())).collect();
        let end = if self.stages.len() == STAGES.len() { "ran" } else { "was found to fit no node" };
        let total = self.stages.last().map_or(0, Duration::as_millis);
        let pod = format!("the slowest new pod {end} after {total} ms: {}", parts.join(", "));
        let watch =
            format!("a watcher with the timeouts of client-go received nothing for {} ms", self.blind.as_millis());
        [pod, watch].into_iter().chain(self.advice()).collect()
    }

    pub fn json(&self) -> Value {
        let mut object = json!({"watchGapMilliseconds": self.blind.as_millis() as u64, "advice": self.advice()});
        for (index, (name, ..)) in STAGES.iter().enumerate() {
            object[format!("{name}Milliseconds")] = self.stages.get(index).map(|took| took.as_millis() as u64).into();
        }
        object
    }
}

/// A measurement in progress. It ends on drop.
pub struct Feeling {
    stop: watch::Sender<bool>,
    pods: JoinSet<anyhow::Result<Vec<Duration>>>,
    watcher: JoinSet<Duration>,
}

impl Feeling {
    /// Returns after a first pod, which pulls the image, shows that all components work, and is not counted.
    pub async fn start(access: &Access, profile: &Profile, image: &str, round: usize) -> anyhow::Result<Feeling> {
        let probe = Probe { client: access.client(), profile: profile.clone(), image: image.to_owned() };
        probe.pod(&format!("probe-{round}-0")).await.context("--pods, before the fault")?;
        let mut feeling = Feeling { stop: watch::Sender::new(false), pods: JoinSet::new(), watcher: JoinSet::new() };
        let stop = feeling.stop.subscribe();
        feeling.watcher.spawn(follow(
            access.client_with_pings(PING_INTERVAL, PING_TIMEOUT),
            profile.clone(),
            stop.clone(),
        ));
        feeling.pods.spawn(async move {
            let mut slowest = Vec::new();
            for number in 1.. {
                let is_last = *stop.borrow();
                let stages = probe.pod(&format!("probe-{round}-{number}")).await?;
                slowest = if stages.last() > slowest.last() { stages } else { slowest };
                if is_last {
                    break;
                }
            }
            Ok(slowest)
        });
        Ok(feeling)
    }

    /// Waits for a pod that begins after this call, and for the watcher. The writes of the round must continue meanwhile.
    pub async fn finish(mut self) -> anyhow::Result<Felt> {
        self.stop.send_replace(true);
        let stages = self.pods.join_next().await.context("no task")???;
        let blind =
            timeout(TIMEOUT, self.watcher.join_next()).await.context("--pods: the watcher receives no writes")?;
        Ok(Felt { stages, blind: blind.context("no task")?? })
    }
}

/// Returns the longest time without an event, at the first event after `stop`.
async fn follow(client: Client, profile: Profile, stop: watch::Receiver<bool>) -> Duration {
    let path = format!("{}?watch=true", profile.config_maps());
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    loop {
        if let Ok(response) = client.open(Method::GET, &path, "", Bytes::new()).await
            && response.status().is_success()
        {
            let mut body = response.into_body();
            while let Some(Ok(_)) = body.frame().await {
                longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                if *stop.borrow() {
                    return longest;
                }
            }
        }
        sleep(ERROR_BACKOFF).await;
    }
}

struct Probe {
    client: Client,
    profile: Profile,
    image: String,
}

impl Probe {
    /// Creates a ReplicaSet, follows its pod through the stages, and deletes it.
    async fn pod(&self, name: &str) -> anyhow::Result<Vec<Duration>> {
        let (Probe { client, profile, .. }, began) = (self, Instant::now());
        let sets = format!("/apis/apps/v1/namespaces/{}/replicasets", profile.namespace);
        let pods = format!("/api/v1/namespaces/{}/pods?labelSelector=probe%3D{name}", profile.namespace);
        let set = self.replica_set(name);
        let created = profile.insist(|| client.post(&sets, &set)).await?;
        // An attempt without a response may have succeeded.
        if created.status != StatusCode::CONFLICT {
            created.ok().context("creating a ReplicaSet")?;
        }
        let (mut stages, mut wanted) = (vec![began.elapsed()], STAGES.len());
        while stages.len() < wanted {
            if began.elapsed() - stages[stages.len() - 1] > TIMEOUT {
                let (stage, who, _) = STAGES[stages.len()];
                bail!("the pod of the ReplicaSet {name} is not {stage} after {TIMEOUT:?}: does {who} work?");
            }
            sleep(POLL_INTERVAL).await;
            let list = profile.insist(|| client.get(&pods)).await?.ok().context("listing pods")?.json()?;
            let pod = &list["items"][0];
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            if conditions.any(|condition| condition["reason"] == "Unschedulable") {
                wanted = STAGES.len() - 1;
            }
            let is_decided = pod["spec"]["nodeName"].is_string() || wanted < STAGES.len();
            let passed = [pod.is_object(), is_decided, pod["status"]["phase"] == "Running"];
            stages.resize(stages.len().max(1 + passed.iter().filter(|has| **has).count()), began.elapsed());
        }
        let path = format!("{sets}/{name}");
        let deleted = profile.insist(|| client.delete(&path)).await?;
        if deleted.status != StatusCode::NOT_FOUND {
            deleted.ok().context("deleting a ReplicaSet")?;
        }
        Ok(stages)
    }

    /// Its pod meets the restricted Pod Security Standard.
    fn replica_set(&self, name: &str) -> Value {
        let security = json!({
            "runAsNonRoot": true,
            "runAsUser": 65535,
            "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        });
        let container = json!({"name": "probe", "image": self.image, "imagePullPolicy": "IfNotPresent", "securityContext": security});
        let labels = json!({"probe": name});
        json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": {"name": name},
            "spec": {
                "selector": {"matchLabels": labels},
                "template": {
                    "metadata": {"labels": labels},
                    "spec": {"containers": [container], "terminationGracePeriodSeconds": 0},
                },
            },
        })
    }
}
