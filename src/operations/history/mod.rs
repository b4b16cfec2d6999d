//! The endpoints of the archive of changes, and of `kontiki usage`. Those that show the values of secrets are a resource of
//! their own, so that they need their own permission, and audit logs tell them apart.
//!
//! `changes` lists changes, `earlier` streams earlier states, and `purge` removes versions. `access` decides what a team sees.
//! A *team* is a user who may read the history of only one namespace. `backup` fetches what is older than the archive.

mod access;
mod backup;
mod changes;
mod earlier;
mod purge;
mod usage;
mod versions;

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{Method, Response};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::{Time, unix_micros};
use kontiki_auth::User;
pub use kontiki_base::protocol::{HISTORY, HISTORY_SECRETS};
use kontiki_base::request::Query;
use kontiki_history::{Error, History, Place, Reader, Selector};
use kontiki_storage::{Key, View};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use self::access::Team;
pub(super) use self::access::scoped;
pub use self::backup::Backup;
use self::backup::Since;
use super::Server;
use kontiki_resources::respond::Body;

pub const USAGE: &str = "/kontiki/usage";
const OBJECTS: &str = "/objects";

const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on concurrent queries, each of which may read the whole archive. Teams have separate permits, so that they can't lock
/// administrators out.
const MAX_QUERIES: usize = 4;
const MAX_TEAM_QUERIES: usize = 2;
/// A client's clock may be this many microseconds ahead.
const CLOCK_TOLERANCE: u64 = 1_000_000;

/// The archive, and the permits to read it.
#[derive(Clone)]
pub struct Archive {
    history: Arc<History>,
    query_permits: Arc<Semaphore>,
    team_query_permits: Arc<Semaphore>,
    #[doc(hidden)]
    pub backup: Option<Arc<Backup>>,
}

impl Archive {
    pub fn new(history: Arc<History>) -> Archive {
        let query_permits = Arc::new(Semaphore::new(MAX_QUERIES));
        let team_query_permits = Arc::new(Semaphore::new(MAX_TEAM_QUERIES));
        Archive { history, query_permits, team_query_permits, backup: None }
    }

    #[doc(hidden)]
    pub fn with(self, backup: Option<Backup>) -> Archive {
        Archive { backup: backup.map(Arc::new), ..self }
    }

    #[doc(hidden)]
    pub fn history(&self) -> &Arc<History> {
        &self.history
    }
}

/// What all requests for the archive have.
struct HistoryRequest<'a> {
    server: &'a Server,
    user: &'a User,
    query: &'a Query,
    selector: Selector,
    shows_secrets: bool,
    /// Set if the user is allowed only in one namespace.
    team: Option<Team>,
}

/// Answers a request, or returns `None` if the path doesn't exist. The user is among the extensions of `head`.
pub async fn answer(server: &Server, head: &Parts, path: &str, query: &Query) -> Result<Option<Response<Body>>> {
    if path == USAGE {
        return if head.method == Method::GET {
            usage::answer(server).await.map(Some)
        } else {
            Err(ApiError::method_not_allowed())
        };
    }

    let Some((shows_secrets, rest)) = split(path) else { return Ok(None) };
    let [resource, namespace, name] = ["resource", "namespace", "name"].map(|part| query.text(part).to_owned());
    if [&resource, &namespace, &name].iter().any(|part| part.contains('/')) || resource.starts_with('_') {
        return Err(ApiError::bad_request("invalid resource, namespace or name"));
    }
    let selector = Selector { resource, namespace, name };
    let user = head.extensions.get::<Arc<User>>().ok_or_else(|| ApiError::internal("the request has no user"))?;
    let team = access::team(server, user, head, path, query, &selector).await?;
    let request = HistoryRequest { server, user, query, selector, shows_secrets, team };

    let response = match (rest, &head.method) {
        ("", &Method::GET) => changes::answer(request).await,
        ("", &Method::DELETE) if !shows_secrets => purge::answer(request).await,
        (OBJECTS, &Method::GET) => earlier::objects(request).await,
        ("/snapshot", &Method::GET) if shows_secrets => earlier::snapshot(request).await,
        ("" | OBJECTS, _) => Err(ApiError::method_not_allowed()),
        _ => return Ok(None),
    };
    response.map(Some)
}

/// Whether a path of the archive shows secrets, and its rest.
fn split(path: &str) -> Option<(bool, &str)> {
    match path.strip_prefix(HISTORY_SECRETS) {
        Some(rest) => Some((true, rest)),
        None => Some((false, path.strip_prefix(HISTORY)?)),
    }
}

/// A view that has every acknowledged write.
async fn fresh_view(server: &Server) -> Result<View> {
    if let Some(why) = server.divergence() {
        return Err(ApiError::unavailable(why));
    }
    kontiki_store::fresh_view(&server.context.replica, Instant::now() + QUORUM_TIMEOUT).await
}

/// Runs a query on a thread that may wait for the disk. A download keeps the permit.
async fn run_query<T: Send + 'static>(
    server: &Server,
    permits: &Arc<Semaphore>,
    query: impl FnOnce(&History, View, OwnedSemaphorePermit) -> Result<T> + Send + 'static,
) -> Result<T> {
    let permit =
        permits.clone().try_acquire_owned().map_err(|_| ApiError::too_many_requests(kontiki_store::TOO_MANY))?;
    let view = fresh_view(server).await?;
    let history = server.archive.history.clone();
    tokio::task::spawn_blocking(move || query(&history, view, permit)).await.map_err(ApiError::internal)?
}

impl HistoryRequest<'_> {
    /// [`run_query`] with the part of the archive that the user may see.
    async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(Reader, OwnedSemaphorePermit) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let team = self.team.clone();
        let archive = &self.server.archive;
        let permits = if team.is_some() { &archive.team_query_permits } else { &archive.query_permits };
        // Teams get nothing from the backup, because they could saturate the site's link with downloads.
        let backup = archive.backup.clone().filter(|_| team.is_none()).zip(self.since()?);
        let is_list = self.query.get("since").is_some();
        run_query(self.server, permits, move |history, view, permit| {
            let mut reader = history.read(view, unix_micros()).map_err(gone)?;
            if let Some(Err(error)) = backup.map(|(backup, since)| backup.extend(&mut reader, since)) {
                let why = format!("the backup can't be read: {error:#}");
                // A list says since when it is complete.
                if !is_list {
                    return Err(ApiError::new(410, "Gone", why));
                }
                tracing::warn!("{why}");
            }
            if let Some(Team { namespace, tables, .. }) = team {
                reader.restrict(&namespace, tables).map_err(gone)?;
            }
            query(reader, permit)
        })
        .await
    }

    /// The earliest moment that the query names.
    fn since(&self) -> Result<Option<Since>> {
        let times = [self.time("at")?, self.time("since")?, self.time("until")?];
        let revision = self.query.get("revision").and_then(|revision| revision.parse().ok());
        Ok(times.into_iter().flatten().min().map(Since::Time).or(revision.map(Since::Revision)))
    }

    /// Parses a query parameter as a time in Unix microseconds. `None` if it is absent or empty.
    fn time(&self, name: &str) -> Result<Option<u64>> {
        let parse = |text: &str| {
            let wrong = |_| ApiError::bad_request(format!("{name}: {text:?} is not a time like 2006-01-02T15:04:05Z"));
            Ok(text.parse::<jiff::Timestamp>().map_err(wrong)?.as_microsecond().try_into().unwrap_or(0))
        };
        self.query.get(name).filter(|text| !text.is_empty()).map(parse).transpose()
    }
}

/// Converts an archive error to 410 Gone, which tells clients that another replica may have what this one lacks.
fn gone(error: Error) -> ApiError {
    let message = match error {
        Error::BeginsAt(time) => format!("the history of this replica begins at {}", format_time(time)),
        error => error.to_string(),
    };
    ApiError::new(410, "Gone", message)
}

/// Rejects a time in the future. It would yield the present state, which is never what the user meant.
fn refuse_future(reader: &Reader, time: u64) -> Result<()> {
    let now = unix_micros();
    if time <= now.max(reader.ends).saturating_add(CLOCK_TOLERANCE) {
        return Ok(());
    }
    let [time, now] = [time, now].map(format_time);
    Err(ApiError::bad_request(format!("{time} is in the future: it is {now} on the server. Check the time zone")))
}

fn key_to_json(key: &Key) -> Value {
    let Place { resource, namespace, name } = Place::of(key);
    json!({ "resource": resource, "namespace": namespace, "name": name })
}

fn format_time(micros: u64) -> String {
    Time { seconds: (micros / 1_000_000) as i64, micros: (micros % 1_000_000) as u32 }.to_micro_string()
}
