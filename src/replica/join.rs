//! `kontiki serve --join`: adds a replica to a running cluster.
//!
//! The join token identifies the cluster's CA. The cluster adds the replica as a learner and sends it the shared
//! certificates and keys. The replica catches up and is promoted to a voter. `join.json` in the data directory records
//! the progress, so that the procedure continues after a crash at any point.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use http::{Method, StatusCode};
use kontiki_raft::{Invitation, ManageError, Operation};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::{Config, ConfigError, Join};
use crate::credentials::client::{self, API_SERVER_DNS_NAME, Failed};
use crate::credentials::pki;
use crate::credentials::tls::trusting;
use crate::server::Server;
use crate::server::members::{AUTHORITY, JOIN, Request, Welcome};

/// The time to look for a replica that accepts the request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state of an unfinished join, stored in `join.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joining {
    /// The incarnation of the data directory. It identifies the replica in repeated requests.
    incarnation: u64,
    /// Stay a learner after joining.
    learner: bool,
    /// Present once the cluster has added this replica.
    pub invitation: Option<Invitation>,
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("join.json")
}

impl Joining {
    fn read(data_dir: &Path) -> anyhow::Result<Option<Joining>> {
        let path = file(data_dir);
        match std::fs::read(&path) {
            Ok(text) => {
                let read = serde_json::from_slice(&text);
                Ok(Some(read.with_context(|| format!("{} is damaged: empty the data directory", path.display()))?))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }

    fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        kontiki_storage::create_private_dir(data_dir).with_context(|| data_dir.display().to_string())?;
        Ok(pki::write(&file(data_dir), &serde_json::to_string_pretty(self)?, 0o600)?)
    }

    /// Promotes this replica to a voter, unless it stays a learner, and removes `join.json`.
    pub async fn finish(self, server: Arc<Server>, config: Config) {
        if !self.learner {
            promote(&server, &config.name).await;
        }
        if let Err(error) = std::fs::remove_file(file(&config.data_dir)) {
            tracing::warn!(%error, "failed to remove join.json; the next start repeats the last step");
        }
    }
}

/// Limits repeated log messages: the interval doubles from one second.
#[derive(Default)]
struct Reminder(Option<(Instant, Duration)>);

impl Reminder {
    fn is_due(&mut self, now: Instant) -> bool {
        let pause = match self.0 {
            Some((told, pause)) if now < told + pause => return false,
            Some((_, pause)) => 2 * pause,
            None => RETRY_INTERVAL,
        };
        self.0 = Some((now, pause));
        true
    }
}

async fn promote(server: &Server, name: &str) {
    let operation = Operation::Promote { name: name.to_owned() };
    let mut reminder = Reminder::default();
    loop {
        match server.context.replica.manage(operation.clone(), Instant::now() + JOIN_TIMEOUT).await {
            Ok(()) => return tracing::info!("this replica has caught up and was promoted to a voter"),
            Err(_) if !reminder.is_due(Instant::now()) => {}
            Err(ManageError::Refused(refusal)) => tracing::warn!(%refusal, "this replica can't be promoted yet"),
            Err(error) => tracing::warn!(%error, "failed to request the promotion"),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Adds this replica to the cluster if that hasn't happened yet. Returns `None` if no join is in progress.
pub async fn begin(config: &Config) -> anyhow::Result<Option<Joining>> {
    let found = Joining::read(&config.data_dir)?;
    let mut joining = match (found, &config.join) {
        (Some(joining @ Joining { invitation: Some(_), .. }), _) => return Ok(Some(joining)),
        (Some(joining), Some(join)) => Joining { learner: join.learner, ..joining },
        (Some(_), None) => {
            return Err(ConfigError {
                flag: "--join",
                problem: format!("{} belongs to an unfinished join", config.data_dir.display()),
                fix: "use --join and --token again, or empty the directory".into(),
            }
            .into());
        }
        (None, Some(_)) if config.data_dir.join("log").exists() => {
            tracing::info!("ignored --join, because this replica has joined a cluster before");
            return Ok(None);
        }
        (None, Some(join)) => {
            let joining = Joining { incarnation: rand::random(), learner: join.learner, invitation: None };
            joining.write(&config.data_dir)?;
            joining
        }
        (None, None) => return Ok(None),
    };
    let Some(join) = &config.join else { return Ok(None) };
    let welcome = ask(config, join, joining.incarnation).await?;
    if config.pki_dir.is_none() {
        pki::unpack(&config.data_dir.join("pki"), &welcome.files)?;
    }
    joining.invitation = Some(welcome.invitation);
    joining.write(&config.data_dir)?;
    tracing::info!("the cluster has added this replica as a learner");
    Ok(Some(joining))
}

async fn ask(config: &Config, join: &Join, incarnation: u64) -> anyhow::Result<Welcome> {
    let request = Request {
        name: config.name.clone(),
        peer_address: config.cluster.peer_address.clone().unwrap_or_default(),
        incarnation,
    };
    let end = Instant::now() + JOIN_TIMEOUT;
    let mut reminder = Reminder::default();
    loop {
        // Connecting to an unassigned address can take minutes.
        let asked = timeout_at(end, ask_once(join, &request)).await;
        match asked.unwrap_or_else(|_| Err(anyhow::anyhow!("timed out"))) {
            Ok(welcome) => return Ok(welcome),
            Err(error) => {
                // An error that concerns the request itself will not go away.
                let final_word = error.downcast_ref::<Failed>().is_some_and(|failed| {
                    failed.code.is_client_error() && failed.code != StatusCode::TOO_MANY_REQUESTS
                });
                if final_word || error.is::<Untrusted>() || Instant::now() + RETRY_INTERVAL >= end {
                    return Err(error).with_context(|| format!("failed to join through {}", join.url));
                }
                if reminder.is_due(Instant::now()) {
                    tracing::warn!(
                        url = join.url,
                        error = format!("{error:#}"),
                        "failed to join the cluster; retrying"
                    );
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Untrusted(String);

async fn ask_once(join: &Join, request: &Request) -> anyhow::Result<Welcome> {
    // The cluster's CA signs this name for API servers, and for nodes, which `exchange` refuses.
    let name = ServerName::try_from(API_SERVER_DNS_NAME)?;
    // Any server may answer this request. The hash in the token verifies the CA.
    let open = trusting(None)?.with_no_client_auth();
    let response = client::exchange(&join.url, open, name.clone(), Method::GET, AUTHORITY, None, Vec::new()).await?;
    let shown = client::body(response).await?;
    let Some(authority) = join.token.authority(&shown).map_err(Untrusted)? else {
        let text = "the server belongs to another cluster than the token: its CA has another key";
        return Err(Untrusted(text.into()).into());
    };
    let pinned = trusting(Some(vec![authority]))?.with_no_client_auth();
    let (token, body) = (join.token.to_string(), serde_json::to_vec(request)?);
    let asked = client::exchange(&join.url, pinned, name, Method::POST, JOIN, Some(&token), body).await;
    let response = match asked {
        Err(error) if client::tls_error(&error).is_some() => {
            let text = "the server's certificate is not signed by the cluster's CA: join through a replica without \
                        --tls-cert-file";
            return Err(Untrusted(format!("{text} ({})", error.root_cause())).into());
        }
        asked => asked?,
    };
    let body = client::body(response).await?;
    serde_json::from_slice(&body).context("invalid response; is this a Kontiki server?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reminder_interval_doubles() {
        let (mut reminder, began) = (Reminder::default(), Instant::now());
        let told = (0..60).filter(|second| reminder.is_due(began + *second * RETRY_INTERVAL));
        assert_eq!(told.collect::<Vec<u32>>(), [0, 1, 3, 7, 15, 31]);
    }
}
