//! The validated flags for connections to kubelets.

use std::path::PathBuf;
use std::time::Duration;

/// How to connect to kubelets.
#[derive(Debug, Clone)]
pub struct KubeletClient {
    /// Files with the client certificate and the private key. `None`: the replica issues its own certificate.
    pub files: Option<(PathBuf, PathBuf)>,
    /// File with the CAs of kubelets. `None`: the certificates of kubelets are not verified.
    pub authority_file: Option<PathBuf>,
    /// Types of node addresses in order of preference.
    pub address_types: Vec<String>,
    /// The port for nodes whose status doesn't report one.
    pub port: u16,
    /// Timeout for connecting.
    pub timeout: Duration,
}

impl Default for KubeletClient {
    fn default() -> KubeletClient {
        KubeletClient {
            files: None,
            authority_file: None,
            address_types: ["Hostname", "InternalDNS", "InternalIP", "ExternalDNS", "ExternalIP"]
                .map(Into::into)
                .into(),
            port: 10250,
            timeout: Duration::from_secs(5),
        }
    }
}
