//! The endpoints of the archive of changes, and of `kontiki usage`. Those that show the values of secrets are a resource of
//! their own, so that they need their own permission, and audit logs tell them apart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::{Time, unix_micros};
use kontiki_base::request::Query;
use kontiki_history::usage::Row;
use kontiki_history::{Error, History, Kind, Listed, Place, Reader, Selector, Version};
use kontiki_storage::{Key, View};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::Server;
use super::paths::{SNAPSHOT_TYPE, download, pieces_of, pretty};
use crate::resources::respond::Body;

pub const HISTORY: &str = "/kontiki/history";
pub const HISTORY_SECRETS: &str = "/kontiki/history-secrets";
pub const USAGE: &str = "/kontiki/usage";

const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_LIMIT: usize = 1000;
const MAX_LIMIT: usize = 10_000;
/// Each may read the whole archive.
const MAX_QUESTIONS: usize = 4;
const HIDDEN: &str = "(hidden)";
const HIDDEN_AND_CHANGED: &str = "(hidden, changed)";

/// The archive, and the permits to read it.
pub struct Archive {
    history: Arc<History>,
    questions: Arc<Semaphore>,
}

impl Archive {
    pub fn new(history: Arc<History>) -> Archive {
        Archive { history, questions: Arc::new(Semaphore::new(MAX_QUESTIONS)) }
    }
}

/// Answers a request, or returns `None` if the path doesn't exist.
pub async fn answer(server: &Server, head: &Parts, path: &str, query: &Query) -> Result<Option<Response<Body>>> {
    if path == USAGE {
        return if head.method == Method::GET {
            usage(server).await.map(Some)
        } else {
            Err(ApiError::method_not_allowed())
        };
    }
    let (shows_secrets, rest) = match path.strip_prefix(HISTORY_SECRETS) {
        Some(rest) => (true, rest),
        None => (false, path.strip_prefix(HISTORY).unwrap_or(path)),
    };
    let [resource, namespace, name] = ["resource", "namespace", "name"].map(|part| query.text(part).to_owned());
    if [&resource, &namespace, &name].iter().any(|part| part.contains('/')) || resource.starts_with('_') {
        return Err(ApiError::bad_request("resource, namespace and name must be those of an object"));
    }
    let selector = Selector { resource, namespace, name };
    let response = match (rest, &head.method) {
        ("", &Method::GET) => changes(server, query, selector, shows_secrets).await,
        ("", &Method::DELETE) if !shows_secrets => purge(server, selector).await,
        ("/objects", &Method::GET) => objects(server, required_time(query)?, selector, shows_secrets).await,
        ("/snapshot", &Method::GET) if shows_secrets => snapshot(server, required_time(query)?).await,
        ("" | "/objects", _) => Err(ApiError::method_not_allowed()),
        _ => return Ok(None),
    };
    response.map(Some)
}

/// Runs a question on a thread that may wait for the disk, with a view that has every acknowledged write. A download
/// keeps the permit.
async fn ask<T: Send + 'static>(
    server: &Server,
    question: impl FnOnce(&History, View, OwnedSemaphorePermit) -> T + Send + 'static,
) -> Result<T> {
    if let Some(why) = server.divergence() {
        return Err(ApiError::unavailable(why));
    }
    let permit = server.archive.questions.clone().try_acquire_owned();
    let permit = permit.map_err(|_| ApiError::too_many_requests(kontiki_store::TOO_MANY))?;
    let view = kontiki_store::fresh_view(&server.context.replica, Instant::now() + QUORUM_TIMEOUT).await?;
    let history = server.archive.history.clone();
    let answer = tokio::task::spawn_blocking(move || question(&history, view, permit));
    answer.await.map_err(ApiError::internal)
}

async fn read<T: Send + 'static>(
    server: &Server,
    question: impl FnOnce(Reader, OwnedSemaphorePermit) -> std::result::Result<T, Error> + Send + 'static,
) -> Result<T> {
    let answer = ask(server, |history, view, permit| question(history.read(view, unix_micros())?, permit)).await?;
    // Another replica may have what this one lacks.
    answer.map_err(|error| match error {
        Error::BeginsAt(time) => {
            ApiError::new(410, "Gone", format!("the history of this replica begins at {}", text_of(time)))
        }
        error => ApiError::new(410, "Gone", error.to_string()),
    })
}

async fn changes(server: &Server, query: &Query, selector: Selector, shows_secrets: bool) -> Result<Response<Body>> {
    let (since, has_objects) = (time(query, "since")?.unwrap_or(0), query.flag("objects"));
    let limit = query.get("limit").map_or(Some(DEFAULT_LIMIT), |limit| limit.parse().ok());
    let wrong_limit = || ApiError::bad_request(format!("limit must be a number from 1 to {MAX_LIMIT}"));
    let limit = limit.filter(|limit| (1..=MAX_LIMIT).contains(limit)).ok_or_else(wrong_limit)?;
    if has_objects && selector.key().is_none() {
        return Err(ApiError::bad_request("objects needs a resource and a name"));
    }
    read(server, move |reader, _permit| {
        let (listed, more) = reader.changes(&selector, since, limit)?;
        let changes: Vec<Value> = listed.iter().map(|listed| show_change(listed, has_objects, shows_secrets)).collect();
        Ok(pretty(&json!({ "completeSince": text_of(reader.begins), "more": more, "changes": changes })))
    })
    .await
}

fn show_change(Listed { change, after }: &Listed, has_objects: bool, shows_secrets: bool) -> Value {
    let (kind, own_verb) = match change.kind {
        Kind::Added => ("ADDED", "create"),
        Kind::Modified => ("MODIFIED", "update"),
        Kind::Deleted => ("DELETED", "delete"),
    };
    let mut shown = show_place(&change.key);
    shown["time"] = text_of(change.time).into();
    shown["revision"] = change.revision.into();
    shown["user"] = change.user.as_str().into();
    shown["verb"] = if change.verb.is_empty() { own_verb } else { &change.verb }.into();
    shown["type"] = kind.into();
    if has_objects && [&change.before, after].contains(&&Version::Purged) {
        shown["purged"] = true.into();
    } else if has_objects {
        let (mut before, mut after) = (decode(&change.before), decode(after));
        if !shows_secrets {
            hide_secret(&change.key, &mut after, &before);
            hide_secret(&change.key, &mut before, &Value::Null);
        }
        (shown["before"], shown["after"]) = (before, after);
    }
    shown
}

async fn objects(server: &Server, at: u64, selector: Selector, shows_secrets: bool) -> Result<Response<Body>> {
    let (objects, permit) = read(server, move |reader, permit| Ok((reader.objects(&selector, at)?, permit))).await?;
    let lines = objects.into_iter().map(move |(key, version)| {
        let (mut line, mut object) = (show_place(&key), decode(&version));
        if !shows_secrets {
            hide_secret(&key, &mut object, &Value::Null);
        }
        match version {
            Version::Purged => line["purged"] = true.into(),
            _ => line["object"] = object,
        }
        Bytes::from(format!("{line}\n"))
    });
    Ok(download("application/jsonl", lines.inspect(move |_| _ = &permit)))
}

/// An object whose version of that time was purged stays as it is now.
async fn snapshot(server: &Server, at: u64) -> Result<Response<Body>> {
    let replica = server.context.replica.clone();
    let archive = read(server, move |reader, permit| {
        let known = reader.reverted(None, at)?.into_iter().filter(|(_, version)| *version != Version::Purged);
        let records = known.map(|(key, version)| (key.clone(), version.record(key)));
        let seconds = at.min(unix_micros()) / 1_000_000;
        Ok((
            replica.store().archive_of(&reader.view, records, replica.cluster(), seconds, kontiki_api::version::OWN),
            permit,
        ))
    });
    let (archive, permit) = archive.await?;
    Ok(download(SNAPSHOT_TYPE, pieces_of(archive).inspect(move |_| _ = &permit)))
}

async fn purge(server: &Server, selector: Selector) -> Result<Response<Body>> {
    let key = selector.key().ok_or_else(|| ApiError::bad_request("a purge needs a resource and a name"))?;
    server.context.proposer.propose(kontiki_history::purge(&key), Instant::now() + QUORUM_TIMEOUT).await?;
    // The others follow within a second. This replica may have no archive, which changes nothing for them.
    ask(server, move |history, view, _permit| {
        let mut shown = show_place(&key.as_str().into());
        // Its current value will be archived with its next change.
        shown["exists"] = view.get(&key).is_some().into();
        drop(history.read(view, unix_micros()));
        pretty(&shown)
    })
    .await
}

async fn usage(server: &Server) -> Result<Response<Body>> {
    ask(server, |history, view, _permit| {
        let usage = history.usage(&view, unix_micros());
        let rows = |rows: &BTreeMap<String, Row>, has_sizes: bool| {
            let row = |(name, row): (&String, &Row)| {
                let mut shown = json!({ "name": name, "writesPerMinute": row.writes_per_minute, "bytesPerMinute": row.bytes_per_minute });
                if has_sizes {
                    (shown["objects"], shown["bytes"]) = (row.objects.into(), row.bytes.into());
                }
                shown
            };
            rows.iter().map(row).collect::<Vec<Value>>()
        };
        let large = |(key, bytes): &(Key, usize)| {
            let mut shown = show_place(key);
            shown["bytes"] = (*bytes).into();
            shown
        };
        pretty(&json!({
            "revision": view.revision(),
            "minutes": usage.minutes,
            "resources": rows(&usage.resources, true),
            "namespaces": rows(&usage.namespaces, true),
            "users": rows(&usage.users, false),
            "largest": usage.largest.iter().map(large).collect::<Vec<Value>>(),
        }))
    })
    .await
}

fn show_place(key: &Key) -> Value {
    let Place { resource, namespace, name } = Place::of(key);
    json!({ "resource": resource, "namespace": namespace, "name": name })
}

fn decode(version: &Version) -> Value {
    let Version::Stored { value, .. } = version else { return Value::Null };
    // The server has encoded it, and a checksum has kept it so.
    serde_json::from_slice(value).unwrap_or_default()
}

/// Replaces the values of a secret, and of its annotations, in which tools such as kubectl keep a copy.
fn hide_secret(key: &Key, object: &mut Value, before: &Value) {
    if key.table() != "secrets" {
        return;
    }
    for pointer in ["/data", "/metadata/annotations"] {
        for (name, value) in object.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten() {
            let has_changed = before.pointer(pointer).and_then(|old| old.get(name)).is_some_and(|old| old != value);
            *value = if has_changed { HIDDEN_AND_CHANGED } else { HIDDEN }.into();
        }
    }
}

fn time(query: &Query, name: &str) -> Result<Option<u64>> {
    let parse = |text: &str| {
        let time: jiff::Timestamp = text
            .parse()
            .map_err(|_| ApiError::bad_request(format!("{name}: {text:?} is not a time like 2006-01-02T15:04:05Z")))?;
        Ok(time.as_microsecond().try_into().unwrap_or(0))
    };
    query.get(name).filter(|text| !text.is_empty()).map(parse).transpose()
}

fn required_time(query: &Query) -> Result<u64> {
    time(query, "at")?.ok_or_else(|| ApiError::bad_request("at: a time is required"))
}

fn text_of(micros: u64) -> String {
    Time { seconds: (micros / 1_000_000) as i64, micros: (micros % 1_000_000) as u32 }.to_micro_string()
}
