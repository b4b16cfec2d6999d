//! Finds the revision since which the objects of a CRD have read as they do now.
//!
//! Pruning, defaults and conversion apply when an object is read. A CRD change can therefore alter every object without
//! an event, and a client that listed them earlier must list them again. The *read rules* are the parts of a CRD that
//! can have this effect.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use kontiki_api::kinds::apiextensions::status::is_established;
use kontiki_api::object::Fields;
use kontiki_limits::compute;
use kontiki_storage::{Compacted, Kept, Key, Record, Revision, Store};
use kontiki_store::decode_stored;
use serde_json::Value;
use tokio::sync::OnceCell;

use super::DEFINITIONS;

/// The read rules outside of `spec.versions`.
const CRD_PATHS: [&[&str]; 6] = [
    &["metadata", "uid"],
    &["status", "acceptedNames", "kind"],
    &["spec", "preserveUnknownFields"],
    &["spec", "conversion", "strategy"],
    &["spec", "conversion", "webhook", "clientConfig", "url"],
    &["spec", "conversion", "webhook", "clientConfig", "service"],
];

/// The schema keywords that pruning and defaulting use, apart from those that contain other schemas.
const SCHEMA_KEYWORDS: [&str; 5] =
    ["type", "default", "nullable", "x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"];

/// Hashes the parts of a CRD that affect one kind of client.
type HashFn = fn(&Value) -> u64;

/// The read rules of an established CRD.
pub(super) struct ReadRules {
    key: Key,
    hash_of: HashFn,
    hash: u64,
    /// The revision of the first record in which this process has seen the rules. After a restart or a snapshot, the
    /// rules may be older.
    first_seen: Revision,
    /// The result of [`search_history`], once a client has needed it.
    since: OnceCell<Revision>,
}

impl ReadRules {
    /// `crd` is the decoded record.
    pub fn new(record: &Record, crd: &Value, hash_of: HashFn) -> ReadRules {
        ReadRules {
            key: record.key.clone(),
            hash_of,
            hash: hash_of(crd),
            first_seen: record.modified,
            since: OnceCell::new(),
        }
    }

    /// Keeps the previous rules, and thus their age, if they are the same.
    pub fn or_same(self, previous: Option<&Arc<ReadRules>>) -> Arc<ReadRules> {
        match previous {
            Some(previous) if previous.hash == self.hash => previous.clone(),
            _ => Arc::new(self),
        }
    }

    /// Fails unless the rules are known to have applied ever since `revision`.
    pub async fn check_unchanged_since(&self, store: &Store, revision: Revision) -> Result<(), Compacted> {
        if revision >= self.first_seen {
            return Ok(());
        }

        let ReadRules { hash_of, hash, first_seen, .. } = *self;
        let store = store.clone();
        let key = self.key.clone();
        let search = move || search_history(&store, &key, hash_of, hash, first_seen);
        let since = *self.since.get_or_init(|| compute::run(search)).await;
        if revision >= since { Ok(()) } else { Err(Compacted { requested: revision, compacted: since }) }
    }
}

/// Follows a CRD's events back from `first_seen`, and returns the oldest revision at which its rules had this hash.
/// Compacted events count as changes.
fn search_history(store: &Store, key: &Key, hash_of: HashFn, hash: u64, first_seen: Revision) -> Revision {
    let view = store.view();
    let retained = view.kept_events_after(DEFINITIONS, store.compacted_revision_of(DEFINITIONS));
    let events: Vec<_> =
        retained.into_iter().flatten().filter(|event| event.key == *key && event.revision <= first_seen).collect();
    let has_same_rules =
        |record: &Kept| decode_stored(&record.open()).is_ok_and(|crd| is_established(&crd) && hash_of(&crd) == hash);

    let mut since = first_seen;
    for event in events.into_iter().rev() {
        match &event.previous {
            Some(previous) if has_same_rules(previous) => since = previous.modified(),
            _ => break,
        }
    }
    since
}

pub(super) fn hash_for_objects(crd: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    for path in CRD_PATHS {
        crd.at(path).hash(&mut hasher);
    }

    // A new storage version comes with an operator upgrade, whose webhook may convert differently.
    let has_webhook = crd.text_at(&["spec", "conversion", "strategy"]) == "Webhook";

    // An object may be stored in any version, so all of them count.
    for version in sorted_versions(crd) {
        version["name"].hash(&mut hasher);
        (has_webhook && version["storage"] == true).hash(&mut hasher);
        hash_schema(&version["schema"]["openAPIV3Schema"], &mut hasher);
    }
    hasher.finish()
}

pub(super) fn hash_for_tables(crd: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    hash_for_objects(crd).hash(&mut hasher);
    for version in sorted_versions(crd) {
        for column in version.list_at(&["additionalPrinterColumns"]) {
            (&version["name"], &column["type"], &column["jsonPath"]).hash(&mut hasher);
        }
    }
    hasher.finish()
}

fn sorted_versions(crd: &Value) -> Vec<&Value> {
    let mut versions: Vec<&Value> = crd.list_at(&["spec", "versions"]).iter().collect();
    versions.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    versions
}

fn hash_schema(schema: &Value, hasher: &mut DefaultHasher) {
    // A schema may be absent, and `additionalProperties` may be a boolean.
    if !schema.is_object() {
        schema.hash(hasher);
        return;
    }

    for keyword in SCHEMA_KEYWORDS {
        schema[keyword].hash(hasher);
    }
    for (name, property) in schema.map_at(&["properties"]).into_iter().flatten() {
        name.hash(hasher);
        hash_schema(property, hasher);
    }
    hash_schema(&schema["items"], hasher);
    hash_schema(&schema["additionalProperties"], hasher);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const VERSION: &str = "/spec/versions/0";
    const MAP: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/list/items";
    const LEAF: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/list/items/additionalProperties";
    const CLIENT: &str = "/spec/conversion/webhook/clientConfig";

    #[test]
    fn storage_version_counts_with_a_conversion_webhook() {
        let stored_in = |storage| {
            let versions = ["v1", "v2"].map(|name| json!({"name": name, "storage": name == storage}));
            hash_for_objects(&json!({"spec": {"conversion": {"strategy": "Webhook"}, "versions": versions}}))
        };
        assert_ne!(stored_in("v1"), stored_in("v2"));
    }

    #[test]
    fn only_changes_that_can_affect_objects_count() {
        let schema = json!({"properties": {"list": {"items": {"additionalProperties": {"type": "object"}}}}});
        let crd = json!({"metadata": {}, "status": {"acceptedNames": {}}, "spec": {
            "conversion": {"webhook": {"clientConfig": {}}},
            "versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}],
        }});
        for (parent, field, value, counts) in [
            ("/metadata", "annotations", json!({"a": "b"}), false),
            ("/status", "storedVersions", json!(["v1"]), false),
            ("/status/acceptedNames", "shortNames", json!(["w"]), false),
            (CLIENT, "caBundle", json!("YQ=="), false),
            (VERSION, "storage", json!(true), false),
            (LEAF, "description", json!("text"), false),
            (LEAF, "x-kubernetes-validations", json!([{"rule": "true"}]), false),
            ("/metadata", "uid", json!("new"), true),
            ("/spec", "preserveUnknownFields", json!(true), true),
            ("/spec/conversion", "strategy", json!("Webhook"), true),
            (CLIENT, "service", json!({"name": "new"}), true),
            (VERSION, "name", json!("v2"), true),
            (VERSION, "additionalPrinterColumns", json!([{"type": "string", "jsonPath": ".a"}]), false),
            (MAP, "additionalProperties", json!(true), true),
            (LEAF, "default", json!({}), true),
            (LEAF, "nullable", json!(true), true),
            (LEAF, "properties", json!({"description": {}}), true),
            (LEAF, "x-kubernetes-preserve-unknown-fields", json!(true), true),
            (LEAF, "x-kubernetes-embedded-resource", json!(true), true),
        ] {
            let mut changed = crd.clone();
            changed.pointer_mut(parent).unwrap()[field] = value;
            assert_eq!(hash_for_objects(&changed) != hash_for_objects(&crd), counts, "{parent}/{field}");
            let counts_for_tables = counts || field == "additionalPrinterColumns";
            assert_eq!(hash_for_tables(&changed) != hash_for_tables(&crd), counts_for_tables, "{parent}/{field}");
        }
    }
}
