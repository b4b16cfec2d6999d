//! Records who uses the built-in APIs that the next or previous Kubernetes version may lack. The preflight check of an
//! upgrade or rollback (`operations::release`) reports these clients.

use std::collections::BTreeMap;

use http::header::USER_AGENT;
use kontiki_api::discovery::{Resource, Stage};
use kontiki_api::time::unix_now;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Request;

/// A use is forgotten after this time.
const RETENTION_SECONDS: u64 = 24 * 3600;
/// Times are rounded down to this, so that a steady client rarely causes a write.
pub const PRECISION_SECONDS: u64 = 600;
const MAX_USERS_PER_RESOURCE: usize = 8;
const MAX_TEXT_CHARS: usize = 100;

/// Controllers that use every API in discovery, and cope with its removal. Their requests are not recorded.
const DISCOVERY_DRIVEN_USERS: [&str; 4] = [
    "system:kube-controller-manager",
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:serviceaccount:kube-system:namespace-controller",
    "system:serviceaccount:kube-system:resourcequota-controller",
];

/// One user's most recent use of a resource.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Use {
    pub user: String,
    /// The first word of the `User-Agent` header.
    pub agent: String,
    /// The time of the use in Unix seconds, rounded down to [`PRECISION_SECONDS`].
    pub last: u64,
}

/// Uses by the [`name`] of their resource.
pub type ByResource = BTreeMap<String, Vec<Use>>;

/// The most recent users of each resource.
#[derive(Default)]
pub struct Uses(Mutex<ByResource>);

/// The name under which a resource's uses are recorded, such as `apps/v1/deployments`.
pub fn name(resource: &Resource) -> String {
    format!("{}/{}", resource.api_version(), resource.plural)
}

/// Records the request if an upgrade or rollback could remove its resource.
pub(super) fn note(request: &Request) {
    let resource = &request.resource;
    let releases = request.context.types.releases();
    let Resource { group, version, plural, .. } = &**resource;
    // Kubernetes removes no stable versions, so only a rollback loses one.
    let is_new = || releases.previous().is_some_and(|before| before.builtin.find(group, version, plural).is_none());
    let may_be_removed = resource.custom().is_none() && (Stage::of(version) != Stage::Stable || is_new());
    if !may_be_removed || DISCOVERY_DRIVEN_USERS.contains(&request.user.name.as_str()) {
        return;
    }

    let agent = request.headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()?.split(' ').next());
    let [user, agent] =
        [&request.user.name, agent.unwrap_or_default()].map(|text| text.chars().take(MAX_TEXT_CHARS).collect());
    let last = unix_now() / PRECISION_SECONDS * PRECISION_SECONDS;
    releases.uses.add(name(resource), Use { user, agent, last });
}

impl Uses {
    /// Records a use. If the resource has too many users, a newer use replaces the oldest.
    pub fn add(&self, resource: String, new: Use) {
        let mut all = self.0.lock();
        let uses = all.entry(resource).or_default();
        if let Some(existing) = uses.iter_mut().find(|existing| existing.user == new.user) {
            if existing.last < new.last {
                *existing = new;
            }
        } else if uses.len() < MAX_USERS_PER_RESOURCE {
            uses.push(new);
        } else if let Some(oldest) =
            uses.iter_mut().min_by_key(|existing| existing.last).filter(|existing| existing.last < new.last)
        {
            *oldest = new;
        }
    }

    pub fn extend(&self, others: ByResource) {
        for (resource, uses) in others {
            uses.into_iter().for_each(|entry| self.add(resource.clone(), entry));
        }
    }

    /// Returns the uses within a day before `now`, and forgets older ones.
    pub fn recent(&self, now: u64) -> ByResource {
        let mut all = self.0.lock();
        all.retain(|_, uses| {
            uses.retain(|entry| entry.last + RETENTION_SECONDS > now);
            !uses.is_empty()
        });
        all.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_are_limited_and_forgotten() {
        let uses = Uses::default();
        let add = |user: usize, last| uses.add("r".into(), Use { user: user.to_string(), agent: String::new(), last });
        (0..20).for_each(|user| add(user, 600));
        let first = uses.recent(600);
        assert_eq!(first["r"].len(), MAX_USERS_PER_RESOURCE);
        (0..20).rev().for_each(|user| add(user, 600));
        assert_eq!(uses.recent(600), first, "many users cause no further write");
        add(30, 1200);
        assert_eq!(
            uses.recent(600 + RETENTION_SECONDS)["r"].iter().map(|entry| &entry.user).collect::<Vec<_>>(),
            ["30"]
        );
        assert_eq!(uses.recent(1200 + RETENTION_SECONDS), ByResource::new());
    }
}
