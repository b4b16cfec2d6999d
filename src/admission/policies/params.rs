//! The parameters of a binding: objects that the expressions of its policy see as `params`. A binding can select
//! thousands of objects, so each one is decoded only when the policy is evaluated with it.

use std::sync::Arc;

use kontiki_api::cache::{Cache, HeapSize, allocation_bytes, budgets};
use kontiki_api::discovery::Resource;
use kontiki_limits::MemoryLimit;
use kontiki_outgoing::external::Decided;
use kontiki_storage::{Condition, Kept, Key, Revision};
use serde_json::Value;

use super::compiled::ParamRef;
use crate::subject::Subject;

/// A stored parameter.
pub struct Param {
    record: Kept,
    /// The version of the policy's `paramKind`.
    resource: Arc<Resource>,
}

impl Param {
    pub fn key(&self) -> &Key {
        self.record.key()
    }

    /// Returns a condition that fails if the parameter has changed.
    pub fn unchanged(&self) -> Condition {
        Condition::At(self.record.key().clone(), self.record.modified())
    }
}

/// Finds parameters in the snapshot that a write is based on, and caches decoded ones.
pub struct Params {
    cache: Cache<VersionedKey, (Revision, Arc<Value>)>,
}

/// The key of a record, and the version that it was decoded to.
#[derive(PartialEq, Eq, Hash)]
struct VersionedKey {
    key: Key,
    api_version: String,
    /// Identifies the compiled CRD that has pruned, defaulted and converted a custom resource.
    crd_version_number: Option<u64>,
}

impl HeapSize for VersionedKey {
    fn heap_bytes(&self) -> usize {
        allocation_bytes(self.key.as_str().len()) + self.api_version.heap_bytes()
    }
}

impl Default for Params {
    fn default() -> Params {
        Params::new(MemoryLimit::NONE.policy_params())
    }
}

impl Params {
    pub fn new(max_bytes: usize) -> Params {
        Params { cache: Cache::with_limit(budgets::POLICY_PARAMS, max_bytes) }
    }

    /// Returns the parameters that a binding refers to, ordered by key, or the error in the reference.
    pub fn find(
        resource: &Arc<Resource>,
        reference: &ParamRef,
        subject: &Subject<'_>,
    ) -> Decided<Result<Vec<Param>, String>> {
        let namespace = match (resource.namespaced, &*reference.namespace, subject.namespace()) {
            (true, "", "") => {
                let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
                return Ok(Err(why.to_owned()));
            }
            (true, "", request_namespace) => request_namespace,
            (true, named, _) => named,
            (false, "", _) => "",
            (false, ..) => {
                let why = "paramRef.namespace must not be provided for a cluster-scoped `paramKind`";
                return Ok(Err(why.to_owned()));
            }
        };
        let param = |record: Kept| Param { record, resource: resource.clone() };
        let mut found = Vec::new();
        if reference.name.is_empty() {
            let selected =
                subject.request.handler.list(subject.view, resource, namespace, reference.selector.clone())?;
            found.extend(selected.into_iter().map(Kept::from).map(param));
        } else {
            found.extend(
                subject
                    .view
                    .kept(kontiki_store::key(resource, namespace, &reference.name).as_str())
                    .cloned()
                    .map(param),
            );
        }
        if found.is_empty() && reference.required {
            return Ok(Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned()));
        }
        Ok(Ok(found))
    }

    /// Returns a parameter as expressions see it.
    pub fn object(&self, param: &Param, subject: &Subject<'_>) -> Decided<Arc<Value>> {
        let Param { record, resource } = param;
        let crd_version_number = resource.custom().map(|version| version.number);
        let key = VersionedKey { key: record.key().clone(), api_version: resource.api_version(), crd_version_number };
        if let Some((_, object)) = self.cache.get(&key).filter(|(revision, _)| *revision == record.modified()) {
            return Ok(object);
        }

        let record = &record.open();
        let mut stored = kontiki_store::decode_stored(record)?;
        if let Some(definition) = resource.definition() {
            definition.refresh(&mut stored);
        }
        let object = Arc::new(subject.request.converter().to_version(resource, stored)?);
        self.cache.put(key, (record.modified, object.clone()));
        Ok(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_parameters_are_limited_by_their_memory() {
        const PARAM_BYTES: usize = 1 << 20;
        let params = Params::new(4 * PARAM_BYTES);
        let object = Arc::new(Value::from(" ".repeat(PARAM_BYTES)));
        let sizes = (0..5).map(|n| {
            let key = VersionedKey { key: n.to_string().into(), api_version: "v1".into(), crd_version_number: None };
            params.cache.put(key, (1, object.clone()));
            params.cache.size() / PARAM_BYTES as u64
        });
        assert_eq!(sizes.collect::<Vec<_>>(), [1, 2, 3, 3, 3]);
    }
}
