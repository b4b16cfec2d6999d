//! The status of a witness, above all of one with `--witness-sleep`, whose link is metered. What must never happen:
//!
//! - The witness counts as healthy although a running replica lacks recent evidence that it could fail over with the witness.
//! - The traffic on its link grows with the number of status requests, unless they ask for a contact or the witness is awake.

use std::time::Duration;

use kontiki_api::time::Time;
use kontiki_raft::{MemberInfo, Replica, ReplicaStatus, Role, Unreachable, WitnessReadiness};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use super::finding::{FAST_FAILOVER, Finding, UNREACHABLE, WITNESS_NOT_READY};
pub use super::workloads::has_fast_failover;

/// The query parameter that exempts a sleeping witness from [`super::CHECK`]. Earlier versions of `status --check` don't
/// send it, so they contact the witness too.
pub const LET_SLEEP: &str = "letWitnessSleep";
/// How long a sleeping witness's report and Raft status are reused. Keepalives notice failures in between.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// A witness that takes longer to prove its readiness counts as not ready. Commands wait 10 s for the whole status.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(7);
/// The time for the contact and all further questions to a witness, whose own timeouts grow with the link's queue. The
/// replicas' reports come afterward, and take 1.5 s if they wait for that link too.
pub(super) const TOTAL_TIMEOUT: Duration = Duration::from_millis(7500);

/// The cluster's witness, if it has `--witness-sleep`. It may be awake at the moment.
pub(super) fn member(replica: &Replica) -> Option<MemberInfo> {
    replica.members().into_iter().find(|info| info.is_witness() && replica.witness_sleeps())
}

/// Why a request to the witness would only time out, if that is already known.
pub(super) fn known_outage(replica: &Replica, witness: &MemberInfo) -> Option<String> {
    let mut findings = replica.problems().into_iter().map(|problem| Finding::of_problem(&problem));
    let is_unreachable = findings.any(|finding| finding.member == witness.member.name && UNREACHABLE.has(&finding));
    replica.witness_readiness()?.problem.filter(|_| is_unreachable)
}

/// Whether the witness could take part in a failover promptly.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SleepingWitness {
    pub name: String,
    pub asleep: bool,
    /// The time of the replicas' oldest evidence, which is usually a rehearsal. `None` if there are problems.
    pub ready_as_of: Option<String>,
    pub problems: Vec<String>,
    fast_failover: bool,
}

impl SleepingWitness {
    /// Judges by this replica's own keepalives.
    pub(super) fn seen_by(replica: &Replica) -> Option<SleepingWitness> {
        let own = replica.witness_readiness().map(|readiness| (replica.name().to_owned(), readiness));
        SleepingWitness::of(replica, &[replica.name()], own.as_slice())
    }

    /// Judges by the `evidence` of the `running` replicas.
    pub(super) fn of(
        replica: &Replica,
        running: &[&str],
        evidence: &[(String, WitnessReadiness)],
    ) -> Option<SleepingWitness> {
        let name = member(replica).filter(|info| info.voter)?.member.name;
        let verdict = evidence_age(&name, running, evidence);
        let time = |age: &Duration| Time::from_unix(Time::now().seconds - age.as_secs() as i64).to_string();
        Some(SleepingWitness {
            name,
            asleep: replica.is_witness_asleep(),
            ready_as_of: verdict.as_ref().ok().filter(|_| !running.is_empty()).map(time),
            problems: verdict.err().unwrap_or_default(),
            fast_failover: has_fast_failover(replica),
        })
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let name = &self.name;
        let mut findings = Vec::new();
        if !self.problems.is_empty() {
            findings.push(WITNESS_NOT_READY.at(name, self.problems.join("; ")));
        }
        if self.fast_failover {
            let message = format!(
                "fast failover is on, but {name} runs with --witness-sleep: a slow link could evict healthy pods"
            );
            findings.push(FAST_FAILOVER.at("", message));
        }
        findings
    }
}

/// Waits for the replicas' evidence. Running out of time is a problem of its own, because for a witness that never sleeps,
/// no evidence means that no fault was found.
pub(super) async fn evidence_in_time(
    own_name: &str,
    evidence: impl Future<Output = Vec<(String, WitnessReadiness)>>,
) -> Vec<(String, WitnessReadiness)> {
    timeout(CONTACT_TIMEOUT, evidence).await.unwrap_or_else(|_| {
        let problem = Some(format!("the test of the links takes more than {CONTACT_TIMEOUT:?}"));
        vec![(own_name.to_owned(), WitnessReadiness { age: Duration::ZERO, problem })]
    })
}

/// The Raft status of all members. At the deadline, a witness that is still awaited counts as unreachable.
pub(super) async fn cluster_status_until(
    replica: &Replica,
    deadline: Instant,
) -> Vec<Result<ReplicaStatus, Unreachable>> {
    let Some(MemberInfo { member, .. }) = replica.members().into_iter().find(MemberInfo::is_witness) else {
        return replica.cluster_status().await;
    };
    if let Ok(all) = timeout_at(deadline, replica.cluster_status()).await {
        return all;
    }
    let too_late = Unreachable { name: member.name, address: member.address, error: "no answer in time".into() };
    replica.replica_statuses().await.into_iter().chain([Err(too_late)]).collect()
}

/// What a contact has just found wrong with a voting witness that never sleeps.
pub(super) fn new_fault(
    replica: &Replica,
    running: &[&str],
    evidence: &[(String, WitnessReadiness)],
) -> Option<Finding> {
    let is_awake_witness = |info: &MemberInfo| info.is_witness() && info.voter && !replica.witness_sleeps();
    let witness = replica.members().into_iter().find(is_awake_witness)?.member.name;
    let answered: Vec<&str> =
        evidence.iter().map(|(name, _)| name.as_str()).filter(|name| running.contains(name)).collect();
    let problems = evidence_age(&witness, &answered, evidence).err()?;
    Some(WITNESS_NOT_READY.at(&witness, problems.join("; ")))
}

/// The age of the oldest evidence, or the problems. Either replica may be the survivor, so each needs evidence of its own.
fn evidence_age(
    witness: &str,
    running: &[&str],
    evidence: &[(String, WitnessReadiness)],
) -> Result<Duration, Vec<String>> {
    let mut oldest = Duration::ZERO;
    let mut problems = Vec::new();
    for replica in running {
        match evidence.iter().find(|(name, _)| name == replica).map(|(_, readiness)| readiness) {
            Some(WitnessReadiness { problem: Some(problem), .. }) => {
                problems.push(format!("{replica} could not fail over with {witness}: {problem}"));
            }
            Some(readiness) => oldest = oldest.max(readiness.age),
            None => problems.push(format!("{replica} has no recent confirmation from {witness}")),
        }
    }
    if problems.is_empty() { Ok(oldest) } else { Err(problems) }
}

/// The witness's last Raft status as a follower, and when it arrived.
#[derive(Default)]
pub(super) struct StatusCache(Mutex<Option<(Instant, ReplicaStatus)>>);

impl StatusCache {
    /// The witness's Raft status. With `may_reuse`, its term and indexes may be outdated.
    pub(super) async fn get(
        &self,
        replica: &Replica,
        witness: &MemberInfo,
        may_reuse: bool,
    ) -> Option<Result<ReplicaStatus, Unreachable>> {
        if let Some(error) = known_outage(replica, witness) {
            *self.0.lock() = None;
            let member = witness.member.clone();
            return Some(Err(Unreachable { name: member.name, address: member.address, error }));
        }

        let cached =
            self.0.lock().clone().filter(|(at, status)| status.id == witness.id && at.elapsed() < REFRESH_INTERVAL);
        if may_reuse && let Some((_, status)) = cached {
            return Some(Ok(status));
        }

        let answer = replica.status_of(witness.id).await?;
        let reusable = answer.clone().ok().filter(|status| status.role == Role::Follower);
        *self.0.lock() = reusable.map(|status| (Instant::now(), status));
        Some(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evidence(replica: &str, seconds: u64, problem: Option<&str>) -> (String, WitnessReadiness) {
        (
            replica.to_owned(),
            WitnessReadiness { age: Duration::from_secs(seconds), problem: problem.map(str::to_owned) },
        )
    }

    #[tokio::test(start_paused = true)]
    async fn contact_that_never_ends_is_a_problem() {
        let evidence = evidence_in_time("n1", std::future::pending()).await;
        let problems = evidence_age("w1", &["n1"], &evidence).unwrap_err();
        assert_eq!(problems, ["n1 could not fail over with w1: the test of the links takes more than 7s"]);
    }

    #[test]
    fn witness_is_ready_only_with_evidence_from_each_running_replica() {
        let with = |second| evidence_age("w1", &["n1", "n2"], &[evidence("n1", 1, None), second]);
        let unconfirmed = Err(vec!["n2 has no recent confirmation from w1".to_owned()]);

        assert_eq!(with(evidence("n2", 2400, None)), Ok(Duration::from_secs(2400)));
        assert_eq!(with(evidence("n3", 0, None)), unconfirmed);
        assert_eq!(with(evidence("n2", 0, Some("timeout"))).unwrap_err(), ["n2 could not fail over with w1: timeout"]);
    }
}
