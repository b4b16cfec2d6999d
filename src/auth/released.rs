//! The functions of the first release that use the egress of the whole process.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

use std::sync::Arc;

use kontiki_api::features::Gates;
use kontiki_api::field::Errors;
use kontiki_base::config::ConfigError;
use kontiki_outgoing::released::EGRESS;
use kontiki_storage::Key;
use tokio::sync::mpsc;

use crate::authenticate::OwnAuthorities;
use crate::authorization_config::{self, Member};
use crate::config::{Authentication, Authorization};
use crate::jwt::configuration::AuthenticationConfiguration;
use crate::jwt::issuers::Configuration;
use crate::jwt::rules::Rules;
use crate::nodes::NodeAuthorizer;
use crate::rbac::Rbac;
use crate::{Authenticator, Authorizer};

pub fn read(config: &Authorization, content: &[u8]) -> Result<Vec<Member>, ConfigError> {
    authorization_config::read_with(&EGRESS, config, content)
}

#[doc(hidden)]
impl Authenticator {
    pub async fn new(
        config: &Authentication,
        configuration: &Configuration,
        own: OwnAuthorities<'_>,
        service_account_key: &str,
        used_secrets: mpsc::Sender<Key>,
    ) -> Result<Authenticator, ConfigError> {
        Authenticator::through(&EGRESS, config, configuration, own, service_account_key, used_secrets).await
    }
}

#[doc(hidden)]
impl Authorizer {
    pub fn new(
        config: &Authorization,
        content: &[u8],
        rbac: Arc<Rbac>,
        start_nodes: impl Fn() -> Arc<NodeAuthorizer> + Send + Sync + 'static,
    ) -> Result<Authorizer, ConfigError> {
        Authorizer::through(&EGRESS, config, content, rbac, start_nodes)
    }
}

#[doc(hidden)]
impl Configuration {
    pub fn read(flags: &Authentication) -> Result<Configuration, ConfigError> {
        Configuration::read_with(&EGRESS, flags, Gates::default())
    }
}

#[doc(hidden)]
impl AuthenticationConfiguration {
    pub fn compile(&self, own_issuers: &[String], errors: &mut Errors) -> Vec<Rules> {
        self.compile_with(&EGRESS, own_issuers, errors)
    }
}
