//! The checks of `tests/run` can fail: skipped tests and linters.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::support::{repository, skip};

#[test]
fn skipped_test_is_listed_and_fails_in_ci() {
    let dir = tempfile::tempdir().unwrap();
    let list = dir.path().join("skipped");
    let passes = |ci: &str| {
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.args(["--exact", "harness::faults_of_new_scripts_are_found"]).env_remove("LINTERS");
        test.env("CI", ci).env("KONTIKI_SKIPPED", &list).output().unwrap().status.success()
    };
    assert!(passes(""));
    let expected =
        "integration::harness::faults_of_new_scripts_are_found: $LINTERS is not set (tests/tools.sh sets it)\n";
    assert_eq!(std::fs::read_to_string(&list).unwrap(), expected);
    assert!(!passes("true"));
}

#[test]
fn faults_of_new_scripts_are_found() {
    let Some(_) = skip::tool("LINTERS") else { return };
    const UNTYPED: &str = "def double(x):\n    return 2 * x\n";
    let dir = tempfile::tempdir().unwrap();
    for (name, mode, text) in [
        ("tests/unused.py", 0o644, "import os\n"),
        ("tests/untyped.py", 0o644, UNTYPED),
        ("tests/tool", 0o755, &format!("#!/usr/bin/env python3\n{UNTYPED}")),
        ("deploy/untyped.py", 0o644, UNTYPED),
        ("deploy/unquoted", 0o755, "#!/bin/sh\nls $1\n"),
        ("deploy/sourced.sh", 0o644, "ls $1\n"),
        // Exempt.
        ("deploy/env.sh", 0o644, "ls $1\n"),
    ] {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
    }
    let output = Command::new(repository().join("tests/lint")).arg(dir.path()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let mut failed: Vec<_> = errors.lines().filter_map(|line| line.strip_prefix("tests/lint: FAILED ")).collect();
    failed.sort_unstable();
    let expected = [
        "mypy: deploy/untyped.py",
        "mypy: tests/tool",
        "ruff: tests/unused.py",
        "shellcheck: deploy/sourced.sh",
        "shellcheck: deploy/unquoted",
    ];
    assert_eq!((output.status.code(), failed), (Some(1), expected.to_vec()), "{errors}");
}
