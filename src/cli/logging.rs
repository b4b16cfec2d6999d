//! The log of `kontiki serve` and `kontiki balancer`.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::PanicHookInfo;

use anyhow::Context;
use clap::{Args, ValueEnum};
use kontiki_base::stderr;
use kontiki_operations::diagnostics::recent_log;
use kontiki_server::log_level::SetLevel;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{self, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, reload};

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
    /// Logs to stderr, without ever waiting for it. `RUST_LOG` overrides `-v`.
    pub fn start(&self) -> anyhow::Result<()> {
        self.install(None).map(drop)
    }

    /// Like [`Logging::start`], and also keeps recent lines for support bundles. Returns a function that changes the level.
    pub(crate) fn start_for_member(&self) -> anyhow::Result<SetLevel> {
        self.install(Some(RecentLogLayer))
    }

    fn install(&self, recent_log: Option<RecentLogLayer>) -> anyhow::Result<SetLevel> {
        stderr::start().context("failed to start the logging thread")?;
        std::panic::set_hook(Box::new(report_panic));

        let requested = std::env::var(EnvFilter::DEFAULT_ENV).ok();
        let requested = requested.and_then(|directives| EnvFilter::try_new(with_crate_targets(&directives)).ok());
        // A disabled log statement never takes this layer's lock: `tracing` caches the verdict until the next reload.
        let (filter, handle) = reload::Layer::new(requested.unwrap_or_else(|| filter_for(self.v)));

        // tracing-subscriber would print its internal errors directly to stderr, which can block.
        let output = tracing_subscriber::fmt::layer().with_writer(|| stderr::Writer).log_internal_errors(false);
        let output = match self.logging_format {
            LogFormat::Text => output.with_ansi(false).boxed(),
            LogFormat::Json => output.json().boxed(),
        };
        tracing_subscriber::registry().with(output).with(recent_log).with(filter).init();

        Ok(Box::new(move |level| {
            if let Err(error) = handle.reload(filter_for(level)) {
                tracing::error!(%error, "failed to change the log level");
            }
        }))
    }
}

/// The filter for a value of `-v`.
fn filter_for(level: u32) -> EnvFilter {
    // `openraft::raft` is off at low levels, because it logs requests after its shutdown as errors.
    EnvFilter::new(match level {
        0..3 => "info,openraft=error,openraft::raft=off",
        3..6 => "info,openraft=error,openraft::raft=off,kontiki::http=debug",
        6..8 => "info,kontiki=debug,kontiki_raft=debug,kontiki_storage=debug",
        _ => "debug,kontiki=trace,kontiki_raft=trace,kontiki_storage=trace",
    })
}

/// Passes events to [`recent_log`].
struct RecentLogLayer;

impl<S: Subscriber> Layer<S> for RecentLogLayer {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        recent_log::record(event);
    }
}

/// Makes `RUST_LOG` directives for earlier releases, such as `kontiki::server=debug`, apply to the crates that the module has become.
fn with_crate_targets(directives: &str) -> String {
    let renamed =
        directives.replace("kontiki::replica::virtual_ip", "kontiki_virtual_ip").replace("kontiki::", "kontiki_");
    let split_off = renamed.replace("kontiki_server", "kontiki_operations");
    // Of two directives for one target, the later one applies.
    format!("{split_off},{directives},{renamed}")
}

/// Prints a panic like the standard library's hook, but through the log's thread, because a direct write to stderr can block.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    if let Some(location) = panic.location() {
        recent_log::record_panic(location);
    }
    eprintln!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    if backtrace.status() == BacktraceStatus::Captured {
        eprint!("stack backtrace:\n{backtrace}");
    }
    // The process may be about to abort.
    stderr::flush();
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn module_paths_of_earlier_releases_select_crates() {
        let filter = EnvFilter::new(with_crate_targets("warn,kontiki::server=debug,kontiki::http=debug"));
        tracing::subscriber::with_default(tracing_subscriber::fmt().with_env_filter(filter).finish(), || {
            assert!(tracing::enabled!(target: "kontiki_server::listen", Level::DEBUG));
            assert!(tracing::enabled!(target: "kontiki_operations::members", Level::DEBUG));
            assert!(tracing::enabled!(target: "kontiki::http", Level::DEBUG));
            assert!(!tracing::enabled!(target: "kontiki_replica", Level::DEBUG));
        });
    }
}
