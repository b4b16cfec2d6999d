//! Clusters of three replicas: acknowledged writes survive failures and are applied once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::benchmark;
use crate::common::{Ca, Cluster, copy_dir, create, metric, put, soon, until, write_until};
use kontiki_raft::{BarrierError, Config, Limits, ProposeError, Reads, Replica, Role, StartError};
use kontiki_storage::Outcome;
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_accepts_writes_and_reads_all_of_them() {
    let cluster = Cluster::start(Limits::default()).await;
    for round in 0..10 {
        for (n, node) in cluster.nodes.iter().enumerate() {
            let done = node.replica().propose(create(&format!("a/{round}-{n}"), "x"), soon()).await.unwrap();
            let Outcome::Committed { revision } = done else { panic!("{done:?}") };
            for other in &cluster.nodes {
                assert!(other.replica().read_barrier(soon()).await.unwrap().revision() >= revision);
            }
        }
    }
    cluster.agree().await;
    let all = cluster.nodes[0].replica().cluster_status().await;
    let mut roles: Vec<_> = all.iter().map(|status| status.as_ref().unwrap().role).collect();
    roles.sort_by_key(|role| *role != Role::Leader);
    assert_eq!(roles, [Role::Leader, Role::Follower, Role::Follower]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_becomes_steady_again_after_a_failover() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let is_steady = |cluster: &Cluster| {
        let mut running = cluster.nodes.iter().filter(|node| node.is_up());
        running.all(|node| node.replica().steady_for() > Duration::from_millis(500))
    };
    until("all are steady", || is_steady(&cluster)).await;

    let leader = cluster.leader().await;
    let survivor = cluster.nodes[(leader + 1) % 3].replica();
    let crashed_at = Instant::now();
    cluster.nodes[leader].crash_whole().await;
    survivor.propose(put("a/1", "x"), soon()).await.unwrap();
    until("the survivors are steady", || is_steady(&cluster) && survivor.steady_for() < crashed_at.elapsed()).await;
}

/// For leaders and followers.
#[tokio::test(flavor = "multi_thread")]
async fn requests_fail_fast_without_a_quorum() {
    for led in [true, false] {
        let mut cluster = Cluster::start(Limits::default()).await;
        let left = if led { cluster.leader().await } else { cluster.follower().await };
        let replica = cluster.nodes[left].replica();
        replica.propose(put("a/1", "x"), soon()).await.unwrap();
        for (_, node) in cluster.nodes.iter_mut().enumerate().filter(|(node, _)| *node != left) {
            node.crash_whole().await;
        }
        let start = Instant::now();
        // Each reader has its own deadline, even behind one with a later deadline.
        let patient = tokio::spawn({
            let replica = replica.clone();
            async move { replica.read_barrier(Instant::now() + Duration::from_secs(3)).await }
        });
        for _ in 0..3 {
            let asked = Instant::now();
            let read = replica.read_barrier(asked + Duration::from_millis(50)).await;
            assert!(matches!(read, Err(BarrierError::Timeout)), "{read:?}");
            assert!(asked.elapsed() >= Duration::from_millis(50), "{:?}", asked.elapsed());
            benchmark::limit("a read with a timeout of 50 ms", asked.elapsed(), Duration::from_millis(300));
        }
        assert!(!patient.is_finished());
        assert!(matches!(patient.await.unwrap(), Err(BarrierError::Timeout)));
        let read = replica.read_barrier(Instant::now() + Duration::from_millis(50)).await;
        assert!(matches!(read, Err(BarrierError::Timeout)), "{read:?}");
        until("it knows of no quorum", || replica.status().role == Role::NoQuorum).await;
        benchmark::limit("noticing the loss of the quorum", start.elapsed(), Duration::from_secs(6));
        assert_eq!(replica.status().leader, None);
        let shortly = || Instant::now() + Duration::from_millis(500);
        while !matches!(replica.propose(put("a/1", "x"), shortly()).await, Err(ProposeError::NoQuorum)) {}
        benchmark::limit("the first refusal", start.elapsed(), Duration::from_secs(15));
        let asked = Instant::now();
        assert!(matches!(replica.read_barrier(soon()).await, Err(BarrierError::NoQuorum)));
        benchmark::limit("a refused read", asked.elapsed(), Duration::from_millis(100));

        let back = (0..3).find(|node| *node != left).unwrap();
        cluster.nodes[back].start().await;
        cluster.nodes[back].replica().read_barrier(soon()).await.unwrap();
        let there = Instant::now();
        while replica.read_barrier(soon()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        benchmark::limit("noticing the quorum", there.elapsed(), Duration::from_secs(1));
        replica.propose(put("a/2", "x"), soon()).await.unwrap();

        // Only replicas that answer can take over the leadership.
        cluster.nodes[back].crash_whole().await;
        drop(replica);
        let stopping = Instant::now();
        cluster.nodes[left].stop().await;
        benchmark::limit("the shutdown", stopping.elapsed(), Duration::from_secs(1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_follower_catches_up_from_the_log() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let away = cluster.follower().await;
    cluster.nodes[away].crash();
    let leader = cluster.nodes[cluster.leader().await].replica();
    for n in 0..200 {
        leader.propose(put(&format!("a/{n}"), "x"), soon()).await.unwrap();
    }
    let statuses = leader.cluster_status().await;
    assert_eq!(statuses.iter().filter(|status| status.is_err()).count(), 1);
    cluster.nodes[away].start().await;
    cluster.agree().await;
    assert_eq!(metric(&cluster.nodes[away].replica(), "kontiki_raft_snapshots_installed_total"), 0.0);
}

/// Regardless of the leader's backoff.
#[tokio::test(flavor = "multi_thread")]
async fn returning_follower_catches_up_immediately() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.nodes[cluster.leader().await].replica();
    let writing = tokio::spawn(async move {
        loop {
            leader.propose(put("a", "x"), soon()).await.unwrap();
        }
    });
    let away = cluster.follower().await;
    let mut times = Vec::new();
    for _ in 0..4 {
        cluster.nodes[away].crash();
        tokio::time::sleep(Duration::from_millis(1200)).await;
        cluster.nodes[away].start().await;
        let start = Instant::now();
        cluster.nodes[away].replica().read_barrier(soon()).await.unwrap();
        times.push(start.elapsed());
    }
    writing.abort();
    // A slow machine may delay some attempts, but not all.
    times.sort_unstable();
    benchmark::limit("catching up", times[1], Duration::from_millis(150));
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_without_log_entries_gets_a_snapshot() {
    let limits = Limits { checkpoint_entries: 50, trailing_entries: 20, catch_up_bytes: 0, ..Limits::default() };
    let mut cluster = Cluster::start(limits).await;
    let away = cluster.follower().await;
    cluster.nodes[cluster.leader().await].replica().propose(put("a/0", "x"), soon()).await.unwrap();
    let leader = cluster.nodes[cluster.leader().await].replica();
    let mut rounds = 0;
    // The leader may have cached the purged entries and need no snapshot. Then this is repeated.
    let back = loop {
        cluster.nodes[away].crash();
        for n in 0..300 {
            leader.propose(put(&format!("a/{n}"), &"x".repeat(5000)), soon()).await.unwrap();
        }
        let written = leader.status().applied_index as f64;
        // Regardless of who is leader when it returns.
        for node in (0..3).filter(|node| *node != away) {
            let replica = cluster.nodes[node].replica();
            until("the log is cut", || metric(&replica, "kontiki_raft_purged_index") >= written - 100.0).await;
        }
        cluster.nodes[away].start().await;
        cluster.agree().await;
        let back = cluster.nodes[away].replica();
        if metric(&back, "kontiki_raft_snapshots_installed_total") >= 1.0 {
            break back;
        }
        rounds += 1;
        assert!(rounds < 10, "nothing is ever installed");
    };
    // The installed state survives a crash, and the log continues from it.
    leader.propose(put("a/1", "y"), soon()).await.unwrap();
    drop(back);
    cluster.nodes[away].crash();
    cluster.nodes[away].start().await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_applied_once_when_the_leader_crashes() {
    let mut cluster = Cluster::start(Limits::default()).await;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let others: Vec<_> = (0..3).filter(|node| *node != leader).map(|node| cluster.nodes[node].replica()).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let before = cluster.nodes[leader].replica().read_barrier(soon()).await.unwrap().count("a/");
        let writing = tokio::spawn(write_until(stop.clone(), others));
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.nodes[leader].crash();
        tokio::time::sleep(Duration::from_millis(2500)).await;
        stop.store(true, Ordering::Relaxed);
        let (keys, gap) = writing.await.unwrap();
        eprintln!("{} writes, the longest gap {gap:?}", keys.len());
        cluster.nodes[leader].start().await;
        cluster.agree().await;
        let survivor = cluster.nodes[cluster.leader().await].replica();
        let view = survivor.read_barrier(soon()).await.unwrap();
        assert!(keys.iter().all(|key| view.get(key).is_some()));
        assert_eq!(view.count("a/"), before + keys.len());
        let clear = kontiki_storage::Transaction {
            conditions: vec![],
            writes: view
                .prefix("a/")
                .map(|record| kontiki_storage::Write::Delete { key: record.key.clone() })
                .collect(),
        };
        survivor.propose(clear, soon()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_transfers_leadership_without_a_pause() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let mut shortest = Duration::MAX;
    // A busy machine may cause one pause. An election would cause one each time.
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let others = (0..3).filter(|node| *node != leader).map(|node| cluster.nodes[node].replica());
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn(write_until(stop.clone(), others.collect()));
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.nodes[leader].stop().await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        stop.store(true, Ordering::Relaxed);
        let (keys, gap) = writing.await.unwrap();
        eprintln!("{} writes, the longest gap {gap:?}", keys.len());
        cluster.nodes[leader].start().await;
        cluster.agree().await;
        shortest = shortest.min(gap);
        if shortest < Duration::from_millis(450) {
            return;
        }
    }
    panic!("{shortest:?}: an election was waited for");
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_reads_end_with_the_leadership() {
    // Followers vote for nobody else for this long after a heartbeat. It outlasts the stalls of a busy machine.
    let promise = Duration::from_secs(6);
    let mut cluster = Cluster::start(Limits::default()).await;
    for node in &mut cluster.nodes {
        node.stop().await;
        node.config.reads = Reads::Lease;
        node.config.timing.election_min = promise / 2;
        node.config.timing.election_max = promise;
    }
    let leader = start_stopped_nodes(&mut cluster).await;
    let alone = cluster.nodes[leader].replica();
    alone.propose(put("a/1", "x"), soon()).await.unwrap();
    for node in &cluster.nodes {
        assert_eq!(node.replica().read_barrier(soon()).await.unwrap().count("a/"), 1);
    }

    // A follower that is still ending could confirm the read in place of the lease.
    for node in (0..3).filter(|node| *node != leader) {
        cluster.nodes[node].crash_whole().await;
    }
    let promise_end = Instant::now() + promise;
    assert_eq!(alone.read_barrier(promise_end).await.unwrap().count("a/"), 1, "the others promised to wait");
    tokio::time::sleep_until(promise_end).await;
    let expired = alone.read_barrier(Instant::now() + promise / 4).await;
    assert_eq!(expired.unwrap_err(), BarrierError::Timeout, "another may lead by now");

    let leader = start_stopped_nodes(&mut cluster).await;
    let former = cluster.nodes[leader].replica();
    former.transfer_leadership().await.unwrap();
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    cluster.nodes[next].replica().propose(put("a/2", "x"), soon()).await.unwrap();
    assert_eq!(former.read_barrier(soon()).await.unwrap().count("a/"), 2);

    // Only now has it surely heard of its successor.
    let rounds = || metric(&former, "kontiki_raft_read_barrier_rounds_total");
    let before = rounds();
    former.read_barrier(soon()).await.unwrap();
    assert_eq!(rounds(), before, "whoever leads now confirms it");
}

/// Starts the nodes that are down, and returns the leader once all nodes follow it and have a quorum.
async fn start_stopped_nodes(cluster: &mut Cluster) -> usize {
    let starting: Vec<_> = cluster.nodes.iter_mut().filter(|node| !node.is_up()).map(|node| node.start()).collect();
    futures_util::future::join_all(starting).await;

    let replicas: Vec<Replica> = cluster.nodes.iter().map(|node| node.replica()).collect();
    let leader_of = |replica: &Replica| replica.leadership().borrow().leader.clone();
    until("all follow one leader", || {
        let leader = leader_of(&replicas[0]);
        leader.is_some() && replicas.iter().all(|replica| replica.has_quorum() && leader_of(replica) == leader)
    })
    .await;
    cluster.leader().await
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_crash_of_all_replicas() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let replicas: Vec<_> = cluster.nodes.iter().map(|node| node.replica()).collect();
    let mut written = 0;
    for n in 0..100 {
        replicas[n % 3].propose(create(&format!("a/{n}"), "x"), soon()).await.unwrap();
        written += 1;
    }
    drop(replicas);
    cluster.nodes.iter_mut().for_each(|node| node.crash());
    let starting: Vec<_> = cluster.nodes.iter_mut().map(|node| node.start()).collect();
    futures_util::future::join_all(starting).await;
    for node in &cluster.nodes {
        assert_eq!(node.replica().read_barrier(soon()).await.unwrap().count("a/"), written);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_without_its_data_is_refused() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.nodes[0].replica().propose(put("a/1", "x"), soon()).await.unwrap();
    cluster.agree().await;
    let wiped = cluster.follower().await;
    cluster.nodes[wiped].stop().await;
    std::fs::remove_dir_all(cluster.path(wiped)).unwrap();
    for _ in 0..2 {
        let started = cluster.nodes[wiped].try_start().await;
        assert!(matches!(started, Err(StartError::Wiped { .. })), "{started:?}");
    }
}

/// For example because its machine was restored from a backup.
#[tokio::test(flavor = "multi_thread")]
async fn replica_with_older_data_catches_up() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.nodes[cluster.leader().await].replica();
    let returning = cluster.follower().await;
    let path = cluster.path(returning);
    let backup = path.with_extension("backup");
    for round in 0..2 {
        for n in 0..50 {
            leader.propose(put(&format!("a/{round}-{n}"), "x"), soon()).await.unwrap();
        }
        cluster.agree().await;
        cluster.nodes[returning].crash_whole().await;
        match round {
            0 => copy_dir(&path, &backup),
            _ => {
                std::fs::remove_dir_all(&path).unwrap();
                std::fs::rename(&backup, &path).unwrap();
            }
        }
        cluster.nodes[returning].start().await;
        cluster.agree().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_go_only_to_members() {
    let ca = Ca::new();
    let dir = tempfile::tempdir().unwrap();
    let config = |tls| Config {
        peer_listen: Some("127.0.0.1:0".parse().unwrap()),
        peer_address: "127.0.0.1:1".into(),
        tls: Some(tls),
        ..Config::new("n1", dir.path())
    };
    for tls in [ca.member("n2"), ca.sign("system:masters", "kontiki:member:n1"), ca.sign("kontiki:members", "n1")] {
        let started = Replica::start(config(tls)).await;
        assert!(matches!(started, Err(StartError::Tls(_))), "{:?}", started.err());
    }
    Replica::start(config(ca.member("n1"))).await.unwrap().shutdown().await;
}
