//! The validated flags for connections to kubelets.

use std::path::PathBuf;
use std::time::Duration;

/// The timeout of Go's dialer. kube-apiserver accepts `--kubelet-timeout`, but never applies it.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Timeout for connecting, and again for the TLS handshake. Zero selects the defaults, which are no shorter than
    /// kube-apiserver's.
    pub timeout: Duration,
}

impl KubeletClient {
    pub(crate) fn connect_timeout(&self) -> Duration {
        if self.timeout.is_zero() { DEFAULT_TIMEOUT } else { self.timeout }
    }

    /// The TLS handshake timeout of exec, attach and other upgrades. By default, they wait as long as their client does.
    pub(crate) fn upgrade_handshake_timeout(&self) -> Duration {
        if self.timeout.is_zero() { Duration::MAX } else { self.timeout }
    }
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
            timeout: Duration::ZERO,
        }
    }
}
