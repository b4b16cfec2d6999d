//! OwnerReferencesPermissionEnforcement: changing an object's owners requires permission to delete the object. Setting
//! `blockOwnerDeletion` requires permission to update the finalizers of the owner.

use std::collections::HashMap;

use kontiki_api::discovery::catalog::Remote;
use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_auth::Decision;
use kontiki_auth::authorize::{Attributes, ResourceOrPath};
use serde_json::Value;

use crate::{Admission, Operation, Plugin, Plugins, unchanged};

pub(super) const PLUGIN: Plugin = Plugin { handles, mutate: unchanged, validate: check };

/// Returns the discovered resources of an aggregated APIService, given its name.
pub type AggregatedDiscovery = Box<dyn Fn(&str) -> Remote + Send + Sync>;

impl Plugins {
    /// Lets the plugins find the kinds of aggregated APIs. Only the first call has an effect.
    #[doc(hidden)]
    pub fn set_aggregated_discovery(&self, discovery: AggregatedDiscovery) {
        self.aggregated_discovery.get_or_init(|| discovery);
    }
}

fn handles(admission: &Admission<'_>) -> bool {
    // Status updates can't change the owners of pods, and old kubelets send incorrect ones.
    let is_pod_status = admission.table() == "pods" && admission.request.info.subresource == "status";
    admission.operation != Operation::Delete && !is_pod_status
}

fn owners(object: &Value) -> &[Value] {
    object.list_at(&["metadata", "ownerReferences"])
}

fn blocks_deletion(owner: &Value) -> bool {
    owner.bool_at(&["blockOwnerDeletion"]) == Some(true)
}

/// Returns the reason for a denial, or `None` if the user is authorized.
fn denial(admission: &Admission<'_>, verb: &str, version: &str, target: ResourceOrPath<'_>) -> Option<String> {
    match admission.request.authorize(&Attributes { version, ..Attributes::new(admission.request.user, verb, target) })
    {
        Decision::Allow(_) => None,
        Decision::Deny(denial) => Some(denial.reason),
    }
}

fn check(admission: &mut Admission<'_>, object: &Value) -> Result<()> {
    let old_owners = admission.old.map(owners).unwrap_or_default();
    let owners = owners(object);
    if owners == old_owners {
        return Ok(());
    }
    let info = admission.request.info;
    // Creation needs no delete permission: not creating the object at all would have the same effect as deleting it.
    if admission.operation == Operation::Update {
        let target = ResourceOrPath::Resource {
            group: &info.group,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
        };
        if let Some(reason) = denial(admission, "delete", &info.version, target) {
            // `<nil>` is how kube-apiserver prints the absent authorizer error.
            let why = format!("cannot set an ownerRef on a resource you can't delete: {reason}, <nil>");
            return Err(admission.forbidden(object, why));
        }
    }

    let blocked_before: HashMap<&str, bool> =
        old_owners.iter().map(|owner| (owner.text_at(&["uid"]), blocks_deletion(owner))).collect();
    let starts_blocking =
        |owner: &&Value| blocks_deletion(owner) && blocked_before.get(owner.text_at(&["uid"])) != Some(&true);
    let mut newly_blocked = owners.iter().filter(starts_blocking).peekable();
    if newly_blocked.peek().is_none() || may_finalize_anything(admission) {
        return Ok(());
    }
    newly_blocked.try_for_each(|owner| check_finalizers(admission, object, owner))
}

/// Such a user needs no discovery, which lacks kinds that aren't installed yet or whose API server is down.
fn may_finalize_anything(admission: &Admission<'_>) -> bool {
    let anything =
        ResourceOrPath::Resource { group: "*", resource: "*", subresource: "finalizers", namespace: "", name: "*" };
    denial(admission, "update", "*", anything).is_none()
}

/// Checks that the user may update the owner's finalizers, through every resource that serves the owner's kind.
fn check_finalizers(admission: &Admission<'_>, object: &Value, owner: &Value) -> Result<()> {
    let api_version = owner.text_at(&["apiVersion"]);
    let kind = owner.text_at(&["kind"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resources = resources_of_kind(admission, group, version, kind);
    if resources.is_empty() {
        let why = format!(
            "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion {api_version} \
             Kind {kind}: no matches for kind \"{kind}\" in version \"{api_version}\""
        );
        return Err(admission.forbidden(object, why));
    }

    for resource in resources {
        let target = ResourceOrPath::Resource {
            group,
            resource: &resource.plural,
            subresource: "finalizers",
            namespace: if resource.is_namespaced { admission.request.namespace() } else { "" },
            name: owner.text_at(&["name"]),
        };
        if let Some(reason) = denial(admission, "update", version, target) {
            let why = format!(
                "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on: \
                 {reason}, <nil>"
            );
            return Err(admission.forbidden(object, why));
        }
    }
    Ok(())
}

struct OwnerResource {
    plural: String,
    is_namespaced: bool,
}

/// The built-in, custom or aggregated resources that serve a kind. Like client-go's REST mapper, it also accepts the kind in
/// lowercase.
fn resources_of_kind(admission: &Admission<'_>, group: &str, version: &str, kind: &str) -> Vec<OwnerResource> {
    let is_kind = |served: &str| served == kind || served.to_lowercase() == kind;
    if let Some(local) = admission.request.handler.current_registry().version(group, version) {
        let resources = local.resources.iter().filter(|resource| is_kind(&resource.kind));
        return resources
            .map(|resource| OwnerResource { plural: resource.plural.to_string(), is_namespaced: resource.namespaced })
            .collect();
    }

    let Some(discover) = admission.plugins().aggregated_discovery.get() else { return Vec::new() };
    let remote = discover(&format!("{version}.{group}"));
    let resources = remote.resources.iter().filter(|resource| is_kind(resource.text_at(&["responseKind", "kind"])));
    resources
        .map(|resource| OwnerResource {
            plural: resource.text_at(&["resource"]).to_owned(),
            is_namespaced: resource.text_at(&["scope"]) == "Namespaced",
        })
        .collect()
}
