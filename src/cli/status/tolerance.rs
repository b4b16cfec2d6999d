//! Whether a cluster tolerates the failure of another replica, and what to do if it doesn't.

use kontiki_operations::status::finding::{Question, Severity};
use kontiki_raft::Role;
use kontiki_verdict::Condition;
use serde::Serialize;

use super::answer::{Member, Status};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Tolerance {
    pub has_quorum: bool,
    pub voters: usize,
    pub healthy_voters: usize,
    /// The number of further voters that may fail without stopping writes.
    pub failures: usize,
    /// A self-contained line for the JSON output: the verdict, and what is wrong with each member.
    summary: String,
    /// The last line of the printed status. Omits what the diagnoses above it already say.
    #[serde(skip)]
    pub last_line: String,
}

/// A sentence that follows the verdict.
struct Remark {
    text: String,
    /// Whether a diagnosis says the same.
    is_diagnosed: bool,
}

/// Describes the unhealthy members, and the cluster-wide problems that reduce redundancy.
fn problem_remarks(status: &Status) -> Vec<Remark> {
    let mut remarks = Vec::new();
    for member in status.replicas.iter().filter(|member| member.condition == Condition::Impaired) {
        remarks.push(Remark {
            text: format!("{} is not healthy: {}.", member.name, member.problems.join("; ")),
            // Older versions report problems, but no findings for them.
            is_diagnosed: status.has_checks,
        });
    }

    let has_virtual_ip_problem = status.summary.virtual_ip.as_ref().is_some_and(|state| !state.problems.is_empty());
    let cluster_wide = [
        status.summary.no_redundancy(),
        status
            .disagreement()
            .map(|text| format!("{text}: see \"Two replicas differ\" in docs/getting-started/witness.md.")),
        has_virtual_ip_problem.then(|| "The virtual IP has a problem: see docs/operations/virtual-ip.md.".to_owned()),
    ];
    remarks.extend(cluster_wide.into_iter().flatten().map(|text| Remark { text, is_diagnosed: true }));
    remarks
}

/// The voting members of a cluster.
struct Voters<'s> {
    status: &'s Status,
    members: Vec<&'s Member>,
}

impl<'s> Voters<'s> {
    fn of(status: &'s Status) -> Voters<'s> {
        Voters { status, members: status.replicas.iter().filter(|member| member.is_voter()).collect() }
    }

    fn names_in(&self, condition: Condition) -> Vec<&str> {
        self.members.iter().filter(|voter| voter.condition == condition).map(|voter| voter.name.as_str()).collect()
    }

    fn quorum(&self) -> usize {
        self.members.len() / 2 + 1
    }

    fn healthy(&self) -> usize {
        self.names_in(Condition::Healthy).len()
    }

    fn answering(&self) -> usize {
        self.members.len() - self.names_in(Condition::Down).len()
    }

    fn has_witness(&self) -> bool {
        self.status.replicas.iter().any(|member| member.witness)
    }

    fn witness_in(&self, role: Role) -> Option<&'s Member> {
        self.members.iter().copied().find(|voter| voter.witness && voter.role() == Some(role))
    }

    /// The witness, if it follows a leader and has applied entries that no reachable replica has.
    fn witness_ahead(&self) -> Option<&'s Member> {
        let replicas = self.members.iter().filter(|voter| !voter.witness);
        let newest = replicas.map(|replica| replica.applied_index).max()?;
        self.witness_in(Role::Follower).filter(|witness| witness.applied_index > newest)
    }

    /// Says how many more `failures` a cluster with a leader tolerates.
    fn verdict_with_leader(&self, failures: usize) -> String {
        let counts = format!("(healthy voters: {} of {})", self.healthy(), self.members.len());
        let unreliable =
            self.members.iter().filter(|voter| voter.condition == Condition::Impaired && !voter.only_votes);
        if self.answering() - unreliable.count() < self.quorum() {
            return format!("The cluster has no healthy quorum, so writes may fail {counts}.");
        }
        if failures == 0 {
            return format!("The cluster tolerates no further failure {counts}.");
        }

        // A spare voter isn't enough if, for example, the only scheduler would be lost with its machine.
        let threat = self.status.findings().iter().find(|finding| finding.threatens.contains(&Question::MachineLoss));
        let plural = if failures == 1 { "" } else { "s" };
        let Some(threat) = threat else {
            let kind = if self.has_witness() { "member" } else { "replica" };
            return format!("The cluster tolerates the failure of {failures} more {kind}{plural} {counts}.");
        };
        let verb = if threat.severity == Severity::Unknown { "may be" } else { "is" };
        format!(
            "The quorum has {failures} spare voter{plural} {counts}, but losing a machine {verb} unsafe: see the findings."
        )
    }

    /// Says why the cluster has no leader, and what to do if that lasts.
    fn verdict_without_leader(&self) -> String {
        let counts = format!("reachable voters: {} of {}", self.answering(), self.members.len());
        let quorum = self.quorum();
        let down = self.names_in(Condition::Down).join(", ");
        if self.answering() < quorum {
            format!(
                "The cluster has no quorum ({counts}, {quorum} needed). Only if a majority can never be brought back, see \
                 `kontiki recover --help`."
            )
        } else if !self.status.summary.stranded.is_empty() && !down.is_empty() {
            format!(
                "The cluster has no leader ({counts}). Only if {down} can never be brought back, see `kontiki recover --help`."
            )
        } else if let Some(witness) = self.witness_ahead().filter(|_| !down.is_empty()) {
            format!(
                "No leader is reachable from here ({counts}), but the witness {} follows one. {down} may still be \
                 serving, so check the network between the replicas before you restart anything.",
                witness.name
            )
        } else if self.status.summary.sleeping_witness.is_some() && !down.is_empty() {
            format!(
                "The cluster has no leader ({counts}). Start {down}. With a sleeping witness, a replica that has just \
                 started waits up to two minutes for the other one, and then continues without it."
            )
        } else {
            format!(
                "The cluster has no leader ({counts}). If the election doesn't finish, check the replicas' logs and the \
                 network between them."
            )
        }
    }

    /// Says what to do about the voters in a condition, if there are any.
    fn advice(&self, condition: Condition) -> Option<Remark> {
        let names = Some(self.names_in(condition).join(", ")).filter(|names| !names.is_empty())?;
        let text = match condition {
            Condition::Down => format!("Start or reconnect {names}."),
            Condition::Leaderless => format!("Check the network between the leader and {names}."),
            Condition::Diverged => format!("Replace {names}, whose state has diverged."),
            Condition::Behind => format!("Check the disk and the network of {names} if the lag doesn't shrink."),
            Condition::Unknown => format!("Use a newer kontiki binary to check {names}."),
            Condition::Healthy | Condition::Impaired => return None,
        };
        let is_diagnosed = match condition {
            // A stopped member still answers, so it isn't diagnosed as unreachable.
            Condition::Down => self.members.iter().all(|voter| voter.role() != Some(Role::Stopped)),
            Condition::Diverged => self.status.has_checks,
            _ => false,
        };
        Some(Remark { text, is_diagnosed })
    }

    /// Explains the pause while a witness leads, which it does only to hand over its entries.
    fn handover_advice(&self) -> Option<Remark> {
        let name = &self.witness_in(Role::Leader)?.name;
        let text = format!(
            "The witness {name} is sending a replica the writes that it has missed, which can take minutes on a slow \
             link. Writes resume afterward."
        );
        Some(Remark { text, is_diagnosed: false })
    }

    /// Says how to add a voter, if the cluster is healthy but too small to tolerate a failure.
    fn growth_advice(&self) -> Option<Remark> {
        let count = self.members.len();
        // A replica without a peer address is meant to be alone.
        let can_have_peers = self.members.iter().any(|voter| !voter.address.is_empty());
        if count > self.quorum() || self.healthy() < count || !can_have_peers {
            return None;
        }

        let mut learners = self.status.replicas.iter().filter(|member| !member.is_voter());
        let step = match learners.find(|learner| learner.condition == Condition::Healthy) {
            Some(learner) => format!("run `kontiki member promote {}`", learner.name),
            None => "add a replica with the command that `kontiki token create` prints".to_owned(),
        };
        let mut text = format!("Fault tolerance requires three voters: {step}.");
        if count == 2 && !self.has_witness() {
            text += " A small machine can be the third voter: `kontiki token create --witness`.";
        }
        Some(Remark { text, is_diagnosed: false })
    }
}

impl Tolerance {
    pub fn of(status: &Status) -> Tolerance {
        let voters = Voters::of(status);
        let has_quorum = status.control_plane.has_quorum();
        let failures = if has_quorum { voters.healthy().saturating_sub(voters.quorum()) } else { 0 };

        let mut remarks = Vec::from_iter(voters.advice(Condition::Down));
        if has_quorum {
            let conditions = [Condition::Leaderless, Condition::Diverged, Condition::Behind, Condition::Unknown];
            remarks.extend(conditions.into_iter().filter_map(|condition| voters.advice(condition)));
            remarks.extend(voters.handover_advice());
            remarks.extend(voters.growth_advice());
        }
        remarks.extend(problem_remarks(status));

        let mut summary =
            if has_quorum { voters.verdict_with_leader(failures) } else { voters.verdict_without_leader() };
        let mut last_line = summary.clone();
        for Remark { text, is_diagnosed } in remarks {
            summary += &format!(" {text}");
            if !is_diagnosed {
                last_line += &format!(" {text}");
            }
        }
        Tolerance {
            has_quorum,
            voters: voters.members.len(),
            healthy_voters: voters.healthy(),
            failures,
            summary,
            last_line,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(answer: &serde_json::Value) -> Tolerance {
        Tolerance::of(&Status::read(answer).unwrap())
    }

    fn with_witness(second_hash: &str, stranded: &[&str]) -> Tolerance {
        of(&json!({"stranded": stranded, "findings": [], "replicas": [
            {"name": "n1", "role": "Leader", "revision": 7, "stateHash": "a"},
            {"name": "n2", "role": "Follower", "revision": 7, "stateHash": second_hash},
            {"name": "w1", "role": "Follower", "witness": true},
        ]}))
    }

    #[test]
    fn replica_without_its_peer_says_what_the_witness_is_doing() {
        let last_line = |witness_role: &str, applied_index: u64| {
            let replicas = json!([
                {"name": "n1", "role": "NoQuorum", "appliedIndex": 7},
                {"name": "n2", "error": "timed out"},
                {"name": "w1", "role": witness_role, "witness": true, "appliedIndex": applied_index},
            ]);
            of(&json!({"findings": [], "replicas": replicas})).last_line
        };
        for (role, applied_index, expected) in [
            ("Follower", 40, "n2 may still be serving"),
            ("Follower", 7, "The cluster has no leader"),
            ("NoQuorum", 40, "The cluster has no leader"),
            ("Leader", 40, "w1 is sending a replica the writes that it has missed"),
        ] {
            let text = last_line(role, applied_index);
            assert!(text.contains(expected), "{role}: {text}");
        }
    }

    #[test]
    fn member_with_a_problem_is_named_and_does_not_count() {
        let with_full_disks = |full: usize| {
            let member = |(at, role)| {
                let problems = Vec::from_iter((at <= full).then(|| format!("the disk of n{at} is full")));
                json!({"name": format!("n{at}"), "role": role, "problems": problems})
            };
            of(&json!({"replicas": ([(1, "Follower"), (2, "Follower"), (3, "Leader")].map(member))})).summary
        };
        let problem = "n1 is not healthy: the disk of n1 is full.";
        assert_eq!(
            with_full_disks(1),
            format!("The cluster tolerates no further failure (healthy voters: 2 of 3). {problem}")
        );
        assert!(
            with_full_disks(2)
                .starts_with("The cluster has no healthy quorum, so writes may fail (healthy voters: 1 of 3).")
        );
    }

    #[test]
    fn last_line_names_the_problems_of_a_version_without_findings() {
        let answer = json!({"replicas": [{"name": "n1", "role": "Leader", "problems": ["its disk is full"]}]});
        assert!(of(&answer).last_line.ends_with("n1 is not healthy: its disk is full."));
    }

    #[test]
    fn only_a_replica_that_can_have_peers_is_told_to_get_some() {
        let alone = |address| of(&json!({"replicas": [{"name": "n1", "role": "Leader", "address": address}]})).summary;
        assert_eq!(alone(""), "The cluster tolerates no further failure (healthy voters: 1 of 1).");
        assert!(alone("n1:7001").contains("Fault tolerance requires three voters"));
        assert!(alone("n1:7001").contains("the command that `kontiki token create` prints"));
    }

    #[test]
    fn witness_is_a_voter_without_a_state() {
        let healthy = with_witness("a", &[]);
        assert_eq!(healthy.summary, "The cluster tolerates the failure of 1 more member (healthy voters: 3 of 3).");
        let stranded = with_witness("a", &["n2"]);
        assert!(stranded.failures == 0 && stranded.summary.contains("no redundancy until n2"), "{}", stranded.summary);
        assert!(with_witness("b", &[]).summary.contains("The states of n1 and n2 differ"));
    }
}
