//! The last phase of the startup: from a running Raft member to a replica that is ready and runs its background tasks.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use kontiki_api::release::Release;
use kontiki_api::version;
use kontiki_base::daemon::service;
use kontiki_base::tasks;
use kontiki_operations::{Server, faults};
use kontiki_raft::{BarrierError, Replica};
use kontiki_server::config::Config;

use crate::join::Joining;
use crate::loops::Identity;
use crate::pki::Pki;
use crate::record_writer::RecordWriter;
use crate::store_deadline;
use crate::target::JoinTarget;
use crate::{START_RETRY_INTERVAL, backup, catch_up, keys, loops, release};

/// Waits until the replica is up to date, creates bootstrap objects, prints the ready message, and starts the
/// background tasks. Fails if the data belongs to another cluster than the target of `--join`, or if the replica
/// can't serve the release of its cluster.
pub(crate) async fn get_ready(
    server: &Arc<Server>,
    config: &Config,
    pki: &Pki,
    identity: &Arc<Identity>,
    (joining, is_new): (Option<Joining>, bool),
    (mut writer, mut keys): (RecordWriter, keys::Follower),
) -> anyhow::Result<Infallible> {
    let replica = &server.context.replica;
    let progress = joining.is_some().then(|| catch_up::log_progress(replica));
    match JoinTarget::follow(config, &pki.cluster.authority.certificate, replica, writer.past(), &server.stopping) {
        None => first_quorum(replica).await,
        Some(target) => {
            tokio::select! {
                () = first_quorum(replica) => {}
                error = target.contradicts(replica) => return Err(error),
            }
            target.confirm(writer.past()).await?;
        }
    }

    drop(progress);
    // Record which cluster the credentials belong to before acknowledging any write (see `founding`).
    writer.write_files().await;
    let mut follower = release::Follower::begin(server, config, is_new).await?;
    // Apply a rotation that this replica missed. On failure, the task below retries, and the status reports the problem.
    keys.step().await;
    tasks::spawn("follows revocations and rotations", &server.context.serving, keys.run());
    server.health.set_caught_up();
    if let Some(joining) = joining {
        tasks::spawn_finite("finishes the join", &server.stopping, joining.finish(server.clone(), config.clone()));
    }
    writer.publish().await;
    while !follower.step(replica.store().view()).await? {
        tokio::time::sleep(START_RETRY_INTERVAL).await;
    }
    while let Err(error) = loops::ensure_service(server, identity).await {
        tracing::warn!(%error, "failed to create bootstrap objects");
        tokio::time::sleep(START_RETRY_INTERVAL).await;
    }
    writer.write_files().await;
    server.health.set_bootstrapped();
    tasks::spawn("injects faults", &server.stopping, faults::execute_orders(server.clone()));
    loops::clocks::load(server, &config.data_dir);
    loops::start(server, identity.clone(), None);
    backup::start(server, config);
    super::theft_markers::start(server, config);
    loops::start_watching(server);
    let (failure, failed) = tokio::sync::oneshot::channel();
    let keeping = async move { drop(failure.send(writer.run(follower).await)) };
    tasks::spawn_finite("publishes settings and tracks the Kubernetes version", &server.context.serving, keeping);
    announce(config, pki, server.context.gates().release());
    service::notify(service::READY);
    match failed.await {
        Ok(error) => Err(error),
        Err(_) if server.context.serving.is_cancelled() => pending().await,
        // The replica would go on serving a release that its cluster has left.
        Err(_) => anyhow::bail!("the task that tracks the Kubernetes version has panicked"),
    }
}

pub(crate) async fn first_quorum(replica: &Replica) {
    loop {
        match replica.read_barrier(store_deadline(replica)).await {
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
    let name = &config.name;
    let url = config.local_url();
    announce!("Kontiki {} is ready: {name} serves Kubernetes {} at {url}{steps}", version::OWN, release.git_version());
}
