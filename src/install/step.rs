//! The steps that a plan consists of. Applying a step a second time changes nothing.

use std::fmt::Debug;
use std::time::Duration;

use serde_json::Value;

use crate::cluster::ClusterApi;
use crate::machine::{Access, File, Machine, Program};

#[derive(Debug)]
pub enum Step {
    /// Announces the steps that follow.
    Phase(String),
    /// Writes a file if its content differs, and marks its readers for a restart.
    Write(File),
    Link {
        path: String,
        target: String,
    },
    /// Creates a directory if it is missing.
    Directory {
        path: String,
        access: Access,
    },
    /// Removes a file, a link or an empty directory.
    Remove(String),
    /// Runs a program that is safe to repeat.
    Run(Program),
    /// Marks a unit for a restart. It must come before the change that makes the restart necessary.
    MarkForRestart(&'static str),
    /// Enables and starts a unit, or restarts it if it is marked. Doesn't wait until the unit is ready.
    Start(&'static str),
    /// Disables and stops a unit.
    Stop(&'static str),
    /// Creates an object in the collection at the URL path `collection`. An existing object keeps the operator's edits.
    Create {
        collection: String,
        object: Value,
    },
    Task(Box<dyn Task>),
}

impl Step {
    pub fn task(task: impl Task + 'static) -> Step {
        Step::Task(Box::new(task))
    }
}

/// A step that depends on what it finds when its turn comes, such as a wait or a guarded membership change.
pub trait Task: Debug {
    /// What the task does, for `--dry-run` and errors, such as "wait until the node n1 is Ready".
    fn describe(&self) -> String;
    fn run(&self, effects: &Effects<'_>) -> anyhow::Result<()>;
}

/// What steps act on.
#[derive(Clone, Copy)]
pub struct Effects<'a> {
    pub machine: &'a dyn Machine,
    pub cluster: &'a dyn ClusterApi,
    /// The time limit for each wait.
    pub timeout: Duration,
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_secs(20);

impl Effects<'_> {
    /// Repeats `attempt` until it succeeds, and now and then reports why it hasn't. Fails with the last error after the time limit.
    pub fn wait<T>(&self, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let start = self.machine.elapsed();
        let mut next_report = REPORT_INTERVAL;
        loop {
            let error = match attempt() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };

            let waited = self.machine.elapsed() - start;
            if waited >= self.timeout {
                return Err(error.context(format!("timed out after {} s", waited.as_secs())));
            }
            if waited >= next_report {
                self.machine.report(&format!("  still waiting: {}", kontiki_console::describe(&error)));
                next_report = waited + REPORT_INTERVAL;
            }
            self.machine.sleep(POLL_INTERVAL);
        }
    }
}
