//! Compares the cluster of a replica's data with that of its `--join` target.
//!
//! Data that has never had peers is not served before the target confirms it: it may be a backup that was restored on
//! every machine, or the empty cluster of a start without `--join`. A quorum of a cluster that has had several members
//! needs no confirmation, because the target may be gone for good, or be the one that is wrong.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use http::Method;
use kontiki_outgoing::cluster::{self, API_SERVER_DNS_NAME};
use kontiki_pki::tls::trusting;
use kontiki_raft::Replica;
use rustls::pki_types::ServerName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::join::Reminder;
use super::pki::{certificates, share_a_certificate};
use super::records::{Past, hex};
use kontiki_operations::members::{AUTHORITY, PEER_ADDRESS_HEADER};
use kontiki_server::config::{Config, Join, is_address};
use kontiki_server::health::CLUSTER_HEADER;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time that a starting member has to find a quorum, before a target in another cluster stops it.
const QUORUM_GRACE: Duration = Duration::from_secs(10);

/// Whether the target belongs to the same cluster as this replica's data.
#[derive(Clone, PartialEq)]
enum Verdict {
    NotAsked,
    /// With the reason.
    Unknown(String),
    Same,
    /// With the message for the operator.
    Other(String),
}

pub struct JoinTarget {
    url: String,
    /// Whether the token was created by a cluster with this replica's CA.
    has_own_token: bool,
    verdict: watch::Receiver<Verdict>,
}

/// What the target says about itself.
struct Answer {
    /// Older releases don't tell.
    cluster: Option<String>,
    peer_address: Option<String>,
    has_same_authority: bool,
}

impl JoinTarget {
    /// Asks in the background until the target confirms the cluster. `authority` is this replica's `ca.crt`.
    pub fn follow(
        config: &Config,
        authority: &str,
        replica: &Replica,
        past: Past,
        until: &CancellationToken,
    ) -> Option<JoinTarget> {
        let join = config.join.clone()?;
        let (verdicts, verdict) = watch::channel(Verdict::NotAsked);
        let target = JoinTarget { url: join.url.clone(), has_own_token: is_of(&join, authority), verdict };
        let dir = config.data_dir.display().to_string();
        let authority = authority.to_owned();
        let replica = replica.clone();
        let following = async move {
            let own_cluster = hex(replica.cluster());
            let mut reminder = Reminder::default();
            let mut hinted = None;
            while *verdicts.borrow() != Verdict::Same {
                let answer = timeout(ANSWER_TIMEOUT, ask(&join, &authority)).await;
                let answer = answer.unwrap_or_else(|_| Err(anyhow!("timed out")));
                // Raft decides between two clusters with one CA, unless `confirm` stops this replica anyway.
                if let Ok(Answer { peer_address: Some(address), has_same_authority: true, .. }) = &answer
                    && (past == Past::Shared || replica.members().len() > 1)
                    && hinted.replace(address.clone()).as_ref() != Some(address)
                {
                    replica.hint(address.clone());
                }
                let verdict = compare_clusters(answer, &own_cluster, &join.url, &dir);
                if let Verdict::Other(message) = &verdict
                    && reminder.is_due(Instant::now())
                {
                    tracing::warn!("{message}");
                }
                verdicts.send_replace(verdict);
                sleep(RETRY_INTERVAL).await;
            }
        };
        kontiki_base::tasks::spawn_finite("follows the target of --join", until, following);
        Some(target)
    }

    /// Resolves to an error if this replica finds no quorum, and the target belongs to another cluster.
    pub async fn contradicts(&self, replica: &Replica) -> anyhow::Error {
        sleep(QUORUM_GRACE).await;
        loop {
            if let Verdict::Other(message) = self.verdict.borrow().clone()
                && !replica.has_quorum()
            {
                return anyhow!(message);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// For a replica that has a quorum. Waits until it may serve, and fails if it must not.
    pub async fn confirm(&self, past: Past) -> anyhow::Result<()> {
        if past == Past::Shared {
            return Ok(());
        }
        let mut verdict = self.verdict.clone();
        let mut reminder = Reminder::default();
        loop {
            let current = verdict.borrow_and_update().clone();
            match current {
                Verdict::Same => return Ok(()),
                Verdict::Other(message) => bail!(message),
                // The cluster may have shrunk to this member under an older release.
                Verdict::Unknown(_) if past == Past::Unknown && self.has_own_token => return Ok(()),
                Verdict::Unknown(error) if reminder.is_due(Instant::now()) => tracing::warn!(
                    error,
                    "this replica has --join, but its data belongs to a single-member cluster. It serves no requests \
                     until {} confirms that cluster. If this replica was restored to be the first member, remove \
                     --join and --token. If it should join, move its data directory aside",
                    self.url
                ),
                Verdict::Unknown(_) | Verdict::NotAsked => {}
            }
            verdict.changed().await.context("stopped checking the --join target")?;
        }
    }
}

/// Whether the token of a join was created by a cluster with one of these CAs.
pub fn is_of(join: &Join, authority: &str) -> bool {
    matches!(join.token.authority(authority.as_bytes()), Ok(Some(_)))
}

fn compare_clusters(answer: anyhow::Result<Answer>, own_cluster: &str, url: &str, dir: &str) -> Verdict {
    let theirs = match answer {
        Err(error) => return Verdict::Unknown(format!("{error:#}")),
        Ok(Answer { cluster: Some(cluster), .. }) if cluster == own_cluster => return Verdict::Same,
        Ok(Answer { cluster: Some(cluster), .. }) => format!("the cluster {cluster}"),
        Ok(Answer { has_same_authority: false, .. }) => "a cluster with another CA".into(),
        Ok(_) => return Verdict::Unknown("it runs an older release that doesn't report its cluster ID".into()),
    };
    Verdict::Other(format!(
        "--join: {url} belongs to {theirs}, but {dir} has the data of the cluster {own_cluster}. If this replica \
         should join the cluster at that URL, move {dir} aside and start it with a valid token. If its data is right, \
         correct or remove --join"
    ))
}

/// Sends no token, so one that has expired makes no difference.
async fn ask(join: &Join, authority: &str) -> anyhow::Result<Answer> {
    let get = async |trusted| {
        let tls = trusting(trusted)?.with_no_client_auth();
        let name = ServerName::try_from(API_SERVER_DNS_NAME)?;
        cluster::exchange(&join.url, tls, name, Method::GET, AUTHORITY, None, Vec::new()).await
    };
    // Only a server of this replica's CA or of the token's is believed.
    let ca_bundle = cluster::body(get(None).await?).await?;
    let mut trusted = certificates(authority.as_bytes());
    trusted.extend(join.token.authority(&ca_bundle).map_err(anyhow::Error::msg)?);
    let response = get(Some(trusted)).await?;
    let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let cluster = header(CLUSTER_HEADER);
    let peer_address = header(PEER_ADDRESS_HEADER);
    let has_same_authority = share_a_certificate(&cluster::body(response).await?, authority.as_bytes());
    Ok(Answer { cluster, peer_address: peer_address.filter(|address| is_address(address)), has_same_authority })
}
