//! Adding and removing members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::{Cluster, create, metric, put, soon, write_until};
use kontiki_raft::{Limits, ManageError, Operation, Refusal, Replica, StartError};
use kontiki_storage::Outcome;
use tokio::time::{Instant, timeout};

fn refusal(result: Result<(), ManageError>) -> Refusal {
    match result {
        Err(ManageError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_to_five_and_shrinks_to_one_under_load() {
    let limits = Limits { checkpoint_entries: 200, trailing_entries: 50, ..Limits::default() };
    let mut cluster = Cluster::found(&["n1"], limits).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writing = tokio::spawn(write_until(stop.clone(), vec![cluster.nodes[0].replica()]));
    for name in ["n2", "n3", "n4", "n5"] {
        cluster.grow(name).await;
    }
    let all: Vec<_> = ["n1", "n2", "n3", "n4", "n5"].map(|name| (name.to_owned(), true)).into();
    assert_eq!(cluster.roles(3).await, all);
    // Including the leader. n1 receives the writes.
    for (at, name) in [(4, "n5"), (3, "n4"), (2, "n3"), (1, "n2")] {
        let leave = cluster.nodes[at].replica();
        leave.manage(Operation::Lead { name: Some(name.into()) }, soon()).await.unwrap();
        cluster.remove(0, name).await.unwrap();
        let reason = timeout(Duration::from_secs(5), leave.failed()).await.unwrap();
        assert!(reason.contains("removed from the cluster"), "{reason}");
        drop(leave);
        cluster.nodes[at].crash();
    }
    stop.store(true, Ordering::Relaxed);
    let (keys, gap) = writing.await.unwrap();
    eprintln!("{} writes, the longest gap {gap:?}", keys.len());
    assert_eq!(cluster.roles(0).await, [("n1".to_owned(), true)]);
    let view = cluster.nodes[0].replica().read_barrier(soon()).await.unwrap();
    assert_eq!(view.count("a/"), keys.len());
    assert_eq!(refusal(cluster.remove(0, "n1").await), Refusal::LastVoter("n1".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn single_replica_reads_without_a_round_until_another_joins() {
    let mut cluster = Cluster::found(&["n1"], Limits::default()).await;
    let replica = cluster.nodes[0].replica();
    let key = |n: u32| format!("a/{n}");
    let write_and_read = async |from: u32| {
        let rounds = metric(&replica, "kontiki_raft_read_barrier_rounds_total");
        for n in from..from + 20 {
            replica.propose(put(&key(n), "x"), soon()).await.unwrap();
            assert!(replica.read_barrier(soon()).await.unwrap().get(&key(n)).is_some());
        }
        metric(&replica, "kontiki_raft_read_barrier_rounds_total") - rounds
    };
    replica.read_barrier(soon()).await.unwrap();
    assert_eq!(write_and_read(0).await, 0.0);
    cluster.grow("n2").await;
    assert!(write_and_read(20).await >= 20.0);
    // Without the other member, there is no quorum to confirm reads.
    cluster.nodes[1].crash_whole().await;
    let read = replica.read_barrier(Instant::now() + Duration::from_secs(2)).await;
    assert!(read.is_err(), "it read {:?}", read.map(|view| view.revision()));
    cluster.nodes[1].start().await;
    cluster.remove(0, "n2").await.unwrap();
    assert!(soon_alone(&cluster.nodes[0].replica()).await);
    assert_eq!(write_and_read(40).await, 0.0);
}

/// Whether its reads need no more rounds.
async fn soon_alone(replica: &Replica) -> bool {
    let end = soon();
    while Instant::now() < end {
        replica.read_barrier(soon()).await.unwrap();
        let rounds = metric(replica, "kontiki_raft_read_barrier_rounds_total");
        replica.read_barrier(soon()).await.unwrap();
        if metric(replica, "kontiki_raft_read_barrier_rounds_total") == rounds {
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_change_that_loses_the_quorum_is_refused() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = (0..3).filter(|node| *node != leader).collect();
    let away = others[0];
    let left = others[1];
    let away_name = cluster.nodes[away].config.name.clone();
    let left_name = cluster.nodes[left].config.name.clone();
    cluster.nodes[away].crash();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let refused = refusal(cluster.remove(left, &left_name).await);
    let Refusal::Quorum { voters: 2, quorum: 2, reachable } = &refused else { panic!("{refused:?}") };
    assert_eq!(reachable.len(), 1);
    assert!(matches!(refusal(cluster.remove(left, "n9").await), Refusal::NotFound(_)));

    // An unreachable learner can't be promoted, and a name can't be used twice.
    let replica = cluster.nodes[left].replica();
    let add = |name: &str, address: &str| Operation::Add {
        name: name.into(),
        address: address.into(),
        incarnation: rand::random(),
    };
    replica.manage(add("n4", "127.0.0.1:1"), soon()).await.unwrap();
    let promoted = replica.manage(Operation::Promote { name: "n4".into() }, soon()).await;
    assert_eq!(refusal(promoted), Refusal::Unreachable("n4".into()));
    assert_eq!(refusal(replica.manage(add(&left_name, "x:1"), soon()).await), Refusal::NameTaken(left_name.clone()));
    assert!(matches!(refusal(replica.manage(add("n5", "127.0.0.1:1"), soon()).await), Refusal::AddressTaken { .. }));
    let lead = replica.manage(Operation::Lead { name: Some("n4".into()) }, soon()).await;
    assert_eq!(refusal(lead), Refusal::Learner("n4".into()));
    replica.manage(Operation::Remove { name: "n4".into() }, soon()).await.unwrap();

    // Removing the failed member reduces the quorum.
    cluster.remove(left, &away_name).await.unwrap();
    replica.propose(put("a/1", "x"), soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_join_corrects_or_replaces_its_learner() {
    let cluster = Cluster::found(&["n1"], Limits::default()).await;
    let replica = cluster.nodes[0].replica();
    for (name, address, incarnation) in
        [("n2", "127.0.0.1:1", 1), ("n2", "127.0.0.1:2", 1), ("n3", "127.0.0.1:2", 1), ("n3", "127.0.0.1:2", 2)]
    {
        replica
            .manage(Operation::Add { name: name.into(), address: address.into(), incarnation }, soon())
            .await
            .unwrap();
        replica.read_barrier(soon()).await.unwrap();
        let learners = replica.members().into_iter().filter(|info| !info.voter);
        let learners: Vec<_> = learners.map(|info| (info.member.name, info.member.address)).collect();
        assert_eq!(learners, [(name.to_owned(), address.to_owned())]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_replica_stops_and_its_name_can_be_reused() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let away = cluster.follower().await;
    let name = cluster.nodes[away].config.name.clone();
    cluster.nodes[away].crash();
    tokio::time::sleep(Duration::from_millis(1600)).await;
    cluster.remove(leader, &name).await.unwrap();
    // A member that was removed while it was down learns this on return, and remembers it.
    cluster.nodes[away].start().await;
    let back = cluster.nodes[away].replica();
    let reason = timeout(Duration::from_secs(10), back.failed()).await.unwrap();
    assert!(reason.contains("removed from the cluster"), "{reason}");
    drop(back);
    cluster.nodes[away].crash();
    let started = cluster.nodes[away].try_start().await;
    assert!(matches!(started, Err(StartError::Removed(_))), "{started:?}");
    // With an empty data directory, it is refused too.
    let path = cluster.path(away);
    std::fs::remove_dir_all(&path).unwrap();
    match cluster.nodes[away].try_start().await {
        Err(StartError::Removed(_)) => {}
        other => panic!("{other:?}"),
    }
    let again = cluster.grow(&name).await;
    let done = cluster.nodes[again].replica().propose(create("a/1", "x"), soon()).await.unwrap();
    assert!(matches!(done, Outcome::Committed { .. }));
    assert_eq!(cluster.roles(again).await.len(), 3);
    cluster.agree().await;
    // The new member has all rights, so the leader can be removed.
    let leader = cluster.leader().await;
    cluster.nodes[leader].crash();
    let other = cluster.follower().await;
    cluster.nodes[other].replica().propose(put("a/2", "x"), soon()).await.unwrap();
}

/// With an empty data directory, it creates a cluster with the same id but without the others as members.
#[tokio::test(flavor = "multi_thread")]
async fn initial_member_without_data_excludes_nobody() {
    let mut cluster = Cluster::found(&["n1"], Limits::default()).await;
    for name in ["n2", "n3"] {
        cluster.grow(name).await;
    }
    cluster.nodes[1].replica().propose(put("a/1", "x"), soon()).await.unwrap();
    cluster.nodes[0].crash_whole().await;
    std::fs::remove_dir_all(cluster.path(0)).unwrap();
    cluster.nodes[0].start().await;
    let reason = timeout(Duration::from_secs(30), cluster.nodes[0].replica().failed()).await.unwrap();
    assert!(reason.contains("contradicts committed entries") || reason.contains("another data directory"), "{reason}");
    for node in [1, 2] {
        let other = cluster.nodes[node].replica();
        assert!(timeout(Duration::from_secs(3), other.failed()).await.is_err(), "it was sent away");
        other.propose(put("a/2", "x"), soon()).await.unwrap();
        assert_eq!(other.read_barrier(soon()).await.unwrap().count("a/"), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_serves_reads_and_watches() {
    let mut cluster = Cluster::found(&["n1"], Limits::default()).await;
    cluster.nodes[0].replica().propose(put("a/1", "x"), soon()).await.unwrap();
    let learner = cluster.join("n2").await.unwrap();
    let view = cluster.nodes[learner].replica().read_barrier(soon()).await.unwrap();
    assert_eq!(view.count("a/"), 1);
    assert_eq!(cluster.roles(learner).await, [("n1".to_owned(), true), ("n2".to_owned(), false)]);
    // It is still a learner, and the voter doesn't need it.
    cluster.nodes[learner].crash();
    cluster.nodes[0].replica().propose(put("a/2", "x"), soon()).await.unwrap();
    cluster.nodes[learner].config.invitation = None;
    cluster.nodes[learner].start().await;
    cluster.agree().await;
    // With another address.
    cluster.nodes[learner].crash();
    let address = crate::common::free_address();
    cluster.nodes[learner].config.peer_listen = Some(address);
    cluster.nodes[learner].config.peer_address = address.to_string();
    cluster.nodes[learner].start().await;
    cluster.nodes[0].replica().propose(put("a/3", "x"), soon()).await.unwrap();
    cluster.agree().await;
}

/// They found a cluster with the same id, and have its quorum.
#[tokio::test(flavor = "multi_thread")]
async fn initial_members_that_were_wiped_together_stop_when_they_meet_the_last_one() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.nodes[0].replica().propose(put("a/1", "x"), soon()).await.unwrap();
    cluster.agree().await;
    for node in &mut cluster.nodes {
        node.crash_whole().await;
    }
    for wiped in [1, 2] {
        std::fs::remove_dir_all(cluster.path(wiped)).unwrap();
        cluster.nodes[wiped].start().await;
    }
    cluster.nodes[1].replica().propose(put("b/1", "x"), soon()).await.unwrap();
    cluster.nodes[0].start().await;
    for wiped in [1, 2] {
        let reason = timeout(Duration::from_secs(30), cluster.nodes[wiped].replica().failed()).await.unwrap();
        assert!(reason.contains("another data directory"), "{reason}");
    }
    assert!(cluster.nodes[0].replica().is_alive());
}
