//! Authorizes access to the history. A cluster-wide permission shows everything. A user whose permission comes from a RoleBinding,
//! called a *team* here, sees only that namespace, and only the resources (*tables*) that the user may currently read.

use std::collections::BTreeSet;

use http::request::Parts;
use kontiki_api::error::Result;
use kontiki_auth::authorize::ResourceOrPath;
use kontiki_auth::{Attributes, Decision, User};
use kontiki_base::request::Query;
use kontiki_history::Selector;
use kontiki_outgoing::external::Calls;

use super::{OBJECTS, Server, fresh_view, split};

pub(super) const NAMESPACES: &str = "namespaces";

/// What a user may see who is allowed only in one namespace.
#[derive(Clone)]
pub struct Team {
    pub namespace: String,
    pub tables: BTreeSet<String>,
    /// The other tables that the query covers.
    pub hidden: BTreeSet<String>,
}

/// The namespace to which a request for the history is confined. The object of a namespace counts as part of it.
fn scope<'q>(path: &str, query: &'q Query) -> Option<&'q str> {
    split(path).filter(|(_, rest)| ["", OBJECTS].contains(rest))?;
    let named = || query.get("name").filter(|_| query.text("resource") == NAMESPACES);
    [query.get("namespace"), named()].into_iter().flatten().find(|namespace| !namespace.is_empty())
}

/// Gives a request for the history its namespace, so that a Role can allow it.
pub fn scoped<'a>(mut attributes: Attributes<'a>, path: &str, query: &'a Query) -> Attributes<'a> {
    if let (ResourceOrPath::Resource { namespace, .. }, Some(scope)) = (&mut attributes.what, scope(path, query)) {
        *namespace = scope;
    }
    attributes
}

/// The restrictions on an already authorized request. `None` if the user may read the history of the whole cluster.
pub async fn team(
    server: &Server,
    user: &User,
    head: &Parts,
    path: &str,
    query: &Query,
    selector: &Selector,
) -> Result<Option<Team>> {
    let Some(namespace) = scope(path, query) else { return Ok(None) };
    let authorizer = &server.context.authorizer;
    let calls = Calls::default();
    let allows = |attributes: &Attributes<'_>| matches!(authorizer.authorize(attributes, &calls), Decision::Allow(_));
    let verb = head.method.as_str().to_ascii_lowercase();
    let everywhere = Attributes::new(user, &verb, ResourceOrPath::Path(path));
    // A denial must not come from outdated state.
    fresh_view(server).await?;
    if calls.decide(|| allows(&everywhere)).await? {
        return Ok(None);
    }

    let (tables, hidden) = if selector.resource.is_empty() {
        let registry = server.context.registry();
        let stored = registry.resources().filter(|resource| resource.namespaced && resource.stored.is_some());
        let all: BTreeSet<&str> = stored.map(|resource| &*resource.table).chain([NAMESPACES]).collect();
        let is_allowed = |table: &String| allows(&read_attributes(user, table, namespace, &selector.name));
        let split = || all.iter().map(|table| (*table).to_owned()).partition(is_allowed);
        calls.decide(split).await?
    } else {
        let attributes = read_attributes(user, &selector.resource, namespace, &selector.name);
        calls.decide(|| authorizer.authorize(&attributes, &calls)).await?.or_forbidden(&attributes)?;
        (BTreeSet::from([selector.resource.clone()]), BTreeSet::new())
    };
    Ok(Some(Team { namespace: namespace.to_owned(), tables, hidden }))
}

/// The request that reads the current objects of a table in a namespace.
fn read_attributes<'a>(user: &'a User, table: &'a str, namespace: &'a str, name: &'a str) -> Attributes<'a> {
    let (resource, group) = table.split_once('.').unwrap_or((table, ""));
    let name = if table == NAMESPACES { namespace } else { name };
    let what = ResourceOrPath::Resource { group, resource, subresource: "", namespace, name };
    Attributes::new(user, if name.is_empty() { "list" } else { "get" }, what)
}
