//! `kontiki support-bundle`: one archive that describes the cluster, to attach to a bug report.
//!
//! `collect` asks the members, `machine` checks this machine, and `archive` writes the result. Members redact their own diagnostics.
//! This command applies the same rules ([`Redactor`]) to everything else, including its own error messages.

mod archive;
mod collect;
mod machine;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use kontiki_api::time::Time;
use kontiki_arguments::OutputFile;
use kontiki_console::connection::ConnectionFlags;
use kontiki_console::describe;
use kontiki_console::output::OutputFlag;
use kontiki_operations::diagnostics::redact::Redactor;
use serde::Serialize;
use serde_json::{Value, json};

use crate::status::size;

#[derive(Args)]
#[command(
    after_help = "The bundle has the status and `top`, and each member's metrics, settings, certificate dates and recent \
    log. On a cluster machine, it also has the host checks and the state of the systemd units. \
    It contains no keys, tokens or object contents, but it does name hosts, users and objects. It needs no quorum. Its \
    manifest.json says what is missing and why.\n\n\
    Examples:\n  \
    kontiki support-bundle\n  \
    ssh n1 sudo kontiki support-bundle - > bundle.tar.gz"
)]
pub struct SupportBundleFlags {
    /// Archive to write, or - for stdout. Default: kontiki-support-TIME.tar.gz
    #[arg(value_name = "file")]
    file: Option<OutputFile>,
    /// How long to wait for a member before leaving it out
    #[arg(long, value_name = "duration", default_value = "30s", value_parser = kontiki_arguments::duration::positive)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    output: OutputFlag,
}

/// The redacted contents of an archive.
#[derive(Default)]
struct Bundle {
    /// The text of each file, by its path in the archive's directory.
    files: BTreeMap<String, String>,
    missing: Vec<Missing>,
}

/// Something that could not be collected.
#[derive(Serialize)]
struct Missing {
    /// The file or directory that is absent or incomplete.
    path: String,
    reason: String,
}

impl Bundle {
    fn add_json(&mut self, path: impl Into<String>, document: &Value) {
        self.files.insert(path.into(), format!("{document:#}\n"));
    }

    fn add_missing(&mut self, path: impl Into<String>, reason: impl Into<String>) {
        self.missing.push(Missing { path: path.into(), reason: reason.into() });
    }

    fn merge(&mut self, part: Bundle) {
        self.files.extend(part.files);
        self.missing.extend(part.missing);
    }
}

pub fn run(flags: SupportBundleFlags) -> anyhow::Result<()> {
    let now = Time::from_unix(Time::now().seconds);
    let directory = format!("kontiki-support-{}", now.to_string().replace(':', ""));
    let file = flags.file.unwrap_or_else(|| OsString::from(format!("{directory}.tar.gz")).into());
    file.reject_terminal()?;
    file.check_writable("can't write")?;

    let machine_files = machine::start(flags.timeout);
    let cluster = flags.connection.cluster();
    let collected = cluster.and_then(|cluster| kontiki_console::block_on(collect::collect(&cluster, flags.timeout)));
    let mut bundle = machine::finish(machine_files, flags.timeout);

    // The machine's files may explain why the cluster is unreachable, but they alone must not replace an earlier bundle.
    let outcome = collected.map(|cluster_files| bundle.merge(cluster_files));
    if let Err(error) = &outcome {
        if bundle.files.is_empty() || file.path().is_some_and(Path::is_file) {
            return outcome;
        }
        bundle.add_missing("members/", Redactor::default().text(&describe(error)));
    }

    let manifest = json!({
        "createdAt": now.to_string(),
        "createdBy": format!("kontiki {}", *crate::version::LINE),
        "missing": bundle.missing,
    });
    bundle.add_json("manifest.json", &manifest);

    let bytes = archive::pack(&directory, &bundle.files, now).context("failed to build the archive")?;
    archive::write(&file, &bytes).with_context(|| format!("failed to write {file}"))?;

    for Missing { path, reason } in &bundle.missing {
        eprintln!("warning: {path} is missing or incomplete: {reason}");
    }
    let summary = format!("Wrote {} files to {file} ({}).\n", bundle.files.len(), size(bytes.len() as f64));
    let report = json!({"file": file.to_string(), "bytes": bytes.len(), "missing": bundle.missing});
    flags.output.print_beside(&file, &summary, &report);
    outcome
}
