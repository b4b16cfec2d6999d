//! Scenarios that measure the CPU time per event and watcher, including that of the writes.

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

use super::objects::Kind;
use super::wire::{Events, Format};
use super::{Length, Report, Size, Target};
use crate::client::Client;

/// Precedes the time at which an object was sent, in an annotation. It is found without decoding the event.
const STAMP: &str = "sent-at-";
/// The least number of events between two looks at the clock, if the scenario ends after a time.
const WAVE_EVENTS: usize = 16;
const CONCURRENT_HANDSHAKES: usize = 32;

struct Watcher {
    body: Incoming,
    events: Events,
    delays: Vec<Duration>,
    _client: Client,
}

pub async fn measure(
    target: &Target,
    namespace: &str,
    kind: Kind,
    format: Format,
    size: Size,
    length: Length,
) -> anyhow::Result<Report> {
    let base: Arc<str> = kind.collection(namespace).into();
    let writers = target.connect(size.clients).await?;
    let list = target.client(0).get(&format!("{base}?limit=1")).await?.ok()?.json()?;
    let revision = list["metadata"]["resourceVersion"].as_str().context("the list has no resourceVersion")?;
    let path = format!("{base}?watch=true&resourceVersion={revision}&labelSelector=watch%3Dload");
    let opened = stream::iter(0..size.watchers).map(|number| Watcher::open(target.client(number), &path, format));
    let mut watchers: Vec<Watcher> = opened.buffer_unordered(CONCURRENT_HANDSHAKES).try_collect().await?;
    let (events, time) = match length {
        Length::Operations(count) => ((count / size.watchers.max(1)).clamp(20, 400), Duration::ZERO),
        Length::Time(time) => (WAVE_EVENTS.max(size.clients), time),
    };
    let before = target.usage()?;
    let began = Instant::now();
    loop {
        let reading: JoinSet<_> = watchers.drain(..).map(|watcher| watcher.read(events, began)).collect();
        let (wave, base, step) = (rand::random::<u32>(), &base, writers.len());
        let writes = writers.iter().enumerate().map(|(first, clients)| async move {
            for index in (first..events).step_by(step) {
                let mut object = kind.object(&format!("watched-{wave:x}-{index}"));
                object["metadata"]["labels"] = json!({"watch": "load"});
                object["metadata"]["annotations"] = json!({"sent": format!("{STAMP}{}.", began.elapsed().as_micros())});
                clients[index % clients.len()].post(base, &object).await?.ok()?;
            }
            anyhow::Ok(())
        });
        try_join_all(writes).await?;
        watchers = reading.join_all().await.into_iter().collect::<Result<_, _>>()?;
        if began.elapsed() >= time {
            break;
        }
    }
    let (elapsed, used) = (began.elapsed(), before.zip(target.usage()?));
    let times = watchers.into_iter().flat_map(|watcher| watcher.delays).collect();
    Ok(Report { times, elapsed, used, ..Report::default() })
}

impl Watcher {
    async fn open(client: Client, path: &str, format: Format) -> anyhow::Result<Watcher> {
        let response = client.open(Method::GET, path, format.media(), Bytes::new()).await?;
        ensure!(response.status().is_success(), "watch: {}", response.status());
        Ok(Watcher { body: response.into_body(), events: Events::new(format), delays: Vec::new(), _client: client })
    }

    async fn read(mut self, count: usize, epoch: Instant) -> anyhow::Result<Watcher> {
        let total = self.delays.len() + count;
        while self.delays.len() < total {
            let Ok(data) = self.body.frame().await.context("the watch ended early")??.into_data() else { continue };
            let now = epoch.elapsed();
            self.events.read(&data, |event| {
                self.delays.push(now.saturating_sub(stamp(event).context("unexpected event")?));
                Ok(())
            })?;
        }
        Ok(self)
    }
}

fn stamp(event: &[u8]) -> Option<Duration> {
    let start = event.windows(STAMP.len()).position(|window| window == STAMP.as_bytes())? + STAMP.len();
    let digits = event[start..].split(|byte| *byte == b'.').next()?;
    str::from_utf8(digits).ok()?.parse().ok().map(Duration::from_micros)
}
