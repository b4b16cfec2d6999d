//! Scenarios that measure the CPU time per event and watcher, including the CPU time of the writes.
//!
//! Objects are created in waves. The next wave starts once every watcher has received all events of the previous one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::Method;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::json;
use tokio::task::JoinSet;

use super::kind::Kind;
use super::wire::{self, Events, Format};
use super::{DEFAULT_OPERATIONS, Length, Report, Size, TestedCluster};
use crate::client::Client;

/// Marks the send time in an object's annotation, so that watchers can find it without decoding the event.
const TIMESTAMP_PREFIX: &str = "sent-at-";
/// The minimum number of events per wave in a timed scenario.
const WAVE_EVENTS: usize = 16;
const CONCURRENT_HANDSHAKES: usize = 32;
/// How many times in a row a watch may end without delivering an event.
const MAX_EMPTY_WATCHES: u32 = 3;

/// A watching client. Like a reflector, it resumes after its last event if the server ends the watch, as kube-apiserver
/// does with slow clients.
struct Watcher {
    client: Client,
    /// The watch URL, ending in `resourceVersion=`.
    path: Arc<str>,
    format: Format,
    revision: u64,
    body: Incoming,
    events: Events,
    /// For each event, the time from sending the write to receiving the event.
    delays: Vec<Duration>,
    resumptions: usize,
}

pub async fn measure(
    target: &TestedCluster,
    namespace: &str,
    kind: Kind,
    format: Format,
    size: Size,
    length: Length,
) -> anyhow::Result<Report> {
    let collection: Arc<str> = kind.collection(namespace).into();
    let writers = target.connect(size.clients).await?;
    let list = target.client(0).get(&format!("{collection}?limit=1")).await?.ok()?.json()?;
    let revision = list["metadata"]["resourceVersion"].as_str().context("the list has no resourceVersion")?.parse()?;
    let path: Arc<str> = format!("{collection}?watch=true&labelSelector=watch%3Dload&resourceVersion=").into();
    let open = |number| Watcher::open(target.client(number), path.clone(), format, revision);
    let opened = stream::iter(0..size.watchers).map(open);
    let mut watchers: Vec<Watcher> = opened.buffer_unordered(CONCURRENT_HANDSHAKES).try_collect().await?;

    let events_per_wave = wave_size(size, length);
    let min_duration = if let Length::Time(time) = length { time } else { Duration::ZERO };
    let before = target.usage()?;
    let began = Instant::now();
    loop {
        let reading: JoinSet<_> = watchers.drain(..).map(|watcher| watcher.read(events_per_wave, began)).collect();
        let wave = rand::random::<u32>();
        let collection = &collection;
        let writer_count = writers.len();
        let writes = writers.iter().enumerate().map(|(first, clients)| async move {
            for index in (first..events_per_wave).step_by(writer_count) {
                let mut object = kind.object(&format!("watched-{wave:x}-{index}"));
                object["metadata"]["labels"] = json!({"watch": "load"});
                object["metadata"]["annotations"] =
                    json!({"sent": format!("{TIMESTAMP_PREFIX}{}.", began.elapsed().as_micros())});
                clients[index % clients.len()].post(collection, &object).await?.ok()?;
            }
            anyhow::Ok(())
        });
        try_join_all(writes).await?;
        watchers = reading.join_all().await.into_iter().collect::<Result<_, _>>()?;
        if began.elapsed() >= min_duration {
            break;
        }
    }

    let elapsed = began.elapsed();
    let used = before.zip(target.usage()?);
    let resumptions: usize = watchers.iter().map(|watcher| watcher.resumptions).sum();
    if resumptions > 0 {
        eprintln!("the server ended {resumptions} watches, which were resumed");
    }
    let times = watchers.into_iter().flat_map(|watcher| watcher.delays).collect();
    Ok(Report { times, elapsed, used, ..Report::default() })
}

/// The number of objects that a wave creates. Only a timed scenario has several waves.
fn wave_size(size: Size, length: Length) -> usize {
    let watchers = size.watchers.max(1);
    match length {
        Length::Default => (DEFAULT_OPERATIONS / watchers).clamp(20, 400),
        Length::Operations(count) => count.div_ceil(watchers),
        Length::Time(_) => WAVE_EVENTS.max(size.clients),
    }
}

impl Watcher {
    async fn open(client: Client, path: Arc<str>, format: Format, revision: u64) -> anyhow::Result<Watcher> {
        let body = watch(&client, &path, format, revision).await?;
        let events = Events::new(format);
        Ok(Watcher { client, path, format, revision, body, events, delays: Vec::new(), resumptions: 0 })
    }

    /// Receives `count` more events. Their send times are relative to `epoch`.
    async fn read(mut self, count: usize, epoch: Instant) -> anyhow::Result<Watcher> {
        let total = self.delays.len() + count;
        let mut empty_watches = 0;
        while self.delays.len() < total {
            let Some(frame) = self.body.frame().await else {
                ensure!(empty_watches < MAX_EMPTY_WATCHES, "the server ends each watch before its first event");
                self.body = watch(&self.client, &self.path, self.format, self.revision).await?;
                self.events = Events::new(self.format);
                self.resumptions += 1;
                empty_watches += 1;
                continue;
            };

            let Ok(data) = frame?.into_data() else { continue };
            let now = epoch.elapsed();
            self.events.read(&data, |event| {
                let sent = number_after(event, TIMESTAMP_PREFIX).context("unexpected event")?;
                self.delays.push(now.saturating_sub(Duration::from_micros(sent)));
                let revision = match self.format {
                    Format::Protobuf => wire::event(event).and_then(|(_, object)| object.revision()),
                    _ => number_after(event, "\"resourceVersion\":\""),
                };
                let revision = revision.context("an event has no resourceVersion")?;
                ensure!(revision > self.revision, "the event of revision {revision} is repeated or out of order");
                self.revision = revision;
                empty_watches = 0;
                Ok(())
            })?;
        }
        Ok(self)
    }
}

async fn watch(client: &Client, path: &str, format: Format, revision: u64) -> anyhow::Result<Incoming> {
    let response = client.open(Method::GET, &format!("{path}{revision}"), format.media(), Bytes::new()).await?;
    ensure!(response.status().is_success(), "watch: {}", response.status());
    Ok(response.into_body())
}

/// Parses the decimal number that follows the first occurrence of `marker`.
fn number_after(event: &[u8], marker: &str) -> Option<u64> {
    let start = event.windows(marker.len()).position(|window| window == marker.as_bytes())? + marker.len();
    let digits = event[start..].split(|byte| !byte.is_ascii_digit()).next()?;
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_operation_count_is_divided_among_the_watchers() {
        let events = |watchers, length| wave_size(Size { clients: 1, objects: 1, watchers }, length);
        assert_eq!([1, 500, 5_000].map(|watchers| events(watchers, Length::Default)), [400, 40, 20]);
        assert_eq!([1, 500, 5_000].map(|watchers| events(watchers, Length::Operations(1_001))), [1_001, 3, 1]);
    }
}
