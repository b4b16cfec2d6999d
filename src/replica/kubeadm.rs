//! The start of a replica whose flags and certificates come from kubeadm.
//!
//! All machines of such a control plane have the same flags and the key of the CA. With that key, a replica without data
//! gets a join token from the control plane's endpoint. An endpoint that doesn't answer is no proof that there is no
//! cluster, and kubeadm's certificates keep no record of one. So only a replica that finds the file [`FIRST`] founds a
//! cluster. The file is in the data directory and is used once, so a machine that loses its data has no such permission.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use http::{Method, StatusCode};
use kontiki_outgoing::cluster::{self, API_SERVER_DNS_NAME, Failed};
use kontiki_pki::Pair;
use kontiki_pki::inventory::Kind;
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_pki::tls::{Trust, client_config};
use rustls::pki_types::ServerName;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use super::join::{self, Reminder};
use super::pki::share_a_certificate;
use kontiki_operations::members::TOKENS;
use kontiki_server::config::{Config, Join, Kubeadm};

/// The file in the data directory that allows a replica to found a cluster.
const FIRST: &str = "first";
/// The time to wait for the cluster. The kubelet starts the replica again after it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than a server waits for a leader, so that a cluster in an election doesn't count as absent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the endpoint must have failed before the first machine founds a cluster. One request may be unlucky.
const FOUNDING_DELAY: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const TOKEN_LIFETIME: &str = "10m";

/// The response to the creation of a join token.
#[derive(Deserialize)]
struct Created {
    token: String,
    /// The replica itself. The load balancer might send later requests to the one that joins.
    server: String,
}

/// Returns the configuration with the cluster to join, if there is one. Fails if the replica has no data and may neither
/// join nor found a cluster.
pub async fn resolve(configured: &Config, has_data: bool) -> anyhow::Result<Config> {
    let mut config = configured.clone();
    let Some(kubeadm) = &configured.kubeadm else { return Ok(config) };
    if !has_data {
        config.join = find_cluster(configured, kubeadm).await?;
    } else if let Some(endpoint) = kubeadm.endpoint.as_ref().filter(|_| join::is_unfinished(&configured.data_dir)) {
        // The cluster may need this replica for a quorum, so the join continues without a token, too.
        let token_result = request_token(kubeadm, endpoint, &administrator(configured, kubeadm)?).await;
        config.join = token_result
            .inspect_err(|error| tracing::warn!("failed to get a join token from {endpoint}: {error:#}"))
            .ok();
    } else if let Some(endpoint) = &kubeadm.endpoint
        // Without this file, the replica has never run, so its data was restored or imported.
        && !configured.own_pki().join("peer.crt").exists()
        && let Ok(identity) = administrator(configured, kubeadm)
        && request_token(kubeadm, endpoint, &identity).await.is_ok()
    {
        bail!(
            "{} has restored or imported data, but a cluster answers at {endpoint}. Stop that cluster, or move the \
             directory aside to join it",
            configured.data_dir.display()
        );
    }
    if has_data || config.join.is_none() {
        adopt_authorities(configured, kubeadm)?;
    }
    Ok(config)
}

/// Ends the permission to found a cluster, once the replica has data.
pub fn note_data(config: &Config) -> anyhow::Result<()> {
    if config.kubeadm.is_none() {
        return Ok(());
    }
    let path = config.data_dir.join(FIRST);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| path.display().to_string()),
    }
}

/// `None` if this replica founds the cluster.
async fn find_cluster(config: &Config, kubeadm: &Kubeadm) -> anyhow::Result<Option<Join>> {
    let dir = config.data_dir.display();
    let first = config.data_dir.join(FIRST);
    let remedies = format!(
        "This replica won't bootstrap an empty cluster with kubeadm's certificates, because kubelets would stop all \
         pods. If the disk is not mounted, mount it. If the cluster is in etcd, use `kontiki import`. If no member is \
         left, use `kontiki snapshot restore`. On the first machine of a new cluster, run `touch {}`",
        first.display()
    );
    let Some(endpoint) = &kubeadm.endpoint else {
        if first.exists() {
            return Ok(None);
        }
        bail!("{dir} has no data, and there is no --control-plane-endpoint at which to join a cluster. {remedies}");
    };
    let identity = administrator(config, kubeadm)?;
    let began = Instant::now();
    let mut reminder = Reminder::default();
    let mut has_answered = false;
    loop {
        let error = match request_token(kubeadm, endpoint, &identity).await {
            Ok(join) => return Ok(Some(join)),
            Err(error) => error,
        };
        let code = error.downcast_ref::<Failed>().map(|failed| failed.code);
        has_answered |= code.is_some();
        if code == Some(StatusCode::NOT_FOUND) {
            bail!(
                "{dir} has no data, and the cluster at {endpoint} is served by kube-apiserver. To migrate it, stop all \
                 kube-apiservers and run `kontiki import`"
            );
        }
        let may_found = !has_answered && first.exists();
        if may_found && began.elapsed() >= FOUNDING_DELAY {
            return Ok(None);
        }
        let problem = format!("{dir} has no data, and joining through {endpoint} failed ({error:#}). {remedies}");
        if began.elapsed() >= JOIN_TIMEOUT {
            bail!(problem);
        }
        if !may_found && reminder.is_due(Instant::now()) {
            tracing::warn!("{problem}");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn administrator(config: &Config, kubeadm: &Kubeadm) -> anyhow::Result<Pair> {
    let issued = kontiki_pki::temporary_admin(&kubeadm.pki_dir, &format!("kontiki:replica:{}", config.name));
    issued.context("--control-plane-endpoint needs the key of kubeadm's CA")
}

async fn request_token(kubeadm: &Kubeadm, endpoint: &str, identity: &Pair) -> anyhow::Result<Join> {
    let trust = Trust::Bundle(kontiki_pki::read(&kubeadm.pki_dir.join("ca.crt"))?);
    let tls = client_config(&trust, Some(identity)).map_err(anyhow::Error::msg)?;
    let url = format!("https://{endpoint}");
    let path = format!("{TOKENS}?ttl={TOKEN_LIFETIME}");
    let name = ServerName::try_from(API_SERVER_DNS_NAME)?;
    let asking =
        async { cluster::body(cluster::exchange(&url, tls, name, Method::POST, &path, None, "").await?).await };
    let body = timeout(REQUEST_TIMEOUT, asking).await.map_err(|_| anyhow!("timed out"))??;
    let Created { token, server } = serde_json::from_slice(&body).context("invalid response")?;
    Ok(Join { url: server, token: token.parse().map_err(anyhow::Error::msg)?, learner: false })
}

/// Makes kubeadm's CAs and key those of the replica, so that its join tokens and its kubeconfig fit the certificate that it
/// serves. The copies follow a rotation, in which the old and the new `ca.crt` have a certificate in common.
fn adopt_authorities(config: &Config, kubeadm: &Kubeadm) -> anyhow::Result<()> {
    let files = files_to_adopt(config, kubeadm)?;
    Ok(if files.is_empty() { Ok(()) } else { kontiki_pki::unpack(&config.own_pki(), &files) }?)
}

/// The kubeadm files that [`adopt_authorities`] would copy, by name. Changes nothing.
pub(super) fn files_to_adopt(config: &Config, kubeadm: &Kubeadm) -> anyhow::Result<BTreeMap<String, String>> {
    // Without the key of kubeadm's CA, the replica has CAs of its own. In a rotation, the key may not fit for a while.
    if administrator(config, kubeadm).is_err() {
        return Ok(BTreeMap::new());
    }
    let dir = config.own_pki();
    let mut kubeadm_files = kontiki_pki::pack(&kubeadm.pki_dir)?;
    let own = kontiki_pki::pack(&dir)?;
    // After a rotation, the replica's files are newer than kubeadm's until the operator copies them back.
    let keyring = Keyring::read(&dir)?;
    for kind in Kind::ALL {
        if kind
            .files()
            .iter()
            .any(|name| kubeadm_files.get(*name).is_some_and(|text| keyring.slot_of(kind, text).is_some()))
        {
            kubeadm_files.retain(|name, _| !kind.files().contains(&name.as_str()));
        }
    }
    if let Some((kubeadm_ca, own_ca)) = kubeadm_files.get("ca.crt").zip(own.get("ca.crt"))
        && !share_a_certificate(kubeadm_ca.as_bytes(), own_ca.as_bytes())
    {
        bail!(
            "{} belongs to a cluster with another CA than the one in {1}. `kubeadm reset` does not delete this \
             directory: move it aside. If you have replaced the CA of this cluster, copy ca.crt and ca.key from {1} to {2}",
            config.data_dir.display(),
            kubeadm.pki_dir.display(),
            dir.display()
        );
    }
    kubeadm_files.retain(|name, content| own.get(name) != Some(content));
    Ok(kubeadm_files)
}
