//! Replays the recorded transcripts of kube-apiserver.

mod common;

use std::path::Path;
use std::process::Command;

use common::Cluster;
use serde_json::Value;

#[test]
fn transcripts_are_answered_as_recorded() {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/replay.py");
    let dir = tempfile::tempdir().expect("a directory");
    let tokens = dir.path().join("tokens.csv");
    std::fs::write(&tokens, "admin-token,admin,admin-uid,system:masters\nusertoken,bob,bob-uid,devs\n")
        .expect("tokens");
    let flag = format!("--token-auth-file={}", tokens.display());
    // The same settings as for the recording.
    let nodes = ["--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction"];
    let cluster = Cluster::start(1, &[&flag, nodes[0], nodes[1]]);
    let results = dir.path().join("results.json");
    let mut command = Command::new("python3");
    command.arg(&program).args(["--server", &cluster.server, "--admin-token", "admin-token"]);
    let output =
        command.args(["--user-token", "usertoken", "-q", "-v", "--json"]).arg(&results).output().expect("python3");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    let text = std::fs::read(&results).unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    let found: Value = serde_json::from_slice(&text).expect("results");
    let scenarios = found["scenarios"].as_array().expect("scenarios").iter();
    let failed: Vec<&Value> = scenarios.filter(|one| one["passed"] != true).map(|one| &one["name"]).collect();
    assert!(failed.is_empty(), "these scenarios are not answered as recorded: {failed:#?}");
}
