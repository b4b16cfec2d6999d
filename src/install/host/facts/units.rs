//! The state of the systemd units that matter to the checks.

use std::collections::BTreeMap;

use anyhow::Result;

use crate::machine::Machine;
use crate::units;

pub const OURS: [&str; 10] = [
    units::REPLICA,
    units::CONTROLLER_MANAGER,
    units::SCHEDULER,
    units::KUBELET,
    units::KUBE_PROXY,
    units::POD_NETWORK,
    units::NODE_REPAIR,
    units::CSR_APPROVER,
    units::BALANCER,
    units::CONTAINERD,
];

/// The units with which other distributions run a kubelet.
pub const OTHER_KUBERNETES: [&str; 8] = [
    "kubelet",
    "k3s",
    "k3s-agent",
    "rke2-server",
    "rke2-agent",
    "k0scontroller",
    "k0sworker",
    "snap.microk8s.daemon-kubelite",
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnitState {
    pub is_active: bool,
    pub is_enabled: bool,
    pub is_masked: bool,
}

impl UnitState {
    pub fn is_in_use(self) -> bool {
        self.is_active || self.is_enabled
    }
}

pub fn gather(machine: &dyn Machine) -> Result<BTreeMap<String, UnitState>> {
    let names: Vec<String> = OURS.iter().chain(&OTHER_KUBERNETES).map(|unit| format!("{unit}.service")).collect();
    let mut arguments = vec!["show", "--property=Id,LoadState,ActiveState,UnitFileState"];
    arguments.extend(names.iter().map(String::as_str));
    Ok(parse(&super::query(machine, "systemctl", &arguments)?))
}

/// Parses `systemctl show`, which prints a paragraph for each unit.
pub fn parse(text: &str) -> BTreeMap<String, UnitState> {
    text.split("\n\n").filter_map(parse_unit).collect()
}

fn parse_unit(paragraph: &str) -> Option<(String, UnitState)> {
    let property = |name: &str| paragraph.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let state = UnitState {
        is_active: matches!(property("ActiveState"), Some("active" | "reloading")),
        is_enabled: property("UnitFileState") == Some("enabled"),
        is_masked: property("LoadState") == Some("masked"),
    };
    Some((property("Id")?.strip_suffix(".service")?.to_owned(), state))
}
