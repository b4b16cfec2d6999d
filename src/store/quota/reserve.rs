//! Who may use the reserve beyond the budget. Each write has a ceiling, in percent of the budget, at which it is refused. Whoever
//! has filled the store gets none of the reserve, and its last part is for what keeps a cluster running.

use kontiki_base::user::User;
use kontiki_storage::{Record, Write};

use super::RECORD_BYTES;
use super::ledger::Blame;

pub(super) const FULL: u64 = 100;
pub(super) const ORDINARY: u64 = 115;
const ESSENTIAL: u64 = 125;
const UNLIMITED: u64 = u64::MAX;

/// A small write adds at most this.
const SMALL_WRITE_BYTES: usize = 8 << 10;
const LEASES: &str = "leases.coordination.k8s.io";
const JOBS: &str = "jobs.batch";
const DELETED: &[u8] = br#""deletionTimestamp":""#;
/// Without these, controllers get no leader and nodes no certificate.
const ESSENTIAL_TABLES: [&str; 2] = [LEASES, "certificatesigningrequests.certificates.k8s.io"];
/// With these, an administrator stops a runaway, also one that has the same credentials.
const REMEDIES: [&str; 2] = ["resourcequotas", "nodes"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    Ordinary,
    Administrator,
    /// A node, the scheduler or a built-in controller. It writes for all namespaces, so it is blamed for each by itself.
    System,
}

impl Writer {
    pub(super) fn of(user: &User) -> Writer {
        let account = user.name.strip_prefix("system:serviceaccount:kube-system:");
        if account.is_some_and(|name| name.ends_with("-controller") || name == "generic-garbage-collector")
            || ["system:kube-scheduler", "system:kube-controller-manager"].contains(&user.name.as_str())
            || user.in_group("system:nodes")
        {
            Writer::System
        } else if ["system:masters", "kubeadm:cluster-admins"].iter().any(|group| user.in_group(group)) {
            Writer::Administrator
        } else {
            Writer::Ordinary
        }
    }
}

/// The ceiling of a write that replaces `old`. One that `unshares` its bytes takes memory even if it adds none, so it may
/// only empty the object.
pub(super) fn ceiling(write: &Write, old: Option<&Record>, unshares: bool, writer: Writer, blame: Blame) -> u64 {
    let Write::Put { key, value, .. } = write else { return UNLIMITED };
    // The new value lacks its revision yet.
    let before =
        old.map_or(0, |old| old.value.len().saturating_sub(old.revision_span.map_or(0, |(_, digits)| digits as usize)));
    let counted = if unshares { before.min(RECORD_BYTES as usize) } else { before };
    if old.is_some() && value.len() <= counted {
        return UNLIMITED;
    }
    let (table, is_small, is_system) =
        (key.table(), value.len() <= before + SMALL_WRITE_BYTES, writer == Writer::System);
    // Kubelets and controllers grow a status before they finish a deletion or a job.
    let is_ending = |old: &Record| table == JOBS || old.value.windows(DELETED.len()).any(|part| part == DELETED);
    let is_renewal = table == LEASES && value.len() <= SMALL_WRITE_BYTES;
    if is_small && old.is_some_and(|old| is_renewal || is_ending(old)) && (is_system || !blame.user_in_group) {
        return UNLIMITED;
    }
    let is_essential = is_small && (writer != Writer::Ordinary || ESSENTIAL_TABLES.contains(&table));
    let is_culprit = match writer {
        Writer::System if is_essential => blame.user_in_group && old.is_none(),
        Writer::System => blame.group,
        Writer::Administrator if is_essential => blame.user_in_group,
        Writer::Ordinary if is_essential => blame.user,
        Writer::Administrator | Writer::Ordinary => blame.group || blame.user,
    };
    if is_culprit {
        FULL
    } else if !is_essential || blame.user && !REMEDIES.contains(&table) || blame.group && old.is_none() {
        ORDINARY
    } else {
        ESSENTIAL
    }
}

#[cfg(test)]
mod tests {
    use super::Writer::{Administrator, Ordinary, System};
    use super::*;

    #[test]
    fn culprit_is_refused_first_and_the_cluster_last() {
        const LARGE: usize = 2 * SMALL_WRITE_BYTES;
        let innocent = Blame::default();
        let (bystander, elsewhere) = (Blame { group: true, ..innocent }, Blame { user: true, ..innocent });
        let culprit = Blame { group: true, user: true, user_in_group: true };
        let (old, ending, requests) = (Some(&[b' '; 100][..]), Some(DELETED), ESSENTIAL_TABLES[1]);
        for (table, old, bytes, writer, blame, expected) in [
            ("pods", old, 100, Ordinary, culprit, UNLIMITED),
            ("pods", old, 101, Ordinary, culprit, FULL),
            ("pods", None, 1, Ordinary, bystander, FULL),
            ("pods", None, 1, Ordinary, elsewhere, FULL),
            ("pods", None, LARGE, Ordinary, innocent, ORDINARY),
            ("pods", None, 1, System, culprit, FULL),
            ("pods", None, LARGE, System, elsewhere, ORDINARY),
            ("pods", old, 200, System, bystander, ESSENTIAL),
            ("pods", old, 200, System, culprit, ORDINARY),
            ("pods", ending, 1000, System, culprit, UNLIMITED),
            ("pods", ending, 1000, Ordinary, culprit, FULL),
            ("pods", ending, LARGE, Ordinary, innocent, ORDINARY),
            ("pods", None, 1, Administrator, bystander, ORDINARY),
            ("pods", None, 1, Administrator, culprit, FULL),
            ("pods", None, 1, Administrator, elsewhere, ORDINARY),
            ("resourcequotas", None, 1, Administrator, elsewhere, ESSENTIAL),
            (JOBS, old, 1000, Ordinary, bystander, UNLIMITED),
            (LEASES, old, 200, Ordinary, elsewhere, UNLIMITED),
            (LEASES, old, 200, Ordinary, culprit, FULL),
            (LEASES, None, 200, Ordinary, innocent, ESSENTIAL),
            (requests, None, 200, Ordinary, culprit, FULL),
            (requests, None, 200, Ordinary, bystander, ORDINARY),
        ] {
            let key = kontiki_storage::Key::from(format!("{table}/a/b"));
            let old = old.map(|value| Record::write(key.clone(), value, Some(0), None, 1, 1));
            let write = Write::Put { key, value: vec![b' '; bytes].into(), revision_at: Some(0), expires_at: None };
            assert_eq!(
                ceiling(&write, old.as_ref(), false, writer, blame),
                expected,
                "{table} {bytes} {writer:?} {blame:?}"
            );
        }
    }
}
