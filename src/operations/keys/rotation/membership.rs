//! The membership changes that precede an emergency, and the way out if the cluster has no quorum for them.

use std::sync::Arc;

use kontiki_api::error::{ApiError, Result};
use kontiki_pki::rotation::Member;
use kontiki_pki::rotation::machine::emergency::KeptMembers;
use kontiki_raft::Operation;

use crate::Server;
use crate::members::manage;

/// Marks the members that don't answer right now. The failure detector may not have noticed yet that a member has died.
pub(super) async fn probe(server: &Server, members: &mut [Member]) {
    let statuses = server.context.replica.cluster_status().await;
    let silent = Vec::from_iter(statuses.into_iter().filter_map(|status| Some(status.err()?.name)));
    for member in members {
        member.is_reachable &= !silent.contains(&member.name);
    }
}

/// Gives the kept members the leadership and a quorum of their own, because the emergency cuts off the others at once.
pub(super) async fn hand_over(server: &Arc<Server>, members: &[Member], kept: &KeptMembers) -> Result<()> {
    let loses_leader = server.context.replica.members().iter().any(|info| info.leader && !kept.ids.contains(&info.id));
    if loses_leader && let Err(error) = manage(server, Operation::Lead { name: Some(kept.asked.clone()) }).await {
        tracing::warn!(%error, "failed to become the leader before the emergency rotation");
    }
    for name in kept.early_removals(members) {
        manage(server, Operation::Remove { name }).await?;
    }
    Ok(())
}

/// Replaces the message of an error that a lost quorum has caused with the cause and the way out.
pub(super) fn explain_lost_quorum(server: &Server, error: ApiError) -> ApiError {
    let replica = &server.context.replica;
    if !matches!(error.code, 503 | 504) || replica.has_quorum() {
        return error;
    }
    let name = replica.name();
    let members = crate::keys::members(replica, &replica.store().view());
    let silent = Vec::from_iter(members.into_iter().filter(|member| !member.is_reachable).map(|member| member.name));
    let silent = if silent.is_empty() { "the other members".to_owned() } else { silent.join(", ") };
    let recover_command = server.keys.in_use.load().recover_command.clone();
    let message = format!(
        "{name} has no quorum without {silent}, so no key can be replaced. If those members are only off, start them and try again.\n\
         If they are stolen, continue from {name} alone, which loses the writes that only other members have:\n  \
         1. Stop {name} and every other member that you still have.\n  \
         2. As the owner of the data directory, run `{recover_command}`.\n  \
         3. Start {name} with its usual flags, except for --initial-cluster.\n  \
         4. Run `kontiki rotate emergency --keep {name}`. The stolen keys work until then.\n  \
         5. Let the other machines join with empty data directories."
    );
    ApiError { message, ..error }
}
