//! Keeps a replica's own `admin.kubeconfig` from blocking a rotation.
//!
//! The replica reissues that file itself, so it knows that the new certificate replaces the earlier ones. It updates the holder
//! record of its own machine accordingly. Other certificates of the same user, and copies on other machines, still count.

use std::collections::VecDeque;
use std::net::SocketAddr;

use kontiki_auth::holders::{Holding, Site, records};
use kontiki_pki::inventory::{KeyId, Kind, first_id, key_id};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::pem;
use kontiki_pki::x509::Certificate;
use kontiki_storage::View;
use parking_lot::Mutex;

use super::InUse;
use crate::Server;

pub(super) const ADMIN_USER: &str = "kubernetes-admin";
const MAX_REPLACED: usize = 16;

/// The certificates that the file has had since this process started.
#[derive(Default)]
pub struct OwnKubeconfig(Mutex<History>);

#[derive(Clone, Default)]
struct History {
    current: Holding,
    replaced: VecDeque<KeyId>,
    /// Whether the holder record may lack the last replacement.
    is_unrecorded: bool,
}

impl OwnKubeconfig {
    /// Reads the file after a reload. Blocks on file I/O.
    pub fn observe(&self, in_use: &InUse) {
        let Some(found) = read_certificate(in_use) else { return };
        let mut history = self.0.lock();
        if history.current.key == found.key {
            return;
        }
        if let Some(replaced) = std::mem::replace(&mut history.current, found).key {
            history.replaced.push_front(replaced);
            history.replaced.truncate(MAX_REPLACED);
            history.is_unrecorded = true;
        }
    }
}

/// The file's certificate, if it is from the CA that signs now.
fn read_certificate(in_use: &InUse) -> Option<Holding> {
    let parse = |text: &str| Certificate::parse(pem::chain(text).first()?).ok();
    let (chain, _) = Kubeconfig::read(in_use.admin.as_ref()?).ok()?.client?;
    let authority = in_use.signers.get(&Kind::Ca)?;
    let certificate = parse(&chain)?;
    (certificate.issuer_name == parse(authority)?.subject_name).then_some(Holding {
        user: ADMIN_USER.to_owned(),
        issuer: first_id(authority)?,
        key: Some(key_id(&certificate.key_info)),
        expires: certificate.not_after,
        ..Holding::default()
    })
}

/// The names under which clients on this machine are recorded. While the machine has a virtual IP, that is a source address too.
fn own_places(server: &Server) -> Vec<String> {
    let mut addresses = Vec::from_iter(server.address.parse::<SocketAddr>().ok());
    if let Some(virtual_ip) = crate::virtual_ip::diagnose(server, &[]) {
        addresses.extend(virtual_ip.each().map(|state| state.address));
    }
    addresses.iter().map(|address| address.ip().to_string()).chain([server.context.replica.name().to_owned()]).collect()
}

/// Stores the last replacement, unless that has been done. After a failure, the next call tries again.
pub async fn record(server: &Server) {
    let History { current, replaced, is_unrecorded } = server.keys.own_kubeconfig.0.lock().clone();
    if !is_unrecorded || !server.has_quorum() {
        return;
    }
    let replaced = Vec::from(replaced);
    for place in own_places(server) {
        let holder = format!("user/{ADMIN_USER}@{place}");
        let decide = |view: &View| records::replace(view, &holder, &replaced, &current, server.now());
        if !server.commit(decide).await {
            return;
        }
    }
    let mut history = server.keys.own_kubeconfig.0.lock();
    history.is_unrecorded = history.current != current;
}
