//! `kontiki serve --witness`: a member that votes and keeps the encrypted log (docs/getting-started/witness.md). It runs Raft on one
//! thread, and nothing of the API server.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use kontiki_api::version;
use kontiki_pki::witness as credentials;
use kontiki_raft::{Replica, Resident, resident};
use prometheus::{Registry, TextEncoder};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::checks::{self, Baseline, Checks, ReadFlags};
use super::data_dir::{DataDirLock, ReplacementWatch};
use super::join::{self, Joining};
use super::ready::first_quorum;
use super::records::{Notes, Past};
use super::shutdown::StopSignals;
use super::start::{check_peer_listener, no_listener, no_start};
use super::target::JoinTarget;
use super::{addresses, certificates, threads};
use kontiki_base::daemon::monitor::{self, Monitored};
use kontiki_base::daemon::{listen, service};
use kontiki_server::config::{Config, ConfigError, Witness};
use kontiki_server::metrics::state::{process_metrics, timing_metrics};

/// Runs a witness until it fails or gets a signal.
pub fn run(config: &Config, witness: &Witness) -> anyhow::Result<()> {
    run_with(config, witness, None)
}

pub fn run_with(config: &Config, witness: &Witness, read_flags: Option<ReadFlags>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(serve(config, witness, read_flags));
    runtime.shutdown_timeout(threads::SHUTDOWN_TIMEOUT);
    result
}

async fn serve(config: &Config, witness: &Witness, read_flags: Option<ReadFlags>) -> anyhow::Result<()> {
    let mut signals = StopSignals::listen()?;
    let hangup = signal(SignalKind::hangup())?;
    let _lock = DataDirLock::take(&config.data_dir)?;
    let metrics_listener = witness.metrics_address.map(bind).transpose()?;
    let baseline = Baseline::take(config, read_flags);
    // The next start continues an interrupted one.
    let (replica, joining) = tokio::select! {
        started = Box::pin(start(config, witness)) => started?,
        _ = signals.next() => return Ok(()),
    };
    let replacement = ReplacementWatch::start(&config.data_dir)?;
    let _checks = Checks::start(baseline, &replica, None);
    let ready = CancellationToken::new();
    let registry = Registry::new();
    replica.register_metrics(&registry)?;
    kontiki_base::stderr::register_metrics(&registry);
    kontiki_operations::diagnostics::recent_log::register_metrics(&registry);
    let observed = Arc::new(Observed { replica: replica.clone(), registry, ready: ready.clone() });
    let _calls = super::keys::witness::serve(&replica, config, observed.clone());
    if let Some(metrics_listener) = metrics_listener {
        kontiki_base::tasks::spawn(
            "serves metrics",
            &CancellationToken::new(),
            monitor::serve(metrics_listener, observed),
        );
    }
    let stopped = tokio::select! {
        Err(error) = get_ready(config, &replica, joining, &ready) => Err(error),
        never = reload_certificates(config, &replica, hangup) => match never {},
        reason = checks::record_failure(&replica, config) => Err(anyhow!("the witness has failed: {reason}")),
        reason = signals.next() => {
            tracing::info!(reason, "stopping");
            service::notify(service::STOPPING);
            Ok(())
        }
    };
    replacement.check().await;
    replica.shutdown().await;
    stopped
}

fn bind(address: std::net::SocketAddr) -> Result<TcpListener, ConfigError> {
    const FLAG: &str = "--metrics-bind-address";
    listen::bind(address).map_err(|error| no_listener(FLAG, FLAG, address, &error))
}

async fn start(config: &Config, witness: &Witness) -> anyhow::Result<(Replica, Option<Joining>)> {
    let resident = resident(&config.data_dir).map_err(|error| no_start(config, error))?;
    check_directory(config, resident.as_ref())?;
    addresses::check_peers(config, resident.is_some())?;
    check_peer_listener(config)?;
    let mut joining = match join::prepare(config, resident.as_ref()).await? {
        Some(attempt) => Some(attempt.enter(config, &mut Notes::default()).await?),
        None if resident.is_some() => None,
        None => bail!(
            "{} has no data, and a witness can only join a cluster: use --join, and --token with the result of `kontiki \
             token create --witness`. If it was a member before, run `kontiki member remove {}` first",
            config.data_dir.display(),
            config.name
        ),
    };
    let mut raft = kontiki_raft::Config::new(&config.name, &config.data_dir).for_witness();
    raft.version = version::OWN.into();
    raft.may_found = false;
    raft.invitation = joining.as_ref().and_then(|joining| joining.invitation.clone());
    raft.peer_address = config.cluster.peer_address.clone().unwrap_or_default();
    raft.peer_listen = addresses::peer_listen(&config.cluster);
    raft.hints.clone_from(&config.cluster.hints);
    raft.tls = Some(credentials::open(&config.own_pki())?);
    raft.limits.catch_up_bytes = witness.log_budget.unwrap_or(raft.limits.catch_up_bytes);
    let replica = Replica::start(raft).await.map_err(|error| no_start(config, error))?;
    if let Some(joining) = &mut joining {
        joining.note_data(&config.data_dir)?;
    }
    Ok((replica, joining))
}

/// A witness must not keep what a replica has left behind.
pub(super) fn check_directory(config: &Config, resident: Option<&Resident>) -> Result<(), ConfigError> {
    let problem = match (resident, credentials::shared_key(&config.own_pki())) {
        (Some(resident), _) if !resident.is_witness => {
            format!("{} has the data of the replica {}", config.data_dir.display(), resident.name)
        }
        (_, Some(key)) => format!("{} is a key that only replicas may have", key.display()),
        _ => return Ok(()),
    };
    Err(ConfigError { flag: "--witness", problem, fix: "use an empty --data-dir, or remove the flag".into() })
}

/// Finishes the join, and reports when the vote of this witness counts. Fails if the data belongs to another cluster than
/// the target of `--join`.
async fn get_ready(
    config: &Config,
    replica: &Replica,
    joining: Option<Joining>,
    ready: &CancellationToken,
) -> anyhow::Result<Infallible> {
    let votes = async {
        if let Some(joining) = joining {
            joining.finish_as_witness(replica, config).await;
        }
        first_quorum(replica).await;
    };
    // A witness lacks the CA of the API, so only the token identifies the target.
    match JoinTarget::follow(config, "", replica, Past::Shared, ready) {
        None => votes.await,
        Some(target) => tokio::select! {
            () = votes => {}
            error = target.contradicts(replica) => return Err(error),
        },
    }
    ready.cancel();
    announce!(
        "Kontiki {} is ready: {} is a witness of the cluster {:016x}",
        version::OWN,
        config.name,
        replica.cluster()
    );
    service::notify(service::READY);
    pending().await
}

/// Reads the files again, periodically and on SIGHUP.
async fn reload_certificates(config: &Config, replica: &Replica, mut hangup: Signal) -> Infallible {
    loop {
        let _ = timeout(certificates::CHECK_INTERVAL, hangup.recv()).await;
        let reload = || anyhow::Ok(replica.renew_tls(&credentials::open(&config.own_pki())?)?);
        match reload() {
            Ok(false) => {}
            Ok(true) => tracing::info!("reloaded the certificates for peers"),
            Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to reload certificates"),
        }
    }
}

struct Observed {
    replica: Replica,
    registry: Registry,
    /// Cancelled when the start has ended.
    ready: CancellationToken,
}

impl Monitored for Observed {
    fn metrics(&self) -> anyhow::Result<String> {
        let mut text = TextEncoder::new().encode_to_string(&self.registry.gather())?;
        timing_metrics(&mut text, &self.replica)?;
        process_metrics(&mut text)?;
        Ok(text)
    }

    fn check_live(&self) -> Result<(), &'static str> {
        self.replica.is_alive().then_some(()).ok_or("Raft has stopped or hangs")
    }

    fn check_ready(&self) -> Result<(), &'static str> {
        self.check_live()?;
        self.ready.is_cancelled().then_some(()).ok_or("this witness is starting")?;
        self.replica.obstacle().map_or(Ok(()), Err)?;
        let follows = self.replica.has_quorum() && self.replica.leadership().borrow().leader.is_some();
        follows.then_some(()).ok_or("this witness has no leader")
    }
}
