//! Error reporting for services that repeat their work every few seconds.

use crate::machine::Machine;

/// Logs a job's error once, and again only when the error changes.
#[derive(Default)]
pub struct ErrorLog {
    last_error: Option<String>,
}

impl ErrorLog {
    /// `job` completes the sentence "failed to …".
    pub fn record(&mut self, machine: &dyn Machine, job: &str, result: anyhow::Result<()>) {
        let error = result.err().map(|error| kontiki_console::describe(&error));
        if error == self.last_error {
            return;
        }
        machine.report(&match &error {
            Some(error) => format!("error: failed to {job}, and will keep trying: {error}"),
            None => format!("able to {job} again"),
        });
        self.last_error = error;
    }
}
