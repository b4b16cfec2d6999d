//! Decides whether a machine can be stopped now.
//!
//! The server finds the members and the node on the machine (`machine`), and counts what runs there and elsewhere ([`Impact`]). The
//! command adds its view of the members' health, and calls the pure function [`decide`]. What must never happen:
//!
//! - The answer is "safe", but stopping the machine ends the quorum, the virtual IP, a controller, DNS or the last node that
//!   accepts pods, or takes a disruption budget below its minimum.
//! - Something counts as a survivor without recent evidence that it is alive.
//! - The answer is "unsafe" because of a problem that stopping the machine doesn't make worse.

mod budgets;
mod controllers;
mod decision;
mod machine;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;

use kontiki_admission::COMPONENTS;
use kontiki_api::object::Fields;
use kontiki_base::setup::ApiAddress;
use kontiki_outgoing::services::slices;
use serde::{Deserialize, Serialize};

pub use self::decision::{Check, ControlPlane, Health, Safety, Voter, decide};
use self::machine::{Location, Machine};
use super::checks::network::{dns_service, is_ready};
use super::facts::Facts;
use super::nodes::{Admits, Node};
use super::objects::Lease;

/// Where the working instances of something run, relative to the machine that is to be stopped.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spread {
    here: usize,
    elsewhere: usize,
    /// On other machines, but possibly dead.
    unconfirmed: usize,
    /// On an unknown machine.
    unplaced: usize,
}

impl Spread {
    fn add(&mut self, location: Location) {
        match location {
            Location::Here => self.here += 1,
            Location::Elsewhere => self.elsewhere += 1,
            Location::Unconfirmed => self.unconfirmed += 1,
            Location::Unplaced => self.unplaced += 1,
            Location::Lost => {}
        }
    }
}

/// A PodDisruptionBudget that covers ready pods on the machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Budget {
    name: String,
    pods: Spread,
    /// The number of ready pods that it requires. `None` if its status is missing or outdated.
    required: Option<usize>,
}

/// What runs on a machine, and what would remain without it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Impact {
    /// The names of the members on the machine.
    pub members: Vec<String>,
    /// The names of the nodes on the machine.
    pub nodes: Vec<String>,
    /// Why the machine or its pods couldn't be identified completely.
    doubt: Option<String>,
    /// Whether the other machines reach the API only at this machine's own address.
    is_api_address: bool,
    controllers: BTreeMap<String, Spread>,
    dns: Spread,
    /// The machine's node, and the nodes that could take its place.
    ready_nodes: Spread,
    budgets: Vec<Budget>,
}

impl Impact {
    /// `None` if no member, node or member's host has this name.
    pub(super) fn of(facts: &Facts, nodes: &BTreeMap<String, Node>, name: &str) -> Option<Impact> {
        let machine = Machine::find(facts, nodes, name)?;
        let budgets = budgets::affected(&facts.view, &machine);
        let api_address = facts.settings().map(|settings| settings.api_address);
        let has_lease = |name| Lease::read(&facts.view, "kube-system", name).is_some();
        let in_use = COMPONENTS.into_iter().filter(|name| has_lease(*name) || !facts.instances(name).is_empty());
        Some(Impact {
            members: machine.members.iter().map(|member| member.name.clone()).collect(),
            nodes: machine.nodes.keys().map(|name| (*name).to_owned()).collect(),
            doubt: machine.doubt.or(budgets.as_ref().err().copied()).map(str::to_owned),
            is_api_address: matches!(api_address, Some(ApiAddress::Machine(address)) if machine.has_address(address.into())),
            controllers: in_use.map(|name| (name.to_owned(), controllers::spread(facts, &machine, name))).collect(),
            dns: dns_spread(facts, &machine),
            ready_nodes: node_spread(nodes, &machine),
            budgets: budgets.unwrap_or_default(),
        })
    }
}

fn dns_spread(facts: &Facts, machine: &Machine<'_>) -> Spread {
    let mut spread = Spread::default();
    let Some(service) = dns_service(&facts.view) else { return spread };
    for slice in slices(&facts.view, "kube-system", service.text_at(&["metadata", "name"])) {
        for endpoint in slice.list_at(&["endpoints"]).iter().filter(|endpoint| is_ready(endpoint)) {
            let mut addresses =
                endpoint.list_at(&["addresses"]).iter().filter_map(|address| address.as_str()?.parse().ok());
            spread.add(match endpoint.text_at(&["nodeName"]) {
                // An endpoint without a node is a server that the operator has listed.
                "" if addresses.any(|address| machine.has_address(address)) => Location::Here,
                "" => Location::Elsewhere,
                node => machine.locate(node),
            });
        }
    }
    spread
}

fn node_spread(nodes: &BTreeMap<String, Node>, machine: &Machine<'_>) -> Spread {
    let mut spread = Spread::default();
    // The machine's own cordon is ignored: its drained pods still need somewhere to go.
    let Some(needed) = machine.nodes.values().filter(|node| node.is_ready()).map(|node| node.admits()).max() else {
        return spread;
    };
    for (name, node) in nodes {
        let location = machine.locate(name);
        let admits = if node.is_cordoned { Admits::Nothing } else { node.admits() };
        if location == Location::Here || admits >= needed.max(Admits::ToleratingPods) {
            spread.add(location);
        }
    }
    spread
}
