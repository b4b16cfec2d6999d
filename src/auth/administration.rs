//! Permissions to administer replicas. A snapshot contains every secret of the cluster, and a replica that joins
//! receives its private keys. So these permissions are separate from all others: paths below `/kontiki/` are resources
//! of the API group `kontiki`, and a rule only grants them if it names the group and the resource. Wildcards don't
//! match, and authorization webhooks can't grant them, because many allow somebody everything.

use super::authorize::ResourceOrPath;
use super::rbac::Rule;
use super::{MASTERS, User};

/// The API group of the resources below `/kontiki/`.
pub const GROUP: &str = "kontiki";
const ROOT: &str = "/kontiki/";

/// Returns the verb and the target that a request to a path is authorized by. `/kontiki/RESOURCE[/NAME[/ACTION]]` is a
/// resource.
pub fn target<'a>(verb: &'a str, path: &'a str) -> (&'a str, ResourceOrPath<'a>) {
    let Some(rest) = path.strip_prefix(ROOT) else { return (verb, ResourceOrPath::Path(path)) };
    let mut parts = rest.trim_end_matches('/').split('/');
    let resource = parts.next().unwrap_or_default();
    let name = parts.next().unwrap_or_default();
    let verb = match verb {
        "head" => "get",
        "post" => "create",
        verb => verb,
    };
    (verb, ResourceOrPath::Resource { group: GROUP, resource, subresource: "", namespace: "", name })
}

/// Whether a rule grants any of these permissions.
pub fn is_named_by(rule: &Rule) -> bool {
    rule.api_groups.iter().any(|group| group == GROUP)
}

/// Whether a user may grant these permissions. The verbs `escalate` and `bind` are not enough, since wildcards grant
/// them.
pub fn may_grant(user: &User) -> bool {
    user.in_group(MASTERS) && user.impersonated_by.as_deref().is_none_or(may_grant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_map_to_verbs_and_resources() {
        for (verb, path, expected) in [
            ("get", "/kontiki/snapshot", ("get", "snapshot", "")),
            ("head", "/kontiki/snapshot/", ("get", "snapshot", "")),
            ("post", "/kontiki/tokens", ("create", "tokens", "")),
            ("delete", "/kontiki/members/n1", ("delete", "members", "n1")),
            ("post", "/kontiki/members/n1/promote", ("create", "members", "n1")),
            ("post", "/kontiki/faults/crash", ("create", "faults", "crash")),
        ] {
            let found = match target(verb, path) {
                (verb, ResourceOrPath::Resource { group: GROUP, resource, name, .. }) => (verb, resource, name),
                other => panic!("{path}: {other:?}"),
            };
            assert_eq!(found, expected, "{path}");
        }
        assert!(matches!(target("post", "/metrics"), ("post", ResourceOrPath::Path("/metrics"))));
    }
}
