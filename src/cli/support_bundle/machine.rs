//! Collects the files that describe the machine on which the command runs: its host checks and its units.

use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kontiki_console::describe;
use kontiki_install::host::support;
use kontiki_install::machine::LocalMachine;
use kontiki_operations::diagnostics::redact::Redactor;
use serde_json::{Value, json};

use super::Bundle;

/// A file that is being collected on its own thread, because a hung mount or systemd can block it forever.
pub(super) struct PendingFile {
    path: &'static str,
    content: Receiver<Result<Value>>,
}

/// Starts to collect the files. There are none unless this is a cluster machine.
pub(super) fn start(time_limit: Duration) -> Vec<PendingFile> {
    if !support::is_cluster_machine(&LocalMachine::new()) {
        return Vec::new();
    }
    vec![
        spawn("machine/units.json", || Ok(json!(support::unit_states(&LocalMachine::new())?))),
        spawn("machine/checks.json", move || redacted_checks(time_limit)),
    ]
}

/// Waits for the files, for at most `time_limit` in total.
pub(super) fn finish(files: Vec<PendingFile>, time_limit: Duration) -> Bundle {
    let started = Instant::now();
    let mut bundle = Bundle::default();
    for PendingFile { path, content } in files {
        let received = content.recv_timeout(time_limit.saturating_sub(started.elapsed()));
        match received.ok().with_context(|| format!("no result in {time_limit:?}")).flatten() {
            Ok(document) => bundle.add_json(path, &document),
            Err(error) => bundle.add_missing(path, Redactor::default().text(&describe(&error))),
        }
    }
    bundle
}

fn spawn(path: &'static str, collect: impl FnOnce() -> Result<Value> + Send + 'static) -> PendingFile {
    let (sender, content) = mpsc::channel();
    std::thread::spawn(move || sender.send(collect()));
    PendingFile { path, content }
}

fn redacted_checks(time_limit: Duration) -> Result<Value> {
    let mut inspection = support::host_checks(time_limit)?;
    // A partly hidden command must not be run.
    inspection.report.problems.iter_mut().for_each(|problem| problem.commands.clear());

    let mut document = json!(inspection);
    Redactor::keeping([inspection.name]).document(&mut document);
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_or_failed_file_does_not_cost_the_others() {
        let (_hung, content) = mpsc::channel();
        let finished = |path, result| {
            let (sender, content) = mpsc::channel();
            sender.send(result).expect("the receiver exists");
            PendingFile { path, content }
        };
        let files = vec![
            PendingFile { path: "hung", content },
            finished("failed", Err(anyhow::anyhow!("invalid token zq8planted"))),
            finished("complete", Ok(json!(1))),
        ];

        let bundle = finish(files, Duration::from_millis(1));
        assert_eq!(Vec::from_iter(bundle.files.keys()), ["complete"]);
        let reasons = Vec::from_iter(bundle.missing.iter().map(|missing| missing.reason.as_str()));
        assert_eq!(reasons, ["no result in 1ms", "invalid token [hidden]"]);
    }
}
