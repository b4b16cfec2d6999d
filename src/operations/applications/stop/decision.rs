//! The pure decision whether a machine can be stopped.

use kontiki_virtual_ip::status::{Cause, Problem, State};
use serde::Serialize;

use self::Safety::{Safe, Unknown, Unsafe};
use super::{Budget, Impact, Spread};
use crate::applications::problem::counted;
use crate::status::finding::{Finding, WOULD_NOT_START, WOULD_REFUSE};
use crate::status::workloads::abbreviate;

const LATE_HEARTBEAT: &str = "a late heartbeat, a wrong clock or an unreachable replica. Try again in a minute";

/// Ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Safety {
    Unsafe,
    Unknown,
    Safe,
}

#[derive(Debug, Serialize)]
pub struct Check {
    pub name: String,
    pub result: Safety,
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Healthy,
    /// Reachable, but not to be relied on. The quorum may still depend on it.
    Impaired,
    Down,
}

pub struct Voter<'a> {
    pub name: &'a str,
    pub health: Health,
}

pub struct ControlPlane<'a> {
    pub has_quorum: bool,
    pub voters: Vec<Voter<'a>>,
    pub virtual_ip: Option<&'a State>,
    pub findings: &'a [Finding],
}

/// The result of a check, and the reason for it.
type Outcome = (Safety, String);

/// Runs all checks. The machine can be stopped if every result is [`Safety::Safe`].
pub fn decide(control_plane: &ControlPlane<'_>, impact: &Impact) -> Vec<Check> {
    let mut outcomes = Vec::from_iter(impact.doubt.clone().map(|doubt| ("machine", (Unknown, doubt))));
    outcomes.push(("quorum", quorum(control_plane, impact)));
    outcomes.extend(restart(control_plane, impact).map(|outcome| ("restart", outcome)));
    outcomes.push(("api-address", api_address(control_plane, impact)));
    outcomes.extend(impact.controllers.iter().map(|(name, spread)| (name.as_str(), controller(*spread))));
    outcomes.push(("dns", dns(impact.dns)));
    outcomes.push(("nodes", nodes(impact.ready_nodes)));
    outcomes.push(("disruption-budgets", budgets(&impact.budgets)));
    outcomes.into_iter().map(|(name, (result, reason))| Check { name: name.to_owned(), result, reason }).collect()
}

impl Spread {
    /// Stopping the machine is safe if it removes no instance, or if enough instances are known to remain.
    fn safety(self, required: usize) -> Safety {
        if self.here + self.unplaced == 0 || self.elsewhere >= required {
            Safe
        } else if self.elsewhere + self.unconfirmed + self.unplaced >= required {
            Unknown
        } else {
            Unsafe
        }
    }
}

impl Impact {
    fn stops(&self, member: &str) -> bool {
        self.members.iter().any(|name| name == member)
    }
}

fn quorum(control_plane: &ControlPlane<'_>, impact: &Impact) -> Outcome {
    if !control_plane.has_quorum {
        return (Unknown, "the cluster has no leader: run `kontiki status`".to_owned());
    }
    let needed = control_plane.voters.len() / 2 + 1;
    let (stopped, remaining): (Vec<_>, Vec<_>) =
        control_plane.voters.iter().partition(|voter| impact.stops(voter.name));
    let count = |health| remaining.iter().filter(|voter| voter.health == health).count();
    let balance = format!(
        "{}, and a quorum needs {needed}",
        counted("[healthy voter remains|healthy voters remain]", count(Health::Healthy))
    );
    // A voter that the answering replica can't reach may still be part of the quorum, unless the others suffice.
    let is_unused =
        stopped.iter().all(|voter| voter.health == Health::Down) && remaining.len() - count(Health::Down) >= needed;

    if stopped.is_empty() {
        (Safe, "no voter runs here".to_owned())
    } else if count(Health::Healthy) >= needed {
        (Safe, balance)
    } else if is_unused {
        (Safe, "the voter here is already down".to_owned())
    } else if remaining.len() < needed {
        (Unsafe, format!("{balance}. The API would be down until the machine is back"))
    } else {
        let unhealthy: Vec<&str> =
            remaining.iter().filter(|voter| voter.health != Health::Healthy).map(|voter| voter.name).collect();
        (Unsafe, format!("{balance}. Repair {} first: run `kontiki status`", unhealthy.join(", ")))
    }
}

/// Objects if a member on the machine wouldn't come back.
fn restart(control_plane: &ControlPlane<'_>, impact: &Impact) -> Option<Outcome> {
    let mut findings = control_plane.findings.iter().filter(|finding| impact.stops(&finding.member));
    let obstacle = findings.find(|finding| WOULD_NOT_START.has(finding) || WOULD_REFUSE.has(finding))?;
    Some((Unsafe, obstacle.message.clone()))
}

fn api_address(control_plane: &ControlPlane<'_>, impact: &Impact) -> Outcome {
    let is_down =
        |name: &String| control_plane.voters.iter().any(|voter| voter.name == name && voter.health == Health::Down);
    if impact.members.iter().all(is_down) {
        return (Safe, "no replica runs here".to_owned());
    }
    if impact.is_api_address {
        return (Unsafe, "the nodes reach the API only at this machine's address: see `kontiki settings`".to_owned());
    }
    let outcomes = control_plane
        .virtual_ip
        .iter()
        .flat_map(|first| first.each().map(|state| virtual_ip(state, &first.problems, impact)));
    outcomes.min().unwrap_or((Safe, "there is no virtual IP, and load balancers are not checked".to_owned()))
}

fn virtual_ip(state: &State, problems: &[Problem], impact: &Impact) -> Outcome {
    let address = state.address.ip();
    let is_elsewhere = |name: &&String| !impact.stops(name);
    if let Some(owner) = state.holders.iter().find(is_elsewhere) {
        return (Safe, format!("{owner} owns the virtual IP {address}"));
    }

    // A replica that reports a failure is not among the standbys.
    let problem = problems.iter().find(|problem| !matches!(problem.cause, Cause::Failure));
    match (state.standbys.iter().find(is_elsewhere), problem) {
        (Some(standby), None) => (Safe, format!("{standby} can take over the virtual IP {address}")),
        (None, _) if !state.holders.is_empty() => {
            (Unsafe, format!("no other replica can take over the virtual IP {address}: run `kontiki status`"))
        }
        (_, problem) => (
            Unknown,
            format!("the virtual IP {address} may not fail over. {}", problem.map_or("", |problem| &problem.message)),
        ),
    }
}

fn controller(instances: Spread) -> Outcome {
    let safety = instances.safety(1);
    let reason = match safety {
        Safe if instances.elsewhere > 0 => "an instance runs on another machine",
        Safe => "no instance runs here",
        Unknown => "no instance is confirmed to run on another machine. Try again in a minute, or run `kontiki status`",
        Unsafe => "every instance runs on this machine, or connects through it. Start a standby on another machine",
    };
    (safety, reason.to_owned())
}

fn dns(endpoints: Spread) -> Outcome {
    let safety = endpoints.safety(1);
    let reason = match safety {
        Safe if endpoints.elsewhere > 0 => {
            counted("[ready endpoint remains|ready endpoints remain]", endpoints.elsewhere)
        }
        Safe => "no ready endpoint runs here".to_owned(),
        Unknown => format!("the other endpoints are on nodes with {LATE_HEARTBEAT}"),
        Unsafe => "every ready endpoint runs here: see `kubectl -n kube-system get pods -l k8s-app=kube-dns -o wide`"
            .to_owned(),
    };
    (safety, reason)
}

fn nodes(nodes: Spread) -> Outcome {
    let safety = nodes.safety(1);
    let reason = match safety {
        Safe if nodes.here == 0 => "this machine is not a Ready node".to_owned(),
        Safe => counted("[Ready node remains|Ready nodes remain]", nodes.elsewhere),
        Unknown => format!("the other nodes have {LATE_HEARTBEAT}"),
        Unsafe => "no other node is Ready and accepts pods: run `kontiki status`".to_owned(),
    };
    (safety, reason)
}

fn budgets(budgets: &[Budget]) -> Outcome {
    let safety_of = |budget: &Budget| budget.required.map_or(Unknown, |required| budget.pods.safety(required));
    let safety = budgets.iter().map(safety_of).min().unwrap_or(Safe);
    let describe = |Budget { name, pods, required }: &Budget| match required {
        Some(required) => format!(
            "{name} (needs {}, has {} on other live nodes)",
            counted("[ready pod|ready pods]", *required),
            pods.elsewhere
        ),
        None => format!("{name} (its status is missing or outdated)"),
    };
    let worst: Vec<String> = budgets.iter().filter(|budget| safety_of(budget) == safety).map(describe).collect();
    let reason = match safety {
        Safe if budgets.is_empty() => "no budget covers a ready pod here".to_owned(),
        Safe => counted("[affected budget keeps|affected budgets keep] enough ready pods", budgets.len()),
        Unknown | Unsafe => format!("{}. Move the pods with `kubectl drain` first", abbreviate(&worst)),
    };
    (safety, reason)
}
