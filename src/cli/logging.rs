//! The log of `kontiki serve` and `kontiki balancer`.

use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;

const LOGS: &str = "Logs flags";

#[derive(Args)]
pub struct Logging {
    /// Log level: 3 logs requests, 6 adds debug messages, 8 adds traces
    #[arg(short, long = "v", value_name = "Level", default_value_t = 0, help_heading = LOGS)]
    v: u32,
    /// Log format
    #[arg(long, value_name = "string", default_value = "text", help_heading = LOGS)]
    logging_format: LogFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl Logging {
    /// Logs to stderr. `RUST_LOG` overrides `-v`.
    pub fn start(&self) {
        // Raft reports requests after its shutdown as errors.
        let level = match self.v {
            0..3 => "info,openraft=error,openraft::raft=off",
            3..6 => "info,openraft=error,openraft::raft=off,kontiki::http=debug",
            6..8 => "info,kontiki=debug,kontiki_raft=debug,kontiki_storage=debug",
            _ => "debug,kontiki=trace,kontiki_raft=trace,kontiki_storage=trace",
        };
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
        // Reporting a failure to write to stderr would panic.
        let builder =
            tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).log_internal_errors(false);
        match self.logging_format {
            LogFormat::Text => builder.with_ansi(false).init(),
            LogFormat::Json => builder.json().init(),
        }
    }
}
