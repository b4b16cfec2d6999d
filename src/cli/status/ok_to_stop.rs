//! `kontiki ok-to-stop`: whether a machine can be stopped now. `kontiki_operations::applications::stop` makes the decision.

use anyhow::{Context, bail};
use clap::Args;
use kontiki_console::connection::ConnectionFlags;
use kontiki_console::terminal::inline;
use kontiki_operations::applications::STOP;
use kontiki_operations::applications::stop::{Check, ControlPlane, Impact, Safety, decide};
use kontiki_operations::status::CHECK;
use kontiki_operations::status::finding::label;
use kontiki_server::config::hostname;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::answer::Status;
use super::tolerance::{Tolerance, voter_health};

const CAVEAT: &str =
    "This check reserves nothing, so stop one machine at a time. It doesn't know whether the pods fit on other nodes.";

#[derive(Args)]
#[command(
    after_help = "Exits with status 1 if stopping the machine would make things worse, or if the cluster can't tell.\n\
    The check reserves nothing, and doesn't know whether the machine's pods fit on other nodes.\n\n\
    Examples:\n  \
    kontiki ok-to-stop\n  \
    kontiki ok-to-stop n2 -o json"
)]
pub struct OkToStopFlags {
    /// The machine's member name, node name or host name [default: this machine's host name]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    machine: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<kontiki_arguments::Format>,
}

#[derive(Serialize)]
struct Report {
    machine: String,
    members: Vec<String>,
    nodes: Vec<String>,
    result: Safety,
    checks: Vec<Check>,
    caveat: &'static str,
}

pub fn run(flags: OkToStopFlags) -> anyhow::Result<()> {
    let machine = flags.machine.or_else(hostname).context("can't read the host name: pass the machine's name")?;
    let cluster = flags.connection.cluster()?;
    let query = format!("{CHECK}=true&{STOP}={}", utf8_percent_encode(&machine, NON_ALPHANUMERIC));
    let cannot_tell = format!("can't tell whether it is safe to stop {machine}");
    let response = kontiki_console::block_on(cluster.status(&query));
    let report = response.and_then(|response| Report::of(&machine, response)).context(cannot_tell.clone())?;

    match flags.output {
        Some(format) => print!("{}", format.document(&serde_json::to_value(&report)?)),
        None => print!("{}", report.text()),
    }

    let failed: Vec<&str> =
        report.checks.iter().filter(|check| check.result != Safety::Safe).map(|check| check.name.as_str()).collect();
    match report.result {
        Safety::Safe => Ok(()),
        Safety::Unknown => bail!("{cannot_tell} ({})", failed.join(", ")),
        Safety::Unsafe => bail!("it is not safe to stop {machine} ({})", failed.join(", ")),
    }
}

impl Report {
    fn of(machine: &str, mut response: Value) -> anyhow::Result<Report> {
        super::add_lag(&mut response);
        let status = Status::read(&response).context("can't parse the status response")?;
        let replica = &status.reported_by;
        let impact = match response.get(STOP) {
            None => {
                bail!("{replica} runs an older Kontiki version. `kontiki status --check` checks only the control plane")
            }
            Some(Value::Null) => bail!("{replica} has no quorum, lags or is busy: run `kontiki status`"),
            Some(impact) => Impact::deserialize(impact).context("can't parse the status response")?,
        };

        let control_plane = ControlPlane {
            has_quorum: Tolerance::of(&status).has_quorum,
            voters: voter_health(&status),
            virtual_ip: status.summary.virtual_ip.as_ref(),
            findings: status.findings(),
        };
        let checks = decide(&control_plane, &impact);
        let result = checks.iter().map(|check| check.result).min().unwrap_or(Safety::Unknown);
        Ok(Report {
            machine: machine.to_owned(),
            members: impact.members,
            nodes: impact.nodes,
            result,
            checks,
            caveat: CAVEAT,
        })
    }

    fn text(&self) -> String {
        let list = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let heading =
            format!("Machine {} (member: {}; node: {})", self.machine, list(&self.members), list(&self.nodes));
        let rows = self.checks.iter().map(|check| [check.name.clone(), label(check.result), check.reason.clone()]);
        let table = kontiki_console::table(["CHECK", "RESULT", "REASON"], rows);
        let verdict = if self.result == Safety::Safe {
            format!("It is safe to stop {} now.\n", inline(&self.machine))
        } else {
            String::new()
        };
        format!("{}\n\n{table}\n{verdict}{CAVEAT}\n", inline(&heading))
    }
}
