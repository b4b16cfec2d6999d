//! RBAC escalation checks: users can't grant permissions by roles and bindings that they don't hold themselves, unless
//! they are authorized to `escalate` or `bind`.

use std::fmt::Display;

use kontiki_api::codec::canonicalize;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::{aggregate, go_quote};
use kontiki_api::object::Fields;
use kontiki_auth::authorize::ResourceOrPath;
use kontiki_auth::escalation::{missing, quoted};
use kontiki_auth::rbac::{Role, Rule};
use kontiki_auth::{Decision, MASTERS, administration};
use serde::Deserialize;
use serde_json::Value;

use super::stored;
use crate::{Admission, Operation, Plugin, admitted};

const GROUP: &str = "rbac.authorization.k8s.io";

/// The escalation check. It runs after all plugins that modify objects.
pub(super) const PLUGIN: Plugin =
    Plugin { handles: needs_escalation_check, mutate: check_escalation, validate: admitted };

/// Only administrators may grant permissions to administer the replicas, even if a wildcard covers these permissions.
pub(super) const ADMINISTRATION: Plugin =
    Plugin { handles: is_rbac_write, mutate: check_administration, validate: admitted };

/// Records what the client asked to grant, before policies and webhooks run. Otherwise their authors could borrow the
/// permissions of an administrator who writes a role.
pub(super) const REQUESTED: Plugin = Plugin { handles: is_rbac_write, mutate: remember_grants, validate: admitted };

fn is_rbac_write(admission: &Admission<'_>) -> bool {
    &*admission.request.resource.group == GROUP && admission.operation != Operation::Delete
}

fn needs_escalation_check(admission: &Admission<'_>) -> bool {
    is_rbac_write(admission) && !admission.request.user.in_group(MASTERS)
}

/// The fields that decide who gets which permissions from a role or binding.
pub type Grants = [Option<Value>; 5];

fn grants(object: &Value) -> Grants {
    // An aggregated role ignores its own `rules`. Removing the `aggregationRule` makes them effective, so it counts as
    // a change. Bindings refer to a role by its name.
    let fields: [&[&str]; 5] = [&["rules"], &["aggregationRule"], &["subjects"], &["roleRef"], &["metadata", "name"]];
    fields.map(|path| object.at(path).cloned())
}

fn remember_grants(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    admission.requested_grants.get_or_insert_with(|| grants(object));
    Ok(())
}

/// Rejects a role or binding that grants permissions in the replica administration API group, unless an administrator
/// requested exactly these grants or an update leaves them unchanged.
fn check_administration(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    let object = &*object;
    let granted = grants(object);
    let may_grant = administration::may_grant(admission.request.user);
    let is_as_requested = admission.requested_grants.as_ref() == Some(&granted);
    if is_as_requested && (may_grant || admission.old.is_some_and(|old| grants(old) == granted)) {
        return Ok(());
    }

    let rules = match object.at(&["roleRef"]) {
        // A missing or invalid role grants nothing. `check_escalation` decides whether the user may bind it.
        Some(_) => match role_ref(object) {
            Ok(role) => rules_of_referenced_role(admission, role)?.unwrap_or_default(),
            Err(_) => Vec::new(),
        },
        None => rules_of_role(object)?,
    };
    if !rules.iter().any(administration::is_named_by) {
        return Ok(());
    }

    let group = administration::GROUP;
    let who = if may_grant {
        "admission policies and webhooks may not".into()
    } else {
        format!("only members of {MASTERS} may")
    };
    Err(forbidden(admission, object, format!("{who} grant rights in API group {group:?}")))
}

fn check_escalation(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    let object = &*object;
    let resource = admission.request.resource.clone();
    let is_binding = matches!(&*resource.plural, "rolebindings" | "clusterrolebindings");
    if is_binding {
        let role = role_ref(object)?;
        if changes_only_gc_fields(admission, object)? || is_authorized(admission, "bind", role) {
            return Ok(());
        }
        // Upstream names the resource of the request, not that of the role.
        let not_found = || ApiError::not_found(GROUP, &resource.plural, role.name);
        return require_held(admission, object, &rules_of_referenced_role(admission, role)?.ok_or_else(not_found)?);
    }

    let role = RoleRef { resource: &resource.plural, name: admission.request.name() };
    if is_authorized(admission, "escalate", role) || changes_only_gc_fields(admission, object)? {
        return Ok(());
    }
    require_held(admission, object, &rules_of_role(object)?)?;

    // An aggregated role gets the rules of all roles that its selectors match, including future ones, and can't be
    // narrowed.
    let is_aggregated = |object: &Value| !object.list_at(&["aggregationRule", "clusterRoleSelectors"]).is_empty();
    if (is_aggregated(object) || admission.old.is_some_and(is_aggregated))
        && require_held(admission, object, &Rule::everything()).is_err()
    {
        let why = "must have cluster-admin privileges to use the aggregationRule";
        return Err(forbidden(admission, object, why));
    }
    Ok(())
}

/// Identifies a ClusterRole, or a Role in the request's namespace.
#[derive(Clone, Copy)]
struct RoleRef<'a> {
    /// `roles` or `clusterroles`.
    resource: &'a str,
    name: &'a str,
}

/// The role that a binding refers to.
fn role_ref(binding: &Value) -> Result<RoleRef<'_>> {
    let resource = match binding.text_at(&["roleRef", "kind"]) {
        "ClusterRole" => "clusterroles",
        "Role" => "roles",
        other => return Err(ApiError::internal(format!("unsupported role reference kind: {}", go_quote(other)))),
    };
    Ok(RoleRef { resource, name: binding.text_at(&["roleRef", "name"]) })
}

/// Whether the user may perform `verb` on a role.
fn is_authorized(admission: &Admission<'_>, verb: &str, RoleRef { resource, name }: RoleRef<'_>) -> bool {
    let request = admission.request;
    let namespace = request.namespace();
    let target = ResourceOrPath::Resource { group: GROUP, resource, subresource: "", namespace, name };
    matches!(request.authorize_user(verb, target), Decision::Allow(_))
}

/// Whether the update only changes fields that garbage collection needs to change.
pub(super) fn changes_only_gc_fields(admission: &Admission<'_>, object: &Value) -> Result<bool> {
    let Some(old) = admission.old else { return Ok(false) };
    let node = admission.request.resource.stored_node();
    let without_gc_fields = |object: &Value| {
        let mut object = object.clone();
        for field in ["ownerReferences", "finalizers", "managedFields", "selfLink"] {
            object.take_at(&["metadata", field]);
        }
        canonicalize(node, &mut object);
        object
    };
    Ok(without_gc_fields(object) == without_gc_fields(old))
}

/// The rules of a stored role, or `None` if the role doesn't exist.
fn rules_of_referenced_role(
    admission: &Admission<'_>,
    RoleRef { resource, name }: RoleRef<'_>,
) -> Result<Option<Vec<Rule>>> {
    let key = match resource {
        "roles" => format!("roles.{GROUP}/{}/{name}", admission.request.namespace()),
        _ => format!("clusterroles.{GROUP}/{name}"),
    };
    Ok(stored::get::<Role>(admission.view, &key)?.map(|role| role.rules))
}

/// The rules of the role that is being written.
fn rules_of_role(role: &Value) -> Result<Vec<Rule>> {
    let role =
        Role::deserialize(role).map_err(|error| ApiError::internal(format!("the role can't be decoded: {error}")))?;
    Ok(role.rules)
}

/// Rejects the write if the user doesn't hold all of these rules.
fn require_held(admission: &Admission<'_>, object: &Value, rules: &[Rule]) -> Result<()> {
    let request = admission.request;
    let (held, errors) = request.services.rbac.rules(request.user, request.namespace());
    let missing = missing(&held, rules);
    if missing.is_empty() {
        return Ok(());
    }
    let mut why = format!(
        "user {} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        go_quote(&request.user.name),
        quoted(&request.user.groups),
        missing.into_iter().collect::<Vec<_>>().join("\n")
    );
    if !errors.is_empty() {
        why += &format!("; resolution errors: [{}]", aggregate(&errors));
    }
    Err(forbidden(admission, object, why))
}

fn forbidden(admission: &Admission<'_>, object: &Value, why: impl Display) -> ApiError {
    ApiError::forbidden(GROUP, &admission.request.resource.plural, object.text_at(&["metadata", "name"]), why)
}
