//! Markers: internal records that let a write depend on the rules under which it was admitted.
//!
//! A rule that a lagging replica hasn't seen yet has no revision to put a condition on. So a write to a rule also rewrites a
//! marker, and other writes have a condition on the marker's revision.
//!
//! | marker | rewritten when |
//! |---|---|
//! | admission | a policy, webhook configuration, class or ServiceCIDR changes; a ClusterRole, ClusterRoleBinding or APIService spec is updated or deleted; or the authority marker changes |
//! | permissions, per shard of namespaces and for all of them | a Role or RoleBinding there is updated or deleted |
//! | LimitRanges, per namespace | a LimitRange in the namespace changes |
//! | authority | a credential is revoked, or the Kubernetes version changes |
//! | lifecycle, per namespace, CRD or ServiceCIDR | the object is created or is terminating |
//!
//! Namespaces, CRDs and ServiceCIDRs are called *containers* here, because other objects exist within them.
//!
//! Older members don't write the authority and lifecycle markers, so conditions on those need [`level::CONTENTION`]. This replica
//! writes them at every level, because the level may rise while its proposal is in flight.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use kontiki_storage::{Condition, Kept, Key, Revision, Transaction, View, Write, level};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::time::Instant;

/// The tables that the admission marker covers.
const ADMISSION_TABLES: &[&str] = &[
    "ingressclasses.networking.k8s.io",
    "mutatingadmissionpolicies.admissionregistration.k8s.io",
    "mutatingadmissionpolicybindings.admissionregistration.k8s.io",
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "priorityclasses.scheduling.k8s.io",
    "runtimeclasses.node.k8s.io",
    "servicecidrs.networking.k8s.io",
    "storageclasses.storage.k8s.io",
    "validatingadmissionpolicies.admissionregistration.k8s.io",
    "validatingadmissionpolicybindings.admissionregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
];

/// The tables whose updates and deletions the admission marker covers. A new object only adds a permission or an API. A replica
/// that lacks it rejects the request, and a read barrier corrects that.
const ADDITIVE_TABLES: &[&str] =
    &[API_SERVICES, "clusterrolebindings.rbac.authorization.k8s.io", "clusterroles.rbac.authorization.k8s.io"];

/// Like [`ADDITIVE_TABLES`], for the permissions markers.
const PERMISSION_TABLES: &[&str] = &["rolebindings.rbac.authorization.k8s.io", "roles.rbac.authorization.k8s.io"];

const API_SERVICES: &str = "apiservices.apiregistration.k8s.io";

/// The key of the record that holds the cluster's Kubernetes version.
#[doc(hidden)]
pub const RELEASE: &str = "_release/current";

/// The table of revoked keys and users.
#[doc(hidden)]
pub const REVOCATIONS: &str = "_revocations";

/// The tables whose objects have lifecycle markers.
const CONTAINER_TABLES: &[&str] =
    &["namespaces", "customresourcedefinitions.apiextensions.k8s.io", "servicecidrs.networking.k8s.io"];

const ADMISSION_MARKER: &str = "_rules/changed";
const AUTHORITY_MARKER: &str = "_authority/changed";
/// Sorts after the markers of the shards, so it is written last and is never older than they are.
const ALL_PERMISSIONS_MARKER: &str = "_rules/permissions/all";

/// How long the admission configuration must stay unchanged before writes rely on its marker again.
const CHURN_QUIET_PERIOD: Duration = Duration::from_secs(1);

fn limit_ranges_marker(namespace: &str) -> Key {
    ["_rules/limitranges/", namespace].concat().into()
}

/// Namespaces share 256 markers, which are never deleted. A marker that went away with its namespace would look unchanged to a
/// replica that has never seen it, and older members would leave it behind. All releases must agree on the hash.
fn permissions_marker(namespace: &str) -> &'static str {
    static MARKERS: LazyLock<[String; 256]> =
        LazyLock::new(|| std::array::from_fn(|shard| format!("_rules/permissions/{shard}")));
    let shard = digest(&SHA256, namespace.as_bytes()).as_ref()[0];
    &MARKERS[usize::from(shard)]
}

/// The marker for the Roles and RoleBindings that a request relies on.
#[doc(hidden)]
pub struct Permissions(&'static str);

impl Permissions {
    pub fn in_namespace(namespace: &str) -> Permissions {
        Permissions(permissions_marker(namespace))
    }

    pub fn in_all_namespaces() -> Permissions {
        Permissions(ALL_PERMISSIONS_MARKER)
    }

    /// The revision of the last change that may have withdrawn one of them.
    pub fn revision(&self, view: &View) -> Revision {
        view.kept(self.0).map_or(0, Kept::modified)
    }

    /// Returns a condition that fails if one of them may have been withdrawn since `view`.
    pub fn unchanged(&self, view: &View) -> Condition {
        marker_unchanged(view, self.0)
    }
}

fn lifecycle_marker(container: &Key) -> Key {
    format!("_lifecycle/{container}").into()
}

fn marker_unchanged(view: &View, marker: &str) -> Condition {
    match view.kept(marker) {
        Some(record) => Condition::At(record.key().clone(), record.modified()),
        None => Condition::Absent(marker.into()),
    }
}

/// Returns conditions that fail if a rule for the objects of a table has changed since `view`.
pub fn unchanged(view: &View, table: &str, namespace: &str) -> impl Iterator<Item = Condition> + use<> {
    let has_limits = matches!(table, "pods" | "persistentvolumeclaims");
    let limit_ranges = has_limits.then(|| marker_unchanged(view, limit_ranges_marker(namespace).as_str()));
    std::iter::once(marker_unchanged(view, ADMISSION_MARKER)).chain(limit_ranges)
}

/// Returns a condition that fails if the revocations or the Kubernetes version have changed since `view`.
#[doc(hidden)]
pub fn authority_unchanged(view: &View) -> Condition {
    marker_unchanged(view, if view.level() >= level::CONTENTION { AUTHORITY_MARKER } else { ADMISSION_MARKER })
}

/// Returns conditions that fail if a namespace, CRD or ServiceCIDR has started terminating, or was deleted or recreated since
/// `view`. They need [`level::CONTENTION`].
#[doc(hidden)]
pub fn lifecycle_unchanged(view: &View, container: Key) -> [Condition; 2] {
    [marker_unchanged(view, lifecycle_marker(&container).as_str()), Condition::Exists(container)]
}

/// Whether a stored object has a `deletionTimestamp`. An object that can't be decoded counts as terminating.
#[doc(hidden)]
pub fn is_terminating(json: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        deletion_timestamp: Option<IgnoredAny>,
    }
    !serde_json::from_slice::<Object>(json).is_ok_and(|object| object.metadata.deletion_timestamp.is_none())
}

/// Whether a write is known to leave an object's `spec` as it is. The conditions must tie it to the record in `view`.
fn keeps_spec(write: &Write, conditions: &[Condition], view: &View) -> bool {
    #[derive(Deserialize, PartialEq)]
    struct Object {
        spec: Value,
    }
    let Write::Put { key, value, .. } = write else { return false };
    let Some(old) = view.kept(key.as_str()) else { return false };

    let decode = |json: &[u8]| serde_json::from_slice::<Object>(json).ok();
    conditions.contains(&Condition::At(key.clone(), old.modified()))
        && decode(&value[..]).is_some_and(|new| decode(&old.value()[..]) == Some(new))
}

/// Adds the marker updates for everything that the transaction writes. An object's markers are deleted with it.
pub(super) fn mark(transaction: &mut Transaction, local_view: impl Fn() -> View) {
    let rewrite = |key| Write::Put { key, value: Bytes::from_static(b"{}"), revision_at: None, expires_at: None };
    let mut markers = BTreeMap::new();
    let mut add = |marker: Write| drop(markers.insert(marker.key().clone(), marker));

    for write in &transaction.writes {
        let key = write.key();
        let table = key.table();
        let is_new = || transaction.conditions.contains(&Condition::Absent(key.clone()));

        let changes_authority = table == REVOCATIONS || key.as_str() == RELEASE;
        if changes_authority {
            add(rewrite(AUTHORITY_MARKER.into()));
        }
        let keeps_route = table == API_SERVICES && keeps_spec(write, &transaction.conditions, &local_view());
        let may_withdraw = ADDITIVE_TABLES.contains(&table) && !is_new() && !keeps_route;
        if changes_authority || may_withdraw || ADMISSION_TABLES.contains(&table) {
            add(rewrite(ADMISSION_MARKER.into()));
        }

        let namespace = key.as_str().split('/').nth(1).unwrap_or_default();
        if PERMISSION_TABLES.contains(&table) && !is_new() {
            add(rewrite(permissions_marker(namespace).into()));
            add(rewrite(ALL_PERMISSIONS_MARKER.into()));
        }
        match (table, write) {
            ("limitranges", _) => add(rewrite(limit_ranges_marker(namespace))),
            ("namespaces", Write::Delete { .. }) => add(Write::Delete { key: limit_ranges_marker(namespace) }),
            _ => {}
        }

        if CONTAINER_TABLES.contains(&table) {
            match write {
                Write::Put { value, .. } if is_new() || is_terminating(value) => add(rewrite(lifecycle_marker(key))),
                Write::Put { .. } => {}
                Write::Delete { .. } => add(Write::Delete { key: lifecycle_marker(key) }),
            }
        }
    }
    transaction.writes.extend(markers.into_values());
}

/// Detects that the admission configuration keeps changing, for example because controllers fight over a webhook. A condition
/// on the admission marker would then fail most writes, so they start with a read barrier instead.
#[doc(hidden)]
#[derive(Default)]
pub struct Churn(Mutex<Option<LastChange>>);

struct LastChange {
    revision: Revision,
    noticed: Instant,
}

impl Churn {
    /// Starts a period of churn if the configuration has changed between two attempts of a write. `planned_under` is the
    /// [`admission_revision`] of the earlier attempt.
    pub fn observe_retry(&self, planned_under: Revision, view: &View) {
        let revision = admission_revision(view);
        if revision != planned_under {
            *self.0.lock() = Some(LastChange { revision, noticed: Instant::now() });
        }
    }

    /// Whether a period of churn is in progress. Each further change extends the period, and a quiet interval ends it.
    pub fn is_ongoing(&self, view: &View) -> bool {
        let mut state = self.0.lock();
        let Some(last_change) = &mut *state else { return false };

        let revision = admission_revision(view);
        if revision > last_change.revision {
            *last_change = LastChange { revision, noticed: Instant::now() };
        } else if last_change.noticed.elapsed() >= CHURN_QUIET_PERIOD {
            *state = None;
        }
        state.is_some()
    }
}

/// The revision of the last change to the admission configuration.
#[doc(hidden)]
pub fn admission_revision(view: &View) -> Revision {
    view.kept(ADMISSION_MARKER).map_or(0, Kept::modified)
}

/// The revision of the last change to the admission marker or any permissions marker.
#[doc(hidden)]
pub fn latest_revision(view: &View) -> Revision {
    admission_revision(view).max(view.kept(ALL_PERMISSIONS_MARKER).map_or(0, Kept::modified))
}

#[cfg(test)]
mod tests {
    use kontiki_api::discovery::BUILTIN;
    use kontiki_storage::{Command, LogPosition, Options, Outcome, Proposal, Store, Volatile};

    use super::*;

    #[test]
    fn write_decided_by_old_rules_conflicts() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Options::default()).unwrap();
        let mut index = 0;
        let mut write = |key: &str, conditions: Vec<Condition>| {
            index += 1;
            let put = Write::Put { key: key.into(), value: Bytes::new(), revision_at: None, expires_at: None };
            let mut transaction = Transaction { conditions, writes: vec![put] };
            mark(&mut transaction, || store.view());
            let command = Command::Transact(transaction);
            let proposal = Proposal { client: 0, sequence: 0, acknowledged: 0, command };
            let outcomes = store.apply(LogPosition { index, ..LogPosition::default() }, [&proposal]).unwrap();
            matches!(outcomes[..], [Outcome::Committed { .. }])
        };
        let pod = |view: &View, namespace: &str| unchanged(view, "pods", namespace).collect::<Vec<_>>();
        for (rule, is_local) in [
            ("limitranges/a/1", true),
            ("limitranges/a/2", true),
            ("runtimeclasses.node.k8s.io/1", false),
            (RELEASE, false),
            ("_revocations/user/a", false),
        ] {
            let lagging = store.view();
            assert!(write("pods/a/p", pod(&lagging, "a")), "no rule has changed");
            assert!(write(rule, Vec::new()));
            assert!(!write("pods/a/p", pod(&lagging, "a")), "{rule} is new");
            assert_eq!(write("pods/b/p", pod(&lagging, "b")), is_local, "{rule}");
            assert!(write("pods/a/p", pod(&store.view(), "a")));
        }
    }

    fn put(key: &str, value: &'static str) -> Transaction {
        let put = Write::Put { key: key.into(), value: value.into(), revision_at: None, expires_at: None };
        Transaction { conditions: Vec::new(), writes: vec![put] }
    }

    /// Whether conditions from before the changes still hold after them.
    fn survives(level: u32, changes: Vec<Transaction>, conditions: impl Fn(&View) -> Vec<Condition>) -> bool {
        let mut state = Volatile::default();
        state.apply(Command::Raise { level });
        // Without a marker, like a namespace that an earlier release has created.
        state.apply(Command::Transact(put("namespaces/a", ACTIVE)));
        let conditions = conditions(&state.view());
        for mut change in changes {
            mark(&mut change, || state.view());
            state.apply(Command::Transact(change));
        }
        let outcome = state.apply(Command::Transact(Transaction { conditions, writes: Vec::new() }));
        matches!(outcome, Some(Outcome::Committed { .. }))
    }

    const ACTIVE: &str = r#"{"metadata":{"labels":{"deletionTimestamp":"only a label"}}}"#;
    const TERMINATING: &str = r#"{"metadata":{"deletionTimestamp":"2020-01-01T00:00:00Z"}}"#;

    #[test]
    fn lifecycle_conditions_fail_only_when_the_container_ends() {
        let key = Key::from("namespaces/a");
        let survives =
            |changes| survives(level::CONTENTION, changes, |view| lifecycle_unchanged(view, key.clone()).into());
        let delete = Transaction { conditions: Vec::new(), writes: vec![Write::Delete { key: key.clone() }] };
        let recreate = Transaction { conditions: vec![Condition::Absent(key.clone())], ..put("namespaces/a", ACTIVE) };

        assert!(survives(vec![put("namespaces/a", ACTIVE), put("namespaces/b", TERMINATING)]));
        assert!(!survives(vec![put("namespaces/a", TERMINATING)]));
        assert!(!survives(vec![delete.clone()]));
        assert!(!survives(vec![delete, recreate]));
    }

    #[test]
    fn authority_condition_ignores_admission_changes_once_all_members_write_its_marker() {
        for level in [level::KEYS, level::CONTENTION] {
            let survives = |key| survives(level, vec![put(key, "{}")], |view| vec![authority_unchanged(view)]);
            assert!(!survives("_revocations/user/a"));
            assert!(!survives(RELEASE));
            assert_eq!(survives("runtimeclasses.node.k8s.io/a"), level == level::CONTENTION);
        }
    }

    #[test]
    fn new_permissions_disturb_no_write_but_changed_ones_do() {
        let key = "clusterrolebindings.rbac.authorization.k8s.io/a";
        let survives = |changes| survives(level::CONTENTION, changes, |view| unchanged(view, "pods", "a").collect());
        let create = Transaction { conditions: vec![Condition::Absent(key.into())], ..put(key, "{}") };
        let delete = Transaction { conditions: Vec::new(), writes: vec![Write::Delete { key: key.into() }] };

        assert!(survives(vec![create.clone()]));
        assert!(!survives(vec![create.clone(), put(key, "{}")]));
        assert!(!survives(vec![create, delete]));
    }

    #[test]
    fn changed_role_disturbs_only_writes_that_rely_on_its_namespace() {
        let key = "roles.rbac.authorization.k8s.io/a/r";
        let survives = |changes, permissions: Permissions| {
            survives(level::CONTENTION, changes, |view| {
                unchanged(view, "secrets", "").chain([permissions.unchanged(view)]).collect()
            })
        };
        let create = Transaction { conditions: vec![Condition::Absent(key.into())], ..put(key, "{}") };
        let delete =
            |key: &str| Transaction { conditions: Vec::new(), writes: vec![Write::Delete { key: key.into() }] };

        assert!(survives(vec![create], Permissions::in_namespace("a")));
        assert!(survives(vec![put(key, "{}")], Permissions::in_namespace("b")));
        assert!(!survives(vec![put(key, "{}")], Permissions::in_namespace("a")));
        assert!(!survives(vec![put(key, "{}")], Permissions::in_all_namespaces()));
        assert!(!survives(vec![delete(key), delete("namespaces/a")], Permissions::in_namespace("a")));
    }

    #[test]
    fn permissions_markers_are_bounded_and_stable() {
        let mut state = Volatile::default();
        for namespace in (0..500).map(|number| format!("n{number}")) {
            let mut change = put(&format!("roles.rbac.authorization.k8s.io/{namespace}/r"), "{}");
            mark(&mut change, || state.view());
            state.apply(Command::Transact(change));
            let view = state.view();
            assert!((1..=latest_revision(&view)).contains(&Permissions::in_namespace(&namespace).revision(&view)));
        }
        assert!(state.view().scan("_rules/").count() <= 257);
        assert_eq!(permissions_marker("a"), "_rules/permissions/202");
    }

    #[test]
    fn status_of_api_service_rewrites_no_marker() {
        let key = "apiservices.apiregistration.k8s.io/v1.a";
        let mut state = Volatile::default();
        state.apply(Command::Transact(put(key, r#"{"spec":1,"status":1}"#)));
        let stored = state.view().kept(key).unwrap().modified();
        for (value, replaces, markers) in [
            (r#"{"spec":1,"status":2}"#, stored, 0),
            (r#"{"spec":2,"status":1}"#, stored, 1),
            (r#"{"spec":1,"status":2}"#, stored + 1, 1),
        ] {
            let mut update = Transaction { conditions: vec![Condition::At(key.into(), replaces)], ..put(key, value) };
            mark(&mut update, || state.view());
            assert_eq!(update.writes.len(), 1 + markers, "{value} at {replaces}");
        }
    }

    #[test]
    fn tables_of_rules_exist() {
        for table in ADMISSION_TABLES.iter().chain(ADDITIVE_TABLES).chain(PERMISSION_TABLES).chain(CONTAINER_TABLES) {
            assert!(BUILTIN.resources().any(|resource| &*resource.table == *table), "{table}");
        }
    }
}
