//! An informer that sends each request to a random replica. It relists only when it gets 410 Expired, so that a
//! needless relist can't hide a missing one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use http_body_util::BodyExt;
use kontiki_api::codec::{from_yaml, protobuf};
use kontiki_api::object::Fields;
use kontiki_api::schema::builtin;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;

use super::resource_version;
use crate::support::Client;
use crate::support::client::Body;

pub const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Objects or table rows by name.
pub type Objects = BTreeMap<String, Value>;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Encoding {
    Json,
    /// Only for lists. The watch uses JSON.
    Yaml,
    Table,
    Metadata,
    /// Custom resources have no other protobuf encoding.
    ProtobufMetadata,
}

impl Encoding {
    pub const ALL: [Encoding; 5] =
        [Encoding::Json, Encoding::Yaml, Encoding::Table, Encoding::Metadata, Encoding::ProtobufMetadata];

    pub fn list_media_type(self) -> &'static str {
        match self {
            Encoding::Json => "application/json",
            Encoding::Yaml => "application/yaml",
            Encoding::Table => TABLE,
            Encoding::Metadata => "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            Encoding::ProtobufMetadata => {
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
            }
        }
    }

    fn watch_media_type(self) -> String {
        self.list_media_type().replace("List", "").replace("yaml", "json")
    }

    pub fn decode(self, body: &[u8]) -> Value {
        match self {
            Encoding::Yaml => from_yaml(body).unwrap().value,
            Encoding::ProtobufMetadata => {
                let envelope = protobuf::unwrap(body).unwrap();
                protobuf::decode(builtin().kind("meta.k8s.io", "v1", &envelope.kind).unwrap(), &envelope.raw).unwrap()
            }
            _ => serde_json::from_slice(body).unwrap(),
        }
    }

    /// Removes the first complete event from a watch's stream, and returns its type and object.
    fn take_event(self, stream: &mut Vec<u8>) -> Option<(String, Value)> {
        if self == Encoding::ProtobufMetadata {
            let end = 4 + u32::from_be_bytes(*stream.first_chunk()?) as usize;
            let event = stream.get(4..end)?.to_vec();
            stream.drain(..end);
            let kind = String::from_utf8_lossy(protobuf_field(&event, 1)).into_owned();
            return Some((kind, self.decode(protobuf_field(protobuf_field(&event, 2), 1))));
        }
        let end = stream.iter().position(|byte| *byte == b'\n')?;
        let event: Value = serde_json::from_slice(stream.drain(..=end).as_slice()).unwrap();
        Some((event.text_at(&["type"]).to_owned(), event["object"].clone()))
    }
}

fn protobuf_field(message: &[u8], wanted: u32) -> &[u8] {
    match protobuf::raw_fields(message).unwrap().into_iter().find(|(number, _)| *number == wanted) {
        Some((_, protobuf::Item::Bytes(bytes))) => bytes,
        _ => panic!("the message has no field {wanted}"),
    }
}

/// The metadata of an object or a table row.
fn metadata(item: &Value) -> &Value {
    &item.get("object").unwrap_or(item)["metadata"]
}

fn name(item: &Value) -> String {
    metadata(item).text_at(&["name"]).to_owned()
}

/// The items of a list or the rows of a table.
pub fn objects_of(list: &Value) -> Objects {
    list.list_at(&["items"]).iter().chain(list.list_at(&["rows"])).map(|item| (name(item), item.clone())).collect()
}

/// How an informer gets its initial objects.
#[derive(Debug, Clone, Copy)]
pub enum Listing {
    /// With `resourceVersion=0`, so a lagging replica answers too.
    Any,
    /// In pages. Like client-go, it relists at its last revision unless that has expired.
    Paged,
    /// With `sendInitialEvents`.
    Streaming,
}

pub struct Informer {
    /// The collection, with a query that has the selectors.
    pub path: String,
    pub encoding: Encoding,
    pub listing: Listing,
    pub replicas: Vec<Client>,
    pub random: StdRng,
    pub cache: Arc<Mutex<Objects>>,
}

/// How far an informer has come.
#[derive(Default)]
struct Progress {
    revision: String,
    is_synced: bool,
}

impl Informer {
    pub async fn run(mut self) {
        let mut progress = Progress::default();
        loop {
            let outcome = match self.listing {
                Listing::Any | Listing::Paged if !progress.is_synced => self.list(&mut progress).await,
                _ => self.watch(&mut progress).await,
            };
            if let Err(error) = outcome {
                println!("{} in {:?}: {error:#}", self.path, self.encoding);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    fn any_replica(&mut self, media_type: &str) -> Client {
        self.replicas.choose(&mut self.random).unwrap().with_header("accept", media_type)
    }

    async fn list(&mut self, progress: &mut Progress) -> Result<()> {
        let revision = if matches!(self.listing, Listing::Any) { "0" } else { &progress.revision };
        let mut position = format!("resourceVersion={revision}");
        let mut objects = Objects::new();
        loop {
            let replica = self.any_replica(self.encoding.list_media_type());
            let path = format!("{}&limit=4&{position}", self.path);
            let answer = replica.exchange("GET", &path, &Value::Null).await?;
            if answer.code == 410 {
                progress.revision.clear();
            }
            ensure!(answer.is_ok(), "the list has failed with {}", answer.code);

            let page = self.encoding.decode(&answer.body);
            objects.extend(objects_of(&page));
            let token = page.text_at(&["metadata", "continue"]);
            if token.is_empty() {
                *self.cache.lock() = objects;
                *progress = Progress { revision: resource_version(&page).to_owned(), is_synced: true };
                return Ok(());
            }
            position = format!("continue={token}");
        }
    }

    async fn watch(&mut self, progress: &mut Progress) -> Result<()> {
        // With this timeout, a bookmark is due after a second.
        let options = "watch=1&timeoutSeconds=3&allowWatchBookmarks=true";
        let mut path = format!("{}&{options}&resourceVersion={}", self.path, progress.revision);
        if !progress.is_synced {
            path.push_str("&sendInitialEvents=true&resourceVersionMatch=NotOlderThan");
            self.cache.lock().clear();
        }
        let replica = self.any_replica(&self.encoding.watch_media_type());
        let response = replica.send("GET", &path, Body::default).await?;
        ensure!(response.status() == 200, "the watch has failed with {}", response.status());

        let mut body = response.into_body();
        let mut stream = Vec::new();
        while let Some(frame) = body.frame().await {
            stream.extend_from_slice(&frame?.into_data().unwrap_or_default());
            while let Some((kind, object)) = self.encoding.take_event(&mut stream) {
                if kind == "ERROR" {
                    ensure!(object["code"] == 410, "the watch has ended with {object}");
                    progress.is_synced = false;
                    return Ok(());
                }
                self.handle_event(&kind, &object, progress);
            }
        }
        Ok(())
    }

    fn handle_event(&self, kind: &str, object: &Value, progress: &mut Progress) {
        let item = object.list_at(&["rows"]).first().unwrap_or(object);
        if kind == "BOOKMARK" {
            progress.is_synced |= metadata(item)["annotations"]["k8s.io/initial-events-end"] == "true";
        } else {
            let mut cache = self.cache.lock();
            let old =
                if kind == "DELETED" { cache.remove(&name(item)) } else { cache.insert(name(item), item.clone()) };
            assert_eq!(old.is_none(), kind == "ADDED", "{}: {kind} for {item}", self.path);
        }
        if progress.is_synced {
            progress.revision = resource_version(object).to_owned();
        }
    }
}
