//! The few fields of a stored pod that the notes need. Skipping the others makes a scan much cheaper than decoding whole pods.

use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    pub metadata: Metadata,
    pub spec: PodSpec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub namespace: String,
    name: String,
    deletion_timestamp: Option<IgnoredAny>,
    annotations: Annotations,
    owner_references: Vec<OwnerReference>,
    managed_fields: Vec<ManagedFieldsEntry>,
}

#[derive(Default, Deserialize)]
struct Annotations {
    #[serde(rename = "kubernetes.io/config.mirror")]
    mirror: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct OwnerReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    controller: bool,
}

#[derive(Deserialize)]
struct ManagedFieldsEntry {
    #[serde(rename = "fieldsV1")]
    fields: Option<ManagedPod>,
}

#[derive(Deserialize)]
struct ManagedPod {
    #[serde(rename = "f:spec")]
    spec: Option<ManagedSpec>,
}

#[derive(Deserialize)]
struct ManagedSpec {
    #[serde(rename = "f:tolerations")]
    tolerations: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpec {
    pub node_name: String,
    pub tolerations: Vec<Toleration>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Toleration {
    pub key: String,
    effect: String,
    pub toleration_seconds: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
}

impl Toleration {
    /// Whether this toleration applies to the `NoExecute` taint with this key.
    pub fn covers(&self, taint_key: &str) -> bool {
        (self.key.is_empty() || self.key == taint_key) && matches!(self.effect.as_str(), "" | "NoExecute")
    }
}

impl Metadata {
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references.iter().find(|owner| owner.controller)
    }
}

impl Pod {
    /// `namespace/name`.
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.metadata.namespace, self.metadata.name)
    }

    pub fn is_controlled_by(&self, kind: &str) -> bool {
        self.metadata.controller().is_some_and(|owner| owner.kind == kind)
    }

    pub fn is_mirror(&self) -> bool {
        self.metadata.annotations.mirror.is_some()
    }

    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Whether a client has written any toleration. Fields that only admission has set have no manager.
    pub fn has_managed_tolerations(&self) -> bool {
        let mut specs = self.metadata.managed_fields.iter().filter_map(|entry| entry.fields.as_ref()?.spec.as_ref());
        specs.any(|spec| spec.tolerations.is_some())
    }
}
