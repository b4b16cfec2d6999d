//! The user of a request.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_api::cache::HeapSize;
use kontiki_api::kinds::names;

pub const MASTERS: &str = "system:masters";
pub const AUTHENTICATED: &str = "system:authenticated";
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
pub const ANONYMOUS: &str = "system:anonymous";
/// The prefix of nodes' user names.
pub const NODE_PREFIX: &str = "system:node:";
/// The prefix of service accounts' user names, `system:serviceaccount:NAMESPACE:NAME`.
pub const ACCOUNT_PREFIX: &str = "system:serviceaccount:";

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

#[doc(hidden)]
impl HeapSize for User {
    fn heap_bytes(&self) -> usize {
        let User { name, uid, groups, extra, impersonated_by } = self;
        name.heap_bytes() + uid.heap_bytes() + groups.heap_bytes() + extra.heap_bytes() + impersonated_by.heap_bytes()
    }
}

/// [`User::tenant`] for a user name.
#[doc(hidden)]
pub fn tenant_of(user: &str) -> &str {
    match split_account(user) {
        Some((namespace, name)) if namespace != "kube-system" => &user[..user.len() - name.len()],
        _ => user,
    }
}

impl User {
    /// The name under which the user's connections, memory and threads are limited. All service accounts of a namespace are one
    /// tenant, `system:serviceaccount:NAMESPACE:`, because its editors can create any number of them. Any other user, including a
    /// service account in `kube-system`, is a tenant of its own.
    pub fn tenant(&self) -> &str {
        tenant_of(&self.name)
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// The user name and groups of a service account, without the attributes that a token adds.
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
    pub fn authenticated(mut self) -> User {
        if self.name != ANONYMOUS && !self.in_group(AUTHENTICATED) && !self.in_group(UNAUTHENTICATED) {
            self.groups.push(AUTHENTICATED.to_owned());
        }
        self
    }
}

/// Splits the user name of a service account into namespace and name.
pub fn split_account(user_name: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user_name.strip_prefix(ACCOUNT_PREFIX)?.split_once(':')?;
    // The validators return lists of errors.
    let is_valid = names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty();
    is_valid.then_some((namespace, name))
}

/// The groups of the service accounts in a namespace.
pub fn account_groups(namespace: &str) -> Vec<String> {
    vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]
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
}
