//! Keeps a CRD's schema compressed, and its compiled forms in a cache, because they take many times as much memory.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use kontiki_values::cache::{Cache, HeapSize, budgets};
use parking_lot::Mutex;
use serde_json::Value;

use super::rules::Rules;
use super::shape::Shape;
use super::{FieldSchema, schema};

/// The compiled schemas, by [`LazySchema::id`].
static COMPILED: LazyLock<Cache<u64, Arc<Compiled>>> = LazyLock::new(|| Cache::within(budgets::CRD_SCHEMAS));
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// The compiled forms of a schema. They are one cache entry, so that they never evict each other during a request.
struct Compiled {
    shape: Arc<Shape>,
    field_schema: OnceLock<Arc<FieldSchema>>,
    rules: OnceLock<Arc<Rules>>,
}

impl HeapSize for Compiled {
    fn heap_bytes(&self) -> usize {
        let shape_bytes = self.shape.heap_bytes();
        let field_schema_bytes = self.field_schema.get().map_or(0, |schema| schema.heap_bytes());
        // Rules also keep the CEL types of the fields below them, which are about twice as large as the fields' shapes.
        let rules_bytes = self.rules.get().map_or(0, |rules| rules.heap_bytes() + 2 * shape_bytes);
        shape_bytes + field_schema_bytes + rules_bytes
    }
}

/// A schema that is compiled on first use, and again after it has left the cache.
#[derive(Debug)]
pub(crate) struct LazySchema {
    id: u64,
    /// The schema as compressed JSON.
    source: Box<[u8]>,
    /// The SHA-256 hash of the uncompressed JSON.
    pub digest: [u8; 32],
    /// Lets concurrent requests share one compilation.
    compiling: Mutex<()>,
    /// Keeps the field schema alive once [`super::Version::node`] has lent out a reference to it.
    pub pinned_schema: OnceLock<Arc<FieldSchema>>,
}

impl LazySchema {
    pub fn new(text: &str, digest: [u8; 32]) -> LazySchema {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        // Writing into memory can't fail.
        let _ = encoder.write_all(text.as_bytes());
        LazySchema {
            id: NEXT_ID.fetch_add(1, Relaxed),
            source: encoder.finish().unwrap_or_default().into(),
            digest,
            compiling: Mutex::default(),
            pinned_schema: OnceLock::new(),
        }
    }

    /// Decompresses and parses the OpenAPI schema.
    pub fn source(&self) -> Value {
        let mut text = Vec::new();
        let _ = DeflateDecoder::new(&*self.source).read_to_end(&mut text);
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub fn shape(&self) -> Arc<Shape> {
        self.compiled().shape.clone()
    }

    pub fn field_schema(&self) -> Arc<FieldSchema> {
        self.form(|compiled| &compiled.field_schema, |shape| FieldSchema(schema::build(shape)))
    }

    pub fn rules(&self) -> Arc<Rules> {
        self.form(|compiled| &compiled.rules, |_| Rules::compile(&self.source(), true))
    }

    /// Removes the compiled forms from the cache.
    pub fn evict(&self) {
        COMPILED.take(&self.id);
    }

    fn compiled(&self) -> Arc<Compiled> {
        if let Some(compiled) = COMPILED.get(&self.id) {
            return compiled;
        }

        let _compiling = self.compiling.lock();
        COMPILED.get(&self.id).unwrap_or_else(|| {
            let shape = Arc::new(Shape::compile(&self.source()));
            let compiled = Arc::new(Compiled { shape, field_schema: OnceLock::new(), rules: OnceLock::new() });
            COMPILED.put(self.id, compiled.clone());
            compiled
        })
    }

    /// Returns one of the forms that not every request needs, and builds it if necessary.
    fn form<T>(&self, cell: fn(&Compiled) -> &OnceLock<Arc<T>>, build: impl FnOnce(&Shape) -> T) -> Arc<T> {
        let compiled = self.compiled();
        if let Some(form) = cell(&compiled).get() {
            return form.clone();
        }

        let form = cell(&compiled).get_or_init(|| Arc::new(build(&compiled.shape))).clone();
        // The cache must learn the entry's new size.
        COMPILED.put(self.id, compiled);
        form
    }
}

impl Drop for LazySchema {
    fn drop(&mut self) {
        self.evict();
    }
}
