//! `kontiki undo`: brings back objects as they were at a time, with requests to the Kubernetes API.
//!
//! `select` reads the earlier objects from the history, `plan` compares them with the current ones, and `apply` writes.
//! `rules` has what is special about single kinds, and `collector` keeps the garbage collector from deleting the objects
//! again. Nothing is remembered between runs: a plan that follows an interruption consists of what is still missing.

mod apply;
mod collector;
mod plan;
mod rules;
mod select;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use kontiki_api::time::Time;
use serde_json::json;

use super::history::archive::Archive;
use super::history::types::identify;
use super::kubeconfig::KubeconfigFlag;
use super::output::OutputFlag;
use super::pool::Pool;
use super::terminal::confirm;
use super::{duration, moment, table};
use plan::{Action, Step};

/// More objects with the same action, resource and note share a row of the plan, unless something is lost with them.
const MAX_SIMILAR_ROWS: usize = 10;

#[derive(Args)]
#[command(after_help = "Examples:\n  \
    # A namespace with its contents, as it was before its deletion\n  \
    kontiki undo namespace/shop\n\n  \
    # A definition with its objects; only show the plan\n  \
    kontiki undo crd/widgets.example.com --dry-run\n\n  \
    # Take back the changes of the last ten minutes\n  \
    kontiki undo configmap/settings -n shop --at 10m --overwrite")]
pub struct UndoFlags {
    /// The objects, named as for kubectl. Their contents and dependents come back with them
    #[arg(required = true, value_name = "KIND/NAME")]
    objects: Vec<String>,
    /// The namespace of the objects. Default: that of the kubeconfig
    #[arg(short, long, value_name = "string")]
    namespace: Option<String>,
    /// Go back to this time, or this far, for example 2026-01-02T15:04:05Z or 10m. Default: just before the deletion began
    #[arg(long, value_name = "time", value_parser = moment)]
    at: Option<Time>,
    /// Also write the earlier version over objects that have changed or were created again
    #[arg(long)]
    overwrite: bool,
    /// Bring back custom objects with their status. By default, their controllers compute it again
    #[arg(long)]
    keep_status: bool,
    /// Print the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Carry out the plan without asking
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
    /// How long to wait for each of: a deletion in progress, a webhook or server that fails, the garbage collector
    #[arg(long, value_name = "duration", default_value = "2m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    kubeconfig: KubeconfigFlag,
    #[command(flatten)]
    output: OutputFlag,
}

pub fn run(flags: UndoFlags) -> anyhow::Result<()> {
    super::block_on(undo(&flags))
}

async fn undo(flags: &UndoFlags) -> anyhow::Result<()> {
    let archive = Archive::new(&flags.kubeconfig.read()?);
    let mut targets = Vec::new();
    for text in &flags.objects {
        ensure!(text.contains('/'), "{text:?} is not of the form KIND/NAME");
        targets.push(identify(&archive, text, flags.namespace.as_deref()).await?);
    }
    let at = match flags.at {
        Some(at) => at,
        None => select::before_deletion(&archive, &targets).await?,
    };
    let selection = select::select(&archive, &targets, at).await?;
    let access = archive.access();
    let pool = Pool::new(&access);
    let mut steps = plan::plan(&archive, &pool, selection, flags).await?;

    let writes = steps.iter().filter(|step| step.action.writes()).count();
    let asks = writes > 0 && !flags.dry_run && !flags.yes;
    let plan = format!("Back to {}:\n\n{}\n{}\n", at.to_micro_string(), rows(&steps), summary(&steps));
    if flags.output.is_text() {
        print!("{plan}");
    } else if asks {
        eprint!("{plan}");
    }
    if asks {
        confirm("Carry out this plan?")?;
    }
    let mut text = String::new();
    if writes > 0 && !flags.dry_run {
        let planned: Vec<_> = steps.iter().map(|step| (step.action, step.note.clone())).collect();
        apply::apply(&pool, &mut steps, flags.timeout).await;
        let differing = steps.iter().zip(planned).filter(|(step, plan)| (step.action, &step.note) != (plan.0, &plan.1));
        let differing: Vec<_> = differing.map(|(step, _)| step).collect();
        if !differing.is_empty() {
            text = format!("\nNot as planned:\n\n{}", rows(differing));
        }
        text += &format!("\nDone: {}\n", summary(&steps));
    }
    flags.output.print(&text, &json!({ "at": at.to_micro_string(), "dryRun": flags.dry_run, "objects": steps }));
    let failed = steps.iter().filter(|step| step.action == Action::Failed).count();
    let at = at.to_micro_string();
    ensure!(failed == 0, "{failed} of the objects failed; remove the cause and repeat the command with --at {at}");
    Ok(())
}

fn rows<'s>(steps: impl IntoIterator<Item = &'s Step>) -> String {
    let mut similar: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for Step { id, action, note, .. } in steps.into_iter().filter(|step| step.action != Action::Unchanged) {
        similar.entry((*action, &id.resource, &id.namespace, note)).or_default().push(&id.name);
    }
    let rows = similar.into_iter().flat_map(|((action, resource, namespace, note), names)| {
        let names = match names.len() {
            count
                if count > MAX_SIMILAR_ROWS && !matches!(action, Action::Overwrite | Action::Skip | Action::Failed) =>
            {
                vec![format!("({count} objects)")]
            }
            _ => names.into_iter().map(str::to_owned).collect(),
        };
        let namespace = if namespace.is_empty() { "-" } else { namespace };
        let row = move |name| [action.name().to_owned(), resource.clone(), namespace.to_owned(), name, note.clone()];
        names.into_iter().map(row)
    });
    table(["ACTION", "RESOURCE", "NAMESPACE", "NAME", "NOTE"], rows)
}

fn summary(steps: &[Step]) -> String {
    let mut counts: BTreeMap<Action, usize> = BTreeMap::new();
    steps.iter().for_each(|step| *counts.entry(step.action).or_default() += 1);
    counts.iter().map(|(action, count)| format!("{} {count}", action.name())).collect::<Vec<_>>().join(", ")
}
