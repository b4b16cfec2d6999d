//! Reads and writes the record of the cluster settings.

use std::collections::BTreeMap;

use kontiki_api::error::{ApiError, Result};
use kontiki_auth::revocations::Credential;
use kontiki_base::records::internal;
use kontiki_base::request::Query;
use kontiki_base::setup::{ClusterSettings, KEY, SetupRecord};
use kontiki_raft::Replica;
use kontiki_storage::{Transaction, View, level};

use crate::Server;
use crate::keys::{conflict, put, transact, unchanged};
use crate::members::check_level;

pub(super) fn read(view: &View) -> Result<Option<SetupRecord>> {
    Ok(internal::read(view, KEY)?)
}

/// The settings that machines inherit. A restored copy must not spread the original cluster's API address and backup location.
pub(crate) fn inheritable(server: &Server, view: &View) -> Result<ClusterSettings> {
    match read(view)? {
        Some(record) if record.cluster == server.context.replica.cluster() => Ok(record.settings),
        Some(_) => Err(conflict(
            "this cluster was restored or recovered, and its API address and backup location still belong to the \
             original cluster. If the original is gone for good, run `kontiki settings adopt` on a replica",
        )),
        None => Err(conflict(
            "this cluster has no settings from `kontiki init`. If that command was interrupted, run it again. Otherwise, \
             add replicas with `kontiki serve --join`, and workers with `kontiki kubeconfig bootstrap`",
        )),
    }
}

/// Stores an administrator's settings as those of this cluster. Storing the current settings again changes nothing.
pub(super) async fn store(server: &Server, caller: &Credential, query: &Query) -> Result<ClusterSettings> {
    if query.get("dryRun").is_some() {
        return Err(ApiError::bad_request("dryRun: the cluster settings have no dry run"));
    }
    let settings: ClusterSettings = serde_json::from_str(query.text("settings"))
        .map_err(|error| ApiError::bad_request(format!("settings: {error}")))?;
    let expected_generation: u64 =
        query.text("generation").parse().map_err(|_| ApiError::bad_request("generation: expected a number"))?;
    reject_any(&settings.problems())?;
    check_level(server, level::SETUP, "cluster settings need").await?;

    let replica = &server.context.replica;
    let decide = |view: &View| {
        let current = read(view)?;
        match &current {
            Some(current) if current.cluster == replica.cluster() && current.settings == settings => {
                return Ok((Transaction::default(), false));
            }
            Some(current) => reject_any(&current.settings.forbidden_changes(&settings))?,
            None => check_service_range(server, &settings)?,
        }
        let generation = current.map_or(0, |current| current.generation);
        if generation != expected_generation {
            return Err(conflict("the cluster settings have changed meanwhile: run the command again"));
        }

        let record = SetupRecord {
            cluster: replica.cluster(),
            generation: generation + 1,
            settings: settings.clone(),
            members: peer_addresses(replica),
        };
        Ok((write(view, &record), true))
    };
    let (_, has_changed) = transact(server, Some(caller), decide).await?;

    if has_changed {
        tracing::info!(user = caller.user.name, "stored the cluster settings");
    }
    Ok(settings)
}

/// Keeps the record's members current, so that a backup knows which machines must be off before a restore.
pub(super) fn update_members(view: &View, replica: &Replica) -> Option<Transaction> {
    // The status reports an unreadable record. Another cluster's record keeps that cluster's members.
    let record = read(view).ok().flatten().filter(|record| record.cluster == replica.cluster())?;
    let members = peer_addresses(replica);
    (members != record.members).then(|| write(view, &SetupRecord { members, ..record }))
}

fn check_service_range(server: &Server, settings: &ClusterSettings) -> Result<()> {
    let range = settings.service_range;
    if server.context.settings.service_ranges.iter().any(|served| served.trunc() == range.into()) {
        return Ok(());
    }
    reject_any(&[format!("the Service range {range} differs from this replica's --service-cluster-ip-range")])
}

fn reject_any(problems: &[String]) -> Result<()> {
    if problems.is_empty() { Ok(()) } else { Err(ApiError::bad_request(problems.join("; "))) }
}

fn peer_addresses(replica: &Replica) -> BTreeMap<String, String> {
    replica.members().into_iter().map(|info| (info.member.name, info.member.address)).collect()
}

fn write(view: &View, record: &SetupRecord) -> Transaction {
    Transaction { conditions: vec![unchanged(view, KEY)], writes: vec![put(KEY, record)] }
}
