//! Coordinated leader election: chooses the holder of a Lease among its LeaseCandidates.
//!
//! An election is due when the lease is free or has expired, or when a better candidate exists. The candidates are pinged,
//! and those that renew themselves in time take part. The winner gets a free lease. If another process holds it, the
//! winner becomes the preferred holder, and that process gives it up.
//!
//! The leader of the replicas runs the elections. Every write is conditional on the object that it replaces, so a former
//! leader can't take a lease from a holder that has renewed it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use kontiki_api::discovery::Registry;
use kontiki_api::error::Result;
use kontiki_api::kinds::coordination::OLDEST_EMULATION_VERSION;
use kontiki_api::kinds::lease_candidates::version;
use kontiki_api::kinds::names;
use kontiki_api::object::Fields;
use kontiki_api::time::{self, Time};
use kontiki_storage::{Key, Record, Revision, Transaction, View};
use kontiki_store::decode_stored;
use kontiki_store::internal;
use serde_json::{Value, json};
use tokio::task::coop::consume_budget;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::TICK;
use crate::store_deadline;
use kontiki_operations::Server;

const CANDIDATES: &str = "leasecandidates.coordination.k8s.io";
const LEASES: &str = "leases.coordination.k8s.io";

/// The time that candidates have to answer a ping.
const ELECTION_SECONDS: i64 = 5;
/// The time that a winner has to renew its lease for the first time.
const LEASE_SECONDS: i64 = 5;
/// A candidate that has not been renewed for this time is deleted. It is pinged after half of it.
const CANDIDATE_SECONDS: i64 = 30 * 60;
/// Changes of candidates within this time are processed together.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
const MAX_CONCURRENT_WRITES: usize = 256;

/// The next step of an election.
#[derive(Debug, PartialEq)]
enum Step {
    Wait,
    /// Pings the candidates at these indices.
    Ping(Vec<usize>),
    /// Writes this spec to the lease.
    Write(Value),
}

pub async fn keep(server: Arc<Server>) {
    if server.context.registry().find_kind("coordination.k8s.io", "v1beta1", "LeaseCandidate").is_none() {
        return tracing::warn!(
            "CoordinatedLeaderElection has no effect without --runtime-config=coordination.k8s.io/v1beta1=true"
        );
    }
    let replica = &server.context.replica;
    let news = replica.store().news(CANDIDATES);
    let mut index = CandidateIndex::default();
    loop {
        // Created before the round, so that no answer to a ping is missed.
        let changed = news.next();
        if replica.is_leader()
            && replica.has_quorum()
            && let Err(error) = round(&server, &mut index).await
        {
            // The index may be incomplete.
            index = CandidateIndex::default();
            tracing::warn!(%error, "failed to elect lease holders");
        }
        // Leases expire without a write.
        if timeout(TICK, changed).await.is_ok() {
            sleep(BATCH_INTERVAL).await;
        }
    }
}

/// The candidates for one lease, as stored and decoded.
type Candidates<'v> = (Vec<&'v Record>, Vec<Value>);

/// The candidates of each lease, so that a candidate's change repeats only its own election.
#[derive(Default)]
struct CandidateIndex {
    /// The candidates and their creation revisions, by the namespace and name of the lease. Deleted candidates stay until
    /// the next full round.
    by_lease: BTreeMap<[String; 2], BTreeMap<Key, Revision>>,
    revision: Revision,
    last_full_round: Option<Instant>,
}

impl CandidateIndex {
    /// Returns the candidates of the elections that have changed. Once per tick it returns all, because leases expire.
    fn due(&mut self, view: &View) -> Result<BTreeSet<Key>> {
        if self.last_full_round.is_none_or(|last| last.elapsed() >= TICK) {
            *self = CandidateIndex {
                last_full_round: Some(Instant::now()),
                revision: view.revision(),
                ..Default::default()
            };
            return Ok(view.scan(&format!("{CANDIDATES}/")).map(|record| record.key().clone()).collect());
        }

        let mut leases = BTreeSet::new();
        for record in view.modified_since(CANDIDATES, self.revision) {
            let record = record.open();
            leases.insert(self.add(&record, &decode_stored(&record)?));
        }
        self.revision = view.revision();

        // A new candidate with the name of a deleted one may stand for another lease.
        let exists = |key: &Key, created| view.kept(key.as_str()).is_some_and(|record| record.created() == created);
        let candidates = leases.iter().filter_map(|lease| self.by_lease.get(lease)).flatten();
        Ok(candidates.filter(|(key, created)| exists(key, **created)).map(|(key, _)| key.clone()).collect())
    }

    /// Adds a candidate, and returns its lease.
    fn add(&mut self, record: &Record, candidate: &Value) -> [String; 2] {
        let lease = [["metadata", "namespace"], ["spec", "leaseName"]].map(|path| candidate.text_at(&path).to_owned());
        self.by_lease.entry(lease.clone()).or_default().insert(record.key.clone(), record.created);
        lease
    }
}

async fn round(server: &Server, index: &mut CandidateIndex) -> Result<()> {
    let registry = server.context.registry();
    let view = server.context.replica.store().view();
    let now = Time::now();
    let mut writes = Vec::new();
    let mut elections: BTreeMap<(String, String), Candidates<'_>> = BTreeMap::new();
    for key in index.due(&view)? {
        consume_budget().await;
        let Some(record) = view.get(key.as_str()) else { continue };
        let candidate = decode_stored(record)?;
        let lease = index.add(record, &candidate);
        if is_within(renewed(&candidate), CANDIDATE_SECONDS, now) {
            let (records, candidates) = elections.entry(lease.into()).or_default();
            records.push(record);
            candidates.push(candidate);
        } else if !is_within(
            time::parse(candidate.text_at(&["metadata", "creationTimestamp"])).ok(),
            CANDIDATE_SECONDS,
            now,
        ) {
            writes.extend(delete(record, candidate)?);
        }
    }
    for ((namespace, name), (records, candidates)) in &elections {
        consume_budget().await;
        let record = view.get(&format!("{LEASES}/{namespace}/{name}"));
        let lease = record.map(|record| decode_stored(record)).transpose()?;
        match (step(lease.as_ref(), candidates, now), record) {
            (Step::Wait, _) => {}
            (Step::Ping(indices), _) => {
                for index in indices {
                    let ping = |candidate: &mut Value| candidate.set(&["spec", "pingTime"], now.to_micro_string());
                    writes.push(internal::update(&registry, records[index], ping)?);
                }
            }
            (Step::Write(spec), Some(record)) => {
                writes.push(internal::update(&registry, record, |lease| lease.set(&["spec"], spec))?);
            }
            (Step::Write(spec), None) => writes.extend(create(&registry, &view, namespace, name, spec)?),
        }
    }
    while !writes.is_empty() {
        let deadline = store_deadline(&server.context.replica);
        let batch = writes.split_off(writes.len().saturating_sub(MAX_CONCURRENT_WRITES));
        // After a conflict, the next round continues with the new state.
        for outcome in join_all(batch.into_iter().map(|write| server.context.proposer.propose(write, deadline))).await {
            outcome?;
        }
    }
    Ok(())
}

/// Creates a lease if a client could create it. Candidates can name any lease, and internal writes aren't validated.
fn create(registry: &Registry, view: &View, namespace: &str, name: &str, spec: Value) -> Result<Option<Transaction>> {
    let Some(record) = view.get(&format!("namespaces/{namespace}")) else { return Ok(None) };
    if decode_stored(record)?.at(&["metadata", "deletionTimestamp"]).is_some() || !names::dns_subdomain(name).is_empty()
    {
        return Ok(None);
    }
    let lease = json!({
        "kind": "Lease",
        "apiVersion": "coordination.k8s.io/v1",
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    });
    let mut transaction = internal::create(registry, lease, internal::MANAGER)?;
    transaction.conditions.push(kontiki_storage::Condition::At(record.key.clone(), record.modified));
    Ok(Some(transaction))
}

fn delete(record: &Record, candidate: Value) -> Result<Option<Transaction>> {
    let mut transaction = internal::delete(record);
    if !candidate.list_at(&["metadata", "finalizers"]).is_empty() {
        if candidate.at(&["metadata", "deletionTimestamp"]).is_some() {
            return Ok(None);
        }
        transaction.writes = vec![internal::marked_as_deleted(record, candidate)?];
    }
    Ok(Some(transaction))
}

fn step(lease: Option<&Value>, candidates: &[Value], now: Time) -> Step {
    let lease = lease.unwrap_or(&Value::Null);
    let holder = lease.text_at(&["spec", "holderIdentity"]);
    let duration = lease.int_at(&["spec", "leaseDurationSeconds"]);
    let is_held = !holder.is_empty() && duration.is_some_and(|seconds| is_within(renewed(lease), seconds, now));
    let all: Vec<&Value> = candidates.iter().collect();
    let is_fresh = |candidate: &Value| is_within(renewed(candidate), CANDIDATE_SECONDS / 2, now);
    let has_better = strategy(&all) == Some(OLDEST_EMULATION_VERSION) && best(&all).is_some_and(|best| best != holder);
    if is_held && candidates.iter().all(is_fresh) && !has_better {
        return Step::Wait;
    }

    let is_alive = |candidate: &Value| is_within(renewed(candidate), ELECTION_SECONDS, now);
    let owes_answer = |candidate: &Value| pinged(candidate) > renewed(candidate);
    let needs_ping = |index: &usize| !is_alive(&candidates[*index]) && !owes_answer(&candidates[*index]);
    let pings: Vec<usize> = (0..candidates.len()).filter(needs_ping).collect();
    if !pings.is_empty() {
        return Step::Ping(pings);
    }
    if candidates.iter().any(|candidate| owes_answer(candidate) && is_within(pinged(candidate), ELECTION_SECONDS, now))
    {
        return Step::Wait;
    }

    let alive: Vec<&Value> = candidates.iter().filter(|candidate| is_alive(candidate)).collect();
    let Some(strategy) = strategy(&alive) else { return Step::Wait };
    let fresh = [("renewTime", json!(now.to_micro_string())), ("leaseDurationSeconds", json!(LEASE_SECONDS))];
    let mut spec = if lease.is_null() { fresh.iter().cloned().collect() } else { lease["spec"].clone() };
    spec.set(&["strategy"], strategy);
    // With any other strategy, another controller chooses the holder.
    match best(&alive).filter(|winner| strategy == OLDEST_EMULATION_VERSION && *winner != holder) {
        Some(winner) if is_held => spec.set(&["preferredHolder"], winner),
        Some(winner) => {
            spec.set(&["holderIdentity"], winner);
            fresh.into_iter().for_each(|(field, value)| spec.set(&[field], value));
            spec.take_at(&["preferredHolder"]);
            spec.take_at(&["acquireTime"]);
        }
        None => {}
    }
    if spec == lease["spec"] { Step::Wait } else { Step::Write(spec) }
}

/// The strategy of the candidates with the newest binary, if they agree.
fn strategy<'c>(candidates: &[&'c Value]) -> Option<&'c str> {
    let newest = candidates.iter().map(|candidate| version(candidate, "binaryVersion")).max()?;
    let deciding = candidates.iter().copied().filter(|candidate| version(candidate, "binaryVersion") == newest);
    let mut strategies = deciding.map(|candidate| candidate.text_at(&["spec", "strategy"]));
    let first = strategies.next()?;
    strategies.all(|other| other == first).then_some(first)
}

/// The name of the candidate with the oldest emulated version, then the oldest binary, then the oldest object.
fn best<'c>(candidates: &[&'c Value]) -> Option<&'c str> {
    let rank = |candidate: &'c Value| {
        let [created, name] = ["creationTimestamp", "name"].map(|field| candidate.text_at(&["metadata", field]));
        Some((version(candidate, "emulationVersion")?, version(candidate, "binaryVersion")?, created, name))
    };
    candidates.iter().copied().filter_map(rank).min().map(|(.., name)| name)
}

fn renewed(object: &Value) -> Option<Time> {
    time::parse_micro(object.text_at(&["spec", "renewTime"])).ok()
}

fn pinged(candidate: &Value) -> Option<Time> {
    time::parse_micro(candidate.text_at(&["spec", "pingTime"])).ok()
}

/// Whether at most this many seconds have passed since `time`.
fn is_within(time: Option<Time>, seconds: i64, now: Time) -> bool {
    time.is_some_and(|time| Time { seconds: time.seconds.saturating_add(seconds), ..time } >= now)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time { seconds: 1_900_000_000, micros: 0 };

    fn ago(seconds: i64) -> String {
        Time::from_unix(NOW.seconds - seconds).to_micro_string()
    }

    fn candidate(name: &str, version: &str, renewed: i64, pinged: Option<i64>) -> Value {
        json!({"metadata": {"name": name}, "spec": {
            "binaryVersion": version,
            "emulationVersion": version,
            "strategy": OLDEST_EMULATION_VERSION,
            "renewTime": ago(renewed),
            "pingTime": pinged.map(ago),
        }})
    }

    fn spec(holder: &str, renewed: i64) -> Value {
        json!({
            "holderIdentity": holder,
            "renewTime": ago(renewed),
            "leaseDurationSeconds": LEASE_SECONDS,
            "strategy": OLDEST_EMULATION_VERSION,
        })
    }

    #[test]
    fn changed_candidate_repeats_only_its_own_election() {
        let (_dir, store) = kontiki_base::fixtures::open();
        // No full round becomes due during the test.
        let mut index = CandidateIndex { last_full_round: Some(Instant::now() + 3600 * TICK), ..Default::default() };
        let mut due_after = |name: &str, lease: &str| {
            let candidate = json!({"metadata": {"namespace": "n"}, "spec": {"leaseName": lease}});
            kontiki_base::fixtures::put(&store, [(format!("{CANDIDATES}/n/{name}"), candidate.to_string())]);
            index.due(&store.view()).unwrap().len()
        };
        assert_eq!([due_after("a", "x"), due_after("b", "x"), due_after("c", "y"), due_after("a", "x")], [1, 2, 1, 2]);
    }

    #[test]
    fn oldest_version_gets_a_missing_or_expired_lease() {
        let candidates = [candidate("new", "1.36.0", 0, None), candidate("old", "1.9.0", 0, None)];
        assert_eq!(step(None, &candidates, NOW), Step::Write(spec("old", 0)));
        assert_eq!(step(Some(&json!({"spec": spec("new", 6)})), &candidates, NOW), Step::Write(spec("old", 0)));
        assert_eq!(step(Some(&json!({"spec": spec("old", 1)})), &candidates, NOW), Step::Wait);
    }

    #[test]
    fn held_lease_is_never_taken() {
        let candidates = [candidate("new", "1.36.0", 0, None), candidate("old", "1.35.0", 0, None)];
        let mut preferred = spec("new", 4);
        preferred["preferredHolder"] = json!("old");
        assert_eq!(step(Some(&json!({"spec": spec("new", 4)})), &candidates, NOW), Step::Write(preferred.clone()));
        assert_eq!(step(Some(&json!({"spec": preferred})), &candidates, NOW), Step::Wait);
    }

    #[test]
    fn candidate_that_ignores_its_ping_loses() {
        let pinged = |pinged| [candidate("new", "1.36.0", 1, None), candidate("old", "1.35.0", 60, pinged)];
        assert_eq!(step(None, &pinged(None), NOW), Step::Ping(vec![1]));
        assert_eq!(step(None, &pinged(Some(4)), NOW), Step::Wait);
        assert_eq!(step(None, &pinged(Some(6)), NOW), Step::Write(spec("new", 0)));
        assert_eq!(step(None, &pinged(Some(6))[1..], NOW), Step::Wait);
    }

    #[test]
    fn quiet_candidates_are_pinged_before_they_expire() {
        let lease = json!({"spec": spec("a", 0)});
        assert_eq!(step(Some(&lease), &[candidate("a", "1.36.0", 899, Some(900))], NOW), Step::Wait);
        assert_eq!(step(Some(&lease), &[candidate("a", "1.36.0", 901, Some(902))], NOW), Step::Ping(vec![0]));
    }

    #[test]
    fn newest_binary_chooses_the_strategy() {
        let mut own = candidate("own", "1.36.0", 0, None);
        own["spec"]["strategy"] = json!("example.com/own");
        let unheld = json!({"strategy": "example.com/own", "renewTime": ago(0), "leaseDurationSeconds": LEASE_SECONDS});
        assert_eq!(step(None, &[own.clone(), candidate("a", "1.35.0", 0, None)], NOW), Step::Write(unheld));
        assert_eq!(step(None, &[own, candidate("a", "1.36.0", 0, None)], NOW), Step::Wait);
    }
}
