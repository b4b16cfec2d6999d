//! Keeps the garbage collector of kube-controller-manager from taking dependents from an owner that exists.
//!
//! The collector assumes that a uid never returns. It remembers the owners that it has seen deleted, and doesn't ask the
//! server about them again. A restore brings such owners back. Otherwise the collector only ever acts on owners that are
//! absent or being deleted, so it never meets this rule.

use http::header::USER_AGENT;
use kontiki_api::discovery::split;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_storage::View;
use kontiki_store::decode_stored;
use serde_json::Value;

use super::Request;

/// The end of its user agent. It has a user of its own only with `--use-service-account-credentials`.
const COLLECTOR: &[u8] = b"generic-garbage-collector";
const OWNERS: &[&str] = &["metadata", "ownerReferences"];

/// Refuses a deletion, for which `new` is null, or an update that removes the reference to such an owner.
pub(super) fn check(request: &Request, view: &View, old: &Value, new: &Value) -> Result<()> {
    if !request.headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().ends_with(COLLECTOR)) {
        return Ok(());
    }
    let is_kept = |owner: &Value| new.list_at(OWNERS).iter().any(|kept| kept["uid"] == owner["uid"]);
    let namespace = old.text_at(&["metadata", "namespace"]);
    let stays = |owner: &&Value| !is_kept(owner) && exists(request, view, namespace, owner) == Some(true);
    let Some(owner) = old.list_at(OWNERS).iter().find(stays) else { return Ok(()) };
    let (kind, name) = (owner.text_at(&["kind"]), owner.text_at(&["name"]));
    let why = format!(
        "its owner {kind} {name} exists again, so the garbage collector must leave it. A restart of kube-controller-manager clears its cache"
    );
    Err(ApiError::conflict(&request.resource.group, &request.resource.plural, request.name(), why))
}

/// Whether the owner of this reference is stored, and not being deleted.
fn exists(request: &Request, view: &View, namespace: &str, reference: &Value) -> Option<bool> {
    let (group, version) = split(reference.text_at(&["apiVersion"]));
    let resource = request.registry.find_kind(group, version, reference.text_at(&["kind"]))?;
    let key = kontiki_store::key(resource, namespace, reference.text_at(&["name"]));
    let owner = decode_stored(view.get(key.as_str())?).ok()?;
    Some(owner["metadata"]["uid"] == reference["uid"] && owner.at(&["metadata", "deletionTimestamp"]).is_none())
}
