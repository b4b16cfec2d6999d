//! The life of a replica: certificates, data directory, consensus, listener, bootstrap objects, background tasks,
//! graceful shutdown.

pub mod bootstrap;
pub mod join;
pub mod loops;
#[cfg(test)]
mod tests;
pub mod threads;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use kontiki_api::kinds::core::pods::forbid_privileged;
use kontiki_api::openapi::OpenApi;
use kontiki_api::version;
use kontiki_raft::{BarrierError, PeerTls, Reads, Replica, StartError, TransferError, lock};
use rustls::ServerConfig;
use rustls::sign::CertifiedKey;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::audit::Audit;
use crate::auth::authenticate::OwnAuthorities;
use crate::auth::jwt::issuers::Configuration;
use crate::auth::nodes::NodeAuthorizer;
use crate::auth::rbac::Rbac;
use crate::auth::{Authenticator, Authorizer, authorization_config};
use crate::config::file::File;
use crate::config::{Config, ConfigError};
use crate::connections::Connections;
use crate::credentials::pki::{self, ClusterPki, Pair, ReplicaPki};
use crate::encryption::DataKeys;
use crate::metrics::METRICS;
use crate::reload::{self, Failure};
use crate::remote::callouts::Callouts;
use crate::remote::egress;
use crate::resources::Context;
use crate::resources::admission::Plugins;
use crate::resources::backends::Backends;
use crate::resources::feeds::Feeds;
use crate::resources::long_running::{LongRunning, MAX_WATCHES_OF_SINGLE_USER};
use crate::resources::registry::Types;
use crate::server::aggregator::Aggregator;
use crate::server::descriptors::{Descriptors, raise_limit};
use crate::server::fairness::Fairness;
use crate::server::health::Health;
use crate::server::zpages::Pages;
use crate::server::{Server, listen, service, tls};
use crate::traces;
use bootstrap::Scope;
use join::Joining;
use loops::{Identity, legacy_tokens};
use threads::Threads;

/// The time that running requests have to finish after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The same, if writes are impossible because the store has stopped or the quorum is lost.
const DRAIN_TIMEOUT_WITHOUT_WRITES: Duration = Duration::from_secs(3);
/// Timeout of the read barriers that a starting replica repeats until it has a quorum.
const START_BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which certificate files are checked.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const START_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a replica until it fails or gets a signal. The caller runs on the serving threads.
pub async fn run(config: Config, threads: Threads) -> anyhow::Result<()> {
    threads.listener.register_metric("kontiki_listener_tasks_waiting");
    threads.serving.register_metric("kontiki_serving_tasks_waiting");
    let pages = Pages::new(config.flags.clone());
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let limit = raise_limit();
    let descriptors = Descriptors::of(limit);
    tracing::info!(limit, clients = descriptors.clients, backends = descriptors.backends, "file descriptor limits");
    let _lock = lock(&config.data_dir).map_err(|error| no_directory(&config, error))?;
    // The next start continues an interrupted join.
    let joining = tokio::select! {
        joining = join::begin(&config) => joining?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let pki = Pki::ensure(&config)?;
    let front_proxy = front_proxy_certificate(&config, &pki)?;
    let (used_secrets, secrets_to_label) = mpsc::channel(legacy_tokens::MAX_WAITING);
    config.egress_file.as_deref().map(egress::configure).transpose()?;
    if !config.allow_privileged {
        forbid_privileged();
    }
    let authentication = Configuration::read(&config.authentication)?;
    let own_key = &pki.cluster.service_account_key;
    let authenticator =
        Authenticator::new(&config.authentication, &authentication, pki.authorities(), own_key, used_secrets).await?;
    let certificate = tls::Certificate::new(serving_certificate(&config, &pki)?);
    let tls = tls::server_config(
        config.tls_min_version,
        &config.tls_cipher_suites,
        certificate.clone(),
        authenticator.handshake(),
    )?;
    let authorization_file = config.authorization.file.as_deref().map(authorization_config::file);
    let authorization = authorization_file.as_ref().map(File::content).transpose()?.unwrap_or_default();
    let admission = Plugins::new(&config.admission)?;
    let audit = Audit::start(&config.audit)?;
    let data_keys = DataKeys::open(config.encryption_file.as_deref(), &config.data_dir).await?;
    let tracing = config.tracing_file.as_deref().map(traces::Configuration::read).transpose()?;
    let identity = Arc::new(Identity::new(&config.name, config.advertise));
    METRICS.identify(&identity.name);
    if let Some(tracing) = tracing {
        traces::start(&tracing, &identity.name).map_err(anyhow::Error::msg)?;
    }
    // Binding fails quickly if the port is in use, so it comes before opening the state.
    let listener = bind(config.listen, &threads)?;
    let mut raft = raft_config(&config, &pki, joining.as_ref());
    raft.storage.encryption = data_keys.as_ref().map(|keys| keys.encryption().clone()).unwrap_or_default();
    let started = tokio::select! {
        started = threads.raft.spawn(Replica::start(raft)) => started?,
        // A replica with a damaged state waits for the others.
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let replica = started.map_err(|error| no_start(&config, error))?;
    replica.register_metrics(&METRICS.registry)?;

    let address = config.advertise;
    let stopping = CancellationToken::new();
    if let Some(keys) = data_keys {
        keys.delete_unused().await?;
        tokio::spawn(stopping.clone().run_until_cancelled_owned(keys.follow()));
    }
    let rbac = Rbac::follow(replica.store(), &stopping);
    let (store, until) = (replica.store().clone(), stopping.clone());
    let start_nodes = move || NodeAuthorizer::follow(&store, &until, bootstrap::rules_of("system:node"));
    let context = Arc::new(Context {
        replica: replica.clone(),
        feeds: Feeds::new(replica.store().clone()),
        types: Types::follow(replica.store(), &stopping),
        watches: LongRunning::new(MAX_WATCHES_OF_SINGLE_USER),
        settings: config.settings.clone(),
        authenticator,
        authorizer: Authorizer::new(&config.authorization, &authorization, rbac.clone(), start_nodes)?,
        admission,
        rbac,
        callouts: Callouts::new(replica.store().clone()),
        backends: Backends::new(
            replica.cluster(),
            &config.kubelets,
            pki.replica.kubelet_client.as_ref(),
            descriptors.backends,
            stopping.clone(),
        )?,
        serving: stopping.child_token(),
    });
    let server = Arc::new(Server {
        aggregator: Aggregator::new(context.clone(), front_proxy, &stopping),
        context,
        openapi: OpenApi::default(),
        making_openapi: Default::default(),
        address: address.to_string(),
        shared_pki: pki.cluster.dir.clone(),
        joining: Default::default(),
        impersonation: Default::default(),
        health: Health::default(),
        pages,
        audit,
        fairness: match config.priority_and_fairness {
            true => Fairness::follow(replica.store(), config.max_reading + config.max_writing, &stopping),
            false => Fairness::read_and_write_limits(config.max_reading, config.max_writing),
        },
        stopping: stopping.clone(),
    });
    tokio::spawn(stop_serving_on_divergence(server.clone()));
    let labels = legacy_tokens::label(server.clone(), secrets_to_label);
    tokio::spawn(server.context.serving.clone().run_until_cancelled_owned(labels));
    if config.kubelets.files.is_none() && pki.replica.kubelet_client.is_none() {
        tracing::warn!(
            "no client certificate for kubelets: logs and exec will fail. The private key of the cluster's CA is missing, \
             so none can be issued; set --kubelet-client-certificate"
        );
    }
    let issuers = server.context.authenticator.issuers.clone();
    let following = issuers.follow(authentication, Callouts::new(replica.store().clone()));
    tokio::spawn(stopping.clone().run_until_cancelled_owned(following));
    if let Some(file) = authorization_file {
        let (server, config) = (server.clone(), config.authorization.clone());
        let apply = move |content: Vec<u8>| {
            let applied = server.context.authorizer.configure(&config, &content);
            std::future::ready(applied.map_err(|error| Failure::Invalid(error.to_string())))
        };
        let following = reload::follow(file, authorization, "authorization", apply);
        tokio::spawn(stopping.clone().run_until_cancelled_owned(following));
    }
    let connections = Connections::new(descriptors.clients, threads.listener.clone(), threads.serving);
    let tls = Arc::new(ArcSwap::from_pointee(tls));
    let accepting = listen::serve(server.clone(), listener, tls.clone(), config.http2_streams, connections.clone());
    threads.listener.runtime().spawn(accepting);
    tokio::spawn(listen::serve_in_process(server.clone(), egress::in_process::listen(), connections.clone()));
    tokio::spawn(renew(server.clone(), config.clone(), certificate, tls, signal(SignalKind::hangup())?));
    tracing::info!(address = %config.listen, "serving");

    let stopped = tokio::select! {
        never = get_ready(&server, &config, &pki, &identity, joining) => match never {},
        reason = replica.failed() => Err(reason),
        _ = terminate.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
    };
    let reason = match stopped {
        Ok(reason) => reason,
        Err(reason) => {
            server.health.set_terminating();
            stopping.cancel();
            // Running reads can still finish. Writes are no longer possible here.
            let _ = timeout(DRAIN_TIMEOUT_WITHOUT_WRITES, connections.closed()).await;
            server.audit.stop().await;
            replica.shutdown().await;
            traces::stop().await;
            anyhow::bail!("the replicated store has failed: {reason}");
        }
    };
    tracing::info!(reason, "stopping");
    service::notify(service::STOPPING);
    server.health.set_terminating();
    tokio::time::sleep(config.shutdown_delay).await;
    // A new leader takes over before this replica refuses requests. Forwarded writes go to the new leader.
    match replica.transfer_leadership().await {
        Ok(()) | Err(TransferError::NotLeader | TransferError::NoTarget) => {}
        Err(error) => tracing::warn!(%error, "failed to transfer the leadership"),
    }
    stopping.cancel();
    identity.resign(&server).await;
    let drain = if replica.has_quorum() { DRAIN_TIMEOUT } else { DRAIN_TIMEOUT_WITHOUT_WRITES };
    let closed = async { tokio::join!(connections.closed(), server.context.backends.closed()) };
    if timeout(drain, closed).await.is_err() {
        tracing::warn!(connections = connections.open(), "shutdown timeout: closing connections with running requests");
    }
    server.audit.stop().await;
    replica.shutdown().await;
    traces::stop().await;
    Ok(())
}

/// Ends watches and background tasks when the state has diverged.
async fn stop_serving_on_divergence(server: Arc<Server>) {
    let mut divergence = server.context.replica.divergence();
    if divergence.wait_for(Option::is_some).await.is_ok() {
        server.context.serving.cancel();
    }
}

/// Waits until the replica is up to date, creates bootstrap objects, prints the ready message, and starts the
/// background tasks.
async fn get_ready(
    server: &Arc<Server>,
    config: &Config,
    pki: &Pki,
    identity: &Arc<Identity>,
    joining: Option<Joining>,
) -> Infallible {
    loop {
        match server.context.replica.read_barrier(Instant::now() + START_BARRIER_TIMEOUT).await {
            Ok(_) => break,
            // The loss of the quorum is logged elsewhere.
            Err(BarrierError::NoQuorum) => tokio::time::sleep(START_RETRY_INTERVAL).await,
            Err(error) => tracing::warn!(%error, "waiting for a quorum"),
        }
    }
    server.health.set_caught_up();
    if let Some(joining) = joining {
        tokio::spawn(joining.finish(server.clone(), config.clone()));
    }
    while let Err(error) = bootstrap::ensure(server, Scope::All).await {
        tracing::warn!(%error, "failed to create bootstrap objects");
        tokio::time::sleep(START_RETRY_INTERVAL).await;
    }
    server.health.set_bootstrapped();
    loops::start(server, identity.clone(), config.snapshots.clone());
    announce(config, pki);
    service::notify(service::READY);
    std::future::pending().await
}

/// Prints the next steps for a new user.
fn announce(config: &Config, pki: &Pki) {
    println!(
        "Kontiki {} is ready: {} serves Kubernetes {} at {}",
        version::OWN,
        config.name,
        version::GIT,
        config.local_url()
    );
    match &pki.admin {
        Ok(path) => {
            println!("  export KUBECONFIG={}", path.display());
            println!("  kubectl get namespaces");
        }
        Err(error) => tracing::warn!(%error, "there is no valid admin kubeconfig"),
    }
}

fn serving_certificate(config: &Config, pki: &Pki) -> anyhow::Result<CertifiedKey> {
    let pair = match &config.serving_files {
        Some((certificate, key)) => tls::read_pair(("--tls-cert-file", certificate), ("--tls-private-key-file", key))?,
        None => pki.replica.serving.clone(),
    };
    record_expiration("apiserver", &pair.certificate);
    tls::certified_key(&pair).map_err(anyhow::Error::msg)
}

/// The certificate that identifies this server to aggregated API servers.
fn front_proxy_certificate(config: &Config, pki: &Pki) -> anyhow::Result<Pair> {
    let pair = match &config.front_proxy_files {
        Some((certificate, key)) => {
            tls::read_pair(("--proxy-client-cert-file", certificate), ("--proxy-client-key-file", key))?
        }
        None => pki.replica.front_proxy.clone(),
    };
    record_expiration("front-proxy-client", &pair.certificate);
    Ok(pair)
}

/// Reloads certificate files periodically and on SIGHUP, and renews certificates that expire soon.
/// Certificates are those of the listener, client authentication, kubelets and peers.
async fn renew(
    server: Arc<Server>,
    config: Config,
    certificate: Arc<tls::Certificate>,
    tls: Arc<ArcSwap<ServerConfig>>,
    mut hangup: Signal,
) {
    loop {
        // Whether it was the signal or the timeout makes no difference.
        let _ = timeout(CERTIFICATE_CHECK_INTERVAL, hangup.recv()).await;
        match reload_files(&server, &config, &certificate, &tls) {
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
fn reload_files(
    server: &Server,
    config: &Config,
    certificate: &Arc<tls::Certificate>,
    tls: &ArcSwap<ServerConfig>,
) -> anyhow::Result<bool> {
    let pki = Pki::ensure(config)?;
    if certificate.replace(serving_certificate(config, &pki)?) {
        tracing::info!("reloaded the serving certificate");
    }
    let clients = server.context.authenticator.renew(pki.authorities())?;
    if clients {
        let clients = server.context.authenticator.handshake();
        tls.store(Arc::new(tls::server_config(
            config.tls_min_version,
            &config.tls_cipher_suites,
            certificate.clone(),
            clients,
        )?));
        tracing::info!("reloaded the CAs of clients");
    }
    if server.context.backends.renew(pki.replica.kubelet_client.as_ref())? {
        tracing::info!("reloaded the certificates for kubelets");
    }
    if server.aggregator.renew(front_proxy_certificate(config, &pki)?) {
        tracing::info!("reloaded the certificate for aggregated API servers");
    }
    if server.context.replica.renew_tls(&pki.for_peers())? {
        tracing::info!("reloaded the certificates for peers");
    }
    Ok(clients)
}

/// All certificates and keys of this replica.
struct Pki {
    cluster: ClusterPki,
    replica: ReplicaPki,
    /// The kubeconfig for people, or why there is none. The replica doesn't need it.
    admin: Result<std::path::PathBuf, pki::Error>,
}

impl Pki {
    fn authorities(&self) -> OwnAuthorities<'_> {
        OwnAuthorities {
            clients: &self.cluster.authority.certificate,
            front_proxies: &self.replica.front_proxy_authority.certificate,
        }
    }

    /// The certificates for connections between replicas.
    fn for_peers(&self) -> PeerTls {
        PeerTls {
            chain: self.replica.peer.certificate.clone().into_bytes(),
            key: self.replica.peer.key.clone().into_bytes(),
            ca: self.cluster.peer_authority.certificate.clone().into_bytes(),
        }
    }

    fn ensure(config: &Config) -> anyhow::Result<Pki> {
        let own = config.data_dir.join("pki");
        let cluster = match &config.pki_dir {
            // New CAs would lock out all clients and the other replicas.
            None if own.join("peer.crt").exists() && !own.join("ca.crt").exists() => {
                return Err(ConfigError {
                    flag: "--pki-dir",
                    problem: format!("{} has certificates, but not the CA that signed them", own.display()),
                    fix: "use the directory with which this replica was started before, or restore ca.crt".into(),
                }
                .into());
            }
            None => ClusterPki::create(&own)?,
            Some(dir) if !dir.join("ca.crt").exists() => {
                return Err(ConfigError {
                    flag: "--pki-dir",
                    problem: format!("{} contains no CA", dir.display()),
                    fix: format!("run `kontiki pki init --pki-dir {}` once", dir.display()),
                }
                .into());
            }
            Some(dir) => ClusterPki::open(dir)?,
        };
        let (admin, server) = match &config.pki_dir {
            None => (config.data_dir.join("admin.kubeconfig"), Some(config.local_url())),
            Some(_) => (cluster.admin_kubeconfig(), None),
        };
        let made = cluster.ensure_admin(&admin, server.as_deref());
        let replica = ReplicaPki::ensure(&own, &cluster, &config.name, &config.serving_hosts())?;
        let kubelet_client =
            replica.kubelet_client.as_ref().map(|pair| ("apiserver-kubelet-client", &pair.certificate));
        let others = [
            ("ca", &cluster.authority.certificate),
            ("peer-ca", &cluster.peer_authority.certificate),
            ("front-proxy-ca", &replica.front_proxy_authority.certificate),
            ("peer", &replica.peer.certificate),
        ];
        for (name, certificate) in others.into_iter().chain(kubelet_client) {
            record_expiration(name, certificate);
        }
        // An absolute path, because users change directories.
        let admin = made.map(|()| std::path::absolute(&admin).unwrap_or(admin));
        Ok(Pki { cluster, replica, admin })
    }
}

/// Records when a certificate expires. The names are those of the files in `pki`.
fn record_expiration(name: &str, certificate: &str) {
    if let Some(seconds) = pki::expires(certificate) {
        METRICS.certificate_expires(name, seconds);
    }
}

fn bind(address: SocketAddr, threads: &Threads) -> Result<TcpListener, ConfigError> {
    let _runtime = threads.listener.runtime().enter();
    listen::bind(address).map_err(|error| no_listener("--secure-port", "--bind-address", address, &error))
}

/// `port` and `host` are the flags of the port and the address.
fn no_listener(port: &'static str, host: &'static str, address: SocketAddr, error: &io::Error) -> ConfigError {
    let (flag, problem, fix) = match error.kind() {
        io::ErrorKind::AddrInUse => {
            (port, format!("{address} is in use"), "stop the other process or choose another port")
        }
        io::ErrorKind::PermissionDenied => {
            (port, format!("no permission to listen on {address}"), "use a port above 1023")
        }
        _ => (host, format!("{address}: {error}"), "use an address of this machine"),
    };
    ConfigError { flag, problem, fix: fix.into() }
}

fn no_directory(config: &Config, error: StartError) -> ConfigError {
    let path = config.data_dir.display();
    let (problem, fix) = match error {
        StartError::Busy { .. } => (format!("another replica is using {path}"), "stop it first"),
        StartError::Io { source, .. } => {
            (format!("{path} is not writable: {source}"), "use a directory that this user can write to")
        }
        error => (error.to_string(), "use another directory"),
    };
    ConfigError { flag: "--data-dir", problem, fix: fix.into() }
}

fn no_start(config: &Config, error: StartError) -> anyhow::Error {
    match error {
        StartError::Listen { address, source } => {
            let flag = if config.cluster.peer_bind.is_some() { "--peer-bind-address" } else { "--peer-address" };
            no_listener(flag, flag, address, &source).into()
        }
        error => anyhow::Error::new(error).context("failed to start the replica"),
    }
}

fn raft_config(config: &Config, pki: &Pki, joining: Option<&Joining>) -> kontiki_raft::Config {
    let mut raft = kontiki_raft::Config::new(&config.name, &config.data_dir);
    raft.storage.memory_budget = config.storage_memory_budget;
    raft.version = version::OWN.into();
    raft.invitation = joining.and_then(|joining| joining.invitation.clone());
    raft.reads = if config.lease_reads { Reads::Lease } else { Reads::Quorum };
    raft.client_url = format!("https://{}", config.advertise);
    if let Some(address) = &config.cluster.peer_address {
        raft.peer_address = address.clone();
        raft.peer_listen = Some(config.cluster.peer_bind.unwrap_or_else(|| peer_listen(address)));
        raft.initial_cluster = config.cluster.members.clone().into_iter().collect();
        raft.hints = config.cluster.hints.clone();
        raft.tls = Some(pki.for_peers());
    }
    raft
}

/// The peer address may be a host name, which can refer to any address of this machine.
fn peer_listen(address: &str) -> SocketAddr {
    address.parse().unwrap_or_else(|_| {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_default();
        SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
    })
}
