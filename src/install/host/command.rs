//! `kontiki check`.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use kontiki_console::output::OutputFlag;

use super::problem::error_summary;
use super::{Check, InspectOptions, Inspection, Installation, inspect};
use crate::cluster::ClusterClient;
use crate::machine::LocalMachine;
use crate::step::Effects;

#[derive(Args)]
pub struct CheckArgs {
    /// Address to check, on a machine that `kontiki init` or `join` hasn't set up
    #[arg(long, value_name = "ip")]
    address: Option<Ipv4Addr>,
    /// Run only the host checks, and start no test pod
    #[arg(long, conflicts_with = "timeout")]
    host_only: bool,
    /// Report the errors of these checks as warnings
    #[arg(long, value_name = "name", value_delimiter = ',')]
    ignore_check: Vec<Check>,
    /// How long to wait for the test pod and its connections
    #[arg(long, value_name = "duration", default_value = "45s", value_parser = kontiki_arguments::duration::positive)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputFlag,
}

impl CheckArgs {
    pub fn run(self) -> Result<()> {
        let effects =
            Effects { machine: &LocalMachine::new(), cluster: &ClusterClient::default(), timeout: self.timeout };
        let options = InspectOptions { address: self.address, host_only: self.host_only, ignored: self.ignore_check };
        let inspection = inspect(&effects, &options)?;

        self.output.print(&render(&inspection), &serde_json::to_value(&inspection)?);
        if let Some(summary) = error_summary(&inspection.report.problems) {
            bail!(summary);
        }
        Ok(())
    }
}

fn render(inspection: &Inspection) -> String {
    let address = inspection.address.map(|ip| format!(" ({ip})")).unwrap_or_default();
    let purpose = if inspection.installation == Installation::None { " for use as a replica and node" } else { "" };
    let heading = format!("Checked {}{address}{purpose}.", inspection.name);
    [heading].into_iter().chain(inspection.report.lines()).map(|line| line + "\n").collect()
}
