//! Reads the stored objects that plugins base their decisions on.
//!
//! An object that can't be decoded fails the request. Treating it as missing would lift the limits that it sets.

use std::collections::HashMap;

use kontiki_api::error::{ApiError, Result};
use kontiki_base::records::count_undecodable;
use kontiki_storage::{Record, View};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Decodes a record, or the part of it that `T` describes.
pub(super) fn decode<'r, T: Deserialize<'r>>(record: &'r Record) -> Result<T> {
    serde_json::from_slice(&record.value).map_err(|error| {
        count_undecodable(&record.key);
        ApiError::internal(format!("the stored {} can't be decoded: {error}", record.key))
    })
}

/// The object with this key, or `None` if it doesn't exist.
pub(super) fn get<T: DeserializeOwned>(view: &View, key: &str) -> Result<Option<T>> {
    view.get(key).map(|record| decode(record)).transpose()
}

/// Decodes the objects with this key prefix one after the other.
pub(super) fn list<'v, T: DeserializeOwned>(
    view: &'v View,
    prefix: &str,
) -> impl Iterator<Item = Result<T>> + use<'v, T> {
    view.scan(prefix).map(|record| decode(&record.open()))
}

/// The name of the newest object with one of these annotations set to `true`. Among objects created in the same second,
/// the first by name is chosen.
pub(super) fn newest_annotated(view: &View, prefix: &str, annotations: &[&str]) -> Result<Option<String>> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        name: String,
        creation_timestamp: Option<String>,
        #[serde(default)]
        annotations: HashMap<String, String>,
    }
    let all = list::<Object>(view, prefix).collect::<Result<Vec<_>>>()?;
    let is_marked = |meta: &Metadata| {
        annotations.iter().any(|annotation| meta.annotations.get(*annotation).is_some_and(|value| value == "true"))
    };
    let marked = all.into_iter().map(|object| object.metadata).filter(is_marked);
    let newest =
        marked.min_by(|a, b| b.creation_timestamp.cmp(&a.creation_timestamp).then_with(|| a.name.cmp(&b.name)));
    Ok(newest.map(|meta| meta.name))
}
