//! Requests for the archive of changes. Each replica has its own, so one that lacks a period is followed by the others.

use std::cell::RefCell;
use std::fmt;

use anyhow::Context;
use bytes::Bytes;
use http::{Method, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kontiki_api::time::Time;
use kontiki_outgoing::credentials::client;
use kontiki_outgoing::credentials::kubeconfig::Kubeconfig;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use crate::cli::describe;
use crate::cli::pool::{REQUEST_TIMEOUT, code, escape, with_server};
use crate::cli::status::search;
use crate::server::history::{HISTORY, HISTORY_SECRETS};

/// The most changes that a replica returns.
pub const MAX_CHANGES: u32 = 10_000;

/// Names an object. In a query, empty parts select everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Id {
    /// The table, such as `deployments.apps`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
}

impl Id {
    pub fn new(resource: &str, namespace: &str, name: &str) -> Id {
        Id { resource: resource.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    fn query(&self) -> String {
        let parts = [("resource", &self.resource), ("namespace", &self.namespace), ("name", &self.name)];
        let given = parts.iter().filter(|(_, value)| !value.is_empty());
        given.map(|(key, value)| format!("{key}={}&", escape(value))).collect()
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.resource, self.name)?;
        if self.namespace.is_empty() { Ok(()) } else { write!(f, " in {}", self.namespace) }
    }
}

/// An object as it was.
#[derive(Clone, Deserialize)]
pub struct Version {
    #[serde(flatten)]
    pub id: Id,
    /// Null if it was purged.
    #[serde(default)]
    pub object: Value,
}

/// Which changes to list.
#[derive(Default)]
pub struct Listing {
    pub since: Option<Time>,
    pub limit: u32,
    pub objects: bool,
    pub secrets: bool,
}

pub struct Archive {
    /// The replica that has answered last. At first, the server of the kubeconfig.
    access: RefCell<Kubeconfig>,
}

impl Archive {
    pub fn new(kubeconfig: &Kubeconfig) -> Archive {
        Archive { access: RefCell::new(kubeconfig.clone()) }
    }

    pub fn access(&self) -> Kubeconfig {
        self.access.borrow().clone()
    }

    /// Lists changes. If `suffices` refuses the answer, returns that of the replica whose archive reaches back furthest.
    pub async fn changes(
        &self,
        of: &Id,
        listing: &Listing,
        suffices: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<Value> {
        let mut path = format!("{}?{}limit={}", root(listing.secrets), of.query(), listing.limit);
        path.extend(listing.since.map(|since| format!("&since={}", since.to_micro_string())));
        path.extend(listing.objects.then_some("&objects=true"));
        let mut best = json(self.get(&path).await?).await?;
        if suffices(&best) {
            return Ok(best);
        }
        // The user may lack the permission to find the others. The answer says since when it is complete.
        for other in search::others(&self.access()).await.unwrap_or_default() {
            if let Ok(page) = async { json(send(&other, Method::GET, &path).await?).await }.await
                && page["completeSince"].as_str() < best["completeSince"].as_str()
            {
                best = page;
            }
        }
        Ok(best)
    }

    /// The objects that existed at a time, as far as `keeps` selects them.
    pub async fn objects(
        &self,
        of: &Id,
        at: Time,
        secrets: bool,
        keeps: impl Fn(&Version) -> bool,
    ) -> anyhow::Result<Vec<Version>> {
        let path = format!("{}/objects?{}at={}", root(secrets), of.query(), at.to_micro_string());
        let mut body = self.get(&path).await?.into_body();
        let (mut line, mut kept) = (Vec::new(), Vec::new());
        while let Some(frame) = timeout(REQUEST_TIMEOUT, body.frame()).await.context("the history stalls")? {
            let Ok(data) = frame.context("the connection broke during the history")?.into_data() else { continue };
            for piece in data.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                if piece.ends_with(b"\n") {
                    let version = serde_json::from_slice(&line).context("an object of the history")?;
                    kept.extend(Some(version).filter(&keeps));
                    line.clear();
                }
            }
        }
        anyhow::ensure!(line.is_empty(), "the history ends within an object");
        Ok(kept)
    }

    pub async fn object(&self, id: &Id, at: Time, secrets: bool) -> anyhow::Result<Option<Version>> {
        Ok(self.objects(id, at, secrets, |version| version.id == *id).await?.pop())
    }

    pub async fn snapshot(&self, at: Time) -> anyhow::Result<Response<Incoming>> {
        self.get(&format!("{HISTORY_SECRETS}/snapshot?at={}", at.to_micro_string())).await
    }

    pub async fn purge(&self, id: &Id) -> anyhow::Result<Value> {
        json(self.ask(Method::DELETE, &format!("{HISTORY}?{}", id.query().trim_end_matches('&'))).await?).await
    }

    async fn get(&self, path: &str) -> anyhow::Result<Response<Incoming>> {
        self.ask(Method::GET, path).await
    }

    async fn ask(&self, method: Method, path: &str) -> anyhow::Result<Response<Incoming>> {
        let access = self.access();
        let error = match send(&access, method.clone(), path).await {
            Err(error) if code(&error).is_none_or(|code| matches!(code.as_u16(), 410 | 429 | 500..)) => error,
            answer => return answer,
        };
        let others = search::others(&access).await.unwrap_or_else(|failure| {
            if code(&error).is_some() {
                eprintln!("warning: can't find other replicas: {}", describe(&failure));
            }
            Vec::new()
        });
        for other in others {
            match send(&other, method.clone(), path).await {
                Ok(response) => {
                    eprintln!("warning: {}; {} has answered instead", describe(&error), other.server);
                    self.access.replace(other);
                    return Ok(response);
                }
                Err(failure) => eprintln!("warning: {}: {}", other.server, describe(&failure)),
            }
        }
        Err(error)
    }
}

fn root(secrets: bool) -> &'static str {
    if secrets { HISTORY_SECRETS } else { HISTORY }
}

async fn send(access: &Kubeconfig, method: Method, path: &str) -> anyhow::Result<Response<Incoming>> {
    // The time for the request begins when a person has logged in with an exec plugin.
    access.credentials().await.map_err(anyhow::Error::msg)?;
    let sent = timeout(REQUEST_TIMEOUT, client::send(access, method, path, Bytes::new())).await;
    sent.context("no answer").flatten().map_err(|error| with_server(error, access))
}

async fn json(response: Response<Incoming>) -> anyhow::Result<Value> {
    let body = timeout(REQUEST_TIMEOUT, client::body(response)).await.context("the history stalls")??;
    serde_json::from_slice(&body).context("the response is not JSON; is this a Kontiki server?")
}

/// The last moment without a change. No two transactions have the same time.
pub fn moment_before(change: &Value) -> anyhow::Result<Time> {
    let time = kontiki_api::time::parse(change["time"].as_str().unwrap_or_default()).map_err(anyhow::Error::msg)?;
    Ok(match time.micros.checked_sub(1) {
        Some(micros) => Time { micros, ..time },
        None => Time { seconds: time.seconds - 1, micros: 999_999 },
    })
}
