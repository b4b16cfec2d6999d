//! How a replica is installed, which determines the checklist's commands for its machine.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kontiki_pki::inventory::{KeyId, first_id, key_ids};
use kontiki_pki::rotation::Slot;
use serde::{Deserialize, Serialize};

use crate::Server;

/// The PKI directory of the packaged service, and the default of `kontiki kubeconfig --pki-dir`.
pub(super) const PACKAGE_PKI: &str = "/var/lib/kontiki/pki";
const PACKAGE_UNIT: &str = "/lib/systemd/system/kontiki.service";
const PACKAGE_RECEIPT: &str = "/run/kontiki-follow-keys/followed.pem";
/// The receipt's name in kubeadm's PKI directory, which the replica's pod mounts.
const KUBEADM_RECEIPT: &str = "kontiki-followed.pem";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Installation {
    pub(super) is_package: bool,
    /// kubeadm's PKI directory, in a kubeadm control plane.
    pub(super) kubeadm_pki: Option<String>,
    pub(super) pki_dir: String,
    pub(super) admin_kubeconfig: Option<String>,
    pub(super) backup_key_file: Option<String>,
    /// The advertised IP address. Control plane components on the machine may connect from it.
    pub(crate) address: Option<String>,
    /// Present while the service `kontiki-follow-keys` runs on the machine.
    pub(crate) receipt: Option<Receipt>,
}

/// The statement of `kontiki-follow-keys` about the programs that it restarts, and the keys with which they now run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Receipt {
    /// `controller-manager`, `scheduler` or `node/NAME`.
    pub(crate) manages: BTreeSet<String>,
    keys: BTreeSet<KeyId>,
}

impl Receipt {
    pub(super) fn parse(text: &str) -> Receipt {
        let manages = text.lines().filter_map(|line| line.strip_prefix("manages ")).map(str::to_owned).collect();
        Receipt { manages, keys: key_ids(text).collect() }
    }

    pub(crate) fn has_new_key(&self, slot: &Slot) -> bool {
        first_id(&slot.new).is_some_and(|id| self.keys.contains(&id))
    }
}

impl Installation {
    /// Inspects this replica's machine. Blocks on file I/O.
    pub(crate) fn of(server: &Server) -> Installation {
        let in_use = server.keys.in_use.load();
        let absolute = |path: &PathBuf| std::path::absolute(path).as_ref().unwrap_or(path).display().to_string();
        let pki_dir = absolute(&server.shared_pki);
        let is_package = in_use.kubeadm.is_none() && pki_dir == PACKAGE_PKI && Path::new(PACKAGE_UNIT).exists();
        let receipt_file = match &in_use.kubeadm {
            Some(dir) => Some(dir.join(KUBEADM_RECEIPT)),
            None => is_package.then(|| PACKAGE_RECEIPT.into()),
        };
        Installation {
            is_package,
            kubeadm_pki: in_use.kubeadm.as_ref().map(absolute),
            pki_dir,
            admin_kubeconfig: in_use.admin.as_ref().map(absolute),
            backup_key_file: in_use.backup_key_file.as_ref().map(absolute),
            address: server.address.parse::<SocketAddr>().ok().map(|address| address.ip().to_string()),
            receipt: receipt_file.and_then(|path| kontiki_pki::read(&path).ok()).map(|text| Receipt::parse(&text)),
        }
    }
}
