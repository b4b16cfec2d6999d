//! Makes writes depend on the rules that decided on them: policies, webhook configurations, classes, limits, service
//! ranges, revocations and the release of Kubernetes.
//!
//! A replica that lags decides by old rules, so its transactions must fail if the rules have changed. A rule that is
//! new has no revision to depend on. Therefore each write to a rule also rewrites one internal record, and all other
//! writes have a condition on the revision of that record. Limit ranges have such a record in each namespace, so that
//! the users of one namespace can't make all other writes fail.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_storage::{Condition, Key, Transaction, View, Write};

/// Tables whose objects decide on the writes of others. They change rarely, because each change makes
/// concurrent writes try again.
const TABLES: &[&str] = &[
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

/// The record with the release of Kubernetes.
#[doc(hidden)]
pub const RELEASE: &str = "_release/current";

/// The table of revoked keys and users.
#[doc(hidden)]
pub const REVOCATIONS: &str = "_revocations";

/// The record that changes with every rule. No resource has a table of this name.
const MARK: &str = "_rules/changed";

/// The record that changes with every limit range of a namespace.
fn mark_of(namespace: &str) -> Key {
    format!("_rules/limitranges/{namespace}").into()
}

/// Returns conditions that fail if a rule for the objects of a table has changed since `view`.
pub fn unchanged(view: &View, table: &str, namespace: &str) -> impl Iterator<Item = Condition> + use<> {
    let condition = |key: &str| match view.get(key) {
        Some(mark) => Condition::At(mark.key.clone(), mark.modified),
        None => Condition::Absent(key.into()),
    };
    let has_limits = matches!(table, "pods" | "persistentvolumeclaims");
    std::iter::once(condition(MARK)).chain(has_limits.then(|| condition(mark_of(namespace).as_str())))
}

/// Rewrites the marks of the rules that the transaction writes. The mark of a namespace is deleted with it.
pub(super) fn mark(transaction: &mut Transaction) {
    let put = |key| Write::Put { key, value: Bytes::from_static(b"{}"), revision_at: None, expires_at: None };
    let mark = |write: &Write| {
        let namespace = || write.key().as_str().split('/').nth(1).map(mark_of);
        match (write.key().table(), write) {
            ("limitranges", _) => namespace().map(put),
            ("namespaces", Write::Delete { .. }) => namespace().map(|key| Write::Delete { key }),
            (REVOCATIONS, _) => Some(put(MARK.into())),
            _ if write.key().as_str() == RELEASE => Some(put(MARK.into())),
            (table, _) => TABLES.contains(&table).then(|| put(MARK.into())),
        }
    };
    let marks = transaction.writes.iter().filter_map(mark).map(|mark| (mark.key().clone(), mark));
    transaction.writes.extend(marks.collect::<BTreeMap<_, _>>().into_values());
}

#[cfg(test)]
mod tests {
    use kontiki_api::discovery::BUILTIN;
    use kontiki_storage::{Command, LogPosition, Options, Outcome, Proposal, Store};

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
            mark(&mut transaction);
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

    #[test]
    fn tables_of_rules_exist() {
        for table in TABLES {
            assert!(BUILTIN.resources().any(|resource| &*resource.table == *table), "{table}");
        }
    }
}
