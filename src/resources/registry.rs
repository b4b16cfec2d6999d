//! The registry of served resources: the enabled built-in ones, plus those of the established CustomResourceDefinitions
//! (CRDs).
//!
//! An informer compiles each CRD when it changes. The registry is an immutable snapshot, which is reassembled from the
//! compiled CRDs when it is next needed. A recompiled CRD gets new `Arc<Resource>` values, so pointer equality shows
//! whether a request's resource is still current.

mod read_rules;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use arc_swap::ArcSwap;
use kontiki_api::custom::Definition;
use kontiki_api::discovery::{ALL_VERSIONS, Registry, Resource, custom_resources, table_of};
use kontiki_api::features::Gates;
use kontiki_api::field::{Errors, Path};
use kontiki_api::kinds::apiextensions::status::is_established;
use kontiki_api::object::Fields;
pub use kontiki_base::protocol::DEFINITIONS;
use kontiki_base::request::Shape;
use kontiki_storage::{Compacted, Condition, Key, Record, Revision, Store, View};
use kontiki_store::decode_stored;
use kontiki_store::informer::{Index, Informer};
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::read_rules::{ReadRules, hash_for_objects, hash_for_tables};
use crate::release::{Choices, Releases};
use crate::selection::Selection;
use crate::settings::Settings;

/// Keeps the registry up to date with the CustomResourceDefinitions.
pub struct Types {
    store: Store,
    /// The store's revision when this process began to follow it.
    started_at: Revision,
    releases: Arc<Releases>,
    definitions: Arc<Informer<CrdIndex>>,
    current: ArcSwap<Snapshot>,
    rebuilding: Mutex<()>,
}

/// A registry, and the generation of the index and the gates that it was built from.
struct Snapshot {
    generation: u64,
    gates: Gates,
    registry: Arc<Registry>,
}

impl Snapshot {
    fn is_built_from(&self, generation: u64, gates: Gates) -> bool {
        self.generation == generation && self.gates.release() == gates.release()
    }
}

/// The resources of each established CustomResourceDefinition.
#[derive(Default)]
struct CrdIndex {
    by_key: BTreeMap<Key, CompiledCrd>,
    /// Incremented by every change that affects the registry.
    generation: u64,
}

/// The fields of a CRD whose change requires recompiling it.
#[derive(PartialEq)]
struct CrdVersion {
    uid: String,
    generation: i64,
    accepted_names: Value,
}

/// An established CRD, with one resource for each served version.
struct CompiledCrd {
    version: CrdVersion,
    resources: Vec<Arc<Resource>>,
    state: State,
    /// Shared with the earlier compilations that had the same rules.
    read_rules: Arc<ReadRules>,
    /// The same for clients of tables, which also depend on the printer columns.
    table_rules: Arc<ReadRules>,
    /// The lowest version number that was compiled since `read_rules` last changed. Version numbers only grow.
    first_version_number: u64,
    retirement: Arc<Retirement>,
}

/// Tells watches that a compiled CRD is no longer current.
#[derive(Default)]
pub(crate) struct Retirement {
    /// Canceled when the CRD is replaced or deleted.
    pub token: CancellationToken,
    /// Whether this was the CRD's last version before its deletion. Set under the lock of the index.
    was_deleted: AtomicBool,
}

impl CompiledCrd {
    fn has(&self, resource: &Arc<Resource>) -> bool {
        self.resources.iter().any(|current| Arc::ptr_eq(current, resource))
    }
}

impl Drop for CompiledCrd {
    fn drop(&mut self) {
        self.retirement.token.cancel();
    }
}

/// State of the CustomResourceDefinition of a custom type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    /// Revision of the last change.
    pub modified: Revision,
    /// The definition is being deleted, so no objects can be created.
    pub is_terminating: bool,
}

impl Index for CrdIndex {
    const TABLES: &'static [&'static str] = &[DEFINITIONS];

    fn put(&mut self, table: &str, record: &Record) {
        let Ok(object) = decode_stored(record) else { return self.remove(table, &record.key) };
        if !is_established(&object) {
            return self.remove(table, &record.key);
        }

        let version = CrdVersion {
            uid: object.text_at(&["metadata", "uid"]).to_owned(),
            generation: object.int_at(&["metadata", "generation"]).unwrap_or_default(),
            accepted_names: object.at(&["status", "acceptedNames"]).cloned().unwrap_or_default(),
        };
        let is_terminating = object.at(&["metadata", "deletionTimestamp"]).is_some();
        let state = State { modified: record.modified, is_terminating };
        if let Some(entry) = self.by_key.get_mut(&record.key)
            && entry.version == version
        {
            entry.state = state;
            return;
        }

        let previous = self.by_key.get(&record.key);
        let read_rules = ReadRules::new(record, &object, hash_for_objects).or_same(previous.map(|crd| &crd.read_rules));
        let table_rules =
            ReadRules::new(record, &object, hash_for_tables).or_same(previous.map(|crd| &crd.table_rules));
        let definition = Arc::new(Definition::compile(&object));
        let first_version_number = match previous {
            Some(previous) if Arc::ptr_eq(&previous.read_rules, &read_rules) => previous.first_version_number,
            _ => definition.versions.iter().map(|version| version.number).min().unwrap_or_default(),
        };
        let resources = custom_resources(&definition);
        let retirement = Arc::default();
        let compiled =
            CompiledCrd { version, resources, state, read_rules, table_rules, first_version_number, retirement };
        self.by_key.insert(record.key.clone(), compiled);
        self.generation += 1;
    }

    fn remove(&mut self, _table: &str, key: &Key) {
        if let Some(entry) = self.by_key.remove(key) {
            entry.retirement.was_deleted.store(true, Relaxed);
            self.generation += 1;
        }
    }

    fn clear(&mut self, _table: &str) {
        self.by_key.clear();
        self.generation += 1;
    }
}

impl Types {
    /// Starts following the store's CRDs, with the default built-in resources.
    pub fn follow(store: &Store, stopping: &CancellationToken) -> Types {
        Types::follow_with(&Settings::default(), store, stopping)
    }

    /// Like [`Self::follow`], with the built-in resources that the settings enable.
    pub fn follow_with(settings: &Settings, store: &Store, stopping: &CancellationToken) -> Types {
        Types::of(Arc::new(Releases::new(store.clone(), settings, Choices::default())), store, stopping)
    }

    /// Like [`Self::follow`], with the built-in resources of the current Kubernetes version in `releases`.
    #[doc(hidden)]
    pub fn of(releases: Arc<Releases>, store: &Store, stopping: &CancellationToken) -> Types {
        let served = releases.current();
        let first = Snapshot { generation: 0, gates: served.chosen.gates, registry: served.builtin.clone() };
        Types {
            store: store.clone(),
            started_at: store.applied_revision(),
            current: ArcSwap::from_pointee(first),
            releases,
            definitions: Informer::start(store, stopping),
            rebuilding: Mutex::default(),
        }
    }

    #[doc(hidden)]
    pub fn releases(&self) -> &Releases {
        &self.releases
    }

    /// The built-in resources that are enabled.
    pub fn builtin(&self) -> &Registry {
        &self.releases.current().builtin
    }

    /// Rejects a new CRD that would take over the table of a built-in resource that is enabled or has objects. Only
    /// resources that are disabled by default share their table with a CRD of the same name.
    pub fn check_new(&self, resource: &Resource, view: &View, name: &str, errors: &mut Errors) {
        if &*resource.table != DEFINITIONS {
            return;
        }
        let is_in = |registry: &Registry| registry.resources().any(|builtin| builtin.table == name);
        let takes_builtin_table = (is_in(&ALL_VERSIONS) || is_in(self.builtin())) && table_of(name) == name;
        let is_new = || view.kept(&format!("{DEFINITIONS}/{name}")).is_none();
        let is_table_in_use = || is_in(self.builtin()) || view.scan(&format!("{name}/")).next().is_some();
        if takes_builtin_table && is_new() && is_table_in_use() {
            let why = "is the name of a built-in resource that is enabled or has objects";
            errors.invalid(&Path::new("metadata.name"), name, why);
        }
    }

    /// Returns the registry, which may lag slightly behind the store. See [`Self::current`].
    pub fn registry(&self) -> Arc<Registry> {
        self.gates_and_registry().1
    }

    /// Returns the feature gates and the registry, both for the same Kubernetes version. Rebuilds the registry if it is
    /// outdated.
    #[doc(hidden)]
    pub fn gates_and_registry(&self) -> (Gates, Arc<Registry>) {
        let generation = self.definitions.read().generation;
        let gates = self.releases.gates();
        let current = self.current.load();
        if current.is_built_from(generation, gates) {
            return (gates, current.registry.clone());
        }

        // Another thread may rebuild the registry while this one waits for the lock, so check again.
        let _rebuilding = self.rebuilding.lock();
        let definitions = self.definitions.read();
        let generation = definitions.generation;
        let served = self.releases.current();
        let gates = served.chosen.gates;
        let current = self.current.load();
        if current.is_built_from(generation, gates) {
            return (gates, current.registry.clone());
        }

        // Even a CRD that serves no version owns its table, and empties it when it is deleted.
        let names: HashSet<&str> =
            definitions.by_key.keys().filter_map(|key| key.as_str().rsplit('/').next()).collect();
        let is_taken = |table: &str| names.contains(table) && table_of(table) == table;
        let builtin = served.builtin.only(|resource| !is_taken(&resource.table));
        let registry = Arc::new(builtin.and_custom(definitions.by_key.values().flat_map(|entry| &entry.resources)));
        warn_of_shadowed_resources(&served.builtin, &current.registry, &registry);
        self.current.store(Arc::new(Snapshot { generation, gates, registry: registry.clone() }));
        (gates, registry)
    }

    /// Returns the registry for everything that this replica has applied.
    pub fn current(&self) -> Arc<Registry> {
        self.definitions.catch_up_to(self.store.applied_revision());
        self.registry()
    }

    /// Returns the state of the definition that a custom type was compiled from, or `None` if that definition has been
    /// replaced or is no longer established.
    pub fn state(&self, resource: &Arc<Resource>) -> Option<State> {
        self.read_entry(resource, |entry| entry.has(resource).then_some(entry.state)).flatten()
    }

    /// Reads the current entry with the name of a custom type, if there is one.
    fn read_entry<T>(&self, resource: &Resource, read: impl FnOnce(&CompiledCrd) -> T) -> Option<T> {
        self.definitions.catch_up_to(self.store.applied_revision());
        self.definitions.read().by_key.get(&definition_key(resource)).map(read)
    }

    /// Whether a custom resource is from the current version of its CRD, or a built-in one from the current Kubernetes
    /// version.
    pub fn is_current(&self, resource: &Arc<Resource>) -> bool {
        match resource.custom() {
            Some(_) => self.state(resource).is_some(),
            None => resource.node().release() == self.releases.current().release(),
        }
    }

    /// Whether another definition has replaced that of a resource. False if the definition has been deleted.
    pub fn is_replaced(&self, resource: &Arc<Resource>) -> bool {
        resource.custom().is_some() && self.read_entry(resource, |entry| !entry.has(resource)) == Some(true)
    }

    /// Returns a token that is canceled once the definition of a resource has been replaced or deleted.
    pub fn retired(&self, resource: &Arc<Resource>) -> CancellationToken {
        self.retirement(resource).map(|retirement| retirement.token.clone()).unwrap_or_default()
    }

    /// Returns the retirement of the CRD that a resource was compiled from, or `None` for a built-in resource.
    pub(crate) fn retirement(&self, resource: &Arc<Resource>) -> Option<Arc<Retirement>> {
        resource.custom()?;
        let current = self.read_entry(resource, |entry| entry.has(resource).then(|| entry.retirement.clone()));
        Some(current.flatten().unwrap_or_else(|| {
            let retirement = Retirement::default();
            retirement.token.cancel();
            Arc::new(retirement)
        }))
    }

    /// Whether objects may have been written with a newer CRD than that of the resource. Unlike [`Self::is_replaced`],
    /// this stays true after the newer CRD has been deleted.
    pub(crate) fn is_superseded(&self, resource: &Arc<Resource>, retirement: &Retirement) -> bool {
        self.read_entry(resource, |entry| !entry.has(resource)).unwrap_or_else(|| !retirement.was_deleted.load(Relaxed))
    }

    /// Returns the lowest version number that has the current read rules of a custom type, or 0 if there are none.
    pub(crate) fn first_version_number(&self, resource: &Resource) -> u64 {
        resource.custom().and_then(|_| self.read_entry(resource, |crd| crd.first_version_number)).unwrap_or_default()
    }

    /// Checks that events alone can update a client that has the resource's objects as of `revision`.
    ///
    /// # Errors
    /// A later change to the CRD or its conversion webhook may have altered how unchanged objects read.
    pub(crate) async fn check_resumable(
        &self,
        resource: &Resource,
        selection: &Selection,
        shape: Shape,
        revision: Revision,
    ) -> Result<(), Compacted> {
        // This process doesn't know by which values the previous one has selected objects.
        if selection.needs_converter(resource) && revision < self.started_at {
            return Err(Compacted { requested: revision, compacted: self.started_at });
        }

        let rules_of =
            |crd: &CompiledCrd| Arc::clone(if shape == Shape::Table { &crd.table_rules } else { &crd.read_rules });
        let read_rules = resource.custom().and_then(|_| self.read_entry(resource, rules_of));
        match read_rules {
            Some(read_rules) => read_rules.check_unchanged_since(&self.store, revision).await,
            None => Ok(()),
        }
    }

    /// Returns a condition that fails if the definition of a custom type has changed since the type was compiled.
    pub fn unchanged(&self, resource: &Arc<Resource>) -> Condition {
        // No record has the revision 0.
        Condition::At(definition_key(resource), self.state(resource).map_or(0, |state| state.modified))
    }
}

/// Logs the built-in resources that `previous` serves, but that a CRD hides in `next`.
fn warn_of_shadowed_resources(builtin: &Registry, previous: &Registry, next: &Registry) {
    for resource in builtin.resources() {
        let is_served_by = |registry: &Registry| {
            let found = registry.find(&resource.group, &resource.version, &resource.plural);
            found.is_some_and(|found| found.custom().is_none())
        };
        if is_served_by(previous) && !is_served_by(next) {
            tracing::warn!("{resource:?} is not served, because a CustomResourceDefinition has its name");
        }
    }
}

/// Returns the key of a custom type's definition.
fn definition_key(resource: &Resource) -> Key {
    format!("{DEFINITIONS}/{}.{}", resource.plural, resource.group).into()
}
