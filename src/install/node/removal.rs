//! Removes a built-in part, either because the cluster's settings have turned it off, or for `kontiki reset`.

use anyhow::Result;

use super::host_ports::remove_host_ports;
use super::nftables;
use super::objects::PACKAGED_DNS_LABEL;
use super::pod_network::{CNI_CONFIG, ROUTE_PROTOCOL, TABLE};
use crate::machine::{Machine, Program};
use crate::step::{Effects, Task};
use crate::{paths, units};

const DNS_DAEMON_SET: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets/coredns";

/// Touches only what we have installed. A replacement may use the same names.
#[derive(Debug)]
pub enum TurnOff {
    Dns,
    KubeProxy,
    PodNetwork,
}

impl Task for TurnOff {
    fn describe(&self) -> String {
        let part = match self {
            TurnOff::Dns => "CoreDNS",
            TurnOff::KubeProxy => "kube-proxy",
            TurnOff::PodNetwork => "pod network",
        };
        format!("remove the built-in {part} if it is installed")
    }

    fn run(&self, effects: &Effects<'_>) -> Result<()> {
        match self {
            TurnOff::Dns => remove_dns(effects),
            TurnOff::KubeProxy => remove_unit(effects.machine, units::KUBE_PROXY, remove_service_rules),
            TurnOff::PodNetwork => remove_unit(effects.machine, units::POD_NETWORK, remove_pod_network),
        }
    }
}

/// The Service keeps the DNS address for the replacement, and the ConfigMap may have the operator's edits.
fn remove_dns(effects: &Effects<'_>) -> Result<()> {
    effects.wait(|| {
        let daemon_set = effects.cluster.get(DNS_DAEMON_SET)?.unwrap_or_default();
        let is_ours = daemon_set["spec"]["selector"]["matchLabels"][PACKAGED_DNS_LABEL] == "true";
        if is_ours { effects.cluster.delete(DNS_DAEMON_SET) } else { Ok(()) }
    })
}

/// Our drop-in shows that there is something to remove, so it goes last.
fn remove_unit(machine: &dyn Machine, unit: &str, clean_up: fn(&dyn Machine) -> Result<()>) -> Result<()> {
    let drop_in = paths::drop_in(unit);
    if !machine.exists(&drop_in)? {
        return Ok(());
    }
    machine.output(&Program::new("systemctl", ["disable", "--now", unit]))?;
    clean_up(machine)?;
    machine.remove(&drop_in)
}

pub fn remove_service_rules(machine: &dyn Machine) -> Result<()> {
    ["ip", "ip6"].iter().try_for_each(|family| nftables::delete_table(machine, family, "kube-proxy"))
}

/// Removes the CNI configuration, the routes and the rules. Running pods keep their interfaces.
pub fn remove_pod_network(machine: &dyn Machine) -> Result<()> {
    machine.remove(CNI_CONFIG)?;
    remove_host_ports(machine)?;
    machine.output(&Program::new("ip", ["-4", "route", "flush", "proto", ROUTE_PROTOCOL]))?;
    nftables::delete_table(machine, "ip", TABLE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fake::FakeMachine;

    #[test]
    fn an_interrupted_removal_is_finished_and_then_leaves_a_replacement_alone() {
        for effects in 0..4 {
            let machine = FakeMachine::default();
            let remove = || remove_unit(&machine, units::KUBE_PROXY, remove_service_rules);
            machine.put(&paths::drop_in(units::KUBE_PROXY), "");
            machine.interrupt_after(Some(effects));
            remove().unwrap_err();

            machine.interrupt_after(None);
            remove().unwrap();
            let ran = machine.ran();
            assert!(ran.last().unwrap().ends_with("delete table ip6 kube-proxy"));
            remove().unwrap();
            assert_eq!(machine.ran(), ran);
        }
    }
}
