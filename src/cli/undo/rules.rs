//! What an undo must know about single kinds.

use kontiki_api::discovery::{ALL_VERSIONS, split};
use kontiki_api::kinds::apiextensions::status::CLEANUP;
use kontiki_api::object::Fields;
use serde_json::Value;

use crate::cli::history::archive::Id;
use crate::cli::pool::escape;
use crate::resources::registry::DEFINITIONS;

pub const NAMESPACES: &str = "namespaces";
pub const VOLUMES: &str = "persistentvolumes";
pub const OWNERS: &[&str] = &["metadata", "ownerReferences"];

pub fn uid(object: &Value) -> &str {
    object.text_at(&["metadata", "uid"])
}

pub fn owners(object: &Value) -> &[Value] {
    object.list_at(OWNERS)
}

pub fn is_terminating(object: &Value) -> bool {
    object.at(&["metadata", "deletionTimestamp"]).is_some()
}

/// The definition of a custom object.
pub fn definition(id: &Id) -> Option<Id> {
    let is_builtin = ALL_VERSIONS.resources().any(|resource| *resource.table == id.resource);
    (!is_builtin).then(|| Id::new(DEFINITIONS, "", id.resource.trim_start_matches("_custom.")))
}

/// The namespace and the definition of an object. Their deletion takes the object along.
pub fn containers(id: &Id) -> impl Iterator<Item = Id> + use<> {
    (!id.namespace.is_empty()).then(|| Id::new(NAMESPACES, "", &id.namespace)).into_iter().chain(definition(id))
}

/// The volume of a bound claim.
pub fn volume(id: &Id, object: &Value) -> Option<Id> {
    let name = object.text_at(&["spec", "volumeName"]);
    (id.resource == "persistentvolumeclaims" && !name.is_empty()).then(|| Id::new(VOLUMES, "", name))
}

/// The path of an object's collection.
pub fn collection(id: &Id, api_version: &str) -> String {
    let root = if split(api_version).0.is_empty() { "api" } else { "apis" };
    let plural = id.resource.trim_start_matches("_custom.").split('.').next().unwrap_or_default();
    let within = if id.namespace.is_empty() { String::new() } else { format!("namespaces/{}/", escape(&id.namespace)) };
    let api_version: Vec<_> = api_version.split('/').map(escape).collect();
    format!("/{root}/{}/{within}{plural}", api_version.join("/"))
}

pub fn path(id: &Id, api_version: &str) -> String {
    format!("{}/{}", collection(id, api_version), escape(&id.name))
}

/// The order of creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Containers,
    /// The token controller deletes the secrets of a missing account, and a binding is checked against its role.
    Accounts,
    Configuration,
    /// A volume without its claim would be reclaimed. Limit ranges apply to the pods that follow.
    Volumes,
    /// Controllers begin to work on these at once, and would make up what they miss, such as a password.
    Workloads,
    /// These could refuse the objects that they once admitted, or need a server that has yet to start.
    Guards,
}

pub fn stage(id: &Id) -> Stage {
    match id.resource.split('.').next().unwrap_or_default() {
        _ if definition(id).is_some() => Stage::Workloads,
        NAMESPACES | "customresourcedefinitions" => Stage::Containers,
        "serviceaccounts" | "roles" | "clusterroles" => Stage::Accounts,
        VOLUMES | "limitranges" | "endpoints" | "endpointslices" => Stage::Volumes,
        "pods"
        | "replicationcontrollers"
        | "replicasets"
        | "deployments"
        | "statefulsets"
        | "daemonsets"
        | "jobs"
        | "cronjobs" => Stage::Workloads,
        "resourcequotas" | "apiservices" | "horizontalpodautoscalers" => Stage::Guards,
        plural if plural.starts_with("validating") || plural.starts_with("mutating") => Stage::Guards,
        _ => Stage::Configuration,
    }
}

/// Whether a controller creates the object again from others. The earlier one would describe pods that are gone, or an old CA.
pub fn is_derived(id: &Id, object: &Value) -> bool {
    let label = |name: &str| object.text_at(&["metadata", "labels", name]);
    match id.resource.as_str() {
        "pods" => owners(object).iter().any(|owner| owner["controller"] == true),
        "configmaps" => id.name == "kube-root-ca.crt",
        "endpoints" => label("endpoints.kubernetes.io/managed-by") == "endpoint-controller",
        "endpointslices.discovery.k8s.io" => {
            label("endpointslice.kubernetes.io/managed-by").ends_with("controller.k8s.io")
        }
        "ipaddresses.networking.k8s.io" => label("ipaddress.kubernetes.io/managed-by") == "ipallocator.k8s.io",
        _ => false,
    }
}

/// Why an object must not come back.
pub fn obstacle(id: &Id, object: &Value) -> Option<&'static str> {
    match id.resource.as_str() {
        "pods" if matches!(object.text_at(&["status", "phase"]), "Succeeded" | "Failed") => {
            Some("it had finished, and would run again")
        }
        "certificatesigningrequests.certificates.k8s.io" => Some("a request belongs to the user who has made it"),
        _ => None,
    }
}

/// Whether this is the service account that a controller puts into every new namespace, untouched.
pub fn is_placeholder(id: &Id, live: &Value) -> bool {
    let has_only = |object: &Value, fields: &[&str]| {
        object.as_object().is_some_and(|map| map.keys().all(|key| fields.contains(&key.as_str())))
    };
    (id.resource.as_str(), id.name.as_str()) == ("serviceaccounts", "default")
        && has_only(live, &["apiVersion", "kind", "metadata"])
        && has_only(
            &live["metadata"],
            &["name", "namespace", "uid", "resourceVersion", "creationTimestamp", "managedFields"],
        )
}

/// Whether the status is the only record of work that is done. Without it, a job would run again.
pub fn needs_status(id: &Id) -> bool {
    matches!(id.resource.as_str(), "jobs.batch" | "cronjobs.batch")
}

/// Removes the traces of a deletion that had begun.
pub fn revive(object: &mut Value) {
    if object.take_at(&["metadata", "deletionTimestamp"]).is_some() {
        object.take_at(&["metadata", "deletionGracePeriodSeconds"]);
        if let Some(Value::Array(finalizers)) = object.at_mut(&["metadata", "finalizers"]) {
            finalizers.retain(|name| !["orphan", "foregroundDeletion", CLEANUP].iter().any(|own| name == own));
        }
    }
}

/// Removes what a create must not have, and returns a note for the user.
pub fn prepare_create(id: &Id, object: &mut Value) -> &'static str {
    match id.resource.as_str() {
        "pods" => {
            object.take_at(&["spec", "ephemeralContainers"]);
            // The choice of a scheduler has no manager.
            let mut managers = object.list_at(&["metadata", "managedFields"]).iter();
            if !managers.any(|entry| entry.at(&["fieldsV1", "f:spec", "f:nodeName"]).is_some()) {
                object.take_at(&["spec", "nodeName"]);
            }
            "it starts anew, without its local data"
        }
        "services" if object["spec"]["type"] == "LoadBalancer" => "its load balancer may get another address",
        VOLUMES if deletes_data(object) => "its storage may have been deleted",
        _ => "",
    }
}

/// Copies the fields that no update can change. They differ if an earlier undo could not keep them.
pub fn keep_assigned(id: &Id, object: &mut Value, live: &Value) {
    let fields: &[&str] = match id.resource.as_str() {
        "services" => &["clusterIP", "clusterIPs"],
        "persistentvolumeclaims" => &["volumeName"],
        "pods" => &["nodeName"],
        _ => &[],
    };
    fields.iter().for_each(|field| object.put(&["spec", field], live.at(&["spec", field]).cloned()));
}

/// The claim without which this volume would be deleted with its contents, and the claim's uid.
pub fn needed_claim<'v>(id: &Id, volume: &'v Value) -> Option<(Id, &'v str)> {
    let part = |name| volume.text_at(&["spec", "claimRef", name]);
    let claim = || (Id::new("persistentvolumeclaims", part("namespace"), part("name")), part("uid"));
    (id.resource == VOLUMES && deletes_data(volume) && !part("uid").is_empty()).then(claim)
}

pub fn deletes_data(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] != "Retain"
}

/// Makes a claim ask for a new volume.
pub fn unbind(claim: &mut Value) {
    claim.take_at(&["spec", "volumeName"]);
    for name in [
        "pv.kubernetes.io/bind-completed",
        "pv.kubernetes.io/bound-by-controller",
        "volume.kubernetes.io/selected-node",
    ] {
        claim.take_at(&["metadata", "annotations", name]);
    }
}

/// Gives up the address or port of a service that a refusal names, so that the server allocates another. Returns a note.
pub fn give_up_taken(id: &Id, service: &mut Value, refusal: &str) -> Option<String> {
    if id.resource != "services" {
        return None;
    }
    let spec = service.at_mut(&["spec"])?;
    if refusal.contains("failed to allocate IP") {
        spec.take_at(&["clusterIPs"]);
        return Some(format!("its cluster IP {} is taken, so it has another", spec.take_at(&["clusterIP"])?.as_str()?));
    }
    let port = match refusal.split_once("spec.ports[").and_then(|(_, rest)| rest.split_once("].nodePort")) {
        Some((index, _)) => spec.get_mut("ports")?.get_mut(index.parse::<usize>().ok()?)?.take_at(&["nodePort"])?,
        None if refusal.contains("healthCheckNodePort") || refusal.contains("HealthCheck NodePort") => {
            spec.take_at(&["healthCheckNodePort"])?
        }
        None => return None,
    };
    Some(format!("its node port {port} is taken, so it has another"))
}
