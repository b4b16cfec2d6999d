//! What all commands of both binaries have in common: exit codes, `-`, and errors without tokens. The unit test
//! `commands_follow_the_conventions` of each binary checks the types of all flags.

use std::fs;
use std::io::{Seek, Write};
use std::path::Path;
use std::process::Command;

use crate::support::{KONTIKI, assert_has};

/// Runs a command line and checks its exit code. Returns stdout after a success, and stderr after a failure.
#[track_caller]
fn run(dir: &Path, line: &str, stdin: &str, exit_code: i32) -> String {
    let mut input = tempfile::tempfile().unwrap();
    input.write_all(stdin.as_bytes()).and_then(|()| input.rewind()).unwrap();
    let mut words = line.split(' ');
    let mut command = Command::new(Path::new(KONTIKI).with_file_name(words.next().unwrap()));
    command.args(words).current_dir(dir).env("TMPDIR", dir).env("KUBECONFIG", "missing").stdin(input);

    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{line}: {output:?}");
    assert!(exit_code == 0 || output.stdout.is_empty(), "{line}: {output:?}");
    String::from_utf8(if exit_code == 0 { output.stdout } else { output.stderr }).unwrap()
}

/// The commands that a help text lists, under any heading.
fn subcommands(help: &str) -> Vec<&str> {
    let sections = help.lines().skip_while(|line| !line.starts_with("Usage:")).take_while(|line| *line != "Options:");
    let names = sections.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| name.starts_with(char::is_lowercase) && *name != "help").collect()
}

#[test]
fn every_command_has_the_documented_exit_codes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut pending = vec!["kontiki".to_owned(), "kontiki-chaos".to_owned()];
    let mut visited = Vec::new();
    while let Some(command) = pending.pop() {
        let help = run(dir, &format!("{command} --help"), "", 0);
        assert_has(&run(dir, &format!("{command} --no-such-flag"), "", 2), &["error: "]);

        let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap();
        let only_needs_a_cluster = usage.ends_with(&format!("{command} [OPTIONS]")) && help.contains("$KUBECONFIG");
        let changes_this_machine = ["kontiki init", "kontiki join", "kontiki reset"].contains(&command.as_str());
        if only_needs_a_cluster && !changes_this_machine && help.contains("--output") {
            assert_has(&run(dir, &format!("{command} -o yaml"), "", 1), &["error: "]);
        }
        pending.extend(subcommands(&help).iter().map(|name| format!("{command} {name}")));
        visited.push(command);
    }
    assert_has(&visited.join("\n"), &["kontiki backup prune", "kontiki version", "kontiki-chaos drill"]);
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
}

#[test]
fn usage_errors_come_before_any_work() {
    let dir = tempfile::tempdir().unwrap();
    for (line, expected) in [
        ("kontiki serve --data-dir -", "needs a path"),
        ("kontiki serve --data-dir d --snapshot-dir -", "needs a path"),
        ("kontiki serve --data-dir d --config - --join https://127.0.0.1:1 --token-file -", "both read stdin"),
        ("kontiki balancer --kubeconfig k --cache-file -", "needs a path"),
        ("kontiki pki init --pki-dir -", "needs a path"),
        ("kontiki kubeconfig --pki-dir - scheduler", "needs a path"),
        ("kontiki snapshot restore file --data-dir -", "needs a path"),
        ("kontiki backup status -", "needs a path"),
        ("kontiki envtest -", "needs a path"),
        ("kontiki manual -", "needs a path"),
        ("kontiki audit query - -", "both read stdin"),
        ("kontiki-chaos cluster --dir -", "needs a path"),
        ("kontiki-chaos drill pause --report - --history -", "both write to stdout"),
        ("kontiki-chaos drill pause --report a --history a", "the same file"),
        ("kontiki-chaos drill pause --hold 5s --kubeconfig k --report missing/a", "--report missing/a"),
        ("kontiki-chaos drill pause --delay 1500 --jitter 2s", "--jitter 2000 exceeds --delay 1500"),
    ] {
        assert_has(&run(dir.path(), line, "", 2), &[expected]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{line}");
    }
}

#[test]
fn contradictory_flags_keep_their_released_exit_code() {
    let dir = tempfile::tempdir().unwrap();
    for (line, expected) in [
        ("kontiki undo namespace/a --since 1h", "need --user"),
        ("kontiki history --since 1h --until 2h", "is after --until"),
        ("kontiki revoke lift nothing", "expected key/ID"),
        ("kontiki-chaos load --kubeconfig k --nodes 1 --ca-key k --node-memory", "needs --pid"),
        ("kontiki-chaos compare --scenario memory --objects 0", "needs --objects"),
    ] {
        assert_has(&run(dir.path(), line, "", 1), &[expected]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{line}");
    }
}

#[test]
fn errors_call_stdin_by_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let error = run(dir.path(), "kontiki status --kubeconfig -", "clusters: [", 1);
    assert!(error.contains("stdin") && !error.contains("/proc/"), "{error}");
}

#[test]
fn dash_reads_stdin() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let events = "{\"stage\":\"ResponseComplete\"}\n".repeat(2);
    assert_eq!(run(dir, "kontiki audit query - -o json", &events, 0), events);
    assert_eq!(run(dir, "kontiki audit query - -o yaml", &events, 0), "---\nstage: ResponseComplete\n".repeat(2));
    assert_has(&run(dir, "kontiki serve --config -", "typo: 1", 2), &["stdin: unknown key \"typo\""]);
    assert_has(&run(dir, "kontiki-chaos check -", "", 1), &["stdin has no history"]);
}

#[test]
fn no_error_shows_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let secret = "5f1c9ab7e20d48c6b3a97e15d0c8f24a";
    let valid = format!("0a1b2c3d.{secret}.{}", "c0".repeat(32));
    let serve = "kontiki serve --data-dir d --join https://127.0.0.1:1";
    for token in [valid.replace("24a.", "2-a."), valid.replace('.', ","), valid[..41].to_owned()] {
        for (line, stdin) in [
            (format!("{serve} --token {token}"), String::new()),
            (format!("{serve} --tokn={token}"), String::new()),
            (format!("{serve} --token{token}"), String::new()),
            (format!("{serve} --token-file {token}"), String::new()),
            (format!("{serve} {token}"), String::new()),
            (format!("{serve} --config -"), format!("token: {token}")),
            (format!("{serve} --config -"), format!("{token}: token")),
            (format!("kontiki pki init --pki-dir {token}"), String::new()),
            (format!("kontiki-chaos {token}"), String::new()),
        ] {
            let message = run(dir.path(), &line, &stdin, 2);
            assert!(!message.contains(&secret[..8]), "{line}: {message}");
        }
    }
    assert!(!run(dir.path(), &format!("{serve} --token password"), "", 2).contains("password"));

    for token in [valid.replacen('.', ",", 1), valid.replacen('.', "", 1), valid[9..].to_owned()] {
        let message = run(dir.path(), &format!("kontiki token delete {token}"), "", 1);
        assert!(message.contains("expected a join token") && !message.contains(&secret[..8]), "{message}");
    }
}
