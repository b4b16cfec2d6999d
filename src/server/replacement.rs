//! `DELETE /kontiki/join`: a replica without data has the voter of its name removed, for `--replace-member-after`.
//!
//! It is `kontiki member remove` with a join token, and only for a member that doesn't answer. The replica that joins asks
//! repeatedly and measures the time, so the cluster keeps no record. It then joins as a new member, with another id.

use kontiki_api::error::{ApiError, Result};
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

/// Returns the id of the silent voter of this name, if there is still one. The token has been verified.
pub async fn answer(server: &Server, Replacement { name, remove }: Replacement) -> Result<Option<u64>> {
    let replica = &server.context.replica;
    let Some(voter) = replica.members().into_iter().find(|info| info.voter && info.member.name == name) else {
        return Ok(None);
    };
    let refusal = |text: String| Err(ApiError::new(409, "Conflict", text));
    if voter.is_witness() {
        return refusal(format!("{name} is the name of a witness: use another --name"));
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
    tracing::warn!(name, "removing a member that doesn't answer, for a replica that takes its place");
    manage(server, Operation::Remove { name }).await.map(|()| None)
}
