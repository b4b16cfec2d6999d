//! The life of a replica: certificates, data directory, consensus, listener, bootstrap objects, background tasks,
//! graceful shutdown.

mod addresses;
pub mod bootstrap;
mod catch_up;
mod founding;
mod history;
pub mod join;
mod keeper;
mod kubeadm;
pub mod loops;
mod memory;
pub mod metrics;
pub mod pki;
mod records;
pub(crate) mod release;
mod settings;
mod start;
mod target;
#[cfg(test)]
mod tests;
pub mod threads;
mod virtual_ip;
pub mod witness;

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use kontiki_api::openapi::OpenApi;
use kontiki_api::release::Release;
use kontiki_api::version;
use kontiki_audit::Audit;
use kontiki_auth::Authorizer;
use kontiki_auth::impersonate::Remembered;
use kontiki_auth::jwt::issuers::Configuration;
use kontiki_auth::nodes::NodeAuthorizer;
use kontiki_auth::rbac::{Rbac, Rule};
use kontiki_base::reload::{self, Failure};
use kontiki_base::traces;
use kontiki_limits::compute::Pool;
use kontiki_limits::connections::Connections;
use kontiki_limits::descriptors::{Descriptors, raise_limit};
use kontiki_limits::long_running::LongRunning;
use kontiki_limits::scheduler::Scheduler;
use kontiki_limits::window::Windows;
use kontiki_outgoing::callouts::Callouts;
use kontiki_outgoing::credentials::pki::Pair;
use kontiki_outgoing::egress::Egress;
use kontiki_raft::{BarrierError, Replica, StartError, TransferError, lock};
use kontiki_storage::Store;
use kontiki_store::Proposer;
use kontiki_store::quota::Quota;
use rustls::ServerConfig;
use rustls::sign::CertifiedKey;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::proxy::Backends;
use crate::resources::dismissal::Dismissal;
use crate::resources::feeds::Feeds;
use crate::resources::index::Indexes;
use crate::resources::registry::Types;
use crate::resources::release::{Choices, Releases};
use crate::resources::{Context, versions};
use crate::server::aggregator::Aggregator;
use crate::server::browsers::BrowserHeaders;
use crate::server::clients::Clients;
use crate::server::config::{Config, ConfigError};
use crate::server::fairness::Fairness;
use crate::server::health::Health;
use crate::server::history::Archive;
use crate::server::zpages::Pages;
use crate::server::{Server, faults, isolation, listen, service, tls};
use bootstrap::Scope;
use join::Joining;
use keeper::Keeper;
use loops::{Identity, legacy_tokens};
use pki::{Pki, record_expiration};
use start::{AuthorizationFile, Parts, Prepared, Started};
use target::Target;
use threads::Threads;
use virtual_ip::VirtualIp;
#[doc(hidden)]
pub use virtual_ip::fuzz as fuzz_heartbeat;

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
    match Pool::current() {
        Some(pool) => pool.scheduler().register_metric("kontiki_compute_tasks_waiting"),
        None => tracing::warn!("large requests will delay others: these threads were not started by `Runtimes`"),
    }
    let mut signals = StopSignals::listen()?;
    let descriptors = divide_descriptors();
    memory::log_limit(&config);
    let _lock = lock(&config.data_dir).map_err(|error| no_directory(&config, error))?;
    let identity = start_telemetry(&config)?;
    // The next start continues an interrupted one.
    let started = tokio::select! {
        started = Box::pin(start::start(&config, &threads)) => started?,
        _ = signals.next() => return Ok(()),
    };
    let Started { config, prepared, audit, data_keys, listener, replica, history, joining, notes, is_new } = started;
    let Prepared { pki, parts, authentication, secrets_to_label, tls, authorization_file, in_force } = prepared;
    replica.register_metrics(&kontiki_base::metrics::REGISTRY)?;

    let stopping = CancellationToken::new();
    if let Some(keys) = data_keys {
        keys.delete_unused().await?;
        tokio::spawn(stopping.clone().run_until_cancelled_owned(keys.follow()));
    }
    let egress = parts.egress.clone();
    let archive = Archive::new(history.clone()).with(history::backup(&config, &replica));
    let server = assemble(&config, &pki, &replica, parts, (audit, archive), &descriptors, &stopping)?;
    tokio::spawn(stop_serving_on_divergence(server.clone()));
    let labels = legacy_tokens::label(server.clone(), secrets_to_label);
    tokio::spawn(server.context.serving.clone().run_until_cancelled_owned(labels));
    warn_without_kubelet_certificate(&config, &pki);
    warn_of_mixed_families(&config);
    follow_authentication(&server, &egress, authentication);
    if let Some(file) = authorization_file {
        follow_authorization(&server, &config, file);
    }
    let connections =
        Connections::within(config.memory_limit, descriptors.clients, threads.listener.clone(), threads.serving);
    let virtual_ip = VirtualIp::start(&config, &pki.cluster.service_account_key, &server, &identity, &listener)?;
    let listener = (listener, virtual_ip.as_ref().map(VirtualIp::clients));
    let accepting = accept(&server, &egress, &config, listener, tls, &threads.listener, &connections)?;

    let keeper = Keeper::new(&server.context, config.clone(), in_force, notes);
    let stopped = tokio::select! {
        Err(error) = get_ready(&server, &config, &pki, &identity, (joining, is_new), keeper) => Err(error),
        reason = replica.failed() => Err(anyhow::anyhow!("the replicated store has failed: {reason}")),
        signal = signals.next() => Ok(signal),
    };
    let virtual_ip = match virtual_ip {
        Some(virtual_ip) if stopped.is_ok() => Some(virtual_ip.hand_over(&server).await),
        other => other.map(VirtualIp::abandon),
    };
    match stopped {
        Ok(signal) => drain(&server, &config, &identity, accepting, &connections, signal).await,
        Err(_) => drain_after_failure(&server, accepting, &connections).await,
    }
    drop(virtual_ip);
    server.audit.stop().await;
    replica.shutdown().await;
    history::close(history).await;
    traces::stop().await;
    stopped.map(drop)
}

/// The signals that stop a replica.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn listen() -> io::Result<StopSignals> {
        Ok(StopSignals { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for a signal, and returns its name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Raises the limit on file descriptors, and divides them between clients and backends.
fn divide_descriptors() -> Descriptors {
    let limit = raise_limit();
    let descriptors = Descriptors::of(limit);
    tracing::info!(limit, clients = descriptors.clients, backends = descriptors.backends, "file descriptor limits");
    descriptors
}

/// Starts metrics and traces, and returns the identity that they name.
fn start_telemetry(config: &Config) -> anyhow::Result<Arc<Identity>> {
    let tracing = config.tracing_file.as_deref().map(traces::Configuration::read).transpose()?;
    let identity = Arc::new(Identity::new(&config.name, config.advertise));
    metrics::register();
    kontiki_base::metrics::identify(&identity.name);
    if let Some(tracing) = tracing {
        traces::start(&tracing, &identity.name).map_err(anyhow::Error::msg)?;
    }
    Ok(identity)
}

/// Builds the state of the verbs and of the server. Their informers run until `stopping` is cancelled.
fn assemble(
    config: &Config,
    pki: &Pki,
    replica: &Replica,
    parts: Parts,
    (audit, archive): (Audit, Archive),
    descriptors: &Descriptors,
    stopping: &CancellationToken,
) -> anyhow::Result<Arc<Server>> {
    let Parts { egress, front_proxy, authenticator, certificate, authorization, admission } = parts;
    let rbac = Rbac::follow(replica.store(), stopping);
    let (store, until) = (replica.store().clone(), stopping.clone());
    let releases = Arc::new(Releases::new(store.clone(), &config.settings, Choices::of(&config.flags)));
    let types = Types::of(releases.clone(), &store, stopping);
    let start_nodes = move || authorize_nodes(&store, &until, releases.clone());
    let serving = stopping.child_token();
    let memory = config.memory_limit;
    versions::limit_cache(memory.encoded_objects());
    let context = Arc::new(Context {
        replica: replica.clone(),
        proposer: Proposer::new(replica.clone(), Arc::new(Windows::within(memory))),
        memory_limit: memory,
        quota: Arc::new(Quota::new(replica.clone(), memory)),
        allow_privileged: config.allow_privileged,
        feeds: Feeds::new(replica.store().clone()),
        indexes: Indexes::new(replica.store().clone(), memory.index_entries()),
        types,
        watches: LongRunning::new(memory.watches_of_a_user()),
        settings: config.settings.clone(),
        authenticator,
        authorizer: Authorizer::through(&egress, &config.authorization, &authorization, rbac.clone(), start_nodes)?,
        admission,
        rbac,
        callouts: Callouts::through(&egress, replica.store().clone()),
        backends: Backends::through(
            &egress,
            replica.cluster(),
            &config.kubelets,
            pki.replica.kubelet_client.as_ref(),
            descriptors.backends,
            stopping.clone(),
        )?,
        dismissal: Dismissal::new(stopping, &serving),
        serving,
    });
    Ok(Arc::new(Server {
        aggregator: Aggregator::new(context.clone(), front_proxy, stopping),
        context,
        openapi: OpenApi::with_caches(config.settings.gates, memory.openapi()),
        making_openapi: Default::default(),
        address: config.advertise.to_string(),
        shared_pki: pki.cluster.dir.clone(),
        joining: Default::default(),
        allowed_faults: config.allowed_faults.clone(),
        impersonation: Remembered::new(config.settings.gates),
        health: Health::default(),
        pages: Pages::new(config.flags.clone()).with_gates(config.settings.gates),
        audit,
        archive,
        fairness: match config.priority_and_fairness {
            true => Fairness::follow(replica.store(), config.max_reading + config.max_writing, stopping),
            false => Fairness::read_and_write_limits(config.max_reading, config.max_writing),
        },
        goaway_chance: config.goaway_chance,
        browser_headers: BrowserHeaders::new(&config.cors_origins, &config.hsts_directives)?,
        certificate,
        stopping: stopping.clone(),
    }))
}

/// The permissions of all nodes are those of the current release.
fn authorize_nodes(store: &Store, stopping: &CancellationToken, releases: Arc<Releases>) -> Arc<NodeAuthorizer> {
    let rules: [OnceLock<Arc<[Rule]>>; Release::ALL.len()] = Default::default();
    NodeAuthorizer::follow_policy(store, stopping, move || {
        let gates = releases.gates();
        (
            gates,
            rules[gates.release().index()].get_or_init(|| bootstrap::rules_with("system:node", gates).into()).clone(),
        )
    })
}

fn warn_without_kubelet_certificate(config: &Config, pki: &Pki) {
    if config.kubelets.files.is_none() && pki.replica.kubelet_client.is_none() {
        tracing::warn!(
            "no client certificate for kubelets: logs and exec will fail. The private key of the cluster's CA is missing, \
             so none can be issued; set --kubelet-client-certificate"
        );
    }
}

fn warn_of_mixed_families(config: &Config) {
    let (address, range) = (config.advertise.ip(), config.settings.service_ranges.first());
    if let Some(range) = range.filter(|range| range.addr().is_ipv6() != address.is_ipv6()) {
        tracing::warn!(
            "pods can't reach this replica through the kubernetes service: {address} and {range} differ in their IP family. \
             Set --advertise-address or --service-cluster-ip-range"
        );
    }
}

/// Fetches the keys of issuers, and reloads the file of `--authentication-config`.
fn follow_authentication(server: &Server, egress: &Egress, configuration: Configuration) {
    let issuers = server.context.authenticator.issuers.clone();
    let following = issuers.follow(configuration, Callouts::through(egress, server.context.replica.store().clone()));
    tokio::spawn(server.stopping.clone().run_until_cancelled_owned(following));
}

/// Reloads the file of `--authorization-config`.
fn follow_authorization(server: &Arc<Server>, config: &Config, authorization: AuthorizationFile) {
    let AuthorizationFile { file, content, authorizers } = authorization;
    let (stopping, server, config) = (server.stopping.clone(), server.clone(), config.authorization.clone());
    let apply = move |content: Vec<u8>| {
        let applied = server.context.authorizer.configure(&config, &content);
        let names = applied.and_then(|()| settings::authorizers(&config, &content));
        let applied = names.map(|names| drop(authorizers.send_replace(names)));
        std::future::ready(applied.map_err(|error| Failure::Invalid(error.to_string())))
    };
    tokio::spawn(stopping.run_until_cancelled_owned(reload::follow(file, content, "authorization", apply)));
}

/// Accepts connections of clients and of this process, and keeps the certificates current. The returned task ends when the
/// listener is closed.
fn accept(
    server: &Arc<Server>,
    egress: &Egress,
    config: &Config,
    (listener, clients): (TcpListener, Option<Arc<Clients>>),
    tls: ServerConfig,
    threads: &Scheduler,
    connections: &Connections,
) -> io::Result<JoinHandle<()>> {
    let tls = Arc::new(ArcSwap::from_pointee(tls));
    let accepting = listen::serve_listing(
        server.clone(),
        listener,
        tls.clone(),
        config.http2_streams,
        connections.clone(),
        clients,
    );
    let accepting = threads.runtime().spawn(accepting);
    tokio::spawn(listen::serve_in_process(server.clone(), egress.listen(), connections.clone()));
    tokio::spawn(renew(server.clone(), config.clone(), server.certificate.clone(), tls, signal(SignalKind::hangup())?));
    tracing::info!(address = %config.listen, "serving");
    Ok(accepting)
}

/// Waits until the listener has taken the connections that the kernel has queued, and then until all connections have ended.
async fn served(accepting: JoinHandle<()>, connections: &Connections) {
    // A panic has been reported, and has closed the listener too.
    let _ = accepting.await;
    connections.closed().await;
}

/// Gives up the leadership and the endpoint, stops accepting, and lets running requests finish.
async fn drain(
    server: &Arc<Server>,
    config: &Config,
    identity: &Identity,
    accepting: JoinHandle<()>,
    connections: &Connections,
    reason: &str,
) {
    let replica = &server.context.replica;
    tracing::info!(reason, "stopping");
    service::notify(service::STOPPING);
    server.health.set_terminating();
    // Both happen while this replica still serves, so that peers and kube-proxy have the delay to follow.
    let leave = async {
        hand_over(replica).await;
        identity.resign(server).await;
    };
    tokio::join!(leave, tokio::time::sleep(config.shutdown_delay));
    loops::finish_backup(server).await;
    if !config.shutdown_delay.is_zero() {
        // The leadership may have returned.
        hand_over(replica).await;
    }
    let grace_period = config.watch_grace_period();
    server.context.dismissal.spread_watches(grace_period);
    server.stopping.cancel();
    let drain = grace_period + if replica.has_quorum() { DRAIN_TIMEOUT } else { DRAIN_TIMEOUT_WITHOUT_WRITES };
    let closed = async { tokio::join!(served(accepting, connections), server.context.backends.closed()) };
    if timeout(drain, closed).await.is_err() {
        tracing::warn!(connections = connections.open(), "shutdown timeout: closing connections with running requests");
    }
    loops::warn_of_unsent_changes(server).await;
}

/// Running reads can still finish. Writes are no longer possible here.
async fn drain_after_failure(server: &Server, accepting: JoinHandle<()>, connections: &Connections) {
    server.health.set_terminating();
    server.stopping.cancel();
    let _ = timeout(DRAIN_TIMEOUT_WITHOUT_WRITES, served(accepting, connections)).await;
}

/// Lets another replica take over, if this one leads. Writes in flight go to the new leader.
async fn hand_over(replica: &Replica) {
    match replica.transfer_leadership().await {
        Ok(()) | Err(TransferError::NotLeader | TransferError::NoTarget) => {}
        Err(error) => tracing::warn!(%error, "failed to transfer the leadership"),
    }
}

/// Ends watches and background tasks when the state has diverged.
async fn stop_serving_on_divergence(server: Arc<Server>) {
    let mut divergence = server.context.replica.divergence();
    if divergence.wait_for(Option::is_some).await.is_ok() {
        server.context.serving.cancel();
    }
}

/// Waits until the replica is up to date, creates bootstrap objects, prints the ready message, and starts the
/// background tasks. Fails if the data belongs to another cluster than the target of `--join`, or if the replica
/// can't serve the release of its cluster.
async fn get_ready(
    server: &Arc<Server>,
    config: &Config,
    pki: &Pki,
    identity: &Arc<Identity>,
    (joining, is_new): (Option<Joining>, bool),
    mut keeper: Keeper,
) -> anyhow::Result<Infallible> {
    let replica = &server.context.replica;
    let progress = joining.is_some().then(|| catch_up::log_progress(replica));
    match Target::follow(config, &pki.cluster.authority.certificate, replica, keeper.past(), &server.stopping) {
        None => first_quorum(replica).await,
        Some(target) => {
            tokio::select! {
                () = first_quorum(replica) => {}
                error = target.contradicts(replica) => return Err(error),
            }
            target.confirm(keeper.past()).await?;
        }
    }
    drop(progress);
    // No write is acknowledged before the credentials know their cluster.
    keeper.write_files().await;
    let mut follower = release::Follower::begin(server, config, is_new).await?;
    server.health.set_caught_up();
    if let Some(joining) = joining {
        tokio::spawn(joining.finish(server.clone(), config.clone()));
    }
    keeper.publish().await;
    while !follower.step().await? {
        tokio::time::sleep(START_RETRY_INTERVAL).await;
    }
    while let Err(error) = loops::ensure_service(server, identity).await {
        tracing::warn!(%error, "failed to create bootstrap objects");
        tokio::time::sleep(START_RETRY_INTERVAL).await;
    }
    keeper.write_files().await;
    server.health.set_bootstrapped();
    tokio::spawn(server.stopping.clone().run_until_cancelled_owned(faults::execute_orders(server.clone())));
    loops::start(server, identity.clone(), None);
    loops::start_backup(server, config);
    let keeping = tokio::spawn(server.context.serving.clone().run_until_cancelled_owned(keeper.run(follower)));
    tokio::spawn(server.stopping.clone().run_until_cancelled_owned(isolation::watch(server.clone())));
    announce(config, pki, server.context.gates().release());
    service::notify(service::READY);
    match keeping.await? {
        Some(error) => Err(error),
        None => pending().await,
    }
}

async fn first_quorum(replica: &Replica) {
    loop {
        match replica.read_barrier(Instant::now() + START_BARRIER_TIMEOUT).await {
            Ok(_) => return,
            // The loss of the quorum is logged elsewhere.
            Err(BarrierError::NoQuorum) => tokio::time::sleep(START_RETRY_INTERVAL).await,
            Err(error) => tracing::warn!(%error, "waiting for a quorum"),
        }
    }
}

/// Prints the next steps for a new user.
fn announce(config: &Config, pki: &Pki, release: Release) {
    let steps = match &pki.admin {
        Ok(path) => format!("\n  export KUBECONFIG={}\n  kubectl get namespaces", path.display()),
        Err(error) => {
            tracing::warn!(%error, "there is no valid admin kubeconfig");
            String::new()
        }
    };
    let (name, url) = (&config.name, config.local_url());
    announce!("Kontiki {} is ready: {name} serves Kubernetes {} at {url}{steps}", version::OWN, release.git_version());
}

fn serving_certificate(config: &Config, pki: &Pki) -> anyhow::Result<CertifiedKey> {
    let pair = match &config.serving_files {
        Some((certificate, key)) => tls::read_pair(("--tls-cert-file", certificate), ("--tls-private-key-file", key))?,
        None => pki.serving(config)?,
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
    certificate.reload_sni();
    let pki = Pki::open(config)?;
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
