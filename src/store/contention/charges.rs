//! Quota charges: the usage that a write adds to a ResourceQuota.
//!
//! Admission plans a charge as an update of the quota's status, which conflicts with every other charge. Expressed as an
//! amount, the charge can be added to a later version of the quota without running admission again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kontiki_api::codec::encode_for_store;
use kontiki_api::discovery::BUILTIN;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_api::quantity::Quantity;
use kontiki_storage::{Condition, Key, Revision, Transaction, View, Write};
use serde::Deserialize;
use serde_json::Value;

use crate::{decode_stored, internal};

const QUOTAS: &str = "resourcequotas";

/// The key prefix of a namespace's ResourceQuotas.
pub fn quota_prefix(namespace: &str) -> String {
    [QUOTAS, "/", namespace, "/"].concat()
}

/// The queue for writes to a key. The quotas of a namespace share a queue, because one write may charge several.
pub(super) fn queue_of(key: &Key) -> Key {
    match key.as_str().rsplit_once('/') {
        Some((table_and_namespace, _name)) if key.table() == QUOTAS => table_and_namespace.into(),
        _ => key.clone(),
    }
}

/// The usage that one write adds to one quota.
pub struct Charge {
    pub(super) quota: Key,
    /// The quota's scopes and limits, on which admission has based the charge.
    spec: Value,
    hard: Value,
    amounts: Vec<Amount>,
}

struct Amount {
    resource: String,
    added: Quantity,
    /// `None` if admission has let the write exceed the limit, as it does for a status that reports existing usage.
    limit: Option<Quantity>,
}

/// The fields of a ResourceQuota that a charge depends on.
#[derive(Deserialize)]
struct QuotaFields {
    #[serde(default)]
    spec: Value,
    #[serde(default)]
    status: Value,
}

impl Charge {
    /// Removes admission's quota updates from a transaction that was planned on `view`, and returns them as charges.
    pub fn extract(transaction: &mut Transaction, view: &View) -> Result<Vec<Charge>> {
        let mut charges = Vec::new();
        // Admission's writes come first. The last write may be a client's own update of a quota.
        let Some((_, side_effects)) = transaction.writes.split_last() else { return Ok(charges) };
        for write in side_effects {
            if let Write::Put { key, value, .. } = write
                && key.table() == QUOTAS
                && let Some(record) = view.kept(key.as_str())
            {
                charges.push(Charge::between(key, &record.value(), value)?);
            }
        }

        let is_charged = |key: &Key| charges.iter().any(|charge| charge.quota == *key);
        transaction.writes.retain(|write| !is_charged(write.key()));
        transaction.conditions.retain(|condition| !matches!(condition, Condition::At(key, _) if is_charged(key)));
        Ok(charges)
    }

    fn between(quota: &Key, before: &[u8], after: &[u8]) -> Result<Charge> {
        let decode = |json| {
            serde_json::from_slice::<QuotaFields>(json)
                .map_err(|error| ApiError::internal(format!("{quota} can't be decoded: {error}")))
        };
        let before = decode(before)?;
        let after = decode(after)?;
        let hard = before.status["hard"].clone();

        let mut amounts = Vec::new();
        for (resource, text) in after.status.map_at(&["used"]).into_iter().flatten() {
            let previous_text = &before.status["used"][resource];
            let Some(used) = quantity(text).filter(|_| text != previous_text) else { continue };
            amounts.push(Amount {
                resource: resource.clone(),
                added: quantity(previous_text).map_or(used, |previous| used - previous),
                limit: quantity(&hard[resource]).filter(|limit| used <= *limit),
            });
        }
        Ok(Charge { quota: quota.clone(), spec: before.spec, hard, amounts })
    }

    /// The quota's `status.used` with this charge. `None` if admission might now decide differently.
    fn usage_after(&self, quota: &Value) -> Option<Value> {
        if quota["spec"] != self.spec || quota["status"]["hard"] != self.hard {
            return None;
        }
        let mut usage = quota["status"]["used"].clone();
        for Amount { resource, added, limit } in &self.amounts {
            let used = quantity(&usage[resource])? + *added;
            if limit.is_some_and(|limit| used > limit) {
                return None;
            }
            usage[resource] = used.to_string().into();
        }
        Some(usage)
    }
}

fn quantity(text: &Value) -> Option<Quantity> {
    Quantity::parse(text.as_str()?).ok()
}

/// The quotas in a view, with the charges of a batch added to them.
pub(super) struct ChargedQuotas<'v> {
    view: &'v View,
    quotas: BTreeMap<Key, ChargedQuota>,
}

struct ChargedQuota {
    revision: Revision,
    stored: Value,
    charged: Value,
}

impl<'v> ChargedQuotas<'v> {
    pub(super) fn new(view: &'v View) -> ChargedQuotas<'v> {
        ChargedQuotas { view, quotas: BTreeMap::new() }
    }

    /// Adds all charges of a write, or none of them. Returns whether they were added.
    pub(super) fn try_add(&mut self, charges: &[Charge]) -> bool {
        let usages: Option<Vec<Value>> =
            charges.iter().map(|charge| charge.usage_after(self.quota(&charge.quota)?)).collect();
        let Some(usages) = usages else { return false };

        for (charge, usage) in charges.iter().zip(usages) {
            let quota = self.quota(&charge.quota).expect("the quota was read above");
            quota.set(&["status", "used"], usage);
        }
        true
    }

    /// The quota with the charges so far. `None` if it is gone or corrupt, which admission handles when it runs again.
    fn quota(&mut self, key: &Key) -> Option<&mut Value> {
        let quota = match self.quotas.entry(key.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let record = self.view.get(key.as_str())?;
                let stored = decode_stored(record).ok()?;
                entry.insert(ChargedQuota { revision: record.modified, charged: stored.clone(), stored })
            }
        };
        Some(&mut quota.charged)
    }

    /// The transaction that stores the new usage.
    pub(super) fn into_transaction(self) -> Result<Transaction> {
        let mut transaction = Transaction::default();
        for (key, ChargedQuota { revision, stored, mut charged }) in self.quotas {
            if charged == stored {
                continue;
            }
            if let Some(resource) = BUILTIN.find("", "v1", QUOTAS) {
                internal::manage_own_status(resource, &stored, &mut charged);
            }
            let (value, revision_at) = encode_for_store(&charged)?;
            transaction.conditions.push(Condition::At(key.clone(), revision));
            transaction.writes.push(Write::Put {
                key,
                value: value.into(),
                revision_at: Some(revision_at),
                expires_at: None,
            });
        }
        Ok(transaction)
    }
}
