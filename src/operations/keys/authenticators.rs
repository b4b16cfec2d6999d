//! Tracks the credentials that don't depend on the cluster's keys: static tokens, and those of external issuers.
//!
//! Each replica registers its static tokens and reports its authenticators (`kontiki_auth::stolen_tokens` defines the terms).
//! [`Exposure`] summarizes the reports for the emergency's confirmation prompt and checklist.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_api::error::Result;
use kontiki_auth::revocations::is_key_revoked;
use kontiki_auth::stolen_tokens::{self, AuthenticatorReport, Epoch, bootstrap_token_of, epoch_id};
use kontiki_pki::inventory::{KeyId, Kind, first_id, key_ids};
use kontiki_pki::rotation::ownership::exposed_part;
use kontiki_pki::rotation::{Member, Rotation};
use kontiki_raft::NodeId;
use kontiki_storage::{Revision, Transaction, View, Write};
use kontiki_store::decode_stored;
use kontiki_store::rules::REVOCATIONS;
use serde::{Deserialize, Serialize};

use super::revocations::{BOOTSTRAP_TOKENS, MAX_DELETIONS};
use super::{TABLE, current, members, transact};
use crate::Server;

const EXTERNAL_CA: &str = "client certificates from an external CA";

/// The credentials that replacing the cluster's keys doesn't invalidate.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Exposure {
    /// Whether the feature level guarantees that every member rejects revoked static tokens.
    pub revokes_static_tokens: bool,
    /// The replicas that have, or may have, static tokens.
    pub token_files: BTreeMap<String, TokenFile>,
    /// Descriptions of credentials from external issuers, each with the replicas that accept them.
    pub external: BTreeMap<String, BTreeSet<String>>,
}

/// The state of a replica's `--token-auth-file`.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TokenFile {
    /// The replica hasn't reported, because it runs an older release. It may accept stolen tokens.
    Unknown,
    /// The file has tokens that an emergency revoked.
    Revoked,
    Valid,
}

pub fn exposure(server: &Server, view: &View) -> Exposure {
    let members = members(&server.context.replica, view);
    let own_keys = own_keys(&current(server, view).unwrap_or_default(), &members);
    let is_external = |id: &KeyId| !own_keys.contains(id) && !is_key_revoked(view, id);
    let epoch = epoch_id(view).ok();

    let mut exposure = Exposure { revokes_static_tokens: view.level() >= stolen_tokens::LEVEL, ..Exposure::default() };
    for member in members.iter().filter(|member| !member.is_witness) {
        let report = AuthenticatorReport::read(view, member.id);
        let token_file = match &report {
            None => Some(TokenFile::Unknown),
            Some(report) if report.static_tokens == 0 => None,
            Some(report) if report.revoked_tokens == 0 && Some(&report.epoch) == epoch.as_ref() => {
                Some(TokenFile::Valid)
            }
            Some(_) => Some(TokenFile::Revoked),
        };
        exposure.token_files.extend(token_file.map(|state| (member.name.clone(), state)));

        let mut external = report.unwrap_or_default().external;
        if member.report.iter().flat_map(|report| &report.trusted).any(is_external) {
            external.push(EXTERNAL_CA.to_owned());
        }
        for description in external {
            exposure.external.entry(description).or_default().insert(member.name.clone());
        }
    }
    exposure
}

/// The keys that an emergency retires.
fn own_keys(rotation: &Rotation, members: &[Member]) -> BTreeSet<KeyId> {
    let reported = members.iter().flat_map(|member| &member.report).flat_map(|report| &report.signers);
    let reported = Vec::from_iter(reported.map(|(kind, file)| exposed_part(*kind, file, true)));
    let rotated = rotation.slots.values().flat_map(|slot| slot.all());
    reported.iter().map(String::as_str).chain(rotated).flat_map(key_ids).collect()
}

/// The CA that the rotation replaces or has replaced in an emergency.
pub(crate) fn stolen_ca(rotation: &Rotation) -> Option<KeyId> {
    first_id(&rotation.slots.get(&Kind::Ca).filter(|slot| slot.is_stolen)?.old)
}

/// The writes with which an emergency revokes static tokens and bootstrap tokens. `rotation` already has the emergency.
pub(super) fn revoke_tokens(
    view: &View,
    rotation: &Rotation,
    members: &[Member],
    kept: &BTreeSet<NodeId>,
) -> Vec<Write> {
    let has_registered = |member: &Member| member.is_witness || AuthenticatorReport::read(view, member.id).is_some();
    let mut epoch = Epoch::new(stolen_ca(rotation), kept.clone());
    epoch.knows_all_tokens = members.iter().all(has_registered);
    begin_epoch(view, &epoch)
}

/// Like [`revoke_tokens`], for state that was restored from before the emergency.
pub(super) fn revoke_restored_tokens(view: &View, rotation: &Rotation) -> Vec<Write> {
    begin_epoch(view, &Epoch::new(stolen_ca(rotation), BTreeSet::new()))
}

fn begin_epoch(view: &View, epoch: &Epoch) -> Vec<Write> {
    // Bootstrap tokens are also deleted, but a manifest that is applied again would recreate them.
    let secrets = view.prefix(BOOTSTRAP_TOKENS).take(MAX_DELETIONS);
    let tokens = Vec::from_iter(secrets.filter_map(|record| bootstrap_token_of(&decode_stored(record).ok()?)));
    epoch.begin(view, &tokens)
}

/// Keeps this replica's tokens registered, and its report up to date.
#[derive(Default)]
pub struct Reporter {
    /// The inputs for which nothing was left to write.
    settled: Option<Inputs>,
    logged_revoked_tokens: usize,
}

#[derive(PartialEq)]
struct Inputs {
    revocations: Revision,
    keys: Revision,
    external: Vec<String>,
}

impl Reporter {
    /// Writes whatever is missing. Needs no quorum if nothing is.
    pub async fn update(&mut self, server: &Server) -> Result<()> {
        let replica = &server.context.replica;
        loop {
            let view = replica.store().view();
            let external = server.context.authenticator.external_tokens();
            let inputs = Some(Inputs { revocations: view.changed(REVOCATIONS), keys: view.changed(TABLE), external });
            if inputs == self.settled {
                return Ok(());
            }
            if missing_writes(server, &view).is_empty() {
                self.settled = inputs;
                self.log_revoked_tokens(&AuthenticatorReport::read(&view, replica.id()).unwrap_or_default());
                return Ok(());
            }
            drop(view);

            let decide =
                |view: &View| Ok((Transaction { conditions: Vec::new(), writes: missing_writes(server, view) }, ()));
            transact(server, None, decide).await?;
        }
    }

    fn log_revoked_tokens(&mut self, report: &AuthenticatorReport) {
        if report.revoked_tokens > self.logged_revoked_tokens {
            tracing::warn!(
                count = report.revoked_tokens,
                "--token-auth-file has tokens that an emergency key rotation revoked: replace them, and restart this replica"
            );
        }
        self.logged_revoked_tokens = report.revoked_tokens;
    }
}

fn missing_writes(server: &Server, view: &View) -> Vec<Write> {
    // Wait until the leader has rebuilt the rotation after a restore, and until unreadable records are reset.
    let Some(rotation) = current(server, view) else { return Vec::new() };
    let Ok(epoch) = Epoch::read(view) else { return Vec::new() };

    // An emergency has no epoch if an older release ran it, or if the leader began it to replace retired keys.
    let stolen_ca = stolen_ca(&rotation);
    if stolen_ca.is_some() && stolen_ca != epoch.and_then(|epoch| epoch.stolen_ca) {
        return Epoch::new(stolen_ca, BTreeSet::new()).begin(view, &[]);
    }

    let replica = &server.context.replica;
    let mut writes = server.context.authenticator.register_tokens(view, replica.id()).unwrap_or_default();
    if !writes.is_empty() {
        let member_ids = replica.members().into_iter().map(|info| info.id).chain([replica.id()]);
        let needed = BTreeSet::from_iter(member_ids.map(AuthenticatorReport::key));
        let obsolete = view.prefix(stolen_tokens::REPORTS).filter(|record| !needed.contains(record.key.as_str()));
        writes.extend(obsolete.map(|record| Write::Delete { key: record.key.clone() }));
    }
    writes
}
