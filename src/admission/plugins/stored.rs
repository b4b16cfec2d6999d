//! Reads the stored objects that plugins base their decisions on.
//!
//! An object that can't be decoded fails the request. Treating it as missing would lift the limits that it sets.

use std::collections::HashMap;
use std::sync::Arc;

use kontiki_api::cache::{Cache, HeapSize, budgets};
use kontiki_api::error::{ApiError, Result};
use kontiki_base::records::count_undecodable;
use kontiki_storage::{Kept, Record, Revision, View};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Decodes a record, or the part of it that `T` describes.
pub(super) fn decode<'r, T: Deserialize<'r>>(record: &'r Record) -> Result<T> {
    serde_json::from_slice(&record.value).map_err(|error| {
        count_undecodable(&record.key);
        ApiError::internal(format!("the stored {} can't be decoded: {error}", record.key))
    })
}

/// Decoded objects that many writes read, such as their namespace. An entry is used only for the revision that it was
/// decoded from.
pub(super) struct DecodeCache<T>(Cache<String, (Revision, Arc<T>)>);

impl<T: DeserializeOwned + HeapSize + Send + Sync + 'static> DecodeCache<T> {
    pub(super) fn new() -> Self {
        DecodeCache(Cache::within(budgets::ADMISSION_OBJECTS))
    }

    /// Like [`decode`], but reuses an earlier result.
    pub(super) fn decode(&self, record: &Kept) -> Result<Arc<T>> {
        let key = record.key().as_str();
        if let Some((_, object)) = self.0.get(key).filter(|(revision, _)| *revision == record.modified()) {
            return Ok(object);
        }

        let object = Arc::new(decode::<T>(&record.open())?);
        self.0.put(key.to_owned(), (record.modified(), object.clone()));
        Ok(object)
    }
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

#[cfg(test)]
pub(super) mod tests {
    use kontiki_storage::{Command, Transaction, Volatile, Write};

    use super::*;

    /// Writes the values to one key in turn, and returns the view after each write.
    pub fn views_after<const N: usize>(key: &str, values: [&'static str; N]) -> [View; N] {
        let mut state = Volatile::default();
        values.map(|value| {
            let put = Write::Put { key: key.into(), value: value.into(), revision_at: None, expires_at: None };
            state.apply(Command::Transact(Transaction { conditions: Vec::new(), writes: vec![put] }));
            state.view()
        })
    }

    #[test]
    fn cache_returns_the_object_of_each_view() {
        let [old, new, corrupt] = views_after("namespaces/a", ["1", "2", "{"]);
        let cache = DecodeCache::<u64>::new();
        let read = |view: &View| cache.decode(view.kept("namespaces/a").expect("a record")).ok().map(|number| *number);
        assert_eq!([&old, &old, &new, &old, &corrupt].map(read), [Some(1), Some(1), Some(2), Some(1), None]);
    }
}
