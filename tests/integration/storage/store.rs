//! The store of a replica: restarts, backups, corruption, and disks that are full, slow or hanging.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use kontiki_chaos::shim::Shim;
use kontiki_storage::{LogPosition, Options, Proposal, Store, Transaction};
use serde_json::{Value, json};

use crate::support::logged::metric;
use crate::support::mount::Mount;
use crate::support::single::{serve, spawn};
use crate::support::{Answer, Client, Cluster, KONTIKI, benchmark, eventually, free_port, wait_until};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn kontiki(args: &[&str], dir: &Path) -> Output {
    let kubeconfig = dir.join("admin.kubeconfig");
    Command::new(KONTIKI).args(args).env("KUBECONFIG", kubeconfig).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

fn config_map(name: &str, data: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": data}})
}

fn create(api: &Client, name: &str, data: &str) -> Answer {
    api.post(MAPS, &config_map(name, data))
}

fn create_within(api: &Client, name: &str, timeout: &str) -> Answer {
    api.post(&format!("{MAPS}?timeout={timeout}"), &config_map(name, "x"))
}

/// The names in up to `count` events of a watch.
fn watched(api: &Client, after: u64, count: usize) -> Vec<String> {
    let events = api.watch(&format!("{MAPS}?watch=true&resourceVersion={after}&timeoutSeconds=20"));
    events.map(|event| event["object"]["metadata"]["name"].as_str().unwrap_or("?").to_owned()).take(count).collect()
}

#[test]
fn watches_and_paged_lists_continue_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, api) = serve(dir.path(), &[]);
    let first = revision(&create(&api, "m0", "").json());
    for n in 1..6 {
        assert_eq!(create(&api, &format!("m{n}"), "").code, 201);
    }
    let page = api.get(&format!("{MAPS}?limit=2")).json();
    let token = page["metadata"]["continue"].as_str().unwrap().to_owned();
    assert_eq!(api.delete(&format!("{MAPS}/m4")).code, 200);
    drop(replica);

    let (_replica, api) = serve(dir.path(), &[]);
    assert_eq!(watched(&api, first, 6), ["m1", "m2", "m3", "m4", "m5", "m4"]);
    // The list continues at the revision of the first page, so it contains objects that were deleted since.
    let rest = api.get(&format!("{MAPS}?limit=500&continue={token}")).json();
    let names: Vec<_> = rest["items"].as_array().unwrap().iter().map(|item| item["metadata"]["name"].clone()).collect();
    assert_eq!((names.contains(&json!("m4")), names.len() >= 4), (true, true), "{rest}");
    assert_eq!(api.get(&format!("{MAPS}?resourceVersion={first}&resourceVersionMatch=Exact&limit=50")).code, 200);
}

#[test]
fn backup_is_restored_into_a_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("old");
    let new = dir.path().join("new");
    let file = dir.path().join("backup");
    let (replica, api) = serve(&old, &[]);
    let before = revision(&create(&api, "kept", "data").json());
    let saved = kontiki(&["snapshot", "save", file.to_str().unwrap()], &old);
    assert!(saved.status.success(), "{}", text(&saved.stderr));
    assert!(!dir.path().join("backup.partial").exists());
    let after = revision(&create(&api, "later", "").json());
    let status = kontiki(&["snapshot", "status", file.to_str().unwrap(), "-o", "json"], &old);
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert!(status["revision"].as_u64().is_some_and(|revision| (before..after).contains(&revision)), "{status}");
    let running = kontiki(&["verify", "--data-dir", old.to_str().unwrap()], &old);
    assert_eq!(running.status.code(), Some(1));
    assert!(text(&running.stderr).contains("stop it first"), "{}", text(&running.stderr));
    drop(replica);
    let verified = kontiki(&["verify", "--data-dir", old.to_str().unwrap()], &old);
    assert!(verified.status.success(), "{}", text(&verified.stderr));
    assert!(text(&verified.stdout).contains("no defects"), "{}", text(&verified.stdout));

    let bytes = std::fs::read(&file).unwrap();
    let restore = ["snapshot", "restore", file.to_str().unwrap(), "--data-dir", new.to_str().unwrap()];
    std::fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
    let cut = kontiki(&restore, &old);
    assert_eq!(cut.status.code(), Some(1));
    assert!(text(&cut.stderr).contains("it is truncated"), "{}", text(&cut.stderr));
    std::fs::write(&file, &bytes).unwrap();
    let restored = kontiki(&restore, &old);
    assert!(restored.status.success(), "{}", text(&restored.stderr));
    let (_replica, api) = serve(&new, &[]);
    let kept = api.get(&format!("{MAPS}/kept")).json();
    assert_eq!(kept["data"]["k"], "data");
    assert!(revision(&kept) > after, "newer than all that a controller remembers, not {before}");
    assert_eq!(api.get(&format!("{MAPS}/later")).code, 404);
    assert!(revision(&create(&api, "new", "").json()) > after);
    let gone = api.get(&format!("{MAPS}?watch=true&resourceVersion={after}"));
    assert!(gone.text().contains("too old resource version"), "{gone}");
}

/// Writes a backup with objects that no write would store. They are given by key, with an empty `resourceVersion`.
pub(super) fn backup_of(scratch: &Path, file: &Path, objects: &[(String, String)]) {
    const REVISION: &str = r#""resourceVersion":""#;
    let put = |(key, json): &(String, String)| kontiki_storage::Write::Put {
        key: key.as_str().into(),
        value: json.clone().into(),
        revision_at: json.find(REVISION).map(|start| (start + REVISION.len()) as u32),
        expires_at: None,
    };
    let transaction = Transaction { conditions: Vec::new(), writes: objects.iter().map(put).collect() };
    let command = kontiki_storage::Command::Transact(transaction);
    let store = Store::open(scratch, Options::default()).unwrap();
    let proposal = Proposal { client: 1, sequence: 1, acknowledged: 0, command };
    store.apply(LogPosition { index: 1, term: 1, node: 1 }, &[proposal]).unwrap();
    let mut archive = store.archive(1, 1_700_000_000, "test");
    let mut bytes = Vec::new();
    while let Some(piece) = archive.next_piece().unwrap() {
        bytes.extend(piece);
    }
    std::fs::write(file, bytes).unwrap();
}

#[test]
fn undecodable_object_is_skipped_in_lists_and_can_be_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let data = dir.path().join("data");
    // It is nested too deeply to be decoded. No write creates such a record, but corruption may.
    let head = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"resourceVersion":"","name":"deep","namespace":"default"}"#;
    let deep = format!(r#"{head},"data":{}{}}}"#, "[".repeat(200), "]".repeat(200));
    backup_of(&dir.path().join("scratch"), &file, &[("configmaps/default/deep".into(), deep)]);
    let restore = ["snapshot", "restore", file.to_str().unwrap(), "--data-dir", data.to_str().unwrap()];
    let restored = kontiki(&restore, dir.path());
    assert!(restored.status.success(), "{}", text(&restored.stderr));
    let (_replica, api) = serve(&data, &[]);
    assert_eq!(create(&api, "good", "").code, 201);
    // Indentation requires decoding.
    let list = api.get(&format!("{MAPS}?pretty=true&fieldSelector=metadata.name!=kube-root-ca.crt")).json();
    let names = list["items"].as_array().unwrap().iter().map(|item| item["metadata"]["name"].as_str().unwrap());
    assert_eq!(names.collect::<Vec<_>>(), ["good"], "{list}");
    let deep = format!("{MAPS}/deep");
    let error = api.delete(&deep);
    assert_eq!((error.code, error.refusal().contains("can't be decoded")), (500, true), "{error}");
    let counted = r#"apiserver_storage_decode_errors_total{group="",resource="configmaps"}"#;
    assert!(api.metric(counted).is_some());
    let ignoring = format!("{deep}?ignoreStoreReadErrorWithClusterBreakingPotential=true");
    assert_eq!(api.delete(&ignoring).code, 200);
    assert_eq!(api.get(&deep).code, 404);
    // Other objects are deleted as usual.
    let good = format!("{MAPS}/good?ignoreStoreReadErrorWithClusterBreakingPotential=true");
    assert_eq!(api.delete(&good).code, 200);
}

#[test]
fn every_replica_can_be_backed_up_and_verified() {
    let mut cluster = Cluster::start(3, &[]);
    let dir = cluster.dir.path().join("cluster");
    let pki = cluster.pki();
    let run = |args: &[&str], kubeconfig: &Path| {
        Command::new(KONTIKI).args(args).env("KUBECONFIG", kubeconfig).output().unwrap()
    };
    let status = run(&["status", "-o", "json"], &cluster.kubeconfig);
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    let mut hashes = Vec::new();
    for replica in status["replicas"].as_array().unwrap() {
        let name = replica["name"].as_str().unwrap();
        let own = cluster.kubeconfig_at(cluster.replicas.iter().find(|one| one.name == name).unwrap().port);
        let file = cluster.dir.path().join(format!("{name}.snapshot"));
        let saved = run(&["snapshot", "save", file.to_str().unwrap()], &own);
        assert!(saved.status.success(), "{}", text(&saved.stderr));
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600, "it holds every secret");
        assert!(replica["lag"].is_u64(), "{replica}");
        let shown = run(&["snapshot", "status", file.to_str().unwrap(), "-o", "json"], &own);
        let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
        hashes.push((shown["revision"].clone(), shown["hash"].clone()));
    }
    assert_eq!(hashes.len(), 3);
    // Equal revisions have equal hashes.
    assert!(hashes.iter().all(|one| hashes.iter().all(|other| one.0 != other.0 || one.1 == other.1)), "{hashes:?}");
    cluster.stop();
    for name in ["n1", "n2", "n3"] {
        let verified = run(&["verify", "--data-dir", dir.join(name).to_str().unwrap()], &pki);
        assert!(verified.status.success(), "{}", text(&verified.stderr));
    }
    let missing = run(&["snapshot", "save", dir.join("none/file").to_str().unwrap()], &cluster.kubeconfig);
    assert_eq!(missing.status.code(), Some(1));
    let foreign = run(&["snapshot", "status", cluster.kubeconfig.to_str().unwrap()], &pki);
    assert!(text(&foreign.stderr).contains("it is not a Kontiki snapshot"), "{}", text(&foreign.stderr));
}

/// The values of several metrics from one scrape.
fn metrics<const N: usize>(api: &Client, names: [&str; N]) -> [f64; N] {
    let text = api.get("/metrics").ok();
    names.map(|name| metric(&text, name).expect(name))
}

#[test]
fn huge_buffer_flags_neither_panic_nor_fill_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.yaml");
    std::fs::write(&policy, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Metadata\n").unwrap();
    let flags = [
        format!("--storage-memory-budget={}", i64::MAX),
        format!("--audit-log-batch-buffer-size={}", i64::MAX),
        format!("--audit-policy-file={}", policy.display()),
        format!("--audit-log-path={}", dir.path().join("audit.log").display()),
        "--audit-log-mode=batch".to_owned(),
    ];
    let (_replica, api) = serve(&dir.path().join("data"), &flags.each_ref().map(String::as_str));
    assert_eq!(create(&api, "example", "text").code, 201);
}

#[test]
fn disk_writes_are_counted_in_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let (_replica, api) = serve(dir.path(), &["--storage-memory-budget", "8Mi"]);
    let names = ["kontiki_rocksdb_wal_bytes_total{database=\"log\"}", "kontiki_raft_append_bytes_total"];
    let before = metrics(&api, names);
    for n in 0..40u64 {
        // Hashes don't compress, so this data dominates the other writes.
        let text: String =
            (0..1_250u64).map(|at| format!("{:016x}", (n * 1_250 + at).wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
        assert_eq!(create(&api, &format!("m{n}"), &text).code, 201);
    }
    let after = metrics(&api, names);
    let written = after[0] - before[0];
    let given = after[1] - before[1];
    // A scrape reads the counters one after the other, so a small background write may be in only one of them.
    assert!(written >= given * 0.99 && written < given * 1.3 && given > 0.0, "{written} for {given}");
    assert_eq!(metrics(&api, ["kontiki_rocksdb_wal_bytes_total{database=\"state\"}"]), [0.0]);
    for database in ["log", "state"] {
        let names =
            ["memtable", "block_cache"].map(|of| format!("kontiki_rocksdb_{of}_bytes{{database=\"{database}\"}}"));
        let bytes: f64 = metrics(&api, names.each_ref().map(String::as_str)).iter().sum();
        assert!(bytes <= 9.0 * 1024.0 * 1024.0, "{database}: {bytes}");
    }
}

/// If the page cache uses large folios, a sync writes the whole folio for a few changed bytes.
#[test]
fn small_write_writes_little_to_the_disk() {
    // The usual directory may be in memory, where nothing is counted.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (_replica, api) = serve(dir.path(), &[]);
    let written = || metrics(&api, ["kontiki_raft_disk_written_bytes_total"])[0] as u64;
    assert_eq!(create(&api, "m", "x").code, 201);
    let before = written();
    for n in 0..100 {
        assert_eq!(create(&api, &format!("m{n}"), "x").code, 201);
    }
    let each = (written() - before) / 100;
    eprintln!("{each} bytes for each");
    // A sync writes at least a page.
    assert!((4 << 10..24 << 10).contains(&each), "{each} bytes for each");
}

#[test]
fn renewals_of_leases_share_syncs_and_survive_a_crash() {
    const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let dir = tempfile::tempdir().unwrap();
    let (replica, api) = serve(dir.path(), &[]);
    let other = Client::new(api.access.clone());
    for name in ["a", "b"] {
        api.create(LEASES, name, json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}));
    }
    let renew = |api: &Client, name: &str, round: u32| {
        let path = format!("{LEASES}/{name}");
        let mut lease = api.get(&path).json();
        lease["spec"] = json!({"leaseTransitions": round});
        api.put(&path, &lease).ok();
    };
    let names = ["kontiki_raft_append_entries_count", "kontiki_raft_applied_proposals_total"];
    let mut round = 0;
    // A renewal waits only briefly, so on a busy machine the other may come too late for it.
    wait_until("a sync that two renewals share", || {
        // On a schedule, because a client that renews in a loop is not held.
        std::thread::sleep(Duration::from_millis(300));
        round += 1;
        let before = metrics(&api, names);
        std::thread::scope(|scope| {
            scope.spawn(|| renew(&other, "a", round));
            // Any writes that arrive together share a sync.
            std::thread::sleep(Duration::from_millis(15));
            renew(&api, "b", round);
        });
        let after = metrics(&api, names);
        [after[0] - before[0], after[1] - before[1]] == [1.0, 2.0]
    });
    drop(replica);
    let (_replica, api) = serve(dir.path(), &[]);
    for name in ["a", "b"] {
        assert_eq!(api.get(&format!("{LEASES}/{name}")).json()["spec"]["leaseTransitions"], round);
    }
}

#[test]
fn events_expire_even_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, api) = serve(dir.path(), &["--event-ttl", "3s"]);
    let path = "/api/v1/namespaces/default/events";
    let event = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": name}, "reason": "Test", "type": "Normal",
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"}})
    };
    let made = api.create(path, "e1", event("e1"));
    let mut watch = api.watch(&format!("{path}?watch=true&resourceVersion={}&timeoutSeconds=15", revision(&made)));
    assert_eq!(watch.next().unwrap()["type"], "DELETED");
    assert_eq!(api.post(path, &event("e2")).code, 201);
    drop(replica);
    let (_replica, api) = serve(dir.path(), &["--event-ttl", "1h"]);
    wait_until("the end of an event that was to live for 3 s", || api.get(&format!("{path}/e2")).code == 404);
}

fn resident_megabytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() / 1024
}

/// One slow follower affects nobody. With two, writes wait up to a limit.
#[test]
fn slow_follower_is_harmless_and_slow_quorum_is_reported() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let api = cluster.client(leader);
    let followers = [(leader + 1) % 3, (leader + 2) % 3];

    cluster.signal(followers[0], "-STOP");
    let before = resident_megabytes(cluster.pids[leader]);
    for n in 0..150 {
        let began = Instant::now();
        assert_eq!(create(&api, &format!("m{n}"), &"x".repeat(50_000)).code, 201);
        benchmark::limit("a write", began.elapsed(), Duration::from_secs(2));
    }
    let grown = resident_megabytes(cluster.pids[leader]).saturating_sub(before);
    assert!(grown < 120, "{grown} MB for 8 MB of objects");

    cluster.signal(followers[1], "-STOP");
    let writers = (0..20).map(|n| {
        let api = cluster.client(leader);
        std::thread::spawn(move || create_within(&api, &format!("late{n}"), "3s"))
    });
    let writers: Vec<_> = writers.collect();
    let answer = api.get(&format!("{MAPS}/m1?timeout=1s"));
    assert_eq!((answer.code, answer.value()["reason"].as_str()), (504, Some("Timeout")), "{answer}");
    for writer in writers {
        let answer = writer.join().unwrap();
        let timeout = "Timeout: request did not complete within the allotted timeout, and ";
        assert!(
            answer.code == 504 && answer.value()["reason"] == "Timeout" && answer.refusal().starts_with(timeout),
            "{answer}"
        );
    }
    // Reads that accept outdated data still work.
    assert_eq!(api.get(&format!("{MAPS}/m1?resourceVersion=0")).code, 200);

    followers.iter().for_each(|index| cluster.signal(*index, "-CONT"));
    // A create that has timed out may have been applied.
    wait_until("writes resume", || matches!(create_within(&api, "again", "3s").code, 201 | 409));
    for follower in followers.map(|index| cluster.client(index)) {
        wait_until("the write on a follower", || follower.get(&format!("{MAPS}/again?resourceVersion=0")).code == 200);
    }
}

/// A single replica waits for its disk on the serving threads. Nothing else may wait with it.
#[test]
fn hanging_disk_blocks_writes_only() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path()).unwrap();
    let faults = shim.faults("n1").unwrap();
    let data = dir.path().join("data");
    let mut replica = spawn(Command::new(KONTIKI).envs(shim.environment(&faults)), &data, free_port(), &[]);
    replica.ready();
    let api = Client::of(&data.join("admin.kubeconfig"));
    let first = revision(&create(&api, "first", "x").json());
    for round in 0..5 {
        // The replica only uses this path after fast syncs.
        for n in 0..20 {
            assert_eq!(create(&api, &format!("quick-{round}-{n}"), "x").code, 201);
        }
        faults.delay_syncs(Duration::from_secs(3600)).unwrap();
        let own = Client::new(api.access.clone());
        let patient = std::thread::spawn(move || create_within(&own, &format!("patient-{round}"), "50s"));
        // More writes than can be in flight, so that some time out in the log and some in the queue.
        let writers = [0, 1, 2, 3].map(|n| {
            let own = Client::new(api.access.clone());
            let name = format!("hung-{round}-{n}");
            std::thread::spawn(move || (Instant::now(), create_within(&own, &name, "2s"), name))
        });
        // The disk still hangs after the writes have timed out, so the last read can't have waited for it.
        let mut has_timed_out = false;
        while !has_timed_out {
            has_timed_out = writers.iter().all(|writer| writer.is_finished());
            let asked = Instant::now();
            assert_eq!(api.get(&format!("{MAPS}/first")).code, 200);
            benchmark::limit("a read", asked.elapsed(), Duration::from_millis(500));
        }
        assert_eq!(watched(&api, first, 20).len(), 20);
        let writes = writers.map(|writer| writer.join().unwrap());
        for (since, answer, _) in &writes {
            assert_eq!(answer.code, 504, "{answer}");
            benchmark::limit("a write with a timeout of 2 s", since.elapsed(), Duration::from_secs(4));
        }
        faults.delay_syncs(Duration::ZERO).unwrap();
        wait_until("writes resume", || create(&api, &format!("after-{round}"), "x").code == 201);
        assert_eq!(patient.join().unwrap().code, 201);
        assert_eq!(api.get(&format!("{MAPS}/patient-{round}")).code, 200);
        // The other timeouts say that the write may have been carried out, which allows both outcomes.
        for (_, _, name) in writes.iter().filter(|(_, answer, _)| answer.to_string().contains("was not carried out")) {
            assert_eq!(api.get(&format!("{MAPS}/{name}")).code, 404);
        }
    }
}

#[test]
fn slow_watcher_delays_nobody_and_misses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, api) = serve(dir.path(), &[]);
    let first = revision(&create(&api, "m", "x").json());
    let path = format!("{MAPS}?watch=true&resourceVersion={first}");
    let slow: Vec<_> = (0..20).map(|_| Client::new(api.access.clone()).watch(&path)).collect();
    let before = resident_megabytes(replica.0.id());
    for n in 0..150 {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"},
            "data": {"k": "x".repeat(100_000), "n": n.to_string()}});
        let began = Instant::now();
        assert_eq!(api.put(&format!("{MAPS}/m"), &object).code, 200);
        benchmark::limit("a write", began.elapsed(), Duration::from_secs(2));
    }
    // The history exists once, not once per watcher.
    let grown = resident_megabytes(replica.0.id()).saturating_sub(before);
    assert!(grown < 200, "{grown} MB for 15 MB of history and 20 watchers");
    for watch in slow {
        let seen = watch.take(150).map(|event| event["object"]["data"]["n"].as_str().unwrap().parse::<u32>().unwrap());
        assert_eq!(seen.collect::<Vec<_>>(), (0..150).collect::<Vec<_>>());
    }
}

#[test]
fn watch_that_is_behind_ends_at_its_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let (_replica, api) = serve(dir.path(), &[]);
    let first = revision(&create(&api, "first", "x").json());
    let mut last = first;
    // Far more than the connection can buffer.
    for number in 0..16 {
        last = revision(&create(&api, &format!("m{number}"), &"x".repeat(900_000)).json());
    }

    let path = |after| format!("{MAPS}?watch=true&resourceVersion={after}&timeoutSeconds=1");
    let mut behind = Client::new(api.access.clone()).watch(&path(first));
    // This watch began later, so the timeout of the other has passed when it ends.
    assert_eq!(api.watch(&path(last)).count(), 0);
    let received: usize = std::iter::from_fn(|| behind.chunk()).map(|chunk| chunk.unwrap().len()).sum();
    assert!(received < 16 * 900_000, "{received}");
}

#[test]
fn corruption_is_reported_and_prevents_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, api) = serve(dir.path(), &[]);
    create(&api, "m1", &"x".repeat(100_000));
    drop(replica);
    let log = std::fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let log = log.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let log = log.max_by_key(|path| std::fs::metadata(path).unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&log).unwrap();
    // The rest of the file is preallocated with zeros.
    let written = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[written / 2] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    let verified = kontiki(&["verify", "--data-dir", dir.path().to_str().unwrap()], dir.path());
    assert_eq!(verified.status.code(), Some(1));
    assert!(text(&verified.stderr).contains("is corrupt"), "{}", text(&verified.stderr));
    let started = kontiki(&["serve", "--secure-port", "1", "--data-dir", dir.path().to_str().unwrap()], dir.path());
    assert!(text(&started.stderr).contains("is corrupt"), "{}", text(&started.stderr));
}

#[test]
#[ignore = "tests/system: needs root"]
fn full_disk_refuses_writes_until_space_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::new(dir.path(), 320) else { return };
    let data = mount.0.join("data");
    let (replica, api) = serve(&data, &[]);
    let first = revision(&create(&api, "m0", "x").json());
    // Fills the disk at once.
    let ballast = mount.0.join("other-peoples-data");
    let filled = std::fs::File::create(&ballast).and_then(|mut file| {
        loop {
            file.write_all(&[0; 1 << 20])?;
        }
    });
    let filled: Result<(), std::io::Error> = filled;
    assert!(filled.is_err());
    let mut tries = 0;
    let refused = eventually(|| {
        // The first write may succeed before the replica has checked the disk.
        tries += 1;
        let answer = create(&api, &format!("refused-{tries}"), "x");
        if answer.code == 503 { Ok(answer) } else { Err(answer) }
    });
    assert!(refused.refusal().contains("the disks of the replicas are full"), "{refused}");
    assert_eq!(refused.value()["reason"], "ServiceUnavailable");
    assert_eq!(api.get(&format!("{MAPS}/m0")).code, 200);
    assert_eq!(api.get("/readyz").code, 200);
    let list = api.get(MAPS).json();
    assert!(revision(&list) >= first);
    std::fs::remove_file(&ballast).unwrap();
    wait_until("writes resume", || create(&api, "m2", "x").code == 201);
    assert_eq!(watched(&api, first, 1).len(), 1);
    drop(replica);
    let (_replica, api) = serve(&data, &[]);
    assert_eq!(api.get(&format!("{MAPS}/m2")).code, 200);
}
