//! The validated flags of admission.

use std::path::PathBuf;

/// The enabled admission plugins.
#[derive(Debug, Clone, Default)]
pub struct Admission {
    /// Plugins to enable in addition to the defaults.
    pub enable: Vec<String>,
    pub disable: Vec<String>,
    pub configuration_file: Option<PathBuf>,
}
