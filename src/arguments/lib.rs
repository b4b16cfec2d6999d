//! The command-line conventions of `kontiki` and `kontiki-chaos`: output formats, durations, file arguments and usage errors.
//!
//! This crate is internal.

mod command_line;
pub mod conventions;
pub mod duration;
mod files;
mod format;
pub mod help;
pub mod secrets;
mod usage;

pub use command_line::{parse, redacted_message};
pub use files::{InputFile, OutputFile};
pub use format::Format;
pub use usage::{EXIT_USAGE, UsageError, exit_code};

/// Returns the line that a binary prints when a command fails.
pub fn error_line(message: &str) -> String {
    format!("error: {}", secrets::hide_tokens(&files::name_stdin(message)))
}
