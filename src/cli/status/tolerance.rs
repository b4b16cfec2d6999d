//! Whether a cluster tolerates the failure of another replica, and what to do if it doesn't.

use kontiki_api::object::Fields;
use serde::Serialize;
use serde_json::Value;

/// A voter that lacks more log entries would delay commits. A learner isn't promoted with such a lag either.
const MAX_LAG_ENTRIES: i64 = 1000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Tolerance {
    pub has_quorum: bool,
    pub voters: usize,
    pub healthy_voters: usize,
    /// The number of further voters that may fail without stopping writes.
    pub failures: usize,
    /// One line for the operator.
    pub summary: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Condition {
    Healthy,
    Down,
    /// It answers, but follows no leader.
    Leaderless,
    Diverged,
    Behind,
}

impl Condition {
    fn of(replica: &Value) -> Condition {
        match replica.text_at(&["role"]) {
            "" | "Stopped" => Condition::Down,
            _ if replica.bool_at(&["diverged"]) == Some(true) => Condition::Diverged,
            "NoQuorum" | "Candidate" => Condition::Leaderless,
            _ if replica.int_at(&["lag"]) > Some(MAX_LAG_ENTRIES) => Condition::Behind,
            _ => Condition::Healthy,
        }
    }
}

/// The first release doesn't report `voter`, so its unreachable members count as voters.
fn is_voter(replica: &Value) -> bool {
    replica.bool_at(&["voter"]).unwrap_or(replica.text_at(&["role"]) != "Learner")
}

impl Tolerance {
    /// `status` includes the lag of each replica.
    pub fn of(status: &Value) -> Tolerance {
        let (voters, learners): (Vec<&Value>, Vec<&Value>) =
            status.list_at(&["replicas"]).iter().partition(|replica| is_voter(replica));
        let named = |condition| -> Vec<&str> {
            let found = voters.iter().filter(|voter| Condition::of(voter) == condition);
            found.map(|voter| voter.text_at(&["name"])).collect()
        };
        let (count, healthy, down) = (voters.len(), named(Condition::Healthy).len(), named(Condition::Down));
        let (quorum, answering) = (count / 2 + 1, count - down.len());
        let has_quorum = voters.iter().any(|voter| voter.text_at(&["role"]) == "Leader") && answering >= quorum;
        let failures = if has_quorum { healthy.saturating_sub(quorum) } else { 0 };
        let summary = if has_quorum {
            let verdict = match failures {
                0 => "no further failure".to_owned(),
                1 => "the failure of 1 more replica".to_owned(),
                more => format!("the failure of {more} more replicas"),
            };
            let mut summary = format!("The cluster tolerates {verdict} (healthy voters: {healthy} of {count}).");
            for (condition, before, after) in [
                (
                    Condition::Down,
                    "Start or reconnect",
                    "; replace a lost replica with `kontiki member remove` and a join",
                ),
                (Condition::Leaderless, "Check the network between the leader and", ""),
                (Condition::Diverged, "Replace", ", whose state has diverged"),
                (Condition::Behind, "Check the disk and the network of", " if the lag doesn't shrink"),
            ] {
                let names = named(condition);
                if !names.is_empty() {
                    summary += &format!(" {before} {}{after}.", names.join(", "));
                }
            }
            if failures == 0 && healthy == count {
                summary += " That needs three voters: ";
                summary += &match learners.iter().find(|learner| Condition::of(learner) == Condition::Healthy) {
                    Some(learner) => format!("run `kontiki member promote {}`.", learner.text_at(&["name"])),
                    None => "add a replica with `kontiki token create` and `kontiki serve --join`.".to_owned(),
                };
            }
            summary
        } else if answering >= quorum {
            format!(
                "The cluster has no leader (answering voters: {answering} of {count}). If the election doesn't end, check \
                 the logs of the replicas and the network between them."
            )
        } else {
            format!(
                "The cluster has no quorum (answering voters: {answering} of {count}, {quorum} are needed). Start or \
                 reconnect {}; only if a quorum is lost for good, see `kontiki recover --help`.",
                down.join(", ")
            )
        };
        Tolerance { has_quorum, voters: count, healthy_voters: healthy, failures, summary }
    }
}
