//! Short drills: faults under load must not lose or duplicate anything.

#[path = "common/browser.rs"]
mod browser;
mod common;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Output};
use std::sync::Mutex;

/// One drill at a time, because each runs three replicas and its own load.
static SEQUENTIAL: Mutex<()> = Mutex::new(());

/// The exit code of a drill that this machine doesn't support, but also of a usage error.
const EXIT_UNSUPPORTED: i32 = 2;

/// The faults that a drill has left out because of this machine, with the reasons. An error if the drill has failed.
fn unsupported(faults: &[&str], output: &Output) -> Result<Vec<String>, ExitStatus> {
    let errors = String::from_utf8_lossy(&output.stderr);
    let skipped = errors.lines().filter_map(|line| line.strip_prefix("SKIPPED "));
    let skipped: Vec<String> = skipped.map(str::to_owned).collect();
    let is_skipped = |fault: &&str| skipped.iter().any(|line| line.starts_with(&format!("{fault}: ")));
    let expected = if faults.iter().all(is_skipped) { EXIT_UNSUPPORTED } else { 0 };
    if output.status.code() == Some(expected) { Ok(skipped) } else { Err(output.status) }
}

/// Injects the faults in turn, on one cluster.
fn drill(faults: &[&str], rounds: usize, more: &[&str]) {
    let _one = SEQUENTIAL.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let output = Command::new(common::program("kontiki-chaos"))
        .arg("drill")
        .args(faults)
        .args(["--repeat", &rounds.to_string(), "--hold", "1500", "--clients", "6", "--watchers", "4"])
        .args(more)
        .output()
        .expect("kontiki-chaos");
    let text = format!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
    println!("{text}");
    let skipped = unsupported(faults, &output).unwrap_or_else(|status| panic!("the drill has failed ({status})"));
    skipped.iter().for_each(|reason| common::skip::skip(reason));
}

#[test]
fn usage_error_is_not_taken_for_an_unsupported_fault() {
    // Without PATH there is no C compiler, which this fault needs.
    let run = |fault: &str| {
        let mut command = Command::new(common::program("kontiki-chaos"));
        let output = command.args(["drill", fault]).env("PATH", "/nonexistent").output().expect("kontiki-chaos");
        assert_eq!(output.status.code(), Some(EXIT_UNSUPPORTED));
        unsupported(&[fault], &output)
    };
    assert!(run("slow-disk").is_ok_and(|skipped| skipped[0].contains("needs a C compiler")));
    assert!(run("renamed").is_err());
}

#[test]
fn killed_leader_loses_no_write() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let report = dir.path().join("report.html");
    drill(&["kill-leader"], 3, &["--report", &report.display().to_string()]);
    check_report(&report);
}

/// Opens the report of a successful drill in a browser.
fn check_report(path: &Path) {
    let mut browser = browser::Browser::start();
    let mut backgrounds = Vec::new();
    for (width, scheme) in [(1200, "light"), (400, "dark")] {
        browser.open(path, width, scheme);
        let sent = browser.events.iter().filter(|event| event["method"] == "Network.requestWillBeSent");
        let urls: Vec<&str> = sent.filter_map(|event| event["params"]["request"]["url"].as_str()).collect();
        assert!(urls.iter().all(|url| url.starts_with("file:") || url.starts_with("data:")), "{urls:?}");
        let overflow = browser.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth");
        assert_eq!(overflow, 0, "at a width of {width}");
        backgrounds.push(browser.evaluate("getComputedStyle(document.body).backgroundColor"));
        browser.evaluate("document.querySelector('#in').click(); document.querySelector('#all').click()");
        let problems = ["Runtime.exceptionThrown", "Runtime.consoleAPICalled", "Log.entryAdded"];
        let problems: Vec<_> =
            browser.events.iter().filter(|event| problems.iter().any(|p| event["method"] == *p)).collect();
        assert!(problems.is_empty(), "{problems:?}");
        // The chart contains the color of acknowledged writes.
        let drawn = browser.evaluate(
            "(() => {
                const canvas = document.querySelector('canvas');
                const pen = canvas.getContext('2d');
                const pixels = new Uint32Array(pen.getImageData(0, 0, canvas.width, canvas.height).data.buffer);
                pen.fillStyle = getComputedStyle(document.documentElement).getPropertyValue('--write');
                pen.fillRect(0, 0, 1, 1);
                const [write] = new Uint32Array(pen.getImageData(0, 0, 1, 1).data.buffer);
                return pixels.filter(pixel => pixel === write).length;
            })()",
        );
        assert!(drawn.as_u64() > Some(100), "{drawn} pixels of writes");
    }
    assert_ne!(backgrounds[0], backgrounds[1]);
    let text = browser.evaluate("document.body.innerText");
    let text = text.as_str().expect("text");
    for expected in ["Passed: kill-leader, 3 rounds", "killed", "leads, term", "Acknowledged writes", "--seed"] {
        assert!(text.contains(expected), "{expected} is missing in:\n{text}");
    }
}

#[test]
fn killed_and_suspended_replicas_lose_no_write() {
    drill(&["kill-follower", "restart-all", "pause"], 3, &[]);
}

#[test]
fn planned_changes_cause_no_errors() {
    drill(&["rolling-restart", "transfer", "churn"], 3, &[]);
}

/// `tests/nightly` runs this with an earlier release. Here, the new binary is a script that records its starts.
#[test]
fn replicas_are_upgraded_one_by_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let new = dir.path().join("new");
    let kontiki = common::program("kontiki");
    let script = format!("#!/bin/sh\necho \"$1 $3\" >>\"$0.starts\"\nexec '{}' \"$@\"\n", kontiki.display());
    std::fs::write(&new, script).expect("a script");
    std::fs::set_permissions(&new, PermissionsExt::from_mode(0o755)).expect("a script");
    drill(&["transfer"], 3, &["--upgrade-to", &new.display().to_string()]);
    let starts = std::fs::read_to_string(new.with_extension("starts")).expect("the new binary has run");
    let mut upgraded: Vec<&str> = starts.lines().filter_map(|line| line.strip_prefix("serve ")).collect();
    upgraded.sort_unstable();
    assert_eq!(upgraded, ["n1", "n2", "n3"]);
}

#[test]
fn lost_replica_is_replaced() {
    drill(&["replace"], 1, &[]);
}

#[test]
fn partitions_lose_no_write() {
    drill(&["isolate-leader", "isolate-follower", "one-way", "cut-link"], 4, &[]);
}

#[test]
fn disk_and_clock_faults_lose_no_write() {
    drill(&["slow-disk", "failed-sync", "full-disk", "power-cut", "clock-jump"], 5, &[]);
}
