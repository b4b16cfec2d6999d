//! Answers the status and `ok-to-stop`. If they ask for a *contact*, the replica tests its link to the witness first.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Uplink;
use crate::consensus::route::SLOW_LINK;
use crate::model::health::Problem;
use crate::model::link::Wait;
use crate::model::sleep::{BOOT_CHECK_LEVEL, WitnessReadiness};
use crate::model::types::NodeId;
#[cfg(test)]
use crate::simulation::{Bug, Host};

/// The last contact that ran to its end.
pub(super) struct Contact {
    began: Instant,
    problem: Option<String>,
}

impl Uplink {
    /// The readiness according to every replica that answers, by name.
    pub(crate) async fn check_all(&self, contact: bool) -> Vec<(String, WitnessReadiness)> {
        let peers = &self.route.peers;
        let local = peers.local();
        let witness = local.sleep.sleeper().or_else(|| self.witness().filter(|_| contact));
        let Some(witness) = witness.filter(|_| !local.is_witness()) else { return Vec::new() };

        let contact_time = if contact { local.measurements.limit(witness, Wait::Contact) } else { Duration::ZERO };
        let (own, others) = tokio::join!(self.check(contact), peers.witness_readiness(contact, contact_time));
        own.map(|own| (local.hello.name.clone(), own)).into_iter().chain(others).collect()
    }

    /// Answers another replica's [`Uplink::check_all`].
    pub(crate) async fn answer_check(&self, caller: NodeId, contact: bool) -> Option<WitnessReadiness> {
        let mut readiness = self.check(contact).await?;
        // A release at feature level 10 takes any age above a minute for missing keepalives.
        let expects_keepalive_age = self.route.peers.level_of(caller) < Some(BOOT_CHECK_LEVEL);
        if expects_keepalive_age && let Some(age) = self.keepalive_age() {
            readiness.age = age;
        }
        Some(readiness)
    }

    /// A witness without the sleep option has a readiness only if a contact finds a new fault.
    async fn check(&self, contact: bool) -> Option<WitnessReadiness> {
        match self.route.peers.local().sleep.sleeper() {
            Some(witness) => {
                if contact {
                    self.contact_sleeper(witness).await;
                }
                self.readiness()
            }
            None if contact => {
                let problem = self.find_new_fault(self.witness()?).await?;
                Some(WitnessReadiness { age: Duration::ZERO, problem: Some(problem) })
            }
            None => None,
        }
    }

    /// Renews the evidence with a keepalive and a rehearsal.
    async fn contact_sleeper(&self, witness: NodeId) {
        let peers = &self.route.peers;
        let mut is_rehearsing = false;
        let test = async {
            peers.retry(witness);
            if self.keepalive(witness, Wait::Replacement).await {
                is_rehearsing = true;
                self.rehearse(witness).await;
            }
            Ok(())
        };
        let Some(too_late) = self.share_contact(witness, test).await else { return };

        // A rehearsal that takes too long has failed, and the next keepalive must not refute that.
        let process = peers.process_of(witness);
        if is_rehearsing {
            self.record(|evidence| evidence.record_rehearsal(process, Err(too_late)));
        } else {
            self.record(|evidence| evidence.record_keepalive(process, Err(too_late)));
        }
    }

    /// Tests a witness without the sleep option, unless its fault is known. On a slow link, probes need several seconds
    /// to find one.
    async fn find_new_fault(&self, witness: NodeId) -> Option<String> {
        #[cfg(test)]
        if Host::has_bug(Bug::LeavesAwakeWitnessToProbes) {
            return None;
        }
        let peers = &self.route.peers;
        #[cfg(test)]
        if Host::has_bug(Bug::ChecksOnlyConnectedWitness) && !peers.has_connection(witness) {
            return None;
        }
        let name = peers.name_of(witness);
        let is_link_faulty = peers.local().health.own_condition().links.contains_key(&witness);
        // A slow round trip comes and goes with the link's queue, so it may be gone by the time of the answer.
        let is_lasting = |problem: &Problem| problem.member == name && problem.cause != SLOW_LINK;
        if is_link_faulty || self.route.problems().iter().any(is_lasting) {
            return None;
        }
        self.share_contact(witness, peers.check_uplink(witness)).await
    }

    /// Runs one test at a time, and returns its problem, which may be that it takes too long. Callers that were waiting
    /// when a test began share its result.
    async fn share_contact(&self, witness: NodeId, test: impl Future<Output = Result<(), String>>) -> Option<String> {
        let peers = &self.route.peers;
        let asked = Instant::now();
        let contact = async {
            let mut last = self.last_contact.lock().await;
            if last.as_ref().is_none_or(|last| last.began < asked) {
                let began = Instant::now();
                *last = Some(Contact { began, problem: test.await.err() });
            }
            last.as_ref()?.problem.clone()
        };
        let problem = timeout(peers.local().measurements.limit(witness, Wait::Contact), contact).await;
        problem.unwrap_or_else(|_| Some(format!("{} doesn't answer in time", peers.name_of(witness))))
    }
}
