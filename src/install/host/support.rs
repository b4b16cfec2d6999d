//! What a support bundle says about this machine. Nothing here changes the machine.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;

use super::facts::units::OURS;
use super::facts::{exists, query};
use super::{InspectOptions, Inspection, inspect};
use crate::cluster::ClusterClient;
use crate::machine::{LocalMachine, Machine};
use crate::step::Effects;
use crate::{paths, units};

/// Only systemd's own constants, numbers and times, which need no redaction. Command lines and variables may contain secrets.
const PROPERTIES: [&str; 11] = [
    "Id",
    "LoadState",
    "UnitFileState",
    "ActiveState",
    "SubState",
    "Result",
    "ConditionResult",
    "ExecMainStatus",
    "NRestarts",
    "StateChangeTimestamp",
    "NeedDaemonReload",
];

/// The properties of each unit, by the unit's name.
pub type UnitStates = BTreeMap<String, BTreeMap<String, String>>;

/// Whether this machine is, or was, a member or a node. It needs neither root nor a running unit.
pub fn is_cluster_machine(machine: &dyn Machine) -> bool {
    [paths::GENERATED_DIR, paths::DATA_DIR, paths::KUBELET_KUBECONFIG].into_iter().any(|path| exists(machine, path))
}

/// The result of `kontiki check --host-only`.
pub fn host_checks(timeout: Duration) -> Result<Inspection> {
    let effects = Effects { machine: &LocalMachine::new(), cluster: &ClusterClient::default(), timeout };
    inspect(&effects, &InspectOptions { host_only: true, ..InspectOptions::default() })
}

/// The states of our units, containerd's and that of kubeadm's kubelet. Units that aren't installed are left out.
pub fn unit_states(machine: &dyn Machine) -> Result<UnitStates> {
    let properties = format!("--property={}", PROPERTIES.join(","));
    let mut arguments = vec!["show", properties.as_str(), units::FOLLOW_KEYS, "kubelet"];
    arguments.extend(OURS);
    Ok(parse(&query(machine, "systemctl", &arguments)?))
}

/// Parses `systemctl show`, which prints a paragraph for each unit.
fn parse(text: &str) -> UnitStates {
    let parse_unit = |paragraph: &str| {
        let pairs = paragraph.lines().filter_map(|line| line.split_once('='));
        let allowed = pairs.filter(|(name, _)| PROPERTIES.contains(name));
        let mut properties: BTreeMap<_, _> = allowed.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let name = properties.remove("Id")?;
        let is_installed = properties.get("LoadState")? != "not-found";
        is_installed.then_some((name, properties))
    };
    text.split("\n\n").filter_map(parse_unit).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_installed_units_and_listed_properties_are_kept() {
        let text = "Id=kubelet.service\nLoadState=not-found\n\n\
                    NRestarts=7\nEnvironment=TOKEN=secret\nId=kontiki.service\nLoadState=loaded\n";
        assert_eq!(json!(parse(text)), json!({"kontiki.service": {"LoadState": "loaded", "NRestarts": "7"}}));
    }
}
