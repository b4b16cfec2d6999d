//! The history for teams. A permission for the whole cluster shows everything. One from a RoleBinding shows its namespace, and
//! there only the kinds that the user may read now.

use std::collections::BTreeSet;

use http::request::Parts;
use kontiki_api::error::Result;
use kontiki_auth::authorize::ResourceOrPath;
use kontiki_auth::{Attributes, Decision, User};
use kontiki_base::request::Query;
use kontiki_history::Selector;
use kontiki_outgoing::external::Calls;

use super::{OBJECTS, Server, fresh_view, split};

const NAMESPACES: &str = "namespaces";

/// What a user may see who is allowed only in one namespace.
#[derive(Clone)]
pub struct Team {
    pub namespace: String,
    pub tables: BTreeSet<String>,
    /// The other tables that the question covers.
    pub hidden: BTreeSet<String>,
}

/// The namespace to which a request for the history is confined. The object of a namespace counts as part of it.
fn scope<'q>(path: &str, query: &'q Query) -> Option<&'q str> {
    split(path).filter(|(_, rest)| ["", OBJECTS].contains(rest))?;
    let named = || query.get("name").filter(|_| query.text("resource") == NAMESPACES);
    [query.get("namespace"), named()].into_iter().flatten().find(|namespace| !namespace.is_empty())
}

/// Gives a request for the history its namespace, so that a Role can allow it.
pub fn scoped<'a>(mut asked: Attributes<'a>, path: &str, query: &'a Query) -> Attributes<'a> {
    if let (ResourceOrPath::Resource { namespace, .. }, Some(scope)) = (&mut asked.what, scope(path, query)) {
        *namespace = scope;
    }
    asked
}

/// None if the user, whose request was authorized, is allowed in the whole cluster.
pub async fn team(
    server: &Server,
    user: &User,
    head: &Parts,
    path: &str,
    query: &Query,
    selector: &Selector,
) -> Result<Option<Team>> {
    let Some(namespace) = scope(path, query) else { return Ok(None) };
    let (authorizer, calls) = (&server.context.authorizer, Calls::default());
    let allows = |asked: &Attributes<'_>| matches!(authorizer.authorize(asked, &calls), Decision::Allow(_));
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
        let is_allowed = |table: &String| allows(&reading(user, table, namespace, &selector.name));
        let split = || all.iter().map(|table| (*table).to_owned()).partition(is_allowed);
        calls.decide(split).await?
    } else {
        let asked = reading(user, &selector.resource, namespace, &selector.name);
        calls.decide(|| authorizer.authorize(&asked, &calls)).await?.or_forbidden(&asked)?;
        (BTreeSet::from([selector.resource.clone()]), BTreeSet::new())
    };
    Ok(Some(Team { namespace: namespace.to_owned(), tables, hidden }))
}

/// The request that reads the current objects of a table in a namespace.
fn reading<'a>(user: &'a User, table: &'a str, namespace: &'a str, name: &'a str) -> Attributes<'a> {
    let (resource, group) = table.split_once('.').unwrap_or((table, ""));
    let name = if table == NAMESPACES { namespace } else { name };
    let what = ResourceOrPath::Resource { group, resource, subresource: "", namespace, name };
    Attributes::new(user, if name.is_empty() { "list" } else { "get" }, what)
}
