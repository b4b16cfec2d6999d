//! The endpoint of `kontiki snapshot save`.

use std::time::Duration;

use http::Response;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::unix_now;
use kontiki_base::request::Query;
use kontiki_resources::respond::Body;
use kontiki_server::paths::download;
use tokio::time::Instant;

use crate::Server;

/// The endpoint of `kontiki snapshot save`. The response contains all objects, including secrets.
pub const SNAPSHOT: &str = "/kontiki/snapshot";
pub(super) const SNAPSHOT_TYPE: &str = "application/octet-stream";
/// The time that a snapshot waits for a quorum.
const SNAPSHOT_QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// All objects at one revision, in the format of a snapshot file. By default the snapshot contains every acknowledged
/// write; with `resourceVersion=0` it contains the local state of this replica. An interrupted response lacks the end
/// marker, so the client detects it.
pub(crate) async fn answer(server: &Server, query: &Query) -> Result<Response<Body>> {
    if let Some(why) = server.divergence() {
        return Err(ApiError::unavailable(why));
    }
    if query.text("resourceVersion") != "0" {
        kontiki_store::fresh_view(&server.context.replica, Instant::now() + SNAPSHOT_QUORUM_TIMEOUT).await?;
    }
    let archive = server.context.replica.archive(unix_now(), kontiki_api::version::OWN);
    Ok(download(SNAPSHOT_TYPE, snapshot_chunks(archive)))
}

fn snapshot_chunks(mut archive: kontiki_storage::Archive) -> impl Iterator<Item = Result<Vec<u8>>> + Send {
    let failure = |error| ApiError::internal(format!("failed to write a snapshot: {error}"));
    std::iter::from_fn(move || archive.next_piece().map_err(failure).transpose())
}
