//! The checklist items that the operator has dismissed. Each has a record with the *stamps* of its keys. A stamp changes with each
//! rotation and abort, and when the new key starts to sign, so the item returns whenever it must be done again.
//! An emergency ends every dismissal.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_api::error::{ApiError, Result};
use kontiki_auth::revocations::Credential;
use kontiki_auth::stolen_tokens::epoch_id;
use kontiki_base::records::internal;
use kontiki_base::request::Query;
use kontiki_pki::inventory::{Kind, first_id};
use kontiki_pki::rotation::{Phase, Rotation, Slot};
use kontiki_storage::{Key, Transaction, View, Write, level};

use crate::Server;
use crate::keys::{conflict, current, put, transact};

pub(crate) const PREFIX: &str = "_keys/dismissed/";
/// The feature level of the checklist's records.
pub(crate) const LEVEL: u32 = level::CONTENTION;

/// The name of the stamp that changes with each emergency.
const EPOCH_STAMP: &str = "epoch";

/// The [`EPOCH_STAMP`], and each key's stamp by the key's name. It is empty for a key that was never rotated.
pub(crate) type Stamps = BTreeMap<String, String>;

fn current_stamps(view: &View, rotation: &Rotation, keys: &[Kind]) -> Stamps {
    let stamp = |slot: &Slot| {
        let [old, new] = [&slot.old, &slot.new].map(|key| first_id(key).unwrap_or_default());
        let signer = if slot.phase == Phase::Trust { "old" } else { "new" };
        format!("{old:.16} {new:.16} {signer}")
    };
    let of_key = |kind: &Kind| (kind.name().to_owned(), rotation.slots.get(kind).map(stamp).unwrap_or_default());
    keys.iter().map(of_key).chain([(EPOCH_STAMP.to_owned(), epoch_id(view).unwrap_or_default())]).collect()
}

/// The name of each dismissed item, and whether the dismissal still applies. An unreadable record dismisses nothing.
pub(super) fn read(view: &View, rotation: &Rotation) -> BTreeMap<String, bool> {
    let current = current_stamps(view, rotation, &Kind::ALL);
    let mut dismissals = BTreeMap::new();
    for record in view.prefix(PREFIX) {
        let Ok(stamps) = internal::decode::<Stamps>(record) else { continue };
        let applies = stamps.iter().all(|(name, stamp)| current.get(name) == Some(stamp));
        dismissals.insert(record.key.as_str()[PREFIX.len()..].to_owned(), applies);
    }
    dismissals
}

/// The keys of the dismissals that no longer apply.
pub fn outdated_dismissals(server: &Server, view: &View) -> Vec<Key> {
    let dismissals = current(server, view).map(|rotation| read(view, &rotation)).unwrap_or_default();
    dismissals.into_iter().filter(|(_, applies)| !applies).map(|(name, _)| format!("{PREFIX}{name}").into()).collect()
}

/// Dismisses the items that the `item` parameters name. With `undo`, puts them back on the checklist.
pub(crate) async fn dismiss(
    server: &Arc<Server>,
    caller: &Credential,
    rotation: &Rotation,
    query: &Query,
) -> Result<()> {
    crate::members::check_level(server, LEVEL, "dismissing checklist items needs").await?;
    let checklist = super::build(server, rotation).await?;

    let mut named = BTreeMap::new();
    for name in query.all("item") {
        let unknown = || conflict(format!("the checklist has no item {name:?}: see `kontiki rotate status`"));
        let item = checklist.items.iter().find(|item| item.name == name).ok_or_else(unknown)?;
        named.insert(name, current_stamps(&server.context.replica.store().view(), rotation, &item.keys));
    }
    if named.is_empty() {
        return Err(ApiError::bad_request("item: name the checklist item to dismiss"));
    }

    let decide = |view: &View| {
        let key = |name: &str| format!("{PREFIX}{name}");
        let delete = |name: &str| Write::Delete { key: key(name).into() };
        let mut writes = Vec::new();
        for (name, stamps) in &named {
            if !query.flag("undo") {
                writes.push(put(&key(name), stamps));
            } else if view.kept(&key(name)).is_some() {
                writes.push(delete(name));
            }
        }
        Ok((Transaction { conditions: Vec::new(), writes }, ()))
    };
    transact(server, Some(caller), decide).await.map(drop)
}
