//! The flags, the confirmation and the output of `kontiki reset`.

use std::mem::discriminant;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kontiki_arguments::{InputFile, ensure_usage};
use kontiki_console::connection::Cluster;
use kontiki_console::output::OutputFlag;
use kontiki_console::terminal::confirm;
use kontiki_pki::kubeconfig::Kubeconfig;
use serde_json::json;

use super::{Options, files, gather, plan};
use crate::apply::{apply, preview};
use crate::cluster::ClusterClient;
use crate::machine::{LocalMachine, Machine};
use crate::paths;
use crate::step::{Effects, Step};

/// How long to wait for the cluster to confirm a change.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
#[command(after_help = "Backups, their keys and persistent volumes are never deleted.\n\n\
    Examples:\n  \
    kontiki reset --dry-run\n  \
    kontiki reset\n  \
    # Also delete the data and keys\n  \
    kontiki reset --delete-data --yes")]
pub struct ResetFlags {
    /// Delete the data and keys that this reset and earlier resets have moved aside
    #[arg(long)]
    delete_data: bool,
    /// Continue even if the cluster doesn't answer or would lose its quorum, or if pods can't be stopped
    #[arg(long)]
    force: bool,
    /// Don't ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Only show the changes
    #[arg(long)]
    dry_run: bool,
    /// An administrator's kubeconfig, for removing the member and the Node. Default: that of this machine's replica
    #[arg(long, value_name = "file")]
    kubeconfig: Option<InputFile>,
    #[command(flatten)]
    output: OutputFlag,
}

impl ResetFlags {
    /// Ignores `$KUBECONFIG`, which may be for another cluster. A machine with damaged credentials can still be reset.
    fn administrator(&self) -> Result<Option<Kubeconfig>> {
        match &self.kubeconfig {
            Some(file) => Kubeconfig::read(&file.path()?).map(Some).context("--kubeconfig"),
            None => Ok(Kubeconfig::read(Path::new(paths::ADMIN_KUBECONFIG)).ok()),
        }
    }
}

pub fn run(flags: ResetFlags) -> Result<()> {
    let asks = !flags.yes && !flags.dry_run;
    ensure_usage!(
        !(asks && flags.kubeconfig.as_ref().is_some_and(InputFile::is_stdin)),
        "stdin can't supply both the kubeconfig and the confirmation: add --yes or --dry-run"
    );
    let _lock = LocalMachine::lock()?;
    let machine = LocalMachine::new();
    let administrator = flags.administrator()?;
    let is_administrator = administrator.is_some();
    // This client fails over to another replica once ours has left.
    let cluster = administrator.map(Cluster::new).map(ClusterClient::with).unwrap_or_default();
    let effects = Effects { machine: &machine, cluster: &cluster, timeout: CLUSTER_TIMEOUT };

    let mut facts = gather(&effects)?;
    // A kubelet's credentials can read its Node, but not delete it.
    facts.owns_node &= is_administrator;
    let plan = plan(&facts, Options { force: flags.force, delete_data: flags.delete_data })?;
    let changes = preview(&plan.steps, &machine)?;
    plan.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));

    let mut text = if plan.steps.is_empty() {
        "This machine is not part of a cluster.\n".to_owned()
    } else if flags.dry_run {
        format!("{}\nNothing was changed.\n", changes.join("\n"))
    } else {
        if asks {
            ask(&plan.steps)?;
            // An unfinished join can complete in the background while the question is open.
            let is_unchanged = discriminant(&gather(&effects)?.standing) == discriminant(&facts.standing);
            ensure!(is_unchanged, "the cluster has changed meanwhile, so nothing was reset: repeat the command");
        }
        apply(&plan.steps, &effects)?;
        "This machine was reset.\n".to_owned()
    };

    let aside = files::all_aside_directories(&machine)?;
    if !aside.is_empty() && !flags.delete_data {
        text += "Its old data and keys are in these directories. `kontiki reset --delete-data` deletes them.\n";
        text.extend(aside.iter().map(|directory| format!("  {directory}\n")));
    }
    for secret in [paths::BACKUP_KEY, paths::BACKUP_ENVIRONMENT] {
        if machine.exists(secret)? {
            text += &format!("{secret} stays, and gives access to the backup.\n");
        }
    }
    let report = json!({"dryRun": flags.dry_run, "changes": changes, "movedAside": aside, "warnings": plan.warnings});
    flags.output.print(&text, &report);
    Ok(())
}

/// Shows only the tasks, because the many routine steps would bury them.
fn ask(steps: &[Step]) -> Result<()> {
    eprintln!("A reset stops Kontiki's services on this machine. It will:");
    for step in steps {
        if let Step::Task(task) = step {
            eprintln!("  - {}", task.describe());
        }
    }
    confirm("Continue?")
}
