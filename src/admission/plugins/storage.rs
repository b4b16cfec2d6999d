//! The storage plugins. DefaultStorageClass assigns the default class to new claims without one.
//! StorageObjectInUseProtection adds the finalizers that delay deletion while an object is in use.
//! PersistentVolumeClaimResize only lets a claim grow if it is bound and its class allows expansion.

use kontiki_api::error::Result;
use kontiki_api::kinds::{protect_in_use, quantity};
use kontiki_api::object::Fields;
use serde_json::Value;

use super::stored::{self, newest_annotated};
use crate::{Admission, Operation, Plugin, admitted, unchanged};

const CLASSES: &str = "storageclasses.storage.k8s.io/";
/// The legacy annotation for the storage class of a claim.
const CLASS_ANNOTATION: [&str; 3] = ["metadata", "annotations", "volume.beta.kubernetes.io/storage-class"];

pub(super) const DEFAULT_CLASS: Plugin = Plugin {
    handles: |admission| {
        admission.operation == Operation::Create && admission.is_main_resource("persistentvolumeclaims")
    },
    mutate: set_class,
    validate: admitted,
};

pub(super) const IN_USE_PROTECTION: Plugin = Plugin {
    handles: |admission| {
        let tables = ["persistentvolumes", "persistentvolumeclaims", "volumeattributesclasses.storage.k8s.io"];
        admission.operation == Operation::Create && tables.iter().any(|table| admission.is_main_resource(table))
    },
    mutate: |_, object| {
        protect_in_use(object);
        Ok(())
    },
    validate: admitted,
};

pub(super) const RESIZE: Plugin = Plugin {
    handles: |admission| {
        admission.operation == Operation::Update && admission.is_main_resource("persistentvolumeclaims")
    },
    mutate: unchanged,
    validate: check_resize,
};

fn set_class(admission: &mut Admission<'_>, claim: &mut Value) -> Result<()> {
    if claim.at(&["spec", "storageClassName"]).is_some() || claim.at(&CLASS_ANNOTATION).is_some() {
        return Ok(());
    }
    let default_annotations =
        ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
    if let Some(class) = newest_annotated(admission.view, CLASSES, &default_annotations)? {
        claim.set(&["spec", "storageClassName"], class);
    }
    Ok(())
}

/// The storage class of a claim, or empty if it has none. The legacy annotation takes precedence, even if it is empty.
pub(super) fn class_of(claim: &Value) -> &str {
    claim.at(&CLASS_ANNOTATION).and_then(Value::as_str).unwrap_or_else(|| claim.text_at(&["spec", "storageClassName"]))
}

fn check_resize(admission: &mut Admission<'_>, claim: &Value) -> Result<()> {
    let Some(old) = admission.old else { return Ok(()) };
    let size_path = ["spec", "resources", "requests", "storage"];
    let zero = Value::from(0);
    let new_size = claim.at(&size_path).unwrap_or(&zero);
    let old_size = old.at(&size_path).unwrap_or(&zero);
    if quantity::compare(new_size, old_size).is_le() {
        return Ok(());
    }
    if old.text_at(&["status", "phase"]) != "Bound" {
        return Err(admission.forbidden(claim, "Only bound persistent volume claims can be expanded"));
    }

    let class = class_of(claim);
    let record = admission.view.get(&format!("{CLASSES}{class}")).filter(|_| !class.is_empty());
    let record = record.filter(|_| class == class_of(old));
    let class: Option<Value> = record.map(|record| stored::decode(record)).transpose()?;
    if class.is_some_and(|class| class.bool_at(&["allowVolumeExpansion"]) == Some(true)) {
        return Ok(());
    }
    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must \
               support resize";
    Err(admission.forbidden(claim, why))
}
