//! The steps `end-cross-signing` and `resume-cross-signing`.

use kontiki_api::error::Result;
use kontiki_api::object::Fields;
use kontiki_api::time::Time;
use kontiki_auth::revocations::Credential;
use kontiki_base::records::internal;
use kontiki_pki::rotation::machine::cross_signing::{self, Archive};
use kontiki_storage::{Transaction, View};
use kontiki_store::decode_stored;

use super::record::{change, read_latest, refused};
use crate::Server;
use crate::keys::{put, unchanged};

/// The store key of the [`Archive`].
pub(crate) const ARCHIVE: &str = "_keys/cross-certificates";
/// The store key of the CA bundle that the controller manager publishes for pods.
const PODS_CA_KEY: &str = "configmaps/default/kube-root-ca.crt";
/// The holder name for waiving the check of that bundle.
const PODS_HOLDER: &str = "pods";

fn read_archive(view: &View) -> Result<Archive> {
    Ok(internal::read(view, ARCHIVE)?.unwrap_or_default())
}

/// Stops serving the cross certificates of finished rotations.
pub(super) async fn end(server: &Server, caller: &Credential, waived: &[String]) -> Result<()> {
    let are_pods_waived = waived.iter().any(|holder| holder == PODS_HOLDER);
    let (before, _) = read_latest(server).await?;
    change(server, caller, &before, |view, _, next| {
        let published =
            view.get(PODS_CA_KEY).filter(|_| !are_pods_waived).and_then(|record| decode_stored(record).ok());
        let pods_bundle = published.as_ref().map(|config_map| config_map.text_at(&["data", "ca.crt"]));
        let mut archive = read_archive(view)?;
        cross_signing::end(next, &mut archive, pods_bundle).map_err(refused)?;
        Ok(Transaction { conditions: vec![unchanged(view, ARCHIVE)], writes: vec![put(ARCHIVE, &archive)] })
    })
    .await
}

/// Reverses [`end`].
pub(super) async fn resume(server: &Server, caller: &Credential) -> Result<()> {
    let (before, _) = read_latest(server).await?;
    change(server, caller, &before, |view, _, next| {
        cross_signing::resume(next, &read_archive(view)?, Time::now().seconds).map_err(refused)?;
        Ok(Transaction::default())
    })
    .await
}
