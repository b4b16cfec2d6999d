//! Reads the objects in the store's records.

use std::sync::LazyLock;

use kontiki_api::error::{ApiError, Result};
use kontiki_storage::{Key, Record};
use prometheus::IntCounterVec;
use serde_json::Value;

use crate::metrics::counters;

pub static UNDECODABLE: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Number of failures to decode a stored object.";
    counters("apiserver_storage_decode_errors_total", help, &["group", "resource"])
});
crate::catalog_metrics!(UNDECODABLE);

/// Decodes a stored object in its storage version. Failures are counted, because no write should leave an undecodable
/// record.
pub fn decode_stored(record: &Record) -> Result<Value> {
    serde_json::from_slice(&record.value).map_err(|error| {
        count_undecodable(&record.key);
        ApiError::internal(format!("the stored {} can't be decoded: {error}", record.key))
    })
}

/// Counts a stored object that can't be decoded.
pub fn count_undecodable(key: &Key) {
    // Tables have names like `deployments.apps`.
    let table = key.as_str().split('/').next().unwrap_or_default();
    let (resource, group) = table.split_once('.').unwrap_or((table, ""));
    UNDECODABLE.with_label_values(&[group, resource]).inc();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    /// Fails if a dependency enables a feature of serde_json that reserves keys.
    #[test]
    fn stored_objects_may_have_any_key() {
        for key in ["$serde_json::private::RawValue", "$serde_json::private::Number"] {
            let ((_dir, store), object) = (fixtures::open(), serde_json::json!({"a": {key: "x"}}));
            fixtures::put(&store, [("pods/a/b", object.to_string())]);
            assert_eq!(decode_stored(store.view().get("pods/a/b").unwrap()).unwrap(), object);
        }
    }
}
