//! Collects the files of a bundle from all members at once.
//!
//! Any replica can answer for any member, so each part has several *sources*. That covers a replica that its peers can't reach,
//! as well as one that only its peers can reach.

use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use kontiki_api::object::Fields;
use kontiki_console::connection::{Cluster, Member, Request, error_response, is_unanswered, status_code};
use kontiki_console::describe;
use kontiki_operations::applications::APPLICATIONS;
use kontiki_operations::diagnostics::redact::Redactor;
use kontiki_operations::diagnostics::{DIAGNOSTICS, Diagnostics};
use kontiki_operations::status::CHECK;
use kontiki_operations::status::workloads::NOTES;
use kontiki_operations::top::report::{self as top, ClusterActivity};
use kontiki_server::zpages::FLAGZ;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Bundle;

/// How long a source may take before the next one is asked too.
const HEAD_START: Duration = Duration::from_secs(3);
/// How often a request without a response is repeated, and after what delay.
const MAX_RETRIES: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(250);
const FLAGZ_TYPE: &str = "application/json;g=config.k8s.io;v=v1beta1;as=Flagz";
const EARLIER_RELEASE: &str = "the replica has an earlier Kontiki release, which doesn't provide this";

const SETTINGS: &str = "settings.json";
const METRICS: &str = "metrics.txt";
const CERTIFICATES: &str = "certificates.json";
const LOG: &str = "log.txt";

/// Fails only if no replica lists the members, or if the user may not read the status.
pub(super) async fn collect(cluster: &Cluster, time_limit: Duration) -> anyhow::Result<Bundle> {
    cluster.reach().await?;
    let (roster, status) =
        match cluster.status_within(&format!("{CHECK}=true&{NOTES}=true&{APPLICATIONS}=true"), time_limit).await {
            Ok(status) => (status.clone(), Ok(status)),
            Err(error) if is_forbidden(&error) => return Err(error),
            Err(error) => match roster_from_top(cluster, time_limit).await {
                Some(roster) => (roster, Err(error)),
                None => return Err(error),
            },
        };
    let identifiers = |member: &Value| ["name", "address"].map(|key| member.text_at(&[key]).to_owned());
    let redactor = Redactor::keeping(roster.list_at(&["replicas"]).iter().flat_map(identifiers));
    let collector = Collector { cluster, members: cluster.members(&roster), redactor, time_limit };

    let mut bundle = Bundle::default();
    let completion = status.and_then(|mut status| {
        let completion = crate::status::complete(&mut status);
        collector.redactor.document(&mut status);
        bundle.add_json("status.json", &status);
        completion
    });
    if let Err(error) = completion {
        bundle.add_missing("status.json", collector.reason(&error, "status.kontiki"));
    }

    let (last_minute, last_hour, members) = tokio::join!(
        collector.top("top-1m.json", top::DEFAULT_WINDOW),
        collector.top("top-1h.json", top::MAX_WINDOW),
        join_all(collector.members.iter().map(|member| collector.member(member))),
    );
    for part in members.into_iter().chain([last_minute, last_hour]) {
        bundle.merge(part);
    }
    Ok(bundle)
}

/// The replicas' names in the shape of a status. Unlike the status, the top endpoint responds while the user's requests are queued.
async fn roster_from_top(cluster: &Cluster, time_limit: Duration) -> Option<Value> {
    let activity = cluster.json(&Request::get(top::PATH).timeout(time_limit)).await.ok()?;
    let replicas = activity.list_at(&["replicas"]).iter().chain(activity.list_at(&["missing"]));
    let replicas: Vec<Value> = replicas.map(|replica| json!({ "name": replica["name"] })).collect();
    Some(json!({ "reportedBy": activity["reportedBy"], "replicas": replicas }))
}

struct Collector<'a> {
    cluster: &'a Cluster,
    members: Vec<Member>,
    redactor: Redactor,
    time_limit: Duration,
}

impl Collector<'_> {
    /// The files in a member's directory.
    async fn member(&self, member: &Member) -> Bundle {
        let request = self.request(format!("{DIAGNOSTICS}{}", member.name));
        let fetch = async |source: &Member| match self.json(source, &request).await {
            Ok(diagnostics) => Ok(member_files(member, diagnostics)),
            Err(error) if is_unknown_path(&error) && source.url == member.url => Ok(self.earlier_release(member).await),
            Err(error) => Err(error),
        };

        self.ask_sources(Some(member), fetch).await.unwrap_or_else(|error| {
            let mut bundle = Bundle::default();
            bundle.add_missing(member_path(member, ""), self.reason(&error, "diagnostics.kontiki"));
            bundle
        })
    }

    /// What a replica without the diagnostics endpoint can provide.
    async fn earlier_release(&self, member: &Member) -> Bundle {
        let mut bundle = Bundle::default();
        let path = member_path(member, METRICS);
        match self.read(member, &self.request("/metrics")).await {
            Ok(text) => drop(bundle.files.insert(path, self.redactor.metrics(&String::from_utf8_lossy(&text)))),
            Err(error) => bundle.add_missing(path, self.reason(&error, "/metrics")),
        }

        let path = member_path(member, SETTINGS);
        match self.settings_from_flagz(member).await {
            Ok(settings) => bundle.add_json(path, &settings),
            Err(error) => bundle.add_missing(path, self.reason(&error, FLAGZ)),
        }

        bundle.add_missing(
            member_path(member, CERTIFICATES),
            format!("{EARLIER_RELEASE}; its metrics have expiry dates"),
        );
        bundle.add_missing(member_path(member, LOG), EARLIER_RELEASE);
        bundle
    }

    async fn settings_from_flagz(&self, member: &Member) -> anyhow::Result<Value> {
        let page: Value = self.json(member, &self.request(FLAGZ).header("accept", FLAGZ_TYPE)?).await?;
        let mut document = json!({ "settings": page["flags"] });
        self.redactor.document(&mut document);
        Ok(document["settings"].take())
    }

    /// The file with the requests of all replicas during the last `window`.
    async fn top(&self, path: &str, window: Duration) -> Bundle {
        let mut bundle = Bundle::default();
        let request = self.request(format!("{}?{}={}", top::PATH, top::SECONDS, window.as_secs()));
        let fetch = async |source: &Member| self.json::<ClusterActivity>(source, &request).await;
        let mut activity = match self.ask_sources(None, &fetch).await {
            Ok(activity) => activity,
            Err(error) => {
                bundle.add_missing(path, self.reason(&error, "top.kontiki"));
                return bundle;
            }
        };

        // Ask the replicas that the source couldn't reach for their own part.
        let is_missing = |member: &&Member| activity.missing.iter().any(|missing| missing.name == member.name);
        let views =
            join_all(self.members.iter().filter(is_missing).map(|member| timeout(self.time_limit, fetch(member))))
                .await;
        for replica in views.into_iter().flatten().flatten().flat_map(|view| view.replicas) {
            if let Some(index) = activity.missing.iter().position(|missing| missing.name == replica.name) {
                activity.missing.remove(index);
                activity.replicas.push(replica);
            }
        }

        for missing in &activity.missing {
            bundle.add_missing(path, self.redactor.text(&format!("{}: {}", missing.name, missing.reason)));
        }
        let mut document = json!(activity);
        self.redactor.document(&mut document);
        bundle.add_json(path, &document);
        bundle
    }

    /// Asks one source after another, without waiting for slow ones, and returns the first success or else the first error.
    async fn ask_sources<T>(
        &self,
        preferred: Option<&Member>,
        fetch: impl AsyncFn(&Member) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let sources = self.sources(preferred);
        let mut unasked = sources.iter();
        let mut running = FuturesUnordered::new();
        let mut errors = Vec::new();
        let mut deadline = std::pin::pin!(sleep(self.time_limit));
        loop {
            if let Some(source) = unasked.next() {
                running.push(fetch(source));
            }
            tokio::select! {
                outcome = running.next() => match outcome {
                    Some(Ok(part)) => return Ok(part),
                    Some(Err(error)) if is_forbidden(&error) => return Err(error),
                    Some(Err(error)) => errors.push(error),
                    None => break,
                },
                () = sleep(HEAD_START.min(self.time_limit / 4)) => {}
                () = &mut deadline => {
                    errors.push(anyhow!("no answer in {:?}", self.time_limit));
                    break;
                }
            }
        }
        // That a source has an earlier release says nothing about the member.
        Err(errors.into_iter().min_by_key(is_unknown_path).context("no replica can be asked")?)
    }

    /// The servers to ask, in order: `preferred`, the one that reported the status, and the other replicas.
    fn sources(&self, preferred: Option<&Member>) -> Vec<Member> {
        let server = self.cluster.server();
        let current = Member { name: server.clone(), is_witness: false, problem: None, url: Ok(server) };

        let mut sources: Vec<Member> = Vec::new();
        for candidate in preferred.into_iter().chain([&current]).chain(&self.members) {
            if candidate.url.is_ok() && sources.iter().all(|source| source.url != candidate.url) {
                sources.push(candidate.clone());
            }
        }
        sources
    }

    fn request(&self, path: impl Into<String>) -> Request {
        Request::get(path).timeout(self.time_limit)
    }

    /// Sends a request to one server, and repeats it if the connection breaks. An isolated replica closes all its connections at
    /// growing intervals, to make clients move on, but it is the only source of its own data.
    async fn read(&self, source: &Member, request: &Request) -> anyhow::Result<Bytes> {
        for _ in 0..MAX_RETRIES {
            match self.cluster.call_member(source, request).await {
                Err(error) if is_unanswered(&error) => sleep(RETRY_DELAY).await,
                outcome => return outcome,
            }
        }
        self.cluster.call_member(source, request).await
    }

    async fn json<T: DeserializeOwned>(&self, source: &Member, request: &Request) -> anyhow::Result<T> {
        serde_json::from_slice(&self.read(source, request).await?).context("can't parse the response")
    }

    /// Explains a failed request for `resource`, without secrets.
    fn reason(&self, error: &anyhow::Error, resource: &str) -> String {
        if is_forbidden(error) {
            format!("the user lacks the permission to get {resource}")
        } else if is_unknown_path(error) {
            EARLIER_RELEASE.to_owned()
        } else {
            self.redactor.text(&describe(error))
        }
    }
}

fn member_files(member: &Member, diagnostics: Diagnostics) -> Bundle {
    let mut bundle = Bundle::default();
    bundle.add_json(member_path(member, SETTINGS), &json!(diagnostics.settings));
    bundle.files.insert(member_path(member, METRICS), diagnostics.metrics);
    bundle.files.insert(member_path(member, LOG), diagnostics.log);

    let path = member_path(member, CERTIFICATES);
    match diagnostics.certificates {
        Some(certificates) => bundle.add_json(path, &json!(certificates)),
        None => bundle.add_missing(path, "reading the certificate files timed out; check for a hung mount"),
    }
    bundle
}

fn member_path(member: &Member, file: &str) -> String {
    format!("members/{}/{file}", member.name)
}

fn is_unknown_path(error: &anyhow::Error) -> bool {
    error_response(error).is_some_and(|response| response.is_unknown_path())
}

fn is_forbidden(error: &anyhow::Error) -> bool {
    status_code(error) == Some(StatusCode::FORBIDDEN)
}
