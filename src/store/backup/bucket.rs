//! Files in an S3 bucket, over links that are slow and break.
//!
//! No transfer has a limit on its whole time. A download continues where it broke, and an upload repeats only its current part.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::{Buf, Bytes};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    ClientOptions, Error, GetOptions, GetRange, MultipartId, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig,
};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

/// The least that S3 accepts for all parts but the last.
const PART_BYTES: usize = 5 << 20;
/// Several lost packets on a satellite link, and a resolver that is as far away.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// For an answer or its next bytes. The kernel ends a connection earlier if its packets aren't acknowledged.
const SILENCE: Duration = Duration::from_secs(60);
/// A request also gets the time that its body takes at 32 kbit/s.
const MIN_BYTES_PER_SECOND: usize = 4000;
/// A page of a list has up to 1,000 names.
const PAGE_BYTES: usize = 400_000;
/// A transfer that has begun waits this long for its link to return.
const PATIENCE: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The library's own retries, which follow each other within a second.
const QUICK_RETRIES: usize = 3;

/// An object in a bucket, or a prefix of objects.
#[derive(Debug, Clone)]
pub struct Bucket {
    name: String,
    path: Path,
    /// The URL of a server that is compatible with S3. `None`: AWS.
    endpoint: Option<String>,
    /// Shared with the objects below, for its connections and temporary credentials.
    client: Arc<OnceLock<AmazonS3>>,
    /// Whether reading waits for a broken link from its first request on.
    pub(super) is_patient: bool,
}

impl PartialEq for Bucket {
    fn eq(&self, other: &Bucket) -> bool {
        (&self.name, &self.path, &self.endpoint) == (&other.name, &other.path, &other.endpoint)
    }
}

impl Eq for Bucket {}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.path)
    }
}

impl Bucket {
    /// Parses a URL without its scheme.
    pub fn parse(text: &str, endpoint: Option<&str>) -> Result<Bucket, String> {
        let (name, path) = text.split_once('/').unwrap_or((text, ""));
        if name.is_empty() {
            return Err("expected a URL like s3://bucket/prefix".into());
        }
        let path = Path::parse(path.trim_end_matches('/')).map_err(|error| error.to_string())?;
        Ok(Bucket {
            name: name.to_owned(),
            path,
            endpoint: endpoint.map(str::to_owned),
            client: Arc::default(),
            is_patient: false,
        })
    }

    pub fn join(&self, name: &str) -> Bucket {
        Bucket { path: self.path.clone().join(name), ..self.clone() }
    }

    pub(super) fn endpoint(&self) -> Option<&str> {
        self.endpoint.as_deref()
    }

    /// Reads credentials and the region from the environment variables that AWS defines.
    fn connect(&self) -> anyhow::Result<AmazonS3> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let options = ClientOptions::new().with_timeout_disabled().with_connect_timeout(CONNECT_TIMEOUT);
        let mut builder = AmazonS3Builder::new().with_client_options(options);
        // `from_env` would have to come first, and then lose its options of the client.
        for (name, value) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"AWS_")) {
            if let Ok(key) = name.to_string_lossy().to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value.to_string_lossy());
            }
        }
        if let Some(endpoint) = &self.endpoint {
            // This key has precedence over all others for an endpoint.
            builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
            builder = builder.with_allow_http(endpoint.starts_with("http://"));
        }
        let retries = RetryConfig { max_retries: QUICK_RETRIES, retry_timeout: SILENCE, ..RetryConfig::default() };
        // Objects are deleted one at a time, and some servers lack `DeleteObjects`.
        let builder = builder.with_bucket_name(&self.name).with_retry(retries).with_disable_bulk_delete(true);
        let client = builder.build().with_context(|| self.to_string())?;
        Ok(self.client.get_or_init(|| client).clone())
    }

    fn begin<T>(&self, mut request: impl FnMut() -> object_store::Result<T>) -> object_store::Result<T> {
        if self.is_patient { patiently(request) } else { request() }
    }

    pub fn open(&self) -> io::Result<Box<dyn Read>> {
        let (store, path) = (self.connect().map_err(io::Error::other)?, self.path.clone());
        let found = self.begin(|| once(0, store.get(&path)))?;
        let (left, tag) = (found.meta.size, found.meta.e_tag.clone());
        Ok(Box::new(Download { store, path, tag, body: found.into_stream(), ready: Bytes::new(), at: 0, left }))
    }

    /// The object appears once its upload is complete.
    pub fn create(&self, fill: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (store, path) = (self.connect()?, &self.path);
        let mut upload = Upload { store, path, id: None, parts: Vec::new(), buffer: Vec::new() };
        let done = fill(&mut upload).and_then(|()| Ok(upload.finish()?));
        if let Some(id) = upload.id.filter(|_| done.is_err()) {
            // The first error is the one to report.
            let _ = once(0, upload.store.abort_multipart(path, &id));
        }
        done.with_context(|| self.to_string())
    }

    pub fn list(&self) -> anyhow::Result<Vec<String>> {
        let store = self.connect()?;
        let prefix = Some(&self.path).filter(|path| !path.as_ref().is_empty());
        let objects = once(PAGE_BYTES, store.list_with_delimiter(prefix)).with_context(|| self.to_string())?.objects;
        Ok(objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    /// The names that are greater than `after`, in a directory without directories.
    pub(super) fn list_after(&self, after: &str) -> anyhow::Result<Vec<String>> {
        let (store, mut names) = (self.connect()?, Vec::<String>::new());
        let rest = || {
            let offset = self.path.clone().join(names.last().map_or(after, String::as_str));
            let mut objects = store.list_with_offset(Some(&self.path), &offset);
            while let Some(object) = once(PAGE_BYTES, objects.try_next())? {
                names.extend(object.location.filename().map(str::to_owned));
            }
            Ok(())
        };
        self.begin(rest).with_context(|| self.to_string())?;
        Ok(names)
    }

    pub fn remove(&self) -> anyhow::Result<()> {
        once(0, self.connect()?.delete(&self.path)).with_context(|| self.to_string())
    }
}

/// Waits for a request that carries this many bytes.
fn once<T>(bytes: usize, request: impl Future<Output = object_store::Result<T>>) -> object_store::Result<T> {
    let limit = SILENCE + Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
    Handle::current().block_on(async {
        timeout(limit, request).await.unwrap_or_else(|_| Err(broken(format!("no answer within {} s", limit.as_secs()))))
    })
}

fn broken(why: String) -> Error {
    Error::Generic { store: "S3", source: why.into() }
}

/// Repeats a step of a transfer that has begun. Errors such as a lack of permission have kinds of their own, and end it.
fn patiently<T>(mut step: impl FnMut() -> object_store::Result<T>) -> object_store::Result<T> {
    let mut failing_since = None;
    loop {
        match step() {
            Err(error @ Error::Generic { .. })
                if failing_since.get_or_insert_with(Instant::now).elapsed() < PATIENCE =>
            {
                tracing::info!(%error, "a transfer with S3 is interrupted, and will continue");
                Handle::current().block_on(async { sleep(RETRY_INTERVAL).await });
            }
            done => return done,
        }
    }
}

struct Download {
    store: AmazonS3,
    path: Path,
    tag: Option<String>,
    body: BoxStream<'static, object_store::Result<Bytes>>,
    ready: Bytes,
    /// The number of bytes that have arrived, and of those that haven't.
    at: u64,
    left: u64,
}

impl Download {
    fn next(&mut self, is_broken: bool) -> object_store::Result<Bytes> {
        if is_broken {
            let (range, if_match) = (Some(GetRange::Offset(self.at)), self.tag.clone());
            let options = GetOptions { range, if_match, ..GetOptions::default() };
            self.body = once(0, self.store.get_opts(&self.path, options))?.into_stream();
        }
        let ended = || Err(broken("the answer ends early".into()));
        once(0, async { self.body.next().await.unwrap_or_else(ended) })
    }
}

impl Read for Download {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.ready.is_empty() && self.left > 0 {
            let mut is_broken = false;
            self.ready = patiently(|| self.next(std::mem::replace(&mut is_broken, true)))?;
            self.at += self.ready.len() as u64;
            self.left = self.left.saturating_sub(self.ready.len() as u64);
        }
        (&mut self.ready).reader().read(to)
    }
}

/// Sends one part at a time, so that each is exposed to a break of the link as briefly as possible.
struct Upload<'p> {
    store: AmazonS3,
    path: &'p Path,
    /// A file of one part needs none.
    id: Option<MultipartId>,
    parts: Vec<PartId>,
    buffer: Vec<u8>,
}

impl Upload<'_> {
    fn send_part(&mut self) -> object_store::Result<MultipartId> {
        let id = self.id.take().map_or_else(|| once(0, self.store.create_multipart(self.path)), Ok)?;
        let (id, part) = (self.id.insert(id), PutPayload::from(std::mem::take(&mut self.buffer)));
        let send = || once(part.content_length(), self.store.put_part(self.path, id, self.parts.len(), part.clone()));
        self.parts.push(patiently(send)?);
        Ok(id.clone())
    }

    fn finish(&mut self) -> object_store::Result<()> {
        if self.id.is_none() {
            let whole = PutPayload::from(std::mem::take(&mut self.buffer));
            return once(whole.content_length(), self.store.put(self.path, whole)).map(drop);
        }
        let id = self.send_part()?;
        patiently(|| once(0, self.store.complete_multipart(self.path, &id, self.parts.clone()))).map(drop)
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full part is only sent when more follows, because the last one must not be empty.
        if self.buffer.len() == PART_BYTES {
            self.send_part()?;
        }
        let taken = bytes.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
