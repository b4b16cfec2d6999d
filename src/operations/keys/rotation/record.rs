//! Reads and commits the rotation record, and generates the keys that a new version of the record names.

use std::sync::Arc;

use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::Time;
use kontiki_auth::revocations::{Credential, Revocation, Subject, is_key_revoked};
use kontiki_pki::inventory::{KEYRING, Kind, first_id, key_ids};
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_pki::rotation::machine::{self, Refusal};
use kontiki_pki::rotation::{Member, Rotation, Successor, generate};
use kontiki_storage::{Transaction, View, Write, can_create};
use tokio::task::spawn_blocking;

use crate::Server;
use crate::keys::{ROTATION, advice, conflict, members, put, transact, try_current, unchanged};

pub(super) fn refused(refusal: Refusal) -> ApiError {
    conflict(refusal.to_string())
}

pub(super) fn stored_rotation(server: &Server, view: &View) -> Result<Rotation> {
    try_current(server, view)?
        .ok_or_else(|| ApiError::unavailable("the leader is still reading its keys").retry_after(1))
}

/// Reads the rotation and the members linearizably.
pub(super) async fn read_latest(server: &Server) -> Result<(Rotation, Vec<Member>)> {
    let read = |view: &View| {
        Ok((Transaction::default(), (stored_rotation(server, view)?, members(&server.context.replica, view))))
    };
    Ok(transact(server, None, read).await?.1)
}

/// Writes the next version of the rotation, and revokes the keys that it has retired.
pub fn write(view: &View, rotation: &Rotation, by: &str) -> Transaction {
    let mut writes = vec![put(ROTATION, rotation)];
    writes.extend(crate::keys::stolen::remember(view));
    for id in rotation.retired().into_iter().filter(|id| !is_key_revoked(view, id)) {
        let has = |slot: &kontiki_pki::rotation::Slot| slot.all().flat_map(key_ids).any(|it| it == id);
        let owner = rotation.slots.iter().find(|(_, slot)| has(slot)).map_or("", |(kind, _)| kind.name());
        writes.push(retire(&Subject::Key(id.clone()), owner, by));
    }
    Transaction { conditions: vec![unchanged(view, ROTATION)], writes }
}

/// A write that revokes a retired key permanently.
pub(super) fn retire(subject: &Subject, owner: &str, by: &str) -> Write {
    let time = Time::now().to_string();
    let by = by.to_owned();
    let owner = owner.to_owned();
    put(&subject.key(), &Revocation { time, by, owner, is_final: true, admitted: None })
}

/// Generates the new keys. This replica keeps the private keys in memory until the rotation record refers to them.
pub async fn generate(
    server: &Arc<Server>,
    rotation: &Rotation,
    kinds: Vec<Kind>,
    is_stolen: bool,
) -> Result<Vec<Successor>> {
    let server = server.clone();
    let rotation = rotation.clone();
    let generate = move || {
        let dir = &server.shared_pki;
        let keys = &server.keys;
        let writable = can_create(&dir.join(KEYRING));
        writable.map_err(|error| conflict(format!("can't write new keys to {}: {error}", dir.display())))?;
        let keyring = Keyring::read(dir).map_err(ApiError::internal)?;
        let in_use = keys.in_use.load();
        let private = |public: &str| keyring.private_key(dir, public, &keys.outside_files());
        let successor = |kind: Kind| {
            let old = in_use
                .signers
                .get(&kind)
                .ok_or_else(|| conflict("an external signer has the service account signing key"))?;
            let generated = generate::successor(&rotation, (kind, old), is_stolen, private);
            let (successor, key) = generated.map_err(|why| conflict(advice::no_cross_signing(kind, &why)))?;
            keys.unsaved.lock().extend(first_id(&key).map(|id| (id, key)));
            Ok(successor)
        };
        kinds.into_iter().map(successor).collect()
    };
    spawn_blocking(generate).await.map_err(ApiError::internal)?
}

/// Applies `change` to the next version of the rotation and commits it. Fails if the new keys differ from those in `before`.
pub(super) async fn change(
    server: &Server,
    caller: &Credential,
    before: &Rotation,
    change: impl Fn(&View, &[Member], &mut Rotation) -> Result<Transaction>,
) -> Result<()> {
    change_with(server, caller, before, stored_rotation, change).await
}

/// Like [`change`], with another way to `read` the current rotation.
pub(super) async fn change_with(
    server: &Server,
    caller: &Credential,
    before: &Rotation,
    read: fn(&Server, &View) -> Result<Rotation>,
    change: impl Fn(&View, &[Member], &mut Rotation) -> Result<Transaction>,
) -> Result<()> {
    let decide = |view: &View| {
        let current = read(server, view)?;
        let members = members(&server.context.replica, view);
        machine::check_same_keys(before, &current).map_err(refused)?;

        let mut next = current.next();
        let mut transaction = change(view, &members, &mut next)?;
        if next != current.next() {
            let rotation_write = write(view, &next, &caller.user.name);
            transaction.conditions.extend(rotation_write.conditions);
            transaction.writes.extend(rotation_write.writes);
        }
        Ok((transaction, ()))
    };
    transact(server, Some(caller), decide).await.map(drop)
}
