//! Connects `kontiki_backup` to a replica: implements its [`Site`] trait (clock, store and credentials), and runs its jobs.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use kontiki_api::time::unix_micros;
use kontiki_api::version;
use kontiki_backup::Retention;
use kontiki_backup::credentials::{Credentials, SIGNING_KEY_FLAG};
use kontiki_backup::files::{Files, Guarded};
use kontiki_backup::location::Location;
use kontiki_backup::location::cipher::Key;
use kontiki_backup::repository::Repository;
use kontiki_backup::sender::{Backup, Job, SEGMENT_INTERVAL, Settings, Site, TICK, declare_misconfigured};
use kontiki_base::tasks;
use kontiki_history::History;
use kontiki_pki::ClusterPki;
use kontiki_pki::inventory::{Kind, key_ids};
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_raft::Replica;
use kontiki_storage::{Archive, Encryption, Outcome, Revision, Store, Transaction, View};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::loops::MAX_STALL;
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_operations::keys::is_backup_key_revoked;
use kontiki_operations::status::off_site::LOCAL_GAP;
use kontiki_server::config::{Config, Snapshots};

/// Download rate limits for verifying the backup. A bucket may be behind a slow link.
const BUCKET_BYTES_PER_SECOND: u64 = 4 << 10;
const DIRECTORY_BYTES_PER_SECOND: u64 = 400 << 10;
const CLIENT_CA_FLAG: &str = "client-ca-file";

struct ReplicaSite {
    replica: Replica,
    history: Option<Arc<History>>,
    credentials: watch::Receiver<Option<Credentials>>,
    /// The content of `--encryption-provider-config`.
    encryption_config: Option<watch::Receiver<Vec<u8>>>,
    /// The backup directory and the data directory, if the backup is local.
    directories: Option<[PathBuf; 2]>,
    runtime: Handle,
    started: std::time::Instant,
    stopping: CancellationToken,
}

impl ReplicaSite {
    fn of(server: &Server) -> ReplicaSite {
        ReplicaSite {
            replica: server.context.replica.clone(),
            history: None,
            credentials: server.status.credentials.subscribe(),
            encryption_config: None,
            directories: None,
            runtime: Handle::current(),
            started: std::time::Instant::now(),
            stopping: server.context.serving.clone(),
        }
    }

    /// Runs async work from a job's blocking thread. Fails if the replica stops first.
    fn wait<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        self.runtime.block_on(self.stopping.run_until_cancelled(work)).context("this replica is shutting down")?
    }
}

impl Site for ReplicaSite {
    fn now(&self) -> u64 {
        unix_micros()
    }

    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn cluster(&self) -> u64 {
        self.replica.cluster()
    }

    fn name(&self) -> &str {
        self.replica.name()
    }

    fn replicas(&self) -> Vec<String> {
        self.replica.members().into_iter().filter(|info| !info.is_witness()).map(|info| info.member.name).collect()
    }

    fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    fn has_quorum(&self) -> bool {
        self.replica.has_quorum() && !self.stopping.is_cancelled()
    }

    fn view(&self) -> View {
        self.replica.store().view()
    }

    fn fresh_view(&self) -> anyhow::Result<View> {
        self.wait(async { Ok(kontiki_store::fresh_view(&self.replica, store_deadline(&self.replica)).await?) })
    }

    fn commit(&self, transaction: Transaction) -> anyhow::Result<Option<Revision>> {
        let outcome =
            self.wait(async { Ok(self.replica.propose(transaction, store_deadline(&self.replica)).await?) })?;
        Ok(if let Outcome::Committed { revision } = outcome { Some(revision) } else { None })
    }

    fn archive(&self, taken_at: u64) -> Archive {
        self.replica.archive(taken_at, version::OWN)
    }

    fn history(&self) -> Option<&History> {
        self.history.as_deref()
    }

    fn encryption(&self) -> Encryption {
        self.replica.store().encryption().clone()
    }

    fn credentials(&self) -> Option<Credentials> {
        let text = |content: &watch::Receiver<Vec<u8>>| kontiki_pki::text::decode(&content.borrow());
        Some(Credentials {
            encryption: self.encryption_config.as_ref().map(text),
            ..self.credentials.borrow().clone()?
        })
    }

    fn gaps(&self) -> Vec<String> {
        let device = |path: &PathBuf| path.metadata().ok().map(|value| value.dev());
        let shared = self.directories.iter().filter(|[backup, data]| device(backup) == device(data));
        shared.map(|_| LOCAL_GAP.to_owned()).collect()
    }
}

fn settings(snapshots: &Snapshots, config: Option<&Config>) -> Settings {
    let options = config.map(|config| config.backup.clone()).unwrap_or_default();
    let interval = snapshots.interval.as_secs().try_into().unwrap_or(u32::MAX);
    Settings {
        retention: Retention {
            interval,
            keep: snapshots.keep.try_into().unwrap_or(u16::MAX),
            hourly: options.keep_hourly,
            daily: options.keep_daily,
            weekly: options.keep_weekly,
        },
        history_retention: config.map_or(Duration::ZERO, |config| config.history_retention),
        bytes_per_second: match snapshots.location {
            Location::Local(_) => DIRECTORY_BYTES_PER_SECOND,
            Location::S3(_) => BUCKET_BYTES_PER_SECOND,
        },
    }
}

/// Creates the backup sender and stores it in `server.status`. [`start`] runs it.
pub(super) fn prepare(
    server: &Server,
    config: &Config,
    pki: &ClusterPki,
    encryption_config: Option<watch::Receiver<Vec<u8>>>,
) {
    let Some(snapshots) = &config.snapshots else { return };
    let location = &snapshots.location;
    if snapshots.key.is_none() {
        tracing::warn!(
            "without --snapshot-encryption-key-file, {location} receives all objects unencrypted, and the CAs and keys \
             are not backed up"
        );
    }
    let history = (!config.history_retention.is_zero()).then(|| server.archive.history().clone());
    if history.is_none() {
        tracing::warn!("with --history-retention 0, this replica sends only snapshots to {location}");
    }
    note_credentials(server, config, pki, true);
    let directories =
        if let Location::Local(dir) = location { Some([dir.clone(), config.data_dir.clone()]) } else { None };
    let site = Arc::new(ReplicaSite { history, encryption_config, directories, ..ReplicaSite::of(server) });
    let mut repository = snapshots.repository(server.context.replica.cluster());
    let store = server.context.replica.store().clone();
    let files = repository.files.clone();
    repository.files = guarded(store, files, snapshots.key.as_ref());
    server.status.backup.store(Some(Arc::new(Backup::new(site, repository, settings(snapshots, Some(config))))));
}

fn has_revoked(store: &Store, key: Option<&Key>) -> bool {
    key.is_some_and(|key| is_backup_key_revoked(&store.view(), &key.fingerprint()))
}

/// Wraps the backup location so that uploads fail once `key` is revoked.
fn guarded(store: Store, files: Arc<dyn Files>, key: Option<&Key>) -> Arc<dyn Files> {
    let key = key.cloned();
    let check = move || {
        if has_revoked(&store, key.as_ref()) {
            Err(std::io::Error::other("the backup's key was on a stolen machine"))
        } else {
            Ok(())
        }
    };
    Arc::new(Guarded { files, check })
}

/// Resumes a backup that is paused for a revoked key, if the operator has put a new key into the key file.
pub(super) fn renew_key(server: &Server, config: &Config) {
    let store = server.context.replica.store();
    let current = &server.status.backup;
    let Some(paused) = current.load_full().filter(|backup| has_revoked(store, backup.repository.keys.first())) else {
        return;
    };
    let key = config.backup.key_file.as_deref().and_then(|path| Key::read(path).ok());
    let Some((key, snapshots)) = key.filter(|key| !has_revoked(store, Some(key))).zip(config.snapshots.as_ref()) else {
        return;
    };
    server.archive.backup.iter().for_each(|source| source.later_keys.lock().push(key.clone()));
    let files = guarded(store.clone(), snapshots.location.files(), Some(&key));
    current.store(Some(Arc::new(paused.with(Repository { files, keys: vec![key], ..paused.repository.clone() }))));
    tracing::info!("the backup continues with its new key");
}

/// Starts a backup of snapshots only, without changes or credentials. Used by the released `loops::start`.
pub(super) fn start_snapshots(server: &Server, snapshots: &Snapshots) {
    let repository = snapshots.repository(server.context.replica.cluster());
    let backup = Arc::new(Backup::new(Arc::new(ReplicaSite::of(server)), repository, settings(snapshots, None)));
    run(server, move || Some(backup.clone()));
}

/// Starts the backup jobs. Without a backup, publishes the configuration error, if any, for the status.
pub(super) fn start(server: &Arc<Server>, config: &Config) {
    if server.status.backup.load().is_some() {
        let task_server = server.clone();
        let is_paused = move |backup: &Backup, server: &Server| {
            has_revoked(server.context.replica.store(), backup.repository.keys.first())
        };
        return run(server, move || {
            task_server.status.backup.load_full().filter(|backup| !is_paused(backup, &task_server))
        });
    }
    let why = config.backup.error.as_ref().map(|error| error.to_string()).unwrap_or_default();
    if !why.is_empty() {
        tracing::error!("this replica sends no backup: {why}");
    }
    let site = Arc::new(ReplicaSite::of(server));
    let why = Arc::<str>::from(why);
    tasks::spawn_finite("publishes that there is no backup", &server.context.serving, async move {
        loop {
            let site = site.clone();
            let why = why.clone();
            if let Ok(Ok(())) = spawn_blocking(move || declare_misconfigured(&*site, &why)).await {
                return;
            }
            sleep(TICK).await;
        }
    });
}

/// Starts a task for each job. `backup` returns `None` while the backup is paused.
fn run(server: &Server, backup: impl Fn() -> Option<Arc<Backup>> + Clone + Send + Sync + 'static) {
    for job in Job::ALL {
        let backup = backup.clone();
        tasks::spawn_restarting(job.name(), &server.context.serving, move || repeat(backup.clone(), job));
    }
}

async fn repeat(backup: impl Fn() -> Option<Arc<Backup>>, job: Job) {
    loop {
        if matches!(job, Job::Claims | Job::Metrics) {
            tasks::progress(MAX_STALL);
        }
        if let Some(current) = backup()
            && let Err(Ok(panic)) =
                spawn_blocking(move || current.step(job)).await.map_err(|error| error.try_into_panic())
        {
            std::panic::resume_unwind(panic);
        }
        sleep(TICK).await;
    }
}

/// Updates the credentials that the backup includes. Call this after loading the shared PKI files. If reading fails, the backup
/// keeps the previous credentials.
pub(super) fn note_credentials(server: &Server, config: &Config, in_use: &ClusterPki, with_token_keys: bool) {
    if config.snapshots.is_some() {
        let credentials = &server.status.credentials;
        let before = credentials.borrow().clone().filter(|_| !with_token_keys);
        match read_credentials(server.context.replica.cluster(), config, in_use, before) {
            Ok(value) => drop(credentials.send_replace(Some(value))),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "failed to read the CAs and keys for the backup")
            }
        }
    }
}

/// Reads the shared PKI files, and the files of flags that aren't copies of them. If `before` is given, the service account keys are
/// taken from it, because the replica hasn't reloaded them.
fn read_credentials(
    cluster: u64,
    config: &Config,
    in_use: &ClusterPki,
    before: Option<Credentials>,
) -> anyhow::Result<Credentials> {
    let dir = &in_use.dir;
    let mut files = kontiki_pki::pack(&in_use.dir)?;
    let signing_keys = |pki: &ClusterPki| {
        [&pki.authority.certificate, &pki.peer_authority.certificate, &pki.service_account_key].map(String::clone)
    };
    ensure!(
        signing_keys(&ClusterPki::open(dir)?) == signing_keys(in_use) && kontiki_pki::pack(dir)? == files,
        "{} is being changed",
        dir.display()
    );
    let read =
        |paths: &[&PathBuf]| paths.iter().map(|path| kontiki_pki::read(Path::new(path))).collect::<Result<Vec<_>, _>>();
    let accounts = &config.authentication.service_accounts;
    let keyring = Keyring::read(dir)?;
    let is_rotated = |kind, content: &str| keyring.slot_of(kind, content).is_some() && key_ids(content).count() == 1;
    let mut flags = match before {
        Some(before) => {
            files.retain(|name, _| !name.starts_with("sa."));
            files.extend(before.pki.into_iter().filter(|(name, _)| name.starts_with("sa.")));
            before.flags
        }
        None => {
            let [signing, verifying] =
                [Vec::from_iter(&accounts.signing_key_file), Vec::from_iter(&accounts.key_files)];
            let flags = [
                (SIGNING_KEY_FLAG.to_owned(), read(&signing)?),
                ("service-account-key-file".to_owned(), read(&verifying)?),
            ];
            let is_shared = |content: &String| {
                is_rotated(Kind::Tokens, content)
                    || Kind::Tokens.files().iter().any(|name| files.get(*name) == Some(content))
            };
            let are_shared = flags.iter().all(|(_, contents)| contents.iter().all(is_shared));
            BTreeMap::from_iter(flags.into_iter().filter(|_| !are_shared))
        }
    };
    let mut clients = read(&Vec::from_iter(&config.authentication.client_ca_file))?;
    clients.retain(|content| files.get("ca.crt") != Some(content) && !is_rotated(Kind::Ca, content));
    flags.insert(CLIENT_CA_FLAG.to_owned(), clients);
    flags.retain(|_, contents| !contents.is_empty());
    Ok(Credentials { cluster, pki: files, encryption: None, flags })
}

/// Waits briefly until the changes so far are backed up. This may be the last running replica.
pub(super) async fn finish(server: &Server) {
    let Some(backup) = server.status.backup.load_full() else { return };
    let final_view = server.context.replica.store().view();
    let waiting = async {
        loop {
            let backup = backup.clone();
            let final_view = final_view.clone();
            if !spawn_blocking(move || backup.awaits(&final_view)).await.unwrap_or(false) {
                return;
            }
            sleep(TICK / 10).await;
        }
    };
    // `warn_of_unsent_changes` reports a timeout.
    let _ = timeout(SEGMENT_INTERVAL + 2 * TICK, waiting).await;
}

/// Warns if the backup is behind. Call this at shutdown, after the last request.
pub(super) async fn warn_of_unsent_changes(server: &Server) {
    let Some(source) = &server.archive.backup else { return };
    if server.status.lacks_changes(&server.context.replica, TICK).await != Some(false) {
        tracing::warn!("{} is missing the latest changes until a running replica sends them", source.repository.files);
    }
}
