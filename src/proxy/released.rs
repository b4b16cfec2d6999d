//! The functions of the first release that have other names now, or that use the egress of the whole process.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

pub mod websocket;

use kontiki_api::error::Result;
use kontiki_base::config::ConfigError;
use kontiki_limits::long_running::Running;
use kontiki_outgoing::released::EGRESS;
use kontiki_pki::Pair;
use tokio_util::sync::CancellationToken;

use super::client::{Backends, Permit};
use super::config::KubeletClient;

pub async fn check_host(host: &str) -> Result<String> {
    super::resolve_checked(&EGRESS, host).await
}

#[doc(hidden)]
impl Backends {
    pub fn new(
        cluster: u64,
        config: &KubeletClient,
        issued: Option<&Pair>,
        descriptors: usize,
        stopping: CancellationToken,
    ) -> std::result::Result<Backends, ConfigError> {
        Backends::through(&EGRESS, cluster, config, issued, descriptors, stopping)
    }

    pub fn place(&self, long_running: Option<Running>) -> Result<Permit> {
        self.permit(long_running)
    }
}
