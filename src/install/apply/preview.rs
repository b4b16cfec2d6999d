//! Describes a plan for `--dry-run`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use kontiki_api::object::Fields;
use similar::TextDiff;

use super::{is_done, restart_marker};
use crate::machine::{Access, File, Machine, Program};
use crate::step::Step;
use crate::units;

/// Describes the changes that [`apply`](super::apply) would make, line by line. Public files come with a diff.
pub fn preview(steps: &[Step], machine: &dyn Machine) -> Result<Vec<String>> {
    let mut preview = Preview {
        machine,
        lines: Vec::new(),
        written: BTreeMap::new(),
        marked: BTreeSet::new(),
        started: BTreeSet::new(),
    };
    steps.iter().try_for_each(|step| preview.add(step))?;
    Ok(preview.lines)
}

/// Remembers what earlier steps would have done, so that later steps are described relative to that.
struct Preview<'a> {
    machine: &'a dyn Machine,
    lines: Vec<String>,
    /// File contents by path.
    written: BTreeMap<&'a str, &'a str>,
    marked: BTreeSet<&'static str>,
    started: BTreeSet<&'static str>,
}

impl<'a> Preview<'a> {
    fn add(&mut self, step: &'a Step) -> Result<()> {
        match step {
            Step::Phase(title) => self.lines.push(format!("{title}:")),
            Step::Write(file) => self.write(file)?,
            _ if is_done(step, self.machine)? => {}
            Step::Link { path, target } => self.show(&format!("link {path} to {target}")),
            Step::Directory { path, .. } => self.show(&format!("create the directory {path}")),
            Step::Remove(path) if self.written.contains_key(path.as_str()) || self.machine.exists(path)? => {
                self.show(&format!("remove {path}"));
            }
            Step::Remove(_) => {}
            Step::Run(program) => self.show(&format!("run {program}")),
            Step::MarkForRestart(unit) => self.marked.extend([*unit]),
            Step::Start(unit) => self.start(unit)?,
            Step::Stop(unit) => self.show(&format!("disable and stop {unit}")),
            Step::Create { collection, object } => {
                let name = object.text_at(&["metadata", "name"]);
                self.show(&format!("create {collection}/{name}, unless it exists"));
            }
            Step::Task(task) => self.show(&task.describe()),
        }
        Ok(())
    }

    fn show(&mut self, change: &str) {
        self.lines.push(format!("  {change}"));
    }

    fn write(&mut self, file: &'a File) -> Result<()> {
        let current = match self.written.insert(&file.path, &file.content) {
            Some(planned) => Some(planned.to_owned()),
            None => self.machine.read(&file.path)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
        };
        if current.as_ref() == Some(&file.content) {
            return Ok(());
        }

        self.marked.extend(&file.readers);
        if file.access != Access::Public {
            self.show(&format!("write {} (private, content not shown)", file.path));
            return Ok(());
        }

        self.show(&format!("write {}", file.path));
        let diff = TextDiff::from_lines(current.as_deref().unwrap_or_default(), file.content.as_str());
        let diff = diff.unified_diff().context_radius(0).missing_newline_hint(false).to_string();
        self.lines.extend(diff.lines().filter(|line| !line.starts_with("@@")).map(|line| format!("    {line}")));
        Ok(())
    }

    fn start(&mut self, unit: &'static str) -> Result<()> {
        let is_first_start = self.started.insert(unit);
        let is_marked = self.marked.remove(unit) || self.machine.exists(&restart_marker(unit))?;
        if is_first_start && units::state(self.machine, unit)? != "active" {
            self.show(&format!("enable and start {unit}"));
        } else if is_marked {
            self.show(&format!("restart {unit}"));
        } else if !self.machine.run(&Program::new("systemctl", ["is-enabled", unit]))?.succeeded() {
            self.show(&format!("enable {unit}"));
        }
        Ok(())
    }
}
