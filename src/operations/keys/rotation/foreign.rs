//! Finds the keys that are trusted although the cluster doesn't own them. `kontiki_pki::rotation::ownership` has the rules.

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_auth::certificates::to_pem;
use kontiki_auth::revocations::is_key_revoked;
use kontiki_pki::inventory::{KeyId, Kind, first_id, hex, key_ids};
use kontiki_pki::rotation::Member;
use kontiki_pki::rotation::ownership::{self, ForeignKey};

use crate::Server;
use crate::keys::members;

/// From this feature level on, all members keep foreign keys when they replace a file.
const KEEPS_FOREIGN_KEYS: u32 = 8;

/// Each member's file with its signer of this kind.
fn signer_files(members: &[Member], kind: Kind) -> impl Iterator<Item = &String> {
    members.iter().filter_map(move |member| member.report.as_ref()?.signers.get(&kind))
}

/// The keys of this kind that members sign with, or that the cluster has rotated.
fn owned_ids(server: &Server, members: &[Member], kind: Kind) -> BTreeSet<KeyId> {
    let in_use = server.keys.in_use.load();
    let signers = signer_files(members, kind).chain(in_use.signers.get(&kind)).filter_map(|file| first_id(file));
    let rotated = in_use.keyring.rotation.slots.get(&kind).into_iter().flat_map(|slot| slot.owned_ids());
    signers.chain(rotated).collect()
}

/// Rejects a planned rotation in which a member with an older release would drop a foreign key from its files.
pub(super) async fn check_level(server: &Server, kinds: &[Kind], members: &[Member]) -> Result<()> {
    for &kind in kinds {
        let [file_name, _] = kind.files();
        let own_file = tokio::fs::read_to_string(server.shared_pki.join(file_name)).await.unwrap_or_default();
        let owned = owned_ids(server, members, kind);
        let bundles = signer_files(members, kind).chain([&own_file]).filter(|file| key_ids(file).count() > 1);
        let foreign = Vec::from_iter(bundles.flat_map(|bundle| ownership::foreign_keys(kind, bundle, &owned)));
        if let Some(key) = foreign.first() {
            let what = format!("keeping {key} in {file_name} through a rotation needs");
            return crate::members::check_level(server, KEEPS_FOREIGN_KEYS, &what).await;
        }
    }
    Ok(())
}

/// What an emergency on this replica does with the foreign keys in its flags and in all members' CA files.
#[derive(Default)]
pub(super) struct Fates {
    pub(super) kept: Vec<ForeignKey>,
    pub(super) retired: Vec<ForeignKey>,
}

pub(super) fn fates_in_emergency(server: &Server) -> Fates {
    let view = server.context.replica.store().view();
    let members = members(&server.context.replica, &view);
    let in_use = server.keys.in_use.load();

    let mut fates = Fates::default();
    for (&kind, own_file) in &in_use.signers {
        let has_private_key = !in_use.cas_without_key.contains(&kind);
        let mut exposed = ownership::exposed_part(kind, own_file, has_private_key);
        exposed.extend(signer_files(&members, kind).map(|file| ownership::exposed_part(kind, file, true)));
        let exposed = BTreeSet::from_iter(key_ids(&exposed));

        let mut owned = owned_ids(server, &members, kind);
        if !has_private_key {
            owned.retain(|id| Some(id) != first_id(own_file).as_ref());
        }
        for key in trusted_keys(server, &members, kind) {
            if !owned.contains(&key.id) && !is_key_revoked(&view, &key.id) {
                if exposed.contains(&key.id) { fates.retired.push(key) } else { fates.kept.push(key) }
            }
        }
    }
    fates
}

/// All keys that are trusted for one purpose, including the cluster's own.
fn trusted_keys(server: &Server, members: &[Member], kind: Kind) -> Vec<ForeignKey> {
    let trust = server.context.authenticator.trust();
    let certificates = match kind {
        Kind::Ca => trust.clients.certificates(),
        Kind::FrontProxyCa => trust.front_proxies.certificates(),
        Kind::PeerCa => &[],
        Kind::Tokens => return service_account_keys(server),
    };
    let bundle: String = certificates.iter().map(to_pem).chain(signer_files(members, kind).cloned()).collect();
    ownership::foreign_keys(kind, &bundle, &BTreeSet::new())
}

fn service_account_keys(server: &Server) -> Vec<ForeignKey> {
    let (key_set, _max_age) = server.context.authenticator.service_accounts.key_set();
    let ids =
        key_set.list_at(&["keys"]).iter().filter_map(|key| BASE64_URL_SAFE_NO_PAD.decode(key.text_at(&["kid"])).ok());
    ids.map(|id| ForeignKey { kind: Kind::Tokens, id: hex(&id), name: String::new() }).collect()
}
