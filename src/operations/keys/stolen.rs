//! Remembers stolen keys beyond their emergency, and reports them. `kontiki_backup::stolen` defines the terms.

use std::collections::BTreeSet;

use kontiki_auth::revocations::is_key_revoked;
use kontiki_backup::stolen::{THEFT_RECORD_VALUE, known_to_cluster, theft_record};
use kontiki_pki::inventory::{Kind, key_ids};
use kontiki_storage::{View, Write, level};

use crate::Server;
use crate::status::finding::{Finding, STOLEN_KEYS, THEFT_UNMARKED};

/// The feature level from which clusters write theft records.
const THEFT_RECORDS_LEVEL: u32 = level::CONTENTION;

/// Writes theft records for the stolen keys that only the rotation record names. Commit them when overwriting that record.
pub(super) fn remember(view: &View) -> Vec<Write> {
    if view.level() < THEFT_RECORDS_LEVEL {
        return Vec::new();
    }
    let keys = known_to_cluster(view).into_iter().map(|id| theft_record(&id));
    let put = |key: String| Write::Put {
        key: key.as_str().into(),
        value: THEFT_RECORD_VALUE.into(),
        revision_at: None,
        expires_at: None,
    };
    keys.filter(|key| view.get(key).is_none()).map(put).collect()
}

pub(super) fn findings(server: &Server, view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    let names = Vec::from_iter(trusted_stolen_keys(server, view).into_iter().map(Kind::name)).join(", ");
    if !names.is_empty() {
        findings.push(STOLEN_KEYS.at("", format!("the cluster was restored with stolen keys ({names})")));
    }
    if let Some(error) = &*server.keys.marker_error.lock() {
        let name = server.context.replica.name();
        findings.push(THEFT_UNMARKED.at(name, format!("{name} can't mark the stolen keys in the backup: {error}")));
    }
    findings
}

/// Whether the cluster was restored with stolen keys, and still trusts any of them.
pub(super) fn is_any_trusted(server: &Server, view: &View) -> bool {
    !trusted_stolen_keys(server, view).is_empty()
}

/// The kinds of which this replica still trusts a stolen key.
fn trusted_stolen_keys(server: &Server, view: &View) -> BTreeSet<Kind> {
    let mut stolen = known_to_cluster(view);
    stolen.retain(|id| !is_key_revoked(view, id));
    if stolen.is_empty() {
        return BTreeSet::new();
    }

    let in_use = server.keys.in_use.load();
    let trusts_stolen = |kind: &Kind| {
        let signer = in_use.signers.get(kind);
        signer.is_some_and(|signer| key_ids(&in_use.keyring.bundle(*kind, signer)).any(|id| stolen.contains(&id)))
    };
    let mut kinds = BTreeSet::from_iter(Kind::ALL.into_iter().filter(trusts_stolen));
    // A flag can name further CAs.
    if kinds.is_empty() && !in_use.trusted.is_disjoint(&stolen) {
        kinds.insert(Kind::Ca);
    }
    kinds
}
