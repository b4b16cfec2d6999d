//! The entries of `metadata.managedFields`. They are kept as JSON, since most writes don't change most entries.
//!
//! ```json
//! {"manager": "kubectl", "operation": "Apply", "apiVersion": "apps/v1", "time": "2026-01-01T00:00:00Z",
//!  "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:replicas": {}}}}
//! ```

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::set::{self, Set};
use kontiki_values::object::Fields;

/// The identity of an entry. `api_version` is empty for applies: a manager has one apply entry for all versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id<'e> {
    pub manager: &'e str,
    pub operation: Operation,
    pub api_version: &'e str,
    pub subresource: &'e str,
}

/// How a manager wrote its fields. `Update` stands for every write other than server-side apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    Apply,
    Update,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        }
    }
}

/// Returns the identity of an entry.
pub fn id(entry: &Value) -> Id<'_> {
    let apply = entry.text_at(&["operation"]) == Operation::Apply.name();
    Id {
        manager: entry.text_at(&["manager"]),
        operation: if apply { Operation::Apply } else { Operation::Update },
        api_version: if apply { "" } else { entry.text_at(&["apiVersion"]) },
        subresource: entry.text_at(&["subresource"]),
    }
}

/// The fields that an entry manages.
pub fn fields(entry: &Value) -> Option<&Set> {
    entry.get("fieldsV1").and_then(Value::as_object)
}

/// The time of the manager's last change.
pub fn time(entry: &Value) -> Option<&str> {
    entry.at(&["time"])?.as_str()
}

/// The fields that an entry manages. Inserts an empty set if the entry has none.
pub fn fields_mut(entry: &mut Value) -> &mut Set {
    entry.make_map(&["fieldsV1"])
}

/// Builds an entry. `api_version` is the version of the paths in `fields`, which the ID of an apply lacks.
pub fn new(id: Id<'_>, api_version: &str, time: Option<&str>, fields: Set) -> Value {
    let mut entry = Map::new();
    let mut text = |name: &str, value: &str| {
        if !value.is_empty() {
            entry.insert(name.to_owned(), value.into());
        }
    };
    text("manager", id.manager);
    text("operation", id.operation.name());
    text("apiVersion", api_version);
    text("time", time.unwrap_or_default());
    text("fieldsType", "FieldsV1");
    text("subresource", id.subresource);
    entry.insert("fieldsV1".to_owned(), Value::Object(fields));
    Value::Object(entry)
}

/// Removes the entries from an object and returns them.
pub fn take(object: &mut Value) -> Option<Value> {
    object.take_at(&["metadata", "managedFields"])
}

/// Returns the entries of an object.
pub fn of(object: &Value) -> &[Value] {
    object.list_at(&["metadata", "managedFields"])
}

/// Keeps only the last entry with each ID. Duplicates come from clients and from writes to the scale subresource.
pub fn distinct(mut entries: Vec<Value>) -> Vec<Value> {
    if entries.len() < 2 {
        return entries;
    }

    let mut seen = HashSet::with_capacity(entries.len());
    // The flags are in reverse order, so `pop` yields them in the order of the entries.
    let mut is_last: Vec<bool> = entries.iter().rev().map(|entry| seen.insert(id(entry))).collect();
    entries.retain(|_| is_last.pop() == Some(true));
    entries
}

/// Sorts the entries and stores them in the object.
pub fn put(object: &mut Value, mut entries: Vec<Value>) {
    if entries.is_empty() {
        return;
    }
    entries.sort_by(|a, b| {
        let key = |entry| {
            let Id { manager, operation, subresource, .. } = id(entry);
            (operation, entry.text_at(&["time"]), manager, entry.text_at(&["apiVersion"]), subresource)
        };
        key(a).cmp(&key(b))
    });
    object.make_map(&["metadata"]).insert("managedFields".to_owned(), Value::Array(entries));
}

/// Whether the client resets managed fields, with an empty list or a list of one empty entry.
pub fn is_reset(sent: &Value) -> bool {
    match sent.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([entry]) => entry.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

/// Decodes entries from a client. Returns None if any of them is invalid.
pub fn read(sent: &Value) -> Option<Vec<Value>> {
    let read = |entry: &Value| {
        let text = |name: &str| entry.text_at(&[name]);
        let is_known_operation = matches!(text("operation"), "Apply" | "Update");
        if !is_known_operation || text("apiVersion").is_empty() || text("fieldsType") != "FieldsV1" {
            return None;
        }
        let fields = set::read(entry.get("fieldsV1").unwrap_or(&Value::Null))?;
        Some(new(id(entry), text("apiVersion"), time(entry), fields))
    };
    sent.as_array()?.iter().map(read).collect::<Option<_>>().map(distinct)
}

/// The maximum number of update entries.
const MAX_UPDATE_ENTRIES: usize = 10;
/// The manager name of merged entries, which contain the fields of the oldest updates.
const ANCIENT_CHANGES: &str = "ancient-changes";

/// Merges the oldest update entries of each version if there are more than `MAX_UPDATE_ENTRIES`.
pub fn cap(entries: &mut Vec<Value>) {
    let is_update = |entry: &&Value| id(entry).operation == Operation::Update;
    let mut count = entries.iter().filter(is_update).count();
    if count <= MAX_UPDATE_ENTRIES {
        return;
    }

    // Upstream breaks ties by the JSON encoding of an entry's ID, which starts with the manager.
    entries.sort_by(|a, b| {
        let key = |entry| {
            let Id { manager, operation, api_version, subresource } = id(entry);
            (operation, entry.text_at(&["time"]), manager, api_version, subresource)
        };
        key(a).cmp(&key(b))
    });

    let mut kept: Vec<Value> = Vec::with_capacity(entries.len());
    // The index of each version's merged entry, or of the first entry to merge.
    let mut bucket_by_version: HashMap<String, usize> = HashMap::new();
    for mut entry in entries.drain(..) {
        if id(&entry).operation == Operation::Apply || count <= MAX_UPDATE_ENTRIES {
            kept.push(entry);
            continue;
        }
        let api_version = id(&entry).api_version.to_owned();
        let Some(&index) = bucket_by_version.get(&api_version) else {
            bucket_by_version.insert(api_version, kept.len());
            kept.push(entry);
            continue;
        };
        let bucket =
            Id { manager: ANCIENT_CHANGES, operation: Operation::Update, api_version: &api_version, subresource: "" };
        let time = time(&entry).map(str::to_owned);
        let mut fields = std::mem::take(fields_mut(&mut kept[index]));
        set::add_all(&mut fields, std::mem::take(fields_mut(&mut entry)));
        kept[index] = new(bucket, &api_version, time.as_deref(), fields);
        count -= 1;
    }
    *entries = kept;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn update(manager: &str, version: &str, time: &str, field: &str) -> Value {
        let id = Id { manager, operation: Operation::Update, api_version: version, subresource: "" };
        new(id, version, Some(time), set::read(&json!({"f:data": {field: {}}})).expect("a set"))
    }

    #[test]
    fn oldest_update_entries_are_merged() {
        let time = |n: usize| format!("2020-01-01T00:00:{n:02}Z");
        let mut entries: Vec<Value> =
            (0..11).map(|n| update(&format!("m{n:02}"), "v1", &time(n), &format!("f:k{n}"))).collect();
        entries[0]["apiVersion"] = "old/v1".into();
        entries.reverse();
        cap(&mut entries);
        assert_eq!(entries.len(), 10);
        let ancient: Vec<&Value> = entries.iter().filter(|entry| entry["manager"] == "ancient-changes").collect();
        assert_eq!(ancient.len(), 1);
        assert_eq!(ancient[0]["fieldsV1"], json!({"f:data": {"f:k1": {}, "f:k2": {}}}));
        assert_eq!((&ancient[0]["time"], &ancient[0]["apiVersion"]), (&json!(time(2)), &json!("v1")));
    }

    #[test]
    fn invalid_entries_are_rejected() {
        let good = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1"});
        assert!(read(&json!([good])).is_some_and(|entries| entries[0]["fieldsV1"] == json!({})));
        for (field, value) in
            [("operation", "Bad"), ("apiVersion", ""), ("fieldsType", "FieldsV9"), ("fieldsV1", "no map")]
        {
            let mut bad = good.clone();
            bad[field] = value.into();
            assert_eq!(read(&json!([bad])), None, "{field}");
        }
        assert!(is_reset(&json!([])) && is_reset(&json!([{}])) && !is_reset(&json!([good])));
    }
}
