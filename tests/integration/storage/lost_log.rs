//! A single replica whose files `log/*.log` were deleted.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::support::single::serve;
use crate::support::{Client, KONTIKI, free_port};

/// The revision of the cluster, and the uid of a namespace.
fn state(server: &Client) -> (u64, Value) {
    let list = server.get("/api/v1/namespaces").json();
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    (revision, list["items"][0]["metadata"]["uid"].clone())
}

#[test]
fn replica_is_refused_until_the_loss_is_accepted() {
    for signal in ["-KILL", "-TERM"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut running, server) = serve(dir.path(), &[]);
        let (seen, uid) = state(&server);
        assert!(Command::new("kill").args([signal, &running.0.id().to_string()]).status().unwrap().success());
        running.0.wait().unwrap();
        for path in fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path()) {
            if path.extension().is_some_and(|extension| extension == "log") {
                fs::remove_file(path).unwrap();
            }
        }
        let run = |args: &[&str]| Command::new(KONTIKI).args(args).arg("--data-dir").arg(dir.path()).output().unwrap();
        let port = free_port().to_string();
        let start = ["serve", "--bind-address=127.0.0.1", "--secure-port", &port];
        for args in [&["verify"][..], &start, &start, &["recover", "--abandon-quorum"]] {
            let output = run(args);
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && said.contains("kontiki recover --accept-loss"), "{args:?}: {said}");
        }
        for args in [&["recover", "--accept-loss"][..], &["verify"]] {
            let output = run(args);
            assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        }
        let (_running, server) = serve(dir.path(), &[]);
        let (revision, found) = state(&server);
        assert!(revision > seen + 1_000_000, "{revision} after {seen}");
        // A replica that stops flushes its state.
        assert!(signal == "-KILL" || found == uid, "{found} instead of {uid}");
    }
}
