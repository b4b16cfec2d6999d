//! Snapshots that a cluster takes by itself, and clusters that are restored from them.

use std::fs;
use std::process::Command;

use kontiki::credentials::kubeconfig::Kubeconfig;
use serde_json::Value;

use crate::support::s3::{CREDENTIALS, S3};
use crate::support::single::{get, serve};
use crate::support::{Cluster, KONTIKI, eventually, wait_until};

const LAST_SUCCESS: &str = "kontiki_snapshot_last_success_timestamp_seconds ";

fn last_success(replica: &Kubeconfig) -> u64 {
    let metrics = get(replica, "/metrics");
    metrics.lines().find_map(|line| line.strip_prefix(LAST_SUCCESS)).unwrap_or("0").parse().unwrap()
}

fn kontiki(arguments: &[&str]) -> String {
    let output = Command::new(KONTIKI).args(arguments).envs(CREDENTIALS).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn another_replica_continues_with_encrypted_snapshots_in_s3() {
    let s3 = S3::start();
    let scratch = tempfile::tempdir().unwrap();
    let key = scratch.path().join("key");
    fs::write(&key, "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=").unwrap();
    let (key, endpoint) = (key.to_str().unwrap(), format!("http://{}", s3.address));
    let flags = [
        "--snapshot-dir=s3://backups/clusters/a",
        "--snapshot-interval=1s",
        "--snapshot-keep=2",
        &format!("--snapshot-encryption-key-file={key}"),
        &format!("--snapshot-s3-endpoint={endpoint}"),
    ];
    let cluster = Cluster::start_with(3, &flags, &CREDENTIALS);
    cluster.kubectl(&["create", "configmap", "kept", "--from-literal=a=b"]);
    let status = get(&Kubeconfig::read(&cluster.kubeconfig).unwrap(), "/kontiki/status");
    let status: Value = serde_json::from_str(&status).unwrap();
    let admin = fs::read_to_string(&cluster.kubeconfig).unwrap();
    let replicas: Vec<(String, Kubeconfig)> = status["replicas"]
        .as_array()
        .unwrap()
        .iter()
        .map(|replica| {
            let name = replica["name"].as_str().unwrap();
            let url = replica["clientURL"].as_str().unwrap();
            let own = cluster.file(name, &admin.replace(&cluster.server, url));
            (name.to_owned(), Kubeconfig::read(&own).unwrap())
        })
        .collect();
    // Every replica knows of the last snapshot, whoever took it.
    wait_until("a snapshot", || replicas.iter().all(|(_, replica)| last_success(replica) > 0));

    let took = |name: &str| {
        let log = fs::read_to_string(cluster.dir.path().join(format!("cluster/{name}.log"))).unwrap();
        log.contains("took a scheduled snapshot")
    };
    let (index, _) = replicas.iter().enumerate().find(|(_, (name, _))| took(name)).expect("one has taken it");
    let killed = Command::new("kill").args(["-KILL", &cluster.pids[index].to_string()]).status().unwrap();
    assert!(killed.success());
    let (_, other) = &replicas[(index + 1) % 3];
    let before = last_success(other);
    wait_until("the next snapshot", || last_success(other) > before + 1);

    // One more can exist for a moment, until the oldest is deleted.
    let snapshots = || s3.objects().into_iter().filter(|name| name.ends_with(".snapshot")).collect::<Vec<_>>();
    let objects = eventually(|| Some(snapshots()).filter(|objects| objects.len() == 2).ok_or("two snapshots"));
    drop(cluster);
    let newest = snapshots().into_iter().max().unwrap_or_else(|| objects[0].clone());
    assert!(newest.starts_with("clusters/a/kontiki-"), "{newest}");
    let source = [&format!("s3://backups/{newest}"), "--encryption-key-file", key, "--s3-endpoint", &endpoint];
    let shown = kontiki(&[&["snapshot", "status"], &source[..]].concat());
    assert!(shown.contains("objects"), "{shown}");
    let data = scratch.path().join("restored");
    kontiki(&[&["snapshot", "restore", "--data-dir", data.to_str().unwrap()], &source[..]].concat());
    let (_running, server) = serve(&data, &[]);
    assert!(get(&server, "/api/v1/namespaces/default/configmaps/kept").contains(r#""a":"b""#));
}

#[test]
fn newest_snapshots_in_a_directory_are_kept() {
    let scratch = tempfile::tempdir().unwrap();
    let (data, backups) = (scratch.path().join("data"), scratch.path().join("backups"));
    let directory = format!("--snapshot-dir={}", backups.display());
    let (running, server) = serve(&data, &[&directory, "--snapshot-interval=1s", "--snapshot-keep=2"]);
    let names = || {
        let entries = fs::read_dir(&backups).into_iter().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    let first = eventually(|| names().into_iter().find(|name| name.ends_with(".snapshot")).ok_or("a snapshot"));
    wait_until("its replacement", || !names().contains(&first));
    assert!(last_success(&server) > 0);
    drop(running);
    // A snapshot that was interrupted just now is incomplete.
    let complete: Vec<_> = names().into_iter().filter(|name| name.ends_with(".snapshot")).collect();
    assert!((2..=3).contains(&complete.len()), "{complete:?}");
    let restored = scratch.path().join("restored");
    for name in &complete {
        let file = backups.join(name);
        kontiki(&["snapshot", "status", file.to_str().unwrap()]);
    }
    let newest = backups.join(&complete[complete.len() - 1]);
    kontiki(&["snapshot", "restore", newest.to_str().unwrap(), "--data-dir", restored.to_str().unwrap()]);
    let (_running, server) = serve(&restored, &[]);
    assert!(get(&server, "/api/v1/namespaces/kube-system").contains("kube-system"));
}
