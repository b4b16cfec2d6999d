//! The emergency: replaces all keys at once after a theft.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_api::error::Result;
use kontiki_auth::revocations::{Credential, Subject, is_key_revoked};
use kontiki_base::records::internal;
use kontiki_base::request::Query;
use kontiki_pki::inventory::Kind;
use kontiki_pki::join_token;
use kontiki_pki::rotation::machine::Refusal;
use kontiki_pki::rotation::machine::emergency::{self, KeptMembers};
use kontiki_pki::rotation::{Member, Report, Rotation};
use kontiki_storage::{Transaction, View, Write};
use tokio::time::{Instant, sleep};

use super::record::{change_with, generate, refused, retire, stored_rotation, write};
use super::{STALL_TIMEOUT, foreign, membership};
use crate::Server;
use crate::keys::revocations::{BOOTSTRAP_TOKENS, MAX_DELETIONS, SIGNING_REQUESTS};
use crate::keys::{REPORTS, authenticators, members, report, transact, try_current, unchanged};

/// Deletes up to [`MAX_DELETIONS`] of the tokens and signing requests with which a thief could get a credential of the new keys.
pub fn ways_back(view: &View) -> Vec<Write> {
    let prefixes = [join_token::key("").to_string(), BOOTSTRAP_TOKENS.to_owned(), format!("{SIGNING_REQUESTS}/")];
    let records = prefixes.iter().flat_map(|prefix| view.prefix(prefix)).take(MAX_DELETIONS);
    records.map(|record| Write::Delete { key: record.key.clone() }).collect()
}

/// The next transaction that stores a rotation from the leader's files, after a restore or a recovery.
///
/// If the state is from before the files' emergency, it still has the thief's tokens, which are deleted and revoked. The rotation
/// is written with the last batch, so that the next leader continues after a crash.
pub fn write_adopted(view: &View, rotation: &Rotation, by: &str) -> Transaction {
    let mut transaction = write(view, rotation, by);
    let predates_emergency = authenticators::stolen_ca(rotation).is_some_and(|id| !is_key_revoked(view, &id));
    if predates_emergency {
        let deletions = ways_back(view);
        let is_last_batch = deletions.len() < MAX_DELETIONS;
        if !is_last_batch {
            transaction.writes.clear();
        }
        transaction.writes.extend(deletions);
        transaction.writes.extend(authenticators::revoke_restored_tokens(view, rotation));
    }
    transaction
}

/// The rotation from which an emergency starts. Unlike a planned step, it overwrites an unreadable record.
fn starting_point(server: &Server, view: &View) -> Result<Rotation> {
    if try_current(server, view).is_ok() {
        return stored_rotation(server, view);
    }
    let replica = &server.context.replica;
    Ok(emergency::substitute(&server.keys.in_use.load().keyring.rotation, replica.cluster(), &members(replica, view)))
}

/// Reads the [`starting_point`] and the members linearizably.
pub(super) async fn read_latest(server: &Server) -> Result<(Rotation, Vec<Member>)> {
    let read = |view: &View| {
        Ok((Transaction::default(), (starting_point(server, view)?, members(&server.context.replica, view))))
    };
    Ok(transact(server, None, read).await?.1)
}

/// What an emergency does with foreign keys, and what it may miss because of unreadable records.
pub(super) fn warnings(server: &Server) -> Vec<String> {
    let replica = &server.context.replica;
    let view = replica.store().view();
    let fates = foreign::fates_in_emergency(server);

    let mut warnings = Vec::new();
    for key in fates.kept {
        warnings.push(format!(
            "the emergency rotation does not invalidate {key}, which the cluster doesn't own. If the stolen machine \
             had its private key or a credential from it, remove it from every replica's files"
        ));
    }
    for key in fates.retired {
        warnings.push(format!(
            "the emergency rotation permanently revokes {key} in {}, because it may have issued the stolen machine's \
             certificates",
            key.kind.files()[0]
        ));
    }
    if let Err(unreadable) = try_current(server, &view) {
        warnings.push(format!(
            "{unreadable}. The emergency rotation replaces the record, and revokes the keys that {} has or that \
             members have reported",
            replica.name()
        ));
    }
    for unreadable in internal::read_all::<Report>(&view, REPORTS).into_iter().filter_map(|report| report.err()) {
        let member =
            replica.members().into_iter().find(|info| unreadable.key.as_str() == format!("{REPORTS}{}", info.id));
        let name = member.map_or_else(|| "a former member".to_owned(), |info| info.member.name);
        warnings.push(format!(
            "{unreadable}. If {name} had a front proxy CA or backup key of its own, the emergency rotation can't \
             revoke it: replace the backup key, and remove that CA from the ConfigMap \
             kube-system/extension-apiserver-authentication"
        ));
    }
    warnings
}

fn check(server: &Server, kept: &KeptMembers, members: &[Member]) -> std::result::Result<(), Refusal> {
    kept.check(members)?;
    let in_use = server.keys.in_use.load();
    let is_unreadable = try_current(server, &server.context.replica.store().view()).is_err();
    if is_unreadable && let Some(peer_ca) = in_use.signers.get(&Kind::PeerCa) {
        kept.check_substitute(&in_use.keyring.rotation, peer_ca, members)?;
    }
    kept.check_quorum(members)
}

/// Checks the operator's choice. Kept members get [`STALL_TIMEOUT`] to answer, and to replace a missing or unreadable report.
async fn wait_for_members(server: &Server, kept: &KeptMembers) -> Result<(Rotation, Vec<Member>)> {
    let deadline = Instant::now() + STALL_TIMEOUT;
    loop {
        let (rotation, mut members) = read_latest(server).await?;
        membership::probe(server, &mut members).await;
        match check(server, kept, &members) {
            Ok(()) => return Ok((rotation, members)),
            Err(Refusal::UnknownPeerKey { .. } | Refusal::KeptMembersLackQuorum { .. })
                if Instant::now() < deadline =>
            {
                sleep(STALL_TIMEOUT / 10).await;
            }
            Err(refusal) => return Err(refused(refusal)),
        }
    }
}

/// Replaces all keys at once, and cuts off every member whose ID is not in the `keep` parameters.
pub(super) async fn emergency(server: &Arc<Server>, caller: &Credential, query: &Query) -> Result<()> {
    let in_use = server.keys.in_use.load_full();
    let kept = KeptMembers {
        ids: query.all("keep").filter_map(|id| id.parse().ok()).collect(),
        asked: server.context.replica.name().to_owned(),
    };
    let (before, members) = wait_for_members(server, &kept).await?;
    for warning in warnings(server) {
        tracing::warn!("{warning}");
    }

    // Generate the keys first, so that nothing changes if this replica can't store them.
    let successors = generate(server, &before, in_use.signers.keys().copied().collect(), true).await?;
    membership::hand_over(server, &members, &kept).await?;

    let decide = |view: &View, members: &[Member], next: &mut Rotation| {
        // Include the reports of removed members: their keys may be stolen too.
        let reports = view.prefix(REPORTS).map(|record| report(view, record.key.as_str()));
        let reporters = Vec::from_iter(reports.map(|report| Member { report, ..Member::default() }));
        emergency::begin(next, &successors, &kept, members, &reporters).map_err(refused)?;

        let backup_keys: BTreeSet<_> =
            reporters.iter().filter_map(|it| it.report.as_ref()?.backup_key.clone()).collect();
        let mut writes = ways_back(view);
        writes.extend(backup_keys.into_iter().map(|key| retire(&Subject::BackupKey(key), "backup", &caller.user.name)));
        writes.extend(authenticators::revoke_tokens(view, next, members, &kept.ids));
        let conditions = kept.ids.iter().map(|id| unchanged(view, &format!("{REPORTS}{id}"))).collect();
        Ok(Transaction { conditions, writes })
    };
    change_with(server, caller, &before, starting_point, decide).await
}
