//! A damaged or missing state is repaired if the log is sound.

use std::path::Path;
use std::time::Duration;

use crate::common::{Cluster, copy_dir, metric, put, soon, stop, until, wait_until_closed};
use kontiki_raft::{Config, Limits, Replica, StartError, verify};
use kontiki_storage::Encryption;

/// Limits with which most entries are purged from the log.
fn limits() -> Limits {
    Limits { checkpoint_entries: 50, trailing_entries: 20, ..Limits::default() }
}

async fn fill(replica: &Replica) {
    for n in 0..200 {
        replica.propose(put(&format!("a/{n}"), &format!("{n} {}", "x".repeat(1000))), soon()).await.unwrap();
    }
    until("the log is cut", || metric(replica, "kontiki_raft_purged_index") >= 100.0).await;
}

/// Flips a byte in each file with rows.
fn damage(state: &Path) {
    let mut damaged = 0;
    for entry in std::fs::read_dir(state).unwrap().flat_map(|entry| match entry.unwrap().path() {
        path if path.is_dir() => std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect(),
        path => vec![path],
    }) {
        if entry.extension().is_some_and(|kind| kind == "sst") {
            // A running replica may have deleted the file.
            let Ok(mut bytes) = std::fs::read(&entry) else { continue };
            bytes[50] ^= 1;
            std::fs::write(entry, bytes).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0, "nothing was flushed");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_with_damaged_state_fetches_it_from_others() {
    let mut cluster = Cluster::start(limits()).await;
    let broken = cluster.follower().await;
    let state = cluster.path(broken).join("state");
    let leader = cluster.nodes[cluster.leader().await].replica();
    fill(&leader).await;
    cluster.agree().await;
    for damage in [damage, |state: &Path| std::fs::remove_dir_all(state).unwrap()] {
        cluster.nodes[broken].stop().await;
        wait_until_closed(&cluster.path(broken)).await;
        damage(&state);
        assert!(!verify(&cluster.path(broken), &Encryption::default()).unwrap().is_sound());
        leader.propose(put("b/1", "x"), soon()).await.unwrap();
        cluster.nodes[broken].start().await;
        cluster.agree().await;
        let databases = std::fs::read_dir(&state).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir());
        assert_eq!(databases.count(), 1, "the damaged one is deleted");
        cluster.nodes[broken].replica().propose(put("b/2", "x"), soon()).await.unwrap();
    }
    cluster.nodes[broken].stop().await;
    wait_until_closed(&cluster.path(broken)).await;
    let verified = verify(&cluster.path(broken), &Encryption::default()).unwrap();
    assert!(verified.is_sound(), "{verified:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_state_of_a_single_replica_is_kept_unless_the_log_is_complete() {
    let mut cluster = Cluster::found(&["n1"], limits()).await;
    let replica = cluster.nodes[0].replica();
    for n in 0..10 {
        replica.propose(put(&format!("a/{n}"), "x"), soon()).await.unwrap();
    }
    let path = cluster.path(0);
    let hash = replica.store().state_hash();
    drop(replica);
    let damaged = path.with_extension("damaged");
    for purged in [false, true] {
        if purged {
            cluster.nodes[0].start().await;
            fill(&cluster.nodes[0].replica()).await;
        }
        cluster.nodes[0].stop().await;
        wait_until_closed(&path).await;
        copy_dir(&path, &damaged);
        damage(&damaged.join("state"));
        let started = Replica::start(Config::new("n1", &damaged)).await;
        match started {
            Ok(replica) if !purged => {
                replica.read_barrier(soon()).await.unwrap();
                assert_eq!(replica.store().state_hash(), hash);
                stop(replica, &damaged).await;
            }
            Err(error) if purged => {
                assert!(matches!(error, StartError::Store(_)), "{error}");
                assert!(damaged.join("state/state-1").exists());
            }
            Ok(_) => panic!("it runs without the purged entries"),
            Err(error) => panic!("{error}"),
        }
        std::fs::remove_dir_all(&damaged).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_repairs_a_running_replica() {
    let mut cluster = Cluster::found(&["n1"], limits()).await;
    cluster.nodes[0].stop().await;
    cluster.nodes[0].config.timing.scrub = Duration::from_millis(20);
    cluster.nodes[0].start().await;
    let replica = cluster.nodes[0].replica();
    fill(&replica).await;
    replica.store().flush().unwrap();
    let state = cluster.path(0).join("state");
    damage(&state);
    until("the damage is found", || metric(&replica, "kontiki_raft_state_damages_total") >= 1.0).await;
    until("the damaged database is replaced", || !state.join("state-1").exists()).await;
    replica.propose(put("b/1", "x"), soon()).await.unwrap();
    let hash = replica.store().state_hash();
    drop(replica);
    cluster.nodes[0].stop().await;
    cluster.nodes[0].start().await;
    assert_eq!(cluster.nodes[0].replica().store().state_hash(), hash);
}
