//! The objects with which a new kubelet gets its certificate: a bootstrap token's Secret, and RBAC bindings.
//!
//! A worker's join token and its bootstrap token are created and deleted in one transaction, and expire together.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kontiki_api::discovery::Registry;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::Time;
use kontiki_pki::join_token::{Token, TokenRole, bootstrap_id, stored_role};
use kontiki_storage::{Record, Transaction, View};
use kontiki_store::internal::{self, MANAGER};
use serde_json::{Value, json};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const RBAC_VERSION: &str = "rbac.authorization.k8s.io/v1";
const GROUP: &str = "system:bootstrappers:kontiki:nodes";
/// The role and binding that let a worker read the cluster settings after its token has expired.
const NODE_SETTINGS_READER: &str = "kontiki:node-settings-reader";

/// The ClusterRoleBindings for nodes, as name, role and group. The controller manager approves a certificate signing request if
/// its sender has one of the last two roles.
pub const BINDINGS: [(&str, &str, &str); 3] = [
    ("kontiki:node-bootstrapper", "system:node-bootstrapper", GROUP),
    ("kontiki:approve-new-nodes", "system:certificates.k8s.io:certificatesigningrequests:nodeclient", GROUP),
    (
        "kontiki:approve-renewals",
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        "system:nodes",
    ),
];

/// The Secret that makes a bootstrap token, `ID.SECRET`, valid.
pub fn secret(token: &str, expires: &Time) -> Value {
    let (id, secret) = token.split_once('.').unwrap_or_default();
    let encode = |text: &str| BASE64_STANDARD.encode(text);
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"namespace": "kube-system", "name": format!("bootstrap-token-{id}")},
        "type": "bootstrap.kubernetes.io/token",
        "data": {
            "token-id": encode(id),
            "token-secret": encode(secret),
            "expiration": encode(&expires.to_string()),
            "usage-bootstrap-authentication": encode("true"),
            "auth-extra-groups": encode(GROUP),
        },
    })
}

pub fn binding(name: &str, role: &str, group: &str) -> Value {
    json!({
        "apiVersion": RBAC_VERSION,
        "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": RBAC_GROUP, "kind": "Group", "name": group}],
    })
}

fn worker_permissions() -> impl Iterator<Item = Value> {
    let role = json!({
        "apiVersion": RBAC_VERSION,
        "kind": "ClusterRole",
        "metadata": {"name": NODE_SETTINGS_READER},
        "rules": [{"apiGroups": ["kontiki"], "resources": ["node-settings"], "verbs": ["get"]}],
    });
    let bindings = BINDINGS.into_iter().chain([(NODE_SETTINGS_READER, NODE_SETTINGS_READER, "system:nodes")]);
    bindings.map(|(name, role, group)| binding(name, role, group)).chain([role])
}

/// Adds a worker token's Secret, and any missing permissions, to the transaction that stores the token.
pub(super) fn create(
    registry: &Registry,
    view: &View,
    token: &Token,
    expires: &Time,
    transaction: &mut Transaction,
) -> Result<()> {
    let secret = secret(&token.bootstrap_token(), expires);
    if internal::find(registry, view, &secret)?.is_some() {
        return Err(ApiError::unavailable("the new token's random ID is already in use: try again"));
    }
    for object in worker_permissions().chain([secret]) {
        if internal::find(registry, view, &object)?.is_none() {
            let creation = internal::create(registry, object, MANAGER)?;
            transaction.conditions.extend(creation.conditions);
            transaction.writes.extend(creation.writes);
        }
    }
    Ok(())
}

/// The Secret of the stored token with this ID, if that is a worker's token. A revocation may have deleted the Secret.
pub(crate) fn find_secret<'v>(view: &'v View, token_id: &str) -> Option<&'v Arc<Record>> {
    let secret = view.get(&format!("secrets/kube-system/bootstrap-token-{}", bootstrap_id(token_id)));
    secret.filter(|_| stored_role(view, token_id) == Some(TokenRole::Worker))
}
