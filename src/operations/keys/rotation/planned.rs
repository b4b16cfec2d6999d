//! The operator's steps in a planned rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::Time;
use kontiki_auth::holders::records;
use kontiki_auth::revocations::Credential;
use kontiki_base::request::Query;
use kontiki_pki::inventory::{DATA_KEYS, Kind};
use kontiki_pki::join_token;
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_pki::rotation::machine::planned;
use kontiki_pki::rotation::{Rotation, generate};
use kontiki_storage::Transaction;
use tokio::task::spawn_blocking;

use super::foreign;
use super::record::{self, change, read_latest, refused};
use crate::keys::{checklist, conflict, holders};
use crate::{Server, join_tokens};

/// Starts rotating the keys named by the `key` parameters.
pub(super) async fn start(server: &Arc<Server>, caller: &Credential, query: &Query, waived: Vec<String>) -> Result<()> {
    let in_use = server.keys.in_use.load_full();
    let names = BTreeSet::from_iter(query.all("key"));
    let is_known =
        |name: &&&str| ["all", DATA_KEYS].contains(name) || Kind::ALL.iter().any(|kind| kind.name() == **name);
    if names.is_empty() || !names.iter().all(|name| is_known(&name)) {
        return Err(ApiError::bad_request("key: expected ca, front-proxy-ca, peer-ca, tokens, data-keys or all"));
    }
    if names.contains(DATA_KEYS) && !in_use.is_encrypted {
        return Err(conflict("there are no data keys without --encryption-provider-config"));
    }
    let is_named =
        |kind: &Kind| names.contains(kind.name()) || names.contains("all") && in_use.signers.contains_key(kind);
    let kinds = Vec::from_iter(Kind::ALL.into_iter().filter(is_named));

    let (before, members) = read_latest(server).await?;
    planned::check_start(&before, &kinds, &in_use.signers, &members).map_err(refused)?;
    checklist::check_no_emergency_is_due(server, &before)?;
    foreign::check_level(server, &kinds, &members).await?;

    let successors = record::generate(server, &before, kinds, false).await?;
    change(server, caller, &before, |_, members, next| {
        successors.iter().for_each(|successor| next.begin(successor.clone(), false, members));
        if in_use.is_encrypted && (names.contains(DATA_KEYS) || names.contains("all")) {
            next.data_keys = next.serial;
        }
        planned::waive(next, waived.iter().cloned());
        Ok(Transaction::default())
    })
    .await
}

/// Drops each old key that no holder needs anymore.
pub(super) async fn finish(server: &Arc<Server>, caller: &Credential, waived: Vec<String>) -> Result<()> {
    let (mut before, _) = read_latest(server).await?;
    before.waived.extend(waived.iter().cloned());
    let remaining = holders::remaining(server, &before).await?;
    change(server, caller, &before, |view, members, next| {
        let mut transaction = Transaction::default();
        planned::waive(next, waived.iter().cloned());
        for (kind, _) in remaining.iter().filter(|(_, holders)| holders.is_empty()) {
            // A member may have joined, or a client connected, since the holders were listed.
            if *kind != Kind::PeerCa {
                let is_waived = |holder: &str| records::is_waived(view, next, holder);
                let released = records::release(view, &next.slots[kind], Time::now().seconds, is_waived);
                let Some(unchanged) = released else { continue };
                transaction.conditions.push(unchanged);
            }
            let is_retired = planned::finish(next, *kind, members);
            if is_retired && *kind == Kind::Ca {
                let obsolete_tokens = join_token::of_other_authorities(view, &next.slots[kind].new);
                transaction.writes.extend(obsolete_tokens.flat_map(|key| join_tokens::deletions(view, &key)));
            }
        }
        Ok(transaction)
    })
    .await
}

/// Returns to the old keys. Where possible they are cross-signed by the new ones, which some clients may already trust alone.
pub(super) async fn abort(server: &Arc<Server>, caller: &Credential) -> Result<()> {
    let (before, _) = read_latest(server).await?;
    let task_server = server.clone();
    let rotation = before.clone();
    let cross_certificates =
        spawn_blocking(move || cross_sign_old_keys(&task_server, &rotation)).await.map_err(ApiError::internal)??;
    change(server, caller, &before, |_, _, next| {
        cross_certificates.iter().for_each(|(kind, cross)| next.abort(*kind, cross.clone()));
        Ok(Transaction::default())
    })
    .await
}

/// The keys that an abort reverses, each with its cross certificate if this replica can sign one.
fn cross_sign_old_keys(server: &Server, rotation: &Rotation) -> Result<BTreeMap<Kind, Option<String>>> {
    let dir = &server.shared_pki;
    let extra_keys = server.keys.outside_files();
    let keyring = Keyring::read(dir).map_err(ApiError::internal)?;
    let private_key = |public: &str| keyring.private_key(dir, public, &extra_keys);

    let mut cross_certificates = BTreeMap::new();
    for (kind, slot) in planned::slots_to_abort(rotation, |public| private_key(public).is_some()).map_err(refused)? {
        let keys = private_key(&slot.old).zip(private_key(&slot.new)).filter(|_| kind != Kind::Tokens);
        let cross = keys.and_then(|(old, new)| generate::cross(&slot.old, &old, &slot.new, &new).ok());
        cross_certificates.insert(kind, cross);
    }
    Ok(cross_certificates)
}
