//! Finds the controller managers that may still sign token Secrets with the old service account signing key.
//!
//! A controller manager reads `sa.key` only at startup. The evidence for a restart is the receipt of `kontiki-follow-keys` on its
//! machine, or else a client certificate that was first used after the key changed. A new connection proves nothing.

use std::collections::BTreeMap;

use kontiki_api::error::Result;
use kontiki_api::time::Time;
use kontiki_auth::holders::{Holding, records};
use kontiki_base::records::internal;
use kontiki_pki::inventory::{KeyId, Kind, first_id};
use kontiki_pki::rotation::{Phase, Slot};
use kontiki_storage::{Transaction, View};
use serde::{Deserialize, Serialize};

use super::checklist::dismissals::LEVEL;
use super::checklist::installation::Installation;
use super::{current, put, transact};
use crate::Server;

pub(super) const CONTROLLER_MANAGER: &str = "controller-manager";
const HOLDER_PREFIX: &str = "user/system:kube-controller-manager@";
/// The store key of the [`SigningStart`].
pub(crate) const SIGNING_START: &str = "_keys/signing-start";

/// The rotation serial at which a service account signing key began to sign. The slot itself forgets that at `finish`.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct SigningStart {
    key: KeyId,
    serial: u64,
}

/// The replica on whose machine a user runs, or else the address in its holder name.
pub(super) fn machine_of<'a>(holder: &'a str, installations: &'a BTreeMap<String, Installation>) -> &'a str {
    let place = holder.rsplit_once('@').map_or("", |(_, place)| place);
    let replica = installations.iter().find(|(_, installation)| installation.address.as_deref() == Some(place));
    replica.map_or(place, |(name, _)| name)
}

/// The holder name and the latest certificate of each controller manager that can still connect.
pub(super) fn all(view: &View) -> impl Iterator<Item = (&str, Holding)> {
    let now = Time::now().seconds;
    let latest = records::readable(view, HOLDER_PREFIX).filter_map(|(holder, mut all)| Some((holder, all.pop()?)));
    latest.filter(move |(_, holding)| holding.is_valid(view, now))
}

/// The controller managers that aren't known to have restarted since the slot's new key began to sign.
pub(super) fn stale(view: &View, slot: &Slot, installations: &BTreeMap<String, Installation>) -> Vec<String> {
    let signs_since = match slot.phase {
        Phase::Issue => Some(slot.since),
        _ => stored_start(view)
            .filter(|start| Some(&start.key) == first_id(&slot.new).as_ref())
            .map(|start| start.serial),
    };
    let Some(signs_since) = signs_since else { return Vec::new() };

    let is_stale = |(holder, certificate): &(&str, Holding)| {
        let receipt = installations.get(machine_of(holder, installations)).and_then(|machine| machine.receipt.as_ref());
        match receipt.filter(|receipt| receipt.manages.contains(CONTROLLER_MANAGER)) {
            Some(receipt) => !receipt.has_new_key(slot),
            None => certificate.since < signs_since,
        }
    };
    all(view).filter(is_stale).map(|(holder, _)| holder.to_owned()).collect()
}

/// An unreadable record only costs a checklist item, and has its own finding.
fn stored_start(view: &View) -> Option<SigningStart> {
    internal::read(view, SIGNING_START).unwrap_or(None)
}

/// Stores the [`SigningStart`] before `finish`, so that a waived controller manager stays on the checklist.
pub(super) async fn remember_start(server: &Server) -> Result<()> {
    let update = |view: &View| {
        let rotation = current(server, view)?;
        let slot = rotation.slots.get(&Kind::Tokens).filter(|slot| slot.phase == Phase::Issue)?;
        let start = SigningStart { key: first_id(&slot.new)?, serial: slot.since };
        let stored = internal::read::<SigningStart>(view, SIGNING_START).ok()?;
        (stored.as_ref() != Some(&start)).then(|| put(SIGNING_START, &start))
    };
    let replica = &server.context.replica;
    if replica.store().level() < LEVEL || !replica.has_quorum() {
        return Ok(());
    }
    let decide = |view: &View| Ok((Transaction { conditions: Vec::new(), writes: Vec::from_iter(update(view)) }, ()));
    transact(server, None, decide).await.map(drop)
}
