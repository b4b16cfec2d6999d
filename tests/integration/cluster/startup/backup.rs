//! The continuous backup, as in `docs/backup.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use http::Method;
use kontiki::credentials::kubeconfig::Kubeconfig;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::machine::{Machine, command, initial_cluster, machines, run};
use crate::support::s3::{Link, S3};
use crate::support::skip::skip;
use crate::support::{Running, assert_has, eventually, free_port, repository, wait_until};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SHARE: &str = "--snapshot-dir share --snapshot-encryption-key-file key";
const FROM_SHARE: &str = "share --encryption-key-file key";

fn site() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("key"), "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=").unwrap();
    dir
}

fn now() -> String {
    jiff::Timestamp::now().to_string()
}

fn put(machine: &Machine, name: &str, value: &str) {
    let map = json!({"metadata": {"name": name}, "data": {"value": value}});
    if machine.request(Method::PUT, &format!("{MAPS}/{name}"), &map.to_string()).is_err() {
        machine.post(MAPS, &map);
    }
}

fn values(machine: &Machine) -> BTreeMap<String, String> {
    let list: Value = serde_json::from_str(&machine.get(MAPS).unwrap()).unwrap();
    let entry = |map: &Value| Some((map["metadata"]["name"].as_str()?.into(), map["data"]["value"].as_str()?.into()));
    list["items"].as_array().unwrap().iter().filter_map(entry).collect()
}

/// Waits until the backup has what the replica has now.
fn wait_for_backup(dir: &Path, machine: &Machine, source: &str) {
    put(machine, "mark", &now());
    let mark: Value = serde_json::from_str(&machine.get(&format!("{MAPS}/mark")).unwrap()).unwrap();
    let revision: u64 = mark["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    eventually(|| {
        let output = command(dir, &format!("backup verify {source} -o json")).output().unwrap();
        let shown: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let error = || format!("{shown} {}\n{}", String::from_utf8_lossy(&output.stderr), machine.log());
        (shown["revision"].as_u64() >= Some(revision)).then_some(()).ok_or_else(error)
    });
}

#[track_caller]
fn fails(dir: &Path, line: &str) -> String {
    let output = command(dir, line).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{line}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stderr).unwrap()
}

/// The config maps of a cluster that is restored with these flags.
fn restored(dir: &Path, flags: &str) -> BTreeMap<String, String> {
    let other = tempfile::tempdir().unwrap();
    let [mut new] = machines(other.path());
    run(dir, &format!("backup restore {flags} --name n1 --data-dir {}", new.data.display()));
    new.start("");
    values(&new)
}

fn pieces(dir: &Path, cluster: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir.join(format!("share/changes-{cluster}"))).unwrap().map(|file| file.unwrap().path());
    let mut pieces: Vec<_> = files.filter(|file| file.extension().is_some_and(|it| it == "changes")).collect();
    pieces.sort();
    pieces
}

#[test]
fn location_and_key_become_a_running_cluster_beside_the_original() {
    let dir = site();
    let (dir, [mut n1]) = (dir.path(), machines(dir.path()));
    let provider =
        json!({"secretbox": {"keys": [{"name": "a", "secret": "CAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAg="}]}});
    let at_rest = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": [provider]}]});
    fs::write(dir.join("at-rest.json"), at_rest.to_string()).unwrap();
    n1.start(&format!("{SHARE} --encryption-provider-config at-rest.json --emulated-version 1.35"));
    wait_for_backup(dir, &n1, FROM_SHARE);
    n1.post("/api/v1/namespaces/default/secrets", &json!({"metadata": {"name": "a"}, "data": {"a": "c2VjcmV0"}}));
    n1.admin("upgrade 1.36");
    wait_for_backup(dir, &n1, FROM_SHARE);
    wait_until("the status", || n1.admin("status").contains("Backup: share has all changes\n"));
    assert_has(&n1.get("/metrics").unwrap(), &["kontiki_backup_lag_seconds 0"]);
    assert_has(
        &run(dir, &format!("backup status {FROM_SHARE}")),
        &[&n1.cluster(), "Period:", "CAs and keys: included"],
    );
    assert_has(&fails(dir, "backup verify share"), &["it is encrypted"]);
    assert_has(&fails(dir, &format!("backup verify {FROM_SHARE} --max-age 0s --cluster 1")), &["other clusters"]);

    let port = free_port();
    let flags = format!("--data-dir new --serve -- --bind-address 127.0.0.1 --secure-port {port} {SHARE}");
    let _new = Running(command(dir, &format!("backup restore {FROM_SHARE} {flags}")).spawn().unwrap());
    let old_admin = Kubeconfig { server: format!("https://127.0.0.1:{port}"), ..n1.kubeconfig() };
    let get = |path| eventually(|| Machine::request_as(&old_admin, Method::GET, path, ""));
    assert_has(&get("/api/v1/namespaces/default/secrets/a"), &["c2VjcmV0"]);
    assert_has(&get("/version"), &["v1.36."]);
    wait_until("its backup", || run(dir, &format!("backup status {FROM_SHARE}")).matches("included").count() == 2);
    assert_has(&fails(dir, &format!("backup verify {FROM_SHARE}")), &["several clusters", &n1.cluster()]);
    wait_for_backup(dir, &n1, &format!("{FROM_SHARE} --cluster {}", n1.cluster()));
}

#[test]
fn backup_of_the_first_format_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = repository().join("tests/formats/backup-1.tar.xz");
    assert!(Command::new("tar").arg("-xf").arg(fixture).current_dir(&dir).status().unwrap().success());
    // The restore compares the hash of the state with the one in the last piece.
    let shown = run(dir.path(), &format!("backup restore {FROM_SHARE} --data-dir new"));
    assert_has(&shown, &["state of 2026-12-28T07:40:38.016660Z", "199 objects", "new/encryption.yaml"]);
    assert!(dir.path().join("new/pki/ca.key").exists());
}

#[test]
fn faulty_piece_is_named_and_the_moment_before_it_is_offered() {
    let dir = site();
    let (dir, [mut n1]) = (dir.path(), machines(dir.path()));
    n1.start(SHARE);
    for value in ["1", "2", "3"] {
        put(&n1, "a", value);
        wait_for_backup(dir, &n1, FROM_SHARE);
    }
    let all = pieces(dir, &n1.cluster());
    n1.kill();
    let [.., victim, last] = &all[..] else { panic!("{all:?}") };
    let (name, sound) = (victim.file_name().unwrap().to_str().unwrap(), fs::read(victim).unwrap());
    let faults = [
        (Some(sound[..sound.len() - 1].to_vec()), "it is damaged"),
        (Some(fs::read(last).unwrap()), "it has the contents of"),
        (Some(b"something else".to_vec()), "it is not encrypted"),
    ];
    for (content, told) in faults {
        fs::write(victim, content.unwrap()).unwrap();
        assert_has(&fails(dir, &format!("backup verify {FROM_SHARE}")), &[name, told, "The last moment before"]);
    }
    fs::remove_file(victim).unwrap();
    let error = fails(dir, &format!("backup restore {FROM_SHARE} --data-dir new"));
    assert_has(&error, &["lacks the changes from revision"]);
    let offered = error.trim().rsplit(' ').next().unwrap();
    assert!(restored(dir, &format!("{FROM_SHARE} --at {offered}"))["a"].as_str() < "3");

    // The replica finds the hole, and fills it.
    n1.start(SHARE);
    wait_for_backup(dir, &n1, FROM_SHARE);
    assert_has(&n1.get("/metrics").unwrap(), &["kontiki_backup_gaps_total 1"]);
}

#[test]
fn backup_heals_after_a_new_key_and_a_wipe_and_stops_beside_a_copy_of_its_cluster() {
    let dir = site();
    let (dir, [mut n1]) = (dir.path(), machines(dir.path()));
    n1.start("--snapshot-dir share");
    wait_for_backup(dir, &n1, "share");
    n1.kill();
    n1.start(SHARE);
    wait_for_backup(dir, &n1, FROM_SHARE);
    let shell =
        |line: &str| assert!(Command::new("sh").args(["-ec", line]).current_dir(dir).status().unwrap().success());
    assert!(n1.stop().success());
    shell("cp -a n1 copy");
    n1.start(SHARE);
    wait_for_backup(dir, &n1, FROM_SHARE);
    wait_until("the status", || n1.admin("status").contains("has all changes\n"));
    shell("rm -r share/*");
    wait_for_backup(dir, &n1, FROM_SHARE);

    n1.lose_disk();
    shell("mv copy n1; ls -R share >before");
    n1.start(&format!("{SHARE} --snapshot-interval 1s --snapshot-keep 1"));
    put(&n1, "other", "past");
    n1.wait_for("failed to take a scheduled snapshot");
    wait_until("the warning", || n1.admin("status").contains("another copy of this cluster has written"));
    shell("ls -R share | diff - before");
}

#[test]
fn any_moment_is_restored_although_replicas_die_and_requests_fail() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let (dir, s3, mut rng) = (site(), S3::start(), StdRng::seed_from_u64(seed));
    let (dir, link, mut all) = (dir.path(), Link::to(&s3), machines::<3>(dir.path()));
    let source = format!("s3://backups/a --encryption-key-file key --s3-endpoint http://{}", s3.address);
    let backup = "--snapshot-dir s3://backups/a --snapshot-encryption-key-file key --snapshot-interval 15s";
    let flags = format!("{} {backup} --snapshot-s3-endpoint {}", initial_cluster(&all.each_ref()), link.url);
    all.iter_mut().for_each(|machine| machine.spawn(&flags));
    all.iter_mut().for_each(|machine| machine.wait_for("is ready"));
    wait_for_backup(dir, &all[0], &source);
    let (mut moments, first) = (Vec::new(), now());
    for round in 0..4 {
        link.break_every([0, 3000, 50_000, u64::MAX][rng.random_range(0..4)]);
        let sender = all[0].status()["backup"]["replica"].clone();
        let victim = all.iter().position(|machine| sender == machine.name).unwrap();
        all[victim].kill();
        let writer = &all[(victim + 1) % 3];
        for step in 0..20 {
            let name = format!("m{}", rng.random_range(0..8));
            match rng.random_range(0..4) {
                0 => drop(writer.request(Method::DELETE, &format!("{MAPS}/{name}"), "")),
                _ => put(writer, &name, &format!("{round}.{step}")),
            }
            moments.push((now(), values(writer)));
        }
        if round % 2 == 0 {
            link.break_every(u64::MAX);
            wait_for_backup(dir, writer, &source);
        }
        all[victim].start(&flags);
    }
    link.break_every(u64::MAX);
    wait_for_backup(dir, &all[0], &source);
    assert_eq!(restored(dir, &source), values(&all[0]), "seed {seed}");
    for _ in 0..4 {
        let (time, expected) = &moments[rng.random_range(0..moments.len())];
        assert_eq!(&restored(dir, &format!("{source} --at {time}")), expected, "seed {seed}, {time}, since {first}");
    }
}

#[test]
fn transfers_continue_where_the_link_broke() {
    let (dir, s3) = (site(), S3::start());
    let (dir, link, [mut n1]) = (dir.path(), Link::to(&s3), machines(dir.path()));
    n1.start("");
    (0..12).for_each(|index| put(&n1, &format!("m{index}"), &"x".repeat(1_000_000)));
    assert!(n1.stop().success());
    // No connection lasts for the whole snapshot.
    link.break_every(7_000_000);
    n1.start(&format!("--snapshot-dir s3://backups --snapshot-s3-endpoint {}", link.url));
    n1.wait_for("took a scheduled snapshot");
    n1.kill();
    link.break_every(4_000_000);
    link.carried();
    assert_has(&run(dir, &format!("backup verify s3://backups --s3-endpoint {}", link.url)), &["recorded hash"]);
    let carried = link.carried();
    assert!((12_000_000..14_000_000).contains(&carried), "{carried}");
}

#[test]
fn history_and_undo_read_what_only_the_backup_has() {
    let dir = site();
    let (dir, [mut n1]) = (dir.path(), machines(dir.path()));
    n1.start(&format!("{SHARE} --history-retention 8s"));
    wait_for_backup(dir, &n1, FROM_SHARE);
    wait_for_backup(dir, &n1, FROM_SHARE);
    ["lost", "leaked"].iter().for_each(|name| put(&n1, name, "early"));
    let before = now();
    n1.request(Method::DELETE, &format!("{MAPS}/lost"), "").unwrap();
    put(&n1, "leaked", "changed");
    wait_for_backup(dir, &n1, FROM_SHARE);
    let purged = command(dir, "history cm/leaked --purge --yes --kubeconfig n1/admin.kubeconfig").output().unwrap();
    assert_has(&String::from_utf8_lossy(&purged.stderr), &["the backup in share"]);
    wait_until("the end of the retention", || {
        put(&n1, "mark", &now());
        !n1.admin("history").contains("lost")
    });
    assert_has(&n1.admin(&format!("history --since {before}")), &["lost", "DELETED"]);
    let earlier =
        n1.get(&format!("/kontiki/history/objects?resource=configmaps&name=leaked&namespace=default&at={before}"));
    assert_eq!(earlier.unwrap().contains("\"purged\":true"), purged.status.success());
    n1.admin(&format!("undo cm/lost --at {before} --yes"));
    assert_eq!(values(&n1)["lost"], "early");
}

#[test]
fn running_controllers_continue_after_a_restore() {
    const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
    const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    if Command::new("kube-controller-manager").arg("--version").output().is_err() {
        return skip("kube-controller-manager is not in PATH (tests/tools.sh installs it with micromamba)");
    }
    let dir = site();
    let (dir, [mut n1]) = (dir.path(), machines(dir.path()));
    n1.start(&format!("{SHARE} --emulated-version 1.34"));
    fs::write(dir.join("controllers"), n1.kubeconfig().to_yaml("admin")).unwrap();
    // Without leases, which would end these processes during the restore.
    let mut components = ["kube-controller-manager", "kube-scheduler"].map(|program| {
        let mut command = Command::new(program);
        command.args(["--kubeconfig=controllers", "--secure-port=0", "--leader-elect=false"]).current_dir(dir);
        command.args(program.ends_with("manager").then_some("--node-monitor-grace-period=1h"));
        Running(command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    });
    let room = json!({"cpu": "4", "memory": "4Gi", "pods": "100"});
    let ready = json!([{"type": "Ready", "status": "True"}]);
    n1.post("/api/v1/nodes", &json!({"metadata": {"name": "a"}, "status": {"allocatable": room, "conditions": ready}}));
    let labels = json!({"app": "a"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    n1.post(
        DEPLOYMENTS,
        &json!({"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": labels}, "template": template}}),
    );
    let service = json!({"selector": labels, "ports": [{"port": 80}], "publishNotReadyAddresses": true});
    n1.post("/api/v1/namespaces/default/services", &json!({"metadata": {"name": "a"}, "spec": service}));
    // Starts and ends pods as a kubelet would, until the service has that many.
    let scale = |n1: &Machine, replicas: usize| {
        let scale = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": {"replicas": replicas}});
        n1.request(Method::PUT, &format!("{DEPLOYMENTS}/a/scale"), &scale.to_string()).unwrap();
        eventually(|| {
            let pods: Value = serde_json::from_str(&n1.get("/api/v1/namespaces/default/pods").unwrap()).unwrap();
            let is_new = |pod: &&Value| pod["spec"]["nodeName"] == "a" && pod["status"]["podIP"].is_null();
            for (index, pod) in pods["items"].as_array().unwrap().iter().filter(is_new).enumerate() {
                let (mut pod, path) = (pod.clone(), pod["metadata"]["name"].as_str().unwrap());
                pod["status"]["podIP"] = format!("10.9.{replicas}.{}", index + 1).into();
                drop(n1.request(
                    Method::PUT,
                    &format!("/api/v1/namespaces/default/pods/{path}/status"),
                    &pod.to_string(),
                ));
            }
            for pod in
                pods["items"].as_array().unwrap().iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_string())
            {
                let path = format!("/api/v1/namespaces/default/pods/{}", pod["metadata"]["name"].as_str().unwrap());
                drop(n1.request(Method::DELETE, &format!("{path}?gracePeriodSeconds=0"), ""));
            }
            let slices = n1.get(SLICES).unwrap();
            (slices.matches(r#""kind":"Pod""#).count() == replicas).then_some(()).ok_or(format!("{pods}\n{slices}"))
        });
    };
    scale(&n1, 1);
    wait_for_backup(dir, &n1, FROM_SHARE);
    let before = now();
    (2..=4).for_each(|replicas| scale(&n1, replicas));
    wait_for_backup(dir, &n1, FROM_SHARE);

    n1.lose_disk();
    run(dir, &format!("backup restore {FROM_SHARE} --at {before} --data-dir n1 --name n1"));
    n1.start("");
    scale(&n1, 2);
    assert!(components.iter_mut().all(|component| component.0.try_wait().unwrap().is_none()));
}
