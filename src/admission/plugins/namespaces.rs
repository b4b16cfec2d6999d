//! Plugins that check or create the namespace of an object: NamespaceLifecycle, NamespaceExists and
//! NamespaceAutoProvision.

use kontiki_api::cache::HeapSize;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::{Errors, Path};
use kontiki_api::kinds::names;
use kontiki_storage::Kept;
use kontiki_store::internal;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{Admission, Operation, Plugin, admitted, unchanged};

/// Rejects new objects in missing or terminating namespaces, and the deletion of namespaces that the cluster needs.
/// Unlike upstream, it allows updates in a missing namespace, so that the finalizers of leftover objects can be removed.
pub(super) const LIFECYCLE: Plugin = Plugin {
    handles: is_lifecycle_write,
    mutate: |admission, object| match admission.operation {
        Operation::Delete => check_deletion(admission),
        _ => check_phase(admission, object),
    },
    validate: admitted,
};

/// Rejects all writes in missing namespaces.
pub(super) const EXISTS: Plugin = Plugin {
    handles: |admission| admission.request.resource.namespaced,
    mutate: unchanged,
    validate: |admission, _| admission.namespace().map(drop),
};

/// Creates a missing namespace together with the first object in it.
pub(super) const AUTO_PROVISION: Plugin =
    Plugin { handles: creates_in_namespace, mutate: provision, validate: admitted };

const PROTECTED_NAMESPACES: &[&str] = &["default", "kube-system", "kube-public"];

impl<'a> Admission<'a> {
    /// The namespace of the object, or `None` if it is created together with the object.
    pub(super) fn namespace(&self) -> Result<Option<&'a Kept>> {
        let name = self.request.namespace();
        let record = self.view.kept(&["namespaces/", name].concat());
        if record.is_none() && !self.provisions() {
            return Err(ApiError::not_found("", "namespaces", name));
        }
        Ok(record)
    }

    /// Whether this request creates a missing namespace.
    fn provisions(&self) -> bool {
        self.plugins().provisions_namespaces && self.operation == Operation::Create && !self.request.is_dry_run
    }
}

/// Whether the request creates an object in a namespace. Access reviews aren't stored, so they don't need their
/// namespace.
fn creates_in_namespace(admission: &Admission<'_>) -> bool {
    let resource = admission.request.resource;
    let is_persisted = resource.stored.is_some() || &*resource.kind == "Binding";
    admission.operation == Operation::Create && resource.namespaced && is_persisted
}

/// Whether the write creates an object in a namespace, or deletes a namespace.
fn is_lifecycle_write(admission: &Admission<'_>) -> bool {
    match admission.operation {
        Operation::Create => creates_in_namespace(admission),
        Operation::Update | Operation::Connect => false,
        Operation::Delete => admission.table() == "namespaces",
    }
}

/// The part of a stored Namespace that [`check_phase`] needs.
#[derive(Deserialize)]
pub(super) struct NamespacePhase {
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize, Default)]
struct Status {
    #[serde(default)]
    phase: String,
}

impl HeapSize for NamespacePhase {
    fn heap_bytes(&self) -> usize {
        self.status.phase.heap_bytes()
    }
}

/// Rejects a new object if its namespace is missing or terminating.
fn check_phase(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    let Some(record) = admission.namespace()? else { return Ok(()) };
    let found = admission.plugins().namespace_phases.decode(record)?;
    if found.status.phase == "Terminating" {
        let namespace = admission.request.namespace();
        let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
        let cause = format!("namespace {namespace} is being terminated");
        let error = admission.forbidden(object, why);
        return Err(error.with_cause("NamespaceTerminating", cause, "metadata.namespace"));
    }
    Ok(())
}

fn check_deletion(admission: &Admission<'_>) -> Result<()> {
    let name = admission.request.name();
    if PROTECTED_NAMESPACES.contains(&name) {
        return Err(ApiError::forbidden("", "namespaces", name, "this namespace may not be deleted"));
    }
    Ok(())
}

fn provision(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    // In the second pass, the transaction already creates the namespace.
    if admission.provisions() && !admission.reinvocation.is_second_pass && admission.namespace()?.is_none() {
        let name = admission.request.namespace();
        let mut errors = Errors::default();
        names::invalid_each(&mut errors, &Path::new("metadata").child("name"), name, names::dns_label(name));
        if !errors.is_empty() {
            return Err(admission.forbidden(object, ApiError::invalid("", "Namespace", name, &errors).message));
        }

        let namespace = json!({"kind": "Namespace", "apiVersion": "v1", "metadata": {"name": name}});
        let creation = internal::create(admission.request.registry, namespace, internal::MANAGER)?;
        admission.effects.conditions.extend(creation.conditions);
        admission.effects.writes.extend(creation.writes);
    }
    Ok(())
}
