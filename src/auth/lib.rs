//! Authentication and authorization: the user of a request, and that user's permissions.
//!
//! The credentials of a request are removed from its headers once they are verified, so that nothing behind
//! authentication can forward them.

pub mod administration;
mod answers;
pub mod authenticate;
pub mod authorization_config;
pub mod authorize;
mod bootstrap_tokens;
pub mod certificates;
pub mod escalation;
pub mod explain;
mod external_signer;
mod front_proxy;
pub mod impersonate;
pub mod informer;
pub mod jwt;
pub mod legacy_tokens;
mod metrics;
pub mod nodes;
pub mod rbac;
pub mod relayed;
pub mod service_accounts;
mod token_cache;
mod token_webhook;
pub mod tokens;
pub mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_api::kinds::names;
use percent_encoding::percent_decode_str;

pub use authenticate::{Authenticator, Peer};
pub use authorize::{Attributes, Authorizer, Decision};
pub use webhook::Opinions;

pub const MASTERS: &str = "system:masters";
pub const AUTHENTICATED: &str = "system:authenticated";
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
pub const ANONYMOUS: &str = "system:anonymous";
/// The prefix of service accounts' user names, `system:serviceaccount:NAMESPACE:NAME`.
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The key in a user's extra data that identifies the credential.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The authenticated user of a request, like `user.Info` of kube-apiserver.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
    /// The sender of the request, if the user is impersonated.
    pub impersonated_by: Option<Arc<User>>,
}

impl User {
    /// The name under which connections, memory and threads are limited. The service accounts of a namespace share one,
    /// because its editors can create any number of them. Those of the control plane have their own.
    pub fn tenant(&self) -> &str {
        match split_account(&self.name) {
            Some((namespace, name)) if namespace != "kube-system" => &self.name[..self.name.len() - name.len()],
            _ => &self.name,
        }
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// The user that a service account is, without credentials.
    pub fn of_account(namespace: &str, name: &str) -> User {
        let groups = account_groups(namespace);
        User { name: format!("{ACCOUNT_PREFIX}{namespace}:{name}"), groups, ..User::default() }
    }

    /// The node of the pod that a service account's token belongs to.
    pub fn pod_node(&self) -> Option<&str> {
        split_account(&self.name)?;
        match self.extra.get("authentication.kubernetes.io/node-name")?.as_slice() {
            [node] if names::dns_subdomain(node).is_empty() => Some(node),
            _ => None,
        }
    }

    /// Adds the group `system:authenticated`, unless the credentials already say whether the user is authenticated.
    fn authenticated(mut self) -> User {
        if self.name != ANONYMOUS && !self.in_group(AUTHENTICATED) && !self.in_group(UNAUTHENTICATED) {
            self.groups.push(AUTHENTICATED.to_owned());
        }
        self
    }
}

/// Splits the user name of a service account into namespace and name.
pub fn split_account(user_name: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user_name.strip_prefix(ACCOUNT_PREFIX)?.split_once(':')?;
    (names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty()).then_some((namespace, name))
}

/// The groups of the service accounts in a namespace.
fn account_groups(namespace: &str) -> Vec<String> {
    vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]
}

/// Decodes the key of an extra header, which is percent-encoded. An invalid encoding is taken literally.
fn unescape(key: &str) -> String {
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
    match key.split('%').skip(1).all(is_escape) {
        true => percent_decode_str(key).decode_utf8_lossy().into_owned(),
        false => key.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_account_refuses_other_user_names() {
        assert_eq!(split_account("system:serviceaccount:dev:default"), Some(("dev", "default")));
        assert_eq!(split_account("system:serviceaccount:dev:my.app"), Some(("dev", "my.app")));
        for name in ["dev:default:zz", "dev:", ":default", "dev", "a.b:default", "dev:Default"] {
            assert_eq!(split_account(&format!("{ACCOUNT_PREFIX}{name}")), None, "{name}");
        }
        assert_eq!(split_account("dev:default"), None);
    }

    #[test]
    fn only_service_accounts_are_on_a_node() {
        let mut user = User::of_account("dev", "driver");
        assert_eq!(user.pod_node(), None);
        user.extra.insert("authentication.kubernetes.io/node-name".to_owned(), vec!["n1".to_owned()]);
        assert_eq!(user.pod_node(), Some("n1"));
        user.name = "bob".to_owned();
        assert_eq!(user.pod_node(), None);
    }

    #[test]
    fn invalid_percent_encoding_is_taken_literally() {
        assert_eq!(unescape("example.com%2fscopes"), "example.com/scopes");
        assert_eq!(unescape("a%2fb%zz"), "a%2fb%zz");
    }
}
