//! The endpoint of `kontiki rotate`. `kontiki_pki::rotation::machine` defines the terms, and makes the decisions.
//!
//! - This file routes the requests, and `show` builds the response.
//! - `planned`, `cross_signing` and `emergency` gather the facts for an operator's step, and carry it out.
//! - `record` reads and commits the rotation record.
//! - `membership` removes the members that an emergency doesn't keep, and explains a lost quorum.
//! - `foreign` finds the trusted keys that the cluster doesn't own.
//!
//! The leader takes the automatic steps (`kontiki_replica::keys::leader`).

mod cross_signing;
mod emergency;
mod foreign;
mod membership;
mod planned;
mod record;
mod show;

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{Method, Response};
use kontiki_api::error::{ApiError, Result};
use kontiki_base::request::Query;
use kontiki_resources::respond::Body;
use kontiki_server::paths::pretty;
use serde_json::json;

pub(crate) use self::cross_signing::ARCHIVE;
use self::emergency::emergency;
pub use self::emergency::{ways_back, write_adopted};
use self::planned::{abort, finish, start};
pub use self::record::{generate, write};
use self::show::show;
pub use self::show::{Shown, ShownKey, ShownMember};
use super::checklist::dismissals::dismiss;
use super::{caller, check_level, signers};
use crate::Server;

/// GET shows the rotation. POST to a path below it takes a step, and shows it too.
pub const PATH: &str = "/kontiki/rotation";
/// A member that is silent for this long is off, and has not only stalled.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn answer(
    server: &Arc<Server>,
    head: &Parts,
    step: &str,
    query: &Query,
) -> Result<Option<Response<Body>>> {
    let response = route(server, head, step, query).await;
    response.map_err(|error| membership::explain_lost_quorum(server, error))
}

async fn route(server: &Arc<Server>, head: &Parts, step: &str, query: &Query) -> Result<Option<Response<Body>>> {
    let expected_method = if step.is_empty() { Method::GET } else { Method::POST };
    if head.method != expected_method {
        return Err(ApiError::method_not_allowed());
    }
    let caller = &*caller(head)?;
    check_level(server).await?;
    let waived: Vec<String> = query.all("waive").map(str::to_owned).collect();
    match step {
        "" => {}
        "/dismiss" => dismiss(server, caller, &record::read_latest(server).await?.0, query).await?,
        "/start" => start(server, caller, query, waived).await?,
        "/finish" => {
            signers::remember_start(server).await?;
            finish(server, caller, waived).await?;
        }
        "/abort" => abort(server, caller).await?,
        "/end-cross-signing" => cross_signing::end(server, caller, &waived).await?,
        "/resume-cross-signing" => cross_signing::resume(server, caller).await?,
        "/emergency" => emergency(server, caller, query).await?,
        _ => return Ok(None),
    }
    Ok(Some(pretty(&json!(show(server, query).await?))))
}
