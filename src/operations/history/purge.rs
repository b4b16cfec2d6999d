//! Serves purges, which remove an object's earlier versions from every replica's archive. The handler commits the purge, and then
//! waits for each replica to report how many versions it removed.

use std::collections::BTreeSet;
use std::time::Duration;

use http::Response;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::unix_micros;
use kontiki_history::{Listing, Place, Position, Reader, Selector, Version, purged_versions};
use kontiki_limits::Owner;
use kontiki_server::paths::pretty;
use kontiki_storage::{Outcome, Revision};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::access::{NAMESPACES, Team};
use super::{HistoryRequest, QUORUM_TIMEOUT, gone, key_to_json, run_query};
use kontiki_resources::respond::Body;

/// A replica begins within a second, and writes each file of its archive again that has the object.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A hint at other namespaces looks at this many changes of the resource.
const HINT_CHANGES: usize = 10_000;
const HINTED_NAMESPACES: usize = 5;

pub async fn answer(request: HistoryRequest<'_>) -> Result<Response<Body>> {
    let key = request.selector.key().ok_or_else(|| ApiError::bad_request("a purge needs a resource and a name"))?;
    if let Some(team) = &request.team {
        check_team_purge(&request, team, &key).await?;
    }

    let context = &request.server.context;
    let user = request.user;
    let origin = kontiki_store::origin_of(user, "purge", "");
    let deadline = Instant::now() + QUORUM_TIMEOUT;
    // Propose even if this replica has no such version: the archives of the others may reach back further.
    let proposed = context.proposer.propose_as(Owner::user(user), origin, kontiki_history::purge(&key), deadline, None);
    let Outcome::Committed { revision } = proposed.await? else {
        return Err(ApiError::internal("the store did not accept the purge"));
    };

    let store = context.replica.store();
    let deadline = Instant::now() + REPORT_TIMEOUT;
    let members: Vec<_> = context.replica.members().into_iter().filter(|info| !info.is_witness()).collect();
    let mut view = store.view();
    while members.iter().any(|info| purged_versions(&view, info.id, revision).is_none())
        && let Ok(newer) = timeout_at(deadline, store.wait_for(view.revision() + 1)).await
    {
        view = newer;
    }

    let reports: Vec<_> =
        members.iter().map(|info| (&info.member.name, purged_versions(&view, info.id, revision))).collect();
    let exists = view.get(&key).is_some();
    if reports.iter().all(|(_, versions)| *versions == Some(0)) {
        return Err(nothing_to_purge(&request, exists).await);
    }
    let mut response = key_to_json(&key.as_str().into());
    // Its current value will be archived with its next change.
    response["exists"] = exists.into();
    if let Some(location) = backup_location(&request) {
        response["backup"] = location.into();
    }
    let report = |(name, versions): &(&String, Option<u64>)| json!({ "name": name, "confirmed": versions.is_some(), "versions": versions });
    response["replicas"] = reports.iter().map(report).collect::<Value>();
    Ok(pretty(&response))
}

/// Whose versions a team's purge would remove. A purge always removes all versions of a key.
enum PurgeReach {
    /// The object hasn't changed since the team's namespace was created.
    NoOwnVersions,
    OwnVersions,
    /// An earlier namespace with the same name had such an object too.
    EarlierNamespace,
}

impl PurgeReach {
    fn of(reader: &Reader, namespace: &str, selector: &Selector) -> Result<PurgeReach> {
        let Some(namespace) = reader.view.get(&format!("{NAMESPACES}/{namespace}")) else {
            return Ok(PurgeReach::NoOwnVersions);
        };
        let before_creation = namespace.created.saturating_sub(1);
        let last_change_upto = |revision: Revision| -> Result<Option<Revision>> {
            let from = Some(Position { revision, listed: 0 });
            let listing = Listing { status: true, from, ..Listing::of(selector.clone(), 1) };
            let (entries, _) = reader.page(&listing).map_err(gone)?;
            Ok(entries.last().map(|entry| entry.change.revision))
        };

        let has_own_changes = last_change_upto(Revision::MAX)? > Some(before_creation);
        let history_covers_namespace = reader.at_revision(before_creation).is_ok();
        if history_covers_namespace && !has_own_changes {
            Ok(PurgeReach::NoOwnVersions)
        } else if last_change_upto(before_creation)?.is_some() {
            Ok(PurgeReach::EarlierNamespace)
        } else {
            Ok(PurgeReach::OwnVersions)
        }
    }
}

/// Rejects a purge that would remove versions from before the team's namespace was created.
async fn check_team_purge(request: &HistoryRequest<'_>, team: &Team, key: &str) -> Result<()> {
    let server = request.server;
    let namespace = team.namespace.clone();
    let selector = request.selector.clone();
    let reach = run_query(server, &server.archive.team_query_permits, move |history, view, _permit| {
        PurgeReach::of(&history.read(view, unix_micros()).map_err(gone)?, &namespace, &selector)
    });

    match reach.await? {
        PurgeReach::OwnVersions => Ok(()),
        // This response doesn't reveal whether an earlier namespace had the object.
        PurgeReach::NoOwnVersions => {
            let exists = server.context.replica.store().view().get(key).is_some();
            Err(nothing_to_purge(request, exists).await)
        }
        PurgeReach::EarlierNamespace => {
            let message = "nothing was purged: the object's history begins before its namespace was created. Ask an \
                           administrator to purge it";
            Err(ApiError::new(403, "Forbidden", message))
        }
    }
}

/// Describes where the backup keeps purged versions. A team isn't told the path or bucket.
fn backup_location(request: &HistoryRequest<'_>) -> Option<String> {
    let backup = request.server.archive.backup.as_ref()?;
    Some(if request.team.is_some() {
        "the cluster's backup location".into()
    } else {
        backup.repository.files.to_string()
    })
}

async fn nothing_to_purge(request: &HistoryRequest<'_>, exists: bool) -> ApiError {
    let Selector { resource, namespace, name } = &request.selector;
    let place = if namespace.is_empty() { String::new() } else { format!(" in {namespace}") };
    let mut message = format!("nothing was purged: no replica has an earlier version of {resource}/{name}{place}");
    if exists {
        message += ". Its current value stays readable: change or delete it first";
    }
    if let Some(location) = backup_location(request) {
        message += &format!(". The backup in {location} may have older versions");
    }
    // The error stands without the hint.
    if request.team.is_none()
        && let Ok(others) = other_namespaces(request).await
        && !others.is_empty()
    {
        message += &format!(". Objects of that name have changed in: {}", others.join(", "));
    }
    ApiError::new(404, "NotFound", message)
}

async fn other_namespaces(request: &HistoryRequest<'_>) -> Result<Vec<String>> {
    let Selector { resource, namespace, name } = request.selector.clone();
    let all = Listing::of(Selector { resource, ..Selector::default() }, HINT_CHANGES);
    let found = request.read(move |reader, _permit| {
        let (entries, _) = reader.page(&Listing { condense: Some(|_| Version::Absent), ..all }).map_err(gone)?;
        let places = entries.iter().map(|entry| Place::of(&entry.change.key));
        let others = places.filter(|place| place.name == name && !["", namespace.as_str()].contains(&place.namespace));
        let others: BTreeSet<&str> = others.map(|place| place.namespace).collect();
        Ok(others.into_iter().take(HINTED_NAMESPACES).map(str::to_owned).collect())
    });
    found.await
}
