//! Reports the cluster's *release* (its Kubernetes minor version) and pending upgrades, in the status and in metrics.

use std::fmt::{self, Write as _};

use kontiki_api::release::minor_of;
use kontiki_api::time::unix_now;
use kontiki_base::metrics::family;
use serde::{Deserialize, Serialize};

use super::statement::Statement;
use kontiki_resources::Context;
use kontiki_resources::release::{previous, since};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub release: String,
    /// The release to which the cluster can go back.
    pub previous: Option<String>,
    pub members: Vec<Member>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub name: String,
    /// The last release that the member has confirmed serving.
    pub serves: Option<String>,
    /// Whether the member has confirmed since the last upgrade or rollback.
    pub has_confirmed: bool,
    /// The release that the member's `--emulated-version` or image tag requests.
    pub(crate) asks_for: Option<String>,
    /// The reasons why the cluster can't move to the requested release.
    pub waits_for: Vec<String>,
    pub max_feature_level: Option<u32>,
}

impl Report {
    /// Builds the report from this replica's local state.
    pub fn of(context: &Context) -> Report {
        let view = context.replica.store().view();
        let member = |(name, statement): (String, Option<Statement>)| {
            let has_confirmed = statement.as_ref().is_some_and(|statement| statement.since == since(&view));
            let Statement { serves, asks, wish, waits_for, max_feature_level, .. } = statement.unwrap_or_default();
            let [serves, asks_for] = [serves, asks].map(|minor| minor.map(|minor| format!("1.{minor}")));
            let waits_for = if wish == Some(since(&view)) { waits_for } else { Vec::new() };
            Member { name, serves, has_confirmed, asks_for, waits_for, max_feature_level }
        };
        Report {
            release: context.gates().release().to_string(),
            previous: previous(&view).map(|release| release.to_string()),
            members: Statement::all(&context.replica, &view).into_iter().map(member).collect(),
        }
    }

    /// A sentence for each member that waits for another release.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = String> {
        self.members.iter().filter_map(|member| self.describe_wait(member))
    }

    fn describe_wait(&self, Member { name, asks_for, waits_for, .. }: &Member) -> Option<String> {
        let asked = asks_for.as_ref().filter(|_| !waits_for.is_empty())?;
        let why = waits_for.join("; ");
        Some(format!("{name} asks for Kubernetes {asked}, but the cluster stays at {}: {why}", self.release))
    }

    /// Explains why an upgrade is blocked. `None` if no member waits for a newer release.
    pub(super) fn blocked_upgrade(&self) -> Option<String> {
        let requests_upgrade =
            |member: &&Member| member.asks_for.as_deref().and_then(minor_of) > minor_of(&self.release);
        self.members.iter().filter(requests_upgrade).find_map(|member| self.describe_wait(member))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kubernetes {}", self.release)?;
        if let Some(previous) = &self.previous {
            write!(f, ": the upgrade from {previous} is not finalized, and can be rolled back")?;
        }
        for Member { name, serves, asks_for, waits_for, .. } in &self.members {
            let other = |release: &Option<String>| release.clone().filter(|release| *release != self.release);
            if let Some(served) = other(serves) {
                write!(f, "\n  {name} has not confirmed it, and has last served {served}")?;
            }
            if let Some(asked) = other(asks_for).filter(|_| waits_for.is_empty()) {
                write!(f, "\n  {name} has --emulated-version or an image of {asked}, which has no effect")?;
            }
        }
        Ok(())
    }
}

pub(crate) fn write_metrics(context: &Context, text: &mut String) -> fmt::Result {
    let name = "kontiki_release_waiting_members";
    family(
        text,
        name,
        "gauge",
        "Number of members that request a Kubernetes version that the cluster can't change to.",
    )?;
    writeln!(text, "{name} {}", Report::of(context).waiting().count())?;
    let name = "kontiki_release_api_uses";
    family(
        text,
        name,
        "gauge",
        "Number of tracked user and resource pairs for APIs that another Kubernetes version may not serve.",
    )?;
    writeln!(text, "{name} {}", context.types.releases().uses.recent(unix_now()).values().flatten().count())
}
