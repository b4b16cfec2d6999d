//! Carries out a plan, or shows what it would change.

mod preview;

use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_api::object::Fields;

pub use self::preview::preview;
use crate::machine::{Entry, File, Machine, Program};
use crate::step::{Effects, Step};
use crate::{paths, units};

/// Longer than the `TimeoutStopSec` of any of our units.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Applies the steps in order, and stops at the first failure. Nothing is undone: the caller repeats the command to continue.
pub fn apply(steps: &[Step], effects: &Effects<'_>) -> Result<()> {
    for step in steps {
        if !is_done(step, effects.machine)? {
            perform(step, effects)?;
        }
    }
    Ok(())
}

/// Whether a plan that writes these files of a unit would restart the unit.
pub fn needs_restart(machine: &dyn Machine, unit: &str, files: impl IntoIterator<Item = File>) -> Result<bool> {
    for file in files {
        if !is_done(&Step::Write(file), machine)? {
            return Ok(true);
        }
    }
    machine.exists(&restart_marker(unit))
}

/// Whether the file system already has what the step would create.
fn is_done(step: &Step, machine: &dyn Machine) -> Result<bool> {
    Ok(match step {
        Step::Write(file) => machine.read(&file.path)?.as_deref() == Some(file.content.as_bytes()),
        Step::Link { path, target } => machine.entry(path)? == Some(Entry::Link { target: target.clone() }),
        Step::Directory { path, .. } => machine.exists(path)?,
        _ => false,
    })
}

fn perform(step: &Step, effects: &Effects<'_>) -> Result<()> {
    let Effects { machine, cluster, .. } = *effects;
    match step {
        Step::Phase(title) => {
            machine.report(&format!("[{:>3}s] {title}", machine.elapsed().as_secs()));
            Ok(())
        }
        Step::Write(file) => {
            // The marks come first. After the write, a repeated command would no longer see the change.
            file.readers.iter().try_for_each(|unit| mark_for_restart(machine, unit))?;
            machine.write(file)
        }
        Step::Link { path, target } => machine.link(path, target),
        Step::Directory { path, access } => machine.create_dir(path, *access),
        Step::Remove(path) => machine.remove(path),
        Step::Run(program) => machine.output(program).map(drop),
        Step::MarkForRestart(unit) => mark_for_restart(machine, unit),
        Step::Start(unit) => start(machine, unit),
        Step::Stop(unit) => {
            machine.output(&Program::new("systemctl", ["disable", "--now", unit]).timeout(STOP_TIMEOUT)).map(drop)
        }
        Step::Create { collection, object } => {
            let path = format!("{collection}/{}", object.text_at(&["metadata", "name"]));
            // A second Service with a fixed cluster IP is invalid rather than a duplicate, so look first.
            let create = || if cluster.get(&path)?.is_some() { Ok(()) } else { cluster.create(collection, object) };
            effects.wait(create).with_context(|| format!("failed to create {path}"))
        }
        Step::Task(task) => task.run(effects).with_context(|| format!("failed to {}", task.describe())),
    }
}

fn restart_marker(unit: &str) -> String {
    format!("{}/{unit}", paths::PENDING_RESTARTS_DIR)
}

fn mark_for_restart(machine: &dyn Machine, unit: &str) -> Result<()> {
    machine.write(&File::new(restart_marker(unit), ""))
}

fn start(machine: &dyn Machine, unit: &str) -> Result<()> {
    let systemctl = |arguments: &[&str]| machine.output(&Program::new("systemctl", arguments.iter().copied()));
    systemctl(&["enable", "--no-reload", unit])?;

    let is_marked = machine.exists(&restart_marker(unit))?;
    if is_marked || units::state(machine, unit)? != "active" {
        systemctl(&["daemon-reload"])?;
        systemctl(&[if is_marked { "restart" } else { "start" }, "--no-block", unit])?;
        machine.remove(&restart_marker(unit))?;
    }
    Ok(())
}
