//! The cluster owns its release of Kubernetes, as in `docs/releases.md`.

use serde_json::{Value, json};

use super::joining::{back_up, restore};
use super::machine::{Machine, command, initial_cluster, machines, run};
use crate::support::assert_has;

#[track_caller]
fn assert_serves(machine: &Machine, minor: &str) {
    let version: Value = serde_json::from_str(&machine.get("/version").unwrap()).unwrap();
    assert_eq!([&version["minor"], &version["emulationMinor"]], [minor, minor]);
    assert_has(&machine.get("/metrics").unwrap(), &[&format!("git_version=\"v1.{minor}.")]);
    assert_has(&machine.log(), &[&format!("serves Kubernetes v1.{minor}.")]);
    let policies = machine.get("/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicies");
    assert_eq!(policies.is_ok(), minor >= "36", "{policies:?}");
    let status = machine.status();
    assert_eq!(status["settings"]["emulated-version"], json!([format!("1.{minor}")]));
    assert_eq!(status["settingDifferences"], json!([]));
}

#[test]
fn release_stays_through_restarts_joins_and_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2] = machines(dir.path());
    n1.start("--emulated-version 1.34");
    assert_serves(&n1, "34");
    n1.kill();
    assert_has(&n1.refused("--emulated-version 1.35"), &["serves Kubernetes 1.34", "--emulated-version=1.34"]);
    // 1.36 has this gate, and 1.34 doesn't.
    assert_has(&n1.refused("--feature-gates ConstrainedImpersonation=true"), &["unrecognized", "Kubernetes 1.34"]);
    n1.start("");
    assert_serves(&n1, "34");

    let invitation = n1.invitation();
    let error = n2.refused(&format!("{invitation} --emulated-version kube=1.36"));
    assert_has(&error, &["--emulated-version", "the cluster has 1.34, this replica has 1.36"]);
    assert_eq!(n1.members().len(), 1);
    n2.join(&invitation);
    assert_serves(&n2, "34");

    back_up(dir.path(), &n2);
    n1.kill();
    n2.lose_disk();
    restore(dir.path(), &n2);
    assert_has(&n2.refused("--emulated-version 1.36"), &["serves Kubernetes 1.34"]);
    n2.start("");
    assert_serves(&n2, "34");
}

#[test]
fn cluster_without_the_flag_has_the_default_release_for_good() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("");
    assert_serves(&n1, "36");
    n1.kill();
    assert_has(&n1.refused("--emulated-version 1.37"), &["serves Kubernetes 1.36"]);
    n1.start("--emulated-version=kube=1.36");
    assert_serves(&n1, "36");
}

#[test]
fn founder_with_another_release_does_not_serve() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, mut n2, mut n3] = machines(dir.path());
    run(dir.path(), "pki init --pki-dir pki");
    let members = initial_cluster(&[&n1, &n2, &n3]);
    n1.spawn(&format!("{members} --emulated-version 1.37"));
    n2.start(&format!("{members} --emulated-version 1.37"));
    assert_has(&n2.log(), &["Kubernetes 1.37 is a preview"]);
    assert_has(&n3.refused(&format!("{members} --emulated-version 1.35")), &["serves Kubernetes 1.37"]);
    n3.start(&format!("{members} --emulated-version 1.37"));
    assert_serves(&n3, "37");
}

#[test]
fn releases_that_are_not_served_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (value, told) in [
        ("1.33", "1.34 to 1.37, and not 1.33"),
        ("1.38", "1.34 to 1.37, and not 1.38"),
        ("latest", "is not a release"),
        ("other=1.36", "is not a release"),
        ("1.34,kube=1.35", "several releases"),
    ] {
        let output = command(dir.path(), &format!("serve --data-dir d --emulated-version {value}")).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{value}");
        assert_has(&String::from_utf8_lossy(&output.stderr), &["--emulated-version", told]);
    }
    assert!(!dir.path().join("d").exists());
}
