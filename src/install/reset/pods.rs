//! Takes down what a stopped kubelet leaves behind: containers, mounted volumes, the pod network and the Node.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_api::object::Fields;
use serde_json::Value;

use super::files::KUBELET_DIR;
use super::mounts::{self, is_below};
use crate::cluster::ClusterSettings;
use crate::machine::{Entry, Machine, Program};
use crate::record::Role;
use crate::step::{Effects, Task};
use crate::{host, node};

/// How long containers have to exit after each signal.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

fn node_path(name: &str) -> String {
    format!("/api/v1/nodes/{name}")
}

/// Whether this machine was the last to report as the Node. Clones share a machine ID, and containers share a boot ID.
pub(super) fn owns_node(effects: &Effects<'_>, name: &str) -> Result<bool> {
    let Some(node) = effects.cluster.get(&node_path(name))? else { return Ok(false) };
    let matches = |field: &str, path: &str| -> Result<bool> {
        let own = effects.machine.read_text(path)?;
        Ok(own.is_some_and(|own| own.trim() == node.text_at(&["status", "nodeInfo", field])))
    };
    Ok(matches("machineID", "/etc/machine-id")? && matches("bootID", "/proc/sys/kernel/random/boot_id")?)
}

/// Deleting the Node belongs to this task, so that `--force` can't skip ahead to it.
#[derive(Debug)]
pub(super) struct StopPods {
    pub node_to_delete: Option<String>,
}

impl Task for StopPods {
    fn describe(&self) -> String {
        match &self.node_to_delete {
            Some(name) => format!("stop all pods, unmount their volumes, and delete the Node {name}"),
            None => "stop all pods and unmount their volumes".into(),
        }
    }

    fn run(&self, effects: &Effects<'_>) -> Result<()> {
        host::remove_abandoned_probes(effects.machine)?;
        // If the kubelet has never run, containerd may not work either.
        if effects.machine.exists(&format!("{KUBELET_DIR}/pods"))? {
            stop_containers(effects)?;
            unmount_volumes(effects.machine)?;
        }

        let Some(name) = &self.node_to_delete else { return Ok(()) };
        effects.wait(|| if owns_node(effects, name)? { effects.cluster.delete(&node_path(name)) } else { Ok(()) })
    }
}

/// Docker's containers are in another namespace.
fn tasks(arguments: &[&str]) -> Program {
    Program::new("ctr", ["--namespace", "k8s.io", "tasks"].iter().chain(arguments).copied())
}

fn running_containers(machine: &dyn Machine) -> Result<Vec<String>> {
    Ok(machine.output(&tasks(&["list", "--quiet"]))?.lines().map(str::to_owned).collect())
}

fn stop_containers(effects: &Effects<'_>) -> Result<()> {
    let machine = effects.machine;
    let stop_with = |arguments: &[&str]| {
        for id in running_containers(machine)? {
            // This fails if the container has just exited. The list below decides.
            machine.run(&tasks(&[arguments, &[id.as_str()]].concat()))?;
        }
        Effects { timeout: GRACE_PERIOD, ..*effects }.wait(|| {
            let running = running_containers(machine)?;
            ensure!(running.is_empty(), "these containers are still running: {}", running.join(", "));
            Ok(())
        })
    };
    stop_with(&["kill", "--signal", "SIGTERM"]).or_else(|_| stop_with(&["delete", "--force"]))
}

/// The kubelet's directory, or its `pods`, may be a disk that the operator has mounted. Such a disk stays mounted.
fn unmount_volumes(machine: &dyn Machine) -> Result<()> {
    let pods = mounts::resolve(machine, &format!("{KUBELET_DIR}/pods"))?.path;
    let plugins = mounts::resolve(machine, &format!("{KUBELET_DIR}/plugins"))?.path;
    let volumes = || -> Result<Vec<String>> {
        let all = mounts::mount_points(machine)?.into_iter();
        Ok(all.filter(|path| is_below(path, &pods) || is_below(path, &plugins)).collect())
    };

    for path in volumes()?.into_iter().rev() {
        // With shared propagation, one unmount can remove several mounts.
        if volumes()?.contains(&path) {
            // Resolving the path would hang if the volume's server was one of the pods.
            machine.output(&Program::new("umount", ["--no-canonicalize", path.as_str()]))?;
        }
    }
    Ok(())
}

#[derive(Debug)]
pub(super) struct RemoveNetwork {
    pub settings: ClusterSettings,
    pub role: Role,
}

impl Task for RemoveNetwork {
    fn describe(&self) -> String {
        "remove the routes and rules of the built-in pod network and of kube-proxy".into()
    }

    fn run(&self, effects: &Effects<'_>) -> Result<()> {
        let machine = effects.machine;
        let RemoveNetwork { settings, role } = self;
        if settings.kube_proxy && role.is_node() {
            node::remove_service_rules(machine)?;
        }
        if settings.pod_network {
            node::remove_pod_network(machine)?;
            self.delete_pod_interfaces(machine)?;
            release_addresses(machine, node::POD_ADDRESSES_DIR)?;
        }
        Ok(())
    }
}

impl RemoveNetwork {
    /// A stopped pod keeps its interface and its route, which would block the address for a later pod.
    fn delete_pod_interfaces(&self, machine: &dyn Machine) -> Result<()> {
        let routes = machine.output(&Program::new("ip", ["-json", "-4", "route"]))?;
        for route in serde_json::from_str::<Vec<Value>>(&routes).context("failed to parse the routes")? {
            let interface = route.text_at(&["dev"]);
            let destination = route.text_at(&["dst"]).parse::<Ipv4Addr>();
            let leads_to_pod = destination.is_ok_and(|address| self.settings.pod_range.contains(&address));
            if leads_to_pod && interface.starts_with("veth") {
                machine.output(&Program::new("ip", ["link", "delete", "dev", interface]))?;
            }
        }
        Ok(())
    }
}

fn release_addresses(machine: &dyn Machine, path: &str) -> Result<()> {
    if machine.entry(path)? != Some(Entry::Directory) {
        return machine.remove(path);
    }
    machine.list(path)?.iter().try_for_each(|name| release_addresses(machine, &format!("{path}/{name}")))
}
