//! Restoring from snapshot files, and damaged or full disks.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::common::{Cluster, copy_dir, put, soon, stop};
use crate::mount::Mount;
use kontiki_raft::{
    Config, FirstReplica, Limits, ManageError, Operation, ProposeError, Refusal, Replica, RestoreError, StartError,
    reserve, restore, verify,
};
use kontiki_storage::{Encryption, Outcome};

async fn run(dir: &Path) -> Replica {
    Replica::start(Config::new("n1", dir)).await.unwrap()
}

/// A replica with flushed and unflushed keys.
async fn filled(dir: &Path) -> Replica {
    let replica = run(dir).await;
    crate::common::until("the feature level is raised", || replica.status().feature_level == kontiki_raft::LEVEL).await;
    for n in 0..300 {
        replica.propose(put(&format!("a/{}", n % 50), &format!("{n} {}", "x".repeat(2000))), soon()).await.unwrap();
    }
    replica
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_file_restores_a_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("old");
    let new = dir.path().join("new");
    let replica = filled(&old).await;
    let mut archive = replica.archive(1, "test");
    replica.propose(put("a/0", "after the snapshot"), soon()).await.unwrap();
    let bytes = std::iter::from_fn(|| archive.next_piece().unwrap()).collect::<Vec<_>>().concat();
    replica.shutdown().await;
    drop(replica);

    let first = FirstReplica {
        data_dir: &new,
        name: "n1",
        peer_address: "",
        bump_revision: None,
        micros: 1300,
        encryption: &Encryption::default(),
    };
    let truncated = restore(&first, || Ok(&bytes[..bytes.len() - 1]));
    assert!(matches!(truncated, Err(RestoreError::Archive(_))));
    assert!(!new.exists());
    // Until an attempt succeeds, there is no empty cluster. The next attempt replaces what is left.
    reserve(&new).unwrap();
    std::fs::create_dir_all(new.join("state")).unwrap();
    assert!(matches!(Replica::start(Config::new("n1", &new)).await, Err(StartError::Foreign { .. })));
    let (snapshot, created) = restore(&first, || Ok(&bytes[..])).unwrap();
    assert_eq!((snapshot.revision, created.revision), (301, 1300));
    assert_ne!(created.cluster, snapshot.cluster);
    for private in ["state", "log"] {
        let mode = std::fs::metadata(new.join(private)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{private} holds secrets");
    }
    assert!(matches!(restore(&first, || Ok(&bytes[..])), Err(RestoreError::Exists { .. })));
    assert!(matches!(reserve(&new), Err(RestoreError::Exists { .. })));
    let verified = verify(&new, &Encryption::default()).unwrap();
    assert!(verified.is_sound() && !verified.state_is_ahead, "{verified:?}");

    for round in 0..2 {
        let replica = run(&new).await;
        let view = replica.read_barrier(soon()).await.unwrap();
        assert_eq!((view.revision(), view.count("a/")), (1300 + round, 50));
        assert!(view.get("a/0").unwrap().value.starts_with(b"250 "));
        assert!(replica.store().subscribe("a", 1299).is_err());
        let done = replica.propose(put("b/1", "x"), soon()).await.unwrap();
        assert_eq!(done, Outcome::Committed { revision: 1301 + round });
        stop(replica, &new).await;
    }
}

/// RocksDB's files that contain rows.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.extension().and_then(|extension| extension.to_str()) {
            _ if path.is_dir() => files.extend(self::files(&path)),
            Some("sst" | "log") => files.push(path),
            _ => {}
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_byte_is_detected_before_serving() {
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    let replica = filled(&sound).await;
    let hash = replica.store().state_hash();
    stop(replica, &sound).await;
    assert!(verify(&sound, &Encryption::default()).unwrap().is_sound());
    let mut tried = 0;
    let mut found = 0;
    for file in files(&sound) {
        let name = file.strip_prefix(&sound).unwrap().to_owned();
        let size = std::fs::metadata(&file).unwrap().len() as usize;
        for part in 0..6 {
            let at = size * (2 * part + 1) / 12;
            if size == 0 {
                continue;
            }
            let copy = dir.path().join("copy");
            copy_dir(&sound, &copy);
            let mut bytes = std::fs::read(&file).unwrap();
            bytes[at] ^= 0x10;
            std::fs::write(copy.join(&name), bytes).unwrap();
            tried += 1;
            let verified = verify(&copy, &Encryption::default()).unwrap();
            match Replica::start(Config::new("n1", &copy)).await {
                Ok(replica) => {
                    // The damaged byte has no meaning, or the state was restored from the log. All data must be correct.
                    found += usize::from(!verified.is_sound());
                    replica.read_barrier(soon()).await.unwrap();
                    assert_eq!(replica.store().state_hash(), hash, "{} at {at} of {size}", name.display());
                    stop(replica, &copy).await;
                }
                Err(error) => {
                    found += 1;
                    assert!(!verified.is_sound(), "{} at {at} of {size}: {error}", name.display());
                    let text = error.to_string();
                    assert!(text.contains("is corrupt"), "{text}");
                }
            }
            std::fs::remove_dir_all(&copy).unwrap();
        }
    }
    eprintln!("{found} of {tried} were found");
    assert!(found * 4 > tried * 3, "only {found} of {tried} were found");
}

/// The newest file of the write-ahead log.
fn newest_wal(dir: &Path) -> PathBuf {
    let wals = files(&dir.join("log")).into_iter().filter(|path| path.extension().is_some_and(|kind| kind == "log"));
    wals.max().unwrap()
}

/// Data that was not synced before a crash is dropped in whatever form it is left. Synced data is not.
#[tokio::test(flavor = "multi_thread")]
async fn torn_write_is_dropped_and_damage_is_refused() {
    const SECTOR: usize = 512;
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let crashed = dir.path().join("crashed");
    let replica = filled(&live).await;
    copy_dir(&live, &crashed);
    let written = |wal: &Path| {
        let mut file = std::fs::read(wal).unwrap();
        let end = file.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        file.truncate(end);
        file
    };
    let synced = written(&newest_wal(&crashed));
    let marker = std::fs::read(crashed.join("log/SYNCED")).unwrap();
    let length = std::fs::metadata(newest_wal(&crashed)).unwrap().len() as usize;
    assert!(length > synced.len() + SECTOR, "it is longer than what was written");
    let noise: String = (0..9000u64).map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    replica.propose(put("b/1", &noise), soon()).await.unwrap();
    std::fs::remove_dir_all(&crashed).unwrap();
    copy_dir(&live, &crashed);
    replica.shutdown().await;
    // The power fails before the last write is synced.
    std::fs::write(crashed.join("log/SYNCED"), marker).unwrap();
    let wal = newest_wal(&crashed);
    let whole = written(&wal);
    assert!(whole.starts_with(&synced) && whole.len() > synced.len() + 100_000, "{} {}", whole.len(), synced.len());

    // A file of this length that was written up to this offset.
    let torn = |written: usize, length: usize| {
        let mut file = whole[..written].to_vec();
        file.resize(length, 0);
        file
    };
    let flipped = |mut file: Vec<u8>, at: usize| {
        file[at] ^= 0x10;
        file
    };
    let in_last = (synced.len() + 50_000).next_multiple_of(SECTOR);
    let zeroed =
        |from: usize, upto: usize| [&whole[..from], &vec![0; upto - from], &whole[upto..], &[0; 9000]].concat();
    let before = (synced.len() / 2).next_multiple_of(SECTOR);
    let begin = synced.len().next_multiple_of(SECTOR);
    for (what, file, keys) in [
        ("cut short", torn(in_last, in_last), Some(0)),
        ("cut short within a sector", torn(in_last + 77, in_last + 77), Some(0)),
        ("not all of it written", torn(in_last, whole.len()), Some(0)),
        ("longer than what was written", torn(in_last, in_last + 200_000), Some(0)),
        ("nothing of it written", torn(synced.len(), whole.len()), Some(0)),
        ("written, and longer", torn(whole.len(), whole.len() + 70_000), Some(1)),
        ("damaged", flipped(whole.clone(), synced.len() / 2), None),
        ("damaged in the last record", flipped(whole.clone(), in_last), None),
        ("damaged and torn", flipped(torn(in_last, whole.len()), synced.len() / 2), None),
        ("its first sector not written", zeroed(synced.len(), begin), Some(0)),
        ("its second sector not written", zeroed(begin, begin + SECTOR), Some(0)),
        ("some of it not written", zeroed(in_last, in_last + 40 * SECTOR), Some(0)),
        ("its last sector not written", zeroed(whole.len() - whole.len() % SECTOR, whole.len()), Some(0)),
        ("less than a sector is zeros", zeroed(in_last, in_last + SECTOR - 1), None),
        ("zeros within", zeroed(before, before + 4 * SECTOR), None),
    ] {
        let copy = dir.path().join(what);
        copy_dir(&crashed, &copy);
        std::fs::write(copy.join(wal.strip_prefix(&crashed).unwrap()), file).unwrap();
        assert_eq!(verify(&copy, &Encryption::default()).unwrap().is_sound(), keys.is_some(), "{what}");
        match (Replica::start(Config::new("n1", &copy)).await, keys) {
            (Ok(replica), Some(keys)) => {
                let view = replica.read_barrier(soon()).await.unwrap();
                assert_eq!((view.count("a/"), view.count("b/")), (50, keys), "{what}");
                assert!(view.get("a/49").unwrap().value.starts_with(b"299 "), "{what}");
                replica.propose(put("c/1", "x"), soon()).await.unwrap();
                stop(replica, &copy).await;
                let replica = run(&copy).await;
                assert_eq!(replica.read_barrier(soon()).await.unwrap().count("c/"), 1, "{what}");
                replica.shutdown().await;
            }
            (Err(error), None) => assert!(error.to_string().contains("is corrupt"), "{what}: {error}"),
            (Ok(_), None) => panic!("{what}: it runs"),
            (Err(error), Some(_)) => panic!("{what}: {error}"),
        }
    }
}

/// Fills the disk except for this many bytes.
fn fill(mount: &Mount, left: u64) -> PathBuf {
    let path = mount.0.join("other-peoples-data");
    let mut file = std::fs::File::create(&path).unwrap();
    let available = || rustix::fs::statvfs(&mount.0).map(|stat| stat.f_bavail * stat.f_frsize).unwrap();
    while available() > left && std::io::Write::write_all(&mut file, &[0; 64 << 10]).is_ok() {}
    path
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tests/system: needs root"]
async fn state_is_written_when_a_full_disk_has_space_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::new(dir.path(), 128) else { return };
    let data = mount.0.join("data");
    // Without a reserve, the disk is really full when the state is flushed.
    let limits = Limits { reserve_bytes: 0, checkpoint_entries: 100, trailing_entries: 10, ..Limits::default() };
    let replica = Replica::start(Config { limits, ..Config::new("n1", &data) }).await.unwrap();
    for n in 0..50 {
        replica.propose(put(&format!("a/{n}"), &"x".repeat(20_000)), soon()).await.unwrap();
    }
    let filled = fill(&mount, 0);
    for n in 0..100 {
        replica.propose(put(&format!("b/{n}"), "x"), soon()).await.unwrap();
    }
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert_eq!(replica.store().view().count("b/"), 100);
    assert_eq!(replica.read_barrier(soon()).await.unwrap().count("a/"), 50);
    std::fs::remove_file(filled).unwrap();
    for n in 0..300 {
        replica.propose(put(&format!("c/{n}"), "x"), soon()).await.unwrap();
    }
    crate::common::until("the log is cut", || crate::common::metric(&replica, "kontiki_raft_purged_index") >= 300.0)
        .await;
    let hash = replica.store().state_hash();
    stop(replica, &data).await;
    assert!(verify(&data, &Encryption::default()).unwrap().is_sound());
    let replica = run(&data).await;
    replica.read_barrier(soon()).await.unwrap();
    assert_eq!(replica.store().state_hash(), hash);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_need_a_quorum_with_free_disk_space() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = (0..3).filter(|node| *node != leader).collect();
    // A reserve that exceeds every disk.
    let full = |cluster: &mut Cluster, node: usize, reserve| cluster.nodes[node].config.limits.reserve_bytes = reserve;
    full(&mut cluster, followers[0], u64::MAX);
    cluster.nodes[followers[0]].stop().await;
    cluster.nodes[followers[0]].start().await;
    let writer = cluster.nodes[leader].replica();
    for n in 0..50 {
        writer.propose(put(&format!("a/{n}"), "x"), soon()).await.unwrap();
    }
    let behind = cluster.nodes[followers[0]].replica();
    assert!(behind.status().applied_index < writer.status().applied_index);
    drop(behind);

    full(&mut cluster, followers[1], u64::MAX);
    cluster.nodes[followers[1]].stop().await;
    cluster.nodes[followers[1]].start().await;
    let end = soon();
    loop {
        let within = tokio::time::Instant::now() + std::time::Duration::from_millis(500);
        match cluster.nodes[followers[0]].replica().propose(put("b/1", "x"), within).await {
            Err(ProposeError::NoSpace) => break,
            Err(_) if tokio::time::Instant::now() < end => {}
            other => panic!("{other:?}"),
        }
    }
    for node in followers {
        full(&mut cluster, node, 0);
        cluster.nodes[node].stop().await;
        cluster.nodes[node].start().await;
    }
    loop {
        match writer.propose(put("b/2", "x"), soon()).await {
            Ok(_) => break,
            Err(ProposeError::NoSpace) if tokio::time::Instant::now() < end => {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tests/system: needs root"]
async fn leader_with_full_disk_transfers_leadership() {
    let dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::new(dir.path(), 192) else { return };
    let mut cluster = Cluster::start(Limits { reserve_bytes: 64 << 20, ..Limits::default() }).await;
    cluster.nodes[0].stop().await;
    let data = mount.0.join("data");
    copy_dir(&cluster.path(0), &data);
    cluster.nodes[0].config.data_dir = data;
    cluster.nodes[0].start().await;
    let small = cluster.nodes[0].replica();
    let lead = |name: &str| Operation::Lead { name: Some(name.into()) };
    small.manage(lead("n1"), soon()).await.unwrap();
    assert_eq!(cluster.leader().await, 0);
    small.propose(put("a/1", "x"), soon()).await.unwrap();

    let filled = fill(&mount, 32 << 20);
    let end = soon();
    loop {
        match small.propose(put("a/2", "x"), soon()).await {
            Ok(_) if !small.is_leader() => break,
            Ok(_) | Err(ProposeError::NoSpace) if tokio::time::Instant::now() < end => {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
            other => panic!("{other:?}"),
        }
    }
    // It can't become leader while its disk is full.
    let refused = small.manage(lead("n1"), soon()).await;
    assert_eq!(refused, Err(ManageError::Refused(Refusal::NotReady("n1".into()))));
    std::fs::remove_file(filled).unwrap();
    while small.manage(lead("n1"), soon()).await.is_err() {
        assert!(tokio::time::Instant::now() < end);
    }
    small.propose(put("a/3", "x"), soon()).await.unwrap();
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_and_misplaced_log_rows_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    let replica = filled(&sound).await;
    stop(replica, &sound).await;
    let edit = |copy: &Path, edit: &dyn Fn(&rocksdb::DB)| {
        copy_dir(&sound, copy);
        edit(&rocksdb::DB::open(&rocksdb::Options::default(), copy.join("log")).unwrap());
        verify(copy, &Encryption::default()).unwrap().defects.join("; ")
    };
    let key = |index: u64| [&b"e"[..], &index.to_be_bytes()].concat();
    let hole = edit(&dir.path().join("hole"), &|db| db.delete(key(20)).unwrap());
    assert!(hole.contains("log entry 20 is corrupt: it is missing"), "{hole}");
    let moved = edit(&dir.path().join("moved"), &|db| {
        let row = db.get(key(20)).unwrap().unwrap();
        db.put(key(21), row).unwrap();
    });
    assert!(moved.contains("log entry 21 is corrupt: the checksum"), "{moved}");
    let vote = edit(&dir.path().join("vote"), &|db| {
        let mut row = db.get(b"m/vote").unwrap().unwrap();
        row.pop();
        db.put(b"m/vote", row).unwrap();
    });
    assert!(vote.contains("the vote is corrupt"), "{vote}");
    for name in ["hole", "moved", "vote"] {
        let error = Replica::start(Config::new("n1", dir.path().join(name))).await.err().unwrap();
        assert!(matches!(error, StartError::Corrupt { .. }), "{error}");
    }
    let none = verify(dir.path(), &Encryption::default()).unwrap_err().to_string();
    assert!(none.contains("not a replica's data directory"), "{none}");
}
