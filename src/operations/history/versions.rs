//! Versions of objects as the endpoints show them.

use std::collections::BTreeMap;

use kontiki_history::Version;
use kontiki_storage::Key;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const HIDDEN: &str = "(hidden)";
const HIDDEN_AND_CHANGED: &str = "(hidden, changed)";

/// An object reduced to the metadata that tells which application it belongs to.
#[derive(Default, Serialize, Deserialize)]
pub struct Outline {
    pub metadata: Metadata,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub uid: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owner_references: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_timestamp: Option<String>,
}

impl Outline {
    pub fn of(version: &Version) -> Outline {
        parse(version)
    }
}

/// An [`Outline`] for lists of changes.
#[derive(Default, Serialize, Deserialize)]
pub struct Summary {
    pub metadata: Metadata,
    /// The object without which Kubernetes deletes this one, although it is no owner.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub needs: Value,
}

/// The fields of an object that may name what it needs.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct References {
    api_version: String,
    kind: String,
    metadata: MetadataReferences,
    spec: SpecReferences,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MetadataReferences {
    namespace: String,
    annotations: AnnotatedReferences,
}

#[derive(Default, Deserialize)]
struct AnnotatedReferences {
    #[serde(default, rename = "kubernetes.io/service-account.name")]
    account: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SpecReferences {
    node_name: Value,
    claim_ref: Value,
}

fn needs(version: &Version) -> Value {
    let References { api_version, kind, metadata, spec } = parse(version);
    let (resource, namespace, name) = match (&*api_version, &*kind) {
        ("v1", "Pod") => ("nodes", json!(""), &spec.node_name),
        ("v1", "Secret") => ("serviceaccounts", json!(metadata.namespace), &metadata.annotations.account),
        ("v1", "PersistentVolume") => {
            ("persistentvolumeclaims", spec.claim_ref["namespace"].clone(), &spec.claim_ref["name"])
        }
        _ => return Value::Null,
    };
    let is_named = name.is_string() && namespace.is_string();
    if is_named { json!({ "resource": resource, "namespace": namespace, "name": name }) } else { Value::Null }
}

/// Reduces a version to its [`Outline`].
pub fn condense(version: Version) -> Version {
    reduce(&Outline::of(&version), version)
}

/// Reduces a version to its [`Summary`].
pub fn summarize(version: Version) -> Version {
    reduce(&Summary { metadata: Outline::of(&version).metadata, needs: needs(&version) }, version)
}

fn reduce(rest: &impl Serialize, mut version: Version) -> Version {
    if let Version::Stored { value, revision_span, .. } = &mut version {
        *value = serde_json::to_vec(rest).unwrap_or_default().into();
        *revision_span = None;
    }
    version
}

/// Decodes the fields that `T` has. Returns the default for an absent or purged version.
pub fn parse<'v, T: Deserialize<'v> + Default>(version: &'v Version) -> T {
    let Version::Stored { value, .. } = version else { return T::default() };
    // The server has encoded it, and a checksum has kept it so.
    serde_json::from_slice(value).unwrap_or_default()
}

pub fn is_secret(key: &Key) -> bool {
    key.table() == "secrets"
}

/// Replaces the values of a secret, and of its annotations, in which tools such as kubectl keep a copy.
pub fn hide_values(secret: &mut Value, before: &Value) {
    for pointer in ["/data", "/metadata/annotations"] {
        for (name, value) in secret.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten() {
            let has_changed = before.pointer(pointer).and_then(|old| old.get(name)).is_some_and(|old| old != value);
            *value = if has_changed { HIDDEN_AND_CHANGED } else { HIDDEN }.into();
        }
    }
}
