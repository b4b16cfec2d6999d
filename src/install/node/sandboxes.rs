//! The pod sandboxes of this node. When a sandbox stops, the kubelet restarts the pod's containers in a new one.

use std::net::Ipv4Addr;

use anyhow::Result;

use super::containerd::ctr;
use super::objects::PACKAGED_DNS_LABEL;
use super::pod_network::{self, NETWORK_NAME, POD_ADDRESSES_DIR};
use crate::machine::Machine;

/// A sandbox that has an address in our pod network.
pub struct Sandbox {
    pub id: String,
    pub address: Ipv4Addr,
}

/// Reads the allocations of the `host-local` plugin: a file per address, whose first line is the sandbox ID.
pub fn list(machine: &dyn Machine) -> Result<Vec<Sandbox>> {
    let directory = format!("{POD_ADDRESSES_DIR}/{NETWORK_NAME}");
    let mut sandboxes = Vec::new();
    for address in machine.list(&directory)?.iter().filter_map(|name| name.parse::<Ipv4Addr>().ok()) {
        let allocation = machine.read_text(&format!("{directory}/{address}"))?.unwrap_or_default();
        sandboxes.extend(allocation.lines().next().map(|id| Sandbox { id: id.into(), address }));
    }
    Ok(sandboxes)
}

/// Restarts the pods that still have addresses from the node's previous subnet. No other node has a route to them.
pub fn restart_stranded(machine: &dyn Machine) -> Result<()> {
    let sandboxes = list(machine)?;
    let Some(subnet) = pod_network::configured_subnet(machine)? else { return Ok(()) };
    let stranded = sandboxes.iter().filter(|sandbox| !subnet.contains(&sandbox.address));
    let ids: Vec<_> = stranded.map(|sandbox| sandbox.id.as_str()).collect();
    stop(machine, &ids, &format!("its address is outside {subnet}"))
}

/// Restarts our DNS pod on this node, so that it gets the current image and name servers.
pub fn restart_dns(machine: &dyn Machine) -> Result<()> {
    let filter = format!("labels.{PACKAGED_DNS_LABEL:?}==true,labels.\"io.kubernetes.pod.namespace\"==kube-system");
    let ids = machine.output(&ctr(&["containers", "list", "--quiet", &filter]))?;
    stop(machine, &ids.lines().collect::<Vec<_>>(), "CoreDNS has a new image or new name servers")
}

/// Kills only the pause process, so the containers get their usual grace period.
fn stop(machine: &dyn Machine, ids: &[&str], reason: &str) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let running = machine.output(&ctr(&["tasks", "list", "--quiet"]))?;
    for id in running.lines().filter(|id| ids.contains(id)) {
        machine.output(&ctr(&["tasks", "kill", "--signal", "SIGKILL", id]))?;
        machine.report(&format!("restarting the pod sandbox {id}, because {reason}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fake::{FakeMachine, success};

    #[test]
    fn only_running_pods_outside_the_configured_subnet_restart() {
        let machine = FakeMachine::default();
        machine.on_run(|_, _| Ok(success("stranded\ncurrent\nhost-network\n")));
        for (name, id) in
            [("10.244.4.2", "stranded"), ("10.244.4.3", "stopped"), ("10.244.44.2", "current"), ("lock", "")]
        {
            machine.put(&format!("{POD_ADDRESSES_DIR}/kontiki/{name}"), &format!("{id}\r\neth0"));
        }
        restart_stranded(&machine).unwrap();
        assert!(machine.ran().is_empty());

        machine.put(pod_network::CNI_CONFIG, r#"{"plugins": [{"ipam": {"subnet": "10.244.44.0/24"}}]}"#);
        restart_stranded(&machine).unwrap();
        assert_eq!(machine.ran()[1..], ["ctr --namespace k8s.io tasks kill --signal SIGKILL stranded"]);
    }
}
