//! The scenario `stress`: workloads from incident reports, which look for performance cliffs
//! (docs/design/benchmarks.md).
//!
//! A *workload* is a function that sets up objects and clients, and then has one burst of traffic measured. A *run* is
//! one workload at one size on one control plane. Workloads with the same *environment* share a control plane.
//! A *round* runs every workload on new control planes.

mod client;
mod meter;
mod report;
mod run;
mod workloads;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::value_parser;
use kontiki_arguments::ensure_usage;
use serde_json::json;

use self::report::{Outcome, Report};
use self::run::{Run, Testbed};
use self::workloads::{CONTROLLERS, WORKLOADS, Workload};
use super::servers::{Contender, ServerOptions, Servers};
use crate::process;
use crate::rig::Need;

/// The ratio of the two sizes at which each workload runs.
const SIZE_RATIO: usize = 10;
/// The round trip between the distant follower and the other members.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(40);
/// Enough open files for the connections of any workload.
const OPEN_FILES_PER_PERCENT: u64 = 40;

#[derive(clap::Args)]
#[group(id = "stress")]
#[command(next_help_heading = "Stress scenario")]
pub struct Args {
    /// Workloads to run. Default: all. The `controllers` workload needs --kube-controller-manager
    #[arg(long = "workload", value_name = "NAME", value_delimiter = ',', value_parser = workload_names())]
    workloads: Vec<String>,
    /// Size of the workloads, in percent of the standard size. Default: 100
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u16).range(1..=500))]
    scale: Option<u16>,
    /// Exit with 1 if Kontiki misses a target
    #[arg(long)]
    strict: bool,
}

fn workload_names() -> PossibleValuesParser {
    PossibleValuesParser::new(WORKLOADS.iter().map(|workload| PossibleValue::new(workload.name).help(workload.summary)))
}

impl Args {
    pub fn validate(&self, is_selected: bool, controller_manager: Option<&Path>) -> anyhow::Result<()> {
        if is_selected {
            ensure_usage!(
                controller_manager.is_some() || !self.includes(CONTROLLERS),
                "the workload {CONTROLLERS} needs --kube-controller-manager; --workload selects other workloads"
            );
        } else {
            let has_flags = !self.workloads.is_empty() || self.scale.is_some() || self.strict;
            ensure_usage!(!has_flags, "--workload, --scale and --strict need --scenario stress");
        }
        Ok(())
    }

    fn includes(&self, workload: &str) -> bool {
        self.workloads.is_empty() || self.workloads.iter().any(|name| name == workload)
    }
}

/// The kind of control plane that a workload needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Environment {
    Default,
    /// One follower is [`DISTANT_ROUND_TRIP`] away from the other members.
    DistantFollower,
    /// Every request is audited, and Kontiki has a memory limit.
    Production,
}

impl Environment {
    const ALL: [Environment; 3] = [Environment::Default, Environment::DistantFollower, Environment::Production];

    fn name(self) -> &'static str {
        match self {
            Environment::Default => "default",
            Environment::DistantFollower => "distant-follower",
            Environment::Production => "production",
        }
    }

    async fn start(self, contender: &Contender, dir: &Path) -> anyhow::Result<Servers> {
        let mut options = ServerOptions::default();
        match self {
            Environment::Default => {}
            Environment::DistantFollower => options.needs = [Need::Distance].into(),
            Environment::Production => {
                let policy =
                    json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]});
                let policy_file = dir.join("audit-policy.json");
                std::fs::create_dir_all(dir)?;
                std::fs::write(&policy_file, policy.to_string())?;
                options.flags = vec![
                    format!("--audit-policy-file={}", policy_file.display()),
                    format!("--audit-log-path={}/{{name}}-audit.log", dir.join(contender.name).display()),
                ];
                options.kontiki_flags = vec!["--memory-limit=1Gi".into()];
            }
        }
        Servers::start_with(contender, &options, dir).await
    }
}

/// Runs the selected workloads on one control plane at a time, and prints the report.
pub async fn run(
    args: &Args,
    rounds: u32,
    contenders: &[Contender],
    controller_manager: Option<&Path>,
    dir: &Path,
) -> anyhow::Result<()> {
    let percent = args.scale.unwrap_or(100);
    process::allow_open_files(OPEN_FILES_PER_PERCENT * u64::from(percent))?;

    let mut report = Report::new(contenders.iter().map(|contender| contender.name).collect(), rounds);
    let turns = (1..=rounds).flat_map(|round| contenders.iter().map(move |contender| (round, contender)));
    for (round, contender) in turns {
        for environment in Environment::ALL {
            let is_due = |workload: &&Workload| workload.environment == environment && args.includes(workload.name);
            let workloads: Vec<&Workload> = WORKLOADS.iter().filter(is_due).collect();
            if workloads.is_empty() {
                continue;
            }

            let dir = dir.join(format!("{}-{round}", environment.name()));
            let mut testbed = Testbed {
                servers: environment.start(contender, &dir).await.context(contender.name)?,
                environment,
                dir: dir.join(contender.name),
                kontiki: contender.kontiki.clone(),
                controller_manager: controller_manager.map(Path::to_owned),
                percent,
                idle_cores: None,
            };
            for workload in workloads {
                let size = (workload.size * usize::from(percent)).div_ceil(100 * SIZE_RATIO) * SIZE_RATIO;
                let outcome = run_both_sizes(&mut testbed, workload, size).await;
                report.add(contender.name, workload, size, outcome);
            }
        }
    }

    print!("{report}");
    ensure!(report.is_complete(), "some workloads could not run");
    ensure!(!args.strict || report.meets_targets(), "Kontiki has missed a target");
    Ok(())
}

async fn run_both_sizes(testbed: &mut Testbed, workload: &Workload, size: usize) -> anyhow::Result<Outcome> {
    let mut run_at = async |size| {
        let result = async { (workload.run)(Run::prepare(testbed, workload.name, size).await?).await }.await;
        match &result {
            Ok(measurement) => eprintln!("{} {size}: {measurement}", workload.name),
            Err(error) => eprintln!("{} {size}: {error:#}", workload.name),
        }
        result
    };
    Ok(Outcome { small: run_at(size / SIZE_RATIO).await?, large: run_at(size).await? })
}
