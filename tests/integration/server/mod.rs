//! The process: its command line, its connections, its metrics and traces.

mod bootstrap;
mod cli;
mod flags;
mod logging;
mod monitoring;
mod serve;
mod tracing;
