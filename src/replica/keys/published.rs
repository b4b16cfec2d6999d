//! Keeps the CA bundles in two ConfigMaps current during a rotation: `extension-apiserver-authentication` for aggregated API servers,
//! from which this module only removes CAs (`bootstrap` adds them), and `cluster-info` for joining nodes.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_auth::certificates::to_pem;
use kontiki_auth::revocations::is_key_revoked;
use kontiki_backup::state::{AUTHENTICATION, CLUSTER_INFO};
use kontiki_pki::inventory::{KeyId, Kind, first_id, key_ids};
use kontiki_pki::pem;
use kontiki_pki::rotation::Report;
use kontiki_storage::{Transaction, View};
use kontiki_store::{decode_stored, internal};
use serde_json::Value;

use kontiki_operations::{Server, keys};

const CA_FIELD: &str = "certificate-authority-data: ";

/// The ConfigMap updates to commit when this replica's report changes from `before` to `after`.
pub(super) fn update(server: &Server, view: &View, before: Option<&Report>, after: &Report) -> Result<Transaction> {
    let replica = &server.context.replica;
    let mut transaction = Transaction::default();
    let others = keys::members(replica, view).into_iter().filter(|it| it.id != replica.id()).filter_map(|it| it.report);
    let others: Vec<_> = others.collect();
    let was_trusted = |id: &KeyId| before.is_some_and(|before| before.trusted.contains(id));
    // A CA is retired if it is revoked, or if this replica was the last member to trust it.
    let is_retired = |id: &KeyId| {
        is_key_revoked(view, id) || was_trusted(id) && others.iter().chain([after]).all(|it| !it.trusted.contains(id))
    };
    let without_retired = |text: &str| -> String {
        pem::chain(text).iter().map(to_pem).filter(|it| first_id(it).is_none_or(|id| !is_retired(&id))).collect()
    };
    // Rewrites a ConfigMap. The callback gets each key and value, and returns a new value or `None`.
    let mut change = |key: &str, change: &dyn Fn(&str, &str) -> Option<String>| -> Result<()> {
        let Some(record) = view.get(key) else { return Ok(()) };
        let map = decode_stored(record)?;
        let fields = map.map_at(&["data"]).into_iter().flatten();
        let changed = Vec::from_iter(fields.filter_map(|(name, old)| Some((name, change(name, old.as_str()?)?))));
        if !changed.is_empty() {
            let set = |map: &mut Value| changed.into_iter().for_each(|(name, new)| map.set(&["data", name], new));
            let update = internal::update(&server.context.registry(), record, set)?;
            transaction.conditions.extend(update.conditions);
            transaction.writes.extend(update.writes);
        }
        Ok(())
    };
    change(AUTHENTICATION, &|name, old| {
        (name.ends_with("-ca-file") && key_ids(old).any(|id| is_retired(&id))).then(|| without_retired(old))
    })?;

    let in_use = server.keys.in_use.load();
    let current_bundle = in_use
        .signers
        .get(&Kind::Ca)
        .map(|file| without_retired(&in_use.keyring.bundle(Kind::Ca, file)))
        .unwrap_or_default();
    let has_changed =
        before.is_some_and(|before| (&before.trusted, &before.signers) != (&after.trusted, &after.signers));
    change(CLUSTER_INFO, &|name, old| {
        let encoded = old.split_once(CA_FIELD).filter(|_| name == "kubeconfig")?.1.split_whitespace().next()?;
        let published = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
        // Leave an unrelated CA alone: it belongs to a serving certificate that the operator supplies.
        let is_ours = |id: KeyId| {
            is_key_revoked(view, &id) || has_changed && (is_retired(&id) || key_ids(&current_bundle).any(|it| it == id))
        };
        let is_outdated = !current_bundle.is_empty()
            && key_ids(&published).any(is_ours)
            && !key_ids(&published).eq(key_ids(&current_bundle));
        is_outdated.then(|| old.replacen(encoded, &BASE64_STANDARD.encode(&current_bundle), 1))
    })?;
    Ok(transaction)
}
