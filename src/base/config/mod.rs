//! Errors in flags, and the files that flags name.

pub mod fields;
pub mod file;

/// An invalid flag, with a suggested fix.
#[derive(Debug, thiserror::Error)]
#[error("{flag}: {problem}; {fix}")]
pub struct ConfigError {
    pub flag: &'static str,
    pub problem: String,
    pub fix: String,
}
