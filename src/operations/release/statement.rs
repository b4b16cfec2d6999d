//! A *statement* is the record in which a replica publishes which *releases* (Kubernetes minor versions) it serves, could serve,
//! and is configured for. Only that replica writes it. A *switch* is an upgrade or a rollback of the cluster.

use std::collections::BTreeMap;

use kontiki_base::records::internal;
use kontiki_raft::Replica;
use kontiki_storage::{Revision, View};
use serde::{Deserialize, Serialize};

use kontiki_resources::api_use::ByResource;

/// Followed by the name of the member.
pub const PREFIX: &str = "_release/members/";

/// Releases are stored as plain minor version numbers, because a newer binary may name releases that this one doesn't know.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Statement {
    /// The last release for which the replica has reconciled the bootstrap objects.
    pub serves: Option<u8>,
    /// The revision of the switch to that release. After a rollback, the release alone would look like a confirmation.
    pub since: Revision,
    /// For that release and the adjacent ones: why the replica can't serve it, or `None` if it can.
    pub refusals: BTreeMap<u8, Option<String>>,
    /// The release that the replica's `--emulated-version` or image tag requests.
    pub asks: Option<u8>,
    /// Set when the operator changes `asks` to request a switch: the revision of the last switch at that time. The next switch
    /// voids the request, so that a stale flag can't undo `kontiki upgrade`.
    pub wish: Option<Revision>,
    /// Why the requested switch is blocked.
    pub waits_for: Vec<String>,
    /// `--max-feature-level`
    pub max_feature_level: Option<u32>,
    /// Recent uses of APIs that another release may not serve.
    pub uses: ByResource,
}

impl Statement {
    /// `None` for an earlier release of Kontiki, and for a member that has never been ready. An unreadable statement is `None`
    /// too, which blocks upgrades until its member has rewritten it.
    pub fn read(view: &View, name: &str) -> Option<Statement> {
        internal::read(view, &format!("{PREFIX}{name}")).unwrap_or(None)
    }

    /// The statements of all members except witnesses, by member name.
    pub fn all(replica: &Replica, view: &View) -> BTreeMap<String, Option<Statement>> {
        let names = replica.members().into_iter().filter(|info| !info.is_witness()).map(|info| info.member.name);
        names.map(|name| (name.clone(), Statement::read(view, &name))).collect()
    }
}
