//! The endpoint of `kontiki usage`.

use std::collections::BTreeMap;

use http::Response;
use kontiki_api::error::Result;
use kontiki_api::time::unix_micros;
use kontiki_history::Place;
use kontiki_history::usage::Row;
use kontiki_server::paths::pretty;
use kontiki_storage::{Key, View};
use kontiki_store::quota::shares;
use serde_json::{Value, json};

use super::{Server, key_to_json, run_query};
use kontiki_resources::respond::Body;

pub async fn answer(server: &Server) -> Result<Response<Body>> {
    let quota = server.context.quota.clone();
    run_query(server, &server.archive.query_permits, move |history, view, _permit| {
        let mut usage = history.usage(&view, unix_micros());
        let growth = quota.growth_by_user();
        let sizes = |mut rows: BTreeMap<String, Row>, memory: BTreeMap<&str, Memory>| {
            memory.keys().for_each(|name| _ = rows.entry((*name).to_owned()).or_default());
            let sized = |(name, row): (&String, &Row)| {
                let mut shown = rates(name, row);
                let memory = memory.get(name.as_str()).copied().unwrap_or_default();
                shown["objects"] = row.objects.into();
                shown["bytes"] = row.bytes.into();
                shown["memoryBytes"] = memory.objects.into();
                shown["historyBytes"] = memory.history.into();
                shown
            };
            rows.iter().map(sized).collect::<Value>()
        };
        growth.keys().for_each(|name| _ = usage.users.entry(name.clone()).or_default());
        let user = |(name, row): (&String, &Row)| {
            let mut shown = rates(name, row);
            shown["addedBytes"] = growth.get(name).copied().unwrap_or(0).into();
            shown
        };
        let large = |(key, bytes): &(Key, usize)| {
            let mut shown = key_to_json(key);
            shown["bytes"] = (*bytes).into();
            shown
        };
        let [of_resources, of_namespaces] = memory(&view);
        Ok(pretty(&json!({
            "revision": view.revision(),
            "minutes": usage.minutes,
            "memory": quota.report(&view),
            "resources": sizes(usage.resources, of_resources),
            "namespaces": sizes(usage.namespaces, of_namespaces),
            "users": usage.users.iter().map(user).collect::<Value>(),
            "largest": usage.largest.iter().map(large).collect::<Value>(),
        })))
    })
    .await
}

fn rates(name: &str, row: &Row) -> Value {
    json!({ "name": name, "writesPerMinute": row.writes_per_minute, "bytesPerMinute": row.bytes_per_minute })
}

/// As the budgets for objects and for the history of watches count it.
#[derive(Clone, Copy, Default)]
struct Memory {
    objects: u64,
    history: u64,
}

/// By resource, and by namespace.
fn memory(view: &View) -> [BTreeMap<&str, Memory>; 2] {
    let mut sums: [BTreeMap<&str, Memory>; 2] = Default::default();
    let objects = shares(view).map(|(key, bytes)| (key, bytes, 0));
    for (key, objects, history) in objects.chain(view.history().map(|(key, bytes)| (key, 0, bytes))) {
        let place = Place::of(key);
        for (sums, name) in sums.iter_mut().zip([place.resource, place.namespace]) {
            if place.is_object() && !name.is_empty() {
                let sum = sums.entry(name).or_default();
                *sum = Memory { objects: sum.objects + objects, history: sum.history + history };
            }
        }
    }
    sums
}
