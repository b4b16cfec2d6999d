//! The load of a drill: clients that contend for a few objects, and watchers. Every request is recorded. A request that
//! the server may have processed is never retried, so each write must appear at most once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use jiff::Timestamp;
use kontiki_chaos::linearizability::{Action, Expects, Operation, Outcome, Version};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::pacer;
use crate::client::{Answer, Client};
use crate::history::{Event, Failure, History, Kind, Watched};

/// The timeout that clients ask the server for.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of clients, which is much longer than that of the server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ERROR_BACKOFF: Duration = Duration::from_millis(25);
/// The number of objects that all clients share.
const KEYS: usize = 6;
const CONCURRENT_DELETIONS: usize = 50;
/// The time in which a cluster must accept writes again, and in which watchers must receive the last event of a round.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Where the load runs, how fast and how patiently.
#[derive(Clone)]
pub struct Profile {
    pub namespace: String,
    /// The pause of a client between two requests.
    pub client_interval: Duration,
    /// The time between two writes of a pacer.
    pub pacer_interval: Duration,
    /// The time with load before and after a fault.
    pub calm: Duration,
    /// What slow links, disks and CPUs add to timeouts.
    pub slack: Duration,
    /// The server is not Kontiki. It may answer with any 5xx status or not at all, and let watches expire.
    pub foreign: bool,
}

impl Profile {
    pub fn config_maps(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps", self.namespace)
    }

    fn timeout_parameter(&self) -> String {
        format!("timeout={}ms", (SERVER_TIMEOUT + self.slack).as_millis())
    }

    pub fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + self.slack
    }

    pub fn recovery_timeout(&self) -> Duration {
        RECOVERY_TIMEOUT + 4 * self.slack
    }

    /// Repeats a request that is no part of the load until the cluster answers it with a status below 500.
    pub async fn insist<F>(&self, mut request: impl FnMut() -> F) -> anyhow::Result<Answer>
    where
        F: Future<Output = anyhow::Result<Answer>>,
    {
        let began = Instant::now();
        loop {
            let answer = tokio::time::timeout(self.request_timeout(), request()).await.context("no response");
            match answer.and_then(|answer| answer) {
                Ok(answer) if answer.status.as_u16() < 500 && answer.status != 429 => return Ok(answer),
                answer if began.elapsed() > self.recovery_timeout() => return answer?.ok(),
                _ => tokio::time::sleep(4 * ERROR_BACKOFF).await,
            }
        }
    }
}

/// Errors by kind, which are not part of the history.
#[derive(Debug, Default, Clone)]
pub struct Errors {
    /// Errors after which a client may retry, by code and reason.
    pub retryable: BTreeMap<String, usize>,
    /// Connections that were refused before anything was sent.
    pub refused: usize,
    /// Connections that broke during a request.
    pub cut: usize,
    /// Requests without a response in time.
    pub unanswered: usize,
    /// Errors that clients should never get, by code and reason.
    pub other: BTreeMap<String, usize>,
    /// All errors of requests through the load balancer, by message.
    pub balanced: BTreeMap<String, usize>,
}

impl Errors {
    pub fn add(&mut self, more: Errors) {
        for (what, count) in more.retryable {
            *self.retryable.entry(what).or_default() += count;
        }
        self.refused += more.refused;
        self.cut += more.cut;
        self.unanswered += more.unanswered;
        for (what, count) in more.other {
            *self.other.entry(what).or_default() += count;
        }
        for (what, count) in more.balanced {
            *self.balanced.entry(what).or_default() += count;
        }
    }

    pub fn retryable(&self) -> usize {
        self.retryable.values().sum()
    }

    pub fn other(&self) -> usize {
        self.other.values().sum()
    }

    pub fn count(&self) -> usize {
        self.retryable() + self.refused + self.cut + self.unanswered + self.other()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    No,
    Clients,
    /// Watchers stop after this revision.
    At(u64),
}

/// The endpoint that a client uses.
pub struct Endpoint {
    pub name: String,
    pub client: Client,
    pub balanced: bool,
}

/// The endpoint of each client, watcher and pacer.
pub struct Endpoints {
    pub clients: Vec<Endpoint>,
    pub watchers: Vec<Endpoint>,
    pub pacers: Vec<Endpoint>,
}

/// What the workers of a round have in common.
struct Shared {
    profile: Profile,
    round: usize,
    began: Instant,
    keys: Vec<String>,
    values: AtomicU64,
}

impl Shared {
    /// Microseconds since the start of the round.
    fn now(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// The prefix of the names of the round's objects.
    fn prefix(&self) -> String {
        format!("r{}-", self.round)
    }

    fn list_path(&self) -> String {
        let profile = &self.profile;
        format!("{}?labelSelector=round={}&{}", profile.config_maps(), self.round, profile.timeout_parameter())
    }
}

/// Running clients, pacers and watchers. They end on drop.
pub struct Load {
    pub started: Timestamp,
    shared: Arc<Shared>,
    /// The time of the first acknowledged write.
    warm: u64,
    stop: watch::Sender<Stop>,
    progress: Progress,
    clients: Vec<JoinHandle<anyhow::Result<Account>>>,
    watchers: Vec<JoinHandle<anyhow::Result<Watched>>>,
}

/// Shows whether the cluster accepts writes.
#[derive(Clone)]
pub struct Progress {
    /// The latest time at which an acknowledged write was sent.
    latest: watch::Receiver<Instant>,
    timeout: Duration,
}

impl Progress {
    /// Waits for the acknowledgement of a write that is sent from now on.
    pub async fn next_write(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        match tokio::time::timeout(self.timeout, self.latest.wait_for(|sent| *sent > now)).await {
            Ok(Ok(_)) => Ok(()),
            _ => bail!("no write succeeded within {:?}", self.timeout),
        }
    }
}

/// The record of one client.
#[derive(Default)]
pub struct Account {
    operations: Vec<(String, Operation)>,
    contents: Vec<(u64, String)>,
    failures: Vec<Failure>,
    errors: Errors,
}

impl Account {
    pub fn add(&mut self, more: Account) {
        self.operations.extend(more.operations);
        self.contents.extend(more.contents);
        self.failures.extend(more.failures);
        self.errors.add(more.errors);
    }
}

/// The result of a round.
pub struct Finished {
    pub history: History,
    pub errors: Errors,
    /// A revision after the last write.
    pub revision: u64,
}

pub fn namespace(profile: &Profile) -> Value {
    let labels = json!({"app.kubernetes.io/managed-by": "kontiki-chaos"});
    let metadata = json!({"name": profile.namespace, "labels": labels});
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
}

/// Creates the namespace.
pub async fn prepare(profile: &Profile, client: &Client) -> anyhow::Result<()> {
    let namespace = namespace(profile);
    let answer = profile.insist(|| client.post("/api/v1/namespaces", &namespace)).await?;
    // An attempt without a response may have succeeded.
    if answer.status != StatusCode::CONFLICT {
        answer.ok().with_context(|| format!("creating the namespace {}", profile.namespace))?;
    }
    Ok(())
}

impl Load {
    /// Returns when the first write was acknowledged. `admin` uses the load balancer.
    pub async fn start(
        profile: &Profile,
        admin: &Client,
        endpoints: Endpoints,
        seed: u64,
        round: usize,
    ) -> anyhow::Result<Load> {
        let path = profile.config_maps();
        let list = profile.insist(|| admin.get(&path)).await?.ok()?.json()?;
        let revision = revision_of(&list).context("the list has no resourceVersion")?;
        let (began, started) = (Instant::now(), Timestamp::now());
        let (stop, stopping) = watch::channel(Stop::No);
        let (acknowledged, latest) = watch::channel(began);
        let keys = (0..KEYS).map(|number| format!("r{round}-{number}")).collect();
        let shared = Arc::new(Shared { profile: profile.clone(), round, began, keys, values: AtomicU64::new(1) });
        let watchers = endpoints.watchers.into_iter();
        let watchers = watchers
            .map(|endpoint| tokio::spawn(watcher(endpoint.client, revision, shared.clone(), stopping.clone())))
            .collect();
        let worker = |endpoint, number: usize| Worker {
            number: number as u64,
            endpoint: Arc::new(endpoint),
            shared: shared.clone(),
            account: Account::default(),
        };
        let mut clients = Vec::new();
        for endpoint in endpoints.clients {
            let rng = StdRng::seed_from_u64(seed.wrapping_add(clients.len() as u64));
            clients.push(tokio::spawn(worker(endpoint, clients.len()).run(rng, stopping.clone())));
        }
        let pacers = endpoints.pacers.len() as u32;
        for (endpoint, turn) in endpoints.pacers.into_iter().zip(0..) {
            let (model, offset) = (worker(endpoint, clients.len()), profile.pacer_interval * turn / pacers);
            clients.push(tokio::spawn(pacer::run(model, offset, acknowledged.clone(), stopping.clone())));
        }
        let progress = Progress { latest, timeout: profile.recovery_timeout() };
        let mut load = Load { started, shared, warm: 0, stop, progress, clients, watchers };
        load.progress.next_write().await?;
        load.warm = load.shared.now();
        Ok(load)
    }

    pub fn progress(&self) -> Progress {
        self.progress.clone()
    }

    pub async fn finish(mut self, admin: &Client) -> anyhow::Result<Finished> {
        let (shared, profile) = (&self.shared, &self.shared.profile);
        let measured = Some(self.warm..shared.now());
        self.stop.send_replace(Stop::Clients);
        let mut account = Account::default();
        for client in &mut self.clients {
            account.add(client.await??);
        }
        let Account { operations, contents, failures, errors } = account;
        let watches_may_expire = profile.foreign;
        let mut history =
            History { operations, contents, failures, measured, watches_may_expire, watchers: Vec::new() };
        // A final event that every watcher must receive. Each attempt has another name.
        let (path, mut last) = (profile.config_maps(), object("", shared.round, 0));
        last["metadata"]["generateName"] = "last-".into();
        let last = profile.insist(|| admin.post(&path, &last)).await?.ok()?.json()?;
        let revision = revision_of(&last).context("the object has no resourceVersion")?;
        self.stop.send_replace(Stop::At(revision));
        for (number, watcher) in self.watchers.iter_mut().enumerate() {
            let seen = tokio::time::timeout(profile.recovery_timeout(), watcher).await;
            history.watchers.push(seen.with_context(|| format!("watcher {number} did not receive the last event"))???);
        }
        let (called, path) = (shared.now(), shared.list_path());
        let list = profile.insist(|| admin.get(&path)).await?.ok()?.json()?;
        let returned = shared.now();
        let keys: BTreeSet<&String> = history.operations.iter().map(|(key, _)| key).collect();
        let keys: Vec<String> = keys.into_iter().cloned().collect();
        history.operations.extend(
            reads(&list, &keys).map(|(key, found)| {
                (key, Operation { client: u64::MAX, called, returned, action: Action::Read(found) })
            }),
        );
        Ok(Finished { history, errors, revision })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
        self.watchers.iter().for_each(JoinHandle::abort);
    }
}

/// Deletes the objects of all rounds.
pub async fn clean_up(profile: &Profile, admin: &Client) -> anyhow::Result<()> {
    let path = format!("{}?labelSelector=round", profile.config_maps());
    // A server may delete one object after the other, which takes long on slow links.
    let list = profile.insist(|| admin.get(&path)).await?.ok()?.json()?;
    let names = list["items"].as_array().into_iter().flatten().filter_map(|item| item["metadata"]["name"].as_str());
    let paths: Vec<String> = names.map(|name| format!("{}/{name}", profile.config_maps())).collect();
    for batch in paths.chunks(CONCURRENT_DELETIONS) {
        for answer in try_join_all(batch.iter().map(|path| profile.insist(|| admin.delete(path)))).await? {
            if answer.status != StatusCode::NOT_FOUND {
                answer.ok()?;
            }
        }
    }
    Ok(())
}

/// Makes a linearizable read at one replica. Returns the status code, or `None` without a response.
pub async fn probe(profile: &Profile, replica: &Client, timeout: &str) -> Option<StatusCode> {
    let path = format!("{}/probe?timeout={timeout}", profile.config_maps());
    let answer = tokio::time::timeout(profile.request_timeout(), replica.get(&path)).await;
    answer.ok()?.ok().map(|answer| answer.status)
}

fn revision_of(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

fn value_of(object: &Value) -> Option<u64> {
    object["data"]["value"].as_str()?.parse().ok()
}

fn version_of(object: &Value) -> Option<Version> {
    Some(Version { value: value_of(object)?, revision: revision_of(object) })
}

/// The version of each key in a list.
fn reads(list: &Value, keys: &[String]) -> impl Iterator<Item = (String, Option<Version>)> {
    let items = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    keys.iter().map(|key| {
        let item = items.iter().find(|item| item["metadata"]["name"] == key.as_str());
        (key.clone(), item.and_then(version_of))
    })
}

/// Patches don't change `base`.
fn object(name: &str, round: usize, value: u64) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "labels": {"round": round.to_string()}},
        "data": {"value": value.to_string(), "base": value.to_string()},
    })
}

/// Sends one request after the other, and records them.
pub struct Worker {
    number: u64,
    endpoint: Arc<Endpoint>,
    shared: Arc<Shared>,
    pub account: Account,
}

/// The result of a request.
enum Sent {
    Answer(Answer),
    /// The request was not processed.
    Refused,
    /// The outcome is unknown.
    Lost,
}

/// The operations of clients and their percentages.
const MIX: &[(Verb, u32)] =
    &[(Verb::Get, 25), (Verb::List, 5), (Verb::Create, 25), (Verb::Update, 25), (Verb::Patch, 12), (Verb::Delete, 8)];

#[derive(Clone, Copy)]
enum Verb {
    Get,
    List,
    Create,
    Update,
    Patch,
    Delete,
}

impl Worker {
    pub fn profile(&self) -> &Profile {
        &self.shared.profile
    }

    /// Another worker of the same client, for concurrent requests.
    pub fn twin(&self) -> Worker {
        let (endpoint, shared) = (self.endpoint.clone(), self.shared.clone());
        Worker { number: self.number, endpoint, shared, account: Account::default() }
    }

    /// The name of an object that no other client uses.
    pub fn own_key(&self, index: usize) -> String {
        format!("{}c{}-{index}", self.shared.prefix(), self.number)
    }

    /// The path of an object, or of all without a key.
    fn path(&self, key: Option<&str>) -> String {
        let key = key.map(|key| format!("/{key}")).unwrap_or_default();
        format!("{}{key}?{}", self.profile().config_maps(), self.profile().timeout_parameter())
    }

    async fn run(mut self, mut rng: StdRng, stopping: watch::Receiver<Stop>) -> anyhow::Result<Account> {
        let shared = self.shared.clone();
        while *stopping.borrow() == Stop::No {
            let (what, _) = MIX.choose_weighted(&mut rng, |(_, weight)| *weight)?;
            let key = shared.keys.choose(&mut rng).context("there are no keys")?;
            let failures = self.account.errors.count();
            match what {
                Verb::Get => drop(self.get(key).await),
                Verb::List => self.list().await,
                Verb::Create => drop(self.create(key).await),
                Verb::Update => self.update(key).await,
                Verb::Patch => drop(self.patch(key).await),
                Verb::Delete => self.delete(key).await,
            }
            let backoff = if self.account.errors.count() == failures { Duration::ZERO } else { ERROR_BACKOFF };
            let pause = shared.profile.client_interval.max(backoff);
            tokio::time::sleep(pause.mul_f64(rng.random_range(0.5..1.5))).await;
        }
        Ok(self.account)
    }

    fn now(&self) -> u64 {
        self.shared.now()
    }

    fn new_value(&self) -> u64 {
        self.shared.values.fetch_add(1, Ordering::Relaxed)
    }

    fn record(&mut self, key: &str, called: u64, action: Action) {
        let operation = Operation { client: self.number, called, returned: self.now(), action };
        self.account.operations.push((key.to_owned(), operation));
    }

    /// Records the contents of an object. They must not differ between observations of the same value.
    fn saw(&mut self, object: &Value) {
        if let Some(value) = value_of(object) {
            self.account.contents.push((value, object["data"].to_string()));
        }
    }

    async fn send(&mut self, method: Method, path: &str, content_type: &str, body: Option<&Value>) -> Sent {
        let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let called = self.now();
        let (timeout, foreign) = (self.profile().request_timeout(), self.profile().foreign);
        let sent = tokio::time::timeout(timeout, self.endpoint.client.send(method, path, content_type, bytes)).await;
        let is_retryable = |answer: &Answer| match answer.status.as_u16() {
            429 | 500.. if foreign => true,
            429 | 503 | 504 => answer.json().is_ok_and(|body| body["kind"] == "Status"),
            _ => false,
        };
        let errors = &mut self.account.errors;
        let (result, what) = match sent {
            Ok(Ok(answer)) if is_retryable(&answer) => {
                let reason = answer.json().map(|mut body| body["reason"].take()).unwrap_or_default();
                let code = answer.status.as_u16();
                let what = format!("{code} {}", reason.as_str().unwrap_or_default()).trim_end().to_owned();
                *errors.retryable.entry(what.clone()).or_default() += 1;
                (if code == 429 { Sent::Refused } else { Sent::Lost }, what)
            }
            Ok(Ok(answer)) => return Sent::Answer(answer),
            Ok(Err(error)) => {
                let refused = error.downcast_ref::<hyper_util::client::legacy::Error>();
                let result = if refused.is_some_and(hyper_util::client::legacy::Error::is_connect) {
                    errors.refused += 1;
                    Sent::Refused
                } else {
                    errors.cut += 1;
                    Sent::Lost
                };
                (result, format!("{error:#}"))
            }
            Err(_) => {
                errors.unanswered += 1;
                (Sent::Lost, format!("no response within {timeout:?}"))
            }
        };
        self.failed(called, what);
        result
    }

    fn failed(&mut self, called: u64, error: String) {
        if self.endpoint.balanced {
            *self.account.errors.balanced.entry(error.clone()).or_default() += 1;
        }
        self.account.failures.push(Failure { client: self.number, called, returned: self.now(), error });
    }

    /// Records an unexpected response.
    fn wrong(&mut self, what: &str, called: u64, answer: &Answer) {
        let message = answer.json().map(|mut body| body["message"].take()).unwrap_or_default();
        let text = format!("{what}: {} {}", answer.status, message.as_str().unwrap_or("(no message)"));
        *self.account.errors.other.entry(text.clone()).or_default() += 1;
        self.failed(called, text);
    }

    async fn get(&mut self, key: &str) -> Option<Version> {
        let called = self.now();
        let path = self.path(Some(key));
        let Sent::Answer(answer) = self.send(Method::GET, &path, "", None).await else { return None };
        let found = match (answer.status.as_u16(), answer.json()) {
            (200, Ok(object)) => {
                self.saw(&object);
                version_of(&object)
            }
            (404, _) => None,
            _ => {
                self.wrong("get", called, &answer);
                return None;
            }
        };
        self.record(key, called, Action::Read(found));
        found
    }

    async fn list(&mut self) {
        let called = self.now();
        let path = self.shared.list_path();
        let Sent::Answer(answer) = self.send(Method::GET, &path, "", None).await else { return };
        match (answer.status.as_u16(), answer.json()) {
            (200, Ok(list)) => {
                for item in list["items"].as_array().into_iter().flatten() {
                    self.saw(item);
                }
                for (key, found) in reads(&list, &self.shared.clone().keys) {
                    self.record(&key, called, Action::Read(found));
                }
            }
            _ => self.wrong("list", called, &answer),
        }
    }

    /// Sends a write and records it. Returns whether its precondition held, or `None` after an error.
    async fn write(&mut self, what: &str, key: &str, request: Write) -> Option<bool> {
        let Write { method, path, content_type, body, expects, value, refusals } = request;
        let called = self.now();
        let outcome = match self.send(method, &path, content_type, body.as_ref()).await {
            Sent::Refused => return None,
            Sent::Lost => Outcome::Unknown,
            Sent::Answer(answer) if answer.status.is_success() => match answer.json() {
                Ok(object) if value.is_some() => {
                    self.saw(&object);
                    Outcome::Done(revision_of(&object))
                }
                _ => Outcome::Done(None),
            },
            Sent::Answer(answer) if refusals.contains(&answer.status.as_u16()) => Outcome::Refused,
            Sent::Answer(answer) => {
                self.wrong(what, called, &answer);
                Outcome::Unknown
            }
        };
        self.record(key, called, Action::Write { expects, value, outcome });
        (outcome != Outcome::Unknown).then_some(outcome != Outcome::Refused)
    }

    pub async fn create(&mut self, key: &str) -> Option<bool> {
        let value = self.new_value();
        let request = Write {
            method: Method::POST,
            path: self.path(None),
            content_type: JSON,
            body: Some(object(key, self.shared.round, value)),
            expects: Expects::Nothing,
            value: Some(value),
            refusals: &[409],
        };
        self.write("create", key, request).await
    }

    /// Updates the object that was just read, conditional on its revision.
    async fn update(&mut self, key: &str) {
        let Some(Version { revision: Some(revision), .. }) = self.get(key).await else { return };
        let value = self.new_value();
        let mut body = object(key, self.shared.round, value);
        body["metadata"]["resourceVersion"] = revision.to_string().into();
        let request = Write {
            method: Method::PUT,
            path: self.path(Some(key)),
            content_type: JSON,
            body: Some(body),
            expects: Expects::Revision(revision),
            value: Some(value),
            refusals: &[404, 409],
        };
        self.write("update", key, request).await;
    }

    pub async fn patch(&mut self, key: &str) -> Option<bool> {
        let value = self.new_value();
        let merge = json!({"data": {"value": value.to_string()}});
        let (content_type, body) = match value % 3 {
            0 => ("application/merge-patch+json", merge),
            1 => ("application/strategic-merge-patch+json", merge),
            _ => (
                "application/json-patch+json",
                json!([{"op": "replace", "path": "/data/value", "value": value.to_string()}]),
            ),
        };
        let request = Write {
            method: Method::PATCH,
            path: self.path(Some(key)),
            content_type,
            body: Some(body),
            expects: Expects::Something,
            value: Some(value),
            refusals: &[404],
        };
        self.write("patch", key, request).await
    }

    async fn delete(&mut self, key: &str) {
        let request = Write {
            method: Method::DELETE,
            path: self.path(Some(key)),
            content_type: JSON,
            body: None,
            expects: Expects::Something,
            value: None,
            refusals: &[404],
        };
        self.write("delete", key, request).await;
    }
}

const JSON: &str = "application/json";

struct Write {
    method: Method,
    path: String,
    content_type: &'static str,
    body: Option<Value>,
    expects: Expects,
    value: Option<u64>,
    /// Status codes that mean that the precondition failed.
    refusals: &'static [u16],
}

/// Watches from `after` on, and resumes at the last received revision after errors.
async fn watcher(
    client: Client,
    after: u64,
    shared: Arc<Shared>,
    mut stopping: watch::Receiver<Stop>,
) -> anyhow::Result<Watched> {
    let (now, prefix) = (|| shared.now(), shared.prefix());
    let (config_maps, timeout) = (shared.profile.config_maps(), shared.profile.request_timeout());
    let mut watched = Watched::default();
    let mut revision = after;
    let mut disconnected = None;
    loop {
        if matches!(*stopping.borrow(), Stop::At(last) if revision >= last) {
            return Ok(watched);
        }
        let path = format!("{config_maps}?watch=true&allowWatchBookmarks=true&resourceVersion={revision}");
        let opened = tokio::time::timeout(timeout, client.open(Method::GET, &path, "", Bytes::new())).await;
        let response = match opened {
            Ok(Ok(response)) if response.status().is_success() => response,
            Ok(Ok(response)) if response.status() == StatusCode::GONE => {
                watched.expired = Some(revision);
                return Ok(watched);
            }
            _ => {
                disconnected.get_or_insert(now());
                tokio::time::sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        watched.interruptions.extend(disconnected.take().map(|since| since..now()));
        let mut body = response.into_body();
        let mut pending: Vec<u8> = Vec::new();
        loop {
            if matches!(*stopping.borrow(), Stop::At(last) if revision >= last) {
                return Ok(watched);
            }
            let frame = tokio::select! {
                frame = body.frame() => frame,
                changed = stopping.changed() => {
                    changed?;
                    continue;
                }
            };
            let Some(Ok(frame)) = frame else { break };
            let Ok(data) = frame.into_data() else { continue };
            pending.extend_from_slice(&data);
            while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                let event: Value = serde_json::from_slice(&pending[..end])?;
                pending.drain(..=end);
                let kind = match event["type"].as_str().unwrap_or_default() {
                    "BOOKMARK" => {
                        revision = revision.max(revision_of(&event["object"]).unwrap_or(0));
                        continue;
                    }
                    "ERROR" if event["object"]["code"] == 410 => {
                        watched.expired = Some(revision);
                        return Ok(watched);
                    }
                    "ADDED" => Kind::Added,
                    "MODIFIED" => Kind::Modified,
                    "DELETED" => Kind::Deleted,
                    _ => break,
                };
                revision = revision_of(&event["object"]).context("the event has no resourceVersion")?;
                let key = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
                if key.starts_with(&prefix) {
                    let value = value_of(&event["object"]).context("the event has no value")?;
                    watched.events.push(Event { at: now(), revision, kind, key: key.to_owned(), value });
                }
            }
        }
        disconnected = Some(now());
        tokio::time::sleep(ERROR_BACKOFF).await;
    }
}
