//! Snapshot files in an S3 bucket.

use std::fmt;
use std::io::{self, Read, Write};

use anyhow::Context;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{ObjectStoreExt, WriteMultipart};
use tokio::runtime::Handle;
use tokio_util::io::{StreamReader, SyncIoBridge};

/// The number of parts that are uploaded concurrently.
const MAX_UPLOADS: usize = 2;

/// An object in a bucket, or a prefix of objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    name: String,
    path: Path,
    /// The URL of a server that is compatible with S3. `None`: AWS.
    endpoint: Option<String>,
}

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
        Ok(Bucket { name: name.to_owned(), path, endpoint: endpoint.map(str::to_owned) })
    }

    pub fn join(&self, name: &str) -> Bucket {
        Bucket { path: self.path.clone().join(name), ..self.clone() }
    }

    /// Reads credentials and the region from the environment variables that AWS defines.
    fn connect(&self) -> anyhow::Result<AmazonS3> {
        // Objects are deleted one at a time, and some servers lack `DeleteObjects`.
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(&self.name).with_disable_bulk_delete(true);
        if let Some(endpoint) = &self.endpoint {
            builder = builder.with_endpoint(endpoint).with_allow_http(endpoint.starts_with("http://"));
        }
        builder.build().with_context(|| self.to_string())
    }

    pub fn open(&self) -> io::Result<Box<dyn Read>> {
        let store = self.connect().map_err(io::Error::other)?;
        let found = Handle::current().block_on(store.get(&self.path))?;
        let bytes = StreamReader::new(found.into_stream().map_err(io::Error::from));
        Ok(Box::new(SyncIoBridge::new(bytes)))
    }

    /// The object appears once its upload is complete.
    pub fn create(&self, fill: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (store, runtime) = (self.connect()?, Handle::current());
        let upload = runtime.block_on(store.put_multipart(&self.path)).with_context(|| self.to_string())?;
        let mut upload = Upload { runtime: runtime.clone(), parts: WriteMultipart::new(upload) };
        match fill(&mut upload) {
            // Aborts the upload if it fails.
            Ok(()) => runtime.block_on(upload.parts.finish()).map(drop).with_context(|| self.to_string()),
            Err(error) => {
                // The first error is the one to report.
                let _ = runtime.block_on(upload.parts.abort());
                Err(error)
            }
        }
    }

    pub fn list(&self) -> anyhow::Result<Vec<String>> {
        let store = self.connect()?;
        let prefix = Some(&self.path).filter(|path| !path.as_ref().is_empty());
        let found = Handle::current().block_on(object_store::ObjectStore::list_with_delimiter(&store, prefix));
        let objects = found.with_context(|| self.to_string())?.objects;
        Ok(objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    pub fn remove(&self) -> anyhow::Result<()> {
        Handle::current().block_on(self.connect()?.delete(&self.path)).with_context(|| self.to_string())
    }
}

struct Upload {
    runtime: Handle,
    parts: WriteMultipart,
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.runtime.block_on(async {
            self.parts.wait_for_capacity(MAX_UPLOADS).await?;
            self.parts.write(bytes);
            Ok(bytes.len())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
