//! Checks that a CA and a service account signing key belong to the cluster that is being restored. A snapshot has no private
//! keys, but its state records the cluster's CA certificates and the IDs of its signing keys.

use std::path::Path;

use anyhow::ensure;
use kontiki_api::object::Fields;
use kontiki_auth::jwt::keys::Key;
use kontiki_auth::revocations::Subject;
use kontiki_backup::state::{AUTHENTICATION, State};
use kontiki_base::records::internal;
use kontiki_pki::inventory::{Kind, first_id};
use kontiki_pki::pem;
use kontiki_pki::rotation::keyring::Keyring;
use kontiki_store::decode_stored;

use kontiki_operations::settings::{self, EXTERNAL_SIGNER, Published, TOKEN_KEYS};

/// Checks a PKI directory against a restored state, and fails for a CA that the cluster didn't trust. A wrong signing key is only
/// a warning, because flags may name the right one. A directory without a CA passes, and so does one from after a later rotation.
pub(super) fn check(dir: &Path, state: &State) -> anyhow::Result<()> {
    let authority = dir.join("ca.crt");
    let signer = dir.join("sa.key");
    if !authority.exists() {
        return Ok(());
    }

    let certificate = kontiki_pki::read(&authority)?;
    // An unreadable keyring proves no rotation. The replica's start reports it.
    let keyring = Keyring::read(dir).unwrap_or_default();
    let is_trusted = trusts_ca(state, &certificate) != Some(false);
    ensure!(
        is_trusted || !is_retired(state, &certificate),
        "{} is a CA that a rotation has retired: use a copy of the pki directory from after that rotation. If there is none, move \
         the directory aside. The cluster then creates new keys, and every kubeconfig, kubelet and token must be replaced",
        authority.display()
    );
    let rotation = keyring.slot_of(Kind::Ca, &certificate);
    let is_later_ca = rotation.is_some_and(|slot| slot.all().any(|earlier| trusts_ca(state, earlier) == Some(true)));
    ensure!(
        is_trusted || is_later_ca,
        "{} is not the CA of the cluster {:016x} at the time of this state. If it belongs to another cluster, no \
         kubeconfig or kubelet would work: use the right directory. If you have replaced the CA since, or want \
         other keys, move the directory aside until the restore is done",
        authority.display(),
        state.cluster
    );

    let signing_key = kontiki_pki::read(&signer).ok();
    let is_later_key =
        signing_key.as_ref().is_some_and(|key| keyring.slot_of(Kind::Tokens, key).is_some() && !is_retired(state, key));
    if accepts_signing_key(state, signing_key.as_deref()) == Some(false) && !is_later_key {
        eprintln!(
            "warning: {} is missing, or is not this cluster's service account signing key. Copy the correct key \
             there, or pass it to `kontiki serve`. Otherwise all pod tokens will be rejected",
            signer.display()
        );
    }
    Ok(())
}

/// Whether the cluster had revoked the first key in a PEM text.
fn is_retired(state: &State, pem: &str) -> bool {
    first_id(pem).is_some_and(|id| state.get(&Subject::Key(id).key()).is_some())
}

/// Whether the cluster trusted this CA (in PEM) for clients. `None` if the state doesn't record its CAs.
/// Compares public keys, which stay the same when a certificate is renewed.
pub(super) fn trusts_ca(state: &State, authority: &str) -> Option<bool> {
    let keys = |text: &str| pem::blocks(text).filter_map(|block| block.public_key().ok()).collect::<Vec<_>>();
    let config_map = decode_stored(state.get(AUTHENTICATION)?).ok()?;
    let trusted = keys(config_map.at(&["data", "client-ca-file"])?.as_str()?);
    Some(keys(authority).iter().any(|key| trusted.contains(key)))
}

/// The cluster's settings. `None` if the state doesn't tell: the record is unreadable, or absent as in the first release.
fn published(state: &State) -> Option<Published> {
    internal::decode(state.get(settings::KEY)?).ok()
}

/// The value of a cluster-wide flag on which the members have agreed.
fn setting(state: &State, flag: &str) -> Option<Vec<String>> {
    published(state)?.agreed.remove(flag)
}

/// Whether the cluster accepted service account tokens signed with this private key (in PEM). A missing key gives `Some(false)`.
/// `None` if the state records no key IDs, or the cluster used an external signer.
pub(super) fn accepts_signing_key(state: &State, signer: Option<&str>) -> Option<bool> {
    let [_signing_key, verifying_keys] = TOKEN_KEYS;
    let mut ids = setting(state, verifying_keys).filter(|ids| *ids != [EXTERNAL_SIGNER])?;
    // Include each member's own keys, because the members don't agree while one of them has missed a rotation.
    ids.extend(published(state)?.members.into_values().flat_map(|mut values| values.remove(verifying_keys)).flatten());
    let key = signer.and_then(|text| Key::of_private_pem(text).ok());
    Some(key.is_some_and(|key| ids.iter().any(|id| id == key.id())))
}

/// Describes the files outside the PKI directory that the restored cluster needs.
pub(super) fn other_required_files(state: &State) -> Vec<String> {
    let is_encrypted = setting(state, "encryption-provider-config").is_some_and(|resources| !resources.is_empty());
    let encryption = is_encrypted.then(|| "the --encryption-provider-config file".to_owned());
    encryption.into_iter().chain(["the service account signing key, if it was set by a flag".to_owned()]).collect()
}
