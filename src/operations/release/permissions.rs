//! Checks RBAC before a *switch* (a Kubernetes upgrade or rollback): finds subjects whose roles would no longer be sufficient.

use kontiki_api::features::{Gate, Gates};
use kontiki_api::object::Fields;
use kontiki_auth::User;
use kontiki_auth::rbac::{Rbac, Role, Rule};
use kontiki_storage::{Kept, View};
use kontiki_store::decode_stored;
use serde::Deserialize;
use serde_json::Value;

use super::findings::{Findings, Severity, name_of};

const CLUSTER_ROLES: &str = "clusterroles.rbac.authorization.k8s.io";
const BINDINGS: [&str; 2] = ["clusterrolebindings.rbac.authorization.k8s.io", "rolebindings.rbac.authorization.k8s.io"];

/// Any of these verbs, on any of these resources of a group.
#[derive(Clone, Copy)]
struct Permission {
    verbs: &'static [&'static str],
    group: &'static str,
    resources: &'static [&'static str],
}

/// A change in authorization: once `gate` is set to `is_on`, subjects that rely on `old_permission` need `new_permission`.
struct Change {
    gate: Gate,
    is_on: bool,
    old_permission: Permission,
    new_permission: Permission,
    explanation: &'static str,
}

const fn websocket_change(resources: &'static [&'static str], explanation: &'static str) -> Change {
    let old_permission = Permission { verbs: &["get"], group: "", resources };
    let new_permission = Permission { verbs: &["create"], group: "", resources };
    Change {
        gate: Gate::AuthorizePodWebsocketUpgradeCreatePermission,
        is_on: true,
        old_permission,
        new_permission,
        explanation,
    }
}

const CHANGES: [Change; 5] = [
    websocket_change(&["pods/exec"], "pods/exec needs the verb create"),
    websocket_change(&["pods/attach"], "pods/attach needs the verb create"),
    websocket_change(&["pods/portforward"], "pods/portforward needs the verb create"),
    Change {
        gate: Gate::DRAResourceClaimGranularStatusAuthorization,
        is_on: true,
        old_permission: Permission {
            verbs: &["update", "patch"],
            group: "resource.k8s.io",
            resources: &["resourceclaims/status"],
        },
        new_permission: Permission {
            verbs: &[
                "update",
                "patch",
                "associated-node:update",
                "associated-node:patch",
                "arbitrary-node:update",
                "arbitrary-node:patch",
            ],
            group: "resource.k8s.io",
            resources: &["resourceclaims/binding", "resourceclaims/driver"],
        },
        explanation: "a write to resourceclaims/status needs a permission for resourceclaims/binding or resourceclaims/driver",
    },
    Change {
        gate: Gate::ConstrainedImpersonation,
        is_on: false,
        old_permission: Permission {
            verbs: &[
                "impersonate:user-info",
                "impersonate:serviceaccount",
                "impersonate:arbitrary-node",
                "impersonate:associated-node",
            ],
            group: "authentication.k8s.io",
            resources: &["users", "serviceaccounts", "nodes"],
        },
        new_permission: Permission { verbs: &["impersonate"], group: "", resources: &["users", "serviceaccounts"] },
        explanation: "there is no constrained impersonation, so impersonating needs the verb impersonate",
    },
];

impl Permission {
    fn is_granted_by(&self, rule: &Rule) -> bool {
        let has = |list: &[String], wanted: &[&str]| list.iter().any(|item| item == "*" || wanted.contains(&&**item));
        let is_subresource_wildcard = |item: &String| {
            item.strip_prefix("*/")
                .is_some_and(|part| self.resources.iter().any(|resource| resource.ends_with(&format!("/{part}"))))
        };
        has(&rule.verbs, self.verbs)
            && has(&rule.api_groups, &[self.group])
            && (has(&rule.resources, self.resources) || rule.resources.iter().any(is_subresource_wildcard))
    }
}

pub(super) fn check(rbac: &Rbac, view: &View, [current, target]: [Gates; 2], findings: &mut Findings) {
    let to = target.release();
    let objects = |table: &str| {
        let records = view.scan(&format!("{table}/")).map(Kept::open);
        records.filter_map(|record| Some((decode_stored(&record).ok()?, record)))
    };
    for (_, record) in objects(CLUSTER_ROLES).filter(|(role, _)| is_default(role) && is_frozen(role)) {
        let finding = format!("these default roles are not updated automatically, so they get no new rules of {to}");
        findings.add_record(Severity::Warning, finding, &record);
    }
    let applies =
        |change: &&Change| target.is_on(change.gate) == change.is_on && current.is_on(change.gate) != change.is_on;
    rbac.catch_up();
    for (binding, record) in BINDINGS.into_iter().flat_map(objects) {
        let namespace = binding.text_at(&["metadata", "namespace"]);
        let role = binding.text_at(&["roleRef", "name"]);
        let rules = lasting_rules(view, &binding).unwrap_or_default();
        for Change { old_permission, new_permission, explanation, .. } in CHANGES.iter().filter(applies) {
            let mut granting = rules.iter().filter(|rule| old_permission.is_granted_by(rule)).peekable();
            if granting.peek().is_none() {
                continue;
            }
            // A rule for all resources is no sign that anybody uses this one.
            let is_explicit = granting.any(|rule| rule.resources.iter().any(|resource| resource != "*"));
            let severity = if is_explicit { Severity::Risk } else { Severity::Warning };
            for (name, user) in binding.list_at(&["subjects"]).iter().map(|subject| user_of(subject, namespace)) {
                if !rbac.rules(&user, namespace).0.iter().any(|rule| new_permission.is_granted_by(rule)) {
                    let name = format!("{name} (role {role}, binding {})", name_of(&record));
                    findings.add_name(severity, format!("in {to}, {explanation}, which these subjects lack"), name);
                }
            }
        }
    }
}

/// The rules of a binding's role. `None` for a default role, which the switch updates automatically.
fn lasting_rules(view: &View, binding: &Value) -> Option<Vec<Rule>> {
    let namespace = binding.text_at(&["metadata", "namespace"]);
    let name = binding.text_at(&["roleRef", "name"]);
    let key = match binding.text_at(&["roleRef", "kind"]) {
        "Role" => format!("roles.rbac.authorization.k8s.io/{namespace}/{name}"),
        _ => format!("{CLUSTER_ROLES}/{name}"),
    };
    let role = decode_stored(view.get(&key)?).ok()?;
    let is_updated = is_default(&role) && !is_frozen(&role) && role.at(&["aggregationRule"]).is_none();
    Role::deserialize(&role).ok().filter(|_| !is_updated).map(|role| role.rules)
}

fn is_default(role: &Value) -> bool {
    role.text_at(&["metadata", "labels", "kubernetes.io/bootstrapping"]) == "rbac-defaults"
}

fn is_frozen(role: &Value) -> bool {
    role.text_at(&["metadata", "annotations", "rbac.authorization.kubernetes.io/autoupdate"]) == "false"
}

/// The name of a subject, and a user with the groups that it is sure to have.
fn user_of(subject: &Value, namespace: &str) -> (String, User) {
    let name = subject.text_at(&["name"]).to_owned();
    let mut user = User { groups: vec!["system:authenticated".into()], ..User::default() };
    match subject.text_at(&["kind"]) {
        "Group" => {
            user.groups.push(name.clone());
            return (format!("the group {name}"), user);
        }
        "ServiceAccount" => {
            let account_namespace = subject.at(&["namespace"]).and_then(Value::as_str).unwrap_or(namespace);
            user.name = format!("system:serviceaccount:{account_namespace}:{name}");
            user.groups
                .extend(["system:serviceaccounts".into(), format!("system:serviceaccounts:{account_namespace}")]);
        }
        _ => user.name = name,
    }
    (user.name.clone(), user)
}
