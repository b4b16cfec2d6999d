//! `DELETE /kontiki/join`, for `--replace-member-after` and `kontiki join --replace`: lets a machine remove the dead voter that it replaces.
//!
//! This is `kontiki member remove`, authorized by a join token and limited to an unreachable member. The joining replica polls
//! and measures the downtime itself, so the cluster keeps no state. It then joins as a new member with a new ID.

use kontiki_api::error::{ApiError, Result};
use kontiki_pki::join_token::TokenRole;
use kontiki_raft::Operation;
use serde::{Deserialize, Serialize};

use super::Server;
use super::members::manage;

#[derive(Serialize, Deserialize)]
pub struct Replacement {
    pub name: String,
    /// The id of the member to remove. Without it, nothing changes.
    pub remove: Option<u64>,
}

/// Returns the id of the silent voter of this name, if there is still one. `role` is that of the verified token.
pub async fn answer(
    server: &Server,
    role: TokenRole,
    Replacement { name, remove }: Replacement,
) -> Result<Option<u64>> {
    let replica = &server.context.replica;
    let Some(voter) = replica.members().into_iter().find(|info| info.voter && info.member.name == name) else {
        return Ok(None);
    };
    let refusal = |text: String| Err(ApiError::new(409, "Conflict", text));
    let voter_role = if voter.is_witness() { TokenRole::Witness } else { TokenRole::Replica };
    if voter_role != role {
        return refusal(format!("{name} is the name of a {}: use another --name", voter_role.name()));
    }
    if !replica.cluster_status().await.iter().any(|status| status.as_ref().is_err_and(|silent| silent.name == name)) {
        let address = voter.member.address;
        return refusal(format!(
            "the member {name} answers at {address}, and is not replaced: use another --name, or remove that member"
        ));
    }
    if remove != Some(voter.id) {
        return Ok(Some(voter.id));
    }
    tracing::warn!(name, "removing an unreachable member so that a joining replica can replace it");
    manage(server, Operation::Remove { name }).await.map(|()| None)
}
