//! The certificates that a running replica uses: those of the listener, client authentication, kubelets, aggregated API servers and
//! peers. They are read again periodically and on SIGHUP, and renewed when they expire soon.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use kontiki_base::tasks;
use kontiki_outgoing::credentials::pki::Pair;
use rustls::ServerConfig;
use tokio::signal::unix::Signal;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::bootstrap::{self, Scope};
use super::loops::MAX_STALL;
use super::pki::{Pki, record_expiration};
use crate::server::config::Config;
use crate::server::{Server, tls};

/// The interval at which the files are read.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The serving certificate, and the one that identifies this server to aggregated API servers. `own` gives the first if no
/// flag does.
pub(super) fn choose(
    config: &Config,
    pki: &Pki,
    own: impl FnOnce() -> anyhow::Result<Pair>,
) -> anyhow::Result<(Pair, Pair)> {
    let serving = match &config.serving_files {
        Some((certificate, key)) => tls::read_pair(("--tls-cert-file", certificate), ("--tls-private-key-file", key))?,
        None => own()?,
    };
    let front_proxy = match &config.front_proxy_files {
        Some((certificate, key)) => {
            tls::read_pair(("--proxy-client-cert-file", certificate), ("--proxy-client-key-file", key))?
        }
        None => pki.replica.front_proxy.clone(),
    };
    Ok((serving, front_proxy))
}

/// [`choose`] with its actions.
pub(super) fn in_use(config: &Config, pki: &Pki) -> anyhow::Result<(Pair, Pair)> {
    let (serving, front_proxy) = choose(config, pki, || pki.serving(config))?;
    record_expiration("apiserver", &serving.certificate);
    record_expiration("front-proxy-client", &front_proxy.certificate);
    Ok((serving, front_proxy))
}

pub(super) async fn renew(
    server: Arc<Server>,
    config: Arc<Config>,
    tls: Arc<ArcSwap<ServerConfig>>,
    mut hangup: Signal,
) {
    loop {
        tasks::progress(MAX_STALL);
        // Whether it was the signal or the timeout makes no difference.
        let _ = timeout(CHECK_INTERVAL, hangup.recv()).await;
        let (own, config, tls) = (server.clone(), config.clone(), tls.clone());
        // The files may be on a mount that hangs.
        match spawn_blocking(move || reload(&own, &config, &tls)).await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(false) => {}
            // Aggregated API servers learn about the trusted CAs from a ConfigMap.
            Ok(true) => {
                if let Err(error) = bootstrap::ensure(&server, Scope::Kept).await {
                    tracing::warn!(%error, "failed to publish the trusted CAs");
                }
            }
            Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to reload certificates"),
        }
    }
}

/// Returns whether the trusted CAs of clients have changed.
fn reload(server: &Server, config: &Config, tls: &ArcSwap<ServerConfig>) -> anyhow::Result<bool> {
    server.certificate.reload_sni();
    let pki = Pki::open(config)?;
    let (serving, front_proxy) = in_use(config, &pki)?;
    if server.certificate.replace(tls::certified_key(&serving).map_err(anyhow::Error::msg)?) {
        tracing::info!("reloaded the serving certificate");
    }
    let clients = server.context.authenticator.renew(pki.authorities())?;
    if clients {
        let (certificate, clients) = (server.certificate.clone(), server.context.authenticator.handshake());
        tls.store(Arc::new(tls::server_config(
            config.tls_min_version,
            &config.tls_cipher_suites,
            certificate,
            clients,
        )?));
        tracing::info!("reloaded the CAs of clients");
    }
    if server.context.backends.renew(pki.replica.kubelet_client.as_ref())? {
        tracing::info!("reloaded the certificates for kubelets");
    }
    if server.aggregator.renew(front_proxy) {
        tracing::info!("reloaded the certificate for aggregated API servers");
    }
    if server.context.replica.renew_tls(&pki.for_peers())? {
        tracing::info!("reloaded the certificates for peers");
    }
    super::backup::note_credentials(server, config, &pki.cluster);
    Ok(clients)
}
