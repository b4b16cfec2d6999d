//! The checks that make up a verdict. All are pure functions of the status.

use crate::Safety::{Safe, Unknown, Unsafe};
use crate::control_plane::{VirtualIp, VirtualIpProblem, quorum_of};
use crate::{
    API_ADDRESS, BOOT, Budget, Check, Condition, ControlPlane, DISRUPTION_BUDGETS, DNS, Finding, Impact, MACHINE,
    Member, NODES, QUORUM, RESTART, Safety, Scope, Spread, Verdict,
};

const LATE_HEARTBEAT: &str = "a late heartbeat, a wrong clock or an unreachable replica. Try again in a minute";
const NO_LEADER: &str = "the cluster has no leader: run `kontiki status`";
const MAX_NAMED_BUDGETS: usize = 3;

/// The result of a check, and the reason for it.
type Outcome = (Safety, String);

impl Check {
    fn new(name: &str, (result, reason): Outcome) -> Check {
        Check { name: name.to_owned(), result, reason, is_unavoidable: false }
    }

    fn unavoidable_if(self, is_unavoidable: bool) -> Check {
        Check { is_unavoidable, ..self }
    }
}

impl ControlPlane {
    /// Whether a member's process may restart now, while the rest of its machine keeps running.
    pub fn may_restart(&self, name: &str) -> Verdict {
        if self.member(name).is_none() {
            let reason = format!("the cluster has no member {name}: run `kontiki status`");
            return Verdict { checks: vec![Check::new(QUORUM, (Unknown, reason))] };
        }

        let stop = Stop { control_plane: self, members: &[name.to_owned()], scope: Scope::Replica };
        let checks = [Some(stop.quorum()), stop.restart(), Some(stop.api_address(false))];
        Verdict { checks: checks.into_iter().flatten().collect() }
    }

    /// Whether a whole machine may stop now.
    pub fn may_stop(&self, impact: &Impact) -> Verdict {
        let stop = Stop { control_plane: self, members: &impact.members, scope: Scope::Machine };
        let mut checks = Vec::from_iter(impact.doubt.clone().map(|doubt| Check::new(MACHINE, (Unknown, doubt))));
        checks.push(stop.quorum());
        checks.extend(stop.restart());
        checks.extend(stop.boot());
        checks.push(stop.api_address(impact.is_api_address));

        let is_sole_replica = stop.takes_all_replicas();
        for (name, instances) in &impact.controllers {
            checks.push(Check::new(name, controller(*instances)).unavoidable_if(is_sole_replica));
        }

        let is_sole_node =
            impact.other_nodes.map_or(is_sole_replica && impact.ready_nodes.elsewhere == 0, |others| others == 0);
        let of_pods = [
            (DNS, dns(impact.dns)),
            (NODES, nodes(impact.ready_nodes)),
            (DISRUPTION_BUDGETS, budgets(&impact.budgets)),
        ];
        checks.extend(of_pods.map(|(name, outcome)| Check::new(name, outcome).unavoidable_if(is_sole_node)));
        Verdict { checks }
    }

    /// Whether the other voters have a healthy quorum of their own, so that a member may leave the cluster.
    pub fn may_remove(&self, name: &str) -> Verdict {
        let remaining = Vec::from_iter(self.voters().filter(|voter| voter.name != name));
        let needed = quorum_of(remaining.len());
        let outcome = if !self.has_quorum() {
            (Unknown, NO_LEADER.to_owned())
        } else if count_healthy(&remaining) >= needed {
            (Safe, balance(&remaining, needed))
        } else {
            (Unsafe, self.advise(&remaining, needed))
        };
        Verdict { checks: vec![Check::new(QUORUM, outcome)] }
    }

    /// Says what to do about the unhealthy voters among those that would remain.
    fn advise(&self, remaining: &[&Member], needed: usize) -> String {
        let unhealthy = remaining.iter().filter(|voter| !voter.is_healthy());
        let names = Vec::from_iter(unhealthy.map(|voter| voter.name.as_str()));
        let is_shutting_down =
            |name: &&str| self.findings().iter().any(|finding| finding.member == *name && finding.is_shutdown());
        let balance = balance(remaining, needed);
        if names.iter().all(is_shutting_down) {
            format!("{balance}. Wait for {} to come back from the shutdown", names.join(", "))
        } else {
            format!("{balance}. Repair {} first: run `kontiki status`", names.join(", "))
        }
    }
}

/// The members that stop together.
struct Stop<'a> {
    control_plane: &'a ControlPlane,
    members: &'a [String],
    scope: Scope,
}

impl Stop<'_> {
    fn includes(&self, name: &str) -> bool {
        self.members.iter().any(|member| member == name)
    }

    fn takes_all_replicas(&self) -> bool {
        self.control_plane.members.iter().all(|member| member.is_witness || self.includes(&member.name))
    }

    fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.control_plane.findings().iter().filter(|finding| self.includes(&finding.member))
    }

    fn quorum(&self) -> Check {
        if !self.control_plane.has_quorum() {
            return Check::new(QUORUM, (Unknown, NO_LEADER.to_owned()));
        }
        let needed = quorum_of(self.control_plane.voters().count());
        let (stopped, remaining): (Vec<_>, Vec<_>) =
            self.control_plane.voters().partition(|voter| self.includes(&voter.name));
        let is_down = |voter: &&Member| voter.condition == Condition::Down;
        // A voter that the answering replica can't reach may still be part of the quorum, unless the others suffice.
        let is_unused =
            stopped.iter().all(is_down) && remaining.iter().filter(|voter| !is_down(voter)).count() >= needed;
        let are_others_healthy = count_healthy(&remaining) == remaining.len();

        let outcome = if stopped.is_empty() {
            (Safe, "no voter runs here".to_owned())
        } else if count_healthy(&remaining) >= needed {
            (Safe, balance(&remaining, needed))
        } else if is_unused {
            (Safe, "the voter here is already down".to_owned())
        } else if are_others_healthy {
            let stopping = if self.scope == Scope::Machine { "machine" } else { "replica" };
            (Unsafe, format!("{}. The API would be down until the {stopping} is back", balance(&remaining, needed)))
        } else {
            (Unsafe, self.control_plane.advise(&remaining, needed))
        };
        Check::new(QUORUM, outcome).unavoidable_if(are_others_healthy)
    }

    /// Objects if a member wouldn't come back.
    fn restart(&self) -> Option<Check> {
        let obstacle = self.findings().find(|finding| finding.forbids_restart())?;
        Some(Check::new(RESTART, (Unsafe, obstacle.message.clone())))
    }

    /// Objects if a member reports that the rest of its machine wouldn't come back.
    fn boot(&self) -> Option<Check> {
        let obstacles = self.findings().filter(|finding| finding.forbids_reboot());
        let messages = Vec::from_iter(obstacles.map(|finding| finding.message.clone()));
        (!messages.is_empty()).then(|| boot(&messages))
    }

    /// `is_api_address` says whether the nodes reach the API only at the machine's own address.
    fn api_address(&self, is_api_address: bool) -> Check {
        let is_down = |name: &String| {
            self.control_plane.voters().any(|voter| voter.name == *name && voter.condition == Condition::Down)
        };
        let outcome = if self.members.iter().all(is_down) {
            (Safe, "no replica runs here".to_owned())
        } else if is_api_address {
            (Unsafe, "the nodes reach the API only at this machine's address: see `kontiki settings`".to_owned())
        } else if let Some(first) = &self.control_plane.virtual_ip {
            let outcomes = first.each().map(|state| self.virtual_ip(state, &first.problems));
            outcomes.min().expect("the first address")
        } else {
            (Safe, "there is no virtual IP, and load balancers are not checked".to_owned())
        };
        Check::new(API_ADDRESS, outcome).unavoidable_if(is_api_address || self.takes_all_replicas())
    }

    fn virtual_ip(&self, state: &VirtualIp, problems: &[VirtualIpProblem]) -> Outcome {
        let address = state.address.ip();
        // Otherwise each replica in turn could leave the address to the others, until none is left.
        let serves_address = |name: &String| state.holders.contains(name) || state.standbys.contains(name);
        if let Some(edit) =
            self.findings().find(|finding| finding.moves_virtual_ip() && serves_address(&finding.member))
        {
            let advice = "Undo the edit, or apply it with `systemctl restart kontiki`";
            return (Unknown, format!("the virtual IP {address} may lose a replica: {}. {advice}", edit.message));
        }

        let is_elsewhere = |name: &&String| !self.includes(name);
        if let Some(owner) = state.holders.iter().find(is_elsewhere) {
            return (Safe, format!("{owner} owns the virtual IP {address}"));
        }
        // The restart may be the repair.
        if state.holders.is_empty() && self.scope == Scope::Replica {
            return (Safe, format!("no replica owns the virtual IP {address}"));
        }

        // A replica that reports a failure is not among the standbys.
        let problem = problems.iter().find(|problem| problem.cause != "failure").map(|problem| &problem.message);
        // An older replica stays a standby despite its wrong clock, and may win the address.
        let misleads_standby = |finding: &&Finding| {
            finding.is_wrong_clock() && state.standbys.contains(&finding.member) && !self.includes(&finding.member)
        };
        let wrong_clock = self.control_plane.findings().iter().find(misleads_standby).map(|finding| &finding.message);

        match (state.standbys.iter().find(is_elsewhere), problem.or(wrong_clock)) {
            (Some(standby), None) => (Safe, format!("{standby} can take over the virtual IP {address}")),
            (None, _) if !state.holders.is_empty() => {
                (Unsafe, format!("no other replica can take over the virtual IP {address}: run `kontiki status`"))
            }
            (_, None) => (Unknown, format!("the virtual IP {address} may not fail over")),
            (_, Some(cause)) => (Unknown, format!("the virtual IP {address} may not fail over: {cause}")),
        }
    }
}

pub(crate) fn boot(problems: &[String]) -> Check {
    Check::new(BOOT, (Unsafe, problems.join("; ")))
}

fn count_healthy(voters: &[&Member]) -> usize {
    voters.iter().filter(|voter| voter.is_healthy()).count()
}

fn balance(remaining: &[&Member], needed: usize) -> String {
    let healthy = counted(count_healthy(remaining), "healthy voter remains", "healthy voters remain");
    format!("{healthy}, and a quorum needs {needed}")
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
            counted(endpoints.elsewhere, "ready endpoint remains", "ready endpoints remain")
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
        Safe => counted(nodes.elsewhere, "Ready node remains", "Ready nodes remain"),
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
            counted(*required, "ready pod", "ready pods"),
            pods.elsewhere
        ),
        None => format!("{name} (its status is missing or outdated)"),
    };
    let worst: Vec<String> = budgets.iter().filter(|budget| safety_of(budget) == safety).map(describe).collect();
    let reason = match safety {
        Safe if budgets.is_empty() => "no budget covers a ready pod here".to_owned(),
        Safe => counted(budgets.len(), "affected budget keeps", "affected budgets keep") + " enough ready pods",
        Unknown | Unsafe => format!("{}. Move the pods with `kubectl drain` first", abbreviate(&worst)),
    };
    (safety, reason)
}

fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

fn abbreviate(budgets: &[String]) -> String {
    let (named, rest) = budgets.split_at(budgets.len().min(MAX_NAMED_BUDGETS));
    let named = named.join(", ");
    if rest.is_empty() { named } else { format!("{named} and {} more", rest.len()) }
}
