//! Starts a replica, up to a running Raft member. Everything that a bad flag can make fail happens before the replica joins or founds
//! a cluster, because those steps can't be undone.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_api::version;
use kontiki_audit::Audit;
use kontiki_auth::jwt::issuers::Configuration;
use kontiki_auth::{Authenticator, authorization_config};
use kontiki_base::config::file::File;
use kontiki_base::tasks;
use kontiki_history::History;
use kontiki_outgoing::egress::Egress;
use kontiki_pki::Pair;
use kontiki_pki::inventory::Kind;
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_raft::{LEVEL, Operation, Reads, Replica, StartError, resident};
use kontiki_storage::Key;
use kontiki_store::encryption::{DataKeys, Providers};
use rand::seq::IndexedRandom;
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::checks::Lacks;
use super::founding::{self, Permission};
use super::join::{self, Joining};
use super::loops::legacy_tokens;
use super::pki::Pki;
use super::records::{MemberRecord, Notes, Past, hex};
use super::settings::{self, InForce};
use super::threads::Threads;
use super::{addresses, certificates, history, kubeadm, release, virtual_ip};
use kontiki_admission::Plugins;
use kontiki_operations::settings::Published;
use kontiki_operations::status::finding::{NO_LISTENER, PART_MISSING};
use kontiki_resources::release::{FLAG, stored};
use kontiki_server::config::{Config, ConfigError};
use kontiki_server::sni::Sni;
use kontiki_server::{listen, tls};

pub const PORT_FLAG: &str = "--secure-port";
const BIND_INTERVAL: Duration = Duration::from_secs(1);

pub struct Started {
    /// With the inherited settings.
    pub config: Config,
    pub prepared: Prepared,
    pub audit: Audit,
    pub data_keys: Option<DataKeys>,
    /// `None` if the port couldn't be bound yet. See [`bind_later`].
    pub listener: Option<TcpListener>,
    pub replica: Replica,
    pub history: Arc<History>,
    pub joining: Option<Joining>,
    pub notes: Notes,
    /// Whether this start has founded or joined the cluster.
    pub is_new: bool,
}

/// The components built from the flags and the files that they name.
pub struct Prepared {
    pub pki: Pki,
    pub parts: Parts,
    pub authentication: Configuration,
    pub secrets_to_label: mpsc::Receiver<Key>,
    pub tls: ServerConfig,
    pub authorization_file: Option<AuthorizationFile>,
    pub in_force: InForce,
}

/// What the server is assembled from.
pub struct Parts {
    pub egress: Egress,
    pub front_proxy: Pair,
    pub authenticator: Authenticator,
    pub certificate: Arc<tls::Certificate>,
    /// The content of the file of `--authorization-config`, or nothing.
    pub authorization: Vec<u8>,
    pub admission: Plugins,
}

/// The file of `--authorization-config`.
pub struct AuthorizationFile {
    pub file: File,
    pub content: Vec<u8>,
    /// Takes the authorizers of a reloaded file.
    pub authorizers: watch::Sender<Vec<String>>,
}

impl Prepared {
    async fn new(config: &Config, egress: &Egress) -> anyhow::Result<Prepared> {
        let pki = Pki::open(config)?;
        let (serving, front_proxy) = certificates::in_use(config, &pki)?;
        Prepared::with(config, egress, pki, serving, front_proxy).await
    }

    /// Writes nothing, so that the dry run of the next start (`checks::rehearsal`) can use it too.
    pub(super) async fn with(
        config: &Config,
        egress: &Egress,
        pki: Pki,
        serving: Pair,
        front_proxy: Pair,
    ) -> anyhow::Result<Prepared> {
        let (used_secrets, secrets_to_label) = mpsc::channel(legacy_tokens::MAX_WAITING);
        let authentication = Configuration::read_with(egress, &config.authentication, config.settings.gates)?;
        let own_key = &pki.cluster.service_account_key;
        let authenticator = Authenticator::through(
            egress,
            &config.authentication,
            &authentication,
            pki.authorities(),
            own_key,
            used_secrets,
        )
        .await?
        .with_gates(config.settings.gates)?;
        let keyring = Keyring::read(&pki.cluster.dir)?;
        if !keyring.rotation.slots.is_empty() {
            authenticator.renew_with(pki.authorities(), Some(&pki.replica.front_proxy_authority))?;
            authenticator.renew_token_keys(own_key, keyring.rotation.slots.get(&Kind::Tokens))?;
        }
        let sni = Sni::read(&config.sni_certificates)?;
        let certificate = tls::Certificate::with_sni(tls::certified_key(&serving).map_err(anyhow::Error::msg)?, sni);
        let clients = authenticator.handshake();
        let tls = tls::server_config(config.tls_min_version, &config.tls_cipher_suites, certificate.clone(), clients)?;
        let authorization_file = config.authorization.file.as_deref().map(authorization_config::file);
        let authorization = authorization_file.as_ref().map(File::content).transpose()?.unwrap_or_default();
        let authorizers = watch::Sender::new(settings::authorizers(&config.authorization, &authorization)?);
        let admission = Plugins::under(&config.admission, config.settings.gates)?;
        let admission = admission.with_params_cache(config.memory_limit.policy_params());
        let providers = config.encryption_file.as_deref().map(Providers::read).transpose()?;
        let encrypted = providers.map(|providers| providers.encrypted()).unwrap_or_default();
        let in_force = InForce::new(config, &authenticator, &admission, authorizers.subscribe(), encrypted);
        let authorization_file =
            authorization_file.map(|file| AuthorizationFile { file, content: authorization.clone(), authorizers });
        let parts = Parts { egress: egress.clone(), front_proxy, authenticator, certificate, authorization, admission };
        Ok(Prepared { pki, parts, authentication, secrets_to_label, tls, authorization_file, in_force })
    }
}

/// Starts the replica. The data directory must be locked. Optional features that fail are added to `lacks`.
pub(super) async fn start(configured: &Config, threads: &Threads, lacks: &mut Lacks) -> anyhow::Result<Started> {
    let resident = resident(&configured.data_dir).map_err(|error| no_start(configured, error))?;
    if let Some(resident) = resident.as_ref().filter(|resident| resident.is_witness) {
        let problem = format!("{} belongs to the witness {}", configured.data_dir.display(), resident.name);
        let fix = "start it with --witness, or use an empty directory for a replica".into();
        return Err(ConfigError { flag: "--data-dir", problem, fix }.into());
    }
    if let Some(error) = configured.backup.error.clone().filter(|_| resident.is_none()) {
        return Err(error.into());
    }
    join::check_replacement(configured)?;
    addresses::check_peers(configured, resident.is_some())?;
    #[allow(deprecated, reason = "a program of an earlier release may have configured it")]
    let egress = kontiki_outgoing::released::configured().unwrap_or_default();
    configured.egress_file.as_deref().map(|file| egress.configure(file)).transpose()?;
    let configured = &kubeadm::resolve(configured, resident.is_some()).await?;
    let attempt = join::prepare(configured, resident.as_ref()).await?;
    let permission = founding::decide(configured, resident.as_ref(), attempt.is_some())?;
    if permission.keys {
        Pki::create(configured)?;
    }
    let mut config = configured.clone();
    let mut notes = Notes::read(&configured.data_dir)?.unwrap_or_default();
    let offered = attempt.as_ref().and_then(join::Attempt::settings);
    let known = offered.and_then(|offered| offered.get(FLAG)?.first()).or(notes.release.as_ref());
    release::apply(&mut config, known.and_then(|release| release.parse().ok()))?;
    notes.inherited = settings::inherit(&mut config, offered.unwrap_or(&notes.inherited));
    let mut prepared = Prepared::new(&config, &egress).await?;
    if let Some(cluster) = offered {
        prepared.in_force.check(cluster, &Keyring::read(&prepared.pki.cluster.dir)?.rotation)?;
    }
    let audit = Audit::through(&egress, &config.audit, config.memory_limit.audit_events())?;
    let audit = audit.with_loss_directory(&config.data_dir);
    // A member starts even without its port or change history, because its peers may need its vote. A single replica doesn't.
    let is_member = resident.is_some() && config.cluster.peer_address.is_some();
    let listener = match bind(config.listen, threads) {
        Err(error) if is_member => {
            lacks.add(NO_LISTENER, PORT_FLAG, format!("only votes and serves no clients: {error}"));
            None
        }
        bound => Some(bound?),
    };
    check_peer_listener(&config)?;
    // For a member with data, a problem of the address is only a finding.
    if resident.is_none() {
        virtual_ip::check(&config, &prepared.pki.heartbeat_secret()?).await?;
    }
    let mut joining = match attempt {
        Some(attempt) => Some(attempt.enter(&config, &mut notes).await?),
        None => None,
    };

    let data_keys = DataKeys::open(config.encryption_file.as_deref(), &config.data_dir).await?;
    let mut raft = raft_config(&config, &prepared.pki, joining.as_ref(), permission);
    raft.hints = hints(&config, notes.past);
    raft.storage.encryption = data_keys.as_ref().map(|keys| keys.encryption().clone()).unwrap_or_default();
    let (history, history_error) = history::open(&config, raft.storage.encryption.clone(), is_member).await?;
    if config.snapshots.is_some() {
        // Keep all changes until the backup reports which ones it has sent.
        history.hold_after(0);
    }
    raft.tap = Some(history.tap().clone());
    // A replica with a damaged state waits for the others.
    let replica = threads.raft.spawn(Replica::start(raft)).await?.map_err(|error| no_start(&config, error))?;
    history.belongs_to(replica.cluster());
    let archiving = history::maintain(history.clone(), replica.clone(), history_error.is_none());
    tasks::spawn("archives changes", &CancellationToken::new(), archiving);
    kubeadm::note_data(&config)?;
    if let Some(joining) = &mut joining {
        joining.note_data(&config.data_dir)?;
    }
    let cluster = Some(hex(replica.cluster()));
    if notes.cluster != cluster && is_just_restored(&replica) {
        // The machine may have inherited settings before, so its flags are not the whole configuration.
        config = configured.clone();
        let view = replica.store().view();
        release::apply(&mut config, stored(&view).ok().flatten())?;
        let inherited = settings::inherit(&mut config, &Published::read(&view).agreed);
        prepared = Prepared::new(&config, &egress).await?;
        notes =
            Notes { cluster, past: Past::Alone, inherited, release: Some(config.settings.gates.release().to_string()) };
        notes.write(&config.data_dir)?;
    }
    if let Some(keys) = &data_keys {
        prepared.in_force.encrypted = keys.encrypted();
    }
    if let Some(error) = history_error {
        lacks.add(PART_MISSING, "--history-retention", format!("runs without a change history: {error}"));
        config.history_retention = Duration::ZERO;
    }
    addresses::check_service_ranges(&config);
    let is_new = resident.is_none() || joining.is_some();
    Ok(Started { config, prepared, audit, data_keys, listener, replica, history, joining, notes, is_new })
}

/// Whether the state comes from a snapshot file or from etcd, and has not been served. Such a state begins without its
/// history, as after a recovery. But its log has only Raft's own entries: one for each election and each feature level,
/// and one for a new address.
fn is_just_restored(replica: &Replica) -> bool {
    let store = replica.store();
    store.compacted_revision() > 0
        && store.applied().is_some_and(|applied| applied.index <= applied.term + u64::from(LEVEL) + 1)
}

fn raft_config(config: &Config, pki: &Pki, joining: Option<&Joining>, permission: Permission) -> kontiki_raft::Config {
    let mut raft = kontiki_raft::Config::new(&config.name, &config.data_dir);
    raft.storage.memory_budget = config.storage_memory_budget;
    raft.limits.pending_bytes = config.memory_limit.proposals();
    raft.level = config.feature_level();
    raft.version = version::OWN.into();
    raft.may_found = permission.cluster;
    raft.invitation = joining.and_then(|joining| joining.invitation.clone());
    raft.reads = if config.lease_reads { Reads::Lease } else { Reads::Quorum };
    raft.client_url = format!("https://{}", config.advertise);
    if let Some(address) = &config.cluster.peer_address {
        raft.peer_address = address.clone();
        raft.peer_listen = addresses::peer_listen(&config.cluster);
        raft.initial_cluster = config.cluster.members.clone().into_iter().collect();
        raft.tls = Some(pki.for_peers());
    }
    raft
}

/// Additional peer addresses to contact. At the recorded ones, a restored replica finds its old cluster or other restored replicas.
fn hints(config: &Config, past: Past) -> Vec<String> {
    let Some(own) = &config.cluster.peer_address else { return Vec::new() };
    // Data that the --join target may still reject must not contact, and thereby stop, another cluster.
    let is_in_doubt = config.join.is_some() && past != Past::Shared;
    let mut hints = if is_in_doubt { BTreeSet::new() } else { MemberRecord::addresses(&MemberRecord::all(config)) };
    hints.extend(config.cluster.hints.iter().cloned());
    hints.into_iter().filter(|address| address != own).collect()
}

fn bind(address: SocketAddr, threads: &Threads) -> Result<TcpListener, ConfigError> {
    let _runtime = threads.listener.runtime().enter();
    listen::bind_dual_stack(address).map_err(|error| no_listener(PORT_FLAG, "--bind-address", address, &error))
}

/// Waits until the port is free, and the machine has the address.
pub async fn bind_later(config: &Config, threads: &Threads, replica: &Replica) -> TcpListener {
    loop {
        sleep(BIND_INTERVAL).await;
        if let Ok(listener) = bind(config.listen, threads) {
            return listener;
        }
        // This replica can't run the leader's tasks yet, so hand over. Pick at random, because another member may be waiting too.
        let mut others = replica.members();
        others.retain(|info| replica.is_leader() && info.voter && !info.is_witness() && info.id != replica.id());
        let name = others.choose(&mut rand::rng()).map(|info| info.member.name.clone());
        if name.is_some() {
            let _ = replica.manage(Operation::Lead { name }, Instant::now() + BIND_INTERVAL).await;
        }
    }
}

/// Raft binds this address itself, but only after the cluster has added the member.
pub(super) fn check_peer_listener(config: &Config) -> Result<(), ConfigError> {
    let Some(address) = addresses::peer_listen(&config.cluster) else { return Ok(()) };
    std::net::TcpListener::bind(address).map(drop).map_err(|error| no_peer_listener(config, address, &error))
}

/// `port` and `host` are the flags of the port and the address.
pub(super) fn no_listener(
    port: &'static str,
    host: &'static str,
    address: SocketAddr,
    error: &io::Error,
) -> ConfigError {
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

fn no_peer_listener(config: &Config, address: SocketAddr, error: &io::Error) -> ConfigError {
    let flag = if config.cluster.peer_bind.is_some() { "--peer-bind-address" } else { "--peer-address" };
    no_listener(flag, flag, address, error)
}

pub(super) fn no_start(config: &Config, error: StartError) -> anyhow::Error {
    match error {
        StartError::Listen { address, source } => no_peer_listener(config, address, &source).into(),
        StartError::TooOld { has, own } if has <= LEVEL => {
            let problem = format!("the cluster is at feature level {has}, and can't return to {own}");
            ConfigError { flag: "--max-feature-level", problem, fix: "remove the flag".into() }.into()
        }
        error if config.witness.is_some() => anyhow::Error::new(error).context("failed to start the witness"),
        error => anyhow::Error::new(error).context("failed to start the replica"),
    }
}
