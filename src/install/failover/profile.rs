//! The files of the fast-failover profile. Each part has drop-ins, and a state file that says on, off or incomplete.

use anyhow::Result;

use crate::machine::{File, Machine};
use crate::step::Step;
use crate::units;

pub(super) const PROFILE_DIR: &str = "/usr/share/kontiki/fast-failover";
pub(super) const PATCHES_DIR: &str = "/etc/kubernetes/patches";
pub(super) const KUBEADM_KUBELET: &str = "kubelet";
const STATE_DIR: &str = "/etc/kontiki/fast-failover";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Kubelet,
    ControlPlane,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    On,
    Off,
    /// A switch was interrupted. It can be repeated or reversed.
    Incomplete,
}

/// A file of the package, and where it takes effect.
pub(super) struct ProfileFile {
    pub source: String,
    pub path: String,
}

impl Part {
    pub const ALL: [Part; 2] = [Part::Kubelet, Part::ControlPlane];

    pub fn state_path(self) -> String {
        match self {
            Part::Kubelet => format!("{STATE_DIR}/kubelet"),
            Part::ControlPlane => format!("{STATE_DIR}/control-plane"),
        }
    }

    pub fn state(self, machine: &dyn Machine) -> Result<State> {
        Ok(match machine.read(&self.state_path())?.as_deref().map(<[u8]>::trim_ascii) {
            None | Some(b"off") => State::Off,
            Some(b"on") => State::On,
            Some(_) => State::Incomplete,
        })
    }

    pub fn state_file(self, state: State) -> File {
        let text = match state {
            State::On => "on\n",
            State::Off => "off\n",
            State::Incomplete => "incomplete\n",
        };
        File::new(self.state_path(), text)
    }

    /// Before a machine is set up, it is unknown whether it will use kubeadm. So both kinds of installation get their files.
    pub fn drop_ins(self) -> Vec<ProfileFile> {
        let drop_in = |unit: &str, name: &str| ProfileFile {
            source: format!("{PROFILE_DIR}/{name}"),
            path: format!("/etc/systemd/system/{unit}.service.d/fast-failover-{name}"),
        };
        match self {
            Part::Kubelet => vec![
                drop_in(units::KUBELET, "kubelet.conf"),
                drop_in(units::KUBELET, "reconnect.conf"),
                drop_in(units::KUBE_PROXY, "reconnect.conf"),
                drop_in(KUBEADM_KUBELET, "kubeadm-kubelet.conf"),
                drop_in(KUBEADM_KUBELET, "reconnect.conf"),
            ],
            Part::ControlPlane => vec![
                drop_in(units::REPLICA, "replica.conf"),
                drop_in(units::CONTROLLER_MANAGER, "controller-manager.conf"),
            ],
        }
    }

    /// kubeadm's patches for the static pods.
    pub fn patches(self) -> Vec<ProfileFile> {
        let patch = |pod: &str| ProfileFile {
            source: format!("{PROFILE_DIR}/{pod}.yaml"),
            path: format!("{PATCHES_DIR}/{pod}-fast-failover+json.yaml"),
        };
        match self {
            Part::Kubelet => Vec::new(),
            Part::ControlPlane => vec![patch("kube-apiserver"), patch("kube-controller-manager")],
        }
    }

    pub fn paths(self) -> impl Iterator<Item = String> {
        self.drop_ins().into_iter().chain(self.patches()).map(|file| file.path)
    }

    pub fn links(self) -> impl Iterator<Item = Step> {
        self.drop_ins().into_iter().map(|file| Step::Link { path: file.path, target: file.source })
    }
}
